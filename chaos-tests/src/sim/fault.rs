//! The kinds of faults of a simulation.

use clap::ValueEnum;

/// A fault of a simulated cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
#[value(rename_all = "PascalCase")]
pub enum SimFault {
    /// A node loses power.
    CrashNode,
    /// The leader loses power.
    CrashLeader,
    /// All nodes lose power at once.
    CrashAll,
    /// A node loses power after it has written something of a certain kind and not synced it.
    CrashInWrite,
    /// A node loses power at one of the places where its tasks wait: after so many turns of theirs.
    CrashInTurn,
    /// Two halves that are connected only through one node hold an election, and that node loses power together with the vote
    /// that it gave. Or a voter does so, and then hears the old leader again.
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
    /// The leader is cut off, or can only send, or can only receive.
    IsolateLeader,
    /// All links work again.
    Heal,
    /// Messages are delayed, lost or duplicated, or no longer are.
    ChangeWeather,
    /// A disk's syncs become slow or fast.
    ChangeDiskSpeed,
    /// A node makes a snapshot.
    Snapshot,
    /// A node's clock is set wrong.
    JumpClock,
    /// A validator stops, and restarts later.
    CrashValidator,
    /// A prover stops, and restarts later.
    CrashProver,
    /// A prover freezes for a while, and then continues with everything late.
    StallProver,
    /// Leadership is transferred.
    TransferLeader,
    /// A new node replaces another one: it joins as a learner and becomes a voter, then the other is removed.
    ReplaceNode,
    /// A node's tables or snapshots are corrupted: the node must repair them, and may crash while it does.
    CorruptDisk,
    /// Entries of a node's log are damaged: the node must stop, and a new node replaces it.
    CorruptLog,
    /// The next sync of a node's tables fails.
    FailTableSync,
    /// A node freezes for a while, as under SIGSTOP, and then continues with everything late.
    StallNode,
    /// The network splits into two parts that are connected only through one node.
    Bridge,
    /// The configuration changes, which begins a new epoch: a validator is removed or added again, or the next protocol version
    /// is activated.
    ChangeConfiguration,
    /// An operator starts a node at a new address, or at one that another node had before.
    MoveNode,
    /// An operator exchanges the addresses of two nodes.
    SwapAddresses,
    /// An operator starts a node again that was removed.
    StartRemovedNode,
    /// An operator starts a node with an empty disk at a member's address, under its number or a new one.
    StartEmptyNode,
    /// An operator puts a node's disk back from a copy.
    RollBackDisk,
    /// An operator starts a copy of a node's disk at another address.
    CloneDisk,
    /// An operator restores a backup beside the cluster, at a member's address.
    RestoreBeside,
    /// An operator runs a second ledger, of the same name or another, whose members' addresses overlap with this one's.
    SecondLedger,
    /// An operator shortens or lengthens the history that is kept.
    ChangeHistory,
    /// A desk loses power at one of the places where its tasks wait.
    CrashDesk,
    /// A desk is down for longer than history is kept.
    PauseDesk,
    /// A desk freezes, perhaps for longer than history is kept.
    StallDesk,
    /// A desk is restarted with `--new-journal`.
    NewJournal,
    /// A desk loses its journal and its outbox.
    LoseDeskDisk,
    /// A desk's folder is put back from a copy.
    RollBackDeskDisk,
    /// The cluster of the desks is replaced by one that is restored from a backup.
    Restore,
    /// The next protocol version is activated under running desks.
    RaiseProtocol,
}

impl SimFault {
    /// Whether a settlement day can have it: its model knows no lost instructions, no restore, and one period of history.
    #[must_use]
    pub const fn suits_a_day(self) -> bool {
        !matches!(
            self,
            Self::LoseDeskDisk | Self::RollBackDeskDisk | Self::Restore | Self::RaiseProtocol | Self::ChangeHistory
        )
    }

    /// Whether it happens only in simulations with desks.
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

    /// Whether it affects provers.
    pub(super) const fn affects_provers(self) -> bool {
        matches!(self, Self::CrashProver | Self::StallProver)
    }
}
