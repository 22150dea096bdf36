//! Issuers with controls: their creation, their forced transfers and the holders of their assets.

use std::sync::Arc;

use ledger::Party;
use ledger::books::AssetBalance;
use ledger::controls::{ControlledIssuer, Powers, Restriction};
use seams::compiled_once;

use super::write::{WriteCallContext, WriteOperation, require_committed};
use super::{Account, Amount, Asset, Controller, Cursor, Error, Kind, Ledger, Settlement, Transfer};
use crate::write::{ForcedTransfer, founding_changes};
use crate::{KeySigner, Signer};

/// All holders of an asset at one position in the log.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Holders {
    /// The holders in ascending order of party, including the issuer if it holds any of the asset.
    pub holders: Vec<Holder>,
    /// The sum of the holders' totals, which is the asset's supply.
    pub supply: Amount,
    /// The position of the list. The events after it are exactly those that the list does not include.
    pub cursor: Cursor,
}

/// One party's holding of an asset.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Holder {
    /// The party that holds the asset.
    pub party: Party,
    /// The party's balance, including locked funds.
    pub total: Amount,
    /// The part of the balance that proposals and holds have locked, until it is refunded.
    pub locked: Amount,
    /// Why the party cannot move its balance, if it cannot.
    pub restriction: Option<Restriction>,
}

impl Ledger {
    /// Creates an issuer whose [`Controller`] can freeze holders and pause assets, and returns the issuer's id. The id
    /// declares the `powers`, which never change. A repeat with the same arguments returns the same id.
    ///
    /// The issuer and the controller each start with a signing policy of one key, which [`Self::change_policy`] can
    /// replace. Open the issuer with [`Self::account_with_keys`], and the controller with [`Self::controller`].
    ///
    /// ```
    /// # client::example!(ledger => {
    /// let (mint_key, compliance_key) = (Key::from_seed([4; 32]), Key::from_seed([5; 32]));
    /// let issuer = ledger.create_issuer(Powers::default().with_force(), &mint_key, &compliance_key).await?;
    /// assert!(Powers::of(&issuer).is_some_and(|powers| powers.can_force));
    /// # });
    /// ```
    ///
    /// # Errors
    /// If the keys are equal, the ledger's protocol is older than 13, or for the same reasons as
    /// [`Self::change_policy`].
    #[compiled_once]
    pub async fn create_issuer(
        &self,
        powers: Powers,
        issuer_key: &dyn KeySigner,
        controller_key: &dyn KeySigner,
    ) -> Result<Party, Error> {
        let (issuer, changes) =
            founding_changes(self.client(), powers, issuer_key, controller_key).await.map_err(Error::from_request)?;
        for change in &changes {
            self.change_policy(change).await?;
        }
        Ok(issuer.party())
    }

    /// Lists the holders of an asset whose issuer has controls. On a private ledger, this needs the issuer's account,
    /// its controller, a read credential of either, or an auditor's certificate.
    ///
    /// ```
    /// # client::example!(ledger, alice => {
    /// # let (mint, controller, coin) = client::example::stablecoin(&ledger, &alice).await?;
    /// let list = ledger.holders(&coin).await?;
    /// assert_eq!((list.holders[0].party, &list.supply), (alice.party(), &coin.amount("100")?));
    /// # });
    /// ```
    ///
    /// # Errors
    /// If the asset has no controls, the caller may not read its holders, or the cluster is unavailable.
    #[compiled_once]
    pub async fn holders(&self, asset: &Asset) -> Result<Holders, Error> {
        let read = || async { self.client().holders(&asset.id()).await.map_err(Error::from_request) };
        let (rows, head) = self.read_with_retries(self.0.timeout, read).await?;
        let mut supply = AssetBalance::default();
        let holders = rows.into_iter().map(|(party, (balance, restriction))| {
            supply += balance;
            Holder {
                party,
                total: asset.amount_from_sum(balance.total()),
                locked: asset.amount_from_sum(balance.locked),
                restriction,
            }
        });
        Ok(Holders {
            holders: holders.collect(),
            supply: asset.amount_from_sum(supply.total()),
            cursor: self.cursor_at(&head),
        })
    }
}

impl Account {
    /// As the issuer, transfers a holder's funds without its consent. The `controller` signs too, and the issuer must
    /// have declared this power. Use the reference to identify the legal order, because the holder sees it.
    ///
    /// No freeze, pause or allow list stops the transfer. If the holder's free funds do not suffice, its proposals and
    /// holds are withdrawn. Freeze the holder first, so that it cannot move the funds meanwhile.
    ///
    /// ```
    /// # client::example!(ledger, alice => {
    /// # let (mint, controller, coin) = client::example::stablecoin(&ledger, &alice).await?;
    /// let forced = mint.force("Order 17/27", &controller, alice.party(), mint.party(), coin.amount("40")?).await?;
    /// assert_eq!(forced.kind(), Kind::Forced);
    /// # });
    /// ```
    ///
    /// # Errors
    /// If the issuer lacks the power, the holder has too little, or for the same reasons as [`Self::pay`].
    #[compiled_once]
    pub async fn force(
        &self,
        reference: &str,
        controller: &Controller,
        from: Party,
        to: Party,
        amount: Amount,
    ) -> Result<Settlement, Error> {
        let leg = amount.to_leg(from, to)?;
        let transfer = ForcedTransfer::new(leg).map_err(Error::from_request)?;
        if ControlledIssuer::of(&self.party()) != Some(transfer.issuer()) || controller.issuer != transfer.issuer() {
            return Err(Error::invalid_argument(format_args!(
                "only its issuer and that issuer's controller can force a transfer of {}",
                leg.asset
            )));
        }
        let (controller, moved) = (Arc::clone(&controller.signer), Transfer::new(&leg, amount.asset()));
        self.write(reference, ForceOperation { transfer, controller, moved }).await
    }
}

struct ForceOperation {
    transfer: ForcedTransfer,
    controller: Arc<dyn Signer>,
    moved: Transfer,
}

impl WriteOperation for ForceOperation {
    type Output = Settlement;

    // Check first, so that a repeat does not merge the holder's remaining funds.
    fn needs_duplicate_check(&self, _call: &WriteCallContext, _is_recent_reference: bool) -> bool {
        true
    }

    async fn attempt(&self, call: &WriteCallContext) -> Result<Settlement, Error> {
        let (account, reference) = (&call.account, call.reference()?);
        let signers = [account.state.signer.as_dyn_signer(), Arc::clone(&self.controller)];
        let outcome = self.transfer.execute(account.client(), &signers, &reference, account.not_after).await;
        let committed =
            require_committed(outcome.map_err(|fault| self.moved.amount().asset().payment_error(fault.into()))?)?;
        Ok(Settlement { kind: Kind::Forced, ..call.build_settlement(committed, vec![self.moved.clone()]) })
    }

    async fn find_existing_result(&self, call: &WriteCallContext) -> Result<Option<Settlement>, Error> {
        call.find_original_settlement(call.reference_status().await?, &self.transfer.content()).await
    }
}
