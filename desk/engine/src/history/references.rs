//! Chooses the spelling of a reference that applies to a party: the spelling that the party has used before, or else
//! the normalised one.

use std::sync::Arc;

use client::ReferenceForms;
use ledger::{Party, SettlementReference};
use proto::Problem;

use crate::history::journal::Journal;
use crate::history::lookup::SettlementLookup;

/// Chooses which spelling of a reference applies: the normalised form, or a form that the party has used before. Most
/// references have only one spelling, and need no lookup.
#[derive(Debug, Clone)]
pub(crate) struct ReferenceResolver {
    journal: Arc<Journal>,
    lookup: Arc<SettlementLookup>,
}

impl ReferenceResolver {
    pub(crate) fn new(journal: &Arc<Journal>, lookup: &Arc<SettlementLookup>) -> Self {
        Self { journal: Arc::clone(journal), lookup: Arc::clone(lookup) }
    }

    /// Returns the spelling of the reference that `party` must submit. Fails if the reference is new and could be
    /// mistaken for a different reference.
    pub(crate) async fn resolve_for_submission(
        &self,
        party: Party,
        forms: &ReferenceForms,
    ) -> Result<SettlementReference, Problem> {
        match self.previously_used_spelling(party, forms).await? {
            Some(used) => Ok(used),
            None => forms.for_new().cloned().map_err(|fault| Problem::bad_request("reference", fault.to_string())),
        }
    }

    /// Returns the spelling of the reference with which `party` responds to a proposal. Unlike
    /// [`Self::resolve_for_submission`], this accepts an ambiguous spelling if the proposer has already used it.
    pub(crate) async fn resolve_for_response(
        &self,
        [party, proposer]: [Party; 2],
        forms: &ReferenceForms,
    ) -> Result<SettlementReference, Problem> {
        if forms.for_new().is_err() && self.previously_used_spelling(proposer, forms).await?.is_some() {
            return self.resolve_for_lookup(party, forms).await;
        }
        self.resolve_for_submission(party, forms).await
    }

    /// Returns the spelling of the reference under which to look up the party's settlement.
    pub(crate) async fn resolve_for_lookup(
        &self,
        party: Party,
        forms: &ReferenceForms,
    ) -> Result<SettlementReference, Problem> {
        Ok(self.previously_used_spelling(party, forms).await?.unwrap_or_else(|| forms.plain().clone()))
    }

    /// Resolves a reference as [`Self::resolve_for_lookup`] does, but returns exactly the bytes that the party stored,
    /// because the id of the terms depends on those bytes.
    pub(crate) async fn stored_spelling(
        &self,
        party: Party,
        forms: &ReferenceForms,
    ) -> Result<SettlementReference, Problem> {
        let reference = self.resolve_for_lookup(party, forms).await?;
        let record = self.journal.find_by_reference(party, &reference).await.ok().flatten();
        Ok(record.and_then(|record| Some(record.find_reference(&party, &reference)?.0.clone())).unwrap_or(reference))
    }

    async fn previously_used_spelling(
        &self,
        party: Party,
        forms: &ReferenceForms,
    ) -> Result<Option<SettlementReference>, Problem> {
        for form in forms.earlier() {
            // Box the future, so that this rare call does not increase the size of every instruction's task.
            if Box::pin(self.lookup.find(party, form)).await?.is_some() {
                return Ok(Some(form.clone()));
            }
        }
        Ok(None)
    }
}
