//! Stateful validation and the state transition: applies a certified bundle to the UTXO set.
//!
//! ```text
//! without state: bytes ─► decode and hash ─► components (linked by outputs and terms that change)
//! with state:    look up (parallel) ─► place (serial: duplicates, policies, sequence numbers)
//!                ─► resolve (parallel over components, serial inside) ─► effects (in order: records, leaves, net changes)
//! ```
//! When transactions spend the same output, the first in the log wins. The result does not depend on the number of
//! threads, because log positions are assigned before outcomes are known, and conflicting transactions are executed
//! serially, in one component of the conflict graph.

mod decode;
mod component;
mod authority;
mod prepare;
mod resolve;

use std::borrow::Cow;
use std::ops::Range;

use injected_bugs::{InjectedBug, is_injected};

use crate::bundle::{self, BundleFault, BundleLayout};
use crate::certificate::{Certificate, CertificateFault, ValidatorSet, VerdictBitmap};
use crate::check::LedgerIdentity;
use crate::contract::Contract;
use crate::effects::{Refund, refunds};
use crate::entry::CertifiedBundle;
use crate::history::KeptHistory;
use crate::id_map::IdHasherBuilder;
use crate::identifier::{Hash, OutputId, TermsId, TransactionId, canonical_bytes};
use crate::limits::Limits;
use crate::note::{AssetDescription, Note};
use crate::outcome::{OutcomeRecord, RecordedOutcome};
use crate::parallel::{self, Parallel};
use crate::protocol::Protocol;
use crate::quantity::{LogTime, Sequence};
use crate::rejection::Rejection;
use crate::transaction::{Command, Origin};
use crate::view::{LedgerView, LiveOutput, Place, ViewFault};

use authority::BatchPolicies;
pub use authority::{PolicyEffects, PolicyRefusal, PolicyTable, PolicyView};
pub use decode::DecodedBundle;
use prepare::PreparedTransaction;
use resolve::ResolvedTransaction;

/// A bundle whose certificates were checked against the active validator set.
#[derive(Debug, Clone)]
pub struct AdmittedBundle<'a> {
    bytes: Cow<'a, [u8]>,
    layout: BundleLayout,
    validation_verdicts: Cow<'a, VerdictBitmap>,
}

/// The reason why an entire bundle in the log is skipped. None of its transactions takes effect, and the gateway may
/// have them certified again.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AdmissionFault {
    /// The bundle is malformed.
    #[error(transparent)]
    Bundle(#[from] BundleFault),
    /// The bundle's validator certificates are invalid or insufficient.
    #[error(transparent)]
    Certificate(#[from] CertificateFault),
}

impl<'a> AdmittedBundle<'a> {
    /// Checks a bundle's encoding and validator certificates.
    ///
    /// # Errors
    /// Fails if the encoding or the certificates are invalid.
    pub fn admit(
        certified: &'a CertifiedBundle,
        validators: &ValidatorSet,
        limits: &Limits,
    ) -> Result<Self, AdmissionFault> {
        Self::admit_knowing(certified, validators, limits, &[])
    }

    /// Like [`Self::admit`], but skips signature verification for the certificates in `verified`, which the caller has
    /// already signed or verified. All other checks are repeated, because the validator set may have changed.
    ///
    /// # Errors
    /// Fails under the same conditions as [`Self::admit`].
    pub fn admit_knowing(
        certified: &'a CertifiedBundle,
        validators: &ValidatorSet,
        limits: &Limits,
        verified: &[Certificate],
    ) -> Result<Self, AdmissionFault> {
        let bytes = bundle::unpack(&certified.bundle, limits)?;
        let layout = BundleLayout::read(&bytes, limits)?;
        let verdicts = validators.check_certificates_skipping_verified(
            &layout.digest(),
            layout.members().len(),
            &certified.certificates,
            verified,
        )?;
        Ok(Self { bytes, layout, validation_verdicts: Cow::Borrowed(verdicts) })
    }

    /// Reconstructs a previously applied bundle, so that a restore can apply it again. `sequenced` lists the indices of
    /// the transactions that were assigned log positions.
    ///
    /// Validator certificates are not stored, so a submission is treated as valid if any of its transactions was
    /// sequenced. The other submissions had no effect.
    ///
    /// # Errors
    /// Fails if the bundle is malformed.
    pub fn recorded(bundle: &'a [u8], sequenced: &[u32], limits: &Limits) -> Result<Self, BundleFault> {
        let bytes = bundle::unpack(bundle, limits)?;
        let layout = BundleLayout::read(&bytes, limits)?;
        let is_sequenced =
            |member: usize| u32::try_from(member).is_ok_and(|member| sequenced.binary_search(&member).is_ok());
        let validity_flags = layout.submissions().iter().flat_map(|submission| {
            std::iter::repeat_n(submission.members.clone().any(is_sequenced), submission.members.len())
        });
        let verdicts = Cow::Owned(VerdictBitmap::of(&validity_flags.collect::<Vec<_>>()));
        Ok(Self { bytes, layout, validation_verdicts: verdicts })
    }

    /// Checks that every transaction certified as valid belongs to this ledger. Validator certificates contain no
    /// ledger id, so they could otherwise be reused on another ledger that has the same validator key.
    ///
    /// # Errors
    /// Fails if a transaction that is certified as valid belongs to another ledger.
    pub fn of_ledger(self, identity: &LedgerIdentity) -> Result<Self, AdmissionFault> {
        let ledger_prefix = canonical_bytes(&(identity.cluster, identity.group));
        let belongs_to_ledger =
            |range: &Range<usize>| self.bytes.get(range.clone()).is_some_and(|bytes| bytes.starts_with(&ledger_prefix));
        let mut members = self.layout.members().iter().enumerate();
        if members
            .all(|(member, range)| self.validation_verdicts.passed(member) != Some(true) || belongs_to_ledger(range))
        {
            Ok(self)
        } else {
            Err(CertificateFault::OtherBundle.into())
        }
    }

    /// Returns the locations of the submissions and transactions in the bundle's bytes.
    #[must_use]
    pub const fn layout(&self) -> &BundleLayout {
        &self.layout
    }
}

/// The parameters needed to apply a batch, such as its first log position, log time and protocol version.
#[derive(Debug, Clone, Copy)]
pub struct BatchContext<'a> {
    /// The log position of the batch's first transaction.
    pub next: Sequence,
    /// The batch's log time.
    pub log_time: LogTime,
    /// The protocol's size and count limits on transactions and bundles.
    pub limits: &'a Limits,
    /// The maximum validity period of a transaction, in milliseconds.
    pub validity_ms_max: u64,
    /// The history retention state, which determines whether a transaction's outcome may have been pruned.
    pub history: &'a KeptHistory,
    /// The active protocol version.
    pub protocol: Protocol,
}

