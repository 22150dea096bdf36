//! Establishes the total order with Raft: the nodes agree on one sequence of opaque entries, and each node applies it
//! to its state machine.
//!
//! The leader takes proposals (bytes). Every node passes the committed entries to its [`Machine`] in order, and the
//! leader returns its machine's responses to the proposers. Raft itself is openraft;
//! docs/decisions/0001-openraft.md lists what we rely on. This crate adds a log on a [`storage::LogEngine`], a
//! network on a [`seams::Transport`], snapshots sent in pieces, our own encoding for disk and wire, and a limit on
//! the log's size in bytes.
//!
//! Invariants: an entry is acknowledged only after a majority has synced it. The machine sees each entry in order,
//! and only once unless it lost the effects in a crash. The log is never purged beyond the position from which the
//! machine can restart. Installing a snapshot never takes the state backwards. The first fault of the disk or of the
//! machine stops the node.
//!
//! Deliberately absent: any knowledge of what an entry means. No other crate sees openraft.
//!
//! Reading order: [`machine`] (the state machine's interface), `config` (openraft with our types), `encoding`,
//! `log_store`, `state_machine`, `network` and `snapshot_transfer` (the four adapters), `compaction` and `transfers`,
//! `elections`, `election_switch` and `contact` (when a node campaigns, and when a leader sends), [`sequencer`],
//! `progress`, [`offer`], [`succession`].

pub mod fault;
pub mod machine;
pub mod offer;
pub mod options;
pub mod sequencer;
pub mod status;
pub mod succession;

mod alignment;
mod compaction;
mod config;
#[cfg(test)]
mod conformance;
mod contact;
mod election_switch;
mod elections;
mod encoding;
mod log_store;
mod members;
mod network;
mod progress;
mod reads;
mod snapshot_transfer;
mod state_machine;
mod transfer_window;
mod transfers;
#[cfg(test)]
mod durability;

pub use alignment::align_log_with_state_machine;
pub use elections::LEADERSHIP_BACKOFF_MAX;
pub use encoding::{fuzz_decoders, message_sender};
pub use fault::{FatalFault, InitializeFault, MemberFault, ProposeFault, ReadFault, StartFault};
pub use log_store::LogExtent;
pub use machine::{AppliedPosition, CommittedEntry, EntryId, EntryKind, Machine, MachineFault};
pub use offer::StateOffer;
pub use options::SequencerOptions;
pub use progress::Backlog;
pub use sequencer::{ProposeResult, Sequencer, SequencerDependencies, SequencerMetrics};
pub use status::{Leader, Leadership, Members, RaftRole, Status};
pub use succession::{BootstrapFault, bootstrap_after_restore};
pub use transfer_window::TransferWindow;
pub use transfers::SnapshotProgress;

/// Permanent id of a node. An id is never reused, not even for the same node after it has lost its disk.
pub type NodeId = u64;
