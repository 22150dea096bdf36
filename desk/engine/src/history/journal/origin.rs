//! Which history the journal is of: the ledger's incarnation, and what follows from a change of it.

use std::collections::BTreeSet;

use borsh::{BorshDeserialize, BorshSerialize};
use ledger::identifier::canonical_bytes;
use ledger::{ClusterId, Party};
use proto::Problem;
use rusqlite::{OptionalExtension, Result, params};

use super::Journal;
use super::tables::{FollowedLedger, JournalTables};
use crate::base::sqlite::integer;

/// What tells one life of a cluster from another. The encoding is part of the journal's format.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(crate) struct ClusterLife {
    pub(crate) cluster: ClusterId,
    /// `None` before protocol 6.
    pub(crate) incarnation: Option<[u8; 16]>,
    /// The numbers and keys of the members. A restored or new cluster has none of the old ones.
    pub(crate) members: BTreeSet<(u64, Party)>,
}

impl ClusterLife {
    /// Whether both are known to be one life. `None` if neither incarnations nor members tell.
    pub(crate) fn is_same(&self, other: &Self) -> Option<bool> {
        match self.incarnation.zip(other.incarnation) {
            _ if self.cluster != other.cluster => Some(false),
            Some((one, other)) => Some(one == other),
            None => (!self.members.is_disjoint(&other.members)).then_some(true),
        }
    }

    /// Its name in positions that are not those of events.
    pub(crate) fn tag(&self) -> u64 {
        crate::model::position::tag_of(&match self.incarnation {
            Some(incarnation) => canonical_bytes(&(self.cluster, incarnation)),
            None => canonical_bytes(self),
        })
    }
}

impl Journal {
    /// The cluster that the journal has followed last; `None` if it is new, or an earlier program has kept it so far.
    pub(crate) async fn life(&self) -> Result<Option<ClusterLife>, Problem> {
        self.run_unverified(|tables| tables.one("SELECT life FROM origin WHERE life IS NOT NULL", [])).await
    }

    /// Notes whose events the journal has, up to which head, and of which cluster.
    pub(crate) async fn set_followed(&self, followed: FollowedLedger, life: ClusterLife) -> Result<(), Problem> {
        let write = move |tables: &JournalTables<'_>| {
            let transaction = tables.connection.unchecked_transaction()?;
            tables.set_followed(&followed)?;
            tables.execute("UPDATE origin SET life = ?", [canonical_bytes(&life)])?;
            tables
                .execute("INSERT OR REPLACE INTO lives VALUES (?, ?)", params![life.tag().to_be_bytes(), i64::MAX])?;
            transaction.commit()
        };
        self.run_unverified(write).await
    }

    /// Notes that the history which the journal has followed may differ from the ledger's from this position on.
    pub(crate) async fn end_life(&self, position: u64) -> Result<(), Problem> {
        let write = move |tables: &JournalTables<'_>| {
            let transaction = tables.connection.unchecked_transaction()?;
            tables.execute("UPDATE lives SET until = min(until, ?)", [integer(position)])?;
            let query = "UPDATE origin SET is_outbox_own = 0, plain_until = min(plain_until, ?)";
            tables.execute(query, [integer(position)])?;
            transaction.commit()
        };
        self.run_unverified(write).await
    }

    /// Makes a journal without events a new one.
    pub(crate) async fn begin_again(&self) -> Result<(), Problem> {
        let write = |tables: &JournalTables<'_>| {
            let transaction = tables.connection.unchecked_transaction()?;
            tables.connection.execute_batch(
                "DELETE FROM gaps; DELETE FROM lives; UPDATE followed SET head = NULL, parties = NULL;
                 UPDATE origin SET life = NULL, is_outbox_own = 0, plain_until = NULL, adopted_at = NULL;",
            )?;
            transaction.commit()
        };
        self.change_gaps(write).await
    }

    /// Whether the history with this tag is the journal's up to a position.
    pub(crate) async fn shares_history(&self, tag: u64, position: u64) -> Result<bool, Problem> {
        let query = "SELECT 1 FROM lives WHERE tag = ? AND until >= ?";
        self.run(move |tables| tables.connection.prepare_cached(query)?.exists((tag.to_be_bytes(), integer(position))))
            .await
    }

    /// Below this position, the plain numbers that an earlier program gave out are of the journal's history. `None` if the journal
    /// never had format 1.
    pub(crate) async fn plain_positions_until(&self) -> Result<Option<u64>, Problem> {
        let query = "SELECT plain_until FROM origin WHERE plain_until IS NOT NULL";
        let read =
            move |tables: &JournalTables<'_>| tables.connection.query_row(query, [], |row| row.get(0)).optional();
        Ok(self.run_unverified(read).await?.map(i64::unsigned_abs))
    }

    /// Whether the transactions in the outbox were made for this history, by the desk that has kept this journal.
    pub(crate) async fn is_outbox_own(&self) -> Result<bool, Problem> {
        self.run(|tables| tables.connection.query_row("SELECT is_outbox_own FROM origin", [], |row| row.get(0))).await
    }

    pub(crate) async fn set_outbox_own(&self) -> Result<(), Problem> {
        self.run(|tables| tables.execute("UPDATE origin SET is_outbox_own = 1", [])).await
    }
}
