//! Order-bound validation and the next state: applies an admitted bundle to the unspent set.
//!
//! ```text
//! without state: bytes ─► decode and hash ─► components (linked by outputs and terms that change)
//! with state:    look up (parallel) ─► place (serial: duplicates, policies, sequence numbers)
//!                ─► resolve (parallel over components, serial inside) ─► effects (in order: records, leaves, net changes)
//! ```
//! The first spender in the order wins. The result does not depend on the number of threads: sequence numbers are
//! assigned before outcomes are known, and no component changes anything that another one reads.

mod decode;
mod component;
mod authority;
mod prepare;
mod resolve;

use std::borrow::Cow;
use std::ops::Range;

use flaws::{Flaw, is_planted};

use crate::bundle::{self, BundleFault, BundleLayout};
use crate::certificate::{Certificate, CertificateFault, ValidatorSet, VerdictBitmap};
use crate::check::LedgerIdentity;
use crate::contract::Contract;
use crate::effects::{Refund, refunds};
use crate::entry::CertifiedBundle;
use crate::history::KeptHistory;
use crate::id_map::SeededIds;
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
use prepare::PreparedMember;
use resolve::Resolved;

/// A bundle whose certificates were checked against the active validator set.
#[derive(Debug, Clone)]
pub struct AdmittedBundle<'a> {
    bytes: Cow<'a, [u8]>,
    layout: BundleLayout,
    verdicts: Cow<'a, VerdictBitmap>,
}

/// Why a bundle in the log is skipped as a whole. None of its transactions takes effect, and its gateway may have them
/// certified again.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AdmissionFault {
    /// The bytes are not a bundle.
    #[error(transparent)]
    Bundle(#[from] BundleFault),
    /// The certificates do not admit the bundle.
    #[error(transparent)]
    Certificate(#[from] CertificateFault),
}

impl<'a> AdmittedBundle<'a> {
    /// Checks a bundle's form and certificates.
    ///
    /// # Errors
    /// If the form or the certificates are invalid.
    pub fn admit(
        certified: &'a CertifiedBundle,
        validators: &ValidatorSet,
        limits: &Limits,
    ) -> Result<Self, AdmissionFault> {
        Self::admit_knowing(certified, validators, limits, &[])
    }

    /// Like [`Self::admit`], for a caller that has made or verified the signatures of the certificates in `verified`.
    /// Everything else about them is checked again, because the validator set may have changed since.
    ///
    /// # Errors
    /// As [`Self::admit`].
    pub fn admit_knowing(
        certified: &'a CertifiedBundle,
        validators: &ValidatorSet,
        limits: &Limits,
        verified: &[Certificate],
    ) -> Result<Self, AdmissionFault> {
        let bytes = bundle::unpack(&certified.bundle, limits)?;
        let layout = BundleLayout::read(&bytes, limits)?;
        let verdicts =
            validators.admit_knowing(&layout.digest(), layout.members().len(), &certified.certificates, verified)?;
        Ok(Self { bytes, layout, verdicts: Cow::Borrowed(verdicts) })
    }

    /// A bundle that was admitted once, for a restore to apply it again. Certificates are not stored, so the submissions pass
    /// of which a member was `sequenced`. The others had no effect.
    ///
    /// # Errors
    /// If the bytes are not a bundle.
    pub fn recorded(bundle: &'a [u8], sequenced: &[u32], limits: &Limits) -> Result<Self, BundleFault> {
        let bytes = bundle::unpack(bundle, limits)?;
        let layout = BundleLayout::read(&bytes, limits)?;
        let has_place =
            |member: usize| u32::try_from(member).is_ok_and(|member| sequenced.binary_search(&member).is_ok());
        let passed = layout.submissions().iter().flat_map(|submission| {
            std::iter::repeat_n(submission.members.clone().any(has_place), submission.members.len())
        });
        let verdicts = Cow::Owned(VerdictBitmap::of(&passed.collect::<Vec<_>>()));
        Ok(Self { bytes, layout, verdicts })
    }

    /// Checks that no transaction of another ledger has passed. A certificate does not name its ledger, so a validator whose key
    /// also serves another one would otherwise certify for both.
    ///
    /// # Errors
    /// If one has.
    pub fn of_ledger(self, identity: &LedgerIdentity) -> Result<Self, AdmissionFault> {
        let beginning = canonical_bytes(&(identity.cluster, identity.group));
        let is_own =
            |range: &Range<usize>| self.bytes.get(range.clone()).is_some_and(|bytes| bytes.starts_with(&beginning));
        let mut members = self.layout.members().iter().enumerate();
        if members.all(|(member, range)| self.verdicts.passed(member) != Some(true) || is_own(range)) {
            Ok(self)
        } else {
            Err(CertificateFault::OtherBundle.into())
        }
    }

    /// The positions of submissions and transactions in the bundle.
    #[must_use]
    pub const fn layout(&self) -> &BundleLayout {
        &self.layout
    }
}

/// The conditions under which a batch is applied.
#[derive(Debug, Clone, Copy)]
pub struct BatchContext<'a> {
    /// The place of the batch's first transaction.
    pub next: Sequence,
    /// The batch's log time.
    pub log_time: LogTime,
    /// The limits of the protocol.
    pub limits: &'a Limits,
    /// How long transactions may be valid, in milliseconds.
    pub validity_ms_max: u64,
    /// The history from which look-ups are answered.
    pub history: &'a KeptHistory,
    /// The active protocol version.
    pub protocol: Protocol,
}

