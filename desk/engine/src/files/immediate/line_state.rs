//! The references that a file line uses on the ledger, and the state of the line's settlement.
//!
//! | Reference | Used for |
//! |---|---|
//! | `T-1` | the proposal or acceptance of a trade, or its swap (by both parties) |
//! | `T-1 (part 2)` | a further instruction of the same party for this trade |
//! | `I-1`, with one of the above | an instruction's first action, so that it runs once whichever trade it names |
//! | `I-1` alone | a free-of-payment delivery, which has room for one reference. Only the journal has its trade |
//! | `I-1 (TxId)` | replacing `I-1`, if `I-1` is also a trade reference |
//! | `T-1 (matched)` | an acceptance, if the party's own proposal has consumed `T-1` |
//! | `T-1 (released 1)` | the terms of `T-1`, proposed again after a hold. The ledger settles terms only once |

use std::sync::Arc;

use client::look_alike;
use ledger::{EventKind, NoteId, Party, SettlementReference};
use proto::Problem;

use crate::base::error::EngineError;
use crate::history::journal::Journal;
use crate::history::lookup::SettlementLookup;
use crate::model::instruction::AdditionalReferences;
use crate::model::record::{OfferReference, SettlementRecord, SettlementStatus};

/// The maximum number of instructions into which a party can split one trade. Each instruction adds a lookup to the
/// processing of the others.
pub(in crate::files) const INSTRUCTIONS_PER_TRADE_MAX: u32 = 100;
const HOLD_RELEASE_LOOKUPS_MAX: usize = 100;

/// The party and references that identify a file line.
#[derive(Debug, Clone)]
pub(in crate::files) struct LineIdentity {
    pub(in crate::files) party: Party,
    pub(in crate::files) trade_reference: SettlementReference,
    /// The message's own reference (`TxId`), or `None` for a table row.
    pub(in crate::files) instruction_reference: Option<SettlementReference>,
    /// Whether the message identifies its trade with a common id (`CmonId`). If not, the trade reference is the
    /// message's own reference.
    pub(in crate::files) has_common_trade_id: bool,
}

/// A file line's settlement record, with the reference that the line's party used for it.
#[derive(Debug, Clone)]
pub(in crate::files) struct LineSettlement {
    pub(in crate::files) reference: SettlementReference,
    pub(in crate::files) record: SettlementRecord,
}

impl LineIdentity {
    pub(in crate::files) const fn for_row(party: Party, trade: SettlementReference) -> Self {
        Self { party, trade_reference: trade, instruction_reference: None, has_common_trade_id: false }
    }

    /// Returns the reference by which a cancellation identifies the line: the instruction's if there is one, otherwise
    /// the trade's.
    pub(in crate::files) fn identifying_reference(&self) -> &SettlementReference {
        self.instruction_reference.as_ref().unwrap_or(&self.trade_reference)
    }

    pub(in crate::files) fn identifying_note_id(&self) -> NoteId {
        NoteId::of_reference(&self.party, self.identifying_reference())
    }

    /// Returns the note ids of the line's own reference and of its trade reference.
    pub(in crate::files) fn identifying_and_trade_note_ids(&self) -> [NoteId; 2] {
        [self.identifying_note_id(), NoteId::of_reference(&self.party, &self.trade_reference)]
    }

    /// Whether `reference` is the line's trade reference, or was derived from it.
    pub(in crate::files) fn is_trade_reference(&self, reference: &SettlementReference) -> bool {
        look_alike(reference.as_str(), self.trade_reference.as_str())
            || reference.as_str().strip_prefix(self.trade_reference.as_str()).is_some_and(|rest| rest.starts_with(" ("))
    }
}

impl LineSettlement {
    pub(in crate::files) const fn status(&self) -> SettlementStatus {
        self.record.status()
    }
}

/// Looks up the settlements that file lines have created.
#[derive(Debug)]
pub(crate) struct LineSettlementLookup {
    journal: Arc<Journal>,
    lookup: Arc<SettlementLookup>,
}

impl LineSettlementLookup {
    pub(crate) fn new(journal: &Arc<Journal>, lookup: &Arc<SettlementLookup>) -> Arc<Self> {
        Arc::new(Self { journal: Arc::clone(journal), lookup: Arc::clone(lookup) })
    }

