//! Advances one side of a trade as far as possible, whether the counterparty's file arrives earlier, later or
//! concurrently.
//!
//! ```text
//! own reference   counterparty's proposal
//! unused          open          ─► accept it
//! unused          none          ─► propose, and look again
//! proposed        open, earlier ─► withdraw our proposal, then accept theirs
//! proposed        none or later ─► wait
//! ended           open          ─► accept it
//! held            none          ─► propose the same terms again
//! ```
//! If both parties propose concurrently, the log orders the two proposals. When the later proposal commits, its
//! proposer's journal contains both, so the later proposer withdraws and the earlier proposer never does. At most one
//! proposal settles, because a party accepts only while it has no funds locked for the trade.

use std::sync::Arc;

use client::{Client, look_alike};
use ledger::{Leg, Party, SettlementReference};
use trades::{TradeDifference, UnsettledReason};

use super::line_state::{
    LineIdentity, LineSettlement, LineSettlementLookup, instruction_reference, is_proposed_by, references_used_by,
    with_matched_suffix,
};
use crate::base::error::{EngineError, outcome_unknown_error};
use crate::files::plan::TradeSide;
use crate::files::report::LineReport;
use crate::history::follower::LedgerFollower;
use crate::history::names::NameRegistry;
use crate::history::view::SettlementPresenter;
use crate::model::caller::Caller;
use crate::model::instruction::{AdditionalReferences, Instruction, InstructionAction};
use crate::model::record::{SettlementRecord, SettlementStatus};
use crate::settle::resolver::reference_taken_error;
use crate::settle::settler::Settler;

/// The maximum number of matching steps per side: propose, withdraw, accept, read the result, and two retries after
/// concurrent changes.
const MATCHING_STEPS_MAX: usize = 6;

/// One party's side of the trade or delivery in a file line.
#[derive(Debug, Clone, Copy)]
pub(in crate::files) struct LineSide<'a> {
    pub(in crate::files) identity: &'a LineIdentity,
    pub(in crate::files) action: SideAction<'a>,
}

#[derive(Debug, Clone, Copy)]
pub(in crate::files) enum SideAction<'a> {
    /// One side of a trade. If the same file has the counterparty's matching side (`has_counterpart`), other proposals
    /// of the counterparty do not count as a mismatch.
    Trade { side: &'a TradeSide, has_counterpart: bool },
    /// A free-of-payment delivery requested by an ISO 20022 message.
    Delivery(&'a Instruction, &'a [Leg]),
}

/// The next step in matching one side of a trade.
enum MatchingStep {
    Execute(Box<Instruction>),
    /// Report this settlement, which has settled or is waiting for the counterparty.
    ReportSettlement(Box<SettlementRecord>),
    /// The counterparty has proposed different terms.
    Mismatch(Box<LineSettlement>, TradeDifference),
}

/// Matches the two sides of trades.
#[derive(Debug)]
pub(crate) struct TradeMatcher {
    client: Client,
    line_settlements: Arc<LineSettlementLookup>,
    follower: Arc<LedgerFollower>,
    names: Arc<NameRegistry>,
    presenter: Arc<SettlementPresenter>,
    settler: Arc<Settler>,
}

impl TradeMatcher {
    pub(crate) fn new(
        client: &Client,
        line_states: Arc<LineSettlementLookup>,
        follower: &Arc<LedgerFollower>,
        names: &Arc<NameRegistry>,
        presenter: &Arc<SettlementPresenter>,
        settler: &Arc<Settler>,
    ) -> Self {
        Self {
            client: client.clone(),
            line_settlements: line_states,
            follower: Arc::clone(follower),
            names: Arc::clone(names),
            presenter: Arc::clone(presenter),
            settler: Arc::clone(settler),
        }
    }

    pub(in crate::files) fn line_settlements(&self) -> &LineSettlementLookup {
        &self.line_settlements
    }

    pub(in crate::files) fn follower(&self) -> &LedgerFollower {
        &self.follower
    }

    pub(in crate::files) fn names(&self) -> &NameRegistry {
        &self.names
    }

