//! The state that a whole simulation shares: the seed's random numbers, virtual time, and the trace.
//!
//! Every random choice of the simulated world comes from here (a world derefs to its [`Dice`]), and every event is recorded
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
use crate::dice::{Dice, lock};

/// An event in the trace.
#[derive(Debug)]
pub enum TraceEvent<'a> {
    /// A message was sent.
    Sent {
        /// The address of the sending process.
        from: &'a Address,
        /// The address that the message is for.
        to: &'a Address,
        /// The method; `None` for a client's call and its answer.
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
        /// The method; `None` for a client's call and its answer.
        method: Option<Method>,
    },
    /// A message was lost.
    Dropped {
        /// The address of the sending process.
        from: &'a Address,
        /// The address that the message is for.
        to: &'a Address,
        /// The method; `None` for a client's call and its answer.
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
        /// Number of those that were lost.
        lost: usize,
    },
    /// A node or validator process started.
    Started(&'a Address),
    /// A node or validator process ended.
    Crashed(&'a Address),
    /// A replica applied a batch.
    Applied {
        /// The node whose replica applied it.
        node: NodeId,
        /// The number of the batch.
        batch: u64,
        /// The hash of its head.
        head: ledger::Hash,
    },
    /// A client began a call.
    Invoked {
        /// The number of the client that made the call.
        client: u64,
        /// A description of the call.
        operation: &'a str,
    },
    /// A client got an answer.
    Answered {
        /// The number of the client that got the answer.
        client: u64,
        /// A description of the answer.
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
                write!(out, "{from} -> {to} {} {} bytes {:08x}", Name(*method), body.len(), crc32fast::hash(body))
            }
            TraceEvent::Delivered { from, to, method } => write!(out, "{from} => {to} {}", Name(*method)),
            TraceEvent::Dropped { from, to, method } => write!(out, "{from} -x {to} {}", Name(*method)),
            TraceEvent::Synced { disk, batches } => write!(out, "{disk} synced {batches}"),
            TraceEvent::PowerLost { disk, kept, lost } => write!(out, "{disk} lost power: {kept} kept, {lost} lost"),
            TraceEvent::Started(who) => write!(out, "{who} started"),
            TraceEvent::Crashed(who) => write!(out, "{who} crashed"),
            TraceEvent::Applied { node, batch, head } => write!(out, "node {node} applied batch {batch} {head:?}"),
            TraceEvent::Invoked { client, operation } => write!(out, "client {client} invokes {operation}"),
            TraceEvent::Answered { client, answer } => write!(out, "client {client} learns {answer}"),
            TraceEvent::Fault(what) => write!(out, "fault: {what}"),
            TraceEvent::Note(what) => write!(out, "note: {what}"),
        }
    }
}

struct Name(Option<Method>);

impl fmt::Display for Name {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(method) => write!(out, "{method:?}"),
            None => out.write_str("Client"),
        }
    }
}

/// One simulated world. Clones share it.
#[derive(Debug, Clone)]
pub struct Simulation(Arc<SimulationInner>);

#[derive(Debug)]
struct SimulationInner {
    began: Instant,
    /// By how much all wall clocks are set back.
    calendar_back: OnceLock<Duration>,
    dice: Dice,
    trace: Mutex<EventTrace>,
    findings: Mutex<CheckResults>,
    /// Virtual time of the first violation.
    violated: OnceLock<Duration>,
    unjudged: OnceLock<String>,
    tallies: Mutex<BTreeMap<&'static str, u64>>,
}

/// The trace is hashed in pieces of this size, which is many times as fast as line by line.
const HASHED_BYTES: usize = 64 * 1024;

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
    /// The world of a seed. Has to be created on the simulation's runtime, whose clock is paused.
    #[must_use]
    pub fn new(seed: u64, printed: bool) -> Self {
        let trace = EventTrace { hasher: blake3::Hasher::new(), text: String::new(), events: 0, faults: 0, printed };
        Self(Arc::new(SimulationInner {
            began: Instant::now(),
            calendar_back: OnceLock::new(),
            dice: Dice::new(seed),
            trace: Mutex::new(trace),
            findings: Mutex::default(),
            violated: OnceLock::new(),
            unjudged: OnceLock::new(),
            tallies: Mutex::default(),
        }))
    }

    /// Virtual time since the world began.
    #[must_use]
    pub fn now(&self) -> Duration {
        self.0.began.elapsed()
    }

    /// Lets the run begin so much earlier in the calendar. Call it once, before any clock is read.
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
        writeln!(text, "{now:>10} {event}").expect("a text takes everything");
        *events += 1;
        if *printed {
            eprint!("{}", text.get(from..).unwrap_or_default());
        }
        if text.len() >= HASHED_BYTES {
            hasher.update(text.as_bytes());
            text.clear();
        }
    }

    /// Counts a fault that had an effect: a process ended, a link was cut, a write failed. Faults without effect do not count.
    pub fn count_fault(&self, what: &str) {
        self.record(&TraceEvent::Note(&format!("{what} strikes")));
        lock(&self.0.trace).faults += 1;
    }

    /// Counts something that governors or a thief got done, so that tests can tell that a run was not idle.
    pub fn tally(&self, what: &'static str) {
        self.record(&TraceEvent::Note(what));
        *lock(&self.0.tallies).entry(what).or_default() += 1;
    }

    /// What [`Self::tally`] has counted so far.
    #[must_use]
    pub fn tallies(&self) -> BTreeMap<&'static str, u64> {
        lock(&self.0.tallies).clone()
    }

    /// Counts things that were checked for a property.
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

    /// Records that the order cannot be checked as a whole, with the reason.
    pub fn mark_undecided(&self, why: String) {
        self.record(&TraceEvent::Note(&format!("not judged: {why}")));
        self.0.unjudged.get_or_init(|| why);
    }

    /// The reason why the order was not checked as a whole, if it was not.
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
    type Target = Dice;

    fn deref(&self) -> &Dice {
        &self.0.dice
    }
}
