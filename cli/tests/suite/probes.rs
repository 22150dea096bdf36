//! Asks child processes over HTTP whether they are ready.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use seams::process::ChildProcess;
use test_cluster::clients::HANG_TIMEOUT;

/// Waits until a process passes its readiness probe. Returns its exit status if it exits first.
pub(crate) fn wait_until_ready(child: &mut ChildProcess, http: &str) -> Result<(), ExitStatus> {
    let started = Instant::now();
    while http_get(http, "/health/ready").is_none() {
        child.exit_status().map_or(Ok(()), Err)?;
        assert!(started.elapsed() < HANG_TIMEOUT, "the process at {http} does not become ready");
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}

/// Fetches an HTTP path from a process. Returns `None` unless the response has status 200.
pub(crate) fn http_get(address: &str, path: &str) -> Option<Vec<u8>> {
    let exchange = |mut stream: TcpStream| {
        stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: here\r\n\r\n").as_bytes()).ok()?;
        let mut response = Vec::new();
        (stream.read_to_end(&mut response).ok()? > 0).then_some(response)
    };
    // Retry once if the connection closes without a response. A repair replaces the node's server, which closes
    // connections whose request has not arrived yet.
    let connect = || TcpStream::connect(address).ok();
    let mut response = exchange(connect()?).or_else(|| exchange(connect()?))?;
    let body = response.windows(4).position(|four| four == b"\r\n\r\n")? + 4;
    let is_ok = response.split(|byte| *byte == b' ').nth(1) == Some(b"200");
    is_ok.then(|| response.split_off(body))
}
