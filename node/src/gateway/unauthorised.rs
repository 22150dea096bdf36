//! Decides the response to submissions that a party's signing policy did not authorise.
//!
//! Invariants:
//! 1. A rejection is final only if no party other than the sender can still make the transaction commit. After a key
//!    rotation, a counterparty can sign the same id again while the other signatures remain valid.
//! 2. On a private ledger, a sender whose keys never belonged to the party cannot learn from the response whether the
//!    transaction id is in the log.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use injected_bugs::{InjectedBug, is_injected};
use ledger::apply::{MemberResult, PolicyRefusal};
use ledger::bundle::BundleLayout;
use ledger::policy::{Authorization, AuthorizationFault};
use ledger::transaction::ReceivedTransaction;
use ledger::{Party, Rejection};
use proto::convert::Decision;
use proto::{Problem, ProblemKind};
use state::{LedgerState, StateFault};

/// A transaction in a refused submission.
struct RefusedTransaction<'a> {
    bytes: &'a [u8],
    transaction: ReceivedTransaction,
    result: &'a MemberResult,
    refusal: &'a PolicyRefusal,
}

/// Returns the decision for each refused transaction in an applied bundle, with its index. May read the disk.
pub(super) fn refusal_decisions(
    state: &LedgerState,
    bundle: &[u8],
    layout: &BundleLayout,
    results: &[MemberResult],
    refusals: &BTreeMap<usize, PolicyRefusal>,
) -> Result<Vec<(usize, Decision)>, StateFault> {
    let refused_transaction_at = |member: usize| {
        let (refusal, result) = (refusals.get(&member)?, results.get(member)?);
        let bytes = bundle.get(layout.members().get(member)?.clone())?;
        Some(RefusedTransaction { bytes, transaction: ReceivedTransaction::decode(bytes).ok()?, result, refusal })
    };
    let mut decisions = Vec::new();
    for submission in layout.submissions() {
        // Skip submissions that were not refused. A refusal always covers all transactions of a submission.
        let Some(members) = submission.members.clone().map(refused_transaction_at).collect::<Option<Vec<_>>>() else {
            continue;
        };
        let is_final = is_refusal_final(state, &members)?;
        for (index, member) in submission.members.clone().zip(&members) {
            let rejection = Decision::Rejected(Rejection::SignatureInvalid { signer: 0 });
            decisions.push((index, if is_final { rejection } else { member.outcome_or_unknown(state)? }));
        }
    }
    Ok(decisions)
}

/// Whether an unauthorised submission can be reported as permanently rejected. This requires that one party signed
/// every transaction alone, with keys that it has since replaced, and that none of the transactions is in the log.
fn is_refusal_final(state: &LedgerState, members: &[RefusedTransaction<'_>]) -> Result<bool, StateFault> {
    let Some(party) = members.iter().find_map(RefusedTransaction::signer_with_retired_keys) else { return Ok(false) };
    for member in members {
        // Do not report a final rejection if the transaction has, or may have had, an outcome. A duplicate signed with
        // the new keys may be in the same batch, and a result other than `Rejected` means that an outcome may have been
        // pruned.
        if *member.result != MemberResult::Rejected
            || state.transaction_batch_and_index(&member.transaction.id())?.is_some()
        {
            return Ok(false);
        }
        if is_injected(InjectedBug::RetiredKeyRejectionReportedAsFinal) {
            continue;
        }
        if member.signer_with_retired_keys() != Some(party)
            || member.transaction.transaction().body.signers != [party]
            || (state.is_private() && !member.satisfies_earlier_policy(state, party)?)
        {
            return Ok(false);
        }
    }
    Ok(true)
}

impl RefusedTransaction<'_> {
    fn signer_with_retired_keys(&self) -> Option<Party> {
        let PolicyRefusal::UnauthorisedSigner { party, fault: AuthorizationFault::RetiredKeys } = self.refusal else {
            return None;
        };
        Some(*party)
    }

    /// Whether the sole signer's keys satisfy the earlier policy version that the transaction refers to. Validators
    /// have already verified the signatures.
    fn satisfies_earlier_policy(&self, state: &LedgerState, party: Party) -> Result<bool, StateFault> {
        let Some(authorization) = self.transaction.authorizations().next() else { return Ok(false) };
        let Authorization::Policy { id, .. } = &*authorization else { return Ok(true) };
        let revisions = state.policies(&[party])?.0.into_iter().flatten().next().map_or(0, |it| it.revision);
        // Find the policy version by binary search over the party's policy changes. Its index cannot be computed,
        // because starting or vetoing a key recovery adds a change without creating a version.
        let mut range = 0..revisions;
        while !range.is_empty() {
            let middle = range.start.midpoint(range.end);
            let Some(record) = state.policy_changes(&party, middle, 1)?.pop() else { break };
            match record.state.id.version.cmp(&id.version) {
                Ordering::Less => range.start = middle + 1,
                Ordering::Greater => range.end = middle,
                Ordering::Equal => {
                    return Ok(authorization.check(Some((&record.state.id, &record.state.policy))).is_ok());
                }
            }
        }
        Ok(false)
    }

    /// Returns the transaction's recorded outcome if the sender may see it, and otherwise an unknown outcome.
    fn outcome_or_unknown(&self, state: &LedgerState) -> Result<Decision, StateFault> {
        let recorded_transaction =
            state.transaction_batch_and_index(&self.transaction.id())?.filter(|(batch, position)| {
                !state.is_private()
                    || is_injected(InjectedBug::UnauthorisedDuplicateDisclosed)
                    || batch.transaction_bytes(*position, state.limits()).as_deref() == Some(self.bytes)
            });
        let outcome = recorded_transaction.and_then(|(batch, position)| {
            Some(Decision::Sequenced { record: batch.records.get(position)?.clone(), batch: batch.head.batch })
        });
        Ok(
            outcome
                .unwrap_or_else(|| Decision::Unknown(Problem::new(ProblemKind::Forbidden, self.refusal.to_string()))),
        )
    }
}
