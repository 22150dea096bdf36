//! Exchanges signed heads between nodes, to detect a divergence at the batch where it happens and to collect signatures
//! for receipts.
//!
//! In each exchange (round), a node sends its newest signed head to every peer, and each peer responds with its own
//! signed head for the same batch. Exchanges continue while the ledger is idle.
//!
//! From protocol 6, a peer that does not have that batch responds with its newest head, and both nodes report how many
//! batches their log has produced. From protocol 11, they also compare their signing policies.
//!
//! A node stops if a majority of the voters contradict it. If only a minority do, the node serves clients as long as a
//! majority confirms its head.
//!
//! A head is published as soon as [enough members](collection) have signed it, and later responses are still compared.
//! A receipt request starts a new head exchange without waiting for those in flight.

mod collection;
mod statements;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesOrdered;
use injected_bugs::{InjectedBug, is_injected};
use ledger::description::FirstDescription;
use ledger::head::HeadSignature;
use ledger::identifier::canonical_bytes;
use ledger::policy::PolicyStatement;
use ledger::signature::SigningKey;
use ledger::{Head, Party, Sequence, SignedHead};
use seams::sync::Mutex;
use seams::{Address, CallError};
use sequencer::{AppliedPosition, Sequencer};
use state::{LedgerState, PolicySummaryAtBatch};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};

use self::collection::SignatureCollection;
use self::statements::{CosignableStatement, StatementCaches};
use crate::peers::Peers;
use crate::round_trips::RoundTrips;

/// The interval between exchanges of signed heads while new batches are being committed.
pub const HEAD_EXCHANGE_INTERVAL: Duration = Duration::from_millis(200);
/// The interval between exchanges of signed heads while the ledger is idle.
const IDLE_EXCHANGE_INTERVAL: Duration = Duration::from_secs(3);
/// The minimum time between the starts of two overlapping head exchanges, which limits how many run concurrently.
const EXCHANGE_SPACING_MIN: Duration = Duration::from_millis(10);
/// How long a lagging peer may take to reach the requested batch.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(500);
/// The maximum number of signed heads that are retained for receipts.
const SIGNED_HEADS_MAX: usize = 64;

/// A node's signed head for one batch.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
struct NodeSignedHead {
    node: u64,
    head: Head,
    signature: HeadSignature,
}

/// A divergence between this replica and other replicas.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HeadDivergence {
    /// A description of the divergence and the remedy.
    pub message: String,
    /// Whether a voter contradicts this replica and no majority confirms it. If so, the replica serves no clients.
    pub is_local_head_disputed: bool,
}

/// A replica's progress: the index of its last applied log entry, and its last batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
struct ReplicaProgress {
    applied_index: u64,
    last_batch_number: u64,
    /// The checkpoint of the signing policies, from protocol 11. Encoded only if present, because older binaries refuse
    /// trailing bytes.
    #[borsh(skip)]
    policy_summary: Option<PolicySummaryAtBatch>,
}

/// The result of comparing this node's head with its peers' heads.
struct HeadComparison {
    voters: BTreeMap<u64, Address>,
    /// The nodes whose responses agreed with this replica.
    agreeing_nodes: Vec<u64>,
    divergences_by_node: BTreeMap<u64, String>,
}

impl NodeSignedHead {
    /// Encodes the signed head, followed by the replica's progress if given. The progress is optional because binaries
    /// older than protocol 6 refuse trailing bytes.
    fn encode(&self, progress: Option<ReplicaProgress>) -> Bytes {
        let policies = progress.and_then(|it| it.policy_summary).as_ref().map(canonical_bytes).unwrap_or_default();
        [canonical_bytes(self), progress.as_ref().map(canonical_bytes).unwrap_or_default(), policies].concat().into()
    }

    fn decode(mut bytes: &[u8]) -> Option<(Self, Option<ReplicaProgress>)> {
        let statement = Self::deserialize(&mut bytes).ok()?;
        let progress = (!bytes.is_empty()).then(|| ReplicaProgress::deserialize(&mut bytes)).transpose().ok()?;
        let policies = (!bytes.is_empty()).then(|| PolicySummaryAtBatch::try_from_slice(bytes)).transpose().ok()?;
        Some((statement, progress.map(|progress| ReplicaProgress { policy_summary: policies, ..progress })))
    }
}

