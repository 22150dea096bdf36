//! Tests how the ledger state tracks open proposals, settled terms and refunds.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use checker::Replay;
use ledger::entry::{ConfigurationChange, LogPayload};
use ledger::view::LiveOutput;
use ledger::{
    Allocation, Contract, Input, Intent, Leg, LogTime, Movements, OutputId, Party, Quantity, RecordedOutcome,
    Rejection, Terms, TermsAction, TermsEntry, TermsId, Transaction, Unlock,
};
use proptest::prelude::*;
use state::LedgerState;
use storage::{KvChanges, KvStore, Table, WriteOptions};

use crate::support::{
    TestReplica, all_holdings, asset, catch_up_replay, identity, issue, issuer_terms, key, position, settle_by_issue,
    transaction, with_expiry,
};

/// A step of the property test for proposals. The `usize` of a closing step selects one of the open allocations.
#[derive(Debug, Clone)]
enum ProposalStep {
    Propose {
        from: u8,
        to: u8,
        validity_seconds: u64,
    },
    Close(Unlock, usize),
    Flush,
    Crash,
    /// Deletes some rows of the proposal index and marks it as outdated, as an older release would leave it.
    SimulateOlderRelease,
}

fn proposal_step() -> impl Strategy<Value = ProposalStep> {
    let unlock = prop_oneof![Just(Unlock::Settle), Just(Unlock::Withdraw), Just(Unlock::Reject), Just(Unlock::Expire)];
    prop_oneof![
        6 => (1_u8..4, 1_u8..4, 1_u64..40).prop_map(|(from, to, seconds)| ProposalStep::Propose { from, to, validity_seconds: seconds }),
        6 => (unlock, any::<usize>()).prop_map(|(unlock, index)| ProposalStep::Close(unlock, index)),
        3 => Just(ProposalStep::Flush),
        1 => Just(ProposalStep::Crash),
        1 => Just(ProposalStep::SimulateOlderRelease),
    ]
}

fn input(output: &LiveOutput, unlock: Unlock) -> Input {
    Input { origin: output.origin, contract: output.contract, unlock }
}

/// Finds a position of `owner` with at least `quantity` units. Returns the position and the amount by which it exceeds
/// `quantity`.
fn position_covering(state: &LedgerState, owner: u8, quantity: i128) -> (LiveOutput, i128) {
    let found = all_holdings(state, owner, 100).into_iter().find_map(|output| match output.contract {
        Contract::Position(held) if held.quantity.minor_units() >= quantity => {
            Some((output, held.quantity.minor_units() - quantity))
        }
        Contract::Position(_) | Contract::Grant(_) | Contract::Allocation(_) => None,
    });
    found.expect("each party has plenty")
}

/// Returns the terms of a swap in which `from` pays two units and receives one.
fn swap_terms(nonce: u64, from: u8, to: u8) -> Terms {
    let leg = |payer: u8, receiver: u8, quantity| Leg {
        payer: key(payer).party(),
        receiver: key(receiver).party(),
        asset: asset(),
        quantity: Quantity::new(quantity),
    };
    Terms { legs: vec![leg(from, to, 2), leg(to, from, 1)], nonce }
}

pub(crate) fn propose(
    state: &LedgerState,
    nonce: u64,
    (from, to): (u8, u8),
    expires_at: LogTime,
) -> (Terms, Transaction) {
    let terms = swap_terms(nonce, from, to);
    let payer = key(from).party();
    let (paid, rest) = position_covering(state, from, 3);
    let locked = Allocation {
        terms: terms.id(),
        leg: 0,
        asset: asset(),
        quantity: Quantity::new(2),
        payer,
        return_to: payer,
        expires_at,
    };
    let movements = Movements {
        inputs: vec![input(&paid, Unlock::Owner)],
        outputs: vec![Contract::Allocation(locked), position(payer, rest + 1)],
        terms: vec![TermsEntry { action: TermsAction::Propose, terms: terms.clone() }],
        ..Movements::default()
    };
    (terms, transaction(nonce, Intent::Movements(movements), &[key(from)]))
}

