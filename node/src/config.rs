//! The settings of nodes and validators.
//!
//! [`mod@service::settings`] reads the settings into [`NodeSettings`] or [`ValidatorSettings`], where every value is
//! optional. Validating them and applying defaults gives a [`NodeConfig`] or [`ValidatorConfig`].

use std::net::SocketAddr;
use std::num::{NonZeroU32, NonZeroU64};
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use ledger::protocol::Protocol;
use serde::{Deserialize, Serialize};
use service::resources;
use service::settings::{
    AddressList, ConfigFault, LogFormat, MemberList, TlsSettings, check_range, deserialize_byte_count,
    loopback_address, parse_byte_count, resolve_cluster_name, trim_setting,
};
use state::FlushThresholds;
use storage::KvOptions;

use crate::gateway::ClientRate;
use crate::integrity::ScrubOptions;
use crate::round_trips::RTT_MS_MAX;

service::settings! {
    /// A node's settings from flags, environment variables or a file, before defaults are applied.
    NodeSettings {
        /// Node id, 1 or higher. Never reuse an id, even after the node has lost its disk
        #[arg(long, env = "SERIATIM_ID", value_name = "ID")]
        id: u64,
        /// Ledger name, which is part of every transaction and cannot be changed. It must be unique, because ledgers
        /// with the same name accept each other's transactions
        #[arg(long, env = "SERIATIM_CLUSTER", value_name = "NAME")]
        cluster: String,
        /// Directory for this node's data [default: data/node-<ID>]
        #[arg(long, env = "SERIATIM_DATA_DIR", value_name = "DIRECTORY")]
        data_dir: PathBuf,
        /// Address to serve gRPC on, for clients and other nodes; port 0 picks a free port [default: 127.0.0.1:7400]
        #[arg(long, env = "SERIATIM_LISTEN", value_name = "ADDRESS")]
        listen: SocketAddr,
        /// Address to serve HTTP on (JSON, health, metrics); port 0 picks a free port [default: 127.0.0.1:7480]
        #[arg(long, env = "SERIATIM_HTTP_LISTEN", value_name = "ADDRESS")]
        http_listen: SocketAddr,
        /// gRPC address advertised to clients and peers; {hostname} expands to the host name [default: this node's
        /// address in --members, or --listen]
        #[arg(long, env = "SERIATIM_ADVERTISE", value_name = "HOST:PORT")]
        advertise: String,
        /// HTTP address advertised to clients; {hostname} expands to the host name [default: --http-listen]
        #[arg(long, env = "SERIATIM_HTTP_ADVERTISE", value_name = "HOST:PORT")]
        http_advertise: String,
        /// Initial cluster members. A node that joins later contacts them to check its membership, and also needs
        /// --advertise
        #[arg(long, env = "SERIATIM_MEMBERS", value_name = "1=HOST:PORT,2=HOST:PORT,…")]
        members: MemberList,
        /// Form the cluster if it does not exist. Remove this flag once the cluster has formed, so that nodes with
        /// empty disks never create a new ledger [default: false]
        #[arg(long, env = "SERIATIM_INITIALIZE", value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
        initialize: bool,
        /// Ignore --initialize at every start after this time, such as 2027-03-31T12:00:00Z, so that the flag need not be
        /// removed [default: no limit]
        #[arg(long, env = "SERIATIM_INITIALIZE_UNTIL", value_name = "TIME")]
        initialize_until: String,
        /// Addresses of validators that do not announce themselves. List the other nodes to use them as validators
        #[arg(long, env = "SERIATIM_VALIDATORS", value_name = "HOST:PORT,…")]
        validators: AddressList,
        /// The node usually validates bundles up to this size itself, which is faster than calling a validator. 0 sends
        /// all bundles to validators [default: 32768]
        #[arg(long, env = "SERIATIM_LOCAL_VALIDATION_BYTES", value_name = "BYTES", value_parser = parse_byte_count::<usize>)]
        #[serde(deserialize_with = "deserialize_byte_count")]
        local_validation_bytes: usize,
        /// File with this node's private key, created at the first start [default: <DATA_DIR>/node.key]
        #[arg(long, env = "SERIATIM_KEY_FILE", value_name = "FILE")]
        key_file: PathBuf,
        /// Set to `key` for one start to replace a lost key file with a new key [default: refuse to start]
        #[arg(long, env = "SERIATIM_ACCEPT_LOST", value_name = "STATE")]
        #[serde(deserialize_with = "service::settings::deserialize_list")]
        accept_lost: String,
        /// PEM file with the cluster's CA certificate. Set it together with --tls-certificate and --tls-key to enable
        /// TLS on all connections. TLS is off by default
        #[arg(long, env = "SERIATIM_TLS_CA", value_name = "FILE")]
        tls_ca: PathBuf,
        /// PEM file with this process's TLS certificate, which specifies its role. Reloaded when the file changes
        #[arg(long, env = "SERIATIM_TLS_CERTIFICATE", value_name = "FILE")]
        tls_certificate: PathBuf,
        /// PEM file with the private key of the TLS certificate
        #[arg(long, env = "SERIATIM_TLS_KEY", value_name = "FILE")]
        tls_key: PathBuf,
        /// File with the CA's certificate revocation list, in PEM or DER form. Reloaded when the file changes
        #[arg(long, env = "SERIATIM_TLS_CRL", value_name = "FILE")]
        tls_crl: PathBuf,
        /// Refuse callers that have no certificate of the CA, except for health probes and metrics [default: false]
        #[arg(long, env = "SERIATIM_REQUIRE_CLIENT_CERTIFICATE", value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
        require_client_certificate: bool,
        /// Maximum expected round-trip time between nodes, up to 500. Values above the default lengthen the heartbeat
        /// interval and election timeout proportionally [default: 100]
        #[arg(long, env = "SERIATIM_MAX_RTT_MS", value_name = "MILLISECONDS")]
        max_rtt_ms: u64,
        /// Preferred leaders, highest priority first. Use the same list on every node [default: any node may lead]
        #[arg(long, env = "SERIATIM_PREFERRED_LEADERS", value_name = "ID,…")]
        #[serde(deserialize_with = "service::settings::deserialize_list")]
        preferred_leaders: String,
        /// Time without leader contact before a follower starts an election, randomised up to 1.23 times this value.
        /// Overrides --max-rtt-ms [default: 650]
        #[arg(long, env = "SERIATIM_ELECTION_TIMEOUT_MS", value_name = "MILLISECONDS")]
        election_timeout_ms: u64,
        /// Raft log size that triggers compaction [default: 1073741824, 1 GiB]
        #[arg(long, env = "SERIATIM_LOG_BYTES_MAX", value_name = "BYTES", value_parser = parse_byte_count::<u64>)]
        #[serde(deserialize_with = "deserialize_byte_count")]
        log_bytes_max: u64,
        /// Size of the tables' block cache, such as 512MiB. It must fit in memory [default: a sixteenth of the memory of the machine or its cgroup, from 128 MiB to 4 GiB]
        #[arg(long, env = "SERIATIM_CACHE_BYTES", value_name = "BYTES", value_parser = parse_byte_count::<usize>)]
        #[serde(deserialize_with = "deserialize_byte_count")]
        cache_bytes: usize,
        /// Memory limit of the history filter, from 1MiB to the size of memory. The filter detects new ids without a disk read, and needs 1 to 4 bytes per id [default: the larger of 256 MiB and an eighth of the memory of the machine or its cgroup]
        #[arg(long, env = "SERIATIM_FILTER_BYTES", value_name = "BYTES", value_parser = parse_byte_count::<usize>)]
        #[serde(deserialize_with = "deserialize_byte_count")]
        filter_bytes: usize,
        /// Threads that flush and compact the tables, from 2 to 64 [default: one per two cores, from 3 to 8]
        #[arg(long, env = "SERIATIM_BACKGROUND_THREADS", value_name = "COUNT")]
        background_threads: i32,
        /// Write rate limit for flushes and compaction. Leave some disk bandwidth for the Raft log [default: 128 MiB
        /// per four cores, from 128 to 512 MiB]
        #[arg(long, env = "SERIATIM_WRITE_BYTES_PER_SECOND", value_name = "BYTES", value_parser = parse_byte_count::<i64>)]
        #[serde(deserialize_with = "deserialize_byte_count")]
        write_bytes_per_second: i64,
        /// Changed rows buffered in memory before a flush, from 1000 to 1000000. Lower values save memory but cause
        /// more compaction [default: 200000]
        #[arg(long, env = "SERIATIM_FLUSH_ROWS", value_name = "COUNT")]
        flush_rows: usize,
        /// Read rate limit for scrubbing the tables and the log [default: 16777216, 16 MiB]
        #[arg(long, env = "SERIATIM_SCRUB_BYTES_PER_SECOND", value_name = "BYTES", value_parser = parse_byte_count::<u64>)]
        #[serde(deserialize_with = "deserialize_byte_count")]
        scrub_bytes_per_second: u64,
        /// Maximum interval between the starts of scrub passes, such as 6h; small ledgers are scrubbed more often. With
        /// `off`, only `seriatim admin scrub` starts a pass [default: 24h]
        #[arg(long, env = "SERIATIM_SCRUB_INTERVAL", value_name = "TIME")]
        scrub_interval: String,
        /// Maximum admitted transactions awaiting an outcome. Above this limit, clients are asked to retry later
        /// [default: 16384]
        #[arg(long, env = "SERIATIM_QUEUED_TRANSACTIONS_MAX", value_name = "COUNT")]
        queued_transactions_max: usize,
        /// Transactions per second that one client may submit to this node. Excess submissions are delayed, or refused
        /// with a retry delay. Clients are identified by their TLS certificate's subject, or otherwise by address
        /// [default: no limit]
        #[arg(long, env = "SERIATIM_CLIENT_RATE_MAX", value_name = "COUNT")]
        client_rate_max: u32,
        /// Transactions that one client may submit in a burst after being idle [default: --client-rate-max]
        #[arg(long, env = "SERIATIM_CLIENT_BURST_MAX", value_name = "COUNT")]
        client_burst_max: u32,
        /// Threads for parallel work [default: one per core]
        #[arg(long, env = "SERIATIM_COMPUTE_THREADS", value_name = "COUNT")]
        compute_threads: usize,
        /// Today's date in UTC, to confirm that the clock is right. The node then follows a clock step that its peers
        /// are ignoring. A single voter needs it if the clock is more than 28 days past the last batch [default: none]
        #[arg(long, env = "SERIATIM_ACCEPT_CLOCK", value_name = "YYYY-MM-DD")]
        accept_clock: String,
        /// Assume that the ledger has governors. A joining node then never trusts state from a single member, even if
        /// the others are unreachable [default: true if any of --members reports governors]
        #[arg(long, env = "SERIATIM_GOVERNED", value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
        governed: bool,
        /// Accept the leader's snapshot without a co-signature if it has this state hash (see `verify backup`). Required
        /// for the second node of a ledger with governors [default: two members must co-sign the state]
        #[arg(long, env = "SERIATIM_ACCEPT_STATE", value_name = "HASH")]
        accept_state: String,
        /// Shift this node's clock. Only for clock skew tests
        #[arg(long, env = "SERIATIM_CLOCK_OFFSET_MS", value_name = "MILLISECONDS", allow_hyphen_values = true, hide = true)]
        clock_offset_ms: i64,
        /// Newest protocol version to support, to imitate an older binary. Only for upgrade tests
        #[arg(long, env = "SERIATIM_PROTOCOL_NEWEST", value_name = "VERSION", hide = true)]
        protocol_newest: u8,
        /// For benchmarks only: delay every submission by the time that this cost model predicts, "slow-ledger" (250 ms per transaction) or
        /// "slow-ledger,processors=N,slowdown=N" [default: no delay]
        #[arg(long, env = "SERIATIM_COST_MODEL", value_name = "MODEL")]
        cost_model: String,
        /// Format of log lines [default: text]
        #[arg(long, env = "SERIATIM_LOG_FORMAT", value_name = "FORMAT")]
        log_format: LogFormat,
    }
}

