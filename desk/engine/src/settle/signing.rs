//! External signing: prepares transactions for keys that the desk does not hold, and submits them once they are signed.
//!
//! No state is stored between preparing and submitting, so any desk can submit a transaction that another desk
//! prepared.

mod policies;

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use client::holdings::{MergePlan, quantity_of, select_inputs};
use client::strategy::Unsettled;
use client::write::Write;
use client::{Client, Consistency, Context, Prepared, Shortage, TransactionBuilder};
use ledger::identifier::canonical_bytes;
use ledger::view::LiveOutput;
use ledger::{
    AssetDescription, AssetType, Body, Command, Contract, Leg, LogTime, Party, Quantity, SettlementReference, Signature,
};
use proto::Problem;

use crate::base::error::EngineError;
use crate::history::assets::AssetCache;
use crate::history::follower::LedgerFollower;
use crate::history::lookup::SettlementLookup;
use crate::history::view::SettlementPresenter;
use crate::model::caller::Caller;
use crate::model::instruction::Instruction;
use crate::model::record::{SettlementRecord, format_rfc3339};
use crate::settle::decimals::DecimalsGuard;
use crate::settle::direct::{description_conflict_error, require_committed, settlement_events};
use crate::settle::proposals::{ProposalService, cancellation, needs_keys_problem};
use crate::settle::resolver::{DeskOperation, LedgerAction, ResolvedOperation};

pub use policies::PolicySignature;

/// How long a prepared transaction stays valid, in milliseconds: time for a person to read and sign it.
const TRANSACTION_VALIDITY_MS: u64 = 15 * 60 * 1_000;

/// The maximum number of transactions that merge a party's positions for one instruction. At this limit, they spend
/// about 100,000 positions and take about 25 MB in a response.
const MERGE_TRANSACTIONS_MAX: usize = 100;

/// The unsigned transactions of an instruction.
#[derive(Debug)]
pub struct PreparedInstruction {
    /// The transactions that merge the party's positions into larger positions. They must commit in this order, before
    /// `transaction`.
    pub merge_transactions: Vec<Prepared>,
    /// The transaction that carries out the instruction.
    pub transaction: Prepared,
}

/// Prepares transactions for external signers and submits the signed transactions.
#[derive(Debug)]
pub struct ExternalSigning {
    client: Client,
    assets: Arc<AssetCache>,
    decimals_guard: Arc<DecimalsGuard>,
    follower: Arc<LedgerFollower>,
    settlement_lookup: Arc<SettlementLookup>,
    proposals: Arc<ProposalService>,
    presenter: Arc<SettlementPresenter>,
}

impl ExternalSigning {
    pub(crate) fn new(
        client: &Client,
        assets: &Arc<AssetCache>,
        decimals: &Arc<DecimalsGuard>,
        follower: &Arc<LedgerFollower>,
        lookup: &Arc<SettlementLookup>,
        proposals: &Arc<ProposalService>,
        presenter: &Arc<SettlementPresenter>,
    ) -> Self {
        Self {
            client: client.clone(),
            assets: Arc::clone(assets),
            decimals_guard: Arc::clone(decimals),
            follower: Arc::clone(follower),
            settlement_lookup: Arc::clone(lookup),
            proposals: Arc::clone(proposals),
            presenter: Arc::clone(presenter),
        }
    }

    /// Builds the unsigned transactions for an instruction, without submitting or reserving anything.
    ///
    /// # Errors
    /// Fails if the instruction is invalid or not permitted, its reference is already in use, or the party has
    /// insufficient funds.
    pub async fn prepare(
        &self,
        caller: &dyn Caller,
        instruction: &Instruction,
    ) -> Result<PreparedInstruction, EngineError> {
        let (seen_head, mut merges) = (self.decimals_guard.ledger_head_if_asset_unused(instruction).await?, Vec::new());
        let mut transaction = self.build_transaction(caller, instruction, &mut merges).await?;
        if seen_head.is_some() {
            let body = Body { seen_head, ..transaction.body().clone() };
            transaction = Prepared::decode(&canonical_bytes(&body), &self.client.context().await?)?;
        }
        Ok(PreparedInstruction { merge_transactions: merges, transaction })
    }

