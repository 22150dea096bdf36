//! The state that a whole simulation shares: the seed's random numbers, virtual time, and the trace.
//!
//! Every random choice of the simulated world comes from here (a world derefs to its [`SeededRng`]), and every event is recorded
//! here. Two runs of one seed draw the same numbers as long as the same events happen in the same order; equal hashes of
//! the trace prove that they did.

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::ops::Deref;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use seams::{Address, Method};
use sequencer::NodeId;
use tokio::time::Instant;

use crate::check::{CheckResults, Property, PropertyViolation};
use crate::rng::{SeededRng, lock};

/// An event in the trace.
#[derive(Debug)]
pub enum TraceEvent<'a> {
    /// A message was sent.
    Sent {
        /// The address of the sending process.
        from: &'a Address,
        /// The address that the message is for.
        to: &'a Address,
        /// The RPC method, or `None` for a client's request and its response.
        method: Option<Method>,
        /// The message as it is encoded for the wire.
        body: &'a [u8],
    },
    /// A message arrived.
    Delivered {
        /// The address of the sending process.
        from: &'a Address,
        /// The address that the message is for.
        to: &'a Address,
        /// The RPC method, or `None` for a client's request and its response.
        method: Option<Method>,
    },
    /// A message was lost.
    Dropped {
        /// The address of the sending process.
        from: &'a Address,
        /// The address that the message is for.
        to: &'a Address,
        /// The RPC method, or `None` for a client's request and its response.
        method: Option<Method>,
    },
    /// A log synced a group of batches.
    Synced {
        /// The name of the disk.
        disk: &'a str,
        /// Number of batches.
        batches: usize,
    },
    /// A disk lost its power.
    PowerLost {
        /// The name of the disk.
        disk: &'a str,
        /// Number of unsynced log batches and table writes that survived.
        kept: usize,
        /// Number of unsynced log batches and table writes that were lost.
        lost: usize,
    },
    /// A node or validator process started.
    Started(&'a Address),
    /// A node or validator process crashed or was stopped.
    Crashed(&'a Address),
    /// A replica applied a batch.
    Applied {
        /// The node whose replica applied the batch.
        node: NodeId,
        /// The number of the batch.
        batch: u64,
        /// The hash of the batch's head.
        head: ledger::Hash,
    },
    /// A client began a call.
    Invoked {
        /// The id of the client that made the call.
        client: u64,
        /// A description of the call.
        operation: &'a str,
    },
    /// A client received a response.
    Responded {
        /// The id of the client that received the response.
        client: u64,
        /// A description of the response.
        answer: &'a str,
    },
    /// The nemesis starts a fault of its schedule. [`Simulation::count_fault`] records whether it has any effect.
    Fault(&'a str),
    /// An action or a finding of the simulation itself.
    Note(&'a str),
}

impl fmt::Display for TraceEvent<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            TraceEvent::Sent { from, to, method, body } => {
                write!(out, "{from} -> {to} {} {} bytes {:08x}", MethodName(*method), body.len(), crc32fast::hash(body))
            }
            TraceEvent::Delivered { from, to, method } => write!(out, "{from} => {to} {}", MethodName(*method)),
            TraceEvent::Dropped { from, to, method } => write!(out, "{from} -x {to} {}", MethodName(*method)),
            TraceEvent::Synced { disk, batches } => write!(out, "{disk} synced {batches}"),
            TraceEvent::PowerLost { disk, kept, lost } => write!(out, "{disk} lost power: {kept} kept, {lost} lost"),
            TraceEvent::Started(who) => write!(out, "{who} started"),
            TraceEvent::Crashed(who) => write!(out, "{who} crashed"),
            TraceEvent::Applied { node, batch, head } => write!(out, "node {node} applied batch {batch} {head:?}"),
            TraceEvent::Invoked { client, operation } => write!(out, "client {client} invokes {operation}"),
            TraceEvent::Responded { client, answer } => write!(out, "client {client} learns {answer}"),
            TraceEvent::Fault(what) => write!(out, "fault: {what}"),
            TraceEvent::Note(what) => write!(out, "note: {what}"),
        }
    }
}

struct MethodName(Option<Method>);

impl fmt::Display for MethodName {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(method) => write!(out, "{method:?}"),
            None => out.write_str("Client"),
        }
    }
}

/// The shared state of one simulation run. Clones refer to the same state.
#[derive(Debug, Clone)]
pub struct Simulation(Arc<SimulationInner>);

#[derive(Debug)]
struct SimulationInner {
    began: Instant,
    /// The duration by which all wall clocks are set back from the default start time.
    calendar_back: OnceLock<Duration>,
    dice: SeededRng,
    trace: Mutex<EventTrace>,
    findings: Mutex<CheckResults>,
    /// Virtual time of the first violation.
    violated: OnceLock<Duration>,
    unjudged: OnceLock<String>,
    tallies: Mutex<BTreeMap<&'static str, u64>>,
}

/// The trace is hashed in pieces of this size, which is many times as fast as line by line.
const HASH_CHUNK_BYTES: usize = 64 * 1024;

