//! The state that a whole simulation shares: the seed's random numbers, virtual time, and the trace.
//!
//! `Simulation` supplies every random choice (it dereferences to its [`SeededRng`]) and records every event. Two runs
//! of one seed draw the same numbers as long as the same events happen in the same order, which equal trace hashes
//! confirm.

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::ops::Deref;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use seams::sync::Mutex;
use seams::{Address, Method};
use sequencer::NodeId;
use tokio::time::Instant;

use crate::check::{CheckResults, Property, PropertyViolation};
use crate::rng::SeededRng;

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
        /// The number of write batches that the sync made durable.
        batch_count: usize,
    },
    /// A disk lost its power.
    PowerLost {
        /// The name of the disk.
        disk: &'a str,
        /// Number of unsynced log batches and table writes that survived.
        survived_count: usize,
        /// Number of unsynced log batches and table writes that were lost.
        lost_count: usize,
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
        response: &'a str,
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
            TraceEvent::Synced { disk, batch_count: batches } => write!(out, "{disk} synced {batches}"),
            TraceEvent::PowerLost { disk, survived_count: survived, lost_count: lost } => {
                write!(out, "{disk} lost power: {survived} kept, {lost} lost")
            }
            TraceEvent::Started(address) => write!(out, "{address} started"),
            TraceEvent::Crashed(address) => write!(out, "{address} crashed"),
            TraceEvent::Applied { node, batch, head } => write!(out, "node {node} applied batch {batch} {head:?}"),
            TraceEvent::Invoked { client, operation } => write!(out, "client {client} invokes {operation}"),
            TraceEvent::Responded { client, response } => write!(out, "client {client} learns {response}"),
            TraceEvent::Fault(message) => write!(out, "fault: {message}"),
            TraceEvent::Note(message) => write!(out, "note: {message}"),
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
    started_at: Instant,
    /// The duration by which all wall clocks are set back from the default start time.
    wall_clock_rewind: OnceLock<Duration>,
    rng: SeededRng,
    trace: Mutex<EventTrace>,
    findings: Mutex<CheckResults>,
    /// Virtual time of the first violation.
    first_violation_at: OnceLock<Duration>,
    undecided_reason: OnceLock<String>,
    tallies: Mutex<BTreeMap<&'static str, u64>>,
}

/// The number of bytes of trace text to buffer before hashing. Hashing large chunks is much faster than hashing each
/// line.
const HASH_CHUNK_BYTES: usize = 64 * 1024;

#[derive(Debug)]
struct EventTrace {
    hasher: blake3::Hasher,
    /// Events that are not hashed yet.
    unhashed_text: String,
    event_count: u64,
    fault_count: u64,
    prints_events: bool,
}

impl Simulation {
    /// Creates the simulation state for `seed`. Must be called on the simulation's runtime, whose clock is paused.
    #[must_use]
    pub fn new(seed: u64, prints_events: bool) -> Self {
        let trace = EventTrace {
            hasher: blake3::Hasher::new(),
            unhashed_text: String::new(),
            event_count: 0,
            fault_count: 0,
            prints_events,
        };
        Self(Arc::new(SimulationInner {
            started_at: Instant::now(),
            wall_clock_rewind: OnceLock::new(),
            rng: SeededRng::new(seed),
            trace: Mutex::new(trace),
            findings: Mutex::default(),
            first_violation_at: OnceLock::new(),
            undecided_reason: OnceLock::new(),
            tallies: Mutex::default(),
        }))
    }

    /// Returns the virtual time since the start of the simulation.
    pub fn now(&self) -> Duration {
        self.0.started_at.elapsed()
    }

    /// Sets all wall clocks back by `offset`. Call this once, before any clock is read.
    pub(super) fn rewind_wall_clocks(&self, offset: Duration) {
        assert!(self.0.wall_clock_rewind.set(offset).is_ok(), "the calendar is set once");
    }