    async fn build_transaction(
        &self,
        caller: &dyn Caller,
        instruction: &Instruction,
        merges: &mut Vec<Prepared>,
    ) -> Result<Prepared, EngineError> {
        let ResolvedOperation { party, operation } = self.decimals_guard.resolver().resolve(instruction).await?;
        caller.check_may_act_for(&party)?;
        self.decimals_guard.names().check_readable(&party)?;
        let not_after = instruction.not_after(self.client.now())?;
        let (write, reference) = match operation {
            DeskOperation::ActionWithReference(_, LedgerAction::Redeem(_)) => {
                return Err(needs_keys_problem("a redemption").into());
            }
            DeskOperation::ActionWithReference(reference, action) => {
                self.check_reference_unused(party, &reference).await?;
                if let LedgerAction::Pay(Leg { receiver: to, asset, quantity, .. }) = action {
                    let positions = spendable_positions(&self.client.all_holdings(&party).await?, &asset);
                    let context = *self.begin_transaction(not_after).await?.context();
                    if !is_too_fragmented(&positions, quantity, context.limits.command_inputs_max) {
                        // Use a command, whose inputs the ledger selects, so that payments prepared at the same time do
                        // not compete for the same positions.
                        let command = Command::Transfer { asset, from: party, to, quantity };
                        return Ok(Prepared::command_as(&context, command, Some((party, reference)))?);
                    }
                }
                (self.proposals.to_write(&caller.visibility(), &party, &action).await?, Some(reference))
            }
            DeskOperation::Cancel(kind, name) => (
                cancellation(&party, kind, &self.proposals.find_by_locator(&caller.visibility(), &name).await?)?,
                None,
            ),
        };
        let mut transaction = self.begin_transaction(not_after).await?;
        self.add_funding_inputs(&mut transaction, &party, &write, merges).await?;
        Ok(write.build(transaction, party, reference.as_ref())?.remove(0))
    }

    /// Builds the unsigned transaction that records an asset's description.
    ///
    /// # Errors
    /// Fails if the asset already has a description or no node responds.
    pub async fn prepare_description(&self, description: AssetDescription) -> Result<Prepared, EngineError> {
        match self.client.description(&description.asset, Consistency::Linearizable).await? {
            Some(existing) => Err(description_conflict_error(&existing)),
            None => Ok(self.begin_transaction(None).await?.describe(description).prepare()?),
        }
    }

    /// Decodes a transaction body and attaches its signatures. `signatures` has one entry, in order, for each signer
    /// without a signing policy.
    ///
    /// # Errors
    /// Fails if `body` is not a valid transaction, or a signature is missing or invalid.
    pub async fn attach_signatures(
        &self,
        body: &[u8],
        signatures: &[Signature],
        policy_signatures: &[PolicySignature],
    ) -> Result<Prepared, EngineError> {
        let prepared = Prepared::decode(body, &self.client.context().await?)?;
        let (mut prepared, signers) = self.add_policy_signatures(prepared, policy_signatures).await?;
        if signatures.len() != signers.len() {
            let reason = format!(
                "{} provided, but the transaction has {} signers without `policy_signatures`",
                signatures.len(),
                signers.len()
            );
            return Err(Problem::bad_request("signatures", reason).into());
        }
        for (signer, signature) in signers.into_iter().zip(signatures) {
            prepared = match prepared.add_signature(signer, *signature) {
                Err(_) if self.policy_of(&signer).await?.is_some() => {
                    let reason = "cannot be used, because the party has a signing policy: send `policy_signatures`";
                    return Err(Problem::bad_request("signatures", reason).into());
                }
                signed => signed?,
            };
        }
        Ok(prepared)
    }

    /// Submits a signed transaction. Returns its batch number and the resulting settlement records.
    ///
    /// # Errors
    /// Fails if the transaction is rejected or its outcome is unknown.
    pub async fn submit(&self, prepared: Prepared) -> Result<(u64, Vec<SettlementRecord>), EngineError> {
        let body = prepared.body().clone();
        self.decimals_guard.check_decimals_unchanged(&prepared).await?;
        let outcome = self.client.submit(&prepared.finish()?).await;
        if outcome.is_valid_for_too_long() {
            let validity_max = Duration::from_millis(self.client.context().await?.limits.validity_ms_max);
            return Err(EngineError::ValidityTooLong(format!(
                "the transaction is valid until {}, but the ledger now accepts only transactions that expire within \
                 {}: prepare it again, and sign the new body",
                format_rfc3339(body.valid_until),
                humantime::format_duration(validity_max)
            )));
        }
        let (record, batch) = require_committed(outcome)?;
        if body.notes.iter().any(|note| matches!(note, ledger::Note::Description(_))) {
            self.assets.invalidate_missing_descriptions();
        }
        self.follower.wait_for_batch(batch).await;
        let settlements = settlement_events(&record, batch, &body).into_iter();
        Ok((
            batch,
            settlements.filter_map(|(event, time)| SettlementRecord::apply_event(None, &event, time)).collect(),
        ))
    }

