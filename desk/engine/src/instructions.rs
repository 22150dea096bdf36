//! Queued instructions, which the desk stores until they are approved, due, matched and funded.
//!
//! ```text
//! caller ─► intake, changes ─► book ─► queues ─► attempt ─► settler ─► ledger
//!                               │ ▲                                      │
//!                      store ◄──┘ └── scheduler ◄── journal, holdings ◄──┘
//! ```
//! Invariants:
//! 1. Nothing is reported to a caller or sent to the ledger before it is stored durably.
//! 2. Only the journal determines that an instruction has settled.
//! 3. An instruction is held, amended, cancelled or expired only while none of its transactions or offers can settle.
//! 4. All attempts of an instruction consume the same reference, or propose the same terms, so the ledger lets at most
//!    one of them settle.
//! 5. An instruction is submitted only when all changes to its holds, approval and terms are recorded on the ledger,
//!    and no desk has blocked it from settling.

mod dependencies;
mod hold;
mod steps;
mod codec;
mod matching;
mod entry;
mod settings_copy;
pub(crate) mod store;
mod offer;
mod funds;
mod queues;
mod sums;
mod candidates;
mod book;
mod netting_state;
mod state;
mod reconcile;
mod publisher;
mod exceptions;
mod view;
mod search;
mod request;
mod intake;
mod changes;
mod file_instructions;
mod attempt;
mod netting;
mod scheduler;
mod service;
mod wiring;

pub(crate) use changes::SourceFile;
pub(crate) use dependencies::InstructionDependencies;
pub use entry::QueuedState;
pub use file_instructions::{FileApproval, FileInstructions, PartyAmount};
pub(crate) use publisher::UNPUBLISHED_CHANGE_NOTICE;
pub use service::InstructionService;
pub(crate) use wiring::InstructionDatabase;

pub(crate) use file_instructions::{FileLineTerms, LineRequest};
pub use search::{DaySums, QueuedInstructionSearch, QueuedPage, StateSum};
pub use view::{FieldDifference, NearMatch, QueuedPreview, QueuedSettlement, QueuedStep, QueuedView};
