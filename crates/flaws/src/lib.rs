//! Bugs that can be planted in production code, to test the checks: a check must find each of them.
//!
//! Production code asks [`is_planted`] at each place that could go wrong. Without the feature `planted` the answer is `false`
//! at compile time, so the build contains no trace of the bug. The released binary refuses to be built with the feature. With
//! it, each thread has at most one bug at a time. A simulated cluster runs in one thread, so parallel clusters can have
//! different bugs.

use std::fmt;

/// Whether flaws can be planted in this build.
pub const COMPILED: bool = cfg!(feature = "planted");

macro_rules! flaws {
    ($($(#[doc = $doc:literal])+ $name:ident;)+) => {
        /// A bug that can be planted.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Flaw {
            $($(#[doc = $doc])+ $name,)+
        }

        impl Flaw {
            /// Every bug that can be planted.
            pub const ALL: &[Self] = &[$(Self::$name,)+];

            /// A description of the bug in one sentence.
            #[must_use]
            pub const fn sentence(self) -> &'static str {
                match self { $(Self::$name => concat!($($doc),+).trim_ascii(),)+ }
            }
        }
    };
}

flaws! {
    /// Appended entries are reported as durable when they are queued.
    AppendBeforeSync;
    /// A vote is given when it is queued.
    VoteBeforeSync;
    /// A truncation of the log is acknowledged as soon as it is queued.
    TruncationBeforeSync;
    /// A failed sync of the log is taken for a successful one.
    SyncErrorSwallowed;
    /// A snapshot is said to be made before it is, and the log is purged behind it, whatever the state could restart from.
    PurgeBeforeFlush;
    /// A snapshot older than the state is installed over it.
    OldSnapshotInstalled;
    /// Linearizable reads believe the node that answers, whoever leads.
    ReadWithoutMajority;
    /// Reads do not wait until the replica is as fresh as was asked for.
    ReadWithoutWaiting;
    /// The position in the log is written before the changes that it reflects.
    FlushInTwoSteps;
    /// After a restart, the filter of stored ids says that the store has none.
    KeyFilterStartsEmpty;
    /// A stored history filter is loaded although the tables have changed since it was written.
    StaleFilterLoaded;
    /// A query combines rows that it read before a flush with the overlays after it.
    QueryIgnoresFlush;
    /// A subscriber is not notified of a batch that concerns it while an earlier notification is pending.
    SubscriberSkipsBatch;
    /// A bundle that was prepared ahead is applied although the validator set has changed since.
    PreparedUnderOldValidators;
    /// Prefetched inputs are used although later changes have left memory.
    StalePrefetchUsed;
    /// Effects that were computed during replication are used for another entry, or after the state has changed.
    StalePrecomputedEffects;
    /// A transaction that was sequenced before is sequenced again.
    NoDeduplication;
    /// Within a batch, inputs are judged by the state before it.
    StaleInputs;
    /// An allocation that was returned or settled is not consumed.
    AllocationStays;
    /// Terms settle as often as somebody settles them.
    TermsSettleAgain;
    /// A reference of an earlier batch can be used again.
    ReferenceUsedAgain;
    /// A reference is forgotten when its batch is pruned.
    ReferenceForgottenWithHistory;
    /// Where a member of a group is rejected, those before it stay committed.
    HalfAGroup;
    /// Log time is what the leader's clock says, also where that runs backwards.
    LogTimeRunsBack;
    /// From the fiftieth batch on, log time stands still.
    LogTimeStandsStill;
    /// Log time is the leader's own clock, however far that is from the others'.
    OneClockBelieved;
    /// A replica's outcomes come in an order of chance.
    OutcomesByChance;
    /// Certificates are believed without their signatures.
    CertificateUnchecked;
    /// Signatures of transactions are not verified.
    SignatureUnchecked;
    /// Verdicts are those on the transactions before.
    VerdictsShifted;
    /// A gateway that does not know an outcome in time says that nothing happened.
    UnknownIsRefused;
    /// Certificates are believed that were made under an earlier set of validators.
    OldEpochAccepted;
    /// Whether something has expired is judged by the clock of the machine that asks.
    ExpiryByLocalClock;
    /// An attestation is kept whether or not it continues its prover's last one.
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
    /// A learner takes the place of another voter in one step, without the majorities of both.
    MembersInOneStep;
    /// A restarted node takes all of its log into its state, and writes it out, whatever a majority has synced.
    StatePastLog;
    /// The dependency analysis links nobody: transactions that change the same output are resolved apart.
    ConflictsUnlinked;
    /// A disk is believed although a start of its member did not happen on it.
    StartsUnchecked;
    /// A disk is believed although it lacks entries that its member has acknowledged.
    AcknowledgedUnchecked;
    /// A restored cluster keeps the incarnation of the old one.
    IncarnationKept;
    /// Messages between nodes are taken whichever node they are for, and whichever node answers them.
    AddresseeUnchecked;
    /// Messages between nodes are taken whichever ledger and incarnation they are from.
    ClusterUnchecked;
    /// Messages of a removed node are taken, and it is never told.
    RemovedUnchecked;
    /// A node with an empty log votes for whoever asks.
    EmptyNodeVotes;
    /// A new start of a member is believed while another process still answers as that member.
    SecondCopyUnchecked;
    /// A node that was told that its disk is not the member's forgets it at its next start.
    ExclusionForgotten;
    /// Replicas compare heads only at one batch, and only when a batch is new.
    HeadsComparedAtOneBatch;
    /// A desk takes each spelling of a reference for a new one.
    SpellingsDiffer;
    /// A desk reads a number without a point in whole units, also if its asset has moved in minor units.
    DecimalsRescale;
    /// The items of a request do not wait for earlier ones with their reference.
    ItemsOvertake;
    /// The dry run of a file carries its lines out.
    DryRunSettles;
    /// A desk says that an instruction without an outcome has had no effect.
    UnknownHasNoEffect;
    /// A hold is answered with `not due`, and its proposal stays open.
    HoldLeavesProposal;
    /// A desk's swap leaves the counterparty's reference unused.
    SwapHasOneReference;
    /// A node takes a pass without verifying its signature.
    PassUnverified;
    /// A private ledger tells everybody with a pass what has become of any terms.
    OthersTermsShown;
    /// On a private ledger, updates have the outcome records of all parties.
    OthersRecordsShown;
    /// On a private ledger, a strategy puts settlements with different counterparties into one transaction.
    CounterpartiesMixed;
    /// On a private ledger, a desk pays straight from a shard, whose size the counterparty sees.
    BalanceShown;
    /// A desk lists all its settlements for a caller that is confined to some parties.
    ConfinementIgnored;
    /// A desk answers from its journal without asking the ledger how far that is.
    JournalTakenAsCurrent;
    /// A desk takes a restored ledger for the one that its journal has followed.
    RestoreUnnoticed;
    /// A reader's position is taken whichever history it belongs to.
    PositionOfAnyHistory;
    /// Events go on across a gap of the journal without a word.
    GapUntold;
    /// After a gap, open proposals are not taken from the ledger's state.
    OldProposalsUnlisted;
    /// Balances leave out what open proposals lock.
    LockedFundsUncounted;
    /// A party signs a swap without checking what it gets.
    SwapNetUnchecked;
    /// A party that has signed a swap gives it up, and releases its claims, while the other party can still submit it.
    AcceptanceGivenUp;
    /// A change of the configuration without signatures takes effect on a ledger that has governors.
    UnsignedChangeApplied;
    /// The signature of one governor is enough, however many are required.
    OneGovernorSuffices;
    /// A signed change takes effect in any epoch.
    ChangeOfAnyEpoch;
    /// Replicas apply changes of the members that the governors have not signed.
    VotersUnchecked;
    /// A restored ledger goes on without its governors' approval.
    RestoreUnapproved;
    /// A snapshot is installed on its sender's word alone.
    SnapshotUnvouched;
    /// A kept instruction settles before its date.
    SettledBeforeDate;
    /// A hold or a cancellation is confirmed while the instruction is settling.
    StopAnsweredAtOnce;
    /// The author of an instruction approves it.
    AuthorApproves;
    /// A desk records no stop on the ledger.
    StopStaysLocal;
    /// An immediate instruction is not checked against the stops on the ledger.
    ImmediateIgnoresStop;
    /// A desk checks for stops without catching up with the ledger.
    CatchUpSkipped;
    /// A stop is acknowledged before the other desks' read leases have expired.
    LeaseNotAwaited;
    /// A hold that repeats an existing one writes no marker.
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
    /// An instruction is queued and stopped while an immediate one with its reference is in flight.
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
    /// A settlement despite a stop is not reported.
    ExceptionUnreported;
    /// Trades match however much their cash differs.
    ToleranceUnlimited;
    /// Each offer of a kept trade has terms of its own, so that the trade can settle twice.
    OfferHasOwnTerms;
    /// Funds that arrive wake no instruction.
    ArrivalUnnoticed;
    /// Small settlements use the funds that a large one waits for.
    LargeOnesStarve;
    /// A party signs a netted transaction without checking its net change.
    NettingUnchecked;
    /// A statement lacks the movements that have no reference.
    StatementLacksMovements;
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
    /// A heartbeat times out when the next one is due, however far away its receiver is.
    HeartbeatTimeoutIsInterval;
    /// A gateway keeps as few bundles in flight across sites as within one.
    WindowIgnoresDelay;
    /// Leadership returns to a preferred node as soon as that answers.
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
    /// A leader stays although work waits that another voter could commit.
    StalledLeaderStays;
    /// A node that has given way takes the lead back while its fault lasts.
    FailedLeaderReturns;
    /// A stalled leader gives way without evidence that another voter would do better.
    SharedFaultDeposesLeader;
    /// A call or stream times out although its data is moving.
    TimeoutIgnoresProgress;
    /// A gateway proposes a bundle again while the same leader still has it.
    BundleProposedAgain;
    /// Elections are repeated at a fixed rate, however long votes take.
    ElectionsWithoutBackoff;
    /// A leader stops sending after a pause that is shorter than the election timeout.
    PauseSilencesLeader;
    /// A repair accepts a state that is older than the start of the log.
    RepairFromStaleSource;
    /// A repair leaves log entries in place that conflict with the new state.
    RepairKeepsConflictingLog;
    /// A repair drops the log entries after the new state, even if they agree with it.
    RepairDropsLogTail;
    /// A repair replaces the vote by that of the new state's leader, even if that is lower.
    RepairLowersVote;
    /// A repair fetches a state without the check for a rolled-back log.
    RepairHidesRollback;
    /// Under governors, a repair accepts the state of a single member.
    RepairFromOneMember;
    /// A node believes any single peer that says it was removed.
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
    /// A leap of log time counts fully towards a recovery delay.
    LeapCompletesRecovery;
    /// A vetoed recovery stays pending.
    VetoIgnored;
    /// A read credential stays valid after the party's policy has changed.
    RetiredCredentialAccepted;
    /// An open stream continues after a policy change has revoked its read credential.
    StreamOutlivesRotation;
    /// A private ledger reveals a transaction's outcome to the sender of an unauthorised copy.
    UnauthorisedDuplicateAnswered;
    /// A gateway reports a definite rejection although a rotated counterparty can still sign the transaction.
    UnauthorisedIsFinal;
    /// After a restart or a snapshot, a replica treats parties with a stored policy as having none.
    StoredPoliciesOverlooked;
    /// A restored cluster serves clients although the restore may have revived a revoked key.
    RestoreNotHeld;
    /// A desk derives its marker secret from a party's current keys, so a rotation hides holds and cancellations.
    MarkerSecretRederived;
}

impl fmt::Display for Flaw {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{self:?}")
    }
}

#[cfg(not(feature = "planted"))]
mod planted {
    use super::Flaw;

    /// Whether this bug is planted in the running thread.
    #[inline]
    #[must_use]
    pub const fn is_planted(_flaw: Flaw) -> bool {
        false
    }

    /// A pseudo-random choice, for bugs that depend on chance.
    #[inline]
    #[must_use]
    pub const fn toss() -> bool {
        false
    }

    /// A wrong local clock's reading at this log time, both in milliseconds. Without planted bugs it equals the log time.
    #[inline]
    #[must_use]
    pub const fn local_clock(log_time: u64) -> u64 {
        log_time
    }
}

#[cfg(feature = "planted")]
mod planted {
    use std::cell::Cell;

    use super::Flaw;

    /// The largest error of a simulated local clock, in milliseconds.
    const LOCAL_CLOCK_ERROR_MS_MAX: u64 = 1_000;

    thread_local! {
        static PLANTED: Cell<Option<Flaw>> = const { Cell::new(None) };
        /// The state of the pseudo-random sequence. Planting a bug resets it, so that each seed repeats exactly.
        static RANDOM_STATE: Cell<u64> = const { Cell::new(0) };
    }

    /// The next of a fixed sequence of numbers (SplitMix64).
    fn draw() -> u64 {
        let state = RANDOM_STATE.get().wrapping_add(0x9e37_79b9_7f4a_7c15);
        RANDOM_STATE.set(state);
        let mixed = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// Whether this bug is planted in the running thread.
    #[must_use]
    pub fn is_planted(flaw: Flaw) -> bool {
        PLANTED.get() == Some(flaw)
    }

    /// A pseudo-random choice, for bugs that depend on chance.
    #[must_use]
    pub fn toss() -> bool {
        draw().is_multiple_of(2)
    }

    /// A wrong local clock's reading at this log time, both in milliseconds. The error is pseudo-random, because the code that
    /// applies entries has no clock.
    #[must_use]
    pub fn local_clock(log_time: u64) -> u64 {
        let error = draw() % (2 * LOCAL_CLOCK_ERROR_MS_MAX + 1);
        log_time.saturating_add(error).saturating_sub(LOCAL_CLOCK_ERROR_MS_MAX)
    }

    /// Plants a bug in this thread, in place of the one before. `None` removes it.
    pub fn plant(flaw: Option<Flaw>) {
        PLANTED.set(flaw);
        RANDOM_STATE.set(0);
    }
}

pub use planted::*;
