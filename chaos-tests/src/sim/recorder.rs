//! Records the calls of a simulation's clients in the journal and the trace. Each response is checked immediately
//! against earlier responses and the known part of the log, so a violation is reported when it happens. The final check
//! of the whole log repeats these checks.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use ledger::{OutcomeRecord, Sequence, TransactionId};
use proto::convert::Decision;
use seams::sync::Mutex;

use crate::check::Property;
use crate::check::order::find_contradiction;
use crate::history::{ClientCall, ConsistencyLevel, Journal, Operation, OperationId, ReadResult, ReportedOutcome};
use crate::sim::world::{Simulation, TraceEvent};

/// Records the calls of all simulated clients, and checks each response as it arrives. Clones share the same journal.
#[derive(Debug, Clone)]
pub struct Recorder {
    world: Simulation,
    journal: Arc<Mutex<Journal>>,
    state: Arc<Mutex<RecorderState>>,
}

/// The results recorded while the simulation runs, for the immediate checks.
#[derive(Debug, Default)]
struct RecorderState {
    /// A lower bound on the length of the log, based on the responses that clients have received.
    log_size: Sequence,
    /// The value of `log_size` when each call began.
    log_size_at_invocation: Vec<Sequence>,
    /// The outcomes that were reported to clients.
    reported_outcomes: BTreeMap<TransactionId, ReportedOutcome>,
    /// The outcomes that are recorded in the log.
    sequenced_outcomes: BTreeMap<TransactionId, OutcomeRecord>,
}

/// Converts a gateway's decision to the outcome that the history records. Returns `None` if the outcome is unknown.
pub(super) fn reported_outcome(decision: &Decision) -> Option<ReportedOutcome> {
    match decision {
        Decision::Sequenced { record, .. } => Some(ReportedOutcome::Sequenced(record.clone())),
        Decision::Rejected(reason) => Some(ReportedOutcome::Refused(reason.clone())),
        Decision::Unknown(_) => None,
    }
}

impl Recorder {
    /// Creates a recorder that writes to `journal`.
    #[must_use]
    pub fn new(world: &Simulation, journal: &Arc<Mutex<Journal>>) -> Self {
        Self { world: world.clone(), journal: Arc::clone(journal), state: Arc::default() }
    }

    /// Returns all client operations recorded so far.
    pub fn operations(&self) -> Vec<Operation> {
        self.journal.lock().operations().to_vec()
    }

    /// The current state of one call.
    #[must_use]
    pub fn call(&self, ticket: OperationId) -> Option<ClientCall> {
        self.journal.lock().operation(ticket).map(|operation| operation.call.clone())
    }

    /// Records that a client begins a call.
    pub fn record_invocation(&self, client: u64, call: ClientCall) -> OperationId {
        let operation = match &call {
            ClientCall::Submission { ids, .. } => format!("submission of {ids:?}"),
            ClientCall::Read { party, level, .. } => format!("{level:?} read of {party:?}"),
        };
        self.world.record(&TraceEvent::Invoked { client, operation: &operation });
        let mut state = self.state.lock();
        let size = state.log_size;
        state.log_size_at_invocation.push(size);
        self.journal.lock().record_invocation(client, self.world.now(), call)
    }

    /// Records the final log position and outcome of a transaction.
    pub(super) fn record_sequenced(&self, record: &OutcomeRecord) {
        let mut state = self.state.lock();
        let violation =
            state.reported_outcomes.get(&record.transaction).and_then(|reported| find_contradiction(reported, record));
        state.sequenced_outcomes.insert(record.transaction, record.clone());
        drop(state);
        self.report_violation(violation);
    }

    fn report_violation(&self, violation: Option<(Property, String)>) {
        if let Some((property, message)) = violation {
            self.world.record_violation(property, message);
        }
    }

    /// Checks that a response is not older than what any client knew when the call began. `size` is the log length that
    /// the response reflects.
    fn check_real_time(&self, ticket: OperationId, size: Sequence) {
        let mut state = self.state.lock();
        let size_at_invocation = state.log_size_at_invocation.get(ticket.index()).copied().unwrap_or_default();
        state.log_size = state.log_size.max(size);
        drop(state);
        let is_stale = size < size_at_invocation;
        self.report_violation(is_stale.then(|| {
            (
                Property::RealTime,
                format!("a call returned place {size}, and {size_at_invocation} were there when it began"),
            )
        }));
    }

    fn check_outcome(&self, ticket: OperationId, reported: &ReportedOutcome) {
        let Some(record) = reported.record() else { return };
        self.check_real_time(ticket, record.sequence.plus(1));
        let mut state = self.state.lock();
        let violation =
            state.sequenced_outcomes.get(&record.transaction).and_then(|ordered| find_contradiction(reported, ordered));
        state.reported_outcomes.insert(record.transaction, reported.clone());
        drop(state);
        self.report_violation(violation);
    }

    /// Records the outcomes of some or all transactions of a submission. Returns true once all outcomes are known.
    pub fn record_outcomes(&self, client: u64, ticket: OperationId, outcomes: &[Option<ReportedOutcome>]) -> bool {
        self.world.record(&TraceEvent::Responded { client, response: &format!("{outcomes:?}") });
        outcomes.iter().flatten().for_each(|reported| self.check_outcome(ticket, reported));
        let is_complete = self.journal.lock().record_outcomes(ticket, self.world.now(), outcomes);
        is_complete.unwrap_or_else(|contradiction| {
            self.world.record_violation(Property::Acknowledgements, contradiction.to_string());
            false
        })
    }

    /// Records the result of a read.
    pub fn record_read(&self, client: u64, ticket: OperationId, result: ReadResult) {
        let (head, count) = (&result.head, result.outputs.len());
        let response = format!("{count} outputs at batch {} {:?}", head.batch, head.hash());
        self.world.record(&TraceEvent::Responded { client, response: &response });
        if let Some(ClientCall::Read { level: ConsistencyLevel::Linearizable, .. }) = self.call(ticket) {
            self.check_real_time(ticket, result.head.size);
        }
        self.journal.lock().record_read(ticket, self.world.now(), result);
    }

    /// Returns the submissions in which at least one transaction still has an unknown outcome.
    pub fn unresolved_submissions(&self) -> Vec<(OperationId, Vec<Bytes>)> {
        self.journal.lock().unresolved_submissions()
    }
}
