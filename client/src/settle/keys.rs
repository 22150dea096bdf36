//! Key management for accounts: signing policies, key rotation and recovery.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use ledger::Party;
use ledger::policy::{ChangeRefusal, Policy, PublicKey, SignedPolicyChange};
use proto::ProblemKind;
use proto::convert::Consistency;
use seams::compiled_once;
use tokio::time::{sleep, timeout};

use super::connection::timeout_message;
use super::{Account, Error, ErrorKind, Ledger, Settlement};
use crate::connection::party_file::{KeySource, PartyFile, PartyFileFault, UnfinishedChange};
use crate::connection::policy::retired_keys_error;
use crate::{ChangeOutcome, Key, KeySigner, PolicySigner, PolicyStatus, RecoveryStatus, Signer, sign_policy_change};

/// How often [`Account::wait_for_recovery`] polls the policy. The interval equals the shortest allowed recovery delay.
const RECOVERY_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A committed key rotation.
#[derive(Clone)]
#[non_exhaustive]
pub struct Rotation {
    /// The party's current policy.
    pub status: PolicyStatus,
    /// All of the party's policy changes. Store a copy, because an operator needs it if a restore loses a change.
    pub changes: Vec<SignedPolicyChange>,
    /// The secret that desks use to encrypt their on-ledger records of the party's held and cancelled instructions. The
    /// secret is derived from the founding key, and is returned if this rotation replaced that key and the account
    /// still has it. Store the secret in the party file before you destroy the key.
    pub marker_secret: Option<[u8; 32]>,
}

impl Ledger {
    /// Opens an account that signs under the party's current signing policy, or with the founding key if the party has
    /// no policy. The account follows policy changes for as long as its keys suffice, and logs a warning when a
    /// recovery starts.
    ///
    /// ```
    /// # client::example!(ledger, alice => {
    /// # use std::sync::Arc;
    /// let (current, next) = (Arc::new(Key::from_seed([1; 32])), Arc::new(Key::from_seed([9; 32])));
    /// let account = ledger.account_with_keys(alice.party(), vec![current, next]).await?;
    /// # });
    /// ```
    ///
    /// # Errors
    /// Code 126 if the policy names none of the keys, or any error of [`Self::account`].
    #[compiled_once]
    pub async fn account_with_keys(&self, party: Party, keys: Vec<Arc<dyn KeySigner>>) -> Result<Account, Error> {
        self.require_current_key(party, &keys).await?;
        self.account(PolicySigner::new(self.client(), party, keys)).await
    }

    pub(super) async fn require_current_key(&self, party: Party, keys: &[Arc<dyn KeySigner>]) -> Result<(), Error> {
        let current = effective_policy(&self.policy(party).await?).keys();
        match keys.iter().any(|key| current.contains(&key.public_key())) {
            true => Ok(()),
            false => {
                Err(retired_keys_error(ProblemKind::Forbidden, &party, "none of them is among its current keys").into())
            }
        }
    }

    /// Opens an account from a key file, or from a party file (which lists a party's keys). A party file next to the
    /// key file takes precedence, so the same path works after a key rotation. The files are read only once.
    ///
    /// ```
    /// # client::example!(ledger => {
    /// # let directory = tempfile::tempdir()?;
    /// # let path = directory.path().join("carol.key");
    /// Key::from_seed([3; 32]).save(&path)?;
    /// let carol = ledger.account_from_file(&path).await?;
    /// # });
    /// ```
    ///
    /// # Errors
    /// [`ErrorKind::Invalid`] if a file is unusable, [`ErrorKind::Restored`] if the ledger has lost a policy change
    /// that the party file records, or any error of [`Self::account_with_keys`].
    pub async fn account_from_file(&self, path: impl AsRef<Path>) -> Result<Account, Error> {
        self.open_account_file(std::path::absolute(path).map_err(Error::invalid_argument)?).await
    }

