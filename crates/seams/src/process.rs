//! Launches long-running child processes for local clusters, fault tests and other tests.

use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

pub use rustix::process::Signal;
use rustix::process::{Pid, kill_process};

/// The interval at which a process is polled to see whether it has exited.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A child process. Dropping the value kills the process and waits for it to exit.
///
/// The child's standard input is a pipe from the parent, so a child that was started with `--attached` also exits if
/// the parent is killed.
#[derive(Debug)]
pub struct ChildProcess(Child);

impl ChildProcess {
    /// Starts a process whose output is appended to `log`.
    ///
    /// # Errors
    /// If the log cannot be opened, or the process cannot be started.
    pub fn logged(command: &mut Command, log: &Path) -> io::Result<Self> {
        let log = File::options().create(true).append(true).open(log)?;
        command.stdin(Stdio::piped()).stdout(log.try_clone()?).stderr(log).spawn().map(Self)
    }

    /// Starts a process and waits for the first line of its standard output. The line is empty if the process exits
    /// without output.
    ///
    /// # Errors
    /// If the process cannot be started.
    pub fn announced(command: &mut Command) -> io::Result<(Self, String)> {
        let mut process = Self(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?);
        let mut line = String::new();
        BufReader::new(process.0.stdout.as_mut().ok_or(io::ErrorKind::BrokenPipe)?).read_line(&mut line)?;
        Ok((process, line))
    }

    /// Returns the process id.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.0.id()
    }

    /// Sends a signal to the process. Do not call this after the exit status has been read, because the process id may
    /// have been reused.
    pub fn signal(&self, signal: Signal) {
        // Ignore errors, because sending a signal fails only if the process has already exited.
        kill_process(Pid::from_child(&self.0), signal).unwrap_or_default();
    }

    /// Closes the child's standard input, which gracefully stops a process that was started with `--attached`.
    pub fn close_input(&mut self) {
        drop(self.0.stdin.take());
    }

    /// Returns the exit status, if the process has exited.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.0.try_wait().ok().flatten()
    }

    /// Waits for the process to exit.
    pub async fn exited(&mut self) -> ExitStatus {
        loop {
            if let Some(status) = self.exit_status() {
                return status;
            }
            tokio::time::sleep(EXIT_POLL_INTERVAL).await;
        }
    }

    /// Closes the child's standard input, and blocks the thread until the child exits.
    ///
    /// # Errors
    /// If the operating system has no such child process.
    pub fn wait(mut self) -> io::Result<ExitStatus> {
        self.0.wait()
    }

    /// Kills the process without blocking the thread.
    pub async fn kill(mut self) {
        drop(self.0.kill());
        self.exited().await;
    }
}

impl Drop for ChildProcess {
    fn drop(&mut self) {
        // Ignore errors, because the process may already have exited.
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

/// Returns the last `count` lines of a log file, or an empty list if the file cannot be read.
#[must_use]
pub fn last_lines(log: &Path, count: usize) -> Vec<String> {
    let text = std::fs::read_to_string(log).unwrap_or_default();
    text.lines().skip(text.lines().count().saturating_sub(count)).map(str::to_owned).collect()
}
