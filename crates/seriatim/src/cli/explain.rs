//! `seriatim explain`: the catalogue of all numbered errors.

use std::process::ExitCode;

use anyhow::bail;
use clap::Args;
use client::{AccountFault, Shortage};
use ledger::Rejection;
use proto::Problem;
use proto::problem::{CatalogueEntry, Effect, Family, Retry, catalogue, explain};
use serde_json::Value;

use super::{limits, settings};

/// Explain an error or a rejection, by number or name.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  seriatim explain 206
  seriatim explain InputSpent
  seriatim explain --all
  seriatim explain --limits          the fixed limits of transactions and requests
  seriatim explain --settings        every setting of a node, a validator and a prover")]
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
            (limits::markdown(), limits::json(), limits::text())
        } else {
            (settings::markdown(), settings::json(), settings::text())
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
        Some(asked) => {
            let matches =
                |entry: &CatalogueEntry| entry.code.to_string() == *asked || entry.name.eq_ignore_ascii_case(asked);
            let Some(entry) = catalogue().find(matches) else {
                bail!("there is no error {asked}: `seriatim explain --all` lists all numbers and names");
            };
            vec![entry]
        }
    };
    match (arguments.markdown, arguments.json, entries.as_slice()) {
        (true, ..) => print!("{}", markdown(&entries)),
        (false, true, [only]) => println!("{:#}", json::catalogue_entry(only)),
        (false, true, all) => println!("{:#}", all.iter().map(json::catalogue_entry).collect::<Value>()),
        (false, false, [only]) => println!("{}", text(only)),
        (false, false, all) => {
            all.iter().for_each(|entry| println!("{}  {:<22} {}", entry.code, entry.name, entry.meaning))
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// The catalogue's entry for the error with which a command ended, if it has a number.
pub(crate) fn of_fault(fault: &anyhow::Error) -> Option<CatalogueEntry> {
    let code = fault.chain().find_map(|cause| {
        let problem = cause.downcast_ref::<Problem>().map(|problem| problem.kind.code());
        let problem = problem.or_else(|| cause.downcast_ref::<AccountFault>().map(AccountFault::code));
        let problem = problem.or_else(|| cause.downcast_ref::<Shortage>().map(Shortage::code));
        let problem = problem.or_else(|| cause.downcast_ref::<client::SwapFault>().map(client::SwapFault::code));
        problem.or_else(|| cause.downcast_ref::<Rejection>().map(Rejection::code))
    });
    code.and_then(explain)
}

/// An error's message, followed by those of its causes that it does not quote already.
pub(crate) fn with_causes(error: &anyhow::Error) -> String {
    let messages = error.chain().map(ToString::to_string);
    messages
        .reduce(|text, cause| if text.contains(&cause) { text } else { format!("{text}: {cause}") })
        .unwrap_or_default()
}

fn text(entry: &CatalogueEntry) -> String {
    format!(
        "{} {}\n  {}\n  What to do: {}\n  {}\n  gRPC {:?}, HTTP {}",
        entry.code,
        entry.name,
        entry.meaning,
        entry.advice,
        consequence(entry),
        entry.grpc,
        entry.http
    )
}

/// The error's consequence for the transaction, and whether the same bytes may be sent again.
fn consequence(entry: &CatalogueEntry) -> &'static str {
    match (entry.family, entry.effect, entry.retry) {
        (Family::OrderFree, _, Retry::Later) => {
            "The transaction was not ordered: nothing happened. The same bytes may be accepted later."
        }
        (Family::OrderFree, ..) => "The transaction was not ordered: nothing happened.",
        (Family::OrderBound, ..) => "The transaction was ordered and rejected. This is final: it will never happen.",
        (Family::Problem, Effect::None, Retry::Never) => "Nothing happened. The same request would fail again.",
        (Family::Problem, Effect::None, Retry::Later) => "Nothing happened. The same request may succeed later.",
        (Family::Problem, Effect::None, Retry::Elsewhere) => {
            "Nothing happened. The same request may succeed at another node, or later."
        }
        (Family::Problem, Effect::Unknown, Retry::Never) => "It is unknown whether the request took effect.",
        (Family::Problem, Effect::Unknown, Retry::Later | Retry::Elsewhere) => {
            "It is unknown whether the request took effect. Sending the same bytes again is safe, to another node or later."
        }
        (Family::Wallet, _, Retry::Never) => "Nothing was sent: there is no transaction.",
        (Family::Wallet, _, Retry::Later | Retry::Elsewhere) => {
            "Nothing was sent: there is no transaction. The same call may succeed later."
        }
    }
}

/// The catalogue as the page docs/reference/errors.md.
pub(crate) fn markdown(entries: &[CatalogueEntry]) -> String {
    let mut page = String::from(
        "# Errors\n\n\
         Every error has a number, which is never reused.\n\n\
         * **Below 300:** the sender made a mistake. Every replica reports the same error.\n\
         * **300 to 399:** a node or the network failed. The transaction itself may be correct.\n\
         * **From 400 on:** the wallet refused, before there was a transaction. A service that reports such an error to \
         its own clients can use the HTTP status beside it.\n\n\
         This page is generated by `seriatim explain --all --markdown`.\n",
    );
    let families = [
        (Family::OrderFree, "Rejected before ordering"),
        (Family::OrderBound, "Rejected after ordering"),
        (Family::Problem, "Problems of nodes and the network"),
        (Family::Wallet, "Refused by the wallet"),
    ];
    for (family, title) in families {
        page += &format!("\n## {title}\n");
        let mut tables: Vec<(&str, String)> = Vec::new();
        for entry in entries.iter().filter(|entry| entry.family == family) {
            let CatalogueEntry { code, name, meaning, advice, http, grpc, .. } = entry;
            let row = format!("| {code} `{name}` | {meaning} | {advice} | {http} `{grpc:?}` |\n");
            match tables.iter_mut().find(|(shared, _)| *shared == consequence(entry)) {
                Some((_, rows)) => *rows += &row,
                None => tables.push((consequence(entry), row)),
            }
        }
        for (consequence, rows) in tables {
            page += &format!(
                "\n**{consequence}**\n\n| Error | Meaning | What to do | HTTP, gRPC |\n|---|---|---|---|\n{rows}"
            );
        }
    }
    page
}
