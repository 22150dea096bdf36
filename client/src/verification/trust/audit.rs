//! Runs audits against a [`Trust`], which supplies the expected final head, the provers of each epoch, and the
//! governors.

use ledger::Head;
use ledger::batch::BatchRecord;
use ledger::change::DecodedChange;
use proto::convert::Consistency;
use proto::{Problem, ProblemKind};

use super::{LedgerKeys, Trust};
use crate::connection::client::Client;
use crate::verification::audit::{AuditFault, AuditOptions, AuditReport, AuditStart};

impl Trust {
    /// Returns the options for an audit that starts at `first_batch`. The audit ends at the newest head, or at the last
    /// batch for which enough provers have issued a verdict.
    ///
    /// Each batch must be proved by the number of provers that its epoch requires. Raise [`AuditOptions::required`] to
    /// require more.
    ///
    /// # Errors
    /// If no node responds in time, or the newest head is untrusted because of an unresolved conflict.
    pub async fn audit_options(&self, client: &Client, first_batch: u64) -> Result<AuditOptions, Problem> {
        let nodes = self.nodes_for(&self.newest_head).map_err(untrusted_response_error)?;
        let provers = &self.keys.provers;
        let mut last_batch = None;
        if !provers.keys.is_empty() {
            let (status, keys) =
                (client.proof_status(Consistency::Linearizable).await?, Vec::from_iter(provers.keys.clone()));
            let last_checked_batch = status.spoken_of(&keys, provers.required.into()).min(self.newest_head.head.batch);
            last_batch = Some(last_checked_batch).filter(|batch| *batch >= first_batch);
        }
        Ok(AuditOptions { nodes, provers: self.all_provers(), required: 0, first_batch, last_batch })
    }

    /// Runs an audit like [`Client::audit_report`], but the replay must lead to the newest head seen, so call
    /// [`Self::update`] first. Retired provers are trusted only for their own epochs. The report lists a problem if the
    /// governors or signed changes in the evidence differ from the trusted state.
    ///
    /// # Errors
    /// If a conflict is unresolved, or any error of [`Client::audit`].
    pub async fn audit(
        &self,
        client: &Client,
        options: &AuditOptions,
        start: AuditStart,
        on_batch: impl FnMut(&BatchRecord, u64),
    ) -> Result<AuditReport, AuditFault> {
        let mut report = client.audit_with_trust(Some(self), options, start, on_batch).await?;
        self.check_governance(&mut report);
        Ok(report)
    }

    /// Returns the newest head, or an error if a conflict between heads is unresolved.
    pub(crate) fn undisputed_head(&self) -> Result<Head, Problem> {
        self.ensure_no_conflict().map(|()| self.newest_head.head).map_err(untrusted_response_error)
    }

    /// Compares the keys and governor-signed changes found by the replay with the trusted state, and adds a problem to
    /// the report for each difference.
    pub(crate) fn check_governance(&self, report: &mut AuditReport) {
        let unknown_changes = report.configuration_changes.iter().filter(|record| {
            let signed = record
                .change
                .as_ref()
                .map(DecodedChange::decode_with_newest_protocol)
                .and_then(DecodedChange::into_signed_change);
            signed.is_some_and(|signed| !self.change_hashes().contains(&signed.change.hash()))
        });
        let problems = &mut report.audit.problems;
        problems.extend(unknown_changes.map(|record| {
            format!("batch {} contains a governor-signed change that is not in the trust file", record.head.batch)
        }));
        let replayed_keys = report.replay.governed_settings().map(LedgerKeys::of);
        if self.has_present_keys_in(report.replay.frontier().epoch) {
            match (replayed_keys, &self.applied_governed_changes) {
                (None, None) => {}
                (Some(keys), _) if keys == self.keys => {}
                (Some(keys), _) => {
                    let differences = self.keys.differences(&keys).join(", ");
                    problems.push(format!(
                        "the keys at the end of the replay differ from those in the trust file: {differences}"
                    ));
                }
                (None, Some(_)) => problems.push(
                    "the trust file lists governors, but the ledger has none at the end of the replay".to_owned(),
                ),
            }
        }
    }

    /// Returns whether the currently trusted keys were already in force in `epoch`. If not, an audit that ends in
    /// `epoch` cannot compare the replayed governors with the trusted governors.
    #[must_use]
    pub fn has_present_keys_in(&self, epoch: u64) -> bool {
        self.applied_governed_changes.as_ref().is_none_or(|applied_changes| applied_changes.epoch <= epoch)
    }
}

fn untrusted_response_error(fault: impl ToString) -> Problem {
    Problem::new(ProblemKind::DoubtfulAnswer, fault.to_string())
}
