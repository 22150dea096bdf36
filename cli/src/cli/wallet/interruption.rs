//! Reports whether a wallet command had submitted its transaction when SIGINT or SIGTERM interrupted the command.

use std::io::{self, Write};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use client::Unresolved;
use proto::{Problem, ProblemKind};
use seams::sync::Mutex;
use serde_json::{Value, json};
use signal_hook::consts::{SIGINT, SIGTERM};
use tokio::signal::unix::{SignalKind, signal};

use super::history;
use super::policy::UnknownChangeOutcome;
use crate::cli::explain::Summary;

/// How long an interrupted command may take to print its result. Printing can block if the output is a full pipe.
const PRINT_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a submission may take before the command prints a waiting notice. This is longer than a leader failover.
const WAITING_NOTICE_DELAY: Duration = Duration::from_secs(5);
const WAITING_NOTICE: &str =
    "waiting: the cluster may have no leader or no disk space, or be held after a restore (see `seriatim status`)";

/// Tracks how far a command has progressed in submitting its transaction, so that a signal handler can report it.
/// Clones share the state.
#[derive(Debug, Clone, Default)]
pub(super) struct SubmissionProgress(Arc<Mutex<SubmissionStage>>);

#[derive(Debug, Default)]
enum SubmissionStage {
    #[default]
    Preparing,
    Submitted(Unresolved),
    ChangingPolicy,
    /// The command may send several transactions, and is safe to repeat.
    SendingRepeatable,
    /// The write has finished. The command prints the result, so the signal handler prints nothing.
    Finished,
}

impl SubmissionProgress {
    /// Installs the signal handlers. The handlers run concurrently with the command, which may be blocked on a prompt
    /// or a file.
    pub(super) fn report_on_signal(&self, as_json: bool) -> io::Result<()> {
        for signal_number in [SIGINT, SIGTERM] {
            let (progress, mut signals) = (self.clone(), signal(SignalKind::from_raw(signal_number))?);
            drop(tokio::spawn(async move {
                if signals.recv().await.is_some() {
                    drop(tokio::task::spawn_blocking(move || progress.report_and_terminate(signal_number, as_json)));
                    tokio::time::sleep(PRINT_TIMEOUT).await;
                    terminate(signal_number);
                }
            }));
        }
        Ok(())
    }

    /// Records that a transaction is being submitted. Must be called before the transaction is sent.
    pub(super) fn mark_submitted(&self, token: &Unresolved) {
        *self.stage() = SubmissionStage::Submitted(token.clone());
        self.schedule_waiting_notice();
    }

    /// Records that a policy change is being submitted. Must be called before the change is sent.
    pub(super) fn mark_changing_policy(&self) {
        *self.stage() = SubmissionStage::ChangingPolicy;
        self.schedule_waiting_notice();
    }

    /// Records that a command which is safe to repeat starts to send its transactions.
    pub(super) fn mark_sending_repeatable(&self) {
        *self.stage() = SubmissionStage::SendingRepeatable;
    }

    fn schedule_waiting_notice(&self) {
        let progress = self.clone();
        drop(tokio::spawn(async move {
            tokio::time::sleep(WAITING_NOTICE_DELAY).await;
            if progress.0.try_lock().is_some_and(|stage| !matches!(*stage, SubmissionStage::Finished)) {
                eprintln!("{WAITING_NOTICE}");
            }
        }));
    }

    /// Marks the write as finished. Must be called before the result is printed.
    pub(super) fn finish(&self) {
        *self.stage() = SubmissionStage::Finished;
    }

    fn stage(&self) -> MutexGuard<'_, SubmissionStage> {
        self.0.lock()
    }

    fn report_and_terminate(&self, signal: i32, as_json: bool) {
        // Hold the lock until the process exits, so that the command cannot submit anything after the report is
        // printed.
        let stage = self.stage();
        let (report, text) = match &*stage {
            SubmissionStage::Finished => return,
            SubmissionStage::Preparing => {
                let text = "the command was interrupted before it submitted its transaction";
                (json!({ "outcome": "failed", "detail": { "message": text, "effect": "none" } }), text.to_owned())
            }
            SubmissionStage::ChangingPolicy => {
                let text = format!("the command was interrupted: {UnknownChangeOutcome}");
                (json!({ "outcome": "unknown", "detail": { "message": text, "effect": "unknown" } }), text)
            }
            SubmissionStage::SendingRepeatable => {
                let text = "the command was interrupted, and may have taken effect in part: run it again";
                (json!({ "outcome": "unknown", "detail": { "message": text, "effect": "unknown" } }), text.to_owned())
            }
            SubmissionStage::Submitted(token) => {
                let problem = Problem::new(ProblemKind::OutcomeUnknown, "the command was interrupted");
                let (detail, transaction) = (unknown_outcome_detail(token, &problem), token.transaction().to_string());
                (
                    json!({ "outcome": "unknown", "transaction": transaction, "detail": detail }),
                    unknown_outcome_text(token, &problem),
                )
            }
        };
        drop(if as_json { writeln!(io::stdout(), "{report}") } else { writeln!(io::stderr(), "error: {text}") });
        terminate(signal)
    }
}

/// Awaits a command's first read, which precedes any submission. Explains a delay or a failure that means that the
/// cluster has no quorum.
pub(super) async fn first_contact<T>(mut read: impl Future<Output = anyhow::Result<T>> + Unpin) -> anyhow::Result<T> {
    let result = match tokio::time::timeout(WAITING_NOTICE_DELAY, &mut read).await {
        Ok(result) => result,
        Err(_elapsed) => {
            eprintln!("{WAITING_NOTICE}");
            read.await
        }
    };
    result.map_err(|fault| {
        use ProblemKind::{NoLeader, OutcomeUnknown, StaleRead, Timeout};
        let kind = fault.chain().find_map(|cause| cause.downcast_ref::<Problem>()).map(|problem| problem.kind);
        let summary = "the cluster has no leader or does not respond, so nothing was read or submitted. It needs a \
                       majority of its nodes: check `seriatim status`, and run the command again";
        match matches!(kind, Some(NoLeader | OutcomeUnknown | StaleRead | Timeout)) {
            true => fault.context(Summary(summary.to_owned())),
            false => fault,
        }
    })
}

/// Builds the JSON `detail` field for a transaction whose outcome is unknown.
pub(super) fn unknown_outcome_detail(token: &Unresolved, problem: &Problem) -> Value {
    let (transaction, valid_until) = (token.transaction().to_string(), history::format_log_time(token.valid_until()));
    json!({ "transaction": transaction, "valid_until": valid_until, "problem": json::problem(problem) })
}

pub(super) fn unknown_outcome_text(token: &Unresolved, problem: &Problem) -> String {
    format!(
        "the outcome is unknown: {problem}. The transaction cannot commit after {}. Look it up with `seriatim wallet \
         transaction {}`",
        history::format_log_time(token.valid_until()),
        token.transaction()
    )
}

/// Terminates the process by re-raising the signal, so that a calling shell script also stops instead of making its
/// next payment.
fn terminate(signal: i32) -> ! {
    pkcs11::close_sessions();
    // Do not re-raise the signal when running as PID 1, which cannot be killed by its own signal.
    if std::process::id() != 1 {
        drop(signal_hook::low_level::emulate_default_handler(signal));
    }
    std::process::exit(128 + signal)
}
