//! Maintains a deployment's `offline/` directory, which the operator moves to offline storage. It holds the CA, the
//! backup key, and the files needed to rebuild the deployment directory.
//!
//! Invariant: replacing the backup key requires both a new backup repository and an update of the key's offline copy.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use client::Key;
use ledger::Party;

use super::deployment::{
    BACKUP_KEY_FILE, CA_CERTIFICATE_FILE, CA_DIRECTORY, DEPLOYMENT_FILE, Deployment, DeploymentDirectory,
    OFFLINE_BACKUP_KEY_FILE, PREVIOUS_BACKUP_KEY_FILE, PROVER_STORAGE_ENV_FILE, STORAGE_ENV_FILE,
};
use super::secrets::check_authority;

/// The directory of the offline copies, which mirrors the layout of the deployment directory.
pub(super) const OFFLINE_COPIES_DIRECTORY: &str = "offline/deployment";
/// The file that stores a digest of the files last copied to `offline/`. The digest lets `init` detect outdated copies
/// even after `offline/` has been moved elsewhere.
const DIGEST_FILE: &str = "secrets/offline.digest";
/// The file that records the public key of the current backup key, so that a replaced key is detected.
const BACKUP_PUBLIC_KEY_FILE: &str = "secrets/backup-key.public";

/// The public key of a key file; `None` if there is no such file.
fn read_public_key(directory: &DeploymentDirectory, file: &str) -> anyhow::Result<Option<String>> {
    let path = directory.path(file);
    Ok(path.exists().then(|| Key::load(&path)).transpose()?.map(|key| key.party().to_string()))
}

/// Returns the prover and validator keys that a restore would deploy, with their files. They are the copies in
/// `offline`, or else in the directory's own `offline/`. Without either, they are the originals of those copies.
pub(in crate::cli) fn recovery_keys(
    directory: Option<&DeploymentDirectory>,
    offline: Option<&Path>,
) -> Vec<(PathBuf, Party)> {
    let roots = offline.map(|offline| offline.join("deployment")).into_iter();
    let mut roots = roots.chain(directory.into_iter().flat_map(|it| [it.path(OFFLINE_COPIES_DIRECTORY), it.path("")]));
    let Some(root) = roots.find(|root| root.join(DEPLOYMENT_FILE).exists()) else { return Vec::new() };
    let deployment = directory.map(|it| it.deployment.clone()).or_else(|| Deployment::read(&root).ok().flatten());
    let files = deployment.iter().flat_map(Deployment::signing_key_files).map(|file| root.join(file));
    files.filter_map(|file| Key::load(&file).ok().map(|key| (file, key.party()))).collect()
}

/// Records that the current backup key encrypts the repository.
pub(super) fn record_backup_key(directory: &DeploymentDirectory) -> anyhow::Result<()> {
    directory.write(BACKUP_PUBLIC_KEY_FILE, &read_public_key(directory, BACKUP_KEY_FILE)?.unwrap_or_default())
}

