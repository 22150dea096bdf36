//! Finds the settlement of a reference: in the journal, or else on the ledger.

use std::sync::Arc;

use client::{Client, Consistency, TermsStatus, visible_text};
use ledger::{EventKind, Party, SettlementReference};
use proto::{Problem, ProblemKind};

use crate::follower::Follower;
use crate::journal::{Journal, SettlementFilter};
use crate::names::Names;
use crate::record::{EventTime, SettlementRecord, SettlementStatus};
use crate::references::forms;

/// Finds settlements.
#[derive(Debug)]
pub struct Lookup {
    client: Client,
    journal: Arc<Journal>,
    names: Arc<Names>,
    follower: Arc<Follower>,
}

impl Lookup {
    pub(crate) fn new(
        client: &Client,
        journal: &Arc<Journal>,
        names: &Arc<Names>,
        follower: &Arc<Follower>,
    ) -> Arc<Self> {
        Arc::new(Self {
            client: client.clone(),
            journal: Arc::clone(journal),
            names: Arc::clone(names),
            follower: Arc::clone(follower),
        })
    }

    /// Reads the conditions of a search.
    ///
    /// # Errors
    /// If one is invalid.
    pub fn filter(
        &self,
        party: Option<String>,
        asset: Option<String>,
        reference: Option<String>,
    ) -> Result<SettlementFilter, Problem> {
        Ok(SettlementFilter {
            party: party.map(|text| self.names.party("party", &text)).transpose()?,
            asset: asset.map(|text| self.names.asset("asset", &text)).transpose()?,
            reference: reference
                .map(|text| forms("reference", &text).map(|forms| forms.as_written().clone()))
                .transpose()?,
            ..SettlementFilter::default()
        })
    }

    /// Finds everything that the ledger had acknowledged before the call, also through another desk.
    ///
    /// # Errors
    /// If there is no such settlement, several parties use the reference, or a node or the journal fails.
    pub async fn by_reference(&self, text: &str, party: Option<String>) -> Result<(Party, SettlementRecord), Problem> {
        let forms = forms("reference", text)?;
        for earlier in forms.earlier() {
            match self.by_form(earlier, party.clone()).await {
                Err(absent) if absent.kind == ProblemKind::NotFound => {}
                found => return found,
            }
        }
        self.by_form(forms.plain(), party).await
    }

    async fn by_form(
        &self,
        reference: &SettlementReference,
        party: Option<String>,
    ) -> Result<(Party, SettlementRecord), Problem> {
        let reference = reference.clone();
        let absent = || Problem::not_found("settlement with the reference", visible_text(reference.as_str()));
        let named = party.map(|party| self.names.party("party", &party)).transpose()?;
        let mut found = self.given(&reference, named).await?;
        if found.iter().all(|(_, record)| record.status() != SettlementStatus::Settled) {
            self.follower.until_current().await?;
            found = self.given(&reference, named).await?;
        }
        match (found.as_slice(), named) {
            ([], Some(party)) => Ok((party, self.on_ledger(party, &reference).await?.ok_or_else(absent)?)),
            ([], None) => Err(absent()),
            ([first, others @ ..], _) if others.iter().all(|(_, other)| other.position == first.1.position) => {
                Ok(first.clone())
            }
            (several, _) => {
                let names: Vec<String> = several.iter().map(|(party, _)| self.names.book().party_text(party)).collect();
                Err(Problem::bad_request("party", format!("is needed: {} use this reference", names.join(" and "))))
            }
        }
    }

    /// The settlements to which the named party, or else any of the desk's, has given a reference.
    async fn given(
        &self,
        reference: &SettlementReference,
        named: Option<Party>,
    ) -> Result<Vec<(Party, SettlementRecord)>, Problem> {
        let users = match named {
            Some(party) => vec![party],
            None => self.journal.users_of(reference.clone()).await?,
        };
        let mut found = Vec::new();
        for party in users.into_iter().filter(|party| named.is_some() || self.names.is_followed(party)) {
            found.extend(self.journal.of_reference(party, reference).await?.map(|record| (party, record)));
        }
        Ok(found)
    }

    /// The settlement of a party's reference, from the journal or else from the ledger.
    pub(crate) async fn find(
        &self,
        party: Party,
        reference: &SettlementReference,
    ) -> Result<Option<SettlementRecord>, Problem> {
        match self.journal.of_reference(party, reference).await? {
            Some(record) => Ok(Some(record)),
            None => self.on_ledger(party, reference).await,
        }
    }

    /// Asks the ledger for a reference that the journal does not have, or not yet.
    pub(crate) async fn on_ledger(
        &self,
        party: Party,
        reference: &SettlementReference,
    ) -> Result<Option<SettlementRecord>, Problem> {
        let found = self.client.find_reference(&party, reference, Consistency::Linearizable).await?;
        let Some((event, head)) = found else { return Ok(None) };
        if event.parties().any(|named| self.names.is_followed(&named)) {
            self.follower.until_reached(head.batch).await;
            if let Some(record) = self.journal.of_reference(party, reference).await? {
                return Ok(Some(record));
            }
        }
        let Some(record) = SettlementRecord::after(None, &event, (&head).into()) else { return Ok(None) };
        self.refresh_proposal(record).await.map(Some)
    }

    /// A proposal that the journal does not follow, as the ledger shows it now.
    async fn refresh_proposal(&self, record: SettlementRecord) -> Result<SettlementRecord, Problem> {
        let Some(terms) = record.terms.filter(|_| record.status() == SettlementStatus::Open) else { return Ok(record) };
        let (event, transaction) = match self.client.terms_status(&terms, Consistency::Linearizable).await? {
            TermsStatus::Settled(by) => (EventKind::Settled, by),
            TermsStatus::Rejected(by) => (EventKind::Rejected, by),
            TermsStatus::Withdrawn(by) => (EventKind::Withdrawn, by),
            TermsStatus::Expired(Some(by)) => (EventKind::Expired, by),
            TermsStatus::Open | TermsStatus::Expired(None) | TermsStatus::Unknown => return Ok(record),
        };
        let status = self.client.transaction(&transaction, Consistency::Linearizable, true).await?;
        let when = status.sequenced.as_ref().map(|(line, batch)| EventTime { batch: *batch, log_time: line.log_time });
        let ended =
            status.events().into_iter().find(|ended| ended.terms == Some(terms) && ended.kind == event).zip(when);
        let ended = ended.and_then(|(event, when)| SettlementRecord::after(Some(record.clone()), &event, when));
        Ok(ended.unwrap_or(record))
    }
}
