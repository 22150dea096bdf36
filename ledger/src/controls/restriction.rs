//! Decides which flags a transaction depends on, and explains its rejection.

use std::collections::BTreeSet;
use std::fmt;

use injected_bugs::{InjectedBug, is_injected};

use super::issuer::{Control, ControlledIssuer, Flag};
use crate::asset::AssetType;
use crate::check::command_legs;
use crate::contract::Contract;
use crate::effects::index_to_u16;
use crate::identifier::Party;
use crate::rejection::{Part, Rejection};
use crate::terms::Leg;
use crate::transaction::{Body, Intent, Movements, TermsAction, Unlock};

/// Why a holder cannot move an asset.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Restriction {
    /// The controller has frozen the holder.
    Frozen,
    /// The holder is not on the allow list.
    NotAllowed,
    /// The controller has paused the asset for all holders.
    Paused,
}

impl Restriction {
    /// All restrictions. A holder's status shows the first one that applies.
    #[doc(hidden)]
    pub const ALL: [Self; 3] = [Self::Frozen, Self::NotAllowed, Self::Paused];

    /// The restriction's name for logs and JSON.
    ///
    /// ```
    /// # use ledger::controls::Restriction;
    /// assert_eq!(Restriction::NotAllowed.name(), "not_allowed");
    /// ```
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Frozen => "frozen",
            Self::NotAllowed => "not_allowed",
            Self::Paused => "paused",
        }
    }

    /// Returns the restriction on `holder`'s funds in `asset`, given the flags that are set.
    #[doc(hidden)]
    pub fn of(asset: &AssetType, holder: &Party, is_set: impl Fn(&Flag) -> bool) -> Option<Self> {
        let issuer = ControlledIssuer::of_asset(asset)?;
        let (has, is_holder) = (|control| is_set(&issuer.flag(control)), *holder != issuer.party());
        Self::ALL.into_iter().find(|restriction| match restriction {
            Self::Frozen => is_holder && has(Control::Frozen(*holder)),
            Self::NotAllowed => is_holder && issuer.powers().has_allow_list && !has(Control::Allowed(*holder)),
            Self::Paused => has(Control::Paused(asset.symbol)),
        })
    }

    /// Returns the rejection that this restriction causes for a payer or a receiver of `asset`.
    #[doc(hidden)]
    #[must_use]
    pub fn rejection(self, asset: &AssetType, is_payer: bool) -> Option<Rejection> {
        let part = match (self, is_payer) {
            (Self::Paused, _) => Part::Supply,
            (_, true) => Part::Input,
            (_, false) => Part::Output,
        };
        Some(Rejection::MissingSigner { party: ControlledIssuer::of_asset(asset)?.controller(), part, index: 0 })
    }
}

impl fmt::Display for Restriction {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(match self {
            Self::Frozen => "frozen by the issuer",
            Self::NotAllowed => "not on the issuer's allow list",
            Self::Paused => "paused by the issuer",
        })
    }
}

/// A rejection that an issuer's controls caused, in the words that users see. It does not tell a freeze from a missing
/// entry on the allow list, because the ledger does not reveal that to counterparties.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RestrictionNotice {
    /// The issuer whose controls apply.
    pub issuer: ControlledIssuer,
    part: Part,
}

impl RestrictionNotice {
    /// The code of `MissingSigner`.
    pub const CODE: u16 = 116;
    /// The name that replaces `MissingSigner`.
    pub const NAME: &str = "Restricted";
    /// The meaning that replaces that of `MissingSigner`.
    pub const MEANING: &str =
        "the asset's issuer has frozen a party or paused the asset, or has not allowed a party to hold it";
    /// The remedy.
    pub const ADVICE: &str =
        "Nothing was moved. Ask the asset's issuer to lift the restriction, and then repeat the call.";

    /// Returns the name of any rejection, as users see it.
    #[must_use]
    pub fn name_of(rejection: &Rejection) -> &'static str {
        Self::of(rejection).map_or(rejection.name(), |_| Self::NAME)
    }

    /// Returns the notice for a rejection, if controls caused it.
    #[must_use]
    pub fn of(rejection: &Rejection) -> Option<Self> {
        let Rejection::MissingSigner { party, part, .. } = rejection else { return None };
        ControlledIssuer::of_controller(party).map(|issuer| Self { issuer, part: *part })
    }
}

impl fmt::Display for RestrictionNotice {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let subject = match self.part {
            Part::Supply => return write!(formatter, "the asset is {}", Restriction::Paused),
            Part::Input => "the payer",
            Part::Output => "the receiver",
            Part::Terms | Part::Command => "a payer or receiver",
        };
        write!(formatter, "{subject} is {}", Restriction::Frozen)?;
        if self.issuer.powers().has_allow_list {
            formatter.write_str(", or is not on its allow list")?;
        }
        Ok(())
    }
}

/// A flag that must be set, or clear, for a transaction to commit.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FlagCheck {
    pub(crate) flag: Flag,
    pub(crate) must_be_set: bool,
    part: Part,
    index: u16,
}

impl FlagCheck {
    pub(crate) const fn rejection(&self) -> Rejection {
        Rejection::MissingSigner { party: self.flag.asset.issuer, part: self.part, index: self.index }
    }
}

/// One party's part in moving an asset of a controlled issuer or a controller.
struct Movement {
    issuer: ControlledIssuer,
    asset: AssetType,
    party: Party,
    part: Part,
    index: u16,
}