pub(crate) fn close_proposal(
    state: &LedgerState,
    nonce: u64,
    terms: &Terms,
    output: &LiveOutput,
    unlock: Unlock,
) -> Transaction {
    let (payer, other) = (terms.legs[0].payer, terms.legs[0].receiver);
    let number = |party: Party| (1..4).find(|number| key(*number).party() == party).unwrap();
    let mut movements = Movements { inputs: vec![input(output, unlock)], ..Movements::default() };
    let entry = |action| vec![TermsEntry { action, terms: terms.clone() }];
    let signer = match unlock {
        Unlock::Settle => {
            let (paid, rest) = position_covering(state, number(other), 2);
            movements.inputs.push(input(&paid, Unlock::Owner));
            movements.outputs = vec![position(other, 2), position(payer, 1), position(other, rest + 1)];
            movements.terms = entry(TermsAction::Settle);
            number(other)
        }
        Unlock::Reject => {
            movements.outputs = vec![position(payer, 2)];
            movements.terms = entry(TermsAction::Reject);
            number(other)
        }
        Unlock::Withdraw | Unlock::Expire | Unlock::Owner => {
            movements.outputs = vec![position(payer, 2)];
            number(payer)
        }
    };
    transaction(nonce, Intent::Movements(movements), &[key(signer)])
}

/// Reads all open proposals of a party page by page, and returns the allocation ids of each proposal.
fn open_proposals(state: &LedgerState, party: u8, page: usize) -> BTreeMap<TermsId, BTreeSet<OutputId>> {
    let mut open = BTreeMap::new();
    let mut after = None;
    loop {
        let found = state.proposals(&key(party).party(), after.as_ref(), page).unwrap();
        for proposal in &found.proposals {
            let terms_id = proposal.terms.id();
            assert_eq!(state.proposal(&terms_id).unwrap().as_ref(), Some(proposal));
            assert!(after < Some(terms_id), "pages are in order");
            after = Some(terms_id);
            open.insert(terms_id, proposal.allocations.iter().map(|output| output.id).collect());
        }
        if !found.has_more {
            return open;
        }
        assert_eq!(found.proposals.len(), page);
    }
}

proptest! {
    #![proptest_config(crate::support::proptest_cases(24))]

    /// Checks that a proposal is listed as open exactly while it has an unspent allocation, whichever release wrote the
    /// state and whether the rows are in memory or on disk.
    #[test]
    fn a_proposal_is_open_exactly_while_it_has_an_unspent_allocation(steps in proptest::collection::vec(proposal_step(), 1..60)) {
        let mut replica = TestReplica::new();
        for party in 1..4 {
            replica.submit(&[issue(u64::from(party), party, 10_000)]);
        }
        let mut known = BTreeMap::new();
        for (number, step) in steps.iter().enumerate() {
            let nonce = 10 + u64::try_from(number).unwrap();
            let locked: Vec<(LiveOutput, Terms)> = (1..4).flat_map(|party| all_holdings(replica.state(), party, 100)).filter_map(|output| {
                let Contract::Allocation(locked) = output.contract else { return None };
                Some((output, known.get(&locked.terms).cloned().unwrap()))
            }).collect();
            match step {
                ProposalStep::Propose { from, to, .. } if from == to => {}
                ProposalStep::Propose { from, to, validity_seconds: seconds } => {
                    let expires_at = replica.now().plus_millis(seconds * 1_000);
                    let (terms, transaction) = propose(replica.state(), nonce, (*from, *to), expires_at);
                    known.insert(terms.id(), terms);
                    let outcome = replica.submit(&[transaction]);
                    prop_assert!(matches!(outcome[..], [RecordedOutcome::Committed { .. }]), "{outcome:?}");
                }
                ProposalStep::Close(unlock, index) => {
                    if let Some((output, terms)) = locked.get(index % locked.len().max(1)) {
                        // Ignore the outcome, because the ledger rejects `Settle` after the allocation's expiry and
                        // `Expire` before it.
                        replica.submit(&[close_proposal(replica.state(), nonce, terms, output, *unlock)]);
                    }
                }
                ProposalStep::Flush => replica.state().flush().unwrap(),
                ProposalStep::Crash => replica.crash_and_recover(),
                ProposalStep::SimulateOlderRelease => {
                    replica.state().flush().unwrap();
                    let rows = replica.rows(Table::Meta);
                    let kv = Arc::clone(&replica.state.as_ref().unwrap().1);
                    let is_new = |key: &[u8]| [&b"terms"[..], b"party", b"proposals"].iter().any(|prefix| key.starts_with(prefix));
                    let emit = |changes: &mut dyn KvChanges| {
                        rows.iter().filter(|(key, _)| is_new(key)).step_by(2).for_each(|(key, _)| changes.delete(Table::Meta, key));
                        changes.put(Table::Meta, b"proposals", &0_u64.to_be_bytes());
                    };
                    kv.write(WriteOptions::default(), &emit).unwrap();
                    drop(kv);
                    replica.crash_and_recover();
                }
            }
            let mut expected: BTreeMap<u8, BTreeMap<TermsId, BTreeSet<OutputId>>> = BTreeMap::new();
            for output in (1..4).flat_map(|party| all_holdings(replica.state(), party, 100)) {
                let Contract::Allocation(locked) = output.contract else { continue };
                for party in (1..4).filter(|party| known[&locked.terms].names(&key(*party).party())) {
                    expected.entry(party).or_default().entry(locked.terms).or_default().insert(output.id);
                }
            }
            for party in 1..4 {
                let expected = expected.remove(&party).unwrap_or_default();
                prop_assert_eq!(open_proposals(replica.state(), party, 2), expected.clone());
                prop_assert_eq!(open_proposals(replica.state(), party, 100), expected);
            }
        }
        // every party named in the terms learns that the allocation was consumed
        for batch in 1..=replica.state().head().batch {
            let update = replica.state().batch_output_changes(batch).unwrap().unwrap();
            for (output, _) in &update.consumed {
                if let Contract::Allocation(locked) = output.contract {
                    prop_assert_eq!(&update.revealed[&output.id], &known[&locked.terms].parties());
                }
            }
        }
    }
}

