//! Reads and writes *markers*, the on-ledger records through which desks with the same keys share their holds and
//! cancellations (decision 0020).
//!
//! Invariant: once a hold or cancellation is acknowledged, every later settlement attempt sees it. A desk submits only
//! if its journal was up to date less than [`JOURNAL_LEASE_DURATION`] ago, and acknowledges a hold or cancellation only
//! when its on-ledger record is at least that old. A payment therefore needs no extra round trip.

mod key;
mod pruned;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use client::{Client, Context, TransactionBuilder};
use injected_bugs::{InjectedBug, is_injected};
use key::MarkerKey;
use ledger::{NoteId, Party};
use proto::{Problem, ProblemKind};
use pruned::ControlMarkerSearch;
use seams::sync::Mutex;
use tokio::sync::{Notify, OnceCell};
use tokio::time::{Instant, sleep, sleep_until};

use super::direct::require_committed;
use crate::base::error::EngineError;
use crate::history::calendar::Calendar;
use crate::history::follower::LedgerFollower;
use crate::history::journal::Journal;
use crate::history::lookup::SettlementLookup;
use crate::history::names::NameRegistry;
use crate::model::control::{ControlChain, Hold, HoldPrivilege, HoldSource, SettlementControlState};
use crate::model::marker::{add_marker, is_marker, marker_reference, single_use_key};
use crate::model::record::SettlementRecord;

pub(crate) use key::MarkerContent;

/// How long a desk may treat its journal as up to date after catching up. The lease covers two linearizable reads at a
/// latency of 70 ms between sites. All versions of the desk must use the same value.
const JOURNAL_LEASE_DURATION: Duration = Duration::from_millis(380);
/// The extra time to wait for other desks' leases to expire, because monotonic clocks run at slightly different rates.
const LEASE_MARGIN: Duration = Duration::from_millis(20);
const LEASE_RENEWAL_INTERVAL: Duration = Duration::from_millis(150);
/// The maximum number of times that the desk renews its journal lease (the period in which the journal counts as up to
/// date) while idle. The renewals last about a minute.
const IDLE_LEASE_RENEWALS_MAX: u32 = 400;
/// The soft limit on the number of references in a transaction that publishes holds and cancellations. The last record
/// added may exceed it. The value uses about half of the ledger's limits on bytes and terms.
const REFERENCES_PER_TRANSACTION_MAX: usize = 384;

#[derive(Debug)]
pub(crate) struct ControlLog {
    client: Client,
    names: Arc<NameRegistry>,
    journal: Arc<Journal>,
    follower: Arc<LedgerFollower>,
    lookup: Arc<SettlementLookup>,
    calendar: Arc<Calendar>,
    marker_keys_by_party: Mutex<BTreeMap<Party, Arc<OnceCell<MarkerKey>>>>,
    marker_searches_by_party: Mutex<BTreeMap<Party, Arc<ControlMarkerSearch>>>,
    /// The start of the current lease. The journal contains everything that the ledger acknowledged before this
    /// instant.
    lease_started_at: Mutex<Option<Instant>>,
    lease_use_signal: Notify,
}

impl ControlLog {
    pub(crate) fn new(
        client: &Client,
        names: &Arc<NameRegistry>,
        journal: &Arc<Journal>,
        follower: &Arc<LedgerFollower>,
        lookup: &Arc<SettlementLookup>,
        calendar: &Arc<Calendar>,
    ) -> Arc<Self> {
        Arc::new(Self {
            client: client.clone(),
            names: Arc::clone(names),
            journal: Arc::clone(journal),
            follower: Arc::clone(follower),
            lookup: Arc::clone(lookup),
            calendar: Arc::clone(calendar),
            marker_keys_by_party: Mutex::default(),
            marker_searches_by_party: Mutex::default(),
            lease_started_at: Mutex::default(),
            lease_use_signal: Notify::new(),
        })
    }

    /// Waits until the journal contains every hold and cancellation that any desk has acknowledged.
    pub(crate) async fn catch_up(&self) -> Result<(), Problem> {
        self.lease_use_signal.notify_one();
        let has_lease = self.lease_started_at.lock().is_some_and(|at| at.elapsed() < JOURNAL_LEASE_DURATION);
        if has_lease || is_injected(InjectedBug::CatchUpSkipped) { Ok(()) } else { Box::pin(self.renew_lease()).await }
    }

    /// Waits until the journal has caught up with the ledger, and renews the lease during which the journal counts as
    /// up to date.
    pub(crate) async fn renew_lease(&self) -> Result<(), Problem> {
        let started_at = Instant::now();
        self.follower.wait_until_caught_up().await?;
        let mut current_at = self.lease_started_at.lock();
        *current_at = current_at.max(Some(started_at));
        Ok(())
    }

    /// Periodically renews the lease that lets the desk treat its journal as up to date, for as long as the desk is in
    /// use.
    pub(crate) async fn run_lease_renewal(&self) -> ! {
        loop {
            self.lease_use_signal.notified().await;
            for _ in 0..IDLE_LEASE_RENEWALS_MAX {
                // Ignore a failed renewal, because each settlement attempt then catches up with the ledger itself.
                drop(futures::future::join(self.renew_lease(), sleep(LEASE_RENEWAL_INTERVAL)).await);
            }
        }
    }

    /// Waits until every other desk is guaranteed to see the holds and cancellations that are now in the journal.
    pub(crate) async fn wait_until_leases_expire(&self) {
        if !is_injected(InjectedBug::LeaseNotAwaited) {
            sleep_until(self.journal.marker_index().last_added_at() + JOURNAL_LEASE_DURATION + LEASE_MARGIN).await;
        }
    }

