//! Configuration changes that governors must sign. A change is prepared as a file, signed offline by each governor, and
//! can then be submitted by anyone.
//!
//! Invariant: a change file's description is derived entirely from the signed bytes, and a file with any other
//! description is refused.

mod edit;
mod prepare;
mod nodes;
mod file;
mod description;
mod risks;
mod sign;
mod submit;
mod status;
mod appointment;
#[cfg(test)]
mod tests;

use proto::{Problem, ProblemKind};

pub(in crate::cli) use appointment::{AppointmentStatus, appoint_first_governors};
pub(super) use edit::SettingsEdit;
pub(in crate::cli) use nodes::count_available_validators;
pub(super) use nodes::{certificate_warning, check_required_certificates};
pub(super) use prepare::{PrepareOptions, prepare_change_file};
pub(super) use sign::{SignArguments, show, sign};
pub(super) use status::governance_report;
pub(in crate::cli) use status::membership_commands;
pub(super) use submit::{SubmitArguments, submit};

/// Builds the error for a configuration change that is refused. `reason` should include the remedy.
fn refusal_error(reason: impl ToString) -> Problem {
    Problem::new(ProblemKind::MembershipUnsafe, reason.to_string())
}
