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

fn is_wanted(search: &BugSearch) -> bool {
    env::var(BUG_FILTER_VARIABLE).ok().is_none_or(|only| only.split(',').any(|name| name == search.name))
}

/// The check that has to find a bug.
struct ExpectedDetection {
    found_by: &'static [Property],
    /// Messages of production checks that stop a node because of the bug.
    stopped_by: &'static [&'static str],
    /// The number of seeds within which the bug must be detected.
    seeds: u64,
    /// The fault kinds with which to run the bug. If empty, each seed draws its own.
    kinds: &'static [SimFault],
    desks: bool,
}

const fn by(found_by: &'static [Property], seeds: u64) -> Option<ExpectedDetection> {
    Some(ExpectedDetection { found_by, stopped_by: &[], seeds, kinds: &[], desks: false })
}

/// Expects detection with only `kinds` enabled, for a bug that needs several such faults and rarely appears among
/// others.
const fn by_kinds(kinds: &'static [SimFault], found_by: &'static [Property], seeds: u64) -> Option<ExpectedDetection> {
    Some(ExpectedDetection { found_by, stopped_by: &[], seeds, kinds, desks: false })
}

/// Expects detection by the simulation with desks.
const fn by_desks(kinds: &'static [SimFault], found_by: &'static [Property]) -> Option<ExpectedDetection> {
    Some(ExpectedDetection { found_by, stopped_by: &[], seeds: 200, kinds, desks: true })
}

const fn by_check(
    found_by: &'static [Property],
    stopped_by: &'static [&'static str],
    seeds: u64,
) -> Option<ExpectedDetection> {
    Some(ExpectedDetection { found_by, stopped_by, seeds, kinds: &[], desks: false })
}

