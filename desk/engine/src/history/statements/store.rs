//! The movement store: an SQLite database that a single worker reads and writes.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use borsh::{BorshDeserialize, BorshSerialize};
use ledger::books::{AssetBalance, AssetBalances, add_to};
use ledger::identifier::canonical_bytes;
use ledger::{AssetType, Head, LogTime, Party, Sequence};
use proto::{Problem, ProblemKind};
use rusqlite::{Connection, OptionalExtension, Params, Result, params};

use super::movement::Posting;
use crate::base::disk::DeskDisk;
use crate::base::error::{DeskFault, disk_failed};
use crate::base::sqlite::{Database, Schema, decoded, in_transaction, integer, is_locked, rename};
use crate::history::journal::HistoryPoint;
use crate::model::record::time_text;

/// The movement store's file name in the data directory.
const FILE_NAME: &str = "movements.sqlite";
const SCHEMA: Schema =
    Schema { name: "movements", migrations: &[TABLES], explain: |fault| format!("{fault}. {CORRUPTION_ADVICE}") };
/// While there are no movements, one head is retained per period of this length, so that a restore requires rereading
/// at most an hour of history.
const IDLE_HEAD_PERIOD_MS: u64 = 3_600_000;

const TABLES: &str = "
    -- where recording goes on
    CREATE TABLE progress (one INTEGER PRIMARY KEY, next BLOB NOT NULL);
    -- `behind` is where it goes on for a party that has not come that far
    CREATE TABLE parties (party BLOB PRIMARY KEY, behind BLOB) WITHOUT ROWID;
    -- heads of the history that was recorded, each with the tag of its cluster's life
    CREATE TABLE heads (batch INTEGER PRIMARY KEY, idle_period INTEGER, checkpoint BLOB NOT NULL);
    -- the movements of a party in one transaction
    CREATE TABLE postings (party BLOB NOT NULL, time INTEGER NOT NULL, sequence INTEGER NOT NULL, posting BLOB NOT NULL);
    CREATE UNIQUE INDEX postings_by_party ON postings (party, time, sequence);
    -- the sum of all postings up to a batch, under the last transaction of that batch which has changed it
    CREATE TABLE sums (
        party BLOB, asset BLOB, time INTEGER, sequence INTEGER, sum BLOB NOT NULL, PRIMARY KEY (party, asset, time, sequence)
    ) WITHOUT ROWID;
    -- what the ledger had pruned, by its first batch
    CREATE TABLE gaps (party BLOB, batch INTEGER, gap BLOB NOT NULL, PRIMARY KEY (party, batch)) WITHOUT ROWID;
";

const CORRUPTION_ADVICE: &str = "If the file is corrupt, restore it from a backup. Alternatively, move it away with its \
    -wal and -shm files, and the desk rebuilds it from the history that the ledger retains";

/// A head on which the stored movements depend, and the tag of the cluster incarnation in which it was read.
pub(super) type Checkpoint = (Head, u64);

/// A point in the ledger's history, as a log time and a log position. Log time never decreases, so both sort the same
/// way.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct HistoryCut(pub(super) LogTime, pub(super) Sequence);

impl HistoryCut {
    /// Returns the point before all transactions that have this log time.
    pub(super) const fn at(time: LogTime) -> Self {
        Self(time, Sequence::new(0))
    }

    pub(super) const fn of(point: &HistoryPoint) -> Self {
        Self(point.time, point.sequence)
    }

    fn key(self) -> (i64, i64) {
        (integer(self.0.unix_millis()), integer(self.1.get()))
    }
}

/// Batches that the ledger pruned before a party's movements in them were recorded. The encoding is part of the format.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct MovementGap {
    /// The start of the gap.
    pub from: HistoryPoint,
    /// The end of the gap.
    pub until: HistoryPoint,
    /// The net change of the missing movements, or `None` until it is computed from the ledger's state. Statements wait
    /// until then.
    pub(super) change: Option<AssetBalances>,
}

impl MovementGap {
    /// Whether `time` is inside the gap, so that the balances at that time are unknown.
    pub(super) fn hides(&self, moment: LogTime) -> bool {
        self.from.time < moment && moment <= self.until.time
    }
}

