//! Connects a [`Driver`] to standard input and output.

use std::io::{self, Write};

use serde_json::Value;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::driver::Driver;
use crate::protocol::{RequestFields, ResponseLine};

/// Runs the Rust driver until standard input ends. Open requests are then abandoned.
///
/// # Errors
/// If a line is not a JSON object with an `id`, a call panics, or standard output is closed.
pub async fn serve_stdio() -> io::Result<()> {
    let (sender, mut lines) = mpsc::channel(1);
    // Read standard input on a plain thread, because a Tokio blocking task would prevent the runtime from shutting down
    // after an error.
    std::thread::spawn(move || io::stdin().lines().try_for_each(|line| sender.blocking_send(line)));
    let driver = Driver::default();
    let mut calls = JoinSet::new();
    loop {
        // Wait for a new request or a finished call. Both branches are cancel safe.
        tokio::select! {
            line = lines.recv() => {
                let Some(line) = line else { return Ok(()) };
                let request: Value = serde_json::from_str(&line?)?;
                let id = RequestFields(&request).get("id").map_err(io::Error::other)?;
                let driver = driver.clone();
                calls.spawn(async move { ResponseLine { id, response: driver.call(request).await } });
            }
            Some(line) = calls.join_next() => writeln!(io::stdout(), "{}", serde_json::to_string(&line?)?)?,
        }
    }
}
