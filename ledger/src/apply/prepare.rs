//! The first stateful steps of applying a bundle: reading the state that its transactions need, and assigning log
//! positions.

use injected_bugs::{InjectedBug, is_injected};

use crate::bundle::Submission;
use crate::contract::Contract;
use crate::controls::FlagCheck;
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
use super::decode::{DecodedBundle, DecodedTransaction};
use super::{BatchContext, MemberResult, SequencedBundle, SequencedSubmission, SequencedTransaction};

/// A validated transaction, with the ledger state that it depends on as of the start of the batch. For a duplicate of
/// an earlier transaction, only `prior_outcome` and `policy_refusal` are looked up.
pub(super) struct PreparedTransaction<'a> {
    transaction: &'a ReceivedTransaction,
    prior_outcome: Option<(Sequence, RecordedOutcome)>,
    /// The result of checking the signers against their pre-batch signing policies, or `None` if all signers are
    /// authorised.
    policy_refusal: Option<Box<PolicyRefusal>>,
    pub(super) effects: &'a Effects,
    pub(super) flag_checks: &'a [FlagCheck],
    /// The log position and output index at which each input was created. An entry is `None` unless the input was
    /// unspent before the batch.
    pub(super) unspent_input_locations: Vec<Option<Place>>,
    /// The log position and output index at which each reference input was created. An entry is `None` unless the
    /// reference input was unspent before the batch.
    pub(super) unspent_reference_input_locations: Vec<Option<Place>>,
    /// Whether the transaction's `seen_head` is in this ledger's history. Also `true` if the transaction specifies no
    /// head.
    pub(super) is_seen_head_in_history: bool,
    /// The terms id and settling transaction, if an earlier batch already settled terms that this transaction proposes
    /// or settles. If there are several such terms, the lowest id is used.
    pub(super) earlier_settlement: Option<(TermsId, TransactionId)>,
    /// The note id and original transaction, if an earlier batch already committed one of this transaction's notes. If
    /// there are several such notes, the lowest id is used.
    pub(super) already_committed_note: Option<(TermsId, TransactionId)>,
}

impl PreparedTransaction<'_> {
    pub(super) const fn id(&self) -> TransactionId {
        self.transaction.id()
    }

    pub(super) const fn body(&self) -> &Body {
        &self.transaction.transaction().body
    }

    fn is_duplicate(&self, sequenced_in_batch: &IdMap<TransactionId, usize>) -> bool {
        self.prior_outcome.is_some() || sequenced_in_batch.contains_key(&self.id())
    }

    const fn is_command(&self) -> bool {
        matches!(self.body().intent, Intent::Command(_))
    }
}

/// Reads the state that each transaction needs, in parallel. The result is `None` for a transaction that failed
/// validation.
pub(super) fn prepare_transactions<'a>(
    view: &dyn LedgerView,
    policies: &dyn PolicyView,
    threads: &dyn Parallel,
    context: &BatchContext<'_>,
    bundle: &'a DecodedBundle,
) -> Result<Vec<Option<PreparedTransaction<'a>>>, ViewFault> {
    let members: Vec<_> = bundle.transactions.iter().map(Option::as_deref).collect();
    parallel::map(threads, &members, |member| {
        member.map(|member| prepare_transaction(view, policies, context, member)).transpose()
    })
    .into_iter()
    .collect()
}

