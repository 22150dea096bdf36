//! The kinds of faults that can be injected into a cluster of real processes.

use clap::ValueEnum;

/// A fault that can be injected into a real cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Fault {
    /// SIGKILL of the leader.
    KillLeader,
    /// SIGKILL of a follower.
    KillFollower,
    /// SIGKILL of every node at once.
    KillAll,
    /// SIGKILL of every validator.
    KillValidators,
    /// SIGKILL of the prover.
    KillProver,
    /// SIGSTOP of the leader, and SIGCONT later.
    FreezeLeader,
    /// SIGSTOP of a follower, and SIGCONT later.
    FreezeFollower,
    /// The nodes are restarted gracefully, one at a time.
    RollingRestart,
    /// The network splits into two parts, with the leader in the majority.
    PartitionFollowers,
    /// The network splits into two parts, with the leader in the minority.
    PartitionLeader,
    /// A link between two nodes fails in one direction.
    OneWay,
    /// A node cannot use its connections to other processes, while their connections to it keep working.
    BlockConnections,
    /// The first name server stops responding, or both do, and all connections are reset.
    SilentNameServer,
    /// SIGKILL of the leader while the first name server does not respond, as when their site is lost.
    KillLeaderAndDns,
    /// The network splits into two halves, and one node reaches both.
    Bridge,
    /// The leader can send, but receives nothing.
    DeafLeader,
    /// The leader is cut off from all nodes and clients.
    IsolateLeader,
    /// A node's network cable is unplugged, so all its packets are dropped. The target is the leader or a random
    /// member.
    PullCable,
    /// A node loses its network address: it cannot send, and cannot be reached.
    LoseAddress,
    /// Messages are slow, and may overtake each other.
    SlowLinks,
    /// Some packets are lost, so data arrives late.
    LossyLinks,
    /// All connections break, several times.
    ResetLinks,
    /// A node's clock is wrong, by some seconds or by up to a day.
    ClockSkew,
    /// A node loses power, and all its unsynced writes are lost.
    PowerCut,
    /// All nodes lose power at once.
    PowerCutAll,
    /// A node's disk is full for a while.
    FullDisk,
    /// A node's disk accepts no writes for a while, so writers wait.
    StallDisk,
    /// The disk of one node or of all nodes is slow for a while: it stalls repeatedly, for up to 600 ms.
    SlowDisk,
    /// A node's disk fails every write and sync while the node runs.
    FailDisk,
    /// A node's writes succeed, but some of its syncs fail; then it loses power.
    FailSyncs,
    /// A bit flips in the log or the tables of a stopped node, which then starts again.
    FlipBit,
    /// A bit flips in the tables of each running node in turn. Each node must repair itself.
    CorruptTables,
    /// A node loses its disk, and a new node replaces it.
    WipeAndRejoin,
    /// A Raft member is added or removed.
    ChangeMembers,
    /// Nodes take snapshots under load, and a node that was offline must catch up from a snapshot.
    Snapshot,
    /// Leadership is transferred.
    TransferLeader,
    /// Two nodes exchange their addresses.
    SwapAddresses,
    /// A node is started with an empty log directory.
    EmptyLog,
    /// A node is started from an old disk snapshot.
    RollBackDisk,
    /// A clone of a node's disk is started at another address while the node is down.
    CloneDisk,
    /// A node is restarted after its removal from the cluster.
    StartRemovedNode,
    /// Links and nodes get random properties: blocked connections, size limits, bandwidth, delay, loss, slow syncs and
    /// pauses.
    Impairments,
}

impl Fault {
    /// Returns how many times this fault is injected in each cycle through all the enabled fault kinds.
    pub(super) const fn injections_per_cycle(self) -> usize {
        // acknowledged outcomes must survive a power cut at any point in time, so inject power cuts more often
        if matches!(self, Self::PowerCut | Self::PowerCutAll) { 4 } else { 1 }
    }

    /// Returns whether the fault requires a disk that supports fault injection.
    #[must_use]
    pub const fn needs_disk(self) -> bool {
        matches!(
            self,
            Self::PowerCut
                | Self::PowerCutAll
                | Self::FullDisk
                | Self::StallDisk
                | Self::SlowDisk
                | Self::FailDisk
                | Self::FailSyncs
                | Self::Impairments
        )
    }

    /// Returns whether the fault requires network namespaces.
    #[must_use]
    pub const fn needs_namespaces(self) -> bool {
        matches!(self, Self::PullCable | Self::LoseAddress)
    }

    /// Returns whether the fault requires the processes to use host names and DNS.
    pub(super) const fn needs_name_servers(self) -> bool {
        matches!(self, Self::SilentNameServer | Self::KillLeaderAndDns)
    }

    /// Returns whether this is a network fault that lasts until the network is healed.
    pub(super) const fn is_lasting_network_fault(self) -> bool {
        matches!(
            self,
            Self::PartitionFollowers
                | Self::PartitionLeader
                | Self::OneWay
                | Self::BlockConnections
                | Self::SilentNameServer
                | Self::Bridge
                | Self::DeafLeader
                | Self::IsolateLeader
                | Self::PullCable
                | Self::LoseAddress
                | Self::SlowLinks
                | Self::LossyLinks
        )
    }

    /// Returns whether the fault may be injected during a network fault. The other faults need a majority or a running
    /// workload for their checks.
    pub(super) const fn may_overlap(self) -> bool {
        matches!(
            self,
            Self::KillLeader
                | Self::KillFollower
                | Self::KillAll
                | Self::KillValidators
                | Self::KillProver
                | Self::FreezeLeader
                | Self::FreezeFollower
                | Self::ClockSkew
                | Self::PowerCut
                | Self::PowerCutAll
                | Self::StallDisk
                | Self::SlowDisk
                | Self::Snapshot
        )
    }
}
