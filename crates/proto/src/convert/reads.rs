//! Wire conversions for reads: consistency levels, pages of holdings and proposals, and per-batch updates.

use bytes::Bytes;
use ledger::effects::{Refund, RefundReason};
use ledger::view::LiveOutput;
use ledger::{Head, LogTime, OutcomeRecord, Party, Sequence, TermsId, TransactionId};

use super::fields::{decode_canonical, encode_canonical, id_to_bytes, identifier};
use super::outputs::{Consumed, Proposal, unspent_output_from_wire, unspent_output_to_wire};
use super::{ConversionFault, Doubt};
use crate::wire;

/// The consistency level of a read, which sets how recent the state must be.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Consistency {
    /// Reads the state that the node has applied so far, which may be stale.
    Local,
    /// Reads a state that includes at least the given number of transactions.
    AtLeast(Sequence),
    /// Reads a state that includes every write acknowledged by any node before the call. This is the default.
    #[default]
    Linearizable,
}

impl Consistency {
    /// Decodes a consistency level. An absent level means `Linearizable`, the strictest.
    ///
    /// # Errors
    /// Fails if the `local` or `linearizable` field is present but set to `false`.
    pub fn of(wire: Option<&wire::Consistency>) -> Result<Self, ConversionFault> {
        use wire::consistency::Level;
        match wire.and_then(|consistency| consistency.level.as_ref()) {
            None | Some(Level::Linearizable(true)) => Ok(Self::Linearizable),
            Some(Level::Local(true)) => Ok(Self::Local),
            Some(Level::AtLeastSize(size)) => Ok(Self::AtLeast(Sequence::new(*size))),
            Some(Level::Local(false) | Level::Linearizable(false)) => {
                Err(ConversionFault::new("consistency", Doubt::Contradicts("itself: a level set to false")))
            }
        }
    }
}

impl From<Consistency> for wire::Consistency {
    fn from(consistency: Consistency) -> Self {
        use wire::consistency::Level;
        let level = match consistency {
            Consistency::Local => Level::Local(true),
            Consistency::AtLeast(size) => Level::AtLeastSize(size.get()),
            Consistency::Linearizable => Level::Linearizable(true),
        };
        Self { level: Some(level) }
    }
}

/// Decodes a list of party ids from a message field.
///
/// # Errors
/// If a party id is not 32 bytes long.
pub fn parties(field: &'static str, wire: &[Bytes]) -> Result<Vec<Party>, ConversionFault> {
    wire.iter().map(|party| identifier(field, party)).collect()
}

/// A page of an owner's unspent outputs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Holdings {
    /// The unspent outputs, in the order in which the node returned them.
    pub outputs: Vec<LiveOutput>,
    /// The head at which the page was read.
    pub head: Head,
    /// An opaque cursor for the next page, if there is one.
    pub next: Option<Bytes>,
}

impl TryFrom<&wire::ListHoldingsResponse> for Holdings {
    type Error = ConversionFault;

    fn try_from(wire: &wire::ListHoldingsResponse) -> Result<Self, ConversionFault> {
        if wire.more == wire.next.is_empty() {
            return Err(ConversionFault::new("more", Doubt::Contradicts("next")));
        }
        Ok(Self {
            outputs: wire.outputs.iter().map(unspent_output_from_wire).collect::<Result<_, _>>()?,
            head: decode_canonical("head", &wire.head)?,
            next: wire.more.then(|| wire.next.clone()),
        })
    }
}

impl From<&Holdings> for wire::ListHoldingsResponse {
    fn from(holdings: &Holdings) -> Self {
        Self {
            outputs: holdings.outputs.iter().map(unspent_output_to_wire).collect(),
            head: encode_canonical(&holdings.head),
            more: holdings.next.is_some(),
            next: holdings.next.clone().unwrap_or_default(),
        }
    }
}

/// A page of open proposals, in the order of their terms' identifiers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Proposals {
    /// The open proposals, each with all the allocations that hold funds in escrow for it.
    pub proposals: Vec<Proposal>,
    /// The head at which the page was read.
    pub head: Head,
    /// The cursor for the next page, if there is one. That page starts after this terms id.
    pub next: Option<TermsId>,
    /// The transaction that settled the terms, if the request asked for specific terms and they have settled.
    pub settled_by: Option<TransactionId>,
    /// The latest refund of funds that were locked to the terms, if the request asked for specific terms.
    pub refund: Option<Refund>,
}

/// The status of settlement terms, according to the ledger's retained history.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TermsStatus {
    /// The proposal is open: funds are in escrow, and the terms can still settle.
    Open,
    /// The proposal has expired. Holds the transaction that returned the funds, or `None` while the funds are still
    /// locked.
    Expired(Option<TransactionId>),
    /// The terms were settled by this transaction.
    Settled(TransactionId),
    /// The payer took its funds back with this transaction.
    Withdrawn(TransactionId),
    /// A party rejected the terms with this transaction.
    Rejected(TransactionId),
    /// The terms were never proposed, or were closed before the retained history begins.
    Unknown,
}

