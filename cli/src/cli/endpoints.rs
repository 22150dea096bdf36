//! Connects commands to nodes. Endpoints are tried in order until one responds, and nodes of other ledgers are skipped.

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use ::node::network::MESSAGE_BYTES_MAX;
use anyhow::anyhow;
use client::{Access, Addressee, Client, ClientBuilder, LedgerMismatch, TlsFault, TlsFiles, TlsIdentity, TlsOwnFiles};
use ledger::ClusterId;
use proto::problem::{Effect, Retry};
use proto::wire::admin_client::AdminClient;
use proto::wire::ledger_client::LedgerClient;
use proto::{Problem, ProblemKind};
use tokio::time::{Instant, sleep, timeout};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Response, Status};

use super::parsers;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a command retries if no node can be reached: enough for a node to restart.
const UNREACHABLE_RETRY_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a command waits for nodes that are starting or forming their cluster.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a command waits silently before it prints why it is waiting.
pub(super) const WAIT_MESSAGE_DELAY: Duration = Duration::from_secs(2);
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The response timeout, which is longer than a node takes for any request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(40);
/// The HTTP/2 keep-alive interval and timeout. A node that is silent for twice this time during a request is considered
/// dead.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// The HTTP/2 flow control window, which allows about 900 MB/s at a round-trip time of 70 ms.
const HTTP2_WINDOW_BYTES: u32 = 64 * 1024 * 1024;
/// The HTTP/2 flow control window for downloads that are limited to `SLOW_LINK_BYTES_PER_SECOND_MAX` or less. The
/// default window would saturate such a slow link for many seconds.
const SLOW_LINK_HTTP2_WINDOW_BYTES: u32 = 256 * 1024;
const SLOW_LINK_BYTES_PER_SECOND_MAX: u64 = 2_500_000;

/// The default endpoints: a single local node, then the nodes of `seriatim dev` and Compose.
pub(super) const LOCAL_NODES: [&str; 4] = ["127.0.0.1:7400", "127.0.0.1:7401", "127.0.0.1:7402", "127.0.0.1:7403"];

/// A gRPC client for a node's admin service.
pub(crate) type AdminConnection = AdminClient<InterceptedService<Channel, LedgerIdentityInterceptor>>;

/// A gRPC client for a node's public ledger service.
pub(crate) type LedgerConnection = LedgerClient<InterceptedService<Channel, LedgerIdentityInterceptor>>;

/// A connection to one of a node's services.
pub(crate) trait ServiceConnection {
    fn from_channel(channel: Channel, interceptor: LedgerIdentityInterceptor) -> Self;
}

impl ServiceConnection for AdminConnection {
    fn from_channel(channel: Channel, interceptor: LedgerIdentityInterceptor) -> Self {
        AdminClient::with_interceptor(channel, interceptor).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }
}

impl ServiceConnection for LedgerConnection {
    fn from_channel(channel: Channel, interceptor: LedgerIdentityInterceptor) -> Self {
        LedgerClient::with_interceptor(channel, interceptor)
    }
}

/// Clients for two services that share one connection, so that both reach the same node even behind a TCP load
/// balancer.
impl<A: ServiceConnection, B: ServiceConnection> ServiceConnection for (A, B) {
    fn from_channel(channel: Channel, interceptor: LedgerIdentityInterceptor) -> Self {
        (A::from_channel(channel.clone(), interceptor), B::from_channel(channel, interceptor))
    }
}

/// A gRPC interceptor that adds the expected ledger's identity, if known, to every request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LedgerIdentityInterceptor(Option<Addressee>);

impl Interceptor for LedgerIdentityInterceptor {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(addressee) = &self.0 {
            addressee.name_in(request.metadata_mut());
        }
        Ok(request)
    }
}

/// The command line options for node endpoints, plus `--cluster`, which restricts a command to the nodes of the named
/// ledger.
#[derive(Debug, clap::Args)]
pub(crate) struct EndpointsWithLedgerName {
    #[command(flatten)]
    endpoints: Endpoints,
    /// The ledger's name. Nodes of other ledgers are ignored [default: the name that all nodes report]
    #[arg(long, value_name = "NAME", global = true)]
    cluster: Option<String>,
}

impl From<EndpointsWithLedgerName> for Endpoints {
    fn from(named: EndpointsWithLedgerName) -> Self {
        Self {
            ledger: named.cluster.map(|name| ClusterId::of_name(service::settings::trim_padding(&name))),
            ..named.endpoints
        }
    }
}

