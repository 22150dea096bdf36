//! Process settings, each of which can be given as a flag, an environment variable or a key in a TOML file.
//!
//! A flag overrides the environment, the environment overrides the file, and the file overrides the default. A role
//! declares its settings with [`settings!`](crate::settings!), where every value is optional, and converts them to a
//! complete configuration.

mod lists;
mod sizes;

use std::fmt::Display;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use clap::ValueEnum;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tls::{Files, OwnFiles};

pub use lists::{AddressList, MemberList, deserialize_list, split_list};
pub use sizes::{deserialize_byte_count, parse_byte_count};

const CLUSTER_NAME_DEFAULT: &str = "local";

/// An error in a process's configuration. The message says how to fix it.
#[derive(Debug, thiserror::Error)]
pub enum ConfigFault {
    /// The configuration file cannot be read.
    #[error("configuration file {path}: {source}")]
    UnreadableFile {
        /// The path of the configuration file.
        path: PathBuf,
        /// The error from the operating system.
        source: std::io::Error,
    },
    /// The configuration file is not valid TOML, or contains an unknown key or an invalid value.
    #[error("configuration file {path}: {source}")]
    InvalidSyntax {
        /// The path of the configuration file.
        path: PathBuf,
        /// The TOML parser's error, which includes the line number.
        source: Box<toml::de::Error>,
    },
    /// Settings are missing or contradict one another.
    #[error("{0}")]
    InvalidSettings(String),
}

/// The format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Human-readable text.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// Checks that the value of an optional setting is within `range`.
///
/// # Errors
/// If the value is outside the range.
pub fn check_range<T: PartialOrd + Display>(
    flag: &str,
    setting: Option<T>,
    range: RangeInclusive<T>,
) -> Result<Option<T>, ConfigFault> {
    match setting {
        Some(value) if !range.contains(&value) => Err(ConfigFault::InvalidSettings(format!(
            "{flag} {value} is out of range: use {} to {}",
            range.start(),
            range.end()
        ))),
        setting => Ok(setting),
    }
}

/// A set of optional settings that can be merged from several sources.
pub trait Settings: Clone + Default + Serialize + DeserializeOwned {
    /// Fills each unset value from `other`.
    #[must_use]
    fn or(self, other: Self) -> Self;
}

/// Defines a struct of optional settings, and implements `Settings` to merge two instances. `Args`, `Serialize` and
/// `Deserialize` must be in scope.
#[macro_export]
macro_rules! settings {
    ($(#[$meta:meta])* $name:ident { $($(#[$field_meta:meta])* $field:ident: $type:ty,)* }) => {
        $(#[$meta])*
        #[derive(Debug, Clone, Default, PartialEq, Args, Deserialize, Serialize)]
        #[serde(deny_unknown_fields, rename_all = "kebab-case")]
        pub struct $name {
            $($(#[$field_meta])* #[serde(default, skip_serializing_if = "Option::is_none")] pub $field: Option<$type>,)*
        }

        impl $crate::settings::Settings for $name {
            fn or(self, other: Self) -> Self {
                Self { $($field: self.$field.or(other.$field),)* }
            }
        }
    };
}

/// Reads settings from a TOML file.
///
/// # Errors
/// If the file cannot be read, is not valid TOML, or has an unknown key.
pub fn read_settings_file<T: DeserializeOwned>(path: &Path) -> Result<T, ConfigFault> {
    let text = seams::files::read_text(path)
        .map_err(|source| ConfigFault::UnreadableFile { path: path.to_path_buf(), source })?;
    toml::from_str(&text)
        .map_err(|source| ConfigFault::InvalidSyntax { path: path.to_path_buf(), source: Box::new(source) })
}

/// Returns the loopback address with this port.
#[must_use]
pub fn loopback_address(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}

/// Trims white space and byte order marks from both ends of `text`.
#[must_use]
pub fn trim_padding(text: &str) -> &str {
    text.trim_matches(|character: char| character.is_whitespace() || character == '\u{feff}')
}

/// Trims white space, byte order marks and enclosing quotes. Some tools leave quotes around the value of an environment
/// variable.
#[must_use]
pub fn trim_quotes(text: &str) -> &str {
    let text = trim_padding(text);
    // Do not strip the outer quotes of a list such as `"a","b"`, because they belong to its items.
    let strip_quote =
        |quote: char| text.strip_prefix(quote)?.strip_suffix(quote).filter(|it| !it.contains(&format!("{quote},")));
    strip_quote('"').or_else(|| strip_quote('\'')).map_or(text, trim_quotes)
}

/// Trims white space, such as Windows line endings, from an optional setting.
///
/// # Errors
/// If control characters remain.
pub fn trim_setting(flag: &str, setting: Option<String>) -> Result<Option<String>, ConfigFault> {
    let Some(text) = setting.as_deref().map(trim_padding) else { return Ok(None) };
    if text.chars().any(char::is_control) {
        return Err(ConfigFault::InvalidSettings(format!("{flag} {text:?} has control characters: remove them")));
    }
    Ok(Some(text.to_owned()))
}

/// Validates the ledger's name from `--cluster`, or returns the default name.
///
/// # Errors
/// If the name is empty or has control characters.
pub fn resolve_cluster_name(setting: Option<String>) -> Result<String, ConfigFault> {
    let cluster = trim_setting("--cluster", setting)?.unwrap_or_else(|| CLUSTER_NAME_DEFAULT.to_owned());
    if cluster.is_empty() {
        return Err(ConfigFault::InvalidSettings("--cluster is empty: set the ledger's name".to_owned()));
    }
    Ok(cluster)
}

/// A process's TLS settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsSettings {
    /// The CA, and the process's own certificate and key.
    pub files: Files,
    /// The file of the certificate revocation lists.
    pub revocation_list: Option<PathBuf>,
    /// Whether callers need a certificate for everything except health probes and metrics.
    pub requires_client_certificate: bool,
}

impl TlsSettings {
    /// Combines `--tls-ca`, `--tls-certificate` and `--tls-key` with the settings that need them. Returns `None` if none
    /// is set.
    ///
    /// # Errors
    /// If some settings are set, but not all three of those.
    pub fn combine(
        files: [Option<PathBuf>; 3],
        revocation_list: Option<PathBuf>,
        requires_client_certificate: Option<bool>,
    ) -> Result<Option<Self>, ConfigFault> {
        let requires_client_certificate = requires_client_certificate.unwrap_or_default();
        let message = match files {
            [Some(authority), Some(certificate), Some(key)] => {
                let files = Files { authority, own: Some(OwnFiles { certificate, key }) };
                return Ok(Some(Self { files, revocation_list, requires_client_certificate }));
            }
            [None, None, None] if revocation_list.is_none() && !requires_client_certificate => return Ok(None),
            [None, None, None] => {
                "--tls-crl and --require-client-certificate need TLS: also set --tls-ca, --tls-certificate and --tls-key"
            }
            _ => {
                "--tls-ca, --tls-certificate and --tls-key must be used together: set all three, or none to leave \
                 connections unsecured"
            }
        };
        Err(ConfigFault::InvalidSettings(message.to_owned()))
    }
}
