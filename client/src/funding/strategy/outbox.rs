//! Stores in-flight transactions in a directory, so that a client can determine their outcomes after a crash.
//!
//! ```text
//! store ─► queue ─► blocking writer thread: one file and one fsync for all queued transactions ─► replies
//! ```
//! Invariants:
//! 1. A transaction is on disk before it is sent.
//! 2. A refused transaction is removed from disk before the refusal is reported.
//! 3. A committed transaction is removed asynchronously after every caller has dropped its result
//!    ([`PendingResultDelivery`]). A rejected transaction is removed asynchronously after its outcome is known. If
//!    either is still stored after a crash, resending it is safe, because the same bytes commit at most once.

mod disk;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, MutexGuard, Weak};

use borsh::BorshDeserialize;
use bytes::Bytes;
use futures::StreamExt;
use futures::future::join_all;
use futures::stream;
use ledger::TransactionId;
use ledger::identifier::canonical_bytes;
use seams::compiled_once;
use seams::sync::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{OnceCell, oneshot};

use crate::connection::client::Client;
use crate::transaction::outcome::{Outcome, Unresolved};
use crate::transaction::prepared::SignedTransaction;

use disk::LockedDirectory;
pub use disk::OutboxDisk;

/// The extension of outbox files. Each file holds the transactions that were written together.
const OUTBOX_FILE_EXTENSION: &str = "transactions";
/// The number of outcomes that recovery resolves concurrently. This is a light load for a node, and much faster than
/// resolving them serially.
const RECOVERY_CONCURRENCY: usize = 64;

/// A directory of transactions whose outcome is not yet known. Only one process can use the directory at a time. Clones
/// share the same outbox.
#[derive(Debug, Clone)]
pub struct Outbox {
    inner: Arc<OutboxInner>,
}

/// Why a transaction could not be stored, found or removed.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{path}: {source}")]
pub struct OutboxFault {
    /// The file or directory on which the operation failed.
    pub path: PathBuf,
    /// The error that the operating system reported.
    pub source: Arc<io::Error>,
    /// Whether the transaction may still be on disk, where a later process could find and send it.
    pub may_be_found: bool,
}

#[derive(Debug)]
struct OutboxInner {
    directory: PathBuf,
    disk: Box<dyn OutboxDisk>,
    queue: Mutex<OutboxQueue>,
    /// The index of the outbox's files. Its lock is held during disk I/O, so only threads that may block can take it.
    files: Mutex<OutboxFiles>,
    /// The ids of the transactions that a previous process left in the outbox, and whose outcomes the application has
    /// not yet received. Set when the first strategy is opened. All other stored transactions are in flight in this
    /// process.
    transactions_from_previous_process: OnceCell<BTreeSet<TransactionId>>,
    /// The transactions whose outcomes [`Outbox::recover`] has reported; `None` if it was never called.
    transactions_reported_by_recovery: Mutex<Option<BTreeSet<TransactionId>>>,
}

/// The changes waiting for the writer thread. The queue is bounded, because each in-flight transaction has at most one
/// change.
#[derive(Debug, Default)]
struct OutboxQueue {
    pending_changes: Vec<OutboxChange>,
    /// Whether a writer thread is applying the queued changes to disk.
    is_writer_running: bool,
}

/// A guard that retains a committed transaction in the outbox until every waiter has received and dropped its result.
/// If the process exits earlier, the next process finds the transaction. Once no waiters remain, dropping the guard
/// schedules the removal.
#[derive(Debug)]
pub(super) struct PendingResultDelivery {
    /// The outbox that stores the transaction. The reference is weak, so that holding a result does not keep the
    /// outbox's directory locked.
    outbox: Weak<OutboxInner>,
    transaction: TransactionId,
    runtime: Handle,
    waiter_count: AtomicUsize,
}

