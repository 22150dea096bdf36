//! Detects duplicate requests in bulk. The ledger reports only one repeated reference per transaction, but an
//! application may repeat thousands of requests after a crash. After the first duplicate, the references of all waiting
//! requests are looked up before they are submitted.

use std::sync::Arc;

use futures::FutureExt;
use ledger::Rejection;

use super::super::attempt::TransactionSender;
use super::super::request::{PendingRequest, Unsettled};
use super::{Engine, QueueId, to_u64};

impl Engine {
    /// Retries the remaining requests of a transaction that contained a duplicate, after checking them and the rest of
    /// the queue for further duplicates.
    pub(super) fn retry_after_duplicate_check(&mut self, id: QueueId, mut items: Vec<PendingRequest>) {
        self.sender.metrics.lock().retries += to_u64(items.len());
        // Look up these requests' references again, because another process may have used them since the last lookup.
        items.iter_mut().for_each(|item| item.is_checked_for_duplicate = false);
        self.release_asset_priority(id);
        items.extend(self.queues.get_mut(&id).into_iter().flat_map(|queue| queue.waiting_requests.drain(..)));
        self.pending_retries.push(filter_out_duplicates(Arc::clone(&self.sender), items).boxed());
    }
}

/// Fails the requests whose references are already used, and returns the other requests.
async fn filter_out_duplicates(sender: Arc<TransactionSender>, items: Vec<PendingRequest>) -> Vec<PendingRequest> {
    let party = sender.party();
    let unchecked_requests = items.iter().filter(|item| !item.is_checked_for_duplicate);
    let references: Vec<_> =
        unchecked_requests.flat_map(PendingRequest::references).map(|it| (party, it.clone())).collect();
    // Ignore a failed lookup, because the ledger still rejects each duplicate request.
    let mut statuses =
        sender.client.reading_as([party]).reference_statuses(&references).await.unwrap_or_default().into_iter();
    let mut remaining_requests = Vec::new();
    for mut item in items {
        let looked_up =
            if std::mem::replace(&mut item.is_checked_for_duplicate, true) { 0 } else { item.references().count() };
        let item_statuses = (0..).zip(statuses.by_ref().take(looked_up));
        match item_statuses.filter_map(|(note, status)| Some((note, status.found?.0.transaction))).min() {
            Some((note, winner)) => {
                sender.metrics.lock().failed += 1;
                item.respond_with_failure(Unsettled::Rejected(Rejection::NoteRepeated { note, winner }));
            }
            None => remaining_requests.push(item),
        }
    }
    remaining_requests
}
