//! The clients of a real cluster. They use the SDK, sometimes abandon a request before the response arrives, retry with
//! the same bytes, and record all responses.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use clap::ValueEnum;
use client::{Access, Client, Consistency, HeadFault, HeadTracker, Outcome, SignedTransaction, TrustedNodes};
use ledger::transaction::ReceivedTransaction;
use ledger::{OutcomeRecord, Transaction, TransactionId};
use proto::convert::{Answer, Decision};
use seams::saturating;
use seams::sync::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};

use crate::check::availability::MonitoredClient;
use crate::check::coverage::CommitActivity;
use crate::check::{CheckResults, Property};
use crate::history::{ClientCall, ConsistencyLevel, Journal, OperationId, ReadResult, ReportedOutcome};
use crate::recording::SubmissionJournal;
use crate::rng::SeededRng;
use crate::workload::{TradeKind, WorkloadMarket, decode_transactions, to_signed_transactions};

/// Deadline of a client's call.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(8);
/// Maximum number of outputs in a read.
const READ_PAGE_SIZE: u32 = 500;
/// The interval between probe transactions, which are sent without waiting for earlier responses. It sets the precision
/// with which recovery is measured.
const PROBE_INTERVAL: Duration = Duration::from_millis(20);
/// The maximum number of probe transactions in flight.
const PROBES_IN_FLIGHT_MAX: usize = 400;
/// The client id under which the journal records the submissions of all contention strategies.
const STRATEGIES_CLIENT_ID: u64 = 2_000;
/// How long to wait at the end of a run for every outcome to become known.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(60);

/// A client workload.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ClientWorkload {
    /// Transfers between parties, with occasional double-spend attempts.
    Bank,
    /// Trade proposals that are later settled or withdrawn.
    Settlements,
    /// Payments from one position that all clients share.
    Hot,
    /// Positions that are replaced repeatedly, and checked as linearizable registers.
    Registers,
    /// Independent asset issuances.
    Set,
    /// Transactions that commit together or not at all.
    Groups,
    /// Transactions whose inputs the ledger selects during execution.
    Commands,
    /// Transactions with invalid signatures.
    Forgeries,
    /// Settlements with each SDK contention strategy, starting from one unspent output.
    Strategies,
    /// Key rotation, m-of-n signing and recovery, while a client keeps trying the old keys. Only for `chaos run`.
    Policies,
    /// Balances rebuilt from event streams, while the SDK, the wallet and a desk submit transactions. Only for
    /// `chaos run`.
    Books,
}

impl ClientWorkload {
    const fn trade_kinds(self) -> &'static [TradeKind] {
        match self {
            Self::Bank => &[TradeKind::Transfer, TradeKind::Transfer, TradeKind::Transfer, TradeKind::DoubleSpend],
            Self::Settlements => &[TradeKind::Propose, TradeKind::Settle, TradeKind::ReturnAllocation],
            Self::Hot => &[TradeKind::Hot],
            Self::Registers => &[TradeKind::Register],
            Self::Set => &[TradeKind::Issue],
            Self::Groups => &[TradeKind::Group],
            Self::Commands => &[TradeKind::Command],
            Self::Forgeries => &[TradeKind::Forgery],
            // these workloads run their own clients
            Self::Strategies | Self::Policies | Self::Books => &[],
        }
    }
}

/// State that all clients share.
#[derive(Debug)]
pub(super) struct ClientContext {
    started_at: Instant,
    pub(super) market: WorkloadMarket,
    pub(super) rng: SeededRng,
    trade_kinds: Vec<TradeKind>,
    /// The limit on the average number of calls per second, if any.
    calls_per_second_max: Option<u32>,
    journal: Mutex<Journal>,
    /// The ids of all transactions that this run's clients have submitted.
    submitted_ids: Mutex<BTreeSet<TransactionId>>,
    ignores_responses: AtomicBool,
    /// Whether background submissions by the SDK's contention strategies are blocked. Set at the end of a run.
    blocks_submissions: Mutex<bool>,
    /// Submissions that their client abandoned before the response arrived.
    abandoned_submissions: Mutex<Vec<(OperationId, Vec<SignedTransaction>)>>,
    /// The journal entry of each submission by an SDK contention strategy. The key is the id of the submission's first
    /// transaction, so that a retry maps to the same entry.
    strategy_submissions: Mutex<BTreeMap<TransactionId, OperationId>>,
    findings: Mutex<CheckResults>,
    last_committed_submission_at: Mutex<Duration>,
    activity: Mutex<CommitActivity>,
    stop_requested: AtomicBool,
}

