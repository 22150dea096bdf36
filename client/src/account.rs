//! One party's key, wallet and client together. Its operations rebuild their transaction if they lose a race for an input.
//!
//! An operation returns once the wallet shows its effects, so that the next one can build on them. If the wallet lags, it
//! returns after a short wait.

use std::time::Duration;

use ledger::note::AssetName;
use ledger::rejection::Part;
use ledger::view::LiveOutput;
use ledger::{
    AssetDescription, AssetType, LogTime, OutputId, Party, Quantity, Rejection, SettlementReference, Symbol, Terms,
};
use proto::Problem;
use proto::convert::Proposal;
use seams::compiled_once;
use tokio::time::{Instant, sleep, timeout};

use crate::build_fault::BuildFault;
use crate::builder::TransactionBuilder;
use crate::client::Client;
use crate::key::Key;
use crate::legs::{needs_of, open_legs};
use crate::outcome::{Outcome, REBUILDS_MAX, lost_input};
use crate::outputs::allocations_of;
use crate::prepared::SignatureFault;
use crate::wallet::{Claim, Shortage, Wallet, WalletOptions};

/// How long an operation waits at most for the wallet to show its effects.
const WALLET_SYNC_TIMEOUT: Duration = Duration::from_secs(2);

/// A party that can act on the ledger.
#[derive(Debug, Clone)]
pub struct Account {
    client: Client,
    wallet: Wallet,
    key: Key,
    reference: Option<SettlementReference>,
}

