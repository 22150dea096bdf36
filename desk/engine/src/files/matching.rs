//! Brings one side of a trade as far as it can go, whether the counterparty's file comes before, after or at the same moment.
//!
//! ```text
//! own reference   counterparty's proposal
//! unused          open          ─► accept it
//! unused          none          ─► propose, and look again
//! proposed        open, earlier ─► withdraw the own one, then accept theirs
//! proposed        none or later ─► wait
//! ended           open          ─► accept it
//! ```
//! If both propose at once, the ledger orders them. The later proposer's journal has both when its own is final, so it always
//! notices, and the earlier one never yields. Both cannot settle: a party accepts only while it has nothing locked itself.

use std::sync::Arc;

use client::Client;
use ledger::{EventKind, SettlementReference};

use super::plan::{SideOfTrade, has_legs, reference_taken};
use crate::caller::Caller;
use crate::error::{EngineError, outcome_unknown};
use crate::instruction::{Instruction, InstructionAction};
use crate::journal::Journal;
use crate::names::Names;
use crate::record::{SettlementRecord, SettlementStatus};
use crate::settle::Settler;
use crate::view::{Presenter, SettlementView};

/// Proposing, withdrawing and accepting, and one more look at the result.
const STEPS_MAX: usize = 4;

/// What a side does next.
enum MatchingStep {
    Propose,
    Withdraw,
    /// The counterparty's proposal, under this reference of the party.
    Accept(Box<SettlementRecord>, String),
    /// It is settled, or waits for the counterparty.
    Report(Box<SettlementRecord>),
}

/// Matches the two sides of trades.
#[derive(Debug)]
pub(crate) struct Matcher {
    client: Client,
    journal: Arc<Journal>,
    names: Arc<Names>,
    presenter: Arc<Presenter>,
    settler: Arc<Settler>,
}

impl Matcher {
    pub(crate) fn new(
        client: &Client,
        journal: &Arc<Journal>,
        names: &Arc<Names>,
        presenter: &Arc<Presenter>,
        settler: &Arc<Settler>,
    ) -> Self {
        Self {
            client: client.clone(),
            journal: Arc::clone(journal),
            names: Arc::clone(names),
            presenter: Arc::clone(presenter),
            settler: Arc::clone(settler),
        }
    }

    pub(super) async fn settle_side(
        &self,
        caller: &Arc<dyn Caller>,
        index: usize,
        side: &SideOfTrade,
    ) -> Result<SettlementView, EngineError> {
        let bare = |action, reference| Instruction {
            action,
            party: side.proposal.party.clone(),
            reference: Some(reference),
            counterparty: None,
            deliver: None,
            receive: None,
            expires_in: None,
            counterparty_reference: None,
            terms: None,
            earlier_references: Vec::new(),
        };
        for _ in 0..STEPS_MAX {
            let instruction = match self.next_step(side).await? {
                MatchingStep::Propose => side.proposal.clone(),
                MatchingStep::Withdraw => bare(InstructionAction::Withdraw, side.reference.to_string()),
                MatchingStep::Accept(theirs, reference) => {
                    let terms = theirs.terms.map(|terms| terms.to_string());
                    return self
                        .settler
                        .settle(
                            Arc::clone(caller),
                            index,
                            Instruction { terms, ..bare(InstructionAction::Accept, reference) },
                        )
                        .await;
                }
                MatchingStep::Report(record) => {
                    return Ok(self.presenter.view(&record, Some(side.given.payer)).await.map_err(outcome_unknown)?);
                }
            };
            self.settler.settle(Arc::clone(caller), index, instruction).await?;
        }
        Err(outcome_unknown("others change this trade at the same time").into())
    }

    pub(super) async fn check_side(&self, side: &SideOfTrade) -> Result<(), EngineError> {
        self.next_step(side).await.map(drop)
    }

