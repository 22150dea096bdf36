//! Infrastructure shared by all server processes: settings, logs and traces, keys and certificates, incoming
//! connections, health conditions, and the HTTP server for probes and metrics.
//!
//! Role-specific settings, metrics and routes deliberately belong to other crates.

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

pub use certificates::load_tls_identity;
pub use key_file::KeyFile;
