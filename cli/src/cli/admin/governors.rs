//! Changes that governors sign: prepared as a file, signed offline by one governor after another, and submitted by anybody.
//!
//! Invariant: every word of a file follows from the bytes that are signed, and a file with other words is refused.

mod edit;
mod prepare;
mod nodes;
mod file;
mod words;
mod risks;
mod sign;
mod submit;
mod status;
mod appointment;
#[cfg(test)]
mod tests;

use proto::{Problem, ProblemKind};

pub(in crate::cli) use appointment::{Appointment, appoint};
pub(super) use edit::SettingsEdit;
pub(in crate::cli) use nodes::certifiers;
pub(super) use nodes::{certificate_warning, check_required_certificates};
pub(super) use prepare::{Preparation, prepare};
pub(super) use sign::{SignArguments, show, sign};
pub(super) use status::governance_report;
pub(in crate::cli) use status::member_steps;
pub(super) use submit::{SubmitArguments, submit};

/// A refusal whose message says what to do.
fn refusal(why: impl ToString) -> Problem {
    Problem::new(ProblemKind::MembershipUnsafe, why.to_string())
}
