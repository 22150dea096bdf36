//! What a caller may see of the desk's settlements: all of them, or those of some parties.

use std::collections::BTreeSet;
use std::sync::Arc;

use flaws::{Flaw, is_planted};
use ledger::Party;

use super::marker::is_marker;
use crate::model::record::SettlementRecord;

/// The parties whose settlements a caller sees. Whatever it does not see is answered as if it did not exist.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Sight(Option<Arc<BTreeSet<Party>>>);

impl Sight {
    /// Sees all that the desk knows.
    pub const ALL: Self = Self(None);

    /// Sees only what concerns these parties.
    pub fn confined_to(parties: BTreeSet<Party>) -> Self {
        Self(Some(Arc::new(parties)))
    }

    /// Whether there is anything that it does not see.
    pub const fn is_confined(&self) -> bool {
        self.0.is_some()
    }

    /// Whether it sees a party's balances, references and name.
    pub fn includes(&self, party: &Party) -> bool {
        self.0.as_ref().is_none_or(|parties| parties.contains(party))
    }

    /// The parties to which it is confined.
    pub(crate) fn confinement(&self) -> Option<&BTreeSet<Party>> {
        self.0.as_deref()
    }

    /// Whether it sees a settlement. Nobody sees markers.
    pub fn shows(&self, record: &SettlementRecord) -> bool {
        if is_marker(&record.legs) {
            return false;
        }
        self.0.as_ref().is_none_or(|parties| record.parties().into_iter().any(|party| parties.contains(&party)))
            || is_planted(Flaw::ConfinementIgnored)
    }
}
