//! Parses a reference into the spellings under which it may be recorded.

use client::ReferenceForms;
use injected_bugs::{InjectedBug, is_injected};
use ledger::SettlementReference;
use proto::Problem;

use crate::base::error::parse_field;

/// Parses the reference in a request field into its possible spellings.
pub(crate) fn parse_reference_forms(field: &str, text: &str) -> Result<ReferenceForms, Problem> {
    if is_injected(InjectedBug::ReferencesNotNormalised) {
        return parse_field::<SettlementReference>(field, text).map(ReferenceForms::from);
    }
    parse_field(field, text)
}
