//! The party that a strategy acts for, and which of its assets it may use.

use std::collections::BTreeSet;
use std::sync::Arc;

use ledger::AssetType;

use crate::connection::signer::Signer;

/// The assets whose positions a strategy uses. Strategies of one party do not compete if their scopes do not overlap.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AssetScope {
    /// The strategy uses only the listed assets.
    Only(BTreeSet<AssetType>),
    /// The strategy uses every asset except the listed assets.
    Except(BTreeSet<AssetType>),
}

impl AssetScope {
    /// The scope that includes every asset.
    pub const ALL: Self = Self::Except(BTreeSet::new());

    /// Whether the asset is in the scope.
    #[must_use]
    pub fn contains(&self, asset: &AssetType) -> bool {
        match self {
            Self::Only(assets) => assets.contains(asset),
            Self::Except(assets) => !assets.contains(asset),
        }
    }
}

/// The party whose funds a strategy spends, and the assets that it may use.
#[derive(Debug, Clone)]
pub struct StrategyOwner {
    /// The signer for the party's transactions.
    pub signer: Arc<dyn Signer>,
    /// The assets that the strategy may use. It ignores the party's other holdings.
    pub assets: AssetScope,
}