impl ReplicaProgress {
    /// Detects a divergence that heads do not reveal: a replica that has skipped batches and will never catch up, or
    /// that has different policies.
    fn describe_divergence(self, other: Self) -> Option<String> {
        if let Some(difference) =
            self.policy_summary.zip(other.policy_summary).and_then(|(local, other)| local.describe_divergence(&other))
        {
            return Some(difference);
        }
        let is_missing_batches = |one: Self, other: Self| {
            one.applied_index >= other.applied_index && one.last_batch_number < other.last_batch_number
        };
        (is_missing_batches(self, other) || is_missing_batches(other, self)).then(|| {
            format!(
                "this replica is at batch {} after log entry {}, and the other at batch {} after entry {}",
                self.last_batch_number, self.applied_index, other.last_batch_number, other.applied_index
            )
        })
    }
}

/// Exchanges heads with the other nodes, and retains the co-signed heads for receipts.
#[derive(Debug)]
pub struct HeadExchange {
    signing_key: SigningKey,
    sequencer: Sequencer,
    state: Arc<LedgerState>,
    peers: Peers,
    newest_head: watch::Receiver<Head>,
    signed_heads: Mutex<VecDeque<SignedHead>>,
    statement_caches: StatementCaches,
    round_trips: RoundTrips,
    /// The members that responded late to a recent signature request, and are therefore not waited for.
    slow_member_ids: Mutex<BTreeSet<u64>>,
    /// Notified whenever a signed head is stored.
    head_stored_signal: watch::Sender<()>,
    /// The largest log size that a receipt request has needed a signed head to cover. Raising it triggers a head
    /// exchange.
    requested_log_size: watch::Sender<Sequence>,
    last_divergence: Mutex<Option<HeadDivergence>>,
    divergence_stop_reason: watch::Sender<Option<String>>,
}

impl HeadExchange {
    /// Starts the task that periodically exchanges heads, in the caller's task group.
    #[must_use]
    pub fn start(
        key: SigningKey,
        sequencer: Sequencer,
        state: Arc<LedgerState>,
        peers: Peers,
        round_trips: RoundTrips,
        newest: watch::Receiver<Head>,
    ) -> Arc<Self> {
        let heads = Arc::new(Self {
            signing_key: key,
            sequencer,
            state,
            peers,
            newest_head: newest,
            signed_heads: Mutex::default(),
            statement_caches: StatementCaches::default(),
            round_trips,
            slow_member_ids: Mutex::default(),
            head_stored_signal: watch::Sender::new(()),
            requested_log_size: watch::Sender::default(),
            last_divergence: Mutex::default(),
            divergence_stop_reason: watch::Sender::new(None),
        });
        drop(seams::tasks::spawn(Arc::clone(&heads).run()));
        heads
    }

    /// Returns a watch that holds the reason once this replica finds that its own state has diverged.
    pub fn watch_divergence_stop_reason(&self) -> watch::Receiver<Option<String>> {
        self.divergence_stop_reason.subscribe()
    }

    /// Returns any divergence from other replicas that the latest head exchange found.
    #[must_use]
    pub(crate) fn last_divergence(&self) -> Option<HeadDivergence> {
        self.last_divergence.lock().clone()
    }

    /// Returns the newest head that has been exchanged with peers. Before the first exchange, returns the current head
    /// with only this node's signature.
    pub fn last_exchanged_head(&self) -> SignedHead {
        let stored_head = self.signed_heads.lock().back().cloned();
        stored_head.unwrap_or_else(|| self.sign_locally(*self.newest_head.borrow()))
    }

    /// Returns the current head with the signatures collected for it. If it has not been exchanged with peers yet, only
    /// this node has signed it.
    pub fn current_signed_head(&self) -> SignedHead {
        let head = *self.newest_head.borrow();
        let stored_head = self.signed_heads.lock().iter().find(|signed| signed.head == head).cloned();
        stored_head.unwrap_or_else(|| self.sign_locally(head))
    }

    /// Returns a signed head that covers the first `size` transactions. If none is stored, triggers a head exchange
    /// with the peers and waits up to `time_limit`.
    pub async fn await_head_covering(&self, size: Sequence, time_limit: Duration) -> Option<SignedHead> {
        let mut head_stored_signal = self.head_stored_signal.subscribe();
        let wait = async {
            loop {
                let stored_head = self.stored_head_covering(size);
                if stored_head.is_some() {
                    return stored_head;
                }
                self.requested_log_size.send_modify(|requested_size| *requested_size = size.max(*requested_size));
                if head_stored_signal.changed().await.is_err() {
                    return None;
                }
            }
        };
        timeout(time_limit, wait).await.ok().flatten()
    }

    /// Returns the stored head that covers `size` and has the most signatures. The oldest head wins a tie.
    fn stored_head_covering(&self, size: Sequence) -> Option<SignedHead> {
        let signed = self.signed_heads.lock();
        let covering_heads = signed.iter().filter(|signed| signed.head.size >= size);
        covering_heads.max_by_key(|signed| (signed.signatures.len(), std::cmp::Reverse(signed.head.batch))).cloned()
    }

