//! Tests that the checks detect bugs that are injected into production code. The bugs exist only in builds with the
//! feature `injected-bugs`.

use std::env;

use crate::bug_search::{BugSearch, find_bugs};
use chaos_tests::check::Property::{self, *};
use chaos_tests::sim::fault::SimFault;
use chaos_tests::sim::stolen_keys::StolenKey;
use chaos_tests::{SeedReport, SimulationOptions, simulate};
use flaws::Flaw;

/// The environment variable that restricts the test to a comma-separated list of bug names.
const BUG_FILTER_VARIABLE: &str = "SERIATIM_SIM_BUG";

fn is_selected(search: &BugSearch) -> bool {
    env::var(BUG_FILTER_VARIABLE).ok().is_none_or(|only| only.split(',').any(|name| name == search.name))
}

/// The check that has to find a bug.
struct ExpectedDetection {
    expected_properties: &'static [Property],
    /// Messages of production checks that stop a node because of the bug.
    expected_stop_messages: &'static [&'static str],
    /// The number of seeds within which the bug must be detected.
    seeds_max: u64,
    /// The fault kinds with which to run the bug. If empty, each seed draws its own.
    kinds: &'static [SimFault],
    desks: bool,
}

const fn detected_by(expected_properties: &'static [Property], seeds_max: u64) -> Option<ExpectedDetection> {
    Some(ExpectedDetection { expected_properties, expected_stop_messages: &[], seeds_max, kinds: &[], desks: false })
}

/// Expects detection with only `kinds` enabled, for a bug that needs several such faults and rarely appears among
/// others.
const fn detected_with_faults(
    kinds: &'static [SimFault],
    expected_properties: &'static [Property],
    seeds_max: u64,
) -> Option<ExpectedDetection> {
    Some(ExpectedDetection { expected_properties, expected_stop_messages: &[], seeds_max, kinds, desks: false })
}

/// Expects detection by the simulation with desks.
const fn detected_with_desks(
    kinds: &'static [SimFault],
    expected_properties: &'static [Property],
) -> Option<ExpectedDetection> {
    Some(ExpectedDetection { expected_properties, expected_stop_messages: &[], seeds_max: 200, kinds, desks: true })
}

const fn detected_by_node_check(
    expected_properties: &'static [Property],
    expected_stop_messages: &'static [&'static str],
    seeds_max: u64,
) -> Option<ExpectedDetection> {
    Some(ExpectedDetection { expected_properties, expected_stop_messages, seeds_max, kinds: &[], desks: false })
}