    #[compiled_once]
    async fn open_account_file(&self, path: PathBuf) -> Result<Account, Error> {
        let account = match PartyFile::locate(&path)? {
            Some(party_file_path) => {
                let signer = PartyFile::load(&party_file_path)?.signer(self.client()).await?;
                self.account_with_keys(signer.party(), signer.key_signers()).await?
            }
            None => {
                // Open the account through `account_with_keys`, because the party may have a signing policy that still
                // includes the founding key.
                let key = Key::load(&path)?;
                self.account_with_keys(key.party(), vec![Arc::new(key)]).await?
            }
        };
        account.state.party_or_key_file_path.get_or_init(|| path);
        Ok(account)
    }

    /// Reads any party's signing policy and pending recovery.
    ///
    /// ```
    /// # client::example!(ledger, alice => {
    /// let status = ledger.policy(alice.party()).await?;
    /// assert!(status.policy().is_none() && status.pending_recovery().is_none());
    /// # });
    /// ```
    ///
    /// # Errors
    /// If the cluster is unavailable, or [`ErrorKind::Restored`] if the ledger has lost a policy change that this
    /// connection has seen.
    #[compiled_once]
    pub async fn policy(&self, party: Party) -> Result<PolicyStatus, Error> {
        self.read_with_retries(self.0.timeout, || async {
            Ok(self.client().policy(&party, Consistency::Linearizable).await?)
        })
        .await
    }

    /// Submits a signed policy change, and returns the party's current policy. The call is safe to repeat. See
    /// [`crate::Client::change_policy`] before you set a party's first policy.
    ///
    /// ```
    /// # client::example!(ledger, alice => {
    /// let new = Key::from_seed([9; 32]);
    /// let mut change = ledger.policy(alice.party()).await?.set(Policy::single(new.public_key()))?;
    /// alice.sign_policy_change(&mut change).await?;
    /// sign_policy_change(&mut change, &new).await?;
    /// assert_eq!(ledger.change_policy(&change).await?.revision(), 1);
    /// # });
    /// ```
    ///
    /// # Errors
    /// Code 320 if the change is missing a signature or does not apply. After [`ErrorKind::OutcomeUnknown`], retain all
    /// keys and repeat the call.
    #[compiled_once]
    pub async fn change_policy(&self, change: &SignedPolicyChange) -> Result<PolicyStatus, Error> {
        self.ensure_open()?;
        let outcome = timeout(self.0.timeout, self.client().change_policy(change)).await;
        policy_outcome_to_result(
            outcome.map_err(|_elapsed| policy_outcome_unknown_error(timeout_message(self.0.timeout)))?,
        )
    }

    /// Waits until the delay of a party's pending key recovery has elapsed, and then completes the recovery. The call
    /// needs no keys, works on an idle ledger, and ignores the timeout.
    ///
    /// ```
    /// # client::example!(local, ledger, alice => {
    /// # client::example::start_recovery(&ledger, &alice).await?;
    /// # local.clock().advance(Duration::from_secs(60));
    /// assert!(ledger.complete_recovery(alice.party()).await?.pending_recovery().is_none());
    /// # });
    /// ```
    ///
    /// # Errors
    /// Code 320 if the recovery is vetoed. The same code is returned if no recovery is pending, unless the party's last
    /// policy change completed a recovery.
    #[compiled_once]
    pub async fn complete_recovery(&self, party: Party) -> Result<PolicyStatus, Error> {
        let change = match self.policy(party).await?.complete_recovery() {
            Ok(change) => change,
            // No recovery is pending. If the last policy change completed a recovery, submit that change again, so that
            // this call is idempotent. Only recovery completions have no signatures.
            Err(refusal) => self
                .client()
                .policy_changes(&party)
                .await?
                .pop()
                .filter(|last| last.signatures.is_empty())
                .ok_or(refusal)?,
        };
        policy_outcome_to_result(self.client().change_policy_when_due(&change).await)
    }
}

