//! The nodes that a command talks to: tried one after another until one answers, but only those of one ledger.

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

use super::typed;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a command retries if no node can be reached: enough for a node to restart.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a command waits for nodes that are starting or forming their cluster.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a command waits before it prints the reason.
pub(super) const QUIET_WAIT: Duration = Duration::from_secs(2);
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// Longer than a node takes for any request.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(40);
/// A node that is silent for twice this time during a request is considered dead.
const KEEP_ALIVE: Duration = Duration::from_secs(10);
/// HTTP/2 window: how much a node may send before the command has read it. It allows about 900 MB/s at a round trip of 70 ms.
const WINDOW_BYTES: u32 = 64 * 1024 * 1024;
/// The window of a reader up to this rate, whose link the large window would flood for many seconds.
const SLOW_WINDOW_BYTES: u32 = 256 * 1024;
const SLOW_BYTES_PER_SECOND: u64 = 2_500_000;

/// Where nodes on this machine listen: a single one, and those of `seriatim dev` and Compose.
pub(super) const LOCAL_NODES: [&str; 4] = ["127.0.0.1:7400", "127.0.0.1:7401", "127.0.0.1:7402", "127.0.0.1:7403"];

/// A connection for an operator's requests.
pub(crate) type AdminConnection = AdminClient<InterceptedService<Channel, Addressing>>;

/// A connection for single requests that any client may make.
pub(crate) type LedgerConnection = LedgerClient<InterceptedService<Channel, Addressing>>;

/// A connection to one of a node's services.
pub(crate) trait ServiceConnection {
    fn over(channel: Channel, addressing: Addressing) -> Self;
}

impl ServiceConnection for AdminConnection {
    fn over(channel: Channel, addressing: Addressing) -> Self {
        AdminClient::with_interceptor(channel, addressing).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }
}

impl ServiceConnection for LedgerConnection {
    fn over(channel: Channel, addressing: Addressing) -> Self {
        LedgerClient::with_interceptor(channel, addressing)
    }
}

/// Two services over one connection, and so of one node even behind a load balancer for TCP.
impl<A: ServiceConnection, B: ServiceConnection> ServiceConnection for (A, B) {
    fn over(channel: Channel, addressing: Addressing) -> Self {
        (A::over(channel.clone(), addressing), B::over(channel, addressing))
    }
}

/// Names the ledger in every request, if it is known.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Addressing(Option<Addressee>);

impl Interceptor for Addressing {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(addressee) = &self.0 {
            addressee.name_in(request.metadata_mut());
        }
        Ok(request)
    }
}

/// The nodes of a command that has no other use for the ledger's name.
#[derive(Debug, clap::Args)]
pub(crate) struct NamedEndpoints {
    #[command(flatten)]
    endpoints: Endpoints,
    /// The ledger's name. Nodes of other ledgers are ignored [default: the name that all nodes report]
    #[arg(long, value_name = "NAME", global = true)]
    cluster: Option<String>,
}

impl From<NamedEndpoints> for Endpoints {
    fn from(named: NamedEndpoints) -> Self {
        Self {
            ledger: named.cluster.map(|name| ClusterId::of_name(service::settings::unpadded(&name))),
            ..named.endpoints
        }
    }
}

/// Which nodes to talk to.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Endpoints {
    /// Address of a node, as `host:port` or `https://host:port`. If repeated, the first node that responds is used. The
    /// defaults cover a single local node, `seriatim dev` and Compose
    #[arg(
        long = "endpoint",
        alias = "endpoints",
        value_parser = typed::address,
        env = "SERIATIM_ENDPOINTS",
        value_name = "HOST:PORT",
        value_delimiter = ',',
        default_values = LOCAL_NODES,
        global = true
    )]
    pub(crate) addresses: Vec<String>,
    #[command(flatten)]
    pub(crate) tls: TlsArgs,
    /// The ledger that the command was told to use.
    #[arg(skip)]
    ledger: Option<ClusterId>,
    /// Finds the ledger at the first request, and keeps all later ones to it.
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
}

impl TlsArgs {
    /// The CA to trust, and the command's own certificate if there is one.
    ///
    /// # Errors
    /// If a file is invalid, or an option is missing that another one needs; the message says what to do.
    pub fn identity(&self) -> anyhow::Result<Option<TlsIdentity>> {
        let own = match (&self.tls_certificate, &self.tls_key) {
            (None, None) => None,
            (Some(certificate), Some(key)) => Some(TlsOwnFiles { certificate: certificate.clone(), key: key.clone() }),
            _ => anyhow::bail!("--tls-certificate and --tls-key must be used together"),
        };
        match &self.tls_ca {
            Some(authority) => Ok(Some(TlsIdentity::calling(TlsFiles { authority: authority.clone(), own })?)),
            None if own.is_some() => {
                anyhow::bail!("--tls-certificate needs --tls-ca, the certificate of the CA to trust")
            }
            None => Ok(None),
        }
    }

