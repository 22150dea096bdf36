//! Client methods for reading events, settlement references and asset descriptions. They require protocol version 5.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt, TryStreamExt};
use ledger::books::{BalanceChangeEvent, EventSource};
use ledger::description::SignedDescription;
use ledger::{AssetDescription, AssetType, Head, Party, SettlementEvent, SettlementReference};
use proto::convert::{self, AssetStatus, BatchChanges, BatchEvents, Consistency, ConversionFault};
use proto::{Problem, ProblemKind, wire};
use seams::compiled_once;

use super::read_credentials::CredentialSelection;
use super::{Client, invalid_response};
use crate::connection::api::LedgerApi;
use crate::transaction::outcome::REDEMPTION_NONCE;

type MessageStream<T> = BoxStream<'static, Result<T, Problem>>;
type OpenStreamFuture<T> = BoxFuture<'static, Result<MessageStream<T>, Problem>>;
/// A function that opens an event stream, paired with a function that extracts the head from each message.
type EventStreamRpc<W> = (fn(&dyn LedgerApi, wire::WatchEventsRequest) -> OpenStreamFuture<W>, fn(&W) -> &Bytes);

const WATCH_EVENTS: EventStreamRpc<wire::BatchEvents> =
    (|node, request| node.watch_events(request), |batch| &batch.head);
const WATCH_CHANGES: EventStreamRpc<wire::BatchChanges> =
    (|node, request| node.watch_changes(request), |batch| &batch.head);

