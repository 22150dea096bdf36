//! A wallet, which tracks the unspent outputs of a set of parties and reserves them for transactions.
//!
//! ```text
//! ListHoldings, page by page ─► index ◄─ WatchUpdates from the first page's head on
//!                                 │
//!             select, claim ◄─────┘      outcome ─► conclude: spent, or free again
//! ```
//! The pages of holdings may be read at different heads, so the wallet applies every update after the first page's
//! head. Updates are idempotent. The wallet opens once its index has reached the last page's head and is therefore
//! consistent.
//!
//! A [`Claim`] reserves outputs within this process, so concurrent builders never choose the same input. Other
//! processes do not see claims. If they spend the same input, the ledger decides which transaction wins.

mod index;
mod follow;

use seams::compiled_once;
use std::sync::{Arc, MutexGuard};

use ledger::view::LiveOutput;
use ledger::{AssetType, Head, LogTime, OutputId, Party, Quantity, Sequence, TermsId};
use proto::convert::{Consistency, Proposal};
use proto::{Problem, ProblemKind};
use seams::sync::Mutex;
use tokio::sync::watch;
use tokio::time::timeout_at;

use crate::connection::client::Client;
use crate::transaction::faults::AccountFault;
use crate::transaction::faults::Shortage;
use crate::transaction::outcome::{Outcome, spent_input};
use crate::transaction::prepared::Prepared;

use index::{OutputHoldReason, WalletIndex};

pub use index::Balance;

/// The options for [`Wallet::open`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct WalletOptions {
    /// The batch, counted from 1, from which the wallet replays updates to find open proposals. This applies only to
    /// older nodes, which cannot list proposals.
    pub proposals_since: Option<u64>,
}

/// An up-to-date view of the unspent outputs of a set of parties. Clones share their state, and updates stop when the
/// last clone is dropped.
///
/// If the ledger is restored from a backup, the wallet becomes empty, and [`Self::status`] returns the reason.
#[derive(Debug, Clone)]
pub struct Wallet {
    inner: Arc<WalletInner>,
    // This guard aborts the update task when the wallet's last clone is dropped.
    _update_task: Arc<UpdateTask>,
}

#[derive(Debug)]
struct WalletInner {
    parties: Vec<Party>,
    client: Client,
    index: Mutex<WalletIndex>,
    head: watch::Sender<Head>,
    sync_status: watch::Sender<Result<(), Problem>>,
}

#[derive(Debug)]
struct UpdateTask(tokio::task::JoinHandle<()>);

impl Drop for UpdateTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl WalletInner {
    fn index(&self) -> MutexGuard<'_, WalletIndex> {
        self.index.lock()
    }
}

impl Wallet {
    /// Opens a wallet for these parties and waits until it is up to date. On a private ledger, call
    /// [`Client::read_for`] or [`Client::add_pass`] for each of them first.
    ///
    /// # Errors
    /// If no node responds in time.
    ///
    /// # Panics
    /// If `parties` is empty.
    #[compiled_once]
    pub async fn open(client: &Client, parties: &[Party], options: WalletOptions) -> Result<Self, Problem> {
        assert!(!parties.is_empty(), "a wallet needs at least one party");
        let snapshot = follow::take_snapshot(client, parties).await?;
        let next_batch = snapshot.head_at_first_page.batch.saturating_add(1);
        let proposals_since = options.proposals_since.filter(|_| !snapshot.includes_proposals);
        let from = proposals_since.unwrap_or(next_batch).clamp(1, next_batch);
        // Start from an older head when replaying old updates, because the index contains already spent outputs until
        // the replay catches up.
        let replay_start =
            Head { batch: from.saturating_sub(1), size: Sequence::default(), ..snapshot.head_at_first_page };
        let (head, _) = watch::channel(if from == next_batch { snapshot.head_at_first_page } else { replay_start });
        let shared = Arc::new(WalletInner {
            parties: parties.to_vec(),
            client: client.clone(),
            index: Mutex::new(snapshot.index),
            head,
            sync_status: watch::Sender::new(Ok(())),
        });
        let task = seams::tasks::spawn(follow::follow_updates(client.clone(), Arc::clone(&shared), from));
        let wallet = Self { inner: shared, _update_task: Arc::new(UpdateTask(task)) };
        wallet.wait_until_batch(client, snapshot.newest_head.batch).await?;
        Ok(wallet)
    }

    /// Returns the parties whose outputs the wallet tracks.
    #[must_use]
    pub fn parties(&self) -> &[Party] {
        &self.inner.parties
    }

