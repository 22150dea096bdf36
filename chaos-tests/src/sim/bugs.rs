//! Planted bugs of the simulated environment that the checks must find. Production code is the same with and without them.
//!
//! Each stands for a bug that production code could have below or beside the seams: a disk, a store, a validator or a
//! client library that does not do what it promises. Its definition names the check that has to find it: an accidental
//! symptom does not count.

use sequencer::NodeId;

use crate::check::Property;
use crate::sim::fault::SimFault;

/// Defines the bugs: name, description, the nodes whose disks have it, what has to find it (a property, or a check in the
/// product that stops a node with these words), the only kind of fault to run it with if others would hide it, and the
/// number of seeds within which it has to be found.
macro_rules! flaws {
    ($($(#[doc = $doc:literal])+ $name:ident, affects $strikes:expr, found by $($property:ident)|+ $(or stopped by $words:literal)? $(under $kind:ident)?, within $seeds:literal;)+) => {
        /// A flaw of the simulated world.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum PlantedBug {
            $($(#[doc = $doc])+ $name,)+
        }

        impl PlantedBug {
            /// Every bug that can be planted.
            pub const ALL: &[Self] = &[$(Self::$name,)+];

            /// The bug in one sentence.
            #[must_use]
            pub const fn sentence(self) -> &'static str {
                match self { $(Self::$name => concat!($($doc),+).trim_ascii(),)+ }
            }

            /// The properties of which at least one has to be violated.
            #[must_use]
            pub const fn found_by(self) -> &'static [Property] {
                match self { $(Self::$name => &[$(Property::$property),+],)+ }
            }

            /// Words of a check in the product that stops a node because of this bug, which counts as finding it.
            #[must_use]
            pub const fn stopped_by(self) -> &'static [&'static str] {
                match self { $(Self::$name => &[$($words)?],)+ }
            }

            /// The kinds of faults to run it with; if empty, those that each seed draws.
            #[must_use]
            pub const fn kinds(self) -> &'static [SimFault] {
                match self { $(Self::$name => &[$(SimFault::$kind)?],)+ }
            }

            /// Number of seeds within which it has to be found.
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
    Nobody,
    Everybody,
    Node(NodeId),
}

flaws! {
    /// Logs say that a batch is durable long before it is.
    AcknowledgeBeforeSync, affects AffectedNodes::Everybody, found by Acknowledgements | EqualReplicas, within 20;
    /// Logs say that a vote is durable long before it is.
    VoteBeforeSync, affects AffectedNodes::Everybody, found by Acknowledgements | EqualReplicas under SplitVote, within 400;
    /// Logs forget the vote at a power cut.
    VoteNotDurable, affects AffectedNodes::Everybody, found by EqualReplicas | Acknowledgements, within 40;
    /// Logs lose their last durable entry at a power cut.
    TornTail, affects AffectedNodes::Everybody, found by Acknowledgements | EqualReplicas, within 40;
    /// The commit index survives a power cut, but its entries do not.
    CommittedAheadOfLog, affects AffectedNodes::Everybody, found by EqualReplicas | Acknowledgements or stopped by "is known to be committed", within 100;
    /// A log whose disk fails goes on as if it did not.
    SyncErrorSwallowed, affects AffectedNodes::Everybody, found by Acknowledgements | EqualReplicas, within 300;
    /// The log of node 1 gives entries with a byte changed, and no checksum notices.
    LogRot, affects AffectedNodes::Node(1), found by EqualReplicas, within 20;
    /// The disk of node 1 loses a live output at each flush, unnoticed.
    LoseLiveOutput, affects AffectedNodes::Node(1), found by EqualReplicas | Acknowledgements, within 40;
    /// Snapshots of the ledger lack the table of transactions that were sequenced.
    SnapshotForgetsTransactions, affects AffectedNodes::Everybody, found by EqualReplicas | OneOutcome, within 60;
    /// A snapshot says that it is newer than its content.
    SnapshotAheadOfContent, affects AffectedNodes::Everybody, found by EqualReplicas or stopped by "but was promised", within 60;
    /// A snapshot hashes files without verifying them, so its manifest matches their corruption.
    SnapshotHashesCorruptFiles, affects AffectedNodes::Everybody, found by EqualReplicas, within 200;
    /// Taking in a snapshot leaves the rows in place that it does not have.
    RestoreKeepsOldRows, affects AffectedNodes::Everybody, found by EqualReplicas or stopped by "do not add up to the head", within 60;
    /// Node 2 loses its disk at every crash, and takes part again under its number.
    WipedNodeRejoins, affects AffectedNodes::Nobody, found by Acknowledgements | EqualReplicas, within 100;
    /// Node 2 has the disk of an earlier start at each further one, as out of an old backup, and takes part again.
    RolledBackNodeRejoins, affects AffectedNodes::Nobody, found by Acknowledgements | EqualReplicas, within 60;
    /// Validators certify every transaction, whatever it is.
    ValidatorApprovesAll, affects AffectedNodes::Nobody, found by Authority | Outcomes, within 40;
    /// Validators' verdicts are those on the transactions before.
    ShiftedVerdicts, affects AffectedNodes::Nobody, found by Authority | Outcomes, within 40;
    /// A prover stops attesting after a pause, without an alarm.
    ProverHangsAfterPause, affects AffectedNodes::Nobody, found by Recovery under StallProver, within 20;
    /// Reads that should be linearizable reflect whatever the replica has.
    ReadLocally, affects AffectedNodes::Nobody, found by RealTime, within 20;
    /// Reads that should be fresh enough reflect whatever the replica has.
    ReadTooEarly, affects AffectedNodes::Nobody, found by Reads, within 60;
    /// Reads leave out an output now and then.
    ReadMissesOutput, affects AffectedNodes::Nobody, found by Reads, within 10;
    /// Now and then an acknowledged outcome reaches the client as another one.
    GarbleAnswer, affects AffectedNodes::Nobody, found by Acknowledgements, within 10;
    /// Now and then a client is told that what happened was refused.
    RefuseWhatHappened, affects AffectedNodes::Nobody, found by Authority | Acknowledgements, within 10;
}

impl PlantedBug {
    /// Whether the disk of this node has the bug.
    #[must_use]
    pub fn affects(self, node: NodeId) -> bool {
        match self.affected_nodes() {
            AffectedNodes::Nobody => false,
            AffectedNodes::Everybody => true,
            AffectedNodes::Node(affected) => affected == node,
        }
    }
}
