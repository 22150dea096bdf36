//! The in-memory state of a [`super::LocalLedger`], which is updated with the production state transition rules.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;

use bytes::Bytes;
use ledger::apply::{
    AdmittedBundle, BatchContext, BatchEffects, DecodedBundle, MemberResult, PolicyRefusal, PolicyTable,
    apply_bundle_with_policies,
};
use ledger::books::derive_change_events;
use ledger::bundle::BundleBuilder;
use ledger::certificate::{Attested, ValidatorSet, VerdictBitmap};
use ledger::check::{LedgerIdentity, check_submissions};
use ledger::commitments::Commitments;
use ledger::controls::{Flag, HolderIndex, HoldersPage};
use ledger::effects::Refund;
use ledger::entry::CertifiedBundle;
use ledger::history::KeptHistory;
use ledger::identifier::BundleDigest;
use ledger::merkle::{MerkleLog, TileId, TileSource};
use ledger::parallel::Serial;
use ledger::policy::{AuthorizationFault, PolicyRecord, PolicyStatement};
use ledger::protocol::Protocol;
use ledger::reference_retention::ForgottenReferences;
use ledger::signature::SigningKey;
use ledger::transaction::{Origin, ReceivedTransaction};
use ledger::view::{LedgerView, LiveOutput, Place, ViewFault};
use ledger::{
    Allocation, AssetDescription, AssetType, Contract, Hash, Head, Intent, Limits, LogTime, OutcomeRecord, OutputId,
    Party, RecordedOutcome, Rejection, Sequence, SettlementEvent, Terms, TermsAction, TermsId, TransactionId,
};
use proto::convert::{
    Answer, AssetStatus, BatchChanges, BatchEvents, Consumed, Decision, LogPosition, Proposal, Update,
};
use proto::{Problem, ProblemKind, wire};

use crate::transaction::outputs::allocations_of;

/// The complete state of the ledger.
#[derive(Debug, Clone)]
pub(super) struct LocalLedgerState {
    identity: LedgerIdentity,
    validator_key: SigningKey,
    unspent_outputs: BTreeMap<OutputId, LiveOutput>,
    spenders_by_output: BTreeMap<OutputId, TransactionId>,
    outcome_records: Vec<OutcomeRecord>,
    /// Maps each settled terms id to the transaction that settled it.
    pub(super) settling_transactions_by_terms: BTreeMap<TermsId, TransactionId>,
    pub(super) refunds_by_terms: BTreeMap<TermsId, Refund>,
    /// The first description (name and decimals) that was committed for each asset, with its log position.
    asset_descriptions: BTreeMap<AssetType, (Sequence, AssetDescription)>,
    /// The log position of the first output of each asset.
    first_use_by_asset: BTreeMap<AssetType, Sequence>,
    pub(super) validity_ms_max: u64,
    /// Each transaction's log position, and the batch that contains it.
    position_and_batch_by_transaction: BTreeMap<TransactionId, (Sequence, u64)>,
    encoded_transactions_by_id: BTreeMap<TransactionId, Bytes>,
    roots_by_log_size: BTreeMap<Sequence, Hash>,
    commitments: Commitments,
    /// All terms that were ever proposed.
    proposed_terms: BTreeMap<TermsId, Terms>,
    merkle_tiles: MerkleTiles,
    updates_by_batch: BTreeMap<u64, StoredUpdate>,
    first_retained_batch: u64,
    /// The smallest non-zero log size from which consistency proofs are still available after pruning.
    pub(super) provable_log_size_min: Sequence,
    pub(super) incarnation: Option<[u8; 16]>,
    pruning_cutoff_time: LogTime,
    /// The settlement events of each transaction. They are retained for as long as references are, even if their batch
    /// is pruned.
    pub(super) retained_events: BTreeMap<TransactionId, BatchEvents>,
    pub(super) pruned_references: Option<ForgottenReferences>,
    pub(super) policies: PolicyTable,
    policy_records: Vec<PolicyRecord>,
    pub(super) holders: HolderIndex,
}

