//! The client, which sends calls to any of several endpoints. Each call has a deadline, and is retried where that is
//! safe.

mod attempts;
mod bulk_lookups;
mod reconciliation;
mod holders;
mod clock;
mod cluster;
mod cosigned;
mod events;
mod fastest;
mod observed;
mod read_credentials;
mod policies;
mod probes;
mod proofs;
mod reads;
mod reauthorize;
mod references;
mod repeats;
mod governance;
mod signing;
mod submit;
mod cross_check;

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use ledger::{ClusterId, Command, Party, SettlementReference};
use proto::convert::{Cluster, ConversionFault};
use proto::{Problem, ProblemKind};
use seams::saturating;
use seams::sync::Mutex;
use seams::{Clock, Entropy, OsEntropy, SystemClock, next_u64};
use tls::Identity;
use tokio::time::Instant;

use crate::connection::api::LedgerApi;
use crate::connection::endpoint_table::{EndpointTable, SILENCE_TIMEOUT};
use crate::connection::grpc::{GrpcNode, KEEP_ALIVE_INTERVAL};
use crate::connection::retry::{RetryBudget, RetryPolicy, clamp_wait};
use crate::connection::route::ConfigurationFault;
use crate::transaction::build_fault::BuildFault;
use crate::transaction::builder::TransactionBuilder;
use crate::transaction::context::{Context, ObservedHead};
use crate::transaction::faults::AccountFault;
use crate::transaction::prepared::Prepared;

use clock::LedgerTime;
use cluster::ClusterCache;
pub use cross_check::{SecondOpinion, ServedBatch, Witnesses};
use fastest::FasterEndpointSearch;
pub(crate) use fastest::{FasterEndpoint, SEARCH_INTERVAL};
use observed::ObservedHeads;
use policies::PolicyCache;
pub use probes::NodeProbe;
pub use proofs::Numbered;
use read_credentials::ReadCredentials;
pub use reads::{ConsistencyProof, Watch};
pub(crate) use repeats::IdempotencyKeys;
pub(crate) use submit::{require_final_decisions, single_outcome, timeout_millis};

/// The default deadline of a call.
const DEFAULT_CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The default validity period of a transaction. It exceeds the default call deadline, but is short enough that a
/// caller can wait for the transaction to expire in order to resolve an unknown outcome.
const DEFAULT_TRANSACTION_VALIDITY: Duration = Duration::from_secs(120);
/// The minimum timeout for one attempt of a call, unless the call's deadline is earlier.
const ATTEMPT_TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// The smallest failover timeout for an unresponsive node that [`ClientBuilder::patience`] accepts. Smaller values are
/// raised to this minimum.
const SILENCE_TIMEOUT_MIN: Duration = Duration::from_millis(10);
const SILENCE_TIMEOUT_MAX: Duration = Duration::from_secs(3_600);

/// A connection to a ledger through one or more of its nodes. Clones share their connections and state.
#[derive(Debug, Clone)]
pub struct Client {
    inner: Arc<ClientInner>,
    /// The parties whose read credentials this client sends, or `None` to send all credentials.
    read_credential_parties: Option<Arc<[Party]>>,
    /// The log archive, used to build consistency proofs for history that the nodes have pruned.
    archive: Option<Arc<dyn crate::connection::archive::LogArchive>>,
}

#[derive(Debug)]
struct ClientInner {
    endpoint_table: Arc<EndpointTable>,
    /// The indices in the endpoint table that this client uses: either all endpoints or a single one.
    endpoint_indices: Range<usize>,
    /// The number of primary endpoints. The remaining endpoints are fallbacks.
    primary_endpoint_count: usize,
    /// A counter that selects the current endpoint. Its value modulo the number of endpoints is the endpoint's index.
    endpoint_cursor: AtomicUsize,
    prefers_leader: bool,
    faster_endpoint_search: Mutex<FasterEndpointSearch>,
    retry_policy: RetryPolicy,
    retry_budget: RetryBudget,
    call_timeout: Duration,
    transaction_validity: Duration,
    signer_timeout: Option<Duration>,
    cluster_cache: Arc<ClusterCache>,
    credentials: Arc<ReadCredentials>,
    policies: Arc<PolicyCache>,
    cosigned_polls: cosigned::CosignedPolls,
    /// The ledger heads that the client has observed, or `None` unless [`ClientBuilder::sign_observed_head`] is
    /// enabled.
    observed_heads: Option<Arc<ObservedHeads>>,
    /// How long calls are retried if no node has ever responded.
    first_contact_timeout: Duration,
    has_received_response: AtomicBool,
    clock: Arc<dyn Clock>,
    ledger_time: LedgerTime,
    cross_checks_clock_skew: bool,
    entropy: Arc<dyn Entropy>,
}

