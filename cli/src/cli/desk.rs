//! `seriatim desk`: configures and runs a desk.

mod backup;
mod marker_secret;

use std::io::Write;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use ::desk::{ContentionStrategySettings, Desk, DeskOptions, KeyDirectory};
use clap::{Args, Subcommand};
use client::strategy::StrategyConfig;
use client::trust::TrustFile;
use client::{Access, AddressBook};
use desk_engine::DeskLocations;
use ledger::ClusterId;
use serde::{Deserialize, Serialize};
use serde_json::json;
use service::health::ProcessHealth;
use service::http::HttpServer;
use service::load_tls_identity;
use service::settings::{AddressList, ConfigFault, LogFormat, TlsSettings};
use tls::Role;

use super::endpoints::LOCAL_NODES;
use super::role::{self, RoleArgs};

const DEFAULT_PORT: u16 = 7800;
const DEFAULT_DATA_DIR: &str = "data/desk";
const DEFAULT_STRATEGY: &str = "shards:4:200";
/// How long the desk tries to reach any node before it reports that none is reachable. The desk keeps retrying
/// afterwards.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(2);

/// Run a desk: a JSON API and web UI that holds a firm's keys and settles its trades.
#[derive(Debug, Args)]
#[command(
    args_conflicts_with_subcommands = true,
    after_help = "\
Every option can also be set by the environment variable named above, or in a TOML file under the
option's name.

With `seriatim dev` running:
    seriatim desk
    curl -H \"Authorization: Bearer $(cat data/desk/admin.token)\" \\
        http://127.0.0.1:7800/v1/parties -d '{\"name\": \"alice\"}'

Explore the API at http://127.0.0.1:7800/docs/. See docs/desk/overview.md."
)]
pub(super) struct DeskArgs {
    #[command(flatten)]
    role: RoleArgs<DeskSettings>,
    /// Archive the journal and rebuild it from the ledger. Use this after the ledger was restored, or with a new
    /// `seriatim dev` cluster
    #[arg(long)]
    new_journal: bool,
    /// Keep the journal even though pruning makes it impossible to check that the ledger was not restored from a
    /// backup. Confirm this with the ledger's operator first
    #[arg(long, conflicts_with = "new_journal")]
    same_ledger: bool,
    /// Mark a journal from an earlier release as complete. Use this once, and only if the desk was never down for
    /// longer than the history retention period
    #[arg(long, conflicts_with = "new_journal")]
    whole_journal: bool,
    #[command(subcommand)]
    command: Option<DeskCommand>,
}

#[derive(Debug, Subcommand)]
enum DeskCommand {
    Backup(backup::DeskBackupArgs),
    NewMarkerSecret(marker_secret::NewMarkerSecretArgs),
}

service::settings! {
    /// A desk's settings from flags, environment variables or a file, before defaults are applied.
    DeskSettings {
        /// The ledger's name. Nodes of other ledgers are ignored [default: the name that all nodes report]
        #[arg(long, env = "SERIATIM_CLUSTER", value_name = "NAME")]
        cluster: String,
        /// Addresses of nodes [default: a node on this machine, or those of `seriatim dev` and Compose]
        #[arg(long, aliases = ["endpoint", "nodes"], env = "SERIATIM_ENDPOINTS", value_name = "HOST:PORT,…")]
        endpoints: AddressList,
        /// Trust file created by `seriatim trust init`. The desk keeps it up to date, and stops if it detects a fork or
        /// a different ledger
        #[arg(long, env = "SERIATIM_TRUST", value_name = "FILE")]
        trust: PathBuf,
        /// Address to serve HTTP on; port 0 picks a free port [default: 127.0.0.1:7800]
        #[arg(long, alias = "listen", env = "SERIATIM_HTTP_LISTEN", value_name = "ADDRESS")]
        http_listen: SocketAddr,
        /// Directory for the journal, the outbox, tokens and the access log [default: data/desk]
        #[arg(long, env = "SERIATIM_DATA_DIR", value_name = "DIRECTORY")]
        data_dir: PathBuf,
        /// Directory with a file NAME.key or NAME.party for each party that the desk acts for [default: <DATA_DIR>/keys]
        #[arg(long, env = "SERIATIM_KEYS", value_name = "DIRECTORY")]
        keys: PathBuf,
        /// Address book file, which maps names to parties and asset symbols to issuers [default:
        /// <DATA_DIR>/address-book.toml]
        #[arg(long, env = "SERIATIM_ADDRESS_BOOK", value_name = "FILE")]
        address_book: PathBuf,
        /// File with the administrator's token, created at the first start [default: <DATA_DIR>/admin.token]
        #[arg(long, env = "SERIATIM_TOKEN_FILE", value_name = "FILE")]
        token_file: PathBuf,
        /// Start even though this state was lost: any of `keys`, `instructions` and `tokens`. Set it for one start only
        /// [default: refuse to start]
        #[arg(long, env = "SERIATIM_ACCEPT_LOST", value_name = "STATE,…")]
        #[serde(deserialize_with = "service::settings::deserialize_list")]
        accept_lost: String,
        /// The contention strategy of each party [default: shards:4:200]
        #[arg(long, env = "SERIATIM_STRATEGY", value_name = "STRATEGY")]
        strategy: String,
        /// Per-asset overrides of the contention strategy, such as USD@bank=shards:16:50,BOND=serial
        #[arg(long, env = "SERIATIM_ASSET_STRATEGIES", value_name = "ASSET=STRATEGY,…")]
        #[serde(deserialize_with = "service::settings::deserialize_list")]
        asset_strategies: String,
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
        /// Format of log lines [default: text]
        #[arg(long, env = "SERIATIM_LOG_FORMAT", value_name = "FORMAT")]
        log_format: LogFormat,
    }
}