/// The result of applying one transaction (member) of a bundle.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MemberResult {
    /// The transaction, or a member of its atomic group, failed stateless validation or does not satisfy a signing
    /// policy. It has no log position.
    Rejected,
    /// The transaction, or a member of its atomic group, expires too far in the future. It is not sequenced now, but
    /// may be later.
    ValidityTooLong {
        /// The latest `valid_until` that would have been accepted.
        latest: LogTime,
    },
    /// The transaction was not sequenced, because it (or a member of its atomic group) expired before the retained
    /// history. It may have an earlier outcome that has been pruned.
    Forgotten,
    /// The transaction was sequenced in an earlier batch, and its original outcome is final.
    Duplicate {
        /// The transaction's original log position.
        sequence: Sequence,
        /// The transaction's original outcome.
        outcome: RecordedOutcome,
    },
    /// The transaction was sequenced in this batch. The value is an index into [`BatchEffects::records`].
    Sequenced(usize),
}

/// An output that a batch consumed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConsumedOutput {
    /// The output before it was spent.
    pub output: LiveOutput,
    /// The log position of the transaction that consumed the output.
    pub spender: Sequence,
    /// Whether the same batch also created the output, in which case the stored state never contained it.
    pub born_in_batch: bool,
}

/// The outcomes and state changes that result from applying a batch.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct BatchEffects {
    /// The result of each transaction in the bundle, in bundle order.
    pub results: Vec<MemberResult>,
    /// The outcomes of the transactions that this batch sequenced, in order.
    pub records: Vec<OutcomeRecord>,
    /// The Merkle leaf hashes of `records`, in the same order.
    pub leaves: Vec<Hash>,
    /// The outputs that the batch created and left unspent, in order of creation.
    pub created: Vec<LiveOutput>,
    /// Outputs that were consumed, in order of consumption.
    pub consumed: Vec<ConsumedOutput>,
    /// The ids of the terms that the batch settled and of the notes that it committed, in log order. Each id is paired
    /// with its transaction's log position.
    pub settled: Vec<(TermsId, Sequence)>,
    /// The committed asset descriptions, each with its transaction's log position, in log order.
    pub descriptions: Vec<(AssetDescription, Sequence)>,
    /// The allocation refunds in this batch, in log order, each with the id of the allocation's terms.
    pub refunds: Vec<(TermsId, Refund)>,
    /// The log time by which all transactions that this batch sequenced have expired.
    pub expired_by: LogTime,
}

