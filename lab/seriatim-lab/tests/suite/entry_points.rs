//! Runs one table of scenarios through the four entry points that write to a ledger: `settle`, the low-level `Account`,
//! the wallet and the desk. Everything runs on one thread, so that injected bugs affect all of them.

mod fixture;

use std::collections::BTreeSet;

use client::testkit::Mishap;
use futures::future::join;

use fixture::{Fixture, OPENING_BALANCE};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum EntryPoint {
    Settle,
    LowLevelAccount,
    Wallet,
    Desk,
}

#[derive(Debug, Clone, Copy)]
enum Kind {
    Payment,
    Issue,
    Proposal,
    Acceptance,
}

/// How an entry point responded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Response {
    Success,
    /// A success that is marked as a repeat.
    Repeat,
    Error(u16),
}

const CONFLICT: Response = Response::Error(419);
const ENTRY_POINTS: [EntryPoint; 4] =
    [EntryPoint::Settle, EntryPoint::LowLevelAccount, EntryPoint::Wallet, EntryPoint::Desk];

/// The released differences in presentation: an entry point, the response of `settle`, and its own response.
/// Outside this table, the desk also reports a conflict if a party proposes a trade that it has accepted under the same
/// reference.
const DIFFERENCES: &[(EntryPoint, Response, Response)] = &[
    (EntryPoint::Desk, Response::Repeat, Response::Success),
    (EntryPoint::Wallet, Response::Repeat, Response::Error(214)),
    (EntryPoint::LowLevelAccount, Response::Repeat, Response::Error(214)),
    (EntryPoint::LowLevelAccount, CONFLICT, Response::Error(214)),
];

/// The amount of the write that takes effect, in cents.
const AMOUNT: i128 = 1_000;
const OTHER_AMOUNT: i128 = 1_100;

#[derive(Debug, Clone, Copy)]
enum Scenario {
    FirstAttempt,
    LostResponse,
    /// Another entry point, or the same one, has already used the reference for `AMOUNT`.
    After(EntryPoint, i128),
    RepeatWithoutFunds(EntryPoint),
    /// Another caller uses the reference for `AMOUNT` while this call's transaction is in transit.
    Overtaken(EntryPoint, i128),
}

impl Scenario {
    fn all() -> impl Iterator<Item = Self> {
        let with_other_caller = |other| {
            [
                Self::After(other, AMOUNT),
                Self::After(other, OTHER_AMOUNT),
                Self::RepeatWithoutFunds(other),
                Self::Overtaken(other, AMOUNT),
                Self::Overtaken(other, OTHER_AMOUNT),
            ]
        };
        [Self::FirstAttempt, Self::LostResponse].into_iter().chain(ENTRY_POINTS.into_iter().flat_map(with_other_caller))
    }

    /// The response of `settle`.
    const fn expected_response(self) -> Response {
        match self {
            Self::FirstAttempt | Self::LostResponse => Response::Success,
            Self::After(_, AMOUNT) | Self::Overtaken(_, AMOUNT) | Self::RepeatWithoutFunds(_) => Response::Repeat,
            Self::After(..) | Self::Overtaken(..) => CONFLICT,
        }
    }

    /// Alice's free and locked dollars, and Bob's dollars, after the write has taken effect exactly once.
    const fn expected_balances(self, kind: Kind) -> [i128; 3] {
        let [free, locked, received] = match kind {
            Kind::Payment | Kind::Acceptance => [OPENING_BALANCE - AMOUNT, 0, AMOUNT],
            Kind::Issue => [OPENING_BALANCE, 0, AMOUNT],
            Kind::Proposal => [OPENING_BALANCE - AMOUNT, AMOUNT, 0],
        };
        [if matches!(self, Self::RepeatWithoutFunds(_)) { 0 } else { free }, locked, received]
    }

    async fn run(self, fixture: &Fixture, entry_point: EntryPoint, kind: Kind) -> Response {
        let node = fixture.ledger.node();
        let call = |amount| Box::pin(fixture.write(&node, entry_point, kind, amount));
        let original = async |other| {
            assert_eq!(Box::pin(fixture.write(&fixture.ledger.node(), other, kind, AMOUNT)).await, Response::Success);
        };
        match self {
            Self::FirstAttempt => call(AMOUNT).await,
            Self::LostResponse => {
                node.plan([Mishap::LoseAnswer]);
                let response = call(AMOUNT).await;
                assert_eq!(node.planned_fault_count(), 0);
                response
            }
            Self::After(other, amount) => {
                original(other).await;
                call(amount).await
            }
            Self::RepeatWithoutFunds(other) => {
                original(other).await;
                fixture.spend_free_dollars().await;
                call(AMOUNT).await
            }
            Self::Overtaken(other, amount) => {
                node.hold_submissions();
                let overtake = async {
                    node.wait_until_held(1).await;
                    original(other).await;
                    node.release_submissions();
                };
                join(call(amount), overtake).await.0
            }
        }
    }
}

/// Runs the table for one kind of write. Returns each wrong result with its entry point.
async fn wrong_results(kind: Kind) -> BTreeSet<(EntryPoint, String)> {
    let mut wrong = BTreeSet::new();
    for entry_point in ENTRY_POINTS {
        for scenario in Scenario::all() {
            let usual = scenario.expected_response();
            let difference = DIFFERENCES.iter().find(|(of, replaced, _)| (*of, *replaced) == (entry_point, usual));
            let expected = (difference.map_or(usual, |(.., own)| *own), scenario.expected_balances(kind));
            let fixture = Box::pin(Fixture::new()).await;
            let found = (Box::pin(scenario.run(&fixture, entry_point, kind)).await, fixture.balances().await);
            if found != expected {
                wrong.insert((entry_point, format!("{scenario:?}: expected {expected:?}, found {found:?}")));
            }
        }
    }
    wrong
}

#[tokio::test]
async fn a_payment_has_the_same_effect_through_every_entry_point() {
    assert_eq!(wrong_results(Kind::Payment).await, BTreeSet::new());
}

#[tokio::test]
async fn an_issue_has_the_same_effect_through_every_entry_point() {
    assert_eq!(wrong_results(Kind::Issue).await, BTreeSet::new());
}

#[tokio::test]
async fn a_proposal_has_the_same_effect_through_every_entry_point() {
    assert_eq!(wrong_results(Kind::Proposal).await, BTreeSet::new());
}

#[tokio::test]
async fn an_acceptance_has_the_same_effect_through_every_entry_point() {
    assert_eq!(wrong_results(Kind::Acceptance).await, BTreeSet::new());
}

/// The low-level account does not compare content, so `RepeatContentUnchecked` does not apply to it.
#[tokio::test]
#[cfg(feature = "injected-bugs")]
async fn injected_bugs_are_detected() {
    use injected_bugs::InjectedBug;

    for (bug, unaffected) in [
        (InjectedBug::EarlierAttemptNotLookedUp, None),
        (InjectedBug::RepeatContentUnchecked, Some(EntryPoint::LowLevelAccount)),
    ] {
        injected_bugs::inject(Some(bug));
        let wrong = wrong_results(Kind::Payment).await;
        injected_bugs::inject(None);
        let failing: BTreeSet<_> = wrong.iter().map(|(entry_point, _)| *entry_point).collect();
        assert_eq!(
            failing,
            ENTRY_POINTS.into_iter().filter(|it| Some(*it) != unaffected).collect(),
            "{bug}: {wrong:?}"
        );
    }
}
