//! Tracks how much history the ledger retains. The ledger behaves as if pruned history had never existed.
//!
//! The start of the retained history is recomputed after each batch, from the log and the retention period alone. The
//! start can move only to one of a few candidate batch boundaries, and only once every earlier transaction has expired.
//! A pruned transaction therefore cannot be sequenced again. From protocol 6, a large jump in log time does not count
//! towards the age of the history.
//!
//! From protocol 7, notes and settled terms outlast pruned history. They are retained indefinitely, or for their own
//! retention period.

use std::io::{self, Read, Write};

use borsh::{BorshDeserialize, BorshSerialize};
use ledger::change::DecodedChange;
use ledger::entry::ConfigurationChange;
use ledger::governance::GovernedSettings;
use ledger::protocol::Protocol;
use ledger::setting::Setting;
use ledger::{Limits, LogTime, Sequence};

/// The number of steps into which the retention period is divided. History is pruned one step at a time.
const PRUNING_STEPS_PER_RETENTION_PERIOD: u64 = 32;
/// The maximum number of batch boundaries that are tracked as future pruning points.
const PRUNING_BOUNDARIES_MAX: usize = 256;
/// One hour in milliseconds. The time between two pruning points is treated as a clock jump if it exceeds both one hour
/// and twice their normal spacing.
const HOUR_MS: u64 = 3_600_000;

/// The boundary between two consecutive batches.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
struct BatchBoundary {
    next_batch: u64,
    next_log_position: Sequence,
    /// The log time of the first batch after the boundary.
    log_time: LogTime,
    /// The latest expiry time of all transactions before the boundary.
    latest_transaction_expiry: LogTime,
}

/// The extent of the history that the ledger retains, as derived by a replay.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReplayedHistory {
    history_window: RetentionWindow,
    reference_retention: Option<ReferenceRetention>,
    /// The settings that the governors signed most recently. They are stored here because the snapshot format has no
    /// other field for them.
    governed_settings: Option<GovernedSettings>,
}

/// A sliding window over the log that tracks which batches are still within a retention period.
#[derive(Debug, Clone, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
struct RetentionWindow {
    retention_ms: Option<u64>,
    start_boundary: Option<BatchBoundary>,
    /// The batch boundaries to which the start of the window can later advance, oldest first.
    pruning_boundaries: Vec<BatchBoundary>,
    latest_transaction_expiry: LogTime,
}

/// Tracks how long references (notes) and settled terms are retained. From protocol 7, their retention is separate from
/// that of other history.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
struct ReferenceRetention {
    first_log_position: Sequence,
    window: RetentionWindow,
}

impl ReplayedHistory {
    /// Returns the first retained log position.
    #[must_use]
    pub fn first(&self) -> Sequence {
        self.history_window.first_log_position()
    }

    /// Returns the first log position whose notes and settled terms are retained. It is never after [`Self::first`].
    #[must_use]
    pub fn first_reference(&self) -> Sequence {
        self.reference_retention.as_ref().map_or(self.first(), |references| references.first_log_position)
    }

    /// Returns the first retained batch.
    #[must_use]
    pub fn first_batch(&self) -> u64 {
        self.history_window.start_boundary.map_or(1, |boundary| boundary.next_batch)
    }

    /// Returns whether a transaction with this `valid_until` may already have been sequenced and pruned. If so, the
    /// transaction must not be sequenced.
    #[must_use]
    pub fn may_have_forgotten(&self, valid_until: LogTime) -> bool {
        self.history_window.start_boundary.is_some_and(|boundary| valid_until <= boundary.latest_transaction_expiry)
    }

    /// Returns the limits for sequencing transactions. No transaction may be valid for longer than the history
    /// retention period.
    #[must_use]
    pub fn limits(&self) -> Limits {
        let validity_ms_max = Limits::V1.validity_ms_max.min(self.history_window.retention_ms.unwrap_or(u64::MAX));
        Limits { validity_ms_max, ..Limits::V1 }
    }

    /// Returns the settings that the governors signed most recently, or `None` if the ledger has no governors.
    #[must_use]
    pub const fn governed(&self) -> Option<&GovernedSettings> {
        self.governed_settings.as_ref()
    }

