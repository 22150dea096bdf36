//! `seriatim explain`: the catalogue of all numbered errors.

use std::process::ExitCode;

use anyhow::bail;
use clap::Args;
use client::strategy::Unsettled;
use client::{AccountFault, Shortage};
use desk_engine::EngineError;
use ledger::Rejection;
use proto::Problem;
use proto::problem::{
    CatalogueEntry, ERROR_LIST_BYTES_MAX, Effect, ErrorFamily, Retry, catalogue, find_catalogue_entry, shorten_message,
};
use serde_json::Value;

use super::{limits, settings};

/// Explain an error or a rejection, by number or name.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  seriatim explain 206
  seriatim explain InputSpent
  seriatim explain --all
  # the fixed limits of transactions and requests
  seriatim explain --limits
  # every setting of a node, validator, prover and desk
  seriatim explain --settings")]
pub(crate) struct ExplainArguments {
    /// Number or name of the error
    #[arg(value_name = "CODE", required_unless_present_any = ["all", "settings", "limits"], conflicts_with_all = ["all", "settings", "limits"])]
    code: Option<String>,
    /// List all errors
    #[arg(long)]
    all: bool,
    /// List all settings, with flag, environment variable and key in the settings file
    #[arg(long, conflicts_with = "all")]
    settings: bool,
    /// List the fixed limits of transactions and requests
    #[arg(long, conflicts_with_all = ["all", "settings"])]
    limits: bool,
    /// Print a Markdown page (docs/reference/errors.md, docs/reference/configuration.md, docs/reference/limits.md)
    #[arg(long, conflicts_with_all = ["json", "code"])]
    markdown: bool,
    /// Print JSON instead of text
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(arguments: &ExplainArguments) -> anyhow::Result<ExitCode> {
    if arguments.settings || arguments.limits {
        let (markdown, json, text) = if arguments.limits {
            (limits::render_markdown(), limits::render_json(), limits::render_text())
        } else {
            (settings::render_markdown(), settings::render_json(), settings::render_text())
        };
        match (arguments.markdown, arguments.json) {
            (true, _) => print!("{markdown}"),
            (false, true) => println!("{json:#}"),
            (false, false) => print!("{text}"),
        }
        return Ok(ExitCode::SUCCESS);
    }
    let entries: Vec<CatalogueEntry> = match &arguments.code {
        None => catalogue().collect(),
        Some(query) => {
            let matches =
                |entry: &CatalogueEntry| entry.code.to_string() == *query || entry.name.eq_ignore_ascii_case(query);
            let Some(entry) = catalogue().chain(proto::problem::restriction_entry()).find(matches) else {
                bail!("there is no error {query}: `seriatim explain --all` lists all numbers and names");
            };
            vec![entry]
        }
    };
    match (arguments.markdown, arguments.json, entries.as_slice()) {
        (true, ..) => print!("{}", markdown(&entries)),
        (false, true, [only]) => println!("{:#}", json::catalogue_entry(only)),
        (false, true, all) => println!("{:#}", all.iter().map(json::catalogue_entry).collect::<Value>()),
        (false, false, [only]) => println!("{}", format_catalogue_entry(only)),
        (false, false, all) => {
            all.iter().for_each(|entry| println!("{}  {:<22} {}", entry.code, entry.name, entry.meaning))
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the catalogue entry for a command's error, if the error has a numeric code.
pub(crate) fn catalogue_entry_for(fault: &anyhow::Error) -> Option<CatalogueEntry> {
    if let Some(rejection) = fault.chain().find_map(|cause| cause.downcast_ref::<Rejection>()) {
        return proto::problem::explain_rejection(rejection);
    }
    let code = fault.chain().find_map(|cause| {
        let problem = cause.downcast_ref::<Problem>().map(|problem| problem.kind.code());
        let problem = problem.or_else(|| cause.downcast_ref::<AccountFault>().map(AccountFault::code));
        let problem = problem.or_else(|| cause.downcast_ref::<Shortage>().map(Shortage::code));
        let problem = problem.or_else(|| cause.downcast_ref::<client::SwapFault>().map(client::SwapFault::code));
        let problem = problem.or_else(|| cause.downcast_ref::<Unsettled>().map(Unsettled::code));
        problem.or_else(|| cause.downcast_ref::<EngineError>().map(EngineError::code))
    });
    code.and_then(find_catalogue_entry)
}

/// The context of an error that states its cause and remedy in the command's own terms. It replaces the error's text in
/// a terminal, and JSON omits it.
#[derive(Debug)]
pub(crate) struct Summary(pub(crate) String);

impl std::fmt::Display for Summary {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(&self.0)
    }
}

/// Formats the error with which a command exits.
pub(crate) fn format_failure(error: &anyhow::Error) -> String {
    match (error.downcast_ref::<Summary>(), catalogue_entry_for(error)) {
        (Some(summary), Some(entry)) => format!("{summary} ({} {})", entry.code, entry.name),
        (Some(summary), None) => summary.to_string(),
        (None, Some(entry)) => format!("{}\n  What to do: {}", format_with_causes(error), entry.advice),
        (None, None) => format_with_causes(error),
    }
}

/// Formats an error followed by its causes, omitting causes that the message already contains.
pub(crate) fn format_with_causes(error: &anyhow::Error) -> String {
    let summary = error.downcast_ref::<Summary>().map(ToString::to_string);
    let messages = error.chain().map(ToString::to_string).filter(|message| Some(message) != summary.as_ref());
    messages
        .reduce(|text, cause| if text.contains(&cause) { text } else { format!("{text}: {cause}") })
        .map(|text| shorten_message(text, ERROR_LIST_BYTES_MAX))
        .unwrap_or_default()
}

fn format_catalogue_entry(entry: &CatalogueEntry) -> String {
    format!(
        "{} {}\n  {}\n  What to do: {}\n  {}\n  gRPC {:?}, HTTP {}{}",
        entry.code,
        entry.name,
        entry.meaning,
        entry.advice,
        describe_consequence(entry),
        entry.grpc_code,
        entry.http_status,
        proto::problem::second_meaning(entry).map(|text| format!("\n  {text}")).unwrap_or_default()
    )
}

/// Describes whether a request that failed with this error took effect, and whether it can be retried.
fn describe_consequence(entry: &CatalogueEntry) -> &'static str {
    match (entry.family, entry.effect, entry.retry) {
        (ErrorFamily::StatelessRejection, _, Retry::Later) => {
            "The transaction did not enter the log and had no effect. The same bytes may be accepted later."
        }
        (ErrorFamily::StatelessRejection, ..) => "The transaction did not enter the log and had no effect.",
        (ErrorFamily::StatefulRejection, ..) => {
            "The transaction entered the log and was rejected. This is final: it can never commit."
        }
        (ErrorFamily::NodeOrNetwork, Effect::None, Retry::Never) => {
            "The request had no effect. Retrying it unchanged will fail again."
        }
        (ErrorFamily::NodeOrNetwork, Effect::None, Retry::Later) => {
            "The request had no effect. A retry may succeed later."
        }
        (ErrorFamily::NodeOrNetwork, Effect::None, Retry::Elsewhere) => {
            "The request had no effect. A retry may succeed on another node, or later."
        }
        (ErrorFamily::NodeOrNetwork, Effect::Unknown, Retry::Never) => "It is unknown whether the request took effect.",
        (ErrorFamily::NodeOrNetwork, Effect::Unknown, Retry::Later | Retry::Elsewhere) => {
            "It is unknown whether the request took effect. It is safe to resend the same bytes, to another node \
             or later."
        }
        (ErrorFamily::WalletRefusal, _, Retry::Never) => "No transaction was submitted.",
        (ErrorFamily::WalletRefusal, _, Retry::Later | Retry::Elsewhere) => {
            "No transaction was submitted. A retry may succeed later."
        }
    }
}

/// Renders the error catalogue as Markdown, for docs/reference/errors.md.
pub(crate) fn markdown(entries: &[CatalogueEntry]) -> String {
    let mut page = String::from(
        "# Errors\n\n\
         Use this page to look up what an error means, whether a retry is safe, and how to fix it.\n\
         `seriatim explain CODE` prints the same information for one error.\n\
         Every error has a number, which is never reused.\n\
         Error 116 also reports a freeze, a pause or an allow list, under the name `Restricted`: see\n\
         [Issuer controls](../applications/issuers.md).\n\n\
         * **Below 300:** the transaction broke a ledger rule. Every replica reports the same error.\n\
         * **300 to 399:** a node refused the request, or a node or the network failed.\n  \
         The transaction itself may be valid.\n\
         * **400 and above:** the SDK, wallet or desk refused the request before submitting a transaction.\n  \
         A service that passes one of these errors on to its own clients can use the listed HTTP status.\n\n\
         This page is generated by `seriatim explain --all --markdown`.\n",
    );
    let families = [
        (ErrorFamily::StatelessRejection, "Rejected by stateless validation"),
        (ErrorFamily::StatefulRejection, "Rejected by stateful validation"),
        (ErrorFamily::NodeOrNetwork, "Node and network errors"),
        (ErrorFamily::WalletRefusal, "SDK, wallet and desk errors"),
    ];
    for (family, title) in families {
        page += &format!("\n## {title}\n");
        // All rejections with the same consequence have the same status, so it is stated once.
        let is_rejection = matches!(family, ErrorFamily::StatelessRejection | ErrorFamily::StatefulRejection);
        let mut tables: Vec<(String, String)> = Vec::new();
        for entry in entries.iter().filter(|entry| entry.family == family) {
            let CatalogueEntry { code, name, meaning, advice, http_status: http, grpc_code: grpc, .. } = entry;
            let (mut heading, mut row) = (
                format!("**{}**", describe_consequence(entry)),
                format!("| {code} `{name}` | {meaning} | {advice} |"),
            );
            if is_rejection {
                heading += &format!(
                    " The status is HTTP {http}, gRPC `{grpc:?}`.\n\n| Error | Meaning | What to do |\n|---|---|---|"
                );
            } else {
                heading += "\n\n| Error | Meaning | What to do | HTTP, gRPC |\n|---|---|---|---|";
                row += &format!(" {http} `{grpc:?}` |");
            }
            match tables.iter_mut().find(|(shared, _)| *shared == heading) {
                Some((_, rows)) => *rows += &(row + "\n"),
                None => tables.push((heading, row + "\n")),
            }
        }
        page.extend(tables.iter().map(|(heading, rows)| format!("\n{heading}\n{rows}")));
    }
    page
}
