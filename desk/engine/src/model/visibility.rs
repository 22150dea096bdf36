//! Defines which of the desk's settlements a caller may see: all settlements, or only those of specific parties.

use std::collections::BTreeSet;
use std::sync::Arc;

use injected_bugs::{InjectedBug, is_injected};
use ledger::Party;

use super::marker::is_marker;
use crate::model::record::SettlementRecord;

/// The parties whose settlements a caller may see. Responses treat everything else as nonexistent.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Visibility(Option<Arc<BTreeSet<Party>>>);

impl Visibility {
    /// Unrestricted visibility of all of the desk's data.
    pub const ALL: Self = Self(None);

    /// Restricts visibility to the data of these parties.
    pub fn scoped_to(parties: BTreeSet<Party>) -> Self {
        Self(Some(Arc::new(parties)))
    }

    /// Whether visibility is restricted to specific parties.
    pub const fn is_scoped(&self) -> bool {
        self.0.is_some()
    }

    /// Whether the caller may see a party's balances, references and name.
    pub fn includes_party(&self, party: &Party) -> bool {
        self.0.as_ref().is_none_or(|parties| parties.contains(party))
    }

    /// Returns the parties to which visibility is restricted, or `None` if it is unrestricted.
    pub(crate) fn scope(&self) -> Option<&BTreeSet<Party>> {
        self.0.as_deref()
    }

    /// Whether the caller may see a settlement. Markers (the internal records that desks share on the ledger) are never
    /// visible.
    pub fn can_see(&self, record: &SettlementRecord) -> bool {
        if is_marker(&record.legs) {
            return false;
        }
        self.0.as_ref().is_none_or(|parties| record.parties().into_iter().any(|party| parties.contains(&party)))
            || is_injected(InjectedBug::TokenScopeIgnored)
    }
}
