//! Checks the responses that the key rotation workload received against a reference model of signing policies.
//! [`super::replay`] uses the same model to check the log itself.

mod model;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use ledger::identifier::canonical_bytes;
use ledger::policy::{Authorization, PolicyId, ReadCredential};
use ledger::setting::Setting;
use ledger::transaction::ReceivedTransaction;
use ledger::{EventKind, Head, OutcomeRecord, Party, Sequence, TransactionId};
use proto::ProblemKind;
use proto::convert::Decision;

use super::{CheckResults, OrderedBatch, Property};
use crate::history::policies::{PolicyHistory, PolicyRead, SubmissionAttempt};
use crate::history::{ClientCall, Operation, ReportedOutcome};
pub use model::PolicyModel;
pub(super) use model::has_valid_signatures;

/// The client id under which the policy workload's operations are recorded.
const WORKLOAD_CLIENT_ID: u64 = 4_000;

/// Checks the key rotation workload's history against the log. `batches` may omit unrelated transactions. Returns one
/// operation for each sequenced or acknowledged transaction, as input for the checks in [`super::order`].
pub(crate) fn check(batches: &[OrderedBatch], history: &PolicyHistory, findings: &mut CheckResults) -> Vec<Operation> {
    let logged = batches.iter().flat_map(|batch| batch.transactions.iter().zip(&batch.records));
    let mut log = PolicyLog::default();
    for (received, record) in logged {
        if let Some(sent) = history.transactions.get(&received.id()) {
            log.transactions.insert(received.id(), (received, record));
            log.first_sent_at_by_position.insert(record.sequence, sent.first_sent_at);
        }
    }
    log.privacy_activation_head =
        batches.iter().find(|it| it.change == Some(Setting::MakePrivate.change())).map(|it| it.head);
    match batches.iter().try_for_each(|batch| log.model.apply(batch)) {
        Ok(()) => {
            findings.count_checks(Property::Policies, log.transactions.len());
            history.attempts.iter().for_each(|attempt| log.check_attempt(attempt, findings));
            history.reads.iter().for_each(|read| log.check_read(read, findings));
            log.check_settlements(history, findings);
        }
        Err(message) => findings.record_violation(Property::Policies, message),
    }
    log.to_operations(history, findings)
}

/// The policy workload's transactions in the log, with the policy model replayed over them.
#[derive(Default)]
struct PolicyLog<'a> {
    model: PolicyModel,
    transactions: BTreeMap<TransactionId, (&'a ReceivedTransaction, &'a OutcomeRecord)>,
    first_sent_at_by_position: BTreeMap<Sequence, Duration>,
    privacy_activation_head: Option<Head>,
}

