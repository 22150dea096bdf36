//! Bugs that can be injected into production code to verify that the tests detect each of them.
//!
//! Production code calls [`is_injected`] at each injection point. Without the feature `injected-bugs`, the result is
//! `false` at compile time, so the build contains no trace of the bug. The release binary does not compile with the
//! feature. With the feature, each thread has at most one injected bug at a time. A simulated cluster runs in one
//! thread, so parallel clusters can have different bugs.

use std::fmt;

/// Whether this build supports bug injection.
pub const COMPILED: bool = cfg!(feature = "injected-bugs");

macro_rules! injected_bugs {
    ($($(#[doc = $doc:literal])+ $name:ident;)+) => {
        /// A bug that a test can inject into production code.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum InjectedBug {
            $($(#[doc = $doc])+ $name,)+
        }

        impl InjectedBug {
            /// Every bug that can be injected.
            pub const ALL: &[Self] = &[$(Self::$name,)+];

            /// A description of the bug in one sentence.
            #[must_use]
            pub const fn sentence(self) -> &'static str {
                match self { $(Self::$name => concat!($($doc),+).trim_ascii(),)+ }
            }
        }
    };
}

injected_bugs! {
    /// Appended log entries are reported as durable as soon as they are queued, before they are synced.
    AppendBeforeSync;
    /// A node grants a vote before the vote is synced to disk.
    VoteBeforeSync;
    /// A truncation of the log is acknowledged as soon as it is queued.
    TruncationBeforeSync;
    /// A failed sync of the log is treated as successful.
    SyncErrorSwallowed;
    /// A snapshot is reported as complete too early, so the log is purged of entries that the state still needs for a
    /// restart.
    PurgeBeforeFlush;
    /// A node installs a snapshot that is older than its current state.
    OldSnapshotInstalled;
    /// A node serves linearizable reads without confirming the leader with a majority.
    ReadWithoutMajority;
    /// Reads do not wait until the replica has reached the requested freshness.
    ReadWithoutWaiting;
    /// The applied log position is written to disk before the state changes that it covers.
    FlushInTwoSteps;
    /// After a restart, the filter of stored ids is empty, so stored ids are reported as absent.
    KeyFilterStartsEmpty;
    /// A stored history filter is loaded although the tables have changed since it was written.
    StaleFilterLoaded;
    /// A query combines rows from before a flush with in-memory overlays from after the flush.
    QueryIgnoresFlush;
    /// A subscriber is not notified of a batch that concerns it while an earlier notification is pending.
    SubscriberSkipsBatch;
    /// A bundle that was prepared ahead is applied although the validator set has changed since.
    PreparedUnderOldValidators;
    /// Prefetched inputs are used although later changes have since been evicted from memory.
    StalePrefetchUsed;
    /// Effects that were computed during replication are used for another entry, or after the state has changed.
    StalePrecomputedEffects;
    /// A transaction that was sequenced before is sequenced again.
    NoDeduplication;
    /// Inputs are validated against the state before the batch, ignoring earlier transactions in the same batch.
    StaleInputs;
    /// An allocation that was returned or settled is not consumed.
    AllocationStays;
    /// The same terms can settle more than once.
    TermsSettleAgain;
    /// A reference of an earlier batch can be used again.
    ReferenceUsedAgain;
    /// A used reference is pruned together with its batch, so it can be used again.
    ReferencePrunedWithHistory;
    /// When a transaction of an atomic group is rejected, the group's earlier transactions stay committed.
    GroupPartlyApplied;
    /// Log time follows the leader's clock even when that clock runs backwards.
    LogTimeRunsBack;
    /// Log time stops advancing at the fiftieth batch.
    LogTimeStandsStill;
    /// Log time follows the leader's clock, however far that clock is from those of the other nodes.
    SingleClockTrusted;
    /// A replica produces outcomes in a random order.
    NondeterministicOutcomes;
    /// Validator certificates are accepted without verifying their signatures.
    CertificateUnchecked;
    /// Signatures of transactions are not verified.
    SignatureUnchecked;
    /// Validation verdicts are shifted, so that each transaction gets the verdict of the previous transaction.
    VerdictsShifted;
    /// A gateway that times out waiting for an outcome reports that the submission had no effect.
    UnknownIsRefused;
    /// Certificates that were issued under an earlier validator set are accepted.
    OldEpochAccepted;
    /// Expiry is checked against the local clock instead of log time.
    ExpiryByLocalClock;
    /// An attestation is stored even if it does not chain to its prover's previous attestation.
    AttestationLinkUnchecked;
    /// Pruning deletes batches that the required provers have not attested.
    UnattestedPruned;
    /// Batches that a prover key has skipped count as proved by it.
    SkippedBatchesAttested;
    /// Pruning deletes batches that the archive has not confirmed.
    UnarchivedPruned;
    /// The backup process confirms the end of its log although earlier batches are missing.
    ArchiveGapConfirmed;
    /// A prover deletes a checkpoint from which it would resume after an attestation that is still in flight.
    NeededCheckpointDeleted;
    /// A prover attests a batch although the ledger may then prune the batches after its newest checkpoint.
    AttestedWithoutCheckpoint;
    /// A prover stops at a pruned batch without checking whether an attestation has committed since it started.
    LateAttestationIgnored;
    /// A learner replaces a voter in one step, without majorities in both the old and the new membership.
    MembersInOneStep;
    /// A restarted node applies and persists its whole log, including entries that no majority has synced.
    StatePastLog;
    /// The dependency analysis finds no conflicts, so transactions that change the same output are resolved
    /// independently.
    ConflictsUnlinked;
    /// A rolled-back disk is accepted although it has no record of one of the member's starts.
    StartsUnchecked;
    /// A rolled-back disk is accepted although it is missing entries that the member has acknowledged.
    AcknowledgedUnchecked;
    /// A restored cluster reuses the incarnation of the original cluster.
    IncarnationReused;
    /// Messages between nodes are accepted without checking the id of the addressed or the responding node.
    AddresseeUnchecked;
    /// Messages between nodes are accepted from any ledger and any incarnation.
    ClusterUnchecked;
    /// Messages from a removed node are accepted, and the node is never notified of its removal.
    RemovedUnchecked;
    /// A node with an empty log votes for any candidate.
    EmptyNodeVotes;
    /// A newly started process is accepted as a member while another process still responds as that member.
    SecondCopyUnchecked;
    /// A node whose disk was rejected by its peers loses the record of that exclusion when it restarts.
    ExclusionNotPersisted;
    /// Replicas compare heads only at one batch, and only when a batch is new.
    HeadsComparedAtOneBatch;
    /// A desk treats different spellings of one reference as different references.
    SpellingsDiffer;
    /// A desk reads an amount without a decimal point as whole units, even if the asset has been used in minor units.
    DecimalsRescale;
    /// The items of a request do not wait for earlier items that have the same reference.
    ItemsOvertake;
    /// A dry run of a trade file executes the file's lines.
    DryRunSettles;
    /// A desk reports that an instruction had no effect although its outcome is unknown.
    UnknownHasNoEffect;
    /// A desk responds to a hold with `not due`, and leaves the instruction's proposal open.
    HoldLeavesProposal;
    /// A desk's swap leaves the counterparty's reference unused.
    SwapHasOneReference;
    /// A node accepts a read credential without verifying its signature.
    ReadCredentialUnverified;
    /// A private ledger reveals the status of any terms to any caller that has a read credential.
    OthersTermsShown;
    /// On a private ledger, updates include the outcome records of all parties.
    OthersRecordsShown;
    /// On a private ledger, a strategy puts settlements with different counterparties into one transaction.
    CounterpartiesMixed;
    /// On a private ledger, a desk pays straight from a shard, whose size the counterparty sees.
    BalanceShown;
    /// A desk lists all its settlements for a caller that has a party-scoped token.
    TokenScopeIgnored;
    /// A desk responds from its journal without checking that the journal has caught up with the ledger.
    JournalTakenAsCurrent;
    /// A desk does not detect that the ledger that its journal follows has been restored.
    RestoreUnnoticed;
    /// A reader's cursor is accepted even if it belongs to a different history.
    ForeignCursorAccepted;
    /// The event feed continues across a gap in the journal without reporting the gap.
    GapUnreported;
    /// After a gap in a desk's journal, open proposals are not reloaded from the ledger's state.
    OldProposalsUnlisted;
    /// Balances omit the funds that are locked in open proposals.
    LockedFundsUncounted;
    /// A party signs a swap without checking the amounts that it receives.
    SwapNetUnchecked;
    /// A party abandons a swap that it has signed, and releases the reserved funds, while the counterparty can still
    /// submit the swap.
    AcceptanceGivenUp;
    /// An unsigned configuration change takes effect on a governed ledger.
    UnsignedChangeApplied;
    /// The signature of one governor is enough, however many are required.
    OneGovernorSuffices;
    /// A signed change takes effect in any epoch.
    ChangeOfAnyEpoch;
    /// Replicas apply membership changes that the governors have not signed.
    VotersUnchecked;
    /// A restored ledger resumes without its governors' approval.
    RestoreUnapproved;
    /// A snapshot is installed although no other node has co-signed it.
    SnapshotNotCosigned;
    /// A queued instruction settles before its date.
    SettledBeforeDate;
    /// A hold or a cancellation is confirmed while the instruction is settling.
    StopAcknowledgedEarly;
    /// The author of an instruction approves it.
    AuthorApproves;
    /// A desk does not record holds and cancellations on the ledger.
    StopStaysLocal;
    /// An immediate instruction is not checked against the holds and cancellations recorded on the ledger.
    ImmediateIgnoresStop;
    /// A desk checks for holds and cancellations without first catching up with the ledger.
    CatchUpSkipped;
    /// A hold or cancellation is acknowledged before the other desks' read leases have expired.
    LeaseNotAwaited;
    /// A repeated hold writes no marker to the ledger.
    RepeatedHoldUnmarked;
    /// A queued file's hold only withdraws the offer that another desk has made.
    FileHoldStaysLocal;
    /// A desk stops reading an instruction's markers at the first pruned one.
    MarkersEndAtPruned;
    /// The SDK reports a failed write without checking whether an earlier call has used its reference.
    RepeatNotLookedUp;
    /// The SDK treats a used reference as a repeat, whatever it was used for.
    RepeatContentUnchecked;
    /// The SDK signs transactions that are valid beyond the caller's `not_after`.
    NotAfterIgnored;
    /// An event stream that resumes within a batch skips the rest of that batch.
    CursorSkipsRestOfBatch;
    /// The SDK leaves the reference out of a payment.
    PaymentWithoutReference;
    /// Nodes report no event for a change of holdings that has neither a reference nor terms.
    ChangeWithoutEvent;
    /// The SDK reads a balance's cursor before the balance.
    BalanceCursorReadFirst;
    /// An instruction is queued and stopped while an immediate instruction with the same reference is in flight.
    InFlightPaymentIgnored;
    /// An approval without a version covers an amendment that the approver has not seen.
    UnseenAmendmentApproved;
    /// A party's token releases the administrator's hold.
    AnyoneReleasesHold;
    /// A desk takes the date from its machine's clock.
    TodayByLocalClock;
    /// A payment evades the daily approval threshold by being split.
    DailyTotalIgnored;
    /// A trade loses the funds of one leg while it waits for the other.
    FundedLegNotReserved;
    /// Approval thresholds are lost with the database of instructions.
    SettingsNotMirrored;
    /// Cancellations are not recorded again after the ledger is restored.
    StopsNotRepublished;
    /// An instruction that settled despite a hold or cancellation is not reported.
    ExceptionUnreported;
    /// Trades match regardless of the difference between their cash amounts.
    ToleranceUnlimited;
    /// Each offer for a queued trade has different terms, so the trade can settle twice.
    OfferHasOwnTerms;
    /// Incoming funds do not wake the instructions that are waiting for them.
    ArrivalUnnoticed;
    /// Small settlements use the funds that a large settlement is waiting for.
    LargeInstructionsStarve;
    /// A party signs a netted transaction without checking its net change.
    NettingUnchecked;
    /// A statement omits the movements that have no reference.
    StatementOmitsMovements;
    /// A read that hits corruption fails without reporting it.
    CorruptReadUnreported;
    /// The scrubber ignores the corruption that it finds.
    ScrubFindingIgnored;
    /// A snapshot is sent without verifying its files.
    SnapshotSentUnverified;
    /// A received snapshot is passed to Raft before it is verified.
    SnapshotReceivedUnverified;
    /// A node with corrupt data stays the leader.
    CorruptLeaderStays;
    /// A node stops for a repair although the other voters have no quorum without it.
    RepairIgnoresQuorum;
    /// A node grants the repair lease to several nodes at once.
    RepairsOverlap;
    /// A node stops for a repair before it has found a source.
    RepairWithoutSource;
    /// The heartbeat timeout equals the heartbeat interval, regardless of the network latency to the receiver.
    HeartbeatTimeoutIsInterval;
    /// A gateway does not raise its limit on in-flight bundles to allow for the latency between sites.
    WindowIgnoresDelay;
    /// Leadership returns to a preferred node as soon as that node responds.
    PreferenceWithoutDelay;
    /// A receipt waits for the signature of every member.
    ReceiptWaitsForAll;
    /// A new leader bisects each follower's whole log over the network.
    WholeLogBisected;
    /// A leader that receives no responses keeps sending heartbeats, which prevents elections.
    DeafLeaderKeepsLeading;
    /// A node that cannot connect to the leader does not relay its calls through a peer.
    NoRelayToLeader;
    /// A node that reaches too few validators does not ask its peers for certificates.
    NoPeerCertificates;
    /// The leader chooses its successor without checking the candidate's health.
    SuccessorUnchecked;
    /// A failed leadership transfer is retried without a back-off.
    TransferWithoutBackoff;
    /// A stalled leader does not step down although another voter could commit the pending work.
    StalledLeaderStays;
    /// A node that has stepped down becomes the leader again while it is still faulty.
    FailedLeaderReturns;
    /// A stalled leader steps down without evidence that another voter would do better.
    SharedFaultDeposesLeader;
    /// A call or stream times out although it is still transferring data.
    TimeoutIgnoresProgress;
    /// A gateway proposes a bundle again while the same leader still has it.
    BundleProposedAgain;
    /// Elections are repeated at a fixed rate, however long votes take.
    ElectionsWithoutBackoff;
    /// A leader stops sending after a pause that is shorter than the election timeout.
    PauseSilencesLeader;
    /// A repair accepts a state that is older than the start of the log.
    RepairFromStaleSource;
    /// A repair retains log entries that conflict with the new state.
    RepairKeepsConflictingLog;
    /// A repair drops the log entries after the new state, even if they agree with it.
    RepairDropsLogTail;
    /// A repair replaces the node's Raft vote with the vote of the new state's leader, even if that vote is lower.
    RepairLowersVote;
    /// A repair fetches a state without the check for a rolled-back log.
    RepairHidesRollback;
    /// Under governors, a repair accepts the state of a single member.
    RepairFromOneMember;
    /// A node accepts a single peer's claim that the node has been removed.
    RemovalOnOneClaim;
    /// A node with a different history can be added to the membership.
    JoinUnchecked;
    /// An audit supersedes a refutation although the key that signed it has not been removed.
    SupersededWithoutApproval;
    /// A restored node accepts writes although one of its listed members belongs to another restore.
    ParallelRestoreUnchecked;
    /// A peer that has only been probed by an old copy of a disk rejects the original.
    OriginalDiskRejected;
    /// A party's founding key still signs after the party has set a policy.
    FoundingKeyNotRetired;
    /// Signatures under a replaced policy still authorise a transaction.
    RetiredPolicyAccepted;
    /// A policy change takes effect only after its batch.
    RotationWaitsForNextBatch;
    /// One key satisfies any quorum.
    ShortQuorumAccepted;
    /// Keys outside the spend quorum authorise a transaction.
    ForeignKeysAccepted;
    /// The policy check stops at the first signer that has no policy.
    SignerCheckEndsEarly;
    /// Validators do not verify the signatures of policy keys.
    PolicySignatureUnchecked;
    /// The spend quorum changes a policy, instead of the admin quorum.
    SpendKeysChangePolicy;
    /// New keys enter a policy without signing the change.
    KeyPossessionUnchecked;
    /// A policy may require more keys than it has.
    UnreachableThresholdAccepted;
    /// A policy change applies although the policy that it names has been replaced.
    PolicyChangeReplayed;
    /// A vetoed recovery can be started again with its old signatures.
    RecoveryReplayed;
    /// A recovery completes before its delay has elapsed.
    RecoveryDelayIgnored;
    /// A forward jump in log time counts fully towards a recovery delay.
    LeapCompletesRecovery;
    /// A vetoed recovery stays pending.
    VetoIgnored;
    /// A read credential stays valid after the party's policy has changed.
    RetiredCredentialAccepted;
    /// An open stream continues after a policy change has revoked its read credential.
    StreamOutlivesRotation;
    /// A private ledger reveals a transaction's outcome to the sender of an unauthorised copy.
    UnauthorisedDuplicateDisclosed;
    /// A gateway reports a definite rejection although a rotated counterparty can still sign the transaction.
    UnauthorisedIsFinal;
    /// After a restart or a snapshot, a replica treats parties with a stored policy as having none.
    StoredPoliciesOverlooked;
    /// A restored cluster serves clients although the restore may have revived a revoked key.
    RestoreNotHeld;
    /// A desk derives its marker secret from a party's current keys, so a rotation hides holds and cancellations.
    MarkerSecretRederived;
}

impl fmt::Display for InjectedBug {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{self:?}")
    }
}

#[cfg(not(feature = "injected-bugs"))]
mod injected {
    use super::InjectedBug;

    /// Returns whether the bug is injected in the current thread.
    #[inline]
    #[must_use]
    pub const fn is_injected(_bug: InjectedBug) -> bool {
        false
    }

    /// Returns a pseudo-random Boolean, for injected bugs that behave randomly. Always `false` in this build.
    #[inline]
    #[must_use]
    pub const fn random_bool() -> bool {
        false
    }

    /// Returns the reading of a skewed local clock at `log_time`, both in milliseconds. Without bug injection, the
    /// reading equals `log_time`.
    #[inline]
    #[must_use]
    pub const fn local_clock(log_time: u64) -> u64 {
        log_time
    }
}

#[cfg(feature = "injected-bugs")]
mod injected {
    use std::cell::Cell;

    use super::InjectedBug;

    /// The largest error of a simulated local clock, in milliseconds.
    const LOCAL_CLOCK_ERROR_MS_MAX: u64 = 1_000;

    thread_local! {
        static INJECTED: Cell<Option<InjectedBug>> = const { Cell::new(None) };
        /// The state of the pseudo-random generator. Injecting a bug resets the state, so that each seed replays
        /// exactly.
        static RANDOM_STATE: Cell<u64> = const { Cell::new(0) };
    }

    /// Returns the next number of a deterministic pseudo-random sequence (SplitMix64).
    fn draw() -> u64 {
        let state = RANDOM_STATE.get().wrapping_add(0x9e37_79b9_7f4a_7c15);
        RANDOM_STATE.set(state);
        let mixed = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// Returns whether the bug is injected in the current thread.
    #[must_use]
    pub fn is_injected(bug: InjectedBug) -> bool {
        INJECTED.get() == Some(bug)
    }

    /// Returns a pseudo-random Boolean, for injected bugs that behave randomly.
    #[must_use]
    pub fn random_bool() -> bool {
        draw().is_multiple_of(2)
    }

    /// Returns the reading of a skewed local clock at `log_time`, both in milliseconds. The skew is pseudo-random,
    /// because the code that applies entries has no clock.
    #[must_use]
    pub fn local_clock(log_time: u64) -> u64 {
        let error = draw() % (2 * LOCAL_CLOCK_ERROR_MS_MAX + 1);
        log_time.saturating_add(error).saturating_sub(LOCAL_CLOCK_ERROR_MS_MAX)
    }

    /// Injects a bug in the current thread, replacing any previous bug. `None` disables injection.
    pub fn inject(bug: Option<InjectedBug>) {
        INJECTED.set(bug);
        RANDOM_STATE.set(0);
    }
}

pub use injected::*;
