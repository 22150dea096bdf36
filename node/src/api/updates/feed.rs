//! Notifies each subscriber of the new batches that concern its parties, so that idle subscribers cost nothing per
//! batch.
//!
//! One task indexes the new batches while the node has subscribers. Invariant: every indexed batch that matches a
//! subscriber's filter stays in that subscriber's pending range until the subscriber takes the range.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::{Arc, MutexGuard, Weak};
use std::time::Duration;

use injected_bugs::{InjectedBug, is_injected};
use ledger::{Head, Party};
use proto::Problem;
use seams::saturating;
use seams::sync::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::sleep;

use super::decoded::{CACHED_BATCHES_MAX, DecodedBatch};
use super::{AuthorisedFilter, UpdateContent};
use crate::api::Api;

/// The number of subscribers above which progress reports are throttled instead of being sent for every batch.
const UNTHROTTLED_SUBSCRIBERS_MAX: usize = 32;
/// The time added to the interval between progress reports for each subscriber beyond `UNTHROTTLED_SUBSCRIBERS_MAX`.
const PROGRESS_REPORT_DELAY_PER_SUBSCRIBER: Duration = Duration::from_millis(3);
/// The maximum interval between progress reports. Batches that concern a subscriber are never delayed.
const PROGRESS_REPORT_DELAY_MAX: Duration = Duration::from_secs(1);

/// A weak handle to the feed that notifies subscribers of new batches. The feed exists only while there are
/// subscribers.
#[derive(Debug, Default)]
pub(in crate::api) struct BatchFeedHandle(Mutex<Weak<BatchFeed>>);

#[derive(Debug)]
struct BatchFeed {
    subscribers: Mutex<Subscribers>,
    /// The head of the last indexed batch. It changes only while `subscribers` is locked.
    last_indexed_head: watch::Receiver<Head>,
}

#[derive(Debug, Default)]
struct Subscribers {
    next_id: u64,
    by_id: BTreeMap<u64, Subscriber>,
    by_topic: BTreeSet<(Topic, u64)>,
    /// The number of subscribers to [`UpdateContent::BalanceChanges`].
    balance_change_subscriber_count: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Topic {
    EveryBatch,
    Party(Option<Party>),
}

#[derive(Debug)]
struct Subscriber {
    pending_batches: Option<RangeInclusive<u64>>,
    notify: Arc<Notify>,
}

impl Subscriber {
    fn add_pending_batches(&mut self, batches: &RangeInclusive<u64>) {
        let previous_range = self.pending_batches.as_ref().filter(|_| !is_injected(InjectedBug::SubscriberSkipsBatch));
        self.pending_batches = Some(*previous_range.unwrap_or(batches).start()..=*batches.end());
        self.notify.notify_one();
    }
}

impl Subscribers {
    /// Notifies the subscribers whose parties appear in `batches`, or all subscribers if a required party index is
    /// missing.
    fn publish(&mut self, batches: &RangeInclusive<u64>, decoded: Option<&DecodedBatch>) {
        let Some(decoded) =
            decoded.filter(|it| self.balance_change_subscriber_count == 0 || it.balance_change_events.initialized())
        else {
            return self.by_id.values_mut().for_each(|subscriber| subscriber.add_pending_batches(batches));
        };
        let changed_parties = decoded.balance_change_events.get().into_iter().flat_map(|(_, index)| index.parties());
        for topic in decoded.party_indexes.parties().chain(changed_parties).map(Topic::Party).chain([Topic::EveryBatch])
        {
            for (_, id) in self.by_topic.range((topic, 0)..=(topic, u64::MAX)) {
                self.by_id.entry(*id).and_modify(|subscriber| subscriber.add_pending_batches(batches));
            }
        }
    }
}

impl BatchFeed {
    fn subscribers(&self) -> MutexGuard<'_, Subscribers> {
        self.subscribers.lock()
    }
}

impl AuthorisedFilter {
    fn topics(&self) -> impl Iterator<Item = Topic> {
        self.filter
            .party_index_keys()
            .map(Topic::Party)
            .chain(self.sends_unmatched_batches.then_some(Topic::EveryBatch))
    }
}

/// A subscriber's registration with the feed. Dropping it unsubscribes.
pub(super) struct Subscription<'a> {
    feed: Arc<BatchFeed>,
    id: u64,
    authorised_filter: &'a AuthorisedFilter,
    notify: Arc<Notify>,
    last_indexed_head: watch::Receiver<Head>,
}