impl Account {
    /// Replaces the key `old` with `new` wherever it appears in the party's signing policy. The party's id and holdings
    /// are unchanged, and the account remains usable.
    ///
    /// **Store the new key durably first.** After a failure or a crash, open the account with both keys and repeat the call. See
    /// [`crate::Client::change_policy`] before a party's first rotation, and [`Self::funded_proposals`] after a theft.
    ///
    /// ```
    /// # client::example!(alice, bob, usd => {
    /// let (founding, new) = (alice.party().into(), std::sync::Arc::new(Key::from_seed([9; 32])));
    /// alice.rotate_key(founding, new).await?;
    /// alice.pay("P-1", bob.party(), usd.amount("1")?).await?;
    /// # });
    /// ```
    ///
    /// # Errors
    /// [`ErrorKind::Invalid`] if the policy contains both keys or neither, if `new` is retired, or if the account needs
    /// [`Self::rotate_key_in_file`]. Code 320 if the account's keys are not an admin quorum. Any error of
    /// [`Ledger::change_policy`] is also possible.
    #[compiled_once]
    pub async fn rotate_key(&self, old: PublicKey, new: Arc<dyn KeySigner>) -> Result<Rotation, Error> {
        if self.state.party_or_key_file_path.get().is_some() {
            return Err(Error::invalid_argument(
                "the account's file would not list the new key: use `rotate_key_in_file`",
            ));
        }
        let (change, marker_secret) = self.prepare_rotation(old, &new).await?;
        self.finish_rotation(change, marker_secret, new).await
    }

    /// Rotates a key of an account that was opened with [`Ledger::account_from_file`]. Unlike [`Self::rotate_key`],
    /// this first saves the new key and [`Rotation::marker_secret`] in the party file, so the same path opens the
    /// account after a crash. No key is deleted.
    ///
    /// ```
    /// # client::example!(ledger => {
    /// # use client::party_file::{KeySource, write_policy_key};
    /// # let directory = tempfile::tempdir()?;
    /// # let [path, new] = ["carol.key", "carol-2.key"].map(|name| directory.path().join(name));
    /// # Key::from_seed([3; 32]).save(&path)?;
    /// let carol = ledger.account_from_file(&path).await?;
    /// write_policy_key(&new, &Key::from_seed([9; 32]))?;
    /// carol.rotate_key_in_file(carol.party().into(), KeySource::File(new)).await?;
    /// # });
    /// ```
    ///
    /// # Errors
    /// If the new key cannot be opened or the party file cannot be written, or any error of [`Self::rotate_key`].
    #[compiled_once]
    pub async fn rotate_key_in_file(&self, old: PublicKey, new: KeySource) -> Result<Rotation, Error> {
        let no_file = || Error::invalid_argument("the account was not opened from a file: use `rotate_key`");
        let (path, source) = (self.state.party_or_key_file_path.get().ok_or_else(no_file)?, new.clone());
        let owned_path = path.clone();
        let (key, file) = run_blocking(move || Ok((source.open()?, PartyFile::open(&owned_path)?))).await?;
        let public_key = key.public_key();
        file.check(self.client()).await?;
        if file.discarded_keys.contains(&public_key) {
            return Err(retired_key_error(public_key));
        }
        let (change, marker_secret) = self.prepare_rotation(old, &key).await?;
        let cluster = self.client().cluster().await?.identity.cluster;
        let incarnation = self.client().ledger_in_use().and_then(|ledger| ledger.incarnation());
        let pending_change =
            change.as_ref().map(|signed| UnfinishedChange { incarnation, change: signed.change.clone() });
        edit_party_file(path.clone(), move |file| {
            (file.ledger, file.marker_secret) = (Some(cluster), file.marker_secret.or(marker_secret));
            file.add_key(&new, new.is_in_hsm().then_some(public_key));
            file.unfinished_change = pending_change.or(file.unfinished_change.take());
        })
        .await?;
        let rotation = self.finish_rotation(change, marker_secret, key).await?;
        let changes = rotation.changes.clone();
        edit_party_file(path.clone(), move |file| file.record_committed_changes(&changes))
            .await
            .map_err(policy_outcome_unknown_error)?;
        Ok(rotation)
    }

