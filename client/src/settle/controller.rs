//! The controller of an issuer, which freezes holders, pauses assets and keeps the allow list.

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use ledger::Party;
use ledger::controls::{Control, ControlledIssuer};
use seams::compiled_once;

use super::signing::SignerWithTimeout;
use super::{Asset, Error, Ledger};
use crate::connection::party_file::PartyFile;
use crate::write::{ControlChange, apply_controls};
use crate::{KeySigner, PolicySigner, Signer};

/// A handle for the controller of an issuer from [`Ledger::create_issuer`].
///
/// A change applies from its position in the log, so it is in force when the call returns. Changes take no reference,
/// and are safe to repeat. A call with many holders needs several transactions, so it can fail part of the way. After
/// [`super::ErrorKind::OutcomeUnknown`], repeat the call before you make the opposite change.
///
/// A write that a control stops fails as [`super::ErrorKind::Rejected`], with the code 116.
#[derive(Clone)]
pub struct Controller {
    pub(super) ledger: Ledger,
    pub(super) issuer: ControlledIssuer,
    pub(super) signer: Arc<dyn Signer>,
}

impl Ledger {
    /// Opens the controller of `issuer`, with keys that meet the controller's signing policy.
    ///
    /// ```
    /// # client::example!(ledger, alice => {
    /// # let (mint, controller, coin) = client::example::stablecoin(&ledger, &alice).await?;
    /// let keys: Vec<std::sync::Arc<dyn KeySigner>> = vec![std::sync::Arc::new(Key::from_seed([5; 32]))];
    /// let controller = ledger.controller(mint.party(), keys).await?;
    /// # });
    /// ```
    ///
    /// # Errors
    /// If `issuer` has no controls, or its controller's policy names none of the keys.
    #[compiled_once]
    pub async fn controller(&self, issuer: Party, keys: Vec<Arc<dyn KeySigner>>) -> Result<Controller, Error> {
        let issuer = ControlledIssuer::of(&issuer).ok_or_else(|| {
            Error::invalid_argument(format_args!(
                "{} is not an issuer with controls: pass the result of `create_issuer`",
                issuer.address()
            ))
        })?;
        self.require_current_key(issuer.controller(), &keys).await?;
        let signer = PolicySigner::new(self.client(), issuer.controller(), keys);
        let signer = Arc::new(SignerWithTimeout::new(Arc::new(signer), self.0.timeout)).as_dyn_signer();
        self.client().read_for(Arc::clone(&signer));
        Ok(Controller { ledger: self.clone(), issuer, signer })
    }

    /// Opens a controller from its party file, which `seriatim wallet issuer create` writes.
    ///
    /// ```
    /// # client::example!(ledger, alice => {
    /// # use client::party_file::{KeySource, PartyFile};
    /// # let (mint, ..) = client::example::stablecoin(&ledger, &alice).await?;
    /// # let directory = tempfile::tempdir()?;
    /// # let (path, key) = (directory.path().join("compliance.party"), directory.path().join("compliance.1.key"));
    /// # Key::from_seed([5; 32]).save(&key)?;
    /// # let mut file = PartyFile::new(::ledger::controls::ControlledIssuer::of(&mint.party()).unwrap().controller());
    /// # file.add_key(&KeySource::File(key), None);
    /// # file.approve_policy_version(1);
    /// # file.save(&path)?;
    /// let controller = ledger.controller_from_file(&path).await?;
    /// controller.freeze(&[alice.party()]).await?;
    /// # });
    /// ```
    ///
    /// # Errors
    /// If the file is not a controller's, or for the same reasons as [`Self::account_from_file`].
    pub async fn controller_from_file(&self, path: impl AsRef<Path>) -> Result<Controller, Error> {
        let file = PartyFile::open(path.as_ref())?;
        let issuer = ControlledIssuer::of_controller(&file.party)
            .ok_or_else(|| Error::invalid_argument("the file is not a controller's party file: check its name"))?;
        self.controller(issuer.party(), file.signer(self.client()).await?.key_signers()).await
    }
}

impl Controller {
    /// The controller's own id, under which [`Ledger::change_policy`] changes its keys.
    ///
    /// ```
    /// # client::example!(ledger, alice => {
    /// # let (mint, controller, coin) = client::example::stablecoin(&ledger, &alice).await?;
    /// assert!(ledger.policy(controller.party()).await?.policy().is_some());
    /// # });
    /// ```
    #[must_use]
    pub const fn party(&self) -> Party {
        self.issuer.controller()
    }

    /// Stops the holders from paying and receiving any of the issuer's assets. Refunds still reach them.
    ///
    /// ```
    /// # client::example!(ledger, alice => {
    /// # let (mint, controller, coin) = client::example::stablecoin(&ledger, &alice).await?;
    /// controller.freeze(&[alice.party()]).await?;
    /// assert_eq!(alice.pay("P-1", mint.party(), coin.amount("1")?).await.unwrap_err().code(), 116);
    /// # });
    /// ```
    ///
    /// # Errors
    /// See the [type](Self).
    pub async fn freeze(&self, holders: &[Party]) -> Result<(), Error> {
        self.change(holders.iter().map(|holder| (Control::Frozen(*holder), true)).collect()).await
    }