    /// Returns the settlement that a file line has created, if any. If `may_claim` is set and the settlement has no
    /// instruction id (`TxId`), it is assigned to this line's instruction in the journal.
    pub(in crate::files) async fn find_for_line(
        &self,
        name: &LineIdentity,
        may_claim: bool,
    ) -> Result<Option<LineSettlement>, EngineError> {
        let first_settlement = match &name.instruction_reference {
            Some(instruction) => Box::pin(self.find_by_instruction(name, instruction, may_claim)).await?,
            None => self.find_by_reference(name.party, name.trade_reference.clone()).await?,
        };
        let Some(first_settlement) = first_settlement else { return Ok(None) };
        if matches!(first_settlement.status(), SettlementStatus::Open | SettlementStatus::Settled) {
            return Ok(Some(first_settlement));
        }
        let matched_settlement =
            self.find_by_reference(name.party, with_matched_suffix(&first_settlement.reference)).await?;
        Ok(Some(LineSettlement {
            record: matched_settlement.map_or(first_settlement.record, |it| it.record),
            reference: first_settlement.reference,
        }))
    }

    /// Whether none of the given lines has an open proposal or a completed settlement.
    pub(in crate::files) async fn has_no_open_or_settled_line(
        &self,
        names: &[LineIdentity],
    ) -> Result<bool, EngineError> {
        for name in names {
            let status = self.find_for_line(name, false).await?.map(|settlement| settlement.status());
            if matches!(status, Some(SettlementStatus::Open | SettlementStatus::Settled)) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn find_by_instruction(
        &self,
        name: &LineIdentity,
        instruction: &SettlementReference,
        may_claim: bool,
    ) -> Result<Option<LineSettlement>, EngineError> {
        let party = name.party;
        let belongs_to_instruction = |found: &LineSettlement| {
            instruction_reference(&found.record, &party).is_none_or(|named| look_alike(named, instruction.as_str()))
        };
        for reference in [with_suffix(instruction, "TxId"), instruction.clone()] {
            if let Some(found) = self.find_by_reference(party, reference).await?.filter(belongs_to_instruction) {
                let first_reference = references_used_by(&found.record, &party).next().cloned();
                return Ok(Some(LineSettlement {
                    reference: first_reference.unwrap_or(found.reference),
                    record: found.record,
                }));
            }
        }
        // Fall back to the trade reference, which is the only reference that older desk versions, table rows and JSON
        // instructions use.
        if let Some(claimed) = self.journal.references_assigned_to_instruction([party; 2], instruction).await?.pop() {
            return Ok(self.find_by_reference(party, claimed).await?);
        }
        let Some(found) =
            self.find_by_reference(party, name.trade_reference.clone()).await?.filter(belongs_to_instruction)
        else {
            return Ok(None);
        };
        if self.journal.trade_of_delivery(party, &found.reference).await?.is_some() {
            return Ok(None);
        }
        match self
            .journal
            .get_or_assign_owning_instruction([party; 2], &found.reference, may_claim.then_some(instruction))
            .await?
        {
            Some(other) if other != *instruction => Err(EngineError::ReferenceTaken(format!(
                "{:?} was used without a TxId, and is assumed to be \"{other}\". If this is a further delivery, give \
                 it a different CmonId",
                name.trade_reference.as_str()
            ))),
            Some(_) | None => Ok(Some(found)),
        }
    }

    /// Returns the settlements between `party` and `viewer` for one trade reference. There are several, in order, if
    /// `party` split the trade across instructions.
    pub(in crate::files) async fn settlements_of_trade(
        &self,
        party: Party,
        trade: &SettlementReference,
        viewer: &Party,
    ) -> Result<Vec<LineSettlement>, Problem> {
        let mut found = Vec::new();
        for reference in references_for_split_trade(trade) {
            let Some(part) = self.find_visible_to(*viewer, party, reference).await? else { break };
            found.extend(Some(part).filter(|part| part.record.involves(viewer)));
        }
        Ok(found)
    }

    /// Chooses the references for a line that has no settlement yet.
    pub(in crate::files) async fn choose_unused_references(
        &self,
        name: &LineIdentity,
    ) -> Result<(SettlementReference, AdditionalReferences), EngineError> {
        let Some(instruction) = &name.instruction_reference else {
            return Ok((name.trade_reference.clone(), AdditionalReferences::default()));
        };
        for part in references_for_split_trade(&name.trade_reference) {
            if !self.belongs_to_other_instruction(name, &part).await? {
                let is_taken = *instruction == part || self.belongs_to_other_instruction(name, instruction).await?;
                let second = if is_taken { with_suffix(instruction, "TxId") } else { instruction.clone() };
                return Ok((
                    part,
                    AdditionalReferences { second_reference: Some(second), ..AdditionalReferences::default() },
                ));
            }
        }
        let detail = format!(
            "{:?} already has {INSTRUCTIONS_PER_TRADE_MAX} instructions: use a different CmonId",
            name.trade_reference.as_str()
        );
        Err(EngineError::ReferenceTaken(detail))
    }

    /// Chooses the reference for a new delivery. With `record_trade`, also records the delivery's trade in the journal.
    pub(in crate::files) async fn choose_delivery_reference(
        &self,
        name: &LineIdentity,
        record_trade: bool,
    ) -> Result<SettlementReference, Problem> {
        let is_taken = self.belongs_to_other_instruction(name, name.identifying_reference()).await?;
        let reference = if is_taken {
            with_suffix(name.identifying_reference(), "TxId")
        } else {
            name.identifying_reference().clone()
        };
        if record_trade && name.has_common_trade_id {
            self.journal.set_trade_of_delivery(name.party, reference.clone(), name.trade_reference.clone()).await?;
        }
        Ok(reference)
    }

    /// Returns the settlement paired with its trade reference, or `None` for a delivery whose trade this desk does not
    /// know.
    pub(in crate::files) async fn resolve_trade_reference(
        &self,
        party: Party,
        settlement: &LineSettlement,
    ) -> Result<Option<LineSettlement>, Problem> {
        if settlement.record.terms_id.is_some() {
            return Ok(Some(settlement.clone()));
        }
        Ok(self
            .journal
            .trade_of_delivery(party, &settlement.reference)
            .await?
            .map(|reference| LineSettlement { reference, ..settlement.clone() }))
    }

    /// Records that the party's proposal is withdrawn because of a hold, and may be released later.
    pub(in crate::files) async fn record_hold(&self, party: Party, settlement: &LineSettlement) -> Result<(), Problem> {
        self.journal
            .mark_proposal_held(
                NoteId::of_reference(&party, &settlement.reference),
                hold_release_count(&settlement.record, &party),
            )
            .await
    }

    /// Returns the references under which a held proposal is proposed again, or `None` if this desk did not put the
    /// proposal on hold.
    pub(in crate::files) async fn references_for_hold_release(
        &self,
        party: Party,
        settlement: &LineSettlement,
    ) -> Result<Option<(SettlementReference, AdditionalReferences)>, Problem> {
        let earlier_releases = hold_release_count(&settlement.record, &party);
        let is_held = matches!(settlement.status(), SettlementStatus::Withdrawn | SettlementStatus::Expired)
            && self
                .journal
                .is_proposal_held(NoteId::of_reference(&party, &settlement.reference), earlier_releases)
                .await?;
        if !is_held {
            return Ok(None);
        }
        // Search for the first unused `(released N)` suffix, because a journal with gaps may be missing earlier
        // releases of the hold.
        for count in (earlier_releases + 1..).take(HOLD_RELEASE_LOOKUPS_MAX) {
            let reference = with_suffix(&settlement.reference, &format!("released {count}"));
            if !self.is_reference_used(party, &reference).await? {
                let further = AdditionalReferences {
                    terms_nonce: Some(settlement.record.nonce),
                    ..AdditionalReferences::default()
                };
                return Ok(Some((reference, further)));
            }
        }
        Ok(None)
    }

    /// Returns the parties in `candidates` that have used `reference`, each with the journal position of its
    /// settlement.
    pub(in crate::files) async fn parties_using_reference(
        &self,
        candidates: &[Party],
        reference: &SettlementReference,
    ) -> Result<Vec<(Party, u64)>, Problem> {
        let (recorded, mut users) = (self.journal.parties_using_reference(reference.clone()).await?, Vec::new());
        for party in candidates.iter().filter(|party| recorded.contains(party) || self.lookup.has_gaps(party)) {
            users.extend(
                self.lookup
                    .find_for_own_party(*party, *party, reference)
                    .await?
                    .map(|record| (*party, record.journal_position)),
            );
        }
        Ok(users)
    }

    /// Returns the settlement with `party`'s reference, if it involves the desk's party `viewer`. Fails if the
    /// settlement's outcome is unknown.
    pub(in crate::files) async fn find_visible_to(
        &self,
        viewer: Party,
        party: Party,
        reference: SettlementReference,
    ) -> Result<Option<LineSettlement>, Problem> {
        let found =
            self.lookup.find_for_own_party(viewer, party, &reference).await?.filter(|record| record.involves(&viewer));
        found.iter().try_for_each(SettlementRecord::check_outcome_known)?;
        Ok(found.map(|record| LineSettlement { reference, record }))
    }

    async fn find_by_reference(
        &self,
        party: Party,
        reference: SettlementReference,
    ) -> Result<Option<LineSettlement>, Problem> {
        self.find_visible_to(party, party, reference).await
    }

    /// Whether `reference` is known to belong to another instruction. If not, the line must not choose a different
    /// reference, because another desk may just have used this one for the same instruction.
    async fn belongs_to_other_instruction(
        &self,
        name: &LineIdentity,
        reference: &SettlementReference,
    ) -> Result<bool, Problem> {
        let Some(record) = self.lookup.find_for_own_party(name.party, name.party, reference).await? else {
            return Ok(false);
        };
        Ok(match instruction_reference(&record, &name.party) {
            Some(instruction) => !look_alike(instruction, name.identifying_reference().as_str()),
            None => {
                reference != name.identifying_reference()
                    && self.journal.trade_of_delivery(name.party, reference).await?.is_some()
            }
        })
    }

    async fn is_reference_used(&self, party: Party, reference: &SettlementReference) -> Result<bool, Problem> {
        Ok(self.lookup.find_for_own_party(party, party, reference).await?.is_some())
    }
}

/// Returns `original_reference` with the suffix `(matched)`. A party accepts a trade under this reference if its own
/// proposal has already consumed `original_reference`.
pub(in crate::files) fn with_matched_suffix(original_reference: &SettlementReference) -> SettlementReference {
    with_suffix(original_reference, "matched")
}

/// Returns the `TxId` of the message with which `party` instructed this settlement.
pub(in crate::files) fn instruction_reference<'a>(record: &'a SettlementRecord, party: &Party) -> Option<&'a str> {
    let second = references_used_by(record, party).nth(1).filter(|second| !is_hold_release_reference(second))?.as_str();
    let second = Some(second).filter(|second| OfferReference::parse(second).is_none())?;
    Some(second.strip_suffix(" (TxId)").unwrap_or(second))
}

