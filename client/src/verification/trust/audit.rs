//! An audit against a trust: up to its newest head, with the provers of each epoch, and under its governors.

use ledger::Head;
use ledger::batch::BatchRecord;
use ledger::change::DecodedChange;
use proto::convert::Consistency;
use proto::{Problem, ProblemKind};

use super::{LedgerKeys, Trust};
use crate::connection::client::Client;
use crate::verification::audit::{AuditFault, AuditOptions, AuditReport, AuditStart};

impl Trust {
    /// The options of an audit from this batch to the newest head, or to the last batch that enough provers have spoken of. Each batch
    /// needs the provers of its epoch; raise [`AuditOptions::required`] to ask for more.
    ///
    /// # Errors
    /// If no node answers in time, or the newest head is not trusted while a conflict stands.
    pub async fn audit_options(&self, client: &Client, first_batch: u64) -> Result<AuditOptions, Problem> {
        let nodes = self.nodes_for(&self.newest).map_err(doubtful)?;
        let provers = &self.keys.provers;
        let mut last_batch = None;
        if !provers.keys.is_empty() {
            let (status, keys) =
                (client.proof_status(Consistency::Linearizable).await?, Vec::from_iter(provers.keys.clone()));
            let spoken_of = status.spoken_of(&keys, provers.required.into()).min(self.newest.head.batch);
            last_batch = Some(spoken_of).filter(|batch| *batch >= first_batch);
        }
        Ok(AuditOptions { nodes, provers: self.all_provers(), required: 0, first_batch, last_batch })
    }

    /// As [`Client::audit_report`], but the replay has to lead to the newest head that was seen, so [update](Self::update) first.
    /// Retired provers count for their time only. It is among the report's problems if the evidence has other governors, or other
    /// changes, than were followed.
    ///
    /// # Errors
    /// As [`Client::audit`], or if a conflict stands.
    pub async fn audit(
        &self,
        client: &Client,
        options: &AuditOptions,
        start: AuditStart,
        seen: impl FnMut(&BatchRecord, u64),
    ) -> Result<AuditReport, AuditFault> {
        let mut report = client.audit_trusting(Some(self), options, start, seen).await?;
        self.check_governance(&mut report);
        Ok(report)
    }

    /// The newest head, unless a conflict stands.
    pub(crate) fn undisputed_head(&self) -> Result<Head, Problem> {
        self.refuse_conflict().map(|()| self.newest.head).map_err(doubtful)
    }

    /// Adds a problem for each difference between the replayed governance and what this trust has followed.
    pub(crate) fn check_governance(&self, report: &mut AuditReport) {
        let unknown = report.changes.iter().filter(|record| {
            let signed = record.change.as_ref().map(DecodedChange::claimed).and_then(DecodedChange::signed);
            signed.is_some_and(|signed| !self.change_hashes().contains(&signed.change.hash()))
        });
        let problems = &mut report.audit.problems;
        problems.extend(unknown.map(|record| {
            format!("batch {} contains a governor-signed change that is not in the trust file", record.head.batch)
        }));
        let replayed = report.replay.governed_settings().map(LedgerKeys::of);
        if self.has_present_keys_in(report.replay.frontier().epoch) {
            match (replayed, &self.followed) {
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

    /// Whether no change that was followed came after this epoch. Only then can an audit that ends in it compare the governors.
    #[must_use]
    pub fn has_present_keys_in(&self, epoch: u64) -> bool {
        self.followed.as_ref().is_none_or(|followed| followed.epoch <= epoch)
    }
}

fn doubtful(fault: impl ToString) -> Problem {
    Problem::new(ProblemKind::DoubtfulAnswer, fault.to_string())
}