/// The complete configuration of a desk.
struct DeskConfig {
    cluster_name: Option<String>,
    endpoints: Vec<String>,
    trust_file: Option<PathBuf>,
    http_listen: SocketAddr,
    tls: Option<TlsSettings>,
    log_format: LogFormat,
    accepted_state_losses: Option<String>,
    locations: DeskLocations,
    options: DeskOptions,
}

impl TryFrom<DeskSettings> for DeskConfig {
    type Error = ConfigFault;

    fn try_from(settings: DeskSettings) -> Result<Self, ConfigFault> {
        let data_dir = settings.data_dir.unwrap_or_else(|| DEFAULT_DATA_DIR.into());
        let configured_endpoints =
            settings.endpoints.iter().flat_map(AddressList::as_slice).map(|node| node.as_str().to_owned());
        let configured_endpoints: Vec<String> = configured_endpoints.collect();
        let parse_asset_strategy = |text: &str| {
            let syntax =
                || ConfigFault::InvalidSettings(format!("--asset-strategies: expected ASSET=STRATEGY, found {text:?}"));
            let (asset, strategy_name) = text.split_once('=').ok_or_else(syntax)?;
            Ok((asset.trim().to_owned(), parse_strategy(strategy_name)?))
        };
        let by_asset = split_asset_strategies(service::settings::trim_quotes(
            settings.asset_strategies.as_deref().unwrap_or_default(),
        ))
        .into_iter();
        let strategies = ContentionStrategySettings {
            default_strategy: parse_strategy(settings.strategy.as_deref().unwrap_or(DEFAULT_STRATEGY))?,
            asset_overrides: by_asset.map(parse_asset_strategy).collect::<Result<_, ConfigFault>>()?,
        };
        Ok(Self {
            cluster_name: settings.cluster,
            trust_file: settings.trust,
            accepted_state_losses: settings.accept_lost,
            endpoints: if configured_endpoints.is_empty() {
                LOCAL_NODES.map(str::to_owned).into()
            } else {
                configured_endpoints
            },
            http_listen: settings.http_listen.unwrap_or((Ipv4Addr::LOCALHOST, DEFAULT_PORT).into()),
            tls: TlsSettings::combine(
                [settings.tls_ca, settings.tls_certificate, settings.tls_key],
                settings.tls_crl,
                None,
            )?,
            log_format: settings.log_format.unwrap_or_default(),
            locations: DeskLocations {
                key_directory: settings.keys.clone(),
                address_book: settings.address_book.clone(),
                token_file: settings.token_file.clone(),
            },
            options: DeskOptions {
                key_service: Arc::new(KeyDirectory(settings.keys.unwrap_or_else(|| data_dir.join("keys")))),
                address_book: settings.address_book.unwrap_or_else(|| data_dir.join(AddressBook::FILE)),
                token_file: settings.token_file.unwrap_or_else(|| data_dir.join("admin.token")),
                data_dir,
                strategies,
                should_rebuild_journal: false,
            },
        })
    }
}