    /// Checks that the wallet's ledger has not been replaced. This makes no request.
    ///
    /// # Errors
    /// [`crate::LedgerMismatch::OtherIncarnation`] if the ledger was restored from a backup. The wallet then has no
    /// outputs, balances or proposals. Reconcile your records, and open a new wallet with a new client.
    pub fn status(&self) -> Result<(), Problem> {
        self.inner.sync_status.borrow().clone()
    }

    /// Returns the ledger head of the latest batch that the wallet has applied.
    #[must_use]
    pub fn head(&self) -> Head {
        *self.inner.head.borrow()
    }

    /// Waits until the wallet has applied batch number `batch`, or the client's deadline passes.
    ///
    /// # Errors
    /// If the deadline passes first, or the ledger was restored.
    #[compiled_once]
    pub async fn wait_until_batch(&self, client: &Client, batch: u64) -> Result<Head, Problem> {
        self.wait_until(client, |head| head.batch >= batch).await
    }

    /// Waits until the wallet has applied the first `size` transactions of the log, or the client's deadline passes.
    ///
    /// # Errors
    /// If the deadline passes first, or the ledger was restored.
    #[compiled_once]
    pub async fn wait_until_size(&self, client: &Client, size: Sequence) -> Result<Head, Problem> {
        self.wait_until(client, |head| head.size >= size).await
    }

    async fn wait_until(&self, client: &Client, mut reached: impl FnMut(&Head) -> bool) -> Result<Head, Problem> {
        let (mut heads, mut status) = (self.inner.head.subscribe(), self.inner.sync_status.subscribe());
        let wait_for_head = async {
            loop {
                self.status()?;
                let head = self.head();
                if reached(&head) {
                    return Ok(head);
                }
                // both branches are cancel safe, and neither fails while the wallet holds the senders
                tokio::select! {
                    biased;
                    _changed = status.changed() => {}
                    _changed = heads.changed() => {}
                }
            }
        };
        match timeout_at(client.new_call_deadline(), wait_for_head).await {
            Ok(result) => result,
            Err(elapsed) => {
                Err(Problem::new(ProblemKind::StaleRead, format!("the wallet has not caught up yet: {elapsed}")))
            }
        }
    }

    /// The owner's balance of an asset.
    #[must_use]
    pub fn balance(&self, owner: &Party, asset: &AssetType) -> Balance {
        self.inner.index().balance(owner, asset)
    }

    /// The assets in which the owner holds any output.
    #[must_use]
    pub fn assets(&self, owner: &Party) -> Vec<AssetType> {
        self.inner.index().assets(owner)
    }

    /// Returns the owner's positions of an asset, including reserved positions, by ascending quantity.
    #[must_use]
    pub fn positions(&self, owner: &Party, asset: &AssetType) -> Vec<LiveOutput> {
        self.inner.index().positions(owner, asset)
    }

    /// Returns the allocations that are refundable to one of the wallet's parties, in ascending order of their ids.
    #[must_use]
    pub fn allocations(&self) -> Vec<LiveOutput> {
        self.inner.index().allocations()
    }

    /// The grants of the wallet's parties, in ascending order of their identifiers.
    #[must_use]
    pub fn grants(&self) -> Vec<LiveOutput> {
        self.inner.index().grants()
    }

    /// Returns the unspent output with this id, if one of the wallet's parties holds it.
    #[must_use]
    pub fn output(&self, id: &OutputId) -> Option<LiveOutput> {
        self.inner.index().output(id)
    }

    /// Returns the open, unexpired proposals that involve one of the wallet's parties, with their allocations.
    #[must_use]
    pub fn proposals(&self) -> Vec<Proposal> {
        self.inner.index().proposals()
    }

    /// Returns the open proposal with this terms id, if the wallet knows it.
    #[must_use]
    pub fn proposal(&self, terms: &TermsId) -> Option<Proposal> {
        self.inner.index().proposal(terms)
    }

    /// Adds a proposal that was received outside the ledger.
    pub fn learn(&self, proposal: &Proposal) {
        self.inner.index().insert_proposal(proposal);
    }

    /// Marks allocations as spent and removes them from their proposals, without waiting for the ledger's update.
    pub fn forget(&self, allocations: &[OutputId]) {
        let mut index = self.inner.index();
        for id in allocations {
            index.set_hold(*id, OutputHoldReason::Spent);
        }
    }

