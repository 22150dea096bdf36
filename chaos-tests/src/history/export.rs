//! Exports histories for other checkers: events ordered by time, one per line.
//!
//! The events are those of Jepsen: `invoke`, then `ok`, `fail` (it had no effect) or `info` (unknown). A process whose
//! call ended with `info` makes no further calls; its client continues as another process.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use ledger::RecordedOutcome;
use seams::saturating;
use serde_json::{Value, json};

use super::{ClientCall, Operation, ReportedOutcome};

/// Writes `history.jsonl` and `history.edn` into a directory.
pub fn write(directory: &Path, operations: &[Operation]) -> anyhow::Result<()> {
    let write = |name: &str, text: String| {
        let file = directory.join(name);
        std::fs::write(&file, text).with_context(|| format!("writing {}", file.display()))
    };
    write("history.jsonl", to_json_lines(operations))?;
    write("history.edn", to_edn(operations))
}

/// The `:type` of a Jepsen event. Events with the same timestamp are sorted in the order of these variants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum JepsenType {
    Invoke,
    Ok,
    Fail,
    Info,
}

impl JepsenType {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Invoke => "invoke",
            Self::Ok => "ok",
            Self::Fail => "fail",
            Self::Info => "info",
        }
    }
}

struct JepsenEvent<'a> {
    time: Duration,
    kind: JepsenType,
    /// Index of the call in the history.
    call: usize,
    operation: &'a Operation,
}

/// Returns the invocation and completion events of every call, ordered by time. Calls without a response complete with
/// `info`, after all other events.
fn events(operations: &[Operation]) -> Vec<JepsenEvent<'_>> {
    let mut events = Vec::with_capacity(operations.len() * 2);
    let end =
        operations.iter().flat_map(|operation| operation.responded_at.into_iter().chain([operation.invoked_at])).max();
    for (call, operation) in operations.iter().enumerate() {
        events.push(JepsenEvent { time: operation.invoked_at, kind: JepsenType::Invoke, call, operation });
        let time = operation.responded_at.or(end).unwrap_or_default();
        events.push(JepsenEvent { time, kind: completion_type(operation), call, operation });
    }
    events.sort_by_key(|event| (event.time, event.kind, event.call));
    events
}

fn completion_type(operation: &Operation) -> JepsenType {
    if operation.responded_at.is_none() {
        return JepsenType::Info;
    }
    match &operation.call {
        ClientCall::Read { result: Some(_), .. } => JepsenType::Ok,
        ClientCall::Read { result: None, .. } => JepsenType::Fail,
        ClientCall::Submission { responses, .. } => {
            let is_committed = |reported: &ReportedOutcome| matches!(reported, ReportedOutcome::Sequenced(record) if record.outcome.is_committed());
            if responses.iter().flatten().any(is_committed) { JepsenType::Ok } else { JepsenType::Fail }
        }
    }
}

/// Assigns Jepsen process numbers to calls. A client reuses its process number until a call completes with an unknown
/// outcome.
#[derive(Default)]
pub(crate) struct JepsenProcesses {
    /// The process that made each open call, by the index of the call.
    process_by_open_call: BTreeMap<usize, u64>,
    idle_by_client: BTreeMap<u64, Vec<u64>>,
    next_process_number: u64,
}

impl JepsenProcesses {
    /// Returns the Jepsen process number for an event of the given kind, call index and client. Must be called for
    /// every event, in order.
    pub(crate) fn assign(&mut self, kind: JepsenType, call: usize, client: u64) -> u64 {
        if kind == JepsenType::Invoke {
            // a client may have several calls open at once; each of them needs a process of its own
            let process = self.idle_by_client.entry(client).or_default().pop().unwrap_or_else(|| {
                self.next_process_number += 1;
                self.next_process_number - 1
            });
            self.process_by_open_call.insert(call, process);
            return process;
        }
        let process = self.process_by_open_call.remove(&call).unwrap_or(u64::MAX);
        if kind != JepsenType::Info {
            self.idle_by_client.entry(client).or_default().push(process);
        }
        process
    }
}

fn function_name(operation: &Operation) -> &'static str {
    match operation.call {
        ClientCall::Submission { .. } => "submit",
        ClientCall::Read { .. } => "read",
    }
}