    async fn next_step(&self, side: &SideOfTrade) -> Result<MatchingStep, EngineError> {
        let (party, other, legs) = (side.given.payer, side.got.payer, [side.given, side.got]);
        let own = self.journal.of_reference(party, &side.reference).await?;
        let theirs = self.journal.of_reference(other, &side.counterparty_reference).await?.filter(|record| {
            record.involves(&party)
                && record.given_to(&other, &side.counterparty_reference) == Some(EventKind::Proposed)
        });
        own.iter().chain(&theirs).try_for_each(SettlementRecord::expect_known)?;
        let now = self.client.now();
        let is_open = |record: &SettlementRecord| record.status() == SettlementStatus::Open;
        let is_settled = |record: &SettlementRecord| record.status() == SettlementStatus::Settled;
        let is_live = |record: &SettlementRecord| record.allocations.iter().any(|(_, locked)| locked.expires_at > now);
        let theirs = match theirs {
            Some(theirs) if has_legs(&theirs, &legs) => Some(theirs).filter(|it| is_settled(it) || is_live(it)),
            Some(theirs) if is_live(&theirs) && !own.as_ref().is_some_and(is_settled) => {
                return Err(self.mismatch(side, &theirs).await?);
            }
            Some(_) | None => None,
        };
        Ok(match (own, theirs) {
            (Some(own), _) if !has_legs(&own, &legs) => return Err(reference_taken(&side.reference, &own)),
            (Some(own), _) if is_settled(&own) => MatchingStep::Report(own.into()),
            (Some(own), Some(theirs)) if is_open(&own) => {
                let yields = is_settled(&theirs) || theirs.position < own.position || !is_live(&own);
                if yields { MatchingStep::Withdraw } else { MatchingStep::Report(own.into()) }
            }
            (_, Some(theirs)) if is_settled(&theirs) => {
                expect_own_acceptance(side, &theirs)?;
                MatchingStep::Report(theirs.into())
            }
            (None, Some(theirs)) => MatchingStep::Accept(theirs.into(), side.reference.to_string()),
            (Some(_), Some(theirs)) => MatchingStep::Accept(theirs.into(), second_reference(&side.reference)),
            (None, None) => MatchingStep::Propose,
            (Some(own), None) if is_live(&own) => MatchingStep::Report(own.into()),
            (Some(own), None) => {
                let status = if is_open(&own) { SettlementStatus::Expired } else { own.status() };
                let detail = format!("the proposal {:?} is {}", side.reference.as_str(), status.name());
                return Err(EngineError::ProposalEnded(detail));
            }
        })
    }

    async fn mismatch(&self, side: &SideOfTrade, theirs: &SettlementRecord) -> Result<EngineError, EngineError> {
        let mut legs = Vec::new();
        for leg in &theirs.legs {
            let [payer, amount, receiver] = self.presenter.leg_words(leg).await?;
            legs.push(format!("{payer} delivers {amount} to {receiver}"));
        }
        let (other, reference) = (self.names.book().party_text(&side.got.payer), &side.counterparty_reference);
        let detail = format!("{other} has proposed as {:?} that {}", reference.as_str(), legs.join(" and "));
        Ok(EngineError::TradeMismatch(detail))
    }
}

/// Two trades that name one reference of the counterparty must not both be reported as settled.
fn expect_own_acceptance(side: &SideOfTrade, settled: &SettlementRecord) -> Result<(), EngineError> {
    let is_own =
        |given: &SettlementReference| *given == side.reference || given.as_str() == second_reference(&side.reference);
    let Some((_, other, _)) =
        settled.references.iter().find(|(by, given, _)| *by == side.given.payer && !is_own(given))
    else {
        return Ok(());
    };
    let (theirs, other) = (side.counterparty_reference.as_str(), other.as_str());
    Err(EngineError::TradeMismatch(format!(
        "the counterparty's {theirs:?} has settled already, against your {other:?}"
    )))
}

/// The reference of an acceptance, if the party's own proposal has used up the first one.
fn second_reference(first: &SettlementReference) -> String {
    let readable = format!("{first} (matched)");
    match readable.parse::<SettlementReference>() {
        Ok(_) => readable,
        Err(_too_long) => format!("{} (matched)", blake3::hash(first.as_str().as_bytes())),
    }
}
