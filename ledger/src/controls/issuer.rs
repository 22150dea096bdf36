//! The ids of controlled issuers and their controllers, and the grants that record their decisions.
//!
//! | Bytes of an id | Content |
//! |---|---|
//! | 0 | The powers, and whether this is the controller |
//! | 1 | A counter that makes both ids valid public keys, as every party id must be |
//! | 2 to 23 | The hash of the powers and the founding key |
//! | 24 to 31 | A fixed tag |

use crate::asset::{AssetType, Symbol};
use crate::contract::{Contract, Grant};
use crate::identifier::{Party, tagged_hash_of_value};
use crate::party::is_usable_key;
use crate::policy::{PublicKey, SignedPolicyChange};

const TAG: [u8; 8] = *b"CONTROL1";
const ALLOW_LIST_BIT: u8 = 1;
const FORCE_BIT: u8 = 2;
const CONTROLLER_BIT: u8 = 4;

const FROZEN_SYMBOL: &str = "FROZEN";
const ALLOWED_SYMBOL: &str = "LISTED";
/// The symbol of the flag that the controller's own assets need. No program sets it.
const OWN_ASSETS_SYMBOL: &str = "ISSUABLE";
/// The worthless assets of holds and desk stops. Their receivers are on no allow list.
const MARKER_SYMBOLS: [&str; 2] = ["HOLD-MARKER", "seriatim.marker"];

/// The optional powers of a controlled issuer. Its controller can always freeze holders and pause assets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
#[non_exhaustive]
pub struct Powers {
    /// Whether only the parties on the controller's allow list can pay and receive the assets.
    pub has_allow_list: bool,
    /// Whether the issuer and the controller together can transfer a holder's funds.
    pub can_force: bool,
}

impl Powers {
    /// Adds an allow list.
    ///
    /// ```
    /// # use ledger::controls::Powers;
    /// assert!(Powers::default().with_allow_list().has_allow_list);
    /// ```
    #[must_use]
    pub const fn with_allow_list(self) -> Self {
        Self { has_allow_list: true, ..self }
    }

    /// Adds forced transfers.
    ///
    /// ```
    /// # use ledger::controls::Powers;
    /// assert!(Powers::default().with_force().can_force);
    /// ```
    #[must_use]
    pub const fn with_force(self) -> Self {
        Self { can_force: true, ..self }
    }

    /// Returns the powers that an issuer's id declares, or `None` if the issuer has no controls. This needs no
    /// connection, and the result never changes.
    ///
    /// ```
    /// # use ledger::controls::Powers;
    /// # let issuer = ledger::Party::from_bytes([1; 32]);
    /// let can_take_funds = Powers::of(&issuer).is_some_and(|powers| powers.can_force);
    /// # assert!(!can_take_funds);
    /// ```
    #[must_use]
    pub fn of(issuer: &Party) -> Option<Self> {
        ControlledIssuer::of(issuer).map(ControlledIssuer::powers)
    }
}

/// An issuer whose id declares controls.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ControlledIssuer([u8; 32]);

/// A decision of a controller.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Control {
    /// The holder can neither pay nor receive the issuer's assets.
    Frozen(Party),
    /// The holder is on the allow list.
    Allowed(Party),
    /// Nobody can move the issuer's asset with this symbol.
    Paused(Symbol),
}

/// The grants that a controller has made to one owner under one symbol. The flag is set while any of them is unspent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Flag {
    /// The grants' asset, whose issuer is the controller.
    pub asset: AssetType,
    /// The grants' owner.
    pub owner: Party,
}

impl ControlledIssuer {
    /// Returns the issuer with these powers whose first signing policies `founding_key` sets.
    ///
    /// # Panics
    /// Never in practice: each of the 256 counters fails with a probability of three quarters.
    #[must_use]
    pub fn new(founding_key: &PublicKey, powers: Powers) -> Self {
        let bit = |is_set, bit| if is_set { bit } else { 0 };
        let bits = bit(powers.has_allow_list, ALLOW_LIST_BIT) | bit(powers.can_force, FORCE_BIT);
        let mut candidates = (0..=u8::MAX).map(|counter| Self::with_counter(founding_key, bits, counter));
        let is_usable = |it: &Self| is_usable_key(it.0) && is_usable_key(*it.controller().as_bytes());
        candidates.find(is_usable).expect("some counter gives two valid keys")
    }

    fn with_counter(founding_key: &PublicKey, bits: u8, counter: u8) -> Self {
        let mut id = tagged_hash_of_value(b"seriatim issuer.", &[&[bits]], founding_key);
        (id[0], id[1]) = (bits, counter);
        id[24..].copy_from_slice(&TAG);
        Self(id)
    }

    /// Returns the controlled issuer that `party` is, or whose controller it is.
    #[must_use]
    pub fn of_either_role(party: &Party) -> Option<Self> {
        let mut id = *party.as_bytes();
        id[0] &= !CONTROLLER_BIT;
        (id.ends_with(&TAG) && id[0] & !(ALLOW_LIST_BIT | FORCE_BIT) == 0).then_some(Self(id))
    }

