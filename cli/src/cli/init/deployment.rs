//! A deployment's settings, and the layout of its directory.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ::backup::{LogRetention, StorageSettings};
use anyhow::{Context, bail, ensure};
use clap::ValueEnum;
use ledger::Party;
use ledger::entry::KEEP_HISTORY_MS_MIN;
use ledger::governance::Quorum;
use serde::{Deserialize, Serialize};
use tls::{Files, OwnFiles};

use super::storage::{DeploymentStorage, StorageUser};
use crate::cli::backups::parse_log_retention;
use crate::cli::doctor::Check;
use crate::cli::endpoints::Endpoints;
use crate::cli::governor_key::GovernorKey;
use crate::cli::parsers;

pub(super) const DEPLOYMENT_FILE: &str = "deployment.toml";
/// The format version of `deployment.toml`.
pub(super) const FORMAT_VERSION: u32 = 1;
/// The `--backups` value that places the repository on the backup container's volume. A suffix, as in `volume-2`,
/// selects another repository on that volume.
pub(super) const BACKUP_VOLUME_KEYWORD: &str = "volume";
/// The value of `keep-history` that disables pruning.
pub(super) const RETAIN_EVERYTHING: &str = "everything";
/// The name and default value of the environment variable that sets the snapshot retention period. The operator may
/// change the value in the generated settings.
pub(super) const SNAPSHOT_RETENTION_VARIABLE_AND_DEFAULT: (&str, &str) = ("SERIATIM_BACKUP_KEEP", "30days");

pub(super) const CA_DIRECTORY: &str = "offline/authority";
pub(super) const OFFLINE_BACKUP_KEY_FILE: &str = "offline/backup.key";
pub(super) const VALIDATOR_KEY_FILE: &str = "secrets/keys/validator/validator.key";
pub(super) const PROVER_KEY_FILE: &str = "secrets/keys/prover/prover.key";
pub(super) const SECOND_PROVER_KEY_FILE: &str = "secrets/keys/prover-2/prover.key";
/// The directory of the secrets that are needed to read the backup repository. Containers mount it at `/keys`.
pub(super) const BACKUP_SECRETS_DIRECTORY: &str = "secrets/keys/backups";
pub(super) const BACKUP_KEY_FILE: &str = "secrets/keys/backups/backup.key";
pub(super) const PREVIOUS_BACKUP_KEY_FILE: &str = "secrets/keys/backups/previous-backup.key";
pub(super) const STORAGE_ENV_FILE: &str = "secrets/storage.env";
/// The provers' own storage settings, and the directory of everything that they need to read the archive.
pub(super) const PROVER_STORAGE_ENV_FILE: &str = "secrets/prover-storage.env";
pub(super) const PROVER_ARCHIVE_DIRECTORY: &str = "secrets/keys/archive";
/// The copy of the CA certificate that stays in the deployment directory after the CA's key is moved offline.
pub(super) const CA_CERTIFICATE_FILE: &str = "ca.crt";

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Platform {
    /// Docker Compose on one machine
    Compose,
    /// Kubernetes, with the Helm chart
    #[value(alias = "kubernetes")]
    Helm,
    /// The Debian package, with one node on each host
    Package,
}