    async fn begin_transaction(&self, not_after: Option<LogTime>) -> Result<TransactionBuilder, Problem> {
        // An externally signed transaction cannot be rebuilt, so fetch the latest validity limit.
        self.client.fetch_cluster().await?;
        let context = self.client.context().await?;
        let valid_until =
            self.client.now().plus_millis(TRANSACTION_VALIDITY_MS.min(context.limits.validity_ms_max / 2));
        Ok(TransactionBuilder::new(Context { valid_until, ..context }.with_expiry_limit(not_after)))
    }

    async fn check_reference_unused(&self, party: Party, reference: &SettlementReference) -> Result<(), EngineError> {
        let Some(record) = self.settlement_lookup.find(party, reference).await? else { return Ok(()) };
        let (status, transaction) = (record.status().name(), record.transaction);
        Err(EngineError::ReferenceTaken(format!(
            "{:?} is {status}: see transaction {transaction}",
            reference.as_str()
        )))
    }

    /// Adds the party's largest positions as inputs until they cover the write.
    async fn add_funding_inputs(
        &self,
        transaction: &mut TransactionBuilder,
        party: &Party,
        write: &Write,
        merges: &mut Vec<Prepared>,
    ) -> Result<(), EngineError> {
        let mut needs = write.required_funds(party)?.into_iter();
        let holdings = if needs.len() == 0 { Vec::new() } else { self.client.all_holdings(party).await? };
        let mut inputs_left = transaction.context().limits.inputs_max.saturating_sub(write.inputs().len());
        while let Some((asset, required)) = needs.next() {
            let positions = spendable_positions(&holdings, &asset);
            self.check_sufficient_funds(&positions, asset, required).await?;
            // Reserve one input for each asset that still has to be funded.
            inputs_left -=
                add_inputs(transaction, positions, required, inputs_left.saturating_sub(needs.len()), merges)?;
        }
        Ok(())
    }

    async fn check_sufficient_funds(
        &self,
        positions: &[LiveOutput],
        asset: AssetType,
        required: Quantity,
    ) -> Result<(), EngineError> {
        let free = saturating_sum(positions.iter());
        if free >= required {
            return Ok(());
        }
        let shortage = Shortage::Insufficient { wanted: required, free, claimed: Quantity::ZERO };
        Err(self.presenter.unsettled_error(Unsettled::Shortage(shortage), &[asset]).await)
    }
}

/// Returns the positions of `asset` that have a positive quantity, in the order in which the ledger selects them as a
/// command's inputs.
fn spendable_positions(holdings: &[LiveOutput], asset: &AssetType) -> Vec<LiveOutput> {
    let is_payable = |output: &&LiveOutput| matches!(output.contract, Contract::Position(it) if it.asset == *asset && it.quantity.is_positive());
    let mut positions: Vec<LiveOutput> = holdings.iter().filter(is_payable).copied().collect();
    positions.sort_unstable_by_key(|position| position.id);
    positions
}

fn saturating_sum<'a>(positions: impl Iterator<Item = &'a LiveOutput>) -> Quantity {
    Quantity::new(positions.map(|position| quantity_of(position).minor_units()).fold(0, i128::saturating_add))
}

/// Returns whether the first `inputs_max` positions are too small to cover `required`, so that the ledger would reject
/// a command with 211 `TooFragmented`.
fn is_too_fragmented(positions: &[LiveOutput], required: Quantity, inputs_max: usize) -> bool {
    positions.len() > inputs_max && saturating_sum(positions.iter().take(inputs_max)) < required
}

/// Adds at most `inputs_max` inputs that cover `required`, and returns their count. If the positions are too small,
/// appends transactions that merge them to `merges`, and spends the merged outputs.
fn add_inputs(
    transaction: &mut TransactionBuilder,
    mut positions: Vec<LiveOutput>,
    required: Quantity,
    inputs_max: usize,
    merges: &mut Vec<Prepared>,
) -> Result<usize, EngineError> {
    let context = *transaction.context();
    loop {
        positions.sort_by_key(|position| Reverse(quantity_of(position)));
        if let Some(inputs) = select_inputs(positions.iter().copied(), required, inputs_max) {
            transaction.spend_all(&inputs);
            return Ok(inputs.len());
        }
        if merges.len() == MERGE_TRANSACTIONS_MAX {
            let inputs_max = MERGE_TRANSACTIONS_MAX * context.limits.inputs_max;
            return Err(Unsettled::Shortage(Shortage::Fragmented { wanted: required, inputs_max }).into());
        }
        let (merge, mut builder) = (
            MergePlan::plan(positions.iter().copied(), required, context.limits.inputs_max),
            TransactionBuilder::new(context),
        );
        merge.add_to(&mut builder);
        let (prepared, spent) = (builder.prepare()?, BTreeSet::from_iter(merge.inputs.iter().map(|input| input.id)));
        positions.retain(|position| !spent.contains(&position.id));
        positions.extend(prepared.outputs());
        merges.push(prepared);
    }
}