impl PendingResultDelivery {
    /// Records that one waiter has dropped the result or does not need it.
    pub(super) fn release_waiter(&self) {
        self.waiter_count.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Drop for PendingResultDelivery {
    fn drop(&mut self) {
        if *self.waiter_count.get_mut() == 0
            && let Some(shared) = self.outbox.upgrade()
        {
            Outbox { inner: shared }.enqueue(&self.runtime, OutboxChange::RemoveResolved(self.transaction));
        }
    }
}

type OutboxReply = oneshot::Sender<Result<(), OutboxFault>>;

#[derive(Debug)]
enum OutboxChange {
    Store(TransactionId, Bytes, OutboxReply),
    /// Removes a resolved transaction without syncing. If it reappears after a crash, it is resolved again.
    RemoveResolved(TransactionId),
    RemoveDurably(TransactionId, OutboxReply),
}

#[derive(Debug, Default)]
struct OutboxFiles {
    /// For each file, the transactions in it that are still needed.
    transactions_by_file: BTreeMap<PathBuf, BTreeMap<TransactionId, Bytes>>,
    file_by_transaction: BTreeMap<TransactionId, PathBuf>,
}

impl Outbox {
    /// Opens the outbox in a directory, creating the directory if necessary.
    ///
    /// # Errors
    /// If the directory cannot be created or is already in use. Two outboxes in one directory would resend each other's
    /// transactions.
    pub fn open(directory: impl Into<PathBuf>) -> Result<Self, OutboxFault> {
        let directory = directory.into();
        let disk = LockedDirectory::open(&directory).map_err(|source| outbox_fault(&directory, source, false))?;
        Ok(Self::on_disk(directory, disk))
    }

    /// Creates an outbox on a custom storage backend. The caller must ensure that no other outbox uses the directory.
    pub fn on_disk(directory: impl Into<PathBuf>, disk: impl OutboxDisk) -> Self {
        let shared = OutboxInner {
            directory: directory.into(),
            disk: Box::new(disk),
            queue: Mutex::default(),
            files: Mutex::default(),
            transactions_from_previous_process: OnceCell::new(),
            transactions_reported_by_recovery: Mutex::default(),
        };
        Self { inner: Arc::new(shared) }
    }

    /// Stores a transaction, and returns once it is synced to disk. Must be called on a runtime.
    ///
    /// # Errors
    /// If the transaction cannot be written.
    #[compiled_once]
    pub async fn keep(&self, transaction: &SignedTransaction) -> Result<(), OutboxFault> {
        let (id, bytes) = (transaction.id(), transaction.bytes().clone());
        self.enqueue_and_wait(|reply| OutboxChange::Store(id, bytes, reply)).await
    }

    /// Schedules the removal of a transaction whose outcome is recorded in the ledger. Must be called on a tokio
    /// runtime.
    pub fn drop_known(&self, transaction: &TransactionId) {
        self.enqueue(&Handle::current(), OutboxChange::RemoveResolved(*transaction));
    }

    /// Removes a committed transaction once `waiters` callers have received and dropped its result. Must be called on a
    /// tokio runtime.
    pub(super) fn remove_after_delivery(&self, transaction: &TransactionId, waiters: usize) -> PendingResultDelivery {
        let (outbox, waiters) = (Arc::downgrade(&self.inner), AtomicUsize::new(waiters));
        PendingResultDelivery { outbox, transaction: *transaction, runtime: Handle::current(), waiter_count: waiters }
    }

    /// Durably removes a transaction, so that no later process can find and send it. Must be called on a tokio runtime.
    ///
    /// # Errors
    /// If the transaction's file cannot be rewritten or removed.
    #[compiled_once]
    pub async fn withdraw(&self, transaction: &TransactionId) -> Result<(), OutboxFault> {
        self.enqueue_and_wait(|reply| OutboxChange::RemoveDurably(*transaction, reply)).await
    }

    /// Returns the stored transactions, in ascending order of id. Performs blocking disk I/O.
    ///
    /// # Errors
    /// If a file cannot be read or decoded.
    pub fn kept(&self) -> Result<Vec<SignedTransaction>, OutboxFault> {
        self.inner.stored_transactions()
    }

    /// Resolves all stored transactions, resubmitting any that have not been sequenced. They remain stored until a
    /// strategy is opened, so an application that crashes before recording the outcomes receives them again.
    /// Transactions whose outcome is still unknown remain for the next process, even if this process later learns the
    /// outcome.
    ///
    /// If a policy change has invalidated the signatures of a transaction with a single signer, the signer registered
    /// with [`Client::read_for`] signs it again. The outcomes of other transactions with invalidated signatures stay
    /// unknown until they expire.
    ///
    /// # Errors
    /// If the directory cannot be read.
    pub async fn recover(&self, client: &Client) -> Result<Vec<(SignedTransaction, Outcome)>, OutboxFault> {
        // Record first that recovery was requested. Even if this call is cancelled, opening a strategy then removes
        // only the transactions whose outcomes the application has received.
        self.inner.mark_outcomes_reported([]);
        let found = self.resolve_stored(client).await?;
        self.inner.mark_outcomes_reported(resolved_ids(&found));
        Ok(found)
    }

    #[compiled_once]
    async fn resolve_stored(&self, client: &Client) -> Result<Vec<(SignedTransaction, Outcome)>, OutboxFault> {
        let shared = Arc::clone(&self.inner);
        let (reply, stored) = oneshot::channel();
        let read = move || {
            let stored = shared.stored_transactions();
            // Drop this reference to the outbox before replying, so that the directory lock is released as soon as the
            // caller drops the outbox.
            drop(shared);
            drop(reply.send(stored));
        };
        self.inner.disk.execute(&Handle::current(), Box::new(read));
        let stored = stored.await;
        let mut stored =
            stored.map_err(|stopped| outbox_fault(&self.inner.directory, io::Error::other(stopped), true))??;
        if let Some(earlier) = self.inner.transactions_from_previous_process.get() {
            stored.retain(|transaction| earlier.contains(&transaction.id()));
        }
        let resolutions = stream::iter(stored).map(|transaction| async move {
            let outcome = client.resolve_recovered_transaction(&Unresolved::from_transaction(&transaction)).await;
            (transaction, outcome)
        });
        Ok(resolutions.buffered(RECOVERY_CONCURRENCY).collect().await)
    }

    /// Resolves the transactions left by an earlier process, and removes those with a definite outcome. If the
    /// application has called [`Self::recover`], removes only the transactions reported to it. Runs once across all
    /// clones, because transactions stored later are in flight in this process.
    pub(super) async fn recover_once(&self, client: &Client) -> Result<Vec<(SignedTransaction, Outcome)>, OutboxFault> {
        let mut found = Vec::new();
        let recovery = async {
            found = self.resolve_stored(client).await?;
            let reported_ids = self.inner.transactions_reported_by_recovery.lock().clone();
            let is_done =
                |id: &TransactionId| reported_ids.as_ref().is_none_or(|reported_ids| reported_ids.contains(id));
            let done: BTreeSet<TransactionId> = resolved_ids(&found).filter(is_done).collect();
            let removal_results = join_all(done.iter().map(|id| self.withdraw(id))).await;
            removal_results.into_iter().collect::<Result<(), OutboxFault>>()?;
            Ok::<_, OutboxFault>(
                found.iter().map(|(transaction, _)| transaction.id()).filter(|id| !done.contains(id)).collect(),
            )
        };
        self.inner.transactions_from_previous_process.get_or_try_init(|| recovery).await?;
        Ok(found)
    }

    async fn enqueue_and_wait(&self, change: impl FnOnce(OutboxReply) -> OutboxChange) -> Result<(), OutboxFault> {
        let (reply, response) = oneshot::channel();
        self.enqueue(&Handle::current(), change(reply));
        let stopped_error =
            |_dropped| Err(outbox_fault(&self.inner.directory, io::ErrorKind::Interrupted.into(), true));
        response.await.unwrap_or_else(stopped_error)
    }

    fn enqueue(&self, runtime: &Handle, change: OutboxChange) {
        let was_running = {
            let mut queue = self.inner.lock_queue();
            queue.pending_changes.push(change);
            std::mem::replace(&mut queue.is_writer_running, true)
        };
        if !was_running {
            let writer = WriterThreadGuard { outbox: Arc::clone(&self.inner), is_finished: false };
            self.inner.disk.execute(runtime, Box::new(move || writer.run()));
        }
    }
}

fn resolved_ids(found: &[(SignedTransaction, Outcome)]) -> impl Iterator<Item = TransactionId> {
    found.iter().filter(|(_, outcome)| outcome.is_definite()).map(|(transaction, _)| transaction.id())
}

/// A guard held by the outbox's writer thread. Dropping it clears `is_writer_running`, even if the runtime shuts down
/// before the thread has started.
struct WriterThreadGuard {
    outbox: Arc<OutboxInner>,
    is_finished: bool,
}

impl WriterThreadGuard {
    /// Applies the queued changes, in groups, until the queue is empty.
    fn run(mut self) {
        loop {
            let changes = {
                let mut queue = self.outbox.lock_queue();
                if queue.pending_changes.is_empty() {
                    queue.is_writer_running = false;
                    self.is_finished = true;
                    break;
                }
                std::mem::take(&mut queue.pending_changes)
            };
            self.outbox.apply(changes);
        }
    }
}

impl Drop for WriterThreadGuard {
    fn drop(&mut self) {
        if !self.is_finished {
            let mut queue = self.outbox.lock_queue();
            queue.is_writer_running = false;
            // Drop the queued changes that have a reply channel, so that their callers get an error now instead of
            // waiting until another change restarts the writer.
            queue.pending_changes.retain(|change| matches!(change, OutboxChange::RemoveResolved(_)));
        }
    }
}

impl OutboxInner {
    fn mark_outcomes_reported(&self, received: impl IntoIterator<Item = TransactionId>) {
        self.transactions_reported_by_recovery.lock().get_or_insert_default().extend(received);
    }

    fn lock_queue(&self) -> MutexGuard<'_, OutboxQueue> {
        self.queue.lock()
    }

    fn apply(&self, changes: Vec<OutboxChange>) {
        let mut files = self.files.lock();
        let (mut to_store, mut store_replies) = (BTreeMap::new(), Vec::new());
        let (mut rewritten, mut withdraw_replies) = (BTreeSet::new(), Vec::new());
        for change in changes {
            match change {
                OutboxChange::Store(transaction, bytes, reply) => {
                    to_store.insert(transaction, bytes);
                    store_replies.push(reply);
                }
                OutboxChange::RemoveResolved(transaction) => {
                    if let Some(path) = files.remove(&transaction)
                        && files.remove_if_empty(&path)
                        && let Err(source) = self.disk.remove(&path)
                    {
                        // Only log the error. The transaction stays on disk and is resolved again after a restart,
                        // which is safe.
                        tracing::warn!(path = %path.display(), %source, "known outcomes could not be deleted from the outbox");
                    }
                }
                OutboxChange::RemoveDurably(transaction, reply) => {
                    let path = files.remove(&transaction);
                    rewritten.extend(path.clone());
                    withdraw_replies.push((path, reply));
                }
            }
        }
        let faults: BTreeMap<PathBuf, OutboxFault> = rewritten
            .into_iter()
            .filter_map(|path| {
                let source = self.rewrite(&mut files, &path).err()?;
                let fault = outbox_fault(&path, source, true);
                Some((path, fault))
            })
            .collect();
        for (path, reply) in withdraw_replies {
            let fault = path.and_then(|path| faults.get(&path).cloned());
            // Ignore a send error, because the caller's task may have been aborted.
            let _sent = reply.send(fault.map_or(Ok(()), Err));
        }
        if let Some(first) = to_store.keys().next() {
            let is_unused = |path: &PathBuf| !files.transactions_by_file.contains_key(path) && !self.disk.exists(path);
            let mut names =
                (0_u64..).map(|number| self.directory.join(format!("{first}-{number}.{OUTBOX_FILE_EXTENSION}")));
            let path = names.find(is_unused).expect("some file number is unused");
            let write_result = self.disk.replace(&path, &encode(&to_store)).map_err(|source| {
                let is_removed = self.remove_and_sync(&path).is_ok();
                outbox_fault(&path, source, !is_removed)
            });
            if write_result.is_ok() {
                files.insert(path, to_store);
            }
            for reply in store_replies {
                let _sent = reply.send(write_result.clone());
            }
        }
    }

    /// Rewrites an outbox file so that it contains only the transactions that are still needed, and syncs the file.
    fn rewrite(&self, files: &mut OutboxFiles, path: &Path) -> io::Result<()> {
        match files.transactions_by_file.get(path) {
            Some(left) if !left.is_empty() => self.disk.replace(path, &encode(left)),
            Some(_) | None => {
                files.remove_if_empty(path);
                self.remove_and_sync(path)
            }
        }
    }

    /// Removes a file, and syncs the directory.
    fn remove_and_sync(&self, path: &Path) -> io::Result<()> {
        self.disk.remove(path)?;
        self.disk.sync(&self.directory)
    }

    fn stored_transactions(&self) -> Result<Vec<SignedTransaction>, OutboxFault> {
        let mut files = self.files.lock();
        for path in self.disk.list(&self.directory).map_err(|source| outbox_fault(&self.directory, source, true))? {
            if path.extension().is_some_and(|extension| extension == OUTBOX_FILE_EXTENSION)
                && !files.transactions_by_file.contains_key(&path)
            {
                let contents = self.disk.read(&path).and_then(|bytes| decode(&bytes));
                let contents = contents.map_err(|source| outbox_fault(&path, source, true))?;
                files.insert(path, contents);
            }
        }
        let mut stored_transactions = BTreeMap::new();
        for (path, contents) in &files.transactions_by_file {
            for (id, bytes) in contents {
                let transaction =
                    decode_transaction(bytes.clone()).map_err(|source| outbox_fault(path, source, true))?;
                stored_transactions.insert(*id, transaction);
            }
        }
        Ok(stored_transactions.into_values().collect())
    }
}

impl OutboxFiles {
    fn insert(&mut self, path: PathBuf, contents: BTreeMap<TransactionId, Bytes>) {
        self.file_by_transaction.extend(contents.keys().map(|id| (*id, path.clone())));
        self.transactions_by_file.insert(path, contents);
    }

