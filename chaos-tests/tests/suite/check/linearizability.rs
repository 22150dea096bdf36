//! Compares the linearizability search with a brute-force search, and with a check that knows the true ordering.

use std::time::Duration;

use chaos_tests::check::linearizability::{CallInterval, SearchResult, SequentialSpec, search};
use chaos_tests::check::registers::{Register, RegisterCall};
use chaos_tests::rng::SeededRng;
use ledger::OutputId;

fn register_value(number: u64) -> OutputId {
    let mut bytes = [0; 32];
    bytes[..8].copy_from_slice(&number.to_le_bytes());
    OutputId::from_bytes(bytes)
}

/// Generates a linearizable register history. Each call takes effect at one instant between its invocation and its
/// response, and the response is correct for that instant. The calls are sorted by these instants.
fn random_history(seed: u64, calls: u64, clients: u64) -> Vec<CallInterval<RegisterCall>> {
    let rng = SeededRng::new(seed);
    let mut next_free_at = vec![0; usize::try_from(clients).unwrap()];
    let mut timings: Vec<(u64, u64, u64)> = Vec::new();
    for call in 0..calls {
        let client = usize::try_from(call % clients).unwrap();
        let invoked = next_free_at[client] + rng.between(0..=5);
        let effective_at = invoked + rng.between(0..=10);
        let responded = effective_at + rng.between(0..=10);
        next_free_at[client] = responded + 1;
        timings.push((effective_at, invoked, responded));
    }
    timings.sort_unstable();
    let mut state = None;
    let mut last_seen = register_value(0);
    let at = Duration::from_millis;
    timings
        .into_iter()
        .enumerate()
        .map(|(number, (_, invoked, responded))| {
            let to = register_value(u64::try_from(number).unwrap() + 1);
            let call = match (state, rng.between(0..=2)) {
                (None, _) => RegisterCall::Create { to },
                (Some(_), 0) => RegisterCall::Read(state),
                (Some(now), choice) => {
                    let from = if choice == 1 { now } else { last_seen };
                    RegisterCall::Replace { from, to, succeeded: Some(from == now) }
                }
            };
            let before = state;
            state = Register.step(&state, &call).unwrap();
            if rng.chance(500) {
                last_seen = before.unwrap_or(last_seen);
            }
            let lost = rng.chance(80) && matches!(call, RegisterCall::Replace { .. });
            let call = match call {
                RegisterCall::Replace { from, to, .. } if lost => RegisterCall::Replace { from, to, succeeded: None },
                call @ (RegisterCall::Create { .. } | RegisterCall::Replace { .. } | RegisterCall::Read(_)) => call,
            };
            CallInterval { invoked_at: at(invoked), responded_at: (!lost).then_some(at(responded)), call }
        })
        .collect()
}

/// Returns whether `order` is a valid linearization of `history`: it respects real time and register semantics, and
/// omits only calls without a response.
fn is_valid_linearization(history: &[CallInterval<RegisterCall>], order: &[usize]) -> bool {
    let mut state = Register.initial_state();
    let mut latest = Duration::ZERO;
    for interval in order.iter().map(|call| &history[*call]) {
        if interval.responded_at.is_some_and(|responded| responded < latest) {
            return false;
        }
        latest = latest.max(interval.invoked_at);
        match Register.step(&state, &interval.call) {
            Some(after) => state = after,
            None => return false,
        }
    }
    let missing = (0..history.len()).filter(|call| !order.contains(call));
    missing.map(|call| &history[call]).all(|interval| interval.responded_at.is_none())
}

fn has_valid_linearization(history: &[CallInterval<RegisterCall>], order: &mut Vec<usize>) -> bool {
    if is_valid_linearization(history, order) {
        return true;
    }
    for call in 0..history.len() {
        if !order.contains(&call) {
            order.push(call);
            let found = has_valid_linearization(history, order);
            order.pop();
            if found {
                return true;
            }
        }
    }
    false
}

/// Falsifies one response.
fn corrupt(history: &mut [CallInterval<RegisterCall>], rng: &SeededRng) {
    let position = usize::try_from(rng.between(0..=u64::try_from(history.len() - 1).unwrap())).unwrap();
    match &mut history[position].call {
        RegisterCall::Replace { succeeded: Some(happened), .. } => *happened = !*happened,
        RegisterCall::Read(found) => *found = Some(register_value(rng.between(1..=8))),
        RegisterCall::Create { .. } | RegisterCall::Replace { .. } => {}
    }
}

#[test]
fn the_search_finds_a_valid_order_for_a_linearizable_history() {
    for seed in 0..200 {
        let history = random_history(seed, 60, 5);
        let order: Vec<usize> = (0..history.len()).collect();
        assert!(is_valid_linearization(&history, &order), "seed {seed}: the history was made in this order");
        match search(&Register, &history, 1_000_000) {
            SearchResult::Linearizable(order) => assert!(is_valid_linearization(&history, &order), "seed {seed}"),
            other @ (SearchResult::NotLinearizable { .. } | SearchResult::Undecided) => {
                panic!("seed {seed}: {other:?}")
            }
        }
    }
}

#[test]
fn the_search_agrees_with_trying_every_order() {
    let mut impossible = 0;
    for seed in 0..400 {
        let mut history = random_history(seed, 6, 3);
        corrupt(&mut history, &SeededRng::new(seed + 10_000));
        let found = search(&Register, &history, 1_000_000);
        let possible = has_valid_linearization(&history, &mut Vec::new());
        assert_eq!(matches!(found, SearchResult::Linearizable(_)), possible, "seed {seed}: {found:?} {history:?}");
        impossible += u64::from(!possible);
    }
    assert!((50..350).contains(&impossible), "{impossible} of 400 are impossible");
}

#[test]
fn a_search_beyond_its_step_limit_is_undecided() {
    let history = random_history(1, 60, 5);
    assert_eq!(search(&Register, &history, 10), SearchResult::Undecided);
}