/// A builder for [`Client`].
#[derive(Debug)]
pub struct ClientBuilder {
    addresses: Vec<String>,
    fallback_addresses: Vec<String>,
    nodes: Vec<Arc<dyn LedgerApi>>,
    tls: Option<Identity>,
    retry_policy: RetryPolicy,
    call_timeout: Duration,
    transaction_validity: Duration,
    signer_timeout: Option<Duration>,
    first_contact_timeout: Duration,
    ping_interval: Duration,
    silence_timeout: Duration,
    prefers_leader: bool,
    signs_observed_head: bool,
    cross_checks_clock_skew: bool,
    expected_ledger: Option<ClusterId>,
    clock: Arc<dyn Clock>,
    entropy: Arc<dyn Entropy>,
}

/// Returns a handle to the node at `host:port` or a URI. The connection uses TLS if there is an identity or the URI
/// starts with `https://`. Connects on first use; must be called on a tokio runtime.
///
/// # Errors
/// If the text is not a valid address, or starts with `https://` without an identity.
pub fn node_at(address: &str, tls: Option<&Identity>) -> Result<Arc<dyn LedgerApi>, ConfigurationFault> {
    Ok(Arc::new(GrpcNode::new(address, tls, KEEP_ALIVE_INTERVAL, SILENCE_TIMEOUT)?))
}

impl ClientBuilder {
    /// Adds a node at `host:port` or a URI.
    #[must_use]
    pub fn endpoint(mut self, address: impl Into<String>) -> Self {
        self.addresses.push(address.into());
        self
    }

    /// Adds several nodes.
    #[must_use]
    pub fn endpoints<A: Into<String>>(mut self, addresses: impl IntoIterator<Item = A>) -> Self {
        self.addresses.extend(addresses.into_iter().map(Into::into));
        self
    }

    /// Adds fallback nodes for failover. The client never starts with a fallback node. Invalid addresses are ignored,
    /// so the member list that a node reports can be passed without validation.
    #[must_use]
    pub fn fallback_endpoints<A: Into<String>>(mut self, addresses: impl IntoIterator<Item = A>) -> Self {
        self.fallback_addresses.extend(addresses.into_iter().map(Into::into));
        self
    }

    /// Secures connections with this identity: the CA to trust, and optionally a client certificate. Endpoints without
    /// a scheme are then `https://`.
    #[must_use]
    pub fn tls(mut self, identity: Identity) -> Self {
        self.tls = Some(identity);
        self
    }

    /// Adds an in-process or simulated node, which the client calls directly instead of over gRPC.
    #[must_use]
    pub fn node(mut self, node: Arc<dyn LedgerApi>) -> Self {
        self.nodes.push(node);
        self
    }

    /// How long a call may take, including all its attempts. Values above a year count as a year. Default: 30 s.
    #[must_use]
    pub const fn deadline(mut self, deadline: Duration) -> Self {
        self.call_timeout = deadline;
        self
    }

    /// Sets how long a call is retried while no endpoint is reachable and none has ever responded. Use a few seconds
    /// for interactive tools, and the cluster's startup time for a service that starts together with its cluster. The
    /// first lookup of a host name does not count. Default: until the call's deadline.
    #[must_use]
    pub const fn contact(mut self, timeout: Duration) -> Self {
        self.first_contact_timeout = timeout;
        self
    }

    /// How long transactions built by this client stay valid.
    #[must_use]
    pub const fn validity(mut self, validity: Duration) -> Self {
        self.transaction_validity = validity;
        self
    }

    /// Sets how long a [`crate::Signer`] or co-signer may take for one signature. After this timeout, the operation
    /// fails with error 317, and its transaction is not sent.
    ///
    /// By default, a signer has until the transaction [expires](Self::validity), and at least the
    /// [deadline](Self::deadline). For a read credential, the default is [`RetryPolicy::attempt_max`], after which
    /// the signer is asked again.
    #[must_use]
    pub fn signer_timeout(mut self, timeout: Duration) -> Self {
        self.signer_timeout = Some(clamp_wait(timeout));
        self
    }

