//! The pattern of one object's history in a batch, and its division into windows.

use borsh::BorshSerialize;

use super::{ClaimedExecution, Comparison, Role};

/// A history with at most this many accesses is proved as a whole.
const UNSPLIT_ACCESSES_MAX: usize = 2;
/// A valid history has one creation and one committed spend at most.
const WRITES_MAX: usize = 2;

/// The [state](crate::rules) of an object, with its writers numbered from 1 in order of appearance.
pub type StateNumber = i32;

/// Everything that a batch claims about one object. No state in it is computed by the prover.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, BorshSerialize)]
pub struct HistoryPattern {
    /// The state before the batch.
    pub initial: StateNumber,
    /// The claims in log order.
    pub events: Vec<HistoryEvent>,
}

/// One claim about an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, BorshSerialize)]
pub enum HistoryEvent {
    /// A transaction names the object.
    Access(AccessPattern),
    /// The evidence lists this state between two chunks, or after the batch.
    Listed(StateNumber),
}

/// A transaction's access to an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, BorshSerialize)]
pub struct AccessPattern {
    /// How the transaction uses the object.
    pub role: Role,
    /// The transaction's claimed result.
    pub claim: ClaimedExecution,
    /// The transaction is recorded as committed.
    pub commits: bool,
    /// The transaction is executed, and the previous access belongs to the same group.
    pub continues_group: bool,
    /// How the object's index compares with the index of the object that the rejection cites. `Less` if no object is
    /// cited.
    pub relative_index: Comparison,
    /// The state that the rejection reports for this object, or else 0.
    pub cited_state: StateNumber,
    /// The number that identifies this transaction among the object's writers, or 0 if it is not claimed to write the
    /// object.
    pub writer: StateNumber,
    /// The state that the transaction is claimed to have observed.
    pub observed: Option<StateNumber>,
}

impl HistoryEvent {
    pub(crate) const fn access(&self) -> Option<&AccessPattern> {
        match self {
            Self::Access(access) => Some(access),
            Self::Listed(_) => None,
        }
    }
}

impl HistoryPattern {
    /// The windows of a long history, or `None` if it has to be proved as a whole.
    ///
    /// A window has the accesses of one group, after the creation and the committed spends that precede it anywhere in the batch.
    /// It starts from the state before the batch, so no state passes from one window to the next. The lemma `windows` justifies this.
    pub(super) fn windows(&self) -> Option<impl Iterator<Item = Self>> {
        let accesses = self.events.iter().filter_map(HistoryEvent::access);
        let is_context =
            |access: &&AccessPattern| access.role == Role::Created || (access.commits && access.role.writes());
        if accesses.clone().count() <= UNSPLIT_ACCESSES_MAX || accesses.filter(is_context).count() > WRITES_MAX {
            return None;
        }
        let mut context = Vec::new();
        let groups = self.events.chunk_by(|_, next| next.access().is_some_and(|access| access.continues_group));
        Some(groups.map(move |group| {
            let mut window = Self { initial: self.initial, events: [context.as_slice(), group].concat() };
            // a repeated read makes the same claim about the same state
            window.events.dedup_by(|one, other| one == other && one.access().is_some_and(|it| !it.role.writes()));
            window.renumber();
            let writes = group.iter().filter_map(HistoryEvent::access).filter(is_context);
            context
                .extend(writes.map(|access| HistoryEvent::Access(AccessPattern { continues_group: false, ..*access })));
            window
        }))
    }

    fn renumber(&mut self) {
        let mut writers = Vec::new();
        let mut renumber = |state: &mut StateNumber| {
            if *state != 0 {
                *state = state.signum() * intern(&mut writers, state.abs());
            }
        };
        renumber(&mut self.initial);
        for event in &mut self.events {
            match event {
                HistoryEvent::Access(AccessPattern { cited_state, writer, observed, .. }) => {
                    [cited_state, writer].into_iter().chain(observed).for_each(&mut renumber);
                }
                HistoryEvent::Listed(state) => renumber(state),
            }
        }
    }
}

/// Returns the 1-based index of `value` in `seen`, appending the value if it is new.
pub(crate) fn intern<T: PartialEq>(seen: &mut Vec<T>, value: T) -> StateNumber {
    let index = seen.iter().position(|other| *other == value).unwrap_or_else(|| {
        seen.push(value);
        seen.len() - 1
    });
    StateNumber::try_from(index + 1).expect("a batch has far fewer transactions")
}
