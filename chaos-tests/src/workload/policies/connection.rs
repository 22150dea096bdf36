//! Sends the workload's requests to random nodes, and records the responses. It bypasses the SDK, which refuses to send
//! most invalid requests.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use borsh::from_slice;
use bytes::Bytes;
use client::settle::{Ledger, LedgerBuilder};
use client::testkit::Interceptor;
use client::{ClientBuilder, Consistency, Context, LedgerApi, Problem, ProblemKind, TransactionBuilder};
use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt};
use ledger::identifier::canonical_bytes;
use ledger::policy::{PolicyRecord, PolicyState, ReadCredential, SignedPolicyChange, SignedPolicyStatement};
use ledger::transaction::ReceivedTransaction;
use ledger::{AssetType, Body, Head, LogTime, Party, Quantity, Sequence, UnsignedPass};
use proto::convert::{Answer, Decision, SubmissionResult};
use proto::wire;
use seams::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::keys::{KeyRing, PartyKeys};
use crate::history::policies::{PolicyHistory, PolicyRead, SentTransaction, SubmissionAttempt};
use crate::recording::{RecordingNode, SubmissionJournal};
use crate::rng::SeededRng;
use crate::workload::decode_transactions;

/// How long the client waits for a response. It slightly exceeds `NODE_TIMEOUT_MS`, the timeout that the client sends
/// to the node.
const CALL_TIMEOUT: Duration = Duration::from_millis(1_500);
const NODE_TIMEOUT_MS: u32 = 1_300;
const SDK_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_millis(150);
const STREAM_DURATION: Duration = Duration::from_secs(8);
/// The validity period of a transaction. It is counted from a past log time, so every ledger accepts it regardless of
/// clock skew.
const TRANSACTION_VALIDITY_MS: u64 = ledger::entry::KEEP_HISTORY_MS_MIN;
const CREDENTIAL_VALIDITY_MS: u64 = 12 * 3_600_000;

/// The settings of the key rotation workload that differ between simulated and real clusters.
pub(crate) struct PolicyEnvironment {
    /// The SDK's settings, without endpoints.
    pub(crate) ledger_builder: LedgerBuilder,
    pub(crate) nodes: Vec<Arc<dyn LedgerApi>>,
    pub(crate) rng: SeededRng,
    /// The instant from which all times in the recorded history are measured.
    pub(crate) started_at: Instant,
    /// Whether to use P-256 keys too. Their signatures are randomised, so simulations cannot use them.
    pub(crate) has_p256: bool,
    /// Whether the ledger is private, or will become private.
    pub(crate) is_private: bool,
}

/// The state that the workload's clients share.
pub(crate) struct PolicyConnection {
    pub(super) ledger: Ledger,
    pub(super) rng: SeededRng,
    pub(super) key_ring: KeyRing,
    /// A party that never sets a policy.
    pub(super) counterparty: PartyKeys,
    /// The keys that the owners have been able to spend with so far: each founding key, and one spend quorum of each
    /// committed policy.
    pub(super) used_keys: Mutex<Vec<PartyKeys>>,
    pub(super) journal: Arc<PolicyJournal>,
    pub(super) is_stopping: AtomicBool,
    pub(crate) tallies: Mutex<BTreeMap<&'static str, u64>>,
    pub(super) context: Context,
    nodes: Vec<Arc<dyn LedgerApi>>,
    /// The cluster's incarnation id, which read credentials must include. `None` if the ledger stays public.
    incarnation: Option<[u8; 16]>,
    /// The highest batch number, log size and log time observed in any response.
    newest_position: Mutex<(u64, Sequence, LogTime)>,
    /// The time of the latest retry, keyed by a description of the request.
    last_retry_by_request: Mutex<BTreeMap<String, Instant>>,
}

#[derive(Debug)]
pub(super) struct PolicyJournal {
    started_at: Instant,
    pub(super) history: Mutex<PolicyHistory>,
    ignores_responses: AtomicBool,
}

impl SubmissionJournal for PolicyJournal {
    fn record_sent(&self, members: &[Bytes]) {
        for member in decode_transactions(members) {
            let first = || SentTransaction { first_sent_at: self.started_at.elapsed(), ..SentTransaction::default() };
            self.history
                .lock()
                .transactions
                .entry(member.id())
                .or_insert_with(first)
                .signed_variants
                .insert(member.bytes().clone());
        }
    }

