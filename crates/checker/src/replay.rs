//! The replay, which re-executes evidence chunks serially. A chunk is accepted only if all of its reported outcomes and
//! states are correct.
//!
//! The replay scans the transactions once, with a map of the outputs that the chunk touches. For each transaction it
//! checks, in this sequence: the validity period against log time, the head that the transaction signed, the expiry of
//! allocations, the inputs, the reference inputs, whether the terms have already settled, and the issuers' controls.
//! The first failing check is the reason for the rejection. An atomic group takes effect entirely or not at all: the
//! first member that fails rolls back the earlier members.

mod executor;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use ledger::change::DecodedChange;
use ledger::entry::{ConfigurationChange, KEEP_HISTORY_MS_MIN};
use ledger::governance::GovernedSettings;
use ledger::protocol::Protocol;
use ledger::setting::Setting;
use ledger::{ClusterId, Hash, Head, LogTime, Sequence, TermsId, TransactionId, merkle};

use crate::archive::{Archive, ArchiveHandle};
use crate::collected::Collected;
use crate::evidence::{Chunk, Entry, Fate};
use crate::frontier::{Frontier, Standing};
use crate::hashing::{IdMap, NameHashing};
use crate::policies::{self, ReplayedPolicies};
use crate::realtime::{self, StampedTransaction};
use crate::retention::ReplayedHistory;
use crate::state::{HistoryCoverage, LocatedOutput, OutputStatus, ReplayState, Snapshot, SnapshotFault};
use crate::verdict::{Counterexample, Finding, Invariant};
use crate::{controls, governed, rules, signatures};

use executor::ChunkExecutor;

/// The result of successfully replaying a chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Accepted {
    /// The summary of the ledger's state (frontier) after the accepted chunk.
    pub after: Frontier,
    /// Whether the chunk's initial state was assumed rather than verified. If so, the chunk is correct only if it
    /// really began in that state.
    pub conditional: bool,
}

/// A serial re-execution of a ledger, with the state that it has reached.
#[derive(Debug, Clone)]
pub struct Replay {
    cluster: ClusterId,
    raft_group: u16,
    frontier: Frontier,
    merkle_log: merkle::MerkleFrontier,
    state: ReplayState,
    history_retention: ReplayedHistory,
    current_batch: BatchInProgress,
}

/// Bookkeeping for the batch that is being replayed.
#[derive(Debug, Clone, Copy)]
struct BatchInProgress {
    /// The batch's first log position.
    first_log_position: Sequence,
    /// The latest expiry time (`valid_until`) of the batch's transactions so far.
    latest_transaction_expiry: LogTime,
}

impl BatchInProgress {
    const fn starting_at(first_position: Sequence) -> Self {
        Self { first_log_position: first_position, latest_transaction_expiry: LogTime::ZERO }
    }
}

impl Replay {
    /// Starts a replay from the empty ledger. `seed` randomises the hash maps, and should be unknown to clients.
    ///
    /// Without an archive, memory use grows with the retained history: about 110 bytes per transaction, 60 per settled
    /// set of terms and 40 per output. An unspent position takes 32 more bytes, and an unspent allocation 80 more.
    #[must_use]
    pub fn genesis(cluster: ClusterId, group: u16, seed: u64) -> Self {
        let frontier = Frontier::genesis();
        let mut state = ReplayState::new(HistoryCoverage::Complete, seed);
        state.record_root(frontier.next, frontier.log_root, frontier.batch);
        let (log, retention, batch) = (
            merkle::MerkleFrontier::new(),
            ReplayedHistory::default(),
            BatchInProgress::starting_at(frontier.next),
        );
        Self {
            cluster,
            raft_group: group,
            frontier,
            merkle_log: log,
            state,
            history_retention: retention,
            current_batch: batch,
        }
    }

