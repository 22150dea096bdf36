//! The model's form of the instructions that firms submit, and the effect of each change on an instruction.

use std::collections::BTreeSet;
use std::fmt;

use desk_engine::{Amendment, QueuedAction, QueuedChange, QueuedRequest};

use super::transfers::{BalanceChanges, add_leg};
use crate::sim::desks::orders::{BOND, CASH, Trader, asset};

/// The symbols of a currency and a security that no party ever owns, so instructions in them can settle only through
/// netting.
pub(super) const UNFUNDED_SYMBOLS: [&str; 2] = ["EUR", "GILT"];
/// An asset that only the queue-order scenario uses.
pub(super) const GOLD: &str = "GOLD";
/// The symbols of all assets of a settlement day. Every asset has two decimals.
pub(in crate::sim::desks) const SYMBOLS: [&str; 5] = [CASH, BOND, GOLD, UNFUNDED_SYMBOLS[0], UNFUNDED_SYMBOLS[1]];
/// The traders that share the first desk.
pub(super) const IN_HOUSE_TRADERS: [Trader; 3] = [Trader::Alice, Trader::Carol, Trader::Dave];
/// The amount above which a delivery needs approval.
pub(super) const APPROVAL_THRESHOLD: Amount = Amount { symbol: CASH, minor_units: 40_000 };
/// A trader and its default cash tolerance for trade matching, as configured in the desk settings.
pub(super) const DEFAULT_TOLERANCE: (Trader, Amount) = (Trader::Carol, Amount { symbol: CASH, minor_units: 50 });

/// An amount of one asset, in minor units.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Amount {
    pub(super) symbol: &'static str,
    pub(super) minor_units: u64,
}

impl Amount {
    pub(super) const fn plus(self, units: u64) -> Self {
        Self { minor_units: self.minor_units + units, ..self }
    }

    fn is_cash(self) -> bool {
        [CASH, UNFUNDED_SYMBOLS[0]].contains(&self.symbol)
    }
}

impl fmt::Display for Amount {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}.{:02} {}", self.minor_units / 100, self.minor_units % 100, self.symbol)
    }
}

/// A date in the simulated calendar. A run begins on the first day and ends on the second.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum CalendarDay {
    First,
    Second,
    Third,
}

impl CalendarDay {
    pub(super) fn iso_date(self) -> String {
        match self {
            Self::First => "2027-01-14",
            Self::Second => "2027-01-15",
            Self::Third => "2027-01-16",
        }
        .to_owned()
    }
}

/// The content of an instruction, as a firm submits it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct InstructionSpec {
    pub(super) action: QueuedAction,
    pub(super) party: Trader,
    pub(super) counterparty: Trader,
    pub(super) deliver_amount: Amount,
    pub(super) receive_amount: Option<Amount>,
    /// The number in the instruction's common reference, if it has one.
    pub(super) common_reference: Option<u64>,
    pub(super) tolerance: Option<u64>,
    pub(super) settlement_date: Option<CalendarDay>,
    pub(super) last_day: Option<CalendarDay>,
    pub(super) priority: u8,
}

impl InstructionSpec {
    pub(super) const fn new(
        action: QueuedAction,
        [party, counterparty]: [Trader; 2],
        deliver_amount: Amount,
        receive_amount: Option<Amount>,
    ) -> Self {
        let (common_reference, tolerance, settlement_date, last_day) = (None, None, None, None);
        Self {
            action,
            party,
            counterparty,
            deliver_amount,
            receive_amount,
            common_reference,
            tolerance,
            settlement_date,
            last_day,
            priority: 5,
        }
    }

    /// Returns the seller's and the buyer's instructions for a trade.
    pub(super) const fn trade_sides([seller, buyer]: [Trader; 2], security: Amount, cash: Amount) -> [Self; 2] {
        [
            Self::new(QueuedAction::Trade, [seller, buyer], security, Some(cash)),
            Self::new(QueuedAction::Trade, [buyer, seller], cash, Some(security)),
        ]
    }