/// Validates a replacement of the backup key, which requires a new repository and access to the key's offline copy.
/// After a valid replacement, saves the old key for reading the previous repository.
pub(super) fn check_backup_key(
    directory: &mut DeploymentDirectory,
    previous: Option<&Deployment>,
) -> anyhow::Result<()> {
    let (current, offline) =
        (read_public_key(directory, BACKUP_KEY_FILE)?, read_public_key(directory, OFFLINE_BACKUP_KEY_FILE)?);
    let has_new_repository =
        previous.is_some_and(|it| it.backups.is_none() || it.backups != directory.deployment.backups);
    let recorded_key = previous.and(directory.read(BACKUP_PUBLIC_KEY_FILE).ok());
    if offline.is_some() && offline != current && offline != recorded_key {
        check_offline_directory_matches_deployment(directory)?;
    }
    // Release 0.4.0 did not record the backup key, so fall back to the key's offline copy if the repository is
    // changing.
    let previous_key = recorded_key.or_else(|| offline.clone().filter(|_| has_new_repository));
    if previous_key.is_none() || previous_key == current {
        return Ok(());
    }
    let (key, copy) = (directory.path(BACKUP_KEY_FILE), directory.path(OFFLINE_BACKUP_KEY_FILE));
    ensure!(
        has_new_repository,
        "{} is not the key that encrypts the repository: replace it with {}. To change the key on purpose, pass a new \
         --backups location",
        key.display(),
        copy.display()
    );
    let is_continued = directory.deployment.continue_from.is_some();
    ensure!(
        offline == previous_key || (offline == current && !is_continued),
        "the backup key has changed, so its offline copy must change too: put the previous key back at {}, and repeat the \
         command. If that key is lost, put the new key there, and give up the old repository with --continue-from none",
        copy.display()
    );
    if offline == previous_key {
        let text = directory.read(OFFLINE_BACKUP_KEY_FILE)?;
        directory.write(PREVIOUS_BACKUP_KEY_FILE, &text)?;
        directory.deployment.has_previous_key = true;
    }
    Ok(())
}

/// Checks that `offline/` belongs to this deployment. It is enough that the deployment trusts the CA in `offline/`, so
/// the check also succeeds during a CA rotation.
fn check_offline_directory_matches_deployment(directory: &DeploymentDirectory) -> anyhow::Result<()> {
    if directory.path(CA_DIRECTORY).exists() && directory.path(CA_CERTIFICATE_FILE).exists() {
        return check_authority(directory);
    }
    let owner = Deployment::read(&directory.path(OFFLINE_COPIES_DIRECTORY))?.map(|copy| copy.ledger);
    ensure!(
        owner.is_none_or(|owner| owner == directory.deployment.ledger),
        "{} belongs to another ledger: replace it with this deployment's",
        directory.path("offline").display()
    );
    Ok(())
}

/// Brings `offline/` up to date if it is present. Returns a warning if the operator has to act.
pub(super) fn update_offline_directory(
    directory: &DeploymentDirectory,
    is_new: bool,
) -> anyhow::Result<Option<String>> {
    // For a deployment created by an earlier release, do not copy private keys to `offline/` until the operator opts in
    // with `--keep-log`.
    let has_copies = is_new
        || directory.deployment.keep_log.is_some()
        || [OFFLINE_COPIES_DIRECTORY, DIGEST_FILE].iter().any(|file| directory.path(file).exists());
    let (files, offline_path) = (irreplaceable_files(directory, "")?, directory.path("offline"));
    let digest = hash_keys_and_backup_settings(directory, &files)?;
    let is_current = directory.read(DIGEST_FILE).is_ok_and(|copied| copied == digest);
    let Some(offline_key) = read_public_key(directory, OFFLINE_BACKUP_KEY_FILE)? else {
        return Ok((has_copies && !is_current).then(|| {
            format!(
                "the offline files lack the current keys or storage settings, which a disaster needs: put {} back with \
                 its backup.key, and repeat `seriatim init`",
                offline_path.display()
            )
        }));
    };
    let mut warning = None;
    if offline_key != directory.read(BACKUP_PUBLIC_KEY_FILE)? {
        copy_to_offline(directory, BACKUP_KEY_FILE, OFFLINE_BACKUP_KEY_FILE)?;
        warning = Some(format!(
            "{OFFLINE_BACKUP_KEY_FILE} was not the current backup key, and has been replaced. Replace all of your copies of \
             offline/. The old key is now offline/replaced/{offline_key}.key"
        ));
    }
    if !has_copies {
        return Ok(warning);
    }
    let mut files = files.iter().map(String::as_str).chain([DEPLOYMENT_FILE]);
    match files.try_for_each(|file| copy_to_offline(directory, file, &format!("{OFFLINE_COPIES_DIRECTORY}/{file}"))) {
        Ok(()) => directory.write(DIGEST_FILE, &digest).map(|()| warning),
        // Report a failed copy to `offline/` as a warning, because the offline storage may be mounted read-only for a
        // certificate renewal.
        Err(fault) => Ok(Some(format!(
            "{} is out of date ({fault:#}): make it writable, and repeat `seriatim init`",
            offline_path.display()
        ))),
    }
}