#[derive(Debug)]
struct EventTrace {
    hasher: blake3::Hasher,
    /// Events that are not hashed yet.
    text: String,
    events: u64,
    faults: u64,
    printed: bool,
}

impl Simulation {
    /// Creates the simulation state for `seed`. Must be called on the simulation's runtime, whose clock is paused.
    #[must_use]
    pub fn new(seed: u64, printed: bool) -> Self {
        let trace = EventTrace { hasher: blake3::Hasher::new(), text: String::new(), events: 0, faults: 0, printed };
        Self(Arc::new(SimulationInner {
            began: Instant::now(),
            calendar_back: OnceLock::new(),
            dice: SeededRng::new(seed),
            trace: Mutex::new(trace),
            findings: Mutex::default(),
            violated: OnceLock::new(),
            unjudged: OnceLock::new(),
            tallies: Mutex::default(),
        }))
    }

    /// Returns the virtual time since the start of the simulation.
    #[must_use]
    pub fn now(&self) -> Duration {
        self.0.began.elapsed()
    }

    /// Sets all wall clocks back by `offset`. Call this once, before any clock is read.
    pub(super) fn set_calendar_back(&self, by: Duration) {
        assert!(self.0.calendar_back.set(by).is_ok(), "the calendar is set once");
    }

    pub(super) fn calendar_back(&self) -> Duration {
        self.0.calendar_back.get().copied().unwrap_or_default()
    }

    /// Adds an event to the trace.
    pub fn record(&self, event: &TraceEvent<'_>) {
        let now = self.now().as_micros();
        let mut trace = lock(&self.0.trace);
        let EventTrace { hasher, text, events, printed, .. } = &mut *trace;
        let from = text.len();
        writeln!(text, "{now:>10} {event}").expect("writing to a string cannot fail");
        *events += 1;
        if *printed {
            eprint!("{}", text.get(from..).unwrap_or_default());
        }
        if text.len() >= HASH_CHUNK_BYTES {
            hasher.update(text.as_bytes());
            text.clear();
        }
    }

    /// Counts a fault that had an effect, such as a crashed process, a cut link or a failed write. Faults without
    /// effect do not count.
    pub fn count_fault(&self, what: &str) {
        self.record(&TraceEvent::Note(&format!("{what} strikes")));
        lock(&self.0.trace).faults += 1;
    }

    /// Counts a notable event, such as an action by the governors or the attacker, so that tests can confirm that a run
    /// exercised it.
    pub fn tally(&self, what: &'static str) {
        self.record(&TraceEvent::Note(what));
        *lock(&self.0.tallies).entry(what).or_default() += 1;
    }

    /// Returns the event counts that [`Self::tally`] has recorded so far.
    #[must_use]
    pub fn tallies(&self) -> BTreeMap<&'static str, u64> {
        lock(&self.0.tallies).clone()
    }

    /// Adds `count` to the number of checks of `property`.
    pub fn count_checks(&self, property: Property, count: usize) {
        lock(&self.0.findings).count_checks(property, count);
    }

    /// Records a violation by the simulated system.
    pub fn violation(&self, property: Property, what: impl Into<String>) {
        let violation = PropertyViolation::new(property, what);
        self.report_violation(&violation);
        lock(&self.0.findings).violation(violation.property, violation.what);
    }

    /// Adds the findings of a check.
    pub fn add_findings(&self, findings: CheckResults) {
        findings.violations().iter().for_each(|violation| self.report_violation(violation));
        lock(&self.0.findings).extend(findings);
    }

    fn report_violation(&self, violation: &PropertyViolation) {
        self.0.violated.get_or_init(|| self.now());
        self.record(&TraceEvent::Note(&format!("VIOLATION {violation}")));
    }

    /// Virtual time of the first violation, if there is one.
    #[must_use]
    pub fn violated(&self) -> Option<Duration> {
        self.0.violated.get().copied()
    }

    /// Records the reason why the complete log cannot be checked.
    pub fn mark_undecided(&self, why: String) {
        self.record(&TraceEvent::Note(&format!("not judged: {why}")));
        self.0.unjudged.get_or_init(|| why);
    }

    /// Returns the reason why the complete log could not be checked, if it could not.
    #[must_use]
    pub fn unjudged(&self) -> Option<String> {
        self.0.unjudged.get().cloned()
    }

    /// The findings so far.
    #[must_use]
    pub fn findings(&self) -> CheckResults {
        lock(&self.0.findings).clone()
    }

    /// A hash over all events so far, and their number.
    #[must_use]
    pub fn trace(&self) -> (String, u64) {
        let trace = lock(&self.0.trace);
        let hash = trace.hasher.clone().update(trace.text.as_bytes()).finalize();
        (hash.to_hex().to_string(), trace.events)
    }

    /// Number of faults so far that had an effect.
    #[must_use]
    pub fn faults(&self) -> u64 {
        lock(&self.0.trace).faults
    }
}

impl Deref for Simulation {
    type Target = SeededRng;

    fn deref(&self) -> &SeededRng {
        &self.0.dice
    }
}