service::settings! {
    /// A validator's settings from flags, environment variables or a file, before defaults are applied.
    ValidatorSettings {
        /// The ledger's name
        #[arg(long, env = "SERIATIM_CLUSTER", value_name = "NAME")]
        cluster: String,
        /// Address to serve gRPC on, for nodes; port 0 picks a free port [default: 127.0.0.1:7500]
        #[arg(long, env = "SERIATIM_LISTEN", value_name = "ADDRESS")]
        listen: SocketAddr,
        /// Address to serve health and metrics on; port 0 picks a free port [default: 127.0.0.1:7580]
        #[arg(long, env = "SERIATIM_HTTP_LISTEN", value_name = "ADDRESS")]
        http_listen: SocketAddr,
        /// gRPC address advertised to nodes; {hostname} expands to the host name [default: --listen]
        #[arg(long, env = "SERIATIM_ADVERTISE", value_name = "HOST:PORT")]
        advertise: String,
        /// Addresses of the nodes to which this validator announces itself
        #[arg(long, env = "SERIATIM_NODES", value_name = "HOST:PORT,…")]
        nodes: AddressList,
        /// File with this validator's private key, created at the first start [default: data/validator.key]
        #[arg(long, env = "SERIATIM_KEY_FILE", value_name = "FILE")]
        key_file: PathBuf,
        /// Set to `key` for one start to replace a lost key file with a new key [default: refuse to start]
        #[arg(long, env = "SERIATIM_ACCEPT_LOST", value_name = "STATE")]
        #[serde(deserialize_with = "service::settings::deserialize_list")]
        accept_lost: String,
        /// PEM file with the cluster's CA certificate. Set it together with --tls-certificate and --tls-key to enable
        /// TLS on all connections. TLS is off by default
        #[arg(long, env = "SERIATIM_TLS_CA", value_name = "FILE")]
        tls_ca: PathBuf,
        /// PEM file with this process's TLS certificate, which specifies its role. Reloaded when the file changes
        #[arg(long, env = "SERIATIM_TLS_CERTIFICATE", value_name = "FILE")]
        tls_certificate: PathBuf,
        /// PEM file with the private key of the TLS certificate
        #[arg(long, env = "SERIATIM_TLS_KEY", value_name = "FILE")]
        tls_key: PathBuf,
        /// File with the CA's certificate revocation list, in PEM or DER form. Reloaded when the file changes
        #[arg(long, env = "SERIATIM_TLS_CRL", value_name = "FILE")]
        tls_crl: PathBuf,
        /// Maximum bundles validated concurrently. Above this limit, nodes are asked to retry later [default: 16]
        #[arg(long, env = "SERIATIM_CONCURRENT_BUNDLES_MAX", value_name = "COUNT")]
        concurrent_bundles_max: usize,
        /// Threads for parallel work [default: one per core]
        #[arg(long, env = "SERIATIM_COMPUTE_THREADS", value_name = "COUNT")]
        compute_threads: usize,
        /// For benchmarks only: simulate a single-core validator that needs this much time per transaction [default: no
        /// delay]
        #[arg(long, env = "SERIATIM_WAIT_PER_TRANSACTION_US", value_name = "MICROSECONDS")]
        wait_per_transaction_us: u64,
        /// Format of log lines [default: text]
        #[arg(long, env = "SERIATIM_LOG_FORMAT", value_name = "FORMAT")]
        log_format: LogFormat,
    }
}

