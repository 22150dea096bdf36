//! The low-level account API, which combines one party's signer, wallet and client.

mod funding;
mod execution;

use std::fmt;
use std::sync::Arc;

use ledger::note::AssetName;
use ledger::view::LiveOutput;
use ledger::{AssetDescription, AssetType, Leg, LogTime, Party, Quantity, SettlementReference, Symbol, Terms};
use proto::Problem;
use proto::convert::Proposal;
use seams::compiled_once;

use crate::connection::client::{Client, IdempotencyKeys};
use crate::connection::signer::Signer;
use crate::funding::wallet::{Claim, Wallet, WalletOptions};
use crate::transaction::build_fault::BuildFault;
use crate::transaction::faults::AccountFault;
use crate::transaction::key::Key;
use crate::transaction::outcome::{Outcome, Unresolved};
use crate::transaction::outputs::allocations_of;
use crate::transaction::swap::check_terms;
use crate::write::Write;
use crate::write::legs::allocations_fitting_one_refund;
use crate::write::request::Request;

use funding::FundsWaitQueues;

/// A low-level handle that acts for one party, with one transaction per operation. Clones share their wallet.
///
/// Applications should use [`crate::settle::Account`] instead, which cannot pay twice when a call is repeated.
///
/// # Results
/// `Ok` does not mean that an operation succeeded: check the [`Outcome`]. An [`AccountFault`] means that the call did
/// not execute the operation. Repeating an operation executes it again, unless it has a
/// [reference](Self::with_reference).
///
/// # Funds
/// An operation waits for positions that concurrent operations are using, merges positions if it needs too many, and
/// chooses other positions if another process spends them first. The client's deadline restarts while waiting or
/// merging makes progress. Before reporting a shortage, the account brings its wallet up to date. An operation returns
/// when the wallet shows its effects, or two seconds after its outcome if the wallet lags.
///
/// # Cancellation
/// Dropping an operation's future does not cancel a transaction that has been signed. The account continues to submit
/// it, and keeps its inputs claimed until it has an outcome. To learn that outcome, repeat the operation with the same
/// reference, or resolve the token from [`Self::on_submit`].
#[derive(Debug, Clone)]
pub struct Account {
    client: Client,
    wallet: Wallet,
    signer: Arc<dyn Signer>,
    reference: Option<SettlementReference>,
    submit_observer: Option<SubmitObserver>,
    funds_wait_queues: Arc<FundsWaitQueues>,
}

#[derive(Clone)]
struct SubmitObserver(Arc<dyn Fn(&Unresolved) + Send + Sync>);

impl fmt::Debug for SubmitObserver {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("SubmitObserver")
    }
}

impl Account {
    /// Opens the account of a key, and reads its holdings.
    ///
    /// # Errors
    /// If the holdings cannot be read before the client's deadline.
    #[compiled_once]
    pub async fn open(client: &Client, key: Key) -> Result<Self, Problem> {
        Self::open_for(client, Arc::new(key)).await
    }

    /// Opens the account of a party whose key may be held by an external signer. The signer also signs any merges that
    /// a payment needs, and read credentials on a private ledger.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::open`].
    #[compiled_once]
    pub async fn open_for(client: &Client, signer: Arc<dyn Signer>) -> Result<Self, Problem> {
        crate::write::refuse_controller(&signer.party())?;
        client.read_for(Arc::clone(&signer));
        let wallet = Wallet::open(client, &[signer.party()], WalletOptions::default()).await?;
        Ok(Self::new(client.clone(), wallet, signer))
    }

    /// Creates an account for a key, using an existing wallet that tracks the key's party.
    #[must_use]
    pub fn over(client: Client, wallet: Wallet, key: Key) -> Self {
        Self::with_signer(client, wallet, Arc::new(key))
    }

    /// Creates an account for any signer, such as a [`crate::PolicySigner`], using an existing wallet that tracks the
    /// signer's party.
    #[must_use]
    pub fn with_signer(client: Client, wallet: Wallet, signer: Arc<dyn Signer>) -> Self {
        client.read_for(Arc::clone(&signer));
        Self::new(client, wallet, signer)
    }

    fn new(client: Client, wallet: Wallet, signer: Arc<dyn Signer>) -> Self {
        Self { client, wallet, signer, reference: None, submit_observer: None, funds_wait_queues: Arc::default() }
    }

