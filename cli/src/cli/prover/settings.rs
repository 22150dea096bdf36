//! The settings of a prover.

use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use ledger::Party;
use serde::{Deserialize, Serialize};
use service::settings::{
    AddressList, ConfigFault, LogFormat, TlsSettings, loopback_address, resolve_cluster_name, trim_setting,
};

use super::archive::ArchiveAccessConfig;

service::settings! {
    /// A prover's settings from flags, environment variables or a file, before defaults are applied.
    ProverConfigSettings {
        /// The ledger's name
        #[arg(long, env = "SERIATIM_CLUSTER", value_name = "NAME")]
        cluster: String,
        /// Address to serve health, metrics and checkpoints on; port 0 picks a free port [default: 127.0.0.1:7680]
        #[arg(long, env = "SERIATIM_HTTP_LISTEN", value_name = "ADDRESS")]
        http_listen: SocketAddr,
        /// Addresses of the nodes to follow. List all of them, because the prover compares their heads and evidence [default:
        /// 127.0.0.1:7400]
        #[arg(long, env = "SERIATIM_NODES", value_name = "HOST:PORT,…")]
        nodes: AddressList,
        /// Directory for checkpoints and the evidence of refuted batches [default: data/prover]
        #[arg(long, env = "SERIATIM_DATA_DIR", value_name = "DIRECTORY")]
        data_dir: PathBuf,
        /// File with this prover's private key, created at the first start [default: <DATA_DIR>/prover.key]
        #[arg(long, env = "SERIATIM_KEY_FILE", value_name = "FILE")]
        key_file: PathBuf,
        /// Set to `key` for one start to create a new key after the previous key file was lost [default: refuse to
        /// start]
        #[arg(long, env = "SERIATIM_ACCEPT_LOST", value_name = "STATE")]
        #[serde(deserialize_with = "service::settings::deserialize_list")]
        accept_lost: String,
        /// PEM file with the cluster's CA certificate. Set it together with --tls-certificate and --tls-key to enable
        /// TLS on every connection. If none of the three is set, connections are unencrypted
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
        /// Another prover's checkpoint to start from, if this prover has no checkpoint yet. The history before the
        /// checkpoint is then not needed
        #[arg(long, visible_alias = "checkpoint", env = "SERIATIM_REPLAY_COPY", value_name = "FILE")]
        replay_copy: PathBuf,
        /// HTTP addresses of the ledger's provers, from which this prover downloads a checkpoint if the nodes have pruned a
        /// batch that it needs. The list may include this prover
        #[arg(long, env = "SERIATIM_PEERS", value_name = "HOST:PORT,…")]
        peers: AddressList,
        /// Backup repository from which this prover gets a checkpoint and pruned batches: a directory or a bucket's
        /// URL. Read access is enough, and the repository need not exist yet
        #[arg(long, env = "SERIATIM_ARCHIVE", value_name = "REPOSITORY")]
        archive: String,
        /// File with the key of an encrypted archive
        #[arg(long, env = "SERIATIM_ARCHIVE_KEY_FILE", value_name = "FILE")]
        archive_key_file: String,
        /// File with the archive's storage variables as NAME=VALUE lines [default: read them from the environment]
        #[arg(long, env = "SERIATIM_ARCHIVE_ENV", value_name = "FILE")]
        archive_env: String,
        /// This prover's previous public key, after a key rotation. The prover resumes at the first batch that the
        /// previous key did not prove, so keep that key registered until the new key has attested a batch [default:
        /// resume from the latest checkpoint]
        #[arg(long, env = "SERIATIM_SUCCEEDS", value_name = "KEY")]
        succeeds: String,
        /// Minimum interval between attestations. Each attestation is a log entry [default: 250]
        #[arg(long, env = "SERIATIM_ATTEST_INTERVAL_MS", value_name = "MILLISECONDS")]
        attest_interval_ms: u64,
        /// Threads for signature verification and pattern extraction, up to 256. With 1, the replay shares that thread
        /// [default: one per core]
        #[arg(long, env = "SERIATIM_WORKERS", value_name = "COUNT")]
        workers: usize,
        /// Format of log lines [default: text]
        #[arg(long, env = "SERIATIM_LOG_FORMAT", value_name = "FORMAT")]
        log_format: LogFormat,
    }
}

