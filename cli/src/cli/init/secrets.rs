//! The keys and TLS certificates of a deployment.

use std::fs;
use std::time::{Duration, SystemTime};

use anyhow::{Context, ensure};
use client::Key;
use seams::shell;
use tls::{Authority, Identity, OwnFiles, REVOCATION_LIST_FILE, RevocationLists, Role};

use super::deployment::{
    BACKUP_KEY_FILE, CA_CERTIFICATE_FILE, CA_DIRECTORY, Deployment, DeploymentDirectory, OFFLINE_BACKUP_KEY_FILE,
    PROVER_KEY_FILE, Platform, SECOND_PROVER_KEY_FILE, VALIDATOR_KEY_FILE,
};
use crate::cli::doctor::CERTIFICATE_RENEWAL_LEAD_TIME;

/// The validity period of TLS certificates, which matches the default of `seriatim cert issue`.
const CERTIFICATE_VALIDITY: Duration = Duration::from_secs(365 * 86_400);

/// Creates the signing keys and the backup key of a new deployment. For an existing deployment, a missing key is an
/// error, because the ledger or the backup repository may depend on it.
pub(super) fn ensure_keys(directory: &DeploymentDirectory, previous: Option<&Deployment>) -> anyhow::Result<()> {
    let second = directory.deployment.second_prover.then_some(SECOND_PROVER_KEY_FILE);
    for name in [VALIDATOR_KEY_FILE, PROVER_KEY_FILE, BACKUP_KEY_FILE].into_iter().chain(second) {
        let path = directory.path(name);
        if !path.exists() {
            ensure!(
                previous.is_none_or(|previous| name == SECOND_PROVER_KEY_FILE && !previous.second_prover),
                "{0} is missing: restore it from offline/. To replace the key on purpose, run `seriatim key {1}` first",
                path.display(),
                shell::quote_path(&path)
            );
            path.parent().map_or(Ok(()), fs::create_dir_all)?;
            Key::generate(&seams::OsEntropy).save(&path)?;
        }
        Key::load(&path)?;
    }
    if previous.is_none() && !directory.path(OFFLINE_BACKUP_KEY_FILE).exists() {
        directory.write(OFFLINE_BACKUP_KEY_FILE, &directory.read(BACKUP_KEY_FILE)?)?;
    }
    Ok(())
}

/// A TLS certificate that a deployment needs.
struct RequiredCertificate {
    /// The name of the certificate's directory under `secrets/tls/`.
    name: String,
    role: Role,
    hosts: Vec<String>,
}

/// Lists the TLS certificates that a deployment needs.
///
/// `with_optional_names` adds the names that earlier releases omitted: the hosts for a package deployment's desk, and
/// further forms of a Kubernetes Service's name. Passing `false` keeps their certificates in use until their renewal.
fn required_certificates(deployment: &Deployment, with_optional_names: bool) -> Vec<RequiredCertificate> {
    if !deployment.tls {
        return Vec::new();
    }
    // Clients can reach a Kubernetes Service by any of these forms of its name.
    let namespace = &deployment.namespace;
    let mut suffixes = vec![String::new(), format!(".{namespace}.svc")];
    if with_optional_names {
        suffixes.extend([format!(".{namespace}"), format!(".{namespace}.svc.cluster.local")]);
    }
    let with_qualified = |names: &[&str]| -> Vec<String> {
        names.iter().flat_map(|name| suffixes.iter().map(move |suffix| format!("{name}{suffix}"))).collect()
    };
    let is_helm = deployment.platform == Platform::Helm;
    let mut certificates = Vec::new();
    for (slot, (id, host)) in (1..).zip(deployment.node_ids.iter().zip(deployment.node_hosts())) {
        let mut hosts = if is_helm { with_qualified(&[&host, "seriatim"]) } else { vec![host] };
        hosts.extend(deployment.extra_names.clone());
        certificates.push(RequiredCertificate { name: format!("node-{slot}"), role: Role::Node(*id), hosts });
    }
    let mut desk = if is_helm { with_qualified(&["seriatim-desk"]) } else { vec!["desk".to_owned()] };
    if deployment.platform == Platform::Package && with_optional_names {
        desk.extend(deployment.hosts.iter().chain(&deployment.extra_names).cloned());
    }
    let peers = deployment.prover_key_files_and_hosts().into_iter().filter(|_| deployment.second_prover);
    let peers: Vec<&str> = peers.map(|(_, host)| host).collect();
    let prover = if is_helm && with_optional_names {
        with_qualified(&peers)
    } else {
        peers.into_iter().map(str::to_owned).collect()
    };
    let non_node_certificates = [
        ("validator", Role::Validator, Vec::new()),
        ("prover", Role::Prover, prover),
        ("desk", Role::Desk, desk),
        ("backups", Role::Operator, Vec::new()),
        ("operator", Role::Operator, Vec::new()),
        ("client", Role::Client, Vec::new()),
    ];
    certificates.extend(non_node_certificates.map(|(name, role, hosts)| RequiredCertificate {
        name: name.to_owned(),
        role,
        hosts,
    }));
    certificates
}

