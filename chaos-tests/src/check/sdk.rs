//! Checks the applications' calls to the settlement API against the ledger's log.
//!
//! The model is the list of events in the log. Every event must have been requested by a call. Every result must match
//! some prefix of the list that could have existed during the call. That prefix includes every event that an
//! application had seen before the call began, and excludes every event that was requested only after the call
//! returned.
//!
//! The check uses neither wall clocks nor the SDK's own logic for repeated calls.

mod log;
mod model;
mod results;
mod streams;

use super::{CheckResults, Property};
use crate::history::sdk::{SdkCall, SdkState};
pub use log::{LoggedEvent, SettlementLog};
use model::SettlementModel;
pub(crate) use results::OFFER_EXPIRED_CODE;

/// The minimum number of settlements in a run with real processes. The workload's setup and teardown account for six.
const SETTLEMENTS_MIN: usize = 20;

/// Checks that each reference settles at most once and as requested, that every call's result matches the log, and that
/// event streams skip no events.
#[must_use]
pub fn check(log: &SettlementLog, calls: &[SdkCall]) -> CheckResults {
    let mut findings = CheckResults::default();
    let model = SettlementModel::new(log, calls, &mut findings);
    results::check(&model, calls, &mut findings);
    streams::check(&model, calls, &mut findings);
    findings
}

/// Checks that the applications completed enough settlements for the run to be meaningful.
#[must_use]
pub fn check_coverage(log: &SettlementLog) -> CheckResults {
    let mut findings = CheckResults::default();
    let settled = log.events.iter().filter(|event| event.settlement.state == SdkState::Settled).count();
    findings.count_checks(Property::Coverage, settled);
    if settled < SETTLEMENTS_MIN {
        let reason =
            format!("the drivers made {settled} settlements, and a verdict needs {SETTLEMENTS_MIN}. Raise --duration");
        findings.record_undecided(Property::Coverage, reason);
    }
    findings
}