    /// Sets how long a connection with open calls may be idle before a keep-alive ping checks for a dead node. Default:
    /// five seconds. A proxy that responds with `too_many_pings` needs a longer interval, usually five minutes.
    #[must_use]
    pub const fn ping_interval(mut self, interval: Duration) -> Self {
        self.ping_interval = interval;
        self
    }

    /// Sets the timeout for failing over from an unresponsive node. If a node sends nothing for this long while a
    /// response is outstanding, the client probes it with an ordinary call. The client fails over if the probe also
    /// gets no response within this time while another endpoint does respond. A node with an open stream is probed
    /// after 2.5 times this timeout. Default: 400 ms.
    #[must_use]
    pub fn patience(mut self, timeout: Duration) -> Self {
        self.silence_timeout = timeout.clamp(SILENCE_TIMEOUT_MIN, SILENCE_TIMEOUT_MAX);
        self
    }

    /// Sets whether the client switches to the endpoint that commits fastest. From a follower in another region, it
    /// switches to a nearby node, or else to the leader. Within a region, it switches to the leader while one of its
    /// [`crate::Submitter`]s has few submissions in flight. Default: true.
    #[must_use]
    pub const fn prefer_leader(mut self, prefer: bool) -> Self {
        self.prefers_leader = prefer;
        self
    }

    /// Sets whether each single-signer transaction includes the latest ledger head that the client has observed. That
    /// head covers every outcome received so far, so provers and auditors can check real-time order without trusting
    /// the nodes. Heads arrive with responses, so this costs no extra round trip. Default: false.
    ///
    /// The option applies to accounts, strategies, [`Client::begin`] and [`Client::prepare_command`]. Accounts and
    /// strategies rebuild a transaction whose head was pruned. If the ledger has lost an observed head, they all fail
    /// with [`crate::LedgerMismatch::OtherIncarnation`].
    #[must_use]
    pub const fn sign_observed_head(mut self, sign: bool) -> Self {
        self.signs_observed_head = sign;
        self
    }

    /// Sets the policy for retrying failed calls.
    #[must_use]
    pub const fn retries(mut self, policy: RetryPolicy) -> Self {
        self.retry_policy = policy;
        self
    }

    /// Sets the expected ledger, so that endpoints of other ledgers are skipped. By default, the client uses the ledger
    /// that its endpoints serve, and fails if they serve different ledgers.
    #[must_use]
    pub const fn ledger(mut self, expected: ClusterId) -> Self {
        self.expected_ledger = Some(expected);
        self
    }

    /// Sets the source of wall-clock time.
    #[must_use]
    pub fn clock(mut self, clock: Arc<dyn Clock>) -> Self {
        self.clock = clock;
        self
    }

    /// Makes the client confirm a large clock skew with a second endpoint before it corrects its own time.
    pub(crate) const fn cross_check_clock_skew(mut self) -> Self {
        self.cross_checks_clock_skew = true;
        self
    }

    /// The source of randomness for nonces and jitter.
    #[must_use]
    pub fn entropy(mut self, entropy: Arc<dyn Entropy>) -> Self {
        self.entropy = entropy;
        self
    }

