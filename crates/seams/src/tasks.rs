//! Task groups. Code that runs in the simulator must start tasks with [`spawn`], which adds the new task to its
//! parent's group. Servers and commands never run in the simulator, and may spawn on tokio directly.
//!
//! A group holds the tasks of one node. The simulator crashes a node with [`TaskGroup::abort_all`], and production
//! calls the same method after a graceful shutdown. Only the simulator uses [`TaskGroup::stand_still`], which pauses
//! the group like SIGSTOP, immediately or after a number of polls. A task outside any group is an ordinary tokio task.
//! Panics are not handled here, because a panic is a bug and the binary's panic hook exits the process.

use std::collections::BTreeMap;
use std::future::{Future, poll_fn};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, MutexGuard};
use std::task::{Poll, Waker};

use futures::future::BoxFuture;
use tokio::task::{AbortHandle, JoinHandle};

use crate::sync::Mutex;

tokio::task_local! {
    static GROUP: TaskGroup;
}

/// A set of tasks that are aborted together. Clones refer to the same group.
#[derive(Debug, Clone, Default)]
pub struct TaskGroup {
    inner: Arc<TaskGroupInner>,
}

#[derive(Debug)]
struct TaskGroupInner {
    /// The number of polls remaining before the group pauses. Every poll reads this value, but updates it only while a
    /// limit is set.
    polls_until_pause: AtomicU64,
    task_registry: Mutex<TaskRegistry>,
}

/// The value of `polls_until_pause` which means that the task group is not scheduled to pause.
const UNLIMITED_POLLS: u64 = u64::MAX;

impl Default for TaskGroupInner {
    fn default() -> Self {
        Self { polls_until_pause: AtomicU64::new(UNLIMITED_POLLS), task_registry: Mutex::default() }
    }
}

#[derive(Debug, Default)]
struct TaskRegistry {
    is_aborted: bool,
    spawned_count: u64,
    /// The running tasks, in spawn order. A task removes itself when it finishes. The handle is `None` while the task
    /// is being spawned.
    running_tasks: BTreeMap<u64, Option<AbortHandle>>,
    /// The wakers of the tasks that were polled while the group was paused, in spawn order.
    paused_task_wakers: BTreeMap<u64, Waker>,
}

/// Removes a task from its group when the task ends, whether it returned, panicked or was aborted.
struct TaskGuard {
    group: TaskGroup,
    task_id: u64,
}

impl Drop for TaskGuard {
    fn drop(&mut self) {
        let mut members = self.group.lock_task_registry();
        members.running_tasks.remove(&self.task_id);
        members.paused_task_wakers.remove(&self.task_id);
    }
}

impl TaskGuard {
    /// Whether the group is paused. If so, the task is woken when the group resumes.
    fn is_paused(&self, waker: &Waker) -> bool {
        // A separate load and store are safe, because only the single-threaded simulator counts polls.
        let polls_left = &self.group.inner.polls_until_pause;
        match polls_left.load(Ordering::Relaxed) {
            UNLIMITED_POLLS => false,
            0 => {
                self.group.lock_task_registry().paused_task_wakers.insert(self.task_id, waker.clone());
                true
            }
            left => {
                polls_left.store(left - 1, Ordering::Relaxed);
                false
            }
        }
    }
}

impl TaskGroup {
    /// Creates an empty task group.
    #[must_use]
    pub fn new() -> Self {
        TaskGroup::default()
    }

    /// The group of the running task, if it has one.
    #[must_use]
    pub fn current() -> Option<Self> {
        GROUP.try_with(TaskGroup::clone).ok()
    }

    /// Runs the future inside this group: the tasks that it spawns belong to the group. The future itself belongs to
    /// the caller and is not aborted with the group.
    pub fn scope<F: Future>(&self, future: F) -> impl Future<Output = F::Output> + use<F> {
        GROUP.scope(self.clone(), future)
    }

    /// Spawns a task into this group, regardless of the caller's group.
    pub fn spawn<F>(&self, future: F) -> JoinHandle<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        self.spawn_boxed(Box::pin(future))
    }

    /// Spawns a boxed future into this group. Boxing lets tokio's task code be compiled once per result type instead of
    /// once per future type.
    fn spawn_boxed<T: Send + 'static>(&self, mut future: BoxFuture<'static, T>) -> JoinHandle<T> {
        let task_id = self.reserve_task_id();
        let membership = TaskGuard { group: self.clone(), task_id };
        // Spawn without holding the lock. A runtime that is shutting down drops the future here, and dropping
        // `membership` takes the lock.
        let task = tokio::spawn(self.scope(async move {
            let membership = membership;
            poll_fn(|context| match membership.is_paused(context.waker()) {
                true => Poll::Pending,
                false => future.as_mut().poll(context),
            })
            .await
        }));
        let mut members = self.lock_task_registry();
        if members.is_aborted {
            task.abort();
        } else if let Some(slot) = members.running_tasks.get_mut(&task_id) {
            *slot = Some(task.abort_handle());
        }
        drop(members);
        task
    }

    fn reserve_task_id(&self) -> u64 {
        let mut members = self.lock_task_registry();
        members.spawned_count += 1;
        let task_id = members.spawned_count;
        members.running_tasks.insert(task_id, None);
        task_id
    }

    /// Aborts every task of the group, in the order of spawning, and every task that is spawned into it later.
    /// A task stops at its next await.
    pub fn abort_all(&self) {
        let running_tasks = {
            let mut members = self.lock_task_registry();
            members.is_aborted = true;
            std::mem::take(&mut members.running_tasks)
        };
        running_tasks.into_values().flatten().for_each(|task| task.abort());
    }

    /// Pauses all tasks of the group until [`Self::go_on`] resumes them. Call this only in a single-threaded simulator,
    /// and not from a task of the group. Returns `false` if the group was already paused.
    pub fn stand_still(&self) -> bool {
        self.stand_still_after(0)
    }

    /// Pauses the group, like [`Self::stand_still`], after its tasks have been polled `polls` more times in total.
    pub fn stand_still_after(&self, polls: u64) -> bool {
        let was_running = !self.stands_still();
        if was_running {
            self.inner.polls_until_pause.store(polls, Ordering::Relaxed);
        }
        was_running
    }

    /// Whether the group is paused.
    #[must_use]
    pub fn stands_still(&self) -> bool {
        self.inner.polls_until_pause.load(Ordering::Relaxed) == 0
    }

    /// Resumes the task group, and cancels any scheduled pause. Tasks that became ready during the pause now run in
    /// spawn order.
    pub fn go_on(&self) {
        self.inner.polls_until_pause.store(UNLIMITED_POLLS, Ordering::Relaxed);
        let paused_wakers = std::mem::take(&mut self.lock_task_registry().paused_task_wakers);
        paused_wakers.into_values().for_each(Waker::wake);
    }

    /// Returns the number of unfinished tasks in the group.
    #[must_use]
    pub fn running(&self) -> usize {
        self.lock_task_registry().running_tasks.len()
    }

    fn lock_task_registry(&self) -> MutexGuard<'_, TaskRegistry> {
        self.inner.task_registry.lock()
    }
}

