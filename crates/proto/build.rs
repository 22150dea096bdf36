//! Compiles the `.proto` files without protoc, and saves the descriptor set for server reflection.

use std::error::Error;
use std::path::PathBuf;

use prost::Message;

fn main() -> Result<(), Box<dyn Error>> {
    prerequisites::depend_on_prerequisite_check();
    println!("cargo:rerun-if-changed=proto");
    let descriptors = protox::compile(["seriatim.proto"], ["proto"])?;
    let directory = PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(directory.join("seriatim.descriptors"), descriptors.encode_to_vec())?;
    let mut paths = Vec::new();
    for file in &descriptors.file {
        for service in &file.service {
            paths.extend(
                service.method.iter().map(|method| format!("/{}.{}/{}", file.package(), service.name(), method.name())),
            );
        }
    }
    std::fs::write(directory.join("methods.rs"), format!("&{paths:?}"))?;
    // Generate `Bytes` fields, which share payloads instead of copying them.
    tonic_prost_build::configure()
        .bytes(".")
        .btree_map(".")
        .boxed(".seriatim.v1.Outcome.reason")
        .compile_fds(descriptors)?;
    let generated = directory.join("seriatim.v1.rs");
    std::fs::write(&generated, with_request_codec(&std::fs::read_to_string(&generated)?))?;
    Ok(())
}

/// Wraps the codec of every server except `Internal`, whose messages are decoded without copying. The generator's own
/// option would also change the clients.
fn with_request_codec(code: &str) -> String {
    const SERVER: &str = "tonic::server::Grpc::new(codec)";
    assert!(code.contains(SERVER), "the generated servers have changed");
    let wrap = |module: &str| match module.starts_with("internal_server") {
        true => module.to_owned(),
        false => module.replace(SERVER, "tonic::server::Grpc::new(crate::request_codec::RequestCodec(codec))"),
    };
    code.split("pub mod ").map(wrap).collect::<Vec<_>>().join("pub mod ")
}
