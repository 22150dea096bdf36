//! Finds open proposals, to accept, reject or withdraw them.

use std::sync::Arc;
use std::time::Duration;

use client::strategy::Request;
use client::write::{EXPIRY_ROUND_DURATION_MIN, Write, release_if_long_expired};
use client::{Client, Consistency, Proposal, Signer, allocations_fitting_one_refund, allocations_to_settle};
use ledger::view::{LiveOutput, Place};
use ledger::{Allocation, Contract, EventKind, Leg, LogTime, Origin, Party, Rejection, Sequence, Terms, TermsId};
use proto::Problem;
use seams::saturating;
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

use crate::base::error::{EngineError, outcome_unknown_error};
use crate::base::keyed::{EntryHandle, RefCountedMap};
use crate::history::follower::LedgerFollower;
use crate::history::journal::Journal;
use crate::history::lookup::SettlementLookup;
use crate::history::names::NameRegistry;
use crate::history::view::SettlementPresenter;
use crate::model::record::{SettlementRecord, SettlementStatus};
use crate::model::visibility::Visibility;
use crate::settle::capture::{DeskCapture, ProposalLocator};
use crate::settle::direct::DirectTransactionSender;
use crate::settle::resolver::LedgerAction;

/// How long an acceptance waits for its proposal, which may have been sent concurrently.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(3);

/// Looks up, rejects and withdraws proposals.
#[derive(Debug)]
pub(crate) struct ProposalService {
    client: Client,
    journal: Arc<Journal>,
    names: Arc<NameRegistry>,
    follower: Arc<LedgerFollower>,
    settlement_lookup: Arc<SettlementLookup>,
    direct_sender: Arc<DirectTransactionSender>,
    presenter: Arc<SettlementPresenter>,
    terms_locks: RefCountedMap<Mutex<()>>,
}

impl ProposalService {
    pub(crate) fn new(
        client: &Client,
        journal: &Arc<Journal>,
        names: &Arc<NameRegistry>,
        follower: &Arc<LedgerFollower>,
        lookup: &Arc<SettlementLookup>,
        direct: &Arc<DirectTransactionSender>,
        presenter: &Arc<SettlementPresenter>,
    ) -> Arc<Self> {
        Arc::new(Self {
            client: client.clone(),
            journal: Arc::clone(journal),
            names: Arc::clone(names),
            follower: Arc::clone(follower),
            settlement_lookup: Arc::clone(lookup),
            direct_sender: Arc::clone(direct),
            presenter: Arc::clone(presenter),
            terms_locks: RefCountedMap::default(),
        })
    }

