//! Scripted simulations of event sequences that random faults rarely produce, such as corruption and repair, node
//! removal, and failover between distant sites.
//!
//! Each scenario returns an error message if it fails. In a build with injected bugs, each safeguard is disabled
//! separately, and its scenario must then fail.

mod capacity;
mod checkpoints;
mod clocks;
mod exclusion;
mod full_disks;
mod leadership;
mod paths;
mod policies;
mod progress;
mod pruning;
mod record;
mod repair;
mod restore_hold;
mod sites;
mod stops;
mod superseded;

use std::time::Duration;

use chaos_tests::sim::cluster::{ClusterOptions, SimCluster};
use chaos_tests::sim::disk::{CorruptFile, Corruption};
use chaos_tests::sim::run::seeded_runtime;
use ledger::entry::{ConfigurationChange, LogEntry, LogPayload};
use node::replica::Replica;
use sequencer::NodeId;
use tokio::time::{Instant, sleep, timeout};

use crate::three_nodes::ClusterFixture;

const SECOND: Duration = Duration::from_secs(1);
const TICK: Duration = Duration::from_millis(5);
/// Every scenario runs with these seeds.
const SEEDS: std::ops::RangeInclusive<u64> = 1..=3;
/// A non-default retention period. Scenarios commit this setting as a write that they can recognise later.
const SENTINEL_RETENTION_MS: Option<u64> = Some(77 * 86_400_000);

type ScenarioResult = Result<(), String>;

/// Defines a test for each scenario, with the injected bugs that it must detect and the error message expected for
/// each.
macro_rules! scenarios {
    ($($name:ident $(, $bug:ident => $words:literal)*;)+) => {
        mod passes {
            $(#[test]
            fn $name() {
                assert_eq!(crate::scenarios::run(super::$name), Ok(()));
            })+
        }

        #[cfg(feature = "injected-bugs")]
        #[test]
        fn injected_bugs_are_detected() {
            let mut missed = Vec::new();
            $($(
                injected_bugs::inject(Some(injected_bugs::InjectedBug::$bug));
                let verdict = crate::scenarios::run($name);
                injected_bugs::inject(None);
                if !verdict.as_ref().is_err_and(|what| what.contains($words)) {
                    missed.push(format!("{}: {verdict:?}", injected_bugs::InjectedBug::$bug));
                }
            )*)+
            assert!(missed.is_empty(), "not found:\n{}", missed.join("\n"));
        }
    };
}
use scenarios;

fn run(scenario: impl AsyncFn(u64) -> ScenarioResult) -> ScenarioResult {
    SEEDS.into_iter().try_for_each(|seed| {
        run_seed(seed, &scenario).map_err(|failure_message| format!("seed {seed}: {failure_message}"))
    })
}

fn run_seed<T>(seed: u64, scenario: impl AsyncFn(u64) -> T) -> T {
    seeded_runtime(seed).block_on(scenario(seed))
}

fn require(condition: bool, failure_message: &str) -> ScenarioResult {
    if condition { Ok(()) } else { Err(failure_message.to_owned()) }
}

struct Scenario {
    fixture: ClusterFixture,
    cluster: SimCluster,
    /// The first leader, and two of its followers.
    leader_and_followers: [NodeId; 3],
}

impl Scenario {
    async fn begin(seed: u64, adjust: impl FnOnce(&mut ClusterOptions)) -> Self {
        let fixture = ClusterFixture::bootstrap_with(seed, adjust).await;
        let cluster = fixture.cluster.clone();
        cluster.appoint_governors_at_start().await;
        sleep(SECOND).await;
        let leader = cluster.leaders().pop().unwrap();
        Self { fixture, cluster, leader_and_followers: [leader, leader % 3 + 1, (leader + 1) % 3 + 1] }
    }

    /// A cluster whose nodes have purged their logs, so that none can rebuild its tables alone.
    async fn with_purged_logs(seed: u64, adjust: impl FnOnce(&mut ClusterOptions)) -> Self {
        let small_log = |options: &mut ClusterOptions| {
            options.log_bytes_max = 4_096;
            adjust(options);
        };
        let scenario = Self::begin(seed, small_log).await;
        scenario.purge_logs().await;
        scenario
    }

    fn replica(&self, id: NodeId) -> Replica {
        self.cluster.replica(id).unwrap().1
    }

