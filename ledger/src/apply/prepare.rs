//! The first stateful steps of applying a bundle: look everything up, and assign log positions.

use flaws::{Flaw, is_planted};

use crate::bundle::Submission;
use crate::contract::Contract;
use crate::effects::Effects;
use crate::id_map::{IdHasherBuilder, IdMap};
use crate::identifier::{TermsId, TransactionId};
use crate::outcome::RecordedOutcome;
use crate::parallel::{self, Parallel};
use crate::protocol::Protocol;
use crate::quantity::Sequence;
use crate::transaction::{Body, Intent, ReceivedTransaction};
use crate::view::{LedgerView, Place, ViewFault};

use super::authority::{BatchPolicies, PolicyRefusal, PolicyView, check_signers};
use super::decode::{DecodedBundle, DecodedMember};
use super::{BatchContext, MemberResult, SequencedBundle, SequencedMember, SequencedSubmission};

/// A validated transaction, with the pre-batch state of everything that it touches. If the transaction was already
/// sequenced, only the earlier outcome and the refusal are filled in.
pub(super) struct PreparedMember<'a> {
    received: &'a ReceivedTransaction,
    prior: Option<(Sequence, RecordedOutcome)>,
    /// Set if a signer's keys do not satisfy the policy that it had before the batch.
    refusal: Option<Box<PolicyRefusal>>,
    pub(super) effects: &'a Effects,
    /// For each input, its location in the log if it was unspent before the batch.
    pub(super) consumed_live: Vec<Option<Place>>,
    /// For each reference input, its location in the log if it was unspent before the batch.
    pub(super) referenced_live: Vec<Option<Place>>,
    /// False if the transaction signed a head that this ledger does not contain.
    pub(super) head_is_known: bool,
    /// The lowest id among the transaction's proposed and settled terms that settled before this batch, with the
    /// transaction that settled them.
    pub(super) settled_before: Option<(TermsId, TransactionId)>,
    /// The lowest index key among the transaction's notes that were committed before this batch, with the transaction
    /// that committed it.
    pub(super) noted_before: Option<(TermsId, TransactionId)>,
}

impl PreparedMember<'_> {
    pub(super) const fn id(&self) -> TransactionId {
        self.received.id()
    }

    pub(super) const fn body(&self) -> &Body {
        &self.received.transaction().body
    }

    fn is_duplicate(&self, placed_here: &IdMap<TransactionId, usize>) -> bool {
        self.prior.is_some() || placed_here.contains_key(&self.id())
    }

    const fn is_command(&self) -> bool {
        matches!(self.body().intent, Intent::Command(_))
    }
}

/// Reads the state that each transaction needs, in parallel. The result is `None` for a transaction that failed
/// validation.
pub(super) fn prepare_members<'a>(
    view: &dyn LedgerView,
    policies: &dyn PolicyView,
    threads: &dyn Parallel,
    context: &BatchContext<'_>,
    bundle: &'a DecodedBundle,
) -> Result<Vec<Option<PreparedMember<'a>>>, ViewFault> {
    let members: Vec<_> = bundle.members.iter().map(Option::as_deref).collect();
    parallel::map(threads, &members, |member| {
        member.map(|member| look_up(view, policies, context, member)).transpose()
    })
    .into_iter()
    .collect()
}

fn look_up<'a>(
    view: &dyn LedgerView,
    policies: &dyn PolicyView,
    context: &BatchContext<'_>,
    DecodedMember { received, effects }: &'a DecodedMember,
) -> Result<PreparedMember<'a>, ViewFault> {
    let may_have_outcome = view.may_have_outcome(&received.id(), received.transaction().body.valid_until);
    let prior = if may_have_outcome { view.outcome(&received.id())? } else { None };
    let prior = prior.filter(|_| !is_planted(Flaw::NoDeduplication));
    let refusal = check_signers(policies, received)?.map(Box::new);
    if prior.is_some() {
        return Ok(PreparedMember {
            received,
            prior,
            refusal,
            effects,
            consumed_live: Vec::new(),
            referenced_live: Vec::new(),
            head_is_known: true,
            settled_before: None,
            noted_before: None,
        });
    }
    let body = &received.transaction().body;
    let head_is_known = match body.seen_head {
        Some(seen) => view.log_root_at(seen.size)? == Some(seen.log_root),
        None => true,
    };
    let consumed_live: Vec<Option<Place>> =
        effects.consumed.iter().map(|(id, _)| view.live(id)).collect::<Result<_, _>>()?;
    let settled_before = match context.protocol >= Protocol::TERMS_SETTLE_ONCE {
        true => settled_before(view, body, effects, &consumed_live, context.next)?,
        false => None,
    };
    let noted: Vec<_> = effects.noted.iter().map(|note| (note.index_key(), Sequence::default())).collect();
    Ok(PreparedMember {
        prior: None,
        refusal,
        noted_before: if noted.is_empty() { None } else { view.first_settled(&noted)? },
        consumed_live,
        referenced_live: effects.referenced.iter().map(|(id, _)| view.live(id)).collect::<Result<_, _>>()?,
        head_is_known,
        settled_before,
        received,
        effects,
    })
}

