//! The commands with which a controller changes its lists and pauses assets.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Error, bail, ensure};
use client::AddressBook;
use client::write::{ControlChange, apply_controls, prepare_controls};
use ledger::controls::{Control, ControlledIssuer};
use ledger::{AssetType, Party, Symbol};
use seams::saturating;
use serde_json::json;
use tokio::task::spawn_blocking;

use super::super::request::RequestedOperation;
use super::super::session::WalletSession;
use super::list_file::{self, Status};
use crate::cli::output::confirm;
use crate::cli::progress;

/// The number of changes from which a progress bar is shown.
const CHANGES_WITH_PROGRESS_MIN: usize = 100;
/// The number of changes from which their totals are printed.
const CHANGES_WITH_TOTALS_MIN: usize = 10;

#[derive(Debug, clap::Subcommand)]
pub(in crate::cli::wallet) enum ControlCommand {
    /// As the controller, stop parties from paying and receiving any of the issuer's assets
    Freeze(Parties),
    /// As the controller, lift the freezes of parties
    Unfreeze(Parties),
    /// As the controller, add parties to the allow list
    Allow(Parties),
    /// As the controller, remove parties from the allow list. They keep their funds, but cannot move them
    Disallow(Parties),
    /// As the controller, stop all payments of an asset, including issuance
    Pause(Asset),
    /// As the controller, lift the pause of an asset
    Resume(Asset),
    /// As the controller, make the frozen parties and the allow list match a file
    ///
    /// The file is CSV or a spreadsheet, with a `party` column and a `status` column that says `frozen` or `allowed`.
    /// Without an allow list, the `status` column is optional, and every party is then frozen. Parties that the file
    /// omits are unfrozen and removed from the allow list, after a confirmation. `issuer lists --csv` prints this
    /// format.
    Sync {
        /// The complete list of parties
        file: PathBuf,
        /// Print the changes without making them
        #[arg(long)]
        dry_run: bool,
    },
}

#[derive(Debug, clap::Args)]
pub(in crate::cli::wallet) struct Parties {
    /// The parties' names or addresses
    #[arg(required = true, value_name = "PARTY")]
    parties: Vec<String>,
}

#[derive(Debug, clap::Args)]
pub(in crate::cli::wallet) struct Asset {
    /// The asset's symbol
    asset: String,
}

impl WalletSession {
    pub(in crate::cli::wallet) async fn control(&self, command: ControlCommand) -> anyhow::Result<ExitCode> {
        let issuer = ControlledIssuer::of_controller(&self.keys.party())
            .context("this party is not a controller: pass the controller's party file with --key")?;
        let for_parties = |list: Parties, kind: fn(Party) -> Control, is_set| {
            list.parties
                .iter()
                .map(|name| Ok((kind(self.address_book.party(name)?), is_set)))
                .collect::<anyhow::Result<BTreeSet<_>>>()
        };
        let changes = match command {
            ControlCommand::Freeze(list) => for_parties(list, Control::Frozen, true)?,
            ControlCommand::Unfreeze(list) => for_parties(list, Control::Frozen, false)?,
            ControlCommand::Allow(list) => for_parties(list, Control::Allowed, true)?,
            ControlCommand::Disallow(list) => for_parties(list, Control::Allowed, false)?,
            ControlCommand::Pause(Asset { asset }) => {
                [(Control::Paused(self.symbol_to_pause(issuer, &asset).await?), true)].into()
            }
            ControlCommand::Resume(Asset { asset }) => {
                [(Control::Paused(self.symbol_to_pause(issuer, &asset).await?), false)].into()
            }
            ControlCommand::Sync { file, dry_run } => return self.sync(issuer, &file, dry_run).await,
        };
        changes.iter().try_for_each(|(control, _)| issuer.check(*control)).map_err(Error::msg)?;
        let mut needed = Vec::new();
        for change @ (control, is_set) in changes {
            match is_set || self.client.has_control(issuer, control).await? {
                true => needed.push(change),
                false => eprintln!("{} is already {}", subject_text(&self.address_book, control), verbs(change)[2]),
            }
        }
        // A repeated command skips the removals that have committed, but it would add the same grants again.
        self.change_controls(issuer, &needed, needed.iter().all(|(_, is_set)| !is_set)).await
    }

