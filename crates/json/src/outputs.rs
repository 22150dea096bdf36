//! JSON representations of outputs, settlement terms, events and per-batch updates.

use ledger::view::LiveOutput;
use ledger::{Contract, Leg, LogTime, Party, SettlementEvent, SettlementReference, Terms, TermsId};
use proto::convert::{AssetStatus, Consumed, Holdings, Proposal, Proposals, UndescribedUse, Update};
use serde::Serialize;
use utoipa::ToSchema;

use crate::outcomes::{HeadView, RecordView};
use crate::to_views;

/// The content of a transaction output, which is a position, a grant or an allocation.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Contract)]
pub struct ContractView {
    /// The kind of output: `position`, `grant` or `allocation`.
    kind: &'static str,
    symbol: String,
    issuer: String,
    /// The owner of a position or grant.
    #[serde(skip_serializing_if = "Option::is_none")]
    owner: Option<String>,
    /// The quantity of a position or allocation, in minor units.
    #[serde(skip_serializing_if = "Option::is_none")]
    quantity: Option<String>,
    /// The id of the terms to which an allocation is locked. Only allocations have `terms`, `leg`, `payer`, `return_to`
    /// and `expires_at_ms`.
    #[serde(skip_serializing_if = "Option::is_none")]
    terms: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    leg: Option<u16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    payer: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    return_to: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at_ms: Option<u64>,
}

impl From<&Contract> for ContractView {
    fn from(contract: &Contract) -> Self {
        let (kind, allocation) = match contract {
            Contract::Position(_) => ("position", None),
            Contract::Grant(_) => ("grant", None),
            Contract::Allocation(allocation) => ("allocation", Some(allocation)),
        };
        Self {
            kind,
            symbol: contract.asset().symbol.to_string(),
            issuer: contract.asset().issuer.to_string(),
            owner: allocation.is_none().then(|| contract.holder().to_string()),
            quantity: contract.value().map(|(_, quantity)| quantity.to_string()),
            terms: allocation.map(|allocation| allocation.terms.to_string()),
            leg: allocation.map(|allocation| allocation.leg),
            payer: allocation.map(|allocation| allocation.payer.to_string()),
            return_to: allocation.map(|allocation| allocation.return_to.to_string()),
            expires_at_ms: allocation.map(|allocation| allocation.expires_at.unix_millis()),
        }
    }
}

/// An output, with the transaction that created it.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Output)]
pub struct OutputView {
    id: String,
    transaction: String,
    index: u16,
    sequence: u64,
    contract: ContractView,
}

impl From<&LiveOutput> for OutputView {
    fn from(output: &LiveOutput) -> Self {
        Self {
            id: output.id.to_string(),
            transaction: output.origin.transaction.to_string(),
            index: output.origin.index,
            sequence: output.place.sequence.get(),
            contract: (&output.contract).into(),
        }
    }
}

/// A page of an owner's unspent outputs.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Holdings)]
pub struct HoldingsView {
    outputs: Vec<OutputView>,
    head: HeadView,
    /// The `after` cursor for the next page, if there is one.
    next: Option<String>,
}

impl From<&Holdings> for HoldingsView {
    fn from(page: &Holdings) -> Self {
        Self { outputs: to_views(&page.outputs), head: (&page.head).into(), next: page.next.as_ref().map(hex::encode) }
    }
}

/// One leg of a settlement: a payment of one asset from a payer to a receiver.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Leg)]
pub struct LegView {
    payer: String,
    receiver: String,
    symbol: String,
    issuer: String,
    /// The quantity in minor units.
    quantity: String,
}

impl From<&Leg> for LegView {
    fn from(leg: &Leg) -> Self {
        Self {
            payer: leg.payer.to_string(),
            receiver: leg.receiver.to_string(),
            symbol: leg.asset.symbol.to_string(),
            issuer: leg.asset.issuer.to_string(),
            quantity: leg.quantity.to_string(),
        }
    }
}

/// Settlement terms: a list of legs that settle atomically. For refunded terms, only the id is available.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Terms)]
pub struct TermsView {
    id: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    nonce: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    legs: Option<Vec<LegView>>,
}

impl From<&Terms> for TermsView {
    fn from(terms: &Terms) -> Self {
        Self { id: terms.id().to_string(), nonce: Some(terms.nonce.to_string()), legs: Some(to_views(&terms.legs)) }
    }
}

/// A proposal: settlement terms, and the allocations that hold funds in escrow for them.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Proposal)]
pub struct ProposalView {
    terms: TermsView,
    allocations: Vec<OutputView>,
    expired: bool,
}

impl ProposalView {
    /// Creates the view of a proposal, evaluating its expiry at `log_time`.
    #[must_use]
    pub fn new(proposal: &Proposal, log_time: LogTime) -> Self {
        Self {
            terms: (&proposal.terms).into(),
            allocations: to_views(&proposal.allocations),
            expired: proposal.has_expired(log_time),
        }
    }
}

/// A page of open proposals.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Proposals)]
pub struct ProposalsView {
    proposals: Vec<ProposalView>,
    head: HeadView,
    /// The `after` cursor for the next page, if there is one.
    next: Option<String>,
}