/// Splits the value of `--asset-strategies` at commas. A comma between `@` and `=` is part of an issuer's name, not a
/// separator.
fn split_asset_strategies(list: &str) -> Vec<&str> {
    let mut is_in_name = false;
    let ends_item = move |character: char| {
        is_in_name = character == '@' || (is_in_name && character != '=');
        character == ',' && !is_in_name
    };
    list.split(ends_item).filter(|item| !item.trim().is_empty()).collect()
}

fn parse_strategy(text: &str) -> Result<StrategyConfig, ConfigFault> {
    text.trim().parse().map_err(|fault| ConfigFault::InvalidSettings(format!("{fault}")))
}

impl DeskArgs {
    pub(super) const fn handles_signals(&self) -> bool {
        self.command.is_none()
    }

    pub(super) async fn run(self) -> anyhow::Result<ExitCode> {
        match self.command {
            Some(DeskCommand::Backup(backup)) => return backup.run().await,
            Some(DeskCommand::NewMarkerSecret(command)) => return command.run(),
            None => {}
        }
        let Some(config) = self.role.config::<DeskConfig>()? else { return Ok(ExitCode::SUCCESS) };
        role::init_telemetry("desk", config.log_format);
        let stop_signal = super::signals::wait_for_stop_request(self.role.attached);
        let tls = load_tls_identity(config.tls.as_ref(), Role::Desk, config.http_listen, &config.options.data_dir)?;
        let mut client = Access { addresses: config.endpoints, tls: tls.clone() }
            .client()
            .contact(CONTACT_TIMEOUT)
            .sign_observed_head(true);
        if let Some(name) = &config.cluster_name {
            client = client.ledger(ClusterId::of_name(name.trim()));
        }
        let trust = config.trust_file.map(TrustFile::open).transpose()?;
        if let Some(file) = &trust {
            super::trust::check_ledger_name(file.trust(), config.cluster_name.as_deref().map(str::trim))?;
            client = client.ledger(file.trust().cluster());
        }
        let (token_file, data_dir) = (config.options.token_file.clone(), config.options.data_dir.clone());
        pkcs11::set_rejected_pins_fallback_directory(data_dir.clone());
        let options = DeskOptions { should_rebuild_journal: self.new_journal, ..config.options };
        let desk =
            Desk::open_unless_state_is_lost(client.connect()?, options, config.accepted_state_losses.as_deref())?;
        config.locations.write_locations_file(&data_dir)?;
        if let Some(file) = trust {
            desk.set_trust_file(file);
        }
        if self.same_ledger {
            desk.assume_same_ledger();
        }
        let process = ProcessHealth::new(tls.clone());
        process.watch_directory(&data_dir, &["access", "outbox"])?;
        let health = desk.health_monitor(process);
        drop(tokio::spawn(health.clone().log_changes()));
        let server = HttpServer::serve(config.http_listen, desk.router_with_health(health), tls.as_ref()).await?;
        let (http, scheme) = (server.address(), if tls.is_some() { "https" } else { "http" });
        let announce_ready = async {
            desk.wait_until_started().await;
            if self.whole_journal {
                desk.assume_journal_complete().await?;
            }
            tracing::info!(page = %format!("{scheme}://{http}/"), token = %token_file.display(), "serving");
            if self.role.ready_json {
                let ready =
                    json!({ "role": "desk", "http": http, "token_file": token_file, "pid": std::process::id() });
                writeln!(std::io::stdout().lock(), "{ready}")?;
            }
            std::future::pending::<anyhow::Result<()>>().await
        };
        // Run the desk in a separate task, so that requests in flight at shutdown still get their responses.
        let mut desk_task = tokio::spawn(Arc::clone(&desk).run());
        let result = tokio::select! {
            biased;
            fault = &mut desk_task => Err(fault?.into()),
            failed = announce_ready => failed,
            () = stop_signal => Ok(()),
        };
        desk.stop();
        server.stop().await;
        result?;
        desk.archive_proofs_before_shutdown().await;
        tracing::info!("stopped");
        Ok(ExitCode::SUCCESS)
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn asset_strategies_allow_a_comma_in_the_issuer_name() {
        let items = super::split_asset_strategies("USD@Brown, Smith & Co.=shards:16:50,BOND=serial,");
        assert_eq!(items, ["USD@Brown, Smith & Co.=shards:16:50", "BOND=serial"]);
    }
}