    pub(in crate::files) async fn settle_side(
        &self,
        caller: &Arc<dyn Caller>,
        index: usize,
        side: LineSide<'_>,
        report: &mut LineReport,
    ) -> Result<(), EngineError> {
        let mut last_error = outcome_unknown_error("this trade is being changed concurrently").into();
        for step in 0..MATCHING_STEPS_MAX {
            let next = self.next_step(side, true).await.map_err(|error| {
                match step > 0 && matches!(error, EngineError::Problem(_)) {
                    true => outcome_unknown_error(error.detail()).into(),
                    false => error,
                }
            });
            let instruction = match next? {
                MatchingStep::Execute(instruction) => *instruction,
                MatchingStep::ReportSettlement(record) => {
                    report.set_settlement(
                        self.presenter.view(&record, Some(side.identity.party)).await.map_err(outcome_unknown_error)?,
                    );
                    return Ok(());
                }
                MatchingStep::Mismatch(theirs, trade_difference) => {
                    return Err(self.mismatch_error(side, &theirs, trade_difference, report).await?);
                }
            };
            // An acceptance is the last step for a table row. For an ISO 20022 message, read the result again, because
            // another message may have used the same reference at another desk.
            let is_last =
                instruction.action == InstructionAction::Accept && side.identity.instruction_reference.is_none();
            match self.settler.settle(Arc::clone(caller), index, instruction).await {
                Ok(settlement) if is_last => {
                    report.set_settlement(settlement);
                    return Ok(());
                }
                Ok(_) => last_error = outcome_unknown_error("this trade is being changed concurrently").into(),
                Err(error) if is_concurrent_change(&error) => {
                    self.follower.wait_until_caught_up().await?;
                    last_error = error;
                }
                Err(error) => return Err(error),
            }
        }
        Err(last_error)
    }

    /// Returns the proposal that would start this side of a trade, from which the caller builds a single-transaction
    /// swap. Returns `None` if the trade has already started or cannot settle as a swap.
    pub(in crate::files) async fn proposal_for_swap(
        &self,
        LineSide { identity: name, action: work }: LineSide<'_>,
    ) -> Option<Instruction> {
        let SideAction::Trade { side, has_counterpart } = work else { return None };
        let can_swap = side.proposal.expires_in().is_ok()
            && self.settler.can_swap([side.delivered_leg.asset, side.received_leg.asset]);
        if !can_swap || self.line_settlements.find_for_line(name, false).await.ok()?.is_some() {
            return None;
        }
        // For a table row, skip the search for the counterparty's proposals. A row has one instruction per side, and
        // the other side's reference is checked separately.
        if name.instruction_reference.is_none() {
            return Some(with_references(
                &side.proposal,
                self.line_settlements.choose_unused_references(name).await.ok()?,
            ));
        }
        match self.next_trade_step(name, None, side, has_counterpart).await.ok()? {
            MatchingStep::Execute(next) if next.action == InstructionAction::Propose => Some(*next),
            MatchingStep::Execute(_) | MatchingStep::ReportSettlement(_) | MatchingStep::Mismatch(..) => None,
        }
    }

    pub(in crate::files) async fn check_no_mismatch(
        &self,
        side: LineSide<'_>,
        report: &mut LineReport,
    ) -> Result<(), EngineError> {
        match self.next_step(side, false).await? {
            MatchingStep::Mismatch(theirs, trade_difference) => {
                Err(self.mismatch_error(side, &theirs, trade_difference, report).await?)
            }
            MatchingStep::Execute(_) | MatchingStep::ReportSettlement(_) => Ok(()),
        }
    }