/// Applies a bundle whose certificates have been checked to the ledger state in `view`. Does not support signing
/// policies.
///
/// # Errors
/// Fails if the state cannot be read, or if a transaction uses signing policies. The batch's result is then unknown,
/// and the replica stops.
///
/// # Panics
/// Panics if `threads` violates the contract of [`Parallel`]. The content of a bundle never causes a panic.
pub fn apply(
    view: &dyn LedgerView,
    threads: &dyn Parallel,
    context: &BatchContext<'_>,
    bundle: &AdmittedBundle<'_>,
) -> Result<BatchEffects, ViewFault> {
    apply_decoded(view, threads, context, &DecodedBundle::decode(bundle, threads, context.protocol))
}

/// Applies a bundle that is already decoded. This is the stateful part of [`apply`].
///
/// # Errors
/// Fails under the same conditions as [`apply`].
///
/// # Panics
/// Panics under the same conditions as [`apply`], or if the bundle was decoded for another protocol version.
pub fn apply_decoded(
    view: &dyn LedgerView,
    threads: &dyn Parallel,
    context: &BatchContext<'_>,
    bundle: &DecodedBundle,
) -> Result<BatchEffects, ViewFault> {
    if bundle.transactions.iter().flatten().any(|member| member.transaction.uses_policies()) {
        return Err(ViewFault("the bundle uses signing policies, which this view does not provide".into()));
    }
    apply_bundle_with_policies(view, &PolicyTable::default(), threads, context, bundle).map(|(effects, _)| effects)
}

/// Applies a decoded bundle to the ledger state in `view`, enforcing the signing policies in `policies`.
///
/// # Errors
/// Fails if the ledger state cannot be read.
///
/// # Panics
/// Panics under the same conditions as [`apply_decoded`].
pub fn apply_bundle_with_policies(
    view: &dyn LedgerView,
    policies: &dyn PolicyView,
    threads: &dyn Parallel,
    context: &BatchContext<'_>,
    bundle: &DecodedBundle,
) -> Result<(BatchEffects, PolicyEffects), ViewFault> {
    assert_eq!(bundle.protocol, context.protocol, "a bundle is decoded for the active version");
    let members = prepare::prepare_transactions(view, policies, threads, context, bundle)?;
    assert_eq!(members.len(), bundle.layout.members().len(), "every member of the bundle has one slot");
    let id_hasher = IdHasherBuilder::new(bundle.layout.digest().as_bytes());
    let mut policies = BatchPolicies::new(policies, context.log_time);
    let sequenced_bundle =
        prepare::assign_log_positions(&members, bundle.layout.submissions(), context, &mut policies, id_hasher)?;
    let components = &bundle.conflict_components;
    debug_assert!(
        components.iter().all(|submissions| submissions.is_sorted()),
        "a component keeps the order of the log"
    );
    let resolved_transactions =
        resolve_outcomes_in_parallel(view, threads, context, &members, &sequenced_bundle, components)?;
    let mut effects = assemble_batch_effects(threads, context, &members, sequenced_bundle, resolved_transactions);
    if is_injected(InjectedBug::NondeterministicOutcomes) && injected_bugs::random_bool() {
        effects.leaves.reverse();
    }
    Ok((effects, policies.effects))
}

/// Computes the outputs that a command creates from its selected inputs. Readers of the history need this, because the
/// history stores a command's inputs but not its outputs.
///
/// # Errors
/// Fails if the inputs in `chosen` are insufficient for the command's payments.
pub fn command_outputs(
    id: &TransactionId,
    command: &Command,
    chosen: &[LiveOutput],
) -> Result<Vec<(OutputId, Contract)>, Rejection> {
    resolve::command_outputs(id, command, chosen)
}

/// A transaction of a bundle that has been assigned a log position.
#[derive(Debug, Clone, Copy)]
struct SequencedTransaction {
    index_in_bundle: usize,
    sequence: Sequence,
    arrival_stamp: Sequence,
}

/// One submission: a single transaction or an atomic group.
#[derive(Debug, Clone)]
struct SequencedSubmission {
    /// The submission's newly sequenced transactions, as a range of [`SequencedBundle::transactions`].
    transaction_range: Range<usize>,
    /// The index of the first transaction in the submission that was already sequenced, if any. The rest of its atomic
    /// group is then rejected.
    first_duplicate_index: Option<usize>,
}

/// A bundle whose transactions have been assigned log positions but not yet outcomes.
struct SequencedBundle {
    transactions: Vec<SequencedTransaction>,
    submissions: Vec<SequencedSubmission>,
    transaction_results: Vec<MemberResult>,
    has_commands: bool,
    id_hasher: IdHasherBuilder,
}

