//! The first stateful steps of applying a bundle: look everything up, and assign log positions.

use flaws::{Flaw, is_planted};

use crate::bundle::Submission;
use crate::contract::Contract;
use crate::effects::Effects;
use crate::id_map::SeededIds;
use crate::identifier::{TermsId, TransactionId};
use crate::outcome::RecordedOutcome;
use crate::parallel::{self, Parallel};
use crate::protocol::Protocol;
use crate::quantity::Sequence;
use crate::transaction::{Body, Intent, ReceivedTransaction};
use crate::view::{LedgerView, Place, ViewFault};

use super::decode::{DecodedBundle, DecodedMember};
use super::{BatchContext, MemberResult, Placement, SequencedMember, Unit};

/// A member that passed validation, with the state before the batch of everything that it touches. For a transaction
/// that was sequenced before, only the earlier outcome is filled in.
pub(super) struct PreparedMember<'a> {
    received: &'a ReceivedTransaction,
    prior: Option<(Sequence, RecordedOutcome)>,
    pub(super) effects: &'a Effects,
    /// For each consumed output, its place if it is live; in input order.
    pub(super) consumed_live: Vec<Option<Place>>,
    /// For each referenced output, its place if it is live; in reference order.
    pub(super) referenced_live: Vec<Option<Place>>,
    /// False if the transaction signed a head that this ledger does not contain.
    pub(super) head_is_known: bool,
    /// The first of its proposed and settled terms (by identifier) that settled before the batch, and the transaction that
    /// settled them.
    pub(super) settled_before: Option<(TermsId, TransactionId)>,
    /// The same for its notes, by their keys in the index.
    pub(super) noted_before: Option<(TermsId, TransactionId)>,
}

impl PreparedMember<'_> {
    pub(super) const fn id(&self) -> TransactionId {
        self.received.id()
    }

    pub(super) const fn body(&self) -> &Body {
        &self.received.transaction().body
    }

    const fn is_command(&self) -> bool {
        matches!(self.body().intent, Intent::Command(_))
    }
}

/// Looks the members up in parallel. The result is `None` for a member that failed validation.
pub(super) fn prepare_members<'a>(
    view: &dyn LedgerView,
    threads: &dyn Parallel,
    context: &BatchContext<'_>,
    bundle: &'a DecodedBundle,
) -> Result<Vec<Option<PreparedMember<'a>>>, ViewFault> {
    let members: Vec<_> = bundle.members.iter().map(Option::as_deref).collect();
    parallel::map(threads, &members, |member| member.map(|member| look_up(view, context, member)).transpose())
        .into_iter()
        .collect()
}

fn look_up<'a>(
    view: &dyn LedgerView,
    context: &BatchContext<'_>,
    DecodedMember { received, effects }: &'a DecodedMember,
) -> Result<PreparedMember<'a>, ViewFault> {
    let may_have_outcome = view.may_have_outcome(&received.id(), received.transaction().body.valid_until);
    let prior = if may_have_outcome { view.outcome(&received.id())? } else { None };
    let prior = prior.filter(|_| !is_planted(Flaw::NoDeduplication));
    if prior.is_some() {
        return Ok(PreparedMember {
            received,
            prior,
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

/// Why a new transaction gets no place, if it gets none. History has to remember a transaction for as long as it is valid,
/// or it could be sequenced twice.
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

/// Assigns a place to every new transaction. A transaction has only one outcome, so one that was sequenced before, or
/// that occurs earlier in this bundle, is a duplicate.
///
/// If some members of a group were sequenced before, alone or in another group, the group is barred: the other members
/// get their places and are rejected there.
pub(super) fn place(
    members: &[Option<PreparedMember<'_>>],
    submissions: &[Submission],
    context: &BatchContext<'_>,
    hashing: SeededIds,
) -> Placement {
    let mut placement = Placement {
        transactions: Vec::new(),
        units: Vec::new(),
        results: vec![MemberResult::Rejected; members.len()],
        has_commands: false,
        hashing,
    };
    let mut placed_here = hashing.map::<TransactionId, usize>(members.len());
    for submission in submissions {
        let first = placement.transactions.len();
        let sequenced = |member: usize| {
            let prepared = members.get(member).and_then(Option::as_ref);
            prepared.is_some_and(|prepared| prepared.prior.is_some() || placed_here.contains_key(&prepared.id()))
        };
        let barred_by = submission.members.clone().position(sequenced);
        let mut prepared = submission.members.clone().filter_map(|member| members.get(member)?.as_ref());
        let reason_for_no_place = prepared.find_map(|prepared| reason_for_no_place(prepared, context));
        for member in submission.members.clone() {
            let Some(prepared) = members.get(member).and_then(Option::as_ref) else { continue };
            let result = match (&prepared.prior, placed_here.get(&prepared.id())) {
                (Some((sequence, outcome)), _) => {
                    MemberResult::Duplicate { sequence: *sequence, outcome: outcome.clone() }
                }
                (None, Some(record)) => MemberResult::Sequenced(*record),
                (None, None) => reason_for_no_place.clone().unwrap_or_else(|| {
                    let record = placement.transactions.len();
                    let sequence = context.next.plus(u64::try_from(record).expect("bundles are small"));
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
        placement.units.push(Unit { places: first..placement.transactions.len(), barred_by });
    }
    placement
}
