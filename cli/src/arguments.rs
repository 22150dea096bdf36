//! Normalises command line arguments from scripts by removing carriage returns, byte order marks and empty list items.

use std::ffi::OsString;
use std::path::Path;

use clap::error::ErrorKind;
use clap::{Arg, Command, CommandFactory, Parser};
use proto::problem::{MESSAGE_BYTES_MAX, shorten_message};

use crate::cli::{Cli, command_tree, help, shortcuts};
use crate::environment::normalise_list;

/// Normalises and parses the command line arguments. Exits if they are invalid.
#[must_use]
pub fn parse_arguments<T: Parser>() -> T {
    T::try_parse_from(normalised_process_arguments(T::command)).unwrap_or_else(|error| exit_with_clap_error(&error))
}

/// Parses the command line of the `seriatim` binary, with support for command aliases and grouped help. Exits if the
/// arguments are invalid.
pub(crate) fn parse_seriatim_arguments() -> Cli {
    let arguments = help::forward_help_to_test_harness(Cli::command, normalised_process_arguments(command_tree));
    Cli::try_parse_from(shortcuts::expand_shortcut(&arguments)).unwrap_or_else(|error| {
        // Parsing failed, so parse again with the command aliases included. Help and error messages then show the
        // command as the user typed it.
        let as_typed = help::with_subcommand_headings(command_tree()).try_get_matches_from(arguments);
        exit_with_clap_error(&as_typed.err().unwrap_or(error))
    })
}

fn normalised_process_arguments(root_command: fn() -> Command) -> Vec<OsString> {
    let raw_arguments: Vec<OsString> = std::env::args_os().collect();
    let is_plain = |argument: &OsString| argument.to_str().is_none_or(|text| !text.contains([',', '\r', '\u{feff}']));
    if raw_arguments.iter().all(is_plain) { raw_arguments } else { normalise_arguments(&root_command(), raw_arguments) }
}

/// Prints a clap error or help text and exits. An overlong error message is shortened, because it may quote a huge
/// argument.
fn exit_with_clap_error(error: &clap::Error) -> ! {
    let is_help = !error.use_stderr() || error.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand;
    let message = shorten_message(error.to_string(), MESSAGE_BYTES_MAX);
    if is_help || message == error.to_string() {
        error.exit();
    }
    eprint!("{message}");
    std::process::exit(error.exit_code())
}

fn normalise_arguments(root_command: &Command, raw_arguments: Vec<OsString>) -> Vec<OsString> {
    let mut cursor = ArgumentCursor { command_path: vec![root_command], pending_option: None };
    let mut normalise = |argument: OsString| match argument.to_str() {
        // Leave the name of an existing file unchanged, because an earlier run may have created a file with exactly
        // this name.
        Some(text) if Path::new(text).exists() && !text.contains(',') => {
            cursor.normalise(text);
            argument
        }
        Some(text) => cursor.normalise(text.trim_start_matches('\u{feff}').trim_end_matches('\r')).into(),
        None => argument,
    };
    raw_arguments.into_iter().map(&mut normalise).collect()
}

/// Tracks the current subcommand and option while the command line is scanned.
struct ArgumentCursor<'a> {
    /// The root command, followed by the subcommands seen so far.
    command_path: Vec<&'a Command>,
    /// The option whose value comes next.
    pending_option: Option<&'a Arg>,
}

impl<'a> ArgumentCursor<'a> {
    /// Advances the cursor past the argument `text`, and returns the argument with any empty list items removed.
    fn normalise(&mut self, text: &str) -> String {
        let value_of = |option: Option<&Arg>, value: &str| match option.and_then(Arg::get_value_delimiter) {
            Some(_) => normalise_list(value),
            None => value.to_owned(),
        };
        let option = self.pending_option.take();
        if let Some(long) = text.strip_prefix("--") {
            let Some((name, value)) = long.split_once('=') else {
                self.pending_option = self.find_option(long).filter(|option| option.get_action().takes_values());
                return text.to_owned();
            };
            return format!("--{name}={}", value_of(self.find_option(name), value));
        }
        let command = *self.command_path.last().expect("the root command is always present");
        if let (None, Some(subcommand)) = (option, command.find_subcommand(text)) {
            self.command_path.push(subcommand);
            return text.to_owned();
        }
        value_of(option.or_else(|| command.get_positionals().next()), text)
    }

    fn find_option(&self, name: &str) -> Option<&'a Arg> {
        let has_name = |option: &&Arg| {
            option.get_long() == Some(name) || option.get_all_aliases().is_some_and(|aliases| aliases.contains(&name))
        };
        self.command_path.iter().rev().flat_map(|command| command.get_arguments()).find(has_name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_list_items_are_removed_and_commas_in_other_values_are_preserved() {
        for (raw_arguments, expected) in [
            ("wallet --endpoint a:1,,b:2, balance\r", "wallet --endpoint a:1,b:2 balance"),
            ("wallet balance --json --endpoints=\u{feff}a:1,\r", "wallet balance --json --endpoints=a:1"),
            (
                "wallet issue X 1 --reference a,,b, --endpoint a:1,",
                "wallet issue X 1 --reference a,,b, --endpoint a:1",
            ),
            ("status --endpoint a:1,", "status --endpoint a:1"),
            ("wallet find a,", "wallet find a,"),
            ("admin add-validator k,l,", "admin add-validator k,l"),
            ("verify receipt file, --node-key k,", "verify receipt file, --node-key k"),
        ] {
            let words = |line: &str| format!("seriatim {line}").split(' ').map(OsString::from).collect::<Vec<_>>();
            assert_eq!(normalise_arguments(&command_tree(), words(raw_arguments)), words(expected));
        }
    }
}