fn copy_to_offline(directory: &DeploymentDirectory, from: &str, to: &str) -> anyhow::Result<()> {
    let text = directory.read(from)?;
    if directory.read(to).is_ok_and(|copy| copy == text) {
        return Ok(());
    }
    if to.ends_with(".key")
        && let Some(replaced) = read_public_key(directory, to)?
    {
        directory.write(&format!("offline/replaced/{replaced}.key"), &directory.read(to)?)?;
    }
    directory.write(to, &text)
}

/// Restores the deployment's missing files, except `deployment.toml`, from their copies in `offline/`.
pub(super) fn restore_from_offline(directory: &DeploymentDirectory) -> anyhow::Result<()> {
    let copies = irreplaceable_files(directory, &format!("{OFFLINE_COPIES_DIRECTORY}/"))?
        .into_iter()
        .map(|file| (format!("{OFFLINE_COPIES_DIRECTORY}/{file}"), file));
    let originals = [
        (OFFLINE_BACKUP_KEY_FILE.to_owned(), BACKUP_KEY_FILE.to_owned()),
        (format!("{CA_DIRECTORY}/ca.crt"), CA_CERTIFICATE_FILE.to_owned()),
    ];
    for (from, to) in copies.chain(originals) {
        if directory.path(&from).exists() && !directory.path(&to).exists() {
            directory.write(&to, &directory.read(&from)?)?;
        }
    }
    Ok(())
}

/// Lists the files under `root` that need an offline copy because `init` cannot regenerate them: keys, storage settings
/// and operator-edited settings.
fn irreplaceable_files(directory: &DeploymentDirectory, root: &str) -> anyhow::Result<Vec<String>> {
    let mut files = [CA_CERTIFICATE_FILE, STORAGE_ENV_FILE, PROVER_STORAGE_ENV_FILE, "compose.env", "overrides.yaml"]
        .map(str::to_owned)
        .to_vec();
    for host in &directory.deployment.hosts {
        files.extend(["node.toml", "prover.toml", "backups.env"].map(|file| format!("hosts/{host}/{file}")));
    }
    for role in ["validator", "prover", "prover-2", "backups", "archive"] {
        let path = directory.path(&format!("{root}secrets/keys/{role}"));
        if path.exists() {
            for entry in fs::read_dir(&path).with_context(|| format!("reading {}", path.display()))? {
                files.push(format!("secrets/keys/{role}/{}", entry?.file_name().display()));
            }
        }
    }
    files.retain(|file| {
        let is_generated =
            ["backup.key", "archive.env"].iter().any(|name| *file == format!("secrets/keys/archive/{name}"));
        file != BACKUP_KEY_FILE
            && !is_generated
            && !file.contains("/.")
            && directory.path(&format!("{root}{file}")).is_file()
    });
    files.sort();
    Ok(files)
}

/// Hashes the keys and settings that a restore needs. Other settings are excluded, so that changing them needs no
/// access to offline storage.
fn hash_keys_and_backup_settings(directory: &DeploymentDirectory, files: &[String]) -> anyhow::Result<String> {
    let Deployment { backups, keep_log, .. } = &directory.deployment;
    let mut parts = [backups, keep_log].map(|part| part.clone().unwrap_or_default()).to_vec();
    for file in
        files.iter().map(String::as_str).filter(|file| file.starts_with("secrets/")).chain([BACKUP_PUBLIC_KEY_FILE])
    {
        parts.push(directory.read(file)?);
    }
    Ok(format!("{}\n", blake3::hash(parts.join("\0").as_bytes())))
}
