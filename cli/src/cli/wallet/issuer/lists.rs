//! The commands that list an asset's holders, and the parties that a controller has frozen or allowed.

use std::process::ExitCode;

use anyhow::{Context, ensure};
use client::{AddressBook, Client, NameFault};
use desk_engine::CsvCell::{Number, Text};
use desk_engine::CsvWriter;
use ledger::books::AssetBalance;
use ledger::controls::{Control, ControlledIssuer, Restriction};
use ledger::{AssetType, Party};
use proto::{Problem, ProblemKind};
use serde_json::json;

use super::super::history::format_log_time;
use crate::cli::naming::NameFormatter;
use crate::cli::text::{format_columns, format_count};

#[derive(Debug, clap::Subcommand)]
pub(in crate::cli::wallet) enum ListQuery {
    /// List all holders of an asset at one position in the log. The total is the asset's supply
    ///
    /// On a private ledger, this needs the key of the issuer or its controller, or an auditor's certificate.
    Holders {
        /// An asset of an issuer with controls
        asset: String,
        /// Print CSV instead of text
        #[arg(long)]
        csv: bool,
    },
    /// List the parties that are frozen or on the allow list
    Lists {
        /// The issuer [default: this party, or the issuer that it controls]
        issuer: Option<String>,
        /// Print CSV instead of text, in the format that `issuer sync` reads
        #[arg(long)]
        csv: bool,
    },
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Format {
    Text,
    Csv,
    Json,
}

impl ListQuery {
    pub(in crate::cli::wallet) async fn run(
        self,
        client: &Client,
        book: &AddressBook,
        own: anyhow::Result<Party>,
        as_json: bool,
    ) -> anyhow::Result<ExitCode> {
        let (Self::Holders { csv, .. } | Self::Lists { csv, .. }) = self;
        ensure!(!(csv && as_json), "--csv and --json exclude each other: choose one");
        let format = if csv {
            Format::Csv
        } else if as_json {
            Format::Json
        } else {
            Format::Text
        };
        let issuer_of = |party: Party| {
            ControlledIssuer::of_either_role(&party).with_context(|| {
                format!(
                    "{} is not an issuer with controls: name the issuer, or pass its party file with --key",
                    book.party_text(&party)
                )
            })
        };
        let result = match self {
            Self::Holders { asset, .. } => {
                let asset = match book.asset(&asset) {
                    Err(NameFault::NoIssuer(symbol)) => AssetType { issuer: issuer_of(own?)?.party(), symbol },
                    asset => asset?,
                };
                print_holders(client, book, asset, format).await
            }
            Self::Lists { issuer, .. } => {
                print_lists(client, book, issuer_of(issuer.map_or(own, |name| Ok(book.party(&name)?))?)?, format).await
            }
        };
        result.map(|()| ExitCode::SUCCESS).map_err(|fault| match fault.downcast_ref() {
            Some(Problem { kind: ProblemKind::Unauthenticated, .. }) => {
                fault.context("only the issuer, its controller and auditors can read this")
            }
            _ => fault,
        })
    }
}

async fn print_holders(client: &Client, book: &AddressBook, asset: AssetType, format: Format) -> anyhow::Result<()> {
    let ((rows, head), names) =
        (client.holders(&asset).await?, NameFormatter::for_assets(client, book, [asset]).await?);
    if rows.is_empty() {
        super::require_known_asset(client, &asset).await?;
    }
    let mut supply = AssetBalance::default();
    rows.values().for_each(|(balance, _)| supply += *balance);
    let amounts =
        |balance: &AssetBalance| [balance.total(), balance.locked].map(|units| names.format_quantity(&asset, &units));
    let (time, mut rows) = (format_log_time(head.log_time), Vec::from_iter(rows));
    rows.sort_by_key(|(_, (balance, _))| std::cmp::Reverse(balance.total()));
    let holders = format_count(rows.len(), "holder");
    let summary = format!(
        "{holders} of {} {} after batch {}, at {time}",
        amounts(&supply)[0],
        names.format_asset(&asset),
        head.batch
    );
    match format {
        Format::Json => {
            let holders = rows.iter().map(|(party, (balance, restriction))| {
                json!({
                    "party": party.to_string(),
                    "name": book.name_of(party),
                    "total": balance.total().to_string(),
                    "locked": balance.locked.to_string(),
                    "restriction": restriction.map(Restriction::name),
                })
            });
            println!(
                "{}",
                json!({
                    "asset": asset.to_string(),
                    "decimals": names.description(&asset).map(|described| described.decimals),
                    "batch": head.batch,
                    "time": time,
                    "supply": supply.total().to_string(),
                    "holders": holders.collect::<Vec<_>>(),
                })
            );
        }
        Format::Csv => {
            let mut table = CsvWriter::new(&["party", "name", "total", "locked", "restriction"]);
            for (party, (balance, restriction)) in &rows {
                let ([total, locked], name) = (amounts(balance), book.name_of(party).unwrap_or_default());
                table.write_row([
                    Text(&party.address()),
                    Text(name),
                    Number(&total),
                    Number(&locked),
                    Text(restriction.map_or("", Restriction::name)),
                ]);
            }
            print!("{}", table.finish());
            eprintln!("{summary}");
        }
        Format::Text => {
            let width = rows
                .iter()
                .flat_map(|(_, (balance, _))| amounts(balance))
                .map(|text| text.len())
                .fold("LOCKED".len(), usize::max);
            let line = |party: String, amounts: [String; 2], note: String| {
                [party].into_iter().chain(amounts.map(|text| format!("{text:>width$}"))).chain([note]).collect()
            };
            let mut table = vec![line("HOLDER".to_owned(), ["TOTAL", "LOCKED"].map(str::to_owned), String::new())];
            table.extend(rows.iter().map(|(party, (balance, restriction))| {
                line(book.party_text(party), amounts(balance), restriction.map(|it| it.to_string()).unwrap_or_default())
            }));
            println!("{summary}\n{}", format_columns(&table));
        }
    }
    Ok(())
}

async fn print_lists(
    client: &Client,
    book: &AddressBook,
    issuer: ControlledIssuer,
    format: Format,
) -> anyhow::Result<()> {
    let frozen = client.control_list(issuer, Control::Frozen).await?;
    let allowed = client.control_list(issuer, Control::Allowed).await?;
    let rows = frozen.iter().map(|party| (party, "frozen")).chain(allowed.iter().map(|party| (party, "allowed")));
    match format {
        Format::Json => {
            let [frozen, allowed] =
                [&frozen, &allowed].map(|list| Vec::from_iter(list.iter().map(ToString::to_string)));
            println!("{}", json!({ "issuer": issuer.party().to_string(), "frozen": frozen, "allowed": allowed }));
        }
        Format::Csv => {
            let mut table = CsvWriter::new(&["party", "status", "name"]);
            rows.for_each(|(party, status)| {
                table.write_row([Text(&party.address()), Text(status), Text(book.name_of(party).unwrap_or_default())])
            });
            print!("{}", table.finish());
        }
        Format::Text if frozen.is_empty() && allowed.is_empty() => println!("no party is frozen or on the allow list"),
        Format::Text => rows.for_each(|(party, status)| println!("{status:<8} {}", book.party_text(party))),
    }
    Ok(())
}
