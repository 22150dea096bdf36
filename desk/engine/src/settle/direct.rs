//! Submits the transactions that spend no position and therefore need no contention strategy: issuances, asset
//! descriptions, captures of whole holds, and rejections and withdrawals of proposals.

use std::sync::Arc;

use client::strategy::Outbox;
use client::write::{self, Write};
use client::{Client, Consistency, Outcome, Signer};
use ledger::{
    AssetDescription, AssetType, Body, LogTime, OutcomeRecord, Party, Rejection, SettlementEvent, SettlementReference,
};

use crate::base::error::{EngineError, outcome_unknown_error, report_storage_failure};
use crate::history::assets::AssetCache;
use crate::history::follower::LedgerFollower;
use crate::history::names::NameRegistry;
use crate::model::record::EventTime;

/// Signs and submits individual transactions, storing each in the outbox first.
#[derive(Debug)]
pub struct DirectTransactionSender {
    client: Client,
    outbox: Outbox,
    names: Arc<NameRegistry>,
    assets: Arc<AssetCache>,
    follower: Arc<LedgerFollower>,
}

impl DirectTransactionSender {
    pub(crate) fn new(
        client: &Client,
        outbox: &Outbox,
        names: &Arc<NameRegistry>,
        assets: &Arc<AssetCache>,
        follower: &Arc<LedgerFollower>,
    ) -> Arc<Self> {
        Arc::new(Self {
            client: client.clone(),
            outbox: outbox.clone(),
            names: Arc::clone(names),
            assets: Arc::clone(assets),
            follower: Arc::clone(follower),
        })
    }

    /// Signs and submits a transaction, and returns its events once they are in the journal.
    pub(crate) async fn send(
        &self,
        signer: &Arc<dyn Signer>,
        write: &Write,
        reference: Option<&SettlementReference>,
        not_after: Option<LogTime>,
    ) -> Result<Vec<(SettlementEvent, EventTime)>, EngineError> {
        let (outcome, body) =
            write::rebuild_if_outdated(&self.client, || self.send_once(signer, write, reference, not_after)).await?;
        let (record, batch) = require_committed(outcome)?;
        Ok(settlement_events(&record, batch, &body))
    }

    async fn send_once(
        &self,
        signer: &Arc<dyn Signer>,
        write: &Write,
        reference: Option<&SettlementReference>,
        not_after: Option<LogTime>,
    ) -> Result<(Outcome, Body), EngineError> {
        let mut transaction = self.client.begin().await?;
        transaction.renew(transaction.context().with_expiry_limit(not_after));
        let members = write.build(transaction, signer.party(), reference)?;
        let (signed, body) = write::sign(&self.client, &**signer, members).await?;
        let [signed] = signed.try_into().expect("only a redemption is an atomic group");
        self.outbox.keep(&signed).await.map_err(|fault| report_storage_failure("outbox", fault))?;
        let outcome = self.client.submit(&signed).await;
        let outcome = self.client.reauthorize(&signed, std::slice::from_ref(signer), outcome).await;
        match &outcome {
            Outcome::Committed { batch, .. } => {
                self.follower.wait_for_batch(*batch).await;
                self.outbox.drop_known(&signed.id());
            }
            // Remove the failed transaction from the outbox durably, so that the desk does not resubmit or re-sign it
            // after a restart.
            Outcome::Refused { .. } | Outcome::Rejected { rejection: Rejection::SignatureInvalid { .. }, .. } => {
                self.outbox.withdraw(&signed.id()).await.map_err(|fault| report_storage_failure("outbox", fault))?
            }
            Outcome::Rejected { .. } => self.outbox.drop_known(&signed.id()),
            Outcome::Unknown { .. } => {}
        }
        Ok((outcome, body))
    }

    /// Merges a party's many small positions in an asset into a few. Returns the number by which they were reduced.
    ///
    /// # Errors
    /// Fails if the desk does not have the party's key, or no node responds. The merges made so far remain.
    pub async fn merge_positions(&self, party: &Party, asset: AssetType) -> Result<usize, EngineError> {
        Ok(write::merge_positions(&self.client, &self.names.signer(party)?, asset).await?)
    }

    /// Records an asset's description on the ledger, unless the identical description already exists.
    ///
    /// # Errors
    /// Fails if the asset has a different description, the desk does not have the issuer's key, or the transaction
    /// fails.
    pub async fn describe_asset(&self, description: &AssetDescription) -> Result<(), EngineError> {
        let asset = description.asset;
        if self.client.description(&asset, Consistency::Linearizable).await?.is_none() {
            match self.send(&self.names.signer(&asset.issuer)?, &Write::Describe(description.clone()), None, None).await
            {
                // Ignore this rejection, which means that another desk described the asset first. The code below checks
                // that the two descriptions are identical.
                Err(EngineError::Rejected(rejection)) if matches!(*rejection, Rejection::NoteRepeated { .. }) => {}
                result => drop(result?),
            }
        }
        self.assets.invalidate_missing_descriptions();
        match self.assets.description(&asset).await.map_err(outcome_unknown_error)? {
            Some(existing) if existing != *description => Err(description_conflict_error(&existing)),
            Some(_) | None => Ok(()),
        }
    }
}

pub(crate) fn description_conflict_error(existing: &AssetDescription) -> EngineError {
    let AssetDescription { asset, name, decimals } = existing;
    EngineError::NameTaken(format!(
        "{} is already described as {:?} with {decimals} decimals",
        asset.symbol,
        name.as_str()
    ))
}

/// Returns the record and batch number of a committed transaction. Any other outcome becomes an error.
pub(crate) fn require_committed(outcome: Outcome) -> Result<(OutcomeRecord, u64), EngineError> {
    match outcome {
        Outcome::Committed { record, batch } => Ok((record, batch)),
        Outcome::Rejected { rejection, .. } => Err(rejection.into()),
        Outcome::Refused { problem } => Err(problem.into()),
        Outcome::Unknown { problem, .. } => Err(outcome_unknown_error(problem).into()),
    }
}

pub(crate) fn settlement_events(record: &OutcomeRecord, batch: u64, body: &Body) -> Vec<(SettlementEvent, EventTime)> {
    let time = EventTime { batch, log_time: record.log_time };
    SettlementEvent::of(record.transaction, record.sequence, body).into_iter().map(|event| (event, time)).collect()
}