impl RequiredCertificate {
    /// Returns when the stored certificate expires. Returns `None` if it is missing, unusable or revoked, or was issued
    /// for a different role or different hosts.
    fn expiry(&self, directory: &DeploymentDirectory) -> Option<SystemTime> {
        let files = directory.tls_files(&self.name);
        let certificate = &files.own.as_ref()?.certificate;
        let is_revoked = directory.revocation_lists().ok().flatten().is_some_and(|it| it.revokes_file(certificate));
        let is_usable = !is_revoked && tls::is_valid_for_names(certificate, &self.hosts);
        let identity = Identity::calling(files).ok().filter(|identity| identity.role() == Some(self.role))?;
        identity.expires().filter(|_| is_usable)
    }

    /// Issues the certificate with a new key, after moving the previous files aside.
    fn issue(&self, directory: &DeploymentDirectory, authority: &Authority) -> anyhow::Result<()> {
        let target = directory.path(&format!("secrets/tls/{}", self.name));
        let previous = directory.tls_files(&self.name).own.into_iter();
        let previous = previous.flat_map(|OwnFiles { certificate, key }| [certificate, key]).filter(|it| it.exists());
        let candidate_directories = (1_u32..).map(|number| directory.path(&format!("replaced/{}-{number}", self.name)));
        let replaced_directory =
            candidate_directories.into_iter().find(|path| !path.exists()).context("every directory name is in use")?;
        for file in previous {
            fs::create_dir_all(&replaced_directory)?;
            fs::rename(&file, replaced_directory.join(file.file_name().unwrap_or_default()))
                .with_context(|| format!("moving {} to {}", file.display(), replaced_directory.display()))?;
        }
        authority.issue(self.role, &self.hosts, CERTIFICATE_VALIDITY, &target, "tls")?;
        if let Err(fault) = authority.record(&target.join("tls.crt")) {
            eprintln!("warning: revoking the certificate of {} will need its file: {fault}", self.name);
        }
        Ok(())
    }
}

/// Issues the certificates that are missing, outdated or about to expire, and returns their names.
pub(super) fn ensure_certificates(
    directory: &DeploymentDirectory,
    is_new: bool,
    now: SystemTime,
) -> anyhow::Result<Vec<String>> {
    let path = directory.path(CA_DIRECTORY);
    let mut to_issue = required_certificates(&directory.deployment, true);
    if to_issue.is_empty() {
        return Ok(Vec::new());
    }
    if is_new && !directory.path(CA_CERTIFICATE_FILE).exists() {
        Authority::open_or_create(&path)?.copy_certificate_to(&directory.path(""))?;
    }
    // Copy the trusted CA file into every certificate's directory. During a CA rotation, the file contains both the old
    // and the new CA.
    let trusted_ca_pem = directory.read(CA_CERTIFICATE_FILE)?;
    to_issue.iter().try_for_each(|it| directory.write(&format!("secrets/tls/{}/ca.crt", it.name), &trusted_ca_pem))?;
    if let Some(lists) = update_revocation_lists(directory)? {
        to_issue
            .iter()
            .try_for_each(|it| directory.write(&format!("secrets/tls/{}/{REVOCATION_LIST_FILE}", it.name), &lists))?;
    }
    // Find the certificates to reissue. A certificate without the optional names is reissued only if the CA key is
    // available and `offline/deployment` exists, which implies release 0.5.0 or later.
    let mut outdated_certificates = required_certificates(
        &directory.deployment,
        directory.path(super::offline::OFFLINE_COPIES_DIRECTORY).exists() && path.join("ca.key").exists(),
    );
    outdated_certificates.retain(|certificate| {
        certificate.expiry(directory).is_none_or(|expiry| expiry < now + CERTIFICATE_RENEWAL_LEAD_TIME)
    });
    to_issue.retain(|certificate| outdated_certificates.iter().any(|it| it.name == certificate.name));
    let names: Vec<String> = to_issue.iter().map(|certificate| certificate.name.clone()).collect();
    if to_issue.is_empty() {
        return Ok(names);
    }
    ensure!(
        path.join("ca.key").exists(),
        "new TLS certificates are needed for {}, but the CA's key is offline: copy the CA back to {}, and repeat the \
         command",
        names.join(", "),
        path.display()
    );
    check_authority(directory)?;
    let authority = Authority::open(&path)?;
    to_issue.iter().try_for_each(|certificate| certificate.issue(directory, &authority))?;
    Ok(names)
}