fn prepare_transaction<'a>(
    view: &dyn LedgerView,
    policies: &dyn PolicyView,
    context: &BatchContext<'_>,
    DecodedTransaction { transaction: received, effects, flag_checks, .. }: &'a DecodedTransaction,
) -> Result<PreparedTransaction<'a>, ViewFault> {
    let may_have_outcome = view.may_have_outcome(&received.id(), received.transaction().body.valid_until);
    let prior_outcome = if may_have_outcome { view.outcome(&received.id())? } else { None };
    let prior_outcome = prior_outcome.filter(|_| !is_injected(InjectedBug::NoDeduplication));
    let refusal = check_signers(policies, received)?.map(Box::new);
    if prior_outcome.is_some() {
        return Ok(PreparedTransaction {
            transaction: received,
            prior_outcome,
            policy_refusal: refusal,
            effects,
            flag_checks,
            unspent_input_locations: Vec::new(),
            unspent_reference_input_locations: Vec::new(),
            is_seen_head_in_history: true,
            earlier_settlement: None,
            already_committed_note: None,
        });
    }
    let body = &received.transaction().body;
    let head_is_known = match body.seen_head {
        Some(seen) => view.log_root_at(seen.size)? == Some(seen.log_root),
        None => true,
    };
    let input_locations: Vec<Option<Place>> =
        effects.consumed.iter().map(|(id, _)| view.live(id)).collect::<Result<_, _>>()?;
    let earlier_settlement = match context.protocol >= Protocol::TERMS_SETTLE_ONCE {
        true => find_earlier_settlement(view, body, effects, &input_locations, context.next)?,
        false => None,
    };
    let note_keys: Vec<_> = effects.noted.iter().map(|note| (note.index_key(), Sequence::default())).collect();
    Ok(PreparedTransaction {
        prior_outcome: None,
        policy_refusal: refusal,
        already_committed_note: if note_keys.is_empty() { None } else { view.first_settled(&note_keys)? },
        unspent_input_locations: input_locations,
        unspent_reference_input_locations: effects
            .referenced
            .iter()
            .map(|(id, _)| view.live(id))
            .collect::<Result<_, _>>()?,
        is_seen_head_in_history: head_is_known,
        earlier_settlement,
        transaction: received,
        effects,
        flag_checks,
    })
}

/// Checks whether the transaction proposes or settles terms that an earlier batch already settled. Returns the lowest
/// such terms id and the transaction that settled them.
fn find_earlier_settlement(
    view: &dyn LedgerView,
    body: &Body,
    effects: &Effects,
    input_locations: &[Option<Place>],
    next: Sequence,
) -> Result<Option<(TermsId, TransactionId)>, ViewFault> {
    let mut searches: Vec<(TermsId, Sequence)> =
        effects.proposed.iter().chain(&effects.settled).map(|terms| (*terms, Sequence::default())).collect();
    if searches.is_empty() {
        return Ok(None);
    }
    if let Intent::Movements(movements) = &body.intent {
        // Search for an earlier settlement only from the log position at which the allocation was created. The terms
        // cannot have settled before then, or the allocation would have been rejected.
        let settlement_searches = searches.get_mut(effects.proposed.len()..).unwrap_or_default();
        for (input, location) in movements.inputs.iter().zip(input_locations) {
            if let Contract::Allocation(locked) = &input.contract
                && let Ok(position) = settlement_searches.binary_search_by_key(&locked.terms, |(terms, _)| *terms)
                && let Some((_, since)) = settlement_searches.get_mut(position)
            {
                *since = (*since).max(location.map_or(next, |created_at| created_at.sequence));
            }
        }
    }
    view.first_settled(&searches)
}

/// Returns a refusal if a new transaction expires too far in the future, or expired so long ago that it may have been
/// pruned. Otherwise duplicate detection could miss the transaction, and it could be sequenced twice.
fn check_validity_period(prepared: &PreparedTransaction<'_>, context: &BatchContext<'_>) -> Option<MemberResult> {
    let BatchContext { log_time, validity_ms_max, history, .. } = context;
    let valid_until = prepared.body().valid_until;
    let latest = log_time.plus_millis(*validity_ms_max);
    if prepared.prior_outcome.is_some() {
        None
    } else if valid_until > latest {
        Some(MemberResult::ValidityTooLong { latest })
    } else if history.may_have_forgotten(valid_until) {
        Some(MemberResult::Forgotten)
    } else {
        None
    }
}