/// The node addresses and TLS options with which a command connects to a cluster.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Endpoints {
    /// Address of a node, as `host:port` or `https://host:port`. If repeated, the first node that responds is used. The
    /// defaults cover a single local node, `seriatim dev` and Compose
    #[arg(
        long = "endpoint",
        alias = "endpoints",
        value_parser = parsers::parse_address,
        env = "SERIATIM_ENDPOINTS",
        value_name = "HOST:PORT",
        value_delimiter = ',',
        default_values = LOCAL_NODES,
        global = true
    )]
    pub(crate) addresses: Vec<String>,
    #[command(flatten)]
    pub(crate) tls: TlsArgs,
    /// The expected ledger, from `--cluster` or the deployment directory. Nodes of other ledgers are skipped.
    #[arg(skip)]
    ledger: Option<ClusterId>,
    /// The client that identifies which ledger each endpoint serves. The client is created on the first request and
    /// then reused, so that all requests go to the same ledger.
    #[arg(skip)]
    surveyor: Arc<OnceLock<Client>>,
    #[arg(skip)]
    is_slow: bool,
}

/// The certificates that secure connections to nodes.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct TlsArgs {
    /// PEM file with the cluster's CA certificate. Enables TLS
    #[arg(long, env = "SERIATIM_TLS_CA", value_name = "FILE", global = true)]
    tls_ca: Option<PathBuf>,
    /// PEM file with the client TLS certificate. Administering a cluster requires an operator's certificate
    #[arg(long, env = "SERIATIM_TLS_CERTIFICATE", value_name = "FILE", global = true)]
    tls_certificate: Option<PathBuf>,
    /// PEM file with the private key of the TLS certificate
    #[arg(long, env = "SERIATIM_TLS_KEY", value_name = "FILE", global = true)]
    tls_key: Option<PathBuf>,
    /// File with the CA's certificate revocation list. Servers whose certificates are on it are refused
    #[arg(long, env = "SERIATIM_TLS_CRL", value_name = "FILE", global = true)]
    tls_crl: Option<PathBuf>,
    /// The directory in which a long-running command keeps its last good revocation list.
    #[arg(skip)]
    pub(crate) state_dir: Option<PathBuf>,
}

impl TlsArgs {
    /// Loads the trusted CA certificate and the optional client certificate. Returns `None` if TLS is disabled.
    ///
    /// # Errors
    /// If a file is invalid, or a TLS option is used without another option that it requires.
    pub fn identity(&self) -> anyhow::Result<Option<TlsIdentity>> {
        let client_files = match (&self.tls_certificate, &self.tls_key) {
            (None, None) => None,
            (Some(certificate), Some(key)) => Some(TlsOwnFiles { certificate: certificate.clone(), key: key.clone() }),
            _ => anyhow::bail!("--tls-certificate and --tls-key must be used together"),
        };
        match &self.tls_ca {
            Some(authority) => {
                let identity = TlsIdentity::calling(TlsFiles { authority: authority.clone(), own: client_files })?;
                if let Some(file) = &self.tls_crl {
                    identity.use_revocation_list(file.clone(), self.state_dir.clone())?;
                }
                Ok(Some(identity))
            }
            None if client_files.is_some() => {
                anyhow::bail!("--tls-certificate needs --tls-ca, the certificate of the CA to trust")
            }
            None if self.tls_crl.is_some() => {
                anyhow::bail!("--tls-crl needs --tls-ca, the certificate of the CA to trust")
            }
            None => Ok(None),
        }
    }

    /// The file with the certificate's private key.
    pub(crate) fn key_file(&self) -> Option<&Path> {
        self.tls_key.as_deref()
    }

    /// Whether TLS is enabled, which is the case if `--tls-ca` is set.
    pub(crate) const fn is_enabled(&self) -> bool {
        self.tls_ca.is_some()
    }

    /// Returns a TLS identity that trusts the CA but presents no client certificate.
    ///
    /// # Errors
    /// If the CA certificate file is invalid.
    pub(crate) fn anonymous_identity(&self) -> Result<Option<TlsIdentity>, TlsFault> {
        let files = self.tls_ca.clone().map(|authority| TlsFiles { authority, own: None });
        files.map(TlsIdentity::calling).transpose()
    }
}

impl Endpoints {
    /// Restricts the endpoints to a deployment's ledger, and uses the deployment's addresses and certificates unless
    /// the command line overrides them.
    pub(crate) fn with_deployment_defaults(
        mut self,
        ledger: &str,
        addresses: Vec<String>,
        tls: Option<TlsFiles>,
    ) -> Self {
        if self.explicit_addresses().is_none() {
            self.addresses = addresses;
        }
        if let Some(TlsFiles { authority, own: client_files }) = tls.filter(|_| !self.tls.is_enabled()) {
            let (tls_certificate, tls_key) =
                client_files.map(|client_files| (client_files.certificate, client_files.key)).unzip();
            self.tls = TlsArgs { tls_ca: Some(authority), tls_certificate, tls_key, ..self.tls };
        }
        Self { ledger: Some(ClusterId::of_name(ledger)), ..self }
    }

