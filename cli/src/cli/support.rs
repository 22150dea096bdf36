//! `seriatim support-bundle`: collects a cluster's diagnostic information in one archive for troubleshooting.
//!
//! The bundle contains no secrets. The content of key files is redacted everywhere, and so is anything that looks like
//! a private key or a password. Public keys stay, because they identify parties and processes.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, anyhow};
use clap::Args;
use client::TlsIdentity;
use flate2::Compression;
use flate2::write::GzEncoder;
use futures::future::join_all;
use serde_json::{Value, json};
use tls::timeout_excluding_lookup;

use super::admin;
use super::endpoints::Endpoints;
use super::http::{ServerTrust, get};

/// The timeout for fetching one process's metrics.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of bytes to include from the end of each log.
const LOG_BYTES_MAX: u64 = 8 * 1024 * 1024;
/// The length of a private key in a key file, in hexadecimal digits.
const PRIVATE_KEY_HEX_LENGTH: usize = 64;

/// The file name that means standard output.
const STDOUT_FILE_NAME: &str = "-";

const REDACTED: &str = "[struck out]";
/// Settings and variables whose names have one of these suffixes are redacted.
const SECRET_NAME_SUFFIXES: [&str; 8] =
    ["key", "seed", "secret", "password", "passphrase", "token", "headers", "authorization"];
/// The prefixes of the environment variables that are included in a support bundle.
const ENVIRONMENT_PREFIXES: [&str; 3] = ["SERIATIM_", "OTEL_", "RUST_"];

/// Collect status, metrics, settings and logs in one archive for troubleshooting.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  seriatim support-bundle --endpoint a:7400
  seriatim support-bundle --endpoint a:7400 --tls-ca ca.crt --tls-certificate operator.crt \\
      --tls-key operator.key
  seriatim support-bundle --config /etc/seriatim/node.toml --log /var/log/seriatim/node.log \\
      --http v1:7580,v2:7580
  # for example from a container
  seriatim support-bundle --out - >bundle.tar.gz

The contents of key files are redacted, as are settings and variables whose names suggest a secret.
Review the bundle before you share it, because logs and settings identify machines and parties.")]
pub(crate) struct SupportArguments {
    #[command(flatten)]
    endpoints: Endpoints,
    /// Print JSON instead of text
    #[arg(long)]
    json: bool,
    /// File to write, which must not exist yet. `-` means standard output; messages then go to standard error
    #[arg(long, value_name = "FILE", default_value = "seriatim-support.tar.gz")]
    out: PathBuf,
    /// HTTP address of a validator or prover, to include its metrics; repeat for several. Nodes are found automatically
    #[arg(long, value_name = "HOST:PORT", value_parser = super::parsers::parse_address, value_delimiter = ',')]
    http: Vec<String>,
    /// Settings file of a process; repeat for several
    #[arg(long, value_name = "FILE")]
    config: Vec<PathBuf>,
    /// Log file of a process, of which the last 8 MiB are included; repeat for several
    #[arg(long, value_name = "FILE")]
    log: Vec<PathBuf>,
    /// Key file whose contents are redacted wherever they appear; repeat for several. Key files specified in settings
    /// or by --tls-key are redacted automatically
    #[arg(long, value_name = "FILE")]
    key_file: Vec<PathBuf>,
}

/// The files collected for a support bundle, and the error for each file that could not be collected.
#[derive(Debug, Default)]
struct SupportFiles {
    contents_by_file_name: BTreeMap<String, String>,
    errors_by_file_name: BTreeMap<String, String>,
}

impl SupportFiles {
    fn names(&self) -> Vec<&String> {
        self.contents_by_file_name.keys().collect()
    }

    fn add(&mut self, name: impl Into<String>, content: anyhow::Result<String>) {
        match content {
            Ok(content) => drop(self.contents_by_file_name.insert(name.into(), content)),
            Err(reason) => drop(self.errors_by_file_name.insert(name.into(), format!("{reason:#}"))),
        }
    }
}

