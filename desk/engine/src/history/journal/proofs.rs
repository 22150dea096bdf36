//! Stores transaction proofs in the journal, and tracks the progress of fetching them.

use std::io;

use borsh::{BorshDeserialize, BorshSerialize};
use client::TransactionProof;
use ledger::identifier::canonical_bytes;
use ledger::policy::SignedPolicyStatement;
use ledger::{Sequence, TransactionId};
use proto::Problem;
use rusqlite::{OptionalExtension, Result, params};
use seams::saturating;

use super::Journal;
use super::tables::JournalTables;
use crate::base::sqlite::to_sql_integer;
use crate::model::record::{SettlementRecord, first_event_position};

/// A transaction's proof, with the statements of the signing policies that authorised the transaction.
#[derive(Debug, Clone)]
pub(crate) struct ArchivedProof {
    pub(crate) proof: TransactionProof,
    /// The signed statements of the signing policies that authorised the transaction. An empty list is not serialised,
    /// so that the stored format is unchanged for parties without a policy.
    pub(crate) policy_statements: Vec<SignedPolicyStatement>,
}

impl BorshSerialize for ArchivedProof {
    fn serialize<W: io::Write>(&self, writer: &mut W) -> io::Result<()> {
        self.proof.serialize(writer)?;
        if self.policy_statements.is_empty() { Ok(()) } else { self.policy_statements.serialize(writer) }
    }
}

impl BorshDeserialize for ArchivedProof {
    fn deserialize_reader<R: io::Read>(reader: &mut R) -> io::Result<Self> {
        let (proof, mut rest) = (TransactionProof::deserialize_reader(reader)?, Vec::new());
        reader.read_to_end(&mut rest)?;
        Ok(Self { proof, policy_statements: if rest.is_empty() { Vec::new() } else { borsh::from_slice(&rest)? } })
    }
}

/// The two stages in which proofs are fetched. Receipts are available immediately, and attestations once the provers
/// have caught up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProofStage {
    Receipts,
    Attestations,
}

impl ProofStage {
    const fn column(self) -> &'static str {
        match self {
            Self::Receipts => "receipts",
            Self::Attestations => "attestations",
        }
    }
}

/// A transaction whose receipt or attestations the desk has yet to archive.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PendingProof {
    pub(crate) transaction: TransactionId,
    pub(crate) sequence: Sequence,
    pub(crate) batch: u64,
    /// The number of attestations in the stored proof, or `None` if no proof is stored. The count is zero if the proof
    /// has a REFUTED or INCONCLUSIVE verdict.
    pub(crate) attestation_count: Option<u16>,
}

/// Whether a proof includes a REFUTED or INCONCLUSIVE verdict, which may be superseded later.
pub(crate) fn has_unproved_verdict(ArchivedProof { proof, .. }: &ArchivedProof) -> bool {
    proof.attestations.iter().any(|(attestation, _)| !attestation.findings.verdict.is_proved())
}

impl Journal {
    pub(crate) async fn proof_at(&self, sequence: Sequence) -> Result<Option<ArchivedProof>, Problem> {
        self.run_database_job(move |tables| tables.proof_at(sequence)).await
    }

    /// Returns up to `limit` transactions whose receipts or attestations, depending on `stage`, have yet to be fetched.
    /// Attestations are fetched only after receipts. `skip_to` overrides the saved log position at which fetching
    /// resumes.
    pub(crate) async fn pending_proofs(
        &self,
        stage: ProofStage,
        skip_to: Option<Sequence>,
        limit: usize,
    ) -> Result<Vec<PendingProof>, Problem> {
        self.run_database_job(move |tables| tables.pending_proofs(stage, skip_to, limit)).await
    }

    /// Stores proofs, and saves `next` as the log position at which fetching resumes for `stage` (receipts or
    /// attestations).
    pub(crate) async fn store_proofs(
        &self,
        stage: ProofStage,
        proofs: Vec<ArchivedProof>,
        next: Sequence,
    ) -> Result<(), Problem> {
        let write = move |tables: &JournalTables<'_>| {
            let transaction = tables.connection.unchecked_transaction()?;
            for archived @ ArchivedProof { proof, .. } in &proofs {
                let attestations = saturating::to_u16(proof.attestations.len());
                let row = params![
                    to_sql_integer(proof.receipt.record.sequence.get()),
                    attestations,
                    canonical_bytes(archived)
                ];
                tables.execute("INSERT OR REPLACE INTO proofs VALUES (?, ?, ?)", row)?;
            }
            let query = format!("UPDATE proved SET {} = ?", stage.column());
            tables.execute(&query, [to_sql_integer(first_event_position(next))])?;
            transaction.commit()
        };
        self.run_database_job(write).await
    }
}

impl JournalTables<'_> {
    fn proof_at(&self, sequence: Sequence) -> Result<Option<ArchivedProof>> {
        self.query_one("SELECT proof FROM proofs WHERE sequence = ?", [to_sql_integer(sequence.get())])
    }

    fn pending_proofs(&self, stage: ProofStage, skip_to: Option<Sequence>, limit: usize) -> Result<Vec<PendingProof>> {
        let query = format!("SELECT {}, receipts FROM proved", stage.column());
        let (stored, receipts): (i64, i64) =
            self.connection.prepare_cached(&query)?.query_row([], |row| row.try_into())?;
        let mut from = skip_to.map_or(stored, |sequence| to_sql_integer(first_event_position(sequence)));
        let end_position = if stage == ProofStage::Receipts { i64::MAX } else { receipts };
        let mut pending = Vec::new();
        // Read only the first event of each transaction, because a transaction may have hundreds of events.
        let query = "SELECT record FROM events WHERE position >= ? AND position < ? ORDER BY position LIMIT 1";
        while pending.len() < limit
            && let Some(record) = self.query_one::<SettlementRecord>(query, [from, end_position])?
        {
            let SettlementRecord { transaction, batch, .. } = record;
            let (sequence, query) = (record.sequence(), "SELECT provers FROM proofs WHERE sequence = ?");
            let stored_count =
                self.connection.prepare_cached(query)?.query_row([to_sql_integer(sequence.get())], |row| row.get(0));
            let mut attestations: Option<u16> = stored_count.optional()?;
            if attestations > Some(0) && self.proof_at(sequence)?.as_ref().is_some_and(has_unproved_verdict) {
                attestations = Some(0);
            }
            pending.push(PendingProof { transaction, sequence, batch, attestation_count: attestations });
            from = to_sql_integer(first_event_position(sequence.plus(1)));
        }
        Ok(pending)
    }
}
