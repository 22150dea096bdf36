//! Formats settlements and transactions for API responses, with party names, decimal amounts and timestamps.

use std::sync::Arc;

use client::strategy::Unsettled;
use client::{Client, Shortage, quoted_text};
use ledger::books::hold::without_hold_marker_leg;
use ledger::{AssetType, Body, Contract, EventKind, Intent, Leg, Note, Party, Position, Sequence, SettlementEvent};
use proto::Problem;
use serde::Serialize;
use utoipa::ToSchema;

use crate::base::error::EngineError;
use crate::history::assets::{AssetCache, AssetDecimals};
use crate::history::lookup::{FoundSettlement, SettlementLookup};
use crate::history::names::NameRegistry;
use crate::history::warnings::PruningWarnings;
use crate::model::position::JournalCursor;
use crate::model::record::{OfferReference, SettlementRecord, SettlementStatus, format_rfc3339};
use crate::model::visibility::Visibility;

/// A payment, an issue or a swap, as of its last event.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Settlement)]
pub struct SettlementView {
    /// The requesting party's reference. Falls back to the reference of one of the desk's parties, then to that of any
    /// party.
    #[serde(skip_serializing_if = "Option::is_none")]
    reference: Option<String>,
    #[expect(missing_docs, reason = "comments would enter the OpenAPI document")]
    pub status: SettlementStatus,
    /// The kind of settlement: `payment`, `issue` or `swap`. A hold is a `payment`, and a transfer with several legs is
    /// a `swap`.
    kind: &'static str,
    /// True if the settlement is a redemption. Its kind is `payment`, and its leg names the issuer twice.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    redemption: bool,
    /// True if the asset's issuer forced this payment from the payer's funds. Its reference is the issuer's.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    forced: bool,
    legs: Vec<SettlementLegView>,
    /// For a hold that was captured in part or with further legs: the captured amount, and then those legs. Present
    /// only in the response to an instruction and in a lookup by reference.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    net_legs: Vec<SettlementLegView>,
    /// The references of all parties.
    references: Vec<GivenReferenceView>,
    /// The id of the terms of a swap, transfer or hold.
    #[serde(skip_serializing_if = "Option::is_none")]
    terms: Option<String>,
    /// For an open proposal, the time from which it can no longer be accepted.
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at: Option<String>,
    /// The id of the transaction that caused the last event.
    pub transaction: String,
    batch: u64,
    /// The log time of the last event, in RFC 3339 format.
    pub time: String,
    /// The cursor of the last event, which identifies its log position and ledger history. It is the same at every
    /// desk. Treat it as an opaque string.
    pub position: String,
    /// Warnings that the reference may have settled before, because the ledger has pruned references that are not in
    /// the desk's journal.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    pub warnings: Vec<String>,
    /// True if the event was pruned before the desk had read it. In that case `batch` is 0, `time` is an upper bound,
    /// and references may be missing.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    from_state: bool,
    #[serde(skip)]
    pub(crate) log_time: ledger::LogTime,
}

impl SettlementView {
    /// Returns the amount that `party` delivers, followed by the amount that it receives.
    pub(crate) fn delivered_and_received(&self, party: &Party) -> [Option<&str>; 2] {
        [true, false]
            .map(|pays| self.legs.iter().find(|leg| (leg.payer_key == *party) == pays).map(|leg| leg.amount.as_str()))
    }
}

/// One leg of a settlement: a payment from a payer to a receiver.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Leg)]
struct SettlementLegView {
    /// The party's name, or its address if it has no name.
    payer: String,
    receiver: String,
    /// The amount in the format that instructions accept, such as `1000.50 USD`.
    amount: String,
    /// The asset as `SYMBOL@ISSUER`, where `ISSUER` is always the issuer's public key.
    asset: String,
    /// The amount in minor units.
    minor_units: String,
    #[serde(skip)]
    payer_key: Party,
}

/// A party's own identifier for a settlement.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = PartyReference)]
struct GivenReferenceView {
    party: String,
    reference: String,
}