/// The content of `deployment.toml`. Unused features are omitted, so that release 0.4.0 can still read the file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub(in crate::cli) struct Deployment {
    pub(super) format: u32,
    pub(super) ledger: String,
    pub(super) platform: Platform,
    /// The id of the node in each container, pod or host.
    pub(in crate::cli) node_ids: Vec<u64>,
    /// The number of nodes that initially formed the cluster. Any further nodes in `node_ids` joined later.
    pub(super) founders: usize,
    /// The ids of replaced and removed nodes. Ids up to `founders` are omitted, because the first nodes had them.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) retired_node_ids: BTreeSet<u64>,
    pub(super) hosts: Vec<String>,
    pub(super) extra_names: Vec<String>,
    pub(super) namespace: String,
    pub(super) image: Option<String>,
    pub(super) tls: bool,
    pub(super) governors: Vec<String>,
    pub(super) governors_required: u16,
    pub(in crate::cli) certificates_required: u16,
    pub(super) prover: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) second_prover: bool,
    pub(super) backups: Option<String>,
    /// How long the repository keeps its log; `None` if the log expires with the snapshots.
    pub(super) keep_log: Option<String>,
    /// The previous repository, whose log is copied into the current one.
    pub(super) continue_from: Option<String>,
    /// Whether the previous backup repository is encrypted with a different key from the current repository.
    #[serde(default, rename = "previous-key", skip_serializing_if = "std::ops::Not::not")]
    pub(super) has_previous_key: bool,
    pub(in crate::cli) private: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) require_client_certificate: bool,
    pub(super) keep_history: String,
    /// The deadline after which nodes with empty disks may no longer form a new cluster. `None` once a node has been
    /// replaced.
    pub(super) initialize_until: Option<String>,
    /// Whether the nodes are known to have formed their cluster.
    #[serde(rename = "formed")]
    pub(super) is_formed: bool,
    /// The addresses at which the operator reaches the nodes, if they differ from the platform's defaults.
    pub(super) endpoints: Vec<String>,
    /// The checks of `seriatim doctor` whose findings the operator has accepted.
    pub(super) accept: Vec<Check>,
}

impl Deployment {
    /// Reads `deployment.toml`, including the operator's edits. Returns `None` if the directory holds no deployment.
    pub(super) fn read(directory: &Path) -> anyhow::Result<Option<Self>> {
        Ok(super::edits::read_applied_and_edited_settings(directory)?.map(|(_, edited)| edited))
    }

    pub(super) fn validate(&self) -> anyhow::Result<()> {
        ensure!(self.format == FORMAT_VERSION, "this release does not support format {}", self.format);
        // Check that both names are DNS labels. `--name` is limited to 50 characters, because `init` appends a
        // 13-character suffix.
        for (option, label, length) in [("--name", &self.ledger, 50), ("--namespace", &self.namespace, 63)] {
            ensure!(
                is_dns_label(label),
                "{option} must start with a letter, not end with a hyphen, and have only a-z, 0-9 and hyphens, at most {length}"
            );
        }
        for endpoint in &self.endpoints {
            ensure!(
                is_alphanumeric_or_punctuation(endpoint, "-_./:[]") && parsers::parse_address(endpoint).is_ok(),
                "{endpoint:?} in `endpoints` is not an address: write HOST:PORT"
            );
        }
        let is_time = |time: &String| humantime::parse_rfc3339(time).is_ok();
        ensure!(
            self.initialize_until.iter().all(is_time),
            "initialize-until must be a UTC time such as \"2027-03-31T12:00:00Z\""
        );
        self.validate_nodes()?;
        self.validate_backups()?;
        self.governors()?;
        self.history_retention()?;
        ensure!((1..=2).contains(&self.certificates_required), "certificates-required must be 1 or 2");
        ensure!(self.tls || !self.private, "a private ledger needs TLS: omit --private or --no-tls");
        ensure!(self.tls || !self.require_client_certificate, "--require-client-certificate needs TLS");
        let is_package = self.platform == Platform::Package;
        ensure!(self.prover || is_package, "Compose and the chart always run a prover: omit --no-prover");
        ensure!(self.image.is_none() || !is_package, "the package uses no image: omit --image");
        let is_image = |image: &String| is_alphanumeric_or_punctuation(image, "-_./:@");
        ensure!(self.image.iter().all(is_image), "--image must look like registry.example.com/seriatim:0.6.0");
        Ok(())
    }

