//! Stateless validation of every transaction in a bundle, in parallel on all cores.
//!
//! A bundle is split into slices of whole submissions. Each slice is decoded and checked on one core, and its
//! signatures are verified together. The split affects only the speed.

use std::ops::Range;
use std::sync::OnceLock;

use injected_bugs::{InjectedBug, is_injected};
use ledger::bundle::{BundleLayout, Submission};
use ledger::certificate::{Attested, Certificate, VerdictBitmap};
use ledger::check::{LedgerIdentity, check_submissions};
use ledger::identifier::BundleDigest;
use ledger::parallel::Parallel;
use ledger::signature::SigningKey;
use ledger::transaction::ReceivedTransaction;
use ledger::{Limits, Rejection};
use seams::Compute;

use crate::policy_work::PolicyValidationCost;

/// The minimum work of each parallel validation job, in ordinary transactions. Batch signature verification uses
/// Pippenger's method above about a hundred signatures. Compared with a batch of 128, each signature takes 25% longer
/// in a batch of 64, and 10% less in a batch of 1,024. Large transactions and P-256 signatures gain nothing from
/// batches, so a few of them fill a job.
const WORK_PER_SLICE_MIN: usize = 128;

/// The maximum size of a bundle that is validated inline, because verifying a few signatures costs no more than
/// switching threads. Inline validation runs on the async runtime, so it must never wait for parallel jobs.
pub(crate) const INLINE_BUNDLE_BYTES_MAX: usize = 8 * 1024;

/// Adapts [`Compute`] to the ledger's [`Parallel`] trait. The caller must already be off the async runtime.
#[derive(Debug, Clone, Copy)]
pub struct ParallelCompute<'a>(pub &'a dyn Compute);

impl Parallel for ParallelCompute<'_> {
    fn for_each(&self, count: usize, job: &(dyn Fn(usize) + Sync)) {
        self.0.for_each(count, job);
    }
}

/// The verdicts on all transactions of one bundle.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BundleVerdicts {
    verdicts: Vec<Result<(), Rejection>>,
}

impl BundleVerdicts {
    /// One verdict per transaction, in the bundle's order.
    pub fn verdicts(&self) -> &[Result<(), Rejection>] {
        &self.verdicts
    }

    /// Returns a bitmap with one bit per transaction, which is set if the transaction is valid.
    pub fn bitmap(&self) -> VerdictBitmap {
        let validity_flags: Vec<bool> = self.verdicts.iter().map(Result::is_ok).collect();
        VerdictBitmap::of(&validity_flags)
    }

    /// Returns the bundle index and rejection reason of each rejected transaction, in ascending order.
    pub fn rejections(&self) -> Vec<(usize, Rejection)> {
        let indexed_verdicts = self.verdicts.iter().enumerate();
        indexed_verdicts.filter_map(|(index, verdict)| verdict.clone().err().map(|reason| (index, reason))).collect()
    }

    /// Signs the verdicts as the validator with this key, under the validator set of `epoch`.
    #[must_use]
    pub fn certify(&self, bundle: BundleDigest, epoch: u64, key: &SigningKey) -> Certificate {
        Attested { bundle, verdicts: self.bitmap(), epoch }.certify(key)
    }
}

/// Checks every transaction of a bundle on all cores. Blocks: call it off the runtime ([`seams::offload`]).
///
/// # Panics
/// If `layout` was not read from `bytes`.
#[must_use]
pub fn validate_bundle(
    bytes: &[u8],
    layout: &BundleLayout,
    identity: &LedgerIdentity,
    limits: &Limits,
    compute: &dyn Compute,
) -> BundleVerdicts {
    validate_in_slices(bytes, layout, identity, limits, &ParallelCompute(compute), WORK_PER_SLICE_MIN)
}

/// Validates a bundle like [`validate_bundle`], with an explicit minimum for the average work of a slice, in ordinary
/// transactions.
///
/// # Panics
/// If `layout` was not read from `bytes`.
#[must_use]
pub fn validate_in_slices(
    bytes: &[u8],
    layout: &BundleLayout,
    identity: &LedgerIdentity,
    limits: &Limits,
    parallel: &dyn Parallel,
    slice_work_min: usize,
) -> BundleVerdicts {
    let slices = split_into_slices(bytes, layout, slice_work_min);
    let slice_verdicts: Vec<OnceLock<Vec<Result<(), Rejection>>>> = slices.iter().map(|_| OnceLock::new()).collect();
    parallel.for_each(slices.len(), &|position| {
        slice_verdicts[position].get_or_init(|| check_slice(bytes, layout, slices[position], identity, limits));
    });
    let mut verdicts: Vec<_> =
        slice_verdicts.into_iter().flat_map(|slice| slice.into_inner().expect("for_each runs every job")).collect();
    if is_injected(InjectedBug::VerdictsShifted) {
        verdicts.insert(0, Ok(()));
        verdicts.pop();
    }
    assert_eq!(verdicts.len(), layout.members().len(), "every transaction has one verdict");
    BundleVerdicts { verdicts }
}

