//! The JSON form of the SDK's events and balances, which the desk and `seriatim changes` share.

use std::time::SystemTime;

use client::settle::{Amount, Balance, Event};
use ledger::{Leg, LogTime, Party, Quantity};
use serde::Serialize;
use utoipa::ToSchema;

use crate::model::marker::is_marker;
use crate::model::record::format_rfc3339;

/// A change in the state of a settlement, as one party sees it. A settlement has one change for each of its parties.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Change)]
pub struct ChangeView {
    /// The position after this change. Store it together with the change's effect, and resume from it.
    cursor: String,
    party: String,
    /// The signed changes of the party's total balances, which include locked funds. They add up to those balances.
    changes: Vec<ExactAmount>,
    /// `payment`, `issue`, `redemption`, `trade`, `forced` or `other`. A hold is a `payment` in the state `proposed`.
    kind: &'static str,
    /// `proposed`, `settled`, `rejected`, `withdrawn` or `expired`.
    state: &'static str,
    /// The party's own reference, or else that of another party.
    reference: Option<String>,
    references: Vec<ChangeReference>,
    /// The payments. A captured hold lists the captured amount first, and then any further legs.
    transfers: Vec<ChangeTransfer>,
    /// The id that all changes of one proposal or hold share.
    terms: Option<String>,
    /// For a proposal or hold, the time from which it can no longer settle.
    expires_at: Option<String>,
    transaction: String,
    batch: Option<u64>,
    /// The log time, in RFC 3339 format.
    time: Option<String>,
}

/// An exact amount.
#[derive(Debug, Serialize, ToSchema)]
struct ExactAmount {
    /// The asset as `SYMBOL@ISSUER`, where `ISSUER` is the issuer's public key.
    asset: String,
    /// The amount in whole units, such as `-12.50`, or null if the asset's decimals are not known.
    decimal: Option<String>,
    minor_units: String,
}

/// A party's own identifier for a settlement.
#[derive(Debug, Serialize, ToSchema)]
struct ChangeReference {
    party: String,
    reference: String,
}

/// One payment of a settlement.
#[derive(Debug, Serialize, ToSchema)]
struct ChangeTransfer {
    payer: String,
    receiver: String,
    amount: ExactAmount,
}

/// A party's holdings of one asset.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = PartyBalance)]
pub(super) struct PartyBalanceView {
    party: String,
    /// The amount that the party can spend, including the funds of expired proposals and holds.
    available: ExactAmount,
    /// The amount that open proposals and holds have locked.
    locked: ExactAmount,
    total: ExactAmount,
}

impl ChangeView {
    /// Converts an event. Returns `None` for the records that desks share through the ledger, which move no funds.
    pub fn new(event: &Event, party_text: impl Fn(&Party) -> String) -> Option<Self> {
        let settlement = event.settlement();
        let legs = settlement.transfers().iter().map(|it| Leg {
            payer: it.payer(),
            receiver: it.receiver(),
            asset: it.amount().asset().id(),
            quantity: Quantity::new(1),
        });
        if event.changes().is_empty() && is_marker(&legs.collect::<Vec<_>>()) {
            return None;
        }
        let references = settlement.references().iter();
        let references =
            references.map(|(party, it)| ChangeReference { party: party_text(party), reference: it.to_string() });
        let references: Vec<_> = references.collect();
        let transfers = settlement.transfers().iter().map(|it| ChangeTransfer {
            payer: party_text(&it.payer()),
            receiver: party_text(&it.receiver()),
            amount: it.amount().into(),
        });
        let own_reference = settlement.reference_of(event.party()).map(str::to_owned);
        let format_time = |time: SystemTime| format_rfc3339(to_log_time(time));
        Some(Self {
            cursor: event.cursor().to_string(),
            party: party_text(&event.party()),
            changes: event.changes().iter().map(ExactAmount::from).collect(),
            kind: settlement.kind().name(),
            state: settlement.state().name(),
            reference: own_reference.or_else(|| references.first().map(|it| it.reference.clone())),
            references,
            transfers: transfers.collect(),
            terms: settlement.terms().map(|terms| terms.to_string()),
            expires_at: settlement.expires_at().map(format_time),
            transaction: settlement.transaction().to_string(),
            batch: settlement.batch(),
            time: settlement.time().map(format_time),
        })
    }
}

impl PartyBalanceView {
    pub(super) fn new(party: String, balance: &Balance) -> Self {
        Self {
            party,
            available: balance.available().into(),
            locked: balance.locked().into(),
            total: balance.total().into(),
        }
    }
}

impl From<&Amount> for ExactAmount {
    fn from(amount: &Amount) -> Self {
        Self { asset: amount.asset().to_string(), decimal: amount.decimal(), minor_units: amount.minor_units() }
    }
}

fn to_log_time(time: SystemTime) -> LogTime {
    LogTime::from_unix_millis(seams::saturating::millis(
        time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default(),
    ))
}