pub(in crate::files) fn references_used_by<'a>(
    record: &'a SettlementRecord,
    party: &Party,
) -> impl Iterator<Item = &'a SettlementReference> + use<'a> {
    let party = *party;
    record.references.iter().filter(move |(by, ..)| *by == party).map(|(_, reference, _)| reference)
}

/// Whether `party` proposed the settlement under `found`'s reference, or initiated it as a swap. Also `true` if no
/// event has that reference, because the proposal may predate the retained history.
pub(in crate::files) fn is_proposed_by(party: &Party, found: &LineSettlement) -> bool {
    found.record.event_kind_for_reference(party, &found.reference).is_none_or(|kind| kind == EventKind::Proposed)
        || found.record.is_initiated_by(party, &found.reference)
}

fn hold_release_count(record: &SettlementRecord, party: &Party) -> u32 {
    u32::try_from(references_used_by(record, party).filter(|it| is_hold_release_reference(it)).count())
        .unwrap_or(u32::MAX - 1)
}

fn is_hold_release_reference(reference: &SettlementReference) -> bool {
    reference.as_str().contains(" (released ")
}

fn references_for_split_trade(trade: &SettlementReference) -> impl Iterator<Item = SettlementReference> {
    (1..=INSTRUCTIONS_PER_TRADE_MAX)
        .map(|part| if part == 1 { trade.clone() } else { with_suffix(trade, &format!("part {part}")) })
}

fn with_suffix(reference: &SettlementReference, suffix: &str) -> SettlementReference {
    let hashed_reference = |_too_long| format!("{} ({suffix})", blake3::hash(reference.as_str().as_bytes())).parse();
    format!("{reference} ({suffix})")
        .parse()
        .or_else(hashed_reference)
        .expect("a hash with a suffix is a valid reference")
}
