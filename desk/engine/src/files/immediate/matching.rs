//! Advances one side of a trade as far as possible, whether the counterparty's file arrives earlier, later or
//! concurrently.
//!
//! ```text
//! own reference   counterparty's proposal
//! unused          open          ─► accept it
//! unused          none          ─► propose, and look again
//! proposed        open, earlier ─► withdraw the own one, then accept theirs
//! proposed        none or later ─► wait
//! ended           open          ─► accept it
//! held            none          ─► propose the same terms again
//! ```
//! If both parties propose concurrently, the log orders the proposals. The later proposer's journal has both once its
//! own is final, so the later proposer always notices, and the earlier one never withdraws. At most one proposal
//! settles, because a party accepts only while it has no funds locked itself.

use std::sync::Arc;

use client::{Client, look_alike};
use ledger::{Leg, Party, SettlementReference};
use trades::{LineReason, TradeDifference};

use super::line_state::{
    LineIdentity, LineSettlement, LineStates, instruction_of, is_proposal_of, matched, references_of,
};
use crate::base::error::{EngineError, outcome_unknown};
use crate::files::plan::{TradeSide, reference_taken};
use crate::files::report::LineReport;
use crate::history::follower::Follower;
use crate::history::names::Names;
use crate::history::view::Presenter;
use crate::model::caller::Caller;
use crate::model::instruction::{FurtherReferences, Instruction, InstructionAction};
use crate::model::record::{SettlementRecord, SettlementStatus};
use crate::settle::settler::Settler;

/// The maximum number of matching steps per side: propose, withdraw, accept, read the result, and two retries after
/// concurrent changes.
const MATCHING_STEPS_MAX: usize = 6;

/// One party's part in a trade or a delivery.
#[derive(Debug, Clone, Copy)]
pub(in crate::files) struct LineSide<'a> {
    pub(in crate::files) name: &'a LineIdentity,
    pub(in crate::files) work: SideWork<'a>,
}

#[derive(Debug, Clone, Copy)]
pub(in crate::files) enum SideWork<'a> {
    /// One side of a trade. If the same file has the counterparty's matching side (`has_counterpart`), other proposals
    /// of the counterparty do not count as a mismatch.
    Trade { side: &'a TradeSide, has_counterpart: bool },
    /// A free-of-payment delivery that a message instructs.
    Delivery(&'a Instruction, &'a [Leg]),
}

/// The next step in matching one side of a trade.
enum MatchingStep {
    Instruct(Box<Instruction>),
    /// Report this settlement, which has settled or is waiting for the counterparty.
    Report(Box<SettlementRecord>),
    /// The counterparty has proposed different terms.
    Mismatch(Box<LineSettlement>, TradeDifference),
}

/// Matches the two sides of trades.
#[derive(Debug)]
pub(crate) struct Matcher {
    client: Client,
    standings: Arc<LineStates>,
    follower: Arc<Follower>,
    names: Arc<Names>,
    presenter: Arc<Presenter>,
    settler: Arc<Settler>,
}

impl Matcher {
    pub(crate) fn new(
        client: &Client,
        standings: Arc<LineStates>,
        follower: &Arc<Follower>,
        names: &Arc<Names>,
        presenter: &Arc<Presenter>,
        settler: &Arc<Settler>,
    ) -> Self {
        Self {
            client: client.clone(),
            standings,
            follower: Arc::clone(follower),
            names: Arc::clone(names),
            presenter: Arc::clone(presenter),
            settler: Arc::clone(settler),
        }
    }

    pub(in crate::files) fn standings(&self) -> &LineStates {
        &self.standings
    }

    pub(in crate::files) fn follower(&self) -> &Follower {
        &self.follower
    }

    pub(in crate::files) fn names(&self) -> &Names {
        &self.names
    }