    fn explicit_addresses(&self) -> Option<&[String]> {
        (self.addresses != LOCAL_NODES).then_some(&self.addresses)
    }

    /// Returns a copy without the default addresses that no node uses, if all members respond at the others. A command
    /// that consults every node would otherwise report those addresses as unreachable nodes.
    pub(crate) async fn without_unused_defaults(&self, ledger: ClusterId) -> Self {
        let find_used = async {
            let client = self.client_builder().ok()?.ledger(ledger).connect().ok()?;
            let responses = self.addresses.iter().zip(client.survey().await.ok()?);
            let used: Vec<_> = responses.filter_map(|(address, found)| found.ok().map(|_| address.clone())).collect();
            (!used.is_empty() && used.len() >= client.fetch_cluster().await.ok()?.members.len()).then_some(used)
        };
        let used = if self.explicit_addresses().is_none() { find_used.await } else { None };
        Self { addresses: used.unwrap_or_else(|| self.addresses.clone()), ..self.clone() }
    }

    /// Returns a copy of these endpoints with the HTTP/2 flow control window sized for a download limited to
    /// `bytes_per_second`.
    pub(crate) fn tuned_for_transfer_rate(&self, bytes_per_second: Option<u64>) -> Self {
        Self { is_slow: bytes_per_second.is_some_and(|rate| rate <= SLOW_LINK_BYTES_PER_SECOND_MAX), ..self.clone() }
    }

    /// The addresses of the nodes, and the TLS identity for connections to them.
    ///
    /// # Errors
    /// If the TLS options or files are invalid.
    pub(crate) fn access(&self) -> anyhow::Result<Access> {
        Ok(Access { addresses: self.addresses.clone(), tls: self.tls.identity()? })
    }

    /// Returns a client builder for these endpoints, with a contact timeout that suits interactive use.
    ///
    /// # Errors
    /// If the TLS options or files are invalid.
    pub(crate) fn client_builder(&self) -> anyhow::Result<ClientBuilder> {
        Ok(self
            .ledger
            .into_iter()
            .fold(self.access()?.client(), ClientBuilder::ledger)
            .contact(UNREACHABLE_RETRY_TIMEOUT))
    }

