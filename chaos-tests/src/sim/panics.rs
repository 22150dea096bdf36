//! Collects the panics of simulated tasks, so that each is reported as a violation. Tokio would otherwise report a
//! panic only to a task that joins the panicked task.

use std::cell::RefCell;
use std::panic;
use std::sync::Once;

thread_local! {
    /// Panics on this thread since the simulation began; `None` outside simulations.
    static PANICS: RefCell<Option<Vec<String>>> = const { RefCell::new(None) };
}

/// Starts to collect the panics of this thread.
pub(crate) fn start_collecting() {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let previous_hook = panic::take_hook();
        panic::set_hook(Box::new(move |panic| {
            let collected =
                PANICS.with_borrow_mut(|panics| panics.as_mut().map(|panics| panics.push(panic.to_string())).is_some());
            if !collected {
                previous_hook(panic);
            }
        }));
    });
    PANICS.set(Some(Vec::new()));
}

/// Stops collecting and returns the panics.
pub(crate) fn take_collected() -> Vec<String> {
    PANICS.take().unwrap_or_default()
}
