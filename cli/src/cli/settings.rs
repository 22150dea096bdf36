//! `seriatim explain --settings`: lists every setting of each role, taken from the definition of the
//! command line.

use std::fmt::Write as _;

use clap::{Arg, Command, CommandFactory};
use serde_json::{Value, json};

use super::Cli;

/// The server subcommands whose settings `seriatim explain --settings` lists.
const ROLES: [&str; 4] = ["node", "validator", "prover", "desk"];

/// A configuration setting of a node, validator, prover or desk.
struct Setting {
    role: &'static str,
    flag: String,
    environment_variable: String,
    value_syntax: String,
    description: String,
    /// Whether this is the `--config` option, which gives the path of the settings file and so cannot appear in that
    /// file.
    is_config_file: bool,
}

impl Setting {
    /// Builds a setting from a command line option. Returns `None` if the option is hidden or has no environment
    /// variable. Options without a variable apply to a single start, and are not settings.
    fn from_arg(role: &'static str, arg: &Arg) -> Option<Self> {
        let to_text = |text: &std::ffi::OsStr| text.to_string_lossy().into_owned();
        let environment_variable = to_text(arg.get_env()?);
        let values = arg.get_possible_values();
        let value = if values.is_empty() || values.iter().any(|value| matches!(value.get_name(), "true" | "false")) {
            arg.get_value_names().into_iter().flatten().map(|name| name.as_str()).collect::<Vec<_>>().join(" ")
        } else {
            values.iter().map(clap::builder::PossibleValue::get_name).collect::<Vec<_>>().join(", ")
        };
        let description = arg.get_help().map(ToString::to_string).unwrap_or_default();
        let flag = arg.get_long()?.to_owned();
        (!arg.is_hide_set()).then_some(Self {
            role,
            is_config_file: flag == "config",
            flag,
            environment_variable,
            value_syntax: value,
            description,
        })
    }

    fn json(&self) -> Value {
        let key = (!self.is_config_file).then_some(&self.flag);
        json!({
            "role": self.role,
            "flag": format!("--{}", self.flag),
            "environment": self.environment_variable,
            "key": key,
            "value": self.value_syntax,
            "meaning": self.description,
        })
    }
}

fn all_settings() -> Vec<Setting> {
    let cli = Cli::command();
    let arguments = |role| cli.find_subcommand(role).into_iter().flat_map(Command::get_arguments);
    ROLES.into_iter().flat_map(|role| arguments(role).filter_map(move |arg| Setting::from_arg(role, arg))).collect()
}

/// Returns the descriptions of all settings as a JSON array.
pub(super) fn render_json() -> Value {
    all_settings().iter().map(Setting::json).collect()
}

/// Returns the descriptions of all settings as text, one per line.
pub(super) fn render_text() -> String {
    let mut text = String::new();
    for Setting { role, flag, environment_variable, description, .. } in all_settings() {
        writeln!(text, "{role:<9}  --{flag:<26} {environment_variable:<34} {description}")
            .expect("writing to a String cannot fail");
    }
    text
}

/// Renders all settings as Markdown, for docs/reference/configuration.md.
pub(super) fn render_markdown() -> String {
    let mut page = "\
# Configuration

Use this page to look up the settings of a node, validator, prover or desk.

You can specify each setting as a flag, an environment variable or a key in a TOML file (`--config FILE` or
`SERIATIM_CONFIG`). The key is the flag without its leading dashes. Flags override the environment, which overrides the
file. `--print-config` prints the effective settings and exits. An unknown key in the file is an error.

Some environment variables have no flag: `SERIATIM_LOG` selects what is logged, and the `OTEL_…` variables configure traces (both in
[observability](../operating/observability.md)). Commands that call a cluster read `SERIATIM_ENDPOINTS`, `SERIATIM_KEY` and `SERIATIM_TLS_…`;
their `--help` lists them. `SERIATIM_MAX_CLOCK_SKEW` lets any client
[follow a log time that is far ahead](../runbooks/clocks.md#log-time-is-ahead-of-the-clocks) on the word of one node.

White space, a byte order mark and quotes around an environment variable's value are ignored, as are empty list items.
Quotes are preserved in two cases: in `SERIATIM_CLUSTER`, and in a path that exists with the quotes in its name.

In the TOML file, a list is either an array, such as `preferred-leaders = [1, 2]`, or a comma-separated string.

Every file that you edit, including the TOML file, address books, mappings, trust files, keys, certificates and tokens,
may be encoded in UTF-8, or in UTF-16 with a byte order mark. When Seriatim updates such a file, it writes UTF-8.

Settings that all replicas must share are not on this page. The [fixed limits](limits.md) are part of the ledger's
version. Validators, provers, the required number of validator certificates and retention periods are stored in the
ledger, and you change them with `seriatim admin`.

This page is generated by `seriatim explain --settings --markdown`.
"
    .to_owned();
    let settings = all_settings();
    for role in ROLES {
        writeln!(page, "\n## `seriatim {role}`\n").expect("writing to a String cannot fail");
        let row = |Setting { flag, environment_variable, value_syntax, description, .. }: &Setting| {
            let (value, description) = (escape_table_cell(value_syntax), escape_table_cell(description));
            format!("| `--{flag}` | `{environment_variable}` | `{value}` | {description} |\n")
        };
        let (shared, own): (Vec<_>, Vec<_>) =
            settings.iter().filter(|each| each.role == role).partition(|each| page.contains(&row(each)));
        if !shared.is_empty() {
            let flags: Vec<String> = shared.iter().map(|setting| format!("`--{}`", setting.flag)).collect();
            writeln!(page, "As above: {}.\n", flags.join(", ")).expect("writing to a String cannot fail");
        }
        page.push_str("| Flag | Environment | Value | Meaning |\n|---|---|---|---|\n");
        page.extend(own.into_iter().map(row));
    }
    page
}

/// Escapes text for a cell of a Markdown table.
fn escape_table_cell(text: &str) -> String {
    text.replace('|', "\\|").replace('<', "&lt;").replace('\n', " ")
}
