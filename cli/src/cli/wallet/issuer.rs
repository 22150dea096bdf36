//! `wallet issuer`: the commands of an issuer with controls, and of its controller.

mod create;
mod controls;
mod list_file;
mod force;
mod lists;

use std::process::ExitCode;

use clap::Subcommand;
use client::{AddressBook, Client, Consistency, UndescribedUse};
use ledger::AssetType;
use ledger::controls::{ControlledIssuer, Powers};
use serde_json::json;

pub(super) use controls::describe_control;

#[derive(Debug, Subcommand)]
pub(super) enum IssuerCommand {
    /// Create an issuer whose controller can freeze holders and pause assets. Its powers can never change
    ///
    /// Writes a party file and a key next to --key, and another pair for the controller. To require several keys or use
    /// an HSM, run `policy set` with each party file. If the command is interrupted, run it again. See
    /// docs/applications/issuers.md.
    Create(create::CreateArguments),
    /// Print the powers that an issuer has over its holders. Works offline
    Powers {
        /// The issuer, or one of its assets
        issuer: String,
    },
    #[command(flatten)]
    Control(controls::ControlCommand),
    /// As the issuer, transfer a holder's funds without its consent. The controller must sign too
    Force(force::ForceArguments),
    #[command(flatten)]
    Read(lists::ListQuery),
}

pub(super) fn print_powers(book: &AddressBook, text: &str, as_json: bool) -> anyhow::Result<ExitCode> {
    let party =
        book.asset(text).map(|asset| asset.issuer).or_else(|_| book.party(text.rsplit('@').next().unwrap_or(text)))?;
    let (issuer, name) = (ControlledIssuer::of(&party), book.party_text(&party));
    match issuer {
        _ if as_json => println!("{}", powers_json(party)),
        Some(issuer) => println!("{name} {}", powers_text(issuer.powers())),
        None => println!("{name} has no controls: it can never freeze, pause or take a holder's funds"),
    }
    Ok(ExitCode::SUCCESS)
}

/// Describes the powers as a sentence about the issuer, without its subject.
pub(super) fn powers_text(powers: Powers) -> String {
    let holders = if powers.has_allow_list { "allows only listed holders" } else { "allows any holder" };
    let force = if powers.can_force { "can force transfers" } else { "can never force a transfer" };
    format!("can freeze holders and pause its assets, {holders}, and {force}")
}

fn powers_json(party: ledger::Party) -> serde_json::Value {
    let (issuer, powers) = (ControlledIssuer::of(&party), Powers::of(&party).unwrap_or_default());
    json!({
        "issuer": party.to_string(),
        "controller": issuer.map(|it| it.controller().to_string()),
        "can_freeze": issuer.is_some(),
        "can_pause": issuer.is_some(),
        "has_allow_list": powers.has_allow_list,
        "can_force": powers.can_force,
    })
}

/// Refuses an asset that was neither described nor issued, because its symbol is probably mistyped.
async fn require_known_asset(client: &Client, asset: &AssetType) -> anyhow::Result<()> {
    let status = client.asset_status(asset, Consistency::Linearizable).await?;
    anyhow::ensure!(
        status.description.is_some() || status.undescribed_use != UndescribedUse::Unused,
        "the issuer has neither described nor issued {}: check the symbol, which is case-sensitive",
        asset.symbol
    );
    Ok(())
}
