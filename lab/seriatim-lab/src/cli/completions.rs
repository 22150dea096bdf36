//! `seriatim completions` when the test harness is installed: generates shell completions that include the harness's
//! commands.

use std::process::ExitCode;

use clap::{Command, CommandFactory};
use seriatim::cli::completions::CompletionsArguments;

use super::LabCli;

/// Returns the product's command tree, extended with the test harness's commands and their options.
fn full_command_tree() -> Command {
    let product = seriatim::cli::command_tree();
    let harness = LabCli::command();
    ["bench", "replay", "chaos"].into_iter().fold(product, |product, name| {
        let harness_command = harness.find_subcommand(name).expect("the test harness has the command").clone();
        product.mut_subcommand(name, |existing| {
            // Preserve `bench load`, which the `seriatim` binary defines and the test harness does not.
            let load = existing.find_subcommand("load").cloned();
            load.into_iter().fold(harness_command, Command::subcommand)
        })
    })
}

pub(super) fn run(arguments: &CompletionsArguments) -> ExitCode {
    arguments.print(full_command_tree());
    ExitCode::SUCCESS
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn the_completion_tree_includes_the_options_of_product_and_harness_commands() {
        let full_command = full_command_tree();
        for path in [&["bench", "load"][..], &["bench", "strategies"], &["chaos", "sim"], &["replay"], &["wallet"]] {
            let found = path.iter().fold(&full_command, |command, name| command.find_subcommand(name).unwrap());
            assert!(found.get_arguments().any(|argument| argument.get_long() == Some("json")), "{path:?}");
        }
    }
}
