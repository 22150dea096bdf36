//! Formats parties, assets and amounts for command output, using the address book's names and the issuers' decimal
//! places.

use std::collections::BTreeMap;
use std::fmt::Display;

use client::{AddressBook, Client, holdings, quoted_text, with_decimals};
use ledger::books::hold::without_hold_marker_leg;
use ledger::{AssetDescription, AssetType, Party};
use proto::Problem;

/// The label of a transfer that an issuer made from a holder's funds.
pub(super) const FORCED_LABEL: &str = "forced by the issuer";

/// Formats parties and amounts. Falls back to public keys and minor units where no name or asset description is known.
#[derive(Debug, Default)]
pub(crate) struct NameFormatter {
    address_book: AddressBook,
    descriptions: BTreeMap<AssetType, AssetDescription>,
    /// Whether a party that is not in the address book is shown as a `party1…` address instead of a hexadecimal key.
    shows_unnamed_parties_as_addresses: bool,
}

impl NameFormatter {
    /// Creates a formatter that shows each party by its address book name, or else by its address.
    pub(super) fn with_address_book(book: &AddressBook) -> Self {
        Self { address_book: book.clone(), shows_unnamed_parties_as_addresses: true, ..Self::default() }
    }

    pub(super) fn with_descriptions(self, descriptions: impl Iterator<Item = AssetDescription>) -> Self {
        Self { descriptions: descriptions.map(|it| (it.asset, it)).collect(), ..self }
    }

    pub(super) async fn for_assets(
        client: &Client,
        book: &AddressBook,
        assets: impl IntoIterator<Item = AssetType>,
    ) -> Result<Self, Problem> {
        let descriptions = holdings::descriptions(client, assets.into_iter().collect()).await?;
        Ok(Self { address_book: book.clone(), descriptions, shows_unnamed_parties_as_addresses: false })
    }

    pub(super) const fn address_book(&self) -> &AddressBook {
        &self.address_book
    }

    pub(super) fn description(&self, asset: &AssetType) -> Option<&AssetDescription> {
        self.descriptions.get(asset)
    }

    pub(super) fn format_party(&self, party: &Party) -> String {
        let format_unnamed_party =
            || if self.shows_unnamed_parties_as_addresses { party.address() } else { party.to_string() };
        self.address_book.name_of(party).map_or_else(format_unnamed_party, isolate_right_to_left)
    }

    pub(super) fn format_asset(&self, asset: &AssetType) -> String {
        let asset_name = self.address_book.asset_text(asset);
        if asset_name.contains('@') {
            format!("{}@{}", asset.symbol, self.format_party(&asset.issuer))
        } else {
            asset_name
        }
    }

    pub(super) fn format_quantity(&self, asset: &AssetType, minor_units: &dyn Display) -> String {
        with_decimals(minor_units, self.description(asset).map_or(0, |known| known.decimals))
    }

    /// Formats a settlement event: its kind, then each leg and each reference on a separate line.
    pub(crate) fn format_event(&self, event: &ledger::SettlementEvent) -> String {
        let legs = without_hold_marker_leg(&event.legs).iter().map(|leg| format!("\n    {}", self.format_leg(leg)));
        let references = event
            .references
            .iter()
            .map(|(party, reference)| format!("\n    {}", self.format_reference(party, reference)));
        let terms = event.terms.map(|terms| format!(" terms {terms}")).unwrap_or_default();
        let kind = if event.is_forced() { FORCED_LABEL } else { event.kind.name() };
        format!("{kind}{terms}{}", legs.chain(references).collect::<String>())
    }

    /// Formats the event of an issuer's payment to itself that gives a redemption its reference.
    pub(super) fn format_redemption(&self, event: &ledger::SettlementEvent) -> String {
        let legs = event.legs.iter().map(|leg| {
            let (quantity, asset) = (self.format_quantity(&leg.asset, &leg.quantity), self.format_asset(&leg.asset));
            format!("\n    {} redeems {quantity} of {asset}", self.format_party(&leg.payer))
        });
        let references =
            event.references.iter().map(|(party, it)| format!("\n    {}", self.format_reference(party, it)));
        format!("redeemed{}", legs.chain(references).collect::<String>())
    }

    pub(super) fn format_leg(&self, leg: &ledger::Leg) -> String {
        let (payer, receiver) = (self.format_party(&leg.payer), self.format_party(&leg.receiver));
        format!(
            "{payer} pays {receiver} {} of {}",
            self.format_quantity(&leg.asset, &leg.quantity),
            self.format_asset(&leg.asset)
        )
    }

    pub(super) fn format_reference(&self, party: &Party, reference: &ledger::SettlementReference) -> String {
        format!("reference {} of {}", quoted_text(reference.as_str()), self.format_party(party))
    }
}

/// Wraps a right-to-left (Hebrew or Arabic) name in Unicode directional isolates. Without them, a number that follows
/// the name could be displayed on the wrong side of it.
fn isolate_right_to_left(name: &str) -> String {
    match name.contains(|letter| matches!(letter, '\u{590}'..='\u{8ff}')) {
        true => format!("\u{2068}{name}\u{2069}"),
        false => name.to_owned(),
    }
}

pub(super) async fn fetch_asset_description(
    client: &Client,
    asset: &AssetType,
) -> Result<Option<AssetDescription>, Problem> {
    Ok(holdings::descriptions(client, [*asset].into()).await?.remove(asset))
}
