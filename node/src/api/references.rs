//! Looks up settlement references and sets their retention period.

use std::time::{Duration, UNIX_EPOCH};

use ledger::protocol::Protocol;
use ledger::reference_retention::ReferenceStatus;
use ledger::setting::Setting;
use ledger::{Party, SettlementReference, TermsId};
use proto::Problem;
use proto::convert::Consistency;

use super::{Api, ReaderIdentity};

impl Api {
    /// Returns the status of a party's reference. If no reference is given, reports only how far references have been
    /// pruned.
    ///
    /// # Errors
    /// Fails if this node cannot provide the requested read consistency in time.
    pub async fn reference_status(
        &self,
        reader: &ReaderIdentity,
        party_reference: Option<(Party, SettlementReference)>,
        consistency: Consistency,
    ) -> Result<ReferenceStatus, Problem> {
        self.await_freshness(consistency).await?;
        let Some((party, reference)) = party_reference else {
            let (head, pruned) = self.replica()?.state().head_and_pruned_references();
            return Ok(ReferenceStatus::absent(head, pruned));
        };
        self.read_visible_ledger(reader, move |state| state.reference_status(&party, &reference)).await
    }

    /// Returns the status of the settlement reference that is attached to the open proposal for `terms`.
    ///
    /// # Errors
    /// Fails if this node cannot provide the requested read consistency in time.
    pub async fn proposal_reference_status(
        &self,
        reader: &ReaderIdentity,
        terms: TermsId,
        consistency: Consistency,
    ) -> Result<ReferenceStatus, Problem> {
        self.await_freshness(consistency).await?;
        self.read_visible_ledger(reader, move |state| state.proposal_reference_status(&terms)).await
    }

    /// Returns the error for a reference that is unknown or has been pruned.
    #[must_use]
    pub fn reference_not_found(reference: String, status: &ReferenceStatus) -> Problem {
        let not_found = Problem::not_found("reference", reference);
        let Some(pruned) = status.forgotten else { return not_found };
        let pruned_until =
            humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(pruned.until.unix_millis()));
        let message = format!(
            "{}, or it is no longer retained: the ledger has pruned references from before {pruned_until}",
            not_found.message
        );
        Problem { message, earliest_batch: Some(pruned.before_batch), ..not_found }
    }

    /// Sets how long references are retained. `None` retains them indefinitely.
    ///
    /// # Errors
    /// Fails if protocol 7 is not active, the period is shorter than the history retention period, the period is
    /// reduced without `allow_repeats`, or no leader confirms the change.
    pub async fn set_reference_retention(&self, keep_ms: Option<u64>, allow_repeats: bool) -> Result<String, Problem> {
        self.await_formation().await?;
        self.refuse_if_clock_jumped()?;
        self.await_freshness(Consistency::Linearizable).await?;
        self.refuse_unsigned_change()?;
        let replica = self.replica()?;
        let configuration = replica.state().configuration();
        if configuration.protocol < Protocol::REFERENCES {
            let reason = format!(
                "needs protocol {}, because earlier versions prune references together with history: run `seriatim \
                 admin raise-protocol`",
                Protocol::REFERENCES
            );
            return Err(Problem::bad_request("keep_ms", reason));
        }
        let is_below = |other: Option<u64>| keep_ms.is_some_and(|keep| other.is_none_or(|other| keep < other));
        if is_below(configuration.keep_history_ms) {
            let history = format_retention_period(configuration.keep_history_ms);
            let reason = format!(
                "is shorter than the history retention period ({history}): choose a longer period, or first run \
                 `seriatim admin keep-history`"
            );
            return Err(Problem::bad_request("keep_ms", reason));
        }
        let (retention_text, previous_ms) =
            (format_retention_period(keep_ms), replica.state().reference_retention_ms());
        let warning = format!("an instruction that is resubmitted after more than {retention_text} is PAID AGAIN");
        if is_below(previous_ms) && !allow_repeats {
            let reason = format!(
                "is shorter than the current period ({}): {warning}, and pruned references cannot be recovered. \
                 Confirm with --allow-repeats",
                format_retention_period(previous_ms)
            );
            return Err(Problem::bad_request("keep_ms", reason));
        }
        self.ensure_setting_committed(Setting::KeepReferences(keep_ms).change()).await?;
        Ok(match keep_ms {
            Some(_) => format!("references are retained for {retention_text}: {warning}"),
            None => "references are retained for ever".to_owned(),
        })
    }
}

fn format_retention_period(keep_ms: Option<u64>) -> String {
    keep_ms.map_or("ever".to_owned(), |keep| humantime::format_duration(Duration::from_millis(keep)).to_string())
}
