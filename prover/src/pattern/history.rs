//! The pattern for the access history of one object (an output, terms or a note) in a batch. Long histories are split
//! into windows.

use borsh::BorshSerialize;

use super::{AccessRole, ClaimedExecution, RelativeIndex};

/// The maximum number of accesses in a history that is proved without being split into windows.
const UNSPLIT_HISTORY_ACCESSES_MAX: usize = 2;
/// The maximum number of writes in an output's valid history: one creation and one committed spend.
const WRITES_PER_OUTPUT_MAX: usize = 2;

/// The [state](crate::rules) of an output, terms or note: 0 if absent, `w` if created by transaction `w`, and `-w` if
/// spent by it. Transactions are numbered from 1 in order of appearance.
pub type EncodedObjectState = i32;

/// The access history of one output, terms or note in a batch. Every state comes from the evidence; the prover computes
/// none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, BorshSerialize)]
pub struct HistoryPattern {
    /// The state before the batch.
    pub initial_state: EncodedObjectState,
    /// The accesses and recorded states, in log order.
    pub events: Vec<HistoryEvent>,
}

/// An access or a recorded state in the history of an output, terms or note.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, BorshSerialize)]
pub enum HistoryEvent {
    /// A transaction accesses the output, terms or note.
    Access(AccessPattern),
    /// The state that the evidence records between two chunks, or after the batch.
    ChunkBoundaryState(EncodedObjectState),
}

/// A transaction's access to an object (an output, terms or a note).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, BorshSerialize)]
pub struct AccessPattern {
    /// How the transaction uses the object.
    pub role: AccessRole,
    /// The transaction's claimed result.
    pub claimed_result: ClaimedExecution,
    /// Whether the transaction is recorded as committed.
    pub is_committed: bool,
    /// Whether the transaction is executed and belongs to the same atomic group as the previous access.
    pub continues_atomic_group: bool,
    /// The position of this access relative to the access that caused the transaction's rejection, or `Less` if there
    /// is none.
    pub order_relative_to_failed_access: RelativeIndex,
    /// The accessed object's state as reported in the transaction's rejection, or 0 if none is reported.
    pub state_reported_in_rejection: EncodedObjectState,
    /// A small number that identifies this transaction as the object's creator or spender, or 0 if its claimed result
    /// does not modify the object.
    pub writer_id: EncodedObjectState,
    /// The state that the transaction is claimed to have observed.
    pub observed_state: Option<EncodedObjectState>,
}

impl HistoryEvent {
    pub(crate) const fn access(&self) -> Option<&AccessPattern> {
        match self {
            Self::Access(access) => Some(access),
            Self::ChunkBoundaryState(_) => None,
        }
    }
}

impl HistoryPattern {
    /// Splits a long history into windows that are proved separately. Returns `None` if the history must be proved as a
    /// whole.
    ///
    /// Each window contains the accesses of one atomic group, preceded by the object's creation and committed spend if
    /// they happened earlier in the batch. Every window starts from the state before the batch, so windows are
    /// independent. The lemma named "windows" proves that this split is sound.
    pub(super) fn windows(&self) -> Option<impl Iterator<Item = Self>> {
        let accesses = self.events.iter().filter_map(HistoryEvent::access);
        let is_context = |access: &&AccessPattern| {
            access.role == AccessRole::CreatedOutput || (access.is_committed && access.role.writes())
        };
        if accesses.clone().count() <= UNSPLIT_HISTORY_ACCESSES_MAX
            || accesses.filter(is_context).count() > WRITES_PER_OUTPUT_MAX
        {
            return None;
        }
        let mut context = Vec::new();
        let groups = self.events.chunk_by(|_, next| next.access().is_some_and(|access| access.continues_atomic_group));
        Some(groups.map(move |group| {
            let mut window = Self { initial_state: self.initial_state, events: [context.as_slice(), group].concat() };
            // Drop consecutive identical reads, because they add nothing to the proof.
            window.events.dedup_by(|one, other| one == other && one.access().is_some_and(|it| !it.role.writes()));
            window.renumber_writers();
            let writes = group.iter().filter_map(HistoryEvent::access).filter(is_context);
            context.extend(
                writes.map(|access| HistoryEvent::Access(AccessPattern { continues_atomic_group: false, ..*access })),
            );
            window
        }))
    }

    fn renumber_writers(&mut self) {
        let mut writers = Vec::new();
        let mut renumber = |state: &mut EncodedObjectState| {
            if *state != 0 {
                *state = state.signum() * intern(&mut writers, state.abs());
            }
        };
        renumber(&mut self.initial_state);
        for event in &mut self.events {
            match event {
                HistoryEvent::Access(AccessPattern {
                    state_reported_in_rejection: cited_state,
                    writer_id: writer,
                    observed_state: observed,
                    ..
                }) => {
                    [cited_state, writer].into_iter().chain(observed).for_each(&mut renumber);
                }
                HistoryEvent::ChunkBoundaryState(state) => renumber(state),
            }
        }
    }
}

/// Returns the 1-based index of `value` in `seen`, appending the value if it is new.
pub(crate) fn intern<T: PartialEq>(seen: &mut Vec<T>, value: T) -> EncodedObjectState {
    let index = seen.iter().position(|other| *other == value).unwrap_or_else(|| {
        seen.push(value);
        seen.len() - 1
    });
    EncodedObjectState::try_from(index + 1).expect("a batch has far fewer transactions")
}
