//! A mock ledger that consists only of heads and signed changes. Each clone acts as a node, and an altered clone acts
//! as a Byzantine node.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use client::{BatchStream, Client, LedgerApi, UpdateStream};
use futures::FutureExt;
use futures::future::{BoxFuture, ready};
use ledger::digest::UnspentDigest;
use ledger::entry::Configuration;
use ledger::governance::{GovernanceStatus, GovernedChange, GovernedSettings, Quorum, RestorePoint, SignedChange};
use ledger::identifier::canonical_bytes;
use ledger::merkle::{empty_root, leaf_hash, node_hash};
use ledger::protocol::Protocol;
use ledger::signature::SigningKey;
use ledger::{ClusterId, Hash, Head, LogTime, Party, Sequence, SignedHead};
use proto::{Problem, ProblemKind, convert, wire};

pub(super) const LEDGER_NAME: &str = "venue";

#[derive(Debug, Clone)]
pub(super) struct ScriptedLedger {
    pub(super) name: &'static str,
    pub(super) settings: GovernedSettings,
    pub(super) changes: Vec<SignedChange>,
    /// The head of every batch, signed by the nodes that were running at the time.
    pub(super) heads: Vec<SignedHead>,
    pub(super) leaves: Vec<Hash>,
    /// The smallest log size from which a consistency proof is available. Requests for smaller sizes are refused as
    /// pruned.
    pub(super) pruned_before_size: u64,
    /// The keys of the voters that are running and sign new heads.
    pub(super) running_nodes: Vec<Party>,
    /// The seed of every key that has been generated, by public key.
    key_seeds: BTreeMap<Party, u64>,
    /// The current time in seconds. It also serves as the seed of new keys, leaves and incarnations.
    pub(super) clock: u64,
}

fn key(seed: u64) -> SigningKey {
    SigningKey::from_seed(*leaf_hash(&seed.to_le_bytes()).as_bytes())
}

impl ScriptedLedger {
    /// Creates a ledger with three nodes, a prover and no governors. Ledgers with the same `clock` have the same keys.
    pub(super) fn new(name: &'static str, clock: u64) -> Self {
        let configuration = Configuration { protocol: Protocol::GOVERNORS, ..Configuration::genesis() };
        let settings = GovernedSettings::ungoverned(&configuration, [1; 16], [], None);
        let (changes, heads, leaves, running_nodes) = Default::default();
        let mut ledger = Self {
            name,
            settings,
            changes,
            heads,
            leaves,
            pruned_before_size: 0,
            running_nodes,
            key_seeds: BTreeMap::new(),
            clock,
        };
        ledger.settings.voters = (0..3).map(|_| ledger.new_node()).collect();
        ledger.settings.validators = Quorum::new(1, [ledger.new_key()]);
        ledger.settings.provers = Quorum::new(1, [ledger.new_key()]);
        ledger.running_nodes = ledger.settings.voters.values().copied().collect();
        ledger.add_batch(1);
        ledger.add_transactions(3);
        ledger
    }

    /// Creates a ledger whose changes need the signatures of two of three governors.
    pub(super) fn governed() -> Self {
        let mut ledger = Self::new(LEDGER_NAME, 0);
        ledger.replace_governors();
        ledger
    }

    fn tick(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }

    pub(super) fn new_key(&mut self) -> Party {
        let seed = self.tick();
        self.key_seeds.insert(key(seed).party(), seed);
        key(seed).party()
    }

    pub(super) fn new_node(&mut self) -> (u64, Party) {
        (self.clock, self.new_key())
    }

    pub(super) fn head(&self) -> &SignedHead {
        self.heads.last().unwrap()
    }