/// Returns the check that must detect a bug in a simulation, or `None` if another test layer detects it
/// (`injected_bugs_are_detected`). Simulations cannot detect these bugs:
/// - A lost truncation does harm only if a crash hits a window of milliseconds.
/// - openraft itself ignores an old snapshot, so `sequencer/src/durability.rs` finds that bug without openraft.
/// - Simulated validators of an earlier set are honest, and nothing forges a prover's chain.
const fn expected_detection(bug: Flaw) -> Option<ExpectedDetection> {
    match bug {
        Flaw::AppendBeforeSync => detected_by(&[EqualReplicas, Acknowledgements], 60),
        Flaw::SyncErrorSwallowed => detected_by(&[EqualReplicas, Acknowledgements], 100),
        Flaw::PurgeBeforeFlush => detected_by(&[EqualReplicas, Acknowledgements, AppendOnly], 60),
        Flaw::FlushInTwoSteps => detected_by_node_check(&[], &["do not add up to the head"], 60),
        Flaw::ReadWithoutMajority => detected_by(&[RealTime], 20),
        Flaw::ReadWithoutWaiting => detected_by(&[Reads], 60),
        Flaw::NoDeduplication => detected_by(&[OneOutcome], 20),
        Flaw::KeyFilterStartsEmpty => detected_by(&[OneOutcome, Outcomes, EqualReplicas, Reads, Acknowledgements], 40),
        Flaw::StaleFilterLoaded => detected_by(&[OneOutcome, Outcomes, EqualReplicas, Reads, Acknowledgements], 200),
        Flaw::StaleInputs => detected_by(&[SingleSpend, Outcomes], 40),
        Flaw::ConflictsUnlinked => detected_by(&[SingleSpend, Outcomes], 40),
        Flaw::AllocationStays => detected_by(&[SingleSpend, Outcomes], 20),
        Flaw::TermsSettleAgain | Flaw::ReferenceUsedAgain => detected_by(&[Outcomes], 40),
        Flaw::HalfAGroup => detected_by(&[Atomicity, Outcomes], 20),
        Flaw::LogTimeRunsBack => detected_by(&[AppendOnly], 40),
        Flaw::LogTimeStandsStill => detected_by(&[LogTime], 20),
        Flaw::OneClockBelieved => detected_with_faults(&[SimFault::JumpClock], &[LogTime], 40),
        Flaw::ExpiryByLocalClock => detected_by(&[EqualReplicas], 20),
        Flaw::OutcomesByChance => detected_by(&[EqualReplicas], 20),
        Flaw::CertificateUnchecked => detected_by(&[Authority], 20),
        Flaw::SignatureUnchecked => detected_by(&[Authority], 20),
        Flaw::VerdictsShifted => detected_by(&[Authority], 20),
        Flaw::UnknownIsRefused => detected_by(&[Authority, Acknowledgements], 40),
        Flaw::StatePastLog => detected_by(&[EqualReplicas], 100),
        Flaw::VoteBeforeSync => detected_with_faults(&[SimFault::SplitVote], &[EqualReplicas, Acknowledgements], 400),
        Flaw::DeafLeaderKeepsLeading => detected_with_faults(&[SimFault::IsolateLeader], &[Availability], 20),
        Flaw::AddresseeUnchecked => detected_with_faults(&[SimFault::SwapAddresses], &[Identity], 10),
        Flaw::ClusterUnchecked => detected_with_faults(&[SimFault::SecondLedger], &[Identity], 10),
        Flaw::IncarnationKept => detected_with_faults(&[SimFault::RestoreBeside], &[Identity], 10),
        Flaw::RemovedUnchecked => {
            detected_with_faults(&[SimFault::ReplaceNode, SimFault::StartRemovedNode], &[Identity], 10)
        }
        Flaw::EmptyNodeVotes => detected_with_faults(&[SimFault::StartEmptyNode], &[Identity], 20),
        Flaw::StartsUnchecked | Flaw::AcknowledgedUnchecked | Flaw::ExclusionForgotten => {
            detected_with_faults(&[SimFault::RollBackDisk], &[Identity], 10)
        }
        Flaw::SecondCopyUnchecked => detected_with_faults(&[SimFault::CloneDisk], &[Identity], 10),
        Flaw::HeadsComparedAtOneBatch => detected_by(&[EqualReplicas], 60),
        Flaw::ReferenceForgottenWithHistory => detected_with_desks(&[SimFault::LoseDeskDisk], &[AtMostOnce]),
        Flaw::SpellingsDiffer | Flaw::SwapHasOneReference => detected_with_desks(&[], &[AtMostOnce]),
        Flaw::DecimalsRescale | Flaw::ItemsOvertake => detected_with_desks(&[], &[AsInstructed]),
        Flaw::DryRunSettles | Flaw::HoldLeavesProposal | Flaw::JournalTakenAsCurrent => {
            detected_with_desks(&[], &[CorrectResponses])
        }
        Flaw::UnknownHasNoEffect => {
            detected_with_desks(&[SimFault::StallDesk, SimFault::ChangeWeather], &[CorrectResponses])
        }
        Flaw::RestoreUnnoticed => detected_with_desks(&[SimFault::Restore], &[CorrectResponses]),
        Flaw::PositionOfAnyHistory => detected_with_desks(&[SimFault::Restore], &[Delivery]),
        Flaw::GapUntold | Flaw::OldProposalsUnlisted => detected_with_desks(&[SimFault::PauseDesk], &[Delivery]),
        Flaw::LockedFundsUncounted => detected_with_desks(&[], &[Balances]),
        Flaw::ConfinementIgnored => detected_with_desks(&[], &[Property::Privacy]),
        // Simulations of private ledgers detect these bugs. See `PRIVACY_BUGS`.
        Flaw::PassUnverified
        | Flaw::OthersTermsShown
        | Flaw::OthersRecordsShown
        | Flaw::CounterpartiesMixed
        | Flaw::BalanceShown => None,
        // Settlement day simulations detect these bugs. See `SETTLEMENT_DAY_BUGS`.
        Flaw::SettledBeforeDate
        | Flaw::StopAnsweredAtOnce
        | Flaw::AuthorApproves
        | Flaw::StopStaysLocal
        | Flaw::ImmediateIgnoresStop
        | Flaw::CatchUpSkipped
        | Flaw::LeaseNotAwaited
        | Flaw::RepeatedHoldUnmarked
        | Flaw::FileHoldStaysLocal
        | Flaw::MarkersEndAtPruned
        | Flaw::MarkerSecretRederived
        | Flaw::InFlightPaymentIgnored
        | Flaw::UnseenAmendmentApproved
        | Flaw::AnyoneReleasesHold
        | Flaw::TodayByLocalClock
        | Flaw::DailyTotalIgnored
        | Flaw::FundedLegNotReserved
        | Flaw::SettingsNotMirrored
        | Flaw::StopsNotRepublished
        | Flaw::ExceptionUnreported
        | Flaw::ToleranceUnlimited
        | Flaw::OfferHasOwnTerms
        | Flaw::ArrivalUnnoticed
        | Flaw::LargeOnesStarve
        | Flaw::StatementLacksMovements => None,
        // scripted simulations find these: see `scenarios`
        Flaw::CorruptReadUnreported
        | Flaw::ScrubFindingIgnored
        | Flaw::SnapshotSentUnverified
        | Flaw::SnapshotReceivedUnverified
        | Flaw::CorruptLeaderStays
        | Flaw::RepairIgnoresQuorum
        | Flaw::RepairsOverlap
        | Flaw::RepairWithoutSource
        | Flaw::HeartbeatTimeoutIsInterval
        | Flaw::WindowIgnoresDelay
        | Flaw::PreferenceWithoutDelay
        | Flaw::ReceiptWaitsForAll
        | Flaw::WholeLogBisected
        | Flaw::NoRelayToLeader
        | Flaw::NoPeerCertificates
        | Flaw::SuccessorUnchecked
        | Flaw::TransferWithoutBackoff
        | Flaw::StalledLeaderStays
        | Flaw::FailedLeaderReturns
        | Flaw::SharedFaultDeposesLeader
        | Flaw::TimeoutIgnoresProgress
        | Flaw::BundleProposedAgain
        | Flaw::ElectionsWithoutBackoff
        | Flaw::PauseSilencesLeader
        | Flaw::RepairFromStaleSource
        | Flaw::RepairKeepsConflictingLog
        | Flaw::RepairDropsLogTail
        | Flaw::RepairLowersVote
        | Flaw::RepairHidesRollback
        | Flaw::RepairFromOneMember
        | Flaw::RemovalOnOneClaim
        | Flaw::JoinUnchecked
        | Flaw::SupersededWithoutApproval
        | Flaw::ParallelRestoreUnchecked
        | Flaw::OriginalDiskRejected => None,
        // a script finds these: see `scenarios::policies`
        Flaw::FoundingKeyNotRetired
        | Flaw::RetiredPolicyAccepted
        | Flaw::RotationWaitsForNextBatch
        | Flaw::ShortQuorumAccepted
        | Flaw::ForeignKeysAccepted
        | Flaw::SignerCheckEndsEarly
        | Flaw::PolicySignatureUnchecked
        | Flaw::SpendKeysChangePolicy
        | Flaw::KeyPossessionUnchecked
        | Flaw::UnreachableThresholdAccepted
        | Flaw::PolicyChangeReplayed
        | Flaw::RecoveryReplayed
        | Flaw::RecoveryDelayIgnored
        | Flaw::LeapCompletesRecovery
        | Flaw::VetoIgnored
        | Flaw::RetiredCredentialAccepted
        | Flaw::StreamOutlivesRotation
        | Flaw::UnauthorisedDuplicateAnswered
        | Flaw::UnauthorisedIsFinal
        | Flaw::StoredPoliciesOverlooked => None,
        // the restore hold has its own scenario
        Flaw::RestoreNotHeld => None,
        // The swap workload detects these bugs. See `SWAP_BUGS`.
        Flaw::SwapNetUnchecked | Flaw::AcceptanceGivenUp => None,
        // Applications on the settlement API detect these bugs. See `SDK_BUGS`.
        Flaw::RepeatNotLookedUp
        | Flaw::RepeatContentUnchecked
        | Flaw::NotAfterIgnored
        | Flaw::CursorSkipsRestOfBatch
        | Flaw::PaymentWithoutReference => None,
        // The bookkeeping workload detects these bugs. See `BOOKKEEPING_BUGS`.
        Flaw::ChangeWithoutEvent | Flaw::BalanceCursorReadFirst => None,
        // The simulated attacker exposes these bugs. See `GOVERNANCE_BUGS`.
        Flaw::UnsignedChangeApplied
        | Flaw::OneGovernorSuffices
        | Flaw::ChangeOfAnyEpoch
        | Flaw::VotersUnchecked
        | Flaw::RestoreUnapproved
        | Flaw::SnapshotUnvouched => None,
        Flaw::TruncationBeforeSync
        | Flaw::OldSnapshotInstalled
        | Flaw::MembersInOneStep
        | Flaw::NettingUnchecked
        | Flaw::OldEpochAccepted
        | Flaw::PreparedUnderOldValidators
        | Flaw::StalePrefetchUsed
        | Flaw::QueryIgnoresFlush
        | Flaw::SubscriberSkipsBatch
        | Flaw::StalePrecomputedEffects
        | Flaw::UnattestedPruned
        | Flaw::SkippedBatchesAttested
        | Flaw::UnarchivedPruned
        | Flaw::ArchiveGapConfirmed
        | Flaw::NeededCheckpointDeleted
        | Flaw::AttestedWithoutCheckpoint
        | Flaw::LateAttestationIgnored
        | Flaw::AttestationLinkUnchecked => None,
    }
}

