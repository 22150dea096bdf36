//! Finds the settlement of a reference: in the journal, or else on the ledger.

use std::sync::Arc;

use client::write::{REDEMPTION_NONCE, is_redemption};
use client::{Client, Consistency, ForgottenReferences, ReferenceStatus, TermsStatus, visible_text};
use futures::{StreamExt, TryStreamExt, stream};
use ledger::books::hold::net_legs;
use ledger::{EventKind, Leg, Party, SettlementReference};
use proto::{Problem, ProblemKind};

use crate::history::follower::LedgerFollower;
use crate::history::journal::{Journal, SettlementFilter};
use crate::history::names::NameRegistry;
use crate::history::warnings::PruningWarnings;
use crate::model::record::{EventTime, SettlementRecord, SettlementStatus};
use crate::model::reference_forms::parse_reference_forms;
use crate::model::visibility::Visibility;

/// The maximum number of parties that are looked up on the ledger concurrently.
const CONCURRENT_LOOKUPS_MAX: usize = 16;

/// A settlement that was found by its reference.
#[derive(Debug, Clone)]
pub struct FoundSettlement {
    /// The party that owns the reference.
    pub party: Party,
    /// The current state of the settlement.
    pub record: SettlementRecord,
    /// A warning, if the ledger could not confirm that the record is current.
    pub warning: Option<String>,
}

/// Finds settlements by reference, in the journal or on the ledger.
#[derive(Debug)]
pub struct SettlementLookup {
    client: Client,
    journal: Arc<Journal>,
    names: Arc<NameRegistry>,
    follower: Arc<LedgerFollower>,
    pruning_warnings: Arc<PruningWarnings>,
}

impl SettlementLookup {
    pub(crate) fn new(
        client: &Client,
        journal: &Arc<Journal>,
        names: &Arc<NameRegistry>,
        follower: &Arc<LedgerFollower>,
        warnings: &Arc<PruningWarnings>,
    ) -> Arc<Self> {
        Arc::new(Self {
            client: client.clone(),
            journal: Arc::clone(journal),
            names: Arc::clone(names),
            follower: Arc::clone(follower),
            pruning_warnings: Arc::clone(warnings),
        })
    }

    /// Parses search parameters into a filter.
    pub fn parse_filter(
        &self,
        visibility: &Visibility,
        party: Option<String>,
        asset: Option<String>,
        reference: Option<String>,
    ) -> Result<SettlementFilter, Problem> {
        Ok(SettlementFilter {
            visibility: visibility.clone(),
            party: party.map(|text| self.names.resolve_party("party", &text)).transpose()?,
            asset: asset.map(|text| self.names.resolve_asset("asset", &text)).transpose()?,
            reference: reference
                .map(|text| parse_reference_forms("reference", &text).map(|forms| forms.as_written().clone()))
                .transpose()?,
            ..SettlementFilter::default()
        })
    }

    /// Finds the settlement with a reference. Sees everything that the ledger acknowledged before the call, including
    /// through another desk.
    ///
    /// # Errors
    /// Fails if no settlement has the reference, several parties use the reference, or a node or the journal fails.
    pub async fn find_by_reference(
        &self,
        visibility: &Visibility,
        text: &str,
        party: Option<String>,
    ) -> Result<FoundSettlement, Problem> {
        let forms = parse_reference_forms("reference", text)?;
        for earlier in forms.earlier() {
            match self.find_by_exact_spelling(visibility, earlier, party.clone()).await {
                Err(not_found) if not_found.kind == ProblemKind::NotFound => {}
                found => return found,
            }
        }
        self.find_by_exact_spelling(visibility, forms.plain(), party).await
    }

    /// Finds a settlement by reference, and concurrently asks the nodes to sign its receipt. This saves a round trip
    /// for a caller that needs the receipt next.
    pub async fn find_and_prefetch_receipt(
        &self,
        visibility: &Visibility,
        text: &str,
        party: Option<String>,
    ) -> Result<FoundSettlement, Problem> {
        let request_signatures = async {
            let named_party = party.as_ref().and_then(|party| self.names.resolve_party("party", party).ok());
            let (_, record) = self
                .find_all_in_journal(visibility, parse_reference_forms("reference", text).ok()?.plain(), named_party)
                .await
                .ok()?
                .pop()?;
            self.client.receipt(&record.transaction).await.ok()
        };
        let mut lookup = Box::pin(self.find_by_reference(visibility, text, party.clone()));
        // Cancelling the receipt request loses nothing, because the node caches the signatures.
        tokio::select! {
            biased;
            found = &mut lookup => found,
            _signed = Box::pin(request_signatures) => lookup.await,
        }
    }

