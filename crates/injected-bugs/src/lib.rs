//! Bugs that can be injected into production code to verify that the tests detect each of them.
//!
//! Production code calls [`is_injected`] at each injection point. Without the feature `injected-bugs`, the result is
//! `false` at compile time, so the build contains no trace of the bug. The release binary does not compile with the
//! feature. With the feature, each thread has at most one injected bug at a time. A simulated cluster runs in one
//! thread, so parallel clusters can have different bugs.

use std::fmt;

/// Whether this build supports bug injection.
pub const IS_BUG_INJECTION_ENABLED: bool = cfg!(feature = "injected-bugs");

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
    /// A node persists its applied log position before the corresponding state changes, instead of writing both
    /// atomically.
    NonAtomicFlush;
    /// The in-memory filter that speeds up id lookups is left empty after a restart, so stored ids are reported as
    /// absent.
    KeyFilterStartsEmpty;
    /// A saved filter for id lookups is loaded although the tables that it summarises have changed since it was
    /// written.
    StaleFilterLoaded;
    /// A query that overlaps a flush to disk combines stored rows from before the flush with in-memory changes from
    /// after it.
    QueryIgnoresFlush;
    /// A subscriber is not notified of a batch that concerns it while an earlier notification is pending.
    SubscriberSkipsBatch;
    /// A bundle that was checked in advance is applied without a new check, although the validator set has changed in
    /// the meantime.
    BundleNotRecheckedAfterValidatorChange;
    /// The results of prefetched reads are used although later writes may have made them stale.
    StalePrefetchUsed;
    /// The precomputed effects of a log entry are applied to a different entry, or to a state that has since changed.
    StalePrecomputedEffects;
    /// A transaction that was sequenced before is sequenced again.
    NoDeduplication;
    /// Inputs are validated against the state before the batch, ignoring earlier transactions in the same batch.
    StaleInputs;
    /// An allocation stays unspent after it has been refunded or settled.
    AllocationNotConsumed;
    /// The same terms can settle more than once.
    TermsSettleAgain;
    /// A reference (idempotency key) that was used in an earlier batch can be used again.
    ReferenceUsedAgain;
    /// A frozen holder can still pay and receive.
    FreezeIgnored;
    /// An issuer can force a transfer without its controller.
    ForceWithoutController;
    /// After a restore, controlled assets move before their controller has reconciled its flags.
    RestoreUndoesFreeze;
    /// A used reference is pruned together with its batch, so it can be used again.
    ReferencePrunedWithHistory;
    /// When a transaction of an atomic group is rejected, the group's earlier transactions stay committed.
    GroupPartlyApplied;
    /// Log time follows the leader's clock even when that clock runs backwards.
    LogTimeRunsBackwards;
    /// Log time stops advancing at the fiftieth batch.
    LogTimeStopsAdvancing;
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
    TimeoutReportedAsRefusal;
    /// Certificates that were issued under an earlier validator set are accepted.
    OldEpochAccepted;
    /// Expiry is checked against the local clock instead of log time.
    ExpiryByLocalClock;
    /// An attestation is stored even if it does not chain to its prover's previous attestation.
    AttestationLinkUnchecked;
    /// Pruning deletes batches that the required provers have not attested.
    UnattestedBatchesPruned;
    /// Batches that a prover has skipped are counted as proved by that prover.
    SkippedBatchesAttested;
    /// Pruning deletes batches that the archive has not confirmed.
    UnarchivedBatchesPruned;
    /// The backup process reports all batches up to its newest batch as archived, although earlier batches are missing
    /// from the archive.
    ArchiveGapConfirmed;
    /// The backup process archives the first copy of a batch that it receives, without verifying it.
    UnverifiedCopyArchived;
    /// Any repository can confirm batches, and so lets the nodes prune what the archive lacks.
    SecondRepositoryConfirms;
    /// The backup process finds lost and corrupt objects, but does not repair them.
    DamagedArchiveNotRepaired;
    /// A prover deletes a checkpoint that it will need for a restart if an in-flight attestation commits.
    NeededCheckpointDeleted;
    /// A prover attests a batch without first saving a checkpoint, so the ledger may prune batches that the prover
    /// needs for a restart.
    AttestedWithoutCheckpoint;
    /// A prover gives up when a required batch has been pruned. It does not check for a late-committing attestation
    /// that would let it resume from a newer checkpoint.
    LateAttestationIgnored;
    /// A learner replaces a voter in one step, without majorities in both the old and the new membership.
    JointConsensusSkipped;
    /// A restarted node applies and persists its whole log, including entries that no majority has synced.
    UncommittedEntriesApplied;
    /// The dependency analysis finds no conflicts, so transactions that change the same output are resolved
    /// independently.
    OutputConflictsIgnored;
    /// Peers fail to detect a rolled-back disk, because they do not check that it records the node restarts that they
    /// have seen.
    ProcessStartsUnchecked;
    /// A rolled-back disk is accepted although it is missing entries that the member has acknowledged.
    AcknowledgedEntriesUnchecked;
    /// A restored cluster reuses the incarnation of the original cluster.
    IncarnationReused;
    /// Messages between nodes are accepted without checking the id of the addressed or the responding node.
    AddresseeUnchecked;
    /// Messages between nodes are accepted from any ledger and any incarnation.
    ClusterUnchecked;
    /// Messages from a removed node are accepted, and the node is never notified of its removal.
    RemovedNodeAccepted;
    /// A node with an empty log votes for any candidate.
    EmptyNodeVotes;
    /// A newly started process is accepted as a member while another process still responds as that member.
    DuplicateProcessAccepted;
    /// A node whose disk was rejected by its peers loses the record of that exclusion when it restarts.
    ExclusionNotPersisted;
    /// Replicas compare their heads only if both are at the same batch, and skip the periodic comparison while the
    /// ledger is idle.
    HeadsComparedOnlyAtSameBatch;
    /// A desk treats different spellings of one reference as different references.
    ReferencesNotNormalised;
    /// A desk reads an amount without a decimal point as whole units, even if the asset has been used in minor units.
    MinorUnitsReadAsWholeUnits;
    /// Instructions with the same reference in one desk request can execute out of order.
    SameReferenceItemsReordered;
    /// A dry run of a trade file executes the file's lines.
    DryRunSettles;
    /// A desk reports that an instruction had no effect although its outcome is unknown.
    UnknownOutcomeReportedAsNoEffect;
    /// When an instruction is put on hold, a desk reports `not due` but does not withdraw the instruction's open
    /// proposal.
    HoldLeavesProposalOpen;
    /// A desk omits the counterparty's reference from a swap transaction, so that reference can be used again.
    SwapOmitsCounterpartyReference;
    /// A node accepts a read credential without verifying its signature.
    ReadCredentialUnverified;
    /// A private ledger reveals the status of any terms to any caller that has a read credential.
    OtherPartiesTermsDisclosed;
    /// On a private ledger, updates include the outcome records of all parties.
    OtherPartiesRecordsDisclosed;
    /// On a private ledger, a client combines settlements with different counterparties in one transaction.
    CounterpartiesMixed;
    /// On a private ledger, a desk pays directly from one of its large positions, which reveals that position's amount
    /// to the counterparty.
    BalanceRevealedToCounterparty;
    /// A desk lists all its settlements for a caller that has a party-scoped token.
    TokenScopeIgnored;
    /// A desk responds from its journal (its local copy of ledger events) without checking that the journal is up to
    /// date.
    JournalFreshnessUnchecked;
    /// A desk continues to follow the ledger's events without detecting that the ledger was restored from a backup.
    RestoreUnnoticed;
    /// An event cursor is accepted even if it belongs to a different ledger history.
    ForeignCursorAccepted;
    /// A desk's event feed skips over missing events without reporting that they are missing.
    EventGapUnreported;
    /// After a desk has missed ledger events, it does not reload the open proposals from the ledger's state.
    OldProposalsUnlisted;
    /// Balances omit the funds that are locked in open proposals.
    LockedFundsUncounted;
    /// A party signs a swap without checking the amounts that it receives.
    SwapNetChangeUnchecked;
    /// A party abandons a swap that it has signed, and releases the reserved funds, while the counterparty can still
    /// submit the swap.
    SignedSwapAbandonedEarly;
    /// An unsigned configuration change takes effect on a governed ledger.
    UnsignedChangeApplied;
    /// The signature of one governor is enough, however many are required.
    OneGovernorSuffices;
    /// A governor-signed change takes effect in any epoch, instead of only the epoch for which it was signed.
    ChangeEpochUnchecked;
    /// Replicas apply membership changes that the governors have not signed.
    VotersUnchecked;
    /// A restored ledger resumes without its governors' approval.
    RestoreUnapproved;
    /// A snapshot is installed although no other node has co-signed it.
    SnapshotNotCosigned;
    /// A queued instruction settles before its date.
    SettledBeforeDate;
    /// A desk acknowledges a request to hold or cancel an instruction while that instruction is still being settled.
    HoldOrCancelAcknowledgedEarly;
    /// The author of an instruction can approve it, although approval requires a second person.
    SelfApprovalAllowed;
    /// A desk does not record holds and cancellations on the ledger.
    HoldOrCancelNotPublished;
    /// A desk executes an immediate (non-queued) instruction without checking the ledger for a hold or cancellation of
    /// its reference.
    ImmediateInstructionIgnoresHold;
    /// A desk checks for holds and cancellations without first catching up with the ledger.
    CatchUpSkipped;
    /// A desk acknowledges an instruction's hold or cancellation without waiting for the other desks' read leases to
    /// expire, so they may still act on stale state.
    LeaseNotAwaited;
    /// When an instruction is put on hold again, the desk does not record the new hold on the ledger.
    RepeatedHoldNotPublished;
    /// When a queued trade file puts a trade on hold, the desk withdraws another desk's open offer for that trade, but
    /// leaves that desk's instruction active.
    TradeFileHoldNotPublished;
    /// When a desk reads an instruction's hold and cancellation records from the ledger, it stops at the first pruned
    /// record and misses later records.
    HoldScanEndsAtPrunedRecord;
    /// The SDK reports a failed write without checking whether an earlier call has used its reference.
    EarlierAttemptNotLookedUp;
    /// The SDK treats any call with an already used reference as a retry, without checking that the earlier call had
    /// the same content.
    RepeatContentUnchecked;
    /// The SDK signs transactions that are valid beyond the caller's `not_after`.
    NotAfterIgnored;
    /// A capture with several further legs omits the last of them.
    CaptureOmitsOnwardLeg;
    /// The SDK releases an expired hold only in the process that placed it.
    ExpiredHoldLeftLocked;
    /// An event stream that resumes within a batch skips the rest of that batch.
    CursorSkipsRestOfBatch;
    /// The SDK leaves the reference out of a payment.
    PaymentWithoutReference;
    /// Nodes report no event for a change of holdings that has neither a reference nor terms.
    ChangeWithoutEvent;
    /// The SDK reads the event cursor before the balance instead of together with it, so the balance may already
    /// include events after the cursor.
    BalanceCursorReadFirst;
    /// A desk queues an instruction, and lets it be held or cancelled, without waiting for an in-flight payment with
    /// the same reference.
    InFlightPaymentIgnored;
    /// An approval that specifies no version of the instruction also approves a later amendment, which the approver has
    /// not seen.
    UnseenAmendmentApproved;
    /// A caller with a party's token can release an instruction that the administrator has put on hold.
    AnyoneReleasesHold;
    /// A desk determines the current date from its local clock instead of from log time.
    TodayByLocalClock;
    /// A desk ignores the day's total when it applies the approval threshold, so a payment can avoid approval by being
    /// split.
    DailyTotalIgnored;
    /// A desk does not reserve the funds for one leg of a trade while the other leg is unfunded, so other instructions
    /// can spend them.
    FundedLegNotReserved;
    /// A desk does not write a backup copy of its settings, so losing the instruction database also loses the approval
    /// thresholds.
    DeskSettingsNotBackedUp;
    /// A desk does not record its cancelled instructions on the ledger again after a restore has lost those records.
    CancellationsNotRepublished;
    /// An instruction that settled despite a hold or cancellation is not reported.
    SettlementDespiteHoldUnreported;
    /// Trades match regardless of the difference between their cash amounts.
    ToleranceUnlimited;
    /// Each offer for a queued trade has different terms, so the trade can settle twice.
    RepeatedOfferChangesTerms;
    /// Incoming funds do not wake the instructions that are waiting for them.
    IncomingFundsUnnoticed;
    /// Small settlements use the funds that a large settlement is waiting for.
    LargeInstructionsStarve;
    /// A party signs a netted transaction without checking its net change.
    NettingUnchecked;
    /// An account statement omits the movements of funds that have no reference.
    StatementOmitsMovements;
    /// A read that hits corruption fails without reporting it.
    CorruptReadUnreported;
    /// The disk scrubber ignores the corruption that it finds.
    ScrubFindingIgnored;
    /// A snapshot is sent without verifying its files.
    SnapshotSentUnverified;
    /// A received snapshot is passed to Raft before it is verified.
    SnapshotReceivedUnverified;
    /// A node with corrupt data stays the leader.
    CorruptLeaderStays;
    /// A node goes offline to repair its corrupt data, although the other voters have no quorum without it.
    RepairIgnoresQuorum;
    /// A node allows several peers to go offline for a data repair at the same time.
    RepairsOverlap;
    /// A node goes offline to repair its corrupt data before it has found a peer from which to copy the state.
    RepairWithoutSource;
    /// The heartbeat timeout equals the heartbeat interval, regardless of the network latency to the receiver.
    HeartbeatTimeoutIsInterval;
    /// A gateway does not raise its limit on in-flight bundles to allow for the latency between sites.
    InFlightLimitIgnoresLatency;
    /// A gateway does not raise its limit on in-flight bundles to allow for slow log syncs.
    InFlightLimitIgnoresDisk;
    /// A gateway sizes and distributes bundles without regard to the validators' measured speeds.
    ValidatorSpeedIgnored;
    /// A node queues requests in the order of their arrival, instead of by client.
    QueueIgnoresClients;
    /// Leadership is transferred back to a preferred node as soon as that node responds, without a waiting period.
    PreferredLeaderReturnsImmediately;
    /// A node does not issue a receipt until every cluster member has signed the head.
    ReceiptWaitsForAll;
    /// A new leader finds each follower's last matching entry by a binary search of the whole log, which takes many
    /// round trips.
    WholeLogBisected;
    /// A leader that receives no responses keeps sending heartbeats, which prevents elections.
    IsolatedLeaderBlocksElections;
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
    LeaderStepsDownWithoutBetterCandidate;
    /// A call or stream times out although it is still transferring data.
    TimeoutIgnoresProgress;
    /// A gateway proposes a bundle again although the same leader is still processing the first proposal.
    BundleProposedAgain;
    /// A stalled leader resigns in favour of a voter that lacks committed entries, and so cannot win the election.
    SuccessorLacksCommittedEntries;
    /// Elections are repeated at a fixed rate, however long votes take.
    ElectionsWithoutBackoff;
    /// A candidate starts another election when a slow voter's pre-vote grant arrives just before its vote.
    LatePreVoteRestartsElection;
    /// Other voters campaign while the target of a leadership transfer is still storing its vote.
    VotersCompeteWithSuccessor;
    /// A stopping node campaigns, and accepts leadership.
    StoppingNodeCampaigns;
    /// A stopping node lets reads wait until they time out.
    StoppingNodeHoldsReads;
    /// Log time follows a large step of all clocks at once.
    ClockStepFollowed;
    /// A restarted node trusts its clock although its peers are ignoring a step.
    RestartForgetsClockStep;
    /// Log time stands still while it is ahead of the clocks, so nothing expires.
    LogTimeAheadStands;
    /// A client follows any time that one node reports.
    SingleNodeSetsClientTime;
    /// Nodes accept submissions although a majority of the disks is below the reserve.
    DiskReserveIgnored;
    /// A node stores bundles until its disk has no space left.
    FullNodeStoresBundles;
    /// A cluster that refuses submissions for lack of space never prunes its history.
    FullClusterNeverPrunes;
    /// A leader stops sending heartbeats after a process pause, even if the pause was shorter than the election
    /// timeout.
    ShortPauseStopsHeartbeats;
    /// A follower stays ready while it falls ever further behind, as long as it applies some entries.
    SlowFollowerStaysReady;
    /// A node that repairs its corrupt data accepts a peer's state that predates the start of its own Raft log.
    RepairFromStaleSource;
    /// A node that repairs its corrupt data retains log entries that conflict with the state that it copied from a
    /// peer.
    RepairKeepsConflictingLog;
    /// A node that repairs its corrupt data drops all log entries after the copied state, even if they are consistent
    /// with that state.
    RepairDropsLogTail;
    /// A node that repairs its corrupt data overwrites its Raft vote with a vote for the leader in the copied state,
    /// even if its own vote is newer.
    RepairLowersVote;
    /// A node that repairs its corrupt data copies a peer's state without checking whether its own log was rolled back.
    RepairHidesRollback;
    /// On a governed ledger, a node that repairs its corrupt data accepts a state that only one member has confirmed.
    RepairFromOneMember;
    /// A repair waits for members that have been replaced, although their replacements contact the node.
    RepairIgnoresNewMembers;
    /// A node accepts a single peer's claim that the node has been removed.
    SinglePeerRemovalClaimAccepted;
    /// A node with a different history can be added to the membership.
    JoinUnchecked;
    /// An audit dismisses a prover's REFUTED verdict as superseded, although that prover's key has not been removed.
    SupersededWithoutApproval;
    /// A restored node accepts writes although another member of its cluster was created by a different restore.
    ParallelRestoreUnchecked;
    /// A peer rejects a node's original disk merely because a stale clone of that disk once connected, although the
    /// clone never exchanged votes or log entries.
    OriginalDiskRejected;
    /// A party's founding key can still authorise transactions after the party has set a signing policy.
    FoundingKeyNotRetired;
    /// Signatures under a replaced policy still authorise a transaction.
    RetiredPolicyAccepted;
    /// A signing policy change takes effect only from the next batch, instead of from the next transaction.
    RotationWaitsForNextBatch;
    /// A single signature satisfies any quorum of a signing policy, regardless of the quorum's threshold.
    QuorumThresholdIgnored;
    /// Keys that are not among a signing policy's spending keys can authorise a transaction.
    ForeignKeysAccepted;
    /// The policy check stops at the first signer that has no policy.
    SignerCheckEndsEarly;
    /// Validators do not verify the signatures of policy keys.
    PolicySignatureUnchecked;
    /// A signing policy can be changed with its spending keys instead of its admin keys.
    SpendKeysChangePolicy;
    /// New keys can be added to a signing policy without signing the change to prove possession.
    KeyPossessionUnchecked;
    /// A signing policy is accepted although its signature threshold exceeds its number of keys.
    UnreachableThresholdAccepted;
    /// A signing policy change is applied although the policy that it was signed to replace is no longer in force.
    PolicyChangeReplayed;
    /// A vetoed key recovery can be started again with its old signatures.
    RecoveryReplayed;
    /// A key recovery completes before its waiting period has elapsed.
    RecoveryDelayIgnored;
    /// A forward jump in log time counts fully towards the waiting period of a key recovery.
    ClockJumpCompletesRecovery;
    /// A key recovery stays pending after it has been vetoed.
    VetoIgnored;
    /// A read credential stays valid after the party's policy has changed.
    RetiredCredentialAccepted;
    /// An open stream continues after a policy change has revoked its read credential.
    StreamOutlivesRotation;
    /// A private ledger reveals a transaction's outcome to a caller that resubmits the transaction with unauthorised
    /// keys.
    UnauthorisedDuplicateDisclosed;
    /// A gateway reports a transaction signed with retired keys as definitely rejected, although the counterparty can
    /// still sign it with its new keys.
    RetiredKeyRejectionReportedAsFinal;
    /// After a restart or a snapshot, a replica treats parties with a stored policy as having none.
    StoredPoliciesOverlooked;
    /// A restored cluster serves clients although the restore may have revived a revoked key.
    RestoredClusterOpensEarly;
    /// A desk cannot find its on-ledger hold and cancellation records after a key rotation, because it derives their
    /// lookup secret from the party's current keys.
    HoldRecordsLostAfterKeyRotation;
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
    fn next_random_u64() -> u64 {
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
        next_random_u64().is_multiple_of(2)
    }

    /// Returns the reading of a skewed local clock at `log_time`, both in milliseconds. The skew is pseudo-random,
    /// because the code that applies entries has no clock.
    #[must_use]
    pub fn local_clock(log_time: u64) -> u64 {
        let error = next_random_u64() % (2 * LOCAL_CLOCK_ERROR_MS_MAX + 1);
        log_time.saturating_add(error).saturating_sub(LOCAL_CLOCK_ERROR_MS_MAX)
    }

    /// Injects a bug in the current thread, replacing any previous bug. `None` disables injection.
    pub fn inject(bug: Option<InjectedBug>) {
        INJECTED.set(bug);
        RANDOM_STATE.set(0);
    }
}

pub use injected::*;