    /// Returns the lock that the desk holds while it proposes, rejects or withdraws these terms.
    pub(crate) fn terms_lock(&self, terms: &TermsId) -> EntryHandle<'_, Mutex<()>> {
        self.terms_locks.acquire(*terms.as_bytes())
    }

    pub(crate) fn expiry_time(&self, expires_in: Duration) -> LogTime {
        self.client.now().plus_millis(saturating::millis(expires_in))
    }

    /// Returns the proposal for `party` to accept, with one allocation for each funded leg.
    pub(crate) async fn find_for_acceptance(
        &self,
        visibility: &Visibility,
        party: &Party,
        terms: &TermsId,
    ) -> Result<Proposal, EngineError> {
        let mut record = self.await_proposal(visibility, party, terms).await?;
        if record.status() != SettlementStatus::Open {
            // The proposal is no longer open. Catch up with the ledger and look it up again, because the same terms may
            // have been proposed a second time.
            Box::pin(self.follower.wait_until_caught_up()).await?;
            record = Box::pin(self.find_by_terms(visibility, terms)).await?;
        }
        check_proposal_open(&record, party)?;
        let all_allocations: Vec<LiveOutput> = record.allocations.iter().map(allocation_output).collect();
        Ok(Proposal {
            terms: terms_of(&record),
            allocations: allocations_to_settle(&all_allocations, party, self.client.now()),
        })
    }

    /// Returns the hold for `party` to capture, and the legs of the onward transfer.
    pub(crate) async fn find_for_capture(
        &self,
        visibility: &Visibility,
        party: &Party,
        capture: &DeskCapture,
    ) -> Result<(Proposal, Vec<Leg>), EngineError> {
        let record = self.find_by_locator(visibility, &capture.hold).await?;
        if !record.involves(party) {
            return Err(EngineError::NotProposed("the hold is for another party: check the reference".to_owned()));
        }
        let hold = self.find_for_acceptance(visibility, party, &terms_of(&record).id()).await?;
        let (_, onward) = capture.apply_to(&self.presenter, &hold.terms.legs, party).await?;
        Ok((Write::capturable(hold, party, self.client.now()), onward))
    }

    /// Reports a rejected capture as the SDK does: by how the hold has ended, if it has.
    pub(crate) async fn explain_failed_capture(
        &self,
        visibility: &Visibility,
        party: &Party,
        capture: &DeskCapture,
        rejection: Box<Rejection>,
    ) -> EngineError {
        if matches!(*rejection, Rejection::AllocationExpired { .. }) {
            return EngineError::ProposalEnded("the hold has expired".to_owned());
        }
        if matches!(*rejection, Rejection::InputSpent { .. })
            && self.follower.wait_until_caught_up().await.is_ok()
            && let Err(ended) = self.find_for_capture(visibility, party, capture).await
        {
            return ended;
        }
        EngineError::Rejected(rejection)
    }

    /// Periodically refunds the expired proposals and holds that no contention strategy of this desk watches, such as
    /// those of a process that has exited.
    pub(crate) async fn release_expired_forever(&self) -> ! {
        loop {
            sleep(EXPIRY_ROUND_DURATION_MIN).await;
            // The follower reports a failure of the journal.
            for record in self.journal.open_proposals().await.unwrap_or_default() {
                let allocations = record.allocations.iter().map(allocation_output).collect();
                let proposal = Proposal { terms: terms_of(&record), allocations };
                release_if_long_expired(&self.client, &proposal, |party| self.names.is_own_party(party)).await;
            }
        }
    }

    async fn await_proposal(
        &self,
        visibility: &Visibility,
        party: &Party,
        terms: &TermsId,
    ) -> Result<SettlementRecord, EngineError> {
        if self.names.is_followed(party) {
            let proposal_watch = self.follower.watch_proposal(terms);
            let arrival = proposal_watch.notified();
            if let Some(record) = self.journal.find_by_terms(*terms).await?.filter(|record| visibility.can_see(record))
            {
                return Ok(record);
            }
            if timeout(PROPOSAL_TIMEOUT, arrival).await.is_err() {
                // This desk may still be proposing these terms, so wait for their lock.
                drop(self.terms_lock(terms).lock().await);
            }
        }
        Box::pin(self.find_by_terms(visibility, terms)).await
    }

    /// Converts one party's action to a write. This starts a proposal's expiry, or fetches the proposal to accept.
    pub(crate) async fn to_write(
        &self,
        visibility: &Visibility,
        party: &Party,
        action: &LedgerAction,
    ) -> Result<Write, EngineError> {
        Ok(match action {
            LedgerAction::Pay(leg) => Write::pay(*leg),
            LedgerAction::Issue(leg) => Write::Issue(*leg),
            LedgerAction::Propose(terms, expires_in) => {
                Write::Request(Request::Propose { terms: terms.clone(), expires_at: self.expiry_time(*expires_in) })
            }
            LedgerAction::Accept(terms) => {
                Write::accept(self.find_for_acceptance(visibility, party, terms).await?, party, self.client.now())
            }
            LedgerAction::Redeem(leg) => Write::Redeem(*leg),
            LedgerAction::Transfer(terms) if terms.legs.iter().all(|leg| leg.payer == *party) => {
                Write::Request(Request::Settle(Proposal { terms: terms.clone(), allocations: Vec::new() }))
            }
            LedgerAction::Transfer(_) => return Err(needs_keys_problem("a transfer with other payers").into()),
            LedgerAction::Capture(capture) => match self.find_for_capture(visibility, party, capture).await? {
                (hold, onward) if onward.is_empty() => Write::Capture(hold),
                _ => return Err(needs_keys_problem("a capture in part or with further legs").into()),
            },
            LedgerAction::Swap(_) => {
                let reason = "a swap needs both keys at the desk: prepare `propose` for the party and `accept` for the \
                    counterparty";
                return Err(Problem::bad_request("action", reason).into());
            }
        })
    }

    /// Looks up terms in the journal, falling back to the ledger's open proposals.
    async fn find_by_terms(&self, visibility: &Visibility, terms: &TermsId) -> Result<SettlementRecord, EngineError> {
        if let Some(record) = self.journal.find_by_terms(*terms).await?.filter(|record| visibility.can_see(record)) {
            return Ok(record);
        }
        let open = self.client.proposal(terms, Consistency::Linearizable).await?;
        let record = open
            .and_then(|open| placeholder_settlement_record(&open, self.client.now()))
            .filter(|record| visibility.can_see(record));
        record.ok_or_else(|| EngineError::NotProposed(format!("no proposal with terms {terms} is open")))
    }

    pub(crate) async fn find_by_locator(
        &self,
        visibility: &Visibility,
        locator: &ProposalLocator,
    ) -> Result<SettlementRecord, EngineError> {
        let (party, reference) = match locator {
            ProposalLocator::Terms(terms) => return self.find_by_terms(visibility, terms).await,
            ProposalLocator::Reference(party, reference) => (*party, reference),
        };
        let record = self.settlement_lookup.find(party, reference).await?;
        let not_found_message = || {
            format!(
                "{} has no proposal with the reference {:?}",
                self.names.address_book().party_text(&party),
                reference.as_str()
            )
        };
        record
            .filter(|record| record.terms_id.is_some() && visibility.can_see(record))
            .ok_or_else(|| EngineError::NotProposed(not_found_message()))
    }

    /// If an acceptance found no matching proposal, returns an error that describes the counterparty's actual proposal.
    pub(crate) async fn explain_mismatch(
        &self,
        visibility: &Visibility,
        error: EngineError,
        intended: Option<ProposalLocator>,
    ) -> EngineError {
        let Some(intended) = intended else { return error };
        let Ok(record) = self.find_by_locator(visibility, &intended).await else { return error };
        if let Some(Err(ended)) = record.legs.first().map(|leg| check_proposal_open(&record, &leg.payer)) {
            return ended;
        }
        let Ok(legs) = self.presenter.legs_text(&record.legs, record.event_kind).await else { return error };
        EngineError::NotProposed(format!("the counterparty's proposal has different terms: {legs}"))
    }

    /// Rejects or withdraws a proposal, depending on `kind`. Returns the existing record if that rejection or
    /// withdrawal is already complete.
    pub(crate) async fn cancel(
        &self,
        visibility: &Visibility,
        signer: &Arc<dyn Signer>,
        kind: EventKind,
        locator: &ProposalLocator,
        not_after: Option<LogTime>,
    ) -> Result<SettlementRecord, EngineError> {
        self.follower.wait_until_caught_up().await?;
        let proposal = self.find_by_locator(visibility, locator).await?;
        let (party, terms) = (signer.party(), terms_of(&proposal).id());
        let lock = self.terms_lock(&terms);
        let _guard = lock.lock().await;
        let mut record = match self.find_by_terms(visibility, &terms).await {
            // Use the ledger's record of the proposal, because it was settled or refunded before the first batch in the
            // desk's journal.
            Err(EngineError::NotProposed(_)) if proposal.status() != SettlementStatus::Open => proposal,
            found => found?,
        };
        while !is_cancellation_complete(&record, &party, kind) {
            let before = allocations_to_refund(&record, &party, kind);
            record = self.refund_allocations(visibility, signer, kind, record, not_after).await?;
            let was_last = allocations_fitting_one_refund(&before).len() == before.len();
            if was_last || allocations_to_refund(&record, &party, kind).len() >= before.len() {
                break;
            }
        }
        Ok(record)
    }

    /// Rejects or withdraws a proposal by refunding as many of its allocations as fit in one transaction. Returns the
    /// updated settlement record.
    async fn refund_allocations(
        &self,
        visibility: &Visibility,
        signer: &Arc<dyn Signer>,
        kind: EventKind,
        record: SettlementRecord,
        not_after: Option<LogTime>,
    ) -> Result<SettlementRecord, EngineError> {
        let (party, terms) = (signer.party(), terms_of(&record).id());
        match self.direct_sender.send(signer, &cancellation(&party, kind, &record)?, None, not_after).await {
            Ok(events) => {
                let journal_record = self.journal.find_by_terms(terms).await?;
                let from_events = || {
                    events.first().and_then(|(event, when)| SettlementRecord::apply_event(Some(record), event, *when))
                };
                Ok(journal_record
                    .or_else(from_events)
                    .ok_or_else(|| outcome_unknown_error("the settlement is not in the journal"))?)
            }
            // Another transaction spent an allocation first, so read the proposal again to check whether it is already
            // refunded.
            Err(error) if error.is_ledger_state_conflict() => {
                self.follower.wait_until_caught_up().await?;
                let record = self.find_by_terms(visibility, &terms).await?;
                if is_cancellation_complete(&record, &party, kind) {
                    Ok(record)
                } else {
                    check_proposal_open(&record, &party).and(Err(error))
                }
            }
            Err(error) => Err(error),
        }
    }
}