/// Checks that terms cannot settle again while their settlement is in the retained history. Settlements made before the
/// protocol upgrade that introduced this rule do not count.
#[test]
fn terms_settle_once_within_the_retained_history() {
    let mut replica = TestReplica::new();
    let mut replay = Replay::genesis(identity().cluster, identity().group, 5);
    let mut nonce = 0;
    // This closure tries to settle `terms`. It returns the new transaction's id, or `Err` with the id of the
    // transaction that already settled them.
    let mut settle = |replica: &mut TestReplica, terms: &Terms| {
        nonce += 1;
        let soon = replica.now().plus_millis(10_000);
        let settling = with_expiry(soon, &settle_by_issue(nonce, terms), 0);
        let outcome = replica.submit(std::slice::from_ref(&settling)).remove(0);
        catch_up_replay(&mut replay, replica.state());
        match outcome {
            RecordedOutcome::Committed { .. } => Ok(settling.id()),
            RecordedOutcome::Rejected(Rejection::TermsSettled { terms: settled, winner }) if settled == terms.id() => {
                Err(winner)
            }
            RecordedOutcome::Rejected(reason) => panic!("{reason}"),
        }
    };
    let (old, new) = (issuer_terms(1), issuer_terms(2));
    assert!(settle(&mut replica, &old).is_ok() && settle(&mut replica, &old).is_ok());
    assert_eq!(replica.state().find_settled_terms(&old.id()).unwrap(), None);
    replica.raise_protocol_to(ledger::protocol::Protocol::REGISTRY);
    let first_old = settle(&mut replica, &old).expect("what settled before that version counts for nothing");
    let first_new = settle(&mut replica, &new).unwrap();
    for _ in 0..2 {
        assert_eq!(settle(&mut replica, &old), Err(first_old));
        assert_eq!(settle(&mut replica, &new), Err(first_new));
        replica.state().flush().unwrap();
        replica.crash_and_recover();
    }
    replica.apply(LogPayload::Configure(ConfigurationChange::KeepHistory(Some(20_000))));
    let first = replica.state().earliest_batch();
    for number in 10..60 {
        settle(&mut replica, &issuer_terms(number)).unwrap();
    }
    assert!(replica.state().earliest_batch() > first + 8, "{}", replica.state().earliest_batch());
    let second_new = settle(&mut replica, &new).expect("the first settlement was pruned");
    // pruning removes the rows of the first settlement, but not those of the second
    for _ in 0..3 {
        replica.state().flush().unwrap();
        replica.crash_and_recover();
        assert_eq!(settle(&mut replica, &new), Err(second_new));
    }
}