    async fn find_by_exact_spelling(
        &self,
        visibility: &Visibility,
        reference: &SettlementReference,
        party: Option<String>,
    ) -> Result<FoundSettlement, Problem> {
        let reference = reference.clone();
        let named_party = party.map(|party| self.names.resolve_party("party", &party)).transpose()?;
        let mut found = self.find_all_in_journal(visibility, &reference, named_party).await?;
        let mut warning = None;
        if found.iter().all(|(_, record)| record.status() != SettlementStatus::Settled) {
            self.follower.wait_until_caught_up().await?;
            found = self.find_all_in_journal(visibility, &reference, named_party).await?;
        } else {
            warning = self.follower.staleness_warning().await;
        }
        let mut unchecked_parties = Vec::new();
        if found.is_empty() {
            unchecked_parties = named_party.map_or_else(|| self.parties_with_gaps(visibility), |party| vec![party]);
            found = self.find_all_on_ledger(unchecked_parties.clone(), &reference).await?;
            found.retain(|(_, record)| visibility.can_see(record));
            unchecked_parties.retain(|party| visibility.includes_party(party));
        }
        match found.as_slice() {
            [] => {
                // Fail instead of reporting "not found" if a read credential is missing, because the ledger then hides
                // that party's references.
                let mut followed_parties = unchecked_parties.iter().filter(|party| self.names.is_followed(party));
                followed_parties.try_for_each(|party| self.names.check_readable(party))?;
                let mut not_found =
                    Problem::not_found("settlement with the reference", visible_text(reference.as_str()));
                for warning in self.pruning_warnings.for_unused_reference(unchecked_parties).await {
                    not_found.message = format!("{} is known, but {warning}", not_found.message);
                }
                Err(not_found)
            }
            [first, others @ ..]
                if others.iter().all(|(_, other)| other.journal_position == first.1.journal_position) =>
            {
                Ok(FoundSettlement { party: first.0, record: first.1.clone(), warning })
            }
            several => {
                let names: Vec<String> =
                    several.iter().map(|(party, _)| self.names.address_book().party_text(party)).collect();
                Err(Problem::bad_request(
                    "party",
                    format!("is required because {} use this reference", names.join(" and ")),
                ))
            }
        }
    }

    /// Returns the journal's settlements for which the named party, or else any of the desk's parties, used
    /// `reference`.
    async fn find_all_in_journal(
        &self,
        visibility: &Visibility,
        reference: &SettlementReference,
        named_party: Option<Party>,
    ) -> Result<Vec<(Party, SettlementRecord)>, Problem> {
        let users = match named_party {
            Some(party) => vec![party],
            None => self.journal.parties_using_reference(reference.clone()).await?,
        };
        let mut found = Vec::new();
        let is_own = |party: &Party| self.names.is_followed(party) && visibility.includes_party(party);
        for party in users.into_iter().filter(|party| named_party.is_some() || is_own(party)) {
            let record = self.find_in_journal(party, reference).await?.filter(|record| visibility.can_see(record));
            found.extend(record.map(|record| (party, record)));
        }
        Ok(found)
    }

    fn parties_with_gaps(&self, visibility: &Visibility) -> Vec<Party> {
        let mut parties: Vec<Party> = self.names.followed_parties_by_name().into_values().collect();
        parties.retain(|party| visibility.includes_party(party) && self.has_gaps(party));
        parties
    }

    /// Whether the journal's history of `party` is incomplete, so that it may be missing references that the party has
    /// used.
    pub(crate) fn has_gaps(&self, party: &Party) -> bool {
        !self.follower.has_complete_history(party, u64::MAX)
    }

    async fn find_all_on_ledger(
        &self,
        parties: Vec<Party>,
        reference: &SettlementReference,
    ) -> Result<Vec<(Party, SettlementRecord)>, Problem> {
        let look_up =
            |party| async move { self.find_on_ledger(party, reference).await.map(|found| found.map(|it| (party, it))) };
        let found: Vec<_> = stream::iter(parties).map(look_up).buffered(CONCURRENT_LOOKUPS_MAX).try_collect().await?;
        Ok(found.into_iter().flatten().collect())
    }

    /// Finds the settlement for which `party` used `reference`. Searches the journal first, and then the ledger.
    pub(crate) async fn find(
        &self,
        party: Party,
        reference: &SettlementReference,
    ) -> Result<Option<SettlementRecord>, Problem> {
        match self.find_in_journal(party, reference).await? {
            Some(record) => Ok(Some(record)),
            None => self.find_on_ledger(party, reference).await,
        }
    }

    /// If `record` is a captured hold, finds the onward transfer in its transaction.
    pub(crate) async fn find_onward_transfer(
        &self,
        record: &SettlementRecord,
    ) -> Result<Option<SettlementRecord>, Problem> {
        let Some((Leg { receiver, .. }, reference)) = record.capture() else { return Ok(None) };
        let found = Box::pin(self.find_for_own_party(receiver, receiver, &reference)).await?;
        Ok(found.filter(|onward| onward.transaction == record.transaction))
    }

