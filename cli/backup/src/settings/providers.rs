//! Turns storage settings into a client for S3, Google Cloud Storage or Azure.

use std::path::Path;
use std::str::FromStr;
use std::time::Duration;

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::azure::{AzureConfigKey, MicrosoftAzureBuilder};
use object_store::gcp::{GoogleCloudStorageBuilder, GoogleConfigKey};
use object_store::prefix::PrefixStore;
use object_store::{Certificate, ObjectStore, RetryConfig};
use tonic::transport::Uri;

use super::{StorageSettings, StorageSettingsFault};
use crate::RepositoryFault;
use crate::resolver::StorageHttpConnector;

/// The variables that name a CA certificate file. The TLS library reads `SSL_CERT_FILE` only from the environment, so a
/// value from a settings file is applied here.
const CA_FILE_VARIABLES: [&str; 2] = ["AWS_CA_BUNDLE", "SSL_CERT_FILE"];
const GOOGLE_KEY_FILE_VARIABLES: [&str; 4] =
    ["GOOGLE_APPLICATION_CREDENTIALS", "GOOGLE_SERVICE_ACCOUNT", "GOOGLE_SERVICE_ACCOUNT_PATH", "SERVICE_ACCOUNT"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Provider {
    S3,
    Google,
    Azure,
}

impl Provider {
    const fn variable_prefix(self) -> &'static str {
        match self {
            Self::S3 => "AWS_",
            Self::Google => "GOOGLE_",
            Self::Azure => "AZURE_",
        }
    }

    fn reads_variable(self, name: &str) -> bool {
        name.starts_with(self.variable_prefix())
            || matches!((self, name), (Self::Google, "SERVICE_ACCOUNT") | (Self::Azure, "IDENTITY_ENDPOINT"))
    }

    /// Creates a client builder from the provider's variables. If two variables set the same option, the later one in
    /// alphabetical order wins, except that `SERVICE_ACCOUNT` has the lowest priority.
    fn configure<B: Default, K: FromStr>(self, settings: &StorageSettings, set: impl Fn(B, K, String) -> B) -> B {
        let mut variables: Vec<_> = settings.0.iter().filter(|(name, _)| self.reads_variable(name)).collect();
        variables.sort_by_key(|(name, _)| *name != "SERVICE_ACCOUNT");
        variables
            .into_iter()
            .filter_map(|(name, value)| Some((name.to_ascii_lowercase().parse().ok()?, value.clone())))
            .fold(B::default(), |builder, (key, value)| set(builder, key, value))
    }
}

pub(super) fn is_provider_variable(name: &str) -> bool {
    [Provider::S3, Provider::Google, Provider::Azure].iter().any(|provider| provider.reads_variable(name))
}

/// Whether `name` looks like a storage variable, but no provider reads it.
pub(super) fn is_unread_variable(name: &str) -> bool {
    let option = name.to_ascii_lowercase();
    let is_read = (Provider::S3.reads_variable(name) && option.parse::<AmazonS3ConfigKey>().is_ok())
        || (Provider::Google.reads_variable(name) && option.parse::<GoogleConfigKey>().is_ok())
        || (Provider::Azure.reads_variable(name) && option.parse::<AzureConfigKey>().is_ok())
        || ["AWS_CA_BUNDLE", "AWS_REQUEST_CHECKSUM_CALCULATION"].contains(&name);
    !is_read && (is_provider_variable(name) || ["S3_", "MINIO_", "GCS_"].iter().any(|prefix| name.starts_with(prefix)))
}

/// A location in object storage.
#[derive(Debug)]
pub(crate) struct Bucket<'a> {
    provider: Provider,
    name: &'a str,
    path: &'a str,
}

