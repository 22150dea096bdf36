//! The conformance driver binary, which runs test requests against the Rust SDK.

#[tokio::main(worker_threads = 2)]
async fn main() -> std::io::Result<()> {
    conformance::serve_stdio().await
}