/// Formats settlements and transactions for display.
#[derive(Debug)]
pub struct SettlementPresenter {
    client: Client,
    names: Arc<NameRegistry>,
    assets: Arc<AssetCache>,
    pruning_warnings: Arc<PruningWarnings>,
    settlement_lookup: Arc<SettlementLookup>,
}

impl SettlementPresenter {
    pub(crate) fn new(
        client: &Client,
        names: &Arc<NameRegistry>,
        assets: &Arc<AssetCache>,
        warnings: &Arc<PruningWarnings>,
        lookup: &Arc<SettlementLookup>,
    ) -> Arc<Self> {
        let (names, assets, warnings) = (Arc::clone(names), Arc::clone(assets), Arc::clone(warnings));
        Arc::new(Self {
            client: client.clone(),
            names,
            assets,
            pruning_warnings: warnings,
            settlement_lookup: Arc::clone(lookup),
        })
    }

    /// Returns the component that warns when a reference may have been used in pruned history.
    pub fn pruning_warnings(&self) -> &PruningWarnings {
        &self.pruning_warnings
    }

    /// Builds the view of a settlement, showing the viewer's reference if the viewer has one.
    pub async fn view(&self, record: &SettlementRecord, viewer: Option<Party>) -> Result<SettlementView, Problem> {
        let decimals = self.assets.decimals_for_settlements(std::slice::from_ref(record)).await?;
        Ok(self.view_with_decimals(&decimals, record, viewer).await)
    }

    async fn view_with_decimals(
        &self,
        decimals: &AssetDecimals,
        record: &SettlementRecord,
        viewer: Option<Party>,
    ) -> SettlementView {
        let book = self.names.address_book();
        let warnings = self.pruning_warnings.for_settlement(record, viewer).await;
        let references = record.references.iter().map(|(party, reference, _)| GivenReferenceView {
            party: book.party_text(party),
            reference: reference.to_string(),
        });
        SettlementView {
            reference: self.display_reference(record, viewer).map(str::to_owned),
            status: record.status(),
            kind: match record.terms_id {
                Some(_) if record.event_kind != EventKind::Paid && !record.is_hold() => "swap",
                None if record.event_kind == EventKind::Issued => "issue",
                Some(_) | None => "payment",
            },
            redemption: record.is_redemption(),
            forced: record.is_forced(),
            legs: self.leg_views(decimals, record.visible_legs()),
            net_legs: Vec::new(),
            references: references.collect(),
            terms: record.terms_id.map(|terms| terms.to_string()),
            expires_at: record.allocations.iter().map(|(_, locked)| locked.expires_at).min().map(format_rfc3339),
            transaction: record.transaction.to_string(),
            batch: record.batch,
            time: format_rfc3339(record.time),
            position: JournalCursor::from_record(record).to_string(),
            warnings,
            log_time: record.time,
            from_state: record.is_from_ledger_state(),
        }
    }

    fn leg_views(&self, decimals: &AssetDecimals, legs: &[Leg]) -> Vec<SettlementLegView> {
        let book = self.names.address_book();
        let view = |leg: &Leg| SettlementLegView {
            payer: book.party_text(&leg.payer),
            receiver: book.party_text(&leg.receiver),
            amount: self.assets.amount_text_with_decimals(decimals.for_asset(&leg.asset), &leg.asset, leg.quantity),
            asset: leg.asset.to_string(),
            payer_key: leg.payer,
            minor_units: leg.quantity.to_string(),
        };
        legs.iter().map(view).collect()
    }

    /// Builds the view of a lookup result, including the lookup's warning and the net legs of a capture.
    pub async fn view_of_lookup_result(
        &self,
        visibility: &Visibility,
        found: &FoundSettlement,
    ) -> Result<SettlementView, Problem> {
        let mut view = self.view(&found.record, Some(found.party)).await?;
        view.warnings.extend(found.warning.clone());
        if let Some(legs) = self.settlement_lookup.net_legs_of_capture(visibility, &found.record).await? {
            view.net_legs =
                self.leg_views(&self.assets.decimals(legs.iter().map(|it| it.asset).collect()).await?, &legs);
        }
        Ok(view)
    }

