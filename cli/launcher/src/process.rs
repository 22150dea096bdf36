//! Starts and stops the child processes.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use seams::process::ChildProcess;
use tokio::time::timeout;

use crate::fault::{LocalClusterFault, io_fault};

/// How long a child process may take to shut down gracefully before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// A child process, with everything that is needed to restart it.
#[derive(Debug)]
pub(crate) struct LocalProcess {
    pub(crate) name: String,
    pub(crate) arguments: Vec<String>,
    pub(crate) log_path: PathBuf,
    pub(crate) address: String,
    pub(crate) http_address: String,
    pub(crate) child: Option<ChildProcess>,
}

pub(crate) fn spawn(binary: &Path, process: &mut LocalProcess) -> Result<(), LocalClusterFault> {
    let mut command = Command::new(binary);
    // A separate process group keeps Ctrl-C from reaching the child, so that the launcher can stop its children in
    // order.
    command.args(&process.arguments).process_group(0);
    process.child =
        Some(ChildProcess::logged(&mut command, &process.log_path).map_err(io_fault("starting a process"))?);
    Ok(())
}

pub(crate) async fn stop_all(processes: impl IntoIterator<Item = &mut LocalProcess>) {
    let children = processes.into_iter().filter_map(|process| process.child.take());
    let shutdowns = children.map(|mut child| async move {
        child.close_input();
        if timeout(STOP_TIMEOUT, child.exited()).await.is_err() {
            tracing::warn!("a process did not stop in time; killing it");
            child.kill().await;
        }
    });
    futures::future::join_all(shutdowns).await;
}