/// The result for one member of a bundle.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MemberResult {
    /// It, or a member of its group, failed stateless validation or does not satisfy a signing policy. It has no log position.
    Rejected,
    /// It, or a member of its group, is valid for too long. It has no place in the order, and may get one
    /// later.
    ValidityTooLong {
        /// The latest `valid_until` that would have been taken.
        latest: LogTime,
    },
    /// It, or a member of its group, expired so long ago that its outcome may have been forgotten. It gets no place in the
    /// order, although it may have had one.
    Forgotten,
    /// It was sequenced before, and this is its only outcome.
    Duplicate {
        /// Its place in the order.
        sequence: Sequence,
        /// The outcome that was recorded then.
        outcome: RecordedOutcome,
    },
    /// It was sequenced in this batch. The number is an index into [`BatchEffects::records`].
    Sequenced(usize),
}

/// An output that a batch consumed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConsumedOutput {
    /// The output as it was while it was live.
    pub output: LiveOutput,
    /// The place of the transaction that consumed it.
    pub spender: Sequence,
    /// Whether the same batch created it, in which case the state never contained it.
    pub born_in_batch: bool,
}

/// All effects of a batch.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct BatchEffects {
    /// One result per member of the bundle.
    pub results: Vec<MemberResult>,
    /// The outcomes of the transactions that this batch sequenced, in order.
    pub records: Vec<OutcomeRecord>,
    /// Their leaves in the Merkle log, in order.
    pub leaves: Vec<Hash>,
    /// Outputs that were created and are still live after the batch, in order of creation.
    pub created: Vec<LiveOutput>,
    /// Outputs that were consumed, in order of consumption.
    pub consumed: Vec<ConsumedOutput>,
    /// Terms that settled and the index keys of committed notes, each with the place of its transaction, in order.
    pub settled: Vec<(TermsId, Sequence)>,
    /// Assets that were described, each with the place of its transaction, in order.
    pub descriptions: Vec<(AssetDescription, Sequence)>,
    /// Terms whose locked funds were returned, in order.
    pub refunds: Vec<(TermsId, Refund)>,
    /// The log time by which all transactions that this batch sequenced have expired.
    pub expired_by: LogTime,
}