    pub(super) fn sign_head<'a>(&self, head: Head, nodes: impl IntoIterator<Item = &'a Party>) -> SignedHead {
        SignedHead { head, signatures: nodes.into_iter().map(|node| head.sign(&key(self.key_seeds[node]))).collect() }
    }

    /// Appends a batch and signs its head. `epoch_increment` is 1 for a configuration change and 0 otherwise.
    pub(super) fn add_batch(&mut self, epoch_increment: u64) {
        let (batch, epoch) = self.heads.last().map_or((0, 0), |last| (last.head.batch, last.head.epoch));
        let head = Head {
            cluster: ClusterId::of_name(self.name),
            group: 0,
            batch: batch + 1,
            size: Sequence::new(self.leaves.len().try_into().unwrap()),
            log_root: merkle_root(&self.leaves),
            unspent: UnspentDigest::default(),
            log_time: LogTime::from_unix_millis(1_000 * self.tick()),
            epoch: epoch + epoch_increment,
        };
        self.heads.push(self.sign_head(head, &self.running_nodes));
    }

    pub(super) fn add_transactions(&mut self, count: usize) {
        for _ in 0..count {
            let leaf = leaf_hash(&self.tick().to_le_bytes());
            self.leaves.push(leaf);
        }
        self.add_batch(0);
    }

    fn status(&self) -> GovernanceStatus {
        let count = self.changes.len().try_into().unwrap();
        GovernanceStatus::new(self.head().head, self.settings.clone(), self.settings.incarnation, count)
    }

    /// Prepares a change and signs it with both the old and the new governors.
    pub(super) fn prepare_change(&mut self, edit: impl FnOnce(&mut Self, &mut GovernedChange)) -> SignedChange {
        let mut change = GovernedChange::prepare(&self.status(), LogTime::from_unix_millis(1_000 * self.tick()));
        edit(self, &mut change);
        let signers = [change.before.governors.clone(), change.after.governors.clone()];
        let mut signed = change.unsigned();
        signers.iter().for_each(|governors| self.sign(&mut signed, governors));
        signed
    }

    pub(super) fn sign(&self, signed: &mut SignedChange, governors: &Quorum) {
        governors.keys.iter().take(governors.required.into()).for_each(|it| signed.sign(&key(self.key_seeds[it])));
    }

    /// Applies a signed governance change. The nodes that the change adds are started separately.
    pub(super) fn submit_change(&mut self, signed: SignedChange) {
        self.settings = signed.change.after.clone();
        self.changes.push(signed);
        self.running_nodes.retain(|node| self.settings.voters.values().any(|voter| voter == node));
        if self.running_nodes.is_empty() {
            self.running_nodes = self.settings.voters.values().copied().collect();
        }
        self.add_batch(1);
    }

    pub(super) fn start_added_nodes(&mut self) {
        let last = self.changes.last().unwrap().change.clone();
        for (_, node) in last.after.voters.iter().filter(|(node, _)| !last.before.voters.contains_key(node)) {
            self.running_nodes.push(*node);
            self.add_batch(1);
        }
    }

    pub(super) fn apply_change(&mut self, edit: impl FnOnce(&mut Self, &mut GovernedChange)) {
        let signed = self.prepare_change(edit);
        self.submit_change(signed);
        self.start_added_nodes();
    }

    pub(super) fn replace_governors(&mut self) {
        self.apply_change(|it, change| {
            change.after.governors = Quorum::new(2, [it.new_key(), it.new_key(), it.new_key()])
        });
    }

    pub(super) fn replace_node(&mut self) {
        self.apply_change(|it, change| {
            change.after.voters.pop_first();
            change.after.voters.extend([it.new_node()]);
        });
    }

    pub(super) fn replace_prover(&mut self) {
        self.apply_change(|it, change| change.after.provers = Quorum::new(1, [it.new_key()]));
    }

    /// Restores `backup` with new nodes. The backup's governors sign the restore, as do `extra_signers`.
    pub(super) fn restore(&mut self, backup: &Self, extra_signers: Option<&Quorum>) {
        *self = Self { clock: self.clock, key_seeds: std::mem::take(&mut self.key_seeds), ..backup.clone() };
        let mut signed = self.prepare_change(|it, change| {
            change.after.incarnation = u128::from(it.tick()).to_le_bytes();
            change.after.voters = (0..3).map(|_| it.new_node()).collect();
            change.restored = Some(RestorePoint::new(it.head().head, empty_root()));
        });
        extra_signers.into_iter().for_each(|governors| self.sign(&mut signed, governors));
        self.submit_change(signed);
        self.start_added_nodes();
    }

    /// Returns a clone whose future transactions differ from this ledger's.
    pub(super) fn forked(&self) -> Self {
        Self { clock: self.clock + 1_000, ..self.clone() }
    }

    pub(super) fn client(&self) -> Client {
        connect_to_nodes(&[self])
    }
}

pub(super) fn connect_to_nodes(nodes: &[&ScriptedLedger]) -> Client {
    nodes.iter().fold(Client::builder(), |builder, node| builder.node(Arc::new((*node).clone()))).connect().unwrap()
}