pub(crate) async fn run(arguments: SupportArguments) -> anyhow::Result<ExitCode> {
    let identity = arguments.endpoints.tls.identity()?;
    let status = admin::status_json(&arguments.endpoints).await.map_err(|problem| anyhow!("{problem}"));
    let parts = collect_support_files(&arguments, status, identity.as_ref()).await;
    let (out, files) = (arguments.out.display(), parts.contents_by_file_name.len());
    write_archive(&arguments.out, &parts.contents_by_file_name).with_context(|| format!("{out} cannot be written"))?;
    let message = if arguments.json {
        format!(
            "{:#}",
            json!({ "file": arguments.out, "files": parts.names(), "missing": parts.errors_by_file_name })
        )
    } else {
        let missing = parts.errors_by_file_name.iter().map(|(name, reason)| format!("\n  missing: {name}: {reason}"));
        format!("{out}: {files} files{}", missing.collect::<String>())
    };
    if arguments.out == Path::new(STDOUT_FILE_NAME) {
        eprintln!("{message}");
    } else {
        println!("{message}");
    }
    Ok(ExitCode::SUCCESS)
}

/// Collects the files of the support bundle, with all secrets redacted.
async fn collect_support_files(
    arguments: &SupportArguments,
    status: anyhow::Result<Value>,
    identity: Option<&TlsIdentity>,
) -> SupportFiles {
    let settings: Vec<anyhow::Result<String>> = arguments.config.iter().map(|file| read_text_file(file)).collect();
    let configured_key_files = settings.iter().filter_map(|text| text.as_deref().ok()).flat_map(key_files_in_settings);
    let explicit_key_files = arguments.key_file.iter().map(PathBuf::as_path).chain(arguments.endpoints.tls.key_file());
    let secrets = Secrets::from_files(
        explicit_key_files.map(Path::to_owned).chain(configured_key_files).chain(environment_key_files()),
    );

    let mut parts = SupportFiles::default();
    let nodes = status.as_ref().map(http_addresses).unwrap_or_default();
    let by_name = identity.map_or(ServerTrust::Plaintext, ServerTrust::MatchingHostName);
    // Skip TLS host name verification for validators and provers, because they may run at any address.
    let by_role = identity.map_or(ServerTrust::Plaintext, ServerTrust::AnyClusterServer);
    let targets = nodes.iter().map(|address| (address, by_name)).chain(arguments.http.iter().map(|it| (it, by_role)));
    let metrics_requests =
        targets.map(|(address, trust)| async move { (address, fetch_metrics(trust, address).await) });
    for (address, text) in join_all(metrics_requests).await {
        parts.add(format!("metrics/{}.txt", safe_file_name(address)), text.map(|text| secrets.redact(&text)));
    }
    parts.add("status.json", status.map(|status| secrets.redact(&format!("{status:#}"))));
    for (position, (file, text)) in arguments.config.iter().zip(settings).enumerate() {
        parts.add(
            numbered_file_name("settings", position, file),
            text.map(|text| secrets.redact(&redact_settings(&text))),
        );
    }
    for (position, file) in arguments.log.iter().enumerate() {
        parts.add(numbered_file_name("logs", position, file), read_log_tail(file).map(|text| secrets.redact(&text)));
    }
    parts.add("environment.txt", Ok(secrets.redact(&redact_settings(&format_environment_variables()))));
    let about = bundle_metadata(&parts);
    parts.add("about.json", Ok(secrets.redact(&format!("{about:#}"))));
    parts
}

fn read_text_file(file: &Path) -> anyhow::Result<String> {
    seams::files::read_text(file).with_context(|| format!("{} cannot be read", file.display()))
}

/// Reads at most the last `LOG_BYTES_MAX` bytes of a log file, starting at a line boundary.
fn read_log_tail(file: &Path) -> anyhow::Result<String> {
    let read = || -> io::Result<Vec<u8>> {
        let mut log = File::open(file)?;
        let from = log.metadata()?.len().saturating_sub(LOG_BYTES_MAX);
        log.seek(SeekFrom::Start(from))?;
        let mut end = Vec::new();
        log.take(LOG_BYTES_MAX).read_to_end(&mut end)?;
        if from > 0 {
            let line = end.iter().position(|byte| *byte == b'\n').map_or(end.len(), |newline| newline + 1);
            end.drain(..line);
        }
        Ok(end)
    };
    let end = read().with_context(|| format!("{} cannot be read", file.display()))?;
    Ok(String::from_utf8_lossy(&end).into_owned())
}

/// Extracts the distinct HTTP addresses of the cluster's members from the status JSON.
fn http_addresses(status: &Value) -> Vec<String> {
    let nodes = status["nodes"].as_array().into_iter().flatten();
    let members = nodes.flat_map(|node| node["members"].as_array().into_iter().flatten());
    let mut addresses: Vec<String> =
        members.filter_map(|member| member["http_address"].as_str().map(str::to_owned)).collect();
    addresses.sort();
    addresses.dedup();
    addresses
}