    async fn next_step(
        &self,
        LineSide { identity: name, action: work }: LineSide<'_>,
        may_claim: bool,
    ) -> Result<MatchingStep, EngineError> {
        let own_settlement = self.line_settlements.find_for_line(name, may_claim).await?;
        let legs = match work {
            SideAction::Trade { side, .. } => &[side.delivered_leg, side.received_leg],
            SideAction::Delivery(_, legs) => legs,
        };
        if let Some(own_settlement) = &own_settlement {
            if !own_settlement.record.has_legs(legs) {
                return Err(reference_taken_error(name.identifying_reference(), &own_settlement.record));
            }
            if own_settlement.status() == SettlementStatus::Settled {
                self.line_settlements
                    .resolve_trade_reference(name.party, own_settlement)
                    .await?
                    .iter()
                    .try_for_each(|own_settlement| check_same_trade(name, own_settlement))?;
                return Ok(MatchingStep::ReportSettlement(own_settlement.record.clone().into()));
            }
        }
        match work {
            SideAction::Trade { side, has_counterpart } => {
                self.next_trade_step(name, own_settlement, side, has_counterpart).await
            }
            SideAction::Delivery(payment, legs) => {
                for leg in legs {
                    let counterparty_settlements = self
                        .line_settlements
                        .settlements_of_trade(leg.receiver, &name.trade_reference, &name.party)
                        .await?;
                    if let Some(open) =
                        counterparty_settlements.into_iter().find(|it| it.status() == SettlementStatus::Open)
                    {
                        return Ok(MatchingStep::Mismatch(open.into(), TradeDifference::PaymentType));
                    }
                }
                let reference = self.line_settlements.choose_delivery_reference(name, may_claim).await?;
                Ok(build_execute_step(payment, (reference, AdditionalReferences::default())))
            }
        }
    }

    async fn next_trade_step(
        &self,
        name: &LineIdentity,
        own_settlement: Option<LineSettlement>,
        side: &TradeSide,
        has_counterpart: bool,
    ) -> Result<MatchingStep, EngineError> {
        let (party, other, legs) =
            (side.delivered_leg.payer, side.received_leg.payer, [side.delivered_leg, side.received_leg]);
        let mut proposals =
            self.line_settlements.settlements_of_trade(other, &side.counterparty_reference, &party).await?;
        proposals.retain(|counterparty_settlement| {
            is_proposed_by(&other, counterparty_settlement)
                && !has_settled_against_other_instruction(name, side, counterparty_settlement)
        });
        let (matching, different): (Vec<_>, Vec<_>) = proposals.into_iter().partition(|it| it.record.has_legs(&legs));
        let now = self.client.now();
        let is_open = |it: &LineSettlement| it.status() == SettlementStatus::Open;
        let is_settled = |it: &LineSettlement| it.status() == SettlementStatus::Settled;
        let is_unexpired =
            |it: &LineSettlement| it.record.allocations.iter().any(|(_, locked)| locked.expires_at > now);
        let counterparty_settlement = matching.into_iter().find(|it| is_settled(it) || is_unexpired(it));
        if let Some(different) =
            different.into_iter().find(is_unexpired).filter(|_| counterparty_settlement.is_none() && !has_counterpart)
        {
            let trade_difference = first_difference(&party, &legs, &different.record.legs);
            return Ok(MatchingStep::Mismatch(different.into(), trade_difference));
        }
        let without_legs = |action| Instruction {
            action,
            counterparty: None,
            deliver: None,
            receive: None,
            expires_in: None,
            ..side.proposal.clone()
        };
        let accept = |counterparty_settlement: LineSettlement| Instruction {
            terms: counterparty_settlement.record.terms_id.map(|terms| terms.to_string()),
            ..without_legs(InstructionAction::Accept)
        };
        let single_reference = |reference| (reference, AdditionalReferences::default());
        Ok(match (own_settlement, counterparty_settlement) {
            (Some(own_settlement), Some(counterparty_settlement)) if is_open(&own_settlement) => {
                // Withdraw our proposal if it does not use the trade reference, because the counterparty could never
                // find it.
                let is_hidden_from_counterparty = !name.is_trade_reference(&own_settlement.reference);
                match is_settled(&counterparty_settlement)
                    || counterparty_settlement.record.journal_position < own_settlement.record.journal_position
                    || !is_unexpired(&own_settlement)
                    || is_hidden_from_counterparty
                {
                    true => build_execute_step(
                        &without_legs(InstructionAction::Withdraw),
                        single_reference(own_settlement.reference),
                    ),
                    false => MatchingStep::ReportSettlement(own_settlement.record.into()),
                }
            }
            (_, Some(counterparty_settlement)) if is_settled(&counterparty_settlement) => {
                check_accepted_under_own_reference(side, &counterparty_settlement.record)?;
                MatchingStep::ReportSettlement(counterparty_settlement.record.into())
            }
            (None, Some(counterparty_settlement)) => build_execute_step(
                &accept(counterparty_settlement),
                self.line_settlements.choose_unused_references(name).await?,
            ),
            (Some(own_settlement), Some(counterparty_settlement)) => build_execute_step(
                &accept(counterparty_settlement),
                single_reference(with_matched_suffix(&own_settlement.reference)),
            ),
            (None, None) => {
                build_execute_step(&side.proposal, self.line_settlements.choose_unused_references(name).await?)
            }
            (Some(own_settlement), None) => {
                check_same_trade(name, &own_settlement)?;
                match is_unexpired(&own_settlement) {
                    true => MatchingStep::ReportSettlement(own_settlement.record.into()),
                    false => MatchingStep::Execute(
                        self.renewal_instruction(party, &own_settlement, &side.proposal).await?.into(),
                    ),
                }
            }
        })
    }