    pub(super) fn wall_clock_rewind(&self) -> Duration {
        self.0.wall_clock_rewind.get().copied().unwrap_or_default()
    }

    /// Adds an event to the trace.
    pub fn record(&self, event: &TraceEvent<'_>) {
        let now = self.now().as_micros();
        let mut trace = self.0.trace.lock();
        let EventTrace { hasher, unhashed_text, event_count: events, prints_events, .. } = &mut *trace;
        let from = unhashed_text.len();
        writeln!(unhashed_text, "{now:>10} {event}").expect("writing to a string cannot fail");
        *events += 1;
        if *prints_events {
            eprint!("{}", unhashed_text.get(from..).unwrap_or_default());
        }
        if unhashed_text.len() >= HASH_CHUNK_BYTES {
            hasher.update(unhashed_text.as_bytes());
            unhashed_text.clear();
        }
    }

    /// Counts a fault that had an effect, such as a crashed process, a cut link or a failed write. Faults without
    /// effect do not count.
    pub fn count_fault(&self, description: &str) {
        self.record(&TraceEvent::Note(&format!("{description} strikes")));
        self.0.trace.lock().fault_count += 1;
    }

    /// Counts a notable event, such as an action by the governors or the attacker, so that tests can confirm that a run
    /// exercised it.
    pub fn tally(&self, label: &'static str) {
        self.record(&TraceEvent::Note(label));
        *self.0.tallies.lock().entry(label).or_default() += 1;
    }

    /// Returns the event counts that [`Self::tally`] has recorded so far.
    pub fn tallies(&self) -> BTreeMap<&'static str, u64> {
        self.0.tallies.lock().clone()
    }

    /// Adds `count` to the number of checks of `property`.
    pub fn count_checks(&self, property: Property, count: usize) {
        self.0.findings.lock().count_checks(property, count);
    }

    /// Records a violation by the simulated system.
    pub fn record_violation(&self, property: Property, message: impl Into<String>) {
        let violation = PropertyViolation::new(property, message);
        self.trace_violation(&violation);
        self.0.findings.lock().record_violation(violation.property, violation.description);
    }

    /// Adds the findings of a check.
    pub fn add_findings(&self, findings: CheckResults) {
        findings.violations().iter().for_each(|violation| self.trace_violation(violation));
        self.0.findings.lock().extend(findings);
    }

    fn trace_violation(&self, violation: &PropertyViolation) {
        self.0.first_violation_at.get_or_init(|| self.now());
        self.record(&TraceEvent::Note(&format!("VIOLATION {violation}")));
    }

    /// Virtual time of the first violation, if there is one.
    pub fn first_violation_at(&self) -> Option<Duration> {
        self.0.first_violation_at.get().copied()
    }

    /// Records the reason why the complete log cannot be checked.
    pub fn mark_undecided(&self, reason: String) {
        self.record(&TraceEvent::Note(&format!("not judged: {reason}")));
        self.0.undecided_reason.get_or_init(|| reason);
    }

    /// Returns the reason why the complete log could not be checked, if it could not.
    pub fn undecided_reason(&self) -> Option<String> {
        self.0.undecided_reason.get().cloned()
    }

    /// Returns the check counts and violations recorded so far.
    pub fn findings(&self) -> CheckResults {
        self.0.findings.lock().clone()
    }

    /// Returns the hash of all trace events so far, and the number of those events.
    pub fn trace_digest(&self) -> (String, u64) {
        let trace = self.0.trace.lock();
        let hash = trace.hasher.clone().update(trace.unhashed_text.as_bytes()).finalize();
        (hash.to_hex().to_string(), trace.event_count)
    }

    /// Number of faults so far that had an effect.
    pub fn fault_count(&self) -> u64 {
        self.0.trace.lock().fault_count
    }
}

impl Deref for Simulation {
    type Target = SeededRng;

    fn deref(&self) -> &SeededRng {
        &self.0.rng
    }
}
