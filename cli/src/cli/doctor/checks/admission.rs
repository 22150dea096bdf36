//! Advice about admission and revocation lists.

use std::collections::{BTreeMap, BTreeSet};

use proto::wire;

use super::{CheckInputs, CheckResult, backups, provers};

const GUIDE: &str = "docs/operating/admission.md";

pub(super) fn add_advice(inputs: &CheckInputs<'_>, outcome: &mut CheckResult) {
    let state = inputs.cluster_state;
    let nodes = state.statuses().filter_map(|it| Some((format!("node {}", it.node), it.health_details.as_ref()?)));
    let provers = provers::prover_reports(state).filter_map(|(name, it)| Some((name, it?.health.as_ref()?)));
    let servers: Vec<(String, &wire::HealthDetails)> = nodes.chain(provers).collect();

    let open = servers.iter().filter(|(_, health)| !health.requires_client_certificate);
    let open: Vec<&str> = open.map(|(name, _)| name.as_str()).collect();
    if !open.is_empty() {
        outcome.add_advice(
            format!("callers without a certificate are admitted by {}", open.join(", ")),
            format!("to admit only members, set --require-client-certificate ({GUIDE})"),
        );
    }

    let backups = backups::most_relevant_backup_report(state).and_then(|report| report.health.as_ref());
    let processes = servers.iter().cloned().chain(backups.map(|health| ("the backup process".to_owned(), health)));
    let mut users_by_list = BTreeMap::<Option<&str>, BTreeSet<String>>::new();
    for (name, health) in processes {
        for validator in &health.validator_lists {
            users_by_list
                .entry(validator.list.as_deref())
                .or_default()
                .insert(format!("a validator at {}", validator.address));
        }
        for condition in health.conditions.iter().filter(|condition| condition.name == "revocation_list") {
            outcome.add_advice(
                format!("{name}: {}", condition.message),
                format!("install the CA's current list ({GUIDE})"),
            );
        }
        users_by_list.entry(health.revocation_list.as_deref()).or_default().insert(name);
    }
    if let Some(list) = inputs.deployed_revocation_list {
        users_by_list.entry(Some(list)).or_default().insert("the directory".to_owned());
    }
    let describe = |(list, users): (&Option<&str>, &BTreeSet<String>)| {
        format!("{} ({})", list.unwrap_or("none"), Vec::from_iter(users.iter().map(String::as_str)).join(", "))
    };
    match users_by_list.keys().collect::<Vec<_>>()[..] {
        [Some(list)] => outcome.summary.push_str(&format!(", with revocation list {list}")),
        [] | [None] => outcome.add_advice(
            "there is no revocation list, so a stolen certificate works until you replace the CA",
            format!("set --tls-crl ({GUIDE})"),
        ),
        _ => outcome.add_advice(
            format!("the revocation lists differ: {}", users_by_list.iter().map(describe).collect::<Vec<_>>().join("; ")),
            format!("install the newest list for every process, because the others still admit revoked certificates ({GUIDE})"),
        ),
    }
}