/// The complete configuration of a node.
#[derive(Debug, Clone, PartialEq)]
pub struct NodeConfig {
    /// The node id, starting at 1.
    pub id: u64,
    /// The ledger's name.
    pub cluster: String,
    /// The directory of the node's data.
    pub data_dir: PathBuf,
    /// The address that gRPC listens on.
    pub grpc_listen_address: SocketAddr,
    /// The address that HTTP listens on.
    pub http_listen_address: SocketAddr,
    /// The gRPC address that others connect to; `None` means the listening address.
    pub advertised_grpc_address: Option<String>,
    /// The HTTP address that others connect to; `None` means the listening address.
    pub advertised_http_address: Option<String>,
    /// The initial members of the cluster.
    pub members: MemberList,
    /// Whether this node may form the cluster.
    pub may_initialize_cluster: bool,
    /// Whether the `--initialize` flag was given but is ignored, because the `--initialize-until` time has passed.
    pub has_initialize_deadline_passed: bool,
    /// The addresses of statically configured validators, which do not announce themselves to the node.
    pub validators: AddressList,
    /// The size of the largest bundle that the node validates itself even when validators are available.
    pub local_validation_bytes_max: usize,
    /// The file with the node's private key.
    pub key_file: PathBuf,
    /// The value of `--accept-lost`. If it is `key`, the node replaces a lost key file instead of refusing to start.
    pub accepted_data_loss: Option<String>,
    /// Certificate files; `None` leaves connections unsecured.
    pub tls: Option<TlsSettings>,
    /// The minimum election timeout. The actual timeout is randomised up to 1.23 times this value.
    pub election_timeout: Option<Duration>,
    /// The longest expected round trip between two nodes.
    pub rtt_max: Option<Duration>,
    /// The ids of the preferred leaders, highest priority first.
    pub preferred_leaders: Vec<u64>,
    /// The size of the Raft log that triggers compaction, in bytes.
    pub log_bytes_max: Option<u64>,
    /// The database's block cache size, background thread count and write rate limit.
    pub database_options: KvOptions,
    /// The memory limit, in bytes, of the filter that detects new ids without a disk read.
    pub history_filter_bytes_max: usize,
    /// The number of changed rows that triggers a flush.
    pub flush_threshold_rows: usize,
    /// The rate limit and interval for scrubbing.
    pub scrub: ScrubOptions,
    /// The maximum number of admitted transactions that are awaiting an outcome.
    pub queued_transactions_max: Option<usize>,
    /// The submission rate limit for each client.
    pub client_rate: Option<ClientRate>,
    /// Threads for parallel work; 0 means one per core.
    pub compute_threads: usize,
    /// The number of threads for incoming connections, besides the caller's runtime, which runs Raft.
    pub server_threads: usize,
    /// The date from `--accept-clock`, as Unix milliseconds at midnight UTC. A node that starts on this date
    /// trusts its clock.
    pub confirmed_date_unix_ms: Option<u64>,
    /// Whether the node assumes that the ledger has governors, as set by `--governed`.
    pub expects_governed_ledger: bool,
    /// The state hash from `--accept-state`. The node accepts a snapshot with this hash even without a co-signature.
    pub trusted_snapshot_state_hash: Option<ledger::Hash>,
    /// Milliseconds added to this node's clock, for tests; 0 in production.
    pub clock_offset_ms: i64,
    /// The newest protocol version that the node supports. Lower than the binary's version only in upgrade tests.
    pub newest_supported_protocol: Protocol,
    /// The test harness's cost model for delaying submissions, as text. For benchmarks only.
    pub benchmark_cost_model: Option<String>,
    /// The format of log lines.
    pub log_format: LogFormat,
}

