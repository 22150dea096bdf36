//! Status reports and operator warnings about corruption, repairs and scrubbing.

use proto::wire;
use seams::Compute;
use storage::StorageFault;

use super::IntegrityTracker;
use super::record::CorruptionHistory;

impl IntegrityTracker {
    /// Whether there is unresolved corruption in the tables or the log.
    pub fn has_corruption(&self) -> bool {
        let record = &self.state().persistent_record;
        record.table_corruption.is_some() || record.log_corruption.is_some()
    }

    /// Returns the detected corruption, the repair history and the scrub progress.
    pub fn status(&self) -> wire::IntegrityStatus {
        let state = self.state();
        let (record, scrub) = (&state.persistent_record, &state.scrub_progress);
        wire::IntegrityStatus {
            findings: record
                .table_corruption
                .iter()
                .chain(&record.log_corruption)
                .chain(&state.startup_file_faults)
                .cloned()
                .collect(),
            incidents: record.corruption_history.incident_count,
            repairs: record.corruption_history.repair_count,
            last_finding: record.corruption_history.last_corruption_report.clone(),
            is_repairing: self.is_repairing(),
            last_pass_age_ms: record.last_scrub_end_unix_ms.map(|at| self.0.clock.unix_millis().saturating_sub(at)),
            last_pass: record.completed_scrub_count,
            scrubbed_bytes: scrub.scrubbed_bytes.min(scrub.total_bytes),
            total_bytes: scrub.total_bytes,
            scrub_error: scrub.error.clone().unwrap_or_default(),
        }
    }

    pub(crate) fn table_corruption_warning(&self) -> Option<String> {
        Some(format!(
            "found corruption in the tables: {}. The node will repair its tables when a healthy peer is available \
             (docs/runbooks/corruption.md)",
            self.state().persistent_record.table_corruption.as_ref()?
        ))
    }

    /// Returns a message that describes the current step of an unfinished repair, or the condition that blocks it.
    pub fn repair_status_message(&self) -> Option<String> {
        let state = self.state();
        state.persistent_record.table_corruption.as_ref()?;
        Some(format!("node {}: the repair is not finished. {}", self.0.node, state.repair_step_message.as_ref()?))
    }

    pub(crate) fn log_corruption_warning(&self) -> Option<String> {
        Some(format!(
            "found corruption in the log: {}. The node cannot restart while its log includes that segment. Replace \
             the node, using a new node id (docs/runbooks/members.md)",
            self.state().persistent_record.log_corruption.as_ref()?
        ))
    }

    pub(crate) fn scrub_warning(&self) -> Option<String> {
        Some(format!(
            "the last scrub pass could not be completed: {}",
            self.state().scrub_progress.error.as_ref()?
        ))
    }

    /// Returns a warning that the disk is suspect if the node has recovered from corruption.
    pub fn suspect_disk_warning(&self) -> Option<String> {
        let CorruptionHistory {
            incident_count: incidents,
            last_corruption_report: last_finding,
            repair_count: repairs,
            ..
        } = self.state().persistent_record.corruption_history.clone();
        (incidents > 0 && !self.has_corruption()).then(|| {
            format!(
                "the node has recovered from corruption (findings: {incidents}, repairs: {repairs}), so its disk is suspect. Last \
                 finding: {last_finding}. Check or replace the disk, then run `seriatim admin scrub --node {} --clear-warning`",
                self.0.node
            )
        })
    }

    /// Clears the warning about resolved corruption, and resets the repair count. Unresolved corruption is still
    /// reported.
    pub(crate) async fn clear_resolved_corruption_warning(&self, compute: &dyn Compute) -> Result<(), StorageFault> {
        self.state().persistent_record.corruption_history = CorruptionHistory::default();
        self.run_blocking(compute, Self::save).await
    }
}