    /// Returns the instruction that renews a withdrawn or expired proposal. Fails unless this desk put the proposal on
    /// hold.
    pub(in crate::files) async fn renewal_instruction(
        &self,
        party: Party,
        own_settlement: &LineSettlement,
        proposal: &Instruction,
    ) -> Result<Instruction, EngineError> {
        if let Some(references) = self.line_settlements.references_for_hold_release(party, own_settlement).await? {
            return Ok(with_references(proposal, references));
        }
        let status = if own_settlement.status() == SettlementStatus::Open {
            SettlementStatus::Expired
        } else {
            own_settlement.status()
        };
        let advice = match status == SettlementStatus::Withdrawn {
            true => ". If it was only held, release it at the desk that placed the hold, or hold it here first",
            false => "",
        };
        Err(EngineError::ProposalEnded(format!(
            "the proposal {:?} is {}{advice}",
            own_settlement.reference.as_str(),
            status.name()
        )))
    }

    async fn mismatch_error(
        &self,
        side: LineSide<'_>,
        theirs: &LineSettlement,
        trade_difference: TradeDifference,
        report: &mut LineReport,
    ) -> Result<EngineError, EngineError> {
        report.unsettled_reason = Some(UnsettledReason::TermsMismatch(trade_difference));
        let other_party = theirs.record.legs.iter().map(|leg| leg.payer).find(|payer| *payer != side.identity.party);
        let other_party =
            other_party.map(|other_party| self.names.address_book().party_text(&other_party)).unwrap_or_default();
        let (reference, legs) = (theirs.reference.as_str(), self.describe_legs(&theirs.record.legs).await?);
        Ok(EngineError::TradeMismatch(format!("{other_party}'s proposal {reference:?} states that {legs}")))
    }

    /// Describes `legs` in words, such as `bob delivers 5 BOND to alice and alice delivers 502.50 USD to bob`.
    pub(in crate::files) async fn describe_legs(&self, legs: &[Leg]) -> Result<String, EngineError> {
        let mut descriptions = Vec::new();
        for leg in legs {
            let [payer, amount, receiver] = self.presenter.format_payer_amount_receiver(leg).await?;
            descriptions.push(format!("{payer} delivers {amount} to {receiver}"));
        }
        Ok(descriptions.join(" and "))
    }
}

/// Returns the first difference between a party's own legs and the other legs. If the legs are equal, only the date can
/// differ.
pub(in crate::files) fn first_difference(party: &Party, own_legs: &[Leg], other_legs: &[Leg]) -> TradeDifference {
    let split = |legs: &[Leg]| {
        [legs.iter().find(|leg| leg.payer == *party).copied(), legs.iter().find(|leg| leg.receiver == *party).copied()]
    };
    let partner =
        |[delivered, received]: [Option<Leg>; 2]| delivered.map(|leg| leg.receiver).or(received.map(|leg| leg.payer));
    let (mine, theirs) = (split(own_legs), split(other_legs));
    let [assets, their_assets] = [mine, theirs].map(|legs| legs.map(|leg| leg.map(|leg| leg.asset)));
    let checks = [
        (partner(mine) != partner(theirs), TradeDifference::Counterparty),
        (own_legs.len() != other_legs.len(), TradeDifference::PaymentType),
        (assets[0] != assets[1] && assets == [their_assets[1], their_assets[0]], TradeDifference::Direction),
        (assets[0] != their_assets[0], TradeDifference::DeliveredAsset),
        (assets[1] != their_assets[1], TradeDifference::ReceivedAsset),
        (mine[0] != theirs[0] && mine[1] != theirs[1], TradeDifference::BothQuantities),
        (mine[0] != theirs[0], TradeDifference::DeliveredQuantity),
        (mine[1] != theirs[1], TradeDifference::ReceivedQuantity),
    ];
    checks
        .into_iter()
        .find(|(differs, _)| *differs)
        .map_or(TradeDifference::SettlementDate, |(_, difference)| difference)
}

