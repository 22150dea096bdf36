//! Prevents immediate (not queued) instructions from bypassing a hold, a cancellation or a required approval.
//!
//! Invariant: a reference is never queued or cancelled at this desk while an immediate instruction with it is in
//! flight.

mod unapproved;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, MutexGuard};

use injected_bugs::{InjectedBug, is_injected};
use ledger::{NoteId, Party, SettlementReference};
use proto::Problem;
use seams::sync::Mutex;
use tokio::sync::Notify;
use unapproved::ApprovalEnforcingCaller;

use super::control_log::ControlLog;
use super::daily_totals::DailyTotals;
use super::resolver::{DeskOperation, LedgerAction, ResolvedOperation};
use super::settings::SettlementRules;
use crate::base::error::{EngineError, outcome_unknown_error};
use crate::history::lookup::SettlementLookup;
use crate::model::caller::Caller;
use crate::model::control::BlockingReason;
use crate::model::instruction::AdditionalReferences;

/// Checks each immediate (not queued) instruction before it runs. The instruction is refused if it needs approval or
/// its reference is queued, on hold or cancelled. This type has its own locks, so that a payment never waits for the
/// instruction queue's lock.
#[derive(Debug)]
pub(crate) struct SettlementStopEnforcer {
    rules: Mutex<Arc<SettlementRules>>,
    control_log: Arc<ControlLog>,
    settlement_lookup: Arc<SettlementLookup>,
    pub(crate) daily_totals: DailyTotals,
    reference_states: Mutex<ReferenceStates>,
    /// Notified when a reference guard is dropped, to wake the tasks that wait for it.
    guard_released: Notify,
}

#[derive(Debug, Default)]
pub(crate) struct ReferenceStates {
    /// The references of open queued instructions.
    pub(crate) queued_references: BTreeSet<NoteId>,
    /// The cancellations that are not yet confirmed on the ledger.
    pub(crate) pending_cancellations: BTreeMap<NoteId, Cancellation>,
    /// The references of immediate instructions that finished with an unknown outcome.
    pub(crate) in_doubt_references: BTreeSet<NoteId>,
    /// The number of `ReferenceGuard` locks currently held, by reference and kind of lock.
    guard_counts: BTreeMap<(NoteId, ReferenceGuardKind), usize>,
}

#[derive(Debug, Clone)]
pub(crate) struct Cancellation {
    pub(crate) party: Party,
    pub(crate) reference: SettlementReference,
    pub(crate) cancelled_by: String,
    /// The revision number that the on-ledger cancellation record must carry to confirm this cancellation to the
    /// waiting request. If `None`, any record that cancels the reference is enough.
    pub(crate) revision: Option<u64>,
}