    /// Starts a replay from a snapshot. The caller must have authenticated the snapshot, for example against signed
    /// heads.
    ///
    /// # Errors
    /// If the snapshot contradicts itself, or omits the signing policies.
    pub fn from_snapshot(
        cluster: ClusterId,
        group: u16,
        snapshot: &Snapshot,
        seed: u64,
    ) -> Result<Self, SnapshotFault> {
        let log = snapshot.log.clone();
        if log.root() != snapshot.frontier.log_root || log.size() != snapshot.frontier.next.get() {
            return Err(SnapshotFault::Log);
        }
        let mut state = ReplayState::from_snapshot(snapshot, seed)?;
        let frontier = snapshot.frontier;
        state.record_root(frontier.next, frontier.log_root, frontier.batch);
        let (retention, batch) = (snapshot.kept.clone(), BatchInProgress::starting_at(frontier.next));
        Ok(Self {
            cluster,
            raft_group: group,
            frontier,
            merkle_log: log,
            state,
            history_retention: retention,
            current_batch: batch,
        })
    }

    /// Starts a replay from the initial state listed in `chunk`, without verifying that state. The replay's results are
    /// valid only if the listed state is correct.
    #[must_use]
    pub fn claimed(chunk: &Chunk) -> Self {
        Self {
            cluster: chunk.cluster,
            raft_group: chunk.group,
            frontier: chunk.before,
            merkle_log: chunk.log.clone(),
            state: ReplayState::assumed_from_chunk(chunk),
            history_retention: ReplayedHistory::default(),
            current_batch: BatchInProgress::starting_at(chunk.before.next),
        }
    }

    /// Attaches an empty on-disk archive for older history. Memory then holds only the unspent outputs and about
    /// `recent_rows` recent history records. Clones of the replay share the archive, so once one clone has advanced,
    /// the others must not be used.
    #[must_use]
    pub fn with_archive(self, archive: Arc<dyn Archive>, recent_rows: usize) -> Self {
        self.attach_archive(archive, recent_rows, false)
    }

    pub(crate) fn attach_archive(mut self, archive: Arc<dyn Archive>, recent_rows: usize, has_facts: bool) -> Self {
        self.state.archive = Some(ArchiveHandle {
            archive,
            archive_threshold_rows: recent_rows,
            row_count_after_last_flush: 0,
            flush_count: has_facts.into(),
            first_fault_message: OnceLock::new(),
        });
        self
    }

    /// Returns the replay's on-disk store of older history, or `None` if no history has been moved there.
    #[must_use]
    pub fn archive(&self) -> Option<&dyn Archive> {
        self.state.archive.as_ref().filter(|link| link.flush_count > 0).map(|link| &*link.archive)
    }

    /// Returns a shared handle to the archive, if it holds any history, so that other threads can
    /// [prefetch](Archive::prefetch) from it.
    #[must_use]
    pub fn shared_archive(&self) -> Option<Arc<dyn Archive>> {
        self.state.archive.as_ref().filter(|link| link.flush_count > 0).map(|link| Arc::clone(&link.archive))
    }

    /// Returns the number of times that the replay has flushed history from memory to its archive.
    #[must_use]
    pub fn archive_moves(&self) -> u64 {
        self.state.archive.as_ref().map_or(0, |link| link.flush_count)
    }

    /// Returns the archive's error message, if the archive has failed. The replay then accepts no more chunks, which
    /// does not imply that the ledger is wrong.
    #[must_use]
    pub fn archive_fault(&self) -> Option<&str> {
        self.state.archive.as_ref()?.first_fault_message.get().map(String::as_str)
    }

    fn ensure_no_archive_fault(&self) -> Result<(), Finding> {
        self.archive_fault().map_or(Ok(()), |fault| Err(Finding::Inconclusive(fault.to_owned())))
    }

    /// Returns the summary of the ledger's state (frontier) after the last chunk that the replay accepted.
    #[must_use]
    pub const fn frontier(&self) -> &Frontier {
        &self.frontier
    }

    /// Returns the right edge of the Merkle tree of all replayed outcomes, which is the state needed to append further
    /// outcomes.
    #[must_use]
    pub const fn log(&self) -> &merkle::MerkleFrontier {
        &self.merkle_log
    }