/// Whether another desk or the counterparty has changed the trade since the journal was read.
pub(in crate::files) fn is_concurrent_change(error: &EngineError) -> bool {
    error.is_ledger_state_conflict()
        && !matches!(error, EngineError::InsufficientFunds(_) | EngineError::TransactionNotSent(_))
}

fn build_execute_step(
    instruction: &Instruction,
    references: (SettlementReference, AdditionalReferences),
) -> MatchingStep {
    MatchingStep::Execute(with_references(instruction, references).into())
}

fn with_references(
    instruction: &Instruction,
    (reference, further): (SettlementReference, AdditionalReferences),
) -> Instruction {
    Instruction {
        reference: Some(reference.to_string()),
        additional_references: further,
        legacy_references: Vec::new(),
        ..instruction.clone()
    }
}

/// Whether the counterparty's proposal `theirs` has already settled against a different instruction for the same trade,
/// and so cannot match this line.
fn has_settled_against_other_instruction(name: &LineIdentity, side: &TradeSide, theirs: &LineSettlement) -> bool {
    let belongs_to_trade =
        references_used_by(&theirs.record, &name.party).next().is_some_and(|it| name.is_trade_reference(it));
    theirs.status() == SettlementStatus::Settled
        && (theirs.reference != side.counterparty_reference
            || (name.instruction_reference.is_some()
                && (belongs_to_trade || instruction_reference(&theirs.record, &name.party).is_some())))
}

/// Fails if an instruction is resent with a different or missing common id (`CmonId`). Otherwise its earlier settlement
/// would be reported as confirming a different trade.
fn check_same_trade(name: &LineIdentity, own_settlement: &LineSettlement) -> Result<(), EngineError> {
    let mut references =
        own_settlement.record.references.iter().map(|(_, reference, _)| reference).chain([&own_settlement.reference]);
    let is_own = |reference: &SettlementReference| {
        name.instruction_reference.as_ref() == Some(reference) && *reference != own_settlement.reference
    };
    if references.any(|reference| name.is_trade_reference(reference) && !is_own(reference)) {
        return Ok(());
    }
    let (instruction, trade, status) = (
        name.identifying_reference().as_str(),
        own_settlement.reference.as_str(),
        own_settlement.status().name(),
    );
    Err(EngineError::ReferenceTaken(format!(
        "the instruction {instruction:?} is already {status} for the trade {trade:?}: a new instruction needs a new \
         TxId"
    )))
}

/// Fails if our party accepted the counterparty's proposal under a reference other than this side's. Otherwise two
/// trades with the same counterparty reference could both be reported as settled.
fn check_accepted_under_own_reference(side: &TradeSide, settled: &SettlementRecord) -> Result<(), EngineError> {
    let is_own = |reference: &SettlementReference| {
        [&side.reference, &with_matched_suffix(&side.reference)]
            .iter()
            .any(|own_reference| look_alike(reference.as_str(), own_reference.as_str()))
    };
    let Some(other) =
        references_used_by(settled, &side.delivered_leg.payer).next().filter(|reference| !is_own(reference))
    else {
        return Ok(());
    };
    let (theirs, other) = (side.counterparty_reference.as_str(), other.as_str());
    Err(EngineError::TradeMismatch(format!(
        "the counterparty's {theirs:?} has already settled against your {other:?}"
    )))
}