    /// Signs a change to this party's signing policy, using those of the account's keys that appear in the current or
    /// the new policy. Check the change's content first.
    ///
    /// ```
    /// # client::example!(ledger, alice => {
    /// let status = ledger.policy(alice.party()).await?;
    /// let mut change = status.set(Policy::single(alice.party().into()))?;
    /// alice.sign_policy_change(&mut change).await?;
    /// assert!(status.check(&change).is_ok());
    /// # });
    /// ```
    ///
    /// # Errors
    /// If the change is for another party or ledger, none of the account's keys appears in either policy, or a required
    /// key fails to sign.
    #[compiled_once]
    pub async fn sign_policy_change(&self, change: &mut SignedPolicyChange) -> Result<(), Error> {
        let status = self.ledger().policy(self.party()).await?;
        if (change.change.party, change.change.cluster) != (status.party, status.head.cluster) {
            return Err(Error::invalid_argument(
                "the change is for another party or ledger: sign it with that party's account",
            ));
        }
        let mut policy_keys = effective_policy(&status).keys();
        policy_keys.extend(change.change.action.policy().map(Policy::keys).unwrap_or_default());
        let mut keys = self.state.signer.key_signers();
        keys.retain(|key| policy_keys.contains(&key.public_key()));
        let advice =
            "the account has no key that can sign this change: open it with `account_with_keys` and current keys";
        let mut result = if keys.is_empty() { Err(Error::invalid_argument(advice)) } else { Ok(()) };
        // skip keys whose signatures cannot count towards the change, because signing may require an HSM login
        let (current, new) = (effective_policy(&status), change.change.action.policy().cloned());
        let is_recovery_key =
            |key: &PublicKey| current.recovery.as_ref().is_some_and(|it| it.quorum.keys.contains(key));
        let is_admin_key = |key: &PublicKey| new.iter().chain([&current]).any(|it| it.admin.keys.contains(key));
        keys.retain(|key| {
            let key = key.public_key();
            is_admin_key(&key) || is_recovery_key(&key) || !current.keys().contains(&key)
        });
        for key in keys {
            if !matches!(status.check(change), Ok(()) | Err(ChangeRefusal::TooEarly { .. })) {
                result = result.and(self.sign_with_key(change, &*key).await);
            }
        }
        // Ignore signing errors if the change has enough signatures, so that a broken key cannot prevent its own
        // replacement.
        if status.check(change).is_ok() { Ok(()) } else { result }
    }

    /// Waits until someone has started a key recovery for this party. The timeout applies to each poll, not to the
    /// whole wait.
    ///
    /// ```
    /// # client::example!(ledger, alice => {
    /// # client::example::start_recovery(&ledger, &alice).await?;
    /// let recovery = alice.wait_for_recovery().await?;
    /// eprintln!("the keys will be replaced in {:?}", recovery.remaining);
    /// # });
    /// ```
    ///
    /// # Errors
    /// Fails for the same reasons as [`Ledger::policy`].
    #[compiled_once]
    pub async fn wait_for_recovery(&self) -> Result<RecoveryStatus, Error> {
        loop {
            if let Some(recovery) = self.ledger().policy(self.party()).await?.pending_recovery() {
                return Ok(recovery);
            }
            sleep(RECOVERY_POLL_INTERVAL).await;
        }
    }

