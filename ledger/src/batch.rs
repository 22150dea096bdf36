//! The batch records that nodes store and serve. Each record contains a bundle, its outcomes, and details of the
//! consumed outputs that the transactions omit.
//!
//! A record is not authenticated. Trust it only if it comes from the local disk, or after recomputing its outcomes with
//! the `checker` crate.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};
use std::ops::Range;

use borsh::{BorshDeserialize, BorshSerialize};

use crate::apply::{self, BatchEffects, MemberResult};
use crate::bundle::{self, BundleFault, BundleParts};
use crate::change::DecodedChange;
use crate::contract::Contract;
use crate::effects::{self, Effects};
use crate::entry::ConfigurationChange;
use crate::event::SettlementEvent;
use crate::head::Head;
use crate::identifier::{OutputId, Party, TermsId, TransactionId, append_canonical_bytes};
use crate::limits::Limits;
use crate::outcome::{OutcomeRecord, RecordedOutcome};
use crate::protocol::Protocol;
use crate::quantity::Sequence;
use crate::terms::Terms;
use crate::transaction::{Command, Input, Intent, Movements, Origin, ReceivedTransaction, TermsAction, TermsEntry};
use crate::view::{LiveOutput, Place};

/// An error that names the part of a batch record that is unreadable or inconsistent with the other parts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{0} cannot be read")]
pub struct BatchFault(pub &'static str);

/// One batch as it is stored: the submissions and their outcomes.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct BatchRecord {
    /// The head after the batch.
    pub head: Head,
    /// The bundle's bytes exactly as they were sequenced, possibly compressed. Empty for a configuration change.
    #[borsh(deserialize_with = "crate::identifier::read_bytes")]
    pub bundle: Vec<u8>,
    /// The outcomes of the transactions that this batch sequenced, in log order.
    pub records: Vec<OutcomeRecord>,
    /// For each outcome record, the index of its transaction in the bundle.
    indices_in_bundle: Vec<u32>,
    /// The outputs that commands consumed, in order. They are stored because a command does not list its inputs.
    command_inputs: Vec<StoredOutput>,
    /// The log position at which each explicit input was created, for all committed transactions in order. All other
    /// data about an input is in the transaction that consumes it.
    input_creation_log_positions: Vec<Sequence>,
    /// The configuration change that this batch applied, if any.
    #[borsh(serialize_with = "write_change", deserialize_with = "read_change")]
    pub change: Option<ConfigurationChange>,
}

/// Encodes an optional configuration change. The tag byte is normally 0 or 1, but for an upgrade to protocol 7 or later
/// it is the new version. An outdated prover or auditor then fails to decode the record, instead of reporting false
/// violations under the old rules.
fn write_change<W: Write>(change: &Option<ConfigurationChange>, writer: &mut W) -> io::Result<()> {
    configuration_change_tag(change.as_ref()).serialize(writer)?;
    change.as_ref().map_or(Ok(()), |change| change.serialize(writer))
}

fn read_change<R: Read>(reader: &mut R) -> io::Result<Option<ConfigurationChange>> {
    let fault = |message: String| Err(io::Error::new(io::ErrorKind::InvalidData, message));
    let (tag, newest) = (u8::deserialize_reader(reader)?, Protocol::NEWEST);
    if tag > newest.number() {
        return fault(format!(
            "the batch uses protocol {tag}, but this binary supports up to protocol {newest}: start a newer binary"
        ));
    }
    let change = (tag > 0).then(|| ConfigurationChange::deserialize_reader(reader)).transpose()?;
    if tag == configuration_change_tag(change.as_ref()) {
        Ok(change)
    } else {
        fault(format!("the change does not match tag {tag}"))
    }
}

fn configuration_change_tag(change: Option<&ConfigurationChange>) -> u8 {
    let signed = change
        .map(DecodedChange::decode_with_newest_protocol)
        .and_then(DecodedChange::into_signed_change)
        .map(|signed| (signed.change.before.protocol, signed.change.after.protocol));
    match (change, signed) {
        (Some(ConfigurationChange::RaiseProtocol(raised)), _) if *raised >= Protocol::REFERENCES => raised.number(),
        (_, Some((before, raised)))
            if (Protocol::GOVERNORS..raised).contains(&before) && raised <= Protocol::NEWEST =>
        {
            raised.number()
        }
        _ => u8::from(change.is_some()),
    }
}

#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
struct StoredOutput {
    origin: Origin,
    location: Place,
    contract: Contract,
}

