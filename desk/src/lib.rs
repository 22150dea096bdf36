//! The desk: a firm's own process that settles for it in plain JSON. It is a client: what it does, any program can do with the SDK.
//!
//! ```text
//! HTTP ─► token ─► instruction (names, amounts) ─► once for each reference ─► strategy ─► outbox ─► ledger
//!   ▲                                                                                                  │
//!   └───────────────────────── answers, lists, events ◄─ journal ◄─ follower ◄─ the ledger's events ◄──┘
//! ```
//! Invariants:
//! 1. A party's reference settles once. The ledger sees to that while it keeps its history, and the journal afterwards.
//! 2. The journal holds only what the ledger has reported. So desks with the same keys show the same, with the same positions.
//! 3. A transaction leaves the outbox only when the journal has it on disk, or when it can no longer happen.
//! 4. No instruction is carried out before the access log has it.
//!
//! Deliberately absent: storage of nodes, Raft, sockets and TLS. The program serves [`Desk::router`].

mod desk;
mod fault;
mod keys;
mod names;
mod amounts;
mod instruction;
mod tokens;
mod access_log;
mod keyed;
mod settle;
mod proposals;
mod strategies;
mod direct;
mod signing;
mod words;
mod record;
mod journal;
mod follower;
mod recovery;
mod view;
mod holdings;
mod files;
mod http;
mod pulse;
mod races;
mod uploads;
mod page;

pub use desk::{Desk, DeskOptions};
pub use fault::DeskFault;
pub use files::{FileAnswer, FileFault, FileOptions, FileRun, LineReport, SpooledFile};
pub use keys::{KeyFolder, KeyService};
pub use strategies::StrategyChoice;
pub use trades::{DateOrder, DecimalMark, FileQuestion, LineStatus, QuestionReading};
