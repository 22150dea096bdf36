//! Tests that the checks detect bugs that are injected into production code. The bugs exist only in builds with the
//! feature `injected-bugs`.

use std::env;

use crate::bug_search::{BugSearch, find_bugs};
use chaos_tests::check::Property::{self, *};
use chaos_tests::sim::fault::SimFault;
use chaos_tests::sim::stolen_keys::StolenKey;
use chaos_tests::{SeedReport, SimulationOptions, simulate};
use injected_bugs::InjectedBug;

/// The environment variable that restricts the test to a comma-separated list of bug names.
const BUG_FILTER_VARIABLE: &str = "SERIATIM_SIM_BUG";

fn is_selected(search: &BugSearch) -> bool {
    env::var(BUG_FILTER_VARIABLE).ok().is_none_or(|only| only.split(',').any(|name| name == search.name))
}

/// Describes how a simulation is expected to detect an injected bug.
struct ExpectedDetection {
    expected_properties: &'static [Property],
    /// Messages of production checks that stop a node because of the bug.
    expected_stop_messages: &'static [&'static str],
    /// The number of seeds within which the bug must be detected.
    seeds_max: u64,
    /// The fault kinds with which to run the bug. If empty, each seed draws its own.
    fault_kinds: &'static [SimFault],
    needs_desks: bool,
}

const fn detected_by(expected_properties: &'static [Property], seeds_max: u64) -> Option<ExpectedDetection> {
    Some(ExpectedDetection {
        expected_properties,
        expected_stop_messages: &[],
        seeds_max,
        fault_kinds: &[],
        needs_desks: false,
    })
}

/// Expects the bug to be detected with only the fault `kinds` enabled. Use this for a bug that needs several faults of
/// those kinds, and rarely appears when all kinds are mixed.
const fn detected_with_faults(
    kinds: &'static [SimFault],
    expected_properties: &'static [Property],
    seeds_max: u64,
) -> Option<ExpectedDetection> {
    Some(ExpectedDetection {
        expected_properties,
        expected_stop_messages: &[],
        seeds_max,
        fault_kinds: kinds,
        needs_desks: false,
    })
}

/// Expects detection by the simulation with desks.
const fn detected_with_desks(
    kinds: &'static [SimFault],
    expected_properties: &'static [Property],
) -> Option<ExpectedDetection> {
    Some(ExpectedDetection {
        expected_properties,
        expected_stop_messages: &[],
        seeds_max: 200,
        fault_kinds: kinds,
        needs_desks: true,
    })
}

const fn detected_by_node_check(
    expected_properties: &'static [Property],
    expected_stop_messages: &'static [&'static str],
    seeds_max: u64,
) -> Option<ExpectedDetection> {
    Some(ExpectedDetection {
        expected_properties,
        expected_stop_messages,
        seeds_max,
        fault_kinds: &[],
        needs_desks: false,
    })
}