impl TermsStatus {
    /// Returns the status name, such as `settled`, and the transaction that settled or refunded the terms, if any.
    #[must_use]
    pub const fn parts(self) -> (&'static str, Option<TransactionId>) {
        match self {
            Self::Open => ("open", None),
            Self::Expired(transaction) => ("expired", transaction),
            Self::Settled(transaction) => ("settled", Some(transaction)),
            Self::Withdrawn(transaction) => ("withdrawn", Some(transaction)),
            Self::Rejected(transaction) => ("rejected", Some(transaction)),
            Self::Unknown => ("unknown", None),
        }
    }
}

impl Proposals {
    /// Returns the status of the requested settlement terms at the time `now`.
    #[must_use]
    pub fn terms_status(&self, now: LogTime) -> TermsStatus {
        match (self.settled_by, self.proposals.first(), self.refund) {
            (Some(transaction), ..) => TermsStatus::Settled(transaction),
            (None, Some(open), _) if open.has_expired(now.max(self.head.log_time)) => TermsStatus::Expired(None),
            (None, Some(_), _) => TermsStatus::Open,
            (None, None, Some(Refund { transaction, reason, .. })) => match reason {
                RefundReason::Withdrawn => TermsStatus::Withdrawn(transaction),
                RefundReason::Rejected => TermsStatus::Rejected(transaction),
                RefundReason::Expired => TermsStatus::Expired(Some(transaction)),
            },
            (None, None, None) => TermsStatus::Unknown,
        }
    }
}

impl TryFrom<&wire::ListProposalsResponse> for Proposals {
    type Error = ConversionFault;

    fn try_from(wire: &wire::ListProposalsResponse) -> Result<Self, ConversionFault> {
        Ok(Self {
            proposals: wire.proposals.iter().map(Proposal::try_from).collect::<Result<_, _>>()?,
            head: decode_canonical("head", &wire.head)?,
            next: if wire.next.is_empty() { None } else { Some(identifier("next", &wire.next)?) },
            refund: if wire.refund.is_empty() { None } else { Some(decode_canonical("refund", &wire.refund)?) },
            settled_by: match wire.settled_by.as_ref() {
                [] => None,
                bytes => Some(identifier("settled_by", bytes)?),
            },
        })
    }
}

impl From<&Proposals> for wire::ListProposalsResponse {
    fn from(page: &Proposals) -> Self {
        Self {
            proposals: page.proposals.iter().map(wire::Proposal::from).collect(),
            head: encode_canonical(&page.head),
            next: page.next.as_ref().map(id_to_bytes).unwrap_or_default(),
            refund: page.refund.as_ref().map(encode_canonical).unwrap_or_default(),
            settled_by: page.settled_by.as_ref().map(id_to_bytes).unwrap_or_default(),
        }
    }
}

/// The changes made by one batch, as sent to subscribers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Update {
    /// The head of the ledger after the batch.
    pub head: Head,
    /// Outputs that the batch created and that are still unspent at its end.
    pub created: Vec<LiveOutput>,
    /// Outputs that the batch consumed, including those that it created itself.
    pub consumed: Vec<Consumed>,
    /// The outcome records, if the subscriber requested them.
    pub records: Vec<OutcomeRecord>,
    /// The proposals that the batch's transactions created.
    pub proposals: Vec<Proposal>,
}

impl TryFrom<&wire::Update> for Update {
    type Error = ConversionFault;

    fn try_from(wire: &wire::Update) -> Result<Self, ConversionFault> {
        let head: Head = decode_canonical("head", &wire.head)?;
        if head.batch != wire.batch {
            return Err(ConversionFault::new("batch", Doubt::Contradicts("head")));
        }
        Ok(Self {
            head,
            created: wire.created.iter().map(unspent_output_from_wire).collect::<Result<_, _>>()?,
            consumed: wire.consumed.iter().map(Consumed::try_from).collect::<Result<_, _>>()?,
            records: wire.records.iter().map(|bytes| decode_canonical("records", bytes)).collect::<Result<_, _>>()?,
            proposals: wire.proposals.iter().map(Proposal::try_from).collect::<Result<_, _>>()?,
        })
    }
}

impl From<&Update> for wire::Update {
    fn from(update: &Update) -> Self {
        Self {
            batch: update.head.batch,
            head: encode_canonical(&update.head),
            created: update.created.iter().map(unspent_output_to_wire).collect(),
            consumed: update.consumed.iter().map(wire::ConsumedOutput::from).collect(),
            records: update.records.iter().map(encode_canonical).collect(),
            proposals: update.proposals.iter().map(wire::Proposal::from).collect(),
            referenced: Vec::new(),
        }
    }
}