    fn record_response(&self, responses: &[Answer]) {
        if self.ignores_responses.load(Ordering::SeqCst) {
            return;
        }
        for response in responses {
            if let Decision::Sequenced { record, .. } = &response.decision
                && let Some(sent) = self.history.lock().transactions.get_mut(&response.transaction)
                && sent.outcomes.iter().all(|(_, known)| known != record)
            {
                sent.outcomes.push((self.started_at.elapsed(), record.clone()));
            }
        }
    }
}

impl PolicyJournal {
    /// Records only submissions from now on. The SDK may still submit in the background, and an outcome that is decided
    /// after the final read of the log would look like a lost transaction.
    pub(super) fn ignore_responses(&self) {
        self.ignores_responses.store(true, Ordering::SeqCst);
    }

    fn record_read(&self, read: PolicyRead) {
        self.history.lock().reads.push(read);
    }
}

impl PolicyConnection {
    pub(crate) async fn open(environment: PolicyEnvironment) -> anyhow::Result<Arc<Self>> {
        let PolicyEnvironment { ledger_builder: ledger, nodes, rng, started_at, has_p256, is_private } = environment;
        let journal =
            Arc::new(PolicyJournal { started_at, history: Mutex::default(), ignores_responses: false.into() });
        let recorded = |node| -> Arc<dyn LedgerApi> { RecordingNode { node, journal: journal.clone() }.into_node() };
        let nodes: Vec<_> = nodes.into_iter().map(recorded).collect();
        let ledger = ledger.client(|client| nodes.iter().cloned().fold(client, ClientBuilder::node));
        let ledger = ledger.timeout(SDK_TIMEOUT).connect().await?;
        let key_ring = KeyRing::new(rng.fork(), has_p256);
        // Pick a counterparty with a low party id, because `Owner::new` generates keys until its own id sorts after
        // this id.
        let counterparty = (0..8).map(|_| key_ring.new_party()).fold(key_ring.new_party(), Ord::min);
        let head = ledger.client().position(Consistency::Linearizable).await?;
        let incarnation = match is_private {
            true => Some(ledger.client().prepare_pass(counterparty, STREAM_DURATION).await?.incarnation),
            false => None,
        };
        let context = ledger.client().context().await?;
        Ok(Arc::new(Self {
            ledger,
            rng,
            key_ring,
            counterparty: PartyKeys::with_founding_key(counterparty),
            used_keys: Mutex::default(),
            journal,
            is_stopping: AtomicBool::new(false),
            tallies: Mutex::default(),
            context,
            nodes,
            incarnation,
            newest_position: Mutex::new((head.batch, head.size, head.log_time)),
            last_retry_by_request: Mutex::default(),
        }))
    }

    pub(crate) fn take_history(&self) -> PolicyHistory {
        std::mem::take(&mut self.journal.history.lock())
    }

    /// Lists up to five recently retried requests, for a failure message.
    pub(crate) fn describe_retries(&self) -> String {
        let retries = self.last_retry_by_request.lock();
        let recent = retries.iter().filter(|(_, at)| at.elapsed() < SDK_TIMEOUT * 3);
        recent.map(|(request, _)| request.as_str()).take(5).collect::<Vec<_>>().join("; ")
    }

    pub(super) fn is_running(&self) -> bool {
        !self.is_stopping.load(Ordering::Relaxed)
    }

    pub(super) fn increment_tally(&self, label: &'static str) {
        *self.tallies.lock().entry(label).or_default() += 1;
    }

    /// Waits before a request is repeated.
    pub(super) async fn back_off(&self, request: &str) {
        self.last_retry_by_request.lock().insert(request.to_owned(), Instant::now());
        sleep(RETRY_PAUSE).await;
    }

    /// Commits a transaction, so that log time is current even on an idle ledger.
    pub(crate) async fn advance_log_time(&self) {
        self.commit_issuance(&self.counterparty).await;
    }

    pub(super) fn builder(&self) -> TransactionBuilder {
        TransactionBuilder::new(Context { valid_until: self.valid_until(), nonce: self.rng.next_u64(), ..self.context })
    }

    /// Builds a transaction body in which each of `signers` issues an asset. It has no inputs, so it cannot conflict
    /// with other transactions.
    pub(super) fn issuance_body(&self, signers: &[Party]) -> Body {
        let mut builder = self.builder();
        for issuer in signers {
            builder.issue(asset(*issuer, "NOTE"), self.counterparty.party, Quantity::new(1));
        }
        builder.prepare().expect("an issuance is valid").body().clone()
    }

    pub(super) fn issuance(&self, signer: &PartyKeys) -> ReceivedTransaction {
        self.key_ring.sign_transaction(&self.issuance_body(&[signer.party]), &[signer])
    }

