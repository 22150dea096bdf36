//! The object storage settings of the backup process and the provers: environment variables, and the credential and
//! certificate files that they refer to.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use ::backup::StorageSettings;
use anyhow::{Context, ensure};

use super::deployment::{
    BACKUP_KEY_FILE, BACKUP_SECRETS_DIRECTORY, Deployment, DeploymentDirectory, PROVER_ARCHIVE_DIRECTORY,
    PROVER_STORAGE_ENV_FILE, Platform, STORAGE_ENV_FILE,
};
use super::options::DeploymentOptions;
use super::settings_file::quote_if_needed;

/// The object storage environment variables whose values are paths of files that must be deployed. Token files are
/// excluded, because the platform supplies and rotates them.
const FILE_PATH_ENV_VARIABLES: [&str; 6] = [
    "AWS_CA_BUNDLE",
    "SSL_CERT_FILE",
    "GOOGLE_APPLICATION_CREDENTIALS",
    "GOOGLE_SERVICE_ACCOUNT",
    "GOOGLE_SERVICE_ACCOUNT_PATH",
    "SERVICE_ACCOUNT",
];
/// The file name prefix for deployed object storage credentials and certificates. A content hash follows the prefix, so
/// that new content changes the settings and restarts the processes that use them.
const DEPLOYED_FILE_PREFIX: &str = "storage-file-";

/// The processes that use a set of storage settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StorageUser {
    Backups,
    /// The provers, if they have their own, read-only credentials.
    Provers,
}

impl StorageUser {
    /// The option that supplies the settings, the file that stores them, and the directory of the files that they name.
    const fn option_and_paths(self) -> (&'static str, &'static str, &'static str) {
        match self {
            Self::Backups => ("--backup-env", STORAGE_ENV_FILE, BACKUP_SECRETS_DIRECTORY),
            Self::Provers => ("--archive-env", PROVER_STORAGE_ENV_FILE, PROVER_ARCHIVE_DIRECTORY),
        }
    }
}

pub(super) struct DeploymentStorage {
    user: StorageUser,
    /// The provers' own settings. If `None`, the provers use the backup process's.
    pub(super) provers: Option<Box<Self>>,
    pub(super) settings: StorageSettings,
    /// The previously stored object storage settings, if this run replaced them.
    replaced_settings: Option<StorageSettings>,
    /// The content of each credential or certificate file to deploy, keyed by the environment variable that refers to
    /// it.
    file_contents_by_variable: BTreeMap<&'static str, String>,
}

impl DeploymentStorage {
    /// Reads the settings of the backup process and, if they have their own, those of the provers.
    pub(super) fn read_all(
        directory: &Path,
        options: &DeploymentOptions,
        deployment: &Deployment,
    ) -> anyhow::Result<Self> {
        let is_readable = deployment.has_archive() && deployment.backup_bucket_url().is_some();
        let archive_env = options.archive_env.as_deref();
        ensure!(
            is_readable || archive_env.is_none(),
            "--archive-env needs an archive in object storage: omit it, or correct --backups"
        );
        let has_own = is_readable && (archive_env.is_some() || directory.join(PROVER_STORAGE_ENV_FILE).exists());
        let provers =
            has_own.then(|| Self::read(StorageUser::Provers, directory, archive_env, deployment)).transpose()?;
        Ok(Self {
            provers: provers.map(Box::new),
            ..Self::read(StorageUser::Backups, directory, options.backup_env.as_deref(), deployment)?
        })
    }

    /// Reads the object storage settings from `env_file`, or else from the copy that an earlier run stored in the
    /// deployment directory.
    pub(super) fn read(
        user: StorageUser,
        directory: &Path,
        env_file: Option<&Path>,
        deployment: &Deployment,
    ) -> anyhow::Result<Self> {
        let (option, stored, files_directory) = user.option_and_paths();
        let stored = directory.join(stored);
        let stored = if stored.exists() { StorageSettings::read_file(&stored) } else { Ok(StorageSettings::default()) };
        let (settings, replaced_settings) = match env_file {
            Some(file) => (StorageSettings::read_file(file).context(option)?, Some(stored.unwrap_or_default())),
            None => (stored?, None),
        };
        // Validate the object storage settings. Skip this for settings stored by release 0.4.0, because the operator
        // may have added missing variables directly to the deployed file.
        if let Some(location) =
            deployment.backup_bucket_url().filter(|_| env_file.is_some() || deployment.has_archive())
        {
            settings.validate_for_location(location).context(match user {
                StorageUser::Backups => "the backup process would refuse its storage settings (--backup-env)",
                StorageUser::Provers => "the provers would refuse their storage settings (--archive-env)",
            })?;
        }
        let mut file_contents = BTreeMap::new();
        for variable in FILE_PATH_ENV_VARIABLES {
            let Some(path) = settings.variables().get(variable).map(Path::new) else { continue };
            let copy = path.file_name().filter(|name| name.to_string_lossy().starts_with(DEPLOYED_FILE_PREFIX));
            let source = match copy {
                _ if env_file.is_some() && (path.exists() || path.is_relative()) => path.to_owned(),
                // Find the stored copy by its file name, because the deployment directory may have moved since the path
                // was saved.
                Some(name) => directory.join(files_directory).join(name),
                None => continue,
            };
            let read_error_context = || format!("reading {}: correct {variable}, and pass {option}", source.display());
            file_contents.insert(variable, seams::files::read_text(&source).with_context(read_error_context)?);
        }
        Ok(Self { user, provers: None, settings, replaced_settings, file_contents_by_variable: file_contents })
    }