    /// Runs `call` on the replica of node `id`, as one of that node's tasks.
    async fn run_on<F: Future<Output: Send> + Send + 'static>(
        &self,
        id: NodeId,
        call: impl FnOnce(Replica) -> F,
    ) -> F::Output {
        let (group, replica) = self.cluster.replica(id).unwrap();
        group.spawn(call(replica)).await.unwrap()
    }

    /// Proposes an entry that changes nothing, and returns whether it was committed in time.
    async fn propose(&self, leader: NodeId, time_limit: Duration) -> bool {
        let payload = LogPayload::Configure(ConfigurationChange::AddValidators(Vec::new()));
        let entry = LogEntry { log_time: ledger::LogTime::ZERO, payload }.encode().into();
        self.run_on(leader, async move |it| it.sequencer().propose(entry, Instant::now() + time_limit).await.is_ok())
            .await
    }

    /// Proposes no-op entries until every running node has purged all current entries from its Raft log.
    async fn purge_logs(&self) {
        let leader = self.cluster.leaders().pop().unwrap();
        let last = self.replica(leader).sequencer().status().last_log_index;
        while self.cluster.replicas().iter().any(|(_, it)| it.sequencer().status().purged_index <= last) {
            assert!(self.propose(leader, SECOND).await);
        }
        sleep(SECOND * 2).await;
    }

    async fn commit_sentinel_write(&self, node: NodeId) -> ScenarioResult {
        let (change, deadline) =
            (ConfigurationChange::KeepHistory(SENTINEL_RETENTION_MS), Instant::now() + SECOND * 10);
        let committed = self.run_on(node, async move |it| it.configure(change, deadline).await).await;
        committed.map_err(|fault| format!("nothing commits: {fault}"))
    }

    /// Waits until all of `nodes` have intact tables and have applied the write made by `commit_sentinel_write`.
    async fn await_convergence(&self, nodes: &[NodeId]) -> ScenarioResult {
        self.require_eventually("a node is not repaired", || nodes.iter().all(|id| self.cluster.is_intact(*id)))
            .await?;
        let has_sentinel = |it: Replica| it.state().configuration().keep_history_ms == SENTINEL_RETENTION_MS;
        let all_have_sentinel =
            || nodes.iter().all(|id| self.cluster.replica(*id).is_some_and(|(_, it)| has_sentinel(it)));
        self.require_eventually("a commit is lost", all_have_sentinel).await
    }

    fn corrupt(&self, id: NodeId, corruption: Corruption) {
        self.cluster.disk(id).corrupt_tables(CorruptFile::Shared, corruption);
    }

    /// Crashes a node, corrupts its tables so that they cannot be opened, and restarts it.
    async fn restart_with_corrupt_tables(&self, id: NodeId) {
        self.cluster.crash(id);
        self.corrupt(id, Corruption::Metadata);
        self.cluster.start(id).await;
    }

    fn is_repairing(&self, id: NodeId) -> bool {
        self.cluster.integrity(id).is_some_and(|integrity| integrity.is_repairing())
    }

    fn repair_activity(&self, id: NodeId) -> String {
        self.cluster.integrity(id).and_then(|integrity| integrity.repair_status_message()).unwrap_or_default()
    }

    fn cut_link(&self, from: NodeId, to: NodeId) {
        self.fixture.network.cut(&self.cluster.address(from), &self.cluster.address(to));
    }

    fn isolate(&self, id: NodeId) {
        for other in self.cluster.nodes() {
            self.cut_link(id, other);
            self.cut_link(other, id);
        }
    }

    /// Fails with the first violation that the simulator's own checks have found.
    fn check_no_violation(&self) -> ScenarioResult {
        self.fixture.simulation.findings().violations().first().map_or(Ok(()), |violation| Err(violation.to_string()))
    }

    async fn require_eventually(&self, failure_message: &str, condition: impl Fn() -> bool) -> ScenarioResult {
        let is_met = becomes_true_within(SECOND * 60, condition).await;
        self.check_no_violation().and(require(is_met, failure_message))
    }

    /// Fails with `failure_message` if `condition` becomes true within 15 seconds.
    async fn require_never(&self, failure_message: &str, condition: impl Fn() -> bool) -> ScenarioResult {
        let has_happened = becomes_true_within(SECOND * 15, condition).await;
        self.check_no_violation().and(require(!has_happened, failure_message))
    }
}

impl Drop for Scenario {
    fn drop(&mut self) {
        self.cluster.shut_down();
    }
}

async fn becomes_true_within(time_limit: Duration, condition: impl Fn() -> bool) -> bool {
    let waiting = async {
        while !condition() {
            sleep(TICK).await;
        }
    };
    timeout(time_limit, waiting).await.is_ok()
}
