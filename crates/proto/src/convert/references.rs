//! Wire conversions for the status of a settlement reference.

use ledger::reference_retention::{ForgottenReferences, ReferenceStatus};
use ledger::{Head, LogTime, SettlementEvent};

use super::fields::{decode_canonical, encode_canonical};
use super::{BatchEvents, ConversionFault, Doubt};
use crate::wire;

impl From<&ReferenceStatus> for wire::ReferenceStatus {
    fn from(status: &ReferenceStatus) -> Self {
        let single_event_batch = |(event, head): &(SettlementEvent, Head)| {
            wire::BatchEvents::from(&BatchEvents { head: *head, events: vec![event.clone()] })
        };
        Self {
            head: encode_canonical(&status.head),
            found: status.found.as_ref().map(single_event_batch),
            ended: status.ended.as_ref().map(single_event_batch),
            forgotten: status.forgotten.map(Into::into),
        }
    }
}

impl TryFrom<&wire::ReferenceStatus> for ReferenceStatus {
    type Error = ConversionFault;

    fn try_from(wire: &wire::ReferenceStatus) -> Result<Self, ConversionFault> {
        let mut status = Self::absent(decode_canonical("head", &wire.head)?, wire.forgotten.map(Into::into));
        status.found = wire.found.as_ref().map(|found| decode_single_event("found", found)).transpose()?;
        status.ended = wire.ended.as_ref().map(|ended| decode_single_event("ended", ended)).transpose()?;
        let terms = |event: &Option<(SettlementEvent, Head)>| event.as_ref().map(|(event, _)| event.terms);
        if status.ended.is_some() && terms(&status.ended) != terms(&status.found) {
            return Err(ConversionFault::new("ended", Doubt::Contradicts("found")));
        }
        Ok(status)
    }
}

fn decode_single_event(
    field: &'static str,
    wire: &wire::BatchEvents,
) -> Result<(SettlementEvent, Head), ConversionFault> {
    let BatchEvents { head, mut events } = wire.try_into()?;
    if events.len() > 1 {
        return Err(ConversionFault::new(field, Doubt::TooMany { count: events.len(), count_max: 1 }));
    }
    Ok((events.pop().ok_or(ConversionFault::missing(field))?, head))
}

impl From<ForgottenReferences> for wire::ForgottenReferences {
    fn from(pruned: ForgottenReferences) -> Self {
        Self { before_batch: pruned.before_batch, until_ms: pruned.until.unix_millis() }
    }
}

impl From<wire::ForgottenReferences> for ForgottenReferences {
    fn from(wire: wire::ForgottenReferences) -> Self {
        Self::new(wire.before_batch, LogTime::from_unix_millis(wire.until_ms))
    }
}
