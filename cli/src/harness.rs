//! Forwards test harness commands to the separate test harness binary.

use std::env;
use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitCode};

use anyhow::{Context as _, bail};
use launcher::binaries::{HARNESS_BINARY, SERIATIM_BINARY, SERIATIM_BINARY_VARIABLE, find_binary};

/// The arguments of a test harness command, which are forwarded without being parsed.
#[derive(Debug, clap::Args)]
#[command(disable_help_flag = true, disable_version_flag = true)]
pub struct HarnessArguments {
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, hide = true)]
    arguments: Vec<OsString>,
}

/// Whether the test harness binary is installed.
#[must_use]
pub fn is_installed() -> bool {
    find_binary(HARNESS_BINARY).is_some()
}

/// Replaces this process with the test harness binary, passing the same command line.
///
/// # Errors
/// Fails if the test harness is not installed. The message explains how to install it.
pub fn exec_harness() -> anyhow::Result<ExitCode> {
    let Some(harness_binary) = find_binary(HARNESS_BINARY) else {
        let message = format!(
            "this command needs the test harness binary {HARNESS_BINARY}, which is neither next to {SERIATIM_BINARY} nor on \
             the PATH\n  \
             What to do: run `./install --harness` in a checkout of Seriatim, install the package {HARNESS_BINARY}, or \
             use the image target `harness`"
        );
        if env::args_os().any(|argument| argument == "--help" || argument == "-h") {
            println!("The full help is unavailable, because {message}");
            return Ok(ExitCode::SUCCESS);
        }
        bail!(message);
    };
    let current_binary = env::current_exe().context("locating this binary")?;
    let mut command = Command::new(&harness_binary);
    command.args(env::args_os().skip(1)).env(SERIATIM_BINARY_VARIABLE, current_binary);
    let exec_error = command.exec();
    Err(exec_error).with_context(|| format!("starting {}", harness_binary.display()))
}