    /// Saves the object storage settings with file paths that are valid on this machine, so that the operator's own
    /// commands can load them.
    pub(super) fn save(&self, directory: &DeploymentDirectory) -> anyhow::Result<()> {
        let (_, stored, files_directory) = self.user.option_and_paths();
        if self.user == StorageUser::Provers {
            // Containers mount this directory at `/keys`, instead of the one with the backup process's credentials.
            directory.write(&format!("{files_directory}/backup.key"), &directory.read(BACKUP_KEY_FILE)?)?;
            directory.write(&format!("{files_directory}/archive.env"), &self.to_env_file("/keys"))?;
        }
        write_files(directory, files_directory, &self.contents_by_file_name())?;
        directory.write(stored, &self.to_env_file(&directory.path(files_directory).to_string_lossy()))?;
        self.provers.iter().try_for_each(|provers| provers.save(directory))
    }

    /// The settings with which the provers read the archive.
    pub(super) fn for_provers(&self) -> &Self {
        self.provers.as_deref().unwrap_or(self)
    }

    /// Returns the contents of the credential and certificate files to deploy, keyed by file name.
    pub(super) fn contents_by_file_name(&self) -> BTreeMap<String, &str> {
        self.file_contents_by_variable.values().map(|content| (deployed_file_name(content), content.as_str())).collect()
    }

    /// Returns the object storage environment variables, with the paths of deployed files rewritten to the directory
    /// `mount`.
    pub(super) fn environment_variables(&self, mount: &str) -> BTreeMap<String, String> {
        let mut variables = self.settings.variables().clone();
        for (variable, content) in &self.file_contents_by_variable {
            variables.insert((*variable).to_owned(), format!("{mount}/{}", deployed_file_name(content)));
        }
        variables
    }

    /// Formats [`Self::environment_variables`] as `NAME=VALUE` lines.
    pub(super) fn to_env_file(&self, mount: &str) -> String {
        self.environment_variables(mount)
            .iter()
            .map(|(name, value)| format!("{name}={}\n", quote_if_needed(value)))
            .collect()
    }

    /// Whether a variable should be deleted because the new `--backup-env` file no longer sets it. This includes any
    /// `AWS_`, `AZURE_` or `GOOGLE_` variable left over from release 0.4.0.
    pub(super) fn is_obsolete_variable(&self, name: &str) -> bool {
        let is_for_storage = ["AWS_", "AZURE_", "GOOGLE_"].iter().any(|prefix| name.starts_with(prefix));
        !self.settings.variables().contains_key(name)
            && self
                .replaced_settings
                .as_ref()
                .is_some_and(|earlier| is_for_storage || earlier.variables().contains_key(name))
    }

    pub(super) fn warnings(&self, deployment: &Deployment) -> Vec<String> {
        let (option, ..) = self.user.option_and_paths();
        let is_set = |name: &str| self.settings.variables().contains_key(name);
        let variables_with_uncopied_files = FILE_PATH_ENV_VARIABLES
            .into_iter()
            .filter(|name| is_set(name) && !self.file_contents_by_variable.contains_key(name));
        let mut warnings: Vec<String> = variables_with_uncopied_files
            .map(|name| {
                format!(
                    "the file that {name} names is not deployed, so it must exist wherever the backup process and the \
                     provers run. To deploy it, name a file on this machine in {option}"
                )
            })
            .collect();
        for (name, value) in self.settings.variables() {
            if deployment.platform == Platform::Compose && (value.contains("${") || value.contains(r"\\")) {
                warnings.push(format!("docker-compose 1.29 would alter the value of {name}: use Compose v2 or later"));
            }
        }
        let is_s3 = deployment.backup_bucket_url().is_some_and(|location| location.starts_with("s3://"));
        if is_s3 && !(is_set("AWS_ACCESS_KEY_ID") && is_set("AWS_SECRET_ACCESS_KEY")) {
            warnings.push(format!(
                "{option} does not set both AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, so the processes that use \
                 the repository need the cloud identity of their host or pod"
            ));
        }
        warnings.extend(self.settings.unread_variables().map(|name| {
            format!("no process reads {name} in {option}: correct or remove it (docs/runbooks/object-storage.md)")
        }));
        if let Some((provers, location)) = self.provers.as_ref().zip(deployment.backup_bucket_url()) {
            warnings.extend(provers.warnings(deployment));
            if provers.settings.endpoint(location) != self.settings.endpoint(location) {
                warnings.push(
                    "--archive-env and --backup-env name different endpoints: each file needs all settings of the storage"
                        .to_owned(),
                );
            }
        }
        let has_readers =
            self.user == StorageUser::Backups && deployment.has_archive() && deployment.backup_bucket_url().is_some();
        if has_readers && self.for_provers().settings.variables() == self.settings.variables() {
            warnings.push(
                "the provers get the backup process's credentials, and could delete the archive: pass read-only ones with \
                 --archive-env"
                    .to_owned(),
            );
        }
        warnings
    }
}

/// Writes credential and certificate files into `subdirectory`, and removes old copies that no variable refers to.
pub(super) fn write_files(
    directory: &DeploymentDirectory,
    subdirectory: &str,
    files: &BTreeMap<String, &str>,
) -> anyhow::Result<()> {
    files.iter().try_for_each(|(name, content)| directory.write(&format!("{subdirectory}/{name}"), content))?;
    for entry in fs::read_dir(directory.path(subdirectory))? {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        if name.starts_with(DEPLOYED_FILE_PREFIX) && !files.contains_key(&name) {
            fs::remove_file(&path).with_context(|| format!("removing {}", path.display()))?;
        }
    }
    Ok(())
}

fn deployed_file_name(content: &str) -> String {
    format!("{DEPLOYED_FILE_PREFIX}{}", hex::encode(&blake3::hash(content.as_bytes()).as_bytes()[..8]))
}