/// A batch's changes to the UTXO set, in the form that is streamed to subscribers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BatchUpdate {
    /// The head after the batch.
    pub head: Head,
    /// Outputs that were created, even if the same batch consumed them, in order.
    pub created: Vec<LiveOutput>,
    /// The consumed outputs, each with the log position of its spender, in order.
    pub consumed: Vec<(LiveOutput, Sequence)>,
    /// The terms that the batch proposed, each with the allocations that were created to fund them.
    pub proposals: Vec<(TermsEntry, Vec<LiveOutput>)>,
    /// Maps each allocation that the batch settled or rejected to the parties named in the allocation's terms.
    pub revealed: BTreeMap<OutputId, BTreeSet<Party>>,
    /// The settlement events of the batch's transactions, in log order.
    pub events: Vec<SettlementEvent>,
}

/// The terms that a batch settled or refunded, in order.
#[derive(Debug, Default)]
pub struct ClosedTerms {
    /// The ids of settled terms and committed notes, each with the log position of its transaction.
    pub settled: Vec<(TermsId, Sequence)>,
    /// The refund of each returned allocation, with the id of the allocation's terms.
    pub refunds: Vec<(TermsId, effects::Refund)>,
}

impl BatchRecord {
    /// Builds the batch record for an applied bundle. Also returns the result of each transaction in the bundle.
    ///
    /// # Panics
    /// Panics if the bundle has 2^32 transactions or more, which the protocol limits prevent.
    pub fn of_bundle(head: Head, bundle: Vec<u8>, effects: BatchEffects) -> (Self, Vec<MemberResult>) {
        let mut members = vec![0; effects.records.len()];
        // Iterate in reverse, so that a transaction that occurs several times in the bundle is mapped to its first
        // occurrence.
        for (member, result) in effects.results.iter().enumerate().rev() {
            if let MemberResult::Sequenced(record) = result
                && let Some(slot) = members.get_mut(*record)
            {
                *slot = u32::try_from(member).expect("the limits keep bundles small");
            }
        }
        let first_log_position = effects.records.first().map(|record| record.sequence.get()).unwrap_or_default();
        let by_command = |sequence: Sequence| {
            let position = usize::try_from(sequence.get().checked_sub(first_log_position)?).ok()?;
            match &effects.records.get(position)?.outcome {
                RecordedOutcome::Committed { chosen: command_inputs } => (!command_inputs.is_empty()).then_some(()),
                RecordedOutcome::Rejected(_) => None,
            }
        };
        let mut command_inputs = Vec::new();
        let mut creators = Vec::new();
        for consumed in &effects.consumed {
            match by_command(consumed.spender) {
                Some(()) => command_inputs.push(StoredOutput::from_output(&consumed.output)),
                None => creators.push(consumed.output.place.sequence),
            }
        }
        (
            Self {
                head,
                bundle,
                records: effects.records,
                indices_in_bundle: members,
                command_inputs,
                input_creation_log_positions: creators,
                change: None,
            },
            effects.results,
        )
    }

    /// Builds the batch record for a configuration change.
    #[must_use]
    pub const fn of_configuration(head: Head, change: ConfigurationChange) -> Self {
        Self {
            head,
            bundle: Vec::new(),
            records: Vec::new(),
            indices_in_bundle: Vec::new(),
            command_inputs: Vec::new(),
            input_creation_log_positions: Vec::new(),
            change: Some(change),
        }
    }