    /// Returns `party` as a controlled issuer, if it is one.
    #[must_use]
    pub fn of(party: &Party) -> Option<Self> {
        Self::of_either_role(party).filter(|it| it.party() == *party)
    }

    /// Returns the issuer whose controller is `party`, if there is one.
    #[must_use]
    pub fn of_controller(party: &Party) -> Option<Self> {
        Self::of_either_role(party).filter(|it| it.party() != *party)
    }

    /// Returns the issuer of `asset` if its controls apply to that asset.
    #[must_use]
    pub fn of_asset(asset: &AssetType) -> Option<Self> {
        Self::of(&asset.issuer).filter(|_| !MARKER_SYMBOLS.contains(&asset.symbol.as_str()))
    }

    /// Returns the issuer whose controls apply to `asset`, or whose controller has issued it.
    #[doc(hidden)]
    #[must_use]
    pub fn of_asset_or_list(asset: &AssetType) -> Option<Self> {
        Self::of_asset(asset).or_else(|| Self::of_controller(&asset.issuer))
    }

    /// The issuer's id.
    #[must_use]
    pub const fn party(self) -> Party {
        Party::from_bytes(self.0)
    }

    /// The controller's id.
    #[must_use]
    pub const fn controller(mut self) -> Party {
        self.0[0] |= CONTROLLER_BIT;
        Party::from_bytes(self.0)
    }

    /// The powers that the id declares.
    #[must_use]
    pub const fn powers(self) -> Powers {
        Powers { has_allow_list: self.0[0] & ALLOW_LIST_BIT != 0, can_force: self.0[0] & FORCE_BIT != 0 }
    }

    /// Checks that `control` would have an effect.
    ///
    /// # Errors
    /// Returns the cause and the remedy, as a sentence.
    pub fn check(self, control: Control) -> Result<(), &'static str> {
        match control {
            Control::Frozen(party) | Control::Allowed(party) if Self::of_either_role(&party) == Some(self) => {
                Err("the issuer and its controller are never restricted: to stop the issuer, pause its asset")
            }
            Control::Allowed(_) if !self.powers().has_allow_list => Err(
                "the issuer was created without an allow list, so every party is allowed: freeze a party to exclude it",
            ),
            Control::Frozen(_) | Control::Allowed(_) | Control::Paused(_) => Ok(()),
        }
    }

    /// Returns the flag that records `control`. A control of the issuer itself has no effect.
    #[must_use]
    pub fn flag(self, control: Control) -> Flag {
        match control {
            Control::Frozen(holder) => self.named_flag(FROZEN_SYMBOL, holder),
            Control::Allowed(holder) => self.named_flag(ALLOWED_SYMBOL, holder),
            Control::Paused(symbol) => {
                Flag { asset: AssetType { issuer: self.controller(), symbol }, owner: self.party() }
            }
        }
    }

    /// Returns the asset whose holders are the parties that have the control `kind`, such as [`Control::Frozen`].
    #[must_use]
    pub fn list(self, kind: fn(Party) -> Control) -> AssetType {
        self.flag(kind(self.controller())).asset
    }

    pub(super) fn own_assets_flag(self) -> Flag {
        self.named_flag(OWN_ASSETS_SYMBOL, self.controller())
    }

    fn named_flag(self, symbol: &str, owner: Party) -> Flag {
        let symbol = symbol.parse().expect("the constant is a symbol");
        Flag { asset: AssetType { issuer: self.controller(), symbol }, owner }
    }
}

impl Flag {
    /// Returns the flag to which an output belongs, if it is a controller's grant.
    #[must_use]
    pub fn of(contract: &Contract) -> Option<Self> {
        let Contract::Grant(Grant { asset, owner }) = *contract else { return None };
        ControlledIssuer::of_controller(&asset.issuer).map(|_| Self { asset, owner })
    }

    /// Returns the output that sets the flag.
    #[must_use]
    pub const fn grant(self) -> Contract {
        Contract::Grant(Grant { asset: self.asset, owner: self.owner })
    }

    /// Returns the decision that the flag records, with its issuer. `None` if the flag has no effect on holders.
    #[must_use]
    pub fn control(self) -> Option<(ControlledIssuer, Control)> {
        let issuer = ControlledIssuer::of_controller(&self.asset.issuer)?;
        let control = match self.asset.symbol.as_str() {
            _ if self.owner == issuer.party() => Control::Paused(self.asset.symbol),
            FROZEN_SYMBOL => Control::Frozen(self.owner),
            ALLOWED_SYMBOL => Control::Allowed(self.owner),
            _ => return None,
        };
        Some((issuer, control))
    }
}

/// Returns the key that must sign the first policy of a change's party. That is the party's id, unless the party is a
/// controlled issuer or a controller, and the key whose hash is in its id has signed.
#[must_use]
pub fn founding_key(signed: &SignedPolicyChange) -> PublicKey {
    let is_founder = |key: &PublicKey| {
        let issuer = ControlledIssuer::of_either_role(&signed.change.party);
        issuer.is_some_and(|it| ControlledIssuer::with_counter(key, it.0[0], it.0[1]) == it)
    };
    signed.signatures.keys().copied().find(is_founder).unwrap_or_else(|| signed.change.party.into())
}
