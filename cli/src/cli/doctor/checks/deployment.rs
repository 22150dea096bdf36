//! Compares the running ledger's settings with `deployment.toml`. Missing voters and disabled safeguards, such as
//! governors, are left to other checks.

use std::time::Duration;

use super::{CheckInputs, CheckResult};

pub(super) fn check_deployment(inputs: &CheckInputs<'_>) -> CheckResult {
    let Some(planned) = inputs.deployment else {
        return CheckResult::new("not compared, because no directory was specified");
    };
    let (settings, mut outcome) = (
        &inputs.cluster_state.governance.settings,
        CheckResult::new("compared the ledger with deployment.toml"),
    );
    let history = settings.keep_history_ms.map(Duration::from_millis);
    let is_planned_history = planned.history_retention().is_ok_and(|it| it == history);
    let are_planned_governors = planned.governors().is_ok_and(|it| it.as_ref() == Some(&settings.governors));
    for (differs, field, command) in [
        (planned.private && !settings.is_private, "private", "make-private"),
        (history.is_some() && !is_planned_history, "keep-history", "keep-history TIME"),
        (
            settings.has_governors() && !are_planned_governors,
            "governors",
            "appoint-governors KEYS --required COUNT",
        ),
        (
            settings.has_governors() && settings.validators.required.min(2) != planned.certificates_required,
            "certificates-required",
            "require-certificates COUNT",
        ),
    ] {
        if differs {
            outcome.add_finding(
                format!("the running ledger differs from `{field}` in deployment.toml (see `seriatim status`)"),
                format!("run `seriatim admin {command}`, with --prepare if the ledger has governors. If the ledger is right, correct the file"),
            );
        }
    }
    if settings.is_private && !planned.private {
        outcome.add_finding("the ledger is private, which cannot be undone", "run `seriatim init DIRECTORY --private`");
    }
    for member in
        inputs.cluster_state.members.iter().filter(|it| it.is_voter && !planned.node_ids.contains(&it.node_id))
    {
        outcome.add_finding(
            format!("node {} is a voter, but is not in deployment.toml", member.node_id),
            "remove the node, or pass all ids to `seriatim init DIRECTORY --node-ids IDS`",
        );
    }
    outcome
}