impl Cancellation {
    pub(crate) fn reference_id(&self) -> NoteId {
        NoteId::of_reference(&self.party, &self.reference)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ReferenceGuardKind {
    /// An immediate instruction is in flight.
    InFlight,
    /// The reference is about to be queued or cancelled.
    QueueingOrCancelling,
}

/// A lock on a set of references, which prevents an immediate instruction from running while one of its references is
/// being queued or cancelled, and vice versa.
#[derive(Debug)]
pub(crate) struct ReferenceGuard {
    stop_enforcer: Arc<SettlementStopEnforcer>,
    kind: ReferenceGuardKind,
    references: Vec<NoteId>,
}

/// A party's reference in an immediate (not queued) instruction. It is checked for holds, cancellations and pending
/// approvals before the instruction runs.
#[derive(Debug)]
pub(crate) struct ImmediateInstructionReference {
    party: Party,
    /// The party whose reference the instruction consumes. It differs from `party` for the other payers of a transfer,
    /// whose holds and cancellations of the same reference also stop the transfer.
    owner: Party,
    reference: SettlementReference,
    /// The id under which a hold, cancellation or pending approval of this reference is recorded.
    reference_id: NoteId,
    /// Whether this is the trade's reference in an instruction that also has a reference of its own. A cancelled trade
    /// reference may be reused, so that a new instruction can replace the cancelled instruction.
    is_trade_reference: bool,
}

impl ImmediateInstructionReference {
    /// Lists the references that an instruction uses. Omits parties that the caller may not act for, so that nothing
    /// about them leaks before the request is refused elsewhere.
    pub(crate) fn list_for_instruction(
        caller: &dyn Caller,
        resolution: &ResolvedOperation,
        further: &AdditionalReferences,
    ) -> Vec<Self> {
        let mut other_payers = BTreeSet::new();
        let references: Vec<(Party, &SettlementReference)> = match &resolution.operation {
            DeskOperation::ActionWithReference(_, LedgerAction::Swap(swap)) => {
                swap.references.iter().map(|(party, it)| (*party, it)).collect()
            }
            DeskOperation::ActionWithReference(reference, action) => {
                other_payers = action.listed_payers();
                other_payers.remove(&resolution.party);
                let own = [reference].into_iter().chain(&further.second_reference).map(|it| (resolution.party, it));
                own.chain(other_payers.iter().map(|payer| (*payer, reference))).collect()
            }
            DeskOperation::Cancel(..) => Vec::new(),
        };
        let mut used_references = Vec::new();
        for (index, (party, reference)) in
            references.iter().enumerate().filter(|(_, it)| caller.check_may_act_for(&it.0).is_ok())
        {
            let is_trade_reference = references.get(index + 1).is_some_and(|(next, _)| next == party);
            for reference_id in [*reference].into_iter().chain(&strip_reference_suffix(reference)) {
                used_references.push(Self {
                    party: *party,
                    owner: if other_payers.contains(party) { resolution.party } else { *party },
                    reference: (*reference).clone(),
                    reference_id: NoteId::of_reference(party, reference_id),
                    is_trade_reference,
                });
            }
        }
        used_references
    }

    fn is_consumed(&self) -> bool {
        self.party == self.owner
    }
}

/// Returns `reference` without the suffix, such as `(matched)`, that the desk appends when it executes a trade file
/// immediately. Returns `None` if there is no such suffix.
fn strip_reference_suffix(reference: &SettlementReference) -> Option<SettlementReference> {
    let (original, suffix) = reference.as_str().strip_suffix(')')?.rsplit_once(" (")?;
    original.parse().ok().filter(|_| matches!(suffix, "TxId" | "matched") || suffix.starts_with("released "))
}

impl SettlementStopEnforcer {
    pub(crate) fn new(
        rules: SettlementRules,
        controls: &Arc<ControlLog>,
        lookup: &Arc<SettlementLookup>,
        totals: DailyTotals,
    ) -> Arc<Self> {
        Arc::new(Self {
            rules: Mutex::new(Arc::new(rules)),
            control_log: Arc::clone(controls),
            settlement_lookup: Arc::clone(lookup),
            daily_totals: totals,
            reference_states: Mutex::default(),
            guard_released: Notify::new(),
        })
    }

    pub(crate) fn rules(&self) -> Arc<SettlementRules> {
        Arc::clone(&self.rules.lock())
    }

    pub(crate) fn set_rules(&self, rules: SettlementRules) {
        *self.rules.lock() = Arc::new(rules);
    }

    pub(crate) fn new_revision_id(&self) -> u64 {
        self.control_log.new_revision_id()
    }

    pub(crate) fn lock_reference_states(&self) -> MutexGuard<'_, ReferenceStates> {
        self.reference_states.lock()
    }

    /// Returns a wrapper around `caller` that refuses any delivery above an approval threshold. The wrapper adds the
    /// deliveries to the daily totals under the references in `used`.
    pub(crate) fn enforce_approval_thresholds(
        self: &Arc<Self>,
        caller: &Arc<dyn Caller>,
        used: &[ImmediateInstructionReference],
    ) -> Arc<dyn Caller> {
        let (caller, rules) = (Arc::clone(caller), self.rules());
        if rules.approval_thresholds.is_empty() && rules.daily_approval_thresholds.is_empty() {
            return caller;
        }
        Arc::new(ApprovalEnforcingCaller {
            caller,
            stop_enforcer: Arc::clone(self),
            delivery_references: used
                .iter()
                .filter(|it| it.is_consumed())
                .map(|it| (it.party, it.reference_id))
                .collect(),
        })
    }

    /// Waits until none of an immediate instruction's references is being queued or cancelled, then registers the
    /// instruction as in flight.
    pub(crate) async fn register_in_flight(self: &Arc<Self>, used: &[ImmediateInstructionReference]) -> ReferenceGuard {
        let references: Vec<NoteId> = used.iter().map(|it| it.reference_id).collect();
        let mut state = self.lock_after_guards_released(ReferenceGuardKind::QueueingOrCancelling, &references).await;
        self.add_guard(&mut state, ReferenceGuardKind::InFlight, references)
    }

    /// Blocks new immediate instructions with these references, and waits for in-flight instructions to finish.
    pub(crate) async fn lock_references(self: &Arc<Self>, references: Vec<NoteId>) -> ReferenceGuard {
        let guard =
            self.add_guard(&mut self.lock_reference_states(), ReferenceGuardKind::QueueingOrCancelling, references);
        if !is_injected(InjectedBug::InFlightPaymentIgnored) {
            drop(self.lock_after_guards_released(ReferenceGuardKind::InFlight, &guard.references).await);
        }
        guard
    }

    /// Refuses an immediate instruction whose reference is queued at this desk. Also refuses a reference that is on
    /// hold, cancelled or awaiting approval at any desk, unless the instruction repeats an existing settlement.
    pub(crate) async fn check_references_unblocked(
        &self,
        used: &[ImmediateInstructionReference],
    ) -> Result<(), EngineError> {
        if let Some(queued) =
            used.iter().find(|it| self.lock_reference_states().queued_references.contains(&it.reference_id))
        {
            return Err(EngineError::ReferenceTaken(format!(
                "{:?} belongs to a queued instruction, which settles automatically: see GET /v1/instructions",
                queued.reference.as_str()
            )));
        }
        if used.is_empty() {
            return Ok(());
        }
        // Fetch the latest holds and cancellations. If that fails, report an unknown outcome, because an earlier
        // request may have settled the instruction.
        self.control_log.catch_up().await.map_err(outcome_unknown_error)?;
        for reference in used {
            self.control_log.names().check_unblocked(&reference.party)?;
            if self.blocking_reason(reference).await?.is_some()
                && !is_injected(InjectedBug::ImmediateInstructionIgnoresHold)
            {
                Box::pin(self.refuse_if_still_blocked(reference)).await?;
            }
        }
        Ok(self.daily_totals.refresh(&self.rules()).await?)
    }

    async fn blocking_reason(&self, used: &ImmediateInstructionReference) -> Result<Option<BlockingReason>, Problem> {
        let is_cancelled = self.lock_reference_states().pending_cancellations.contains_key(&used.reference_id);
        let stop = if is_cancelled {
            Some(BlockingReason::Cancelled)
        } else {
            self.control_log
                .read_control_chain(used.party, used.reference_id)
                .await?
                .control_state
                .blocking_reason(None)
        };
        Ok(stop.filter(|stop| !(used.is_trade_reference && *stop == BlockingReason::Cancelled)))
    }

    /// Catches up with the ledger, then refuses the reference if it is still on hold, cancelled or awaiting approval.
    /// Catching up is necessary because the journal may be missing a recent release or settlement even while the desk's
    /// read lease is valid.
    async fn refuse_if_still_blocked(&self, used: &ImmediateInstructionReference) -> Result<(), EngineError> {
        self.control_log.renew_lease().await.map_err(outcome_unknown_error)?;
        let is_repeat =
            self.settlement_lookup.find_for_own_party(used.owner, used.owner, &used.reference).await?.is_some();
        let Some(stop) = self.blocking_reason(used).await?.filter(|_| !is_repeat) else { return Ok(()) };
        let remedy = match stop {
            BlockingReason::Cancelled => "a new instruction needs a new reference",
            BlockingReason::Held | BlockingReason::Unapproved | BlockingReason::TermsConflict => {
                "send it to POST /v1/instructions at a desk to see or change its state"
            }
        };
        Err(EngineError::ReferenceTaken(format!(
            "{:?} is {}: {remedy}",
            used.reference.as_str(),
            stop.description()
        )))
    }

    async fn lock_after_guards_released(
        &self,
        kind: ReferenceGuardKind,
        references: &[NoteId],
    ) -> MutexGuard<'_, ReferenceStates> {
        loop {
            let release_notification = {
                let state = self.lock_reference_states();
                if !references.iter().any(|it| state.guard_counts.contains_key(&(*it, kind))) {
                    return state;
                }
                self.guard_released.notified()
            };
            release_notification.await;
        }
    }