    /// Cancels the party's pending key recovery, if any. The account's keys must meet the signing policy's admin
    /// threshold.
    ///
    /// ```
    /// # client::example!(ledger, alice => {
    /// # client::example::start_recovery(&ledger, &alice).await?;
    /// assert!(alice.veto_recovery().await?.pending_recovery().is_none());
    /// # });
    /// ```
    ///
    /// # Errors
    /// Code 320 if the party's last policy change has completed a recovery, or any error of [`Ledger::change_policy`].
    #[compiled_once]
    pub async fn veto_recovery(&self) -> Result<PolicyStatus, Error> {
        let status = self.ledger().policy(self.party()).await?;
        let Ok(mut change) = status.veto() else {
            if self.client().policy_changes(&self.party()).await?.last().is_some_and(|last| last.signatures.is_empty())
            {
                let message = "the recovery has already completed: read the policy to see who controls the party";
                return Err(Error::from_problem_kind(ErrorKind::Rejected, ProblemKind::Forbidden, message));
            }
            return Ok(status);
        };
        self.sign_policy_change(&mut change).await?;
        self.ledger().change_policy(&change).await
    }

    /// Returns the open proposals that this party has funded. They settle without a further signature from this party,
    /// so a key rotation does not stop them. After a key theft, pass the [terms id](Settlement::terms) of any that you
    /// do not recognise to [`Self::withdraw`].
    ///
    /// ```
    /// # client::example!(alice, bob, purchase => {
    /// alice.propose("T-1", &purchase).await?;
    /// assert_eq!((alice.funded_proposals().await?.len(), bob.funded_proposals().await?.len()), (1, 0));
    /// # });
    /// ```
    ///
    /// # Errors
    /// If the cluster is unavailable.
    #[compiled_once]
    pub async fn funded_proposals(&self) -> Result<Vec<Settlement>, Error> {
        self.ledger().read_with_retries(self.timeout, || self.list_funded_proposals()).await
    }

    async fn sign_with_key(&self, change: &mut SignedPolicyChange, key: &dyn KeySigner) -> Result<(), Error> {
        Ok(self.state.signer.run_with_timeout(sign_policy_change(change, key)).await?)
    }

    /// Returns the signed policy change that replaces `old` with `new`, or `None` if the rotation has already
    /// committed. If `old` is the founding key and is available, also returns the secret that desks derive from it
    /// ([`Rotation::marker_secret`]).
    async fn prepare_rotation(
        &self,
        old: PublicKey,
        new: &Arc<dyn KeySigner>,
    ) -> Result<(Option<SignedPolicyChange>, Option<[u8; 32]>), Error> {
        let status = self.ledger().policy(self.party()).await?;
        let (policy, public_key) = (effective_policy(&status), new.public_key());
        let change = match [old, public_key].map(|key| policy.keys().contains(&key)) {
            [true, false] if status.revision() > 0 && self.has_ever_used_key(public_key).await? => {
                return Err(retired_key_error(public_key));
            }
            [true, false] => {
                let mut change = status.set(policy.replacing(&old, public_key))?;
                self.sign_with_key(&mut change, &**new).await?;
                self.sign_policy_change(&mut change).await?;
                status.check(&change)?;
                Some(change)
            }
            [false, true] if self.has_ever_used_key(old).await? => None,
            [true, true] => {
                return Err(Error::invalid_argument(format_args!(
                    "the party already uses {public_key}: create a new key"
                )));
            }
            [false, _] => {
                return Err(Error::invalid_argument(format_args!("the party does not use {old}: read its policy")));
            }
        };
        let signer = &*self.state.signer;
        if old != self.party().into() || !signer.key_signers().iter().any(|key| key.public_key() == old) {
            return Ok((change, None));
        }
        match self.client().derive_stop_marker_secret(signer).await {
            Err(problem) if status.id().is_none() => Err(problem.into()),
            // If the party has a signing policy, tolerate a failure to derive the secret, because the founding key may
            // be broken.
            secret => Ok((change, secret.ok())),
        }
    }

