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
use super::state::{RETRY_PAUSE, SharedInstructionBook};
use crate::base::error::EngineError;
use crate::model::control::{ControlChain, LocalControlState, SettlementControlState};
use crate::settle::control_log::MarkerContent;
use crate::settle::stop_enforcer::Cancellation;

/// The maximum number of instructions whose changes are published on the ledger at once. The same limit applies
/// separately to cancellations.
const PUBLISH_BATCH_MAX: usize = 1_024;
/// The maximum number of concurrent reads of the holds and cancellations recorded on the ledger.
const CONCURRENT_READS_MAX: usize = 64;
/// How long a request waits without progress while its change is being published on the ledger. `PUBLISH_TIMEOUT`
/// limits the total wait. After either timeout, the response reports that other desks cannot see the change yet.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(3);
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(20);
/// The maximum random delay before a retry, after another desk has published a change to the same reference first.
const CONFLICT_PAUSE_MS_MAX: u64 = 100;

/// The notice that is added to a response if the change is not yet recorded on the ledger.
pub(crate) const UNPUBLISHED_CHANGE_NOTICE: &str =
    "Other desks cannot see this change until it is recorded on the ledger. This desk keeps retrying";

/// A marker (an on-ledger record of a reference's holds, approval and cancellation) to publish: its party, its sequence
/// number and its content.
type NewMarker = (Party, u64, MarkerContent);

/// Records this desk's holds, releases, approvals, amendments and cancellations on the ledger, where other desks can
/// see them.
#[derive(Debug)]
pub(super) struct ControlPublisher {
    pub(super) dependencies: Arc<InstructionDependencies>,
    pub(super) shared_book: Arc<SharedInstructionBook>,
    pub(super) reconciler: Arc<Reconciler>,
    /// Notifies waiting requests whenever a change is confirmed to be on the ledger.
    pub(super) change_published_signal: watch::Sender<()>,
}

impl ControlPublisher {
    pub(super) async fn run(&self) -> ! {
        let mut key_changes = self.dependencies.names.watch_key_changes();
        loop {
            // Skip the instructions of parties whose keys the desk does not have. Their changes stay pending.
            let entries: Vec<QueuedInstruction> = self.shared_book.with_book(|book| {
                let pending = book
                    .instructions_awaiting_publication
                    .iter()
                    .filter_map(|number| Some(&book.open_instructions.get(number)?.instruction));
                pending
                    .filter(|it| it.details.signers().iter().all(|party| self.dependencies.names.can_act_for(party)))
                    .take(PUBLISH_BATCH_MAX)
                    .cloned()
                    .collect()
            });
            let cancellations: Vec<Cancellation> = self
                .dependencies
                .stop_enforcer
                .lock_reference_states()
                .pending_cancellations
                .values()
                .filter(|it| self.dependencies.names.can_act_for(&it.party))
                .take(PUBLISH_BATCH_MAX)
                .cloned()
                .collect();
            if entries.is_empty() && cancellations.is_empty() {
                tokio::select! {
                    // Both branches are cancel-safe.
                    biased;
                    () = self.shared_book.publisher_wakeup.notified() => {}
                    _changed = key_changes.changed() => {}
                }
                continue;
            }
            match Box::pin(self.publish_batch(&entries, cancellations)).await {
                Ok(()) => {}
                Err(error) if error.is_ledger_state_conflict() => {
                    sleep(Duration::from_millis(self.dependencies.client.nonce() % CONFLICT_PAUSE_MS_MAX)).await
                }
                Err(error) => {
                    tracing::warn!(%error, "stops cannot be recorded on the ledger yet, so other desks cannot see them");
                    sleep(RETRY_PAUSE).await;
                }
            }
        }
    }

    /// Waits until the holds and cancellations of these references apply at all desks. Returns `false` on timeout.
    pub(super) async fn wait_until_published(&self, references: &[NoteId]) -> bool {
        let (mut progress, deadline) = (self.change_published_signal.subscribe(), Instant::now() + PUBLISH_TIMEOUT);
        let is_unpublished = || self.shared_book.with_book(|book| book.has_unpublished_controls(references));
        while is_unpublished() && self.dependencies.follower.outage_reason().is_none() && Instant::now() < deadline {
            if timeout(PROGRESS_TIMEOUT, progress.changed()).await.is_err() {
                break;
            }
        }
        let is_published = !is_unpublished();
        if is_published {
            self.dependencies.control_log.wait_until_leases_expire().await;
        }
        is_published
    }

