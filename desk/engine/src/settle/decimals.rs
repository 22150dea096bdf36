//! Prevents an instruction's amounts from changing meaning when an issuer sets an asset's decimals in an asset
//! description. Until then, amounts are in minor units.
//!
//! | State of the asset | Handling of `1000 USD` |
//! |---|---|
//! | No description | Parsed after a linearizable read confirms this. Concurrent instructions share the read. |
//! | Never used either | Issued only after a use is recorded, so a racing description cannot make it whole units. |
//! | Decimals added since | Refused, unless the instruction repeats an earlier settlement. |

use std::sync::Arc;

use client::{Client, Consistency, Outcome, Prepared, Signer, UndescribedUse, write};
use ledger::transaction::SeenHead;
use ledger::{AssetType, Body, Command, Intent, Leg, Party};
use proto::Problem;

use crate::base::error::EngineError;
use crate::base::keyed::RefCountedMap;
use crate::history::assets::AssetCache;
use crate::history::lookup::SettlementLookup;
use crate::history::names::NameRegistry;
use crate::history::view::SettlementPresenter;
use crate::model::caller::Caller;
use crate::model::instruction::{Instruction, InstructionAction};
use crate::model::record::SettlementRecord;
use crate::settle::direct::require_committed;
use crate::settle::resolver::{DeskOperation, LedgerAction, ResolvedOperation, Resolver};

/// The result of resolving an instruction against the current asset descriptions.
#[derive(Debug)]
pub(crate) enum ResolvedInstruction {
    /// The instruction is ready to execute.
    Resolved(ResolvedOperation),
    /// The instruction repeats a settlement that was made in minor units, before the issuer set the asset's decimals.
    AlreadySettled(ResolvedOperation, Box<SettlementRecord>),
}

/// Parses instructions with each asset's current decimals, and prevents an amount from changing meaning if the issuer
/// sets the decimals concurrently.
#[derive(Debug)]
pub(crate) struct DecimalsGuard {
    client: Client,
    names: Arc<NameRegistry>,
    assets: Arc<AssetCache>,
    resolver: Arc<Resolver>,
    settlement_lookup: Arc<SettlementLookup>,
    presenter: Arc<SettlementPresenter>,
    /// Per-issuer locks that serialise recording the first use of an asset.
    first_use_locks: RefCountedMap<tokio::sync::Mutex<()>>,
}

impl DecimalsGuard {
    pub(crate) fn new(
        client: &Client,
        names: &Arc<NameRegistry>,
        assets: &Arc<AssetCache>,
        resolver: &Arc<Resolver>,
        lookup: &Arc<SettlementLookup>,
        presenter: &Arc<SettlementPresenter>,
    ) -> Arc<Self> {
        Arc::new(Self {
            client: client.clone(),
            names: Arc::clone(names),
            assets: Arc::clone(assets),
            resolver: Arc::clone(resolver),
            settlement_lookup: Arc::clone(lookup),
            presenter: Arc::clone(presenter),
            first_use_locks: RefCountedMap::default(),
        })
    }

    pub(crate) const fn resolver(&self) -> &Arc<Resolver> {
        &self.resolver
    }

    /// Resolves the names and amounts of an instruction that the desk is about to execute, using each asset's current
    /// decimals.
    pub(crate) async fn resolve(
        &self,
        caller: &dyn Caller,
        instruction: &Instruction,
    ) -> Result<ResolvedInstruction, EngineError> {
        let unused_asset = self.refresh_descriptions(instruction).await?;
        match (self.resolver.resolve(instruction).await, unused_asset) {
            (Ok(resolution), Some(unused_asset)) => {
                Box::pin(self.resolve_first_use(caller, instruction, resolution, unused_asset)).await
            }
            (Ok(resolution), None) => Ok(ResolvedInstruction::Resolved(resolution)),
            (Err(problem), _) => {
                Box::pin(self.resolve_resubmission_in_minor_units(caller, instruction, problem.into())).await
            }
        }
    }

    /// Resolves an instruction for a dry run, without recording anything.
    pub(crate) async fn resolve_dry_run(
        &self,
        caller: &dyn Caller,
        instruction: &Instruction,
    ) -> Result<ResolvedOperation, EngineError> {
        self.refresh_descriptions(instruction).await?;
        match self.resolver.for_dry_run().resolve(instruction).await {
            Ok(resolution) => Ok(resolution),
            Err(problem) => {
                match Box::pin(self.resolve_resubmission_in_minor_units(caller, instruction, problem.into())).await? {
                    ResolvedInstruction::Resolved(resolution) | ResolvedInstruction::AlreadySettled(resolution, _) => {
                        Ok(resolution)
                    }
                }
            }
        }
    }