    /// Removes a transaction from the index, and returns the file that held it.
    fn remove(&mut self, transaction: &TransactionId) -> Option<PathBuf> {
        let path = self.file_by_transaction.remove(transaction)?;
        if let Some(contents) = self.transactions_by_file.get_mut(&path) {
            contents.remove(transaction);
        }
        Some(path)
    }

    /// Removes a file from the index if none of its transactions is still needed. Returns whether the file was removed.
    fn remove_if_empty(&mut self, path: &Path) -> bool {
        let empty = self.transactions_by_file.get(path).is_some_and(BTreeMap::is_empty);
        if empty {
            self.transactions_by_file.remove(path);
        }
        empty
    }
}

fn encode(contents: &BTreeMap<TransactionId, Bytes>) -> Vec<u8> {
    canonical_bytes(&contents.values().map(Bytes::as_ref).collect::<Vec<&[u8]>>())
}

fn decode(content: &[u8]) -> io::Result<BTreeMap<TransactionId, Bytes>> {
    let members = Vec::<Vec<u8>>::try_from_slice(content)?;
    members.into_iter().map(|bytes| decode_transaction(bytes.into()).map(|it| (it.id(), it.bytes().clone()))).collect()
}

fn decode_transaction(bytes: Bytes) -> io::Result<SignedTransaction> {
    SignedTransaction::decode(bytes)
        .map_err(|rejection| io::Error::new(io::ErrorKind::InvalidData, rejection.to_string()))
}

fn outbox_fault(path: &Path, source: io::Error, may_be_found: bool) -> OutboxFault {
    OutboxFault { path: path.to_owned(), source: Arc::new(source), may_be_found }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use std::fs;

    use super::*;
    use crate::Key;
    use crate::testkit::LocalLedger;

    async fn signed_transactions(count: usize) -> Vec<SignedTransaction> {
        let client = LocalLedger::new("outbox").client();
        let key = Key::from_seed([1; 32]);
        let mut signed = Vec::new();
        for _ in 0..count {
            let mut issue = client.begin().await.unwrap();
            let asset = ledger::AssetType { issuer: key.party(), symbol: "USD".parse().unwrap() };
            issue.issue(asset, key.party(), ledger::Quantity::new(1));
            signed.push(issue.prepare().unwrap().sign(&key).unwrap().finish().unwrap());
        }
        signed
    }

    fn files_in(directory: &Path) -> Vec<PathBuf> {
        let files = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
        files.filter(|path| path.file_name().is_some_and(|name| name != disk::LOCK_FILE)).collect()
    }

    /// Returns the ids of the transactions on disk, which a restarted process would recover.
    fn stored_ids(directory: &Path) -> BTreeSet<TransactionId> {
        files_in(directory).iter().flat_map(|path| decode(&fs::read(path).unwrap()).unwrap().into_keys()).collect()
    }

    #[test]
    fn an_outbox_cannot_be_opened_twice() {
        let directory = tempfile::tempdir().unwrap();
        let outbox = Outbox::open(directory.path()).unwrap();
        let refused = Outbox::open(directory.path()).unwrap_err();
        assert!(refused.to_string().contains("is in use"), "{refused}");
        let clone = outbox.clone();
        drop(outbox);
        assert!(Outbox::open(directory.path()).is_err());
        drop(clone);
        assert!(Outbox::open(directory.path()).is_ok());
    }

    #[tokio::test]
    async fn queued_transactions_share_a_file_that_is_deleted_with_the_last_one() {
        let directory = tempfile::tempdir().unwrap();
        let outbox = Outbox::open(directory.path()).unwrap();
        let transactions = signed_transactions(5).await;
        // Pretend that the writer thread is busy, so that all five transactions are queued before any is written.
        outbox.inner.lock_queue().is_writer_running = true;
        let writer = WriterThreadGuard { outbox: Arc::clone(&outbox.inner), is_finished: false };
        let (stored, ()) = tokio::join!(join_all(transactions.iter().map(|one| outbox.keep(one))), async {
            tokio::task::spawn_blocking(move || writer.run()).await.unwrap();
        });
        assert!(stored.iter().all(Result::is_ok), "{stored:?}");
        assert_eq!(files_in(directory.path()).len(), 1);
        assert_eq!(stored_ids(directory.path()).len(), 5);
        outbox.withdraw(&transactions[0].id()).await.unwrap();
        let found = stored_ids(directory.path());
        assert!(
            found.len() == 4 && !found.contains(&transactions[0].id()),
            "a withdrawn transaction is no longer stored"
        );
        transactions[1..4].iter().for_each(|known| outbox.drop_known(&known.id()));
        outbox.withdraw(&transactions[4].id()).await.unwrap();
        assert_eq!(files_in(directory.path()), Vec::<PathBuf>::new());
    }

    #[test]
    fn an_outbox_outlives_the_runtime_that_used_it() {
        let directory = tempfile::tempdir().unwrap();
        let outbox = Outbox::open(directory.path()).unwrap();
        let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let first = runtime();
        let transaction = first.block_on(signed_transactions(1)).remove(0);
        first.block_on(outbox.keep(&transaction)).unwrap();
        let [received, delivery] =
            first.block_on(async { [0, 1].map(|waiters| outbox.remove_after_delivery(&transaction.id(), waiters)) });
        drop(first);
        drop(delivery);
        assert!(outbox.inner.lock_queue().pending_changes.is_empty(), "an undelivered result stays in the outbox");
        drop(received);
        assert_eq!(stored_ids(directory.path()).len(), 1);
        runtime().block_on(outbox.withdraw(&transaction.id())).unwrap();
        assert_eq!(files_in(directory.path()), Vec::<PathBuf>::new());
    }

    #[tokio::test]
    async fn a_failed_removal_reports_that_the_transaction_may_still_be_on_disk() {
        let directory = tempfile::tempdir().unwrap();
        let outbox = Outbox::open(directory.path()).unwrap();
        let one = signed_transactions(1).await.remove(0);
        outbox.keep(&one).await.unwrap();
        let path = files_in(directory.path()).remove(0);
        fs::remove_file(&path).unwrap();
        fs::create_dir(&path).unwrap();
        assert!(outbox.withdraw(&one.id()).await.unwrap_err().may_be_found);
        // Delete the directory. Storing a transaction must then fail, and leave nothing on disk for a later process to
        // recover.
        fs::remove_dir_all(directory.path()).unwrap();
        assert!(!outbox.keep(&one).await.unwrap_err().may_be_found);
    }
}
