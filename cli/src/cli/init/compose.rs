//! The variables for the files in `deploy/compose`.

use super::deployment::{Deployment, DeploymentDirectory};
use super::settings_file::{settings, update};

const FILE: &str = "compose.env";

pub(super) fn write(directory: &DeploymentDirectory) -> anyhow::Result<()> {
    let deployment = &directory.deployment;
    // a node that joins after a replacement or a restore must not accept the ledger's state from a single member
    let joins_governed_ledger = deployment.initialize_until.is_none() && !deployment.governors.is_empty();
    let mut settings = settings([
        ("COMPOSE_PROJECT_NAME", Some(deployment.ledger.clone())),
        ("COMPOSE_PATH_SEPARATOR", Some(":".to_owned())),
        ("COMPOSE_FILE", Some(compose_files(deployment).join(":"))),
        ("SERIATIM_INIT_DIR", Some(directory.quoted(""))),
        ("SERIATIM_CLUSTER", Some(deployment.ledger.clone())),
        ("SERIATIM_INITIALIZE", Some(deployment.initialize_until.is_some().to_string())),
        ("SERIATIM_INITIALIZE_UNTIL", deployment.initialize_until.clone()),
        ("SERIATIM_GOVERNED", joins_governed_ledger.then(|| "true".to_owned())),
        ("SERIATIM_BACKUP_REPOSITORY", deployment.repository()),
    ]);
    let ids = (1..).zip(&deployment.node_ids);
    settings.extend(ids.map(|(slot, id): (u8, _)| (format!("SERIATIM_NUMBER_{slot}"), Some(id.to_string()))));
    settings.extend(deployment.image.clone().map(|image| ("SERIATIM_IMAGE".to_owned(), Some(image))));
    update(directory, FILE, "=", &settings)
}

fn compose_files(deployment: &Deployment) -> Vec<&'static str> {
    let (tls, five, backups) = (deployment.tls, deployment.node_ids.len() == 5, deployment.backups.is_some());
    let files = [
        ("docker-compose.yml", true),
        ("tls.yml", tls),
        ("five.yml", five),
        ("five-tls.yml", five && tls),
        ("init.yml", true),
        ("init-tls.yml", tls),
        ("five-init-tls.yml", five && tls),
        ("backups.yml", backups),
        ("backups-tls.yml", backups && tls),
    ];
    files.into_iter().filter_map(|(file, is_used)| is_used.then_some(file)).collect()
}

pub(super) fn commands(directory: &DeploymentDirectory) -> Vec<String> {
    vec![format!("docker compose --env-file {} up --detach", directory.quoted(FILE))]
}
