//! Finds open proposals, to accept, reject or withdraw them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use client::{Consistency, Proposal, Signer, TermsStatus, TransactionBuilder};
use ledger::view::{LiveOutput, Place};
use ledger::{Allocation, Contract, EventKind, LogTime, Origin, Party, Rejection, Sequence, Terms, TermsId};
use proto::Problem;
use rest::HttpFailure;
use tokio::time::timeout;

use crate::desk::Desk;
use crate::fault::{NOT_PROPOSED, PROPOSAL_ENDED};
use crate::instruction::ProposalName;
use crate::record::{EventTime, SettlementRecord, SettlementStatus};
use crate::settle::unknown;

/// How long an acceptance waits for its proposal, which may have been sent at the same moment.
const PROPOSAL_PATIENCE: Duration = Duration::from_secs(3);

impl Desk {
    pub(crate) fn expiry(&self, expires_in: Duration) -> LogTime {
        self.client.now().plus_millis(u64::try_from(expires_in.as_millis()).unwrap_or(u64::MAX))
    }

    /// The proposal that a party accepts, with one allocation for each funded leg: anybody can lock further ones.
    pub(crate) async fn to_accept(&self, party: &Party, terms: &TermsId) -> Result<Proposal, HttpFailure> {
        let record = self.proposed(party, terms).await?;
        expect_open(&record, party)?;
        let mut allocations: Vec<&(Origin, Allocation)> = record.allocations.iter().collect();
        allocations.sort_by_key(|(_, locked)| locked.expires_at);
        let mut latest: BTreeMap<u16, _> = allocations.into_iter().map(|locked| (locked.1.leg, locked)).collect();
        // its own legs the party can pay directly
        latest.retain(|_, (_, locked)| locked.payer != *party || locked.expires_at > self.client.now());
        Ok(Proposal { terms: terms_of(&record), allocations: latest.into_values().map(output_of).collect() })
    }

    async fn proposed(&self, party: &Party, terms: &TermsId) -> Result<SettlementRecord, HttpFailure> {
        if self.names.is_followed(party) {
            let awaited = self.awaited.of(*terms.as_bytes());
            let arrival = awaited.notified();
            if let Some(record) = self.terms_in_journal(*terms).await? {
                return Ok(record);
            }
            if timeout(PROPOSAL_PATIENCE, arrival).await.is_err() {
                // this desk may still be proposing them
                drop(self.turns.of(*terms.as_bytes()).lock().await);
            }
        }
        Box::pin(self.of_terms(terms)).await
    }

    async fn terms_in_journal(&self, terms: TermsId) -> Result<Option<SettlementRecord>, Problem> {
        self.journal.run(move |tables| tables.of_terms(&terms)).await
    }

    /// Terms from the journal, or else an open proposal from the ledger.
    async fn of_terms(&self, terms: &TermsId) -> Result<SettlementRecord, HttpFailure> {
        if let Some(record) = self.terms_in_journal(*terms).await? {
            return Ok(record);
        }
        let open = self.client.proposal(terms, Consistency::Linearizable).await?;
        let record = open.and_then(|open| record_of(&open, self.client.now()));
        record.ok_or_else(|| HttpFailure::numbered(NOT_PROPOSED, format!("no proposal with terms {terms} is open")))
    }

    pub(crate) async fn named_proposal(&self, name: &ProposalName) -> Result<SettlementRecord, HttpFailure> {
        let (party, reference) = match name {
            ProposalName::Terms(terms) => return self.of_terms(terms).await,
            ProposalName::Reference(party, reference) => (*party, reference),
        };
        let record = match self.in_journal(party, reference).await? {
            Some(record) => Some(record),
            None => self.on_ledger(party, reference).await?,
        };
        let absent =
            || format!("{} has proposed nothing as {:?}", self.names.book().party_text(&party), reference.as_str());
        record.filter(|record| record.terms.is_some()).ok_or_else(|| HttpFailure::numbered(NOT_PROPOSED, absent()))
    }

    /// Where an acceptance has found no proposal, says what the counterparty has proposed instead.
    pub(crate) async fn with_mismatch(&self, failure: HttpFailure, meant: Option<ProposalName>) -> HttpFailure {
        let Some(meant) = meant.filter(|_| failure.0.code == NOT_PROPOSED) else { return failure };
        let Ok(record) = self.named_proposal(&meant).await else { return failure };
        let Ok(legs) = self.legs_text(&record.legs, record.event).await else { return failure };
        HttpFailure::numbered(NOT_PROPOSED, format!("the counterparty's proposal has other terms: {legs}"))
    }

