//! A settlement as callers see it: with names, decimals and times of day.

use std::time::{Duration, UNIX_EPOCH};

use ledger::{EventKind, LogTime, Party};
use proto::Problem;
use serde::Serialize;
use utoipa::ToSchema;

use crate::desk::Desk;
use crate::record::{SettlementRecord, SettlementStatus};

/// The last millisecond that RFC 3339 can write.
const TIME_MS_MAX: u64 = 253_402_300_799_999;

/// A payment, an issue or a swap, after its last event.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Settlement)]
pub(crate) struct SettlementView {
    /// The reference of the party that asked; else one of the desk's parties; else any.
    #[serde(skip_serializing_if = "Option::is_none")]
    reference: Option<String>,
    pub(crate) status: SettlementStatus,
    /// `payment`, `issue` or `swap`.
    kind: &'static str,
    legs: Vec<SettlementLegView>,
    /// The references of all parties.
    references: Vec<GivenReferenceView>,
    /// The id of a swap's terms.
    #[serde(skip_serializing_if = "Option::is_none")]
    terms: Option<String>,
    /// While it is open: from when on it can no longer be accepted.
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at: Option<String>,
    /// The transaction of its last event.
    pub(crate) transaction: String,
    batch: u64,
    /// The ledger's time of that event, in RFC 3339.
    pub(crate) time: String,
    /// The place of that event in the ledger. It is the same on every desk.
    pub(crate) position: String,
}

/// One payment.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Leg)]
struct SettlementLegView {
    /// A name, or else an address.
    payer: String,
    receiver: String,
    /// As instructions take it, such as `1000.50 USD`.
    amount: String,
    /// `SYMBOL@ISSUER` with the issuer's key, whatever the address book says.
    asset: String,
    /// The amount as a whole number.
    minor_units: String,
}

/// A party's own name for a settlement.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = PartyReference)]
struct GivenReferenceView {
    party: String,
    reference: String,
}

impl Desk {
    pub(crate) async fn view(
        &self,
        record: &SettlementRecord,
        asker: Option<Party>,
    ) -> Result<SettlementView, Problem> {
        let (book, mut legs) = (self.names.book(), Vec::with_capacity(record.legs.len()));
        for leg in &record.legs {
            legs.push(SettlementLegView {
                payer: book.party_text(&leg.payer),
                receiver: book.party_text(&leg.receiver),
                amount: self.amount_text(&leg.asset, leg.quantity).await?,
                asset: leg.asset.to_string(),
                minor_units: leg.quantity.to_string(),
            });
        }
        let references = record.references.iter().map(|(party, reference, _)| GivenReferenceView {
            party: book.party_text(party),
            reference: reference.to_string(),
        });
        Ok(SettlementView {
            reference: self.nearest_reference(record, asker).map(str::to_owned),
            status: record.status(),
            kind: match record.terms {
                Some(_) => "swap",
                None if record.event == EventKind::Issued => "issue",
                None => "payment",
            },
            legs,
            references: references.collect(),
            terms: record.terms.map(|terms| terms.to_string()),
            expires_at: record.allocations.iter().map(|(_, locked)| locked.expires_at).min().map(time_text),
            transaction: record.transaction.to_string(),
            batch: record.batch,
            time: time_text(record.time),
            position: record.position.to_string(),
        })
    }

    /// The reference of the party that asks; else one of the desk's parties; else any.
    pub(crate) fn nearest_reference<'a>(&self, record: &'a SettlementRecord, asker: Option<Party>) -> Option<&'a str> {
        let distance = |party: &Party| (Some(*party) != asker, !self.names.is_followed(party));
        record.references.iter().min_by_key(|(party, ..)| distance(party)).map(|(_, reference, _)| reference.as_str())
    }

    pub(crate) async fn views(
        &self,
        records: &[SettlementRecord],
        asker: Option<Party>,
    ) -> Result<Vec<SettlementView>, Problem> {
        let mut views = Vec::with_capacity(records.len());
        for record in records {
            views.push(self.view(record, asker).await?);
        }
        Ok(views)
    }
}

pub(crate) fn time_text(time: LogTime) -> String {
    humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(time.unix_millis().min(TIME_MS_MAX)))
        .to_string()
}