    /// Refreshes the cached descriptions (name and decimals) of the instruction's assets. Returns the asset to be
    /// delivered if it has no description and has never been used. For a swap, both assets are considered.
    async fn refresh_descriptions(&self, instruction: &Instruction) -> Result<Option<AssetType>, Problem> {
        let unused_received_asset = self.assets.find_unknown_asset_in_amount(instruction.receive.as_deref()).await?;
        let unused_delivered_asset = self.assets.find_unknown_asset_in_amount(instruction.deliver.as_deref()).await?;
        let mut unused =
            unused_delivered_asset.or(unused_received_asset.filter(|_| instruction.action == InstructionAction::Swap));
        for leg in instruction.legs() {
            unused = unused.or(Box::pin(self.assets.find_unknown_asset_in_amount(Some(&leg.amount))).await?);
        }
        Ok(unused)
    }

    /// Resolves an instruction that delivers a new asset, which has no asset description and has never been used on the
    /// ledger.
    async fn resolve_first_use(
        &self,
        caller: &dyn Caller,
        instruction: &Instruction,
        resolution: ResolvedOperation,
        unused_asset: AssetType,
    ) -> Result<ResolvedInstruction, EngineError> {
        let party = resolution.party;
        let DeskOperation::ActionWithReference(reference, action) = &resolution.operation else {
            return Ok(ResolvedInstruction::Resolved(resolution));
        };
        let Some(leg) = delivered_leg(action, &party, &unused_asset) else {
            return Ok(ResolvedInstruction::Resolved(resolution));
        };
        action.check_signers(&self.names, caller, &party)?;
        let signer = self.names.signer(&party)?;
        if self.settlement_lookup.find(party, reference).await?.is_some() {
            return Ok(ResolvedInstruction::Resolved(resolution));
        }
        caller.check_may_deliver(&leg.payer, &[leg])?;
        if !matches!(action, LedgerAction::Issue(_)) {
            // Fail immediately, because none of this asset has been issued. If the instruction waited for funds, the
            // issuer could set the asset's decimals in the meantime, which would change what the amount means.
            let [payer, amount, _] = self.presenter.format_payer_amount_receiver(&leg).await?;
            let payer =
                if matches!(action, LedgerAction::Swap(_)) || leg.payer != party { &payer } else { "the party" };
            return Err(EngineError::InsufficientFunds(format!(
                "{payer} must deliver {amount}, but none has been issued"
            )));
        }
        self.mark_asset_used_on_ledger(&signer, leg.asset).await?;
        // Resolve the instruction again, because the issuer may have set the asset's decimals before the first use was
        // recorded.
        self.refresh_descriptions(instruction).await?;
        Ok(ResolvedInstruction::Resolved(self.resolver.resolve(instruction).await?))
    }

    pub(crate) fn names(&self) -> &NameRegistry {
        &self.names
    }

    /// Marks an asset as used on the ledger without moving funds. The issuer creates a bookkeeping grant for itself and
    /// revokes the grant in the same atomic group.
    async fn mark_asset_used_on_ledger(&self, issuer: &Arc<dyn Signer>, asset: AssetType) -> Result<(), EngineError> {
        let lock = self.first_use_locks.acquire(*asset.issuer.as_bytes());
        let _guard = lock.lock().await;
        let send = || async {
            let (mut granting, mut revoking) = (self.client.begin().await?, self.client.begin().await?);
            let grant_transaction = granting.grant(asset, asset.issuer).prepare()?;
            grant_transaction.outputs().iter().for_each(|grant| _ = revoking.revoke(grant));
            let group = client::group(vec![grant_transaction, revoking.prepare()?], &granting.context().limits)?;
            let (members, _) = write::sign(&self.client, &**issuer, group).await?;
            Ok::<_, EngineError>((Outcome::from_group(self.client.submit_group(&members).await), ()))
        };
        if self.assets.is_undescribed_and_unused(&asset).await? {
            require_committed(write::rebuild_if_outdated(&self.client, send).await?.0)?;
        }
        Ok(())
    }

