//! A semaphore that shares its permits among clients instead of among requests.
//!
//! Free permits go to the waiting client that holds the fewest, and each client's requests are served in order. A lone
//! client can therefore hold every permit, but a light client waits only until enough permits are released, however
//! many requests the others have queued.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use injected_bugs::{InjectedBug, is_injected};
use seams::sync::Mutex;
use tokio::sync::oneshot;

use super::RateLimitKey;

/// A client's identity. All in-process callers share `None`.
type Client = Option<RateLimitKey>;

/// Clones share the permits.
#[derive(Debug, Clone)]
pub(super) struct FairSemaphore(Arc<Mutex<SemaphoreState>>);

#[derive(Debug, Default)]
struct SemaphoreState {
    capacity: usize,
    held: usize,
    /// The clients that hold permits or wait for them.
    clients: BTreeMap<Client, ClientState>,
    /// The waiting clients in the order of service, by the permits that they hold and then by their oldest ticket.
    turns: BTreeSet<(usize, u64, Client)>,
    next_ticket: u64,
}

#[derive(Debug, Default)]
struct ClientState {
    held: usize,
    /// The number of permits and the wake-up signal of each waiting request, by ticket.
    waiting: BTreeMap<u64, (usize, oneshot::Sender<()>)>,
}

/// Permits of a [`FairSemaphore`], which are released when dropped.
#[derive(Debug)]
pub(super) struct FairPermits {
    semaphore: FairSemaphore,
    client: Client,
    count: usize,
    /// The request's ticket while it may still be waiting.
    ticket: Option<u64>,
}

impl FairSemaphore {
    pub(super) fn new(capacity: usize) -> Self {
        Self(Arc::new(Mutex::new(SemaphoreState { capacity, ..SemaphoreState::default() })))
    }

    /// Changes the number of permits. Permits beyond a lower capacity stay in use until they are released.
    pub(super) fn set_capacity(&self, capacity: usize) {
        let mut state = self.0.lock();
        state.capacity = capacity;
        state.grant_waiting_requests();
    }

    pub(super) fn capacity(&self) -> usize {
        self.0.lock().capacity
    }

    /// The number of permits in use.
    pub(super) fn held(&self) -> usize {
        self.0.lock().held
    }

    /// Takes `count` permits without waiting, if the number that the client then holds and the total are acceptable to
    /// `is_allowed`. The capacity is not checked.
    pub(super) fn try_acquire_if(
        &self,
        client: Option<&RateLimitKey>,
        count: usize,
        is_allowed: impl FnOnce(usize, usize) -> bool,
    ) -> Option<FairPermits> {
        let client = identify(client);
        let mut state = self.0.lock();
        let held_by_client = state.clients.get(&client).map_or(0, |it| it.held);
        is_allowed(held_by_client + count, state.held + count).then(|| {
            state.update(&client, |it| it.held += count);
            FairPermits { semaphore: self.clone(), client, count, ticket: None }
        })
    }

    /// Waits for `count` permits, which must not exceed the capacity. Dropping the future gives up its place.
    pub(super) async fn acquire(&self, client: Option<&RateLimitKey>, count: usize) -> FairPermits {
        let client = identify(client);
        let (signal, granted) = oneshot::channel();
        let ticket = {
            let mut state = self.0.lock();
            let ticket = state.next_ticket;
            state.next_ticket += 1;
            state.update(&client, |it| it.waiting.insert(ticket, (count, signal)));
            state.grant_waiting_requests();
            ticket
        };
        let mut permits = FairPermits { semaphore: self.clone(), client, count, ticket: Some(ticket) };
        granted.await.expect("a waiting request is removed only by granting it, or by its own future");
        permits.ticket = None;
        permits
    }
}

fn identify(client: Option<&RateLimitKey>) -> Client {
    client.filter(|_| !is_injected(InjectedBug::QueueIgnoresClients)).cloned()
}

impl SemaphoreState {
    /// Changes a client's state, and updates the total and the order of service.
    fn update<T>(&mut self, client: &Client, change: impl FnOnce(&mut ClientState) -> T) -> T {
        let state = self.clients.entry(client.clone()).or_default();
        let turn = |state: &ClientState| Some((state.held, *state.waiting.first_key_value()?.0, client.clone()));
        if let Some(turn) = turn(state) {
            self.turns.remove(&turn);
        }
        self.held -= state.held;
        let result = change(state);
        self.held += state.held;
        self.turns.extend(turn(state));
        if state.held == 0 && state.waiting.is_empty() {
            self.clients.remove(client);
        }
        result
    }

