//! Client methods that read transactions, receipts, heads, holdings and updates.

use seams::compiled_once;
use std::sync::Arc;

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use ledger::view::LiveOutput;
use ledger::{Hash, Head, Party, Receipt, Sequence, SignedHead, TermsId, TransactionId};
use proto::convert::{self, Consistency, Holdings, Proposal, Proposals, TermsStatus, TransactionStatus, Update};
use proto::{Problem, ProblemKind, wire};
use tokio::time::Instant;

use super::read_credentials::CredentialSelection;
use super::{Client, invalid_response};
use crate::connection::api::{LedgerApi, UpdateStream};

/// A node's Merkle proof that an earlier log is a prefix of a later log. Trust the proof only after
/// [`ledger::merkle::verify_consistency`] has checked it against roots from an independent source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConsistencyProof {
    /// The proof's hashes, as in RFC 6962, section 2.1.2.
    pub hashes: Vec<Hash>,
    /// The Merkle root of the earlier log, as reported by the node.
    pub old_root: Hash,
    /// The Merkle root of the later log, as reported by the node.
    pub new_root: Hash,
}

/// Selects the updates to watch.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Watch {
    /// The first batch to stream, counted from 1, or 0 to start with the next batch.
    pub from_batch: u64,
    /// The parties whose outputs and proposals to include. If empty, includes everything that the client may read.
    pub parties: Vec<Party>,
    /// Whether to include outcome records.
    pub with_records: bool,
}

impl Client {
    /// Returns a transaction's status and the head at which it was read. On a private ledger, a transaction that
    /// concerns none of the client's parties appears never to have been sequenced: see [`Self::reading_as`].
    ///
    /// # Errors
    /// If no node responds in time.
    #[compiled_once]
    pub async fn transaction(
        &self,
        transaction: &TransactionId,
        consistency: Consistency,
        with_body: bool,
    ) -> Result<TransactionStatus, Problem> {
        let status =
            self.transaction_status_with_deadline(transaction, consistency, with_body, self.new_call_deadline()).await;
        status.map_err(|(problem, _)| problem)
    }

    pub(super) async fn transaction_status_with_deadline(
        &self,
        transaction: &TransactionId,
        consistency: Consistency,
        with_body: bool,
        deadline: Instant,
    ) -> Result<TransactionStatus, (Problem, bool)> {
        let request = wire::GetTransactionRequest {
            transaction: id_to_bytes(transaction.as_bytes()),
            consistency: Some(consistency.into()),
            with_body,
            passes: Vec::new(),
        };
        let attempt = |node: Arc<dyn LedgerApi>| {
            let request = request.clone();
            async move {
                let response = node
                    .get_transaction(wire::GetTransactionRequest {
                        passes: self.encoded_credentials(CredentialSelection::All).await?,
                        ..request
                    })
                    .await?;
                TransactionStatus::of(transaction, &response).map_err(|fault| invalid_response(&fault))
            }
        };
        let (position, status) = self.call_with_failover(deadline, attempt).await?;
        self.observe_head(position, &status.head);
        Ok(status)
    }

    /// A proof of a transaction's outcome. Trust it only after [`Receipt::verify`].
    ///
    /// # Errors
    /// If no node responds in time, or the transaction has not been sequenced.
    #[compiled_once]
    pub async fn receipt(&self, transaction: &TransactionId) -> Result<Receipt, Problem> {
        let attempt = |node: Arc<dyn LedgerApi>| async move {
            let credentials = self.encoded_credentials(CredentialSelection::All).await?;
            let request =
                wire::GetReceiptRequest { transaction: id_to_bytes(transaction.as_bytes()), passes: credentials };
            let response = node.get_receipt(request).await?;
            let receipt: Receipt =
                convert::decode_canonical("receipt", &response.receipt).map_err(|fault| invalid_response(&fault))?;
            if receipt.record.transaction == *transaction {
                return Ok(receipt);
            }
            Err(Problem::new(ProblemKind::DoubtfulAnswer, "the receipt is for a different transaction"))
        };
        self.call_and_observe_head(attempt, |receipt| &receipt.head.head).await
    }

    /// The newest head, with the signatures collected for it.
    ///
    /// # Errors
    /// If no node responds in time.
    #[compiled_once]
    pub async fn head(&self, consistency: Consistency) -> Result<SignedHead, Problem> {
        let attempt = |node: Arc<dyn LedgerApi>| async move {
            let request = wire::GetHeadRequest { consistency: Some(consistency.into()) };
            let response = node.get_head(request).await?;
            convert::decode_canonical("signed_head", &response.signed_head).map_err(|fault| invalid_response(&fault))
        };
        let signed = self.call_and_observe_head(attempt, |signed: &SignedHead| &signed.head).await?;
        self.inner.cluster_cache.observe_epoch(&signed.head);
        Ok(signed)
    }