/// The complete configuration of a validator.
#[derive(Debug, Clone, PartialEq)]
pub struct ValidatorConfig {
    /// The ledger's name.
    pub cluster: String,
    /// The address that gRPC listens on.
    pub grpc_listen_address: SocketAddr,
    /// The address that HTTP listens on.
    pub http_listen_address: SocketAddr,
    /// The gRPC address that nodes connect to; `None` means the listening address.
    pub advertised_grpc_address: Option<String>,
    /// The nodes that the validator announces itself to.
    pub nodes: AddressList,
    /// The file with the validator's private key.
    pub key_file: PathBuf,
    /// The value of `--accept-lost`. If it is `key`, the validator replaces a lost key file instead of refusing to
    /// start.
    pub accepted_data_loss: Option<String>,
    /// Certificate files; `None` leaves connections unsecured.
    pub tls: Option<TlsSettings>,
    /// The maximum number of bundles that are validated concurrently.
    pub concurrent_bundles_max: Option<usize>,
    /// Threads for parallel work; 0 means one per core.
    pub compute_threads: usize,
    /// Artificial delay of each response, per transaction in the bundle; for benchmarks only.
    pub artificial_delay_per_transaction: Duration,
    /// The format of log lines.
    pub log_format: LogFormat,
}

impl TryFrom<NodeSettings> for NodeConfig {
    type Error = ConfigFault;

