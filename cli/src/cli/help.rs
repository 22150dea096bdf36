//! Groups long lists of commands under headings, and passes `seriatim help chaos` on to the test harness.

use std::ffi::OsString;
use std::fmt::Write as _;

use clap::Command;

use super::shortcuts;

/// The groups in a command's help. Each entry is a heading and a space-separated list of subcommand names.
type CommandGroups = &'static [(&'static str, &'static str)];

/// The heading of the commands for which `seriatim backup` is the documented name. They stay listed, because scripts
/// discover commands from the help.
const OTHER_SPELLINGS_HEADING: &str = "OTHER SPELLINGS";

const ROOT_GROUPS: CommandGroups = &[
    ("SET UP A CLUSTER", "init doctor key cert"),
    ("TRY IT LOCALLY", "demo dev"),
    ("RUN A SERVER", "node validator prover desk"),
    ("USE A LEDGER", "wallet changes"),
    ("OPERATE A CLUSTER", "status health backup admin support-bundle"),
    ("AUDIT", "verify trust proof"),
    ("TEST AND MEASURE", "bench chaos replay"),
    (OTHER_SPELLINGS_HEADING, "backups restore"),
    ("GET HELP", "explain completions"),
];

const ADMIN_GROUPS: CommandGroups = &[
    ("INSPECT", "status members log-level"),
    ("MEMBERSHIP", "init join add-learner promote remove replace-node transfer-leader undo-removal"),
    (
        "VALIDATORS AND PROVERS",
        "add-validator remove-validator require-certificates add-prover remove-prover require-provers acknowledge-gap",
    ),
    (
        "LEDGER SETTINGS",
        "keep-history keep-references prune-unattested prune-unarchived make-private raise-protocol",
    ),
    ("GOVERNORS", "appoint-governors replace-governor show-change sign submit void-changes"),
    ("STORAGE AND RECOVERY", "snapshot scrub approve-restore reapply resume"),
    (OTHER_SPELLINGS_HEADING, "backup"),
    ("GET HELP", ""),
];

const WALLET_GROUPS: CommandGroups = &[
    ("KEYS AND NAMES", "keygen party name rotate policy request pass"),
    ("ASSETS AND PAYMENTS", "balance describe issue redeem transfer settle issuer"),
    ("SWAP BY PROPOSAL", "propose proposals accept reject withdraw expire"),
    ("SWAP IN ONE TRANSACTION", "offer countersign submit outcome"),
    ("HISTORY AND EVIDENCE", "history find terms transaction proof receipt"),
    ("GET HELP", ""),
];

/// Adds command group headings to the top-level help, and to the help of `admin` and `wallet`.
pub(crate) fn with_subcommand_headings(root_command: Command) -> Command {
    let root_command = root_command.mut_subcommand("admin", |admin| with_grouped_help(admin, ADMIN_GROUPS));
    with_grouped_help(
        root_command.mut_subcommand("wallet", |wallet| with_grouped_help(wallet, WALLET_GROUPS)),
        ROOT_GROUPS,
    )
}

/// Returns the visible subcommands that are not listed in any group.
fn ungrouped_subcommands(command: &Command, groups: CommandGroups) -> Vec<&str> {
    let is_grouped = |name: &str| groups.iter().any(|(_, names)| names.split(' ').any(|listed| listed == name));
    let visible_subcommands = command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set());
    visible_subcommands.map(Command::get_name).filter(|name| !is_grouped(name)).collect()
}

/// Sets a help template that lists subcommands under group headings. The last group also lists `help` and any ungrouped
/// command, so that the help is always complete.
///
/// Scripts read the list as the indented lines after `Commands:`, so headings and separating lines are indented too.
fn with_grouped_help(command: Command, groups: CommandGroups) -> Command {
    let header = *command.get_styles().get_header();
    let mut lists = Vec::new();
    for (index, (heading, names)) in groups.iter().enumerate() {
        let is_last = index + 1 == groups.len();
        let mut names: Vec<&str> = names.split(' ').collect();
        if is_last {
            names.extend(ungrouped_subcommands(&command, groups));
        }
        let mut list = Command::new("group").help_template("{subcommands}").disable_help_subcommand(!is_last);
        for (order, subcommand) in names.into_iter().filter_map(|name| command.find_subcommand(name)).enumerate() {
            let mut entry = subcommand.clone().display_order(order);
            if *heading == OTHER_SPELLINGS_HEADING {
                entry = entry.about(format!("Same as {}", shortcuts::backup_shortcuts_for(subcommand.get_name())));
            }
            list = list.subcommand(entry);
        }
        if !list.has_subcommands() {
            // Add a hidden placeholder subcommand, because clap lists `help` only for a command that has subcommands.
            list = list.subcommand(Command::new("hidden").hide(true));
        }
        lists.push(format!("  {header}{heading}{header:#}\n{}", list.render_help().ansi()));
    }
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n\n".to_owned();
    write!(template, "{header}Commands:{header:#}\n{}\n{header}Options:{header:#}\n", lists.join("  \n"))
        .expect("writing to a String cannot fail");
    command.help_template(template + "{options}{after-help}")
}

/// Rewrites `help COMMAND` to `COMMAND` if the test harness binary implements the command. Running the command then
/// starts the harness, which receives the original command line and prints the help.
pub(crate) fn forward_help_to_test_harness(root_command: fn() -> Command, arguments: Vec<OsString>) -> Vec<OsString> {
    if !arguments.iter().any(|word| word == "help") {
        return arguments;
    }
    let without_help: Vec<OsString> = arguments.iter().filter(|word| *word != "help").cloned().collect();
    let root_command = root_command();
    let mut command = &root_command;
    for word in without_help.iter().skip(1) {
        match command.find_subcommand(word) {
            // A disabled `--help` flag identifies a command that the test harness implements.
            Some(subcommand) if subcommand.is_disable_help_flag_set() => return without_help,
            Some(subcommand) => command = subcommand,
            None => break,
        }
    }
    arguments
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;
    use crate::cli::command_tree;

    #[test]
    fn every_command_is_under_exactly_one_heading() {
        let root_command = command_tree();
        let subcommand = |name: &str| root_command.find_subcommand(name).unwrap();
        for (command, groups) in
            [(&root_command, ROOT_GROUPS), (subcommand("admin"), ADMIN_GROUPS), (subcommand("wallet"), WALLET_GROUPS)]
        {
            let mut listed: Vec<&str> = groups.iter().flat_map(|(_, names)| names.split_whitespace()).collect();
            let mut visible: Vec<&str> =
                command.get_subcommands().filter(|each| !each.is_hide_set()).map(Command::get_name).collect();
            listed.sort_unstable();
            visible.sort_unstable();
            assert_eq!(listed, visible, "update the groups of `{}` in help.rs", command.get_name());
        }
    }

    #[test]
    fn a_command_without_a_heading_is_still_listed() {
        let root_command = command_tree().subcommand(Command::new("novelty").about("A new command"));
        let help = with_subcommand_headings(root_command).render_help().to_string();
        assert!(help.lines().any(|line| line.starts_with("  novelty ") && line.ends_with("A new command")), "{help}");
    }
}