    /// Returns the history retention period in milliseconds, or `None` if history is never pruned.
    pub(crate) const fn history_retention_ms(&self) -> Option<u64> {
        self.history_window.retention_ms
    }

    /// Updates the retained range of history after a batch, and applies any change to the retention periods. `batch`
    /// contains the batch's number, first log position and log time. `latest_expiry` is the latest expiry time of the
    /// batch's transactions.
    pub(crate) fn update_retention_after_batch(
        &mut self,
        protocol: Protocol,
        batch: (u64, Sequence, LogTime),
        latest_expiry: LogTime,
        change: Option<&ConfigurationChange>,
    ) {
        self.enable_reference_retention(protocol);
        self.history_window.advance_after_batch(protocol, batch, latest_expiry);
        if let Some(ReferenceRetention { first_log_position: first, window: period }) = &mut self.reference_retention {
            period.advance_after_batch(protocol, batch, LogTime::ZERO);
            if period.retention_ms.is_some() {
                *first = period.first_log_position().min(self.history_window.first_log_position()).max(*first);
            }
            match change.map(|change| DecodedChange::decode(protocol.max(Protocol::REFERENCES), change)) {
                Some(DecodedChange::Setting(Setting::KeepReferences(retention_ms))) => {
                    period.retention_ms = retention_ms
                }
                Some(DecodedChange::GovernorSigned(signed)) => {
                    let settings = signed.change.after;
                    (self.history_window.retention_ms, period.retention_ms) =
                        (settings.keep_history_ms, settings.keep_references_ms);
                    self.governed_settings = Some(settings);
                }
                Some(DecodedChange::Setting(_) | DecodedChange::Ordinary(_)) | None => {}
            }
        }
        match change {
            Some(ConfigurationChange::KeepHistory(retention_ms)) => self.history_window.retention_ms = *retention_ms,
            Some(ConfigurationChange::RaiseProtocol(raised)) => self.enable_reference_retention(*raised),
            Some(_) | None => {}
        }
    }

    /// Starts retaining references separately from history, once the protocol is 7 or later.
    fn enable_reference_retention(&mut self, protocol: Protocol) {
        if protocol >= Protocol::REFERENCES && self.reference_retention.is_none() {
            self.reference_retention =
                Some(ReferenceRetention { first_log_position: self.first(), window: RetentionWindow::default() });
        }
    }
}

// The first byte identifies the format. Before protocol 7, only the history window is encoded, and the byte is 0 or 1.
// From protocol 7 the byte is 7, or 8 on a ledger with governors. Older binaries, which would wrongly prune references,
// cannot decode these newer formats.
impl BorshSerialize for ReplayedHistory {
    fn serialize<W: Write>(&self, writer: &mut W) -> io::Result<()> {
        match (&self.reference_retention, &self.governed_settings) {
            (None, _) => self.history_window.serialize(writer),
            (Some(references), None) => (Protocol::REFERENCES, &self.history_window, references).serialize(writer),
            (Some(references), Some(governed)) => {
                (Protocol::GOVERNORS, &self.history_window, references, governed).serialize(writer)
            }
        }
    }
}

impl BorshDeserialize for ReplayedHistory {
    fn deserialize_reader<R: Read>(reader: &mut R) -> io::Result<Self> {
        let format_byte = u8::deserialize_reader(reader)?;
        let has_governors = format_byte == Protocol::GOVERNORS.number();
        if format_byte == Protocol::REFERENCES.number() || has_governors {
            let (history, references) = BorshDeserialize::deserialize_reader(reader)?;
            let signed_settings = has_governors.then(|| GovernedSettings::deserialize_reader(reader)).transpose()?;
            return Ok(Self {
                history_window: history,
                reference_retention: Some(references),
                governed_settings: signed_settings,
            });
        }
        Ok(Self {
            history_window: RetentionWindow::deserialize_reader(&mut [format_byte].as_slice().chain(reader))?,
            ..Self::default()
        })
    }
}

impl RetentionWindow {
    fn first_log_position(&self) -> Sequence {
        self.start_boundary.map(|boundary| boundary.next_log_position).unwrap_or_default()
    }

