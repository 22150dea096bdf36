//! The movement store: an SQLite database of each party's balance changes, from which statements are generated. A
//! single worker reads and writes it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use borsh::{BorshDeserialize, BorshSerialize};
use ledger::books::{AssetBalance, AssetBalances, add_to_balance};
use ledger::identifier::canonical_bytes;
use ledger::{AssetType, Head, LogTime, Party, Sequence};
use proto::{Problem, ProblemKind};
use rusqlite::{Connection, OptionalExtension, Params, Result, params};

use super::movement::Posting;
use crate::base::disk::DeskDisk;
use crate::base::error::{DeskFault, report_storage_failure};
use crate::base::sqlite::{Database, Schema, decode_first_column, in_transaction, is_locked, rename, to_sql_integer};
use crate::history::journal::HistoryPoint;
use crate::model::record::format_rfc3339;

/// The movement store's file name in the data directory.
const FILE_NAME: &str = "movements.sqlite";
const SCHEMA: Schema = Schema {
    worker_name: "movements",
    migrations: &[TABLES_SQL],
    describe_error: |fault| format!("{fault}. {CORRUPTION_ADVICE}"),
};
/// The interval between retained checkpoints (ledger heads) while there are no movements. After a restore, at most an
/// hour of history then has to be reread.
const IDLE_CHECKPOINT_INTERVAL_MS: u64 = 3_600_000;

const TABLES_SQL: &str = "
    -- The point from which recording resumes.
    CREATE TABLE progress (one INTEGER PRIMARY KEY, next BLOB NOT NULL);
    -- `behind` is the resume point of a party that is still catching up.
    CREATE TABLE parties (party BLOB PRIMARY KEY, behind BLOB) WITHOUT ROWID;
    -- Heads of the recorded history, each with the tag of its cluster incarnation.
    CREATE TABLE heads (batch INTEGER PRIMARY KEY, idle_period INTEGER, checkpoint BLOB NOT NULL);
    -- The movements of a party in one transaction.
    CREATE TABLE postings (party BLOB NOT NULL, time INTEGER NOT NULL, sequence INTEGER NOT NULL, posting BLOB NOT NULL);
    CREATE UNIQUE INDEX postings_by_party ON postings (party, time, sequence);
    -- The running total of postings up to a batch, keyed by the batch's last transaction that changed the total.
    CREATE TABLE sums (
        party BLOB, asset BLOB, time INTEGER, sequence INTEGER, sum BLOB NOT NULL, PRIMARY KEY (party, asset, time, sequence)
    ) WITHOUT ROWID;
    -- Ranges that the ledger pruned before they were recorded, keyed by their first batch.
    CREATE TABLE gaps (party BLOB, batch INTEGER, gap BLOB NOT NULL, PRIMARY KEY (party, batch)) WITHOUT ROWID;
";

const CORRUPTION_ADVICE: &str = "If the file is corrupt, restore it from a backup. Alternatively, move it away with its \
    -wal and -shm files, and the desk rebuilds it from the history that the ledger retains";

/// A ledger head up to which history was read, and the hash of the cluster's incarnation at that time. The recorder
/// uses checkpoints to detect a rollback of the ledger.
pub(super) type LedgerHeadCheckpoint = (Head, u64);

/// A point in the ledger's history, as a log time and a log position. Log time never decreases, so sorting by either
/// field gives the same order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct HistoryBoundary(pub(super) LogTime, pub(super) Sequence);

impl HistoryBoundary {
    /// Returns the point before all transactions that have this log time.
    pub(super) const fn from_time(time: LogTime) -> Self {
        Self(time, Sequence::new(0))
    }

    pub(super) const fn from_point(point: &HistoryPoint) -> Self {
        Self(point.time, point.sequence)
    }

    fn sql_key(self) -> (i64, i64) {
        (to_sql_integer(self.0.unix_millis()), to_sql_integer(self.1.get()))
    }
}

/// A range of batches that the ledger pruned before the desk had recorded a party's movements. The encoding is part of
/// the movement store's format.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct MovementGap {
    /// The start of the pruned range of history.
    pub from: HistoryPoint,
    /// The end of the pruned range of history.
    pub until: HistoryPoint,
    /// The net change of the missing movements, or `None` until it is computed from the ledger's state. Statements wait
    /// until then.
    pub(super) net_change: Option<AssetBalances>,
}