    /// Rejects or withdraws. If the proposal has ended so already, that is the answer.
    pub(crate) async fn cancel(
        &self,
        signer: &Arc<dyn Signer>,
        kind: EventKind,
        name: &ProposalName,
    ) -> Result<SettlementRecord, HttpFailure> {
        let (party, terms) = (signer.party(), terms_of(&self.named_proposal(name).await?).id());
        let turn = self.turns.of(*terms.as_bytes());
        let _turn = turn.lock().await;
        let is_done = |record: &SettlementRecord| {
            record.event == kind && record.names(&party) && returned(record, &party, kind).is_empty()
        };
        let record = self.of_terms(&terms).await?;
        if is_done(&record) {
            return Ok(record);
        }
        let transaction = cancellation(self.client.begin().await?, &party, kind, &record)?;
        match self.send_directly(signer, transaction).await {
            Ok(events) => {
                let known = self.terms_in_journal(terms).await?;
                let own =
                    || events.first().and_then(|(event, when)| SettlementRecord::after(Some(record), event, *when));
                Ok(known.or_else(own).ok_or_else(|| unknown("the journal lacks it"))?)
            }
            // somebody was faster
            Err(failure) if failure.0.status == 409 => {
                self.until_current().await?;
                let record = self.of_terms(&terms).await?;
                if is_done(&record) { Ok(record) } else { expect_open(&record, &party).and(Err(failure)) }
            }
            Err(failure) => Err(failure),
        }
    }

    /// A proposal that the journal does not follow, as the ledger shows it now.
    pub(crate) async fn brought_up_to_date(&self, record: SettlementRecord) -> Result<SettlementRecord, Problem> {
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

/// Adds a rejection or a withdrawal to a transaction.
pub(crate) fn cancellation(
    mut transaction: TransactionBuilder,
    party: &Party,
    kind: EventKind,
    record: &SettlementRecord,
) -> Result<TransactionBuilder, HttpFailure> {
    expect_open(record, party)?;
    let allocations = returned(record, party, kind);
    if allocations.is_empty() {
        return Err(
            Problem::bad_request("action", "the party has locked nothing to these terms: it can reject them").into()
        );
    }
    if kind == EventKind::Rejected {
        transaction.reject(&terms_of(record), &allocations, *party);
    } else {
        allocations.iter().for_each(|allocation| _ = transaction.withdraw(allocation));
    }
    Ok(transaction)
}

fn expect_open(record: &SettlementRecord, party: &Party) -> Result<(), HttpFailure> {
    let terms = || terms_of(record).id();
    match record.status() {
        _ if !record.names(party) => Err(Problem::bad_request("party", "is no party to these terms").into()),
        SettlementStatus::Open => Ok(()),
        SettlementStatus::Settled => Err(Rejection::TermsSettled { terms: terms(), winner: record.transaction }.into()),
        ended @ (SettlementStatus::Rejected | SettlementStatus::Withdrawn | SettlementStatus::Expired) => Err(
            HttpFailure::numbered(PROPOSAL_ENDED, format!("the proposal with terms {} is {}", terms(), ended.name())),
        ),
    }
}

/// The allocations that a party's rejection or withdrawal returns.
fn returned(record: &SettlementRecord, party: &Party, kind: EventKind) -> Vec<LiveOutput> {
    let returns = |(_, locked): &&(Origin, Allocation)| kind == EventKind::Rejected || locked.payer == *party;
    record.allocations.iter().filter(returns).map(output_of).collect()
}

fn terms_of(record: &SettlementRecord) -> Terms {
    Terms { legs: record.legs.clone(), nonce: record.nonce }
}

/// A transaction does not name the place of its input, so that is left at 0.
fn output_of((origin, locked): &(Origin, Allocation)) -> LiveOutput {
    let contract = Contract::Allocation(*locked);
    let place = Place { sequence: Sequence::default(), index: origin.index };
    LiveOutput { id: origin.output_id(&contract), origin: *origin, place, contract }
}

/// A record for building on a proposal whose own event is not at hand. It is never shown.
fn record_of(open: &Proposal, now: LogTime) -> Option<SettlementRecord> {
    let allocation = |output: &LiveOutput| match output.contract {
        Contract::Allocation(locked) => Some((output.origin, locked)),
        Contract::Position(_) | Contract::Grant(_) => None,
    };
    Some(SettlementRecord {
        position: 0,
        event: EventKind::Proposed,
        transaction: open.allocations.first()?.origin.transaction,
        batch: 0,
        time: now,
        terms: Some(open.terms.id()),
        legs: open.terms.legs.clone(),
        nonce: open.terms.nonce,
        allocations: open.allocations.iter().filter_map(allocation).collect(),
        references: Vec::new(),
    })
}