    pub(super) fn policy_change_transaction(&self, signed: &SignedPolicyChange) -> ReceivedTransaction {
        let group = self.context.identity.group;
        ReceivedTransaction::encode_policy_change(signed.clone(), group, self.valid_until(), self.rng.next_u64()).0
    }

    /// Submits new issuances signed by `signer` until one commits, and returns that transaction.
    pub(super) async fn commit_issuance(&self, signer: &PartyKeys) -> ReceivedTransaction {
        loop {
            let transaction = self.issuance(signer);
            if self.send(vec![transaction.clone()]).await[0].is_some() {
                return transaction;
            }
            // Read the policy to learn the current log time. The submission may not have reported it, because a
            // transaction that expired before the retained history gets no outcome.
            self.read_policy(signer.party, Consistency::Local).await;
            self.back_off("an issuance").await;
        }
    }

    /// Attempts reads and one transaction with `signer`'s keys, which a rotation may have replaced.
    pub(super) async fn try_keys(&self, signer: &PartyKeys) {
        self.read_holdings(signer).await;
        self.read_policy(signer.party, Consistency::Local).await;
        self.send(vec![self.issuance(signer)]).await;
    }

    /// Sends transactions in one request, so that they usually share a bundle. Adjacent members of the same atomic
    /// group form one submission. Returns the batch number of each transaction that is reported as committed.
    pub(super) async fn send(&self, transactions: Vec<ReceivedTransaction>) -> Vec<Option<u64>> {
        let group = |member: &ReceivedTransaction| member.transaction().body.atomic;
        let units: Vec<_> =
            transactions.chunk_by(|left, right| group(left).is_some() && group(left) == group(right)).collect();
        let submissions = (1..)
            .zip(&units)
            .map(|(tag, unit)| wire::Submission { tag, transactions: unit.iter().map(encode).collect() });
        let request = wire::SubmitRequest { submissions: submissions.collect(), timeout_ms: NODE_TIMEOUT_MS };
        let known_size = self.newest_position.lock().1;
        let response = self.call(|node| node.submit(request.clone())).await.unwrap_or_default();
        let mut batches = Vec::new();
        for (index, unit) in units.into_iter().enumerate() {
            let responses =
                response.results.get(index).and_then(|it| SubmissionResult::try_from(it).ok()?.answers.ok());
            let Some(responses) = responses else {
                batches.extend(unit.iter().map(|_| None));
                continue;
            };
            batches.extend(responses.iter().map(|member_response| {
                let Decision::Sequenced { record, batch } = &member_response.decision else { return None };
                self.observe_position((*batch, record.sequence.plus(1), record.log_time));
                record.outcome.is_committed().then_some(*batch)
            }));
            let members = unit
                .iter()
                .cloned()
                .zip(responses.into_iter().map(|member_response| member_response.decision))
                .collect();
            let attempt = SubmissionAttempt {
                members,
                log_size_before_request: known_size,
                responded_at: self.journal.started_at.elapsed(),
            };
            self.journal.history.lock().attempts.push(attempt);
        }
        batches
    }

    /// Reads the party's policy state, and the ledger clock that times key recoveries, in milliseconds. Returns `None`
    /// if the read fails or the party has no policy.
    pub(super) async fn read_policy(&self, party: Party, consistency: Consistency) -> Option<(PolicyState, u64)> {
        let size_min =
            if consistency == Consistency::Local { Sequence::default() } else { self.newest_position.lock().1 };
        let request = wire::GetPoliciesRequest { parties: vec![encode(&party)], consistency: Some(consistency.into()) };
        let response = self.call(|node| node.get_policies(request.clone())).await?;
        let head: Box<Head> = from_slice(&response.head).ok()?;
        let (state, clock_ms) = (from_slice::<PolicyState>(response.states.first()?).ok(), response.recovery_clock_ms);
        self.observe_position((head.batch, head.size, head.log_time));
        self.journal.record_read(PolicyRead::State { party, state: state.clone(), head, clock_ms, size_min });
        Some((state?, clock_ms))
    }