/// Brings the deployment's revocation lists up to date with those of the CA in `offline/`, if that is present. Returns
/// them in PEM form, unless the deployment has none.
fn update_revocation_lists(directory: &DeploymentDirectory) -> anyhow::Result<Option<String>> {
    let (authority, trusted) = (directory.path(CA_DIRECTORY), directory.path(CA_CERTIFICATE_FILE));
    let (mut lists, offline_file) = (directory.revocation_lists()?, authority.join(REVOCATION_LIST_FILE));
    if lists.is_none() && directory.deployment.require_client_certificate && !offline_file.exists() {
        ensure!(
            authority.join("ca.key").exists(),
            "a revocation list is needed, but the CA's key is offline: copy the CA back to {}, and repeat the command",
            authority.display()
        );
        Authority::open(&authority)?.revoke(&[])?;
    }
    if offline_file.exists() {
        let offline = RevocationLists::read(&offline_file, &trusted).map_err(anyhow::Error::msg)?;
        ensure!(
            lists.get_or_insert_default().merge(&offline),
            "{} is older than the deployment's list: replace it with {}, and repeat any revocation that it lacks",
            offline_file.display(),
            directory.path(REVOCATION_LIST_FILE).display()
        );
    }
    let text = lists.map(|lists| lists.to_pem());
    text.iter().try_for_each(|text| directory.write(REVOCATION_LIST_FILE, text))?;
    Ok(text)
}

/// Fails unless the deployment trusts the CA in `offline/`.
pub(super) fn check_authority(directory: &DeploymentDirectory) -> anyhow::Result<()> {
    let compact = |file: &str| directory.read(file).map(|text| text.split_whitespace().collect::<String>());
    ensure!(
        compact(CA_CERTIFICATE_FILE)?.contains(&compact(&format!("{CA_DIRECTORY}/ca.crt"))?),
        "{} is not this deployment's CA: replace it with a CA whose certificate is in {}",
        directory.path(CA_DIRECTORY).display(),
        directory.path(CA_CERTIFICATE_FILE).display()
    );
    Ok(())
}

impl DeploymentDirectory {
    /// Returns whether the deployment's processes use a revocation list.
    pub(super) fn has_revocation_list(&self) -> bool {
        self.deployment.tls && self.path(REVOCATION_LIST_FILE).exists()
    }

    /// Returns the deployment's revocation lists, if it has any.
    fn revocation_lists(&self) -> anyhow::Result<Option<RevocationLists>> {
        let read = || RevocationLists::read(&self.path(REVOCATION_LIST_FILE), &self.path(CA_CERTIFICATE_FILE));
        let advice = "Replace it with the CA's ca.crl. After you have replaced the CA, delete it";
        self.has_revocation_list().then(read).transpose().map_err(|reason| anyhow::anyhow!("{reason}. {advice}"))
    }

    /// Returns the id of the newest revocation lists in the directory, including `offline/` if that is present.
    pub(in crate::cli) fn newest_revocation_list_id(&self) -> Option<String> {
        let mut lists = self.revocation_lists().ok()??;
        let offline_file = self.path(CA_DIRECTORY).join(REVOCATION_LIST_FILE);
        lists.merge(&RevocationLists::read(&offline_file, &self.path(CA_CERTIFICATE_FILE)).unwrap_or_default());
        Some(lists.id())
    }

    /// Returns the name and expiry time of each of the deployment's TLS certificates. The time is `None` if the
    /// certificate must be reissued.
    pub(in crate::cli) fn certificate_expiries(&self) -> Vec<(String, Option<SystemTime>)> {
        required_certificates(&self.deployment, false)
            .into_iter()
            .map(|it| (it.name.clone(), it.expiry(self)))
            .collect()
    }
}