/// Returns whether every transaction of a submission satisfies the signing policies, and records any refusals.
///
/// If the submission is a valid policy change, also applies it at log position `next`. Pass `None` for `next` if the
/// submission is already refused.
fn authorize_submission<'a>(
    members: impl Iterator<Item = (usize, &'a PreparedTransaction<'a>)> + Clone,
    sequenced_in_batch: &IdMap<TransactionId, usize>,
    next: Option<Sequence>,
    policies: &mut BatchPolicies<'_>,
) -> Result<bool, ViewFault> {
    let mut first_refused = None;
    for (index, (member, prepared)) in members.clone().enumerate() {
        let refusal = match (prepared.transaction.policy_change(), next) {
            // The policy change can be applied immediately, because it is never part of an atomic group.
            (Some(signed), Some(next)) if !prepared.is_duplicate(sequenced_in_batch) => {
                policies.apply_change(signed, prepared.body().valid_until, next)?
            }
            _ => policies.recheck_signers(prepared.transaction, prepared.policy_refusal.as_deref())?,
        };
        if let Some(refusal) = refusal {
            first_refused.get_or_insert(index);
            policies.effects.refusals_by_transaction_index.insert(member, refusal);
        }
    }
    let Some(index) = first_refused else { return Ok(true) };
    for (member, _) in members {
        policies
            .effects
            .refusals_by_transaction_index
            .entry(member)
            .or_insert(PolicyRefusal::UnauthorisedGroupMember(index));
    }
    Ok(false)
}

/// Assigns a log position to every new, authorised transaction. A transaction has only one outcome, so it is a
/// duplicate if it was already sequenced or occurs earlier in this bundle.
///
/// If some members of a group were already sequenced, alone or in another group, the remaining members are assigned log
/// positions and then rejected.
pub(super) fn assign_log_positions(
    members: &[Option<PreparedTransaction<'_>>],
    submissions: &[Submission],
    context: &BatchContext<'_>,
    policies: &mut BatchPolicies<'_>,
    id_hasher: IdHasherBuilder,
) -> Result<SequencedBundle, ViewFault> {
    let mut sequenced_bundle = SequencedBundle {
        transactions: Vec::new(),
        submissions: Vec::new(),
        transaction_results: vec![MemberResult::Rejected; members.len()],
        has_commands: false,
        id_hasher,
    };
    let mut sequenced_in_batch = id_hasher.new_map::<TransactionId, usize>(members.len());
    let position = |record: usize| context.next.plus(u64::try_from(record).expect("bundles are small"));
    for submission in submissions {
        let first_index = sequenced_bundle.transactions.len();
        // This yields either all of the submission's transactions or none, because they are validated as a unit.
        let valid_members =
            submission.members.clone().filter_map(|member| Some((member, members.get(member)?.as_ref()?)));
        let first_duplicate =
            valid_members.clone().position(|(_, prepared)| prepared.is_duplicate(&sequenced_in_batch));
        let mut refusal = valid_members.clone().find_map(|(_, prepared)| check_validity_period(prepared, context));
        let next = refusal.is_none().then(|| position(first_index));
        if !authorize_submission(valid_members.clone(), &sequenced_in_batch, next, policies)? {
            refusal.get_or_insert(MemberResult::Rejected);
        }
        for (member, prepared) in valid_members {
            let result = match (&prepared.prior_outcome, sequenced_in_batch.get(&prepared.id())) {
                (Some((sequence, outcome)), _) => {
                    MemberResult::Duplicate { sequence: *sequence, outcome: outcome.clone() }
                }
                (None, Some(record)) => MemberResult::Sequenced(*record),
                (None, None) => refusal.clone().unwrap_or_else(|| {
                    let record = sequenced_bundle.transactions.len();
                    let sequence = position(record);
                    sequenced_in_batch.insert(prepared.id(), record);
                    sequenced_bundle.transactions.push(SequencedTransaction {
                        index_in_bundle: member,
                        sequence,
                        arrival_stamp: submission.stamp,
                    });
                    sequenced_bundle.has_commands |= prepared.is_command();
                    MemberResult::Sequenced(record)
                }),
            };
            if let Some(slot) = sequenced_bundle.transaction_results.get_mut(member) {
                *slot = result;
            }
        }
        sequenced_bundle.submissions.push(SequencedSubmission {
            transaction_range: first_index..sequenced_bundle.transactions.len(),
            first_duplicate_index: first_duplicate,
        });
    }
    Ok(sequenced_bundle)
}
