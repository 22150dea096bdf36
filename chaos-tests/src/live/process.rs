//! A process under faults: it is stopped, frozen, killed and restarted, and any other end is recorded.

use std::ffi::{OsStr, OsString};
use std::io;
use std::path::PathBuf;
use std::process::{Command, ExitStatus};
use std::time::Duration;

use seams::process::{ChildProcess, Signal, last_lines};
use tokio::time::timeout;

/// How long a process may take to stop after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

/// A process and its command.
#[derive(Debug)]
pub(super) struct SupervisedProcess {
    /// The program, after the words of any command that starts it.
    command: Vec<OsString>,
    log: PathBuf,
    child: Option<ChildProcess>,
    /// Descriptions of ends that no fault explains.
    unexplained: Vec<String>,
}

impl SupervisedProcess {
    /// A process that is not started yet. Its output is appended to `log`.
    pub(super) fn new(command: Vec<OsString>, log: PathBuf) -> Self {
        Self { command, log, child: None, unexplained: Vec::new() }
    }

    /// Starts it. It also ends when the runner does, because it watches for the end of its input.
    /// `wrapper` is empty, or a command such as `nice` that execs the program.
    pub(super) fn start(&mut self, wrapper: &[String], arguments: &[String]) -> io::Result<()> {
        let (program, before) = self.command.split_last().ok_or(io::ErrorKind::InvalidInput)?;
        let mut words =
            before.iter().map(OsString::as_os_str).chain(wrapper.iter().map(OsStr::new)).chain([&**program]);
        let mut command = Command::new(words.next().unwrap_or(program));
        self.child = Some(ChildProcess::logged(command.args(words).args(arguments), &self.log)?);
        Ok(())
    }

    pub(super) fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(ChildProcess::id)
    }

    fn signal(&self, signal: Signal) {
        if let Some(child) = &self.child {
            child.signal(signal);
        }
    }

    /// SIGKILL. An earlier end counts as unexplained.
    pub(super) async fn kill(&mut self) {
        if let Some(status) = self.ended() {
            self.unexplained.push(format!("had exited ({status}) before it was killed"));
        }
        self.kill_if_running().await;
    }

    /// SIGKILL for a process that may have ended on its own, for a known reason.
    pub(super) async fn kill_if_running(&mut self) {
        if let Some(child) = self.child.take() {
            child.kill().await;
        }
    }

    /// SIGSTOP: it is suspended and keeps its files and connections open.
    pub(super) fn freeze(&self) {
        self.signal(Signal::STOP);
    }

    /// Lets a frozen process continue, by SIGCONT.
    pub(super) fn thaw(&self) {
        self.signal(Signal::CONT);
    }

    /// SIGTERM: an orderly stop. Returns false if it had to be killed.
    pub(super) async fn stop(&mut self) -> bool {
        self.signal(Signal::TERM);
        let Some(child) = &mut self.child else { return true };
        let stopped = timeout(STOP_TIMEOUT, child.exited()).await;
        self.kill_if_running().await;
        if let Ok(status) = &stopped
            && !status.success()
        {
            self.unexplained.push(format!("did not shut down cleanly ({status})"));
        }
        stopped.is_ok()
    }

    /// Returns descriptions of the unexplained ends since the last call. A process that has ended counts as not running.
    pub(super) fn unexplained(&mut self) -> Vec<String> {
        if let Some(status) = self.ended() {
            self.unexplained.push(format!("exited unexpectedly ({status})"));
        }
        let words = self.log_tail();
        self.unexplained.drain(..).map(|what| format!("{what}: {words}")).collect()
    }

    /// The exit status if it has ended on its own; from then on it counts as not running.
    pub(super) fn ended(&mut self) -> Option<ExitStatus> {
        let status = self.child.as_mut()?.exit_status()?;
        self.child = None;
        Some(status)
    }

    /// Whether the end of its log has these words.
    pub(super) fn log_contains(&self, words: &str) -> bool {
        last_lines(&self.log, 12).iter().any(|line| line.contains(words))
    }

    /// The last three lines of its log, for messages.
    pub(super) fn log_tail(&self) -> String {
        last_lines(&self.log, 3).join(" | ")
    }
}
