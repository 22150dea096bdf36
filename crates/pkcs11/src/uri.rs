//! PKCS#11 URIs (RFC 7512). Errors quote nothing from the URI, because it may contain a misplaced PIN.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use percent_encoding::percent_decode_str;

use crate::Fault;

const SCHEME: &str = "pkcs11:";
const PATH_ATTRIBUTES: &[&str] = &[
    "token",
    "serial",
    "manufacturer",
    "model",
    "object",
    "id",
    "type",
    "slot-id",
    "slot-description",
    "slot-manufacturer",
    "library-description",
    "library-manufacturer",
    "library-version",
];
const QUERY_ATTRIBUTES: &[&str] = &["module-path", "pin-source", "x-timeout"];
/// The default timeout for a call to a token. An HSM signs within milliseconds, and a smart card within a second or
/// two.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);
/// The default timeout when the URI has no PIN source. It allows time to type the PIN on a PIN pad.
const PIN_PAD_TIMEOUT: Duration = Duration::from_secs(60);

/// The location of a key: `pkcs11:token=LABEL;object=LABEL?module-path=/PATH&pin-source=file:/PATH`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Uri {
    path_attributes: BTreeMap<&'static str, Vec<u8>>,
    pub(crate) module_path: PathBuf,
    pub(crate) pin_source: Option<PinSource>,
    pub(crate) timeout: Duration,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PinSource {
    File(PathBuf),
    Environment(String),
}

impl Uri {
    /// Whether the text starts with `pkcs11:`.
    #[must_use]
    pub fn has_scheme(text: &str) -> bool {
        text.trim_start().get(..SCHEME.len()).is_some_and(|start| start.eq_ignore_ascii_case(SCHEME))
    }

    /// Returns the token's name for use in messages to operators. The name omits the attributes that select a key.
    pub fn token_name(&self) -> String {
        let name = ["token", "serial", "slot-id"].iter().find_map(|attribute| self.path_attributes.get(attribute));
        name.map_or_else(
            || format!("the token of {}", self.module_path.display()),
            |name| format!("token {:?}", String::from_utf8_lossy(name)),
        )
    }

    /// Returns the URI without the attributes that select a key. The result is the same for all keys that share a token
    /// and login settings.
    pub(crate) fn without_key_attributes(&self) -> Self {
        let mut token = self.clone();
        token.path_attributes.retain(|name, _| !["object", "id", "type"].contains(name));
        token
    }

    pub(crate) fn attribute(&self, name: &str) -> Option<Vec<u8>> {
        self.path_attributes.get(name).cloned()
    }

    /// Returns whether the URI either omits the attribute `name` or sets it to `value`.
    pub(crate) fn matches_attribute(&self, name: &str, value: &str) -> bool {
        self.path_attributes.get(name).is_none_or(|expected| expected == trim_padding(value).as_bytes())
    }
}

impl FromStr for Uri {
    type Err = Fault;

    fn from_str(text: &str) -> Result<Self, Fault> {
        let rest = text.trim().get(SCHEME.len()..).filter(|_| Self::has_scheme(text));
        let rest = rest.ok_or_else(|| invalid_uri("start it with `pkcs11:`"))?;
        if rest.to_ascii_lowercase().contains("pin-value") {
            return Err(invalid_uri(
                "pin-value would expose the PIN: use pin-source=file:/PATH or pin-source=env:NAME",
            ));
        }
        let (path, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (mut path, query) =
            (parse_attributes(path, ';', PATH_ATTRIBUTES)?, parse_attributes(query, '&', QUERY_ATTRIBUTES)?);
        if path.get("type").is_some_and(|kind| kind != b"private" && kind != b"public") {
            return Err(invalid_uri("it does not name a key pair: use type=private, or omit the type"));
        }
        if let Some(major) = path.get_mut("library-version").filter(|version| !version.contains(&b'.')) {
            major.extend(b".0");
        }
        let text_of = |name: &str| query.get(name).map(|value| String::from_utf8_lossy(value).into_owned());
        let module = text_of("module-path").map(PathBuf::from).filter(|module| module.is_absolute());
        let module = module.ok_or_else(|| {
            invalid_uri(
                "add ?module-path= with the absolute path of the vendor's library, and quote the URI in a shell",
            )
        })?;
        let pin = text_of("pin-source").as_deref().map(PinSource::parse).transpose()?;
        let timeout = match text_of("x-timeout").map(|text| text.trim_end_matches('s').parse()) {
            Some(Ok(seconds @ 1..=600)) => Duration::from_secs(seconds),
            Some(_) => return Err(invalid_uri("write x-timeout as a number of seconds from 1 to 600")),
            None if pin.is_some() => DEFAULT_TIMEOUT,
            None => PIN_PAD_TIMEOUT,
        };
        Ok(Self { path_attributes: path, module_path: module, pin_source: pin, timeout })
    }
}

impl PinSource {
    fn parse(text: &str) -> Result<Self, Fault> {
        let path = text.strip_prefix("file://").or_else(|| text.strip_prefix("file:")).unwrap_or(text);
        let is_name = |name: &str| name.starts_with(|first: char| first.is_ascii_alphabetic() || first == '_');
        match text.strip_prefix("env:") {
            Some(name) if is_name(name) => Ok(Self::Environment(name.to_owned())),
            None if path.starts_with('/') => Ok(Self::File(path.into())),
            Some(_) | None => Err(invalid_uri("write pin-source as file:/ABSOLUTE/PATH or env:NAME")),
        }
    }