/// The complete configuration of a prover.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct ProverConfig {
    /// The ledger's name.
    pub(super) cluster_name: String,
    /// The listen address of the prover's HTTP server.
    pub(super) http_listen: SocketAddr,
    /// The nodes that the prover follows.
    pub(super) node_addresses: AddressList,
    /// The directory of the prover's data.
    pub(super) data_dir: PathBuf,
    /// The file with the prover's private key.
    pub(super) key_file: PathBuf,
    /// The value of `--accept-lost`, which allows the prover to start although the named state was lost.
    pub(super) accepted_state_losses: Option<String>,
    /// The TLS certificate files. If `None`, connections are unencrypted.
    pub(super) tls: Option<TlsSettings>,
    /// Another prover's checkpoint to start from, if this prover has none yet.
    pub(super) initial_checkpoint: Option<PathBuf>,
    /// The HTTP addresses of the provers from which this prover can download a checkpoint.
    pub(super) peer_addresses: Vec<String>,
    /// The archive that pruned batches are read from.
    pub(super) archive: Option<ArchiveAccessConfig>,
    /// This prover's previous public key, after a key rotation.
    pub(super) previous_key: Option<Party>,
    /// The shortest time between two attestations.
    pub(super) attest_interval: Duration,
    /// The number of worker threads for signature verification and proving.
    pub(super) worker_count: NonZeroUsize,
    /// The format of log lines.
    pub(super) log_format: LogFormat,
}

impl TryFrom<ProverConfigSettings> for ProverConfig {
    type Error = ConfigFault;

    fn try_from(settings: ProverConfigSettings) -> Result<Self, ConfigFault> {
        let data_dir = settings.data_dir.unwrap_or_else(|| PathBuf::from("data/prover"));
        let nodes = settings.nodes.filter(|nodes| !nodes.as_slice().is_empty());
        let local_node =
            || "127.0.0.1:7400".parse().map_err(|fault| ConfigFault::InvalidSettings(format!("--nodes: {fault}")));
        let key_file = non_empty_setting("--archive-key-file", settings.archive_key_file)?.map(PathBuf::from);
        let env_file = non_empty_setting("--archive-env", settings.archive_env)?.map(PathBuf::from);
        Ok(Self {
            cluster_name: resolve_cluster_name(settings.cluster)?,
            http_listen: settings.http_listen.unwrap_or_else(|| loopback_address(7680)),
            node_addresses: nodes.map_or_else(local_node, Ok)?,
            key_file: settings.key_file.unwrap_or_else(|| data_dir.join("prover.key")),
            accepted_state_losses: settings.accept_lost,
            tls: TlsSettings::combine(
                [settings.tls_ca, settings.tls_certificate, settings.tls_key],
                settings.tls_crl,
                settings.require_client_certificate,
            )?,
            data_dir,
            initial_checkpoint: settings.replay_copy,
            peer_addresses: settings
                .peers
                .iter()
                .flat_map(AddressList::as_slice)
                .map(|peer| peer.as_str().to_owned())
                .collect(),
            archive: non_empty_setting("--archive", settings.archive)?.map(|location| ArchiveAccessConfig {
                location,
                key_file,
                env_file,
            }),
            worker_count: worker_count(settings.workers)?,
            previous_key: parse_previous_key(settings.succeeds)?,
            attest_interval: Duration::from_millis(settings.attest_interval_ms.unwrap_or(250)),
            log_format: settings.log_format.unwrap_or_default(),
        })
    }
}

/// Trims a setting, and treats an empty value as unset, because deployment templates leave unused settings empty.
fn non_empty_setting(flag: &str, setting: Option<String>) -> Result<Option<String>, ConfigFault> {
    Ok(trim_setting(flag, setting)?.filter(|text| !text.is_empty()))
}

fn worker_count(setting: Option<usize>) -> Result<NonZeroUsize, ConfigFault> {
    let count = service::settings::check_range("--workers", setting, 1..=256)?
        .unwrap_or(service::resources::available_cores().get());
    Ok(NonZeroUsize::new(count).unwrap_or(NonZeroUsize::MIN))
}

fn parse_previous_key(setting: Option<String>) -> Result<Option<Party>, ConfigFault> {
    let read = |text: String| {
        text.parse().map_err(|fault| ConfigFault::InvalidSettings(format!("--succeeds {text}: {fault}")))
    };
    setting.map(read).transpose()
}
