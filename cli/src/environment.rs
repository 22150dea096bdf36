//! Normalises environment variables by stripping the artefacts of environment files: white space, Windows line endings,
//! byte order marks and quotes.

use std::collections::BTreeMap;
use std::env;
use std::ffi::{OsStr, OsString};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use service::settings::{split_list, trim_padding, trim_quotes};

/// The prefixes of the environment variables that this binary reads: Seriatim's own settings, OpenTelemetry tracing and
/// S3.
const VARIABLE_PREFIXES: [&str; 3] = ["SERIATIM_", "OTEL_", "AWS_"];
/// The environment variable that contains the comma-separated endpoint list, which the argument parser splits.
const ENDPOINTS_VARIABLE: &str = "SERIATIM_ENDPOINTS";
/// The environment variable that contains the ledger's name. Quotes are not stripped from it, because they may be part
/// of an existing ledger's name, which can never change.
const CLUSTER_VARIABLE: &str = "SERIATIM_CLUSTER";
const REVOCATION_LIST_VARIABLE: &str = "SERIATIM_TLS_CRL";

/// Re-executes the binary with a normalised environment if any setting needs normalising. A multi-threaded process
/// cannot safely change its own environment, and many modules read settings.
pub(crate) fn reexec_with_normalised_environment() {
    let original: BTreeMap<OsString, OsString> = env::vars_os().collect();
    let normalised_variables = normalise_variables(&original);
    if normalised_variables != original
        && let Ok(binary) = env::current_exe()
    {
        let mut arguments = env::args_os();
        let name = arguments.next().unwrap_or_default();
        let fault = Command::new(binary).arg0(name).args(arguments).env_clear().envs(normalised_variables).exec();
        eprintln!("seriatim: cannot strip white space and quotes from environment variables: {fault}");
    }
    if env::var(CLUSTER_VARIABLE).is_ok_and(|name| trim_quotes(&name) != name) {
        eprintln!(
            "seriatim: the quotes in {CLUSTER_VARIABLE} are treated as part of the ledger's name: remove them unless this \
             is intended"
        );
    }
}

fn normalise_variables(original: &BTreeMap<OsString, OsString>) -> BTreeMap<OsString, OsString> {
    let mut normalised_variables = original.clone();
    for (raw_name, value) in original {
        let is_read = |name: &&str| VARIABLE_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
        let Some((name, value)) = raw_name.to_str().map(trim_padding).filter(is_read).zip(value.to_str()) else {
            continue;
        };
        if raw_name == name || !original.contains_key(OsStr::new(name)) {
            normalised_variables.remove(raw_name);
            // Compose files cannot omit a variable depending on another, so they pass an empty one.
            if name != REVOCATION_LIST_VARIABLE || !value.is_empty() {
                normalised_variables.insert(name.into(), normalise_value(name, value).into());
            }
        }
    }
    normalised_variables
}

fn normalise_value(name: &str, value: &str) -> String {
    let (trimmed, bare) = (value.trim(), trim_quotes(value));
    match name {
        CLUSTER_VARIABLE => trim_padding(value).to_owned(),
        ENDPOINTS_VARIABLE => normalise_list(bare),
        // Preserve the quotes if a path that includes them exists, because earlier runs stored their data at that path.
        _ if bare != trimmed && Path::new(trimmed).exists() => trimmed.to_owned(),
        _ => bare.to_owned(),
    }
}

/// Removes empty items from a comma-separated list. A list of only empty items becomes empty, and is refused later.
pub(crate) fn normalise_list(list: &str) -> String {
    split_list(list).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_variables_that_seriatim_reads_are_normalised() {
        let variables = |text: &str| -> BTreeMap<OsString, OsString> {
            text.split('|')
                .filter_map(|it| it.split_once('='))
                .map(|(name, value)| (name.into(), value.into()))
                .collect()
        };
        for (original, expected) in [
            ("SERIATIM_ID=1\r", "SERIATIM_ID=1"),
            ("\u{feff}SERIATIM_ID = \"1\"\r", "SERIATIM_ID=1"),
            ("\u{feff}SERIATIM_ID=1|SERIATIM_ID=2", "\u{feff}SERIATIM_ID=1|SERIATIM_ID=2"),
            ("SERIATIM_KEY='my keys/o'brien.key'", "SERIATIM_KEY=my keys/o'brien.key"),
            ("SERIATIM_ENDPOINTS=\u{feff}\"a:1, b:2,\"\r", "SERIATIM_ENDPOINTS=a:1,b:2"),
            ("SERIATIM_ENDPOINTS=\"a:1\",,\"b:2\"", "SERIATIM_ENDPOINTS=a:1,b:2"),
            ("SERIATIM_ENDPOINTS=,", "SERIATIM_ENDPOINTS="),
            ("SERIATIM_CLUSTER=my venue", "SERIATIM_CLUSTER=my venue"),
            ("SERIATIM_CLUSTER=\u{feff}\"venue\"\r", "SERIATIM_CLUSTER=\"venue\""),
            ("AWS_SECRET_ACCESS_KEY=secret\r", "AWS_SECRET_ACCESS_KEY=secret"),
            ("HOME=/a \r\n", "HOME=/a \r\n"),
        ] {
            let expected = variables(expected);
            assert_eq!(normalise_variables(&variables(original)), expected, "{original:?}");
            assert_eq!(normalise_variables(&expected), expected, "one restart is enough");
        }
    }
}