    fn try_from(settings: NodeSettings) -> Result<Self, ConfigFault> {
        let id = settings.id.unwrap_or(1);
        if id == 0 {
            return Err(ConfigFault::InvalidSettings("--id 0 is invalid: node ids start at 1".to_owned()));
        }
        let members = settings.members.unwrap_or_default();
        let member_address = members.get(id).map(|address| address.as_str().to_owned());
        if !members.is_empty() && member_address.is_none() && settings.advertise.is_none() {
            let message = format!(
                "--members does not list this node ({id}). Add it to the list, or correct --id. If the node is \
                 joining an existing cluster, set --advertise HOST:PORT, the address at which the members reach it"
            );
            return Err(ConfigFault::InvalidSettings(message));
        }
        let data_dir = settings.data_dir.unwrap_or_else(|| PathBuf::from(format!("data/node-{id}")));
        let advertise = trim_setting("--advertise", settings.advertise)?.or(member_address);
        let listen = settings.listen.unwrap_or_else(|| loopback_address(7400));
        require_advertised_address(listen, advertise.as_deref())?;
        let initialize = settings.initialize.unwrap_or(false);
        let is_too_late = has_initialize_deadline_passed(settings.initialize_until.as_deref().unwrap_or_default())?;
        Ok(Self {
            id,
            cluster: resolve_cluster_name(settings.cluster)?,
            key_file: settings.key_file.unwrap_or_else(|| data_dir.join("node.key")),
            accepted_data_loss: settings.accept_lost,
            tls: TlsSettings::combine(
                [settings.tls_ca, settings.tls_certificate, settings.tls_key],
                settings.tls_crl,
                settings.require_client_certificate,
            )?,
            data_dir,
            grpc_listen_address: listen,
            http_listen_address: settings.http_listen.unwrap_or_else(|| loopback_address(7480)),
            advertised_grpc_address: advertise,
            advertised_http_address: trim_setting("--http-advertise", settings.http_advertise)?,
            members,
            may_initialize_cluster: initialize && !is_too_late,
            has_initialize_deadline_passed: initialize && is_too_late,
            validators: settings.validators.unwrap_or_default(),
            local_validation_bytes_max: settings.local_validation_bytes.unwrap_or(32 * 1024),
            election_timeout: settings.election_timeout_ms.map(Duration::from_millis),
            rtt_max: settings.max_rtt_ms.map(validate_rtt_max).transpose()?,
            preferred_leaders: parse_preferred_leaders(settings.preferred_leaders.as_deref().unwrap_or_default())?,
            log_bytes_max: settings.log_bytes_max,
            history_filter_bytes_max: resolve_history_filter_bytes(settings.filter_bytes)?,
            database_options: resolve_database_options(
                settings.cache_bytes,
                settings.background_threads,
                settings.write_bytes_per_second,
            )?,
            flush_threshold_rows: check_range("--flush-rows", settings.flush_rows, 1_000..=1_000_000)?
                .unwrap_or(FlushThresholds::default().row_count),
            scrub: resolve_scrub_options(settings.scrub_bytes_per_second, settings.scrub_interval.as_deref())?,
            queued_transactions_max: settings.queued_transactions_max,
            client_rate: resolve_client_rate(settings.client_rate_max, settings.client_burst_max)?,
            compute_threads: settings.compute_threads.unwrap_or(0),
            server_threads: 0,
            confirmed_date_unix_ms: settings.accept_clock.as_deref().map(parse_date_as_unix_ms).transpose()?,
            expects_governed_ledger: settings.governed.unwrap_or(false),
            trusted_snapshot_state_hash: settings.accept_state.as_deref().map(parse_state_hash).transpose()?,
            clock_offset_ms: settings.clock_offset_ms.unwrap_or(0),
            newest_supported_protocol: settings.protocol_newest.and_then(Protocol::new).unwrap_or(Protocol::NEWEST),
            benchmark_cost_model: settings.cost_model,
            log_format: settings.log_format.unwrap_or_default(),
        })
    }
}

