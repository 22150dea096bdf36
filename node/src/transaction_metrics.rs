//! Transaction metrics: stage latencies, outcomes and rejection reasons. The gateway, the state machine and the servers
//! share the counters, and [`crate::metrics`] exports them.

use ledger::apply::PolicyRefusal;
use ledger::policy::AuthorizationFault;
use ledger::rejection::CATALOGUE;
use ledger::transaction::ReceivedTransaction;
use ledger::{Contract, Intent, OutcomeRecord, Rejection};
use seams::meters::{Counter, Durations};
use seams::saturating;

/// The time that transactions spend in each processing stage.
#[derive(Debug, Default)]
pub struct StageDurations {
    /// The time from a request's arrival until the gateway has room for it.
    pub admission: Durations,
    /// The time from admission to the gateway until the submission's bundle is closed.
    pub queueing: Durations,
    /// The time from closing a bundle until it has its validator certificates.
    pub validation: Durations,
    /// The time from certification until this replica starts to apply the bundle, including forwarding, replication and
    /// commit.
    pub ordering: Durations,
    /// The time to apply a bundle on this replica, whichever gateway admitted it.
    pub apply: Durations,
    /// The time from admission to the gateway until the response.
    pub response: Durations,
}

impl StageDurations {
    /// Returns each stage's metric label and durations, in processing order.
    pub const fn by_label(&self) -> [(&'static str, &Durations); 6] {
        [
            ("admission", &self.admission),
            ("queueing", &self.queueing),
            ("validation", &self.validation),
            ("ordering", &self.ordering),
            ("apply", &self.apply),
            ("response", &self.response),
        ]
    }
}

/// Counts the rejections for an already spent input, grouped by the kind of input.
#[derive(Debug, Default)]
pub struct ConflictCounts {
    position_inputs: Counter,
    allocation_inputs: Counter,
    grant_inputs: Counter,
    referenced_grants: Counter,
}

impl ConflictCounts {
    /// Returns each counter with its metric label.
    pub const fn by_label(&self) -> [(&'static str, &Counter); 4] {
        [
            ("position", &self.position_inputs),
            ("allocation", &self.allocation_inputs),
            ("grant", &self.grant_inputs),
            ("reference", &self.referenced_grants),
        ]
    }

    /// Counts the rejection if it reports an input or a reference input that was already spent.
    fn record(&self, rejection: &Rejection, transaction: &[u8]) {
        if matches!(rejection, Rejection::ReferenceSpent { .. }) {
            return self.referenced_grants.add(1);
        }
        let Rejection::InputSpent { input, .. } = rejection else { return };
        let Ok(received) = ReceivedTransaction::decode(transaction) else { return };
        let Intent::Movements(movements) = &received.transaction().body.intent else { return };
        match movements.inputs.get(usize::from(*input)).map(|input| &input.contract) {
            Some(Contract::Position(_)) => self.position_inputs.add(1),
            Some(Contract::Allocation(_)) => self.allocation_inputs.add(1),
            Some(Contract::Grant(_)) => self.grant_inputs.add(1),
            None => {}
        }
    }
}

/// Counts the transactions that signing policies refused, by reason.
#[derive(Debug, Default)]
pub struct PolicyRefusalCounts {
    retired_signer: Counter,
    unknown_policy: Counter,
    not_a_spend_key: Counter,
    too_few_signatures: Counter,
    invalid_policy_change: Counter,
}

impl PolicyRefusalCounts {
    /// Returns each counter with its metric label.
    pub const fn by_label(&self) -> [(&'static str, &Counter); 5] {
        [
            ("retired", &self.retired_signer),
            ("unknown_policy", &self.unknown_policy),
            ("foreign_key", &self.not_a_spend_key),
            ("short_quorum", &self.too_few_signatures),
            ("change", &self.invalid_policy_change),
        ]
    }

    pub(crate) fn record(&self, refusal: &PolicyRefusal) {
        match refusal {
            PolicyRefusal::UnauthorisedSigner { fault: AuthorizationFault::RetiredKeys, .. } => {
                self.retired_signer.add(1)
            }
            PolicyRefusal::UnauthorisedSigner { fault: AuthorizationFault::UnknownPolicy, .. } => {
                self.unknown_policy.add(1)
            }
            PolicyRefusal::UnauthorisedSigner { fault: AuthorizationFault::NotASpendKey(_), .. } => {
                self.not_a_spend_key.add(1)
            }
            PolicyRefusal::UnauthorisedSigner { fault: AuthorizationFault::TooFewSignatures(_), .. } => {
                self.too_few_signatures.add(1)
            }
            PolicyRefusal::InvalidPolicyChange(_) => self.invalid_policy_change.add(1),
            // Skip the other members of an atomic group, so that only the transaction at fault is counted.
            PolicyRefusal::UnauthorisedGroupMember(_) => {}
        }
    }
}

/// The lowest rejection code.
const FIRST_REJECTION_CODE: u16 = 100;
/// The number of rejection codes that have a counter.
const REJECTION_CODE_COUNT: u16 = 128;

const _: () = {
    let mut index = 0;
    while index < CATALOGUE.len() {
        let code = CATALOGUE[index].code;
        assert!(
            FIRST_REJECTION_CODE <= code && code - FIRST_REJECTION_CODE < REJECTION_CODE_COUNT,
            "every reason has a counter"
        );
        index += 1;
    }
};

/// Counts rejected transactions, with one counter per rejection code.
#[derive(Debug)]
pub struct RejectionCounts {
    by_code: Vec<Counter>,
}

impl Default for RejectionCounts {
    fn default() -> Self {
        Self { by_code: (0..REJECTION_CODE_COUNT).map(|_| Counter::default()).collect() }
    }
}

impl RejectionCounts {
    fn counter(&self, code: u16) -> Option<&Counter> {
        self.by_code.get(usize::from(code.checked_sub(FIRST_REJECTION_CODE)?))
    }