    pub(super) fn is_purchase(&self) -> bool {
        self.action == QueuedAction::Trade && self.deliver_amount.is_cash()
    }

    pub(super) fn is_in_house(&self) -> bool {
        IN_HOUSE_TRADERS.contains(&self.party) && IN_HOUSE_TRADERS.contains(&self.counterparty)
    }

    /// Returns the amount by which the counterparty's cash amount may differ, in minor units.
    pub(super) fn effective_tolerance(&self) -> u64 {
        let (party, default_tolerance) = DEFAULT_TOLERANCE;
        let has_default =
            self.is_purchase() && self.party == party && self.deliver_amount.symbol == default_tolerance.symbol;
        self.tolerance.unwrap_or(if has_default { default_tolerance.minor_units } else { 0 })
    }

    /// Returns the maximum amount that each party delivers.
    pub(super) fn deliveries(&self) -> impl Iterator<Item = (Trader, Amount)> + use<> {
        let theirs = self.receive_amount.map(|amount| (self.counterparty, amount));
        [(self.party, self.deliver_amount.plus(self.effective_tolerance()))].into_iter().chain(theirs)
    }

    /// Returns the balance changes that settling the instruction causes.
    pub(super) fn balance_changes(&self) -> BalanceChanges {
        let (mut changes, parties) = (BalanceChanges::new(), [self.party.party(), self.counterparty.party()]);
        add_leg(&mut changes, parties, asset(self.deliver_amount.symbol), self.deliver_amount.minor_units.into());
        if let Some(receive) = self.receive_amount {
            add_leg(&mut changes, parties, asset(receive.symbol), -i128::from(receive.minor_units));
        }
        changes
    }

    /// Whether this instruction is a purchase that matches `sale`.
    pub(super) fn matches_sale(&self, sale: &Self) -> bool {
        let is_tolerated = |cash: Amount| {
            cash.symbol == self.deliver_amount.symbol
                && cash.minor_units.abs_diff(self.deliver_amount.minor_units) <= self.effective_tolerance()
        };
        self.is_purchase()
            && sale.action == QueuedAction::Trade
            && [self.party, self.counterparty] == [sale.counterparty, sale.party]
            && self.receive_amount == Some(sale.deliver_amount)
            && sale.receive_amount.is_some_and(is_tolerated)
            && self.settlement_date.zip(sale.settlement_date).is_none_or(|(ours, theirs)| ours == theirs)
            && self.common_reference.zip(sale.common_reference).is_none_or(|(ours, theirs)| ours == theirs)
    }

    fn needs_approval(&self) -> bool {
        let mut signed =
            self.deliveries().filter(|(payer, _)| *payer == self.party || self.action == QueuedAction::Swap);
        signed.any(|(_, it)| it.symbol == APPROVAL_THRESHOLD.symbol && it.minor_units > APPROVAL_THRESHOLD.minor_units)
    }

    pub(super) fn build_request(&self, number: usize, hold: bool) -> QueuedRequest {
        let party = self.party.name().to_owned();
        QueuedRequest {
            counterparty: Some(self.counterparty.name().to_owned()),
            receive: self.receive_amount.map(|amount| amount.to_string()),
            common_reference: self.common_reference.map(|common_reference| format!("DEAL-{common_reference}")),
            tolerance: self.tolerance.map(|units| Amount { minor_units: units, ..self.deliver_amount }.to_string()),
            settlement_date: self.settlement_date.map(CalendarDay::iso_date),
            last_day: self.last_day.map(CalendarDay::iso_date),
            priority: Some(self.priority),
            hold,
            ..QueuedRequest::new(self.action, party, reference(number), self.deliver_amount.to_string())
        }
    }
}

/// Returns the unique reference of the instruction with this number.
pub(super) fn reference(number: usize) -> String {
    format!("K-{number}")
}