    /// Lifts the holders' freezes.
    ///
    /// ```
    /// # client::example!(ledger, alice => {
    /// # let (mint, controller, coin) = client::example::stablecoin(&ledger, &alice).await?;
    /// controller.unfreeze(&[alice.party()]).await?;
    /// # });
    /// ```
    ///
    /// # Errors
    /// See the [type](Self).
    pub async fn unfreeze(&self, holders: &[Party]) -> Result<(), Error> {
        self.change(holders.iter().map(|holder| (Control::Frozen(*holder), false)).collect()).await
    }

    /// Adds the holders to the allow list. The issuer must have declared one.
    ///
    /// ```
    /// # client::example!(ledger, alice => {
    /// # let (mint, controller, coin) = client::example::stablecoin(&ledger, &alice).await?;
    /// controller.allow(&[alice.party()]).await?;
    /// # });
    /// ```
    ///
    /// # Errors
    /// See the [type](Self).
    pub async fn allow(&self, holders: &[Party]) -> Result<(), Error> {
        self.change(holders.iter().map(|holder| (Control::Allowed(*holder), true)).collect()).await
    }

    /// Removes the holders from the allow list. They keep their funds, but cannot move them.
    ///
    /// ```
    /// # client::example!(ledger, alice => {
    /// # let (mint, controller, coin) = client::example::stablecoin(&ledger, &alice).await?;
    /// controller.disallow(&[alice.party()]).await?;
    /// # });
    /// ```
    ///
    /// # Errors
    /// See the [type](Self).
    pub async fn disallow(&self, holders: &[Party]) -> Result<(), Error> {
        self.change(holders.iter().map(|holder| (Control::Allowed(*holder), false)).collect()).await
    }

    /// Stops all payments of one of the issuer's assets, including issuance. Refunds still work.
    ///
    /// ```
    /// # client::example!(ledger, alice => {
    /// # let (mint, controller, coin) = client::example::stablecoin(&ledger, &alice).await?;
    /// controller.pause(&coin).await?;
    /// assert_eq!(alice.balance(&coin).await?.restriction(), Some(Restriction::Paused));
    /// # });
    /// ```
    ///
    /// # Errors
    /// See the [type](Self).
    pub async fn pause(&self, asset: &Asset) -> Result<(), Error> {
        self.change(vec![(self.pause_of(asset)?, true)]).await
    }

    /// Lifts the pause of an asset.
    ///
    /// ```
    /// # client::example!(ledger, alice => {
    /// # let (mint, controller, coin) = client::example::stablecoin(&ledger, &alice).await?;
    /// controller.resume(&coin).await?;
    /// # });
    /// ```
    ///
    /// # Errors
    /// See the [type](Self).
    pub async fn resume(&self, asset: &Asset) -> Result<(), Error> {
        self.change(vec![(self.pause_of(asset)?, false)]).await
    }

    /// Returns the frozen parties, in ascending order.
    ///
    /// ```
    /// # client::example!(ledger, alice => {
    /// # let (mint, controller, coin) = client::example::stablecoin(&ledger, &alice).await?;
    /// assert_eq!(controller.frozen().await?, []);
    /// # });
    /// ```
    ///
    /// # Errors
    /// If the cluster is unavailable.
    pub async fn frozen(&self) -> Result<Vec<Party>, Error> {
        self.list(Control::Frozen).await
    }

    /// Returns the parties on the allow list, in ascending order.
    ///
    /// ```
    /// # client::example!(ledger, alice => {
    /// # let (mint, controller, coin) = client::example::stablecoin(&ledger, &alice).await?;
    /// assert_eq!(controller.allowed().await?, [alice.party()]);
    /// # });
    /// ```
    ///
    /// # Errors
    /// If the cluster is unavailable.
    pub async fn allowed(&self) -> Result<Vec<Party>, Error> {
        self.list(Control::Allowed).await
    }

    #[compiled_once]
    async fn list(&self, kind: fn(Party) -> Control) -> Result<Vec<Party>, Error> {
        let read = || async { Ok(Vec::from_iter(self.ledger.client().control_list(self.issuer, kind).await?)) };
        self.ledger.read_with_retries(self.ledger.0.timeout, read).await
    }

    fn pause_of(&self, asset: &Asset) -> Result<Control, Error> {
        match ControlledIssuer::of_asset(&asset.id()) == Some(self.issuer) {
            true => Ok(Control::Paused(asset.id().symbol)),
            false => {
                Err(Error::invalid_argument(format_args!("this controller has no power over {asset}: check the asset")))
            }
        }
    }

    #[compiled_once]
    async fn change(&self, mut changes: Vec<ControlChange>) -> Result<(), Error> {
        self.ledger.ensure_open()?;
        changes.sort_unstable();
        changes.dedup();
        changes.iter().try_for_each(|(control, _)| self.issuer.check(*control)).map_err(Error::invalid_argument)?;
        apply_controls(self.ledger.client(), (self.issuer, &self.signer), &changes, &|_| ())
            .await
            .map_err(Error::from_unsettled)
    }
}

impl fmt::Debug for Controller {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "Controller(of {})", self.issuer.party().address())
    }
}
