//! The variables with which the backup process and the provers reach object storage, and the files that they name.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use ::backup::StorageSettings;
use anyhow::Context;

use super::deployment::{BACKUP_SECRETS_DIRECTORY, Deployment, DeploymentDirectory, Platform, STORAGE_ENV};
use super::settings_file::quoted;

/// The storage variables whose values are files to deploy. Token files are excluded, because the platform supplies and
/// rotates them.
const FILE_VARIABLES: [&str; 6] = [
    "AWS_CA_BUNDLE",
    "SSL_CERT_FILE",
    "GOOGLE_APPLICATION_CREDENTIALS",
    "GOOGLE_SERVICE_ACCOUNT",
    "GOOGLE_SERVICE_ACCOUNT_PATH",
    "SERVICE_ACCOUNT",
];
/// The name prefix of deployed storage files. A hash of the content follows, so that changed content changes the
/// settings and restarts the processes that use them.
const COPY_PREFIX: &str = "storage-file-";

pub(super) struct DeploymentStorage {
    pub(super) settings: StorageSettings,
    /// The settings that `--backup-env` has replaced in this run.
    replaced_settings: Option<StorageSettings>,
    /// The content of each file that is deployed, by the variable that names it.
    file_contents: BTreeMap<&'static str, String>,
}

impl DeploymentStorage {
    /// Reads the file of `--backup-env`, or else the settings that an earlier run stored in the directory.
    pub(super) fn read(directory: &Path, env_file: Option<&Path>, deployment: &Deployment) -> anyhow::Result<Self> {
        let stored = directory.join(STORAGE_ENV);
        let stored = if stored.exists() { StorageSettings::read_file(&stored) } else { Ok(StorageSettings::default()) };
        let (settings, replaced_settings) = match env_file {
            Some(file) => (StorageSettings::read_file(file).context("--backup-env")?, Some(stored.unwrap_or_default())),
            None => (stored?, None),
        };
        // Do not check the stored settings of a release 0.4.0 deployment, because its operator may have completed them
        // in the deployed file.
        if let Some(location) = deployment.bucket().filter(|_| env_file.is_some() || deployment.has_archive()) {
            settings.check(location).context("the backup process would refuse its storage settings (--backup-env)")?;
        }
        let mut file_contents = BTreeMap::new();
        for variable in FILE_VARIABLES {
            let Some(path) = settings.variables().get(variable).map(Path::new) else { continue };
            let copy = path.file_name().filter(|name| name.to_string_lossy().starts_with(COPY_PREFIX));
            let source = match copy {
                _ if env_file.is_some() && (path.exists() || path.is_relative()) => path.to_owned(),
                // the directory may have moved since the copy was made
                Some(name) => directory.join(BACKUP_SECRETS_DIRECTORY).join(name),
                None => continue,
            };
            let unreadable = || format!("reading {}: correct {variable}, and pass --backup-env", source.display());
            file_contents.insert(variable, seams::files::read_text(&source).with_context(unreadable)?);
        }
        Ok(Self { settings, replaced_settings, file_contents })
    }

    /// Stores the settings with the paths of this machine, so that the operator's own commands can load them.
    pub(super) fn save(&self, directory: &DeploymentDirectory) -> anyhow::Result<()> {
        self.write_files(directory, BACKUP_SECRETS_DIRECTORY)?;
        directory.write(STORAGE_ENV, &self.to_env_file(&directory.path(BACKUP_SECRETS_DIRECTORY).to_string_lossy()))
    }

    /// The names and contents of the files to deploy.
    pub(super) fn files(&self) -> BTreeMap<String, &str> {
        self.file_contents.values().map(|content| (copy_name(content), content.as_str())).collect()
    }

    /// Writes the storage files into a subdirectory, and removes old copies that no variable refers to.
    pub(super) fn write_files(&self, directory: &DeploymentDirectory, subdirectory: &str) -> anyhow::Result<()> {
        let files = self.files();
        files.iter().try_for_each(|(name, content)| directory.write(&format!("{subdirectory}/{name}"), content))?;
        for entry in fs::read_dir(directory.path(subdirectory))? {
            let path = entry?.path();
            let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            if name.starts_with(COPY_PREFIX) && !files.contains_key(&name) {
                fs::remove_file(&path).with_context(|| format!("removing {}", path.display()))?;
            }
        }
        Ok(())
    }

    /// The variables of a process that sees the files in the directory `mount`.
    pub(super) fn variables(&self, mount: &str) -> BTreeMap<String, String> {
        let mut variables = self.settings.variables().clone();
        for (variable, content) in &self.file_contents {
            variables.insert((*variable).to_owned(), format!("{mount}/{}", copy_name(content)));
        }
        variables
    }

    /// Formats [`Self::variables`] as `NAME=VALUE` lines.
    pub(super) fn to_env_file(&self, mount: &str) -> String {
        self.variables(mount).iter().map(|(name, value)| format!("{name}={}\n", quoted(value))).collect()
    }

    /// Whether `--backup-env` has dropped this variable. The prefixes cover those that release 0.4.0 left behind.
    pub(super) fn has_removed(&self, name: &str) -> bool {
        let is_for_storage = ["AWS_", "AZURE_", "GOOGLE_"].iter().any(|prefix| name.starts_with(prefix));
        !self.settings.variables().contains_key(name)
            && self
                .replaced_settings
                .as_ref()
                .is_some_and(|earlier| is_for_storage || earlier.variables().contains_key(name))
    }

    pub(super) fn warnings(&self, deployment: &Deployment) -> Vec<String> {
        let is_set = |name: &str| self.settings.variables().contains_key(name);
        let uncopied = FILE_VARIABLES.into_iter().filter(|name| is_set(name) && !self.file_contents.contains_key(name));
        let mut warnings: Vec<String> = uncopied
            .map(|name| {
                format!(
                    "the file that {name} names is not deployed, so it must exist wherever the backup process and the \
                     provers run. To deploy it, name a file on this machine in --backup-env"
                )
            })
            .collect();
        for (name, value) in self.settings.variables() {
            if deployment.platform == Platform::Compose && (value.contains("${") || value.contains(r"\\")) {
                warnings.push(format!("docker-compose 1.29 would alter the value of {name}: use Compose v2 or later"));
            }
        }
        let is_s3 = deployment.bucket().is_some_and(|location| location.starts_with("s3://"));
        if is_s3 && !(is_set("AWS_ACCESS_KEY_ID") && is_set("AWS_SECRET_ACCESS_KEY")) {
            warnings.push(
                "--backup-env does not set both AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, so the processes that use \
                 the repository need the cloud identity of their host or pod"
                    .to_owned(),
            );
        }
        warnings
    }
}

fn copy_name(content: &str) -> String {
    format!("{COPY_PREFIX}{}", hex::encode(&blake3::hash(content.as_bytes()).as_bytes()[..8]))
}
