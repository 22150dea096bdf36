//! Stateless validation: every rule that needs only the transaction itself.
//!
//! Rules run in the order of their error codes, so the rejection with the lowest code is reported. Only this module can
//! construct a [`Checked`] transaction.

mod command;
mod movements;
mod notes;

use std::collections::BTreeSet;

pub(crate) use command::{amounts_owed, command_legs};

use injected_bugs::{InjectedBug, is_injected};

use crate::identifier::{AtomicGroupId, ClusterId, TransactionId};
use crate::limits::Limits;
use crate::policy::{Policy, SIGNATURES_MAX, UnverifiedSignature};
use crate::rejection::{Counted, Rejection};
use crate::transaction::{Intent, ReceivedTransaction};

/// The cluster id and Raft group that a transaction must specify to be valid on this ledger.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LedgerIdentity {
    /// The ledger's identifier.
    pub cluster: ClusterId,
    /// The ledger's Raft group.
    pub group: u16,
}

/// A transaction that passed stateless validation, including signature verification.
#[derive(Debug, Clone, Copy)]
pub struct Checked<'a> {
    transaction: &'a ReceivedTransaction,
}

impl<'a> Checked<'a> {
    /// The transaction that was checked.
    #[must_use]
    pub const fn received(&self) -> &'a ReceivedTransaction {
        self.transaction
    }
}

/// Runs stateless validation on submissions (single transactions or atomic groups), and verifies all their signatures
/// in one batch. Returns each transaction's result, grouped by submission.
#[must_use]
pub fn check_submissions<'a>(
    submissions: &[&'a [ReceivedTransaction]],
    identity: &LedgerIdentity,
    limits: &Limits,
) -> Vec<Vec<Result<Checked<'a>, Rejection>>> {
    let mut verdicts: Vec<Vec<Result<(), Rejection>>> = submissions
        .iter()
        .map(|members| {
            let group = check_atomic_group(members, limits);
            let structure = |member| check_structure(member, identity, limits);
            members.iter().map(|member| rejection_with_lowest_code(structure(member), group.clone())).collect()
        })
        .collect();
    reject_invalid_signatures(submissions, &mut verdicts);
    submissions
        .iter()
        .zip(verdicts)
        .map(|(members, verdicts)| {
            let verdicts = propagate_group_rejection(verdicts);
            members
                .iter()
                .zip(verdicts)
                .map(|(received, verdict)| verdict.map(|()| Checked { transaction: received }))
                .collect()
        })
        .collect()
}

/// Checks every stateless rule except signature verification.
///
/// # Errors
/// Returns the applicable rejection with the lowest error code.
pub fn check_structure(
    received: &ReceivedTransaction,
    identity: &LedgerIdentity,
    limits: &Limits,
) -> Result<(), Rejection> {
    let body = &received.transaction().body;
    if received.encoded_bytes() > limits.transaction_bytes_max {
        return Err(Rejection::TooLarge {
            bytes: length_to_u64(received.encoded_bytes()),
            bytes_max: length_to_u64(limits.transaction_bytes_max),
        });
    }
    if body.cluster != identity.cluster {
        return Err(Rejection::WrongCluster {});
    }
    if body.group != identity.group {
        return Err(Rejection::WrongGroup { group: body.group });
    }
    check_count_limit(Counted::Signers, body.signers.len(), limits.signers_max)?;
    if received.uses_policies() {
        check_count_limit(Counted::Signers, received.signature_count(), SIGNATURES_MAX)?;
    }
    if let Some(signed) = received.policy_change() {
        return signed.change.action.policy().map_or(Ok(()), Policy::check).map_err(|_fault| Rejection::Malformed {});
    }
    match &body.intent {
        Intent::Movements(movements) => {
            movements::check_count_limits(movements, limits)?;
            if body.notes.is_empty() {
                movements::check_not_empty(movements)?;
            }
            check_signers(received)?;
            movements::check_movements(movements, body, &received.id())?;
        }
        Intent::Command(command) => {
            command::check_count_limits(command, limits)?;
            check_signers(received)?;
            command::check_command(command, &body.signers)?;
        }
    }
    notes::check_notes(body)
}

fn check_signers(received: &ReceivedTransaction) -> Result<(), Rejection> {
    let signers = &received.transaction().body.signers;
    let first_unsorted_index = signers.iter().zip(signers.iter().skip(1)).position(|(earlier, later)| earlier >= later);
    if let Some(position) = first_unsorted_index {
        return Err(Rejection::SignersUnsorted { signer: index_to_u16(position.saturating_add(1)) });
    }
    let signed = received.authorizations().filter(|authorization| authorization.signature_count() > 0).count();
    if signed != signers.len() {
        return Err(Rejection::SignatureCount {
            signatures: length_to_u64(signed),
            signers: length_to_u64(signers.len()),
        });
    }
    Ok(())
}