impl MovementGap {
    /// Whether `time` is inside the gap, so that the balances at that time are unknown.
    pub(super) fn covers(&self, time: LogTime) -> bool {
        self.from.time < time && time <= self.until.time
    }
}

/// How far the movements of the followed parties have been recorded.
#[derive(Debug)]
pub(super) struct RecordingProgress {
    pub(super) resume_point: HistoryPoint,
    /// The parties whose movements are recorded up to `resume_point`, and so need no backfill.
    pub(super) up_to_date_parties: BTreeSet<Party>,
    /// The parties that are furthest behind, and the point at which their recording continues.
    pub(super) next_backfill: Option<(HistoryPoint, BTreeSet<Party>)>,
    /// The up-to-date parties that have a gap of pruned history whose net balance change is not computed yet.
    pub(super) parties_with_unresolved_gap: BTreeSet<Party>,
}

/// Whether movements are being recorded for the parties that are up to date, or backfilled for parties that are behind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RecordingMode {
    UpToDate,
    Backfill,
}

#[derive(Debug)]
pub(crate) struct MovementStore {
    database: Database,
}

impl MovementStore {
    /// Opens the store. With `set_aside_at`, an existing file is renamed with that timestamp, and a new store is
    /// created.
    pub(crate) fn open(
        disk: &dyn DeskDisk,
        directory: &Path,
        set_aside_at: Option<LogTime>,
    ) -> Result<Self, DeskFault> {
        let path = &directory.join(FILE_NAME);
        match set_aside_at {
            // If the database was deleted, move its leftover write-ahead log aside, because SQLite would apply that log
            // to the new database.
            _ if !disk.exists(path) => rename(disk, path, &path.with_extension("deleted.sqlite"))?,
            Some(now) => {
                rename(
                    disk,
                    path,
                    &path.with_extension(format!("until-{}.sqlite", format_rfc3339(now).replace(':', "-"))),
                )?;
            }
            None => {}
        }
        Database::open(disk, path, &SCHEMA, |_connection, _format| Ok(())).map(|(database, ())| Self { database })
    }

    /// Runs a job in its own database transaction, after all previously submitted jobs.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce(&MovementTables<'_>) -> Result<T> + Send + 'static,
    ) -> Result<T, Problem> {
        let result = self.database.run(|connection| in_transaction(connection, |it| job(&MovementTables(it))));
        result.await.map_err(|error| report_storage_failure(FILE_NAME, error))?.map_err(|fault| {
            match is_locked(&fault) {
                true => Problem::new(
                    ProblemKind::Overloaded,
                    format!("another process has locked the desk's {FILE_NAME}: release that lock"),
                ),
                false => report_storage_failure(FILE_NAME, format!("{fault}. {CORRUPTION_ADVICE}")),
            }
        })
    }
}

#[derive(Debug)]
pub(super) struct MovementTables<'a>(&'a Connection);