/// Whether the `--initialize-until` time has passed. An empty value means no limit, because deployment templates expand
/// unset variables to empty strings.
fn has_initialize_deadline_passed(until: &str) -> Result<bool, ConfigFault> {
    if until.trim().is_empty() {
        return Ok(false);
    }
    let until = humantime::parse_rfc3339_weak(until.trim()).map_err(|fault| {
        ConfigFault::InvalidSettings(format!(
            "--initialize-until {until} is invalid ({fault}): use a UTC time such as 2027-03-31T12:00:00Z"
        ))
    })?;
    Ok(until.elapsed().is_ok())
}

/// Validates `--max-rtt-ms`. Above the limit, a TLS handshake and a probe would exceed the fixed connection timeouts.
fn validate_rtt_max(millis: u64) -> Result<Duration, ConfigFault> {
    let too_long = || {
        ConfigFault::InvalidSettings(format!(
            "--max-rtt-ms {millis} is above the limit of {RTT_MS_MAX}: place the nodes closer together"
        ))
    };
    (millis <= RTT_MS_MAX).then(|| Duration::from_millis(millis)).ok_or_else(too_long)
}

fn parse_preferred_leaders(text: &str) -> Result<Vec<u64>, ConfigFault> {
    let ids = text.trim().trim_matches(['"', '\'']).split([',', ' ']).filter(|id| !id.is_empty());
    ids.map(|id| id.parse().ok().map(NonZeroU64::get)).collect::<Option<_>>().ok_or_else(|| {
        ConfigFault::InvalidSettings(format!(
            "--preferred-leaders {text:?} is invalid: specify node ids separated by commas, such as 1,2"
        ))
    })
}

fn resolve_database_options(
    cache: Option<usize>,
    threads: Option<i32>,
    rate: Option<i64>,
) -> Result<KvOptions, ConfigFault> {
    let memory = resources::memory_limit_bytes();
    let default = KvOptions::for_machine(resources::available_cores().get(), memory);
    Ok(KvOptions {
        block_cache_bytes: check_range("--cache-bytes", cache, 1 << 20..=memory.unwrap_or(1 << 40))?
            .unwrap_or(default.block_cache_bytes),
        background_thread_count: check_range("--background-threads", threads, 2..=64)?
            .unwrap_or(default.background_thread_count),
        write_bytes_per_second: check_range("--write-bytes-per-second", rate, 1 << 20..=1 << 40)?
            .unwrap_or(default.write_bytes_per_second),
        ..default
    })
}

fn resolve_history_filter_bytes(configured: Option<usize>) -> Result<usize, ConfigFault> {
    let memory = resources::memory_limit_bytes();
    let default = (memory.unwrap_or_default() / 8).max(state::FILTER_BYTES_DEFAULT);
    Ok(check_range("--filter-bytes", configured, 1 << 20..=memory.unwrap_or(1 << 40))?.unwrap_or(default))
}