    pub(crate) fn read(&self) -> Result<String, Fault> {
        let mut pin = match self {
            Self::File(path) => tls::read_secret(path).map_err(|fault| Fault::PinUnavailable(fault.to_string()))?,
            Self::Environment(name) => std::env::var(name)
                .map_err(|_may_quote_the_pin| Fault::PinUnavailable(format!("set the environment variable {name}")))?,
        };
        pin.truncate(pin.trim_end_matches(['\r', '\n']).len());
        if pin.is_empty() || pin.contains('\n') {
            return Err(Fault::PinUnavailable(
                "its source is empty or has several lines: store only the PIN there".to_owned(),
            ));
        }
        Ok(pin)
    }
}

/// Removes trailing padding. PKCS#11 pads text with spaces, but some modules use NUL bytes.
pub(crate) fn trim_padding(text: &str) -> &str {
    text.trim_end_matches(['\0', ' '])
}

fn parse_attributes(
    text: &str,
    separator: char,
    known: &[&'static str],
) -> Result<BTreeMap<&'static str, Vec<u8>>, Fault> {
    let mut parsed = BTreeMap::new();
    for (index, part) in text.split(separator).filter(|part| !part.is_empty()).enumerate() {
        let find_name = |name: &str| known.iter().find(|known| known.eq_ignore_ascii_case(name.trim()));
        let Some((&name, value)) = part.split_once('=').and_then(|(name, value)| Some((find_name(name)?, value)))
        else {
            let side = if separator == ';' { "before" } else { "after" };
            return Err(invalid_uri(format!(
                "attribute {} {side} the `?` is unknown: use {}",
                index + 1,
                known.join(", ")
            )));
        };
        let is_escape =
            |rest: &str| rest.get(..2).is_some_and(|pair| pair.bytes().all(|byte| byte.is_ascii_hexdigit()));
        if !value.split('%').skip(1).all(is_escape) {
            return Err(invalid_uri(format!("{name} has an incomplete escape: write a percent sign as %25")));
        }
        if value.contains([';', '?']) {
            return Err(invalid_uri("separate the attributes after the `?` with `&`"));
        }
        if parsed.insert(name, percent_decode_str(value).collect()).is_some() {
            return Err(invalid_uri(format!("{name} appears twice: remove one")));
        }
    }
    Ok(parsed)
}

fn invalid_uri(reason: impl Into<String>) -> Fault {
    Fault::InvalidUri(reason.into())
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn attributes_are_decoded() {
        for source in ["/run/pin", "file:/run/pin", "file:///run/pin"] {
            let text =
                format!(" PKCS11:token=My%20bank;id=%00%fF;library-version=2?module-path=/m.so&pin-source={source}\n");
            let uri: Uri = text.parse().unwrap();
            assert!(uri.matches_attribute("token", "My bank") && !uri.matches_attribute("token", "My"));
            assert!(uri.matches_attribute("library-version", "2.0") && uri.matches_attribute("serial", "any"));
            assert_eq!(
                (uri.attribute("id"), uri.pin_source),
                (Some(vec![0, 255]), Some(PinSource::File("/run/pin".into())))
            );
        }
    }

    #[test]
    fn an_invalid_uri_is_refused_without_quoting_it() {
        for (text, advice) in [
            ("object=k?module-path=/m&pin-value=7391", "pin-source=file"),
            ("object=k;pin-value=7391?module-path=/m", "pin-source=file"),
            ("object=k?module-path=/m&pin-source=7391", "env:NAME"),
            ("object=k?module-path=/m&pin-source=env:7391", "env:NAME"),
            ("object=k?module-path=/m&pin=7391", "attribute 2 after"),
            ("object=k?module-path=/m;pin=7391", "with `&`"),
            ("7391?module-path=/m", "attribute 1 before"),
            ("object=a;object=b?module-path=/m", "twice"),
            ("id=%1?module-path=/m", "escape"),
            ("type=cert?module-path=/m", "key pair"),
            ("object=k?module-path=m.so", "absolute"),
            ("", "module-path"),
        ] {
            let message = format!("pkcs11:{text}").parse::<Uri>().unwrap_err().to_string();
            assert!(message.contains(advice) && !message.contains("7391"), "{text}: {message}");
        }
    }
}
