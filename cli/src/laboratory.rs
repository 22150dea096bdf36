//! Starts the laboratory, a separate program, for the commands that belong to it.

use std::env;
use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitCode};

use anyhow::{Context as _, bail};
use launcher::programs::{LABORATORY, PRODUCT, PRODUCT_VARIABLE, find};

/// The arguments of a laboratory command, which are passed on unread.
#[derive(Debug, clap::Args)]
#[command(disable_help_flag = true, disable_version_flag = true)]
pub struct LaboratoryArguments {
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, hide = true)]
    arguments: Vec<OsString>,
}

/// Whether the laboratory is installed.
#[must_use]
pub fn is_here() -> bool {
    find(LABORATORY).is_some()
}

/// Replaces this process by the laboratory, with the same command line.
///
/// # Errors
/// If the laboratory is not installed; the message says how to get it.
pub fn run_there() -> anyhow::Result<ExitCode> {
    let Some(laboratory) = find(LABORATORY) else {
        let message = format!(
            "this command needs the test harness binary {LABORATORY}, which is neither next to {PRODUCT} nor on \
             the PATH\n  \
             What to do: run `./install --harness` in a checkout of Seriatim, install the package {LABORATORY}, or \
             use the image target `harness`"
        );
        if env::args_os().any(|argument| argument == "--help" || argument == "-h") {
            println!("The full help is unavailable, because {message}");
            return Ok(ExitCode::SUCCESS);
        }
        bail!(message);
    };
    let own = env::current_exe().context("locating this binary")?;
    let mut command = Command::new(&laboratory);
    command.args(env::args_os().skip(1)).env(PRODUCT_VARIABLE, own);
    let failed = command.exec();
    Err(failed).with_context(|| format!("starting {}", laboratory.display()))
}