impl Client {
    /// Streams the events that involve `parties`, or all visible events if `parties` is empty. Batches are numbered
    /// from 1; a `from_batch` of 0 starts at the next batch. The stream ends at the first error: resume from the batch
    /// after the last one received.
    ///
    /// # Errors
    /// If no node responds in time, or the first batch was pruned.
    #[compiled_once]
    pub async fn events(
        &self,
        from_batch: u64,
        parties: &[Party],
    ) -> Result<BoxStream<'static, Result<BatchEvents, Problem>>, Problem> {
        self.watch_events(WATCH_EVENTS, from_batch, parties, false).await
    }

    /// Like [`Self::events`], but also includes every withdrawal and expiry whose proposal was pruned. Nodes no longer
    /// know the counterparties of such a proposal, so [`Self::events`] reports these events only to the payer. Ignore
    /// events whose terms you do not know.
    ///
    /// # Errors
    /// If no node responds in time, or the first batch was pruned.
    #[compiled_once]
    pub async fn events_with_unattributed(
        &self,
        from_batch: u64,
        parties: &[Party],
    ) -> Result<BoxStream<'static, Result<BatchEvents, Problem>>, Problem> {
        self.watch_events(WATCH_EVENTS, from_batch, parties, true).await
    }

    /// Streams events like [`Self::events_with_unattributed`], and also includes payments and issuances that have no
    /// reference. Nodes of release 0.4.0 omit these additional events. A redemption with a reference has the nonce
    /// [`REDEMPTION_NONCE`].
    #[doc(hidden)]
    #[compiled_once]
    pub async fn watch_declared_and_inferred_events(
        &self,
        from_batch: u64,
        parties: &[Party],
    ) -> Result<MessageStream<BatchEvents>, Problem> {
        let settlements = |BatchChanges { head, mut events }| {
            events.retain(|it| {
                matches!(it.source, EventSource::DeclaredByTransaction | EventSource::InferredFromBalances)
                    || !it.event.references.is_empty()
            });
            let mark = |it: BalanceChangeEvent| match it.source == EventSource::Redemption {
                true => SettlementEvent { nonce: REDEMPTION_NONCE, ..it.event },
                false => it.event,
            };
            BatchEvents { head, events: events.into_iter().map(mark).collect() }
        };
        match self.watch_events(WATCH_CHANGES, from_batch, parties, true).await {
            Err(problem) if problem.kind == ProblemKind::Unsupported => {
                self.events_with_unattributed(from_batch, parties).await
            }
            changes => Ok(changes?.map_ok(settlements).boxed()),
        }
    }

    /// Streams an event for every change of these parties' holdings, or of all readable parties if the list is empty.
    #[compiled_once]
    pub(crate) async fn watch_holding_changes(
        &self,
        from_batch: u64,
        parties: &[Party],
    ) -> Result<MessageStream<BatchChanges>, Problem> {
        self.watch_events(WATCH_CHANGES, from_batch, parties, false)
            .await
            .map_err(super::reconciliation::with_upgrade_hint)
    }

    async fn watch_events<W: Send + 'static, T: for<'a> TryFrom<&'a W, Error = ConversionFault>>(
        &self,
        call: EventStreamRpc<W>,
        from_batch: u64,
        parties: &[Party],
        with_unattributed: bool,
    ) -> Result<MessageStream<T>, Problem> {
        let parties: Arc<[Party]> = parties.into();
        let open = move |client: Self, from_batch| {
            let parties = Arc::clone(&parties);
            async move { client.open_events(call, from_batch, &parties, with_unattributed).await }.boxed()
        };
        let stream = self.reopen_on_credential_expiry(open(self.clone(), from_batch).await?, open);
        let (cache, (_, head_of)) = (Arc::clone(&self.inner.cluster_cache), call);
        let convert = move |message: W| {
            cache.observe_epoch(&convert::decode_canonical("head", head_of(&message))?);
            T::try_from(&message)
        };
        Ok(stream.map(move |message| convert(message?).map_err(|fault| invalid_response(&fault))).boxed())
    }

    async fn open_events<W: Send + 'static>(
        &self,
        (watch, head_of): EventStreamRpc<W>,
        from_batch: u64,
        parties: &[Party],
        with_unattributed: bool,
    ) -> Result<MessageStream<W>, Problem> {
        let attempt = |node: Arc<dyn LedgerApi>| async move {
            let credentials = self.encoded_credentials(CredentialSelection::Listed(parties)).await?;
            if parties.is_empty() {
                self.require_selected_parties_readable()?;
            }
            let parties = parties.iter().map(|party| Bytes::copy_from_slice(party.as_bytes())).collect();
            watch(&*node, wire::WatchEventsRequest { from_batch, parties, with_unattributed, passes: credentials })
                .await
        };
        let (position, events) = self.open_stream(attempt).await?;
        Ok(self.observe_stream_heads(position, events, head_of))
    }

    /// Returns the event that carries a party's reference, and the head after its batch. Returns `None` if the
    /// reference is unused or was pruned; [`Self::reference_status`] reports whether it could have been pruned. On a
    /// private ledger, also returns `None` if the event concerns none of the client's parties.
    ///
    /// # Errors
    /// If no node responds in time.
    #[compiled_once]
    pub async fn find_reference(
        &self,
        party: &Party,
        reference: &SettlementReference,
        consistency: Consistency,
    ) -> Result<Option<(SettlementEvent, Head)>, Problem> {
        let request = wire::FindReferenceRequest {
            party: Bytes::copy_from_slice(party.as_bytes()),
            reference: reference.to_string(),
            consistency: Some(consistency.into()),
            ..Default::default()
        };
        let attempt = |node: Arc<dyn LedgerApi>| {
            let request = request.clone();
            async move {
                let credentials = self.encoded_credentials(CredentialSelection::PartyOrCounterparties(party)).await?;
                let response = node.find_reference(wire::FindReferenceRequest { passes: credentials, ..request });
                let Some(found) = response.await?.found else { return Ok(None) };
                let BatchEvents { head, events } =
                    BatchEvents::try_from(&found).map_err(|fault| invalid_response(&fault))?;
                let event = events.into_iter().find(|event| event.has_reference(party, reference));
                let mismatch = || Problem::new(ProblemKind::DoubtfulAnswer, "the event has a different reference");
                Ok(Some((event.ok_or_else(mismatch)?, head)))
            }
        };
        let (position, found) =
            self.call_with_failover(self.new_call_deadline(), attempt).await.map_err(|(problem, _)| problem)?;
        Ok(found.inspect(|(_, head)| self.observe_head(position, head)))
    }

    /// Returns an asset's description (its name and decimals), and whether the asset was used before the issuer
    /// published that description.
    ///
    /// # Errors
    /// If no node responds in time, or all nodes run a release without this call ([`ProblemKind::Unsupported`]).
    #[compiled_once]
    pub async fn asset_status(&self, asset: &AssetType, consistency: Consistency) -> Result<AssetStatus, Problem> {
        let request =
            wire::GetAssetRequest { asset: Some(convert::asset_to_wire(asset)), consistency: Some(consistency.into()) };
        let attempt = |node: Arc<dyn LedgerApi>| {
            let response = node.get_asset_status(request.clone());
            async move { AssetStatus::from_wire(*asset, &response.await?).map_err(|fault| invalid_response(&fault)) }
        };
        self.call(attempt).await
    }

    /// Returns an asset's description (its name and decimals) with the nodes' signatures, or `None` if the asset has no
    /// description. The signatures are not verified.
    ///
    /// # Errors
    /// If no node responds in time, or all nodes run a release without this call ([`ProblemKind::Unsupported`]).
    #[compiled_once]
    pub async fn signed_description(&self, asset: &AssetType) -> Result<Option<SignedDescription>, Problem> {
        // Try a local read first. An asset description never changes, so a linearizable read is needed only to confirm
        // that there is none.
        match self.fetch_signed_description(asset, Consistency::Local).await? {
            Some(found) => Ok(Some(found)),
            None => self.fetch_signed_description(asset, Consistency::Linearizable).await,
        }
    }

    async fn fetch_signed_description(
        &self,
        asset: &AssetType,
        consistency: Consistency,
    ) -> Result<Option<SignedDescription>, Problem> {
        let consistency = Some(consistency.into());
        let request = wire::GetAssetRequest { asset: Some(convert::asset_to_wire(asset)), consistency };
        let attempt = |node: Arc<dyn LedgerApi>| {
            let response = node.get_signed_description(request.clone());
            async move {
                let bytes = response.await?.description;
                let found = (!bytes.is_empty()).then(|| convert::decode_canonical("description", &bytes));
                found.transpose().map_err(|fault| invalid_response(&fault))
            }
        };
        self.call(attempt).await
    }

    /// Returns the name and decimals that the issuer published for an asset, or `None` if it has published none. They
    /// never change.
    ///
    /// # Errors
    /// If no node responds in time.
    #[compiled_once]
    pub async fn description(
        &self,
        asset: &AssetType,
        consistency: Consistency,
    ) -> Result<Option<AssetDescription>, Problem> {
        let request =
            wire::GetAssetRequest { asset: Some(convert::asset_to_wire(asset)), consistency: Some(consistency.into()) };
        let attempt = |node: Arc<dyn LedgerApi>| {
            let response = node.get_asset(request.clone());
            async move { convert::description(*asset, &response.await?).map_err(|fault| invalid_response(&fault)) }
        };
        self.call(attempt).await
    }
}