    /// The file with the certificate's private key.
    pub(crate) fn key_file(&self) -> Option<&Path> {
        self.tls_key.as_deref()
    }

    /// Whether to secure the connections.
    pub(crate) const fn is_given(&self) -> bool {
        self.tls_ca.is_some()
    }

    /// The CA to trust, without a certificate of the command's own.
    ///
    /// # Errors
    /// If the file is invalid.
    pub(crate) fn trust_only(&self) -> Result<Option<TlsIdentity>, TlsFault> {
        let files = self.tls_ca.clone().map(|authority| TlsFiles { authority, own: None });
        files.map(TlsIdentity::calling).transpose()
    }
}

impl Endpoints {
    /// The nodes of a known ledger. The given addresses and certificates apply unless the command line names others.
    pub(crate) fn or_deployed(mut self, ledger: &str, addresses: Vec<String>, tls: Option<TlsFiles>) -> Self {
        if self.explicit_addresses().is_none() {
            self.addresses = addresses;
        }
        if let Some(TlsFiles { authority, own }) = tls.filter(|_| !self.tls.is_given()) {
            let (tls_certificate, tls_key) = own.map(|own| (own.certificate, own.key)).unzip();
            self.tls = TlsArgs { tls_ca: Some(authority), tls_certificate, tls_key };
        }
        Self { ledger: Some(ClusterId::of_name(ledger)), ..self }
    }

    fn explicit_addresses(&self) -> Option<&[String]> {
        (self.addresses != LOCAL_NODES).then_some(&self.addresses)
    }

    /// The same nodes, for a reader that limits its rate.
    pub(crate) fn paced(&self, bytes_per_second: Option<u64>) -> Self {
        Self { is_slow: bytes_per_second.is_some_and(|rate| rate <= SLOW_BYTES_PER_SECOND), ..self.clone() }
    }

    /// The addresses of the nodes, and the TLS identity for connections to them.
    ///
    /// # Errors
    /// If a file is invalid; the message says what to do.
    pub(crate) fn access(&self) -> anyhow::Result<Access> {
        Ok(Access { addresses: self.addresses.clone(), tls: self.tls.identity()? })
    }

    /// Starts to build a client of the nodes, with a timeout that suits a waiting user.
    ///
    /// # Errors
    /// As [`Self::access`].
    pub(crate) fn client(&self) -> anyhow::Result<ClientBuilder> {
        Ok(self.ledger.into_iter().fold(self.access()?.client(), ClientBuilder::ledger).contact(CONTACT_TIMEOUT))
    }

