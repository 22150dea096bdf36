//! The desk: a firm's own process that settles for it, in plain JSON and on a page. It puts an HTTP API and a page in front of
//! [`desk_engine`], which does the settling.
//!
//! ```text
//! HTTP ─► token ─► access log ─► engine ─► JSON or HTML; an error becomes a problem with a status in `problems`
//! ```
//! Invariant: no instruction is carried out, and nothing is changed, before the access log has it.
//!
//! Deliberately absent: sockets and TLS. The program serves [`Desk::router`].

mod problems;
mod tokens;
mod sessions;
mod strangers;
mod access_log;
mod principal;
mod batches;
mod races;
mod node_watch;
mod proof_alarms;
mod policy_watch;
mod uploads;
mod trust;
mod desk;
mod inventory;
mod health;
mod metrics;
mod moments;
mod statements;
mod http;
mod page;
mod routes;

pub use desk::{Desk, DeskOptions};
pub use desk_engine::{DeskFault, KeyFolder, KeyService, PartyFiles, StrategyChoice};
pub use problems::{LineReportView, file_failure};