impl SubmissionJournal for ClientContext {
    /// Records a submission by an SDK contention strategy, unless the journal already contains it.
    fn record_sent(&self, members: &[Bytes]) {
        let members = decode_transactions(members);
        if let Some(first) = members.first() {
            self.strategy_submissions
                .lock()
                .entry(first.id())
                .or_insert_with(|| self.record_submission(STRATEGIES_CLIENT_ID, &members));
        }
    }

    fn try_record_sent(&self, members: &[Bytes]) -> bool {
        let blocks_submissions = self.blocks_submissions.lock();
        if !*blocks_submissions {
            self.record_sent(members);
        }
        !*blocks_submissions
    }

    /// Records a node's response to a submission by an SDK contention strategy.
    fn record_response(&self, responses: &[Answer]) {
        let first = responses.first().map(|response| response.transaction);
        let Some(operation_id) = first.and_then(|first| self.strategy_submissions.lock().get(&first).copied()) else {
            return;
        };
        let reported: Vec<Option<ReportedOutcome>> = responses
            .iter()
            .map(|response| match &response.decision {
                Decision::Sequenced { record, .. } => Some(ReportedOutcome::Sequenced(record.clone())),
                Decision::Rejected(rejection) => Some(ReportedOutcome::Refused(rejection.clone())),
                Decision::Unknown(_) => None,
            })
            .collect();
        self.record_reported_outcomes(operation_id, &reported);
    }
}

impl ClientContext {
    pub(super) fn new(
        started_at: Instant,
        market: &WorkloadMarket,
        rng: &SeededRng,
        workloads: &[ClientWorkload],
        calls_per_second_max: Option<u32>,
    ) -> Arc<Self> {
        Arc::new(Self {
            started_at,
            calls_per_second_max,
            market: market.clone(),
            rng: rng.fork(),
            trade_kinds: workloads.iter().flat_map(|workload| workload.trade_kinds()).copied().collect(),
            journal: Mutex::default(),
            submitted_ids: Mutex::default(),
            blocks_submissions: Mutex::default(),
            ignores_responses: AtomicBool::new(false),
            abandoned_submissions: Mutex::default(),
            strategy_submissions: Mutex::default(),
            findings: Mutex::default(),
            last_committed_submission_at: Mutex::default(),
            activity: Mutex::default(),
            stop_requested: AtomicBool::new(false),
        })
    }

    pub(super) fn now(&self) -> Duration {
        self.started_at.elapsed()
    }

    /// Returns the submission time of the most recent transaction that a client knows to be committed.
    pub(super) fn last_committed_submission_at(&self) -> Duration {
        *self.last_committed_submission_at.lock()
    }

    /// Starts to count commits for the coverage check. Returns the current time.
    pub(super) fn start_counting_commits(&self) -> Duration {
        let now = self.now();
        *self.activity.lock() = CommitActivity::starting_at(now);
        now
    }

    /// Returns the commit count and the outage-free time since [`Self::start_counting_commits`] was called.
    pub(super) fn commit_activity(&self) -> CommitActivity {
        *self.activity.lock()
    }

    pub(super) fn stop(&self) {
        self.stop_requested.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.stop_requested.load(Ordering::Relaxed)
    }

    pub(super) fn key_seed(&self) -> [u8; 32] {
        self.rng.key_seed()
    }

    pub(super) fn random_between(&self, range: RangeInclusive<u64>) -> u64 {
        self.rng.between(range)
    }

    pub(super) fn random_duration(&self, range: &RangeInclusive<Duration>) -> Duration {
        self.rng.duration_between(range)
    }

    /// Moves the journal out at the end of a run, because it can be too large to copy.
    pub(super) fn take_journal(&self) -> Journal {
        self.ignore_responses();
        std::mem::take(&mut self.journal.lock())
    }

