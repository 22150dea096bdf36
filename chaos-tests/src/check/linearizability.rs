//! A linearizability checker: the search algorithm of Wing and Gong, with Lowe's cache of visited states.
//!
//! The search does not use the log that the nodes report, so it finds errors that an incorrect log would hide. Because
//! its running time can grow exponentially, it has a step limit, and histories are split into independent objects
//! ([`super::registers`]).

use std::collections::BTreeSet;
use std::time::Duration;

/// A call on a concurrent object, with its invocation and response times.
#[derive(Debug, Clone)]
pub struct CallInterval<C> {
    /// When the client sent the request.
    pub invoked_at: Duration,
    /// When the response arrived. With `None`, the call may take effect at any time after its invocation, or never.
    pub responded_at: Option<Duration>,
    /// The request and its response.
    pub call: C,
}

/// The sequential specification of an object.
pub trait SequentialSpec {
    /// The object's state.
    type State: Clone + Ord;
    /// A request together with its response.
    type Call;

    /// The initial state.
    fn initial_state(&self) -> Self::State;

    /// Returns the state after the call, or `None` if the call's response is impossible in `state`.
    fn step(&self, state: &Self::State, call: &Self::Call) -> Option<Self::State>;
}

/// The result of a linearizability search.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SearchResult {
    /// The history is linearizable. Contains a valid order of the calls, as indexes into the history.
    Linearizable(Vec<usize>),
    /// No order of the calls is consistent with all responses.
    NotLinearizable {
        /// The longest valid sequence of calls that the search found.
        longest_prefix: Vec<usize>,
        /// The calls that were tried after `longest_prefix`, none of which can follow it.
        blocked_calls: Vec<usize>,
    },
    /// The search reached its limit of steps.
    Undecided,
}

/// The set of calls that have taken effect, as a bit set.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct LinearizedSet(Vec<u64>);

impl LinearizedSet {
    fn empty(count: usize) -> Self {
        Self(vec![0; count.div_ceil(64)])
    }

    fn contains(&self, call: usize) -> bool {
        self.0.get(call / 64).is_some_and(|word| word & (1 << (call % 64)) != 0)
    }

    fn flip(&mut self, call: usize) {
        if let Some(word) = self.0.get_mut(call / 64) {
            *word ^= 1 << (call % 64);
        }
    }
}

/// One step on the current search path: a call, and the state to restore when backtracking over that call.
struct SearchFrame<S> {
    call_index: usize,
    state_before: S,
}

/// Searches for an order of the calls that is consistent with all responses and respects real time. Gives up after
/// `steps_max` steps.
pub fn search<O: SequentialSpec>(object: &O, history: &[CallInterval<O::Call>], steps_max: u64) -> SearchResult {
    let mut by_time: Vec<usize> = (0..history.len()).collect();
    by_time.sort_by_key(|call| history.get(*call).map(|interval| interval.invoked_at));
    let completed_count = history.iter().filter(|interval| interval.responded_at.is_some()).count();
    let mut linearized = LinearizedSet::empty(history.len());
    let mut state = object.initial_state();
    let mut path: Vec<SearchFrame<O::State>> = Vec::new();
    let mut linearized_count = 0;
    let mut visited: BTreeSet<(LinearizedSet, O::State)> = BTreeSet::new();
    let mut longest_prefix: (Vec<usize>, Vec<usize>) = Default::default();
    let mut next_candidate = 0;
    let mut steps = 0_u64;
    while linearized_count < completed_count {
        steps += 1;
        if steps > steps_max {
            return SearchResult::Undecided;
        }
        let eligible = candidates(history, &by_time, &linearized);
        let mut next = None;
        for (position, call) in eligible.iter().enumerate().skip(next_candidate) {
            let Some(after) = history.get(*call).and_then(|interval| object.step(&state, &interval.call)) else {
                continue;
            };
            linearized.flip(*call);
            if visited.insert((linearized.clone(), after.clone())) {
                next = Some((position, *call, after));
                break;
            }
            linearized.flip(*call);
        }
        if let Some((_, call, after)) = next {
            linearized_count += usize::from(history.get(call).is_some_and(|interval| interval.responded_at.is_some()));
            path.push(SearchFrame { call_index: call, state_before: std::mem::replace(&mut state, after) });
            next_candidate = 0;
            continue;
        }
        if path.len() >= longest_prefix.0.len() {
            longest_prefix = (path.iter().map(|step| step.call_index).collect(), eligible);
        }
        let Some(SearchFrame { call_index: call, state_before }) = path.pop() else {
            return SearchResult::NotLinearizable { longest_prefix: longest_prefix.0, blocked_calls: longest_prefix.1 };
        };
        state = state_before;
        linearized.flip(call);
        linearized_count -= usize::from(history.get(call).is_some_and(|interval| interval.responded_at.is_some()));
        // continue with the next candidate after the call that failed
        next_candidate =
            candidates(history, &by_time, &linearized).iter().position(|other| *other == call).unwrap_or(0) + 1;
    }
    SearchResult::Linearizable(path.into_iter().map(|step| step.call_index).collect())
}

/// Returns the calls that may be linearized next: those invoked before the earliest response among the remaining calls.
fn candidates<C>(history: &[CallInterval<C>], by_time: &[usize], linearized: &LinearizedSet) -> Vec<usize> {
    let mut first_response: Option<Duration> = None;
    let mut eligible = Vec::new();
    for call in by_time.iter().copied().filter(|call| !linearized.contains(*call)) {
        let Some(interval) = history.get(call) else { continue };
        if first_response.is_some_and(|first| interval.invoked_at > first) {
            break;
        }
        if let Some(responded_at) = interval.responded_at {
            first_response = Some(first_response.map_or(responded_at, |first| first.min(responded_at)));
        }
        eligible.push(call);
    }
    // Remove any call that was invoked after the earliest response, in case the loop added it before finding that
    // response.
    eligible.retain(|call| {
        let invoked_at = history.get(*call).map(|interval| interval.invoked_at);
        first_response.is_none_or(|first| invoked_at.is_some_and(|invoked_at| invoked_at <= first))
    });
    eligible
}