impl Subscription<'_> {
    /// Returns and clears the range of batches that may match this subscriber's filter, along with the head of the last
    /// indexed batch. The first call returns the range of all batches.
    pub(super) fn take_pending_batches(&mut self) -> (Option<RangeInclusive<u64>>, Head) {
        let mut subscribers = self.feed.subscribers();
        (
            subscribers.by_id.get_mut(&self.id).and_then(|it| it.pending_batches.take()),
            *self.last_indexed_head.borrow_and_update(),
        )
    }

    /// Waits until a batch concerns this subscriber, or a progress report is due.
    pub(super) async fn wait_for_update(&mut self, api: &Api) -> Result<(), Problem> {
        let surplus = self.feed.subscribers().by_id.len().saturating_sub(UNTHROTTLED_SUBSCRIBERS_MAX);
        let delay = PROGRESS_REPORT_DELAY_MAX.min(PROGRESS_REPORT_DELAY_PER_SUBSCRIBER * saturating::to_u32(surplus));
        // Add jitter by scaling the delay to 50-100 %, so that progress reports are not sent in bursts.
        let delay = delay * (97 + u32::try_from(self.id % 97).unwrap_or_default()) / 194;
        let progress = async {
            if !delay.is_zero() {
                sleep(delay).await;
            }
            api.wait_for_stream_items(&mut self.last_indexed_head).await
        };
        // Both branches are cancellation safe, because the pending batches stay recorded until `take_pending_batches`
        // is called.
        tokio::select! {
            biased;
            () = self.notify.notified() => Ok(()),
            result = progress => result,
        }
    }
}

impl Drop for Subscription<'_> {
    fn drop(&mut self) {
        let mut subscribers = self.feed.subscribers();
        subscribers.by_id.remove(&self.id);
        subscribers.balance_change_subscriber_count -=
            usize::from(self.authorised_filter.filter.content == UpdateContent::BalanceChanges);
        for topic in self.authorised_filter.topics() {
            subscribers.by_topic.remove(&(topic, self.id));
        }
    }
}

impl Api {
    pub(super) fn subscribe<'a>(&self, permitted: &'a AuthorisedFilter) -> Result<Subscription<'a>, Problem> {
        let (feed, notify) = (self.get_or_start_feed()?, Arc::new(Notify::new()));
        let mut subscribers = feed.subscribers();
        let id = subscribers.next_id;
        subscribers.next_id += 1;
        subscribers.by_id.insert(
            id,
            Subscriber {
                pending_batches: Some(1..=feed.last_indexed_head.borrow().batch),
                notify: Arc::clone(&notify),
            },
        );
        subscribers.by_topic.extend(permitted.topics().map(|topic| (topic, id)));
        subscribers.balance_change_subscriber_count +=
            usize::from(permitted.filter.content == UpdateContent::BalanceChanges);
        drop(subscribers);
        Ok(Subscription {
            last_indexed_head: feed.last_indexed_head.clone(),
            feed,
            id,
            authorised_filter: permitted,
            notify,
        })
    }

    /// Returns the feed that notifies subscribers of new batches, starting its task if necessary.
    fn get_or_start_feed(&self) -> Result<Arc<BatchFeed>, Problem> {
        let mut weak_feed = self.0.batch_feed.0.lock();
        if let Some(feed) = weak_feed.upgrade().filter(|feed| feed.last_indexed_head.has_changed().is_ok()) {
            return Ok(feed);
        }
        let heads = self.replica()?.watch_heads();
        let (sender, indexed_head) = watch::channel(*heads.borrow());
        let feed = Arc::new(BatchFeed { subscribers: Mutex::default(), last_indexed_head: indexed_head });
        *weak_feed = Arc::downgrade(&feed);
        self.spawn(self.clone().index_batches(Weak::clone(&weak_feed), heads, sender));
        Ok(feed)
    }

    /// Indexes each new batch by party and notifies the affected subscribers. Returns when the replica stops, or when a
    /// batch arrives and no subscribers remain.
    async fn index_batches(
        self,
        feed: Weak<BatchFeed>,
        mut heads: watch::Receiver<Head>,
        indexed_head: watch::Sender<Head>,
    ) {
        loop {
            let next = indexed_head.borrow().batch + 1;
            let Ok(newest) = heads.wait_for(|head| head.batch >= next).await.map(|head| *head) else { return };
            let Some(feed) = feed.upgrade() else { return };
            // Skip indexing if this task is far behind or the read fails. All subscribers are then notified, and read
            // the batches themselves.
            let decoded =
                if newest.batch - next < CACHED_BATCHES_MAX.into() { self.cached_batch(next).await.ok() } else { None };
            let needs_changes = feed.subscribers().balance_change_subscriber_count > 0;
            if let Some(decoded) = decoded.as_ref().filter(|_| needs_changes) {
                drop(
                    decoded.balance_change_events.get_or_try_init(|| self.compute_balance_change_events(decoded)).await,
                );
            }
            let head = decoded.as_ref().map_or(newest, |decoded| decoded.update.head);
            let mut subscribers = feed.subscribers();
            subscribers.publish(&(next..=head.batch), decoded.as_deref());
            indexed_head.send_replace(head);
        }
    }
}