    /// Returns whether the rate limit requires a client to skip its next call. The allowance grows in steps, so that
    /// calls come in bursts and still conflict.
    pub(super) fn exceeds_rate(&self) -> bool {
        const STEP_MS: u128 = 250;
        let allowed = |rate: u32| self.now().as_millis().next_multiple_of(STEP_MS) * u128::from(rate) / 1_000;
        self.calls_per_second_max
            .is_some_and(|rate| usize::try_from(allowed(rate)).is_ok_and(|allowed| self.call_count() >= allowed))
    }

    /// Returns the number of calls started so far.
    pub(super) fn call_count(&self) -> usize {
        self.journal.lock().operations().len()
    }

    pub(super) fn findings(&self) -> CheckResults {
        self.findings.lock().clone()
    }

    /// Whether a client of this run has submitted the transaction.
    pub(super) fn has_submitted(&self, transaction: &TransactionId) -> bool {
        self.submitted_ids.lock().contains(transaction)
    }

    /// Stops recording responses, while still recording submissions. The SDK's contention strategies keep submitting in
    /// the background, and a response that arrives after the final read of the log would look like a lost transaction.
    pub(super) fn ignore_responses(&self) {
        let _journal = self.journal.lock();
        self.ignores_responses.store(true, Ordering::Relaxed);
    }

    /// Submits one transaction outside of any workload, and records it.
    pub(super) async fn submit(&self, client: &Client, transaction: Transaction) -> anyhow::Result<OutcomeRecord> {
        let members = [transaction];
        let signed = to_signed_transactions(&members);
        let operation_id = self.record_submission(0, &signed);
        let outcome = client.submit_group(&signed).await.pop().context("a submission has no outcome")?;
        let responses = [ReportedOutcome::from_outcome(&outcome, false)];
        self.record_reported_outcomes(operation_id, &responses);
        self.market.record_outcomes(&members, &responses);
        match outcome {
            Outcome::Committed { record, .. } | Outcome::Rejected { record: Some(record), .. } => Ok(record),
            Outcome::Rejected { rejection, record: None } => anyhow::bail!("a transaction was rejected: {rejection}"),
            Outcome::Refused { problem, .. } | Outcome::Unknown { problem, .. } => Err(problem.into()),
        }
    }

    pub(super) fn record_violation(&self, property: Property, message: impl Into<String>) {
        self.findings.lock().record_violation(property, message);
    }

    fn record_submission(&self, client: u64, members: &[SignedTransaction]) -> OperationId {
        let ids: Vec<TransactionId> = members.iter().map(SignedTransaction::id).collect();
        self.submitted_ids.lock().extend(&ids);
        let bytes: Vec<Bytes> = members.iter().map(|member| member.bytes().clone()).collect();
        let call = ClientCall::Submission { responses: vec![None; bytes.len()], members: bytes, ids };
        self.journal.lock().record_invocation(client, self.now(), call)
    }

    /// Records a submission's outcomes in the journal. Returns `true` if every outcome is now known.
    fn record_outcomes(&self, operation_id: OperationId, outcomes: &[Outcome], was_abandoned: bool) -> bool {
        let reported: Vec<Option<ReportedOutcome>> =
            outcomes.iter().map(|outcome| ReportedOutcome::from_outcome(outcome, was_abandoned)).collect();
        self.record_reported_outcomes(operation_id, &reported)
    }

    fn record_reported_outcomes(&self, operation_id: OperationId, reported: &[Option<ReportedOutcome>]) -> bool {
        let mut journal = self.journal.lock();
        if self.ignores_responses.load(Ordering::Relaxed) {
            return false;
        }
        let mut records = reported.iter().flatten().filter_map(ReportedOutcome::record);
        if records.any(|record| record.outcome.is_committed())
            && let Some(operation) = journal.operation(operation_id)
        {
            let mut newest = self.last_committed_submission_at.lock();
            *newest = operation.invoked_at.max(*newest);
            if operation.responded_at.is_none() {
                self.activity.lock().record_commit(self.now());
            }
        }
        let result = journal.record_outcomes(operation_id, self.now(), reported);
        drop(journal);
        result.unwrap_or_else(|contradiction| {
            self.record_violation(Property::Acknowledgements, contradiction.to_string());
            false
        })
    }