fn resolve_outcomes_in_parallel(
    view: &dyn LedgerView,
    threads: &dyn Parallel,
    context: &BatchContext<'_>,
    members: &[Option<PreparedTransaction<'_>>],
    sequenced: &SequencedBundle,
    components: &[Vec<usize>],
) -> Result<Vec<Option<ResolvedTransaction>>, ViewFault> {
    let outcomes_by_component = parallel::map(threads, components, |submissions| {
        resolve::resolve_conflict_component(view, context, members, sequenced, submissions)
    });
    let mut by_index: Vec<Option<ResolvedTransaction>> = sequenced.transactions.iter().map(|_| None).collect();
    for component in outcomes_by_component {
        for (index, outcome) in component? {
            let slot = by_index.get_mut(index).expect("only sequenced transactions are resolved");
            assert!(slot.replace(outcome).is_none(), "a transaction is resolved once");
        }
    }
    Ok(by_index)
}

fn assemble_batch_effects(
    threads: &dyn Parallel,
    context: &BatchContext<'_>,
    members: &[Option<PreparedTransaction<'_>>],
    sequenced: SequencedBundle,
    resolved: Vec<Option<ResolvedTransaction>>,
) -> BatchEffects {
    let mut effects = BatchEffects { results: sequenced.transaction_results, ..BatchEffects::default() };
    let created_count = resolved.iter().flatten().map(|resolved| resolved.created_outputs.len()).sum();
    let consumed_count = resolved.iter().flatten().map(|resolved| resolved.consumed_outputs.len()).sum();
    let mut is_consumed = vec![false; created_count];
    effects.records.reserve(resolved.len());
    effects.created.reserve(created_count);
    effects.consumed.reserve(consumed_count);
    for (member, resolved) in sequenced.transactions.iter().zip(resolved) {
        let resolved = resolved.expect("every sequenced transaction is in exactly one component");
        let prepared_transaction = members.get(member.index_in_bundle).and_then(Option::as_ref);
        let prepared_transaction = prepared_transaction.expect("only prepared members are sequenced");
        let transaction = prepared_transaction.id();
        assert!(
            resolved.outcome.is_committed()
                || (resolved.consumed_outputs.is_empty()
                    && resolved.created_outputs.is_empty()
                    && resolved.committed_terms_and_notes.is_empty()),
            "a rejected transaction has no effect"
        );
        effects.expired_by = effects.expired_by.max(prepared_transaction.body().valid_until);
        for output in resolved.consumed_outputs {
            // `effects.created` is sorted by log position and output index, so a binary search works.
            let find_creation_index =
                || effects.created.binary_search_by_key(&(output.place, output.id), |it| (it.place, it.id)).ok();
            let creation = (output.place.sequence >= context.next).then(find_creation_index).flatten();
            let slot = creation.and_then(|index| is_consumed.get_mut(index));
            let born_in_batch = slot.is_some_and(|slot| !std::mem::replace(slot, true));
            effects.consumed.push(ConsumedOutput { output, spender: member.sequence, born_in_batch });
        }
        effects.settled.extend(resolved.committed_terms_and_notes.into_iter().map(|key| (key, member.sequence)));
        effects.created.extend(resolved.created_outputs);
        let record = OutcomeRecord {
            sequence: member.sequence,
            transaction,
            stamp: member.arrival_stamp,
            log_time: context.log_time,
            outcome: resolved.outcome,
        };
        effects.refunds.extend(refunds(&record, &prepared_transaction.body().intent));
        for note in prepared_transaction.body().notes.iter().filter(|_| record.outcome.is_committed()) {
            if let Note::Description(description) = note {
                effects.descriptions.push((description.clone(), member.sequence));
            }
        }
        let expected = effects.records.last().map_or(context.next, |last| last.sequence.plus(1));
        assert_eq!(record.sequence, expected, "log positions have no gap");
        effects.records.push(record);
    }
    let mut is_consumed = is_consumed.into_iter();
    effects.created.retain(|_| is_consumed.next() == Some(false));
    effects.leaves = parallel::map(threads, &effects.records, OutcomeRecord::leaf);
    assert_eq!(effects.leaves.len(), sequenced.transactions.len(), "every sequenced transaction has one leaf");
    effects
}

fn new_unspent_output(
    member: &SequencedTransaction,
    transaction: &TransactionId,
    position: usize,
    id: OutputId,
    contract: Contract,
) -> LiveOutput {
    let index = crate::effects::index_to_u16(position);
    LiveOutput {
        id,
        origin: Origin { transaction: *transaction, index },
        place: Place { sequence: member.sequence, index },
        contract,
    }
}

impl MemberResult {
    /// An alias of [`Self::Rejected`], for compatibility with release 0.1.0.
    #[deprecated = "use `Rejected`"]
    #[expect(non_upper_case_globals, reason = "it stands for a variant")]
    pub const Refused: Self = Self::Rejected;
}
