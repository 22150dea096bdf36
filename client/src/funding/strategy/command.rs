//! The `command` strategy. The ledger selects inputs after sequencing, so requests never conflict over a position. In
//! exchange, every payer must sign, the inputs are not known in advance, and the ledger applies commands serially.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use ledger::view::LiveOutput;
use ledger::{AssetType, Command, Leg, Limits, Quantity, Rejection, SettlementReference, Terms};
use proto::Problem;
use proto::convert::Proposal;
use tokio::sync::{Mutex, Semaphore};

use super::attempt::{AttemptResult, TransactionDraft, TransactionSender};
use super::funds::{Funds, Stock, saturating_sum};
use super::metrics::Metrics;
use super::outbox::PendingResultDelivery;
use super::request::{Request, Settled, Settlement, Unsettled};
use super::swapper::outcome_to_result;
use super::{Strategy, StrategyOptions, Swapper};
use crate::connection::holdings::{quantity_of, skip_overflowing};
use crate::transaction::build_fault::BuildFault;
use crate::transaction::faults::Shortage;
use crate::transaction::key::Key;
use crate::transaction::outcome::Outcome;
use crate::transaction::prepared::{Prepared, SignatureFault};
use crate::write::rebuild_if_outdated;

/// Obtains the signatures of a command's other payers.
pub trait CoSigner: Send + Sync + Debug + 'static {
    /// Checks a prepared transaction, and adds signatures or refuses. [`crate::ClientBuilder::signer_timeout`] applies.
    fn co_sign(&self, prepared: Prepared) -> BoxFuture<'static, Result<Prepared, Unsettled>>;
}

/// A co-signer that signs every transaction without review, for applications that hold the keys of several payers.
#[derive(Debug)]
pub struct SignsAll(pub Key);

impl CoSigner for SignsAll {
    fn co_sign(&self, prepared: Prepared) -> BoxFuture<'static, Result<Prepared, Unsettled>> {
        let signed = prepared.sign(&self.0).map_err(Unsettled::from);
        async move { signed }.boxed()
    }
}

/// The strategy that sends each request as a separate command, whose inputs the ledger selects.
#[derive(Debug)]
pub(super) struct CommandStrategy {
    worker: Arc<CommandWorker>,
    request_permits: Arc<Semaphore>,
}

#[derive(Debug)]
struct CommandWorker {
    sender: Arc<TransactionSender>,
    co_signer: Arc<dyn CoSigner>,
    limits: Limits,
    retries_max: u32,
    /// A lock that allows only one request at a time to merge fragmented positions.
    merge_lock: Mutex<()>,
}

impl CommandStrategy {
    /// Opens the strategy, after refunding the party's expired proposals.
    pub(super) async fn open(
        sender: Arc<TransactionSender>,
        co_signer: Arc<dyn CoSigner>,
        options: &StrategyOptions,
    ) -> Result<Self, Problem> {
        let limits = sender.client.cluster().await?.limits;
        let unspent = sender.read_unspent_outputs().await?;
        sender.refund_expired(&unspent, |_, _| ()).await;
        let worker =
            CommandWorker { sender, co_signer, limits, retries_max: options.retries_max, merge_lock: Mutex::default() };
        Ok(Self { worker: Arc::new(worker), request_permits: options.new_request_semaphore() })
    }

    fn start_request(&self, request: Request, reference: Option<SettlementReference>) -> Settlement {
        let (reply, settlement) = Settlement::channel();
        let permit = Arc::clone(&self.request_permits).try_acquire_owned();
        self.worker.sender.metrics.count_request(permit.is_ok());
        let Ok(permit) = permit else {
            reply.respond(Err(Unsettled::TooManyOpen), None);
            return settlement;
        };
        let worker = Arc::clone(&self.worker);
        drop(seams::tasks::spawn(async move {
            let (outcome, delivery) = match worker.execute(&request, reference.clone()).await {
                Ok((settled, delivery)) => (Ok(settled), delivery),
                Err(fault) => {
                    let reference = reference.map(|reference| (worker.sender.party(), reference));
                    let keys = fault.idempotency_keys_to_check(reference, [request.terms()]);
                    (Err(fault.check_for_duplicate(&worker.sender.client, keys).await), None)
                }
            };
            {
                let mut metrics = worker.sender.metrics.lock();
                match &outcome {
                    Ok(_) => {
                        metrics.settled += 1;
                        metrics.committed += 1;
                    }
                    Err(_) => metrics.failed += 1,
                }
            }
            drop(permit);
            reply.respond(outcome, delivery.map(Arc::new));
        }));
        settlement
    }
}

impl Strategy for CommandStrategy {
    fn settle(&self, request: Request) -> Settlement {
        self.start_request(request, None)
    }

    fn settle_as(&self, request: Request, reference: SettlementReference) -> Settlement {
        self.start_request(request, Some(reference))
    }

    fn swapper(&self) -> Result<Swapper, Unsettled> {
        Err(Unsettled::Unsupported(
            "offer positions: `command` does not select positions, and settles swaps through its co-signer",
        ))
    }