/// Returns the check that must detect a bug in a simulation, or `None` if another test layer detects it
/// (`injected_bugs_are_detected`). Simulations cannot detect these bugs:
/// - A lost truncation does harm only if a crash hits a window of milliseconds.
/// - openraft itself ignores an old snapshot, so `sequencer/src/durability.rs` finds that bug without openraft.
/// - Simulated validators of an earlier set are honest, and nothing forges a prover's chain.
const fn expected_detection(bug: InjectedBug) -> Option<ExpectedDetection> {
    match bug {
        InjectedBug::AppendBeforeSync => detected_by(&[EqualReplicas, Acknowledgements], 60),
        InjectedBug::SyncErrorSwallowed => detected_by(&[EqualReplicas, Acknowledgements], 100),
        InjectedBug::PurgeBeforeFlush => detected_by(&[EqualReplicas, Acknowledgements, AppendOnly], 60),
        InjectedBug::NonAtomicFlush => detected_by_node_check(&[], &["do not add up to the head"], 60),
        InjectedBug::ReadWithoutMajority => detected_by(&[RealTime], 20),
        InjectedBug::ReadWithoutWaiting => detected_by(&[Reads], 60),
        InjectedBug::NoDeduplication => detected_by(&[OneOutcome], 20),
        InjectedBug::KeyFilterStartsEmpty => {
            detected_by(&[OneOutcome, Outcomes, EqualReplicas, Reads, Acknowledgements], 40)
        }
        InjectedBug::StaleFilterLoaded => {
            detected_by(&[OneOutcome, Outcomes, EqualReplicas, Reads, Acknowledgements], 200)
        }
        InjectedBug::StaleInputs => detected_by(&[SingleSpend, Outcomes], 40),
        InjectedBug::OutputConflictsIgnored => detected_by(&[SingleSpend, Outcomes], 40),
        InjectedBug::AllocationNotConsumed => detected_by(&[SingleSpend, Outcomes], 20),
        InjectedBug::TermsSettleAgain | InjectedBug::ReferenceUsedAgain => detected_by(&[Outcomes], 40),
        InjectedBug::GroupPartlyApplied => detected_by(&[Atomicity, Outcomes], 20),
        InjectedBug::LogTimeRunsBackwards => detected_by(&[AppendOnly], 40),
        InjectedBug::LogTimeStopsAdvancing => detected_by(&[LogTime], 20),
        InjectedBug::SingleClockTrusted => detected_with_faults(&[SimFault::JumpClock], &[LogTime], 40),
        InjectedBug::ClockStepFollowed => detected_with_faults(&[SimFault::StepAllClocks], &[LogTime], 10),
        InjectedBug::ExpiryByLocalClock => detected_by(&[EqualReplicas], 20),
        InjectedBug::NondeterministicOutcomes => detected_by(&[EqualReplicas], 20),
        InjectedBug::CertificateUnchecked => detected_by(&[Authority], 20),
        InjectedBug::SignatureUnchecked => detected_by(&[Authority], 20),
        InjectedBug::VerdictsShifted => detected_by(&[Authority], 20),
        InjectedBug::TimeoutReportedAsRefusal => detected_by(&[Authority, Acknowledgements], 40),
        InjectedBug::UncommittedEntriesApplied => detected_by(&[EqualReplicas], 100),
        InjectedBug::VoteBeforeSync => {
            detected_with_faults(&[SimFault::SplitVote], &[EqualReplicas, Acknowledgements], 400)
        }
        InjectedBug::IsolatedLeaderBlocksElections => {
            detected_with_faults(&[SimFault::IsolateLeader], &[Availability], 20)
        }
        InjectedBug::AddresseeUnchecked => detected_with_faults(&[SimFault::SwapAddresses], &[Identity], 10),
        InjectedBug::ClusterUnchecked => detected_with_faults(&[SimFault::SecondLedger], &[Identity], 10),
        InjectedBug::IncarnationReused => detected_with_faults(&[SimFault::RestoreBeside], &[Identity], 10),
        InjectedBug::RemovedNodeAccepted => {
            detected_with_faults(&[SimFault::ReplaceNode, SimFault::StartRemovedNode], &[Identity], 10)
        }
        InjectedBug::EmptyNodeVotes => detected_with_faults(&[SimFault::StartEmptyNode], &[Identity], 20),
        InjectedBug::ProcessStartsUnchecked
        | InjectedBug::AcknowledgedEntriesUnchecked
        | InjectedBug::ExclusionNotPersisted => detected_with_faults(&[SimFault::RollBackDisk], &[Identity], 10),
        InjectedBug::DuplicateProcessAccepted => detected_with_faults(&[SimFault::CloneDisk], &[Identity], 10),
        InjectedBug::HeadsComparedOnlyAtSameBatch => detected_by(&[EqualReplicas], 60),
        InjectedBug::ReferencePrunedWithHistory => detected_with_desks(&[SimFault::LoseDeskDisk], &[AtMostOnce]),
        InjectedBug::ReferencesNotNormalised | InjectedBug::SwapOmitsCounterpartyReference => {
            detected_with_desks(&[], &[AtMostOnce])
        }
        InjectedBug::MinorUnitsReadAsWholeUnits | InjectedBug::SameReferenceItemsReordered => {
            detected_with_desks(&[], &[AsInstructed])
        }
        InjectedBug::DryRunSettles | InjectedBug::HoldLeavesProposalOpen | InjectedBug::JournalFreshnessUnchecked => {
            detected_with_desks(&[], &[CorrectResponses])
        }
        InjectedBug::UnknownOutcomeReportedAsNoEffect => {
            detected_with_desks(&[SimFault::StallDesk, SimFault::ChangeWeather], &[CorrectResponses])
        }
        InjectedBug::RestoreUnnoticed => detected_with_desks(&[SimFault::Restore], &[CorrectResponses]),
        InjectedBug::ForeignCursorAccepted => detected_with_desks(&[SimFault::Restore], &[Delivery]),
        InjectedBug::EventGapUnreported | InjectedBug::OldProposalsUnlisted => {
            detected_with_desks(&[SimFault::PauseDesk], &[Delivery])
        }
        InjectedBug::LockedFundsUncounted => detected_with_desks(&[], &[Balances]),
        InjectedBug::TokenScopeIgnored => detected_with_desks(&[], &[Property::Privacy]),
        // Simulations of private ledgers detect these bugs. See `PRIVACY_BUGS`.
        InjectedBug::ReadCredentialUnverified
        | InjectedBug::OtherPartiesTermsDisclosed
        | InjectedBug::OtherPartiesRecordsDisclosed
        | InjectedBug::CounterpartiesMixed
        | InjectedBug::BalanceRevealedToCounterparty => None,
        // Settlement day simulations detect these bugs. See `SETTLEMENT_DAY_BUGS`.
        InjectedBug::SettledBeforeDate
        | InjectedBug::HoldOrCancelAcknowledgedEarly
        | InjectedBug::SelfApprovalAllowed
        | InjectedBug::HoldOrCancelNotPublished
        | InjectedBug::ImmediateInstructionIgnoresHold
        | InjectedBug::CatchUpSkipped
        | InjectedBug::LeaseNotAwaited
        | InjectedBug::RepeatedHoldNotPublished
        | InjectedBug::TradeFileHoldNotPublished
        | InjectedBug::HoldScanEndsAtPrunedRecord
        | InjectedBug::HoldRecordsLostAfterKeyRotation
        | InjectedBug::InFlightPaymentIgnored
        | InjectedBug::UnseenAmendmentApproved
        | InjectedBug::AnyoneReleasesHold
        | InjectedBug::TodayByLocalClock
        | InjectedBug::DailyTotalIgnored
        | InjectedBug::FundedLegNotReserved
        | InjectedBug::DeskSettingsNotBackedUp
        | InjectedBug::CancellationsNotRepublished
        | InjectedBug::SettlementDespiteHoldUnreported
        | InjectedBug::ToleranceUnlimited
        | InjectedBug::RepeatedOfferChangesTerms
        | InjectedBug::IncomingFundsUnnoticed
        | InjectedBug::LargeInstructionsStarve
        | InjectedBug::StatementOmitsMovements => None,
        // Scripted simulations detect these bugs. See the `scenarios` module.
        InjectedBug::CorruptReadUnreported
        | InjectedBug::ScrubFindingIgnored
        | InjectedBug::SnapshotSentUnverified
        | InjectedBug::SnapshotReceivedUnverified
        | InjectedBug::CorruptLeaderStays
        | InjectedBug::RepairIgnoresQuorum
        | InjectedBug::RepairsOverlap
        | InjectedBug::RepairWithoutSource
        | InjectedBug::HeartbeatTimeoutIsInterval
        | InjectedBug::InFlightLimitIgnoresLatency
        | InjectedBug::InFlightLimitIgnoresDisk
        | InjectedBug::ValidatorSpeedIgnored
        | InjectedBug::QueueIgnoresClients
        | InjectedBug::PreferredLeaderReturnsImmediately
        | InjectedBug::ReceiptWaitsForAll
        | InjectedBug::WholeLogBisected
        | InjectedBug::NoRelayToLeader
        | InjectedBug::NoPeerCertificates
        | InjectedBug::SuccessorUnchecked
        | InjectedBug::TransferWithoutBackoff
        | InjectedBug::StalledLeaderStays
        | InjectedBug::FailedLeaderReturns
        | InjectedBug::LeaderStepsDownWithoutBetterCandidate
        | InjectedBug::TimeoutIgnoresProgress
        | InjectedBug::BundleProposedAgain
        | InjectedBug::SuccessorLacksCommittedEntries
        | InjectedBug::ElectionsWithoutBackoff
        | InjectedBug::LatePreVoteRestartsElection
        | InjectedBug::VotersCompeteWithSuccessor
        | InjectedBug::StoppingNodeCampaigns
        | InjectedBug::StoppingNodeHoldsReads
        | InjectedBug::RestartForgetsClockStep
        | InjectedBug::LogTimeAheadStands
        | InjectedBug::SingleNodeSetsClientTime
        | InjectedBug::DiskReserveIgnored
        | InjectedBug::FullNodeStoresBundles
        | InjectedBug::FullClusterNeverPrunes
        | InjectedBug::ShortPauseStopsHeartbeats
        | InjectedBug::SlowFollowerStaysReady
        | InjectedBug::RepairFromStaleSource
        | InjectedBug::RepairKeepsConflictingLog
        | InjectedBug::RepairDropsLogTail
        | InjectedBug::RepairLowersVote
        | InjectedBug::RepairHidesRollback
        | InjectedBug::RepairFromOneMember
        | InjectedBug::RepairIgnoresNewMembers
        | InjectedBug::SinglePeerRemovalClaimAccepted
        | InjectedBug::JoinUnchecked
        | InjectedBug::SupersededWithoutApproval
        | InjectedBug::ParallelRestoreUnchecked
        | InjectedBug::OriginalDiskRejected => None,
        // A scripted simulation detects these bugs. See `scenarios::policies`.
        InjectedBug::FoundingKeyNotRetired
        | InjectedBug::RetiredPolicyAccepted
        | InjectedBug::RotationWaitsForNextBatch
        | InjectedBug::QuorumThresholdIgnored
        | InjectedBug::ForeignKeysAccepted
        | InjectedBug::SignerCheckEndsEarly
        | InjectedBug::PolicySignatureUnchecked
        | InjectedBug::SpendKeysChangePolicy
        | InjectedBug::KeyPossessionUnchecked
        | InjectedBug::UnreachableThresholdAccepted
        | InjectedBug::PolicyChangeReplayed
        | InjectedBug::RecoveryReplayed
        | InjectedBug::RecoveryDelayIgnored
        | InjectedBug::ClockJumpCompletesRecovery
        | InjectedBug::VetoIgnored
        | InjectedBug::RetiredCredentialAccepted
        | InjectedBug::StreamOutlivesRotation
        | InjectedBug::UnauthorisedDuplicateDisclosed
        | InjectedBug::RetiredKeyRejectionReportedAsFinal
        | InjectedBug::StoredPoliciesOverlooked => None,
        // A scripted simulation detects this bug. See `scenarios::restore_hold`.
        InjectedBug::RestoredClusterOpensEarly => None,
        // The swap workload detects these bugs. See `SWAP_BUGS`.
        InjectedBug::SwapNetChangeUnchecked | InjectedBug::SignedSwapAbandonedEarly => None,
        // Applications on the settlement API detect these bugs. See `SDK_BUGS`.
        InjectedBug::EarlierAttemptNotLookedUp
        | InjectedBug::RepeatContentUnchecked
        | InjectedBug::NotAfterIgnored
        | InjectedBug::CursorSkipsRestOfBatch
        | InjectedBug::PaymentWithoutReference => None,
        // The bookkeeping workload detects these bugs. See `BOOKKEEPING_BUGS`.
        InjectedBug::ChangeWithoutEvent
        | InjectedBug::BalanceCursorReadFirst
        | InjectedBug::CaptureOmitsOnwardLeg
        | InjectedBug::ExpiredHoldLeftLocked => None,
        // The workload of issuer controls detects these bugs. See `CONTROLS_BUGS`.
        InjectedBug::FreezeIgnored | InjectedBug::ForceWithoutController | InjectedBug::RestoreUndoesFreeze => None,
        // The simulated attacker exposes these bugs. See `GOVERNANCE_BUGS`.
        InjectedBug::UnsignedChangeApplied
        | InjectedBug::OneGovernorSuffices
        | InjectedBug::ChangeEpochUnchecked
        | InjectedBug::VotersUnchecked
        | InjectedBug::RestoreUnapproved
        | InjectedBug::SnapshotNotCosigned => None,
        InjectedBug::TruncationBeforeSync
        | InjectedBug::OldSnapshotInstalled
        | InjectedBug::JointConsensusSkipped
        | InjectedBug::NettingUnchecked
        | InjectedBug::OldEpochAccepted
        | InjectedBug::BundleNotRecheckedAfterValidatorChange
        | InjectedBug::StalePrefetchUsed
        | InjectedBug::QueryIgnoresFlush
        | InjectedBug::SubscriberSkipsBatch
        | InjectedBug::StalePrecomputedEffects
        | InjectedBug::UnattestedBatchesPruned
        | InjectedBug::SkippedBatchesAttested
        | InjectedBug::UnarchivedBatchesPruned
        | InjectedBug::ArchiveGapConfirmed
        | InjectedBug::UnverifiedCopyArchived
        | InjectedBug::SecondRepositoryConfirms
        | InjectedBug::DamagedArchiveNotRepaired
        | InjectedBug::NeededCheckpointDeleted
        | InjectedBug::AttestedWithoutCheckpoint
        | InjectedBug::LateAttestationIgnored
        | InjectedBug::AttestationLinkUnchecked => None,
    }
}

