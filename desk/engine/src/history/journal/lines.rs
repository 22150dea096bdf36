//! Stores facts from file lines that the ledger cannot record: holds, cancellations, and the instruction that a
//! settlement belongs to.

use ledger::{NoteId, Party, SettlementReference};
use proto::Problem;
use rusqlite::types::Value;
use rusqlite::{params, params_from_iter};

use super::Journal;

/// The maximum number of references that one query returns.
const REFERENCES_PER_QUERY_MAX: usize = 100;

impl Journal {
    /// Records that a proposal was withdrawn because of a hold, so that it may be proposed again on release.
    /// `release_count` is the number of earlier releases. It is stored so that the record permits only one more
    /// release.
    pub(crate) async fn mark_proposal_held(&self, proposal: NoteId, release_count: u32) -> Result<(), Problem> {
        self.run_database_job(move |tables| {
            let mut insert = tables.connection.prepare_cached("INSERT OR IGNORE INTO held VALUES (?, ?)")?;
            insert.execute(params![proposal.as_bytes(), release_count]).map(drop)
        })
        .await
    }

    pub(crate) async fn is_proposal_held(&self, proposal: NoteId, release_count: u32) -> Result<bool, Problem> {
        self.run_database_job(move |tables| {
            let query = "SELECT 1 FROM held WHERE reference = ? AND count = ?";
            tables.connection.prepare_cached(query)?.exists(params![proposal.as_bytes(), release_count])
        })
        .await
    }

    pub(crate) async fn mark_reference_cancelled(&self, reference: NoteId) -> Result<(), Problem> {
        self.run_database_job(move |tables| {
            let mut insert = tables.connection.prepare_cached("INSERT OR IGNORE INTO cancelled VALUES (?)")?;
            insert.execute([reference.as_bytes()]).map(drop)
        })
        .await
    }

    pub(crate) async fn is_reference_cancelled(&self, reference: NoteId) -> Result<bool, Problem> {
        self.run_database_job(move |tables| {
            let query = "SELECT 1 FROM cancelled WHERE reference = ?";
            tables.connection.prepare_cached(query)?.exists([reference.as_bytes()])
        })
        .await
    }

    /// Marks the references as held or postponed by their party, or clears that mark when the party releases them.
    pub(crate) async fn set_awaiting_release(&self, references: [NoteId; 2], is_held: bool) -> Result<(), Problem> {
        self.run_database_job(move |tables| {
            let statement = match is_held {
                true => "INSERT OR IGNORE INTO unreleased VALUES (?), (?)",
                false => "DELETE FROM unreleased WHERE reference IN (?, ?)",
            };
            tables.connection.prepare_cached(statement)?.execute(references.each_ref().map(NoteId::as_bytes)).map(drop)
        })
        .await
    }

    pub(crate) async fn is_awaiting_release(&self, reference: NoteId) -> Result<bool, Problem> {
        self.run_database_job(move |tables| {
            let query = "SELECT 1 FROM unreleased WHERE reference = ?";
            tables.connection.prepare_cached(query)?.exists([reference.as_bytes()])
        })
        .await
    }

    /// Whether the journal records any reference as cancelled, held or postponed.
    pub(crate) async fn has_holds_or_cancellations(&self) -> Result<bool, Problem> {
        let query = "SELECT 1 FROM cancelled UNION ALL SELECT 1 FROM unreleased";
        self.run_database_job(|tables| tables.connection.prepare_cached(query)?.exists([])).await
    }

    /// Returns which of `party`'s instructions a settlement belongs to. The settlement is identified by
    /// `reference_owner` and `reference`. If it belongs to no instruction yet, it is first assigned to `new_claimant`,
    /// if given.
    pub(crate) async fn get_or_assign_owning_instruction(
        &self,
        [party, reference_owner]: [Party; 2],
        reference: &SettlementReference,
        new_claimant: Option<&SettlementReference>,
    ) -> Result<Option<SettlementReference>, Problem> {
        if let Some(new_claimant) = new_claimant.cloned() {
            let reference = reference.clone();
            self.run_database_job(move |tables| {
                let mut insert =
                    tables.connection.prepare_cached("INSERT OR IGNORE INTO claims VALUES (?, ?, ?, ?)")?;
                insert.execute(params![
                    party.as_bytes(),
                    reference_owner.as_bytes(),
                    reference.as_str(),
                    new_claimant.as_str()
                ])
            })
            .await?;
        }
        let query = "SELECT instruction FROM claims WHERE party = ?1 AND reference = ?2 AND giver = ?3";
        Ok(self.query_references(query, vec![party, reference_owner], reference).await?.pop())
    }

    /// Finds the settlements that belong to one of `party`'s instructions, and returns the references that
    /// `reference_owner` used for them.
    pub(crate) async fn references_assigned_to_instruction(
        &self,
        [party, reference_owner]: [Party; 2],
        instruction: &SettlementReference,
    ) -> Result<Vec<SettlementReference>, Problem> {
        let query = "SELECT reference FROM claims INDEXED BY claims_by_instruction WHERE party = ?1 AND instruction = ?2 AND giver = ?3";
        self.query_references(query, vec![party, reference_owner], instruction).await
    }

    pub(crate) async fn set_trade_of_delivery(
        &self,
        party: Party,
        delivery: SettlementReference,
        trade: SettlementReference,
    ) -> Result<(), Problem> {
        self.run_database_job(move |tables| {
            let mut insert = tables.connection.prepare_cached("INSERT OR REPLACE INTO deliveries VALUES (?, ?, ?)")?;
            insert.execute(params![party.as_bytes(), delivery.as_str(), trade.as_str()]).map(drop)
        })
        .await
    }

    pub(crate) async fn has_deliveries(&self) -> Result<bool, Problem> {
        self.run_database_job(|tables| tables.connection.prepare_cached("SELECT 1 FROM deliveries")?.exists([])).await
    }

    /// Returns a delivery's trade reference, if the delivery was sent to this desk.
    pub(crate) async fn trade_of_delivery(
        &self,
        party: Party,
        delivery: &SettlementReference,
    ) -> Result<Option<SettlementReference>, Problem> {
        let query = "SELECT trade FROM deliveries WHERE party = ?1 AND reference = ?2";
        Ok(self.query_references(query, vec![party], delivery).await?.pop())
    }

    pub(crate) async fn deliveries_of_trade(
        &self,
        party: Party,
        trade: &SettlementReference,
    ) -> Result<Vec<SettlementReference>, Problem> {
        self.query_references(
            "SELECT reference FROM deliveries INDEXED BY deliveries_by_trade WHERE party = ?1 AND trade = ?2",
            vec![party],
            trade,
        )
        .await
    }

    /// Runs an SQL query and returns at most [`REFERENCES_PER_QUERY_MAX`] references. The query's parameters are the
    /// first party, `reference`, and optionally a second party.
    async fn query_references(
        &self,
        query: &'static str,
        parties: Vec<Party>,
        reference: &SettlementReference,
    ) -> Result<Vec<SettlementReference>, Problem> {
        let mut values: Vec<Value> = parties.iter().map(|party| party.as_bytes().to_vec().into()).collect();
        values.insert(1, reference.to_string().into());
        let found: Vec<String> = self
            .run_database_job(move |tables| {
                let mut statement = tables.connection.prepare_cached(query)?;
                statement
                    .query_map(params_from_iter(values), |row| row.get(0))?
                    .take(REFERENCES_PER_QUERY_MAX)
                    .collect()
            })
            .await?;
        Ok(found.iter().filter_map(|text| text.parse().ok()).collect())
    }
}
