//! Queries on the state: batches, outcomes, holdings, proofs.

use std::sync::Arc;

use bytes::Bytes;
use ledger::batch::BatchUpdate;
use ledger::merkle::assembly::Subtree;
use ledger::merkle::{LogFault, TILE_HEIGHT};
use ledger::transaction::ReceivedTransaction;
use ledger::view::LiveOutput;
use ledger::{
    Command, Head, Intent, LogTime, OutputId, Party, Receipt, Sequence, SignedHead, Terms, TermsId, TransactionId,
};

use super::codec::{self, OwnerKey};
use super::proposals::{OpenProposal, OpenProposals};
use super::proposed::find_allocation_terms;
use super::query::collect_without_short_circuit;
use super::{BatchRecord, LedgerState, StateFault};

/// A page of an owner's holdings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HoldingsPage {
    /// The unspent outputs in this page.
    pub outputs: Vec<LiveOutput>,
    /// The ledger head at which these holdings were read.
    pub head: Head,
    /// An opaque cursor for the next page, or `None` on the last page. The cursor stays valid even if outputs are
    /// created or consumed between requests.
    pub next_cursor: Option<HoldingsCursor>,
}

/// A position in a holder's list of outputs: the last output of a page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HoldingsCursor(pub(super) OwnerKey);

impl HoldingsCursor {
    /// Returns the cursor's wire encoding.
    pub const fn as_bytes(&self) -> &[u8] {
        self.0.as_bytes()
    }

    /// Decodes [`Self::as_bytes`]; `None` if the length is wrong.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        OwnerKey::from_bytes(bytes).map(Self)
    }
}

impl LedgerState {
    /// The batch with this number. The first batch has number 1.
    ///
    /// # Errors
    /// The batch was pruned, or the store fails.
    pub fn batch(&self, number: u64) -> Result<Option<Arc<BatchRecord>>, StateFault> {
        self.query(|view| {
            view.check_batch_retained(number)?;
            view.batch(number)
        })
    }

    /// Returns the batch with this number. Unlike [`Self::batch`], this also finds older batches that are retained only
    /// as evidence for provers.
    ///
    /// # Errors
    /// The batch was pruned, or the store fails.
    pub fn batch_for_provers(&self, number: u64) -> Result<Option<Arc<BatchRecord>>, StateFault> {
        self.query(|view| view.check_evidence_retained(number).and_then(|()| view.batch_if_still_stored(number)))
    }

    /// Returns a batch's record in its stored encoding ([`BatchRecord::encode`]), even if the batch is retained only
    /// for provers. A record on disk is returned without being decoded.
    ///
    /// # Errors
    /// The batch was pruned, or the store fails.
    pub fn batch_bytes(&self, number: u64) -> Result<Option<Bytes>, StateFault> {
        let recent = self.query(|view| view.check_evidence_retained(number).map(|()| view.batch_in_memory(number)))?;
        match recent {
            Some(record) => Ok(Some(record.encode().into())),
            // Check again that the batch is retained, because it may have been pruned since the first query.
            None => self.query(|view| view.check_evidence_retained(number).and_then(|()| view.batch_bytes(number))),
        }
    }

    /// Returns the first retained batch. Earlier batches were pruned.
    pub fn earliest_batch(&self) -> u64 {
        self.read_lock_memory_state().core_metadata.retained_history.beginning().batch
    }

    /// Returns the log time by which all pruned transactions had expired, or zero if nothing was pruned.
    pub fn pruned_transaction_expiry_max(&self) -> LogTime {
        self.read_lock_memory_state().core_metadata.retained_history.beginning().expired_by
    }

    /// The batch of a sequenced transaction, and its position among that batch's records.
    pub fn transaction_batch_and_index(
        &self,
        id: &TransactionId,
    ) -> Result<Option<(Arc<BatchRecord>, usize)>, StateFault> {
        let found = self.locate_transaction(id)?;
        // Confirm that `id` is a transaction id, because the `Transactions` table also indexes the ids of terms.
        Ok(found
            .filter(|(batch, position)| batch.records.get(*position).is_some_and(|record| record.transaction == *id)))
    }