/// The complete update of one batch, before it is filtered for a subscriber's parties.
#[derive(Debug, Clone)]
struct StoredUpdate {
    update: Update,
    /// Maps each consumed allocation to the parties of its terms. All of those parties see the allocation in their
    /// updates, not only its holder.
    parties_by_consumed_allocation: BTreeMap<OutputId, BTreeSet<Party>>,
}

/// The completed tiles (fixed-size blocks of hashes) of the log's Merkle tree.
#[derive(Debug, Clone, Default)]
struct MerkleTiles(BTreeMap<TileId, Vec<u8>>);

impl TileSource for MerkleTiles {
    type Tile = Vec<u8>;
    type Error = Infallible;

    fn tile(&self, id: TileId) -> Result<Option<Vec<u8>>, Infallible> {
        Ok(self.0.get(&id).cloned())
    }
}

impl LocalLedgerState {
    pub(super) fn new(identity: LedgerIdentity) -> Self {
        let commitments = Commitments::genesis(identity.cluster, identity.group);
        Self {
            identity,
            validator_key: SigningKey::from_seed([0xCD; 32]),
            unspent_outputs: BTreeMap::new(),
            spenders_by_output: BTreeMap::new(),
            outcome_records: Vec::new(),
            settling_transactions_by_terms: BTreeMap::new(),
            refunds_by_terms: BTreeMap::new(),
            asset_descriptions: BTreeMap::new(),
            first_use_by_asset: BTreeMap::new(),
            validity_ms_max: Limits::V1.validity_ms_max,
            position_and_batch_by_transaction: BTreeMap::new(),
            encoded_transactions_by_id: BTreeMap::new(),
            roots_by_log_size: BTreeMap::from([(Sequence::default(), commitments.head().log_root)]),
            commitments,
            proposed_terms: BTreeMap::new(),
            merkle_tiles: MerkleTiles::default(),
            updates_by_batch: BTreeMap::new(),
            first_retained_batch: 1,
            provable_log_size_min: Sequence::default(),
            incarnation: None,
            pruning_cutoff_time: LogTime::ZERO,
            retained_events: BTreeMap::new(),
            pruned_references: None,
            policies: PolicyTable::default(),
            policy_records: Vec::new(),
            holders: HolderIndex::default(),
        }
    }

    pub(super) fn head(&self) -> Head {
        *self.commitments.head()
    }

    pub(super) fn outcome_record(&self, transaction: &TransactionId) -> Option<(OutcomeRecord, u64)> {
        let (log_position, batch) = self.position_and_batch_by_transaction.get(transaction)?;
        let record = self.outcome_records.get(usize::try_from(log_position.get()).ok()?)?;
        Some((record.clone(), *batch))
    }

    pub(super) fn encoded_transaction(&self, transaction: &TransactionId) -> Option<Bytes> {
        self.encoded_transactions_by_id.get(transaction).cloned()
    }

    pub(super) fn inclusion_proof(&self, log_position: Sequence) -> Option<Vec<Hash>> {
        let log = self.log();
        log.inclusion_proof(&self.merkle_tiles, log_position.get(), log.size()).ok()
    }

    pub(super) fn consistency_proof(&self, old_size: u64, new_size: u64) -> Option<Vec<Hash>> {
        self.log().consistency_proof(&self.merkle_tiles, old_size, new_size).ok()
    }

    pub(super) fn root_at(&self, size: u64) -> Option<Hash> {
        self.log().root_at(&self.merkle_tiles, size).ok()
    }

    fn log(&self) -> &MerkleLog {
        self.commitments.log()
    }

    /// Returns a page of the owner's outputs with ids above `after`, in ascending order, and whether more pages follow.
    pub(super) fn holdings_page(
        &self,
        owner: &Party,
        after: Option<OutputId>,
        limit: usize,
    ) -> (Vec<LiveOutput>, bool) {
        let is_on_page = |output: &&LiveOutput| after.is_none_or(|after| output.id > after);
        let mut owned_outputs =
            self.unspent_outputs.values().filter(|output| output.contract.holder() == *owner).filter(is_on_page);
        let page: Vec<LiveOutput> = owned_outputs.by_ref().take(limit).copied().collect();
        (page, owned_outputs.next().is_some())
    }