    /// Sends a request to the ledger's nodes one after another, stopping at the first success or non-retryable error.
    /// Retries briefly if the nodes are starting or unreachable.
    pub(crate) async fn request<C: ServiceConnection, T, F>(&self, send: impl Fn(C) -> F) -> Result<T, Problem>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let access = self.access().map_err(|fault| Problem::new(ProblemKind::CertificateRefused, fault.to_string()))?;
        let (started, mut has_reported) = (Instant::now(), false);
        loop {
            let mut problems = Vec::new();
            for (address, interceptor) in self.addresses.iter().zip(self.identify_ledgers().await?) {
                match async { request_with_interceptor(&access, address, interceptor?, self.is_slow, &send).await }
                    .await
                {
                    Err(problem) if problem.retry() == Retry::Elsewhere => problems.push(problem),
                    response => return response,
                }
            }
            let (time_limit, problem) = (retry_time_limit(&problems), most_informative_problem(problems));
            if started.elapsed() >= time_limit {
                return Err(problem);
            }
            if problem.kind == ProblemKind::Starting && started.elapsed() >= WAIT_MESSAGE_DELAY && !has_reported {
                eprintln!("waiting: {problem}");
                has_reported = true;
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Identifies the ledger behind each address. Returns the interceptor to use for that address, or the reason why
    /// the address is unusable.
    async fn identify_ledgers(&self) -> Result<Vec<Result<LedgerIdentityInterceptor, Problem>>, Problem> {
        if self.addresses.len() < 2 && self.ledger.is_none() {
            return Ok(vec![Ok(LedgerIdentityInterceptor(None))]);
        }
        let client = self.client_builder().and_then(|client| Ok(client.connect()?));
        let client = client.map_err(|fault| Problem::new(ProblemKind::Unreachable, fault.to_string()))?;
        let ledgers = self.surveyor.get_or_init(|| client).survey().await?;
        Ok(ledgers.into_iter().map(|ledger| ledger.map(Some).map(LedgerIdentityInterceptor)).collect())
    }
}

/// Returns how long to retry a request that failed at every node. Returns zero if the request may have taken effect.
fn retry_time_limit(problems: &[Problem]) -> Duration {
    let is_starting = |problem: &Problem| problem.kind == ProblemKind::Starting;
    let is_down = |problem: &Problem| problem.kind == ProblemKind::Unreachable && LedgerMismatch::of(problem).is_none();
    if problems.iter().any(|problem| problem.effect() == Effect::Unknown) {
        Duration::ZERO
    } else if problems.iter().any(is_starting) {
        STARTUP_TIMEOUT
    } else if problems.iter().all(is_down) {
        UNREACHABLE_RETRY_TIMEOUT
    } else {
        Duration::ZERO
    }
}

/// Picks the error to report: the last error from a reachable node, or else the combined reasons why the nodes were
/// unreachable.
fn most_informative_problem(problems: Vec<Problem>) -> Problem {
    let (unreachable, mut reached): (Vec<_>, Vec<_>) =
        problems.into_iter().partition(|problem| problem.kind == ProblemKind::Unreachable);
    let reasons = unreachable.into_iter().map(|problem| problem.message).reduce(|all, next| format!("{all}; {next}"));
    reached.pop().unwrap_or_else(|| {
        Problem::new(ProblemKind::Unreachable, reasons.as_deref().unwrap_or("no endpoint was specified"))
    })
}

/// Sends a request to one node.
pub(crate) async fn request_node<C: ServiceConnection, T, F>(
    access: &Access,
    address: &str,
    send: impl Fn(C) -> F,
) -> Result<T, Problem>
where
    F: Future<Output = Result<Response<T>, Status>>,
{
    request_with_interceptor(access, address, LedgerIdentityInterceptor(None), false, send).await
}

async fn request_with_interceptor<C: ServiceConnection, T, F>(
    access: &Access,
    address: &str,
    interceptor: LedgerIdentityInterceptor,
    is_slow: bool,
    send: impl Fn(C) -> F,
) -> Result<T, Problem>
where
    F: Future<Output = Result<Response<T>, Status>>,
{
    let client = connect(access, address, interceptor, is_slow).await?;
    match timeout(RESPONSE_TIMEOUT, send(client)).await {
        // Suggest `--tls-ca` if a plaintext connection failed. A gRPC status with an error source indicates a transport
        // failure rather than a response from the node.
        Ok(Err(status)) if access.tls.is_none() && std::error::Error::source(&status).is_some() => {
            let problem = Problem::from(&status);
            Err(Problem { message: format!("{} (if {address} uses TLS, pass --tls-ca)", problem.message), ..problem })
        }
        Ok(response) => Ok(response.map_err(|status| Problem::from(&status))?.into_inner()),
        Err(_elapsed) => Err(Problem::new(ProblemKind::Timeout, format!("{address} did not respond"))),
    }
}

async fn connect<C: ServiceConnection>(
    access: &Access,
    address: &str,
    interceptor: LedgerIdentityInterceptor,
    is_slow: bool,
) -> Result<C, Problem> {
    let configure = if is_slow {
        with_http2_window::<SLOW_LINK_HTTP2_WINDOW_BYTES>
    } else {
        with_http2_window::<HTTP2_WINDOW_BYTES>
    };
    Ok(C::from_channel(access.channel(address, CONNECT_TIMEOUT, configure).await?, interceptor))
}

fn with_http2_window<const BYTES: u32>(endpoint: Endpoint) -> Endpoint {
    endpoint
        .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_INTERVAL)
        .initial_stream_window_size(BYTES)
        .initial_connection_window_size(2 * BYTES)
}

/// Converts an error response into a CLI error that includes advice. With `--json`, also prints the response as JSON to
/// standard output.
pub(crate) fn command_error(problem: &Problem, as_json: bool) -> anyhow::Error {
    if as_json {
        println!("{}", json::problem(problem));
    }
    let advice = problem.kind.entry().advice;
    anyhow!("{problem}\n  What to do: {advice}")
}

/// Converts an `OutcomeUnknown` error into `Unreachable`. Use this for read-only requests, which cannot have changed
/// the ledger.
pub(crate) fn map_unknown_outcome_to_unreachable(problem: Problem) -> Problem {
    if problem.kind != ProblemKind::OutcomeUnknown {
        return problem;
    }
    let advice = "Check that the endpoint is a node's gRPC port, such as 7400, and not its HTTP port";
    Problem::new(ProblemKind::Unreachable, format!("{}. {advice}", problem.message))
}

#[cfg(test)]
mod tests {
    use proto::ProblemKind::{CertificateRefused, NoLeader, Starting, Timeout, Unreachable};

    use super::*;

    #[test]
    fn a_command_waits_only_for_nodes_that_may_be_starting() {
        for (kinds, expected) in [
            ([Unreachable, Unreachable], UNREACHABLE_RETRY_TIMEOUT),
            ([Starting, Unreachable], STARTUP_TIMEOUT),
            ([Timeout, Starting], Duration::ZERO),
            ([NoLeader, Unreachable], Duration::ZERO),
            ([CertificateRefused, Unreachable], Duration::ZERO),
        ] {
            assert_eq!(retry_time_limit(&kinds.map(|kind| Problem::new(kind, ""))), expected, "{kinds:?}");
        }
    }
}