/// Computes the Merkle tree hash of RFC 6962, section 2.1.
fn merkle_root(leaves: &[Hash]) -> Hash {
    match leaves {
        [] => empty_root(),
        [leaf] => *leaf,
        _ => {
            let (left, right) = leaves.split_at(leaves.len().next_power_of_two() / 2);
            node_hash(&merkle_root(left), &merkle_root(right))
        }
    }
}

/// Computes the `SUBPROOF` function of a consistency proof (RFC 6962, section 2.1.2).
fn subproof(old: usize, leaves: &[Hash], is_known: bool) -> Vec<Hash> {
    if old == leaves.len() {
        return if is_known { Vec::new() } else { vec![merkle_root(leaves)] };
    }
    let (left, right) = leaves.split_at(leaves.len().next_power_of_two() / 2);
    match old <= left.len() {
        true => [subproof(old, left, is_known), vec![merkle_root(right)]].concat(),
        false => [subproof(old - left.len(), right, false), vec![merkle_root(left)]].concat(),
    }
}

type ResponseFuture<T> = BoxFuture<'static, Result<T, Problem>>;

fn error_response<T: Send + 'static>(kind: ProblemKind) -> ResponseFuture<T> {
    ready(Err(Problem::new(kind, "not here"))).boxed()
}

fn hash_to_bytes(hash: &Hash) -> Bytes {
    Bytes::copy_from_slice(hash.as_bytes())
}

impl LedgerApi for ScriptedLedger {
    fn get_cluster(&self, _request: wire::GetClusterRequest) -> ResponseFuture<wire::ClusterInfo> {
        let info = wire::ClusterInfo {
            cluster: Bytes::copy_from_slice(ClusterId::of_name(self.name).as_bytes()),
            cluster_name: self.name.to_owned(),
            limits: Some(convert::limits_to_wire(&ledger::Limits::V1)),
            ..wire::ClusterInfo::default()
        };
        ready(Ok(info)).boxed()
    }

    fn get_head(&self, _request: wire::GetHeadRequest) -> ResponseFuture<wire::GetHeadResponse> {
        ready(Ok(wire::GetHeadResponse { signed_head: canonical_bytes(self.head()).into() })).boxed()
    }

    fn get_governance(&self, request: wire::GetGovernanceRequest) -> ResponseFuture<wire::GetGovernanceResponse> {
        let skipped = request.first_change.map_or(usize::MAX, |first| usize::try_from(first - 1).unwrap());
        let changes = self.changes.iter().skip(skipped).take(4).map(|change| canonical_bytes(change).into()).collect();
        ready(Ok(wire::GetGovernanceResponse { status: canonical_bytes(&self.status()).into(), changes })).boxed()
    }

    fn get_consistency(&self, request: wire::GetConsistencyRequest) -> ResponseFuture<wire::GetConsistencyResponse> {
        let [old, new] = [request.old_size, request.new_size].map(|size| usize::try_from(size).unwrap());
        let Some(leaves) = self.leaves.get(..new) else { return error_response(ProblemKind::NotFound) };
        if request.old_size < self.pruned_before_size {
            return error_response(ProblemKind::PositionUnavailable);
        }
        let proof = subproof(old, leaves, true).iter().map(hash_to_bytes).collect();
        let (old_root, new_root) = (hash_to_bytes(&merkle_root(&leaves[..old])), hash_to_bytes(&merkle_root(leaves)));
        ready(Ok(wire::GetConsistencyResponse { proof, old_root, new_root })).boxed()
    }

    fn submit(&self, _request: wire::SubmitRequest) -> ResponseFuture<wire::SubmitResponse> {
        error_response(ProblemKind::Unsupported)
    }

    fn submit_batches(&self) -> ResponseFuture<BatchStream> {
        error_response(ProblemKind::Unsupported)
    }

    fn get_transaction(&self, _request: wire::GetTransactionRequest) -> ResponseFuture<wire::TransactionStatus> {
        error_response(ProblemKind::Unsupported)
    }

    fn get_receipt(&self, _request: wire::GetReceiptRequest) -> ResponseFuture<wire::GetReceiptResponse> {
        error_response(ProblemKind::Unsupported)
    }

    fn list_holdings(&self, _request: wire::ListHoldingsRequest) -> ResponseFuture<wire::ListHoldingsResponse> {
        error_response(ProblemKind::Unsupported)
    }

    fn watch_updates(&self, _request: wire::WatchUpdatesRequest) -> ResponseFuture<UpdateStream> {
        error_response(ProblemKind::Unsupported)
    }
}