async fn fetch_metrics(trust: ServerTrust<'_>, address: &str) -> anyhow::Result<String> {
    let request = timeout_excluding_lookup(address, RESPONSE_TIMEOUT, get(trust, address, "/metrics"));
    let (status, body) = request.await.with_context(|| format!("{address} did not respond"))??;
    anyhow::ensure!(status.is_success(), "{address} returned {status}");
    Ok(String::from_utf8_lossy(&body).into_owned())
}

fn format_environment_variables() -> String {
    let is_included = |name: &str| ENVIRONMENT_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
    let variables = std::env::vars_os()
        .map(|(name, value)| (name.to_string_lossy().into_owned(), value.to_string_lossy().replace('\n', " ")));
    let mut lines: Vec<String> =
        variables.filter(|(name, _)| is_included(name)).map(|(name, value)| format!("{name}={value}\n")).collect();
    lines.sort();
    lines.concat()
}

fn bundle_metadata(parts: &SupportFiles) -> Value {
    let system = |file: &str| fs::read_to_string(file).map(|text| text.trim().to_owned()).ok();
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    json!({
        "version": env!("CARGO_PKG_VERSION"),
        "made_unix_seconds": now.as_secs(),
        "system": std::env::consts::OS,
        "processor": std::env::consts::ARCH,
        "kernel": system("/proc/sys/kernel/osrelease"),
        "files": parts.names(),
        "missing": parts.errors_by_file_name,
    })
}

/// Returns a file's name within the support bundle. The name is numbered, because several source files may have the
/// same name.
fn numbered_file_name(directory: &str, position: usize, file: &Path) -> String {
    let name = file.file_name().unwrap_or_default().to_string_lossy().into_owned();
    format!("{directory}/{}-{}", position + 1, safe_file_name(&name))
}

fn safe_file_name(name: &str) -> String {
    let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || matches!(letter, '.' | '-' | '_');
    name.chars().map(|letter| if is_allowed(letter) { letter } else { '_' }).collect()
}

/// Writes the support bundle to a new file that only this user can read, or to standard output.
fn write_archive(out: &Path, parts: &BTreeMap<String, String>) -> io::Result<()> {
    if out == Path::new(STDOUT_FILE_NAME) {
        return write_archive_to(io::stdout().lock(), parts)?.flush();
    }
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(out)?;
    write_archive_to(file, parts)?.sync_all()
}

fn write_archive_to<W: Write>(out: W, parts: &BTreeMap<String, String>) -> io::Result<W> {
    let mut archive = tar::Builder::new(GzEncoder::new(out, Compression::default()));
    for (name, content) in parts {
        let mut header = tar::Header::new_gnu();
        header.set_size(u64::try_from(content.len()).map_err(io::Error::other)?);
        header.set_mode(0o600);
        header.set_cksum();
        archive.append_data(&mut header, format!("seriatim-support/{name}"), content.as_bytes())?;
    }
    archive.into_inner()?.finish()
}

/// Returns the key file paths in the TOML text `settings`, and the default key paths in its data directory.
fn key_files_in_settings(settings: &str) -> Vec<PathBuf> {
    let Ok(settings) = settings.parse::<toml::Table>() else { return Vec::new() };
    let paths = |ending: &'static str| {
        let matching_settings = settings.iter().filter(move |(name, _)| name.replace('-', "_").ends_with(ending));
        matching_settings.filter_map(|(_, value)| value.as_str().map(PathBuf::from)).collect::<Vec<_>>()
    };
    let defaults = paths("data_dir").into_iter().flat_map(|directory| default_key_files(&directory));
    paths("key_file").into_iter().chain(paths("tls_key")).chain(defaults).collect()
}

/// Returns the key file paths that environment variables specify, and the default key paths in the data directory.
fn environment_key_files() -> Vec<PathBuf> {
    let variable = |name| std::env::var_os(name).map(PathBuf::from);
    let defaults = default_key_files(&variable("SERIATIM_DATA_DIR").unwrap_or_else(|| PathBuf::from("data")));
    ["SERIATIM_KEY_FILE", "SERIATIM_TLS_KEY", "SERIATIM_KEY"].into_iter().filter_map(variable).chain(defaults).collect()
}

