//! What the process of every role shares: settings, logs and traces, its key and certificates, incoming connections, health
//! conditions, and the HTTP server for probes and metrics.
//!
//! Deliberately absent: the settings, metrics and routes of any one role.

pub mod settings;
pub mod resources;
pub mod telemetry;
pub mod lost_state;
mod key_file;
mod certificates;
pub mod connections;
pub mod access;
pub mod health;
pub mod metrics;
pub mod http;

pub use certificates::identity;
pub use key_file::KeyFile;
