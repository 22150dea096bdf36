//! The operation behind every write that the caller's arguments define completely, such as a payment or a proposal.

use super::write::{WriteCallContext, WriteOperation};
use super::{Amount, Error, Kind, Settlement, State, Transfer};
use crate::funding::strategy::{Request, Settled};
use crate::write::{Content, Write};

pub(super) struct ReferencedWrite {
    /// Creates the write for each attempt, because a proposal's expiry counts from that attempt.
    pub(super) define: Box<dyn Fn(&WriteCallContext) -> Write + Send + Sync>,
    /// The amount of each leg, excluding the marker leg of a payment hold.
    pub(super) amounts: Vec<Amount>,
}

impl ReferencedWrite {
    pub(super) fn new(write: Write, amount: Amount) -> Self {
        Self { define: Box::new(move |_| write.clone()), amounts: vec![amount] }
    }

    pub(super) fn to_settlement(&self, call: &WriteCallContext, write: &Write, committed: Settled) -> Settlement {
        let content = content_of(write);
        let transfers = content.legs.iter().zip(&self.amounts).map(|(leg, amount)| Transfer::new(leg, amount.asset()));
        let mut settlement = call.build_settlement(committed, transfers.collect()).with_event_kind(content.kind);
        if let (Write::Request(request), 2..) = (write, content.legs.len()) {
            settlement.terms = Some(request.terms().id());
        }
        if let Write::Request(Request::Propose { expires_at, .. }) = write {
            (settlement.state, settlement.expires_at) = (State::Proposed, Some(*expires_at));
        } else if content.is_redemption == Some(true) {
            settlement.kind = Kind::Redemption;
        }
        settlement
    }
}

fn content_of(write: &Write) -> Content {
    write.content().expect("the write takes a reference")
}

impl WriteOperation for ReferencedWrite {
    type Output = Settlement;

    async fn attempt(&self, call: &WriteCallContext) -> Result<Settlement, Error> {
        let write = (self.define)(call);
        Ok(self.to_settlement(call, &write, call.execute(&write, &self.amounts).await?))
    }

    async fn find_existing_result(&self, call: &WriteCallContext) -> Result<Option<Settlement>, Error> {
        call.find_original_settlement(call.reference_status().await?, &content_of(&(self.define)(call))).await
    }
}