fn resolve_scrub_options(rate: Option<u64>, interval: Option<&str>) -> Result<ScrubOptions, ConfigFault> {
    let default = ScrubOptions::default();
    const SCRUB_INTERVAL_SECONDS_MAX: u64 = 1_000_000 * 31_557_600;
    let interval = match interval.map(str::trim) {
        None => default.interval,
        Some(text) if text.eq_ignore_ascii_case("off") => None,
        Some(text) => Some(humantime::parse_duration(text).ok().filter(|it| (1..=SCRUB_INTERVAL_SECONDS_MAX).contains(&it.as_secs())).ok_or_else(|| {
            ConfigFault::InvalidSettings(format!(
                "--scrub-interval {text:?} is invalid: specify a duration of at least 1s and at most a million years, such as 6h, or off"
            ))
        })?),
    };
    let zero = "--scrub-bytes-per-second must be above 0. To disable scrubbing, use --scrub-interval off";
    let rate = rate.map_or(Some(default.bytes_per_second), NonZeroU64::new);
    Ok(ScrubOptions { bytes_per_second: rate.ok_or_else(|| ConfigFault::InvalidSettings(zero.to_owned()))?, interval })
}

fn parse_state_hash(text: &str) -> Result<ledger::Hash, ConfigFault> {
    text.trim().to_ascii_lowercase().parse().map_err(|_reason| {
        let advice = "specify the 64 hexadecimal digits that `seriatim backup verify` prints as the state";
        ConfigFault::InvalidSettings(format!("--accept-state {text:?} is not a hash: {advice}"))
    })
}

/// Parses a `YYYY-MM-DD` date into Unix milliseconds at midnight UTC.
fn parse_date_as_unix_ms(day: &str) -> Result<u64, ConfigFault> {
    let time = humantime::parse_rfc3339(&format!("{}T00:00:00Z", day.trim())).ok();
    let millis = time.and_then(|time| u64::try_from(time.duration_since(std::time::UNIX_EPOCH).ok()?.as_millis()).ok());
    millis.ok_or_else(|| {
        ConfigFault::InvalidSettings(format!("--accept-clock {day} is not a date: use the format 2027-03-31"))
    })
}

impl TryFrom<ValidatorSettings> for ValidatorConfig {
    type Error = ConfigFault;

    fn try_from(settings: ValidatorSettings) -> Result<Self, ConfigFault> {
        let listen = settings.listen.unwrap_or_else(|| loopback_address(7500));
        let advertise = trim_setting("--advertise", settings.advertise)?;
        require_advertised_address(listen, advertise.as_deref())?;
        Ok(Self {
            cluster: resolve_cluster_name(settings.cluster)?,
            grpc_listen_address: listen,
            http_listen_address: settings.http_listen.unwrap_or_else(|| loopback_address(7580)),
            advertised_grpc_address: advertise,
            nodes: settings.nodes.unwrap_or_default(),
            key_file: settings.key_file.unwrap_or_else(|| PathBuf::from("data/validator.key")),
            accepted_data_loss: settings.accept_lost,
            tls: TlsSettings::combine(
                [settings.tls_ca, settings.tls_certificate, settings.tls_key],
                settings.tls_crl,
                None,
            )?,
            concurrent_bundles_max: settings.concurrent_bundles_max,
            compute_threads: settings.compute_threads.unwrap_or(0),
            artificial_delay_per_transaction: Duration::from_micros(settings.wait_per_transaction_us.unwrap_or(0)),
            log_format: settings.log_format.unwrap_or_default(),
        })
    }
}

fn resolve_client_rate(per_second: Option<u32>, burst: Option<u32>) -> Result<Option<ClientRate>, ConfigFault> {
    let settings_error = |message: &str| Err(ConfigFault::InvalidSettings(message.to_owned()));
    let Some(per_second) = per_second else {
        return match burst {
            None => Ok(None),
            Some(_) => settings_error("--client-burst-max needs --client-rate-max: set both, or neither"),
        };
    };
    match (NonZeroU32::new(per_second), NonZeroU32::new(burst.unwrap_or(per_second))) {
        (Some(per_second_max), Some(burst_max)) => Ok(Some(ClientRate { per_second_max, burst_max })),
        _ => settings_error("--client-rate-max and --client-burst-max must be at least 1: omit them for no limit"),
    }
}