    /// Returns the code, name and count of each rejection reason.
    pub fn by_reason(&self) -> impl Iterator<Item = (u16, &'static str, u64)> {
        let count = |code| self.counter(code).map_or(0, Counter::get);
        CATALOGUE.iter().map(move |entry| (entry.code, entry.name, count(entry.code)))
    }
}

/// Counts the outcomes of the transactions and bundles that this replica has applied.
#[derive(Debug, Default)]
pub struct AppliedOutcomeCounts {
    /// The number of committed transactions.
    pub committed: Counter,
    /// The number of transactions that were sequenced and then rejected.
    pub rejected: Counter,
    /// The number of bundles without effect, because they had no new transaction or had invalid certificates.
    pub no_op_bundles: Counter,
}

/// The transaction metrics that a node's gateway, state machine and servers share. Recording takes no lock.
#[derive(Debug, Default)]
pub struct TransactionMetrics {
    /// The time that transactions spend in each processing stage.
    pub stage_durations: StageDurations,
    /// Rejections returned by this gateway.
    pub rejections: RejectionCounts,
    /// The rejections caused by a conflict with an earlier transaction.
    pub conflicts: ConflictCounts,
    /// The transactions submitted to this gateway that signing policies refused.
    pub policy_refusals: PolicyRefusalCounts,
    /// Results of the entries that this replica applied.
    pub applied_outcomes: AppliedOutcomeCounts,
}

impl TransactionMetrics {
    /// Counts the rejection of a transaction that this gateway admitted, before or after ordering.
    pub(crate) fn record_rejection(&self, rejection: &Rejection, transaction: &[u8]) {
        if let Some(counter) = self.rejections.counter(rejection.code()) {
            counter.add(1);
        }
        self.conflicts.record(rejection, transaction);
    }

    /// Counts the outcomes of an applied bundle. `records` lists the transactions that the bundle added to the log.
    pub(crate) fn record_applied_bundle(&self, records: &[OutcomeRecord]) {
        let count = |length: usize| saturating::to_u64(length);
        let committed_count = records.iter().filter(|record| record.outcome.is_committed()).count();
        self.applied_outcomes.committed.add(count(committed_count));
        self.applied_outcomes.rejected.add(count(records.len() - committed_count));
        self.applied_outcomes.no_op_bundles.add(u64::from(records.is_empty()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_reason_has_a_counter_of_its_own() {
        let metrics = TransactionMetrics::default();
        metrics.record_rejection(&Rejection::Malformed {}, b"");
        metrics.record_rejection(&Rejection::Empty {}, b"");
        metrics.record_rejection(&Rejection::Empty {}, b"");
        let counted: Vec<_> = metrics.rejections.by_reason().filter(|(_, _, count)| *count > 0).collect();
        assert_eq!(counted, [(100, "Malformed", 1), (105, "Empty", 2)]);
        assert_eq!(metrics.rejections.by_reason().count(), CATALOGUE.len());
        assert!(metrics.conflicts.by_label().iter().all(|(_, counter)| counter.get() == 0));
    }
}