/// Finds the first terms (by identifier) that the transaction proposes or settles although they settled before the batch.
fn settled_before(
    view: &dyn LedgerView,
    body: &Body,
    effects: &Effects,
    consumed_live: &[Option<Place>],
    next: Sequence,
) -> Result<Option<(TermsId, TransactionId)>, ViewFault> {
    let mut named: Vec<(TermsId, Sequence)> =
        effects.proposed.iter().chain(&effects.settled).map(|terms| (*terms, Sequence::default())).collect();
    if named.is_empty() {
        return Ok(None);
    }
    if let Intent::Movements(movements) = &body.intent {
        // Assets can be locked only to terms that have not settled. So a search can start where the assets were locked, which may
        // be in this batch.
        let settled = named.get_mut(effects.proposed.len()..).unwrap_or_default();
        for (input, live) in movements.inputs.iter().zip(consumed_live) {
            if let Contract::Allocation(locked) = &input.contract
                && let Ok(position) = settled.binary_search_by_key(&locked.terms, |(terms, _)| *terms)
                && let Some((_, since)) = settled.get_mut(position)
            {
                *since = (*since).max(live.map_or(next, |place| place.sequence));
            }
        }
    }
    view.first_settled(&named)
}

/// Returns the result for a new transaction whose validity period prevents it from being sequenced. The history must
/// retain a transaction for as long as it is valid, or it could be sequenced twice.
fn reason_for_no_place(prepared: &PreparedMember<'_>, context: &BatchContext<'_>) -> Option<MemberResult> {
    let BatchContext { log_time, validity_ms_max, history, .. } = context;
    let valid_until = prepared.body().valid_until;
    let latest = log_time.plus_millis(*validity_ms_max);
    if prepared.prior.is_some() {
        None
    } else if valid_until > latest {
        Some(MemberResult::ValidityTooLong { latest })
    } else if history.may_have_forgotten(valid_until) {
        Some(MemberResult::Forgotten)
    } else {
        None
    }
}

/// Whether every member of a submission satisfies the policies. Records the refusals if not. A policy change that passes is
/// applied at position `next`, which is `None` if the submission gets no position in any case.
fn authorize<'a>(
    members: impl Iterator<Item = (usize, &'a PreparedMember<'a>)> + Clone,
    placed_here: &IdMap<TransactionId, usize>,
    next: Option<Sequence>,
    policies: &mut BatchPolicies<'_>,
) -> Result<bool, ViewFault> {
    let mut first_refused = None;
    for (index, (member, prepared)) in members.clone().enumerate() {
        let refusal = match (prepared.received.policy_change(), next) {
            // A policy change is never part of an atomic group.
            (Some(signed), Some(next)) if !prepared.is_duplicate(placed_here) => {
                policies.change(signed, prepared.body().valid_until, next)?
            }
            _ => policies.recheck(prepared.received, prepared.refusal.as_deref())?,
        };
        if let Some(refusal) = refusal {
            first_refused.get_or_insert(index);
            policies.effects.refusals.insert(member, refusal);
        }
    }
    let Some(index) = first_refused else { return Ok(true) };
    for (member, _) in members {
        policies.effects.refusals.entry(member).or_insert(PolicyRefusal::GroupMember(index));
    }
    Ok(false)
}

/// Assigns a log position to every new, authorised transaction. A transaction has only one outcome, so it is a
/// duplicate if it was already sequenced or occurs earlier in this bundle.
///
/// If some members of a group were already sequenced, alone or in another group, the remaining members are assigned log
/// positions and then rejected.
pub(super) fn place(
    members: &[Option<PreparedMember<'_>>],
    submissions: &[Submission],
    context: &BatchContext<'_>,
    policies: &mut BatchPolicies<'_>,
    hashing: IdHasherBuilder,
) -> Result<SequencedBundle, ViewFault> {
    let mut placement = SequencedBundle {
        transactions: Vec::new(),
        units: Vec::new(),
        results: vec![MemberResult::Rejected; members.len()],
        has_commands: false,
        hashing,
    };
    let mut placed_here = hashing.map::<TransactionId, usize>(members.len());
    let position = |record: usize| context.next.plus(u64::try_from(record).expect("bundles are small"));
    for submission in submissions {
        let first = placement.transactions.len();
        // the members of a submission pass validation together or not at all
        let passed = submission.members.clone().filter_map(|member| Some((member, members.get(member)?.as_ref()?)));
        let barred_by = passed.clone().position(|(_, prepared)| prepared.is_duplicate(&placed_here));
        let mut reason_for_no_place = passed.clone().find_map(|(_, prepared)| reason_for_no_place(prepared, context));
        let next = reason_for_no_place.is_none().then(|| position(first));
        if !authorize(passed.clone(), &placed_here, next, policies)? {
            reason_for_no_place.get_or_insert(MemberResult::Rejected);
        }
        for (member, prepared) in passed {
            let result = match (&prepared.prior, placed_here.get(&prepared.id())) {
                (Some((sequence, outcome)), _) => {
                    MemberResult::Duplicate { sequence: *sequence, outcome: outcome.clone() }
                }
                (None, Some(record)) => MemberResult::Sequenced(*record),
                (None, None) => reason_for_no_place.clone().unwrap_or_else(|| {
                    let record = placement.transactions.len();
                    let sequence = position(record);
                    placed_here.insert(prepared.id(), record);
                    placement.transactions.push(SequencedMember { member, sequence, stamp: submission.stamp });
                    placement.has_commands |= prepared.is_command();
                    MemberResult::Sequenced(record)
                }),
            };
            if let Some(slot) = placement.results.get_mut(member) {
                *slot = result;
            }
        }
        placement.units.push(SequencedSubmission { places: first..placement.transactions.len(), barred_by });
    }
    Ok(placement)
}