    /// Returns an empty map. This strategy does not track positions, because the ledger selects a command's inputs.
    fn stocks(&self) -> BTreeMap<AssetType, Stock> {
        BTreeMap::new()
    }

    fn metrics(&self) -> Metrics {
        self.worker.sender.metrics.snapshot()
    }
}

impl CommandWorker {
    async fn execute(
        &self,
        request: &Request,
        reference: Option<SettlementReference>,
    ) -> Result<(Settled, Option<PendingResultDelivery>), Unsettled> {
        let payment = request.payment().copied();
        let Request::Settle(Proposal { terms, allocations }) = request else {
            return Err(Unsettled::Unsupported("lock funds: commands draw on the free balance when they are applied"));
        };
        if !allocations.is_empty() {
            return Err(Unsettled::Unsupported("settle with allocations: commands draw on positions"));
        }
        let command = match payment {
            Some(Leg { payer, receiver, asset, quantity }) => {
                Command::Transfer { asset, from: payer, to: receiver, quantity }
            }
            None => Command::Settle { terms: terms.clone() },
        };
        let mut retries = 0;
        loop {
            let send = || self.send(command.clone(), reference.clone());
            let (outcome, delivery) = rebuild_if_outdated(&self.sender.client, send).await?;
            let rejection = match outcome_to_result(outcome) {
                Ok(settled) => return Ok((Settled { retries, ..settled }, delivery)),
                Err(Unsettled::Rejected(rejection)) => rejection,
                Err(fault) => return Err(fault),
            };
            if retries >= self.retries_max || !self.prepare_funds_for_retry(terms, &rejection).await? {
                return Err(Unsettled::Rejected(rejection));
            }
            retries += 1;
            self.sender.metrics.lock().retries += 1;
        }
    }

    async fn send(
        &self,
        command: Command,
        reference: Option<SettlementReference>,
    ) -> Result<(Outcome, Option<PendingResultDelivery>), Unsettled> {
        let (context, head) = self.sender.client.context_and_head().await.map_err(Unsettled::Refused)?;
        let reference = reference.map(|reference| (self.sender.party(), reference));
        let prepared =
            Prepared::command_with_observed_head(&context, head, command, reference).map_err(BuildFault::from)?;
        if !prepared.required_signers().contains(&self.sender.party()) {
            return Err(SignatureFault::NotASigner(self.sender.party()).into());
        }
        let signed = self.sender.sign(prepared).await?;
        let signed = self.sender.client.call_signer(signed, |signed| self.co_signer.co_sign(signed)).await;
        let signed = signed.map_err(Unsettled::Refused)??.finish()?;
        Ok(self.sender.send(signed, 1).await)
    }

    /// Tries to fix a rejection for fragmented or insufficient funds, by refunding the party's expired proposals and
    /// merging its positions. Returns whether to retry, or the shortage if the funds are still insufficient.
    async fn prepare_funds_for_retry(&self, terms: &Terms, rejection: &Rejection) -> Result<bool, Shortage> {
        let (Rejection::TooFragmented { party, asset } | Rejection::InsufficientFunds { party, asset, .. }) = rejection
        else {
            return Ok(false);
        };
        if *party != self.sender.party() {
            return Ok(false);
        }
        let _one_at_a_time = self.merge_lock.lock().await;
        let read = async || self.sender.read_unspent_outputs().await;
        let Ok(mut unspent) = read().await else { return Ok(false) };
        if !self.sender.expired_allocations(&unspent).is_empty() {
            self.sender.refund_expired(&unspent, |_, _| ()).await;
            unspent = read().await.unwrap_or(unspent);
        }
        let mut funds = Funds::default();
        unspent.iter().for_each(|output| funds.insert(output));
        let own_legs = terms.legs.iter().filter(|leg| leg.payer == *party && leg.asset == *asset);
        let required_quantity = own_legs.map(|leg| leg.quantity).fold(Quantity::ZERO, saturating_sum);
        if funds.asset_totals(asset).free < required_quantity {
            return Err(funds.classify_shortage(asset, required_quantity, self.limits.inputs_max));
        }
        let claim: Vec<LiveOutput> =
            skip_overflowing(funds.free_positions(asset).filter(|it| quantity_of(it).is_positive()).copied())
                .take(self.limits.inputs_max)
                .collect();
        // Merge only if there are still too many positions for one command. Otherwise, they have been merged or spent
        // since the rejection, and a retry is enough.
        if claim.len() > 1
            && funds.asset_totals(asset).free_positions > self.limits.command_inputs_max / terms.legs.len().max(1)
        {
            let merge_result = Arc::clone(&self.sender)
                .execute(TransactionDraft { claimed_positions: claim, ..TransactionDraft::default() })
                .await;
            if let (_, AttemptResult::Committed { .. }) = merge_result {
                let mut metrics = self.sender.metrics.lock();
                metrics.committed += 1;
                metrics.upkeep += 1;
            }
        }
        Ok(true)
    }
}
