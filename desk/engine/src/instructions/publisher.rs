//! Writes this desk's holds, releases, approvals, amendments and cancellations to the ledger.
//!
//! A change is stored as pending until a later read finds it on the ledger. A crash, a lost response or a race with
//! another desk therefore only causes a retry.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use injected_bugs::{InjectedBug, is_injected};
use ledger::{NoteId, Party};
use proto::Problem;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::dependencies::InstructionDependencies;
use super::entry::QueuedInstruction;
use super::reconcile::Reconciler;
use super::state::{BookStore, RETRY_PAUSE};
use crate::base::error::EngineError;
use crate::model::control::{Control, ControlChain, ControlReplica};
use crate::settle::control_log::MarkerContent;
use crate::settle::gate::Cancellation;

/// The maximum number of instructions whose changes are published on the ledger at once. The same limit applies
/// separately to cancellations.
const ROUND_ENTRIES_MAX: usize = 1_024;
/// The maximum number of concurrent reads of the holds and cancellations recorded on the ledger.
const CONCURRENT_READS_MAX: usize = 64;
/// How long a request waits without progress while its change is being published on the ledger. `PUBLISH_TIMEOUT`
/// limits the total wait. After either timeout, the response reports that other desks cannot see the change yet.
const ROUND_TIMEOUT: Duration = Duration::from_secs(3);
const SHARING_TIMEOUT: Duration = Duration::from_secs(20);
/// The maximum random delay before a retry, after another desk has published a change to the same reference first.
const CONFLICT_PAUSE_MS: u64 = 100;

/// The notice that is added to a response if the change is not yet recorded on the ledger.
pub(crate) const LOCAL_ONLY_NOTICE: &str =
    "Other desks cannot see this change until it is recorded on the ledger. This desk keeps retrying";

/// A marker (an on-ledger record of a reference's holds, approval and cancellation) to publish: its party, its sequence
/// number and its content.
type NewMarker = (Party, u64, MarkerContent);

/// Records this desk's holds, releases, approvals, amendments and cancellations on the ledger, where other desks can
/// see them.
#[derive(Debug)]
pub(super) struct Publisher {
    pub(super) engine: Arc<InstructionDependencies>,
    pub(super) state: Arc<BookStore>,
    pub(super) reconciler: Arc<Reconciler>,
    /// Notifies waiting requests whenever a change is confirmed to be on the ledger.
    pub(super) progress: watch::Sender<()>,
}

impl Publisher {
    pub(super) async fn run(&self) -> ! {
        let mut key_changes = self.engine.names.watch_key_changes();
        loop {
            // Skip the instructions of parties whose keys the desk does not have. Their changes stay pending.
            let entries: Vec<QueuedInstruction> = self.state.with_book(|book| {
                let pending = book.to_publish.iter().filter_map(|number| Some(&book.entries.get(number)?.entry));
                pending
                    .filter(|it| it.details.signers().iter().all(|party| self.engine.names.can_act_for(party)))
                    .take(ROUND_ENTRIES_MAX)
                    .cloned()
                    .collect()
            });
            let cancellations: Vec<Cancellation> = self
                .engine
                .gate
                .references()
                .cancelled
                .values()
                .filter(|it| self.engine.names.can_act_for(&it.party))
                .take(ROUND_ENTRIES_MAX)
                .cloned()
                .collect();
            if entries.is_empty() && cancellations.is_empty() {
                tokio::select! {
                    // Both branches are cancel-safe.
                    biased;
                    () = self.state.wake_publisher.notified() => {}
                    _changed = key_changes.changed() => {}
                }
                continue;
            }
            match Box::pin(self.publish_round(&entries, cancellations)).await {
                Ok(()) => {}
                Err(error) if error.is_conflict() => {
                    sleep(Duration::from_millis(self.engine.client.nonce() % CONFLICT_PAUSE_MS)).await
                }
                Err(error) => {
                    tracing::warn!(%error, "stops cannot be recorded on the ledger yet, so other desks cannot see them");
                    sleep(RETRY_PAUSE).await;
                }
            }
        }
    }

    /// Waits until the holds and cancellations of these references apply at all desks. Returns `false` on timeout.
    pub(super) async fn until_published(&self, references: &[NoteId]) -> bool {
        let (mut progress, deadline) = (self.progress.subscribe(), Instant::now() + SHARING_TIMEOUT);
        let is_unpublished = || self.state.with_book(|book| book.has_unpublished_controls(references));
        while is_unpublished() && self.engine.follower.outage().is_none() && Instant::now() < deadline {
            if timeout(ROUND_TIMEOUT, progress.changed()).await.is_err() {
                break;
            }
        }
        let is_published = !is_unpublished();
        if is_published {
            self.engine.controls.until_leases_expire().await;
        }
        is_published
    }