/// Applies an admitted bundle to the state that `view` shows, on a ledger without signing policies.
///
/// # Errors
/// If the state cannot be read, or a transaction uses policies. Then nothing is known about the batch, and the replica stops.
///
/// # Panics
/// If `threads` breaks its contract. No content of a bundle causes a panic.
pub fn apply(
    view: &dyn LedgerView,
    threads: &dyn Parallel,
    context: &BatchContext<'_>,
    bundle: &AdmittedBundle<'_>,
) -> Result<BatchEffects, ViewFault> {
    apply_decoded(view, threads, context, &DecodedBundle::decode(bundle, threads, context.protocol))
}

/// The part of [`apply`] that depends on the state.
///
/// # Errors
/// As [`apply`].
///
/// # Panics
/// As [`apply`], or if the bundle was decoded for another protocol version.
pub fn apply_decoded(
    view: &dyn LedgerView,
    threads: &dyn Parallel,
    context: &BatchContext<'_>,
    bundle: &DecodedBundle,
) -> Result<BatchEffects, ViewFault> {
    if bundle.members.iter().flatten().any(|member| member.received.uses_policies()) {
        return Err(ViewFault("the bundle uses signing policies, which this view does not provide".into()));
    }
    apply_with_policies(view, &PolicyTable::default(), threads, context, bundle).map(|(effects, _)| effects)
}

/// Applies a decoded bundle to the state that `view` and `policies` show.
///
/// # Errors
/// If the state cannot be read.
///
/// # Panics
/// As [`apply_decoded`].
pub fn apply_with_policies(
    view: &dyn LedgerView,
    policies: &dyn PolicyView,
    threads: &dyn Parallel,
    context: &BatchContext<'_>,
    bundle: &DecodedBundle,
) -> Result<(BatchEffects, PolicyEffects), ViewFault> {
    assert_eq!(bundle.protocol, context.protocol, "a bundle is decoded for the active version");
    let members = prepare::prepare_members(view, policies, threads, context, bundle)?;
    assert_eq!(members.len(), bundle.layout.members().len(), "every member of the bundle has one slot");
    let hashing = SeededIds::new(bundle.layout.digest().as_bytes());
    let mut policies = BatchPolicies::new(policies, context.log_time);
    let placed = prepare::place(&members, bundle.layout.submissions(), context, &mut policies, hashing)?;
    let components = &bundle.components;
    debug_assert!(components.iter().all(|units| units.is_sorted()), "a component keeps the order of the log");
    let resolved = parallel_resolve(view, threads, context, &members, &placed, components)?;
    let mut effects = assemble(threads, context, &members, placed, resolved);
    if is_planted(Flaw::OutcomesByChance) && flaws::toss() {
        effects.leaves.reverse();
    }
    Ok((effects, policies.effects))
}

/// The outputs that a command creates from those that were chosen for it. For readers of the history, which stores
/// commands with the outputs that they consumed.
///
/// # Errors
/// If the chosen outputs do not cover the command.
pub fn command_outputs(
    id: &TransactionId,
    command: &Command,
    chosen: &[LiveOutput],
) -> Result<Vec<(OutputId, Contract)>, Rejection> {
    resolve::command_outputs(id, command, chosen)
}

/// A member with its place in the order.
#[derive(Debug, Clone, Copy)]
struct SequencedMember {
    member: usize,
    sequence: Sequence,
    stamp: Sequence,
}

/// One submission: a single transaction or an atomic group.
#[derive(Debug, Clone)]
struct Unit {
    /// The members that are sequenced here, as a range of [`Placement::transactions`].
    places: Range<usize>,
    /// The first member of the group that was sequenced before, because of which the others are rejected.
    barred_by: Option<usize>,
}

/// The members of a bundle that have a place in the order, and the results so far.
struct Placement {
    transactions: Vec<SequencedMember>,
    units: Vec<Unit>,
    results: Vec<MemberResult>,
    has_commands: bool,
    hashing: SeededIds,
}