/// How far the movements of the followed parties have been recorded.
#[derive(Debug)]
pub(super) struct RecordingProgress {
    pub(super) next: HistoryPoint,
    /// The parties whose recording continues at `next`.
    pub(super) in_step: BTreeSet<Party>,
    /// The parties that are furthest behind, and the point at which their recording continues.
    pub(super) behind: Option<(HistoryPoint, BTreeSet<Party>)>,
    /// The up-to-date parties for whose last gap the net change is not known yet.
    pub(super) unsummed: BTreeSet<Party>,
}

/// Selects whose progress a write advances: the up-to-date parties, or the parties being backfilled.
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
    pub(crate) fn open(disk: &dyn DeskDisk, folder: &Path, set_aside_at: Option<LogTime>) -> Result<Self, DeskFault> {
        let path = &folder.join(FILE_NAME);
        match set_aside_at {
            // SQLite would apply the log of a deleted file to the new one
            _ if !disk.exists(path) => rename(disk, path, &path.with_extension("deleted.sqlite"))?,
            Some(now) => {
                rename(disk, path, &path.with_extension(format!("until-{}.sqlite", time_text(now).replace(':', "-"))))?;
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
        result.await.map_err(|gone| disk_failed(FILE_NAME, gone))?.map_err(|fault| match is_locked(&fault) {
            true => Problem::new(
                ProblemKind::Overloaded,
                format!("another process has locked the desk's {FILE_NAME}: release that lock"),
            ),
            false => disk_failed(FILE_NAME, format!("{fault}. {CORRUPTION_ADVICE}")),
        })
    }
}

#[derive(Debug)]
pub(super) struct MovementTables<'a>(&'a Connection);

/// Queries that read the movement store.
impl MovementTables<'_> {
    /// Returns a party's balances just before `cut`, which must not be inside a gap.
    pub(super) fn balances(&self, party: &Party, cut: HistoryCut) -> Result<AssetBalances> {
        let (mut balances, mut after) = (AssetBalances::new(), Vec::new());
        let next_asset = "SELECT asset FROM sums WHERE party = ? AND asset > ? ORDER BY asset LIMIT 1";
        while let Some(asset) = self.one::<AssetType>(next_asset, params![party.as_bytes(), after])? {
            add_to(&mut balances, asset, self.sum(party, &asset, cut)?);
            after = canonical_bytes(&asset);
        }
        let passed = self.gaps(party)?.into_iter().filter(|gap| HistoryCut::of(&gap.until) <= cut);
        passed.filter_map(|gap| gap.change).flatten().for_each(|(asset, change)| add_to(&mut balances, asset, change));
        Ok(balances)
    }

    /// Calls `visit` with each of a party's postings in the range, in log order, until `visit` returns `false`.
    pub(super) fn postings(
        &self,
        party: &Party,
        (from, to): (HistoryCut, HistoryCut),
        mut take: impl FnMut(Posting) -> bool,
    ) -> Result<()> {
        let mut statement = self.0.prepare_cached(
            "SELECT posting FROM postings WHERE party = ? AND (time, sequence) >= (?, ?) AND (time, sequence) < (?, ?)
             ORDER BY time, sequence",
        )?;
        let (from, to) = (from.key(), to.key());
        for posting in statement.query_map(params![party.as_bytes(), from.0, from.1, to.0, to.1], decoded)? {
            if !take(posting?) {
                break;
            }
        }
        Ok(())
    }

    /// Returns a party's gaps, oldest first.
    pub(super) fn gaps(&self, party: &Party) -> Result<Vec<MovementGap>> {
        let mut statement = self.0.prepare_cached("SELECT gap FROM gaps WHERE party = ? ORDER BY batch")?;
        statement.query_map([party.as_bytes()], decoded)?.collect()
    }

    /// Whether the store can determine a party's balances after `batch`.
    pub(super) fn knows(&self, party: &Party, batch: u64) -> Result<bool> {
        let query = "SELECT coalesce(behind, next) FROM parties, progress WHERE party = ?";
        let hides =
            |gap: &MovementGap| gap.from.batch <= batch && (gap.change.is_none() || batch + 1 < gap.until.batch);
        Ok(self.one::<HistoryPoint>(query, [party.as_bytes()])?.is_some_and(|next| next.batch > batch)
            && !self.gaps(party)?.iter().any(hides))
    }

    /// The newest checkpoint before a batch.
    pub(super) fn checkpoint_before(&self, batch: u64) -> Result<Option<Checkpoint>> {
        self.one("SELECT checkpoint FROM heads WHERE batch < ? ORDER BY batch DESC LIMIT 1", [integer(batch)])
    }

    fn sum(&self, party: &Party, asset: &AssetType, cut: HistoryCut) -> Result<AssetBalance> {
        let query = "SELECT sum FROM sums WHERE party = ? AND asset = ? AND (time, sequence) < (?, ?)
                     ORDER BY time DESC, sequence DESC LIMIT 1";
        let (time, sequence) = cut.key();
        Ok(self.one(query, params![party.as_bytes(), canonical_bytes(asset), time, sequence])?.unwrap_or_default())
    }

    fn next(&self) -> Result<Option<HistoryPoint>> {
        self.one("SELECT next FROM progress", [])
    }

    /// Returns each party with the point at which its backfill continues, or `None` if the party is up to date.
    fn parties(&self) -> Result<BTreeMap<Party, Option<HistoryPoint>>> {
        let mut parties = BTreeMap::new();
        for party in self.0.prepare_cached("SELECT party FROM parties")?.query_map([], decoded::<Party>)? {
            let (party, query) = (party?, "SELECT behind FROM parties WHERE party = ? AND behind IS NOT NULL");
            parties.insert(party, self.one(query, [party.as_bytes()])?);
        }
        Ok(parties)
    }

    fn one<T: BorshDeserialize>(&self, query: &str, values: impl Params) -> Result<Option<T>> {
        self.0.prepare_cached(query)?.query_row(values, decoded).optional()
    }
}

