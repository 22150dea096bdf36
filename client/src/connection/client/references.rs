//! Looks up settlement references, and reports up to which batch the ledger has pruned them.

use std::sync::Arc;

use bytes::Bytes;
use ledger::reference_retention::{ForgottenReferences, ReferenceStatus};
use ledger::{Head, LogTime, Party, SettlementEvent, SettlementReference, TermsId};
use proto::convert::{self, Consistency};
use proto::{Problem, ProblemKind, wire};
use seams::compiled_once;

use super::read_credentials::CredentialSelection;
use super::{Client, invalid_response};
use crate::connection::api::LedgerApi;

impl Client {
    /// Looks up a party's reference. The result contains the event that used the reference, the closing event if the
    /// reference belongs to a proposal, and whether the reference may have been pruned. Nodes before protocol 7 omit
    /// the closing event, so use [`Self::terms_status`] with those nodes.
    ///
    /// # Errors
    /// If no node responds before the client's deadline.
    #[compiled_once]
    pub async fn reference_status(
        &self,
        party: &Party,
        reference: &SettlementReference,
        consistency: Consistency,
    ) -> Result<ReferenceStatus, Problem> {
        let request = wire::FindReferenceRequest {
            party: Bytes::copy_from_slice(party.as_bytes()),
            reference: reference.to_string(),
            consistency: Some(consistency.into()),
            ..Default::default()
        };
        let request = &request;
        let attempt = |node| async move {
            let credentials = self.encoded_credentials(CredentialSelection::PartyOrCounterparties(party)).await?;
            let status =
                query_reference_status(node, &wire::FindReferenceRequest { passes: credentials, ..request.clone() })
                    .await?;
            match &status.found {
                Some((event, _)) if !event.has_reference(party, reference) => {
                    Err(Problem::new(ProblemKind::DoubtfulAnswer, "the event has a different reference"))
                }
                Some(_) | None => Ok(status),
            }
        };
        self.call_and_observe_head(attempt, |status| &status.head).await
    }

    /// Returns the latest event that locked funds for an open proposal, and the head after that event's batch. Returns
    /// `None` if the event has no retained reference, or if the node does not support protocol 7.
    ///
    /// # Errors
    /// If no node responds before the client's deadline.
    #[compiled_once]
    pub async fn referenced_proposal(
        &self,
        terms: &TermsId,
        consistency: Consistency,
    ) -> Result<Option<(SettlementEvent, Head)>, Problem> {
        let (terms_bytes, consistency) = (Bytes::copy_from_slice(terms.as_bytes()), Some(consistency.into()));
        let request = &wire::FindReferenceRequest { terms: terms_bytes, consistency, ..Default::default() };
        let attempt = |node| async move {
            let credentials = self.encoded_credentials(CredentialSelection::All).await?;
            query_reference_status(node, &wire::FindReferenceRequest { passes: credentials, ..request.clone() }).await
        };
        let found = self.call_and_observe_head(attempt, |status| &status.head).await?.found;
        Ok(found.filter(|(event, _)| event.terms == Some(*terms)))
    }

    /// Returns the point in the log up to which the ledger has pruned references. Only the result's `head` and
    /// `forgotten` (the pruning point) are set.
    ///
    /// # Errors
    /// If no node responds before the client's deadline.
    #[compiled_once]
    pub async fn forgotten_references(&self, consistency: Consistency) -> Result<ReferenceStatus, Problem> {
        let request = wire::FindReferenceRequest { consistency: Some(consistency.into()), ..Default::default() };
        self.call(|node| query_reference_status(node, &request)).await
    }
}

async fn query_reference_status(
    node: Arc<dyn LedgerApi>,
    request: &wire::FindReferenceRequest,
) -> Result<ReferenceStatus, Problem> {
    let response = match node.get_reference(request.clone()).await {
        Err(problem) if problem.kind == ProblemKind::Unsupported => {
            reference_status_from_history(&*node, request).await
        }
        response => response,
    };
    ReferenceStatus::try_from(&response?).map_err(|fault| invalid_response(&fault))
}

/// Derives a reference's status from an older node that prunes references together with history. Such a node reports
/// that it has pruned, but not up to which batch.
async fn reference_status_from_history(
    node: &dyn LedgerApi,
    request: &wire::FindReferenceRequest,
) -> Result<wire::ReferenceStatus, Problem> {
    let found = if request.party.is_empty() { None } else { node.find_reference(request.clone()).await?.found };
    let transaction = Bytes::from_static(&[0; 32]);
    let lookup = wire::GetTransactionRequest { transaction, consistency: request.consistency, ..Default::default() };
    let response = node.get_transaction(lookup).await?;
    let head: Head = convert::decode_canonical("head", &response.head).map_err(|fault| invalid_response(&fault))?;
    let pruning_point = ForgottenReferences::new(head.batch, LogTime::from_unix_millis(response.forgotten_until_ms));
    let pruning_point = (response.forgotten_until_ms > 0).then(|| pruning_point.into());
    Ok(wire::ReferenceStatus { head: response.head, found, ended: None, forgotten: pruning_point })
}
