//! Measures how much each member submits, for the metrics of a node that admits only callers with a certificate.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use seams::sync::Mutex;
use tokio::time::Instant;

/// The number of members that the metrics show.
const HEAVIEST_MEMBER_COUNT: usize = 10;
/// Members are ranked by their load in the current and the previous period of this length.
const RANKING_PERIOD: Duration = Duration::from_secs(60);
/// The maximum length of a member's label, in characters.
const LABEL_LENGTH_MAX: usize = 100;

/// The recent load of each certificate subject. Only the CA can add subjects, and idle ones are removed.
#[derive(Debug, Default)]
pub(super) struct MemberLoads(Mutex<Loads>);

#[derive(Debug, Default)]
struct Loads {
    period_started_at: Option<Instant>,
    by_subject: BTreeMap<Arc<str>, Load>,
}

#[derive(Debug, Default)]
struct Load {
    total: u64,
    in_current_period: u64,
    in_previous_period: u64,
}

impl MemberLoads {
    /// Adds `pieces`, which are units of one transaction or 4 KiB, to a member's load.
    pub(super) fn record(&self, subject: &Arc<str>, pieces: u32) {
        let mut loads = self.0.lock();
        loads.start_due_period();
        let load = loads.by_subject.entry(Arc::clone(subject)).or_default();
        load.total += u64::from(pieces);
        load.in_current_period += u64::from(pieces);
    }

    /// Returns the labels and totals of the members with the highest recent load.
    pub(super) fn heaviest(&self) -> BTreeMap<String, u64> {
        let mut loads = self.0.lock();
        loads.start_due_period();
        let mut ranked = Vec::from_iter(&loads.by_subject);
        ranked.sort_by_key(|(_, load)| std::cmp::Reverse(load.in_current_period + load.in_previous_period));
        let mut totals = BTreeMap::new();
        for (subject, load) in ranked.into_iter().take(HEAVIEST_MEMBER_COUNT) {
            *totals.entry(subject.chars().take(LABEL_LENGTH_MAX).collect()).or_default() += load.total;
        }
        totals
    }
}

impl Loads {
    fn start_due_period(&mut self) {
        if self.period_started_at.is_some_and(|start| start.elapsed() < RANKING_PERIOD) {
            return;
        }
        self.period_started_at = Some(Instant::now());
        self.by_subject.retain(|_, load| {
            load.in_previous_period = std::mem::take(&mut load.in_current_period);
            load.in_previous_period > 0
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_the_ten_members_with_the_highest_recent_load_are_shown() {
        let loads = MemberLoads::default();
        (1..=50).for_each(|number| loads.record(&format!("CN={number}").into(), number));
        assert_eq!(Vec::from_iter(loads.heaviest().into_values()), Vec::from_iter(41..=50));
        for _period in 0..2 {
            tokio::time::advance(RANKING_PERIOD).await;
            loads.record(&"CN=1".into(), 2);
        }
        assert_eq!(loads.heaviest(), BTreeMap::from([("CN=1".to_owned(), 5)]));
    }
}
