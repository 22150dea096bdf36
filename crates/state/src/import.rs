//! Builds a state from the chunks of another node's state export.
//!
//! The rows go into new tables, so that this node holds exactly the rows that were hashed. Reusing another node's files
//! would let that node hide a row from look-ups with a forged filter.

use std::collections::BTreeMap;

use borsh::BorshDeserialize;
use bytes::Bytes;
use ledger::identifier::canonical_bytes;
use seams::sync::Mutex;
use storage::{DetachedTables, InitialTableContent, SnapshotSink, StorageFault, Table};

use super::export::RowChunk;
use super::retained_references::{FIRST_RETAINED_BATCH_KEY, FirstRetainedBatch};
use super::{LedgerState, StateFault, StatePart, codec, parts, policies, tables};

/// A state that is being received from another node. Dropping the import leaves the current state untouched.
#[derive(Debug)]
pub struct StateImport {
    tables: Box<dyn DetachedTables>,
    evidence_bounds: Mutex<ImportedEvidenceBounds>,
}

/// The highest row keys among the old batches imported for provers ([`StatePart::Proofs`]). The governors do not sign
/// these rows, so the import uses the keys to check that every row is older than the retained history.
#[derive(Debug, Default)]
struct ImportedEvidenceBounds {
    highest_key_by_table: BTreeMap<Table, Vec<u8>>,
    /// The highest batch number among the imported ledger heads. It is tracked separately because heads are sorted by
    /// log size, so the highest key need not have the highest batch number.
    highest_batch_number: u64,
}

impl ImportedEvidenceBounds {
    fn add(&mut self, table: Table, key: &[u8]) {
        let highest_key = self.highest_key_by_table.entry(table).or_default();
        if key > highest_key.as_slice() {
            *highest_key = key.to_vec();
        }
        if table == Table::Heads {
            let batch = codec::read_head_key(key).map_or(u64::MAX, |(_, batch)| batch);
            self.highest_batch_number = self.highest_batch_number.max(batch);
        }
    }

    fn is_before_retained_history(&self, history: FirstRetainedBatch) -> bool {
        self.highest_batch_number < history.batch
            && self.highest_key_by_table.iter().all(|(table, last)| *last < parts::first_retained_key(history, *table))
    }
}

impl StateImport {
    /// Adds the rows of a chunk, whose hash the caller has checked.
    ///
    /// # Errors
    /// The bytes are not a chunk of `part`, or the store fails.
    pub fn add_chunk(&self, part: StatePart, chunk: &[u8]) -> Result<(), StateFault> {
        let wrong_part = || StateFault::ImportRefused("a chunk does not belong to its part");
        let RowChunk { table, rows } = RowChunk::try_from_slice(chunk).map_err(|_reason| wrong_part())?;
        let table = Table::ALL.into_iter().find(|known| known.name() == table).ok_or_else(wrong_part)?;
        if part.has_prover_evidence_in_table(table) {
            let mut evidence = self.evidence_bounds.lock();
            rows.iter().for_each(|(key, _)| evidence.add(table, key));
        } else if rows.iter().any(|(key, _)| StatePart::for_row(table, key) != Some(part)) {
            return Err(wrong_part());
        }
        Ok(self.tables.write(&|changes| rows.iter().for_each(|(key, value)| changes.put(table, key, value)))?)
    }

    fn read_meta_field<T: BorshDeserialize>(&self, key: &[u8]) -> Result<T, StateFault> {
        let field = parts::get_row(&*self.tables, Table::Meta, key)?.and_then(|row| T::try_from_slice(&row).ok());
        field.ok_or(StateFault::ImportRefused("a part is incomplete"))
    }
}

impl SnapshotSink for StateImport {
    fn write(&mut self, file: &str, _offset: u64, _bytes: &[u8]) -> Result<(), StorageFault> {
        Err(StorageFault::SnapshotMismatch { detail: format!("it consists of rows and has no file \"{file}\"") })
    }

    fn prepare_to_finish(&mut self) -> Result<(), StorageFault> {
        self.tables.prepare_install()
    }

    fn finish(self: Box<Self>) -> Result<(), StorageFault> {
        self.tables.install_into_store()
    }
}

impl LedgerState {
    /// Starts to import another node's state export. The current state stays in use.
    pub fn begin_import(&self) -> Result<StateImport, StateFault> {
        Ok(StateImport {
            tables: self.kv.create_detached_tables(InitialTableContent::Empty)?,
            evidence_bounds: Mutex::default(),
        })
    }

    /// Validates the imported rows and prepares them for [`Self::finish_restore`], which rebuilds omitted indexes as
    /// far as possible. Returns the log position of the imported state.
    ///
    /// # Errors
    /// This node cannot continue from the imported state, or the store fails.
    pub fn complete_import(&self, import: &StateImport) -> Result<Bytes, StateFault> {
        let mut core =
            tables::read_core_metadata_with(&|key| parts::get_row(&*import.tables, Table::Meta, key), &self.identity)?;
        core.check_protocol(self.newest_supported_protocol)?;
        if core.commitments.head().batch < self.head().batch.max(1) {
            return Err(StateFault::ImportRefused("it is older than this node's state"));
        }
        let history = core.retained_history.beginning().into();
        if !import.evidence_bounds.lock().is_before_retained_history(history)
            || core.evidence_retention.as_ref().is_some_and(|it| !it.has_ordered_pruning_boundaries(history))
        {
            return Err(StateFault::ImportRefused("its evidence for provers does not fit its history"));
        }
        match policies::load_policy_index(
            &|prefix, from, limit| import.tables.scan(Table::Meta, prefix, from, limit),
            &core,
        ) {
            // Report a refused import instead of corruption, because this node's own tables are intact.
            Err(StateFault::PoliciesCorrupt(_)) => {
                return Err(StateFault::ImportRefused("its signing policies are corrupt"));
            }
            loaded => drop(loaded?),
        }
        (core.applied_raft_position, core.attestation_state) = (
            import.read_meta_field(parts::RAFT_POSITION_ROW_KEY)?,
            import.read_meta_field(parts::ATTESTATION_STATE_ROW_KEY)?,
        );
        let position = core.applied_raft_position.clone().ok_or(StateFault::ImportRefused("it has no log position"))?;
        import.tables.write(&|changes| {
            let mut row = Vec::new();
            core.encode_into(&mut row);
            changes.put(Table::Meta, tables::CORE_METADATA_KEY, &row);
            changes.put(
                Table::Meta,
                FIRST_RETAINED_BATCH_KEY,
                &canonical_bytes(&FirstRetainedBatch::from(core.retained_history.beginning())),
            );
            changes.delete(Table::Meta, parts::RAFT_POSITION_ROW_KEY);
            changes.delete(Table::Meta, parts::ATTESTATION_STATE_ROW_KEY);
        })?;
        import.tables.prepare_install()?;
        Ok(position.into())
    }
}