/// Returns the check that must detect a bug in a simulation, or `None` if another test layer detects it
/// (`injected_bugs_are_detected`). Simulations cannot detect these bugs:
/// - A lost truncation does harm only if a crash hits a window of milliseconds.
/// - openraft itself ignores an old snapshot, so `sequencer/src/durability.rs` finds that bug without openraft.
/// - Simulated validators of an earlier set are honest, and nothing forges a prover's chain.
const fn expected_detection(flaw: Flaw) -> Option<ExpectedDetection> {
    match flaw {
        Flaw::AppendBeforeSync => by(&[EqualReplicas, Acknowledgements], 60),
        Flaw::SyncErrorSwallowed => by(&[EqualReplicas, Acknowledgements], 100),
        Flaw::PurgeBeforeFlush => by(&[EqualReplicas, Acknowledgements, AppendOnly], 60),
        Flaw::FlushInTwoSteps => by_check(&[], &["do not add up to the head"], 60),
        Flaw::ReadWithoutMajority => by(&[RealTime], 20),
        Flaw::ReadWithoutWaiting => by(&[Reads], 60),
        Flaw::NoDeduplication => by(&[OneOutcome], 20),
        Flaw::KeyFilterStartsEmpty => by(&[OneOutcome, Outcomes, EqualReplicas, Reads, Acknowledgements], 40),
        Flaw::StaleFilterLoaded => by(&[OneOutcome, Outcomes, EqualReplicas, Reads, Acknowledgements], 200),
        Flaw::StaleInputs => by(&[SingleSpend, Outcomes], 40),
        Flaw::ConflictsUnlinked => by(&[SingleSpend, Outcomes], 40),
        Flaw::AllocationStays => by(&[SingleSpend, Outcomes], 20),
        Flaw::TermsSettleAgain | Flaw::ReferenceUsedAgain => by(&[Outcomes], 40),
        Flaw::HalfAGroup => by(&[Atomicity, Outcomes], 20),
        Flaw::LogTimeRunsBack => by(&[AppendOnly], 40),
        Flaw::LogTimeStandsStill => by(&[LogTime], 20),
        Flaw::OneClockBelieved => by_kinds(&[SimFault::JumpClock], &[LogTime], 40),
        Flaw::ExpiryByLocalClock => by(&[EqualReplicas], 20),
        Flaw::OutcomesByChance => by(&[EqualReplicas], 20),
        Flaw::CertificateUnchecked => by(&[Authority], 20),
        Flaw::SignatureUnchecked => by(&[Authority], 20),
        Flaw::VerdictsShifted => by(&[Authority], 20),
        Flaw::UnknownIsRefused => by(&[Authority, Acknowledgements], 40),
        Flaw::StatePastLog => by(&[EqualReplicas], 100),
        Flaw::VoteBeforeSync => by_kinds(&[SimFault::SplitVote], &[EqualReplicas, Acknowledgements], 400),
        Flaw::DeafLeaderKeepsLeading => by_kinds(&[SimFault::IsolateLeader], &[Availability], 20),
        Flaw::AddresseeUnchecked => by_kinds(&[SimFault::SwapAddresses], &[Identity], 10),
        Flaw::ClusterUnchecked => by_kinds(&[SimFault::SecondLedger], &[Identity], 10),
        Flaw::IncarnationKept => by_kinds(&[SimFault::RestoreBeside], &[Identity], 10),
        Flaw::RemovedUnchecked => by_kinds(&[SimFault::ReplaceNode, SimFault::StartRemovedNode], &[Identity], 10),
        Flaw::EmptyNodeVotes => by_kinds(&[SimFault::StartEmptyNode], &[Identity], 20),
        Flaw::StartsUnchecked | Flaw::AcknowledgedUnchecked | Flaw::ExclusionForgotten => {
            by_kinds(&[SimFault::RollBackDisk], &[Identity], 10)
        }
        Flaw::SecondCopyUnchecked => by_kinds(&[SimFault::CloneDisk], &[Identity], 10),
        Flaw::HeadsComparedAtOneBatch => by(&[EqualReplicas], 60),
        Flaw::ReferenceForgottenWithHistory => by_desks(&[SimFault::LoseDeskDisk], &[AtMostOnce]),
        Flaw::SpellingsDiffer | Flaw::SwapHasOneReference => by_desks(&[], &[AtMostOnce]),
        Flaw::DecimalsRescale | Flaw::ItemsOvertake => by_desks(&[], &[AsInstructed]),
        Flaw::DryRunSettles | Flaw::HoldLeavesProposal | Flaw::JournalTakenAsCurrent => {
            by_desks(&[], &[CorrectResponses])
        }
        Flaw::UnknownHasNoEffect => by_desks(&[SimFault::StallDesk, SimFault::ChangeWeather], &[CorrectResponses]),
        Flaw::RestoreUnnoticed => by_desks(&[SimFault::Restore], &[CorrectResponses]),
        Flaw::PositionOfAnyHistory => by_desks(&[SimFault::Restore], &[Delivery]),
        Flaw::GapUntold | Flaw::OldProposalsUnlisted => by_desks(&[SimFault::PauseDesk], &[Delivery]),
        Flaw::LockedFundsUncounted => by_desks(&[], &[Balances]),
        Flaw::ConfinementIgnored => by_desks(&[], &[Property::Privacy]),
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

fn swapped((flaw, found_by, words): (Flaw, &'static [Property], &'static str)) -> BugSearch {
    let simulate = with_flaw(flaw, crate::swaps::with_swaps);
    let (name, sentence) = (flaw.to_string(), flaw.sentence());
    BugSearch { name, sentence, layer: "swaps", found_by, words, stopped_by: &[], seeds: 20, simulate }
}

/// Bugs that the bookkeeping workload must detect, each with the expected properties and message.
const BOOKKEEPING_BUGS: [(Flaw, &[Property], &str); 2] = [
    (Flaw::ChangeWithoutEvent, &[Property::Balances], "add up to"),
    (Flaw::BalanceCursorReadFirst, &[Property::Balances], "but its balance is"),
];

fn books(bug: (Flaw, &'static [Property], &'static str)) -> BugSearch {
    BugSearch { layer: "books", simulate: with_flaw(bug.0, crate::sdk::with_books), ..sdk(bug) }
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

fn sdk((flaw, found_by, words): (Flaw, &'static [Property], &'static str)) -> BugSearch {
    let simulate = with_flaw(flaw, crate::sdk::with_sdk);
    let (name, sentence) = (flaw.to_string(), flaw.sentence());
    BugSearch { name, sentence, layer: "applications", found_by, words, stopped_by: &[], seeds: 40, simulate }
}

/// Bugs that appear on private ledgers, each with the expected message and whether the simulation needs desks.
const PRIVACY_BUGS: [(Flaw, &str, bool); 5] = [
    (Flaw::PassUnverified, "shows an outsider", false),
    (Flaw::OthersTermsShown, "ListProposals by terms shows an outsider", false),
    (Flaw::OthersRecordsShown, "WatchUpdates shows an outsider", false),
    (Flaw::CounterpartiesMixed, "different counterparties", true),
    (Flaw::BalanceShown, "more than it pays", true),
];

fn private((flaw, words, desks): (Flaw, &'static str, bool)) -> BugSearch {
    let simulate = with_flaw(flaw, move |seed| SimulationOptions { desks, ..crate::privacy::private(seed) });
    let (name, sentence, found_by) = (flaw.to_string(), flaw.sentence(), &[Property::Privacy]);
    BugSearch { name, sentence, layer: "private ledgers", found_by, words, stopped_by: &[], seeds: 100, simulate }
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

fn kept((flaw, found_by, words): (Flaw, &'static [Property], &'static str)) -> BugSearch {
    let simulate = with_flaw(flaw, crate::day::day);
    let (name, sentence) = (flaw.to_string(), flaw.sentence());
    BugSearch { name, sentence, layer: "settlement days", found_by, words, stopped_by: &[], seeds: 100, simulate }
}

fn stolen((flaw, key, found_by, words): (Flaw, StolenKey, &'static [Property], &'static str)) -> BugSearch {
    let simulate = with_flaw(flaw, move |seed| crate::governors::calm(seed, true, &[key]));
    let (name, sentence) = (flaw.to_string(), flaw.sentence());
    BugSearch { name, sentence, layer: "thief", found_by, words, stopped_by: &[], seeds: 20, simulate }
}

#[test]
fn every_bug_of_governance_is_found_by_a_thief_with_one_key() {
    let searches: Vec<BugSearch> = GOVERNANCE_BUGS.map(stolen).into_iter().filter(is_wanted).collect();
    if !searches.is_empty() {
        find_bugs(&searches);
    }
}

fn with_flaw(
    flaw: Flaw,
    options: impl Fn(u64) -> SimulationOptions + Sync + 'static,
) -> Box<dyn Fn(u64) -> SeedReport + Sync> {
    Box::new(move |seed| {
        flaws::plant(Some(flaw));
        let report = simulate(&options(seed));
        flaws::plant(None);
        report
    })
}

fn simulate_with(flaw: Flaw, kinds: &'static [SimFault], desks: bool) -> Box<dyn Fn(u64) -> SeedReport + Sync> {
    with_flaw(flaw, move |seed| SimulationOptions { kinds: kinds.to_vec(), desks, ..SimulationOptions::new(seed) })
}

fn simulated(flaw: Flaw) -> Option<BugSearch> {
    let ExpectedDetection { found_by, stopped_by, seeds, kinds, desks } = expected_detection(flaw)?;
    let simulate = simulate_with(flaw, kinds, desks);
    let (name, sentence, layer, words) =
        (flaw.to_string(), flaw.sentence(), if desks { "desks" } else { "simulation" }, "");
    Some(BugSearch { name, sentence, layer, found_by, words, stopped_by, seeds, simulate })
}

fn proved((flaw, seeds): (Flaw, u64)) -> BugSearch {
    let (name, sentence, layer, words) = (flaw.to_string(), flaw.sentence(), "prover", "raises an alarm over batch");
    let (found_by, stopped_by): (&[Property], &[&str]) = (&[Attestations], &[]);
    BugSearch { name, sentence, layer, found_by, words, stopped_by, seeds, simulate: simulate_with(flaw, &[], false) }
}

#[test]
fn every_bug_of_production_code_is_found_by_the_check_meant_for_it() {
    let searches = Flaw::ALL
        .iter()
        .copied()
        .filter_map(simulated)
        .chain(PROVER_DETECTED_BUGS.map(proved))
        .chain(SWAP_BUGS.map(swapped))
        .chain(SDK_BUGS.map(sdk))
        .chain(BOOKKEEPING_BUGS.map(books))
        .chain(PRIVACY_BUGS.map(private))
        .chain(SETTLEMENT_DAY_BUGS.map(kept));
    let searches: Vec<BugSearch> = searches.filter(is_wanted).collect();
    if !searches.is_empty() || !GOVERNANCE_BUGS.map(stolen).iter().any(is_wanted) {
        find_bugs(&searches);
    }
}

/// Randomly generated impairments must expose both a stall and a needless election, without a scripted scenario.
#[test]
fn generated_impairments_find_bugs_in_the_rules_about_progress() {
    let search = |(flaw, words): (Flaw, &'static str)| {
        let simulate = with_flaw(flaw, crate::availability::impaired);
        let (name, sentence) = (flaw.to_string(), flaw.sentence());
        BugSearch {
            name,
            sentence,
            layer: "impairments",
            found_by: &[Availability],
            words,
            stopped_by: &[],
            seeds: 1_000,
            simulate,
        }
    };
    let bugs = [(Flaw::StalledLeaderStays, "committed"), (Flaw::PauseSilencesLeader, "elections")];
    let searches: Vec<_> = bugs.map(search).into_iter().filter(is_wanted).collect();
    if !searches.is_empty() {
        find_bugs(&searches);
    }
}
