//! Bugs injected into the simulated environment, which the checks must detect. They do not change the production code.
//!
//! Each bug makes a disk, store, validator or client library break its contract, as its production counterpart could. A
//! bug's definition specifies the check that must detect it, so an incidental symptom does not count as detection.

use sequencer::NodeId;

use crate::check::Property;
use crate::sim::fault::SimFault;

/// Defines the injected bugs. Each entry gives the name, the description, the nodes whose disks are affected, and how
/// the bug must be detected (a violated property, or a product check that stops a node with the given message). It may
/// restrict runs to one fault kind, if others would hide the bug. The last value is the number of seeds within which
/// the bug must be detected.
macro_rules! define_bugs {
    ($($(#[doc = $doc:literal])+ $name:ident, affects $strikes:expr, found by $($property:ident)|+ $(or stopped by $words:literal)? $(under $kind:ident)?, within $seeds:literal;)+) => {
        /// A bug that can be injected into the simulated environment.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum EnvironmentBug {
            $($(#[doc = $doc])+ $name,)+
        }

        impl EnvironmentBug {
            /// Every bug that can be injected.
            pub const ALL: &[Self] = &[$(Self::$name,)+];

            /// Returns a one-sentence description of the bug.
            #[must_use]
            pub const fn sentence(self) -> &'static str {
                match self { $(Self::$name => concat!($($doc),+).trim_ascii(),)+ }
            }

            /// Returns the properties that detect the bug. At least one of them must be violated.
            #[must_use]
            pub const fn found_by(self) -> &'static [Property] {
                match self { $(Self::$name => &[$(Property::$property),+],)+ }
            }

            /// Returns the error messages with which a node may stop when its own checks find this bug. Stopping with
            /// one of these messages counts as detection.
            #[must_use]
            pub const fn stopped_by(self) -> &'static [&'static str] {
                match self { $(Self::$name => &[$($words)?],)+ }
            }

            /// Returns the fault kinds to inject together with this bug. If the list is empty, each seed chooses its
            /// own.
            #[must_use]
            pub const fn kinds(self) -> &'static [SimFault] {
                match self { $(Self::$name => &[$(SimFault::$kind)?],)+ }
            }

            /// Returns the number of seeds within which the bug must be detected.
            #[must_use]
            pub const fn seeds(self) -> u64 {
                match self { $(Self::$name => $seeds,)+ }
            }

            const fn affected_nodes(self) -> AffectedNodes {
                match self { $(Self::$name => $strikes,)+ }
            }
        }
    };
}

/// The nodes whose disks have a bug.
enum AffectedNodes {
    NoNodes,
    AllNodes,
    Node(NodeId),
}

define_bugs! {
    /// The log store reports a batch as durable long before it is synced.
    AcknowledgeBeforeSync, affects AffectedNodes::AllNodes, found by Acknowledgements | EqualReplicas, within 20;
    /// The log store reports a vote as durable long before it is synced.
    VoteBeforeSync, affects AffectedNodes::AllNodes, found by Acknowledgements | EqualReplicas under SplitVote, within 400;
    /// The log store loses the Raft vote in a power cut.
    VoteNotDurable, affects AffectedNodes::AllNodes, found by EqualReplicas | Acknowledgements, within 40;
    /// The log store loses its last durable entry in a power cut.
    TornTail, affects AffectedNodes::AllNodes, found by Acknowledgements | EqualReplicas, within 40;
    /// The commit index survives a power cut, but its entries do not.
    CommittedAheadOfLog, affects AffectedNodes::AllNodes, found by EqualReplicas | Acknowledgements or stopped by "is known to be committed", within 100;
    /// The log store ignores disk failures and continues.
    SyncErrorSwallowed, affects AffectedNodes::AllNodes, found by Acknowledgements | EqualReplicas, within 300;
    /// The log of node 1 returns entries with a corrupt byte that no checksum detects.
    LogRot, affects AffectedNodes::Node(1), found by EqualReplicas, within 20;
    /// The disk of node 1 silently loses an unspent output at each flush.
    LoseUnspentOutput, affects AffectedNodes::Node(1), found by EqualReplicas | Acknowledgements, within 40;
    /// Ledger snapshots omit the table of sequenced transactions.
    SnapshotOmitsTransactions, affects AffectedNodes::AllNodes, found by EqualReplicas | OneOutcome, within 60;
    /// A snapshot claims to be newer than its content.
    SnapshotAheadOfContent, affects AffectedNodes::AllNodes, found by EqualReplicas or stopped by "but was promised", within 60;
    /// A snapshot hashes files without verifying them, so its manifest matches their corruption.
    SnapshotHashesCorruptFiles, affects AffectedNodes::AllNodes, found by EqualReplicas, within 200;
    /// Installing a snapshot does not delete the rows that are absent from the snapshot.
    RestoreKeepsOldRows, affects AffectedNodes::AllNodes, found by EqualReplicas or stopped by "do not add up to the head", within 60;
    /// Node 2 loses its disk at every crash, and rejoins with the same node id.
    WipedNodeRejoins, affects AffectedNodes::NoNodes, found by Acknowledgements | EqualReplicas, within 100;
    /// Node 2 rejoins after each restart with a rolled-back disk, as if restored from an old backup.
    RolledBackNodeRejoins, affects AffectedNodes::NoNodes, found by Acknowledgements | EqualReplicas, within 60;
    /// Validators certify every transaction, including invalid ones.
    ValidatorApprovesAll, affects AffectedNodes::NoNodes, found by Authority | Outcomes, within 40;
    /// Validators give each transaction the verdict of the preceding transaction.
    ShiftedVerdicts, affects AffectedNodes::NoNodes, found by Authority | Outcomes, within 40;
    /// A prover stops attesting after a pause, without an alarm.
    ProverHangsAfterPause, affects AffectedNodes::NoNodes, found by Recovery under StallProver, within 20;
    /// Linearizable reads are served from the replica's local state, which may be stale.
    ReadLocally, affects AffectedNodes::NoNodes, found by RealTime, within 20;
    /// Reads that require a minimum log position do not wait for the replica to reach it.
    ReadTooEarly, affects AffectedNodes::NoNodes, found by Reads, within 60;
    /// Reads occasionally omit an output.
    ReadMissesOutput, affects AffectedNodes::NoNodes, found by Reads, within 10;
    /// An acknowledged outcome is occasionally altered on its way to the client.
    GarbleResponse, affects AffectedNodes::NoNodes, found by Acknowledgements, within 10;
    /// A client occasionally receives a refusal for a transaction that took effect.
    RefuseCommitted, affects AffectedNodes::NoNodes, found by Authority | Acknowledgements, within 10;
}

impl EnvironmentBug {
    /// Whether the disk of this node has the bug.
    #[must_use]
    pub fn affects(self, node: NodeId) -> bool {
        match self.affected_nodes() {
            AffectedNodes::NoNodes => false,
            AffectedNodes::AllNodes => true,
            AffectedNodes::Node(affected) => affected == node,
        }
    }
}
