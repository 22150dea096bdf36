//! Polls the ledger for prover alarms, which the desk reports as health warnings. Settlement continues regardless.

use std::time::Duration;

use client::{Client, Consistency};
use proto::convert::ProverStatus;
use service::health::HealthReport;
use tokio::sync::watch;
use tokio::time::sleep;

/// An attestation adds no batch, so the desk's event stream does not announce it.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The ledger's provers, as a node last reported them.
#[derive(Debug, Default)]
pub(crate) struct ProofAlarms(watch::Sender<Vec<ProverStatus>>);

impl ProofAlarms {
    pub(crate) async fn poll_for_ever(&self, client: &Client) -> ! {
        loop {
            match client.proof_status(Consistency::Local).await {
                Ok(status) => drop(self.0.send_replace(status.provers)),
                Err(problem) => tracing::debug!(%problem, "cannot read the proof status"),
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Health needs no token, so the messages omit the prover's reason, which may quote transactions.
    pub(crate) fn check_health(&self, report: &mut HealthReport) {
        const REMEDY: &str = "Settlement continues. Ask the ledger's operator to follow docs/runbooks/proof-alarms.md";
        let provers = self.0.borrow();
        let refuted = provers.iter().find_map(|prover| {
            let (batch, _) = prover.alarm.as_ref().filter(|(_, reason)| !reason.starts_with("INCONCLUSIVE"))?;
            Some(format!("prover {} disputes batch {batch}, so the ledger may be incorrect. {REMEDY}", prover.key))
        });
        report.warning("proof_refuted", refuted);
        let inconclusive = provers.iter().find(|prover| prover.inconclusive > 0).map(|prover| {
            format!(
                "prover {} could not decide a batch, so settlement proofs may lack attestations. {REMEDY}",
                prover.key
            )
        });
        report.warning("proof_inconclusive", inconclusive);
    }
}