    /// Returns the cluster id and the Raft group number of the ledger that is being replayed.
    #[must_use]
    pub const fn identity(&self) -> (ClusterId, u16) {
        (self.cluster, self.raft_group)
    }

    /// Returns a snapshot from which [`Self::from_snapshot`] can resume. Returns `None` in the middle of a batch, or if
    /// part of the history is archived. To save a replay with archived history, use
    /// [`crate::checkpoint::write_checkpoint`].
    #[must_use]
    pub fn snapshot(&self) -> Option<Snapshot> {
        if self.archive().is_some() { None } else { self.in_memory_snapshot() }
    }

    pub(crate) fn in_memory_snapshot(&self) -> Option<Snapshot> {
        let is_between_batches = self.frontier.standing == Standing::BetweenBatches;
        is_between_batches
            .then(|| self.state.snapshot(self.frontier, self.merkle_log.clone(), self.history_retention.clone()))
    }

    /// Returns the first batch that the ledger had not pruned as of the last replayed batch.
    #[must_use]
    pub fn first_kept_batch(&self) -> u64 {
        self.history_retention.first_batch()
    }

    /// Returns whether the ledger was configured to prune history as of the last replayed batch.
    #[must_use]
    pub fn forgets(&self) -> bool {
        self.keep_history_ms().is_some()
    }

    /// Returns the history retention period in milliseconds as of the last replayed batch, or `None` if the ledger
    /// retains all history.
    #[must_use]
    pub const fn keep_history_ms(&self) -> Option<u64> {
        self.history_retention.history_retention_ms()
    }

    /// Returns the settings that the governors signed most recently, or `None` if the ledger has no governors.
    #[must_use]
    pub const fn governed_settings(&self) -> Option<&GovernedSettings> {
        self.history_retention.governed()
    }

    /// Returns all parties' signing policies in the replay's current state, or `None` before protocol 11.
    #[must_use]
    pub fn policies(&self) -> Option<&ReplayedPolicies> {
        self.state.policies()
    }

    /// Returns the content (position, grant or allocation) of every unspent output. Unspent outputs are always in
    /// memory.
    pub fn live_contracts(&self) -> impl Iterator<Item = ledger::Contract> {
        self.state.unspent_contracts()
    }

    /// Returns the number of unspent outputs and the number of transactions in memory.
    #[must_use]
    pub fn counts(&self) -> (usize, usize) {
        self.state.utxo_and_transaction_counts()
    }

    pub(crate) const fn state(&self) -> &ReplayState {
        &self.state
    }

    /// Re-executes a chunk, and advances the replay past the chunk if all reported outcomes and states are correct and
    /// all signatures are valid.
    ///
    /// # Errors
    /// Returns the first part of the evidence that is wrong or cannot be checked. The replay is left unchanged.
    pub fn accept(&mut self, chunk: &Chunk) -> Result<Accepted, Finding> {
        self.check_and_apply_chunk(chunk, None).or_else(|finding| self.ensure_no_archive_fault().and(Err(finding)))
    }

    /// Checks and applies a chunk that this process built. Equivalent to [`Self::accept`], but faster, because the
    /// chunk's hashes are not recomputed.
    ///
    /// # Errors
    /// Fails for the same reasons as [`Self::accept`].
    pub fn accept_collected(&mut self, collected: &Collected) -> Result<Accepted, Finding> {
        self.check_and_apply_chunk(collected.chunk(), Some(collected))
            .or_else(|finding| self.ensure_no_archive_fault().and(Err(finding)))
    }