    /// Returns a page of the matching open proposals with terms ids above `after`, in ascending order, and whether more
    /// pages follow.
    pub(super) fn open_proposals_page(
        &self,
        after: Option<TermsId>,
        limit: usize,
        predicate: impl Fn(&Terms) -> bool,
    ) -> (Vec<Proposal>, bool) {
        let is_on_page =
            |(terms_id, terms): &(&TermsId, &Terms)| after.is_none_or(|after| **terms_id > after) && predicate(terms);
        let locked_to = |terms_id: &TermsId| {
            let is_locked_to_terms = |output: &&LiveOutput| matches!(&output.contract, Contract::Allocation(allocation) if allocation.terms == *terms_id);
            self.unspent_outputs.values().filter(is_locked_to_terms).copied().collect::<Vec<_>>()
        };
        let open = self
            .proposed_terms
            .iter()
            .filter(is_on_page)
            .map(|(terms_id, terms)| Proposal { terms: terms.clone(), allocations: locked_to(terms_id) });
        let mut open = open.filter(|proposal| !proposal.allocations.is_empty());
        let page = open.by_ref().take(limit).collect();
        (page, open.next().is_some())
    }

    pub(super) const fn pruning_cutoff_time(&self) -> LogTime {
        self.pruning_cutoff_time
    }

    /// Simulates pruning: removes one transaction from the history, and advances the pruning cutoff time to
    /// `expired_by`.
    pub(super) fn prune_transaction(&mut self, transaction: &TransactionId, expired_by: LogTime) {
        self.position_and_batch_by_transaction.remove(transaction);
        self.pruning_cutoff_time = self.pruning_cutoff_time.max(expired_by);
        self.retained_events.remove(transaction);
        self.record_reference_pruning();
    }

    fn record_reference_pruning(&mut self) {
        let pruning_bounds = ForgottenReferences::new(self.head().batch, self.pruning_cutoff_time);
        self.pruned_references = (pruning_bounds.until > LogTime::ZERO).then_some(pruning_bounds);
    }

    pub(super) fn prune_updates_before(&mut self, batch: u64) {
        self.first_retained_batch = self.first_retained_batch.max(batch);
        self.updates_by_batch = self.updates_by_batch.split_off(&batch);
    }

    pub(super) fn prune_all_but_newest_batch(&mut self) {
        let newest = self.head().batch;
        self.prune_updates_before(newest);
        self.pruning_cutoff_time = self.pruning_cutoff_time.max(self.head().log_time);
        self.position_and_batch_by_transaction.retain(|_, (_, batch)| *batch >= newest);
        self.provable_log_size_min = self
            .position_and_batch_by_transaction
            .values()
            .map(|(log_position, _)| *log_position)
            .min()
            .unwrap_or(self.head().size);
        let newest_size = self.head().size;
        self.roots_by_log_size.retain(|size, _| [Sequence::default(), newest_size].contains(size));
    }

    pub(super) fn prune_batches_and_references(&mut self) {
        self.prune_all_but_newest_batch();
        self.record_reference_pruning();
        self.retained_events.retain(|transaction, _| self.position_and_batch_by_transaction.contains_key(transaction));
        self.settling_transactions_by_terms.retain(|_, by| self.position_and_batch_by_transaction.contains_key(by));
        self.refunds_by_terms
            .retain(|_, refund| self.position_and_batch_by_transaction.contains_key(&refund.transaction));
    }

    pub(super) fn first_retained_batch(&self) -> u64 {
        self.first_retained_batch
    }

    /// Returns a batch's update, filtered to `parties`, or `None` if the batch is pruned or does not exist yet.
    pub(super) fn batch_update(&self, batch: u64, parties: &[Party], with_records: bool) -> Option<Update> {
        let stored_update = self.updates_by_batch.get(&batch)?;
        let mut update = stored_update.update.clone();
        if !with_records {
            update.records.clear();
        }
        if !parties.is_empty() {
            let has_watched_holder = |output: &LiveOutput| parties.contains(&output.contract.holder());
            let is_visible = |id: &OutputId| {
                stored_update
                    .parties_by_consumed_allocation
                    .get(id)
                    .is_some_and(|named| named.iter().any(|party| parties.contains(party)))
            };
            update.created.retain(has_watched_holder);
            update.consumed.retain(|consumed| has_watched_holder(&consumed.output) || is_visible(&consumed.output.id));
            update.proposals.retain(|proposal| parties.iter().any(|party| proposal.terms.names(party)));
        }
        Some(update)
    }

