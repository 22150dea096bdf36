//! A compute pool whose jobs can block for a period of virtual time while other tasks continue.

use std::cell::RefCell;
use std::sync::mpsc::{Sender, channel};
use std::thread;
use std::time::Duration;

use seams::{Compute, Inline};
use tokio::time::sleep;

/// A job's request to pause for a period of virtual time.
struct Pause {
    duration: Duration,
    resume: Sender<()>,
}

thread_local! {
    /// The channel on which this thread's job requests pauses.
    static PAUSES: RefCell<Option<Sender<Pause>>> = const { RefCell::new(None) };
}

/// Blocks the calling job for `duration` of virtual time. Works only for jobs run by [`ThreadPerJob`].
pub fn pause(duration: Duration) {
    let (resume, resumed) = channel();
    PAUSES.with_borrow(|pauses| pauses.as_ref().unwrap().send(Pause { duration, resume })).unwrap();
    // Block until the pause is over. A receive error is ignored, because it only means that the test has finished.
    let _resumed = resumed.recv();
}

/// A compute pool that runs each job on its own thread. Like [`Inline`], it blocks the caller, but only until the job
/// finishes or pauses. Only one thread runs at a time, so the order of events is reproducible.
#[derive(Debug)]
pub struct ThreadPerJob;

impl Compute for ThreadPerJob {
    fn execute(&self, job: Box<dyn FnOnce() + Send>) {
        let (pauses, paused) = channel();
        drop(thread::spawn(move || {
            PAUSES.set(Some(pauses));
            job();
            drop(PAUSES.take());
        }));
        let Ok(Pause { duration, resume }) = paused.recv() else { return };
        drop(tokio::spawn(async move {
            sleep(duration).await;
            resume.send(()).unwrap();
            assert!(paused.recv().is_err(), "a job pauses once");
        }));
    }

    fn for_each(&self, count: usize, job: &(dyn Fn(usize) + Sync)) {
        Inline.for_each(count, job);
    }
}