    fn check_and_apply_chunk(&mut self, chunk: &Chunk, collected: Option<&Collected>) -> Result<Accepted, Finding> {
        let log_after = collected.map(|collected| &collected.merkle_log_after);
        self.check_continuity(chunk)?;
        let positions = self.check_log_positions(chunk)?;
        let real_time =
            realtime::check_real_time_order(self.frontier.real_time, chunk.entries.iter().map(to_stamped_transaction));
        let real_time = real_time.map_err(Finding::Refuted)?;
        self.check_transactions_admissible(chunk, collected.is_some_and(|collected| collected.passes_stateless_rules))?;
        self.check_policies(chunk)?;
        if self.state.history_coverage() != HistoryCoverage::AssumedFromEvidence {
            controls::check_evidence(chunk, self.state.grant_counts())?;
        }
        let located_outputs = self.state.locate_outputs(&chunk.touched);
        self.check_prior_states(chunk, &located_outputs, &positions, log_after.is_some())?;
        if chunk.entries.iter().any(executor::is_command) {
            self.state.ensure_position_index();
        }
        let (unspent, settled) = ChunkExecutor::new(chunk, &self.state)?.run()?;
        let log = log_after.cloned().unwrap_or_else(|| {
            let mut log = self.merkle_log.clone();
            chunk.entries.iter().for_each(|entry| log.append(entry.leaf(chunk.log_time)));
            log
        });
        let after = self.check_final_frontier(chunk, &log, Frontier { unspent, real_time, ..self.frontier })?;
        // Signatures are verified last, because they cost more than all other checks together.
        if !collected.is_some_and(|collected| collected.skip_signature_check) {
            let transactions = chunk.entries.iter().map(|entry| (entry.sequence, &entry.received));
            signatures::verify_transaction_signatures(transactions).map_err(Finding::Refuted)?;
        }
        self.ensure_no_archive_fault()?;
        self.apply_checked_chunk(chunk, &located_outputs, &settled, (log, after));
        Ok(Accepted { after, conditional: self.state.history_coverage() == HistoryCoverage::AssumedFromEvidence })
    }

    fn apply_checked_chunk(
        &mut self,
        chunk: &Chunk,
        located: &[LocatedOutput],
        settled: &BTreeMap<TermsId, TransactionId>,
        (log, after): (merkle::MerkleFrontier, Frontier),
    ) {
        if self.frontier.standing == Standing::BetweenBatches {
            self.current_batch = BatchInProgress::starting_at(self.frontier.next);
            self.state.begin_batch(self.frontier.next);
        }
        self.state.apply_chunk(chunk, located, settled);
        let valid_until = chunk.entries.iter().map(|entry| entry.received.transaction().body.valid_until);
        self.current_batch.latest_transaction_expiry =
            valid_until.fold(self.current_batch.latest_transaction_expiry, LogTime::max);
        if after.batch != self.frontier.batch {
            self.state.record_root(after.next, after.log_root, after.batch);
            let BatchInProgress { first_log_position: first_position, latest_transaction_expiry: expired_by } =
                self.current_batch;
            let protocol = self.state.protocol();
            self.history_retention.update_retention_after_batch(
                protocol,
                (after.batch, first_position, after.log_time),
                expired_by,
                chunk.change.as_ref(),
            );
            self.state.prune_to(&self.history_retention);
            if let Some(ConfigurationChange::RaiseProtocol(protocol)) = chunk.change {
                self.state.activate_protocol(protocol);
            }
            if let Some(settings) = self.history_retention.governed().filter(|settings| settings.protocol > protocol) {
                self.state.activate_protocol(settings.protocol);
            }
            self.state.begin_batch(after.next);
            self.state.archive_if_due();
        }
        self.merkle_log = log;
        self.frontier = after;
    }