    /// Returns whether `key` is the founding key or appears in any past or current policy of the party.
    async fn has_ever_used_key(&self, key: PublicKey) -> Result<bool, Error> {
        let records = self.client().policy_records(&self.party()).await?;
        Ok(key == self.party().into() || records.iter().any(|record| record.state.policy.keys().contains(&key)))
    }

    async fn finish_rotation(
        &self,
        change: Option<SignedPolicyChange>,
        marker_secret: Option<[u8; 32]>,
        new: Arc<dyn KeySigner>,
    ) -> Result<Rotation, Error> {
        // Add the new key before submitting, so that the account can sign whether or not the change commits.
        self.state.signer.add_key(self.client(), new);
        let status = match change {
            Some(change) => self.ledger().change_policy(&change).await?,
            None => self.ledger().policy(self.party()).await.map_err(policy_outcome_unknown_error)?,
        };
        let changes = self.client().policy_changes(&self.party()).await.map_err(policy_outcome_unknown_error)?;
        Ok(Rotation { status, changes, marker_secret })
    }
}

/// Returns the party's signing policy or, if it has none, the equivalent policy with only the founding key.
fn effective_policy(status: &PolicyStatus) -> Policy {
    status.policy().cloned().unwrap_or_else(|| Policy::single(status.party.into()))
}

fn retired_key_error(key: PublicKey) -> Error {
    Error::invalid_argument(format_args!(
        "{key} is a retired key of this party, and may have been stolen: create a new key"
    ))
}

fn policy_outcome_to_result(outcome: ChangeOutcome) -> Result<PolicyStatus, Error> {
    match outcome {
        ChangeOutcome::Applied(status) => Ok(status),
        ChangeOutcome::Refused(refusal) => Err(refusal.into()),
        ChangeOutcome::Unknown(problem) => {
            let error = Error::from(problem);
            Err(if error.kind() == ErrorKind::Restored { error } else { policy_outcome_unknown_error(error) })
        }
    }
}

fn policy_outcome_unknown_error(cause: impl fmt::Display) -> Error {
    let message =
        format!("the policy may have changed, so keep the old and the new keys, and repeat the call. Cause: {cause}");
    Error::from_problem_kind(ErrorKind::OutcomeUnknown, ProblemKind::OutcomeUnknown, message)
}

/// Locks, edits and saves the party file for `path`, creating the file if necessary.
async fn edit_party_file(path: PathBuf, edit: impl FnOnce(&mut PartyFile) + Send + 'static) -> Result<(), Error> {
    run_blocking(move || {
        let target = PartyFile::locate(&path)?.unwrap_or_else(|| PartyFile::beside(&path));
        let _lock = PartyFile::lock(&target).map_err(|source| PartyFileFault::File { path: target.clone(), source })?;
        let mut file = PartyFile::open(&path)?;
        edit(&mut file);
        file.save(&target)
    })
    .await
}

async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, PartyFileFault> + Send + 'static,
) -> Result<T, Error> {
    Ok(tokio::task::spawn_blocking(work).await.map_err(|_stopped| Error::connection_closed())??)
}

impl From<ChangeRefusal> for Error {
    fn from(refusal: ChangeRefusal) -> Self {
        if matches!(refusal, ChangeRefusal::Invalid(_)) {
            return Self::invalid_argument(refusal);
        }
        Self::from_problem_kind(ErrorKind::Rejected, ProblemKind::Forbidden, refusal)
    }
}

impl From<PartyFileFault> for Error {
    fn from(fault: PartyFileFault) -> Self {
        if let PartyFileFault::Hsm(problem) | PartyFileFault::Ledger(problem) = fault {
            problem.into()
        } else if matches!(fault, PartyFileFault::RolledBack { .. }) {
            Self::ledger_restored(fault)
        } else {
            Self::invalid_argument(fault)
        }
    }
}

// `Debug` is implemented by hand so that the `marker_secret` field is never printed.
impl fmt::Debug for Rotation {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Rotation").field("status", &self.status).finish_non_exhaustive()
    }
}