fn parallel_resolve(
    view: &dyn LedgerView,
    threads: &dyn Parallel,
    context: &BatchContext<'_>,
    members: &[Option<PreparedMember<'_>>],
    placed: &Placement,
    components: &[Vec<usize>],
) -> Result<Vec<Option<Resolved>>, ViewFault> {
    let resolved =
        parallel::map(threads, components, |units| resolve::resolve_component(view, context, members, placed, units));
    let mut by_place: Vec<Option<Resolved>> = placed.transactions.iter().map(|_| None).collect();
    for component in resolved {
        for (place, outcome) in component? {
            let slot = by_place.get_mut(place).expect("only placed transactions are resolved");
            assert!(slot.replace(outcome).is_none(), "a transaction is resolved once");
        }
    }
    Ok(by_place)
}

fn assemble(
    threads: &dyn Parallel,
    context: &BatchContext<'_>,
    members: &[Option<PreparedMember<'_>>],
    placed: Placement,
    resolved: Vec<Option<Resolved>>,
) -> BatchEffects {
    let mut effects = BatchEffects { results: placed.results, ..BatchEffects::default() };
    let created = resolved.iter().flatten().map(|resolved| resolved.created.len()).sum();
    let consumed = resolved.iter().flatten().map(|resolved| resolved.consumed.len()).sum();
    let mut is_consumed = vec![false; created];
    effects.records.reserve(resolved.len());
    effects.created.reserve(created);
    effects.consumed.reserve(consumed);
    for (place, resolved) in placed.transactions.iter().zip(resolved) {
        let resolved = resolved.expect("every placed transaction is in exactly one component");
        let prepared = members.get(place.member).and_then(Option::as_ref);
        let prepared = prepared.expect("only prepared members are placed");
        let transaction = prepared.id();
        assert!(
            resolved.outcome.is_committed()
                || (resolved.consumed.is_empty() && resolved.created.is_empty() && resolved.claimed.is_empty()),
            "a rejected transaction has no effect"
        );
        effects.expired_by = effects.expired_by.max(prepared.body().valid_until);
        for output in resolved.consumed {
            // outputs are created in the order of their places
            let find = || effects.created.binary_search_by_key(&(output.place, output.id), |it| (it.place, it.id)).ok();
            let creation = (output.place.sequence >= context.next).then(find).flatten();
            let slot = creation.and_then(|index| is_consumed.get_mut(index));
            let born_in_batch = slot.is_some_and(|slot| !std::mem::replace(slot, true));
            effects.consumed.push(ConsumedOutput { output, spender: place.sequence, born_in_batch });
        }
        effects.settled.extend(resolved.claimed.into_iter().map(|key| (key, place.sequence)));
        effects.created.extend(resolved.created);
        let record = OutcomeRecord {
            sequence: place.sequence,
            transaction,
            stamp: place.stamp,
            log_time: context.log_time,
            outcome: resolved.outcome,
        };
        effects.refunds.extend(refunds(&record, &prepared.body().intent));
        for note in prepared.body().notes.iter().filter(|_| record.outcome.is_committed()) {
            if let Note::Description(description) = note {
                effects.descriptions.push((description.clone(), place.sequence));
            }
        }
        let expected = effects.records.last().map_or(context.next, |last| last.sequence.plus(1));
        assert_eq!(record.sequence, expected, "places in the order have no gap");
        effects.records.push(record);
    }
    let mut is_consumed = is_consumed.into_iter();
    effects.created.retain(|_| is_consumed.next() == Some(false));
    effects.leaves = parallel::map(threads, &effects.records, OutcomeRecord::leaf);
    assert_eq!(effects.leaves.len(), placed.transactions.len(), "every sequenced transaction has one leaf");
    effects
}

fn live_output(
    place: &SequencedMember,
    transaction: &TransactionId,
    position: usize,
    id: OutputId,
    contract: Contract,
) -> LiveOutput {
    let index = crate::effects::small_index(position);
    LiveOutput {
        id,
        origin: Origin { transaction: *transaction, index },
        place: Place { sequence: place.sequence, index },
        contract,
    }
}

impl MemberResult {
    /// The name of [`Self::Rejected`] in release 0.1.0.
    #[deprecated = "use `Rejected`"]
    #[expect(non_upper_case_globals, reason = "it stands for a variant")]
    pub const Refused: Self = Self::Rejected;
}