    async fn publish_batch(
        &self,
        entries: &[QueuedInstruction],
        cancellations: Vec<Cancellation>,
    ) -> Result<(), EngineError> {
        if !entries.is_empty() {
            // Start following the journal first, so that any hold or release published from now on arrives as an event.
            self.reconciler.apply_new_events().await?;
        }
        let reads: Vec<_> = entries.iter().map(|entry| self.pending_markers(entry)).collect();
        let mut found: Vec<_> = stream::iter(reads).buffered(CONCURRENT_READS_MAX).collect().await;
        let reads: Vec<_> = cancellations.iter().map(|it| self.cancellation_marker(it)).collect();
        let cancellation_markers: Vec<_> = stream::iter(reads).buffered(CONCURRENT_READS_MAX).collect().await;
        let published_cancellations = cancellations
            .into_iter()
            .zip(&cancellation_markers)
            .filter(|(_, new)| new.as_ref().is_ok_and(Vec::is_empty));
        // Mark the confirmed cancellations as published. The write also makes the pending changes durable before they
        // are sent.
        self.shared_book
            .store
            .mark_cancellations_published(published_cancellations.map(|(it, _)| it).collect())
            .await?;
        found.extend(cancellation_markers);
        if found.iter().flatten().any(Vec::is_empty) {
            self.change_published_signal.send_replace(());
        }

        // Keep one new record per reference. Cancellations come last in `found`, so they replace any other change to
        // the same reference.
        let mut by_party = BTreeMap::<Party, BTreeMap<NoteId, _>>::new();
        for (party, number, content) in found.iter().flatten().flatten() {
            by_party.entry(*party).or_default().insert(content.reference_id, (*number, content.clone()));
        }
        // Publish for all parties concurrently, so that one party's failure does not delay another party's holds and
        // cancellations.
        let append_results = futures::future::join_all(
            by_party
                .into_iter()
                .map(|(party, markers)| self.dependencies.control_log.append(party, markers.into_values().collect())),
        )
        .await;
        found.into_iter().try_for_each(|read| read.map(drop))?;
        append_results.into_iter().collect()
    }

    async fn pending_markers(&self, entry: &QueuedInstruction) -> Result<Vec<NewMarker>, Problem> {
        let chains = self.reconciler.read_control_chains(entry).await?;
        Ok(self.shared_book.with_book(|book| {
            book.merge_controls(entry.serial_number, &chains);
            let replicas = book
                .open_instructions
                .get(&entry.serial_number)
                .into_iter()
                .flat_map(|open| &open.instruction.controls.local_states);
            let subjects = entry.details.signers().into_iter().zip(entry.reference_ids()).zip(&chains);
            let marker = |(replica, ((party, subject), chain)): (&LocalControlState, (_, &ControlChain))| {
                let revision = replica.revision().filter(|_| replica.has_unpublished_revision)?;
                Some((
                    party,
                    chain.next_sequence_number,
                    MarkerContent::next_in_chain(chain, subject, revision, replica.control_state.clone()),
                ))
            };
            let markers: Vec<NewMarker> = replicas.zip(subjects).filter_map(marker).collect();
            if markers.is_empty() {
                book.instructions_awaiting_publication.remove(&entry.serial_number);
            }
            markers
        }))
    }

    async fn cancellation_marker(&self, cancellation: &Cancellation) -> Result<Vec<NewMarker>, Problem> {
        let (party, subject) = (cancellation.party, cancellation.reference_id());
        let chain = self.dependencies.control_log.read_control_chain(party, subject).await?;
        let is_recorded = cancellation
            .revision
            .map_or(chain.control_state.cancelled_by.is_some(), |own| chain.revision_ids.contains(&own));
        if is_recorded || is_injected(InjectedBug::HoldOrCancelNotPublished) {
            // Remove the pending cancellation unless a later request has replaced it, because that request must still
            // be published.
            if let Entry::Occupied(pending) =
                self.dependencies.stop_enforcer.lock_reference_states().pending_cancellations.entry(subject)
                && pending.get().revision == cancellation.revision
            {
                pending.remove();
            }
            return Ok(Vec::new());
        }
        let cancelled_by = chain.control_state.cancelled_by.clone().or_else(|| Some(cancellation.cancelled_by.clone()));
        let revision = cancellation.revision.unwrap_or_else(|| self.dependencies.client.nonce());
        let content = MarkerContent::next_in_chain(
            &chain,
            subject,
            revision,
            SettlementControlState { cancelled_by, ..SettlementControlState::default() },
        );
        Ok(vec![(party, chain.next_sequence_number, content)])
    }
}