    /// Refuses a symbol that is neither used nor paused, because a typing error would leave the real asset running.
    async fn symbol_to_pause(&self, issuer: ControlledIssuer, text: &str) -> anyhow::Result<Symbol> {
        let asset = match text.trim().parse() {
            Ok(symbol) => AssetType { issuer: issuer.party(), symbol },
            Err(_) => self.address_book.asset(text)?,
        };
        ensure!(
            ControlledIssuer::of_asset(&asset) == Some(issuer),
            "this controller has no power over {asset}: check --key"
        );
        if !self.client.has_control(issuer, Control::Paused(asset.symbol)).await? {
            super::require_known_asset(&self.client, &asset).await?;
        }
        Ok(asset.symbol)
    }

    async fn sync(&self, issuer: ControlledIssuer, file: &Path, is_dry_run: bool) -> anyhow::Result<ExitCode> {
        let wanted = list_file::read(file, &self.address_book, issuer)
            .with_context(|| format!("nothing was changed, because {} cannot be used", file.display()))?;
        let frozen = self.client.control_list(issuer, Control::Frozen).await?;
        let allowed = self.client.control_list(issuer, Control::Allowed).await?;
        let with_status =
            |status| wanted.iter().filter(|(_, it)| *it == status).map(|(party, _)| *party).collect::<BTreeSet<_>>();
        let (to_freeze, mut to_allow) = (with_status(Status::Frozen), with_status(Status::Allowed));
        to_allow.retain(|_| issuer.powers().has_allow_list);
        // Restrictions come first, so that an interrupted run errs on their side. A frozen party keeps its place on the
        // allow list.
        let mut changes = Vec::from_iter(to_freeze.difference(&frozen).map(|party| (Control::Frozen(*party), true)));
        changes.extend(
            allowed
                .iter()
                .filter(|party| !to_allow.contains(party) && !to_freeze.contains(party))
                .map(|party| (Control::Allowed(*party), false)),
        );
        changes.extend(to_allow.difference(&allowed).map(|party| (Control::Allowed(*party), true)));
        changes.extend(frozen.difference(&to_freeze).map(|party| (Control::Frozen(*party), false)));
        if is_dry_run {
            return Ok(self.print_changes("dry_run", issuer, &changes));
        }
        let removals = changes.iter().filter(|(_, is_set)| !is_set).count();
        if removals > 0 && !self.skips_prompts && self.request_file.is_none() {
            let subject = format!("{removals} of the {} entries in the lists", frozen.len() + allowed.len());
            let question = format!("removing {subject}");
            ensure!(
                self.may_prompt && spawn_blocking(move || confirm(&question)).await??,
                "nothing was changed, because the file would remove {subject}: review them with --dry-run, and \
                 confirm with --yes"
            );
        }
        self.change_controls(issuer, &changes, true).await
    }