    /// Creates the client, which connects on first use. Must be called on a tokio runtime if endpoints were given by
    /// address.
    ///
    /// # Errors
    /// If there is no endpoint, an address is invalid, or one starts with `https://` without [`Self::tls`].
    pub fn connect(mut self) -> Result<Client, ConfigurationFault> {
        for wait in [
            &mut self.call_timeout,
            &mut self.ping_interval,
            &mut self.retry_policy.attempt_max,
            &mut self.retry_policy.pause_max,
        ] {
            *wait = clamp_wait(*wait);
        }
        let mut endpoints = self.nodes;
        for address in self.addresses {
            endpoints.push(Arc::new(GrpcNode::new(
                &address,
                self.tls.as_ref(),
                self.ping_interval,
                self.silence_timeout,
            )?));
        }
        if endpoints.is_empty() {
            return Err(ConfigurationFault::NoEndpoints);
        }
        // Start at a random endpoint, so that clients with the same endpoint list spread their load across the nodes.
        let start = usize::try_from(next_u64(&*self.entropy) >> 32).unwrap_or_default() % endpoints.len();
        let primary_count = endpoints.len();
        for address in self.fallback_addresses {
            if let Ok(node) = GrpcNode::new(&address, self.tls.as_ref(), self.ping_interval, self.silence_timeout) {
                endpoints.push(Arc::new(node));
            }
        }
        let shared = ClientInner {
            endpoint_indices: 0..endpoints.len(),
            primary_endpoint_count: primary_count,
            endpoint_table: Arc::new(EndpointTable::new(endpoints, self.expected_ledger, self.silence_timeout)),
            endpoint_cursor: AtomicUsize::new(start),
            retry_budget: RetryBudget::new(&self.retry_policy),
            prefers_leader: self.prefers_leader,
            faster_endpoint_search: Mutex::default(),
            retry_policy: self.retry_policy,
            call_timeout: self.call_timeout,
            transaction_validity: self.transaction_validity,
            signer_timeout: self.signer_timeout,
            first_contact_timeout: self.first_contact_timeout,
            has_received_response: AtomicBool::new(false),
            cluster_cache: Arc::default(),
            credentials: Arc::default(),
            policies: Arc::default(),
            observed_heads: self.signs_observed_head.then(Arc::default),
            clock: self.clock,
            cosigned_polls: cosigned::CosignedPolls::default(),
            ledger_time: LedgerTime::default(),
            cross_checks_clock_skew: self.cross_checks_clock_skew,
            entropy: self.entropy,
        };
        Ok(Client { inner: Arc::new(shared), read_credential_parties: None, archive: None })
    }
}

impl Client {
    /// Starts the configuration of a client.
    #[must_use]
    pub fn builder() -> ClientBuilder {
        ClientBuilder {
            addresses: Vec::new(),
            fallback_addresses: Vec::new(),
            nodes: Vec::new(),
            tls: None,
            retry_policy: RetryPolicy::default(),
            call_timeout: DEFAULT_CALL_TIMEOUT,
            transaction_validity: DEFAULT_TRANSACTION_VALIDITY,
            signer_timeout: None,
            first_contact_timeout: Duration::MAX,
            ping_interval: KEEP_ALIVE_INTERVAL,
            silence_timeout: SILENCE_TIMEOUT,
            prefers_leader: true,
            signs_observed_head: false,
            cross_checks_clock_skew: false,
            expected_ledger: None,
            clock: Arc::new(SystemClock),
            entropy: Arc::new(OsEntropy),
        }
    }

    /// Returns one single-endpoint client per endpoint, in order, with `deadline` as the call deadline. Each uses the
    /// same ledger as this client, and its calls and streams fail as soon as its node is found unresponsive.
    #[must_use]
    pub fn each(&self, deadline: Duration) -> Vec<Self> {
        let single_endpoint = |endpoint: usize| self.new_inner_for_endpoints(endpoint..endpoint + 1, deadline);
        let client = |endpoint| Self { inner: Arc::new(single_endpoint(endpoint)), ..self.clone() };
        self.inner.endpoint_indices.clone().map(client).collect()
    }

    /// Returns a client that shares this client's connections and signing policy cache, but has no signers. A signer
    /// can own it without creating a reference cycle.
    pub(crate) fn without_signers(&self) -> Self {
        let shared = ClientInner {
            primary_endpoint_count: self.inner.primary_endpoint_count,
            endpoint_cursor: AtomicUsize::new(self.endpoint_cursor()),
            has_received_response: AtomicBool::new(self.inner.has_received_response.load(Ordering::Relaxed)),
            credentials: Arc::default(),
            ..self.new_inner_for_endpoints(self.inner.endpoint_indices.clone(), self.inner.call_timeout)
        };
        Self { inner: Arc::new(shared), read_credential_parties: None, archive: None }
    }

    fn new_inner_for_endpoints(&self, endpoints: Range<usize>, deadline: Duration) -> ClientInner {
        let parent = &*self.inner;
        ClientInner {
            endpoint_table: Arc::clone(&parent.endpoint_table),
            endpoint_indices: endpoints,
            primary_endpoint_count: 1,
            endpoint_cursor: AtomicUsize::new(0),
            prefers_leader: false,
            faster_endpoint_search: Mutex::default(),
            retry_policy: parent.retry_policy,
            retry_budget: RetryBudget::new(&parent.retry_policy),
            call_timeout: clamp_wait(deadline),
            transaction_validity: parent.transaction_validity,
            signer_timeout: parent.signer_timeout,
            cluster_cache: Arc::default(),
            credentials: Arc::clone(&parent.credentials),
            policies: Arc::clone(&parent.policies),
            observed_heads: parent.observed_heads.clone(),
            first_contact_timeout: parent.first_contact_timeout,
            has_received_response: AtomicBool::new(false),
            clock: Arc::clone(&parent.clock),
            cosigned_polls: cosigned::CosignedPolls::default(),
            ledger_time: LedgerTime::default(),
            cross_checks_clock_skew: false,
            entropy: Arc::clone(&parent.entropy),
        }
    }