    fn sign_locally(&self, head: Head) -> SignedHead {
        SignedHead { head, signatures: vec![head.sign(&self.signing_key)] }
    }

    async fn run(self: Arc<Self>) {
        let (mut rounds, mut requested_size) = (FuturesOrdered::new(), self.requested_log_size.subscribe());
        let (mut last, mut covered) = (None, Sequence::default());
        let (mut began, mut due) = (Instant::now(), Instant::now());
        loop {
            let is_running = !rounds.is_empty();
            let receipt_request = async {
                if is_running {
                    sleep_until(began + EXCHANGE_SPACING_MIN).await;
                }
                requested_size.wait_for(|size| *size > covered).await.map(|size| *size)
            };
            // Every branch is cancellation safe, because unfinished exchanges stay in `rounds` and the other branches
            // only wait.
            tokio::select! {
                biased;
                Some(comparison) = rounds.next() => {
                    self.record_divergences(&comparison);
                    due = Instant::now() + HEAD_EXCHANGE_INTERVAL;
                    continue;
                }
                Ok(size) = receipt_request => covered = size,
                () = sleep_until(due), if !is_running => {
                    due = Instant::now() + HEAD_EXCHANGE_INTERVAL;
                    if !self.needs_exchange(last, began) {
                        continue;
                    }
                }
            }
            let (head, progress) = self.local_progress();
            (last, covered, began) = (Some(head.batch), covered.max(head.size), Instant::now());
            rounds.push_back(self.exchange_head(head, progress));
        }
    }

    /// Whether a periodic head exchange should start, given the batch number and start time of the previous exchange.
    fn needs_exchange(&self, last_batch: Option<u64>, last_started_at: Instant) -> bool {
        let head = *self.newest_head.borrow();
        let is_due = last_started_at.elapsed() >= IDLE_EXCHANGE_INTERVAL
            && !is_injected(InjectedBug::HeadsComparedOnlyAtSameBatch);
        head.batch > 0
            && (last_batch != Some(head.batch)
                || self.is_missing_signatures(&head)
                || is_due
                || self.last_divergence().is_some())
    }

    /// Whether the head is still missing some voters' signatures.
    fn is_missing_signatures(&self, head: &Head) -> bool {
        let voters = self.sequencer.status().members.voters.len();
        let signed = self.signed_heads.lock();
        !signed.iter().any(|signed| signed.head == *head && signed.signatures.len() >= voters)
    }

    /// Returns this replica's newest head, with the applied log index and batch number at that head.
    fn local_progress(&self) -> (Head, ReplicaProgress) {
        let (position, head) = self.state.raft_position_and_head();
        let index = position
            .and_then(|position| AppliedPosition::decode(&position))
            .map_or(0, |applied| applied.last_entry.index);
        (
            head,
            ReplicaProgress {
                applied_index: index,
                last_batch_number: head.batch,
                policy_summary: self.state.policy_summary_at_last_batch(),
            },
        )
    }

    async fn exchange_head(&self, head: Head, progress: ReplicaProgress) -> HeadComparison {
        let status = self.sequencer.status();
        let local = NodeSignedHead { node: status.id, head, signature: head.sign(&self.signing_key) };
        let request = local.encode(self.peers.incarnation().map(|_| progress));
        let mut collection = SignatureCollection::begin(self, &status.members, &request);
        let (mut agreeing, mut differences) = (Vec::new(), BTreeMap::new());
        let mut compare = |node: u64, response: Option<Bytes>| {
            let (statement, peer_progress) =
                NodeSignedHead::decode(&response?).filter(|(it, _)| self.is_authentic(node, it))?;
            match self
                .describe_head_mismatch(&head, &statement.head)
                .or_else(|| progress.describe_divergence(peer_progress?))
            {
                Some(difference) => drop(differences.insert(node, difference)),
                None => agreeing.push(node),
            }
            (statement.head == head).then_some(statement.signature)
        };
        let mut signed = SignedHead { head, signatures: vec![local.signature] };
        while let Some((node, response)) = collection.next_within_grace_period().await {
            signed.signatures.extend(compare(node, response).inspect(|_| collection.record_signer(node)));
        }
        if self.is_missing_signatures(&head) {
            self.store_signed_head(signed.clone());
        }
        while let Some((node, response)) = collection.next().await {
            signed.signatures.extend(compare(node, response));
        }
        self.store_signed_head(signed);
        HeadComparison {
            voters: status.members.voters.clone(),
            agreeing_nodes: agreeing,
            divergences_by_node: differences,
        }
    }