    /// Reads the history of holds, approvals and cancellations for the reference `subject`. Queries the ledger for any
    /// history that the journal is missing. Fails while the desk is waiting for the party's keys, because it might miss
    /// records without them.
    pub(crate) async fn read_control_chain(&self, party: Party, subject: NoteId) -> Result<ControlChain, Problem> {
        if let Some(reason) = self.names.blocked_reason(&party) {
            return Err(Problem::new(ProblemKind::Forbidden, reason));
        }
        let (mut chain, has_gaps) = (ControlChain::default(), self.lookup.has_gaps(&party));
        if !(has_gaps || self.journal.marker_index().has_markers(&party)) || !self.names.is_own_party(&party) {
            return Ok(chain);
        }
        let key = self.marker_key(party).await?;
        let (mut markers, mut next) = (BTreeMap::new(), Some(0));
        while let Some(number) = next {
            let name = key.derive_marker_name(&subject, number);
            if !has_gaps && !self.journal.marker_index().contains(&party, &name) {
                break;
            }
            next = match Box::pin(self.lookup.find_with_pruning_status(party, party, &marker_reference(&name))).await? {
                (Some(record), _) => {
                    let content = decrypt_marker(&key, &record)
                        .unwrap_or_else(|| fallback_for_unreadable_marker(subject, record.journal_position));
                    markers.insert(record.journal_position, content);
                    chain.next_sequence_number = number + 1;
                    Some(chain.next_sequence_number)
                }
                (None, Some(pruned)) if !is_injected(InjectedBug::HoldScanEndsAtPrunedRecord) => {
                    Box::pin(self.next_retained_marker(party, subject, number, pruned.before_batch)).await?
                }
                (None, _) => None,
            };
        }
        // Apply the records in journal order instead of by sequence number, because the number of a pruned record can
        // be reused.
        markers.into_iter().for_each(|(position, it)| {
            chain.push(position, it.revision, &it.control_state, it.last_seen_journal_position)
        });
        Ok(chain)
    }

    /// If `record` publishes a hold, approval or similar change for one of the desk's parties, returns the id of the
    /// affected reference.
    pub(crate) async fn affected_reference_id(&self, record: &SettlementRecord) -> Result<Option<NoteId>, Problem> {
        let party = record.references.first().map(|(party, ..)| *party);
        let Some(party) = party.filter(|party| is_marker(&record.legs) && self.names.can_act_for(party)) else {
            return Ok(None);
        };
        Ok(decrypt_marker(&self.marker_key(party).await?, record).map(|it| it.reference_id))
    }

    pub(crate) fn new_revision_id(&self) -> u64 {
        self.client.nonce()
    }

    /// Publishes a party's markers (on-ledger records of holds, approvals and cancellations), each under the given
    /// sequence number. Returns once they are in the journal.
    ///
    /// These records bypass the outbox. The instruction store already tracks them as pending, and the ledger rejects a
    /// late duplicate because its sequence number is taken.
    pub(crate) async fn append(&self, party: Party, markers: Vec<(u64, MarkerContent)>) -> Result<(), EngineError> {
        let (key, signer, other) =
            (self.marker_key(party).await?, self.names.signer(&party)?, single_use_key(&self.client));
        // Base the validity period on the ledger's clock, so that a wrong local clock cannot prevent publishing a hold
        // or cancellation.
        self.calendar.calibrate().await?;
        let context = self.client.context().await?;
        let validity_ms = context.valid_until.unix_millis().saturating_sub(self.client.now().unix_millis());
        let context =
            Context { valid_until: self.calendar.estimated_node_clock_time().plus_millis(validity_ms), ..context };
        let (mut markers, mut signed) = (markers.into_iter().peekable(), Vec::new());
        while markers.peek().is_some() {
            let (mut transaction, mut count) = (TransactionBuilder::new(context), 0);
            while let Some((number, content)) = markers.next_if(|_| count < REFERENCES_PER_TRANSACTION_MAX) {
                let nonce = self.client.nonce();
                let references = key.encrypt(number, nonce, &content);
                count += references.len();
                add_marker(&mut transaction, [party, other.party()], nonce, references);
            }
            signed.push(self.client.sign_with(&*signer, transaction.prepare()?.sign(&other)?).await?.finish()?);
        }
        let outcomes = futures::future::join_all(signed.iter().map(|it| self.client.submit(it))).await;
        for (sent, outcome) in signed.iter().zip(outcomes) {
            let outcome = self.client.reauthorize(sent, std::slice::from_ref(&signer), outcome).await;
            self.follower.wait_for_batch(require_committed(outcome)?.1).await;
        }
        Ok(())
    }

    async fn marker_key(&self, party: Party) -> Result<MarkerKey, Problem> {
        let cell = Arc::clone(self.marker_keys_by_party.lock().entry(party).or_default());
        let find = || Box::pin(async { self.names.marker_secret(&party).await.map(MarkerKey) });
        cell.get_or_try_init(find).await.copied()
    }

    pub(crate) fn names(&self) -> &NameRegistry {
        &self.names
    }
}

fn decrypt_marker(key: &MarkerKey, record: &SettlementRecord) -> Option<MarkerContent> {
    key.decrypt(record.nonce, record.references.iter().map(|(_, it, _)| it))
}

/// Returns the content to assume for an on-ledger record whose format is unknown: a hold that only an administrator can
/// release.
fn fallback_for_unreadable_marker(subject: NoteId, revision: u64) -> MarkerContent {
    let hold = Hold { placed_by: "a desk of a newer version".to_owned(), source: HoldSource::ExplicitRequest };
    MarkerContent {
        reference_id: subject,
        revision,
        control_state: SettlementControlState {
            holds: [(HoldPrivilege::Administrator, hold)].into(),
            ..SettlementControlState::default()
        },
        last_seen_journal_position: None,
    }
}