    /// Returns a clone of the account that uses `reference` as the idempotency key of [`Self::issue`],
    /// [`Self::redeem`], [`Self::transfer`], [`Self::propose`] and [`Self::settle`]. The other operations are safe to
    /// repeat, and ignore the reference.
    ///
    /// While the ledger retains the reference, a second operation with that reference is rejected with
    /// [`ledger::Rejection::NoteRepeated`], even if the first operation has spent the funds. The two operations are not
    /// compared; use [`Client::find_reference`] to inspect the first.
    #[must_use]
    pub fn with_reference(&self, reference: SettlementReference) -> Self {
        Self { reference: Some(reference), ..self.clone() }
    }

    /// Returns a clone of the account that passes an [`Unresolved`] token to `observer` just before it submits an
    /// operation's transaction. If the operation is then cancelled, pass its last token to [`Client::resolve`] to learn
    /// the outcome. The observer is called again if the transaction is rebuilt, but not for merges that prepare a
    /// payment.
    #[must_use]
    pub fn on_submit(&self, observer: impl Fn(&Unresolved) + Send + Sync + 'static) -> Self {
        Self { submit_observer: Some(SubmitObserver(Arc::new(observer))), ..self.clone() }
    }

    /// Executes any kind of write, under the account's reference.
    ///
    /// # Errors
    /// Returns the errors of [`Self::transfer`].
    #[doc(hidden)]
    pub async fn execute(&self, write: Write) -> Result<Outcome, AccountFault> {
        Ok(self.execute_with_body(write).await?.0)
    }

    /// The party that the account acts for.
    #[must_use]
    pub fn party(&self) -> Party {
        self.signer.party()
    }

    /// The wallet from which the account draws its positions.
    #[must_use]
    pub const fn wallet(&self) -> &Wallet {
        &self.wallet
    }

    /// The client through which the account submits.
    #[must_use]
    pub const fn client(&self) -> &Client {
        &self.client
    }

    /// Returns the asset type with the given symbol and this party as its issuer.
    #[must_use]
    pub fn asset(&self, symbol: Symbol) -> AssetType {
        AssetType { issuer: self.party(), symbol }
    }

    /// Creates new supply of an asset that this party issues, and gives it to `to`.
    ///
    /// # Errors
    /// If the quantity is not positive, the signer fails, or the ledger cannot be read.
    #[compiled_once]
    pub async fn issue(&self, symbol: Symbol, to: Party, quantity: Quantity) -> Result<Outcome, AccountFault> {
        self.execute(Write::Issue(Leg { payer: self.party(), receiver: to, asset: self.asset(symbol), quantity })).await
    }

    /// Sets the name and decimals of an asset that this party issues. They cannot be changed later.
    ///
    /// # Errors
    /// If there are too many decimals, the signer fails, or the ledger cannot be read.
    #[compiled_once]
    pub async fn describe(&self, symbol: Symbol, name: AssetName, decimals: u8) -> Result<Outcome, AccountFault> {
        self.execute(Write::Describe(AssetDescription { asset: self.asset(symbol), name, decimals })).await
    }

    /// Destroys supply of an asset that this party issues, out of its own positions.
    ///
    /// A reference can only label a payment or terms. With a reference, the party therefore pays the quantity to itself
    /// and redeems that payment, in one atomic group. The outcome identifies the redemption, and a lookup of the
    /// reference finds the payment.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::transfer`].
    #[compiled_once]
    pub async fn redeem(&self, symbol: Symbol, quantity: Quantity) -> Result<Outcome, AccountFault> {
        let issuer = self.party();
        self.execute(Write::Redeem(Leg { payer: issuer, receiver: issuer, asset: self.asset(symbol), quantity })).await
    }

    /// Pays `quantity` of `asset` to `to`. The payment was made if the outcome is [`Outcome::Committed`], and may have
    /// been made if it is [`Outcome::Unknown`].
    ///
    /// # Errors
    /// If the quantity is not positive, the party's funds are insufficient or remain locked, the signer fails, or the
    /// ledger cannot be read. This call has then paid nothing.
    #[compiled_once]
    pub async fn transfer(&self, to: Party, asset: AssetType, quantity: Quantity) -> Result<Outcome, AccountFault> {
        self.execute(Write::pay(Leg { payer: self.party(), receiver: to, asset, quantity })).await
    }

    /// Merges the largest free positions of an asset into one, as many as one transaction may consume. Skips positions
    /// that would make the sum exceed the range of a [`Quantity`].
    ///
    /// # Errors
    /// If the party has no free position of the asset, the signer fails, or the ledger cannot be read.
    #[compiled_once]
    pub async fn merge(&self, asset: AssetType) -> Result<Outcome, AccountFault> {
        let inputs_max = self.client.cluster().await?.limits.inputs_max;
        self.execute(Write::Merge(self.mergeable_positions(&asset, inputs_max))).await
    }

