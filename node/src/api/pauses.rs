//! Logs the cause whenever commits stall. The message identifies the processing stage that is blocked, and any slow
//! operations in this process.

use std::time::Duration;

use seams::stages::{self, Stage};
use sequencer::Status;
use tokio::time::{Instant, sleep};

use crate::replica::Replica;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(200);
/// The shortest pause in commits that is logged. A pause is logged again whenever its length has quadrupled.
const LOGGED_COMMIT_PAUSE_MIN: Duration = Duration::from_secs(1);

/// Samples the replica's progress and logs pauses in commits. Never returns.
pub(super) async fn log_commit_pauses(replica: &Replica) {
    let (mut applied, mut pending_since, mut log_after) = (None, None::<Instant>, LOGGED_COMMIT_PAUSE_MIN);
    loop {
        let slept_at = Instant::now();
        sleep(SAMPLE_INTERVAL).await;
        let overslept = slept_at.elapsed().saturating_sub(SAMPLE_INTERVAL);
        if overslept > LOGGED_COMMIT_PAUSE_MIN {
            tracing::warn!(
                "this process did not run for {overslept:.1?}: check for CPU throttling, swapping or a paused machine"
            );
        }
        let status = replica.sequencer().status();
        let mut slow = stages::activities();
        slow.retain(|activity| activity.began.elapsed() > LOGGED_COMMIT_PAUSE_MIN / 2);
        slow.dedup_by_key(|activity| activity.description);
        let is_slow = |stage| slow.iter().any(|activity| activity.stage == stage);
        let cause = commit_pause_cause(
            &status,
            replica.sequencer().has_active_leader(),
            replica.gateway().queued_transaction_count() > 0,
            is_slow,
        );
        let has_advanced = std::mem::replace(&mut applied, status.last_applied) != status.last_applied;
        let pause_duration = pending_since.map(|since| since.elapsed()).unwrap_or_default();
        match cause.filter(|_| !has_advanced && pending_since.is_some()) {
            Some((stage, reason)) if pause_duration >= log_after => {
                let steps = slow
                    .iter()
                    .map(|it| format!("{}: {} for {:.1?}", it.stage.name(), it.description, it.began.elapsed()));
                let slow_steps = steps.reduce(|all, step| format!("{all}; {step}"));
                tracing::warn!(
                    stage = stage.name(),
                    slow_steps,
                    "commits have paused for {pause_duration:.1?}, waiting for {reason}"
                );
                log_after = pause_duration * 4;
            }
            Some(_) => {}
            None => {
                if log_after > LOGGED_COMMIT_PAUSE_MIN && has_advanced {
                    tracing::info!("commits resumed after {pause_duration:.1?}");
                }
                (pending_since, log_after) = (cause.map(|_| Instant::now()), LOGGED_COMMIT_PAUSE_MIN);
            }
        }
    }
}

/// Returns the processing stage that is blocking commits and a description of the cause, or `None` if no work is
/// pending.
fn commit_pause_cause(
    status: &Status,
    has_leader: bool,
    has_submissions: bool,
    is_slow: impl Fn(Stage) -> bool,
) -> Option<(Stage, &'static str)> {
    let [applied, committed] = [status.last_applied, status.last_committed].map(|id| id.map(|id| id.index));
    let has_entries = status.last_log_index > applied;
    let causes = [
        (is_slow(Stage::LogWrite), Stage::LogWrite, "the log's disk"),
        (committed > applied && is_slow(Stage::Apply), Stage::Apply, "a flush to make room in memory"),
        (committed > applied, Stage::Apply, "reads from the tables or a CPU"),
        (!has_leader, Stage::Replication, "a leader that has a quorum"),
        (has_entries, Stage::Replication, "a majority to store the entries"),
        (is_slow(Stage::Validation), Stage::Validation, "certificates from validators"),
        (true, Stage::Replication, "entries from the leader"),
    ];
    let (_, stage, reason) = causes.into_iter().find(|(applies, ..)| *applies)?;
    (has_entries || has_submissions).then_some((stage, reason))
}

#[cfg(test)]
mod tests {
    use sequencer::EntryId;

    use super::*;

    #[test]
    fn the_cause_is_the_stage_of_the_oldest_pending_work() {
        let id = |index| Some(EntryId { term: 1, node: 1, index });
        for (last_log, committed, has_leader, has_submissions, slow, expected) in [
            (5, 5, false, false, Stage::LogWrite, None),
            (6, 5, true, true, Stage::LogWrite, Some("the log's disk")),
            (7, 6, true, false, Stage::Apply, Some("a flush to make room in memory")),
            (7, 6, true, true, Stage::Flush, Some("reads from the tables or a CPU")),
            (5, 5, false, true, Stage::Flush, Some("a leader that has a quorum")),
            (6, 5, true, true, Stage::Validation, Some("a majority to store the entries")),
            (5, 5, true, true, Stage::Validation, Some("certificates from validators")),
            (5, 5, true, true, Stage::Flush, Some("entries from the leader")),
        ] {
            let status = Status {
                last_log_index: Some(last_log),
                last_committed: id(committed),
                last_applied: id(5),
                ..Status::default()
            };
            let found = commit_pause_cause(&status, has_leader, has_submissions, |stage| stage == slow);
            assert_eq!(found.map(|(_, reason)| reason), expected);
        }
    }
}