    /// Checks that the chunk is from this ledger and begins at the replay's frontier.
    fn check_continuity(&self, chunk: &Chunk) -> Result<(), Finding> {
        let violation = |message: String| Err(Finding::from(Counterexample::new(Invariant::Composition, message)));
        if (chunk.cluster, chunk.group) != (self.cluster, self.raft_group) {
            return violation(format!("the evidence is of ledger {} and not of {}", chunk.cluster, self.cluster));
        }
        if chunk.before != self.frontier {
            let (claimed, current) = (chunk.before, self.frontier);
            return violation(format!(
                "the chunk begins behind batch {} at place {} with digest {}; what is proved ends behind batch {} at \
                 place {} with digest {}",
                claimed.batch, claimed.next, claimed.unspent, current.batch, current.next, current.unspent
            ));
        }
        if chunk.batch.checked_sub(1) != Some(self.frontier.batch) {
            return violation(format!("batch {} does not follow batch {}", chunk.batch, self.frontier.batch));
        }
        let time_fits = match self.frontier.standing {
            Standing::BetweenBatches => chunk.log_time >= self.frontier.log_time,
            Standing::InsideBatch => chunk.log_time == self.frontier.log_time,
        };
        if !time_fits {
            return violation(format!("log time {} cannot follow {}", chunk.log_time, self.frontier.log_time));
        }
        let edge_fits = chunk.log == self.merkle_log
            && self.merkle_log.root() == self.frontier.log_root
            && self.merkle_log.size() == self.frontier.next.get();
        if !edge_fits {
            return violation("the log's right edge is not the one behind the last chunk".to_owned());
        }
        let free_leaves = merkle::LEAVES_MAX.checked_sub(self.merkle_log.size());
        if free_leaves
            .is_none_or(|free_leaves| u64::try_from(chunk.entries.len()).is_ok_and(|entries| entries > free_leaves))
        {
            return violation("the log is full".to_owned());
        }
        Ok(())
    }

    /// Checks that log positions have no gaps and that no transaction is sequenced twice. Returns each transaction's
    /// log position.
    fn check_log_positions(&self, chunk: &Chunk) -> Result<IdMap<TransactionId, Sequence>, Finding> {
        let mut expected = self.frontier.next;
        let mut positions_by_id: IdMap<TransactionId, Sequence> =
            IdMap::with_capacity_and_hasher(chunk.entries.len(), NameHashing::default());
        for entry in &chunk.entries {
            let violation = |message: String| {
                Counterexample::new(Invariant::Order, message).naming(entry.id(), Some(entry.sequence))
            };
            if entry.sequence != expected {
                return Err(violation(format!("place {} is claimed where {expected} is next", entry.sequence)).into());
            }
            let earlier_position =
                self.state.log_position_of(&entry.id()).or(positions_by_id.insert(entry.id(), entry.sequence));
            if let Some(earlier_position) = earlier_position {
                let message = format!("the transaction has place {earlier_position} already");
                return Err(violation(message).naming(entry.id(), Some(earlier_position)).into());
            }
            expected = expected.plus(1);
        }
        Ok(positions_by_id)
    }

    fn check_transactions_admissible(&self, chunk: &Chunk, passes_stateless_rules: bool) -> Result<(), Finding> {
        let validate = if passes_stateless_rules { rules::validate_context } else { rules::validate };
        let (cluster, group, log_time) = (self.cluster, self.raft_group, chunk.log_time);
        let context =
            rules::RuleContext { cluster, raft_group: group, limits: &self.history_retention.limits(), log_time };
        for entry in &chunk.entries {
            if self.history_retention.may_have_forgotten(entry.received.transaction().body.valid_until) {
                let message = "the transaction has a place in the order, and may have had one that was forgotten";
                let counterexample = Counterexample::new(Invariant::Order, message);
                return Err(counterexample.naming(entry.id(), Some(entry.sequence)).into());
            }
            if let Err(reason) = validate(&entry.received, &context) {
                let invariant = match reason.code() {
                    120 | 121 => Invariant::Conservation,
                    122 => Invariant::Constraint,
                    _ => Invariant::Admission,
                };
                let message = format!("the transaction has a place in the order, and must not: {reason}");
                return Err(Counterexample::new(invariant, message).naming(entry.id(), Some(entry.sequence)).into());
            }
        }
        Ok(())
    }

    fn check_policies(&self, chunk: &Chunk) -> Result<(), Finding> {
        match (self.policies(), &chunk.policies) {
            _ if self.state.history_coverage() == HistoryCoverage::AssumedFromEvidence => {}
            (Some(known), Some(claimed)) => known.check_pre_state(claimed)?,
            (None, None) => {}
            (Some(_), None) | (None, Some(_)) => {
                let message = "the evidence must list signing policies exactly if the active protocol has them";
                return Err(Counterexample::new(Invariant::Completeness, message).into());
            }
        }
        policies::check_chunk_authorization(chunk)
    }