impl<'a> Bucket<'a> {
    /// Parses an object storage URL. Returns `None` if `location` is a local directory.
    pub(crate) fn from_location(location: &'a str) -> Result<Option<Self>, RepositoryFault> {
        if !crate::store::is_remote(location) {
            return Ok(None);
        }
        let (scheme, rest) = location.split_once("://").unwrap_or_default();
        let (name, path) = rest.split_once('/').unwrap_or((rest, ""));
        let provider = match (scheme.to_ascii_lowercase().as_str(), is_non_empty_ascii_graphic(name)) {
            ("s3", true) => Provider::S3,
            ("gs", true) => Provider::Google,
            ("az", true) => Provider::Azure,
            _ => return Err(RepositoryFault::UnusableLocation(format!("{location} is not a supported location"))),
        };
        Ok(Some(Self { provider, name, path }))
    }

    pub(super) fn endpoint<'s>(&self, settings: &'s StorageSettings) -> Option<(&'static str, &'s str)> {
        settings.first_defined_variable(match self.provider {
            Provider::S3 => &["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"],
            Provider::Google => &["GOOGLE_BASE_URL"],
            Provider::Azure => &["AZURE_STORAGE_ENDPOINT", "AZURE_ENDPOINT"],
        })
    }

    pub(super) fn has_credentials(&self, settings: &StorageSettings) -> bool {
        let has_any = |names: &[&'static str]| settings.first_defined_variable(names).is_some();
        match self.provider {
            Provider::S3 => has_any(&["AWS_SECRET_ACCESS_KEY"]),
            Provider::Google => has_any(&GOOGLE_KEY_FILE_VARIABLES) || has_any(&["GOOGLE_SERVICE_ACCOUNT_KEY"]),
            Provider::Azure => {
                has_any(&["AZURE_STORAGE_ACCOUNT_KEY", "AZURE_STORAGE_ACCESS_KEY", "AZURE_STORAGE_SAS_TOKEN"])
            }
        }
    }

    /// Validates the settings by building a client. Missing CA and key files are ignored, because only the backup host
    /// needs them.
    pub(super) fn validate_settings(&self, settings: &StorageSettings) -> Result<(), StorageSettingsFault> {
        let mut local = settings.clone();
        let names_file = |name: &str| CA_FILE_VARIABLES.contains(&name) || GOOGLE_KEY_FILE_VARIABLES.contains(&name);
        local.0.retain(|name, value| !names_file(name) || Path::new(value).exists());
        local.0.insert(format!("{}DISABLE_SYSTEM_CERTIFICATES", self.provider.variable_prefix()), "true".to_owned());
        if self.provider == Provider::Google && !self.has_credentials(&local) {
            // Check only the endpoint settings. Building a Google client without credentials would fall back to the
            // current user's credentials.
            return self.check_region_and_endpoint(&local).map_err(StorageSettingsFault);
        }
        self.client(&local).map(drop)
    }

    pub(crate) fn client(&self, settings: &StorageSettings) -> Result<impl ObjectStore + use<>, StorageSettingsFault> {
        self.check_region_and_endpoint(settings).map_err(StorageSettingsFault)?;
        let connector = StorageHttpConnector { ca_certificates: load_ca_certificates(settings)? };
        let store = self.build_object_store(settings, connector).map_err(|fault| {
            // Replace each quoted value in the library's error with its variable's name, which hides secrets and
            // identifies the invalid variable.
            let reason = settings
                .0
                .iter()
                .fold(fault.to_string(), |reason, (name, value)| reason.replace(&format!("\"{value}\""), name));
            StorageSettingsFault(format!(
                "the {}* variables are incomplete or invalid ({reason}): see docs/runbooks/object-storage.md",
                self.provider.variable_prefix()
            ))
        })?;
        Ok(PrefixStore::new(store, self.path))
    }

    /// Checks the region and the endpoint URL, because the storage library accepts values from which it later cannot
    /// build a request.
    fn check_region_and_endpoint(&self, settings: &StorageSettings) -> Result<(), String> {
        let is_s3 = self.provider == Provider::S3;
        if let Some((name, region)) = settings.first_defined_variable(&["AWS_REGION", "AWS_DEFAULT_REGION"])
            && is_s3
            && !is_non_empty_ascii_graphic(region)
        {
            return Err(format!("{name} is not the code of a region: write it like eu-west-1"));
        }
        let Some((name, endpoint)) = self.endpoint(settings) else { return Ok(()) };
        let allow_http = format!("{}ALLOW_HTTP", self.provider.variable_prefix());
        let is_true = |value: &str| ["1", "true", "on", "yes", "y"].contains(&value.to_ascii_lowercase().as_str());
        // The clients for Google Cloud Storage and for the Azure emulator allow plain HTTP by default.
        let default = self.provider == Provider::Google
            || (!is_s3 && settings.get("AZURE_STORAGE_USE_EMULATOR").is_some_and(is_true));
        let has_valid_port =
            |url: &Uri| url.port().is_some() || url.authority().is_some_and(|it| it.as_str().ends_with(it.host()));
        match endpoint.parse::<Uri>().ok().filter(has_valid_port).as_ref().and_then(Uri::scheme_str) {
            Some("https") => Ok(()),
            Some("http") if settings.get(&allow_http).map_or(default, is_true) => Ok(()),
            Some("http") => Err(format!("{name} is a URL without TLS: use https://, or set {allow_http}=true")),
            _ => Err(format!("{name} is not a URL: write it like https://storage.example.com:9000")),
        }
    }

    fn build_object_store(
        &self,
        settings: &StorageSettings,
        connector: StorageHttpConnector,
    ) -> object_store::Result<Box<dyn ObjectStore>> {
        // Limit the library's own retries to less than one request timeout. `with_retries` handles timeouts and longer
        // outages.
        let retry = RetryConfig { max_retries: 5, retry_timeout: Duration::from_secs(20), ..RetryConfig::default() };
        Ok(match self.provider {
            Provider::S3 => {
                let builder = s3_builder(settings).with_bucket_name(self.name);
                Box::new(builder.with_http_connector(connector).with_retry(retry).build()?)
            }
            Provider::Google => {
                let builder = self.provider.configure(settings, GoogleCloudStorageBuilder::with_config);
                Box::new(builder.with_bucket_name(self.name).with_http_connector(connector).with_retry(retry).build()?)
            }
            Provider::Azure => {
                let builder = self.provider.configure(settings, MicrosoftAzureBuilder::with_config);
                Box::new(
                    builder.with_container_name(self.name).with_http_connector(connector).with_retry(retry).build()?,
                )
            }
        })
    }
}