    /// Handles an instruction that was refused because its amount has no decimal point. If it repeats a settlement from
    /// before the asset had decimals, returns that settlement. Otherwise returns `refusal`.
    async fn resolve_resubmission_in_minor_units(
        &self,
        caller: &dyn Caller,
        instruction: &Instruction,
        refusal: EngineError,
    ) -> Result<ResolvedInstruction, EngineError> {
        let (mut earlier, mut described_at) = (instruction.clone(), Vec::new());
        let listed_amounts = earlier.legs.iter_mut().flatten().map(|leg| &mut leg.amount);
        for text in [&mut earlier.deliver, &mut earlier.receive].into_iter().flatten().chain(listed_amounts) {
            if let Some((meaning, log_position)) = self.assets.previous_amount_interpretation(text) {
                *text = meaning;
                described_at.push(log_position);
            }
        }
        let Some(described_at) = described_at.into_iter().min() else { return Err(refusal) };
        let Ok(ResolvedOperation { party, operation: DeskOperation::ActionWithReference(reference, action) }) =
            self.resolver.for_dry_run().resolve(&earlier).await
        else {
            return Err(refusal);
        };
        action.check_signers(&self.names, caller, &party)?;
        let Some(record) = self.settlement_lookup.catch_up_and_find(party, &reference).await? else {
            return Err(refusal);
        };
        // Treat the instruction as a repeat only if the settlement predates the asset's decimals. A later settlement
        // may have been written with a decimal point, while this instruction may mean whole units.
        let is_earlier = described_at.is_some_and(|log_position| record.journal_position >> 16 <= log_position.get());
        if is_earlier && action.check_repeats_fully(&self.settlement_lookup, &record, &party, &reference).await.is_ok()
        {
            let operation = DeskOperation::ActionWithReference(reference, action);
            return Ok(ResolvedInstruction::AlreadySettled(ResolvedOperation { party, operation }, Box::new(record)));
        }
        let EngineError::Problem(mut problem) = refusal else { return Err(refusal) };
        problem.message += &format!(
            ". Its reference is already in use, with status {}: {} (transaction {})",
            record.status().name(),
            self.presenter.legs_text(&record.legs, record.event_kind).await?,
            record.transaction
        );
        Err(EngineError::Problem(problem))
    }

    /// Returns the ledger's current head if the asset that the instruction delivers has no description and has never
    /// been used. An externally signed transaction includes this head, so that [`Self::check_decimals_unchanged`] can
    /// detect decimals that were set after the transaction was prepared.
    pub(crate) async fn ledger_head_if_asset_unused(
        &self,
        instruction: &Instruction,
    ) -> Result<Option<SeenHead>, Problem> {
        let Some(asset) = self.refresh_descriptions(instruction).await? else { return Ok(None) };
        let head = self.client.position(Consistency::Linearizable).await?;
        Ok(self
            .assets
            .is_undescribed_and_unused(&asset)
            .await?
            .then_some(SeenHead { size: head.size, log_root: head.log_root }))
    }

    /// Refuses a prepared transaction if the issuer set the decimals of a previously unused asset after the transaction
    /// was prepared, because the amounts were parsed as minor units.
    pub(crate) async fn check_decimals_unchanged(&self, prepared: &Prepared) -> Result<(), Problem> {
        let Body { seen_head: Some(seen_head), intent, .. } = prepared.body() else { return Ok(()) };
        let assets = match intent {
            Intent::Movements(movements) => movements.supply.iter().map(|change| change.asset).collect(),
            Intent::Command(Command::Transfer { asset, .. }) => vec![*asset],
            Intent::Command(Command::Settle { .. }) => Vec::new(),
        };
        for asset in assets {
            let status = self.assets.current_status(&asset).await?;
            let has_changed = status.undescribed_use == UndescribedUse::Unused
                && status.described_at.is_some_and(|log_position| log_position >= seen_head.size)
                && status.description.is_some_and(|description| description.decimals > 0);
            if has_changed
                && self
                    .client
                    .reading_as(prepared.required_signers().to_vec())
                    .transaction(&prepared.id(), Consistency::Linearizable, false)
                    .await?
                    .sequenced
                    .is_none()
            {
                let reason = format!(
                    "was prepared before {} was given decimals: prepare it again, with a decimal point",
                    asset.symbol
                );
                return Err(Problem::bad_request("body", reason));
            }
        }
        Ok(())
    }
}

/// Returns the leg in which the desk delivers `asset`, or `None` if the operation does not specify that leg.
fn delivered_leg(action: &LedgerAction, party: &Party, asset: &AssetType) -> Option<Leg> {
    match action {
        LedgerAction::Pay(leg) | LedgerAction::Issue(leg) | LedgerAction::Redeem(leg) => Some(*leg),
        LedgerAction::Transfer(_) | LedgerAction::Capture(_) => {
            action.listed_legs().iter().find(|leg| leg.asset == *asset).copied()
        }
        LedgerAction::Propose(terms, _) => terms.legs.iter().find(|leg| leg.payer == *party).copied(),
        LedgerAction::Swap(swap) => swap.terms.legs.iter().find(|leg| leg.asset == *asset).copied(),
        LedgerAction::Accept(_) => None,
    }
}