    /// Checks the chunk's evidence against the replay's own state: the initial state of each touched output, and the
    /// Merkle root for each transaction's `seen_head`.
    fn check_prior_states(
        &self,
        chunk: &Chunk,
        located: &[LocatedOutput],
        positions: &IdMap<TransactionId, Sequence>,
        ids_are_trusted: bool,
    ) -> Result<(), Finding> {
        for (output, located) in chunk.touched.iter().zip(located) {
            let violation = |invariant, message: String| {
                let counterexample = Counterexample::new(invariant, message).about(output.id);
                with_involved_transactions(counterexample, chunk, output)
            };
            let known_state =
                match (self.state.history_coverage(), self.state.output_status(output, located, ids_are_trusted)) {
                    (_, OutputStatus::WrongId) => {
                        let message = "an output is listed under a name that is not its own".to_owned();
                        return Err(violation(Invariant::Completeness, message).into());
                    }
                    (HistoryCoverage::AssumedFromEvidence, _) => continue,
                    // The output must be absent before the chunk, because the transaction that creates it is in this
                    // chunk.
                    (_, OutputStatus::Unknown | OutputStatus::Known(Fate::Absent))
                        if positions.contains_key(&output.origin.transaction) =>
                    {
                        Fate::Absent
                    }
                    (_, OutputStatus::Known(Fate::Absent)) => {
                        self.state.archived_output_state(&output.origin, output.id)
                    }
                    (HistoryCoverage::Complete | HistoryCoverage::SinceSnapshot, OutputStatus::Unknown) => {
                        let message = format!("output {} may have existed before the snapshot", output.id);
                        return Err(Finding::Inconclusive(message));
                    }
                    (HistoryCoverage::Complete | HistoryCoverage::SinceSnapshot, OutputStatus::Known(known_state)) => {
                        known_state
                    }
                };
            if known_state != output.before {
                let message =
                    format!("before the chunk the output is claimed {:?}, and is {known_state:?}", output.before);
                return Err(violation(Invariant::PreState, message).into());
            }
        }
        chunk.entries.iter().try_for_each(|entry| self.check_observed_root(entry))
    }

    fn check_observed_root(&self, entry: &Entry) -> Result<(), Finding> {
        let Some(seen) = entry.received.transaction().body.seen_head else { return Ok(()) };
        if self.state.history_coverage() == HistoryCoverage::AssumedFromEvidence {
            return Ok(());
        }
        let Ok(root) = self.state.root_at(seen.size) else {
            let message = format!("whether a batch ended at size {} is not known since the snapshot", seen.size);
            return Err(Finding::Inconclusive(message));
        };
        if root == entry.observed_root {
            return Ok(());
        }
        let format_root = |root: Option<Hash>| root.map_or_else(|| "none".to_owned(), |root| root.to_string());
        let message = format!(
            "the log root at size {} is claimed {}, and is {}",
            seen.size,
            format_root(entry.observed_root),
            format_root(root)
        );
        let counterexample = Counterexample::new(Invariant::Observation, message);
        Err(counterexample.naming(entry.id(), Some(entry.sequence)).into())
    }

    fn check_final_frontier(
        &self,
        chunk: &Chunk,
        log: &merkle::MerkleFrontier,
        computed: Frontier,
    ) -> Result<Frontier, Finding> {
        let mut after = Frontier {
            next: Sequence::new(log.size()),
            log_root: log.root(),
            log_time: chunk.log_time,
            standing: Standing::InsideBatch,
            ..computed
        };
        if let Some(head) = &chunk.head {
            after.batch = chunk.batch;
            after.standing = Standing::BetweenBatches;
            after.epoch = self.epoch_after(chunk, head)?;
        }
        let violation = |message: String| Err(Finding::from(Counterexample::new(Invariant::Commitment, message)));
        if after != chunk.after {
            return violation(format!("the frontier after the chunk is claimed {:?}, and is {after:?}", chunk.after));
        }
        match &chunk.head {
            Some(head) if (head.cluster, head.group) != (self.cluster, self.raft_group) || !after.agrees_with(head) => {
                violation(format!("the batch's head is claimed {head:?}; the outcomes lead to {after:?}"))
            }
            Some(_) | None => Ok(after),
        }
    }