    pub(in crate::files) async fn settle_side(
        &self,
        caller: &Arc<dyn Caller>,
        index: usize,
        side: LineSide<'_>,
        report: &mut LineReport,
    ) -> Result<(), EngineError> {
        let mut last = outcome_unknown("this trade is being changed concurrently").into();
        for step in 0..MATCHING_STEPS_MAX {
            let next = self.next_step(side, true).await.map_err(|error| {
                match step > 0 && matches!(error, EngineError::Problem(_)) {
                    true => outcome_unknown(error.detail()).into(),
                    false => error,
                }
            });
            let instruction = match next? {
                MatchingStep::Instruct(instruction) => *instruction,
                MatchingStep::Report(record) => {
                    report.reached(self.presenter.view(&record, Some(side.name.party)).await.map_err(outcome_unknown)?);
                    return Ok(());
                }
                MatchingStep::Mismatch(theirs, how) => return Err(self.mismatch(side, &theirs, how, report).await?),
            };
            // A message rereads the result, because another message may have used the same reference at another desk.
            let is_last = instruction.action == InstructionAction::Accept && side.name.instruction.is_none();
            match self.settler.settle(Arc::clone(caller), index, instruction).await {
                Ok(settlement) if is_last => {
                    report.reached(settlement);
                    return Ok(());
                }
                Ok(_) => last = outcome_unknown("this trade is being changed concurrently").into(),
                Err(error) if was_overtaken(&error) => {
                    self.follower.until_current().await?;
                    last = error;
                }
                Err(error) => return Err(error),
            }
        }
        Err(last)
    }

    /// Returns the proposal that would start this side of a trade, or `None` if a single-transaction swap cannot
    /// replace the proposal.
    pub(in crate::files) async fn first_proposal(&self, LineSide { name, work }: LineSide<'_>) -> Option<Instruction> {
        let SideWork::Trade { side, has_counterpart } = work else { return None };
        let is_fit = side.proposal.expires_in().is_ok() && self.settler.can_swap([side.given.asset, side.got.asset]);
        if !is_fit || self.standings.own(name, false).await.ok()?.is_some() {
            return None;
        }
        // A table row has only one part, so the other side's own reference covers everything that side has done.
        if name.instruction.is_none() {
            return Some(under(&side.proposal, self.standings.unused(name).await.ok()?));
        }
        match self.next_of_trade(name, None, side, has_counterpart).await.ok()? {
            MatchingStep::Instruct(next) if next.action == InstructionAction::Propose => Some(*next),
            MatchingStep::Instruct(_) | MatchingStep::Report(_) | MatchingStep::Mismatch(..) => None,
        }
    }

    pub(in crate::files) async fn check_side(
        &self,
        side: LineSide<'_>,
        report: &mut LineReport,
    ) -> Result<(), EngineError> {
        match self.next_step(side, false).await? {
            MatchingStep::Mismatch(theirs, how) => Err(self.mismatch(side, &theirs, how, report).await?),
            MatchingStep::Instruct(_) | MatchingStep::Report(_) => Ok(()),
        }
    }

    async fn next_step(
        &self,
        LineSide { name, work }: LineSide<'_>,
        claims: bool,
    ) -> Result<MatchingStep, EngineError> {
        let own = self.standings.own(name, claims).await?;
        let legs = match work {
            SideWork::Trade { side, .. } => &[side.given, side.got],
            SideWork::Delivery(_, legs) => legs,
        };
        if let Some(own) = &own {
            if !own.record.has_legs(legs) {
                return Err(reference_taken(name.own(), &own.record));
            }
            if own.status() == SettlementStatus::Settled {
                self.standings
                    .by_trade(name.party, own)
                    .await?
                    .iter()
                    .try_for_each(|own| expect_same_trade(name, own))?;
                return Ok(MatchingStep::Report(own.record.clone().into()));
            }
        }
        match work {
            SideWork::Trade { side, has_counterpart } => self.next_of_trade(name, own, side, has_counterpart).await,
            SideWork::Delivery(payment, legs) => {
                for leg in legs {
                    let theirs = self.standings.parts(leg.receiver, &name.trade, &name.party).await?;
                    if let Some(open) = theirs.into_iter().find(|it| it.status() == SettlementStatus::Open) {
                        return Ok(MatchingStep::Mismatch(open.into(), TradeDifference::Payment));
                    }
                }
                let reference = self.standings.unused_for_delivery(name, claims).await?;
                Ok(instruct(payment, (reference, FurtherReferences::default())))
            }
        }
    }