    /// Sends a request to the ledger's nodes in turn, until one answers or reports a problem that the others would have as well.
    /// Waits briefly if all of them are starting or unreachable.
    pub(crate) async fn ask<C: ServiceConnection, T, F>(&self, ask: impl Fn(C) -> F) -> Result<T, Problem>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let access = self.access().map_err(|fault| Problem::new(ProblemKind::CertificateRefused, fault.to_string()))?;
        let (started, mut has_reported) = (Instant::now(), false);
        loop {
            let mut problems = Vec::new();
            for (address, addressing) in self.addresses.iter().zip(self.survey().await?) {
                match async { ask_addressed(&access, address, addressing?, self.is_slow, &ask).await }.await {
                    Err(problem) if problem.retry() == Retry::Elsewhere => problems.push(problem),
                    answer => return answer,
                }
            }
            let (time_limit, problem) = (startup_time_limit(&problems), most_informative(problems));
            if started.elapsed() >= time_limit {
                return Err(problem);
            }
            if problem.kind == ProblemKind::Starting && started.elapsed() >= QUIET_WAIT && !has_reported {
                eprintln!("waiting: {problem}");
                has_reported = true;
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// For each address, how to name the ledger there, or why it cannot be used.
    async fn survey(&self) -> Result<Vec<Result<Addressing, Problem>>, Problem> {
        if self.addresses.len() < 2 && self.ledger.is_none() {
            return Ok(vec![Ok(Addressing(None))]);
        }
        let client = self.client().and_then(|client| Ok(client.connect()?));
        let client = client.map_err(|fault| Problem::new(ProblemKind::Unreachable, fault.to_string()))?;
        let found = self.surveyor.get_or_init(|| client).survey().await?;
        Ok(found.into_iter().map(|ledger| ledger.map(Some).map(Addressing)).collect())
    }
}

/// How long to repeat a request that has failed at every node. A request that may have taken effect is never repeated.
fn startup_time_limit(problems: &[Problem]) -> Duration {
    let is_starting = |problem: &Problem| problem.kind == ProblemKind::Starting;
    let is_down = |problem: &Problem| problem.kind == ProblemKind::Unreachable && LedgerMismatch::of(problem).is_none();
    if problems.iter().any(|problem| problem.effect() == Effect::Unknown) {
        Duration::ZERO
    } else if problems.iter().any(is_starting) {
        STARTUP_TIMEOUT
    } else if problems.iter().all(is_down) {
        CONTACT_TIMEOUT
    } else {
        Duration::ZERO
    }
}

/// The last problem of a node that was reached, or else the reason why each node was not.
fn most_informative(problems: Vec<Problem>) -> Problem {
    let (unreachable, mut reached): (Vec<_>, Vec<_>) =
        problems.into_iter().partition(|problem| problem.kind == ProblemKind::Unreachable);
    let reasons = unreachable.into_iter().map(|problem| problem.message).reduce(|all, next| format!("{all}; {next}"));
    reached.pop().unwrap_or_else(|| {
        Problem::new(ProblemKind::Unreachable, reasons.as_deref().unwrap_or("no endpoint was specified"))
    })
}

/// Sends a request to one node.
pub(crate) async fn ask_one<C: ServiceConnection, T, F>(
    access: &Access,
    address: &str,
    ask: impl Fn(C) -> F,
) -> Result<T, Problem>
where
    F: Future<Output = Result<Response<T>, Status>>,
{
    ask_addressed(access, address, Addressing(None), false, ask).await
}

async fn ask_addressed<C: ServiceConnection, T, F>(
    access: &Access,
    address: &str,
    addressing: Addressing,
    is_slow: bool,
    ask: impl Fn(C) -> F,
) -> Result<T, Problem>
where
    F: Future<Output = Result<Response<T>, Status>>,
{
    let client = connect(access, address, addressing, is_slow).await?;
    match timeout(ANSWER_TIMEOUT, ask(client)).await {
        // a status with a source is the connection's failure, not the node's answer
        Ok(Err(status)) if access.tls.is_none() && std::error::Error::source(&status).is_some() => {
            let problem = Problem::from(&status);
            Err(Problem { message: format!("{} (if {address} uses TLS, pass --tls-ca)", problem.message), ..problem })
        }
        Ok(answer) => Ok(answer.map_err(|status| Problem::from(&status))?.into_inner()),
        Err(_elapsed) => Err(Problem::new(ProblemKind::Timeout, format!("{address} did not respond"))),
    }
}

async fn connect<C: ServiceConnection>(
    access: &Access,
    address: &str,
    addressing: Addressing,
    is_slow: bool,
) -> Result<C, Problem> {
    let configure = if is_slow { with_window::<SLOW_WINDOW_BYTES> } else { with_window::<WINDOW_BYTES> };
    Ok(C::over(access.channel(address, CONNECT_TIMEOUT, configure).await?, addressing))
}

fn with_window<const BYTES: u32>(endpoint: Endpoint) -> Endpoint {
    endpoint
        .http2_keep_alive_interval(KEEP_ALIVE)
        .keep_alive_timeout(KEEP_ALIVE)
        .initial_stream_window_size(BYTES)
        .initial_connection_window_size(2 * BYTES)
}

/// Converts a problem to the error of a command, with advice. With `--json`, also prints it as JSON to standard output.
pub(crate) fn failed(problem: &Problem, as_json: bool) -> anyhow::Error {
    if as_json {
        println!("{}", json::problem(problem));
    }
    let advice = problem.kind.entry().advice;
    anyhow!("{problem}\n  What to do: {advice}")
}

/// Rewords a broken connection for a request that changes nothing, and so has no outcome that could be unknown.
pub(crate) fn failed_read(problem: Problem) -> Problem {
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
            ([Unreachable, Unreachable], CONTACT_TIMEOUT),
            ([Starting, Unreachable], STARTUP_TIMEOUT),
            ([Timeout, Starting], Duration::ZERO),
            ([NoLeader, Unreachable], Duration::ZERO),
            ([CertificateRefused, Unreachable], Duration::ZERO),
        ] {
            assert_eq!(startup_time_limit(&kinds.map(|kind| Problem::new(kind, ""))), expected, "{kinds:?}");
        }
    }
}