    fn validate_nodes(&self) -> anyhow::Result<()> {
        let (ids, hosts) = (&self.node_ids, &self.hosts);
        ensure!([3, 5].contains(&ids.len()), "a cluster has 3 or 5 nodes, but {} were specified", ids.len());
        ensure!((3..=ids.len()).contains(&self.founders), "founders must be between 3 and the number of nodes");
        ensure!(
            are_all_distinct(ids) && !ids.contains(&0),
            "--node-ids must be different from each other, and 1 or higher"
        );
        if self.platform == Platform::Package {
            ensure!(hosts.len() == ids.len(), "--hosts must list one host for each of the {} nodes", ids.len());
            ensure!(are_all_distinct(hosts), "--hosts lists a host twice, but each node needs its own");
        } else {
            ensure!(
                hosts.is_empty(),
                "--hosts is for --platform package. For other certificate names, use --extra-name"
            );
        }
        for name in hosts.iter().chain(&self.extra_names) {
            let is_valid = is_alphanumeric_or_punctuation(name, "-.")
                && name.starts_with(|first: char| first.is_ascii_alphanumeric());
            ensure!(is_valid, "{name:?} is not a host name or an IPv4 address: specify it without a user or port");
            ensure!(
                name.len() <= 253 && name.split('.').all(|label| label.len() <= 63),
                "a host name has at most 253 characters, and 63 between dots: correct {name:.40}…"
            );
        }
        Ok(())
    }

    fn validate_backups(&self) -> anyhow::Result<()> {
        if let Some(Err(reason)) = self.keep_log.as_deref().map(parse_log_retention) {
            bail!("--keep-log is invalid: {reason}");
        }
        if let Some(previous) = &self.continue_from {
            ensure!(self.keep_log.is_some(), "a copied log would expire with the snapshots: add --keep-log forever");
            ensure!(self.backups != self.continue_from, "--continue-from must name another repository than --backups");
            self.validate_location("--continue-from", previous)?;
        }
        self.backups.iter().try_for_each(|location| self.validate_location("--backups", location))
    }

    fn validate_location(&self, option: &str, location: &str) -> anyhow::Result<()> {
        let bucket = ["s3://", "gs://", "az://"].iter().find_map(|scheme| location.strip_prefix(scheme));
        let is_remote = bucket.is_some_and(|bucket| !bucket.is_empty() && !bucket.starts_with('/'));
        let (is_local, local) = match self.platform {
            Platform::Package => (location.starts_with('/'), "an absolute directory on the first host"),
            Platform::Compose | Platform::Helm => {
                let suffix = location.strip_prefix(BACKUP_VOLUME_KEYWORD);
                (
                    suffix.is_some_and(|it| {
                        it.is_empty() || (it.starts_with('-') && is_alphanumeric_or_punctuation(it, "-"))
                    }),
                    "`volume`, or `volume-2` for a second repository",
                )
            }
        };
        ensure!(
            (is_remote || is_local) && is_alphanumeric_or_punctuation(location, "-_./:"),
            "{option} must be s3://BUCKET/PATH, gs://BUCKET/PATH, az://CONTAINER/PATH or {local}, without spaces or \
             credentials"
        );
        Ok(())
    }

    pub(super) fn governor_keys(&self) -> anyhow::Result<Vec<GovernorKey>> {
        self.governors.iter().map(|key| key.parse().map_err(anyhow::Error::msg)).collect()
    }

    /// Validates and returns the governors' keys and signature threshold, or `None` if the deployment has no governors.
    pub(in crate::cli) fn governors(&self) -> anyhow::Result<Option<Quorum>> {
        if self.governors.is_empty() {
            return Ok(None);
        }
        let keys: Vec<Party> = self.governor_keys()?.iter().map(|key| key.party).collect();
        let (count, required) = (keys.len(), usize::from(self.governors_required));
        ensure!(are_all_distinct(&keys), "--governors lists a key twice, but every governor needs a different key");
        ensure!(required >= 2, "--required must be at least 2, or one stolen governor key can move anybody's funds");
        ensure!(
            count > required,
            "{required} of {count} governors would have to sign, so one lost key would prevent every node replacement \
             and restore: list at least {} keys in --governors",
            required + 1
        );
        Ok(Some(Quorum::new(self.governors_required, keys)))
    }