    /// Returns a Merkle consistency proof that the log of `old_size` transactions is a prefix of the log of `new_size`
    /// transactions.
    ///
    /// # Errors
    /// If no node responds in time, or no node has `new_size` transactions.
    #[compiled_once]
    pub async fn consistency(&self, old_size: Sequence, new_size: Sequence) -> Result<ConsistencyProof, Problem> {
        let attempt = |node: Arc<dyn LedgerApi>| async move {
            let request = wire::GetConsistencyRequest { old_size: old_size.get(), new_size: new_size.get() };
            let reply = node.get_consistency(request).await?;
            decode_consistency_proof(&reply).map_err(|fault| invalid_response(&fault))
        };
        match (self.call(attempt).await, &self.archive) {
            (Err(pruned), Some(archive)) if pruned.kind == proto::ProblemKind::PositionUnavailable => {
                crate::connection::archive::consistency((old_size, new_size), &**archive, Some(self)).await
            }
            (response, _) => response,
        }
    }

    /// Returns one page of an owner's unspent outputs. Set `after` to the previous page's `next`, or to `None` for the
    /// first page.
    ///
    /// # Errors
    /// If no node responds in time.
    #[compiled_once]
    pub async fn holdings(
        &self,
        owner: &Party,
        after: Option<&Bytes>,
        limit: u32,
        consistency: Consistency,
    ) -> Result<Holdings, Problem> {
        let request = wire::ListHoldingsRequest {
            owner: id_to_bytes(owner.as_bytes()),
            after: after.cloned().unwrap_or_default(),
            limit,
            consistency: Some(consistency.into()),
            passes: Vec::new(),
        };
        let attempt = |node: Arc<dyn LedgerApi>| {
            let request = request.clone();
            async move {
                let credentials = self.encoded_credentials(CredentialSelection::Listed(&[*owner])).await?;
                let page = node.list_holdings(wire::ListHoldingsRequest { passes: credentials, ..request }).await?;
                let page = Holdings::try_from(&page).map_err(|fault| invalid_response(&fault))?;
                check_holdings_page(&page, owner, after)?;
                Ok(page)
            }
        };
        self.call_and_observe_head(attempt, |page| &page.head).await
    }

    /// Returns a consistent snapshot of all of an owner's unspent outputs, even if the outputs change while their pages
    /// are read.
    ///
    /// # Errors
    /// If no node responds in time.
    #[compiled_once]
    pub async fn all_holdings(&self, owner: &Party) -> Result<Vec<LiveOutput>, Problem> {
        Ok(crate::connection::holdings::snapshot(self, owner).await?.0)
    }

    /// Returns one page of the open proposals that involve a party. Set `after` to the previous page's `next`, or to
    /// `None` for the first page. Expired proposals are included until their allocations are refunded.
    ///
    /// # Errors
    /// If no node responds in time.
    #[compiled_once]
    pub async fn proposals(
        &self,
        party: &Party,
        after: Option<&TermsId>,
        consistency: Consistency,
    ) -> Result<Proposals, Problem> {
        let request = wire::ListProposalsRequest {
            party: id_to_bytes(party.as_bytes()),
            after: after.map(|after| id_to_bytes(after.as_bytes())).unwrap_or_default(),
            consistency: Some(consistency.into()),
            ..wire::ListProposalsRequest::default()
        };
        let page = self.list_proposals(request, CredentialSelection::Listed(&[*party])).await?;
        let names_party = |proposal: &Proposal| proposal.terms.names(party) && !proposal.allocations.is_empty();
        let advances = page.next.is_none_or(|next| after.is_none_or(|after| next > *after));
        if page.proposals.iter().all(names_party) && advances {
            return Ok(page);
        }
        Err(Problem::new(ProblemKind::DoubtfulAnswer, "the page contains proposals that were not requested"))
    }

    /// Returns the open proposal for these terms, or `None` if no funds are currently locked for them.
    ///
    /// # Errors
    /// If no node responds in time.
    #[compiled_once]
    pub async fn proposal(&self, terms: &TermsId, consistency: Consistency) -> Result<Option<Proposal>, Problem> {
        let found = self.fetch_proposals_for_terms(terms, consistency).await?.proposals.into_iter().next();
        match found {
            Some(other) if other.terms.id() != *terms => {
                Err(Problem::new(ProblemKind::DoubtfulAnswer, "the proposal is for different terms"))
            }
            found => Ok(found),
        }
    }

    /// Returns the transaction that settled these terms, or `None` if they have not settled or that history was pruned.
    ///
    /// # Errors
    /// If no node responds in time.
    #[compiled_once]
    pub async fn settled_by(
        &self,
        terms: &TermsId,
        consistency: Consistency,
    ) -> Result<Option<TransactionId>, Problem> {
        Ok(self.fetch_proposals_for_terms(terms, consistency).await?.settled_by)
    }

