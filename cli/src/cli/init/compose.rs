//! Generates the environment file for the Docker Compose files in `deploy/compose`.

use super::deployment::{Deployment, DeploymentDirectory, SNAPSHOT_RETENTION_VARIABLE_AND_DEFAULT};
use super::settings_file::{archive_variables, settings_from_pairs, update_settings_file};
use super::storage::DeploymentStorage;

pub(super) const ENV_FILE: &str = "compose.env";
/// The file in `secrets/` that contains the object storage environment variables, with paths that are valid inside the
/// containers.
const CONTAINER_STORAGE_FILE: &str = "container-storage.env";

pub(super) fn write_env_files(directory: &DeploymentDirectory, storage: &DeploymentStorage) -> anyhow::Result<()> {
    let deployment = &directory.deployment;
    directory.write(&format!("secrets/{CONTAINER_STORAGE_FILE}"), &storage.to_env_file("/keys"))?;
    // Compute the archive's location for the prover containers, which mount the backup process's volume at `/backups`.
    let archive = deployment.backup_location().filter(|_| deployment.has_archive());
    let archive =
        archive.map(|it| it.strip_prefix("/var/lib/seriatim").map_or(it.clone(), |rest| format!("/backups{rest}")));
    let nodes: Vec<String> = deployment.node_hosts().iter().map(|host| format!("{host}:7400")).collect();
    let mut settings = settings_from_pairs([
        ("COMPOSE_PROJECT_NAME", Some(deployment.ledger.clone())),
        ("COMPOSE_PATH_SEPARATOR", Some(":".to_owned())),
        ("COMPOSE_FILE", Some(compose_files(deployment, storage.provers.is_some()).join(":"))),
        ("SERIATIM_INIT_DIR", Some(directory.quoted_path(""))),
        ("SERIATIM_CLUSTER", Some(deployment.ledger.clone())),
        ("SERIATIM_INITIALIZE", Some(deployment.initialize_until.is_some().to_string())),
        ("SERIATIM_INITIALIZE_UNTIL", deployment.initialize_until.clone()),
        ("SERIATIM_GOVERNED", deployment.node_joins_governed_ledger(1).then(|| "true".to_owned())),
        (
            "SERIATIM_REQUIRE_CLIENT_CERTIFICATE",
            deployment.require_client_certificate.then(|| "true".to_owned()),
        ),
        ("SERIATIM_CONTAINER_CRL", directory.has_revocation_list().then(|| "/tls/ca.crl".to_owned())),
        ("SERIATIM_BACKUP_REPOSITORY", deployment.backup_location()),
        (
            "SERIATIM_STORAGE_FILE",
            (!storage.contents_by_file_name().is_empty()).then(|| CONTAINER_STORAGE_FILE.to_owned()),
        ),
        ("SERIATIM_PROVER_ARCHIVE", archive),
        ("SERIATIM_PROVER_NODES", deployment.second_prover.then(|| nodes.join(","))),
    ]);
    settings.extend(archive_variables(deployment, "/keys"));
    if deployment.keep_log.is_some() && !directory.path(ENV_FILE).exists() {
        settings.push((
            SNAPSHOT_RETENTION_VARIABLE_AND_DEFAULT.0.to_owned(),
            Some(SNAPSHOT_RETENTION_VARIABLE_AND_DEFAULT.1.to_owned()),
        ));
    }
    let ids = (1..).zip(&deployment.node_ids);
    settings.extend(ids.map(|(slot, id): (u8, _)| (format!("SERIATIM_NUMBER_{slot}"), Some(id.to_string()))));
    settings.extend(deployment.image.clone().map(|image| ("SERIATIM_IMAGE".to_owned(), Some(image))));
    update_settings_file(directory, ENV_FILE, "=", &settings)
}

fn compose_files(deployment: &Deployment, is_read_only: bool) -> Vec<&'static str> {
    let (tls, has_five_nodes, backups) = (deployment.tls, deployment.node_ids.len() == 5, deployment.backups.is_some());
    let files = [
        ("docker-compose.yml", true),
        ("tls.yml", tls),
        ("five.yml", has_five_nodes),
        ("five-tls.yml", has_five_nodes && tls),
        ("init.yml", true),
        ("init-tls.yml", tls),
        ("five-init-tls.yml", has_five_nodes && tls),
        ("backups.yml", backups),
        ("backups-tls.yml", backups && tls),
        ("archive.yml", deployment.has_archive() && !is_read_only),
        ("archive-read-only.yml", is_read_only),
        ("prover-2.yml", deployment.second_prover),
        ("prover-2-tls.yml", deployment.second_prover && tls),
        ("prover-2-archive.yml", deployment.second_prover && deployment.has_archive() && !is_read_only),
        ("prover-2-archive-read-only.yml", deployment.second_prover && is_read_only),
    ];
    files.into_iter().filter_map(|(file, is_used)| is_used.then_some(file)).collect()
}

pub(super) fn deploy_commands(directory: &DeploymentDirectory) -> Vec<String> {
    vec![format!("docker compose --env-file {} up --detach", directory.quoted_path(ENV_FILE))]
}
