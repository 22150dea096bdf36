//! The payment and trade orders of simulated firms, and their conversion to desk instructions.

use std::fmt;

use client::Key;
use desk_engine::Instruction;
use ledger::{AssetType, Party};
use serde_json::json;

use crate::rng::SeededRng;

/// The number of decimals in every asset description.
pub(super) const DECIMALS: u8 = 2;
/// The number of minor units in one whole unit of an asset that has `DECIMALS` decimals.
pub(super) const MINOR_UNITS_PER_UNIT: i128 = 100;

/// The symbol of the cash asset, whose description (name and decimals) is published before its first issuance.
pub(super) const CASH: &str = "USD";
/// The symbol of a security for which no asset description is published, so its amounts have no decimals.
pub(super) const BOND: &str = "BOND";
/// The symbols of assets that are issued at the start of a run, and whose asset descriptions may be published later.
pub(super) const LATE_DESCRIBED_SYMBOLS: [&str; 2] = ["LATEA", "LATEB"];
/// The symbols of assets that start out unissued. Their issuance and the publication of their descriptions may happen
/// at any time, even concurrently.
pub(super) const UNISSUED_SYMBOLS: [&str; 3] = ["NEWA", "NEWB", "NEWC"];

/// Groups of spellings that look like the same reference. `#` stands for the order number.
const REFERENCE_SPELLINGS: [&[&str]; 3] =
    [&["T-#"], &["INV-#", "INV-#\u{a0}", "INV-\u{200b}#", "\u{feff}INV-#"], &["M\u{fc}ller-#", "Mu\u{308}ller-#"]];

/// A party in a desk simulation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Trader {
    Alice,
    Bob,
    Bank,
    Carol,
    Dave,
}

impl Trader {
    /// The traders that submit orders.
    pub(super) const ALL: [Self; 3] = [Self::Alice, Self::Bob, Self::Bank];
    /// Every trader in the address book, including those that appear only in a settlement day.
    pub(super) const IN_ADDRESS_BOOK: [Self; 5] = [Self::Alice, Self::Bob, Self::Bank, Self::Carol, Self::Dave];

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Alice => "alice",
            Self::Bob => "bob",
            Self::Bank => "bank",
            Self::Carol => "carol",
            Self::Dave => "dave",
        }
    }

    pub(super) fn key(self) -> Key {
        Key::from_seed(*blake3::hash(self.name().as_bytes()).as_bytes())
    }

    pub(super) fn party(self) -> Party {
        static PARTIES: std::sync::LazyLock<[Party; 5]> =
            std::sync::LazyLock::new(|| Trader::IN_ADDRESS_BOOK.map(|trader| trader.key().party()));
        let [alice, bob, bank, carol, dave] = *PARTIES;
        match self {
            Self::Alice => alice,
            Self::Bob => bob,
            Self::Bank => bank,
            Self::Carol => carol,
            Self::Dave => dave,
        }
    }
}

/// Returns the asset type that the bank issues under `symbol`.
pub(super) fn asset(symbol: &str) -> AssetType {
    AssetType { issuer: Trader::Bank.party(), symbol: symbol.parse().expect("the symbols here are valid") }
}

/// Returns the symbols of all assets that orders use.
pub(super) fn symbols() -> impl Iterator<Item = &'static str> {
    [CASH, BOND].into_iter().chain(LATE_DESCRIBED_SYMBOLS).chain(UNISSUED_SYMBOLS)
}

/// An amount as a firm writes it, with or without a decimal point.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct DecimalAmount {
    pub(super) symbol: &'static str,
    pub(super) integer_part: u64,
    /// The two digits after the decimal point, or `None` if there is no decimal point.
    pub(super) fraction: Option<u64>,
}

impl DecimalAmount {
    pub(super) const fn integer(integer_part: u64, symbol: &'static str) -> Self {
        Self { symbol, integer_part, fraction: None }
    }

    /// Draws a random amount, which the payer can usually afford.
    pub(super) fn draw(rng: &SeededRng, symbol: &'static str) -> Self {
        let integer_part = if rng.chance(30) { 90_000_000 } else { rng.between(1..=90) };
        let has_point = symbol != BOND && rng.chance(if symbol == CASH { 600 } else { 250 });
        Self { symbol, integer_part, fraction: has_point.then(|| rng.between(0..=99)) }
    }

    /// Converts the amount to minor units. An amount without a decimal point is multiplied by `integer_scale`.
    pub(super) fn minor_units(self, integer_scale: i128) -> i128 {
        let integer_part = i128::from(self.integer_part);
        self.fraction
            .map_or(integer_part * integer_scale, |cents| integer_part * MINOR_UNITS_PER_UNIT + i128::from(cents))
    }
}

impl fmt::Display for DecimalAmount {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.fraction {
            Some(cents) => write!(out, "{}.{cents:02} {}", self.integer_part, self.symbol),
            None => write!(out, "{} {}", self.integer_part, self.symbol),
        }
    }
}