    /// The canonical encoding, in which nodes store and serve the record.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        const OUTCOME_RECORD_BYTES_ESTIMATE: usize = 96;
        const RECORD_OVERHEAD_BYTES: usize = 1024;
        let records_bytes = self.records.len().saturating_mul(OUTCOME_RECORD_BYTES_ESTIMATE);
        let estimated_bytes = self.bundle.len().saturating_add(records_bytes).saturating_add(RECORD_OVERHEAD_BYTES);
        let mut bytes = Vec::with_capacity(estimated_bytes);
        append_canonical_bytes(&mut bytes, self);
        bytes
    }

    /// Returns, for each outcome record, the index of its transaction in the bundle.
    #[must_use]
    pub fn members(&self) -> &[u32] {
        &self.indices_in_bundle
    }

    /// Returns the outputs that commands consumed, in order. A command does not list its own inputs.
    pub fn chosen(&self) -> impl Iterator<Item = LiveOutput> {
        self.command_inputs.iter().map(StoredOutput::to_output)
    }

    /// Estimates the bytes that the inputs of commands occupy in this record, including their ids in the outcomes.
    #[must_use]
    pub const fn chosen_bytes_about(&self) -> usize {
        const COMMAND_INPUT_BYTES_ESTIMATE: usize = 256;
        self.command_inputs.len().saturating_mul(COMMAND_INPUT_BYTES_ESTIMATE)
    }

    /// Returns the log position at which each explicit input was created, for all committed transactions in order. All
    /// other data about an input is in the transaction that consumes it.
    #[must_use]
    pub fn creators(&self) -> &[Sequence] {
        &self.input_creation_log_positions
    }

    /// Returns the outcome record at log position `sequence`, or `None` if it is not in this batch.
    #[must_use]
    pub fn record(&self, sequence: Sequence) -> Option<&OutcomeRecord> {
        let first_log_position = self.records.first()?.sequence.get();
        self.records.get(usize::try_from(sequence.get().checked_sub(first_log_position)?).ok()?)
    }

    /// Returns the canonical bytes of the transaction at index `position` in [`Self::records`].
    #[must_use]
    pub fn transaction_bytes(&self, position: usize, limits: &Limits) -> Option<Vec<u8>> {
        let (bundle, layout) = self.unpacked(limits).ok()?;
        bundle.get(self.transaction_byte_range(position, &layout)?).map(<[u8]>::to_vec)
    }

    /// Returns the decompressed bundle, and the locations of the submissions and transactions within it.
    ///
    /// # Errors
    /// Fails if the stored bundle is malformed or exceeds the limits.
    pub fn unpacked(&self, limits: &Limits) -> Result<(Cow<'_, [u8]>, BundleParts), BundleFault> {
        let bundle = bundle::unpack(&self.bundle, limits)?;
        let layout = BundleParts::read(&bundle, limits)?;
        Ok((bundle, layout))
    }

    /// Returns the byte range within the bundle of the transaction at index `position` in [`Self::records`].
    fn transaction_byte_range(&self, position: usize, layout: &BundleParts) -> Option<Range<usize>> {
        let member = usize::try_from(*self.indices_in_bundle.get(position)?).ok()?;
        layout.members().get(member).cloned()
    }

    /// Decodes the transactions that this batch sequenced, in log order.
    ///
    /// # Errors
    /// Fails if the stored bundle cannot be decoded.
    pub fn transactions(&self, limits: &Limits) -> Result<Vec<ReceivedTransaction>, BatchFault> {
        if self.records.is_empty() {
            return Ok(Vec::new());
        }
        let (bundle, layout) = self.unpacked(limits).map_err(|_reason| BatchFault("batches (bundle)"))?;
        (0..self.records.len()).map(|position| self.decode_transaction(position, &bundle, &layout)).collect()
    }

    /// Decodes the transaction at index `position` in [`Self::records`].
    fn decode_transaction(
        &self,
        position: usize,
        bundle: &[u8],
        layout: &BundleParts,
    ) -> Result<ReceivedTransaction, BatchFault> {
        let bytes = self.transaction_byte_range(position, layout).and_then(|range| bundle.get(range));
        ReceivedTransaction::decode(bytes.ok_or(BatchFault("batches (member)"))?)
            .map_err(|_reason| BatchFault("batches (transaction)"))
    }

    /// Returns the terms proposed by the transactions whose indices in [`Self::records`] are `positions`.
    ///
    /// # Errors
    /// Fails if the stored bundle cannot be decoded.
    pub fn proposed(
        &self,
        positions: &BTreeSet<usize>,
        limits: &Limits,
    ) -> Result<BTreeMap<TermsId, Terms>, BatchFault> {
        let (bundle, layout) = self.unpacked(limits).map_err(|_reason| BatchFault("batches (bundle)"))?;
        let mut proposed_terms = BTreeMap::new();
        for position in positions {
            let received = self.decode_transaction(*position, &bundle, &layout)?;
            if let Intent::Movements(movements) = received.into_transaction().body.intent {
                let entries = movements.terms.into_iter().filter(|entry| entry.action == TermsAction::Propose);
                proposed_terms.extend(entries.map(|entry| (entry.terms.id(), entry.terms)));
            }
        }
        Ok(proposed_terms)
    }

    /// The terms that the batch settled or refunded.
    ///
    /// # Errors
    /// Fails if the stored bundle cannot be decoded.
    pub fn closed_terms(&self, limits: &Limits) -> Result<ClosedTerms, BatchFault> {
        let mut closed_terms = ClosedTerms::default();
        let transactions = self.records.iter().zip(self.transactions(limits)?);
        for (record, received) in transactions.filter(|(record, _)| record.outcome.is_committed()) {
            let intent = &received.transaction().body.intent;
            closed_terms
                .settled
                .extend(effects::settled_terms_ids(intent).into_iter().map(|terms| (terms, record.sequence)));
            let notes = received.transaction().body.notes.iter();
            closed_terms.settled.extend(notes.map(|note| (note.id().index_key(), record.sequence)));
            closed_terms.refunds.extend(effects::refunds(record, intent));
        }
        Ok(closed_terms)
    }

    /// Computes the batch's changes to the UTXO set from its committed transactions.
    ///
    /// # Errors
    /// Fails if the stored bundle cannot be decoded.
    pub fn update(&self, limits: &Limits) -> Result<BatchUpdate, BatchFault> {
        let mut update = BatchUpdate {
            head: self.head,
            created: Vec::new(),
            consumed: Vec::new(),
            proposals: Vec::new(),
            revealed: BTreeMap::new(),
            events: Vec::new(),
        };
        let mut command_inputs = self.command_inputs.iter();
        let mut creators = self.input_creation_log_positions.iter();
        for (record, received) in self.records.iter().zip(self.transactions(limits)?) {
            let RecordedOutcome::Committed { chosen: chosen_ids } = &record.outcome else { continue };
            update.events.extend(record.events(&received));
            match &received.transaction().body.intent {
                Intent::Movements(movements) => {
                    let effects = Effects::of(&received.id(), &received.transaction().body);
                    let first_created_index = update.created.len();
                    for (position, (id, contract)) in effects.created.iter().enumerate() {
                        update.created.push(new_unspent_output(record, position, *id, *contract));
                    }
                    for (input, (id, origin)) in movements.inputs.iter().zip(&effects.consumed) {
                        let sequence = *creators.next().ok_or(BatchFault("batches (creators)"))?;
                        let location = Place { sequence, index: origin.index };
                        let output = LiveOutput { id: *id, origin: *origin, place: location, contract: input.contract };
                        update.consumed.push((output, record.sequence));
                    }
                    let created_outputs = update.created.get(first_created_index..).unwrap_or_default();
                    update.proposals.extend(proposals_with_allocations(&movements.terms, created_outputs));
                    update.revealed.extend(parties_by_consumed_allocation(movements));
                }
                Intent::Command(command) => {
                    let outputs: Vec<LiveOutput> =
                        command_inputs.by_ref().take(chosen_ids.len()).map(StoredOutput::to_output).collect();
                    let created_outputs = recompute_command_outputs(&received.id(), command, &outputs)?;
                    for (position, (id, contract)) in created_outputs.into_iter().enumerate() {
                        update.created.push(new_unspent_output(record, position, id, contract));
                    }
                    update.consumed.extend(outputs.into_iter().map(|output| (output, record.sequence)));
                }
            }
        }
        Ok(update)
    }
}

