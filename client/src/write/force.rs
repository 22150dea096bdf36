//! Forced transfers, which an issuer and its controller make from a holder's funds.

use std::cmp::Reverse;
use std::sync::Arc;

use ledger::controls::ControlledIssuer;
use ledger::view::LiveOutput;
use ledger::{Contract, EventKind, Leg, LogTime, Quantity, SettlementReference};
use proto::{Problem, ProblemKind};
use seams::compiled_once;

use super::content::Content;
use super::send::{rebuild_if_outdated, sign_and_submit};
use crate::connection::client::Client;
use crate::connection::rebuild::REBUILDS_MAX;
use crate::connection::signer::Signer;
use crate::transaction::faults::{AccountFault, Shortage};
use crate::transaction::outcome::{Outcome, spent_input};
use crate::transaction::prepared::{Prepared, group};

/// The maximum number of outputs that one step consumes, which keeps its transactions within the size limit.
const INPUTS_MAX: usize = 512;

/// A valid request for a forced transfer.
#[derive(Debug, Clone, Copy)]
pub struct ForcedTransfer {
    issuer: ControlledIssuer,
    leg: Leg,
}

/// The next transactions of a forced transfer, unsigned.
#[derive(Debug)]
pub enum ForceStep {
    /// Merges some of the holder's funds, which are in too many outputs for one transfer.
    Merge(Vec<Prepared>),
    /// Makes the transfer. If it needs locked funds, an atomic group releases them first.
    Transfer(Vec<Prepared>),
}

impl ForcedTransfer {
    /// Checks that the asset's issuer can force the payment `leg`.
    ///
    /// # Errors
    /// If the issuer did not declare that power, or the parties are unsuitable.
    pub fn new(leg: Leg) -> Result<Self, Problem> {
        let refusal = |message: &str| Err(Problem::new(ProblemKind::BadRequest, message));
        match ControlledIssuer::of_asset(&leg.asset).filter(|issuer| issuer.powers().can_force) {
            None => refusal(
                "the asset's issuer did not declare forced transfers when it was created, so it can never make one",
            ),
            Some(_) if leg.payer == leg.receiver => refusal("the holder is also the receiver: choose another receiver"),
            Some(issuer) if leg.payer == issuer.party() => {
                refusal("the funds are the issuer's own: make an ordinary payment")
            }
            Some(issuer) if [leg.payer, leg.receiver].contains(&issuer.controller()) => {
                refusal("the controller cannot hold funds: choose another party")
            }
            Some(issuer) => Ok(Self { issuer, leg }),
        }
    }

    /// The issuer that must sign, with its controller.
    #[must_use]
    pub const fn issuer(&self) -> ControlledIssuer {
        self.issuer
    }

    /// Returns the content that a repeat must have.
    #[must_use]
    pub fn content(&self) -> Content {
        Content::new(EventKind::Paid, &[self.leg])
    }

    /// Makes the transfer under the issuer's reference. `signers` must sign for the issuer and the controller.
    ///
    /// # Errors
    /// If the holder has too little, a signer fails, or no node responds to a read or a merge.
    #[compiled_once]
    pub async fn execute(
        &self,
        client: &Client,
        signers: &[Arc<dyn Signer>],
        reference: &SettlementReference,
        not_after: Option<LogTime>,
    ) -> Result<Outcome, AccountFault> {
        let mut lost_races = 0;
        loop {
            let send = || async {
                let (members, is_final) = match self.next_step(client, reference, not_after).await? {
                    ForceStep::Merge(members) => (members, false),
                    ForceStep::Transfer(members) => (members, true),
                };
                Ok::<_, AccountFault>((sign_and_submit(client, signers, members).await?, is_final))
            };
            let (outcome, is_final) = rebuild_if_outdated(client, send).await?;
            // A merge's token must not be taken for the transfer's, because the merge may commit.
            if let (Outcome::Unknown { problem, .. }, false) = (&outcome, is_final) {
                let message =
                    format!("the transfer was not submitted, because merging the funds failed: {}", problem.message);
                return Err(Problem::new(ProblemKind::Unreachable, message).into());
            }
            let has_lost_race = outcome.rejection().and_then(spent_input).is_some() && lost_races < REBUILDS_MAX;
            if !has_lost_race && (is_final || !outcome.is_committed()) {
                return Ok(outcome);
            }
            lost_races += u32::from(has_lost_race);
        }
    }

    /// Reads the holder's funds, and builds the next step. Locked funds are used only if the free ones do not suffice.
    ///
    /// # Errors
    /// If the holder has too little, or no node responds.
    #[compiled_once]
    pub async fn next_step(
        &self,
        client: &Client,
        reference: &SettlementReference,
        not_after: Option<LogTime>,
    ) -> Result<ForceStep, AccountFault> {
        let Leg { payer, receiver, asset, quantity } = self.leg;
        let inputs = select_inputs(client.outputs_of_holder(&asset, payer).await?, quantity)?;
        let (locked, free): (Vec<&LiveOutput>, Vec<&LiveOutput>) =
            inputs.iter().rev().take(INPUTS_MAX).partition(|it| is_locked(it));
        let mut release = client.begin().await?;
        release.renew(release.context().with_expiry_limit(not_after));
        let (mut transfer, signers) = (release.clone(), [self.issuer.party(), self.issuer.controller()]);
        locked.iter().for_each(|allocation| _ = release.withdraw(allocation));
        if inputs.len() > INPUTS_MAX {
            return Ok(ForceStep::Merge(vec![release.spend_all(free).replace_signers(signers).prepare()?]));
        }
        let mut members =
            Vec::from_iter((!locked.is_empty()).then(|| release.replace_signers(signers).prepare()).transpose()?);
        transfer.spend_all(free).spend_all(&members.first().map(Prepared::outputs).unwrap_or_default());
        transfer.transfer(payer, receiver, asset, quantity).reference(self.issuer.party(), reference.clone());
        members.push(transfer.replace_signers(signers).prepare()?);
        Ok(ForceStep::Transfer(if members.len() > 1 {
            group(members, &transfer.context().limits)?
        } else {
            members
        }))
    }
}

const fn is_locked(output: &LiveOutput) -> bool {
    matches!(output.contract, Contract::Allocation(_))
}

/// Selects the largest positions, and then the largest allocations, until they cover `wanted`.
fn select_inputs(mut outputs: Vec<LiveOutput>, wanted: Quantity) -> Result<Vec<LiveOutput>, Shortage> {
    let value = |output: &LiveOutput| output.contract.value().map_or(0, |(_, quantity)| quantity.minor_units());
    outputs.sort_by_key(|output| (is_locked(output), Reverse(value(output))));
    let mut sum = 0_i128;
    outputs.retain(|output| {
        let is_needed = sum < wanted.minor_units() && value(output) > 0;
        sum = sum.saturating_add(if is_needed { value(output) } else { 0 });
        is_needed
    });
    match sum < wanted.minor_units() {
        true => Err(Shortage::Insufficient { wanted, free: Quantity::new(sum), claimed: Quantity::ZERO }),
        false => Ok(outputs),
    }
}
