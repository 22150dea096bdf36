//! Generates the values files for the Helm chart in `deploy/kubernetes/chart`.

use std::collections::BTreeSet;

use ::backup::StorageSettings;
use serde_json::{Map, Value, json};

use super::deployment::{
    BACKUP_KEY_FILE, CA_CERTIFICATE_FILE, Deployment, DeploymentDirectory, PREVIOUS_BACKUP_KEY_FILE, PROVER_KEY_FILE,
    SECOND_PROVER_KEY_FILE, VALIDATOR_KEY_FILE,
};
use super::storage::DeploymentStorage;

const VALUES_FILE: &str = "values.yaml";
const SECRETS_FILE: &str = "secrets.yaml";
const GENERATED_FILE_HEADER: &str =
    "# Written by `seriatim init`, which replaces this file. Put your own values in overrides.yaml.\n";
const OVERRIDES_FILE: &str = "overrides.yaml";
const OVERRIDES_HEADER: &str = "# Your own values for deploy/kubernetes/chart. They take precedence, and `seriatim init` never rewrites this file.\n";
/// A past date for the Helm value `initializeUntil`, which stops the nodes from forming a new cluster. The value is not
/// simply omitted, because the chart would then restart every node whenever one node gets a new id.
const EXPIRED_CLUSTER_FORMATION_DEADLINE: &str = "1970-01-01T00:00:00Z";

pub(super) fn write_values_files(directory: &DeploymentDirectory, storage: &DeploymentStorage) -> anyhow::Result<()> {
    if !directory.path(OVERRIDES_FILE).exists() {
        directory.write(OVERRIDES_FILE, OVERRIDES_HEADER)?;
    }
    let mut values = build_chart_values(&directory.deployment, storage);
    if directory.has_revocation_list() {
        values["tls"]["revocationList"] = true.into();
    }
    directory.write(VALUES_FILE, &format!("{GENERATED_FILE_HEADER}{}", to_yaml(&values, 0)))?;
    let secrets = json!({ "secrets": build_secret_values(directory, storage)? });
    directory.write(SECRETS_FILE, &format!("{GENERATED_FILE_HEADER}{}", to_yaml(&secrets, 0)))
}

fn build_chart_values(deployment: &Deployment, storage: &DeploymentStorage) -> Value {
    let ids = &deployment.node_ids;
    let non_default_ids = (1..).zip(ids).filter(|(slot, id)| slot != *id);
    let ids_by_pod: Map<_, _> =
        non_default_ids.map(|(slot, id)| (format!("seriatim-node-{slot}"), json!(id))).collect();
    let members: Vec<_> = ids.iter().take(deployment.founders).collect();
    // Include the namespace in the name, because a `PriorityClass` is cluster-scoped and can belong to only one Helm
    // release.
    let priority_class = format!("seriatim-nodes-{}", deployment.namespace);
    let mut values = json!({
        "cluster": deployment.ledger,
        "initialize": !deployment.is_formed,
        "initializeUntil": deployment.initialize_until.as_deref().unwrap_or(EXPIRED_CLUSTER_FORMATION_DEADLINE),
        "rolloutGuard": true,
        "nodes": { "count": ids.len(), "members": members, "numbers": ids_by_pod, "priorityClassName": priority_class },
        "tls": { "enabled": deployment.tls },
    });
    if deployment.node_joins_governed_ledger(ids.len()) {
        values["governed"] = true.into();
    }
    if deployment.require_client_certificate {
        values["tls"]["requireClientCertificate"] = true.into();
    }
    if deployment.second_prover {
        values["prover"] = json!({ "secondKeySecret": "prover-2-key" });
    }
    if storage.provers.is_some() {
        values["prover"]["archiveSecret"] = "archive-key".into();
    }
    if let Some(image) = &deployment.image {
        values["image"] = image_values(image);
    }
    if let Some(repository) = deployment.backup_location() {
        let previous = deployment.previous_backup_location();
        let buckets = previous.iter().chain([&repository]).filter(|location| location.contains("://"));
        let ports: BTreeSet<u16> = buckets.map(|location| storage_port(&storage.settings, location)).collect();
        let backups = &mut values["backups"];
        *backups = json!({ "repository": repository, "egressPorts": ports });
        if let Some(keep_log) = &deployment.keep_log {
            backups["keepLog"] = json!(keep_log);
        }
        if let Some(previous) = previous {
            backups["continueFrom"] = previous.into();
        }
        if deployment.has_previous_key {
            backups["previousKey"] = true.into();
        }
    }
    values
}