impl PolicyLog<'_> {
    fn check_attempt(&self, attempt: &SubmissionAttempt, findings: &mut CheckResults) {
        let members = || attempt.members.iter().map(|(member, _)| member);
        let signers: BTreeSet<&Party> = members().flat_map(|member| &member.transaction().body.signers).collect();
        // The ledger evaluated the request either at the log position that the client already knew, or after a policy
        // change that was concurrent with the request.
        let changes = signers.iter().flat_map(|party| self.model.changes(party)).map(|change| change.sequence);
        let overlaps = |at: &Sequence| {
            *at >= attempt.log_size_before_request
                && self.first_sent_at_by_position.get(at) <= Some(&attempt.responded_at)
        };
        let positions = changes.filter(overlaps).map(|at| at.plus(1)).chain([attempt.log_size_before_request]);
        let is_signed = members().all(has_valid_signatures);
        let authorised: BTreeSet<bool> = positions
            .map(|at| is_signed && members().all(|member| self.model.check_signers(member, at).is_ok()))
            .collect();

        findings.count_checks(Property::CorrectResponses, attempt.members.len());
        for (member, decision) in &attempt.members {
            let (id, logged) = (member.id(), self.transactions.get(&member.id()).map(|(logged, _)| *logged));
            let is_refused = match decision {
                Decision::Sequenced { record, .. } => {
                    let is_private = self.privacy_activation_head.is_some_and(|head| record.sequence >= head.size);
                    if is_private && logged != Some(member) && !authorised.contains(&true) {
                        findings.record_violation(
                            Property::Privacy,
                            format!("an unauthorised copy of {id} revealed its outcome"),
                        );
                    }
                    false
                }
                Decision::Rejected(reason) => {
                    // A transaction may be both rejected and in the log if its only signer signed it again under a
                    // newer policy. That signer knows of the second submission, so the rejection cannot mislead it.
                    let is_signed_again =
                        |logged| signers.len() == 1 && first_signer_policy(logged) > first_signer_policy(member);
                    if is_signed && logged.is_some_and(|logged| !is_signed_again(logged)) {
                        let message =
                            format!("{id} got a definite rejection, but is in the log. The rejection: {reason}");
                        findings.record_violation(Property::CorrectResponses, message);
                    }
                    true
                }
                Decision::Unknown(problem) => problem.kind == ProblemKind::Forbidden,
            };
            if is_refused && member.policy_change().is_none() && !authorised.contains(&false) {
                findings.record_violation(
                    Property::CorrectResponses,
                    format!("{id} was authorised, but was refused: {decision:?}"),
                );
            }
        }
    }

    fn check_read(&self, read: &PolicyRead, findings: &mut CheckResults) {
        let model = &self.model;
        let matches_model = match read {
            PolicyRead::State { party, state, head, clock_ms, size_min } => {
                (state.as_ref(), *clock_ms)
                    == (model.state_at(party, head.size), model.recovery_clock_ms_at(head.batch))
                    && head.size >= *size_min
            }
            PolicyRead::Change { party, revision, record } => {
                record.as_deref() == model.changes(party).iter().find(|change| change.state.revision == *revision)
            }
            PolicyRead::Statement { party, position, statement: None } => model.state_at(party, *position).is_none(),
            PolicyRead::Statement { party, position, statement: Some(stated) } => {
                let applies = |at| {
                    let found = model.state_at(party, at).map(|state| (state.id, &state.policy, state.since));
                    found == Some((stated.id, &stated.policy, stated.since))
                };
                *position < stated.until && applies(*position) && applies(Sequence::new(stated.until.get() - 1))
            }
            PolicyRead::Private { call, credential, head } => {
                return self.check_credential(call, credential, head, findings);
            }
        };
        findings.count_checks(Property::Reads, 1);
        if !matches_model {
            findings.record_violation(Property::Reads, format!("a policy read differs from the model: {read:?}"));
        }
    }

    /// Checks that a private read used a valid credential. A credential may reveal any batch before the one that
    /// replaces its signing policy.
    fn check_credential(&self, call: &str, credential: &ReadCredential, head: &Head, findings: &mut CheckResults) {
        if self.privacy_activation_head.is_none_or(|public| head.batch <= public.batch) {
            return;
        }
        findings.count_checks(Property::Privacy, 1);
        let Some(state) = self.model.state_at(&credential.content.party, head.size) else { return };
        let readers = [&state.policy.spend.keys, &state.policy.admin.keys, &state.policy.readers];
        let kind = match credential.policy_key {
            Some((id, _)) if id.version > state.id.version => return,
            Some((id, key)) if id == state.id && readers.iter().any(|keys| keys.contains(&key)) => return,
            Some((id, _)) if id == state.id => "a key without read access",
            Some(_) | None => "a revoked credential",
        };
        findings.record_violation(Property::Privacy, format!("{call} served {kind} at batch {}", head.batch));
    }

    /// Checks that each requested reference settled at most once, as the SDK reported. All payments and swaps come from
    /// the SDK, because the workload's other transactions only issue assets.
    fn check_settlements(&self, history: &PolicyHistory, findings: &mut CheckResults) {
        let mut settled = BTreeMap::new();
        let events = self.transactions.values().flat_map(|(received, record)| record.events(received));
        for event in events.filter(|event| event.kind != EventKind::Issued) {
            let (id, reference) = (event.transaction, event.references.first().map(|(_, it)| it.as_str().to_owned()));
            findings.count_checks(Property::AtMostOnce, 1);
            let requested = reference.filter(|reference| history.settlements.contains_key(reference));
            if requested.is_none_or(|reference| settled.insert(reference, id).is_some()) {
                findings.record_violation(
                    Property::AtMostOnce,
                    format!("{id} moves funds without a new, requested reference"),
                );
            }
        }
        for (reference, reported) in &history.settlements {
            if let Some(id) = reported.filter(|id| settled.get(reference) != Some(id)) {
                let message = format!("the SDK reported that {id} settled {reference}, but it did not");
                findings.record_violation(Property::CorrectResponses, message);
            }
        }
        for error in &history.failed_payments {
            findings.record_violation(
                Property::CorrectResponses,
                format!("a funded payment with current keys failed: {error}"),
            );
        }
    }

    fn to_operations(&self, history: &PolicyHistory, findings: &mut CheckResults) -> Vec<Operation> {
        let mut operations = Vec::new();
        for (id, sent) in &history.transactions {
            let logged = self.transactions.get(id).map(|(received, _)| Bytes::from(canonical_bytes(*received)));
            if logged.as_ref().is_some_and(|bytes| !sent.signed_variants.contains(bytes)) {
                findings.record_violation(
                    Property::Authority,
                    format!("{id} is in the log with signatures that no client sent"),
                );
            }
            if sent.outcomes.len() > 1 {
                findings
                    .record_violation(Property::Acknowledgements, format!("{id} has the outcomes {:?}", sent.outcomes));
            }
            let (responded_at, record) = sent.outcomes.first().cloned().unzip();
            if let Some(bytes) = logged.or_else(|| responded_at.and(sent.signed_variants.first().cloned())) {
                let responses = vec![record.map(ReportedOutcome::Sequenced)];
                let call = ClientCall::Submission { members: vec![bytes], ids: vec![*id], responses };
                operations.push(Operation {
                    client: WORKLOAD_CLIENT_ID,
                    invoked_at: sent.first_sent_at,
                    responded_at,
                    call,
                });
            }
        }
        operations
    }
}

/// Returns the id of the signing policy that the transaction's first signer used, or `None` if it used its founding
/// key.
fn first_signer_policy(received: &ReceivedTransaction) -> Option<PolicyId> {
    match *received.authorizations().next()? {
        Authorization::Policy { id, .. } => Some(id),
        Authorization::FoundingKey(_) => None,
    }
}