    /// Returns the events of a batch that concern `parties` and have terms or a reference, or `None` if the batch is
    /// pruned or does not exist yet.
    pub(super) fn batch_events(&self, batch: u64, parties: &[Party], with_unattributed: bool) -> Option<BatchEvents> {
        let BatchChanges { head, events } = self.batch_changes(batch, parties, with_unattributed)?;
        let explicit_events =
            events.into_iter().map(|it| it.event).filter(|it| it.terms.is_some() || !it.references.is_empty());
        Some(BatchEvents { head, events: explicit_events.collect() })
    }

    /// Returns the holders of a controlled asset or a list on a single page, as of `batch` or else of the newest batch.
    pub(super) fn all_holders(&self, asset: &AssetType, batch: Option<u64>) -> Result<HoldersPage, Problem> {
        let newest = self.holders.page(asset, None, usize::MAX, self.head());
        let Some(batch) = batch.filter(|batch| *batch != newest.head.batch) else { return Ok(newest) };
        let unavailable = || Problem::position_unavailable(self.first_retained_batch);
        let head = self.updates_by_batch.get(&batch).ok_or_else(unavailable)?.update.head;
        let mut index = HolderIndex::from_rows(*asset, newest.rows);
        for StoredUpdate { update, .. } in self.updates_by_batch.range(batch..).skip(1).map(|(_, stored)| stored) {
            update.created.iter().for_each(|output| index.apply(&output.contract, false));
            update.consumed.iter().for_each(|consumed| index.apply(&consumed.output.contract, true));
        }
        Ok(index.page(asset, None, usize::MAX, head))
    }

    pub(super) fn batch_changes(&self, batch: u64, parties: &[Party], with_unattributed: bool) -> Option<BatchChanges> {
        let Update { head, records, created, consumed, .. } = &self.updates_by_batch.get(&batch)?.update;
        let explicit_events: Vec<_> = records.iter().flat_map(|record| self.events_of(record)).collect();
        // Look up a refund's terms only while the proposal's batch is retained, as a real node does. The refund itself
        // does not contain the terms.
        let terms_of = |(origin, allocation): &(Origin, Allocation)| {
            let is_retained = self
                .position_and_batch_by_transaction
                .get(&origin.transaction)
                .is_some_and(|(_, at)| *at >= self.first_retained_batch);
            self.proposed_terms.get(&allocation.terms).filter(|_| is_retained)
        };
        let (is_watched, mut events) = (|party: &Party| parties.is_empty() || parties.contains(party), Vec::new());
        for mut it in
            derive_change_events(records, created, consumed.iter().map(|it| (it.output, it.spender)), &explicit_events)
        {
            let refunded_terms: Vec<_> =
                it.event.allocations.iter().filter(|_| it.event.legs.is_empty()).map(terms_of).collect();
            it.add_parties(refunded_terms.iter().flatten().flat_map(|terms| terms.parties()));
            if it.parties.iter().any(is_watched) || (with_unattributed && refunded_terms.contains(&None)) {
                events.push(it.filter_parties(is_watched));
            }
        }
        Some(BatchChanges { head: *head, events })
    }

    pub(super) fn find_log_position(&self, request: wire::FindPositionRequest) -> Result<LogPosition, Problem> {
        let pruned_error = || Problem::position_unavailable(self.first_retained_batch);
        let read = |batch| {
            self.updates_by_batch
                .get(&batch)
                .map(|it| (it.update.head, it.update.records.len()))
                .ok_or_else(pruned_error)
        };
        LogPosition::resolve_request(request, (self.first_retained_batch, self.head()), read, |size| {
            self.root_at(size.get()).ok_or_else(pruned_error)
        })
    }