    /// Parses the retention period of history. Returns `None` if history is never pruned.
    pub(in crate::cli) fn history_retention(&self) -> anyhow::Result<Option<Duration>> {
        if self.keep_history == RETAIN_EVERYTHING {
            return Ok(None);
        }
        // Refuse the unit `m`, because `12m` could be meant as months, and pruned history cannot be recovered.
        let time =
            humantime::parse_duration(&self.keep_history).ok().filter(|_| !self.keep_history.ends_with(['m', 'M']));
        let shortest = Duration::from_millis(KEEP_HISTORY_MS_MIN);
        let time = time.filter(|time| *time >= shortest && parsers::check_duration_limit(*time).is_ok());
        time.with_context(|| format!("--keep-history must be a duration such as 12h or 30days (not `m`: write min or month), from {shortest:?} to a million years, or `everything`")).map(Some)
    }

    pub(super) fn log_retention(&self) -> Option<LogRetention> {
        parse_log_retention(self.keep_log.as_deref()?).ok()
    }

    /// The ids that this deployment's nodes have or are known to have had.
    pub(super) fn used_node_ids(&self) -> BTreeSet<u64> {
        let first_ids = (1..).take(self.founders);
        first_ids.chain(self.node_ids.iter().chain(&self.retired_node_ids).copied()).collect()
    }

    /// Replaces the node ids of a formed cluster, and retires those that are no longer listed.
    pub(super) fn set_node_ids(&mut self, ids: Vec<u64>) {
        let mut retired = self.used_node_ids();
        self.founders = self.founders.min(ids.len());
        self.node_ids = ids;
        self.retired_node_ids.clear();
        let implied = self.used_node_ids();
        retired.retain(|id| !implied.contains(id));
        self.retired_node_ids = retired;
    }

    /// The host names of the nodes within the cluster.
    pub(super) fn node_hosts(&self) -> Vec<String> {
        let slots = 1..=self.node_ids.len();
        match self.platform {
            Platform::Compose => slots.map(|slot| format!("node-{slot}")).collect(),
            Platform::Helm => slots.map(|slot| format!("seriatim-node-{slot}.seriatim-nodes")).collect(),
            Platform::Package => self.hosts.clone(),
        }
    }

    /// The addresses at which the operator reaches the nodes.
    pub(super) fn operator_endpoints(&self) -> Vec<String> {
        match self.platform {
            _ if !self.endpoints.is_empty() => self.endpoints.clone(),
            Platform::Compose => (1..=self.node_ids.len()).map(|slot| format!("localhost:740{slot}")).collect(),
            Platform::Helm => vec!["localhost:7400".to_owned()],
            Platform::Package => self.hosts.iter().map(|host| format!("{host}:7400")).collect(),
        }
    }

    /// Returns the backup repository's location for the backup process, with a volume name resolved to its mount path.
    pub(super) fn backup_location(&self) -> Option<String> {
        self.backups.as_deref().map(resolve_backup_location)
    }

    /// The repository's location, if it is in object storage.
    pub(super) fn backup_bucket_url(&self) -> Option<&str> {
        self.backups.as_deref().filter(|location| location.contains("://"))
    }

    /// Returns the previous backup repository's location for the backup process, with a volume name resolved to its
    /// mount path.
    pub(super) fn previous_backup_location(&self) -> Option<String> {
        self.continue_from.as_deref().map(resolve_backup_location)
    }

    /// Whether the backup repository is also the ledger's archive. If so, nodes prune a batch only after it is
    /// archived.
    pub(super) const fn has_archive(&self) -> bool {
        self.backups.is_some() && self.keep_log.is_some()
    }

    /// Whether the node at the 1-based position `slot` joins an existing ledger that has governors. A joining node must
    /// then refuse a state transfer that only one member has signed.
    pub(super) const fn node_joins_governed_ledger(&self, slot: usize) -> bool {
        !self.governors.is_empty() && (self.initialize_until.is_none() || slot > self.founders)
    }

    /// The key file of each prover, and its host name within the cluster.
    pub(super) fn prover_key_files_and_hosts(&self) -> Vec<(&'static str, &str)> {
        let hosts = match self.platform {
            Platform::Compose => ["prover", "prover-2"],
            Platform::Helm => ["seriatim-prover", "seriatim-prover-2"],
            // Place the provers on the last and the first of the initial hosts, so that adding nodes moves neither
            // prover. The first host also runs the backups, so its prover can read a local repository.
            Platform::Package => [self.hosts[self.founders - 1].as_str(), self.hosts[0].as_str()],
        };
        let count = if self.prover { 1 + usize::from(self.second_prover) } else { 0 };
        [PROVER_KEY_FILE, SECOND_PROVER_KEY_FILE].into_iter().zip(hosts).take(count).collect()
    }

