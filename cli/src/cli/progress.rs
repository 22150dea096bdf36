//! Progress bars for long tasks. If standard error is not a terminal, only one line is printed when the task begins.

use std::sync::atomic::{AtomicU64, Ordering};

use indicatif::{ProgressBar, ProgressStyle};

/// A bar for the task `what`, which is counted in `unit`.
///
/// # Panics
/// Never, because the template is a constant.
pub fn bar(what: &'static str, unit: &'static str) -> ProgressBar {
    let template = format!("{{msg}}  {{wide_bar}}  {{human_pos}} of {{human_len}} {unit}, {{eta}} left");
    let style = ProgressStyle::with_template(&template).expect("the template is a constant");
    let bar = ProgressBar::no_length().with_style(style).with_message(what);
    if bar.is_hidden() {
        eprintln!("{what}");
    }
    bar
}

/// Progress of a verification of proofs. Call the result with the replayed batches and their total.
pub fn proofs() -> impl Fn(u64, u64) + Sync {
    let bar = bar("Replaying the evidence and verifying attestations", "batches");
    let lines = AtomicU64::new(0);
    move |done, of| {
        bar.set_length(of);
        bar.set_position(done);
        // an audit can take hours, so a log file gets a line from time to time
        let due = bar.elapsed().as_secs() / 10;
        if bar.is_hidden() && lines.swap(due, Ordering::Relaxed) != due {
            eprintln!("Replayed {done} of {of} batches");
        }
    }
}

/// Progress of a backup task. Call the result with the processed bytes and their total.
pub fn backup(what: &'static str) -> impl Fn(u64, u64) + Send + Sync {
    let bar = bar(what, "bytes");
    move |done, of| {
        bar.set_length(of);
        bar.set_position(done);
    }
}

/// Progress of an audit. Call the result with the outcomes read and their total.
pub fn audit() -> impl Fn(u64, u64) + Sync {
    let bar = bar("Auditing the final state against every node's history", "outcomes");
    move |done, of| {
        bar.set_length(of);
        bar.set_position(done);
    }
}
