//! Runs a conformance driver in a child process.

use std::collections::BTreeMap;
use std::io;
use std::process::{Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::process::{Pid, Signal, kill_process};
use seams::sync::Mutex;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStdin, ChildStdout};
use tokio::sync::{mpsc, oneshot};

use crate::protocol::{Response, ResponseLine};

/// The response channel of each pending request, by request id. Becomes an error once the driver process can no longer
/// respond.
type PendingRequests = Mutex<Result<BTreeMap<u64, oneshot::Sender<Response>>, NoResponse>>;

/// The reason why a request to a conformance driver received no response. The driver may still have executed the
/// request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NoResponse {
    /// The process exited or was killed.
    #[error("the driver exited before it responded: see its standard error")]
    Exited,
    /// The driver process printed this line, which is not a valid protocol response.
    #[error("the driver wrote a line that is not a response to an open request: {0}")]
    InvalidLine(String),
}

/// A handle to a conformance driver that runs in a child process. Dropping the handle kills the process.
#[derive(Debug)]
pub struct DriverProcess {
    child: Child,
    next_id: AtomicU64,
    request_sender: mpsc::Sender<String>,
    pending_requests: Arc<PendingRequests>,
}

impl DriverProcess {
    /// Starts a driver, with standard error as configured in `command`. If the command is a shell, it must `exec` the
    /// driver, so that signals reach the driver.
    ///
    /// # Errors
    /// If the process cannot be started.
    pub fn spawn(command: Command) -> io::Result<Self> {
        let mut command = tokio::process::Command::from(command);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
        let (input, output) = child.stdin.take().zip(child.stdout.take()).ok_or(io::ErrorKind::BrokenPipe)?;
        let (requests, lines) = mpsc::channel(1);
        let pending_requests = Arc::new(Mutex::new(Ok(BTreeMap::new())));
        tokio::spawn(write_requests(lines, input));
        tokio::spawn(read_responses(output, Arc::clone(&pending_requests)));
        Ok(Self { child, next_id: AtomicU64::new(1), request_sender: requests, pending_requests })
    }

    /// Adds an `id` to a request, sends it and waits for the response, without a time limit. Calls may run concurrently
    /// and may be dropped.
    ///
    /// # Errors
    /// If the driver exits or violates the protocol before it responds.
    pub fn call(&self, mut request: Value) -> impl Future<Output = Result<Response, NoResponse>> + Send + use<> {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        request["id"] = id.into();
        let (requests, pending_requests) = (self.request_sender.clone(), Arc::clone(&self.pending_requests));
        async move {
            let (caller, response) = oneshot::channel();
            pending_requests.lock().as_mut().map_err(|reason| reason.clone())?.insert(id, caller);
            requests.send(format!("{request}\n")).await.map_err(|_closed| NoResponse::Exited)?;
            drop(requests);
            response
                .await
                .map_err(|_dropped| pending_requests.lock().as_ref().err().cloned().unwrap_or(NoResponse::Exited))
        }
    }

    /// The id of the process.
    #[must_use]
    pub fn pid(&self) -> Option<Pid> {
        Pid::from_raw(self.child.id()?.try_into().ok()?)
    }

    /// Sends a signal, such as `KILL`, `STOP` or `CONT`.
    pub fn signal(&self, signal: Signal) {
        if let Some(process) = self.pid() {
            // Ignore the error, which occurs only if the process has already exited.
            kill_process(process, signal).unwrap_or_default();
        }
    }

    /// Closes the driver's standard input and waits until it exits.
    ///
    /// # Errors
    /// Fails if waiting for the child process fails.
    pub async fn finish(mut self) -> io::Result<ExitStatus> {
        drop(self.request_sender);
        self.child.wait().await
    }
}

/// Writes request lines to the driver. Runs in a separate task, so that a dropped call cannot leave a partial line.
async fn write_requests(mut lines: mpsc::Receiver<String>, mut input: ChildStdin) -> io::Result<()> {
    while let Some(line) = lines.recv().await {
        input.write_all(line.as_bytes()).await?;
    }
    Ok(())
}

async fn read_responses(output: ChildStdout, pending_requests: Arc<PendingRequests>) {
    let mut output = BufReader::new(output);
    let reason = loop {
        let mut line = Vec::new();
        // Treat an incomplete line as an exit, because the driver may have been killed while writing it.
        if output.read_until(b'\n', &mut line).await.is_err() || !line.ends_with(b"\n") {
            break NoResponse::Exited;
        }
        if deliver_response(&line, &pending_requests).is_none() {
            break NoResponse::InvalidLine(String::from_utf8_lossy(&line).into_owned());
        }
    };
    *pending_requests.lock() = Err(reason);
}

fn deliver_response(line: &[u8], pending_requests: &PendingRequests) -> Option<()> {
    let ResponseLine { id, response } = serde_json::from_slice(line).ok()?;
    let caller = pending_requests.lock().as_mut().ok()?.remove(&id)?;
    // Ignore a send error, because the caller may have stopped waiting.
    drop(caller.send(response));
    Some(())
}