    fn add_guard(
        self: &Arc<Self>,
        state: &mut ReferenceStates,
        kind: ReferenceGuardKind,
        references: Vec<NoteId>,
    ) -> ReferenceGuard {
        references.iter().for_each(|it| *state.guard_counts.entry((*it, kind)).or_default() += 1);
        ReferenceGuard { stop_enforcer: Arc::clone(self), kind, references }
    }
}

impl ReferenceGuard {
    /// Marks an in-flight instruction that passed [`SettlementStopEnforcer::check_references_unblocked`] as finished.
    pub(crate) fn finish(self, used: &[ImmediateInstructionReference], is_outcome_unknown: bool) {
        for consumed in used.iter().filter(|it| it.is_consumed()).map(|it| it.reference_id) {
            self.stop_enforcer.daily_totals.release(consumed, is_outcome_unknown);
            if is_outcome_unknown {
                self.stop_enforcer.lock_reference_states().in_doubt_references.insert(consumed);
            }
        }
    }
}

impl Drop for ReferenceGuard {
    fn drop(&mut self) {
        let mut state = self.stop_enforcer.lock_reference_states();
        for reference in &self.references {
            if let Entry::Occupied(mut count) = state.guard_counts.entry((*reference, self.kind)) {
                *count.get_mut() -= 1;
                if *count.get() == 0 {
                    count.remove();
                }
            }
        }
        drop(state);
        self.stop_enforcer.guard_released.notify_waiters();
    }
}
