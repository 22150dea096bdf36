//! The desk, a settlement service that a firm runs. This crate provides the JSON API and the web UI on top of
//! [`desk_engine`], which performs the settlement.
//!
//! ```text
//! HTTP ─► token ─► access log ─► engine ─► JSON or HTML; an error becomes a problem with a status in `problems`
//! ```
//! Invariant: every instruction and change is written to the access log before it takes effect.
//!
//! This crate deliberately does not handle sockets or TLS. The binary serves [`Desk::router`].

mod problems;
mod tokens;
mod sessions;
mod unauthenticated;
mod access_log;
mod principal;
mod batches;
mod contention;
mod node_watch;
mod proof_alarms;
mod policy_watch;
mod uploads;
mod trust;
mod desk;
mod inventory;
mod health;
mod metrics;
mod period;
mod statements;
mod http;
mod web_ui;
mod routes;

pub use desk::{Desk, DeskOptions};
pub use desk_engine::{ContentionStrategySettings, DeskFault, KeyDirectory, KeyService, LoadedSigners, PartyFiles};
pub use problems::{LineReportView, file_failure};