    fn events_of(&self, record: &OutcomeRecord) -> Vec<SettlementEvent> {
        let decoded_transaction = self
            .encoded_transactions_by_id
            .get(&record.transaction)
            .and_then(|bytes| ReceivedTransaction::decode(bytes).ok());
        decoded_transaction.map(|decoded_transaction| record.events(&decoded_transaction)).unwrap_or_default()
    }

    /// Validates one submission and sequences it as its own batch. Returns one decision per transaction.
    pub(super) fn submit(&mut self, members: &[Bytes], now: LogTime) -> Vec<Answer> {
        let mut decoded_transactions = Vec::new();
        for bytes in members {
            match ReceivedTransaction::decode(bytes) {
                Ok(member) => decoded_transactions.push(member),
                Err(_malformed) => return reject_all(members, |_| Rejection::Malformed {}),
            }
        }
        let verdicts =
            check_submissions(&[&decoded_transactions], &self.identity, &Limits::V1).pop().unwrap_or_default();
        let all_valid = verdicts.iter().all(Result::is_ok);
        if !all_valid {
            let to_rejection = |(member, verdict): (&ReceivedTransaction, &Result<_, Rejection>)| Answer {
                transaction: member.id(),
                decision: Decision::Rejected(verdict.as_ref().err().cloned().unwrap_or(Rejection::GroupIncomplete {})),
            };
            return decoded_transactions.iter().zip(&verdicts).map(to_rejection).collect();
        }
        drop(verdicts);
        let (results, to_rejection) = self.sequence_submission(members, now);
        let is_sole_signer =
            |party| decoded_transactions.iter().all(|member| member.transaction().body.signers == [party]);
        let decide = |(index, (member, result)): (usize, (&ReceivedTransaction, MemberResult))| {
            let decision = match (self.outcome_record(&member.id()), result, to_rejection.get(&index)) {
                (_, MemberResult::ValidityTooLong { latest }, _) => {
                    Decision::Rejected(Rejection::ValidityTooLong { latest })
                }
                (Some((record, batch)), ..) => Decision::Sequenced { record, batch },
                (
                    None,
                    _,
                    Some(&PolicyRefusal::UnauthorisedSigner { party, fault: AuthorizationFault::RetiredKeys }),
                ) if is_sole_signer(party) => Decision::Rejected(Rejection::SignatureInvalid { signer: 0 }),
                (None, _, refusal) => {
                    let refusal = refusal.expect("only a policy leaves a valid transaction without a log position");
                    Decision::Unknown(Problem::new(ProblemKind::Forbidden, refusal.to_string()))
                }
            };
            Answer { transaction: member.id(), decision }
        };
        decoded_transactions.iter().zip(results).enumerate().map(decide).collect()
    }

    /// Applies a submission's transactions, and returns their results. Also returns the reason for each transaction
    /// that failed a signing policy check, keyed by transaction index.
    fn sequence_submission(
        &mut self,
        members: &[Bytes],
        now: LogTime,
    ) -> (Vec<MemberResult>, BTreeMap<usize, PolicyRefusal>) {
        let head = self.head();
        let mut bundle = BundleBuilder::new();
        bundle.push(head.size, members);
        let certified_bundle = self.certify(bundle.finish(), members.len());
        let validators = self.validators();
        let admitted_bundle = AdmittedBundle::admit(&certified_bundle, &validators, &Limits::V1)
            .expect("the bundle was built and certified with the same limits and validators");
        let log_time = now.max(head.log_time);
        let context = BatchContext {
            next: head.size,
            log_time,
            limits: &Limits::V1,
            validity_ms_max: self.validity_ms_max,
            history: &KeptHistory::default(),
            protocol: Protocol::NEWEST,
        };
        let decoded = DecodedBundle::decode(&admitted_bundle, &Serial, context.protocol);
        let (effects, policies) = apply_bundle_with_policies(self, &self.policies, &Serial, &context, &decoded)
            .expect("maps in memory can be read");
        let results = effects.results.clone();
        for (result, bytes) in results.iter().zip(members) {
            if let MemberResult::Sequenced(record) = result {
                self.encoded_transactions_by_id.insert(effects.records[*record].transaction, bytes.clone());
            }
        }
        if !effects.records.is_empty() {
            self.policies.apply_batch(log_time, &policies.records);
            self.policy_records.extend(policies.records);
            self.commit(effects, log_time);
        }
        (results, policies.refusals_by_transaction_index)
    }

