//! Which form of a written reference counts for a party: the one that it has used before, or else the plain one.

use std::sync::Arc;

use client::ReferenceForms;
use ledger::{Party, SettlementReference};
use proto::Problem;

use crate::history::journal::Journal;
use crate::history::lookup::Lookup;

/// Chooses among the forms of references. An ordinary reference has one, and costs nothing here.
#[derive(Debug, Clone)]
pub(crate) struct References {
    journal: Arc<Journal>,
    lookup: Arc<Lookup>,
}

impl References {
    pub(crate) fn new(journal: &Arc<Journal>, lookup: &Arc<Lookup>) -> Self {
        Self { journal: Arc::clone(journal), lookup: Arc::clone(lookup) }
    }

    /// The form under which the party settles. Fails if it would be new, and people could take it for another one.
    pub(crate) async fn own(&self, party: Party, forms: &ReferenceForms) -> Result<SettlementReference, Problem> {
        match self.earlier(party, forms).await? {
            Some(used) => Ok(used),
            None => forms.for_new().cloned().map_err(|fault| Problem::bad_request("reference", fault.to_string())),
        }
    }

    /// As [`Self::own`], for a party that answers a proposal. It may repeat the reference that the proposer has stored.
    pub(crate) async fn answering(
        &self,
        [party, proposer]: [Party; 2],
        forms: &ReferenceForms,
    ) -> Result<SettlementReference, Problem> {
        if forms.for_new().is_err() && self.earlier(proposer, forms).await?.is_some() {
            return self.known(party, forms).await;
        }
        self.own(party, forms).await
    }

    /// The form under which to find what the party has done.
    pub(crate) async fn known(&self, party: Party, forms: &ReferenceForms) -> Result<SettlementReference, Problem> {
        Ok(self.earlier(party, forms).await?.unwrap_or_else(|| forms.plain().clone()))
    }

    /// As [`Self::known`], but byte for byte as the party has stored it: the id of terms depends on that.
    pub(crate) async fn stored(&self, party: Party, forms: &ReferenceForms) -> Result<SettlementReference, Problem> {
        let known = self.known(party, forms).await?;
        let record = self.journal.of_reference(party, &known).await.ok().flatten();
        Ok(record.and_then(|record| Some(record.given_as(&party, &known)?.0.clone())).unwrap_or(known))
    }

    async fn earlier(&self, party: Party, forms: &ReferenceForms) -> Result<Option<SettlementReference>, Problem> {
        for form in forms.earlier() {
            // boxed, so that the rare call does not enlarge the task of every instruction
            if Box::pin(self.lookup.find(party, form)).await?.is_some() {
                return Ok(Some(form.clone()));
            }
        }
        Ok(None)
    }
}
