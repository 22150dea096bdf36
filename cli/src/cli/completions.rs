//! `seriatim completions`: prints the completion script of a shell.

use std::process::ExitCode;

use clap::{Args, Command};
use clap_complete::Shell;

use super::command_tree;
use crate::harness;

/// Print the completion script for a shell.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  seriatim completions bash > ~/.local/share/bash-completion/completions/seriatim
  seriatim completions zsh > ~/.zfunc/_seriatim
  seriatim completions fish > ~/.config/fish/completions/seriatim.fish")]
pub struct CompletionsArguments {
    /// The shell to print completions for
    shell: Shell,
}

impl CompletionsArguments {
    /// Prints the completion script for `command`.
    pub fn print(&self, mut command: Command) {
        let mut script = Vec::new();
        clap_complete::generate(self.shell, &mut command, "seriatim", &mut script);
        print!("{}", String::from_utf8_lossy(&script));
    }
}

pub(crate) fn run(arguments: &CompletionsArguments) -> anyhow::Result<ExitCode> {
    if harness::is_installed() {
        // Let the test harness binary generate the script, so that the completions include the options of its commands.
        return harness::exec_harness();
    }
    arguments.print(command_tree());
    Ok(ExitCode::SUCCESS)
}