/// Spawns a task into the caller's group.
pub fn spawn<F>(future: F) -> JoinHandle<F::Output>
where
    F: Future<Output: Send> + Send + 'static,
{
    let mut future: BoxFuture<'static, F::Output> = Box::pin(future);
    if let Some(stage) = crate::stages::current_stage() {
        future = Box::pin(stage.poll(future));
    }
    match TaskGroup::current() {
        Some(group) => group.spawn_boxed(future),
        None => tokio::spawn(future),
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn aborting_a_group_cancels_nested_tasks() {
        let group = TaskGroup::new();
        let (sender, receiver) = tokio::sync::oneshot::channel();
        let parent = group.spawn(async move {
            let child = spawn(std::future::pending::<()>());
            sender.send(child).unwrap();
            std::future::pending::<()>().await;
        });
        let child = receiver.await.unwrap();
        assert_eq!(group.running(), 2);
        group.abort_all();
        assert!(parent.await.unwrap_err().is_cancelled());
        assert!(child.await.unwrap_err().is_cancelled());
        assert!(group.spawn(async {}).await.unwrap_err().is_cancelled());
        assert_eq!(group.running(), 0);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn finished_tasks_are_removed_from_their_group() {
        let group = TaskGroup::new();
        for _ in 0..1000 {
            group.spawn(async {}).await.unwrap();
        }
        assert_eq!(group.running(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_paused_group_runs_its_ready_tasks_only_after_it_resumes() {
        let group = TaskGroup::new();
        let reported = Arc::new(Mutex::new(Vec::new()));
        let started = tokio::time::Instant::now();
        let sleep_and_report = |millis: u64| {
            let reported = Arc::clone(&reported);
            async move {
                tokio::time::sleep(Duration::from_millis(millis)).await;
                reported.lock().push((millis, started.elapsed().as_millis()));
            }
        };
        let tasks = [30, 10].map(|millis| group.spawn(sleep_and_report(millis)));
        let other = TaskGroup::new().spawn(sleep_and_report(20));
        // Yield, so that each task is polled once and starts its timer before the pause.
        tokio::task::yield_now().await;
        assert!(group.stand_still() && !group.stand_still());
        let spawned_paused = group.spawn(sleep_and_report(0));
        tokio::time::sleep(Duration::from_millis(500)).await;
        assert_eq!(*reported.lock(), [(20, 20)]);
        group.go_on();
        for task in tasks.into_iter().chain([other, spawned_paused]) {
            task.await.unwrap();
        }
        // Compare only the wake-up times of the first three tasks, because the fourth task started its timer after the
        // pause.
        assert_eq!(reported.lock()[..3], [(20, 20), (30, 500), (10, 500)]);
        group.stand_still();
        let aborted_task = group.spawn(sleep_and_report(0));
        group.abort_all();
        assert!(aborted_task.await.unwrap_err().is_cancelled(), "a paused task can be aborted");
        assert_eq!(group.running(), 0);
    }

    #[tokio::test]
    async fn a_group_pauses_after_the_given_number_of_polls() {
        let group = TaskGroup::new();
        let polls = Arc::new(AtomicU64::new(0));
        for _ in 0..3 {
            let polls = Arc::clone(&polls);
            group.spawn(async move {
                loop {
                    polls.fetch_add(1, Ordering::Relaxed);
                    tokio::task::yield_now().await;
                }
            });
        }
        assert!(group.stand_still_after(10) && !group.stands_still());
        while !group.stands_still() {
            tokio::task::yield_now().await;
        }
        for _ in 0..10 {
            tokio::task::yield_now().await;
        }
        assert_eq!(polls.load(Ordering::Relaxed), 10);
        assert!(!group.stand_still_after(10), "that would resume it");
        group.go_on();
        while polls.load(Ordering::Relaxed) < 100 {
            tokio::task::yield_now().await;
        }
        group.abort_all();
    }

    #[tokio::test]
    async fn spawn_works_outside_a_task_group() {
        assert!(TaskGroup::current().is_none());
        assert_eq!(spawn(async { 5 }).await.unwrap(), 5);
    }
}