/// Bugs that the provers must also detect independently, by refusing to attest, each with the maximum number of seeds.
const PROVER_DETECTED_BUGS: [(Flaw, u64); 5] = [
    (Flaw::StaleInputs, 200),
    (Flaw::ConflictsUnlinked, 200),
    (Flaw::HalfAGroup, 40),
    (Flaw::TermsSettleAgain, 200),
    (Flaw::ReferenceUsedAgain, 200),
];

/// Bugs that an attacker with one stolen key must expose on a governed ledger, each with the expected properties and
/// message.
const GOVERNANCE_BUGS: [(Flaw, StolenKey, &[Property], &str); 6] = [
    (Flaw::UnsignedChangeApplied, StolenKey::Node, &[Governors], "that no governor has signed"),
    (Flaw::OneGovernorSuffices, StolenKey::Governor, &[Governors], "that 1 of the 2 required governors"),
    (Flaw::ChangeOfAnyEpoch, StolenKey::Operator, &[Governors], "that was signed for epoch"),
    (Flaw::VotersUnchecked, StolenKey::Node, &[Governors], "against the governors' signed membership"),
    (
        Flaw::RestoreUnapproved,
        StolenKey::Operator,
        &[Governors],
        "before the governors approved the restore",
    ),
    (Flaw::SnapshotUnvouched, StolenKey::Node, &[Authority], "has installed a forged snapshot"),
];