/// Requires an advertised address if the process listens on a wildcard address, which peers cannot connect to.
fn require_advertised_address(listen: SocketAddr, advertise: Option<&str>) -> Result<(), ConfigFault> {
    if listen.ip().is_unspecified() && advertise.is_none() {
        let message = format!(
            "--listen {listen} is a wildcard address, which others cannot connect to: set --advertise HOST:PORT, the \
             address at which others reach this process"
        );
        return Err(ConfigFault::InvalidSettings(message));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use service::settings::Settings;

    use super::*;

    fn settings_from_toml(text: &str) -> NodeSettings {
        toml::from_str(text).unwrap()
    }

    #[test]
    fn flags_override_individual_settings_from_the_file() {
        let flags = NodeSettings { id: Some(3), ..NodeSettings::default() };
        let file = settings_from_toml(
            "id = 4\ncluster = \"venue\"\nmembers = \"3=a:1,4=b:2\"\ninitialize = true\nlog-format = \"json\"",
        );
        let config = NodeConfig::try_from(flags.or(file)).unwrap();
        assert_eq!((config.id, config.cluster.as_str(), config.may_initialize_cluster), (3, "venue", true));
        assert_eq!(config.advertised_grpc_address.as_deref(), Some("a:1"));
        assert_eq!(config.log_format, LogFormat::Json);
        assert_eq!(config.data_dir, PathBuf::from("data/node-3"));
    }

    #[test]
    fn initialize_has_no_effect_after_its_time_limit() {
        for (until, expected) in
            [("", (true, false)), ("9999-01-01T00:00:00Z", (true, false)), ("2020-01-01T00:00:00Z", (false, true))]
        {
            let config =
                NodeConfig::try_from(settings_from_toml(&format!("initialize = true\ninitialize-until = {until:?}")))
                    .unwrap();
            assert_eq!((config.may_initialize_cluster, config.has_initialize_deadline_passed), expected, "{until}");
        }
    }

    #[test]
    fn line_endings_are_trimmed_from_settings() {
        let config =
            NodeConfig::try_from(settings_from_toml("cluster = \"venue\\r\"\nadvertise = \" a:1\\r\\n\"")).unwrap();
        assert_eq!((config.cluster.as_str(), config.advertised_grpc_address.as_deref()), ("venue", Some("a:1")));
    }

    #[test]
    fn an_unknown_setting_is_refused() {
        assert!(toml::from_str::<NodeSettings>("identity = 4").is_err());
        assert!(toml::from_str::<ValidatorSettings>("members = \"1=a:1\"").is_err());
    }

    #[test]
    fn settings_that_contradict_one_another_are_refused_with_advice() {
        let table = [
            ("id = 0", "start at 1"),
            ("initialize-until = \"tomorrow\"", "use a UTC time"),
            ("id = 3\nmembers = \"1=a:1,2=b:2\"", "does not list this node"),
            ("listen = \"0.0.0.0:7400\"", "--advertise"),
            ("cluster = \"\"", "is empty"),
            ("cluster = \"ven\\tue\"", "control characters"),
            ("client-rate-max = 0", "must be at least 1"),
            ("client-rate-max = 5\nclient-burst-max = 0", "must be at least 1"),
            ("client-burst-max = 5", "set both"),
            ("tls-ca = \"ca.crt\"", "must be used together"),
            ("tls-certificate = \"a.crt\"\ntls-key = \"a.key\"", "must be used together"),
        ];
        for (text, advice) in table {
            let refused = NodeConfig::try_from(settings_from_toml(text)).unwrap_err().to_string();
            assert!(refused.contains(advice), "{text}: {refused}");
        }
    }

    #[test]
    fn a_node_that_joins_later_is_not_an_initial_member() {
        let text = "id = 4\nmembers = \"1=a:1,2=b:2\"\nadvertise = \"d:4\"\ninitialize = true";
        let config = NodeConfig::try_from(settings_from_toml(text)).unwrap();
        assert_eq!((config.advertised_grpc_address.as_deref(), config.members.get(4)), (Some("d:4"), None));
    }

    #[test]
    fn help_shows_the_defaults_that_other_crates_set() {
        let help = |command: clap::Command, id: &str| {
            let argument = command.get_arguments().find(|argument| argument.get_id() == id).unwrap().clone();
            argument.get_help().unwrap().to_string()
        };
        let node = |id| help(NodeSettings::augment_args(clap::Command::new("node")), id);
        let validator = |id| help(ValidatorSettings::augment_args(clap::Command::new("validator")), id);
        let raft = sequencer::SequencerOptions::new(1);
        let table = [
            (node("election_timeout_ms"), raft.election_timeout_min.as_millis().to_string()),
            (node("max_rtt_ms"), raft.rtt_max().as_millis().to_string()),
            (node("log_bytes_max"), raft.log_bytes_max.to_string()),
            (
                node("queued_transactions_max"),
                crate::gateway::GatewayOptions::default().queued_transactions_max.to_string(),
            ),
            (
                validator("concurrent_bundles_max"),
                validator::ServiceOptions::default().concurrent_bundles_max.to_string(),
            ),
        ];
        for (help, default) in table {
            assert!(help.contains(&format!("[default: {default}")), "{default}: {help}");
        }
    }

    #[test]
    fn settings_round_trip_through_toml() {
        let settings =
            settings_from_toml("id = 4\nlisten = \"127.0.0.1:1\"\nmembers = \"4=b:2\"\nvalidators = \"c:3,d:4\"");
        assert_eq!(settings_from_toml(&toml::to_string(&settings).unwrap()), settings);
    }
}