    pub(super) fn policy_records(&self, party: Party) -> impl DoubleEndedIterator<Item = &PolicyRecord> {
        self.policy_records.iter().filter(move |record| record.signed_change.change.party == party)
    }

    pub(super) fn policy_statement(&self, party: Party, sequence: Sequence) -> Option<PolicyStatement> {
        let state = &self.policy_records(party).rfind(|record| record.sequence < sequence)?.state;
        let successor = self.policy_records(party).find(|record| record.state.id.version > state.id.version);
        let validity_end = successor.map_or(self.head().size, |record| record.sequence.plus(1));
        Some(PolicyStatement::new(self.identity, party, state, validity_end))
    }

    pub(super) fn asset_status(&self, asset: &AssetType) -> AssetStatus {
        let description = self.asset_descriptions.get(asset).cloned();
        let is_before = |first: &Sequence| description.as_ref().is_none_or(|(log_position, _)| first <= log_position);
        let used_undescribed = self.first_use_by_asset.get(asset).is_some_and(is_before);
        AssetStatus::new(description, Some(used_undescribed))
    }

    fn validators(&self) -> ValidatorSet {
        ValidatorSet { epoch: 0, required: 1, keys: [self.validator_key.party()].into() }
    }

    fn certify(&self, bundle: Vec<u8>, transaction_count: usize) -> CertifiedBundle {
        let verdicts = VerdictBitmap::of(&vec![true; transaction_count]);
        let certificate_content = Attested { bundle: BundleDigest::of(&bundle), verdicts, epoch: 0 };
        CertifiedBundle { bundle, certificates: vec![certificate_content.certify(&self.validator_key)] }
    }

    fn commit(&mut self, effects: BatchEffects, log_time: LogTime) {
        self.merkle_tiles.0.extend(self.commitments.advance(&effects, log_time, 0));
        let head = self.head();
        self.roots_by_log_size.insert(head.size, head.log_root);
        for consumed in &effects.consumed {
            self.unspent_outputs.remove(&consumed.output.id);
            if let Some(spender) = effects.records.iter().find(|record| record.sequence == consumed.spender) {
                self.spenders_by_output.insert(consumed.output.id, spender.transaction);
            }
        }
        self.holders.apply_batch(&effects);
        self.unspent_outputs.extend(effects.created.iter().map(|output| (output.id, *output)));
        for record in &effects.records {
            self.position_and_batch_by_transaction.insert(record.transaction, (record.sequence, head.batch));
            let events = self.events_of(record);
            if !events.is_empty() {
                self.retained_events.insert(record.transaction, BatchEvents { head, events });
            }
        }
        self.outcome_records.extend(effects.records.iter().cloned());
        for (terms, log_position) in &effects.settled {
            let settled_by = usize::try_from(log_position.get())
                .ok()
                .and_then(|log_position| self.outcome_records.get(log_position));
            self.settling_transactions_by_terms.extend(settled_by.map(|record| (*terms, record.transaction)));
        }
        self.refunds_by_terms.extend(effects.refunds.iter().copied());
        for (description, log_position) in &effects.descriptions {
            self.asset_descriptions.entry(description.asset).or_insert_with(|| (*log_position, description.clone()));
        }
        for output in effects.consumed.iter().map(|consumed| &consumed.output).chain(&effects.created) {
            let first_use = self.first_use_by_asset.entry(output.contract.asset()).or_insert(output.place.sequence);
            *first_use = output.place.sequence.min(*first_use);
        }
        let stored_update = self.build_stored_update(head, effects);
        self.updates_by_batch.insert(head.batch, stored_update);
    }

