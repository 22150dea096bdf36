//! Reads the variables that configure object storage, from the environment or from a file.
//!
//! Values are secret. No error or `Debug` output contains a value, except for file paths.

mod env_file;
mod providers;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::Path;

use service::settings::{trim_padding, trim_quotes};

use crate::RepositoryFault;
pub(crate) use providers::Bucket;

/// An error that describes why the object storage settings are invalid or unreadable.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct StorageSettingsFault(String);

impl From<StorageSettingsFault> for RepositoryFault {
    fn from(fault: StorageSettingsFault) -> Self {
        Self::StoreFailed(fault.0)
    }
}

/// The endpoint and credentials of object storage, keyed by the provider's standard environment variable names, such as
/// `AWS_REGION`.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct StorageSettings(BTreeMap<String, String>);

impl StorageSettings {
    /// Reads the storage variables from this process's environment.
    #[must_use]
    pub fn from_environment() -> Self {
        let variables =
            std::env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        Self::from_variables(variables.filter(|(name, _)| providers::is_provider_variable(trim_padding(name))))
    }

    /// Builds settings from name and value pairs. An empty value counts as unset. Variables that no provider reads,
    /// such as `HTTPS_PROXY`, are stored unchanged.
    #[must_use]
    pub fn from_variables<N: AsRef<str>, V: AsRef<str>>(variables: impl IntoIterator<Item = (N, V)>) -> Self {
        let normalised = variables.into_iter().map(|(name, value)| {
            let (name, value) = (trim_padding(name.as_ref()), value.as_ref());
            (
                name.to_owned(),
                if providers::is_provider_variable(name) { trim_quotes(value) } else { value }.to_owned(),
            )
        });
        Self(normalised.filter(|(_, value)| !value.is_empty()).collect())
    }

    /// Parses `NAME=VALUE` lines. Every accepted value can be passed to a shell, Compose or systemd in single quotes
    /// without escaping.
    ///
    /// # Errors
    /// If a line is malformed or ambiguous.
    pub fn parse(text: &str) -> Result<Self, StorageSettingsFault> {
        env_file::parse(text).map(Self::from_variables).map_err(StorageSettingsFault)
    }

    /// Reads a file or a pipe with [`Self::parse`].
    ///
    /// # Errors
    /// If the file is unreadable, too large or malformed. The error names the file.
    pub fn read_file(path: &Path) -> Result<Self, StorageSettingsFault> {
        let variables = env_file::read(path).and_then(|text| env_file::parse(&text));
        variables
            .map(Self::from_variables)
            .map_err(|reason| StorageSettingsFault(format!("{}: {reason}", path.display())))
    }

    /// Returns the value of each variable, keyed by the variable's name.
    pub const fn variables(&self) -> &BTreeMap<String, String> {
        &self.0
    }

    /// Lists the variables that look like storage settings but have no effect, such as misspelt ones.
    pub fn unread_variables(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str).filter(|name| providers::is_unread_variable(name))
    }

    /// Returns the custom endpoint URL configured for `location`, or `None` if the provider's default is used.
    #[must_use]
    pub fn endpoint(&self, location: &str) -> Option<&str> {
        Some(Bucket::from_location(location).ok()??.endpoint(self)?.1)
    }

    /// Returns whether `location` is in object storage and these settings contain no credentials for it. Access then
    /// relies on the host's own cloud credentials.
    #[must_use]
    pub fn needs_host_credentials(&self, location: &str) -> bool {
        Bucket::from_location(location).ok().flatten().is_some_and(|bucket| !bucket.has_credentials(self))
    }

    /// Validates the settings for `location` without using the network. Key and certificate files are checked only if
    /// they exist on this host, because the settings may be meant for another host.
    ///
    /// # Errors
    /// If the backup process would refuse the location or the settings.
    pub fn validate_for_location(&self, location: &str) -> Result<(), StorageSettingsFault> {
        let bucket = Bucket::from_location(location).map_err(|fault| StorageSettingsFault(fault.to_string()))?;
        bucket.map_or(Ok(()), |bucket| bucket.validate_settings(self))
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    /// Returns the name and value of the first variable in `names` that is set.
    fn first_defined_variable(&self, names: &[&'static str]) -> Option<(&'static str, &str)> {
        names.iter().find_map(|name| Some((*name, self.get(name)?)))
    }
}

impl std::fmt::Debug for StorageSettings {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_tuple("StorageSettings").field(&self.0.keys()).finish()
    }
}
