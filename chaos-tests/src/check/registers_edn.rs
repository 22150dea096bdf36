//! Exports the registers' histories in EDN, as values per key, so that Knossos can check their linearizability
//! independently.
//!
//! The output has one map per line. `:f` is `:write`, `:cas` or `:read`. `:value` is `[key value]`, which Jepsen calls
//! an independent tuple. Each key is a party. A register's values are numbered in order of first appearance, with 0 for
//! the empty register, so the model is `(knossos.model/cas-register 0)`. A `:cas` has the value `[old new]`, and
//! `:type :fail` if the register held another value. A call without a response completes with `:info` after all other
//! calls, and its process makes no further calls.
//!
//! The export omits calls that had no effect regardless of the register's value, such as calls that no node accepted.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::time::Duration;

use ledger::{OutputId, Party};

use super::registers::{RegisterCall, register_call};
use crate::history::Operation;
use crate::history::export::{JepsenProcesses, JepsenType};

/// A call on a register, with its values as numbers.
struct NumberedCall {
    client: u64,
    invoked_at: Duration,
    responded_at: Option<Duration>,
    completion: JepsenType,
    function: &'static str,
    /// The `:value` field of the Jepsen invocation event, in EDN.
    invocation_value: String,
    completion_value: String,
}

/// Numbers the values of each register in the order of their first use.
#[derive(Default)]
struct ValueNumbers(BTreeMap<Party, BTreeMap<OutputId, usize>>);

impl ValueNumbers {
    fn get_or_assign(&mut self, party: &Party, value: &OutputId) -> usize {
        let known = self.0.entry(*party).or_default();
        let next = known.len() + 1;
        *known.entry(*value).or_insert(next)
    }

    fn number_call(&mut self, operation: &Operation, party: &Party, call: &RegisterCall) -> NumberedCall {
        let Operation { client, invoked_at, responded_at, .. } = *operation;
        let (function, completion, request, response) = match call {
            RegisterCall::Create { to } => {
                let value = self.get_or_assign(party, to).to_string();
                ("write", JepsenType::Ok, value.clone(), value)
            }
            RegisterCall::Replace { from, to, succeeded } => {
                let value = format!("[{} {}]", self.get_or_assign(party, from), self.get_or_assign(party, to));
                let completion = if *succeeded == Some(false) { JepsenType::Fail } else { JepsenType::Ok };
                ("cas", completion, value.clone(), value)
            }
            RegisterCall::Read(found) => {
                let found = found.map_or(0, |found| self.get_or_assign(party, &found));
                ("read", JepsenType::Ok, "nil".to_owned(), found.to_string())
            }
        };
        let completion = if responded_at.is_some() { completion } else { JepsenType::Info };
        let response = if completion == JepsenType::Info { request.clone() } else { response };
        let with_key = |value: String| format!("[\"{party}\" {value}]");
        NumberedCall {
            client,
            invoked_at,
            responded_at,
            completion,
            function,
            invocation_value: with_key(request),
            completion_value: with_key(response),
        }
    }
}

/// Exports the calls on the registers of `parties` as EDN events, ordered by time.
#[must_use]
pub fn to_registers_edn(operations: &[Operation], parties: &BTreeSet<Party>) -> String {
    let mut values = ValueNumbers::default();
    let found = operations.iter().filter_map(|operation| Some((operation, register_call(operation, parties)?)));
    let calls: Vec<NumberedCall> =
        found.map(|(operation, (party, call))| values.number_call(operation, &party, &call)).collect();
    let end =
        calls.iter().flat_map(|call| call.responded_at.into_iter().chain([call.invoked_at])).max().unwrap_or_default();
    let completion_of = |call: &NumberedCall| (call.responded_at.unwrap_or(end), call.completion);
    let mut events: Vec<(Duration, JepsenType, usize, &NumberedCall)> = Vec::with_capacity(2 * calls.len());
    for (number, call) in calls.iter().enumerate() {
        let (ended, completion) = completion_of(call);
        events.push((call.invoked_at, JepsenType::Invoke, number, call));
        events.push((ended, completion, number, call));
    }
    // at equal times the invocation sorts first, so that these calls count as concurrent
    events.sort_by_key(|(time, kind, number, _)| (*time, *kind, *number));
    let mut processes = JepsenProcesses::default();
    let mut text = String::new();
    for (index, (time, kind, number, call)) in events.into_iter().enumerate() {
        let process = processes.assign(kind, number, call.client);
        let value = if kind == JepsenType::Invoke { &call.invocation_value } else { &call.completion_value };
        let (kind, function, nanos) = (kind.name(), call.function, time.as_nanos());
        writeln!(
            text,
            "{{:index {index}, :type :{kind}, :process {process}, :time {nanos}, :f :{function}, :value {value}}}"
        )
        .expect("writing to memory cannot fail");
    }
    text
}