impl ProposalsView {
    /// Creates the view of a page of proposals, evaluating their expiry at `log_time`.
    #[must_use]
    pub fn new(page: &Proposals, log_time: LogTime) -> Self {
        Self {
            proposals: page.proposals.iter().map(|proposal| ProposalView::new(proposal, log_time)).collect(),
            head: (&page.head).into(),
            next: page.next.map(|next| next.to_string()),
        }
    }
}

/// The status of settlement terms: open, settled, withdrawn, rejected or expired.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = TermsStatus)]
pub struct TermsStatusView {
    /// The status of the terms: `open`, `settled`, `withdrawn`, `rejected` or `expired`. Only `settled` is final.
    status: &'static str,
    terms: TermsView,
    #[serde(skip_serializing_if = "Option::is_none")]
    allocations: Option<Vec<OutputView>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expired: Option<bool>,
    /// The transaction that settled the terms or returned their funds.
    ended_by: Option<String>,
    settled_by: Option<String>,
}

impl TermsStatusView {
    /// Creates the view of the status of the terms `id` at `log_time`. `proposal` supplies the legs if the terms are
    /// open or settled.
    #[must_use]
    pub fn new(id: &TermsId, proposals: &Proposals, proposal: Option<&Proposal>, log_time: LogTime) -> Self {
        let (status, ended_by) = proposals.terms_status(log_time).parts();
        Self {
            status,
            terms: proposal.map_or_else(
                || TermsView { id: id.to_string(), nonce: None, legs: None },
                |proposal| (&proposal.terms).into(),
            ),
            allocations: proposal.map(|proposal| to_views(&proposal.allocations)),
            expired: proposal.map(|proposal| proposal.has_expired(log_time)),
            ended_by: ended_by.map(|transaction| transaction.to_string()),
            settled_by: proposals.settled_by.map(|transaction| transaction.to_string()),
        }
    }
}

/// A party's own identifier for a settlement.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = PartyReference)]
pub struct PartyReferenceView {
    party: String,
    reference: String,
}

impl From<&(Party, SettlementReference)> for PartyReferenceView {
    fn from((party, reference): &(Party, SettlementReference)) -> Self {
        Self { party: party.to_string(), reference: reference.to_string() }
    }
}

/// An event, such as a payment or a settlement, that a committed transaction caused.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Event)]
pub struct EventView {
    transaction: String,
    sequence: u64,
    /// The kind of event: `paid`, `issued`, `proposed`, `settled`, `rejected`, `withdrawn` or `expired`.
    kind: &'static str,
    terms: Option<String>,
    legs: Vec<LegView>,
    references: Vec<PartyReferenceView>,
}

impl From<&SettlementEvent> for EventView {
    fn from(event: &SettlementEvent) -> Self {
        Self {
            transaction: event.transaction.to_string(),
            sequence: event.sequence.get(),
            kind: event.kind.name(),
            terms: event.terms.map(|terms| terms.to_string()),
            legs: to_views(&event.legs),
            references: to_views(&event.references),
        }
    }
}

/// An asset's name and decimal places, as declared by its issuer.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Asset)]
pub struct AssetDescriptionView {
    symbol: String,
    issuer: String,
    name: String,
    /// The number of decimal places. With 2, one unit is 100 minor units.
    decimals: u8,
    /// Whether the asset was used before its issuer declared its decimal places. If so, earlier amounts were written in
    /// minor units. Null if unknown.
    used_before_description: Option<bool>,
}

impl AssetDescriptionView {
    /// Creates the view of an asset's description, or returns `None` if the asset has no description.
    #[must_use]
    pub fn from_status(status: &AssetStatus) -> Option<Self> {
        let is_known = status.undescribed_use != UndescribedUse::Unknown;
        status.description.as_ref().map(|description| Self {
            symbol: description.asset.symbol.to_string(),
            issuer: description.asset.issuer.to_string(),
            name: description.name.to_string(),
            decimals: description.decimals,
            used_before_description: is_known.then_some(status.undescribed_use == UndescribedUse::Used),
        })
    }
}

/// An output, and the log position of the transaction that consumed it.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = ConsumedOutput)]
pub struct ConsumedOutputView {
    output: OutputView,
    spender_sequence: u64,
}

impl From<&Consumed> for ConsumedOutputView {
    fn from(consumed: &Consumed) -> Self {
        Self { output: (&consumed.output).into(), spender_sequence: consumed.spender.get() }
    }
}

/// The changes made by one batch.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Update)]
pub struct UpdateView {
    batch: u64,
    head: HeadView,
    created: Vec<OutputView>,
    consumed: Vec<ConsumedOutputView>,
    records: Vec<RecordView>,
    proposals: Vec<ProposalView>,
    /// The batch's events that carry a settlement reference.
    referenced: Vec<EventView>,
}

impl UpdateView {
    /// Creates the view of a batch's update. `events` are the batch's events that have a reference.
    #[must_use]
    pub fn new(update: &Update, events: &[SettlementEvent]) -> Self {
        Self {
            batch: update.head.batch,
            head: (&update.head).into(),
            created: to_views(&update.created),
            consumed: to_views(&update.consumed),
            records: to_views(&update.records),
            proposals: update
                .proposals
                .iter()
                .map(|proposal| ProposalView::new(proposal, update.head.log_time))
                .collect(),
            referenced: to_views(events),
        }
    }
}