/// Splits a bundle into runs of whole submissions that need about equal work.
fn split_into_slices<'a>(bytes: &[u8], layout: &'a BundleLayout, slice_work_min: usize) -> Vec<&'a [Submission]> {
    let transaction_work =
        |range: &Range<usize>| PolicyValidationCost::estimate(&[&bytes[range.clone()]]).total_work(1, range.len());
    let submission_work = |submission: &Submission| -> usize {
        layout.members()[submission.members.clone()].iter().map(transaction_work).sum()
    };
    let work: Vec<usize> = layout.submissions().iter().map(submission_work).collect();
    let total_work: usize = work.iter().sum();
    let slice_work = total_work.div_ceil((total_work / slice_work_min).max(1));
    let mut slices = Vec::new();
    let mut start = 0;
    let mut accumulated_work = 0;
    for (end, submission_work) in (1..).zip(&work) {
        accumulated_work += submission_work;
        if accumulated_work >= slice_work * (slices.len() + 1) || end == work.len() {
            slices.push(&layout.submissions()[start..end]);
            start = end;
        }
    }
    slices
}

/// The result of decoding the transactions of one submission.
enum DecodedSubmission {
    Complete(Vec<ReceivedTransaction>),
    /// At least one transaction cannot be decoded. Contains one flag per transaction, which is set if it is decodable.
    Malformed(Vec<bool>),
}

fn decode_submission(bytes: &[u8], layout: &BundleLayout, submission: &Submission) -> DecodedSubmission {
    let ranges = &layout.members()[submission.members.clone()];
    let decode = |range: &Range<usize>| ReceivedTransaction::decode(&bytes[range.clone()]).ok();
    let members: Vec<Option<ReceivedTransaction>> = ranges.iter().map(decode).collect();
    if members.iter().all(Option::is_some) {
        DecodedSubmission::Complete(members.into_iter().flatten().collect())
    } else {
        DecodedSubmission::Malformed(members.iter().map(Option::is_some).collect())
    }
}

fn check_slice(
    bytes: &[u8],
    layout: &BundleLayout,
    submissions: &[Submission],
    identity: &LedgerIdentity,
    limits: &Limits,
) -> Vec<Result<(), Rejection>> {
    let decoded: Vec<DecodedSubmission> =
        submissions.iter().map(|submission| decode_submission(bytes, layout, submission)).collect();
    let complete: Vec<&[ReceivedTransaction]> = decoded
        .iter()
        .filter_map(|submission| match submission {
            DecodedSubmission::Complete(members) => Some(members.as_slice()),
            DecodedSubmission::Malformed(_) => None,
        })
        .collect();
    let mut submission_verdicts = check_submissions(&complete, identity, limits).into_iter();
    let mut verdicts = Vec::new();
    for submission in &decoded {
        match submission {
            DecodedSubmission::Complete(_) => {
                let members = submission_verdicts.next().expect("the check returns verdicts for every submission");
                verdicts.extend(members.into_iter().map(|verdict| verdict.map(|_| ())));
            }
            DecodedSubmission::Malformed(decodable) => verdicts.extend(malformed_submission_verdicts(decodable)),
        }
    }
    verdicts
}

/// Returns the verdicts for a submission with an undecodable member: that member is rejected as malformed, and the rest
/// of its atomic group is rejected with it.
fn malformed_submission_verdicts(decodable: &[bool]) -> impl Iterator<Item = Result<(), Rejection>> {
    let first_malformed =
        decodable.iter().position(|decodable| !decodable).and_then(|member| u16::try_from(member).ok());
    let member = first_malformed.expect("a broken submission has a broken member, and its members count in 16 bits");
    let malformed = Rejection::Malformed {};
    let rejected_with_group = Rejection::GroupMemberRejected { member, code: malformed.code() };
    decodable.iter().map(move |decodable| Err(if *decodable { rejected_with_group.clone() } else { malformed.clone() }))
}
