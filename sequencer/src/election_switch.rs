//! Switches openraft's elections on and off, following the deadline that [`crate::elections`] computes.

use std::time::Duration;

use futures::future::OptionFuture;
use tokio::time::sleep;

use crate::Sequencer;

/// Allows elections whenever this node may campaign. Returns when openraft stops.
pub(crate) async fn run(sequencer: Sequencer) {
    let backoff = &sequencer.log().election_backoff;
    let switch = sequencer.raft().runtime_config();
    let mut leadership = sequencer.watch_leadership();
    loop {
        let delay = backoff.campaign_delay(sequencer.leader_silence(), sequencer.latest_log_sync_time(Duration::MAX));
        let may_campaign = delay == Some(Duration::ZERO);
        if switch.is_elect_enabled() != may_campaign {
            switch.elect(may_campaign);
        }
        // A message from a leader postpones a last-resort candidate's deadline without a notification.
        let poll_interval = backoff.is_last_resort_candidate().then_some(sequencer.options().heartbeat_interval);
        let pause = if may_campaign { poll_interval } else { delay };
        // Every branch is cancellation safe, because the deadline is computed again from the current state.
        tokio::select! {
            biased;
            changed = leadership.changed() => {
                if changed.is_err() {
                    return;
                }
            }
            () = backoff.changed.notified() => {}
            Some(()) = OptionFuture::from(pause.map(sleep)) => {}
        }
    }
}