/// Operations that modify the movement store.
impl MovementTables<'_> {
    /// Initialises a new store to start after the checkpoint's head. Parties with earlier history are backfilled
    /// separately.
    pub(super) fn begin(&self, checkpoint: &Checkpoint) -> Result<()> {
        if self.next()?.is_some() {
            return Ok(());
        }
        self.add_checkpoint(checkpoint, false)?;
        self.set_next(&HistoryPoint::after_head(&checkpoint.0))
    }

    /// Sets the parties whose movements are recorded from now on. `new_parties` have newly generated keys, and so need
    /// no backfill.
    pub(super) fn enrol(&self, wanted: &BTreeSet<Party>, pastless: &BTreeSet<Party>) -> Result<RecordingProgress> {
        let (next, known) = (self.next()?.unwrap_or(HistoryPoint::BEGINNING), self.parties()?);
        for (party, _) in known.iter().filter(|(party, behind)| behind.is_none() && !wanted.contains(party)) {
            self.set_behind(party, Some(&next))?;
        }
        let (mut in_step, mut unsummed, mut behind) = (BTreeSet::new(), BTreeSet::new(), BTreeMap::new());
        for party in wanted {
            let first = (!pastless.contains(party)).then_some(HistoryPoint::BEGINNING);
            let point = known.get(party).copied().unwrap_or(first).filter(|point| point.batch < next.batch);
            if known.get(party) != Some(&point) {
                self.set_behind(party, point.as_ref())?;
            }
            if let Some(point) = point {
                behind.entry(point.batch).or_insert((point, BTreeSet::new())).1.insert(*party);
                continue;
            }
            in_step.insert(*party);
            unsummed.extend(self.unsummed_gap(party)?.map(|_| *party));
        }
        Ok(RecordingProgress { next, in_step, behind: behind.into_values().next(), unsummed })
    }

    /// Appends postings, which must be in log order.
    pub(super) fn add_postings(&self, postings: &[(Party, Posting)]) -> Result<()> {
        let mut changes = BTreeMap::<_, BTreeMap<u64, (HistoryCut, AssetBalance)>>::new();
        for (party, posting) in postings {
            let cut = HistoryCut(posting.time, posting.sequence);
            let row = params![party.as_bytes(), cut.key().0, cut.key().1, canonical_bytes(posting)];
            self.execute("INSERT INTO postings VALUES (?, ?, ?, ?)", row)?;
            for movement in &posting.movements {
                let batches = changes.entry((party, movement.asset)).or_default();
                let (last, change) = batches.entry(posting.batch).or_insert((cut, AssetBalance::default()));
                *last = cut;
                *change += movement.change;
            }
        }
        for ((party, asset), batches) in changes {
            let mut sum = self.sum(party, &asset, HistoryCut::at(LogTime::from_unix_millis(u64::MAX)))?;
            for (cut, change) in batches.into_values() {
                sum += change;
                let (time, sequence) = cut.key();
                let row = params![party.as_bytes(), canonical_bytes(&asset), time, sequence, canonical_bytes(&sum)];
                self.execute("INSERT INTO sums VALUES (?, ?, ?, ?, ?)", row)?;
            }
        }
        Ok(())
    }

    pub(super) fn advance(&self, pace: RecordingMode, parties: &BTreeSet<Party>, next: &HistoryPoint) -> Result<()> {
        match pace {
            RecordingMode::UpToDate => self.set_next(next),
            RecordingMode::Backfill => parties.iter().try_for_each(|party| self.set_behind(party, Some(next))),
        }
    }

    pub(super) fn add_checkpoint(&self, checkpoint: &Checkpoint, is_idle: bool) -> Result<()> {
        let (head, _) = checkpoint;
        let (batch, period) =
            (integer(head.batch), is_idle.then(|| integer(head.log_time.unix_millis() / IDLE_HEAD_PERIOD_MS)));
        let thinning =
            "DELETE FROM heads WHERE batch = (SELECT max(batch) FROM heads WHERE batch < ?) AND idle_period = ?";
        self.execute(thinning, params![batch, period])?;
        let row = params![batch, period, canonical_bytes(checkpoint)];
        self.execute("INSERT OR REPLACE INTO heads VALUES (?, ?, ?)", row)
    }

    /// Records a gap. It is merged with a previous gap whose net change is still unknown, because only their combined
    /// change can be computed.
    pub(super) fn add_gap(&self, party: &Party, from: HistoryPoint, until: HistoryPoint) -> Result<()> {
        let from = self.unsummed_gap(party)?.map_or(from, |earlier| earlier.from);
        self.set_gap(party, &MovementGap { from, until, change: None })
    }

    /// Sets the net change of the party's last gap, so that the recorded balances at `cut` equal the holdings on the
    /// ledger.
    pub(super) fn sum_gap(&self, party: &Party, cut: HistoryCut, mut held: AssetBalances) -> Result<()> {
        let Some(gap) = self.unsummed_gap(party)? else { return Ok(()) };
        self.balances(party, cut)?.into_iter().for_each(|(asset, recorded)| add_to(&mut held, asset, -recorded));
        self.set_gap(party, &MovementGap { change: Some(held), ..gap })
    }

    /// Deletes everything after `valid_until`, because the ledger may have rolled it back.
    pub(super) fn rewind(&self, kept: HistoryPoint) -> Result<()> {
        let earlier = |one: HistoryPoint, other: HistoryPoint| if other.batch < one.batch { other } else { one };
        let next = self.next()?.unwrap_or(HistoryPoint::BEGINNING);
        for (party, behind) in self.parties()? {
            let mut point = earlier(behind.unwrap_or(next), kept);
            if let Some(gap) = self.gaps(&party)?.into_iter().find(|gap| gap.until.batch > point.batch) {
                point = earlier(point, gap.from);
            }
            let (time, sequence) = HistoryCut::of(&point).key();
            for table in ["postings", "sums"] {
                let deletion = format!("DELETE FROM {table} WHERE party = ? AND (time, sequence) >= (?, ?)");
                self.execute(&deletion, params![party.as_bytes(), time, sequence])?;
            }
            self.execute("DELETE FROM gaps WHERE party = ? AND batch >= ?", (party.as_bytes(), integer(point.batch)))?;
            self.set_behind(&party, Some(&point))?;
        }
        self.execute("DELETE FROM heads WHERE batch >= ?", [integer(kept.batch)])?;
        self.set_next(&earlier(next, kept))
    }

    fn unsummed_gap(&self, party: &Party) -> Result<Option<MovementGap>> {
        Ok(self.gaps(party)?.pop().filter(|gap| gap.change.is_none()))
    }

    fn set_gap(&self, party: &Party, gap: &MovementGap) -> Result<()> {
        let row = params![party.as_bytes(), integer(gap.from.batch), canonical_bytes(gap)];
        self.execute("INSERT OR REPLACE INTO gaps VALUES (?, ?, ?)", row)
    }

    fn set_next(&self, next: &HistoryPoint) -> Result<()> {
        self.execute("INSERT OR REPLACE INTO progress VALUES (1, ?)", [canonical_bytes(next)])
    }

    fn set_behind(&self, party: &Party, behind: Option<&HistoryPoint>) -> Result<()> {
        self.execute("INSERT OR REPLACE INTO parties VALUES (?, ?)", (party.as_bytes(), behind.map(canonical_bytes)))
    }

    fn execute(&self, statement: &str, values: impl Params) -> Result<()> {
        self.0.prepare_cached(statement)?.execute(values).map(drop)
    }
}