    async fn next_of_trade(
        &self,
        name: &LineIdentity,
        own: Option<LineSettlement>,
        side: &TradeSide,
        has_counterpart: bool,
    ) -> Result<MatchingStep, EngineError> {
        let (party, other, legs) = (side.given.payer, side.got.payer, [side.given, side.got]);
        let mut proposals = self.standings.parts(other, &side.counterparty_reference, &party).await?;
        proposals.retain(|theirs| is_proposal_of(&other, theirs) && !is_of_other_part(name, side, theirs));
        let (equal, different): (Vec<_>, Vec<_>) = proposals.into_iter().partition(|it| it.record.has_legs(&legs));
        let now = self.client.now();
        let is_open = |it: &LineSettlement| it.status() == SettlementStatus::Open;
        let is_settled = |it: &LineSettlement| it.status() == SettlementStatus::Settled;
        let is_live = |it: &LineSettlement| it.record.allocations.iter().any(|(_, locked)| locked.expires_at > now);
        let theirs = equal.into_iter().find(|it| is_settled(it) || is_live(it));
        if let Some(different) = different.into_iter().find(is_live).filter(|_| theirs.is_none() && !has_counterpart) {
            let how = difference(&party, &legs, &different.record.legs);
            return Ok(MatchingStep::Mismatch(different.into(), how));
        }
        let bare = |action| Instruction {
            action,
            counterparty: None,
            deliver: None,
            receive: None,
            expires_in: None,
            ..side.proposal.clone()
        };
        let accept = |theirs: LineSettlement| Instruction {
            terms: theirs.record.terms.map(|terms| terms.to_string()),
            ..bare(InstructionAction::Accept)
        };
        let alone = |reference| (reference, FurtherReferences::default());
        Ok(match (own, theirs) {
            (Some(own), Some(theirs)) if is_open(&own) => {
                // The counterparty cannot find a proposal that has a different reference.
                let is_unseen = !name.is_of_trade(&own.reference);
                match is_settled(&theirs) || theirs.record.position < own.record.position || !is_live(&own) || is_unseen
                {
                    true => instruct(&bare(InstructionAction::Withdraw), alone(own.reference)),
                    false => MatchingStep::Report(own.record.into()),
                }
            }
            (_, Some(theirs)) if is_settled(&theirs) => {
                expect_own_acceptance(side, &theirs.record)?;
                MatchingStep::Report(theirs.record.into())
            }
            (None, Some(theirs)) => instruct(&accept(theirs), self.standings.unused(name).await?),
            (Some(own), Some(theirs)) => instruct(&accept(theirs), alone(matched(&own.reference))),
            (None, None) => instruct(&side.proposal, self.standings.unused(name).await?),
            (Some(own), None) => {
                expect_same_trade(name, &own)?;
                match is_live(&own) {
                    true => MatchingStep::Report(own.record.into()),
                    false => MatchingStep::Instruct(self.released(party, &own, &side.proposal).await?.into()),
                }
            }
        })
    }

    /// Returns the instruction that renews a withdrawn or expired proposal. Fails unless this desk put the proposal on
    /// hold.
    pub(in crate::files) async fn released(
        &self,
        party: Party,
        own: &LineSettlement,
        proposal: &Instruction,
    ) -> Result<Instruction, EngineError> {
        if let Some(references) = self.standings.release(party, own).await? {
            return Ok(under(proposal, references));
        }
        let status = if own.status() == SettlementStatus::Open { SettlementStatus::Expired } else { own.status() };
        let advice = match status == SettlementStatus::Withdrawn {
            true => ". If it was only held, release it at the desk that placed the hold, or hold it here first",
            false => "",
        };
        Err(EngineError::ProposalEnded(format!(
            "the proposal {:?} is {}{advice}",
            own.reference.as_str(),
            status.name()
        )))
    }

    async fn mismatch(
        &self,
        side: LineSide<'_>,
        theirs: &LineSettlement,
        how: TradeDifference,
        report: &mut LineReport,
    ) -> Result<EngineError, EngineError> {
        report.reason = Some(LineReason::Mismatch(how));
        let other = theirs.record.legs.iter().map(|leg| leg.payer).find(|payer| *payer != side.name.party);
        let other = other.map(|other| self.names.book().party_text(&other)).unwrap_or_default();
        let (reference, legs) = (theirs.reference.as_str(), self.deliveries(&theirs.record.legs).await?);
        Ok(EngineError::TradeMismatch(format!("{other}'s proposal {reference:?} states that {legs}")))
    }

    /// Describes `legs` in words, such as `bob delivers 5 BOND to alice and alice delivers 502.50 USD to bob`.
    pub(in crate::files) async fn deliveries(&self, legs: &[Leg]) -> Result<String, EngineError> {
        let mut words = Vec::new();
        for leg in legs {
            let [payer, amount, receiver] = self.presenter.leg_words(leg).await?;
            words.push(format!("{payer} delivers {amount} to {receiver}"));
        }
        Ok(words.join(" and "))
    }
}