/// A payment, an issuance or a trade. Orders with the same number share a reference, and only one of them may move
/// money.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FirmOrder {
    pub(super) number: u64,
    /// The party that pays, issues or proposes.
    pub(super) party: Trader,
    pub(super) counterparty: Trader,
    pub(super) deliver_amount: DecimalAmount,
    /// The amount that `party` receives in a trade, or `None` for a payment or an issuance.
    pub(super) receive_amount: Option<DecimalAmount>,
    /// How long a proposal stays open.
    pub(super) expiry_seconds: u64,
}

/// An action that a party requests for an order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OrderStep {
    /// Makes a payment, or an issuance if the payer is the bank.
    Pay,
    Propose,
    Accept,
    Withdraw,
    Reject,
    /// Settles a trade in one transaction, submitted by this party.
    Swap(Trader),
    /// A trade file line with this party's side of a trade, which results in a proposal, an acceptance or a swap.
    Side(Trader),
    /// A trade file line for this party that is on hold or has a future settlement date.
    Hold(Trader),
}

impl FirmOrder {
    pub(super) const fn payment(
        number: u64,
        party: Trader,
        counterparty: Trader,
        deliver_amount: DecimalAmount,
    ) -> Self {
        Self { number, party, counterparty, deliver_amount, receive_amount: None, expiry_seconds: 0 }
    }

    /// Whether the order is a trade between two parties of the same firm.
    pub(super) fn is_in_house(&self) -> bool {
        self.receive_amount.is_some() && !self.parties().contains(&Trader::Bob)
    }

    pub(super) const fn parties(&self) -> [Trader; 2] {
        [self.party, self.counterparty]
    }

    /// Returns an order with the same reference and a different amount.
    pub(super) const fn with_different_amount(mut self) -> Self {
        self.deliver_amount.integer_part += 1;
        self
    }

    /// Returns the order's reference in a random spelling.
    pub(super) fn reference(&self, rng: &SeededRng) -> String {
        self.format_reference(rng.pick(self.spellings()))
    }

    /// Returns the order's reference in its normalised spelling.
    pub(super) fn normalised_reference(&self) -> String {
        self.format_reference(self.spellings().first())
    }

    fn spellings(&self) -> &'static [&'static str] {
        REFERENCE_SPELLINGS
            .iter()
            .cycle()
            .nth(usize::try_from(self.number % 3).unwrap_or_default())
            .copied()
            .unwrap_or_default()
    }

    fn format_reference(&self, spelling: Option<&&str>) -> String {
        spelling.unwrap_or(&"#").replace('#', &self.number.to_string())
    }

    /// Returns the trader that submits `step` of this order.
    pub(super) const fn actor(&self, step: OrderStep) -> Trader {
        match step {
            OrderStep::Pay | OrderStep::Propose | OrderStep::Withdraw => self.party,
            OrderStep::Accept | OrderStep::Reject => self.counterparty,
            OrderStep::Swap(trader) | OrderStep::Side(trader) | OrderStep::Hold(trader) => trader,
        }
    }

    /// Returns the counterparty of `trader`, the amount that `trader` delivers, and the amount that it receives.
    pub(super) fn side_of(&self, trader: Trader) -> (Trader, DecimalAmount, Option<DecimalAmount>) {
        match self.receive_amount.filter(|_| trader != self.party) {
            Some(receive) => (self.party, receive, Some(self.deliver_amount)),
            None => (self.counterparty, self.deliver_amount, self.receive_amount),
        }
    }

    /// Builds the desk instruction for `step` from its JSON form.
    pub(super) fn build_instruction(&self, step: OrderStep, rng: &SeededRng) -> Instruction {
        let actor = self.actor(step);
        let (other, deliver, receive) = self.side_of(actor);
        let (other, deliver, receive) = (other.name(), deliver.to_string(), receive.map(|it| it.to_string()));
        let mut fields = match step {
            OrderStep::Pay => {
                let action = if actor == Trader::Bank { "issue" } else { "pay" };
                json!({"action": action, "counterparty": other, "deliver": deliver})
            }
            OrderStep::Propose | OrderStep::Side(_) => json!({
                "action": "propose", "counterparty": other, "deliver": deliver, "receive": receive,
                "expires_in": format!("{}s", self.expiry_seconds),
            }),
            OrderStep::Swap(_) => {
                json!({"action": "swap", "counterparty": other, "deliver": deliver, "receive": receive})
            }
            OrderStep::Accept => {
                json!({"action": "accept", "counterparty": other, "deliver": deliver, "receive": receive})
            }
            OrderStep::Withdraw | OrderStep::Hold(_) => json!({"action": "withdraw"}),
            OrderStep::Reject => json!({"action": "reject", "counterparty": other}),
        };
        fields["party"] = actor.name().into();
        fields["reference"] = self.reference(rng).into();
        serde_json::from_value(fields).expect("these are the fields of an instruction")
    }
}

/// Parses the order number from any spelling of an order's reference.
pub(super) fn order_number(reference: &str) -> Option<u64> {
    let digits = reference.chars().skip_while(|it| !it.is_ascii_digit()).take_while(char::is_ascii_digit);
    digits.collect::<String>().parse().ok()
}