    fn build_stored_update(&mut self, head: Head, effects: BatchEffects) -> StoredUpdate {
        let committed_records = effects.records.iter().filter(|record| record.outcome.is_committed());
        let proposals: Vec<Proposal> = committed_records.flat_map(|record| self.proposals_in(record)).collect();
        self.proposed_terms.extend(proposals.iter().map(|proposal| (proposal.terms.id(), proposal.terms.clone())));
        let parties_of_allocation = |consumed: &ledger::apply::ConsumedOutput| match &consumed.output.contract {
            Contract::Allocation(allocation) => {
                Some((consumed.output.id, self.proposed_terms.get(&allocation.terms)?.parties()))
            }
            Contract::Position(_) | Contract::Grant(_) => None,
        };
        let allocation_parties = effects.consumed.iter().filter_map(parties_of_allocation).collect();
        let consumed =
            |consumed: &ledger::apply::ConsumedOutput| Consumed { output: consumed.output, spender: consumed.spender };
        let update = Update {
            head,
            created: effects.created,
            consumed: effects.consumed.iter().map(consumed).collect(),
            records: effects.records,
            proposals,
        };
        StoredUpdate { update, parties_by_consumed_allocation: allocation_parties }
    }

    fn proposals_in(&self, record: &OutcomeRecord) -> Vec<Proposal> {
        let bytes = self.encoded_transactions_by_id.get(&record.transaction);
        let Some(received) = bytes.and_then(|bytes| ReceivedTransaction::decode(bytes).ok()) else { return Vec::new() };
        let body = &received.transaction().body;
        let Intent::Movements(movements) = &body.intent else { return Vec::new() };
        let proposal_entries = movements.terms.iter().filter(|entry| entry.action == TermsAction::Propose);
        let proposal =
            |terms: &Terms| Proposal { terms: terms.clone(), allocations: allocations_of(&terms.id(), record, body) };
        proposal_entries.map(|entry| proposal(&entry.terms)).collect()
    }
}

fn reject_all(members: &[Bytes], rejection: impl Fn(usize) -> Rejection) -> Vec<Answer> {
    let to_result = |(position, bytes): (usize, &Bytes)| Answer {
        transaction: ReceivedTransaction::decode(bytes)
            .map_or(TransactionId::from_bytes([0; 32]), |member| member.id()),
        decision: Decision::Rejected(rejection(position)),
    };
    members.iter().enumerate().map(to_result).collect()
}

impl LedgerView for LocalLedgerState {
    fn live(&self, id: &OutputId) -> Result<Option<Place>, ViewFault> {
        Ok(self.unspent_outputs.get(id).map(|output| output.place))
    }

    fn spender(&self, id: &OutputId, _origin: &Origin) -> Result<Option<TransactionId>, ViewFault> {
        Ok(self.spenders_by_output.get(id).copied())
    }

    fn outcome(&self, id: &TransactionId) -> Result<Option<(Sequence, RecordedOutcome)>, ViewFault> {
        Ok(self.outcome_record(id).map(|(record, _)| (record.sequence, record.outcome)))
    }

    fn first_settled(&self, terms: &[(TermsId, Sequence)]) -> Result<Option<(TermsId, TransactionId)>, ViewFault> {
        Ok(
            terms
                .iter()
                .filter_map(|(terms, _)| Some((*terms, *self.settling_transactions_by_terms.get(terms)?)))
                .min(),
        )
    }

    fn log_root_at(&self, size: Sequence) -> Result<Option<Hash>, ViewFault> {
        Ok(self.roots_by_log_size.get(&size).copied())
    }

    fn positions(&self, owner: &Party, asset: &AssetType, limit: usize) -> Result<Vec<LiveOutput>, ViewFault> {
        let predicate = |output: &&LiveOutput| match &output.contract {
            Contract::Position(position) => {
                position.owner == *owner && position.asset == *asset && position.quantity.is_positive()
            }
            Contract::Grant(_) | Contract::Allocation(_) => false,
        };
        Ok(self.unspent_outputs.values().filter(predicate).take(limit).copied().collect())
    }

    fn grant_count(&self, flag: &Flag) -> Result<i128, ViewFault> {
        Ok(self.holders.grant_count(flag))
    }
}
