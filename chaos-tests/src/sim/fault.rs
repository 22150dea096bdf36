//! The kinds of faults that a simulation can inject.

use clap::ValueEnum;

/// A fault that can be injected into a simulated cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
#[value(rename_all = "PascalCase")]
pub enum SimFault {
    /// A node loses power.
    CrashNode,
    /// The leader loses power.
    CrashLeader,
    /// All nodes lose power at once.
    CrashAll,
    /// A node loses power between a selected kind of write and its sync.
    CrashInWrite,
    /// A node loses power at an await point, after its tasks have been polled a selected number of times.
    CrashInTurn,
    /// A node loses power just as it votes in an election, and then hears from a competing candidate or the old leader.
    SplitVote,
    /// A node's disk fails after a few more writes, in the middle of any operation.
    FailDisk,
    /// The next sync of a node's log fails.
    FailSync,
    /// A node's disk is full for a while.
    FillDisk,
    /// A validator becomes slow, or returns to normal speed.
    SlowValidator,
    /// The network splits into two parts.
    Partition,
    /// A link fails in one direction.
    CutOneWay,
    /// A node cannot open or use its connections to other processes, while their connections to it keep working.
    BlockConnections,
    /// The leader is cut off, or can only send, or can only receive.
    IsolateLeader,
    /// All network links are restored.
    Heal,
    /// Message delay, loss or duplication starts or stops.
    ChangeWeather,
    /// A disk's syncs become slow or fast.
    ChangeDiskSpeed,
    /// A node takes a snapshot.
    Snapshot,
    /// A node's clock jumps forwards or backwards.
    JumpClock,
    /// A validator stops, and restarts later.
    CrashValidator,
    /// A prover stops, and restarts later.
    CrashProver,
    /// A prover is paused for a while, and then resumes.
    StallProver,
    /// Leadership is transferred.
    TransferLeader,
    /// A new node replaces another one: it joins as a learner and becomes a voter, then the other is removed.
    ReplaceNode,
    /// A node's tables or snapshots are corrupted: the node must repair them, and may crash while it does.
    CorruptDisk,
    /// Entries of a node's log are corrupted: the node must stop, and a new node replaces it.
    CorruptLog,
    /// The next sync of a node's tables fails.
    FailTableSync,
    /// A node is paused for a while, as by SIGSTOP, and then resumes.
    StallNode,
    /// The network splits into two parts that are connected only through one node.
    Bridge,
    /// The configuration changes, which begins a new epoch: a validator is removed or added again, or the next protocol
    /// version is activated.
    ChangeConfiguration,
    /// An operator starts a node at a new address, or at one that another node had before.
    MoveNode,
    /// An operator exchanges the addresses of two nodes.
    SwapAddresses,
    /// An operator restarts a node that was removed.
    StartRemovedNode,
    /// An operator starts a node with an empty disk at a Raft member's address, with the same node id or a new one.
    StartEmptyNode,
    /// An operator rolls a node's disk back to a disk snapshot.
    RollBackDisk,
    /// An operator starts a clone of a node's disk at another address.
    CloneDisk,
    /// An operator restores a backup at a Raft member's address while the original cluster is running.
    RestoreBeside,
    /// An operator runs a second ledger, with the same or a different name, on some of this cluster's addresses.
    SecondLedger,
    /// An operator changes the retention period.
    ChangeHistory,
    /// A desk loses power at an await point.
    CrashDesk,
    /// A desk is down for longer than the retention period.
    PauseDesk,
    /// A desk is paused, possibly for longer than the retention period.
    StallDesk,
    /// A desk is restarted with `--new-journal`.
    NewJournal,
    /// A desk loses its journal and its outbox.
    LoseDeskDisk,
    /// A desk's directory is rolled back to an earlier copy.
    RollBackDeskDisk,
    /// The cluster that the desks use is replaced by a cluster restored from a backup.
    Restore,
    /// The next protocol version is activated while desks are running.
    RaiseProtocol,
    /// An operator replaces a prover's key, with or without `--succeeds`, and may start the prover from a checkpoint
    /// that is too new.
    ReplaceProverKey,
    /// A prover loses its disk.
    EraseProver,
    /// The backup process stops or its storage fails, possibly for longer than the retention period.
    InterruptArchive,
    /// A node is stopped as by SIGTERM, and restarts later.
    StopNode,
    /// All clocks step forwards or backwards by an hour or more, for a few seconds.
    StepAllClocks,
    /// The disk of one node or of all nodes is nearly full for a while. No node may use up the remaining space.
    LimitSpace,
    /// The batches and attestations that the backup process receives from one node are corrupt.
    CorruptCopies,
    /// Old objects in the archive are lost or corrupt, until an operator puts them back.
    DamageArchive,
    /// A second repository retains the log, continuously or in a single run.
    SecondRepository,
}

impl SimFault {
    /// Whether the settlement day simulation supports this fault. Its model assumes no lost instructions, no restores
    /// and a fixed retention period.
    #[must_use]
    pub const fn applies_to_settlement_day(self) -> bool {
        !matches!(
            self,
            Self::LoseDeskDisk | Self::RollBackDeskDisk | Self::Restore | Self::RaiseProtocol | Self::ChangeHistory
        )
    }

    /// Whether this fault occurs only in simulations with desks.
    #[must_use]
    pub const fn affects_desks(self) -> bool {
        matches!(
            self,
            Self::CrashDesk
                | Self::PauseDesk
                | Self::StallDesk
                | Self::NewJournal
                | Self::LoseDeskDisk
                | Self::RollBackDeskDisk
                | Self::Restore
                | Self::RaiseProtocol
        )
    }

    /// Whether this fault occurs only in simulations with an archive.
    #[must_use]
    pub const fn needs_archive(self) -> bool {
        matches!(
            self,
            Self::ReplaceProverKey
                | Self::EraseProver
                | Self::InterruptArchive
                | Self::CorruptCopies
                | Self::DamageArchive
                | Self::SecondRepository
        )
    }

    /// Whether this fault needs neither desks nor an archive.
    pub(super) const fn applies_to_any_cluster(self) -> bool {
        !self.affects_desks() && !self.needs_archive()
    }

    /// Whether this fault affects provers.
    pub(super) const fn affects_provers(self) -> bool {
        matches!(self, Self::CrashProver | Self::StallProver)
    }
}