fn recompute_command_outputs(
    id: &TransactionId,
    command: &Command,
    chosen: &[LiveOutput],
) -> Result<Vec<(OutputId, Contract)>, BatchFault> {
    apply::command_outputs(id, command, chosen).map_err(|_reason| BatchFault("batches (command)"))
}

fn new_unspent_output(record: &OutcomeRecord, output_index: usize, id: OutputId, contract: Contract) -> LiveOutput {
    let index = u16::try_from(output_index).expect("the limits keep outputs below 2^16");
    LiveOutput {
        id,
        origin: Origin { transaction: record.transaction, index },
        place: Place { sequence: record.sequence, index },
        contract,
    }
}

fn proposals_with_allocations(terms: &[TermsEntry], created: &[LiveOutput]) -> Vec<(TermsEntry, Vec<LiveOutput>)> {
    let locked_to = |entry: &TermsEntry| {
        let id = entry.terms.id();
        let is_allocation_for_terms = |output: &&LiveOutput| matches!(&output.contract, Contract::Allocation(allocation) if allocation.terms == id);
        created.iter().filter(is_allocation_for_terms).copied().collect::<Vec<_>>()
    };
    let proposed_terms = terms.iter().filter(|entry| entry.action == TermsAction::Propose);
    proposed_terms.map(|entry| (entry.clone(), locked_to(entry))).collect()
}

/// Returns the id of each allocation that the transaction settles or rejects, with the parties named in the
/// allocation's terms.
fn parties_by_consumed_allocation(movements: &Movements) -> impl Iterator<Item = (OutputId, BTreeSet<Party>)> {
    let closed_terms = movements.terms.iter().filter(|entry| entry.action != TermsAction::Propose);
    closed_terms.flat_map(|entry| {
        let id = entry.terms.id();
        let parties = entry.terms.parties();
        let is_allocation_for_terms =
            move |input: &&Input| matches!(&input.contract, Contract::Allocation(allocation) if allocation.terms == id);
        movements.inputs.iter().filter(is_allocation_for_terms).map(move |input| (input.output_id(), parties.clone()))
    })
}

impl StoredOutput {
    const fn from_output(output: &LiveOutput) -> Self {
        Self { origin: output.origin, location: output.place, contract: output.contract }
    }

    fn to_output(&self) -> LiveOutput {
        let id = self.origin.output_id(&self.contract);
        LiveOutput { id, origin: self.origin, place: self.location, contract: self.contract }
    }
}