/// Returns a proposal's rejection or withdrawal, which refunds as many allocations as fit in one transaction.
pub(crate) fn cancellation(party: &Party, kind: EventKind, record: &SettlementRecord) -> Result<Write, EngineError> {
    check_proposal_open(record, party)?;
    let allocations = allocations_fitting_one_refund(&allocations_to_refund(record, party, kind)).to_vec();
    if allocations.is_empty() {
        Err(no_locked_funds_problem().into())
    } else if kind == EventKind::Rejected {
        Ok(Write::Reject(Proposal { terms: terms_of(record), allocations }))
    } else {
        Ok(Write::Withdraw(allocations))
    }
}

pub(crate) fn needs_keys_problem(subject: &str) -> Problem {
    Problem::bad_request("action", format!("{subject} needs its keys at the desk: send it to POST /v1/settlements"))
}

pub(crate) fn no_locked_funds_problem() -> Problem {
    Problem::bad_request("action", "the party has no funds locked to these terms: use `reject` instead")
}

/// Returns whether the party's rejection or withdrawal is already complete.
pub(crate) fn is_cancellation_complete(record: &SettlementRecord, party: &Party, kind: EventKind) -> bool {
    record.event_kind == kind && record.involves(party) && allocations_to_refund(record, party, kind).is_empty()
}