/// Queries that read the movement store.
impl MovementTables<'_> {
    /// Returns a party's balances just before the given point in history, which must not be inside a range that was
    /// pruned before it was recorded.
    pub(super) fn balances(&self, party: &Party, boundary: HistoryBoundary) -> Result<AssetBalances> {
        let (mut balances, mut after) = (AssetBalances::new(), Vec::new());
        let next_asset = "SELECT asset FROM sums WHERE party = ? AND asset > ? ORDER BY asset LIMIT 1";
        while let Some(asset) = self.query_one::<AssetType>(next_asset, params![party.as_bytes(), after])? {
            add_to_balance(&mut balances, asset, self.running_total(party, &asset, boundary)?);
            after = canonical_bytes(&asset);
        }
        let earlier_gaps =
            self.gaps(party)?.into_iter().filter(|gap| HistoryBoundary::from_point(&gap.until) <= boundary);
        earlier_gaps
            .filter_map(|gap| gap.net_change)
            .flatten()
            .for_each(|(asset, change)| add_to_balance(&mut balances, asset, change));
        Ok(balances)
    }

    /// Calls `visit` with each of a party's postings in the range, in log order, until `visit` returns `false`.
    pub(super) fn visit_postings(
        &self,
        party: &Party,
        (from, to): (HistoryBoundary, HistoryBoundary),
        mut visit: impl FnMut(Posting) -> bool,
    ) -> Result<()> {
        let mut statement = self.0.prepare_cached(
            "SELECT posting FROM postings WHERE party = ? AND (time, sequence) >= (?, ?) AND (time, sequence) < (?, ?)
             ORDER BY time, sequence",
        )?;
        let (from, to) = (from.sql_key(), to.sql_key());
        for posting in
            statement.query_map(params![party.as_bytes(), from.0, from.1, to.0, to.1], decode_first_column)?
        {
            if !visit(posting?) {
                break;
            }
        }
        Ok(())
    }

    /// Returns the ranges of history that the ledger pruned before the party's movements were recorded, oldest first.
    pub(super) fn gaps(&self, party: &Party) -> Result<Vec<MovementGap>> {
        let mut statement = self.0.prepare_cached("SELECT gap FROM gaps WHERE party = ? ORDER BY batch")?;
        statement.query_map([party.as_bytes()], decode_first_column)?.collect()
    }

    /// Whether the store can determine a party's balances after `batch`.
    pub(super) fn knows_balances_after_batch(&self, party: &Party, batch: u64) -> Result<bool> {
        let query = "SELECT coalesce(behind, next) FROM parties, progress WHERE party = ?";
        let hides =
            |gap: &MovementGap| gap.from.batch <= batch && (gap.net_change.is_none() || batch + 1 < gap.until.batch);
        Ok(self.query_one::<HistoryPoint>(query, [party.as_bytes()])?.is_some_and(|next| next.batch > batch)
            && !self.gaps(party)?.iter().any(hides))
    }

    /// Returns the newest checkpoint before `batch`, if any.
    pub(super) fn checkpoint_before(&self, batch: u64) -> Result<Option<LedgerHeadCheckpoint>> {
        self.query_one(
            "SELECT checkpoint FROM heads WHERE batch < ? ORDER BY batch DESC LIMIT 1",
            [to_sql_integer(batch)],
        )
    }

    fn running_total(&self, party: &Party, asset: &AssetType, boundary: HistoryBoundary) -> Result<AssetBalance> {
        let query = "SELECT sum FROM sums WHERE party = ? AND asset = ? AND (time, sequence) < (?, ?)
                     ORDER BY time DESC, sequence DESC LIMIT 1";
        let (time, sequence) = boundary.sql_key();
        Ok(self
            .query_one(query, params![party.as_bytes(), canonical_bytes(asset), time, sequence])?
            .unwrap_or_default())
    }

    fn resume_point(&self) -> Result<Option<HistoryPoint>> {
        self.query_one("SELECT next FROM progress", [])
    }

    /// Returns each party with the point at which its backfill continues, or `None` if the party is up to date.
    fn backfill_points(&self) -> Result<BTreeMap<Party, Option<HistoryPoint>>> {
        let mut parties = BTreeMap::new();
        for party in self.0.prepare_cached("SELECT party FROM parties")?.query_map([], decode_first_column::<Party>)? {
            let (party, query) = (party?, "SELECT behind FROM parties WHERE party = ? AND behind IS NOT NULL");
            parties.insert(party, self.query_one(query, [party.as_bytes()])?);
        }
        Ok(parties)
    }

    fn query_one<T: BorshDeserialize>(&self, query: &str, values: impl Params) -> Result<Option<T>> {
        self.0.prepare_cached(query)?.query_row(values, decode_first_column).optional()
    }
}

