//! CPU priorities, which make background work yield to the commit path.
//!
//! A priority is a nice value relative to that of the process. Work at a lower priority uses any idle core at full
//! speed, and keeps a guaranteed share when all cores are busy. See
//! docs/decisions/0022-maintenance-runs-at-a-lower-priority.md.
//!
//! An unprivileged thread cannot raise its priority again, and new threads inherit it. Work at a lower priority must
//! therefore not start jobs on a shared pool, which may create a thread for them.

use std::panic::resume_unwind;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use rustix::process::{getpriority_process, setpriority_process};

use crate::stages;

/// The nice value with which the process started. It is read before any thread's priority is lowered.
static INITIAL_NICE: LazyLock<i32> = LazyLock::new(|| getpriority_process(None).unwrap_or_default());
static IS_CPU_PRIORITY_ENABLED: AtomicBool = AtomicBool::new(false);

/// A CPU priority for background work, lower than that of the threads that commit transactions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Priority {
    /// The priority for work that must keep pace with commits, such as flushing and proving. It gets a third of a
    /// normal thread's CPU share.
    Reduced,
    /// The priority for work that can fall behind for minutes, such as merges, snapshots and backups. It gets a tenth
    /// of a normal thread's CPU share.
    Background,
}

/// Enables lower CPU priorities for this process, so that [`Priority::run`] starts a low-priority thread for its work.
/// Without this call, as in simulations, the work runs on the caller's thread.
pub fn enable() {
    IS_CPU_PRIORITY_ENABLED.store(true, Ordering::Relaxed);
}

impl Priority {
    /// Permanently lowers the calling thread to this priority.
    pub fn apply_to_thread(self) {
        let nice = match self {
            Self::Reduced => *INITIAL_NICE + 5,
            Self::Background => *INITIAL_NICE + 10,
        };
        if getpriority_process(None).is_ok_and(|current| current < nice) {
            // Ignore errors: if a sandbox forbids the change, the thread continues at its current priority.
            let _refused = setpriority_process(None, nice);
        }
    }

    /// Runs blocking work at this priority, and waits for it. This starts a thread, so the work should take a
    /// millisecond or more.
    ///
    /// # Panics
    /// If `work` panics, the panic is propagated to the caller.
    pub fn run<T: Send>(self, work: impl FnOnce() -> T + Send) -> T {
        let (mut work, mut result) = (Some(work), None);
        self.run_type_erased(&mut || result = work.take().map(|work| work()));
        result.expect("the work runs exactly once")
    }

    fn run_type_erased(self, work: &mut (dyn FnMut() + Send)) {
        if !IS_CPU_PRIORITY_ENABLED.load(Ordering::Relaxed) {
            return work();
        }
        let stage = stages::current_stage();
        let run_lowered = || {
            self.apply_to_thread();
            stages::run_in_stage(stage, &mut *work);
        };
        let builder = thread::Builder::new().name("background".to_owned());
        let spawn = || thread::scope(|scope| builder.spawn_scoped(scope, run_lowered).map(|thread| thread.join()));
        // Exclude this wait from the pipeline stage metrics, because the new thread records its own time.
        match stages::run_in_stage(None, spawn) {
            Ok(Ok(())) => {}
            Ok(Err(panic)) => resume_unwind(panic),
            Err(_no_thread) => work(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_caller_keeps_its_priority_and_nested_priorities_do_not_accumulate() -> std::io::Result<()> {
        enable();
        let nice = || getpriority_process(None);
        let normal = nice()?;
        assert_eq!(Priority::Reduced.run(nice)?, (normal + 5).min(19));
        assert_eq!(Priority::Reduced.run(|| Priority::Background.run(nice))?, (normal + 10).min(19));
        assert_eq!(Priority::Background.run(|| Priority::Reduced.run(nice))?, (normal + 10).min(19));
        assert_eq!(nice()?, normal);
        Ok(())
    }

    #[test]
    #[should_panic(expected = "inside the work")]
    fn a_panic_reaches_the_caller() {
        enable();
        Priority::Background.run(|| panic!("inside the work"));
    }
}
