//! `seriatim status` and `seriatim backup …`, which are other names for existing commands.
//!
//! A shortcut is replaced by its target before the command line is parsed, so the two cannot behave differently.

use std::ffi::OsString;

use clap::Command;

/// The words that name a command, such as `["admin", "status"]`.
type CommandPath = &'static [&'static str];

const STATUS_COMMAND_PATH: CommandPath = &["admin", "status"];
/// The subcommands of `seriatim backup`, each with the command for which it is an alias.
const BACKUP_SHORTCUTS: [(&str, CommandPath); 6] = [
    ("create", &["admin", "backup"]),
    ("run", &["backups", "run"]),
    ("list", &["backups", "list"]),
    ("find", &["backups", "find"]),
    ("verify", &["verify", "backup"]),
    ("restore", &["restore"]),
];

/// Adds the shortcuts to the command tree, for help, error messages and completions.
pub(super) fn add_shortcuts(root_command: Command) -> Command {
    let mut backup = Command::new("backup")
        .about("Back up the ledger, and list, search, verify and restore backups")
        .subcommand_required(true)
        .arg_required_else_help(true);
    for (order, (name, target)) in BACKUP_SHORTCUTS.into_iter().enumerate() {
        backup = backup.subcommand(clone_command(&root_command, target).name(name).display_order(order));
    }
    let status = clone_command(&root_command, STATUS_COMMAND_PATH);
    root_command.subcommand(status).subcommand(backup)
}

/// Lists the subcommands of `seriatim backup` that stand for the command `name` or its subcommands.
pub(super) fn backup_shortcuts_for(name: &str) -> String {
    let shortcuts = BACKUP_SHORTCUTS.iter().filter(|(_, target)| target.contains(&name) && target[0] != "verify");
    format!("`seriatim backup {}`", Vec::from_iter(shortcuts.map(|(shortcut, _)| *shortcut)).join("|"))
}

/// Copies a command, with the options that it inherits from its parent.
fn clone_command(root_command: &Command, path: CommandPath) -> Command {
    let (mut command, mut inherited) = (root_command, Vec::new());
    for (depth, name) in path.iter().enumerate() {
        if depth > 0 {
            inherited.extend(command.get_arguments().filter(|option| option.is_global_set()).cloned());
        }
        command = command.find_subcommand(name).expect("the target of a shortcut exists");
    }
    command.clone().args(inherited)
}

/// Expands a command alias in the arguments, for example `status` to `admin status`.
pub(crate) fn expand_shortcut(arguments: &[OsString]) -> Vec<OsString> {
    // Find the command's name by skipping `--json`, which is the only option that can precede it.
    let mut words = arguments.iter().enumerate().skip(1).filter(|(_, word)| *word != "--json");
    let shortcut = match (words.next(), words.next()) {
        (Some((first, word)), _) if word == "status" => Some((first, first, STATUS_COMMAND_PATH)),
        (Some((first, word)), Some((last, action))) if word == "backup" => {
            BACKUP_SHORTCUTS.into_iter().find(|(name, _)| action == name).map(|(_, target)| (first, last, target))
        }
        _ => None,
    };
    let Some((first, last, target)) = shortcut else { return arguments.to_vec() };
    let mut expanded_arguments = arguments[..first].to_vec();
    expanded_arguments.extend(target.iter().map(OsString::from));
    expanded_arguments.extend_from_slice(&arguments[first + 1..last.max(first + 1)]);
    expanded_arguments.extend_from_slice(&arguments[last + 1..]);
    expanded_arguments
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_name_of_a_command_is_expanded() {
        for (input, expected) in [
            ("status", "admin status"),
            ("--json status --endpoint a:1", "--json admin status --endpoint a:1"),
            ("backup create status", "admin backup status"),
            ("backup --json list /backups", "backups list --json /backups"),
            ("backup run /backups --once", "backups run /backups --once"),
            ("backup verify /backups", "verify backup /backups"),
            ("backup restore /backups", "restore /backups"),
            ("backup", "backup"),
            ("backup /backups", "backup /backups"),
            ("admin backup create", "admin backup create"),
            ("key status", "key status"),
        ] {
            let words = |line: &str| format!("seriatim {line}").split(' ').map(OsString::from).collect::<Vec<_>>();
            assert_eq!(expand_shortcut(&words(input)), words(expected), "{input}");
        }
    }
}
