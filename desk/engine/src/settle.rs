//! Writes to the ledger: resolves instructions, checks them, and submits each reference once.

pub(crate) mod swap;
pub(crate) mod capture;
pub(crate) mod resolver;
pub(crate) mod ordering;
pub(crate) mod strategies;
pub(crate) mod direct;
pub(crate) mod proposals;
pub(crate) mod decimals;
pub(crate) mod settings;
pub(crate) mod control_log;
pub(crate) mod daily_totals;
pub(crate) mod stop_enforcer;
pub(crate) mod settler;
pub(crate) mod signing;
pub(crate) mod dry_run;
pub(crate) mod recovery;