    /// Returns the terms with this id and the transaction that settled them, if that transaction is in the retained
    /// history.
    pub fn find_settled_terms(&self, terms: &TermsId) -> Result<Option<(Terms, TransactionId)>, StateFault> {
        let Some((batch, position)) = self.locate_transaction(&codec::settlement_row_key(terms))? else {
            return Ok(None);
        };
        let decoded_transaction = self.decode_transaction(&batch, position)?;
        let settled_by = decoded_transaction.id();
        // Check that the id belongs to settlement terms. The `Transactions` table also indexes transactions and their
        // notes (references and asset descriptions) by id.
        let is_note = decoded_transaction.transaction().body.notes.iter().any(|note| note.id().index_key() == *terms);
        if settled_by == codec::settlement_row_key(terms) || is_note {
            return Ok(None);
        }
        let transaction_terms = match decoded_transaction.into_transaction().body.intent {
            Intent::Movements(movements) => movements.terms.into_iter().map(|entry| entry.terms).collect(),
            Intent::Command(Command::Settle { terms }) => vec![terms],
            Intent::Command(Command::Transfer { .. }) => Vec::new(),
        };
        let found = transaction_terms.into_iter().find(|transaction_terms| transaction_terms.id() == *terms);
        Ok(Some((found.ok_or(StateFault::UnreadableRow("transactions (terms)"))?, settled_by)))
    }

    fn decode_transaction(&self, batch: &BatchRecord, position: usize) -> Result<ReceivedTransaction, StateFault> {
        let bytes = batch.transaction_bytes(position, &self.limits);
        let decoded_transaction = bytes.and_then(|bytes| ReceivedTransaction::decode(&bytes).ok());
        decoded_transaction.ok_or(StateFault::UnreadableRow("batches (transaction)"))
    }

    fn locate_transaction(&self, index_key: &TransactionId) -> Result<Option<(Arc<BatchRecord>, usize)>, StateFault> {
        self.query(|view| {
            let Some((sequence, number)) = view.transaction_location(index_key)? else { return Ok(None) };
            let batch = view.batch(number)?.ok_or(StateFault::UnreadableRow("batches (missing)"))?;
            let first_position = batch.records.first().map(|record| record.sequence.get()).unwrap_or_default();
            let position = usize::try_from(sequence.get() - first_position)
                .map_err(|_reason| StateFault::UnreadableRow("transactions"))?;
            Ok(Some((batch, position)))
        })
    }

    /// Returns the number of the batch that contains log position `sequence`, or `None` if that position is pruned or
    /// not yet reached.
    pub fn batch_containing(&self, sequence: Sequence) -> Result<Option<u64>, StateFault> {
        self.query(|view| {
            if sequence < view.history_start().sequence {
                return Ok(None);
            }
            Ok(view.first_head_at_or_after(sequence.plus(1))?.map(|(_, batch, _)| batch))
        })
    }

    /// The changes that a batch made to the unspent set.
    pub fn batch_output_changes(&self, number: u64) -> Result<Option<BatchUpdate>, StateFault> {
        self.batch(number)?.map(|batch| self.output_changes_from_batch_record(&batch)).transpose()
    }

    /// Returns the changes to the unspent set made by a batch whose record is already loaded.
    pub fn output_changes_from_batch_record(&self, batch: &BatchRecord) -> Result<BatchUpdate, StateFault> {
        let mut update = batch.update(&self.limits)?;
        // Look up the terms of each refunded allocation in the transaction that created it, because a refund
        // transaction does not contain the terms.
        let outputs_without_terms = update.consumed.iter().map(|(output, _)| *output);
        let outputs_without_terms = outputs_without_terms.filter(|output| !update.revealed.contains_key(&output.id));
        let outputs_with_terms = find_allocation_terms(
            outputs_without_terms,
            |position| self.query(|view| view.batch_containing(position)),
            &self.limits,
        )?;
        update.revealed.extend(outputs_with_terms.into_iter().map(|(output, terms)| (output.id, terms.parties())));
        // On a private ledger, also look up the parties of allocations whose batch was pruned, so that those parties
        // see the refund. Other ledgers skip this, because their readers can request all refunds with unknown parties.
        if self.is_private() {
            for (output, _) in &update.consumed {
                if !update.revealed.contains_key(&output.id)
                    && let Some(parties) = self.query(|view| view.trade_parties_for_allocation(output, &self.limits))?
                {
                    update.revealed.insert(output.id, parties);
                }
            }
        }
        Ok(update)
    }

    /// Returns up to `limit` open proposals that involve `party`, starting after the terms id `after`. A proposal is
    /// open while allocations are locked to it, even if it has expired.
    pub fn proposals(&self, party: &Party, after: Option<&TermsId>, limit: usize) -> Result<OpenProposals, StateFault> {
        self.query(|view| view.open_proposals(party, after, limit, &self.limits))
    }

    /// The open proposal with these terms.
    pub fn proposal(&self, terms: &TermsId) -> Result<Option<OpenProposal>, StateFault> {
        self.query(|view| view.open_proposal(terms, &self.limits))
    }

    /// Returns the output with this id if it is unspent.
    pub fn unspent_output(&self, id: &OutputId) -> Result<Option<LiveOutput>, StateFault> {
        self.query(|view| view.unspent_output(id))
    }

