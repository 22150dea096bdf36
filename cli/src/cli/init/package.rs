//! Generates the files for `/etc/seriatim` on each host that runs the Debian package.

use std::fs;

use anyhow::Context;
use tls::REVOCATION_LIST_FILE;

use super::deployment::{
    BACKUP_KEY_FILE, CA_CERTIFICATE_FILE, DeploymentDirectory, PREVIOUS_BACKUP_KEY_FILE,
    SNAPSHOT_RETENTION_VARIABLE_AND_DEFAULT,
};
use super::settings_file::{
    self, Settings, archive_variables, quote_if_needed, settings_from_pairs, update_settings_file,
};
use super::storage::{DeploymentStorage, write_files};

const CONFIG_DIRECTORY: &str = "/etc/seriatim";

/// Writes the configuration files and keys of one host.
struct HostConfigWriter<'a> {
    directory: &'a DeploymentDirectory,
    host_name: &'a str,
    /// The gRPC addresses of all nodes.
    node_addresses: &'a str,
}

pub(super) fn write_host_files(directory: &DeploymentDirectory, storage: &DeploymentStorage) -> anyhow::Result<()> {
    let deployment = &directory.deployment;
    let node_addresses = &deployment.hosts.iter().map(|host| format!("{host}:7400")).collect::<Vec<_>>().join(",");
    for (slot, (name, id)) in (1..).zip(deployment.hosts.iter().zip(&deployment.node_ids)) {
        let (host, mut units) =
            (HostConfigWriter { directory, host_name: name, node_addresses }, "seriatim-node\n".to_owned());
        host.write_node_config(slot, *id)?;
        if let Some((key, _)) =
            deployment.prover_key_files_and_hosts().into_iter().find(|(_, host)| *host == name.as_str())
        {
            host.write_prover_config(slot, key, storage)?;
            units.push_str("seriatim-prover\n");
        }
        if let Some(repository) = deployment.backup_location().filter(|_| slot == 1) {
            host.write_backup_config(repository, storage)?;
            units.push_str("seriatim-backups\n");
        }
        directory.write(&host.host_file_path("units"), &units)?;
    }
    delete_unit_lists_of_former_hosts(directory)
}

/// Deletes the list of systemd units for each host that has left the deployment, so that `deploy/package/install` skips
/// the host.
fn delete_unit_lists_of_former_hosts(directory: &DeploymentDirectory) -> anyhow::Result<()> {
    for entry in fs::read_dir(directory.path("hosts"))? {
        let entry = entry?;
        let units = entry.path().join("units");
        if units.exists() && !directory.deployment.hosts.iter().any(|host| entry.file_name() == host.as_str()) {
            fs::remove_file(&units).with_context(|| format!("removing {}", units.display()))?;
        }
    }
    Ok(())
}

