//! Progress bars for long tasks. If standard error is not a terminal, only one line is printed when the task begins.

use std::sync::atomic::{AtomicU64, Ordering};

use indicatif::{ProgressBar, ProgressStyle};

/// Creates a progress bar that shows `message` and counts in `unit`.
///
/// # Panics
/// Does not panic, because the template is valid.
pub fn new_bar(message: &'static str, unit: &'static str) -> ProgressBar {
    let template = format!("{{msg}}  {{wide_bar}}  {{human_pos}} of {{human_len}} {unit}, {{eta}} left");
    let style = ProgressStyle::with_template(&template).expect("the template is a constant");
    let bar = ProgressBar::no_length().with_style(style).with_message(message);
    if bar.is_hidden() {
        eprintln!("{message}");
    }
    bar
}

/// Returns a progress callback for proof verification, which takes the replayed and the total number of batches.
pub fn proof_verification_callback() -> impl Fn(u64, u64) + Sync {
    let bar = new_bar("Replaying the evidence and verifying attestations", "batches");
    let last_logged_interval = AtomicU64::new(0);
    move |completed, total| {
        bar.set_length(total);
        bar.set_position(completed);
        // Without a terminal, print a progress line every 10 seconds, because an audit can take hours.
        let interval = bar.elapsed().as_secs() / 10;
        if bar.is_hidden() && last_logged_interval.swap(interval, Ordering::Relaxed) != interval {
            eprintln!("Replayed {completed} of {total} batches");
        }
    }
}

/// Returns a progress callback for a backup task, which takes the processed and the total number of bytes.
pub fn backup_callback(message: &'static str) -> impl Fn(u64, u64) + Send + Sync {
    let bar = new_bar(message, "bytes");
    move |completed, total| {
        bar.set_length(total);
        bar.set_position(completed);
    }
}

/// Returns a progress callback for an audit, which takes the number of outcomes read and the total.
pub fn audit_callback() -> impl Fn(u64, u64) + Sync {
    let bar = new_bar("Auditing the final state against every node's history", "outcomes");
    move |completed, total| {
        bar.set_length(total);
        bar.set_position(completed);
    }
}