    /// Reserves positions of `owner` that add up to at least `quantity`: the smallest sufficient position, or else the
    /// largest positions. The selection never exceeds a transaction's input limit.
    ///
    /// # Errors
    /// If the owner's funds are insufficient, in use, or spread over too many positions. Returns [`Shortage::Locked`]
    /// after a restore, because the funds are then unknown.
    pub fn select(&self, owner: &Party, asset: &AssetType, quantity: Quantity) -> Result<Claim, Shortage> {
        let mut index = self.inner.index();
        if self.status().is_err() {
            let (free, claimed, allocated) = Default::default();
            return Err(Shortage::Locked { wanted: quantity, free, claimed, allocated });
        }
        index.release_expired_holds(self.inner.client.now());
        let selected_inputs = index.select_inputs(owner, asset, quantity)?;
        Ok(self.create_claim(&mut index, selected_inputs))
    }

    /// Prepares a transaction that merges small positions, so that `owner` can pay `quantity` within the input limit.
    /// Sign and submit the transaction, pass its outcome to [`Claim::conclude`], and repeat until this method returns
    /// `None`.
    ///
    /// `None` means that the free funds are insufficient, or that [`Self::select`] needs at most half of a
    /// transaction's inputs. The other half is left for a counterparty.
    ///
    /// # Errors
    /// If no node responds in time, or the ledger was restored.
    #[compiled_once]
    pub async fn prepare_merge(
        &self,
        owner: &Party,
        asset: &AssetType,
        quantity: Quantity,
    ) -> Result<Option<(Prepared, Claim)>, AccountFault> {
        let client = &self.inner.client;
        // Catch up with the ledger first, so that the wallet reflects the previous merge.
        self.wait_until_size(client, client.position(Consistency::Linearizable).await?.size).await?;
        let mut transaction = client.begin().await?;
        let mut index = self.inner.index();
        let Some(merge) = index.plan_next_merge(owner, asset, quantity, transaction.context().limits.inputs_max / 2)
        else {
            return Ok(None);
        };
        merge.add_to(&mut transaction);
        Ok(Some((transaction.into_prepared()?, self.create_claim(&mut index, merge.inputs))))
    }

    /// Reserves exactly these outputs. Returns `None` and reserves nothing if any of them is not free.
    #[must_use]
    pub fn claim(&self, outputs: &[OutputId]) -> Option<Claim> {
        let mut index = self.inner.index();
        let free_outputs: Option<Vec<LiveOutput>> = outputs.iter().map(|id| index.find_unreserved_output(id)).collect();
        free_outputs.map(|free_outputs| self.create_claim(&mut index, free_outputs))
    }

    fn create_claim(&self, index: &mut WalletIndex, outputs: Vec<LiveOutput>) -> Claim {
        for output in &outputs {
            index.set_hold(output.id, OutputHoldReason::Claimed);
        }
        Claim { wallet: Arc::clone(&self.inner), outputs }
    }
}

/// Outputs reserved for one transaction, so that nothing else in this process spends them. Dropping the claim frees
/// them.
#[derive(Debug)]
#[must_use = "dropping a claim frees its outputs"]
pub struct Claim {
    wallet: Arc<WalletInner>,
    outputs: Vec<LiveOutput>,
}

impl Claim {
    /// Returns the reserved outputs.
    #[must_use]
    pub fn outputs(&self) -> &[LiveOutput] {
        &self.outputs
    }

    /// Ends the reservation according to its transaction's outcome. A commit marks the outputs as spent. A failure
    /// frees them, except for any output that another transaction spent. After an unknown outcome, they stay reserved
    /// until log time reaches `valid_until` or the ledger shows them as spent.
    pub fn conclude(self, outcome: &Outcome) {
        match outcome {
            Outcome::Committed { .. } => self.hold_or_release_outputs(|_| Some(OutputHoldReason::Spent)),
            Outcome::Rejected { rejection, .. } => {
                let conflicting_input = spent_input(rejection);
                self.hold_or_release_outputs(|id| (Some(*id) == conflicting_input).then_some(OutputHoldReason::Spent));
            }
            // nothing was consumed, so dropping the claim frees the outputs
            Outcome::Refused { .. } => {}
            Outcome::Unknown { token, .. } => self.hold_until(token.valid_until()),
        }
    }

    /// Extends the reservation until log time reaches `valid_until`. Use this when another party submits the
    /// transaction.
    pub fn hold_until(self, valid_until: LogTime) {
        self.hold_or_release_outputs(|_| Some(OutputHoldReason::PendingUntil(valid_until)));
    }

    fn hold_or_release_outputs(mut self, hold: impl Fn(&OutputId) -> Option<OutputHoldReason>) {
        let mut index = self.wallet.index();
        for output in std::mem::take(&mut self.outputs) {
            match hold(&output.id) {
                Some(hold) => index.set_hold(output.id, hold),
                None => index.release(&output.id),
            }
        }
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        let mut index = self.wallet.index();
        for output in &self.outputs {
            index.release(&output.id);
        }
    }
}
