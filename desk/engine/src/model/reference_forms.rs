//! Parses a reference into the spellings under which it may be recorded.

use client::ReferenceForms;
use flaws::{Flaw, is_planted};
use ledger::SettlementReference;
use proto::Problem;

use crate::base::error::parsed;

/// Parses the reference in a request field into its possible spellings.
pub(crate) fn forms(field: &str, text: &str) -> Result<ReferenceForms, Problem> {
    if is_planted(Flaw::SpellingsDiffer) {
        return parsed::<SettlementReference>(field, text).map(ReferenceForms::from);
    }
    parsed(field, text)
}