fn default_key_files(directory: &Path) -> Vec<PathBuf> {
    ["node.key", "validator.key", "prover.key"].map(|name| directory.join(name)).into()
}

/// The secret strings that are redacted from every file in a support bundle.
struct Secrets(Vec<String>);

impl Secrets {
    /// Reads the secrets from key files, skipping files that are missing or unreadable.
    fn from_files(files: impl Iterator<Item = PathBuf>) -> Self {
        let content = files.filter_map(|file| seams::files::read_text(&file).ok());
        let lines = content.flat_map(|text| text.lines().map(|line| line.trim().to_owned()).collect::<Vec<_>>());
        // Ignore lines that are too short to be keys, because redacting a short string could remove much unrelated
        // text.
        let mut secrets: Vec<String> = lines.filter(|line| line.len() >= PRIVATE_KEY_HEX_LENGTH / 2).collect();
        let case_variants: Vec<String> =
            secrets.iter().flat_map(|secret| [secret.to_ascii_lowercase(), secret.to_ascii_uppercase()]).collect();
        secrets.extend(case_variants);
        secrets.sort();
        secrets.dedup();
        Self(secrets)
    }

    /// Redacts the known secrets, and lines that look like a private key.
    fn redact(&self, text: &str) -> String {
        let without_known_secrets = self.0.iter().fold(text.to_owned(), |text, secret| text.replace(secret, REDACTED));
        let mut within_key = false;
        let mut redacted = String::with_capacity(without_known_secrets.len());
        for line in without_known_secrets.lines() {
            let begins = line.contains("-----BEGIN") && line.contains("PRIVATE KEY");
            let ends = line.contains("-----END");
            let is_secret = within_key || begins || looks_like_private_key(line.trim());
            within_key = (within_key || begins) && !ends;
            redacted.push_str(if is_secret { REDACTED } else { line });
            redacted.push('\n');
        }
        redacted
    }
}

/// Whether a line looks like a private key.
fn looks_like_private_key(line: &str) -> bool {
    line.len() == PRIVATE_KEY_HEX_LENGTH && line.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Redacts the value of each setting whose name suggests that it is a secret. Expects one setting per line.
fn redact_settings(settings: &str) -> String {
    let redact_line = |line: &str| match line.split_once('=') {
        Some((name, _)) if is_secret_name(name.trim()) => format!("{name}= {REDACTED}\n"),
        Some(_) | None => format!("{line}\n"),
    };
    settings.lines().map(redact_line).collect()
}

fn is_secret_name(name: &str) -> bool {
    let name = name.trim_matches('"').to_ascii_lowercase();
    SECRET_NAME_SUFFIXES.iter().any(|ending| name.ends_with(ending))
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff";

    #[test]
    fn only_text_that_looks_like_a_secret_is_redacted() {
        let public = KEY.replace("00", "11");
        let secrets = Secrets(vec![KEY.to_owned()]);
        for (text, redacted) in [
            (format!("signed with {KEY} today"), format!("signed with {REDACTED} today\n")),
            (format!("key={public}"), format!("key={public}\n")),
            (format!("  {public}  "), format!("{REDACTED}\n")),
            (
                "a\n-----BEGIN PRIVATE KEY-----\nMC4CAQ\n-----END PRIVATE KEY-----\nb".to_owned(),
                format!("a\n{REDACTED}\n{REDACTED}\n{REDACTED}\nb\n"),
            ),
        ] {
            assert_eq!(secrets.redact(&text), redacted);
        }
    }

    #[test]
    fn values_of_secret_settings_are_redacted() {
        let settings = "id = 1\nkey-file = \"k\"\nadmin_token = \"t\"\nOTEL_EXPORTER_OTLP_HEADERS=authorization=x";
        let shown =
            format!("id = 1\nkey-file = \"k\"\nadmin_token = {REDACTED}\nOTEL_EXPORTER_OTLP_HEADERS= {REDACTED}\n");
        assert_eq!(redact_settings(settings), shown);
    }

    #[test]
    fn key_files_include_configured_and_default_paths() {
        let named = key_files_in_settings("key-file = \"/k/own.key\"\ntls-key = \"/k/tls.key\"\ndata-dir = \"/d\"");
        for file in ["/k/own.key", "/k/tls.key", "/d/node.key", "/d/prover.key"] {
            assert!(named.contains(&PathBuf::from(file)), "{named:?}");
        }
    }
}