    fn abandon(&self, operation_id: OperationId, members: Vec<SignedTransaction>) {
        self.abandoned_submissions.lock().push((operation_id, members));
    }

    /// Issues the initial positions for the register and shared-position workloads. Must be called before the clients
    /// start.
    pub(super) async fn prepare_market(&self, client: &Client) -> anyhow::Result<()> {
        for transaction in self.market.setup_transactions() {
            self.submit(client, transaction).await.context("the workloads cannot start")?;
        }
        Ok(())
    }

    /// Resubmits each submission whose outcome is unknown, until all outcomes are known or `RESOLVE_TIMEOUT` expires.
    /// If `is_pruned` is set, skips expired submissions, because the ledger may have pruned their outcomes.
    pub(super) async fn resolve_unknown_outcomes(self: &Arc<Self>, client: &Client, is_pruned: bool) {
        // block further submissions, because their outcomes would never be resolved
        *self.blocks_submissions.lock() = true;
        let has_expired = |bytes: &Bytes| {
            ReceivedTransaction::decode(bytes)
                .is_ok_and(|received| received.transaction().body.valid_until <= client.now())
        };
        let deadline = Instant::now() + RESOLVE_TIMEOUT;
        loop {
            let mut unknown = self.journal.lock().unresolved_submissions();
            unknown.retain(|(_, members)| !(is_pruned && members.iter().any(has_expired)));
            if unknown.is_empty() {
                return;
            }
            if Instant::now() > deadline {
                let message = format!(
                    "{} submissions still have no outcome {RESOLVE_TIMEOUT:?} after the last fault",
                    unknown.len()
                );
                return self.record_violation(Property::Recovery, message);
            }
            for batch in unknown.chunks(64) {
                let retries = batch.iter().map(|(operation_id, members)| async move {
                    let members = decode_transactions(members);
                    self.record_outcomes(*operation_id, &client.submit_group(&members).await, true)
                });
                futures::future::join_all(retries).await;
            }
            // Avoid a busy loop, because a node may refuse requests immediately.
            sleep(PROBE_INTERVAL).await;
        }
    }
}

/// Creates a client for all nodes in `access`. The first node that it contacts is chosen at random.
pub(super) fn connect(access: &Access) -> anyhow::Result<Client> {
    Ok(access.client().deadline(CALL_TIMEOUT).connect()?)
}

/// Runs one closed-loop client, which waits for each response, until the run stops.
pub(super) async fn run_client(context: Arc<ClientContext>, client_id: u64, client: Client) {
    let think_time = Duration::from_millis(0)..=Duration::from_millis(12);
    while !context.is_stopped() {
        sleep(context.rng.duration_between(&think_time)).await;
        if context.exceeds_rate() {
            continue;
        }
        match context.rng.between(0..=99) {
            0..=11 => read(&context, client_id, &client).await,
            12..=14 => resubmit(&context, &client).await,
            _ => {
                for members in context.market.draw_submissions_from(&context.trade_kinds) {
                    submit(&context, client_id, &client, members).await;
                }
            }
        }
    }
}

async fn submit(context: &ClientContext, client_id: u64, client: &Client, members: Vec<Transaction>) {
    let signed = to_signed_transactions(&members);
    let operation_id = context.record_submission(client_id, &signed);
    // 3% of submissions get a short time limit, so that the client may abandon them before the response arrives
    let time_limit =
        if context.rng.chance(30) { Duration::from_millis(context.rng.between(0..=40)) } else { CALL_TIMEOUT * 4 };
    let Ok(outcomes) = timeout(time_limit, client.submit_group(&signed)).await else {
        return context.abandon(operation_id, signed);
    };
    let responses: Vec<Option<ReportedOutcome>> =
        outcomes.iter().map(|outcome| ReportedOutcome::from_outcome(outcome, false)).collect();
    if !context.record_outcomes(operation_id, &outcomes, false) {
        context.abandon(operation_id, signed);
    }
    context.market.record_outcomes(&members, &responses);
}

