//! `seriatim admin submit`: submits a signed change to the ledger, and prints the operator's remaining steps.

use std::path::PathBuf;

use clap::Args;
use ledger::identifier::canonical_bytes;
use proto::convert::Consistency;
use proto::{Problem, wire};
use serde_json::json;

use super::file::ChangeFile;
use super::nodes::{GovernanceAndMembership, check_validator_availability};
use super::status::membership_commands;
use super::{description, refusal_error};
use crate::cli::endpoints::{AdminConnection, Endpoints};
use crate::cli::text::CommandOutput;

#[derive(Debug, Args)]
pub(in crate::cli::admin) struct SubmitArguments {
    /// The change file, signed by the governors
    #[arg(value_name = "FILE")]
    pub(super) file: PathBuf,
    /// Submit the change even if settlement would stop because too few validators are running
    #[arg(long)]
    pub(super) allow_stop: bool,
}

pub(in crate::cli::admin) async fn submit(
    endpoints: &Endpoints,
    arguments: &SubmitArguments,
) -> Result<CommandOutput, Problem> {
    let signed = ChangeFile::read(&arguments.file)?.signed_change;
    if let Err(fault) = signed.verify() {
        let missing = description::missing_signatures(&signed).into_iter().map(|missing| {
            let keys: Vec<String> = missing.keys.iter().map(ToString::to_string).collect();
            format!(". Still to sign: {} of {}", missing.required, keys.join(", "))
        });
        return Err(refusal_error(format!("{fault}{}", missing.collect::<String>())));
    }
    let GovernanceAndMembership { client, status, cluster } = GovernanceAndMembership::read(endpoints).await?;
    // Check the validators only if the change applies to the ledger's current settings. Otherwise, let the node report
    // whether the change is stale or already applied.
    if signed.change.check_binding(&status).is_ok() && !arguments.allow_stop {
        check_validator_availability(endpoints, &cluster, &signed.change).await?;
    }
    let confirmation = if status.settings.has_governors() {
        client.submit_change(&signed).await?
    } else {
        let request = wire::SubmitChangeRequest { change: canonical_bytes(&signed).into() };
        let send = |mut admin: AdminConnection| {
            let request = request.clone();
            async move { admin.appoint_governors(request).await }
        };
        endpoints.request(send).await?.message
    };
    // Read the new settings, and tolerate a failure, because the change has already been applied.
    let newest = client.governance(Consistency::Linearizable).await.map(|status| status.settings);
    let members = cluster.members.iter().map(|member| (member.node, member.voter)).collect();
    let steps = membership_commands(newest.as_ref().unwrap_or(&signed.change.after), &members);
    let mut text = client::visible_text(&confirmation).into_owned();
    if !steps.is_empty() {
        text.push_str(&format!(
            "\nTo apply the membership change, an operator must now run:\n  {}",
            steps.join("\n  ")
        ));
    }
    Ok(CommandOutput { text, json: json!({ "done": confirmation, "next": steps }) })
}