    /// Returns whether a proposal with these terms is still open and, if not, how it was closed.
    ///
    /// # Errors
    /// If no node responds in time.
    #[compiled_once]
    pub async fn terms_status(&self, terms: &TermsId, consistency: Consistency) -> Result<TermsStatus, Problem> {
        Ok(self.fetch_proposals_for_terms(terms, consistency).await?.terms_status(self.now()))
    }

    pub(crate) async fn fetch_proposals_for_terms(
        &self,
        terms: &TermsId,
        consistency: Consistency,
    ) -> Result<Proposals, Problem> {
        let request = wire::ListProposalsRequest {
            terms: id_to_bytes(terms.as_bytes()),
            consistency: Some(consistency.into()),
            ..wire::ListProposalsRequest::default()
        };
        self.list_proposals(request, CredentialSelection::All).await
    }

    async fn list_proposals(
        &self,
        request: wire::ListProposalsRequest,
        readers: CredentialSelection<'_>,
    ) -> Result<Proposals, Problem> {
        let attempt = |node: Arc<dyn LedgerApi>| {
            let request = request.clone();
            async move {
                let credentials = self.encoded_credentials(readers).await?;
                let page = node.list_proposals(wire::ListProposalsRequest { passes: credentials, ..request }).await?;
                Proposals::try_from(&page).map_err(|fault| invalid_response(&fault))
            }
        };
        self.call_and_observe_head(attempt, |page| &page.head).await
    }

    /// Streams batches as they are applied. The stream ends at the first error; resume from the batch after the last
    /// one received.
    ///
    /// # Errors
    /// If no node responds in time, or the first batch was pruned.
    #[compiled_once]
    pub async fn updates(&self, watch: &Watch) -> Result<BoxStream<'static, Result<Update, Problem>>, Problem> {
        self.stream_updates_with_endpoint(watch).await.map(|(_, updates)| updates)
    }

    /// Streams batches as they are applied, like [`Self::updates`]. Also returns the serving endpoint's position in the
    /// endpoint rotation.
    pub(crate) async fn stream_updates_with_endpoint(
        &self,
        watch: &Watch,
    ) -> Result<(usize, BoxStream<'static, Result<Update, Problem>>), Problem> {
        let (position, stream) = self.open_updates(watch).await?;
        let watch = watch.clone();
        let stream = self.reopen_on_credential_expiry(stream, move |client, from_batch| {
            let watch = Watch { from_batch, ..watch.clone() };
            async move { Ok(client.open_updates(&watch).await?.1) }.boxed()
        });
        let convert = |message: Result<wire::Update, Problem>| {
            message.and_then(|update| Update::try_from(&update).map_err(|fault| invalid_response(&fault)))
        };
        let cache = Arc::clone(&self.inner.cluster_cache);
        let observe_epoch =
            move |update: &Result<Update, Problem>| update.iter().for_each(|it| cache.observe_epoch(&it.head));
        Ok((position, stream.map(convert).inspect(observe_epoch).boxed()))
    }

    async fn open_updates(&self, watch: &Watch) -> Result<(usize, UpdateStream), Problem> {
        let attempt = |node: Arc<dyn LedgerApi>| async move {
            let request = wire::WatchUpdatesRequest {
                from_batch: watch.from_batch,
                parties: watch.parties.iter().map(|party| id_to_bytes(party.as_bytes())).collect(),
                with_records: watch.with_records,
                with_progress: true,
                passes: self.encoded_credentials(CredentialSelection::Listed(&watch.parties)).await?,
            };
            node.watch_updates(request).await
        };
        let (position, updates) = self.open_stream(attempt).await?;
        Ok((position, self.observe_stream_heads(position, updates, |update| &update.head)))
    }

    /// The newest head without its signatures.
    ///
    /// # Errors
    /// If no node responds in time.
    #[compiled_once]
    pub async fn position(&self, consistency: Consistency) -> Result<Head, Problem> {
        self.head(consistency).await.map(|signed| signed.head)
    }
}

pub(super) fn decode_consistency_proof(
    response: &wire::GetConsistencyResponse,
) -> Result<ConsistencyProof, convert::ConversionFault> {
    let hashes = response.proof.iter().map(|hash| convert::identifier("proof", hash)).collect::<Result<_, _>>()?;
    Ok(ConsistencyProof {
        hashes,
        old_root: convert::identifier("old_root", &response.old_root)?,
        new_root: convert::identifier("new_root", &response.new_root)?,
    })
}

fn check_holdings_page(page: &Holdings, owner: &Party, after: Option<&Bytes>) -> Result<(), Problem> {
    let belongs = page.outputs.iter().all(|output| output.contract.holder() == *owner);
    let advances = page.next.is_none() || (page.next.as_ref() != after && !page.outputs.is_empty());
    if belongs && advances {
        return Ok(());
    }
    Err(Problem::new(ProblemKind::DoubtfulAnswer, "the page contains holdings that were not requested"))
}

fn id_to_bytes(identifier: &[u8; 32]) -> Bytes {
    Bytes::copy_from_slice(identifier)
}