    /// Returns the context for a new transaction: the ledger's identity and limits, a fresh nonce, and the expiry time.
    ///
    /// # Errors
    /// If the ledger is not known yet and no node responds before the client's deadline.
    pub async fn context(&self) -> Result<Context, Problem> {
        self.cluster().await.map(|cluster| self.context_for_cluster(&cluster))
    }

    fn context_for_cluster(&self, cluster: &Cluster) -> Context {
        let now = self.now();
        let validity = saturating::millis(self.inner.transaction_validity);
        // Limit the validity period to half of the ledger's maximum, to leave a margin for clock skew.
        let validity = validity.min(cluster.limits.validity_ms_max / 2);
        Context {
            identity: cluster.identity,
            limits: cluster.limits,
            valid_until: now.plus_millis(validity),
            nonce: next_u64(&*self.inner.entropy),
        }
    }

    /// Starts building a transaction. If [`ClientBuilder::sign_observed_head`] is enabled, the ledger head to include
    /// is chosen now.
    ///
    /// # Errors
    /// If the client needs the ledger's identity or a head and no node responds in time, or the ledger has lost an
    /// observed head.
    pub async fn begin(&self) -> Result<TransactionBuilder, Problem> {
        let (context, head) = self.context_and_head().await?;
        Ok(TransactionBuilder::with_observed_head(context, head))
    }

    /// Prepares a command (a transaction whose inputs the ledger selects), optionally with a payer's settlement
    /// reference. Unlike [`Prepared::command_as`], this method honours [`ClientBuilder::sign_observed_head`].
    ///
    /// # Errors
    /// If [`Self::begin`] would fail, or the command breaks a ledger rule.
    pub async fn prepare_command(
        &self,
        command: Command,
        reference: Option<(Party, SettlementReference)>,
    ) -> Result<Prepared, AccountFault> {
        let (context, head) = self.context_and_head().await?;
        Ok(Prepared::command_with_observed_head(&context, head, command, reference).map_err(BuildFault::from)?)
    }

    pub(crate) async fn context_and_head(&self) -> Result<(Context, ObservedHead), Problem> {
        let cluster = self.cluster().await?;
        // Get the head before computing the expiry time, so that waiting for it does not shorten the transaction's
        // validity period.
        let head = self.head_to_sign(&cluster.limits).await?;
        Ok((self.context_for_cluster(&cluster), ObservedHead(head)))
    }

    pub(crate) fn retry_policy(&self) -> &RetryPolicy {
        &self.inner.retry_policy
    }

    /// A fresh random number, for nonces.
    #[must_use]
    pub fn nonce(&self) -> u64 {
        next_u64(&*self.inner.entropy)
    }

    /// The deadline of a call that starts now.
    pub(crate) fn new_call_deadline(&self) -> Instant {
        Instant::now() + self.inner.call_timeout
    }

    /// Returns the client's position in its round-robin endpoint rotation, which identifies the endpoint in use. Pass
    /// the position to [`Self::fail_over_from`] if that endpoint fails.
    pub(crate) fn endpoint_cursor(&self) -> usize {
        self.inner.endpoint_cursor.load(Ordering::Relaxed)
    }

    /// Converts a position in the round-robin endpoint rotation to an index in the endpoint table.
    fn endpoint_table_index(&self, endpoint_cursor: usize) -> usize {
        self.inner.endpoint_indices.start + endpoint_cursor % self.inner.endpoint_indices.len()
    }

    /// Returns the zero-based index of the endpoint that receives new calls. The index changes on failover, and when
    /// the client finds a faster endpoint.
    #[must_use]
    pub fn endpoint_in_use(&self) -> usize {
        self.endpoint_cursor() % self.inner.endpoint_indices.len()
    }