/// Bugs that the provers must also detect independently, by refusing to attest, each with the maximum number of seeds.
const PROVER_DETECTED_BUGS: [(InjectedBug, u64); 5] = [
    (InjectedBug::StaleInputs, 200),
    (InjectedBug::OutputConflictsIgnored, 200),
    (InjectedBug::GroupPartlyApplied, 40),
    (InjectedBug::TermsSettleAgain, 200),
    (InjectedBug::ReferenceUsedAgain, 200),
];

/// Bugs that an attacker with one stolen key must expose on a governed ledger, each with the expected properties and
/// message.
const GOVERNANCE_BUGS: [(InjectedBug, StolenKey, &[Property], &str); 6] = [
    (InjectedBug::UnsignedChangeApplied, StolenKey::Node, &[Governors], "that no governor has signed"),
    (
        InjectedBug::OneGovernorSuffices,
        StolenKey::Governor,
        &[Governors],
        "that 1 of the 2 required governors",
    ),
    (InjectedBug::ChangeEpochUnchecked, StolenKey::Operator, &[Governors], "that was signed for epoch"),
    (
        InjectedBug::VotersUnchecked,
        StolenKey::Node,
        &[Governors],
        "against the governors' signed membership",
    ),
    (
        InjectedBug::RestoreUnapproved,
        StolenKey::Operator,
        &[Governors],
        "before the governors approved the restore",
    ),
    (InjectedBug::SnapshotNotCosigned, StolenKey::Node, &[Authority], "has installed a forged snapshot"),
];