/// Operations that modify the movement store.
impl MovementTables<'_> {
    /// Initialises a new store to start after the checkpoint's head. Parties with earlier history are backfilled
    /// separately.
    pub(super) fn initialise(&self, checkpoint: &LedgerHeadCheckpoint) -> Result<()> {
        if self.resume_point()?.is_some() {
            return Ok(());
        }
        self.add_checkpoint(checkpoint, false)?;
        self.set_resume_point(&HistoryPoint::after_head(&checkpoint.0))
    }

    /// Sets the parties whose movements are recorded from now on. `new_parties` have newly generated keys, and so need
    /// no backfill.
    pub(super) fn set_recorded_parties(
        &self,
        followed_parties: &BTreeSet<Party>,
        new_parties: &BTreeSet<Party>,
    ) -> Result<RecordingProgress> {
        let (next, known) = (self.resume_point()?.unwrap_or(HistoryPoint::BEGINNING), self.backfill_points()?);
        for (party, _) in known.iter().filter(|(party, behind)| behind.is_none() && !followed_parties.contains(party)) {
            self.set_backfill_point(party, Some(&next))?;
        }
        let (mut up_to_date, mut with_unresolved_gap, mut behind) = (BTreeSet::new(), BTreeSet::new(), BTreeMap::new());
        for party in followed_parties {
            let backfill_start = (!new_parties.contains(party)).then_some(HistoryPoint::BEGINNING);
            let point = known.get(party).copied().unwrap_or(backfill_start).filter(|point| point.batch < next.batch);
            if known.get(party) != Some(&point) {
                self.set_backfill_point(party, point.as_ref())?;
            }
            if let Some(point) = point {
                behind.entry(point.batch).or_insert((point, BTreeSet::new())).1.insert(*party);
                continue;
            }
            up_to_date.insert(*party);
            with_unresolved_gap.extend(self.unresolved_gap(party)?.map(|_| *party));
        }
        Ok(RecordingProgress {
            resume_point: next,
            up_to_date_parties: up_to_date,
            next_backfill: behind.into_values().next(),
            parties_with_unresolved_gap: with_unresolved_gap,
        })
    }

    /// Removes parties that have never had a movement.
    pub(super) fn forget(&self, parties: &BTreeSet<Party>) -> Result<()> {
        let statement = "DELETE FROM parties WHERE party = ?1 AND NOT EXISTS (SELECT 1 FROM postings WHERE party = ?1)";
        parties.iter().try_for_each(|party| self.execute(statement, [party.as_bytes()]).map(drop))
    }

    /// Appends postings, which must be in log order.
    pub(super) fn add_postings(&self, postings: &[(Party, Posting)]) -> Result<()> {
        let mut changes = BTreeMap::<_, BTreeMap<u64, (HistoryBoundary, AssetBalance)>>::new();
        for (party, posting) in postings {
            let cut = HistoryBoundary(posting.time, posting.sequence);
            let row = params![party.as_bytes(), cut.sql_key().0, cut.sql_key().1, canonical_bytes(posting)];
            self.execute("INSERT INTO postings VALUES (?, ?, ?, ?)", row)?;
            for movement in &posting.movements {
                let batches = changes.entry((party, movement.asset)).or_default();
                let (last, change) = batches.entry(posting.batch).or_insert((cut, AssetBalance::default()));
                *last = cut;
                *change += movement.change;
            }
        }
        for ((party, asset), batches) in changes {
            let mut sum =
                self.running_total(party, &asset, HistoryBoundary::from_time(LogTime::from_unix_millis(u64::MAX)))?;
            for (cut, change) in batches.into_values() {
                sum += change;
                let (time, sequence) = cut.sql_key();
                let row = params![party.as_bytes(), canonical_bytes(&asset), time, sequence, canonical_bytes(&sum)];
                self.execute("INSERT INTO sums VALUES (?, ?, ?, ?, ?)", row)?;
            }
        }
        Ok(())
    }

    pub(super) fn save_progress(
        &self,
        mode: RecordingMode,
        parties: &BTreeSet<Party>,
        next: &HistoryPoint,
    ) -> Result<()> {
        match mode {
            RecordingMode::UpToDate => self.set_resume_point(next),
            RecordingMode::Backfill => parties.iter().try_for_each(|party| self.set_backfill_point(party, Some(next))),
        }
    }

    pub(super) fn add_checkpoint(&self, checkpoint: &LedgerHeadCheckpoint, is_idle: bool) -> Result<()> {
        let (head, _) = checkpoint;
        let (batch, period) = (
            to_sql_integer(head.batch),
            is_idle.then(|| to_sql_integer(head.log_time.unix_millis() / IDLE_CHECKPOINT_INTERVAL_MS)),
        );
        let delete_idle_checkpoint_sql =
            "DELETE FROM heads WHERE batch = (SELECT max(batch) FROM heads WHERE batch < ?) AND idle_period = ?";
        self.execute(delete_idle_checkpoint_sql, params![batch, period])?;
        let row = params![batch, period, canonical_bytes(checkpoint)];
        self.execute("INSERT OR REPLACE INTO heads VALUES (?, ?, ?)", row)
    }

    /// Records a gap (a range pruned before it was recorded) in a party's history. If the net balance change of the
    /// previous gap is still unknown, the two gaps are merged, because only their combined change can be computed.
    pub(super) fn add_gap(&self, party: &Party, from: HistoryPoint, until: HistoryPoint) -> Result<()> {
        let from = self.unresolved_gap(party)?.map_or(from, |earlier| earlier.from);
        self.set_gap(party, &MovementGap { from, until, net_change: None })
    }

    /// Computes and stores the party's net balance change over its last range of pruned history. The change is chosen
    /// so that the recorded balances at the given point equal the balances on the ledger.
    pub(super) fn resolve_gap(
        &self,
        party: &Party,
        boundary: HistoryBoundary,
        mut ledger_balances: AssetBalances,
    ) -> Result<()> {
        let Some(gap) = self.unresolved_gap(party)? else { return Ok(()) };
        self.balances(party, boundary)?
            .into_iter()
            .for_each(|(asset, recorded)| add_to_balance(&mut ledger_balances, asset, -recorded));
        self.set_gap(party, &MovementGap { net_change: Some(ledger_balances), ..gap })
    }

    /// Deletes everything after `valid_until`, because the ledger may have rolled it back.
    pub(super) fn rewind(&self, valid_until: HistoryPoint) -> Result<()> {
        let earlier_point = |one: HistoryPoint, other: HistoryPoint| if other.batch < one.batch { other } else { one };
        let next = self.resume_point()?.unwrap_or(HistoryPoint::BEGINNING);
        for (party, behind) in self.backfill_points()? {
            let mut point = earlier_point(behind.unwrap_or(next), valid_until);
            if let Some(gap) = self.gaps(&party)?.into_iter().find(|gap| gap.until.batch > point.batch) {
                point = earlier_point(point, gap.from);
            }
            let (time, sequence) = HistoryBoundary::from_point(&point).sql_key();
            for table in ["postings", "sums"] {
                let deletion = format!("DELETE FROM {table} WHERE party = ? AND (time, sequence) >= (?, ?)");
                self.execute(&deletion, params![party.as_bytes(), time, sequence])?;
            }
            self.execute(
                "DELETE FROM gaps WHERE party = ? AND batch >= ?",
                (party.as_bytes(), to_sql_integer(point.batch)),
            )?;
            self.set_backfill_point(&party, Some(&point))?;
        }
        self.execute("DELETE FROM heads WHERE batch >= ?", [to_sql_integer(valid_until.batch)])?;
        self.set_resume_point(&earlier_point(next, valid_until))
    }

    fn unresolved_gap(&self, party: &Party) -> Result<Option<MovementGap>> {
        Ok(self.gaps(party)?.pop().filter(|gap| gap.net_change.is_none()))
    }

    fn set_gap(&self, party: &Party, gap: &MovementGap) -> Result<()> {
        let row = params![party.as_bytes(), to_sql_integer(gap.from.batch), canonical_bytes(gap)];
        self.execute("INSERT OR REPLACE INTO gaps VALUES (?, ?, ?)", row)
    }

    fn set_resume_point(&self, next: &HistoryPoint) -> Result<()> {
        self.execute("INSERT OR REPLACE INTO progress VALUES (1, ?)", [canonical_bytes(next)])
    }

    fn set_backfill_point(&self, party: &Party, backfill_from: Option<&HistoryPoint>) -> Result<()> {
        self.execute(
            "INSERT OR REPLACE INTO parties VALUES (?, ?)",
            (party.as_bytes(), backfill_from.map(canonical_bytes)),
        )
    }

    fn execute(&self, statement: &str, values: impl Params) -> Result<()> {
        self.0.prepare_cached(statement)?.execute(values).map(drop)
    }
}
