//! Supervises a child process during fault tests: stops, freezes, kills and restarts it, and records any unexpected
//! exit.

use std::ffi::{OsStr, OsString};
use std::io;
use std::path::PathBuf;
use std::process::{Command, ExitStatus};
use std::time::Duration;

use seams::process::{ChildProcess, Signal, last_lines};
use tokio::time::timeout;

/// How long a process may take to stop after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

/// A restartable child process whose unexpected exits are recorded.
#[derive(Debug)]
pub(super) struct SupervisedProcess {
    /// The command line: any launcher command and its arguments, followed by the path of the binary.
    command: Vec<OsString>,
    log: PathBuf,
    child: Option<ChildProcess>,
    /// Descriptions of the exits that no injected fault explains.
    unexpected_exits: Vec<String>,
}

impl SupervisedProcess {
    /// A process that is not started yet. Its output is appended to `log`.
    pub(super) fn new(command: Vec<OsString>, log: PathBuf) -> Self {
        Self { command, log, child: None, unexpected_exits: Vec::new() }
    }

    /// Starts the process. The process watches for the end of its standard input, so it exits when the runner does.
    /// `wrapper` is either empty or a command, such as `nice`, that executes the binary.
    pub(super) fn start(&mut self, wrapper: &[String], arguments: &[String]) -> io::Result<()> {
        let (binary, launcher) = self.command.split_last().ok_or(io::ErrorKind::InvalidInput)?;
        let mut command_line =
            launcher.iter().map(OsString::as_os_str).chain(wrapper.iter().map(OsStr::new)).chain([&**binary]);
        let mut command = Command::new(command_line.next().unwrap_or(binary));
        self.child = Some(ChildProcess::logged(command.args(command_line).args(arguments), &self.log)?);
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

    /// Kills the process with SIGKILL. Records an unexpected exit if the process had already exited.
    pub(super) async fn kill(&mut self) {
        if let Some(status) = self.take_exit_status() {
            self.unexpected_exits.push(format!("had exited ({status}) before it was killed"));
        }
        self.kill_if_running().await;
    }

    /// Kills the process with SIGKILL if it is still running. Use this when an earlier exit would be expected.
    pub(super) async fn kill_if_running(&mut self) {
        if let Some(child) = self.child.take() {
            child.kill().await;
        }
    }

    /// Suspends the process with SIGSTOP. Its files and connections stay open.
    pub(super) fn freeze(&self) {
        self.signal(Signal::STOP);
    }

    /// Resumes a suspended process with SIGCONT.
    pub(super) fn thaw(&self) {
        self.signal(Signal::CONT);
    }

    /// Stops the process gracefully with SIGTERM. Returns `false` if it did not stop in time and had to be killed.
    pub(super) async fn stop(&mut self) -> bool {
        self.signal(Signal::TERM);
        let Some(child) = &mut self.child else { return true };
        let stopped = timeout(STOP_TIMEOUT, child.exited()).await;
        self.kill_if_running().await;
        if let Ok(status) = &stopped
            && !status.success()
        {
            self.unexpected_exits.push(format!("did not shut down cleanly ({status})"));
        }
        stopped.is_ok()
    }

    /// Returns descriptions of the unexpected exits since the last call, and marks an exited process as not running.
    pub(super) fn take_unexpected_exits(&mut self) -> Vec<String> {
        if let Some(status) = self.take_exit_status() {
            self.unexpected_exits.push(format!("exited unexpectedly ({status})"));
        }
        let log_tail = self.log_tail();
        self.unexpected_exits.drain(..).map(|description| format!("{description}: {log_tail}")).collect()
    }

    /// Returns the exit status if the process has exited by itself, and marks it as not running.
    pub(super) fn take_exit_status(&mut self) -> Option<ExitStatus> {
        let status = self.child.as_mut()?.exit_status()?;
        self.child = None;
        Some(status)
    }

    /// Returns whether the last lines of the process's log contain `text`.
    pub(super) fn log_contains(&self, text: &str) -> bool {
        last_lines(&self.log, 12).iter().any(|line| line.contains(text))
    }

    /// Returns the last three lines of the process's log, for error messages.
    pub(super) fn log_tail(&self) -> String {
        last_lines(&self.log, 3).join(" | ")
    }
}