    /// Reads the party's policy change number `revision`, and then a node's signed statement of the policy at or just
    /// after that change's log position. Returns `None` on failure.
    pub(super) async fn read_policy_change(&self, party: Party, revision: u64) -> Option<()> {
        let consistency = Some(Consistency::Linearizable.into());
        let request =
            wire::ListPolicyChangesRequest { party: encode(&party), after_revision: revision - 1, consistency };
        let response = self.call(|node| node.list_policy_changes(request.clone())).await?;
        let record: Option<Box<PolicyRecord>> = response.records.first().and_then(|it| from_slice(it).ok());
        self.journal.record_read(PolicyRead::Change { party, revision, record: record.clone() });

        let position = record?.sequence.plus(self.rng.between(0..=1));
        let request = wire::GetPolicyStatementRequest { party: encode(&party), sequence: position.get() };
        let response = self.call(|node| node.get_policy_statement(request.clone())).await?;
        let statement = from_slice::<SignedPolicyStatement>(&response.statement).ok().map(|signed| signed.statement);
        self.journal.record_read(PolicyRead::Statement { party, position, statement });
        Some(())
    }

    /// Reads a party's holdings from a node that may lag. Does nothing on a public ledger. Returns `None` on failure.
    pub(super) async fn read_holdings(&self, signer: &PartyKeys) -> Option<()> {
        let Some(credential) = self.credential(signer) else { return Some(()) };
        let request = wire::ListHoldingsRequest {
            owner: encode(&signer.party),
            limit: 1,
            consistency: Some(Consistency::Local.into()),
            passes: vec![credential.encode().into()],
            ..Default::default()
        };
        let head = from_slice(&self.call(|node| node.list_holdings(request.clone())).await?.head).ok()?;
        self.journal.record_read(PolicyRead::Private { call: "ListHoldings", credential, head });
        Some(())
    }

    /// Opens a party's streams on a private ledger, and records their messages in the background.
    pub(super) async fn watch(&self, signer: &PartyKeys) -> Option<()> {
        let (credential, from_batch) = (self.credential(signer)?, self.newest_position.lock().0);
        let (parties, credentials) = (vec![encode(&signer.party)], vec![Bytes::from(credential.encode())]);
        let events = wire::WatchEventsRequest {
            from_batch,
            parties: parties.clone(),
            passes: credentials.clone(),
            with_unattributed: false,
        };
        let updates = wire::WatchUpdatesRequest {
            from_batch,
            parties,
            passes: credentials,
            with_records: true,
            with_progress: true,
        };
        let events = self.call(|node| node.watch_events(events.clone())).await?;
        let updates = self.call(|node| node.watch_updates(updates.clone())).await?;
        let streams = [
            ("WatchEvents", events.map_ok(|it| it.head).boxed()),
            ("WatchUpdates", updates.map_ok(|it| it.head).boxed()),
        ];
        for (call, mut heads) in streams {
            let journal = Arc::clone(&self.journal);
            drop(tokio::spawn(timeout(STREAM_DURATION, async move {
                while let Some(head) = heads.next().await.and_then(|head| from_slice(&head.ok()?).ok()) {
                    journal.record_read(PolicyRead::Private { call, credential, head });
                }
            })));
        }
        Some(())
    }

    /// Builds a read credential for `signer`, or returns `None` on a public ledger. A signer's credential stays
    /// identical for hours, so nodes find revoked credentials in their caches.
    fn credential(&self, signer: &PartyKeys) -> Option<ReadCredential> {
        let valid_until = self.context.valid_until.plus_millis(CREDENTIAL_VALIDITY_MS);
        let content = UnsignedPass::new(self.context.identity.cluster, self.incarnation?, signer.party, valid_until);
        Some(self.key_ring.sign_credential(content, signer))
    }

    fn valid_until(&self) -> LogTime {
        self.newest_position.lock().2.plus_millis(TRANSACTION_VALIDITY_MS)
    }

    fn observe_position(&self, position: (u64, Sequence, LogTime)) {
        let mut newest_position = self.newest_position.lock();
        *newest_position = position.max(*newest_position);
    }

    /// Sends `request` to the first reachable node, in random order. Returns `None` on an error or a timeout.
    async fn call<T>(&self, request: impl Fn(&dyn LedgerApi) -> BoxFuture<'static, Result<T, Problem>>) -> Option<T> {
        let mut nodes = self.nodes.clone();
        nodes.sort_by_cached_key(|_| self.rng.next_u64());
        for node in nodes {
            match timeout(CALL_TIMEOUT, request(&*node)).await.ok()? {
                Err(problem) if problem.kind == ProblemKind::Unreachable => {}
                result => return result.ok(),
            }
        }
        None
    }
}

pub(super) fn asset(issuer: Party, symbol: &str) -> AssetType {
    AssetType { issuer, symbol: symbol.parse().expect("the workload's symbols are valid") }
}

fn encode(value: &impl borsh::BorshSerialize) -> Bytes {
    canonical_bytes(value).into()
}