    /// Whether a peer's head is signed with the key that is registered for `node`.
    fn is_authentic(&self, node: u64, statement: &NodeSignedHead) -> bool {
        let registered_key: Option<Party> = self.state.configuration().nodes.get(&node).copied();
        let signed = SignedHead { head: statement.head, signatures: vec![statement.signature] };
        statement.node == node && registered_key.is_some_and(|key| signed.signers_among(&[key]) == 1)
    }

    /// Describes how another node's head differs from this replica's head for the same batch. Returns `None` if they
    /// agree or this replica does not have the batch.
    fn describe_head_mismatch(&self, newest: &Head, other: &Head) -> Option<String> {
        let local = if other.batch == newest.batch { *newest } else { self.state.batch(other.batch).ok()??.head };
        (local != *other).then(|| {
            format!(
                "at batch {} this replica's head is {} and the other's is {}",
                local.batch,
                local.hash(),
                other.hash()
            )
        })
    }

    fn record_divergences(
        &self,
        HeadComparison { voters, agreeing_nodes: agreeing, divergences_by_node: differences }: &HeadComparison,
    ) {
        let local_id = self.sequencer.id();
        let nodes: Vec<u64> = differences.keys().copied().collect();
        let are_majority =
            |nodes: &[u64]| nodes.iter().filter(|node| voters.contains_key(node)).count() > voters.len() / 2;
        let difference = differences.values().next().map(|first| HeadDivergence {
            message: format!(
                "the ledger of node {local_id} differs from that of nodes {nodes:?}: {first}. Keep every node's data \
                 directory, because after a disk rollback only one node may still hold the acknowledged transactions"
            ),
            is_local_head_disputed: nodes.iter().any(|node| voters.contains_key(node))
                && !are_majority(&[agreeing.as_slice(), &[local_id]].concat()),
        });
        let before = std::mem::replace(&mut *self.last_divergence.lock(), difference.clone());
        let Some(HeadDivergence { message, .. }) = difference else { return };
        if before.is_none() {
            tracing::error!("{message}");
        }
        if are_majority(&nodes) {
            self.divergence_stop_reason.send_replace(Some(format!(
                "{message}. The majority prevails, and this node stops. Compare the ledgers with clients' receipts. \
                 Then add this node again as a new node, or restore a backup of the correct ledger"
            )));
        }
    }

    fn store_signed_head(&self, head: SignedHead) {
        let mut signed = self.signed_heads.lock();
        signed.retain(|stored| stored.head.batch != head.head.batch);
        let position = signed.partition_point(|stored| stored.head.batch < head.head.batch);
        signed.insert(position, head);
        self.head_stored_signal.send_replace(());
        if signed.len() > SIGNED_HEADS_MAX {
            signed.pop_front();
        }
    }

    /// Responds to a peer's signed head with this node's signed head for the same batch, after waiting for that batch
    /// to be applied. Also serves requests to co-sign asset descriptions and policy statements.
    pub(crate) async fn serve_signature_request(&self, body: &[u8]) -> Result<Bytes, CallError> {
        if let Some(description) = body.strip_prefix(FirstDescription::TAG) {
            return self.serve_co_sign_request::<FirstDescription>(description).await;
        }
        if let Some(policy) = body.strip_prefix(PolicyStatement::TAG) {
            return self.serve_co_sign_request::<PolicyStatement>(policy).await;
        }
        let refusal_error =
            |message: &str| CallError::Refused { code: 409, message: message.to_owned(), retry_after: None };
        let (request, peer_progress) =
            NodeSignedHead::decode(body).ok_or_else(|| refusal_error("not a head statement"))?;
        let batch = request.head.batch;
        let mut newest = self.newest_head.clone();
        // A replica that does not reach the batch in time responds with its newest head.
        drop(timeout(CATCH_UP_TIMEOUT, newest.wait_for(|head| head.batch >= batch)).await);
        let (newest, progress) = self.local_progress();
        let progress =
            peer_progress.map(|_| progress).filter(|_| !is_injected(InjectedBug::HeadsComparedOnlyAtSameBatch));
        let same_batch = self.state.batch(batch).ok().flatten().map(|record| record.head);
        let head = same_batch
            .or(progress.map(|_| newest))
            .ok_or_else(|| refusal_error("this node does not have that batch"))?;
        Ok(
            NodeSignedHead { node: self.sequencer.id(), head, signature: head.sign(&self.signing_key) }
                .encode(progress),
        )
    }
}