    /// If `record` is a hold that was captured in part or with further legs, returns the captured amount and those legs.
    ///
    /// # Errors
    /// Fails if a node or the journal fails.
    pub async fn net_legs_of_capture(
        &self,
        visibility: &Visibility,
        record: &SettlementRecord,
    ) -> Result<Option<Vec<Leg>>, Problem> {
        let onward = self.find_onward_transfer(record).await?.filter(|onward| visibility.can_see(onward));
        Ok(onward.map(|onward| net_legs(&record.legs[0], &onward.legs)))
    }

    /// Waits for the journal to catch up with the ledger, and then finds the settlement with a party's reference.
    pub(crate) async fn catch_up_and_find(
        &self,
        party: Party,
        reference: &SettlementReference,
    ) -> Result<Option<SettlementRecord>, Problem> {
        self.follower.wait_until_caught_up().await?;
        self.find(party, reference).await
    }

    /// Finds the settlement for which `party` used `reference`. The settlement must involve `own_party`, one of the
    /// desk's parties. Queries the ledger only if the journal's history of `own_party` is incomplete.
    pub(crate) async fn find_for_own_party(
        &self,
        own_party: Party,
        party: Party,
        reference: &SettlementReference,
    ) -> Result<Option<SettlementRecord>, Problem> {
        Ok(self.find_with_pruning_status(own_party, party, reference).await?.0)
    }

    /// Finds the settlement with `party`'s reference in the journal, or on the ledger if the journal's history of
    /// `own_party` is incomplete. If the ledger was queried, also returns which references it has pruned.
    pub(crate) async fn find_with_pruning_status(
        &self,
        own_party: Party,
        party: Party,
        reference: &SettlementReference,
    ) -> Result<(Option<SettlementRecord>, Option<ForgottenReferences>), Problem> {
        let journal_record = self.find_in_journal(party, reference).await?;
        if journal_record.is_some() || !self.has_gaps(&own_party) {
            return Ok((journal_record, None));
        }
        // Box this rarely needed future, so that it does not enlarge the task of every instruction.
        Box::pin(async {
            let mut status = self.fetch_status_from_any_node(party, reference).await?;
            if status.found.is_some() {
                status = self.fetch_reference_status(party, reference).await?;
            }
            Ok((self.find_by_reference_status(party, reference, &status).await?, status.forgotten))
        })
        .await
    }

    /// Fetches a reference's status from any node that is recent enough to cover the history missing from the journal.
    /// This avoids querying the leader for every new reference.
    pub(crate) async fn fetch_status_from_any_node(
        &self,
        party: Party,
        reference: &SettlementReference,
    ) -> Result<ReferenceStatus, Problem> {
        let end = self.journal.gaps().iter().map(|gap| gap.until.sequence).max().unwrap_or_default();
        self.client.reference_status(&party, reference, Consistency::AtLeast(end)).await
    }

    /// Finds the settlements for several references of the desk's own parties. Needs only one journal call if all
    /// references are unused and the parties' histories are complete.
    pub(crate) async fn find_all_for_own_parties(
        &self,
        references: &[(Party, SettlementReference)],
    ) -> Result<Vec<Option<SettlementRecord>>, Problem> {
        if self.journal.are_references_unused(references.to_vec()).await?
            && !references.iter().any(|(by, _)| self.has_gaps(by))
        {
            return Ok(vec![None; references.len()]);
        }
        let mut found = Vec::new();
        for (party, reference) in references {
            found.push(Box::pin(self.find_for_own_party(*party, *party, reference)).await?);
        }
        Ok(found)
    }

    /// Looks up a reference in the journal. If the journal does not know the transaction's outcome or how the proposal
    /// ended, queries the ledger for that information.
    async fn find_in_journal(
        &self,
        party: Party,
        reference: &SettlementReference,
    ) -> Result<Option<SettlementRecord>, Problem> {
        match self.journal.find_by_reference(party, reference).await {
            Ok(Some(record)) if record.status() == SettlementStatus::Unknown => {
                let stored_reference = record
                    .find_reference(&party, reference)
                    .map_or(reference, |(stored_reference, _)| stored_reference);
                let status = Box::pin(self.fetch_reference_status(party, stored_reference)).await?;
                Ok(Some(apply_proposal_end_event(&record, &status).unwrap_or(record)))
            }
            Err(error) if error.kind == ProblemKind::OutcomeUnknown => {
                let status = Box::pin(self.fetch_reference_status(party, reference)).await?;
                if status.found.is_none() && status.forgotten.is_some() {
                    return Err(error);
                }
                Box::pin(self.build_record_from_status(&status)).await
            }
            recorded => recorded,
        }
    }