/// Bugs that the swap workload must detect, each with the expected properties and message.
const SWAP_BUGS: [(Flaw, &[Property], &str); 2] = [
    (Flaw::SwapNetUnchecked, &[AsInstructed], "differs from the terms"),
    (Flaw::AcceptanceGivenUp, &[CorrectResponses], "that a swap failed"),
];

fn swap_search((bug, expected_properties, expected_message): (Flaw, &'static [Property], &'static str)) -> BugSearch {
    let simulate = with_injected_bug(bug, crate::swaps::with_swaps);
    let (name, description) = (bug.to_string(), bug.sentence());
    BugSearch {
        name,
        description,
        layer: "swaps",
        expected_properties,
        expected_message,
        expected_stop_messages: &[],
        seeds_max: 20,
        simulate,
    }
}

/// Bugs that the bookkeeping workload must detect, each with the expected properties and message.
const BOOKKEEPING_BUGS: [(Flaw, &[Property], &str); 2] = [
    (Flaw::ChangeWithoutEvent, &[Property::Balances], "add up to"),
    (Flaw::BalanceCursorReadFirst, &[Property::Balances], "but its balance is"),
];

fn bookkeeping_search(bug: (Flaw, &'static [Property], &'static str)) -> BugSearch {
    BugSearch { layer: "books", simulate: with_injected_bug(bug.0, crate::sdk::with_books), ..sdk_search(bug) }
}

/// Bugs that applications on the settlement API must detect, each with the expected properties and message.
const SDK_BUGS: [(Flaw, &[Property], &str); 6] = [
    (Flaw::SubscriberSkipsBatch, &[Delivery], "the stream skipped"),
    (Flaw::RepeatNotLookedUp, &[CorrectResponses], "the reference had been used before the call"),
    (Flaw::RepeatContentUnchecked, &[CorrectResponses], "that settlement has different content"),
    (Flaw::NotAfterIgnored, &[AsInstructed], "despite its not_after"),
    (Flaw::CursorSkipsRestOfBatch, &[Delivery], "the stream skipped"),
    (Flaw::PaymentWithoutReference, &[AtMostOnce], "without a reference"),
];