    /// The validator and prover key files whose keys must be registered on the ledger. A package deployment runs no
    /// separate validators.
    pub(super) fn signing_key_files(&self) -> Vec<&'static str> {
        let validator = (self.platform != Platform::Package).then_some(VALIDATOR_KEY_FILE);
        validator.into_iter().chain(self.prover_key_files_and_hosts().into_iter().map(|(key, _)| key)).collect()
    }

    /// Whether the two deployments differ in a setting that is stored on the ledger. Regenerating the deployment's
    /// files does not change these settings.
    pub(super) fn differs_in_ledger_settings(&self, other: &Self) -> bool {
        let ledger_settings = |it: &Self| {
            let quorums = (it.governors.clone(), it.governors_required, it.certificates_required, it.second_prover);
            (quorums, it.private, it.keep_history.clone(), it.has_archive())
        };
        ledger_settings(self) != ledger_settings(other)
    }

    /// Lists the safeguards, such as TLS or backups, that the operator has disabled. Each entry is the related
    /// `seriatim doctor` check and a description of the risk.
    fn disabled_safeguards(&self) -> Vec<(Check, &'static str)> {
        let one_key_suffices = self.governors.is_empty() || self.certificates_required < 2;
        let protections = [
            (!self.tls, Check::Tls, "without TLS, anybody who can reach a node can administer the cluster"),
            (one_key_suffices, Check::StolenKey, "one stolen key is enough to move anybody's funds"),
            (!self.prover, Check::Attestation, "without a prover, no batch is attested"),
            (self.backups.is_none(), Check::Backup, "without backups, losing most nodes' disks loses the ledger"),
            (
                self.keep_history == RETAIN_EVERYTHING,
                Check::Retention,
                "history is never pruned, so the disks will fill up",
            ),
        ];
        protections
            .into_iter()
            .filter_map(|(is_declined, check, reason)| is_declined.then_some((check, reason)))
            .collect()
    }

    /// Returns the `seriatim doctor` checks that are allowed to fail, because the operator listed them in `accept` or
    /// disabled the related safeguard.
    pub(in crate::cli) fn accepted_checks(&self) -> impl Iterator<Item = Check> {
        self.disabled_safeguards().into_iter().map(|(check, _)| check).chain(self.accept.clone())
    }

    pub(super) fn warnings(&self) -> Vec<&'static str> {
        let is_local = self.backups.as_ref().is_some_and(|location| !location.contains("://"));
        let local = "the backups are stored beside the cluster: copy them elsewhere, or use object storage";
        let risks = [
            (
                matches!(self.log_retention(), Some(LogRetention::Period(_))),
                "once the first batches have left the archive, an audit must trust a checkpoint",
            ),
            (is_local, local),
            (
                self.backups.is_some() && !self.has_archive(),
                "the ledger has no archive, so pruned batches can be lost to audits and provers: pass --keep-log forever",
            ),
            (
                self.prover_key_files_and_hosts().len() == 1,
                "attestation depends on a single prover: pass --second-prover",
            ),
        ];
        let risks = risks.into_iter().filter_map(|(applies, reason)| applies.then_some(reason));
        self.disabled_safeguards().into_iter().map(|(_, reason)| reason).chain(risks).collect()
    }

    pub(super) fn summary_rows(&self) -> Vec<(&'static str, String)> {
        let yes_or_no = |holds: bool| if holds { "yes" } else { "no" }.to_owned();
        let ids: Vec<String> = self.node_ids.iter().map(u64::to_string).collect();
        let governors = match self.governors.len() {
            0 => "none".to_owned(),
            count => format!("{} of {count} must sign", self.governors_required),
        };
        let provers = match self.prover_key_files_and_hosts().as_slice() {
            [] => "none".to_owned(),
            [(_, host)] => (*host).to_owned(),
            [(_, first), .., (_, second)] => format!("{first} and {second}, of which one must attest"),
        };
        let mut rows = vec![
            ("node ids", ids.join(", ")),
            ("TLS", yes_or_no(self.tls)),
            ("governors", governors),
            ("validator certificates", self.certificates_required.to_string()),
            ("provers", provers),
            ("backups", self.backups.clone().unwrap_or_else(|| "none".to_owned())),
            ("private", yes_or_no(self.private)),
            ("members only", yes_or_no(self.require_client_certificate)),
        ];
        rows.extend(self.continue_from.clone().map(|previous| ("archive continued from", previous)));
        rows.extend(self.initialize_until.clone().filter(|_| !self.is_formed).map(|until| ("start it before", until)));
        rows
    }
}