pub(crate) fn check_proposal_open(record: &SettlementRecord, party: &Party) -> Result<(), EngineError> {
    let terms = || terms_of(record).id();
    match record.status() {
        _ if !record.involves(party) => Err(Problem::bad_request("party", "is not a party to these terms").into()),
        SettlementStatus::Open | SettlementStatus::Unknown => Ok(record.check_outcome_known()?),
        SettlementStatus::Settled => Err(Rejection::TermsSettled { terms: terms(), winner: record.transaction }.into()),
        ended @ (SettlementStatus::Rejected | SettlementStatus::Withdrawn | SettlementStatus::Expired) => {
            Err(EngineError::ProposalEnded(format!("the proposal with terms {} is {}", terms(), ended.name())))
        }
    }
}

/// Returns the allocations that a party's rejection or withdrawal refunds.
fn allocations_to_refund(record: &SettlementRecord, party: &Party, kind: EventKind) -> Vec<LiveOutput> {
    let returns = |(_, locked): &&(Origin, Allocation)| kind == EventKind::Rejected || locked.payer == *party;
    record.allocations.iter().filter(returns).map(allocation_output).collect()
}

fn terms_of(record: &SettlementRecord) -> Terms {
    Terms { legs: record.legs.clone(), nonce: record.nonce }
}

/// Converts an allocation to an unspent output. The log position is left at 0, because transaction inputs do not
/// include it.
pub(crate) fn allocation_output((origin, locked): &(Origin, Allocation)) -> LiveOutput {
    let contract = Contract::Allocation(*locked);
    let place = Place { sequence: Sequence::default(), index: origin.index };
    LiveOutput { id: origin.output_id(&contract), origin: *origin, place, contract }
}

/// Builds a placeholder record for an open proposal whose event is unavailable. The record is never shown to users.
fn placeholder_settlement_record(open: &Proposal, now: LogTime) -> Option<SettlementRecord> {
    let allocation = |output: &LiveOutput| match output.contract {
        Contract::Allocation(locked) => Some((output.origin, locked)),
        Contract::Position(_) | Contract::Grant(_) => None,
    };
    Some(SettlementRecord {
        journal_position: 0,
        event_kind: EventKind::Proposed,
        transaction: open.allocations.first()?.origin.transaction,
        batch: 0,
        time: now,
        terms_id: Some(open.terms.id()),
        legs: open.terms.legs.clone(),
        nonce: open.terms.nonce,
        allocations: open.allocations.iter().filter_map(allocation).collect(),
        references: Vec::new(),
    })
}