/// Parses the instruction number from the reference of an instruction or of its offer.
pub(super) fn instruction_number(reference: &str) -> Option<usize> {
    reference.strip_prefix("K-")?.split(' ').next()?.parse().ok()
}

/// An action that a user requests for an instruction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum InstructionStep {
    Queue { spec: InstructionSpec, hold: bool },
    Hold,
    Release,
    Approve,
    Cancel,
    AmendDeliver(Amount),
    AmendDate(CalendarDay),
    AmendPriority(u8),
}

impl InstructionStep {
    /// Converts the step to the desk's change request, or returns `None` for [`Self::Queue`].
    pub(super) fn to_change(self) -> Option<QueuedChange> {
        let (amend, blank) = (|amendment| QueuedChange::Amend(Box::new(amendment)), Amendment::default());
        Some(match self {
            Self::Queue { .. } => return None,
            Self::Hold => QueuedChange::Hold,
            Self::Release => QueuedChange::Release,
            Self::Approve => QueuedChange::Approve,
            Self::Cancel => QueuedChange::Cancel,
            Self::AmendDeliver(amount) => amend(Amendment { deliver: Some(amount.to_string()), ..blank }),
            Self::AmendDate(day) => amend(Amendment { settlement_date: Some(day.iso_date()), ..blank }),
            Self::AmendPriority(priority) => amend(Amendment { priority: Some(priority), ..blank }),
        })
    }
}

/// One version of an instruction that a desk may have stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct QueuedVersion {
    pub(super) spec: InstructionSpec,
    pub(super) is_held: bool,
    pub(super) is_cancelled: bool,
    /// Whether the instruction is approved, or `None` if it has never needed approval.
    pub(super) is_approved: Option<bool>,
    pub(super) authors: BTreeSet<&'static str>,
}

impl QueuedVersion {
    /// Returns the version that results when `token` applies `step`, or `None` if the desk must refuse the step.
    /// `before` is `None` if the instruction is not queued yet.
    pub(super) fn apply_step(before: Option<&Self>, step: InstructionStep, token: &'static str) -> Option<Self> {
        let mut after = match (before, step) {
            (None, InstructionStep::Queue { spec, hold }) => {
                let (is_approved, authors) = (spec.needs_approval().then_some(false), [token].into());
                return Some(Self { spec, is_held: hold, is_cancelled: false, is_approved, authors });
            }
            (Some(before), InstructionStep::Queue { .. } | InstructionStep::Cancel) => before.clone(),
            (before, _) => before.filter(|before| !before.is_cancelled)?.clone(),
        };
        let spec = after.spec;
        match step {
            InstructionStep::Queue { .. } => {}
            InstructionStep::Hold | InstructionStep::Release => after.is_held = step == InstructionStep::Hold,
            InstructionStep::Approve if after.is_approved.is_some() && after.authors.contains(token) => return None,
            InstructionStep::Approve => after.is_approved = after.is_approved.map(|_| true),
            InstructionStep::Cancel => after.is_cancelled = true,
            InstructionStep::AmendDeliver(amount) => after.spec.deliver_amount = amount,
            InstructionStep::AmendDate(day) => after.spec.settlement_date = Some(day),
            InstructionStep::AmendPriority(priority) => after.spec.priority = priority,
        }
        if (after.spec.deliver_amount, after.spec.settlement_date) != (spec.deliver_amount, spec.settlement_date) {
            after.authors.insert(token);
            after.is_approved = (after.is_approved.is_some() || after.spec.needs_approval()).then_some(false);
        }
        Some(after)
    }

    /// Returns the reason, if any, why this version must not settle on `today`.
    pub(super) fn blocking_reason(&self, today: CalendarDay) -> Option<&'static str> {
        let obstacles = [
            (self.is_cancelled, "after its cancellation"),
            (self.is_held, "on hold"),
            (self.is_approved == Some(false), "without an approval"),
            (self.spec.settlement_date > Some(today), "before its date"),
        ];
        obstacles.into_iter().find_map(|(holds, reason)| holds.then_some(reason))
    }
}