/// Why an operation was not submitted. Nothing happened.
#[derive(Debug, thiserror::Error)]
pub enum AccountFault {
    /// The party does not have enough, or not enough that is free.
    #[error(transparent)]
    Shortage(#[from] Shortage),
    /// The transaction cannot be built.
    #[error(transparent)]
    Build(#[from] BuildFault),
    /// The transaction needs signatures besides this account's.
    #[error(transparent)]
    Signature(#[from] SignatureFault),
    /// No node answered in time.
    #[error(transparent)]
    Problem(#[from] Problem),
    /// The outputs to consume are not live, or another transaction is using them.
    #[error("403 Claimed: the outputs are already in use or spent")]
    Claimed,
    /// The terms have no leg that this party pays.
    #[error("404 NothingToFund: the terms have no leg for this party to fund")]
    NothingToFund,
    /// Another party has not funded its leg yet.
    #[error("405 Unfunded: leg {leg} is not funded yet: {payer} must fund it")]
    Unfunded {
        /// The position of the leg in the terms.
        leg: u16,
        /// The party that has to fund it.
        payer: Party,
    },
}

impl AccountFault {
    /// The number of the problem, which never changes. `seriatim explain` and docs/reference/errors.md describe it.
    #[must_use]
    pub fn code(&self) -> u16 {
        match self {
            Self::Shortage(shortage) => shortage.code(),
            Self::Build(fault) => fault.code(),
            Self::Signature(fault) => fault.code(),
            Self::Problem(problem) => problem.kind.code(),
            Self::Claimed => 403,
            Self::NothingToFund => 404,
            Self::Unfunded { .. } => 405,
        }
    }
}

/// The inputs of an operation, chosen again for each attempt.
enum Needs<'a> {
    /// Positions that hold at least these quantities.
    Funds(&'a [(AssetType, Quantity)]),
    /// Exactly these outputs.
    Outputs(&'a [LiveOutput]),
}

impl Account {
    /// Opens the account of a key.
    ///
    /// # Errors
    /// If no node answers in time.
    #[compiled_once]
    pub async fn open(client: &Client, key: Key) -> Result<Self, Problem> {
        client.read_for(std::sync::Arc::new(key.clone()));
        let wallet = Wallet::open(client, &[key.party()], WalletOptions::default()).await?;
        Ok(Self { client: client.clone(), wallet, key, reference: None })
    }

    /// The account of a key, with a wallet that already follows the key's party.
    #[must_use]
    pub fn over(client: Client, wallet: Wallet, key: Key) -> Self {
        client.read_for(std::sync::Arc::new(key.clone()));
        Self { client, wallet, key, reference: None }
    }

    /// The same account, which gives its next issue, payment, proposal or acceptance this reference. A second one is rejected
    /// ([`Rejection::NoteRepeated`]), so the operation can be repeated safely.
    #[must_use]
    pub fn with_reference(&self, reference: SettlementReference) -> Self {
        Self { reference: Some(reference), ..self.clone() }
    }

    fn add_reference(&self, transaction: &mut TransactionBuilder) {
        if let Some(reference) = &self.reference {
            transaction.reference(self.party(), reference.clone());
        }
    }

    /// The party that the account acts for.
    #[must_use]
    pub fn party(&self) -> Party {
        self.key.party()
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

    /// The asset with this symbol that this party issues.
    #[must_use]
    pub fn asset(&self, symbol: Symbol) -> AssetType {
        AssetType { issuer: self.party(), symbol }
    }

    /// Issues an asset of this party.
    ///
    /// # Errors
    /// If nothing was submitted.
    #[compiled_once]
    pub async fn issue(&self, symbol: Symbol, to: Party, quantity: Quantity) -> Result<Outcome, AccountFault> {
        let asset = self.asset(symbol);
        self.run(Needs::Funds(&[]), |transaction, _| {
            self.add_reference(transaction.issue(asset, to, quantity));
        })
        .await
    }

    /// Describes an asset of this party, once and for ever.
    ///
    /// # Errors
    /// If nothing was submitted.
    #[compiled_once]
    pub async fn describe(&self, symbol: Symbol, name: AssetName, decimals: u8) -> Result<Outcome, AccountFault> {
        let description = AssetDescription { asset: self.asset(symbol), name, decimals };
        self.run(Needs::Funds(&[]), |transaction, _| {
            transaction.describe(description.clone());
        })
        .await
    }

    /// Destroys supply of an asset that this party issues, out of its own positions.
    ///
    /// # Errors
    /// If nothing was submitted.
    #[compiled_once]
    pub async fn redeem(&self, symbol: Symbol, quantity: Quantity) -> Result<Outcome, AccountFault> {
        let (asset, party) = (self.asset(symbol), self.party());
        self.run(Needs::Funds(&[(asset, quantity)]), |transaction, inputs| {
            transaction.spend_all(inputs).redeem(asset, party, quantity);
        })
        .await
    }

    /// Pays another party.
    ///
    /// # Errors
    /// If nothing was submitted.
    #[compiled_once]
    pub async fn transfer(&self, to: Party, asset: AssetType, quantity: Quantity) -> Result<Outcome, AccountFault> {
        let party = self.party();
        self.run(Needs::Funds(&[(asset, quantity)]), |transaction, inputs| {
            self.add_reference(transaction.spend_all(inputs).transfer(party, to, asset, quantity));
        })
        .await
    }

    /// Merges positions of an asset into one: the largest free ones, as many as one transaction may consume.
    ///
    /// # Errors
    /// If nothing was submitted.
    #[compiled_once]
    pub async fn merge(&self, asset: AssetType) -> Result<Outcome, AccountFault> {
        let inputs_max = self.client.cluster().await?.limits.inputs_max;
        let positions = self.wallet.positions(&self.party(), &asset);
        let free = positions.iter().rev().filter(|output| self.wallet.claim(&[output.id]).is_some());
        let chosen: Vec<LiveOutput> = free.take(inputs_max).copied().collect();
        self.run(Needs::Outputs(&chosen), |transaction, inputs| {
            transaction.spend_all(inputs);
        })
        .await
    }

    /// Proposes terms: locks the funds of this party's legs until `expires_at`. The other parties' wallets show the proposal,
    /// or the application passes it on.
    ///
    /// # Errors
    /// If nothing was submitted, in particular if this party pays no leg.
    #[compiled_once]
    pub async fn propose(
        &self,
        terms: &Terms,
        expires_at: LogTime,
    ) -> Result<(Outcome, Option<Proposal>), AccountFault> {
        let own = |(leg, payer)| (payer == self.party()).then_some(leg);
        let legs: Vec<u16> = open_legs(terms, &[]).into_iter().filter_map(own).collect();
        if legs.is_empty() {
            return Err(AccountFault::NothingToFund);
        }
        let needs = needs_of(terms, &legs)?;
        let mut body = None;
        let outcome = self
            .run_observed(Needs::Funds(&needs), &mut body, |transaction, inputs| {
                transaction.spend_all(inputs);
                for leg in &legs {
                    transaction.propose(terms, *leg, expires_at);
                }
                self.add_reference(transaction);
            })
            .await?;
        let proposal = match &outcome {
            Outcome::Committed { record, .. } => body.map(|body| proposal_of(terms, record, &body)),
            Outcome::Rejected { .. } | Outcome::Refused { .. } | Outcome::Unknown { .. } => None,
        };
        if let Some(proposal) = &proposal {
            self.wallet.learn(proposal);
        }
        Ok((outcome, proposal))
    }

    /// Accepts terms and settles them in one transaction. The proposal's allocations fund their legs; this party's positions
    /// fund the legs that it pays.
    ///
    /// # Errors
    /// If nothing was submitted, in particular if another party has not funded its leg yet.
    #[compiled_once]
    pub async fn settle(&self, proposal: &Proposal) -> Result<Outcome, AccountFault> {
        let open = open_legs(&proposal.terms, &proposal.allocations);
        if let Some((leg, payer)) = open.iter().find(|(_, payer)| *payer != self.party()) {
            return Err(AccountFault::Unfunded { leg: *leg, payer: *payer });
        }
        let open: Vec<u16> = open.into_iter().map(|(leg, _)| leg).collect();
        let needs = needs_of(&proposal.terms, &open)?;
        let outcome = self
            .run(Needs::Funds(&needs), |transaction, inputs| {
                self.add_reference(transaction.spend_all(inputs).settle(&proposal.terms, &proposal.allocations));
            })
            .await?;
        self.forget_consumed_allocations(proposal, &outcome);
        Ok(outcome)
    }

    /// Rejects a proposal that names this party, and returns its allocations to their payers.
    ///
    /// # Errors
    /// If nothing was submitted.
    #[compiled_once]
    pub async fn reject(&self, proposal: &Proposal) -> Result<Outcome, AccountFault> {
        let party = self.party();
        let outcome = self
            .run(Needs::Funds(&[]), |transaction, _| {
                transaction.reject(&proposal.terms, &proposal.allocations, party);
            })
            .await?;
        self.forget_consumed_allocations(proposal, &outcome);
        Ok(outcome)
    }

    /// Withdraws allocations of this party.
    ///
    /// # Errors
    /// If nothing was submitted.
    #[compiled_once]
    pub async fn withdraw(&self, allocations: &[LiveOutput]) -> Result<Outcome, AccountFault> {
        self.run(Needs::Outputs(allocations), |transaction, inputs| {
            for allocation in inputs {
                transaction.withdraw(allocation);
            }
        })
        .await
    }

    /// Returns allocations of this party that have expired.
    ///
    /// # Errors
    /// If nothing was submitted.
    #[compiled_once]
    pub async fn expire(&self, allocations: &[LiveOutput]) -> Result<Outcome, AccountFault> {
        self.run(Needs::Outputs(allocations), |transaction, inputs| {
            for allocation in inputs {
                transaction.expire(allocation);
            }
        })
        .await
    }

    fn forget_consumed_allocations(&self, proposal: &Proposal, outcome: &Outcome) {
        match outcome {
            Outcome::Committed { .. } => {
                let ids: Vec<OutputId> = proposal.allocations.iter().map(|output| output.id).collect();
                self.wallet.forget(&ids);
            }
            Outcome::Rejected { rejection, .. } => self.wallet.forget(lost_input(rejection).as_slice()),
            Outcome::Refused { .. } | Outcome::Unknown { .. } => {}
        }
    }

    async fn run(
        &self,
        needs: Needs<'_>,
        build: impl Fn(&mut TransactionBuilder, &[LiveOutput]),
    ) -> Result<Outcome, AccountFault> {
        self.run_observed(needs, &mut None, build).await
    }

    /// Claims inputs, builds, signs and submits. Starts again with other inputs if another transaction spent one of them,
    /// once with a later expiry if this clock was behind, with an earlier one if the ledger's limit was shortened, and with a
    /// newer head if its head was pruned. At the client's deadline, returns the last rejection.
    async fn run_observed(
        &self,
        needs: Needs<'_>,
        body: &mut Option<ledger::Body>,
        build: impl Fn(&mut TransactionBuilder, &[LiveOutput]),
    ) -> Result<Outcome, AccountFault> {
        let deadline = self.client.deadline();
        let mut refusals = 0;
        for rebuilds in 0.. {
            let claims = match self.claim(&needs) {
                Err(AccountFault::Shortage(Shortage::Fragmented { .. })) if Instant::now() < deadline => {
                    self.merge_fragmented(&needs).await?;
                    continue;
                }
                claims => claims?,
            };
            let inputs: Vec<LiveOutput> = claims.iter().flat_map(Claim::outputs).copied().collect();
            let mut transaction = self.client.begin().await?;
            build(&mut transaction, &inputs);
            let prepared = transaction.prepare()?;
            *body = Some(prepared.body().clone());
            let signs = prepared.required_signers().contains(&self.party());
            let signed = if signs { prepared.sign(&self.key)? } else { prepared };
            let outcome = self.client.submit(&signed.finish()?).await;
            claims.into_iter().for_each(|claim| claim.conclude(&outcome));
            self.client.learn_time(&outcome);
            if let Outcome::Committed { record, .. } | Outcome::Rejected { record: Some(record), .. } = &outcome {
                // the outcome is final, so wait only briefly for a wallet that lags: a caller that gives up waiting would miss
                // the outcome
                let synced = self.wallet.wait_until_size(&self.client, record.sequence.plus(1));
                let _synced = timeout(WALLET_SYNC_TIMEOUT, synced).await;
            }
            let lost_race = matches!(needs, Needs::Funds(_)) && lost_race(&outcome, &inputs);
            let was_late = rebuilds == 0 && matches!(outcome.rejection(), Some(Rejection::Expired { .. }));
            refusals += u32::from(outcome.needs_rebuild());
            let was_outdated = outcome.needs_rebuild() && refusals <= REBUILDS_MAX;
            // accounts that compete for one position succeed sooner if they do not all retry at the same time
            let pause = if lost_race { self.client.jittered_pause(rebuilds) } else { Duration::ZERO };
            if !(lost_race || was_late || was_outdated) || Instant::now() + pause >= deadline {
                return Ok(outcome);
            }
            sleep(pause).await;
        }
        unreachable!("it ends with an outcome or at the deadline")
    }

    /// Merges positions of each asset that is spread over too many of them for one transaction.
    async fn merge_fragmented(&self, needs: &Needs<'_>) -> Result<(), AccountFault> {
        let Needs::Funds(funds) = needs else { return Ok(()) };
        for (asset, quantity) in *funds {
            // a claim that succeeds is dropped here, which frees its positions
            if let Err(Shortage::Fragmented { .. }) = self.wallet.select(&self.party(), asset, *quantity) {
                // the outcome does not matter: the next claim uses what the wallet shows then
                self.merge(*asset).await?;
            }
        }
        Ok(())
    }

    fn claim(&self, needs: &Needs<'_>) -> Result<Vec<Claim>, AccountFault> {
        match needs {
            Needs::Funds(funds) => {
                if funds.iter().any(|(_, quantity)| !quantity.is_positive()) {
                    let refused = Rejection::QuantityOutOfRange { part: Part::Output, index: 0 };
                    return Err(BuildFault::from(refused).into());
                }
                let select = |(asset, quantity): &(AssetType, Quantity)| {
                    self.wallet.select(&self.party(), asset, *quantity).map_err(AccountFault::from)
                };
                funds.iter().map(select).collect()
            }
            Needs::Outputs(outputs) => {
                let ids: Vec<OutputId> = outputs.iter().map(|output| output.id).collect();
                Ok(vec![self.wallet.claim(&ids).ok_or(AccountFault::Claimed)?])
            }
        }
    }
}

/// Whether another transaction spent one of these inputs, so that other inputs may succeed.
fn lost_race(outcome: &Outcome, inputs: &[LiveOutput]) -> bool {
    let lost = outcome.rejection().and_then(lost_input);
    inputs.iter().any(|input| Some(input.id) == lost)
}

/// The proposal that a committed transaction made: these terms with the allocations that it created.
fn proposal_of(terms: &Terms, record: &ledger::OutcomeRecord, body: &ledger::Body) -> Proposal {
    Proposal { terms: terms.clone(), allocations: allocations_of(&terms.id(), record, body) }
}
