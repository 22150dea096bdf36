//! Finds the process at the other end of a loopback connection.

use std::net::SocketAddr;

use procfs::process::{FDTarget, Process};

/// Finds the process that opened the connection from `peer` to `local`. `processes` pairs each candidate's process id
/// with a value, and the matching value is returned. Blocks while it reads `/proc`.
pub fn find_connection_owner<T>(
    peer: SocketAddr,
    local: SocketAddr,
    processes: impl IntoIterator<Item = (u32, T)>,
) -> Option<T> {
    let sockets = procfs::net::tcp().ok()?;
    let inode = sockets.iter().find(|socket| socket.local_address == peer && socket.remote_address == local)?.inode;
    let owns_socket = |pid: u32| {
        let process = i32::try_from(pid).ok().and_then(|pid| Process::new(pid).ok());
        let mut files = process.and_then(|process| process.fd().ok()).into_iter().flatten().flatten();
        files.any(|file| matches!(file.target, FDTarget::Socket(found) if found == inode))
    };
    processes.into_iter().find(|(pid, _)| owns_socket(*pid)).map(|(_, value)| value)
}
