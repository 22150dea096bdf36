//! Compares the metrics, logs and traces of a cluster of real processes with the documentation and the dashboards.

mod alerts;
mod cluster;
mod collector;
mod golden;
mod logs;
mod metrics;
mod queries;
mod traced;
mod prometheus;