    fn advance_after_batch(
        &mut self,
        protocol: Protocol,
        (batch, next_position, log_time): (u64, Sequence, LogTime),
        latest_expiry: LogTime,
    ) {
        let current = BatchBoundary {
            next_batch: batch,
            next_log_position: next_position,
            log_time,
            latest_transaction_expiry: self.latest_transaction_expiry,
        };
        self.latest_transaction_expiry = self.latest_transaction_expiry.max(latest_expiry);
        match self.retention_ms {
            None => self.pruning_boundaries.clear(),
            Some(retention_ms) => self.prune(protocol, current, retention_ms),
        }
    }

    fn prune(&mut self, protocol: Protocol, current: BatchBoundary, retention_ms: u64) {
        let step = retention_ms.checked_div(PRUNING_STEPS_PER_RETENTION_PERIOD).unwrap_or_default();
        let is_due =
            self.pruning_boundaries.last().is_none_or(|last| last.log_time.plus_millis(step) <= current.log_time);
        if is_due && self.pruning_boundaries.len() < PRUNING_BOUNDARIES_MAX {
            self.pruning_boundaries.push(current);
        }
        let is_prunable = |boundary: &&BatchBoundary| {
            boundary.log_time.plus_millis(retention_ms) <= current.log_time
                && boundary.latest_transaction_expiry <= current.log_time
        };
        let mut prunable_count = self.pruning_boundaries.iter().take_while(is_prunable).count();
        if protocol >= Protocol::LEAPS_PRUNE_NOTHING && prunable_count > 0 {
            prunable_count = prunable_count.min(
                self.pruning_boundary_ages_ms(current.log_time, step)
                    .iter()
                    .filter(|age| **age >= retention_ms)
                    .count(),
            );
        }
        self.start_boundary = self.pruning_boundaries.drain(..prunable_count).next_back().or(self.start_boundary);
    }

    /// Returns the age of each candidate pruning boundary in milliseconds, newest first. Large jumps in log time are
    /// discounted: the latest jump adds nothing to the age, and each earlier jump adds `step`.
    fn pruning_boundary_ages_ms(&self, now: LogTime, step: u64) -> Vec<u64> {
        let mut ages: Vec<u64> = Vec::new();
        let (mut later, mut leap_duration) = (now, 0);
        for boundary in self.pruning_boundaries.iter().rev() {
            let gap = later.unix_millis().saturating_sub(boundary.log_time.unix_millis());
            let is_leap = gap > HOUR_MS && gap > step.saturating_mul(2);
            ages.push(match ages.last() {
                None => gap,
                Some(age) if is_leap => age.saturating_add(std::mem::replace(&mut leap_duration, step)),
                Some(age) => age.saturating_add(gap),
            });
            later = boundary.log_time;
        }
        ages
    }
}

/// A compatibility alias for [`ReplayedHistory`], which had this name in release 0.1.0.
#[deprecated = "use `ReplayedHistory`"]
pub type KeptHistory = ReplayedHistory;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retained_history_matches_the_ledger_across_jumps_in_log_time() {
        let gaps = [1, 400, 9_000, HOUR_MS, HOUR_MS + 1, 30 * HOUR_MS, 9_600 * HOUR_MS];
        for (retention_ms, protocol) in [10_000, 5 * HOUR_MS, 720 * HOUR_MS].into_iter().flat_map(|retention_ms| {
            [Protocol::NOTES, Protocol::LEAPS_PRUNE_NOTHING].map(|protocol| (Some(retention_ms), protocol))
        }) {
            let mut replayed = ReplayedHistory {
                history_window: RetentionWindow { retention_ms, ..RetentionWindow::default() },
                ..ReplayedHistory::default()
            };
            let mut ledger_history = ledger::history::KeptHistory::default();
            let mut time = LogTime::ZERO;
            for batch in 1..3_000_u64 {
                let [drawn, ..] = batch.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes();
                time = time.plus_millis(gaps.get(usize::from(drawn % 16)).copied().unwrap_or(700));
                let (batch_start, expired_by) = ((batch, Sequence::new(batch), time), time.plus_millis(5_000));
                replayed.update_retention_after_batch(protocol, batch_start, expired_by, None);
                ledger_history.advance_under(protocol, batch_start, expired_by, retention_ms);
                assert_eq!(
                    replayed.first_batch(),
                    ledger_history.beginning().batch,
                    "{retention_ms:?}, {protocol}, batch {batch}"
                );
            }
            assert!(replayed.first_batch() > 2_000);
        }
    }
}