    /// The name of the endpoint in use, for messages.
    pub(crate) fn endpoint_name(&self) -> String {
        self.inner.endpoint_table.endpoint_name(self.endpoint_table_index(self.endpoint_cursor()))
    }

    /// The number of endpoints.
    pub(crate) fn endpoint_count(&self) -> u32 {
        saturating::to_u32(self.inner.endpoint_indices.len())
    }

    /// Switches to the next endpoint, unless another call has done so already.
    pub(crate) fn fail_over_from(&self, endpoint_cursor: usize) {
        self.inner.endpoint_table.record_failover_from(self.endpoint_table_index(endpoint_cursor));
        self.switch_endpoint(endpoint_cursor, endpoint_cursor.wrapping_add(1));
    }

    fn switch_endpoint(&self, endpoint_cursor: usize, next: usize) {
        let count = self.inner.endpoint_indices.len();
        let if_unchanged = |current: usize| (current % count == endpoint_cursor % count).then_some(next);
        // Ignore a failed update, which means that a concurrent call has already switched endpoints.
        let _moved = self.inner.endpoint_cursor.try_update(Ordering::Relaxed, Ordering::Relaxed, if_unchanged);
    }

    /// Returns the delay before retrying after attempt number `attempt` (from 1) failed with `problem`. Consumes one
    /// retry from the budget.
    pub(crate) fn budgeted_backoff(&self, attempt: u32, problem: &Problem) -> Duration {
        self.backoff(attempt, problem).max(self.inner.retry_budget.take_token())
    }

    /// Returns the delay before a retry without consuming the retry budget, for callers that limit their own retries.
    pub(crate) fn backoff(&self, attempt: u32, problem: &Problem) -> Duration {
        let rounds = attempt.saturating_sub(1).checked_div(self.endpoint_count()).unwrap_or_default();
        let pause = self.inner.retry_policy.backoff(rounds, &*self.inner.entropy);
        pause.max(clamp_wait(problem.retry_after.unwrap_or_default()))
    }

    /// Returns a backoff delay with jitter. The delay grows with `rounds`, the number of retries so far.
    pub(crate) fn jittered_backoff(&self, rounds: u32) -> Duration {
        self.inner.retry_policy.backoff(rounds, &*self.inner.entropy)
    }

    /// The source of randomness.
    pub(crate) fn entropy(&self) -> &dyn Entropy {
        &*self.inner.entropy
    }

    /// How long an attempt that starts now may take: at most half of the remaining time, so that another node can be
    /// tried.
    pub(crate) fn attempt_time_limit(&self, deadline: Instant) -> Duration {
        let remaining = deadline.saturating_duration_since(Instant::now());
        (remaining / 2).max(ATTEMPT_TIMEOUT_MIN).min(remaining).min(self.inner.retry_policy.attempt_max)
    }

    /// How long a node may stay silent while a response is outstanding. The limit leaves time to try other nodes before
    /// the deadline.
    pub(crate) fn node_response_timeout(&self) -> Duration {
        (self.inner.call_timeout / 4).max(ATTEMPT_TIMEOUT_MIN).min(self.inner.retry_policy.attempt_max)
    }
}

/// Returns the error for a response that cannot be decoded.
pub(crate) fn invalid_response(fault: &ConversionFault) -> Problem {
    Problem::new(ProblemKind::DoubtfulAnswer, fault.to_string())
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use ledger::{LogTime, Quantity, Rejection};

    use super::*;
    use crate::testkit::LocalLedger;
    use crate::transaction::outcome::Outcome;
    use crate::{Account, Key};

    #[tokio::test]
    async fn a_node_that_reports_a_false_time_does_not_stop_a_client() {
        let local = LocalLedger::new("faulty");
        let client = local.client();
        let rejection = Rejection::Expired { log_time: LogTime::from_unix_millis(u64::MAX) };
        client.observe_log_time(&Outcome::Rejected { rejection, record: None });
        let bank = Account::open(&client, Key::from_seed([1; 32])).await.unwrap();
        let issued = bank.issue("USD".parse().unwrap(), bank.party(), Quantity::new(5)).await.unwrap();
        assert!(issued.is_committed(), "{issued:?}");
        // The false time that the node reported must not make the client refuse transactions that are still valid.
        assert_eq!(client.time_lower_bound().unix_millis(), local.clock().unix_millis());
    }
}
