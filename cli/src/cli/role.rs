//! Start-up code shared by the server processes: node, validator, prover and desk.

use std::io::Write;
use std::path::PathBuf;

use ::node::roles::ReadyInfo;
use clap::Args;
use service::settings::{ConfigFault, LogFormat, Settings, read_settings_file};
use service::telemetry;

/// Command-line options shared by all server processes.
#[derive(Debug, Args)]
pub(super) struct RoleArgs<S: Args> {
    /// TOML configuration file
    #[arg(long, env = "SERIATIM_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,
    /// Print addresses and key as one line of JSON when the process is serving
    #[arg(long)]
    pub(super) ready_json: bool,
    /// Stop when standard input closes, so that the process exits with its parent
    #[arg(long)]
    pub(super) attached: bool,
    /// Print the effective settings (from flags, environment and file) as TOML, and exit
    #[arg(long)]
    print_config: bool,
    #[command(flatten)]
    settings: S,
}

impl<S: Args + Settings> RoleArgs<S> {
    /// Resolves the process's configuration. With `--print-config`, prints the settings and returns `None`.
    ///
    /// # Errors
    /// If the file cannot be read, or settings are missing or contradict each other.
    pub(super) fn config<C>(&self) -> anyhow::Result<Option<C>>
    where
        C: TryFrom<S, Error = ConfigFault>,
    {
        let file = self.config.as_deref().map(read_settings_file).transpose()?.unwrap_or_default();
        let settings = self.settings.clone().or(file);
        if self.print_config {
            print!("{}", toml::to_string(&settings)?);
            return Ok(None);
        }
        Ok(Some(C::try_from(settings)?))
    }
}

/// Initialises logging, tracing and pipeline stage timing for a server process.
pub(super) fn init_telemetry(role: &str, log_format: LogFormat) {
    telemetry::init(log_format);
    telemetry::init_traces(role);
    seams::stages::enable();
}

/// Logs the process's addresses, and optionally prints them as JSON on standard output for scripts.
pub(super) fn print_ready(ready: &ReadyInfo, as_json: bool) -> anyhow::Result<()> {
    let ReadyInfo { role, grpc, http, advertise, key, .. } = ready;
    tracing::info!(%role, %grpc, %http, %advertise, %key, "serving");
    if as_json {
        // Flush the log first, because a script that waits for the JSON line may read the log next.
        telemetry::flush();
        let mut out = std::io::stdout().lock();
        serde_json::to_writer(&mut out, ready)?;
        writeln!(out)?;
        out.flush()?;
    }
    Ok(())
}
