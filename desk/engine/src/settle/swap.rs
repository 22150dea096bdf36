//! A swap that both parties sign in one transaction.
//!
//! A swap has the same terms and consumes the same references as the equivalent proposal and acceptance. The ledger
//! therefore settles a trade only once, whichever method is used and whichever side sends it.

use std::sync::Arc;

use client::Signer;
use client::write::Content;
use injected_bugs::{InjectedBug, is_injected};
use ledger::{AssetType, EventKind, Party, SettlementReference, Terms};
use proto::Problem;

use crate::base::error::EngineError;
use crate::history::names::NameRegistry;
use crate::model::caller::Caller;
use crate::model::instruction::AdditionalReferences;
use crate::model::record::{SettlementRecord, SettlementStatus};

/// A resolved single-transaction swap, with its terms, parties and references.
#[derive(Debug, Clone)]
pub(crate) struct DeskSwap {
    /// The swap's terms, with the instructing party's leg first and the counterparty's leg second.
    pub(crate) terms: Terms,
    /// The instructing party, followed by the counterparty.
    pub(crate) parties: [Party; 2],
    /// All references that the swap consumes, starting with the instructing party's.
    pub(crate) references: Vec<(Party, SettlementReference)>,
}

impl DeskSwap {
    pub(crate) fn new(
        terms: Terms,
        [(party, own_reference), (counterparty, counterparty_reference)]: [(Party, SettlementReference); 2],
        further: &AdditionalReferences,
    ) -> Self {
        let mut references = vec![(party, own_reference)];
        references.extend(further.second_reference.clone().map(|second| (party, second)));
        if !is_injected(InjectedBug::SwapOmitsCounterpartyReference) {
            references.push((counterparty, counterparty_reference));
            references.extend(further.counterparty_second_reference.clone().map(|second| (counterparty, second)));
        }
        Self { terms, parties: [party, counterparty], references }
    }

    /// Returns the asset that each party delivers.
    pub(crate) fn delivered_assets(&self) -> [AssetType; 2] {
        [0, 1].map(|leg| self.terms.legs[leg].asset)
    }

    /// Fails if either party's delivery exceeds the caller's limits.
    pub(crate) fn check_delivery_limits(&self, caller: &dyn Caller) -> Result<(), EngineError> {
        Ok(self.parties.iter().try_for_each(|party| caller.check_may_deliver(party, &self.terms.legs))?)
    }

    pub(crate) fn content(&self) -> Content {
        Content::new(EventKind::Settled, &self.terms.legs)
    }

    /// Returns whether `record` settled this trade under the same references. The counterparty may have sent the swap,
    /// or the trade may have settled as a proposal and an acceptance.
    pub(crate) fn matches_settlement(&self, record: &SettlementRecord) -> bool {
        self.content().repeats(&record.content())
            && self
                .references
                .iter()
                .all(|(party, reference)| record.event_kind_for_reference(party, reference).is_some())
    }

    /// Returns the existing settlement if this swap has already settled. `records` contains the existing record, if
    /// any, for each of the swap's references, in order. Fails if a reference was used for something else.
    pub(crate) fn find_existing_settlement(
        &self,
        names: &NameRegistry,
        records: Vec<Option<SettlementRecord>>,
    ) -> Result<Option<SettlementRecord>, EngineError> {
        let mut refusal = None;
        for ((party, reference), record) in self.references.iter().zip(records) {
            let Some(record) = record else { continue };
            if self.matches_settlement(&record) {
                return Ok(Some(record));
            }
            let usage = match record.status() {
                _ if !record.has_legs(&self.terms.legs) => "another instruction",
                SettlementStatus::Unknown => return Ok(record.check_outcome_known().map(|()| None)?),
                SettlementStatus::Open => "an open proposal of this trade, which `accept` settles",
                SettlementStatus::Settled => "this trade, which has settled with other references",
                SettlementStatus::Rejected | SettlementStatus::Withdrawn | SettlementStatus::Expired => {
                    "a proposal that has ended"
                }
            };
            let (name, reference, transaction) =
                (names.address_book().party_text(party), reference.as_str(), record.transaction);
            refusal.get_or_insert(format!(
                "{name}'s reference {reference:?} is already used for {usage}: see transaction {transaction}"
            ));
        }
        refusal.map_or(Ok(None), |detail| Err(EngineError::ReferenceTaken(detail)))
    }
}

/// Returns the signers of a swap's party and counterparty. Fails unless the desk has both keys and the caller may act
/// for both parties.
pub(crate) fn swap_signers(
    names: &NameRegistry,
    caller: &dyn Caller,
    [party, counterparty]: [Party; 2],
) -> Result<[Arc<dyn Signer>; 2], EngineError> {
    let with_advice = |reason: &str| {
        format!(
            "{reason}. A swap needs both parties' signatures. Alternatively, use `propose` and have the \
            counterparty `accept`"
        )
    };
    let signer = |party| names.signer(party).map_err(|missing| EngineError::NoKey(with_advice(&missing.detail())));
    caller.check_may_act_for(&party)?;
    // Look up both keys before checking the caller's permission for the counterparty, because granting that permission
    // would not help if a key is missing.
    let signers = [signer(&party)?, signer(&counterparty)?];
    caller.check_may_act_for(&counterparty).map_err(|refusal| Problem {
        message: with_advice(&format!("{}, {}", refusal.message, names.address_book().party_text(&counterparty))),
        ..refusal
    })?;
    Ok(signers)
}