    /// Makes the changes, or prepares a request for them. If `may_split`, the request can cover only the first ones.
    async fn change_controls(
        &self,
        issuer: ControlledIssuer,
        changes: &[ControlChange],
        may_split: bool,
    ) -> anyhow::Result<ExitCode> {
        if self.request_file.is_some() {
            let (members, count) = prepare_controls(&self.client, issuer, changes).await?;
            match count < changes.len() {
                true if may_split => eprintln!(
                    "the request completes {count} of the {} changes: submit it, and repeat this command",
                    changes.len()
                ),
                true => bail!("a request can have at most {count} changes: name fewer parties"),
                false if members.is_empty() => return Ok(self.print_changes("unchanged", issuer, &[])),
                false => {}
            }
            return self
                .prepare_request(RequestedOperation::Transactions(members.iter().map(|it| it.body().clone()).collect()))
                .await;
        }
        let bar =
            (changes.len() >= CHANGES_WITH_PROGRESS_MIN).then(|| progress::new_bar("Changing the lists", "changes"));
        bar.iter().for_each(|bar| bar.set_length(saturating::to_u64(changes.len())));
        let on_progress = |count| bar.iter().for_each(|bar| bar.inc(saturating::to_u64(count)));
        self.submission_progress.mark_sending_repeatable();
        let result = apply_controls(&self.client, (issuer, &self.keys.signer()), changes, &on_progress).await;
        bar.iter().for_each(indicatif::ProgressBar::finish_and_clear);
        result.context("some changes may be in force: run the command again")?;
        Ok(self.print_changes(if changes.is_empty() { "unchanged" } else { "committed" }, issuer, changes))
    }

    fn print_changes(&self, outcome: &str, issuer: ControlledIssuer, changes: &[ControlChange]) -> ExitCode {
        self.submission_progress.finish();
        if self.is_json_output {
            let describe = |change @ (control, _): &ControlChange| match control {
                Control::Frozen(party) | Control::Allowed(party) => {
                    json!({ "action": verbs(*change)[0], "party": party.to_string() })
                }
                Control::Paused(symbol) => {
                    json!({ "action": verbs(*change)[0], "asset": format!("{symbol}@{}", issuer.party()) })
                }
            };
            println!("{}", json!({ "outcome": outcome, "changes": changes.iter().map(describe).collect::<Vec<_>>() }));
        } else if changes.is_empty() {
            println!("nothing to change");
        } else {
            for change in changes {
                let ([verb, done, _], subject) = (verbs(*change), subject_text(&self.address_book, change.0));
                println!(
                    "{}",
                    if outcome == "dry_run" { format!("would {verb} {subject}") } else { format!("{done} {subject}") }
                );
            }
            if changes.len() >= CHANGES_WITH_TOTALS_MIN {
                let mut counts = BTreeMap::<_, usize>::new();
                changes.iter().for_each(|change| *counts.entry(verbs(*change)[0]).or_default() += 1);
                eprintln!(
                    "in total: {}",
                    Vec::from_iter(counts.iter().map(|(verb, count)| format!("{verb} {count}"))).join(", ")
                );
            }
        }
        ExitCode::SUCCESS
    }
}

/// Describes a change for an officer who signs it, such as `freeze alice`.
pub(in crate::cli::wallet) fn describe_control(
    book: &AddressBook,
    issuer: ControlledIssuer,
    change: ControlChange,
) -> String {
    let issuer = book.party_text(&issuer.party());
    let scope = if matches!(change.0, Control::Paused(_)) { "of" } else { "for all assets of" };
    format!("{} {} {scope} the issuer {issuer}", verbs(change)[0], subject_text(book, change.0))
}

/// Returns the command's name, its past tense, and the resulting state.
const fn verbs(change: ControlChange) -> [&'static str; 3] {
    match change {
        (Control::Frozen(_), true) => ["freeze", "froze", "frozen"],
        (Control::Frozen(_), false) => ["unfreeze", "unfroze", "unfrozen"],
        (Control::Allowed(_), true) => ["allow", "allowed", "on the allow list"],
        (Control::Allowed(_), false) => ["disallow", "disallowed", "off the allow list"],
        (Control::Paused(_), true) => ["pause", "paused", "paused"],
        (Control::Paused(_), false) => ["resume", "resumed", "running"],
    }
}

fn subject_text(book: &AddressBook, control: Control) -> String {
    match control {
        Control::Frozen(party) | Control::Allowed(party) => book.party_text(&party),
        Control::Paused(symbol) => symbol.to_string(),
    }
}