fn sdk_search((bug, expected_properties, expected_message): (Flaw, &'static [Property], &'static str)) -> BugSearch {
    let simulate = with_injected_bug(bug, crate::sdk::with_sdk);
    let (name, description) = (bug.to_string(), bug.sentence());
    BugSearch {
        name,
        description,
        layer: "applications",
        expected_properties,
        expected_message,
        expected_stop_messages: &[],
        seeds_max: 40,
        simulate,
    }
}

/// Bugs that appear on private ledgers, each with the expected message and whether the simulation needs desks.
const PRIVACY_BUGS: [(Flaw, &str, bool); 5] = [
    (Flaw::PassUnverified, "shows an outsider", false),
    (Flaw::OthersTermsShown, "ListProposals by terms shows an outsider", false),
    (Flaw::OthersRecordsShown, "WatchUpdates shows an outsider", false),
    (Flaw::CounterpartiesMixed, "different counterparties", true),
    (Flaw::BalanceShown, "more than it pays", true),
];

fn privacy_search((bug, expected_message, desks): (Flaw, &'static str, bool)) -> BugSearch {
    let simulate =
        with_injected_bug(bug, move |seed| SimulationOptions { desks, ..crate::privacy::with_private_ledger(seed) });
    let (name, description, expected_properties) = (bug.to_string(), bug.sentence(), &[Property::Privacy]);
    BugSearch {
        name,
        description,
        layer: "private ledgers",
        expected_properties,
        expected_message,
        expected_stop_messages: &[],
        seeds_max: 100,
        simulate,
    }
}

/// Bugs that the settlement day simulation must detect, each with the expected properties and message.
const SETTLEMENT_DAY_BUGS: [(Flaw, &[Property], &str); 25] = [
    (Flaw::MarkerSecretRederived, &[AsInstructed], "settles after a rotation"),
    (Flaw::RepeatedHoldUnmarked, &[AsInstructed], "after a repeated hold"),
    (Flaw::FileHoldStaysLocal, &[AsInstructed], "another desk's offer"),
    (Flaw::MarkersEndAtPruned, &[AsInstructed], "markers were pruned"),
    (Flaw::StopStaysLocal, &[AsInstructed], "a stopped payment settles"),
    (Flaw::ImmediateIgnoresStop, &[AsInstructed], "a stopped payment settles"),
    (Flaw::CatchUpSkipped, &[AsInstructed], "at a desk that was behind"),
    (Flaw::LeaseNotAwaited, &[AsInstructed], "at a desk that was behind"),
    (Flaw::InFlightPaymentIgnored, &[AsInstructed], "that was in flight"),
    (Flaw::UnseenAmendmentApproved, &[AsInstructed], "an unseen amendment"),
    (Flaw::AnyoneReleasesHold, &[AsInstructed], "after Hold"),
    (Flaw::TodayByLocalClock, &[AsInstructed], "a wrong clock"),
    (Flaw::DailyTotalIgnored, &[AsInstructed], "daily threshold"),
    (Flaw::FundedLegNotReserved, &[Recovery], "both legs have arrived"),
    (Flaw::SettingsNotMirrored, &[AsInstructed], "the loss of a file"),
    (Flaw::StopsNotRepublished, &[AsInstructed], "a restore of the ledger"),
    (Flaw::ExceptionUnreported, &[CorrectResponses], "no exception"),
    (Flaw::SettledBeforeDate, &[AsInstructed], "before its date"),
    (Flaw::StopAnsweredAtOnce, &[AsInstructed], "settles"),
    (Flaw::AuthorApproves, &[AsInstructed], "an author approves"),
    (Flaw::ToleranceUnlimited, &[AsInstructed], "other than they are written"),
    (Flaw::OfferHasOwnTerms, &[AtMostOnce], "and again"),
    (Flaw::ArrivalUnnoticed, &[Recovery], "stays LackingFunds"),
    (Flaw::LargeOnesStarve, &[Recovery], "takes the funds"),
    (Flaw::StatementLacksMovements, &[Balances], "does not add up"),
];

fn settlement_day_search(
    (bug, expected_properties, expected_message): (Flaw, &'static [Property], &'static str),
) -> BugSearch {
    let simulate = with_injected_bug(bug, crate::day::with_settlement_day);
    let (name, description) = (bug.to_string(), bug.sentence());
    BugSearch {
        name,
        description,
        layer: "settlement days",
        expected_properties,
        expected_message,
        expected_stop_messages: &[],
        seeds_max: 100,
        simulate,
    }
}

fn governance_search(
    (bug, key, expected_properties, expected_message): (Flaw, StolenKey, &'static [Property], &'static str),
) -> BugSearch {
    let simulate = with_injected_bug(bug, move |seed| crate::governors::without_faults(seed, true, &[key]));
    let (name, description) = (bug.to_string(), bug.sentence());
    BugSearch {
        name,
        description,
        layer: "thief",
        expected_properties,
        expected_message,
        expected_stop_messages: &[],
        seeds_max: 20,
        simulate,
    }
}

#[test]
fn every_governance_bug_is_found_by_an_attacker_with_one_key() {
    let searches: Vec<BugSearch> = GOVERNANCE_BUGS.map(governance_search).into_iter().filter(is_selected).collect();
    if !searches.is_empty() {
        find_bugs(&searches);
    }
}

fn with_injected_bug(
    bug: Flaw,
    options: impl Fn(u64) -> SimulationOptions + Sync + 'static,
) -> Box<dyn Fn(u64) -> SeedReport + Sync> {
    Box::new(move |seed| {
        flaws::plant(Some(bug));
        let report = simulate(&options(seed));
        flaws::plant(None);
        report
    })
}

fn simulate_with(bug: Flaw, kinds: &'static [SimFault], desks: bool) -> Box<dyn Fn(u64) -> SeedReport + Sync> {
    with_injected_bug(bug, move |seed| SimulationOptions {
        fault_kinds: kinds.to_vec(),
        desks,
        ..SimulationOptions::new(seed)
    })
}

fn simulation_search(bug: Flaw) -> Option<BugSearch> {
    let ExpectedDetection { expected_properties, expected_stop_messages, seeds_max, kinds, desks } =
        expected_detection(bug)?;
    let simulate = simulate_with(bug, kinds, desks);
    let (name, description, layer, expected_message) =
        (bug.to_string(), bug.sentence(), if desks { "desks" } else { "simulation" }, "");
    Some(BugSearch {
        name,
        description,
        layer,
        expected_properties,
        expected_message,
        expected_stop_messages,
        seeds_max,
        simulate,
    })
}

fn prover_search((bug, seeds_max): (Flaw, u64)) -> BugSearch {
    let (name, description, layer, expected_message) =
        (bug.to_string(), bug.sentence(), "prover", "raises an alarm over batch");
    let (expected_properties, expected_stop_messages): (&[Property], &[&str]) = (&[Attestations], &[]);
    BugSearch {
        name,
        description,
        layer,
        expected_properties,
        expected_message,
        expected_stop_messages,
        seeds_max,
        simulate: simulate_with(bug, &[], false),
    }
}

#[test]
fn every_bug_of_production_code_is_found_by_the_check_meant_for_it() {
    let searches = Flaw::ALL
        .iter()
        .copied()
        .filter_map(simulation_search)
        .chain(PROVER_DETECTED_BUGS.map(prover_search))
        .chain(SWAP_BUGS.map(swap_search))
        .chain(SDK_BUGS.map(sdk_search))
        .chain(BOOKKEEPING_BUGS.map(bookkeeping_search))
        .chain(PRIVACY_BUGS.map(privacy_search))
        .chain(SETTLEMENT_DAY_BUGS.map(settlement_day_search));
    let searches: Vec<BugSearch> = searches.filter(is_selected).collect();
    if !searches.is_empty() || !GOVERNANCE_BUGS.map(governance_search).iter().any(is_selected) {
        find_bugs(&searches);
    }
}

/// Randomly generated impairments must expose both a stall and a needless election, without a scripted scenario.
#[test]
fn generated_impairments_find_bugs_in_the_rules_about_progress() {
    let search = |(bug, expected_message): (Flaw, &'static str)| {
        let simulate = with_injected_bug(bug, crate::availability::with_impairments);
        let (name, description) = (bug.to_string(), bug.sentence());
        BugSearch {
            name,
            description,
            layer: "impairments",
            expected_properties: &[Availability],
            expected_message,
            expected_stop_messages: &[],
            seeds_max: 1_000,
            simulate,
        }
    };
    let bugs = [(Flaw::StalledLeaderStays, "committed"), (Flaw::PauseSilencesLeader, "elections")];
    let searches: Vec<_> = bugs.map(search).into_iter().filter(is_selected).collect();
    if !searches.is_empty() {
        find_bugs(&searches);
    }
}