/// Bugs that the swap workload must detect, each with the expected properties and message.
const SWAP_BUGS: [(InjectedBug, &[Property], &str); 2] = [
    (InjectedBug::SwapNetChangeUnchecked, &[AsInstructed], "differs from the terms"),
    (InjectedBug::SignedSwapAbandonedEarly, &[CorrectResponses], "that a swap failed"),
];

fn swap_search(
    (bug, expected_properties, expected_message): (InjectedBug, &'static [Property], &'static str),
) -> BugSearch {
    let simulate = with_injected_bug(bug, crate::swaps::swap_options);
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
const BOOKKEEPING_BUGS: [(InjectedBug, &[Property], &str); 4] = [
    (InjectedBug::CaptureOmitsOnwardLeg, &[Property::AsInstructed], "no write has requested"),
    (InjectedBug::ExpiredHoldLeftLocked, &[Property::Recovery], "an abandoned hold is still locked"),
    (InjectedBug::ChangeWithoutEvent, &[Property::Balances], "add up to"),
    (InjectedBug::BalanceCursorReadFirst, &[Property::Balances], "but its balance is"),
];

fn bookkeeping_search(bug: (InjectedBug, &'static [Property], &'static str)) -> BugSearch {
    BugSearch { layer: "books", simulate: with_injected_bug(bug.0, crate::sdk::bookkeeping_options), ..sdk_search(bug) }
}

/// Bugs that the workload of issuer controls must detect, each with the expected properties and message.
const CONTROLS_BUGS: [(InjectedBug, &[Property], &str); 3] = [
    (InjectedBug::FreezeIgnored, &[Outcomes], "MissingSigner"),
    (InjectedBug::ForceWithoutController, &[Authority], "without the controller"),
    (InjectedBug::RestoreUndoesFreeze, &[AsInstructed], "despite an acknowledged freeze"),
];

fn controls_search(bug: (InjectedBug, &'static [Property], &'static str)) -> BugSearch {
    let fault_kinds = Vec::from_iter((bug.0 == InjectedBug::RestoreUndoesFreeze).then_some(SimFault::Restore));
    let options =
        move |seed| SimulationOptions { fault_kinds: fault_kinds.clone(), ..crate::sdk::controls_options(seed) };
    BugSearch { layer: "controls", simulate: with_injected_bug(bug.0, options), ..sdk_search(bug) }
}

/// Bugs that applications on the settlement API must detect, each with the expected properties and message.
const SDK_BUGS: [(InjectedBug, &[Property], &str); 6] = [
    (InjectedBug::SubscriberSkipsBatch, &[Delivery], "the stream skipped"),
    (
        InjectedBug::EarlierAttemptNotLookedUp,
        &[CorrectResponses],
        "the reference had been used before the call",
    ),
    (InjectedBug::RepeatContentUnchecked, &[CorrectResponses], "that settlement has different content"),
    (InjectedBug::NotAfterIgnored, &[AsInstructed], "despite its not_after"),
    (InjectedBug::CursorSkipsRestOfBatch, &[Delivery], "the stream skipped"),
    (InjectedBug::PaymentWithoutReference, &[AtMostOnce], "without a reference"),
];

fn sdk_search(
    (bug, expected_properties, expected_message): (InjectedBug, &'static [Property], &'static str),
) -> BugSearch {
    let simulate = with_injected_bug(bug, crate::sdk::sdk_options);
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
const PRIVACY_BUGS: [(InjectedBug, &str, bool); 5] = [
    (InjectedBug::ReadCredentialUnverified, "shows an outsider", false),
    (InjectedBug::OtherPartiesTermsDisclosed, "ListProposals by terms shows an outsider", false),
    (InjectedBug::OtherPartiesRecordsDisclosed, "WatchUpdates shows an outsider", false),
    (InjectedBug::CounterpartiesMixed, "different counterparties", true),
    (InjectedBug::BalanceRevealedToCounterparty, "more than it pays", true),
];

fn privacy_search((bug, expected_message, desks): (InjectedBug, &'static str, bool)) -> BugSearch {
    let simulate = with_injected_bug(bug, move |seed| SimulationOptions {
        runs_desks: desks,
        ..crate::privacy::private_ledger_options(seed)
    });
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
const SETTLEMENT_DAY_BUGS: [(InjectedBug, &[Property], &str); 25] = [
    (InjectedBug::HoldRecordsLostAfterKeyRotation, &[AsInstructed], "settles after a rotation"),
    (InjectedBug::RepeatedHoldNotPublished, &[AsInstructed], "after a repeated hold"),
    (InjectedBug::TradeFileHoldNotPublished, &[AsInstructed], "another desk's offer"),
    (InjectedBug::HoldScanEndsAtPrunedRecord, &[AsInstructed], "markers were pruned"),
    (InjectedBug::HoldOrCancelNotPublished, &[AsInstructed], "a stopped payment settles"),
    (InjectedBug::ImmediateInstructionIgnoresHold, &[AsInstructed], "a stopped payment settles"),
    (InjectedBug::CatchUpSkipped, &[AsInstructed], "at a desk that was behind"),
    (InjectedBug::LeaseNotAwaited, &[AsInstructed], "at a desk that was behind"),
    (InjectedBug::InFlightPaymentIgnored, &[AsInstructed], "that was in flight"),
    (InjectedBug::UnseenAmendmentApproved, &[AsInstructed], "an unseen amendment"),
    (InjectedBug::AnyoneReleasesHold, &[AsInstructed], "after Hold"),
    (InjectedBug::TodayByLocalClock, &[AsInstructed], "a wrong clock"),
    (InjectedBug::DailyTotalIgnored, &[AsInstructed], "daily threshold"),
    (InjectedBug::FundedLegNotReserved, &[Recovery], "both legs have arrived"),
    (InjectedBug::DeskSettingsNotBackedUp, &[AsInstructed], "the loss of a file"),
    (InjectedBug::CancellationsNotRepublished, &[AsInstructed], "a restore of the ledger"),
    (InjectedBug::SettlementDespiteHoldUnreported, &[CorrectResponses], "no exception"),
    (InjectedBug::SettledBeforeDate, &[AsInstructed], "before its date"),
    (InjectedBug::HoldOrCancelAcknowledgedEarly, &[AsInstructed], "settles"),
    (InjectedBug::SelfApprovalAllowed, &[AsInstructed], "an author approves"),
    (InjectedBug::ToleranceUnlimited, &[AsInstructed], "other than they are written"),
    (InjectedBug::RepeatedOfferChangesTerms, &[AtMostOnce], "and again"),
    (InjectedBug::IncomingFundsUnnoticed, &[Recovery], "stays LackingFunds"),
    (InjectedBug::LargeInstructionsStarve, &[Recovery], "takes the funds"),
    (InjectedBug::StatementOmitsMovements, &[Balances], "does not add up"),
];

fn settlement_day_search(
    (bug, expected_properties, expected_message): (InjectedBug, &'static [Property], &'static str),
) -> BugSearch {
    let simulate = with_injected_bug(bug, crate::day::settlement_day_options);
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
    (bug, key, expected_properties, expected_message): (InjectedBug, StolenKey, &'static [Property], &'static str),
) -> BugSearch {
    let simulate = with_injected_bug(bug, move |seed| crate::governors::fault_free_options(seed, true, &[key]));
    let (name, description) = (bug.to_string(), bug.sentence());
    BugSearch {
        name,
        description,
        layer: "stolen keys",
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
    bug: InjectedBug,
    options: impl Fn(u64) -> SimulationOptions + Sync + 'static,
) -> Box<dyn Fn(u64) -> SeedReport + Sync> {
    Box::new(move |seed| {
        injected_bugs::inject(Some(bug));
        let report = simulate(&options(seed));
        injected_bugs::inject(None);
        report
    })
}

fn simulator_with_bug(
    bug: InjectedBug,
    kinds: &'static [SimFault],
    desks: bool,
) -> Box<dyn Fn(u64) -> SeedReport + Sync> {
    with_injected_bug(bug, move |seed| SimulationOptions {
        fault_kinds: kinds.to_vec(),
        runs_desks: desks,
        ..SimulationOptions::new(seed)
    })
}

fn simulation_search(bug: InjectedBug) -> Option<BugSearch> {
    let ExpectedDetection {
        expected_properties,
        expected_stop_messages,
        seeds_max,
        fault_kinds: kinds,
        needs_desks: desks,
    } = expected_detection(bug)?;
    let simulate = simulator_with_bug(bug, kinds, desks);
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

fn prover_search((bug, seeds_max): (InjectedBug, u64)) -> BugSearch {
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
        simulate: simulator_with_bug(bug, &[], false),
    }
}

#[test]
fn every_bug_injected_into_production_code_is_found_by_its_intended_check() {
    let searches = InjectedBug::ALL
        .iter()
        .copied()
        .filter_map(simulation_search)
        .chain(PROVER_DETECTED_BUGS.map(prover_search))
        .chain(SWAP_BUGS.map(swap_search))
        .chain(SDK_BUGS.map(sdk_search))
        .chain(BOOKKEEPING_BUGS.map(bookkeeping_search))
        .chain(CONTROLS_BUGS.map(controls_search))
        .chain(PRIVACY_BUGS.map(privacy_search))
        .chain(SETTLEMENT_DAY_BUGS.map(settlement_day_search));
    let searches: Vec<BugSearch> = searches.filter(is_selected).collect();
    if !searches.is_empty() || !GOVERNANCE_BUGS.map(governance_search).iter().any(is_selected) {
        find_bugs(&searches);
    }
}

/// Randomly generated network and node faults must expose both a stall and a needless election, without a scripted
/// scenario.
#[test]
fn generated_impairments_expose_injected_liveness_bugs() {
    let search = |(bug, expected_message): (InjectedBug, &'static str)| {
        let simulate = with_injected_bug(bug, crate::availability::impairment_options);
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
    let bugs = [(InjectedBug::StalledLeaderStays, "committed"), (InjectedBug::ShortPauseStopsHeartbeats, "elections")];
    let searches: Vec<_> = bugs.map(search).into_iter().filter(is_selected).collect();
    if !searches.is_empty() {
        find_bugs(&searches);
    }
}