    /// Reserves positions in the wallet for this party's side of a swap. Uses at most half of a transaction's input
    /// limit, leaving the rest for the other party.
    ///
    /// # Errors
    /// Returns the errors of [`Self::transfer`], or `NoteRepeated` (214) if funds are insufficient and the account's
    /// reference is already used.
    #[doc(hidden)]
    #[compiled_once]
    pub async fn claim_for_swap(&self, asset: AssetType, quantity: Quantity) -> Result<Vec<Claim>, AccountFault> {
        let inputs_max = self.client.cluster().await?.limits.inputs_max / 2;
        let claims = self.claim_funds(&[(asset, quantity)], inputs_max, &mut self.client.new_call_deadline()).await;
        if matches!(claims, Err(AccountFault::Shortage(_)))
            && let Some(reference) = self.reference.clone()
            && let Some(repeat) =
                self.client.find_duplicate_rejection(&IdempotencyKeys::new([(self.party(), reference)], [])).await?
        {
            return Err(BuildFault::from(repeat).into());
        }
        claims
    }

    /// Proposes terms: locks the funds of this party's legs until `expires_at`. Returns the proposal if the transaction
    /// committed. The other parties' wallets show it, too.
    ///
    /// # Errors
    /// Returns the errors of [`Self::transfer`], and also fails if the terms are invalid or this party pays no leg.
    #[compiled_once]
    pub async fn propose(
        &self,
        terms: &Terms,
        expires_at: LogTime,
    ) -> Result<(Outcome, Option<Proposal>), AccountFault> {
        let request = Request::Propose { terms: terms.clone(), expires_at };
        let (outcome, body) = self.execute_with_body(Write::Request(request)).await?;
        let (Outcome::Committed { record, .. }, Some(body)) = (&outcome, body) else { return Ok((outcome, None)) };
        let proposal = Proposal { terms: terms.clone(), allocations: allocations_of(&terms.id(), record, &body) };
        self.wallet.learn(&proposal);
        Ok((outcome, Some(proposal)))
    }

    /// Accepts terms and settles them in one transaction. The proposal's allocations fund their legs, and this party's
    /// positions fund its remaining legs. If a leg has several allocations, the one that expires last is used, and the
    /// others stay locked.
    ///
    /// # Errors
    /// Returns the errors of [`Self::transfer`], and also fails if another party has not funded its leg yet.
    #[compiled_once]
    pub async fn settle(&self, proposal: &Proposal) -> Result<Outcome, AccountFault> {
        // A request would treat a single leg as a payment, which the ledger does not record as settled.
        if proposal.terms.legs.len() == 1 {
            check_terms(&proposal.terms, &self.client.cluster().await?.limits).map_err(BuildFault::from)?;
        }
        self.execute(Write::Request(Request::Settle(proposal.clone()))).await
    }

    /// Rejects a proposal that names this party, and returns its allocations to their payers.
    ///
    /// Allocations that do not fit in one transaction are refunded in several transactions. The call stops at the first
    /// transaction that does not commit, and returns the last result.
    ///
    /// # Errors
    /// If this party is not a party to the terms, the signer fails, or the ledger cannot be read.
    #[compiled_once]
    pub async fn reject(&self, proposal: &Proposal) -> Result<Outcome, AccountFault> {
        let terms = &proposal.terms;
        self.refund(&proposal.allocations, |allocations| Write::Reject(Proposal { terms: terms.clone(), allocations }))
            .await
    }

    /// Withdraws allocations of this party, in several transactions if necessary, as [`Self::reject`] does.
    ///
    /// # Errors
    /// If an allocation is spent or in use, the signer fails, or the ledger cannot be read.
    #[compiled_once]
    pub async fn withdraw(&self, allocations: &[LiveOutput]) -> Result<Outcome, AccountFault> {
        self.refund(allocations, Write::Withdraw).await
    }

    /// Refunds this party's expired allocations, in several transactions if necessary, as [`Self::reject`] does.
    ///
    /// # Errors
    /// If an allocation is spent or in use, or the ledger cannot be read.
    #[compiled_once]
    pub async fn expire(&self, allocations: &[LiveOutput]) -> Result<Outcome, AccountFault> {
        self.refund(allocations, Write::Expire).await
    }

    async fn refund(
        &self,
        mut remaining: &[LiveOutput],
        to_write: impl Fn(Vec<LiveOutput>) -> Write,
    ) -> Result<Outcome, AccountFault> {
        loop {
            let (batch, rest) = remaining.split_at(allocations_fitting_one_refund(remaining).len());
            let outcome = self.execute(to_write(batch.to_vec())).await?;
            if rest.is_empty() || !outcome.is_committed() {
                return Ok(outcome);
            }
            remaining = rest;
        }
    }
}
