//! Decides whether an operation repeats an earlier operation. [`crate::settle`] and the wallet share these rules, and
//! the desk compares legs in the same way, so a payment made with one of these tools is not paid again by another.

use ledger::reference_retention::ReferenceStatus;
use ledger::{EventKind, Leg, Party, SettlementEvent, SettlementReference};
use proto::Problem;
use proto::convert::Consistency;

use crate::connection::client::Client;
use crate::transaction::netted::as_netted_payment;
use crate::transaction::text::ReferenceForms;

/// Looks up a reference under each of its spellings, with linearizable reads. Returns the status of the first spelling
/// that the party has used, or the status of the normalised spelling if none is used.
///
/// # Errors
/// If no node responds in time.
pub async fn look_up_reference(
    client: &Client,
    party: &Party,
    forms: &ReferenceForms,
) -> Result<ReferenceStatus, Problem> {
    look_up_reference_with(forms, |form| client.reference_status(party, form, Consistency::Linearizable)).await
}

/// Looks up a settlement reference under each of its spellings, like [`look_up_reference`], but fetches each status
/// through the `status_of` callback.
pub(crate) async fn look_up_reference_with<'a, E, F: Future<Output = Result<ReferenceStatus, E>>>(
    forms: &'a ReferenceForms,
    status_of: impl Fn(&'a SettlementReference) -> F,
) -> Result<ReferenceStatus, E> {
    for form in forms.earlier() {
        if form != forms.plain()
            && let status @ ReferenceStatus { found: Some(_), .. } = status_of(form).await?
        {
            return Ok(status);
        }
    }
    status_of(forms.plain()).await
}

/// Whether an event is of this kind and has these legs. A netted payment counts as a payment.
#[must_use]
pub fn matches_kind_and_legs(event: &SettlementEvent, kind: EventKind, legs: &[Leg]) -> bool {
    let netted_payment = as_netted_payment(event);
    let event = netted_payment.as_ref().unwrap_or(event);
    event.kind == kind && have_same_legs(&event.legs, legs)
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