    /// Grants requests in the order of service, and stops at the first that does not fit, so that small requests cannot
    /// starve a large one.
    fn grant_waiting_requests(&mut self) {
        while let Some((_, ticket, client)) = self.turns.first().cloned() {
            let count = self.clients[&client].waiting[&ticket].0;
            if self.held + count > self.capacity {
                return;
            }
            let request = self.update(&client, |it| {
                it.held += count;
                it.waiting.remove(&ticket)
            });
            // If the request's future is being dropped, it releases the permits itself.
            let _was_received = request.map(|(_, signal)| signal.send(()));
        }
    }
}

impl FairPermits {
    /// Splits off `count` permits, or all that remain, so that they can be released separately.
    pub(super) fn split(&mut self, count: usize) -> Self {
        let count = count.min(self.count);
        self.count -= count;
        Self { semaphore: self.semaphore.clone(), client: self.client.clone(), count, ticket: None }
    }
}

impl Drop for FairPermits {
    fn drop(&mut self) {
        let mut state = self.semaphore.0.lock();
        state.update(&self.client, |it| {
            if self.ticket.and_then(|ticket| it.waiting.remove(&ticket)).is_none() {
                it.held -= self.count;
            }
        });
        state.grant_waiting_requests();
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use futures::FutureExt;

    use super::*;

    fn client(name: &str) -> RateLimitKey {
        RateLimitKey::Certificate(name.into())
    }

    #[test]
    fn a_light_client_overtakes_the_backlog_of_a_client_that_holds_everything() {
        let semaphore = FairSemaphore::new(8);
        let [noisy, polite] = ["noisy", "polite"].map(client);
        let mut held = semaphore.acquire(Some(&noisy), 8).now_or_never().unwrap();
        let mut backlog: Vec<_> = (0..100).map(|_| semaphore.acquire(Some(&noisy), 1).boxed()).collect();
        let mut light = semaphore.acquire(Some(&polite), 2).boxed();
        assert!(backlog.iter_mut().chain([&mut light]).all(|request| request.now_or_never().is_none()));
        drop(held.split(1));
        assert_eq!(semaphore.held(), 7, "the free permit is saved for the light client");
        drop(held.split(2));
        let _light = light.now_or_never().unwrap();
        let granted: Vec<_> = backlog.iter_mut().map(FutureExt::now_or_never).collect();
        assert!(granted[0].is_some() && granted[1..].iter().all(Option::is_none));
    }

    #[test]
    fn busy_clients_converge_to_equal_shares() {
        let semaphore = FairSemaphore::new(12);
        let clients = ["a", "b", "c"].map(client);
        let first = semaphore.acquire(Some(&clients[0]), 12).now_or_never().unwrap();
        let requests = |client, count| (0..count).map(|_| semaphore.acquire(Some(client), 1).boxed()).collect();
        let mut backlogs: [Vec<_>; 3] =
            [requests(&clients[0], 500), requests(&clients[1], 50), requests(&clients[2], 5)];
        assert!(backlogs.iter_mut().flatten().all(|request| request.now_or_never().is_none()));
        drop(first);
        let held = clients.each_ref().map(|client| semaphore.0.lock().clients[&Some(client.clone())].held);
        assert_eq!(held, [4, 4, 4]);
    }

    #[test]
    fn a_cancelled_request_leaves_nothing_behind_whether_or_not_it_was_granted() {
        let semaphore = FairSemaphore::new(2);
        let held = semaphore.acquire(None, 2).now_or_never().unwrap();
        let mut requests = [1, 2].map(|count| semaphore.acquire(None, count).boxed());
        assert!(requests.iter_mut().all(|request| request.now_or_never().is_none()));
        drop(held);
        assert_eq!(semaphore.held(), 1);
        drop(requests);
        let state = semaphore.0.lock();
        assert_eq!((state.held, state.clients.len(), state.turns.len()), (0, 0, 0));
    }
}