    /// Returns up to `limit` of a holder's unspent outputs, starting after the cursor `after`.
    pub fn holdings(
        &self,
        holder: &Party,
        after: Option<&HoldingsCursor>,
        limit: usize,
    ) -> Result<HoldingsPage, StateFault> {
        self.outputs_with_prefix(holder.as_bytes(), after.map(|cursor| cursor.0), limit)
    }

    pub(super) fn outputs_with_prefix(
        &self,
        prefix: &[u8],
        after: Option<OwnerKey>,
        limit: usize,
    ) -> Result<HoldingsPage, StateFault> {
        self.query(|view| {
            let mut keys = view.scan_owner_index(prefix, after, limit + 1)?;
            let more = keys.len() > limit;
            keys.truncate(limit);
            let next = keys.last().filter(|_| more).copied().map(HoldingsCursor);
            let output = |key: &OwnerKey| {
                view.unspent_output(&key.output_id())?.ok_or(StateFault::UnreadableRow("owners (void)"))
            };
            let outputs = collect_without_short_circuit(keys.iter().map(output))?;
            Ok(HoldingsPage { outputs, head: *view.memory.core_metadata.commitments.head(), next_cursor: next })
        })
    }

    /// Returns a receipt that proves the transaction's outcome against the signed `head`. Returns `None` if the
    /// transaction is not sequenced, or was sequenced after that head.
    pub fn receipt(&self, id: &TransactionId, head: &SignedHead) -> Result<Option<Receipt>, StateFault> {
        let Some((batch, position)) = self.transaction_batch_and_index(id)? else { return Ok(None) };
        let Some(record) = batch.records.get(position) else { return Ok(None) };
        if record.sequence >= head.head.size {
            return Ok(None);
        }
        let inclusion = self.query(|view| {
            let log = view.memory.core_metadata.commitments.log();
            log.inclusion_proof(view, record.sequence.get(), head.head.size.get()).map_err(convert_merkle_log_fault)
        })?;
        Ok(Some(Receipt { record: record.clone(), inclusion, head: head.clone() }))
    }

    /// Proof that the log of size `new` extends the log of size `old`, with both roots.
    ///
    /// # Errors
    /// The store fails, the log does not have these sizes, or the older one was pruned.
    pub fn consistency_proof(&self, old: Sequence, new: Sequence) -> Result<LogConsistencyProof, StateFault> {
        self.query(|view| {
            if (Sequence::new(1)..view.memory.core_metadata.evidence_pruning_boundary().sequence).contains(&old) {
                return Err(StateFault::Pruned { earliest_batch: view.history_start().batch });
            }
            let log = view.memory.core_metadata.commitments.log();
            Ok(LogConsistencyProof {
                proof: log.consistency_proof(view, old.get(), new.get()).map_err(convert_merkle_log_fault)?,
                old_root: log.root_at(view, old.get()).map_err(convert_merkle_log_fault)?,
                new_root: log.root_at(view, new.get()).map_err(convert_merkle_log_fault)?,
            })
        })
    }

    /// Returns the root hash of each requested subtree of the Merkle log, or `None` if the subtree is pruned or
    /// incomplete. Only the lowest level of Merkle tiles is ever pruned.
    pub fn subtree_roots(&self, subtrees: &[Subtree]) -> Result<Vec<Option<ledger::Hash>>, StateFault> {
        self.query(|view| {
            let log = view.memory.core_metadata.commitments.log();
            let (mut reader, first_tile) = (
                log.reader(view),
                view.memory.core_metadata.evidence_pruning_boundary().sequence.get() >> TILE_HEIGHT,
            );
            let root = |subtree: &Subtree| {
                let is_retained = subtree.leaf_range().is_some_and(|leaves| {
                    leaves.end <= log.size()
                        && (subtree.height >= TILE_HEIGHT || leaves.start >> TILE_HEIGHT >= first_tile)
                });
                is_retained.then(|| reader.subtree_root(*subtree).map_err(convert_merkle_log_fault)).transpose()
            };
            collect_without_short_circuit(subtrees.iter().map(root))
        })
    }
}

/// Proof that one log extends another.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogConsistencyProof {
    /// Hashes as in RFC 6962, section 2.1.2.
    pub proof: Vec<ledger::Hash>,
    /// Root of the smaller log.
    pub old_root: ledger::Hash,
    /// Root of the larger log.
    pub new_root: ledger::Hash,
}

fn convert_merkle_log_fault(fault: LogFault<StateFault>) -> StateFault {
    match fault {
        LogFault::Source(fault) => fault,
        LogFault::TileMissing(_) | LogFault::TileCorrupt(_) => StateFault::UnreadableRow("tiles"),
        LogFault::SizeOutOfRange { .. } | LogFault::IndexOutOfRange { .. } | LogFault::SizesReversed { .. } => {
            StateFault::LogSizeOutOfRange
        }
    }
}