/// Returns the checks of a transaction in order of precedence: pauses, and then the parties of its inputs, outputs and
/// terms. Each flag appears once. An ordinary transaction has none, and needs no allocation.
pub(crate) fn flag_checks(body: &Body) -> Vec<FlagCheck> {
    let mut movements = controlled_movements(&body.intent);
    let mut exempt_assets: BTreeSet<AssetType> = movements.iter().map(|it| it.asset).collect();
    exempt_assets.retain(|asset| matches!(&body.intent, Intent::Movements(it) if is_only_refunded(it, asset)));
    movements.retain(|it| !exempt_assets.contains(&it.asset) && !body.signers.contains(&it.issuer.controller()));
    let (mut checks, mut seen) = (Vec::new(), BTreeSet::new());
    let mut add = |flag, must_be_set, part, index| {
        checks.extend(seen.insert(flag).then_some(FlagCheck { flag, must_be_set, part, index }));
    };
    for Movement { issuer, asset, .. } in &movements {
        // A flag would otherwise let its owner create the controller's asset, as any grant does.
        match asset.issuer == issuer.controller() {
            true => add(issuer.own_assets_flag(), true, Part::Supply, 0),
            false => add(issuer.flag(Control::Paused(asset.symbol)), false, Part::Supply, 0),
        }
    }
    for Movement { issuer, party, part, index, .. } in movements.into_iter().filter(|it| it.party != it.issuer.party())
    {
        if !is_injected(InjectedBug::FreezeIgnored) {
            add(issuer.flag(Control::Frozen(party)), false, part, index);
        }
        if issuer.powers().has_allow_list {
            add(issuer.flag(Control::Allowed(party)), true, part, index);
        }
    }
    checks
}

/// Returns whether a transaction creates or revokes a controller's grant.
pub(crate) fn changes_flags(intent: &Intent) -> bool {
    let Intent::Movements(movements) = intent else { return false };
    movements.inputs.iter().map(|input| &input.contract).chain(&movements.outputs).any(|it| Flag::of(it).is_some())
}

/// Returns the controlled issuers whose assets a transaction moves, refunds or proposes, possibly with duplicates.
pub fn issuers_of_moved_assets(intent: &Intent) -> impl Iterator<Item = Party> + use<> {
    controlled_movements(intent).into_iter().map(|it| it.issuer.party())
}

fn controlled_movements(intent: &Intent) -> Vec<Movement> {
    let mut found = Vec::new();
    let mut add = |asset: AssetType, party, part, index| {
        if let Some(issuer) = ControlledIssuer::of_asset_or_list(&asset) {
            found.push(Movement { issuer, asset, party, part, index: index_to_u16(index) });
        }
    };
    let ends = |leg: &Leg| [leg.payer, leg.receiver].map(|party| (leg.asset, party));
    match intent {
        Intent::Movements(Movements { inputs, outputs, terms, .. }) => {
            let inputs = inputs.iter().map(|input| (Part::Input, &input.contract)).enumerate();
            for (index, (part, contract)) in inputs.chain(outputs.iter().map(|it| (Part::Output, it)).enumerate()) {
                contract.value().into_iter().for_each(|(asset, _)| add(asset, contract.holder(), part, index));
            }
            for (index, entry) in terms.iter().enumerate().filter(|(_, entry)| entry.action != TermsAction::Reject) {
                // Unfunded legs are checked only at settlement. Otherwise, anyone could probe whether a party is frozen.
                let is_funded = |leg: &&Leg| outputs.iter().any(|it| it.value().is_some_and(|it| it.0 == leg.asset));
                let legs =
                    entry.terms.legs.iter().filter(|leg| ControlledIssuer::of_either_role(&leg.asset.issuer).is_some());
                let legs = legs.filter(|leg| entry.action == TermsAction::Settle || is_funded(leg));
                legs.flat_map(ends).for_each(|(asset, party)| add(asset, party, Part::Terms, index));
            }
        }
        Intent::Command(command) => {
            for (index, leg) in command_legs(command).iter().enumerate() {
                ends(leg).into_iter().for_each(|(asset, party)| add(asset, party, Part::Command, index));
            }
        }
    }
    found
}

/// Returns whether a transaction does nothing with `asset` but turn refunded allocations into positions, one for one.
/// A merge does not count, because a holder could use it to keep invalidating a forced transfer.
fn is_only_refunded(movements: &Movements, asset: &AssetType) -> bool {
    let value = |contract: &Contract| {
        let (_, quantity) = contract.value().filter(|(moved, _)| moved == asset)?;
        Some((contract.holder(), quantity))
    };
    let is_refund = |unlock| matches!(unlock, Unlock::Withdraw | Unlock::Reject | Unlock::Expire);
    let mut open_terms = movements.terms.iter().filter(|entry| entry.action != TermsAction::Reject);
    if movements.inputs.iter().any(|input| !is_refund(input.unlock) && value(&input.contract).is_some())
        || open_terms.any(|entry| entry.terms.legs.iter().any(|leg| leg.asset == *asset))
    {
        return false;
    }
    let mut refunded: Vec<_> = movements.inputs.iter().filter_map(|input| value(&input.contract)).collect();
    let mut paid: Vec<_> = movements.outputs.iter().filter_map(value).collect();
    refunded.sort_unstable();
    paid.sort_unstable();
    refunded == paid
}