/// Checks that settled terms cannot settle again with a second allocation that was made before the settlement, whether
/// the rows are in memory or on disk.
#[test]
fn a_leftover_allocation_cannot_settle_the_same_terms_again() {
    for flushed_before in [false, true] {
        let mut replica = TestReplica::new();
        replica.raise_protocol();
        replica.submit(&[issue(1, 1, 100), issue(2, 2, 100)]);
        let late = LogTime::from_unix_millis(9_000_000);
        let mut terms = None;
        for _ in 0..2 {
            let (same, proposed) = propose(replica.state(), 3, (1, 2), late);
            assert!(matches!(replica.submit(&[proposed])[..], [RecordedOutcome::Committed { .. }]));
            terms = Some(same);
        }
        let terms = terms.unwrap();
        let locked = replica.state().proposal(&terms.id()).unwrap().unwrap().allocations;
        assert_eq!(locked.len(), 2);
        if flushed_before {
            replica.state().flush().unwrap();
            replica.crash_and_recover();
        }
        let first = close_proposal(replica.state(), 4, &terms, &locked[0], Unlock::Settle);
        assert!(matches!(replica.submit(std::slice::from_ref(&first))[..], [RecordedOutcome::Committed { .. }]));
        let rejected = [RecordedOutcome::Rejected(Rejection::TermsSettled { terms: terms.id(), winner: first.id() })];
        for nonce in 5..8 {
            assert_eq!(
                replica.submit(&[close_proposal(replica.state(), nonce, &terms, &locked[1], Unlock::Settle)]),
                rejected
            );
            replica.state().flush().unwrap();
            replica.crash_and_recover();
        }
    }
}

/// An open proposal remains when the transaction that created it is pruned.
#[test]
fn open_proposals_survive_pruning() {
    let mut replica = TestReplica::new();
    replica.apply(LogPayload::Configure(ConfigurationChange::KeepHistory(Some(20_000))));
    let soon = |replica: &TestReplica| replica.now().plus_millis(10_000);
    replica.submit(&[with_expiry(soon(&replica), &issue(1, 1, 100), 0)]);
    let (terms, proposed) = propose(replica.state(), 2, (1, 2), LogTime::from_unix_millis(9_000_000));
    replica.submit(&[with_expiry(soon(&replica), &proposed, 1)]);
    for number in 0..60 {
        replica.submit(&[with_expiry(soon(&replica), &issue(100 + number, 3, 1), 0)]);
    }
    assert!(replica.state().earliest_batch() > 5, "history begins with {}", replica.state().earliest_batch());
    for _ in 0..2 {
        assert_eq!(open_proposals(replica.state(), 2, 10).into_keys().collect::<Vec<_>>(), [terms.id()]);
        replica.state().flush().unwrap();
        replica.crash_and_recover();
    }
}

#[test]
fn a_refund_can_be_queried_while_its_history_is_retained() {
    let mut replica = TestReplica::new();
    replica.apply(LogPayload::Configure(ConfigurationChange::KeepHistory(Some(20_000))));
    let soon = |replica: &TestReplica| replica.now().plus_millis(10_000);
    replica.submit(&[with_expiry(soon(&replica), &issue(1, 1, 100), 0)]);
    let (terms, proposed) = propose(replica.state(), 3, (1, 2), LogTime::from_unix_millis(9_000_000));
    replica.submit(&[with_expiry(soon(&replica), &proposed, 1)]);
    let locked = replica.state().proposal(&terms.id()).unwrap().unwrap().allocations;
    let withdrawal =
        with_expiry(soon(&replica), &close_proposal(replica.state(), 4, &terms, &locked[0], Unlock::Withdraw), 1);
    replica.submit(std::slice::from_ref(&withdrawal));
    replica.state().flush().unwrap();
    replica.crash_and_recover();
    assert_eq!(replica.state().refund(&terms.id()).unwrap().unwrap().transaction, withdrawal.id());
    for number in 0..60 {
        replica.submit(&[with_expiry(soon(&replica), &issue(100 + number, 3, 1), 0)]);
    }
    assert_eq!(replica.state().refund(&terms.id()).unwrap(), None);
    replica.state().flush().unwrap();
    replica.compact();
    assert!(replica.rows(Table::Transactions).iter().all(|(key, _)| !key.starts_with(terms.id().as_bytes())));
}
