//! Records which incarnation of the ledger the journal belongs to, and handles a change of incarnation.

use std::collections::BTreeSet;

use borsh::{BorshDeserialize, BorshSerialize};
use ledger::identifier::canonical_bytes;
use ledger::{ClusterId, Party};
use proto::Problem;
use rusqlite::{OptionalExtension, Result, params};

use super::Journal;
use super::tables::{FollowedLedger, JournalTables};
use crate::base::sqlite::to_sql_integer;

/// Identifies one incarnation of a cluster. The encoding is part of the journal's format.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(crate) struct ClusterIncarnation {
    pub(crate) cluster: ClusterId,
    /// The incarnation id, or `None` before protocol 6.
    pub(crate) incarnation: Option<[u8; 16]>,
    /// The members' node ids and keys. A restored or new cluster shares none with its predecessor.
    pub(crate) node_ids_and_keys: BTreeSet<(u64, Party)>,
}

impl ClusterIncarnation {
    /// Whether `self` and `other` are the same cluster incarnation. Returns `None` if an incarnation id is missing and
    /// the two have no member in common.
    pub(crate) fn is_same(&self, other: &Self) -> Option<bool> {
        match self.incarnation.zip(other.incarnation) {
            _ if self.cluster != other.cluster => Some(false),
            Some((one, other)) => Some(one == other),
            None => (!self.node_ids_and_keys.is_disjoint(&other.node_ids_and_keys)).then_some(true),
        }
    }

    /// Returns a short hash of this incarnation. A cursor that does not point to an event includes this hash to
    /// identify its ledger.
    pub(crate) fn short_hash(&self) -> u64 {
        crate::model::position::cursor_hash(&match self.incarnation {
            Some(incarnation) => canonical_bytes(&(self.cluster, incarnation)),
            None => canonical_bytes(self),
        })
    }
}

impl Journal {
    /// Returns the incarnation that the journal last followed, or `None` if the journal is new or was written only by
    /// an earlier release.
    pub(crate) async fn incarnation(&self) -> Result<Option<ClusterIncarnation>, Problem> {
        self.run_database_job_unverified(|tables| {
            tables.query_one("SELECT life FROM origin WHERE life IS NOT NULL", [])
        })
        .await
    }

    /// Records the followed parties, the journal's head and the cluster incarnation.
    pub(crate) async fn set_followed_ledger(
        &self,
        followed: FollowedLedger,
        incarnation: ClusterIncarnation,
    ) -> Result<(), Problem> {
        let write = move |tables: &JournalTables<'_>| {
            let transaction = tables.connection.unchecked_transaction()?;
            tables.set_followed_ledger(&followed)?;
            tables.execute("UPDATE origin SET life = ?", [canonical_bytes(&incarnation)])?;
            tables.execute(
                "INSERT OR REPLACE INTO lives VALUES (?, ?)",
                params![incarnation.short_hash().to_be_bytes(), i64::MAX],
            )?;
            transaction.commit()
        };
        self.run_database_job_unverified(write).await
    }

    /// Records that the cluster's previous incarnation has ended, so that its history is valid only up to `position`.
    pub(crate) async fn end_incarnation(&self, position: u64) -> Result<(), Problem> {
        let write = move |tables: &JournalTables<'_>| {
            let transaction = tables.connection.unchecked_transaction()?;
            tables.execute("UPDATE lives SET until = min(until, ?)", [to_sql_integer(position)])?;
            let query = "UPDATE origin SET is_outbox_own = 0, plain_until = min(plain_until, ?)";
            tables.execute(query, [to_sql_integer(position)])?;
            transaction.commit()
        };
        self.run_database_job_unverified(write).await
    }

    /// Resets a journal that has no events to its initial state.
    pub(crate) async fn reset(&self) -> Result<(), Problem> {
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

    /// Whether the cluster incarnation whose short hash is `incarnation_hash` has the same history as the journal up to
    /// `position`.
    pub(crate) async fn shares_history_with_incarnation(
        &self,
        incarnation_hash: u64,
        position: u64,
    ) -> Result<bool, Problem> {
        let query = "SELECT 1 FROM lives WHERE tag = ? AND until >= ?";
        self.run_database_job(move |tables| {
            tables.connection.prepare_cached(query)?.exists((incarnation_hash.to_be_bytes(), to_sql_integer(position)))
        })
        .await
    }

    /// Returns the position below which legacy cursors are valid for this journal. Older desk versions issued these
    /// cursors, which do not identify their ledger. Returns `None` if the journal never had format 1.
    pub(crate) async fn legacy_cursor_end_position(&self) -> Result<Option<u64>, Problem> {
        let query = "SELECT plain_until FROM origin WHERE plain_until IS NOT NULL";
        let read =
            move |tables: &JournalTables<'_>| tables.connection.query_row(query, [], |row| row.get(0)).optional();
        Ok(self.run_database_job_unverified(read).await?.map(i64::unsigned_abs))
    }

    /// Whether the outbox belongs to this journal: its transactions were built by the same desk, for the same ledger
    /// history.
    pub(crate) async fn owns_outbox(&self) -> Result<bool, Problem> {
        self.run_database_job(|tables| {
            tables.connection.query_row("SELECT is_outbox_own FROM origin", [], |row| row.get(0))
        })
        .await
    }

    pub(crate) async fn take_outbox_ownership(&self) -> Result<(), Problem> {
        self.run_database_job(|tables| tables.execute("UPDATE origin SET is_outbox_own = 1", [])).await
    }
}
