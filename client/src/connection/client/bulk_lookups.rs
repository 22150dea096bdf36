//! Linearizable lookups of any number of references, transactions or proposals, in pages. Results are in the order of
//! the keys. A node of an earlier release is asked for each key separately.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::{BoxFuture, try_join_all};
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use ledger::reference_retention::ReferenceStatus;
use ledger::{Head, Party, SettlementReference, TermsId, TransactionId};
use proto::convert::{self, Consistency, Proposal, Proposals, REFERENCES_PER_LOOKUP_MAX, TransactionStatus};
use proto::{Problem, ProblemKind, wire};
use seams::compiled_once;

use super::read_credentials::CredentialSelection;
use super::{Client, invalid_response};
use crate::connection::api::LedgerApi;

/// The maximum number of pages that one lookup requests concurrently.
const CONCURRENT_PAGES_MAX: usize = 16;

/// A key that can be looked up in bulk.
trait BulkKey: Sync + Sized {
    type Value: Send + Sync;
    type Wire;

    fn request(page: &[Self]) -> wire::GetReferencesRequest;

    fn results(response: wire::ReferenceStatuses) -> Vec<Self::Wire>;

    /// Decodes the result for this key. Returns `None` if it is about another key.
    fn decode(&self, result: &Self::Wire) -> Result<Option<Self::Value>, convert::ConversionFault>;

    fn head(value: &Self::Value) -> &Head;

    fn look_up_alone<'a>(&'a self, client: &'a Client) -> BoxFuture<'a, Result<Self::Value, Problem>>;
}

impl Client {
    /// Returns the status of each reference.
    #[compiled_once]
    pub(crate) async fn reference_statuses(
        &self,
        references: &[(Party, SettlementReference)],
    ) -> Result<Vec<ReferenceStatus>, Problem> {
        self.look_up_all(references).await
    }

    /// Returns the status of each transaction, without its body.
    #[compiled_once]
    pub(super) async fn transaction_statuses(&self, ids: &[TransactionId]) -> Result<Vec<TransactionStatus>, Problem> {
        self.look_up_all(ids).await
    }

    /// Returns the open proposal for each of the terms, if there is one.
    #[compiled_once]
    pub(crate) async fn open_proposals(&self, terms: &[TermsId]) -> Result<Vec<Option<Proposal>>, Problem> {
        Ok(self.look_up_all(terms).await?.into_iter().map(|found| found.proposals.into_iter().next()).collect())
    }

    async fn look_up_all<K: BulkKey>(&self, keys: &[K]) -> Result<Vec<K::Value>, Problem> {
        let pages: Vec<_> =
            keys.chunks(REFERENCES_PER_LOOKUP_MAX).map(|page| self.look_up_page(page).boxed()).collect();
        stream::iter(pages).buffered(CONCURRENT_PAGES_MAX).try_concat().await
    }

    async fn look_up_page<K: BulkKey>(&self, page: &[K]) -> Result<Vec<K::Value>, Problem> {
        let attempt = |node: Arc<dyn LedgerApi>| async move {
            let passes = self.encoded_credentials(CredentialSelection::All).await?;
            let results =
                K::results(node.get_references(wire::GetReferencesRequest { passes, ..K::request(page) }).await?);
            if results.is_empty() {
                return Err(Problem::new(ProblemKind::Unsupported, "this node does not look up such keys in bulk"));
            }
            let values: Result<Option<Vec<_>>, _> = page.iter().zip(&results).map(|(key, it)| key.decode(it)).collect();
            let values = values.map_err(|fault| invalid_response(&fault))?.filter(|_| results.len() == page.len());
            values.ok_or_else(other_keys_error)
        };
        if page.len() > 1 {
            match self.call_and_observe_head(attempt, |values| K::head(&values[values.len() - 1])).await {
                Err(problem) if matches!(problem.kind, ProblemKind::Unsupported | ProblemKind::MessageTooLarge) => {}
                values => return values,
            }
        }
        try_join_all(page.iter().map(|key| key.look_up_alone(self))).await
    }
}

fn other_keys_error() -> Problem {
    Problem::new(ProblemKind::DoubtfulAnswer, "the response is about other references, transactions or terms")
}

impl BulkKey for (Party, SettlementReference) {
    type Value = ReferenceStatus;
    type Wire = wire::ReferenceStatus;

    fn request(page: &[Self]) -> wire::GetReferencesRequest {
        let references = page.iter().map(convert::party_reference_to_wire).collect();
        wire::GetReferencesRequest { references, ..Default::default() }
    }

    fn results(response: wire::ReferenceStatuses) -> Vec<Self::Wire> {
        response.statuses
    }

    fn decode(&self, result: &Self::Wire) -> Result<Option<Self::Value>, convert::ConversionFault> {
        let status = ReferenceStatus::try_from(result)?;
        Ok(Some(status).filter(|status| status.found.iter().all(|(event, _)| event.has_reference(&self.0, &self.1))))
    }

    fn head(value: &Self::Value) -> &Head {
        &value.head
    }

    fn look_up_alone<'a>(&'a self, client: &'a Client) -> BoxFuture<'a, Result<Self::Value, Problem>> {
        client.reference_status(&self.0, &self.1, Consistency::Linearizable).boxed()
    }
}

impl BulkKey for TransactionId {
    type Value = TransactionStatus;
    type Wire = wire::TransactionStatus;

    fn request(page: &[Self]) -> wire::GetReferencesRequest {
        let transactions = page.iter().map(|id| Bytes::copy_from_slice(id.as_bytes())).collect();
        wire::GetReferencesRequest { transactions, ..Default::default() }
    }

    fn results(response: wire::ReferenceStatuses) -> Vec<Self::Wire> {
        response.transactions
    }

    fn decode(&self, result: &Self::Wire) -> Result<Option<Self::Value>, convert::ConversionFault> {
        TransactionStatus::of(self, result).map(Some)
    }

    fn head(value: &Self::Value) -> &Head {
        &value.head
    }

    fn look_up_alone<'a>(&'a self, client: &'a Client) -> BoxFuture<'a, Result<Self::Value, Problem>> {
        client.transaction(self, Consistency::Linearizable, false).boxed()
    }
}

impl BulkKey for TermsId {
    type Value = Proposals;
    type Wire = wire::ListProposalsResponse;

    fn request(page: &[Self]) -> wire::GetReferencesRequest {
        let terms = page.iter().map(|id| Bytes::copy_from_slice(id.as_bytes())).collect();
        wire::GetReferencesRequest { terms, ..Default::default() }
    }

    fn results(response: wire::ReferenceStatuses) -> Vec<Self::Wire> {
        response.terms
    }

    fn decode(&self, result: &Self::Wire) -> Result<Option<Self::Value>, convert::ConversionFault> {
        Ok(Some(Proposals::try_from(result)?).filter(|found| is_about(found, self)))
    }

    fn head(value: &Self::Value) -> &Head {
        &value.head
    }

    fn look_up_alone<'a>(&'a self, client: &'a Client) -> BoxFuture<'a, Result<Self::Value, Problem>> {
        Box::pin(async move {
            let found = client.fetch_proposals_for_terms(self, Consistency::Linearizable).await?;
            Some(found).filter(|found| is_about(found, self)).ok_or_else(other_keys_error)
        })
    }
}

fn is_about(found: &Proposals, terms: &TermsId) -> bool {
    found.proposals.iter().all(|proposal| proposal.terms.id() == *terms)
}
