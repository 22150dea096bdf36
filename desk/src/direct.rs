//! Transactions that spend no position, and so need no strategy: issues, descriptions, rejections, withdrawals.

use std::sync::Arc;

use client::{BuildFault, Consistency, Outcome, Prepared, SignatureFault, Signer, TransactionBuilder};
use ledger::{AssetDescription, Body, Leg, OutcomeRecord, SettlementEvent, SettlementReference};
use rest::HttpFailure;

use crate::desk::Desk;
use crate::fault::{NAME_TAKEN, NOTE_REPEATED, disk_failed};
use crate::record::EventTime;
use crate::settle::unknown;

impl Desk {
    /// Returns the transaction's events, once the journal has them.
    pub(crate) async fn send_directly(
        &self,
        signer: &Arc<dyn Signer>,
        transaction: TransactionBuilder,
    ) -> Result<Vec<(SettlementEvent, EventTime)>, HttpFailure> {
        let prepared = signer.add_signature(prepared(&transaction)?).await?;
        let body = prepared.body().clone();
        let signed = prepared.finish().map_err(|fault| unsigned(&fault))?;
        self.outbox.keep(&signed).await.map_err(|fault| disk_failed("outbox", fault))?;
        let outcome = self.client.submit(&signed).await;
        match &outcome {
            Outcome::Committed { batch, .. } => {
                self.until_reached(*batch).await;
                self.outbox.drop_known(&signed.id());
            }
            Outcome::Rejected { .. } => self.outbox.drop_known(&signed.id()),
            // the next process must not send what was reported as not having happened
            Outcome::Refused { .. } => {
                self.outbox.withdraw(&signed.id()).await.map_err(|fault| disk_failed("outbox", fault))?
            }
            Outcome::Unknown { .. } => {}
        }
        let (record, batch) = committed(outcome)?;
        Ok(events(&record, batch, &body))
    }

    pub(crate) async fn issue_directly(
        &self,
        signer: &Arc<dyn Signer>,
        leg: &Leg,
        reference: &SettlementReference,
    ) -> Result<(), HttpFailure> {
        let mut transaction = self.client.begin().await?;
        transaction.issue(leg.asset, leg.receiver, leg.quantity).reference(leg.payer, reference.clone());
        self.send_directly(signer, transaction).await.map(drop)
    }

    /// Describes an asset, unless it has this very description.
    pub(crate) async fn describe(&self, wanted: &AssetDescription) -> Result<(), HttpFailure> {
        let asset = wanted.asset;
        if self.client.description(&asset, Consistency::Linearizable).await?.is_none() {
            let (signer, mut transaction) = (self.names.signer(&asset.issuer)?, self.client.begin().await?);
            transaction.describe(wanted.clone());
            match self.send_directly(&signer, transaction).await {
                Err(failure) if failure.0.code != NOTE_REPEATED => return Err(failure),
                Ok(_) | Err(_) => {}
            }
        }
        self.descriptions.forget(&asset);
        match self.description(&asset).await.map_err(unknown)? {
            Some(known) if known != *wanted => Err(described_otherwise(&known)),
            Some(_) | None => Ok(()),
        }
    }
}

pub(crate) fn described_otherwise(known: &AssetDescription) -> HttpFailure {
    let AssetDescription { asset, name, decimals } = known;
    HttpFailure::numbered(
        NAME_TAKEN,
        format!("{} is described as {:?} with {decimals} decimals", asset.symbol, name.as_str()),
    )
}

pub(crate) fn prepared(transaction: &TransactionBuilder) -> Result<Prepared, HttpFailure> {
    transaction.prepare().map_err(|fault: BuildFault| HttpFailure::numbered(fault.code(), fault.to_string()))
}

pub(crate) fn unsigned(fault: &SignatureFault) -> HttpFailure {
    HttpFailure::numbered(fault.code(), fault.to_string())
}

/// The record and the batch of a transaction that has happened.
pub(crate) fn committed(outcome: Outcome) -> Result<(OutcomeRecord, u64), HttpFailure> {
    match outcome {
        Outcome::Committed { record, batch } => Ok((record, batch)),
        Outcome::Rejected { rejection, .. } => Err(rejection.into()),
        Outcome::Refused { problem } => Err(problem.into()),
        Outcome::Unknown { problem, .. } => Err(unknown(problem).into()),
    }
}

pub(crate) fn events(record: &OutcomeRecord, batch: u64, body: &Body) -> Vec<(SettlementEvent, EventTime)> {
    let time = EventTime { batch, log_time: record.log_time };
    SettlementEvent::of(record.transaction, record.sequence, body).into_iter().map(|event| (event, time)).collect()
}