    /// Returns the epoch after a batch. Only a configuration change, which is a batch without transactions, starts a
    /// new epoch.
    fn epoch_after(&self, chunk: &Chunk, head: &Head) -> Result<u64, Finding> {
        let current = self.frontier.epoch;
        let violation = |message: String| Err(Counterexample::new(Invariant::Commitment, message).into());
        match &chunk.change {
            None if head.epoch == current => Ok(current),
            None => violation(format!(
                "the head is of epoch {}, and nothing changed the configuration of epoch {current}",
                head.epoch
            )),
            Some(_) if !chunk.entries.is_empty() => {
                violation("a batch of transactions is said to have changed the configuration".to_owned())
            }
            Some(ConfigurationChange::KeepHistory(Some(keep_ms))) if *keep_ms < KEEP_HISTORY_MS_MIN => {
                violation(format!("history was to be kept for {keep_ms} ms, which is too short"))
            }
            Some(change)
                if DecodedChange::decode_with_newest_protocol(change)
                    .into_setting()
                    .is_some_and(|setting| !self.allows_setting(setting)) =>
            {
                violation(
                    "a setting is said to have changed that the protocol lacks, or to a value that it refuses"
                        .to_owned(),
                )
            }
            Some(change) if head.epoch.checked_sub(1) == Some(current) => {
                self.check_governor_approval(chunk, change).map(|()| head.epoch)
            }
            Some(_) => {
                violation(format!("a change of the configuration of epoch {current} led to epoch {}", head.epoch))
            }
        }
    }

    fn check_governor_approval(&self, chunk: &Chunk, change: &ConfigurationChange) -> Result<(), Finding> {
        // Skip the check if the protocol predates governors, or if the replay started from a chunk's unverified initial
        // state and therefore does not know the governors.
        if self.state.protocol() < Protocol::GOVERNORS
            || self.state.history_coverage() == HistoryCoverage::AssumedFromEvidence
        {
            return Ok(());
        }
        let check_result = governed::check_change(chunk, change, self.history_retention.governed());
        check_result.map_err(|reason| Counterexample::new(Invariant::Admission, reason))?;
        match DecodedChange::decode_with_newest_protocol(change)
            .into_signed_change()
            .map(|signed| signed.change.after.protocol)
        {
            Some(raised) if raised > Protocol::NEWEST => {
                Err(Finding::Inconclusive(format!("the governors activate protocol {raised}: start a newer program")))
            }
            Some(_) | None => Ok(()),
        }
    }

    fn allows_setting(&self, setting: Setting) -> bool {
        let is_too_short = matches!(setting, Setting::KeepReferences(Some(keep_ms)) if keep_ms < KEEP_HISTORY_MS_MIN);
        !is_too_short
            && (self.state.protocol() >= setting.protocol()
                || self.state.history_coverage() == HistoryCoverage::AssumedFromEvidence)
    }
}

fn to_stamped_transaction(entry: &Entry) -> StampedTransaction {
    let Entry { sequence, invoked, responded, .. } = entry;
    StampedTransaction {
        id: entry.id(),
        log_position: *sequence,
        invocation_stamp: *invoked,
        response_stamp: *responded,
    }
}

/// Adds to the counterexample every transaction of the chunk that touches `output`.
fn with_involved_transactions(
    counterexample: Counterexample,
    chunk: &Chunk,
    output: &crate::evidence::Touched,
) -> Counterexample {
    let involved_entries = chunk.entries.iter().filter(|entry| executor::touches_output(entry, output));
    involved_entries
        .fold(counterexample, |counterexample, entry| counterexample.naming(entry.id(), Some(entry.sequence)))
}
