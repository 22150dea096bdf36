//! Records the calls of a simulation's clients in the journal and the trace. Each response is checked immediately
//! against earlier responses and the known part of the log, so a violation is reported when it happens. The final check
//! of the whole log repeats these checks.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use ledger::{OutcomeRecord, Sequence, TransactionId};
use proto::convert::Decision;

use crate::check::Property;
use crate::check::order::contradiction;
use crate::history::{ClientCall, ConsistencyLevel, Journal, Operation, OperationId, ReadResult, ReportedOutcome};
use crate::rng::lock;
use crate::sim::world::{Simulation, TraceEvent};

/// All calls of all clients. Clones share the journal.
#[derive(Debug, Clone)]
pub struct Recorder {
    world: Simulation,
    journal: Arc<Mutex<Journal>>,
    known: Arc<Mutex<RecorderState>>,
}

/// The results recorded while the simulation runs, for the immediate checks.
#[derive(Debug, Default)]
struct RecorderState {
    /// A lower bound on the length of the log, based on the responses that clients have received.
    size: Sequence,
    /// The value of `log_size` when each call began.
    when_invoked: Vec<Sequence>,
    /// The outcomes that were reported to clients.
    reported: BTreeMap<TransactionId, ReportedOutcome>,
    /// The outcomes that are recorded in the log.
    ordered: BTreeMap<TransactionId, OutcomeRecord>,
}

/// Converts a gateway's decision to the outcome that the history records. Returns `None` if the outcome is unknown.
pub(super) fn reported(answer: &Decision) -> Option<ReportedOutcome> {
    match answer {
        Decision::Sequenced { record, .. } => Some(ReportedOutcome::Sequenced(record.clone())),
        Decision::Rejected(reason) => Some(ReportedOutcome::Refused(reason.clone())),
        Decision::Unknown(_) => None,
    }
}

impl Recorder {
    /// A history that records into this journal.
    #[must_use]
    pub fn new(world: &Simulation, journal: &Arc<Mutex<Journal>>) -> Self {
        Self { world: world.clone(), journal: Arc::clone(journal), known: Arc::default() }
    }

    /// All calls so far.
    #[must_use]
    pub fn all(&self) -> Vec<Operation> {
        lock(&self.journal).operations().to_vec()
    }

    /// The current state of one call.
    #[must_use]
    pub fn call(&self, ticket: OperationId) -> Option<ClientCall> {
        lock(&self.journal).operation(ticket).map(|operation| operation.call.clone())
    }

    /// Records that a client begins a call.
    pub fn invoke(&self, client: u64, call: ClientCall) -> OperationId {
        let operation = match &call {
            ClientCall::Submission { ids, .. } => format!("submission of {ids:?}"),
            ClientCall::Read { party, level, .. } => format!("{level:?} read of {party:?}"),
        };
        self.world.record(&TraceEvent::Invoked { client, operation: &operation });
        let mut known = lock(&self.known);
        let size = known.size;
        known.when_invoked.push(size);
        lock(&self.journal).invoke(client, self.world.now(), call)
    }

    /// Records the final log position and outcome of a transaction.
    pub(super) fn ordered(&self, record: &OutcomeRecord) {
        let mut known = lock(&self.known);
        let violation = known.reported.get(&record.transaction).and_then(|reported| contradiction(reported, record));
        known.ordered.insert(record.transaction, record.clone());
        drop(known);
        self.report(violation);
    }

    fn report(&self, violation: Option<(Property, String)>) {
        if let Some((property, what)) = violation {
            self.world.violation(property, what);
        }
    }

    /// Checks that a response is not older than what any client knew when the call began. `size` is the log length that
    /// the response reflects.
    fn check_real_time(&self, ticket: OperationId, size: Sequence) {
        let mut known = lock(&self.known);
        let begun = known.when_invoked.get(ticket.number()).copied().unwrap_or_default();
        known.size = known.size.max(size);
        drop(known);
        let late = size < begun;
        self.report(late.then(|| {
            (Property::RealTime, format!("a call returned place {size}, and {begun} were there when it began"))
        }));
    }

    fn check_answer(&self, ticket: OperationId, reported: &ReportedOutcome) {
        let Some(record) = reported.record() else { return };
        self.check_real_time(ticket, record.sequence.plus(1));
        let mut known = lock(&self.known);
        let violation = known.ordered.get(&record.transaction).and_then(|ordered| contradiction(reported, ordered));
        known.reported.insert(record.transaction, reported.clone());
        drop(known);
        self.report(violation);
    }

    /// Records the outcomes of some or all transactions of a submission. Returns true once all outcomes are known.
    pub fn learn(&self, client: u64, ticket: OperationId, learned: &[Option<ReportedOutcome>]) -> bool {
        self.world.record(&TraceEvent::Responded { client, answer: &format!("{learned:?}") });
        learned.iter().flatten().for_each(|reported| self.check_answer(ticket, reported));
        let known = lock(&self.journal).learn(ticket, self.world.now(), learned);
        known.unwrap_or_else(|contradiction| {
            self.world.violation(Property::Acknowledgements, contradiction.to_string());
            false
        })
    }

    /// Records the result of a read.
    pub fn read(&self, client: u64, ticket: OperationId, found: ReadResult) {
        let (head, count) = (&found.head, found.outputs.len());
        let answer = format!("{count} outputs at batch {} {:?}", head.batch, head.hash());
        self.world.record(&TraceEvent::Responded { client, answer: &answer });
        if let Some(ClientCall::Read { level: ConsistencyLevel::Linearizable, .. }) = self.call(ticket) {
            self.check_real_time(ticket, found.head.size);
        }
        lock(&self.journal).read(ticket, self.world.now(), found);
    }

    /// Returns the submissions in which at least one transaction still has an unknown outcome.
    #[must_use]
    pub fn unknown(&self) -> Vec<(OperationId, Vec<Bytes>)> {
        lock(&self.journal).unknown()
    }
}