    /// Builds the view for a receipt. Verifiers compare it with the transaction, so it shows a hold as the swap that
    /// encodes it.
    pub async fn view_for_receipt(&self, found: &FoundSettlement) -> Result<SettlementView, Problem> {
        let (record, party) = (&found.record, Some(found.party));
        let decimals = self.assets.decimals(record.legs.iter().map(|leg| leg.asset).collect()).await?;
        let mut view = self.view_with_decimals(&decimals, record, party).await;
        view.warnings.extend(found.warning.clone());
        let kind = if record.is_hold() { "swap" } else { view.kind };
        Ok(SettlementView { kind, redemption: false, legs: self.leg_views(&decimals, &record.legs), ..view })
    }

    /// Chooses the reference to display: the viewer's, otherwise that of one of the desk's parties, otherwise any.
    pub fn display_reference<'a>(&self, record: &'a SettlementRecord, viewer: Option<Party>) -> Option<&'a str> {
        let distance = |party: &Party| (Some(*party) != viewer, !self.names.is_followed(party));
        let settled_offer =
            OfferReference::from_record(record).filter(|_| record.status() == SettlementStatus::Settled);
        let used_references = record.references.iter().map(|(party, reference, _)| (*party, reference.as_str()));
        let nearest =
            settled_offer.map(|(seller, offer)| (seller, offer.seller_reference)).into_iter().chain(used_references);
        nearest.min_by_key(|(party, _)| distance(party)).map(|(_, reference)| reference)
    }

    /// Builds the views of several settlements, as [`Self::view`] does.
    pub async fn views(
        &self,
        records: &[SettlementRecord],
        viewer: Option<Party>,
    ) -> Result<Vec<SettlementView>, Problem> {
        let decimals = self.assets.decimals_for_settlements(records).await?;
        let mut views = Vec::with_capacity(records.len());
        for record in records {
            views.push(self.view_with_decimals(&decimals, record, viewer).await);
        }
        Ok(views)
    }

    /// Formats a leg's payer, amount and receiver.
    pub(crate) async fn format_payer_amount_receiver(&self, leg: &Leg) -> Result<[String; 3], Problem> {
        let (amount, book) = (self.assets.amount_text(&leg.asset, leg.quantity).await?, self.names.address_book());
        Ok([book.party_text(&leg.payer), amount, book.party_text(&leg.receiver)])
    }

    /// Converts a settlement failure into an error with human-readable amounts. `paid` lists the assets that the failed
    /// request pays.
    pub(crate) async fn unsettled_error(&self, reason: Unsettled, paid: &[AssetType]) -> EngineError {
        self.unsettled_error_for_payer("the party", reason, paid).await
    }

    /// Converts a settlement failure into an error, as [`Self::unsettled_error`] does, but includes the payer's name.
    /// Use this for requests in which several parties pay.
    pub(crate) async fn unsettled_error_for_payer(
        &self,
        payer: &str,
        reason: Unsettled,
        paid: &[AssetType],
    ) -> EngineError {
        if let (Unsettled::Shortage(Shortage::Insufficient { wanted: required, free, .. }), [asset]) = (&reason, paid)
            && let (Ok(required), Ok(free)) =
                (self.assets.amount_text(asset, required).await, self.assets.amount_text(asset, free).await)
        {
            return EngineError::InsufficientFunds(format!(
                "{payer} must deliver {required}, but has {free} available"
            ));
        }
        reason.into()
    }

    /// Describes legs in words, such as `alice pays 10.00 USD to bob, and bob pays 1 BOND to alice`.
    pub(crate) async fn legs_text(&self, legs: &[Leg], kind: EventKind) -> Result<String, Problem> {
        let (book, mut texts) = (self.names.address_book(), Vec::new());
        let verb = if kind == EventKind::Issued { "issues" } else { "pays" };
        for Leg { payer, receiver, asset, quantity } in without_hold_marker_leg(legs) {
            let (payer, receiver) = (book.party_text(payer), book.party_text(receiver));
            texts.push(format!("{payer} {verb} {} to {receiver}", self.assets.amount_text(asset, quantity).await?));
        }
        Ok(texts.join(", and "))
    }

    /// Returns warnings if the references of an unsigned transaction may already have been used in pruned history.
    pub async fn transaction_warnings(&self, body: &Body) -> Vec<String> {
        let references = body.notes.iter().filter(|note| matches!(note, Note::Reference { .. }));
        self.pruning_warnings.for_unused_reference(references.map(Note::author).collect::<Vec<_>>()).await
    }

    /// Describes a transaction in sentences for the person who signs it. The sentences are derived from the
    /// transaction, not from the request.
    pub async fn describe_transaction(&self, body: &Body) -> Result<Vec<String>, Problem> {
        let (book, mut sentences) = (self.names.address_book(), Vec::new());
        for event in SettlementEvent::of(body.id(), Sequence::default(), body) {
            let legs = self.legs_text(&event.legs, event.kind).await?;
            match event.kind {
                EventKind::Paid | EventKind::Issued => sentences.push(format!("{legs}.")),
                EventKind::Proposed => sentences.push(format!("Proposed: {legs}.")),
                EventKind::Settled => sentences.push(format!("Settled: {legs}.")),
                EventKind::Rejected => sentences.push(format!("Rejected: {legs}.")),
                EventKind::Withdrawn | EventKind::Expired => {}
            }
            for (_, locked) in &event.allocations {
                let (amount, owner) = (
                    self.assets.amount_text(&locked.asset, locked.quantity).await?,
                    book.party_text(&locked.return_to),
                );
                sentences.push(match event.kind == EventKind::Proposed {
                    true => format!("{amount} of {owner} are locked until {}.", format_rfc3339(locked.expires_at)),
                    false => format!("{amount} return to {owner}."),
                });
            }
            for (party, reference) in &event.references {
                sentences.push(format!(
                    "The reference of {} is {}.",
                    book.party_text(party),
                    quoted_text(reference.as_str())
                ));
            }
        }
        for note in &body.notes {
            if let Note::Description(described) = note {
                let (asset, name) = (book.asset_text(&described.asset), quoted_text(described.name.as_str()));
                sentences.push(format!(
                    "{asset} is called {name} and has {} decimals. This cannot be changed.",
                    described.decimals
                ));
            }
        }
        let is_position = |input: &ledger::Input| matches!(input.contract, Contract::Position(_));
        if let Some((held, count)) = detect_merge_or_split(body) {
            let (asset, owner) = (book.asset_text(&held.asset), book.party_text(&held.owner));
            sentences.push(match count {
                1 => format!("A position of {asset} is split. All funds stay with {owner}."),
                _ => format!("{count} positions of {asset} are merged. All funds stay with {owner}."),
            });
        } else if matches!(&body.intent, Intent::Movements(movements) if movements.inputs.iter().any(is_position)) {
            sentences.push("The remainder of the spent positions is returned as change.".to_owned());
        }
        let ledger = quoted_text(&self.client.cluster().await?.name);
        sentences.push(format!("Valid on the ledger {ledger} until {}.", format_rfc3339(body.valid_until)));
        Ok(sentences)
    }
}

/// Detects a transaction that only merges or splits one owner's positions in one asset. Returns the first input and the
/// number of inputs, or `None` for any other transaction.
fn detect_merge_or_split(body: &Body) -> Option<(Position, usize)> {
    let Intent::Movements(movements) = &body.intent else { return None };
    let Contract::Position(first) = movements.inputs.first()?.contract else { return None };
    let mut contracts = movements.inputs.iter().map(|input| &input.contract).chain(&movements.outputs);
    let has_same_owner_and_asset = |it: &Contract| matches!(it, Contract::Position(held) if (held.owner, held.asset) == (first.owner, first.asset));
    (movements.supply.is_empty() && contracts.all(has_same_owner_and_asset)).then_some((first, movements.inputs.len()))
}