    /// Queries the ledger for the settlement with a reference that was not found in the journal.
    pub(crate) async fn find_on_ledger(
        &self,
        party: Party,
        reference: &SettlementReference,
    ) -> Result<Option<SettlementRecord>, Problem> {
        self.find_by_reference_status(party, reference, &self.fetch_reference_status(party, reference).await?).await
    }

    async fn find_by_reference_status(
        &self,
        party: Party,
        reference: &SettlementReference,
        status: &ReferenceStatus,
    ) -> Result<Option<SettlementRecord>, Problem> {
        let Some((event, head)) = &status.found else { return Ok(None) };
        if event.parties().any(|named_party| self.names.is_followed(&named_party)) {
            self.follower.wait_for_batch(status.ended.as_ref().map_or(head, |(_, head)| head).batch).await;
            if let Some(record) = self.find_in_journal(party, reference).await? {
                return Ok(Some(record));
            }
        }
        self.build_record_from_status(status).await
    }

    async fn fetch_reference_status(
        &self,
        party: Party,
        reference: &SettlementReference,
    ) -> Result<ReferenceStatus, Problem> {
        self.client.reference_status(&party, reference, Consistency::Linearizable).await
    }

    /// Builds a settlement record from the reference status that the ledger retains.
    async fn build_record_from_status(&self, status: &ReferenceStatus) -> Result<Option<SettlementRecord>, Problem> {
        let found =
            status.found.as_ref().and_then(|(event, head)| SettlementRecord::apply_event(None, event, head.into()));
        let Some(mut record) = found else { return Ok(None) };
        let is_self_payment =
            record.event_kind == EventKind::Paid && record.legs.iter().all(|it| it.payer == it.receiver);
        if is_self_payment && is_redemption(&self.client, record.transaction).await? == Some(true) {
            record.nonce = REDEMPTION_NONCE;
        }
        if let Some(ended) = apply_proposal_end_event(&record, status) {
            return Ok(Some(ended));
        }
        let record = self.refresh_proposal(record).await?;
        let Some((party, reference, _)) =
            record.references.first().filter(|_| record.status() == SettlementStatus::Unknown)
        else {
            return Ok(Some(record));
        };
        // Query the reference again, because the proposal was closed and its terms were pruned after the first query.
        let status = self.fetch_reference_status(*party, reference).await?;
        Ok(Some(apply_proposal_end_event(&record, &status).unwrap_or(record)))
    }

    /// Updates the record of an open proposal that is not in the journal to its current state on the ledger. Before
    /// protocol 7, a reference's status does not include the closing event, so this separate query is needed.
    async fn refresh_proposal(&self, record: SettlementRecord) -> Result<SettlementRecord, Problem> {
        let Some(terms) = record.terms_id.filter(|_| record.status() == SettlementStatus::Open) else {
            return Ok(record);
        };
        let (event, transaction) = match self.client.terms_status(&terms, Consistency::Linearizable).await? {
            TermsStatus::Settled(by) => (EventKind::Settled, by),
            TermsStatus::Rejected(by) => (EventKind::Rejected, by),
            TermsStatus::Withdrawn(by) => (EventKind::Withdrawn, by),
            TermsStatus::Expired(Some(by)) => (EventKind::Expired, by),
            TermsStatus::Open | TermsStatus::Expired(None) => return Ok(record),
            TermsStatus::Unknown => return Ok(without_allocations(record)),
        };
        let record = without_allocations(record);
        let status = self.client.transaction(&transaction, Consistency::Linearizable, true).await?;
        let event_time =
            status.sequenced.as_ref().map(|(line, batch)| EventTime { batch: *batch, log_time: line.log_time });
        let closing_event = status
            .events()
            .into_iter()
            .find(|closing_event| closing_event.terms == Some(terms) && closing_event.kind == event)
            .zip(event_time);
        let closing_event = closing_event
            .and_then(|(event, event_time)| SettlementRecord::apply_event(Some(record.clone()), &event, event_time));
        Ok(closing_event.unwrap_or(record))
    }
}

/// Returns the proposal's record after the event that ended it, if the ledger reports such an event.
fn apply_proposal_end_event(proposal: &SettlementRecord, status: &ReferenceStatus) -> Option<SettlementRecord> {
    let (event, head) = status.ended.as_ref().filter(|(event, _)| event.terms == proposal.terms_id)?;
    SettlementRecord::apply_event(Some(without_allocations(proposal.clone())), event, head.into())
}

/// Returns the proposal's record with its allocations removed. The record's status is then `unknown` until an event
/// shows how the proposal ended.
fn without_allocations(proposal: SettlementRecord) -> SettlementRecord {
    SettlementRecord { allocations: Vec::new(), ..proposal }
}