/// Combines two verdicts. If both are rejections, returns the rejection with the lower error code.
fn rejection_with_lowest_code(a: Result<(), Rejection>, b: Result<(), Rejection>) -> Result<(), Rejection> {
    match (a, b) {
        (Err(a), Err(b)) => Err(if b.code() < a.code() { b } else { a }),
        (a, b) => a.and(b),
    }
}

/// Checks that an atomic group is within the size limit, complete and in its signed order.
fn check_atomic_group(members: &[ReceivedTransaction], limits: &Limits) -> Result<(), Rejection> {
    check_count_limit(Counted::GroupMembers, members.len(), limits.group_members_max)?;
    if group_is_complete(members) { Ok(()) } else { Err(Rejection::GroupIncomplete {}) }
}

/// Whether `members` is either a single ungrouped transaction, or a complete atomic group of distinct transactions in
/// its signed order.
#[must_use]
pub fn group_is_complete(members: &[ReceivedTransaction]) -> bool {
    let mut group_ids = members.iter().map(|member| member.transaction().body.atomic);
    if members.len() == 1 && group_ids.clone().all(|group| group.is_none()) {
        return true;
    }
    let ids: Vec<TransactionId> = members.iter().map(ReceivedTransaction::id).collect();
    let distinct: BTreeSet<&TransactionId> = ids.iter().collect();
    let group = AtomicGroupId::of(&ids);
    distinct.len() == ids.len() && group_ids.all(|group_id| group_id == Some(group))
}

/// Rejects every member of an atomic group if any member is rejected.
fn propagate_group_rejection(verdicts: Vec<Result<(), Rejection>>) -> Vec<Result<(), Rejection>> {
    let first_rejection = verdicts
        .iter()
        .enumerate()
        .find_map(|(member, verdict)| verdict.as_ref().err().map(|reason| (index_to_u16(member), reason.code())));
    let Some((member, code)) = first_rejection else { return verdicts };
    verdicts.into_iter().map(|verdict| verdict.and(Err(Rejection::GroupMemberRejected { member, code }))).collect()
}

/// Rejects the otherwise valid transactions that have an invalid signature. All signatures are first verified in one
/// batch, and transactions are checked individually only if that batch fails.
fn reject_invalid_signatures(submissions: &[&[ReceivedTransaction]], verdicts: &mut [Vec<Result<(), Rejection>>]) {
    let valid_transactions = || {
        submissions.iter().zip(verdicts.iter()).flat_map(|(members, verdicts)| {
            members.iter().zip(verdicts).filter(|(_, verdict)| verdict.is_ok()).map(|(member, _)| member)
        })
    };
    if is_injected(InjectedBug::SignatureUnchecked)
        || UnverifiedSignature::all_valid(valid_transactions().flat_map(signatures_to_verify))
    {
        return;
    }
    for (members, verdicts) in submissions.iter().zip(verdicts.iter_mut()) {
        for (member, verdict) in members.iter().zip(verdicts.iter_mut()).filter(|(_, verdict)| verdict.is_ok()) {
            *verdict = check_signatures(member);
        }
    }
}

fn check_signatures(received: &ReceivedTransaction) -> Result<(), Rejection> {
    // Skip batch verification for a single signature, so that it is not verified twice.
    if received.signature_count() > 1 && UnverifiedSignature::all_valid(signatures_to_verify(received)) {
        return Ok(());
    }
    match received.signatures_to_verify().find(|(_, claim)| !claim.is_valid()) {
        Some((signer, _)) => Err(Rejection::SignatureInvalid { signer: index_to_u16(signer) }),
        None => Ok(()),
    }
}

fn signatures_to_verify(received: &ReceivedTransaction) -> impl Iterator<Item = UnverifiedSignature> {
    let is_skipped = is_injected(InjectedBug::PolicySignatureUnchecked) && received.uses_policies();
    received.signatures_to_verify().map(|(_, claim)| claim).filter(move |_| !is_skipped)
}

fn check_count_limit(counted: Counted, length: usize, length_max: usize) -> Result<(), Rejection> {
    if length <= length_max {
        return Ok(());
    }
    Err(Rejection::TooMany { counted, count: length_to_u64(length), count_max: length_to_u64(length_max) })
}

fn length_to_u64(length: usize) -> u64 {
    u64::try_from(length).unwrap_or(u64::MAX)
}

/// Converts an index to `u16`, saturating on overflow. The protocol limits keep valid indices below 2^16.
fn index_to_u16(position: usize) -> u16 {
    u16::try_from(position).unwrap_or(u16::MAX)
}
