//! Lists and withdraws a party's allocations after a key change. Such allocations can still settle without a new
//! signature from their payer.

use std::io::{IsTerminal, stderr, stdin};

use anyhow::{Context, ensure};
use client::{Account, Outcome};
use ledger::view::LiveOutput;
use ledger::{Allocation, Contract};
use serde_json::{Value, json};
use tokio::task::spawn_blocking;

use super::super::history::format_log_time;
use super::super::session::WalletSession;
use crate::cli::explain::format_with_causes;
use crate::cli::naming::NameFormatter;
use crate::cli::output::confirm;

impl WalletSession {
    /// Adds the party's unexpired allocations to `report`, and withdraws them if the user requests it. Fails if any
    /// withdrawal fails.
    pub(super) async fn report_or_withdraw_allocations(
        &self,
        mut should_withdraw: bool,
        report: &mut Value,
    ) -> anyhow::Result<()> {
        const LIST_PROPOSALS_ADVICE: &str =
            "open proposals can still settle: list them with `seriatim wallet proposals`";
        ensure!(!self.client.is_known_private() || self.keys.require_read_key().is_ok(), LIST_PROPOSALS_ADVICE);
        let proposals = self.client.proposals_funded_by(&self.keys.party()).await.context(LIST_PROPOSALS_ADVICE)?;
        let mut open: Vec<(&LiveOutput, Allocation)> = Vec::new();
        for output in proposals.iter().flat_map(|proposal| &proposal.allocations) {
            if let Contract::Allocation(allocation) = output.contract {
                open.push((output, allocation));
            }
        }
        let row = |(_, allocation): &(_, Allocation)| {
            json!({
                "terms": allocation.terms.to_string(),
                "asset": allocation.asset.to_string(),
                "quantity": allocation.quantity.to_string(),
                "return_to": allocation.return_to.to_string(),
                "expires_at": format_log_time(allocation.expires_at),
                "withdrawn": false,
            })
        };
        report["allocations"] = open.iter().map(row).collect();
        if open.is_empty() {
            return Ok(());
        }
        if !self.is_json_output {
            let name_formatter = NameFormatter::for_assets(
                &self.client,
                &self.address_book,
                open.iter().map(|(_, allocation)| allocation.asset),
            )
            .await?;
            if should_withdraw {
                println!("withdrawing these locked funds:");
            } else {
                println!("these locked funds can still settle, unless you run `seriatim wallet withdraw TERMS`:");
            }
            for (_, Allocation { terms, asset, quantity, expires_at, .. }) in &open {
                let (amount, asset) =
                    (name_formatter.format_quantity(asset, quantity), name_formatter.format_asset(asset));
                println!("    terms {terms}: {amount} {asset} until {}", format_log_time(*expires_at));
            }
            let may_prompt = !self.skips_prompts && stdin().is_terminal() && stderr().is_terminal();
            if !should_withdraw && may_prompt && self.keys.require_spend_quorum().is_ok() {
                should_withdraw = spawn_blocking(|| confirm("withdrawing all of them")).await??;
            }
        }
        if !should_withdraw {
            return Ok(());
        }
        self.keys.require_spend_quorum().context("nothing was withdrawn")?;
        let (account, mut failures) = (Account::open_for(&self.client, self.keys.signer()).await?, Vec::new());
        // Withdraw each allocation in a separate transaction, so that a proposal that has just settled cannot make the
        // other withdrawals fail.
        for (index, (output, allocation)) in open.into_iter().enumerate() {
            match withdraw(&account, output).await {
                Ok(()) if self.is_json_output => report["allocations"][index]["withdrawn"] = true.into(),
                Ok(()) => println!("withdrew from terms {}", allocation.terms),
                Err(fault) => failures.push(format!("terms {}: {}", allocation.terms, format_with_causes(&fault))),
            }
        }
        ensure!(failures.is_empty(), "check these withdrawals with `seriatim wallet terms`: {}", failures.join("; "));
        Ok(())
    }
}

async fn withdraw(account: &Account, output: &LiveOutput) -> anyhow::Result<()> {
    let receiver = output.contract.holder();
    ensure!(receiver == account.party(), "not withdrawn, because the funds would go to {}", receiver.address());
    match account.withdraw(&[*output]).await? {
        Outcome::Committed { .. } => Ok(()),
        Outcome::Rejected { rejection, .. } => Err(rejection.into()),
        Outcome::Refused { problem } | Outcome::Unknown { problem, .. } => Err(problem.into()),
    }
}