    async fn publish_round(
        &self,
        entries: &[QueuedInstruction],
        cancellations: Vec<Cancellation>,
    ) -> Result<(), EngineError> {
        if !entries.is_empty() {
            // Start following the journal first, so that any hold or release published from now on arrives as an event.
            self.reconciler.read_events().await?;
        }
        let reads: Vec<_> = entries.iter().map(|entry| self.pending_markers(entry)).collect();
        let mut found: Vec<_> = stream::iter(reads).buffered(CONCURRENT_READS_MAX).collect().await;
        let reads: Vec<_> = cancellations.iter().map(|it| self.cancellation_marker(it)).collect();
        let cancellation_markers: Vec<_> = stream::iter(reads).buffered(CONCURRENT_READS_MAX).collect().await;
        let published = cancellations
            .into_iter()
            .zip(&cancellation_markers)
            .filter(|(_, new)| new.as_ref().is_ok_and(Vec::is_empty));
        // Mark the confirmed cancellations as published. The write also makes the pending changes durable before they
        // are sent.
        self.state.store.set_published(published.map(|(it, _)| it).collect()).await?;
        found.extend(cancellation_markers);
        if found.iter().flatten().any(Vec::is_empty) {
            self.progress.send_replace(());
        }

        // Keep one new record per reference. Cancellations come last in `found`, so they replace any other change to
        // the same reference.
        let mut by_party = BTreeMap::<Party, BTreeMap<NoteId, _>>::new();
        for (party, number, content) in found.iter().flatten().flatten() {
            by_party.entry(*party).or_default().insert(content.subject, (*number, content.clone()));
        }
        // Publish for all parties concurrently, so that one party's failure does not delay another party's holds and
        // cancellations.
        let appended = futures::future::join_all(
            by_party
                .into_iter()
                .map(|(party, markers)| self.engine.controls.append(party, markers.into_values().collect())),
        )
        .await;
        found.into_iter().try_for_each(|read| read.map(drop))?;
        appended.into_iter().collect()
    }

    async fn pending_markers(&self, entry: &QueuedInstruction) -> Result<Vec<NewMarker>, Problem> {
        let chains = self.reconciler.control_chains(entry).await?;
        Ok(self.state.with_book(|book| {
            book.merge_controls(entry.number, &chains);
            let replicas = book.entries.get(&entry.number).into_iter().flat_map(|open| &open.entry.controls.replicas);
            let subjects = entry.details.signers().into_iter().zip(entry.reference_ids()).zip(&chains);
            let marker = |(replica, ((party, subject), chain)): (&ControlReplica, (_, &ControlChain))| {
                let revision = replica.revision().filter(|_| replica.is_pending)?;
                Some((
                    party,
                    chain.next_number,
                    MarkerContent::next_in_chain(chain, subject, revision, replica.control.clone()),
                ))
            };
            let markers: Vec<NewMarker> = replicas.zip(subjects).filter_map(marker).collect();
            if markers.is_empty() {
                book.to_publish.remove(&entry.number);
            }
            markers
        }))
    }

    async fn cancellation_marker(&self, cancellation: &Cancellation) -> Result<Vec<NewMarker>, Problem> {
        let (party, subject) = (cancellation.party, cancellation.reference_id());
        let chain = self.engine.controls.read_chain(party, subject).await?;
        let is_recorded =
            cancellation.revision.map_or(chain.control.cancelled_by.is_some(), |own| chain.revisions.contains(&own));
        if is_recorded || is_injected(InjectedBug::StopStaysLocal) {
            // Remove the pending cancellation unless a later request has replaced it, because that request must still
            // be published.
            if let Entry::Occupied(pending) = self.engine.gate.references().cancelled.entry(subject)
                && pending.get().revision == cancellation.revision
            {
                pending.remove();
            }
            return Ok(Vec::new());
        }
        let cancelled_by = chain.control.cancelled_by.clone().or_else(|| Some(cancellation.cancelled_by.clone()));
        let revision = cancellation.revision.unwrap_or_else(|| self.engine.client.nonce());
        let content =
            MarkerContent::next_in_chain(&chain, subject, revision, Control { cancelled_by, ..Control::default() });
        Ok(vec![(party, chain.next_number, content)])
    }
}