fn resolve_backup_location(location: &str) -> String {
    location
        .strip_prefix(BACKUP_VOLUME_KEYWORD)
        .map_or(location.to_owned(), |rest| format!("/var/lib/seriatim/repository{rest}"))
}

fn is_alphanumeric_or_punctuation(text: &str, punctuation: &str) -> bool {
    !text.is_empty() && text.chars().all(|it| it.is_ascii_alphanumeric() || punctuation.contains(it))
}

/// Whether Compose and Kubernetes accept the text as a name.
fn is_dns_label(text: &str) -> bool {
    let is_lower_case = !text.contains(|it: char| it.is_ascii_uppercase());
    is_alphanumeric_or_punctuation(text, "-")
        && is_lower_case
        && text.starts_with(char::is_alphabetic)
        && !text.ends_with('-')
        && text.len() <= 63
}

fn are_all_distinct<T: Ord>(items: &[T]) -> bool {
    items.iter().collect::<BTreeSet<_>>().len() == items.len()
}

/// A deployment, and the directory with its files.
#[derive(Debug)]
pub(in crate::cli) struct DeploymentDirectory {
    root: PathBuf,
    pub(in crate::cli) deployment: Deployment,
}

impl DeploymentDirectory {
    pub(in crate::cli) fn open(path: &Path) -> anyhow::Result<Self> {
        let Some(deployment) = Deployment::read(path)? else {
            bail!("{} has no {DEPLOYMENT_FILE}: specify the directory that `seriatim init` wrote", path.display());
        };
        Ok(Self { root: checked_absolute_path(path)?, deployment })
    }

    pub(super) fn create(path: &Path, deployment: Deployment, is_new: bool) -> anyhow::Result<Self> {
        let directory = Self { root: checked_absolute_path(path)?, deployment };
        if is_new {
            fs::create_dir_all(path).with_context(|| format!("creating {}", path.display()))?;
            // Require the directory to be empty, except for entries that an interrupted first `init` run can leave
            // behind.
            let allowed_entries = [".gitignore", "offline", "secrets", CA_CERTIFICATE_FILE];
            for entry in fs::read_dir(path)? {
                let name = entry?.file_name();
                ensure!(
                    allowed_entries.iter().any(|allowed_entries| name == *allowed_entries),
                    "{} already contains {}, but no {DEPLOYMENT_FILE}: specify a new or empty directory",
                    path.display(),
                    name.display()
                );
            }
            directory.restrict_access()?;
        }
        Ok(directory)
    }

    /// Hides the directory from other users and from Git.
    pub(super) fn restrict_access(&self) -> anyhow::Result<()> {
        fs::set_permissions(&self.root, fs::Permissions::from_mode(0o700))?;
        self.write(".gitignore", "*\n")
    }

    /// Returns the absolute path of the file `name` in the deployment directory. An empty name gives the directory
    /// itself.
    pub(super) fn path(&self, name: &str) -> PathBuf {
        if name.is_empty() { self.root.clone() } else { self.root.join(name) }
    }

    /// Returns [`Self::path`] quoted for use in a shell command or an environment file.
    pub(in crate::cli) fn quoted_path(&self, name: &str) -> String {
        super::settings_file::quote_if_needed(&self.path(name).to_string_lossy())
    }