fn is_non_empty_ascii_graphic(text: &str) -> bool {
    !text.is_empty() && text.chars().all(|it| it.is_ascii_graphic())
}

/// Creates an S3 client builder. Upload checksums are enabled by default, because a bucket with Object Lock requires
/// them.
fn s3_builder(settings: &StorageSettings) -> AmazonS3Builder {
    let mut settings = settings.clone();
    // Honour the setting with which the AWS tools disable checksums for servers that do not support them.
    let is_checksum_disabled =
        settings.get("AWS_REQUEST_CHECKSUM_CALCULATION").is_some_and(|it| it.eq_ignore_ascii_case("when_required"));
    let algorithm =
        settings.0.remove("AWS_CHECKSUM_ALGORITHM").or_else(|| (!is_checksum_disabled).then(|| "sha256".to_owned()));
    let builder = Provider::S3.configure(&settings, AmazonS3Builder::with_config);
    match algorithm.filter(|it| !it.eq_ignore_ascii_case("none")) {
        Some(algorithm) => builder.with_config(AmazonS3ConfigKey::Checksum, algorithm),
        None => builder,
    }
}

fn load_ca_certificates(settings: &StorageSettings) -> Result<Vec<Certificate>, StorageSettingsFault> {
    let Some((name, path)) = settings.first_defined_variable(&CA_FILE_VARIABLES) else { return Ok(Vec::new()) };
    let refusal = |reason: &str| {
        StorageSettingsFault(format!("{name} names {path}, which {reason}: specify the CA's certificate in PEM format"))
    };
    if !Path::new(path).is_file() {
        return Err(refusal("is not an accessible file"));
    }
    let text =
        seams::files::read_text(Path::new(path)).map_err(|fault| refusal(&format!("cannot be read ({fault})")))?;
    Certificate::from_pem_bundle(text.as_bytes())
        .ok()
        .filter(|found| !found.is_empty())
        .ok_or_else(|| refusal("holds no certificate"))
}
