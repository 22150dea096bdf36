//! Decides whether a write under a used reference is a repeat or a conflict.

use injected_bugs::{InjectedBug, is_injected};
use ledger::reference_retention::ReferenceStatus;
use ledger::transaction::ReceivedTransaction;
use ledger::{Body, EventKind, Leg, TermsId, TransactionId};
use proto::convert::Consistency;
use proto::{Problem, ProblemKind};

use crate::connection::client::Client;
use crate::transaction::netted::as_netted_payment;

/// The parts of a write that a repeat must share with the original.
#[derive(Debug, Clone)]
pub struct Content {
    /// The event that the write causes. An original proposal counts as `Settled` once it has been accepted.
    pub kind: EventKind,
    /// The legs, in any order. Empty if a repeat names only the terms.
    pub legs: Vec<Leg>,
    /// The terms, or `None` if a repeat may have any terms with the same legs.
    pub terms: Option<TermsId>,
    /// Whether the write is a redemption, which appears on the ledger as a payment. `None` if that is no longer known.
    pub is_redemption: Option<bool>,
}

impl Content {
    /// The content of a write that its kind and legs identify.
    #[must_use]
    pub fn new(kind: EventKind, legs: &[Leg]) -> Self {
        Self { kind, legs: legs.to_vec(), terms: None, is_redemption: Some(false) }
    }

    /// The content of a write that accepts the proposal with these terms.
    #[must_use]
    pub fn of_acceptance(terms: TermsId) -> Self {
        Self { terms: Some(terms), ..Self::new(EventKind::Settled, &[]) }
    }

    /// Returns the content of the write that used a reference, or `None` if the reference is unused. A netted payment
    /// counts as a payment.
    ///
    /// # Errors
    /// If no node responds in time.
    pub async fn of_original(client: &Client, status: &ReferenceStatus) -> Result<Option<Self>, Problem> {
        let Some((event, _)) = &status.found else { return Ok(None) };
        let netted_payment = as_netted_payment(event);
        let event = netted_payment.as_ref().unwrap_or(event);
        let mut content = Self { terms: event.terms, ..Self::new(event.kind, &event.legs) };
        if status.ended.as_ref().is_some_and(|(end, _)| end.kind == EventKind::Settled) {
            content.kind = EventKind::Settled;
        } else if event.kind == EventKind::Paid && event.legs.iter().all(|leg| leg.payer == leg.receiver) {
            content.is_redemption = is_redemption(client, event.transaction).await?;
        }
        Ok(Some(content))
    }

    /// Returns whether this write repeats `original`, which used the same reference. Otherwise the two conflict. A
    /// proposal also repeats the settlement of its trade, because the trade may have settled as a swap.
    #[must_use]
    pub fn repeats(&self, original: &Self) -> bool {
        let is_same = (self.kind == original.kind
            || (self.kind == EventKind::Proposed && original.kind == EventKind::Settled))
            && (self.legs.is_empty() || have_same_legs(&self.legs, &original.legs))
            && (self.terms.is_none() || self.terms == original.terms)
            && (original.is_redemption.is_none() || self.is_redemption == original.is_redemption);
        is_same || is_injected(InjectedBug::RepeatContentUnchecked)
    }
}

/// Whether two lists have the same legs, in any order.
#[must_use]
pub fn have_same_legs(first: &[Leg], second: &[Leg]) -> bool {
    let sorted = |legs: &[Leg]| {
        let mut legs = legs.to_vec();
        legs.sort_by_key(|leg| (leg.payer, leg.receiver, leg.asset, leg.quantity));
        legs
    };
    first == second || sorted(first) == sorted(second)
}

/// Returns whether an issuer's payment to itself is a redemption. Only the transaction body shows this, so the result
/// is `None` for a pruned transaction.
///
/// # Errors
/// If no node responds.
pub async fn is_redemption(client: &Client, payment: TransactionId) -> Result<Option<bool>, Problem> {
    Ok(fetch_body(client, payment, Consistency::Linearizable).await?.map(|body| body.atomic.is_some()))
}

/// Fetches a transaction's body. Returns `None` if the body was pruned.
pub(crate) async fn fetch_body(
    client: &Client,
    id: TransactionId,
    consistency: Consistency,
) -> Result<Option<Body>, Problem> {
    let Some(bytes) = client.transaction(&id, consistency, true).await?.body else { return Ok(None) };
    let decoded_transaction = ReceivedTransaction::decode(&bytes)
        .map_err(|fault| Problem::new(ProblemKind::DoubtfulAnswer, fault.to_string()))?;
    Ok(Some(decoded_transaction.into_transaction().body))
}