/// Returns a one-word label for a transaction's reported outcome, and its log position if it has one.
fn outcome_label(reported: Option<&ReportedOutcome>) -> (String, Option<u64>) {
    match reported {
        None => ("unknown".to_owned(), None),
        Some(ReportedOutcome::NotAccepted) => ("not-taken".to_owned(), None),
        Some(ReportedOutcome::Refused(reason)) => (format!("refused-{}", reason.code()), None),
        Some(ReportedOutcome::Sequenced(record)) => {
            let position = Some(record.sequence.get());
            match &record.outcome {
                RecordedOutcome::Committed { .. } => ("committed".to_owned(), position),
                RecordedOutcome::Rejected(reason) => (format!("rejected-{}", reason.code()), position),
            }
        }
    }
}

fn event_value(event: &JepsenEvent<'_>) -> Value {
    let reported = event.kind != JepsenType::Invoke;
    match &event.operation.call {
        ClientCall::Submission { ids, responses, .. } => {
            let member = |(id, response): (&ledger::TransactionId, &Option<ReportedOutcome>)| {
                if !reported {
                    return json!({ "transaction": id.to_string() });
                }
                let (outcome, position) = outcome_label(response.as_ref());
                json!({ "transaction": id.to_string(), "outcome": outcome, "place": position })
            };
            ids.iter().zip(responses).map(member).collect()
        }
        ClientCall::Read { party, result: found, level } => {
            let mut value = json!({ "party": party.to_string(), "level": format!("{level:?}") });
            if let Some(found) = found.as_ref().filter(|_| reported) {
                value["batch"] = found.head.batch.into();
                value["size"] = found.head.size.get().into();
                value["complete"] = found.is_complete.into();
                value["outputs"] = found.outputs.iter().map(ToString::to_string).collect();
            }
            value
        }
    }
}

fn format_lines(operations: &[Operation], line: impl Fn(usize, &JepsenEvent<'_>, u64, &Value) -> String) -> String {
    let mut processes = JepsenProcesses::default();
    let mut text = String::new();
    for (index, event) in events(operations).iter().enumerate() {
        let process = processes.assign(event.kind, event.call, event.operation.client);
        text.push_str(&line(index, event, process, &event_value(event)));
        text.push('\n');
    }
    text
}

/// The history as one JSON object per line: index, type, process, time in nanoseconds, function, value.
#[must_use]
pub fn to_json_lines(operations: &[Operation]) -> String {
    format_lines(operations, |index, event, process, value| {
        let nanos = saturating::nanos(event.time);
        let (kind, function) = (event.kind.name(), function_name(event.operation));
        json!({ "index": index, "type": kind, "process": process, "time": nanos, "f": function, "value": value })
            .to_string()
    })
}

/// The history in EDN, as Jepsen stores it: one map per line.
#[must_use]
pub fn to_edn(operations: &[Operation]) -> String {
    format_lines(operations, |index, event, process, value| {
        let (kind, function, nanos) = (event.kind.name(), function_name(event.operation), event.time.as_nanos());
        let mut text =
            format!("{{:index {index}, :type :{kind}, :process {process}, :time {nanos}, :f :{function}, :value ");
        write_edn(&mut text, value);
        text.push('}');
        text
    })
}

/// Writes a JSON value as EDN; field names become keywords.
pub(crate) fn write_edn(text: &mut String, value: &Value) {
    match value {
        Value::Null => text.push_str("nil"),
        Value::Bool(_) | Value::Number(_) | Value::String(_) => {
            write!(text, "{value}").expect("writing to memory cannot fail");
        }
        Value::Array(items) => {
            text.push('[');
            for (position, item) in items.iter().enumerate() {
                text.push_str(if position > 0 { " " } else { "" });
                write_edn(text, item);
            }
            text.push(']');
        }
        Value::Object(fields) => {
            text.push('{');
            for (position, (name, field)) in fields.iter().enumerate() {
                text.push_str(if position > 0 { ", " } else { "" });
                write!(text, ":{name} ").expect("writing to memory cannot fail");
                write_edn(text, field);
            }
            text.push('}');
        }
    }
}