    pub(super) fn read(&self, name: &str) -> anyhow::Result<String> {
        let path = self.path(name);
        seams::files::read_text(&path).with_context(|| format!("reading {}", path.display()))
    }

    /// Replaces a file atomically. Only its owner can read it.
    pub(super) fn write(&self, name: &str, text: &str) -> anyhow::Result<()> {
        let path = self.path(name);
        let create_result = path.parent().map_or(Ok(()), fs::create_dir_all);
        let write_result = create_result.and_then(|()| seams::files::replace_with_mode(&path, text.as_bytes(), 0o600));
        write_result.with_context(|| format!("writing {}", path.display()))
    }

    /// Returns the paths of the TLS certificate files that were issued to the process or person `name`.
    pub(super) fn tls_files(&self, name: &str) -> Files {
        let file = |file| self.path(&format!("secrets/tls/{name}/{file}"));
        Files { authority: file("ca.crt"), own: Some(OwnFiles { certificate: file("tls.crt"), key: file("tls.key") }) }
    }

    /// Returns the deployment's endpoints and operator certificate, unless the command line overrides them.
    pub(in crate::cli) fn endpoints(&self, overrides: Endpoints) -> Endpoints {
        let tls = self.deployment.tls.then(|| self.tls_files("operator"));
        overrides.with_deployment_defaults(&self.deployment.ledger, self.deployment.operator_endpoints(), tls)
    }

    /// Returns the path at which `init` writes the backup key's offline copy. The operator later moves that file to
    /// offline storage.
    pub(in crate::cli) fn offline_backup_key_path(&self) -> PathBuf {
        self.path(OFFLINE_BACKUP_KEY_FILE)
    }

    /// Returns the location, key file and storage settings with which this machine can open the backup repository.
    /// Returns `None` if the repository is on a container's volume.
    pub(in crate::cli) fn backup_location_and_credentials(&self) -> Option<(String, PathBuf, StorageSettings)> {
        let location =
            self.deployment.backups.clone().filter(|location| !location.starts_with(BACKUP_VOLUME_KEYWORD))?;
        let storage = DeploymentStorage::read(StorageUser::Backups, &self.root, None, &self.deployment).ok()?;
        let variables = storage.environment_variables(&self.path(BACKUP_SECRETS_DIRECTORY).to_string_lossy());
        Some((location, self.path(BACKUP_KEY_FILE), StorageSettings::from_variables(variables)))
    }

    /// Lists the key files that belong in offline storage but are still in the directory.
    pub(super) fn key_files_to_move_offline(&self) -> Vec<PathBuf> {
        let files = [format!("{CA_DIRECTORY}/ca.key"), OFFLINE_BACKUP_KEY_FILE.to_owned()];
        files.iter().map(|file| self.path(file)).filter(|path| path.exists()).collect()
    }

    pub(in crate::cli) fn offline_keys_reminder(&self) -> Option<String> {
        let reason = |path: &PathBuf| match path.ends_with(OFFLINE_BACKUP_KEY_FILE) {
            true => "\n  backup.key: without it, no backup can be restored",
            false => "\n  authority/ca.key: it can issue a certificate for any role, and is needed only to renew them",
        };
        let copies = self.path(super::offline::OFFLINE_COPIES_DIRECTORY).exists();
        let copies = copies
            .then_some("\n  deployment/: the keys and settings from which `init --rebuild` recovers a lost directory");
        let reasons: String = self.key_files_to_move_offline().iter().map(reason).chain(copies).collect();
        (!reasons.is_empty()).then(|| format!("Move {} to offline storage:{reasons}", self.path("offline").display()))
    }
}

fn checked_absolute_path(path: &Path) -> anyhow::Result<PathBuf> {
    let root: PathBuf = std::path::absolute(path)?.components().collect();
    let is_usable = root.to_str().is_some_and(|text| !text.contains(|it: char| it.is_control() || "':".contains(it)));
    ensure!(
        is_usable,
        "{} has a character that settings files cannot hold: choose a simpler path",
        root.display()
    );
    Ok(root)
}