/// Retries an abandoned submission with the same bytes, from another client.
async fn resubmit(context: &ClientContext, client: &Client) {
    let next_abandoned = {
        let mut abandoned = context.abandoned_submissions.lock();
        if abandoned.is_empty() { None } else { Some(abandoned.swap_remove(0)) }
    };
    let Some((operation_id, members)) = next_abandoned else { return };
    if !context.record_outcomes(operation_id, &client.submit_group(&members).await, true) {
        context.abandon(operation_id, members);
    }
}

async fn read(context: &ClientContext, client_id: u64, client: &Client) {
    let party = context.market.random_holder();
    let (level, consistency) = match context.rng.between(0..=9) {
        0 => (ConsistencyLevel::Local, Consistency::Local),
        1 => {
            let size = context.market.last_seen_log_size();
            (ConsistencyLevel::AtLeast(size), Consistency::AtLeast(size))
        }
        _ => (ConsistencyLevel::Linearizable, Consistency::Linearizable),
    };
    let operation_id = context.journal.lock().record_invocation(
        client_id,
        context.now(),
        ClientCall::Read { party, level, result: None },
    );
    let Ok(holdings) = client.holdings(&party, None, READ_PAGE_SIZE, consistency).await else { return };
    context.market.observe_head(&holdings.head);
    let outputs = holdings.outputs.iter().map(|output| output.id).collect();
    let found = ReadResult { head: holdings.head, outputs, is_complete: holdings.next.is_none() };
    let mut journal = context.journal.lock();
    if !context.ignores_responses.load(Ordering::Relaxed) {
        journal.record_read(operation_id, context.now(), found);
    }
}

/// Submits transactions continuously without waiting for responses. The first commit after a fault shows when the
/// cluster recovered.
pub(super) async fn send_probes(
    context: Arc<ClientContext>,
    client_id: u64,
    clients: Vec<(Client, Option<MonitoredClient>)>,
) {
    let permits = Arc::new(Semaphore::new(PROBES_IN_FLIGHT_MAX));
    for (client, monitored) in clients.iter().cycle() {
        if context.is_stopped() {
            break;
        }
        sleep(PROBE_INTERVAL).await;
        let Ok(permit) = Arc::clone(&permits).try_acquire_owned() else { continue };
        let (context, client, monitored) = (Arc::clone(&context), client.clone(), monitored.clone());
        drop(tokio::spawn(async move {
            let members = to_signed_transactions(&[context.market.issue()]);
            let operation_id = context.record_submission(client_id, &members);
            let submitted = Instant::now();
            let outcomes = client.submit_group(&members).await;
            context.record_outcomes(operation_id, &outcomes, false);
            if let (Some(monitored), [Outcome::Committed { .. }]) = (monitored, &outcomes[..]) {
                monitored.record_commit(submitted);
            }
            drop(permit);
        }));
    }
    // wait until all calls have ended; `resolve_unknown_outcomes` retries those with an unknown outcome
    drop(permits.acquire_many(saturating::to_u32(PROBES_IN_FLIGHT_MAX)).await);
}

/// Polls the ledger's head until the run stops, and checks that each head extends the previous one.
pub(super) async fn track_heads(context: Arc<ClientContext>, client: Client) {
    let mut tracker: Option<HeadTracker> = None;
    while !context.is_stopped() {
        sleep(Duration::from_millis(300)).await;
        let Ok(cluster) = client.fetch_cluster().await else { continue };
        // membership can change, so update the trusted nodes but retain the heads seen so far
        let trusted = TrustedNodes::named_by(&cluster, 1);
        let tracked = tracker.get_or_insert_with(|| HeadTracker::new(trusted.clone()));
        tracked.trust(trusted);
        match tracked.advance(&client).await {
            Ok(_) => context.findings.lock().count_checks(Property::AppendOnly, 1),
            Err(fault @ (HeadFault::Forked(_) | HeadFault::Unconnected { .. })) => {
                context.record_violation(Property::AppendOnly, fault.to_string());
                // Reset the head tracker, so that each fork is reported only once.
                tracker = None;
            }
            // Ignore failed requests and untrusted signers. The node that signed the head may have just joined or left
            // the cluster.
            Err(HeadFault::Untrusted(_) | HeadFault::Problem(_)) => {}
        }
    }
}
