//! Wire conversions for balances, balance changes and log positions.

use ledger::books::{AssetBalance, AssetBalances, BalanceChange, BalanceChangeEvent, EventSource};
use ledger::{Hash, Head, LogTime, Sequence};

use super::events::{asset, asset_to_wire, event_from_wire, event_to_wire};
use super::fields::{decode_canonical, encode_canonical, id_to_bytes, identifier, parse_field, require_field};
use super::{ConversionFault, Doubt, parties};
use crate::wire::find_position_request::After;
use crate::{Problem, wire};

/// The maximum number of settlement references in one lookup. Even if every settlement has 64 legs, the response is
/// only a few megabytes.
pub const REFERENCES_PER_LOOKUP_MAX: usize = 256;

/// The events of one batch that match a subscription, with the balance changes that they caused.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BatchChanges {
    /// The head of the ledger after the batch was applied.
    pub head: Head,
    /// The batch's matching events. Empty if the message only reports how far the subscription has advanced.
    pub events: Vec<BalanceChangeEvent>,
}

/// An owner's balances.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Balances {
    /// The head at which the balances were read.
    pub head: Head,
    /// The balance of each asset. Assets that the owner does not hold are omitted.
    pub balances_by_asset: AssetBalances,
}

/// A position in the log at the boundary between two batches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogPosition {
    /// The number of the last batch before this log position.
    pub batch: u64,
    /// The number of transactions in the log up to and including `batch`.
    pub log_size: Sequence,
    /// The Merkle root of the log after `batch`.
    pub log_root: Hash,
    /// The log time of `batch`, or of the next batch if `batch` has been pruned.
    pub log_time: LogTime,
    /// The newest head at the time of the lookup.
    pub newest_head: Head,
}

impl LogPosition {
    /// Finds the requested position among the batches from `earliest` to `newest`. `read` returns a batch's head and
    /// its number of transactions.
    ///
    /// # Errors
    /// If the position is not retained, or a read fails.
    pub fn resolve_request(
        request: wire::FindPositionRequest,
        (earliest, newest): (u64, Head),
        read: impl Fn(u64) -> Result<(Head, usize), Problem>,
        root_at: impl FnOnce(Sequence) -> Result<Hash, Problem>,
    ) -> Result<Self, Problem> {
        let (mut batch, mut last) = (earliest - 1, newest.batch);
        match request.after {
            None => {}
            Some(After::Batch(requested)) if (batch..=last).contains(&requested) => batch = requested,
            Some(After::Batch(_)) => return Err(Problem::position_unavailable(earliest)),
            Some(After::TimeMs(time)) => {
                while batch < last {
                    let middle = (batch + last).div_ceil(2);
                    if read(middle)?.0.log_time.unix_millis() <= time { batch = middle } else { last = middle - 1 }
                }
                if (1..earliest).contains(&batch) {
                    return Err(Problem::position_unavailable(earliest));
                }
            }
        }
        let (head, transactions) = if batch == newest.batch { (newest, 0) } else { read(batch.max(earliest))? };
        let Head { mut size, mut log_root, log_time, .. } = head;
        if head.batch > batch {
            size = Sequence::new(size.get().saturating_sub(transactions.try_into().unwrap_or(u64::MAX)));
            log_root = if size.get() == 0 { ledger::merkle::empty_root() } else { root_at(size)? };
        }
        Ok(Self { batch, log_size: size, log_root, log_time, newest_head: newest })
    }
}

impl From<LogPosition> for wire::LogPosition {
    fn from(LogPosition { batch, log_size: size, log_root, log_time, newest_head: newest }: LogPosition) -> Self {
        Self {
            batch,
            size: size.get(),
            log_root: id_to_bytes(&log_root),
            log_time_ms: log_time.unix_millis(),
            newest: encode_canonical(&newest),
        }
    }
}

impl TryFrom<&wire::LogPosition> for LogPosition {
    type Error = ConversionFault;

    fn try_from(wire: &wire::LogPosition) -> Result<Self, ConversionFault> {
        Ok(Self {
            batch: wire.batch,
            log_size: Sequence::new(wire.size),
            log_root: identifier("log_root", &wire.log_root)?,
            log_time: LogTime::from_unix_millis(wire.log_time_ms),
            newest_head: decode_canonical("newest", &wire.newest)?,
        })
    }
}

impl From<&Balances> for wire::Balances {
    fn from(Balances { head, balances_by_asset: assets }: &Balances) -> Self {
        let balances = assets.iter().map(|(asset, balance)| wire::Balance {
            asset: Some(asset_to_wire(asset)),
            free: balance.free.to_string(),
            locked: balance.locked.to_string(),
        });
        Self { head: encode_canonical(head), balances: balances.collect() }
    }
}

impl TryFrom<&wire::Balances> for Balances {
    type Error = ConversionFault;

    fn try_from(wire: &wire::Balances) -> Result<Self, ConversionFault> {
        let balance = |wire: &wire::Balance| {
            let (free, locked) = (parse_field("free", &wire.free)?, parse_field("locked", &wire.locked)?);
            Ok((asset(wire.asset.as_ref())?, AssetBalance { free, locked }))
        };
        Ok(Self {
            head: decode_canonical("head", &wire.head)?,
            balances_by_asset: wire.balances.iter().map(balance).collect::<Result<_, _>>()?,
        })
    }
}

impl From<&BatchChanges> for wire::BatchChanges {
    fn from(batch: &BatchChanges) -> Self {
        let change = |change: &BalanceChange| wire::HoldingChange {
            party: id_to_bytes(&change.party),
            asset: Some(asset_to_wire(&change.asset)),
            units: change.units.to_string(),
            locked_until_ms: change.locked_until.map(LogTime::unix_millis),
        };
        let events = batch.events.iter().map(|it| wire::ChangeEvent {
            event: Some(event_to_wire(&it.event)),
            source: it.source.name().to_owned(),
            parties: it.parties.iter().map(id_to_bytes).collect(),
            changes: it.changes.iter().map(change).collect(),
        });
        Self { head: encode_canonical(&batch.head), events: events.collect() }
    }
}

impl TryFrom<&wire::BatchChanges> for BatchChanges {
    type Error = ConversionFault;

    fn try_from(wire: &wire::BatchChanges) -> Result<Self, ConversionFault> {
        let head: Head = decode_canonical("head", &wire.head)?;
        let events: Vec<_> = wire.events.iter().map(change_event_from_wire).collect::<Result<_, _>>()?;
        if events.iter().any(|it| it.event.sequence >= head.size) {
            return Err(ConversionFault::new("head", Doubt::Contradicts("events")));
        }
        Ok(Self { head, events })
    }
}

fn change_event_from_wire(wire: &wire::ChangeEvent) -> Result<BalanceChangeEvent, ConversionFault> {
    let change = |wire: &wire::HoldingChange| {
        Ok(BalanceChange {
            party: identifier("party", &wire.party)?,
            asset: asset(wire.asset.as_ref())?,
            units: parse_field("units", &wire.units)?,
            locked_until: wire.locked_until_ms.map(LogTime::from_unix_millis),
        })
    };
    Ok(BalanceChangeEvent {
        event: event_from_wire(require_field("event", wire.event.as_ref())?)?,
        source: require_field("source", EventSource::ALL.into_iter().find(|source| source.name() == wire.source))?,
        parties: parties("parties", &wire.parties)?,
        changes: wire.changes.iter().map(change).collect::<Result<_, _>>()?,
    })
}