/// Returns the first difference between a party's own legs and the other legs. If the legs are equal, only the date can
/// differ.
pub(in crate::files) fn difference(party: &Party, own: &[Leg], other: &[Leg]) -> TradeDifference {
    let split = |legs: &[Leg]| {
        [legs.iter().find(|leg| leg.payer == *party).copied(), legs.iter().find(|leg| leg.receiver == *party).copied()]
    };
    let partner = |[given, got]: [Option<Leg>; 2]| given.map(|leg| leg.receiver).or(got.map(|leg| leg.payer));
    let (mine, theirs) = (split(own), split(other));
    let [assets, their_assets] = [mine, theirs].map(|legs| legs.map(|leg| leg.map(|leg| leg.asset)));
    let checks = [
        (partner(mine) != partner(theirs), TradeDifference::Counterparty),
        (own.len() != other.len(), TradeDifference::Payment),
        (assets[0] != assets[1] && assets == [their_assets[1], their_assets[0]], TradeDifference::Direction),
        (assets[0] != their_assets[0], TradeDifference::GivenAsset),
        (assets[1] != their_assets[1], TradeDifference::ReceivedAsset),
        (mine[0] != theirs[0] && mine[1] != theirs[1], TradeDifference::BothQuantities),
        (mine[0] != theirs[0], TradeDifference::GivenQuantity),
        (mine[1] != theirs[1], TradeDifference::ReceivedQuantity),
    ];
    checks.into_iter().find(|(differs, _)| *differs).map_or(TradeDifference::Date, |(_, difference)| difference)
}

/// Whether another desk or the counterparty has changed the trade since the journal was read.
pub(in crate::files) fn was_overtaken(error: &EngineError) -> bool {
    error.is_conflict() && !matches!(error, EngineError::Insufficient(_) | EngineError::NotSent(_))
}

fn instruct(instruction: &Instruction, references: (SettlementReference, FurtherReferences)) -> MatchingStep {
    MatchingStep::Instruct(under(instruction, references).into())
}

fn under(instruction: &Instruction, (reference, further): (SettlementReference, FurtherReferences)) -> Instruction {
    Instruction {
        reference: Some(reference.to_string()),
        further,
        earlier_references: Vec::new(),
        ..instruction.clone()
    }
}

/// Whether the counterparty's proposal has settled against another instruction for the same trade.
fn is_of_other_part(name: &LineIdentity, side: &TradeSide, theirs: &LineSettlement) -> bool {
    let is_of_trade = references_of(&theirs.record, &name.party).next().is_some_and(|it| name.is_of_trade(it));
    theirs.status() == SettlementStatus::Settled
        && (theirs.reference != side.counterparty_reference
            || (name.instruction.is_some() && (is_of_trade || instruction_of(&theirs.record, &name.party).is_some())))
}

/// Fails if an instruction is resent with a different `CmonId`, or none, so that it is not confirmed as a different
/// trade.
fn expect_same_trade(name: &LineIdentity, own: &LineSettlement) -> Result<(), EngineError> {
    let mut references = own.record.references.iter().map(|(_, reference, _)| reference).chain([&own.reference]);
    let is_own =
        |reference: &SettlementReference| name.instruction.as_ref() == Some(reference) && *reference != own.reference;
    if references.any(|reference| name.is_of_trade(reference) && !is_own(reference)) {
        return Ok(());
    }
    let (instruction, trade, status) = (name.own().as_str(), own.reference.as_str(), own.status().name());
    Err(EngineError::ReferenceTaken(format!(
        "the instruction {instruction:?} is already {status} for the trade {trade:?}: a new instruction needs a new \
         TxId"
    )))
}

/// Fails if the counterparty's proposal settled against another of our references. Two trades that name the same
/// counterparty reference must not both be reported as settled.
fn expect_own_acceptance(side: &TradeSide, settled: &SettlementRecord) -> Result<(), EngineError> {
    let is_own = |given: &SettlementReference| {
        [&side.reference, &matched(&side.reference)].iter().any(|own| look_alike(given.as_str(), own.as_str()))
    };
    let Some(other) = references_of(settled, &side.given.payer).next().filter(|given| !is_own(given)) else {
        return Ok(());
    };
    let (theirs, other) = (side.counterparty_reference.as_str(), other.as_str());
    Err(EngineError::TradeMismatch(format!(
        "the counterparty's {theirs:?} has already settled against your {other:?}"
    )))
}