impl HostConfigWriter<'_> {
    fn write_node_config(&self, slot: usize, id: u64) -> anyhow::Result<()> {
        let deployment = &self.directory.deployment;
        let members = deployment.node_ids.iter().zip(&deployment.hosts).take(deployment.founders);
        let members: Vec<String> = members.map(|(id, host)| format!("{id}={host}:7400")).collect();
        let formation_deadline = deployment.initialize_until.as_deref().filter(|_| slot <= deployment.founders);
        let mut settings = settings_from_pairs([
            ("id", Some(id.to_string())),
            ("cluster", quoted_value(&deployment.ledger)),
            ("members", quoted_value(&members.join(","))),
            // Use the nodes as each other's validators, so that each node can obtain a second validator certificate.
            ("validators", quoted_value(self.node_addresses)),
            ("initialize", Some(formation_deadline.is_some().to_string())),
            ("initialize-until", formation_deadline.and_then(quoted_value)),
            ("data-dir", quoted_value("/var/lib/seriatim/node")),
            ("listen", quoted_value("0.0.0.0:7400")),
            ("advertise", quoted_value(&format!("{}:7400", self.host_name))),
            ("http-listen", quoted_value("0.0.0.0:7480")),
            ("http-advertise", quoted_value(&format!("{}:7480", self.host_name))),
        ]);
        if deployment.node_joins_governed_ledger(slot) {
            settings.push(("governed".to_owned(), Some("true".to_owned())));
        }
        // Remove the `accept-state` setting if the node id has changed, because the operator's value applied only to
        // the previous node's restore.
        if settings_file::read_value(self.directory, &self.host_file_path("node.toml"), "id") != Some(id.to_string()) {
            settings.push(("accept-state".to_owned(), None));
        }
        settings.extend(self.install_certificate(&format!("node-{slot}"), "node", TLS_SETTINGS)?);
        settings.push(self.admission_setting());
        update_settings_file(self.directory, &self.host_file_path("node.toml"), " = ", &settings)
    }

    fn write_prover_config(&self, slot: usize, key: &str, storage: &DeploymentStorage) -> anyhow::Result<()> {
        let deployment = &self.directory.deployment;
        self.copy(key, "prover-signing.key")?;
        let mut settings = settings_from_pairs([
            ("cluster", quoted_value(&deployment.ledger)),
            ("nodes", quoted_value(self.node_addresses)),
            ("data-dir", quoted_value("/var/lib/seriatim/prover")),
            ("key-file", quoted_value("/etc/seriatim/prover-signing.key")),
        ]);
        let peer = deployment.prover_key_files_and_hosts().into_iter().find(|(_, host)| *host != self.host_name);
        // The other prover and the backup process download this prover's checkpoints.
        if peer.is_some() || deployment.has_archive() {
            settings.push(("http-listen".to_owned(), quoted_value("0.0.0.0:7680")));
        }
        settings.extend(peer.map(|(_, peer)| ("peers".to_owned(), quoted_value(&format!("{peer}:7680")))));
        if deployment.keep_log.is_some() {
            // A repository in a local directory is readable only on the first host.
            let archive =
                deployment.backups.as_deref().filter(|_| slot == 1 || deployment.backup_bucket_url().is_some());
            if archive.is_some() {
                self.copy_backup_secrets(&[storage.for_provers()])?;
                self.directory
                    .write(&self.host_file_path("archive.env"), &storage.for_provers().to_env_file(CONFIG_DIRECTORY))?;
            }
            settings.extend(settings_file::settings_from_pairs([
                ("archive", archive.and_then(quoted_value)),
                ("archive-key-file", archive.and(quoted_value("/etc/seriatim/backup.key"))),
                ("archive-env", archive.and(quoted_value("/etc/seriatim/archive.env"))),
            ]));
        }
        settings.extend(self.install_certificate("prover", "prover", TLS_SETTINGS)?);
        settings.push(self.admission_setting());
        update_settings_file(self.directory, &self.host_file_path("prover.toml"), " = ", &settings)
    }

    fn write_backup_config(&self, repository: String, storage: &DeploymentStorage) -> anyhow::Result<()> {
        self.copy_backup_secrets(&[storage, storage.for_provers()])?;
        let mut settings = settings_from_pairs([
            ("SERIATIM_BACKUP_REPOSITORY", Some(repository)),
            ("SERIATIM_BACKUP_STATE_DIR", Some("/var/lib/seriatim".to_owned())),
            ("SERIATIM_BACKUP_KEY_FILE", Some("/etc/seriatim/backup.key".to_owned())),
            ("SERIATIM_ENDPOINTS", Some(self.node_addresses.to_owned())),
        ]);
        settings.extend(self.install_certificate("backups", "backups", TLS_VARIABLES)?);
        settings.extend(archive_variables(&self.directory.deployment, CONFIG_DIRECTORY));
        let file = self.host_file_path("backups.env");
        if !self.directory.path(&file).exists() {
            settings.push((
                SNAPSHOT_RETENTION_VARIABLE_AND_DEFAULT.0.to_owned(),
                Some(SNAPSHOT_RETENTION_VARIABLE_AND_DEFAULT.1.to_owned()),
            ));
        }
        settings.extend(
            storage
                .environment_variables(CONFIG_DIRECTORY)
                .into_iter()
                .map(|(name, value)| (name, Some(quote_if_needed(&value)))),
        );
        let obsolete_variables = settings_file::read(self.directory, &file)
            .into_iter()
            .filter(|(name, _)| storage.is_obsolete_variable(name));
        update_settings_file(
            self.directory,
            &file,
            "=",
            &obsolete_variables.map(|(name, _)| (name, None)).chain(settings).collect(),
        )
    }

    fn copy_backup_secrets(&self, storages: &[&DeploymentStorage]) -> anyhow::Result<()> {
        self.copy(BACKUP_KEY_FILE, "backup.key")?;
        // Deploy the previous backup key too. Its presence also allows `deploy/package/install` to replace the host's
        // backup key.
        if self.directory.deployment.has_previous_key {
            self.copy(PREVIOUS_BACKUP_KEY_FILE, "previous-backup.key")?;
        }
        let files = storages.iter().flat_map(|storage| storage.contents_by_file_name()).collect();
        write_files(self.directory, &format!("hosts/{}", self.host_name), &files)
    }

    /// Copies a TLS certificate, its key, the CA certificate and any revocation list into the host's directory, and
    /// returns the settings for their installed paths.
    fn install_certificate(&self, source: &str, stem: &str, names: [&str; 4]) -> anyhow::Result<Settings> {
        if !self.directory.deployment.tls {
            return Ok(Settings::new());
        }
        let mut files = vec![
            (CA_CERTIFICATE_FILE.to_owned(), "ca.crt".to_owned()),
            (format!("secrets/tls/{source}/tls.crt"), format!("{stem}.crt")),
            (format!("secrets/tls/{source}/tls.key"), format!("{stem}.key")),
        ];
        if self.directory.has_revocation_list() {
            files.push((REVOCATION_LIST_FILE.to_owned(), REVOCATION_LIST_FILE.to_owned()));
        }
        files.iter().try_for_each(|(from, to)| self.copy(from, to))?;
        let setting = |(name, (_, file)): (&str, _)| (name.to_owned(), quoted_value(&format!("/etc/seriatim/{file}")));
        Ok(names.into_iter().zip::<Vec<(String, String)>>(files).map(setting).collect())
    }

    fn admission_setting(&self) -> (String, Option<String>) {
        let is_required = self.directory.deployment.require_client_certificate;
        ("require-client-certificate".to_owned(), is_required.then(|| "true".to_owned()))
    }

    fn copy(&self, from: &str, to: &str) -> anyhow::Result<()> {
        self.directory.write(&self.host_file_path(to), &self.directory.read(from)?)
    }

    fn host_file_path(&self, name: &str) -> String {
        format!("hosts/{}/{name}", self.host_name)
    }
}

const TLS_SETTINGS: [&str; 4] = ["tls-ca", "tls-certificate", "tls-key", "tls-crl"];
const TLS_VARIABLES: [&str; 4] =
    ["SERIATIM_TLS_CA", "SERIATIM_TLS_CERTIFICATE", "SERIATIM_TLS_KEY", "SERIATIM_TLS_CRL"];

/// Quotes a value so that both TOML and systemd read it. Validation has ruled out characters that would need escaping.
fn quoted_value(value: &str) -> Option<String> {
    Some(format!("\"{value}\""))
}

pub(super) fn deploy_commands(directory: &DeploymentDirectory) -> Vec<String> {
    vec![format!("deploy/package/install {} target/package/seriatim_*.deb", directory.quoted_path(""))]
}