pub(super) fn image_values(image: &str) -> Value {
    let (name, digest) = image.split_once('@').unwrap_or((image, ""));
    // Split off the image tag. A colon before the last slash introduces the registry's port, not a tag.
    let (repository, tag) = name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).unwrap_or((name, ""));
    json!({ "repository": repository, "tag": tag, "digest": digest })
}

/// Returns the object storage endpoint's port, for which the Kubernetes network policy must allow egress.
pub(super) fn storage_port(settings: &StorageSettings, location: &str) -> u16 {
    let endpoint = settings.endpoint(location).and_then(|url| url.parse::<hyper::Uri>().ok());
    endpoint.map_or(443, |uri| uri.port_u16().unwrap_or(if uri.scheme_str() == Some("http") { 80 } else { 443 }))
}

/// Builds the files of each Kubernetes Secret, keyed by the Secret's name.
fn build_secret_values(directory: &DeploymentDirectory, storage: &DeploymentStorage) -> anyhow::Result<Value> {
    let deployment = &directory.deployment;
    let mut secrets = json!({
        "validator-key": { "validator.key": directory.read(VALIDATOR_KEY_FILE)? },
        "prover-key": { "prover.key": directory.read(PROVER_KEY_FILE)? },
    });
    if deployment.second_prover {
        secrets["prover-2-key"] = json!({ "prover.key": directory.read(SECOND_PROVER_KEY_FILE)? });
    }
    if deployment.backups.is_some() {
        secrets["backup-key"] = json!(storage.contents_by_file_name());
        secrets["backup-key"]["backup.key"] = directory.read(BACKUP_KEY_FILE)?.into();
        if deployment.has_previous_key {
            secrets["backup-key"]["previous-backup.key"] = directory.read(PREVIOUS_BACKUP_KEY_FILE)?.into();
        }
        secrets["backup-storage"] = json!(storage.environment_variables("/keys"));
    }
    if let Some(provers) = &storage.provers {
        secrets["archive-key"] = json!(provers.contents_by_file_name());
        secrets["archive-key"]["backup.key"] = directory.read(BACKUP_KEY_FILE)?.into();
        secrets["archive-key"]["archive.env"] = provers.to_env_file("/keys").into();
    }
    if !deployment.tls {
        return Ok(secrets);
    }
    let authority = json!({ "ca.crt": directory.read(CA_CERTIFICATE_FILE)? });
    let slots = 1..=deployment.node_ids.len();
    let nodes = slots.map(|slot| ("node", format!("node-{slot}"), format!("seriatim-node-{slot}")));
    let roles = ["validator", "prover", "desk", "operator", "backups"];
    for (secret, source, file) in nodes.chain(roles.map(|role| (role, role.to_owned(), "tls".to_owned()))) {
        let secret = &mut secrets[format!("{secret}-tls")];
        secret["ca.crt"] = authority["ca.crt"].clone();
        if directory.has_revocation_list() {
            secret[tls::REVOCATION_LIST_FILE] = directory.read(tls::REVOCATION_LIST_FILE)?.into();
        }
        for extension in ["crt", "key"] {
            secret[format!("{file}.{extension}")] =
                directory.read(&format!("secrets/tls/{source}/tls.{extension}"))?.into();
        }
    }
    secrets["authority-tls"] = authority;
    Ok(secrets)
}

/// Renders a map as YAML. Nested maps use block style, and other values are written as JSON, which is valid YAML.
fn to_yaml(map: &Value, depth: usize) -> String {
    let entry = |(name, value): (&String, &Value)| match value.as_object().filter(|map| !map.is_empty()) {
        Some(_) => format!("{}{name}:\n{}", "  ".repeat(depth), to_yaml(value, depth + 1)),
        None => format!("{}{name}: {value}\n", "  ".repeat(depth)),
    };
    map.as_object().into_iter().flatten().map(entry).collect()
}

pub(super) fn deploy_commands(directory: &DeploymentDirectory) -> Vec<String> {
    let (namespace, is_formed) = (&directory.deployment.namespace, directory.deployment.is_formed);
    let install = format!(
        "helm upgrade --install seriatim deploy/kubernetes/chart --namespace {namespace} --create-namespace --values {} \
         --values {} --values {}",
        directory.quoted_path(VALUES_FILE),
        directory.quoted_path(SECRETS_FILE),
        directory.quoted_path(OVERRIDES_FILE)
    );
    // Omit `--wait` for an existing cluster, because a node with a new id does not become ready until it has joined.
    if is_formed {
        return vec![install];
    }
    vec![
        format!("{install} --wait --timeout 15m"),
        format!("kubectl --namespace {namespace} port-forward pod/seriatim-node-1 7400 &"),
    ]
}
