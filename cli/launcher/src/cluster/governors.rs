//! Appoints two governors for a running cluster, and stores their keys in the cluster's directory.

use std::path::PathBuf;
use std::time::Duration;

use client::{Client, Key};
use ledger::governance::{GovernedChange, Quorum};
use ledger::identifier::canonical_bytes;
use proto::convert::Consistency;
use proto::{Problem, ProblemKind, wire};
use tokio::time::{Instant, sleep};

use super::arguments::load_or_create_key;
use super::{LocalCluster, START_TIMEOUT};
use crate::fault::LocalClusterFault;
use crate::status::connect_admin;

/// The required number of governor signatures per change, and of validator certificates per bundle. Requiring two means
/// that one stolen key is not enough.
const REQUIRED_SIGNATURES: u16 = 2;

impl LocalCluster {
    /// The paths of the governors' key files. The files exist only after [`Self::enable_governance`] has run in this
    /// directory.
    pub fn governor_key_files(&self) -> Vec<PathBuf> {
        (1..=REQUIRED_SIGNATURES).map(|number| self.directory.join(format!("governor-{number}.key"))).collect()
    }

    /// Appoints two governors, and requires two validator certificates per bundle. Does nothing if the ledger already
    /// has governors.
    ///
    /// # Errors
    /// If the cluster has no validator process, a key cannot be stored, or the change does not take effect in time.
    pub async fn enable_governance(&self) -> Result<(), LocalClusterFault> {
        if self.validators.is_empty() {
            let reason = "two validator certificates require a validator in addition to the node itself: use --validators 1 \
                 or more";
            return Err(LocalClusterFault::SetupRefused(reason.to_owned()));
        }
        let (client, started) = (self.client()?, Instant::now());
        if client.governance(Consistency::Linearizable).await.is_ok_and(|status| status.settings.has_governors()) {
            return Ok(());
        }
        let mut keys = Vec::new();
        for file in self.governor_key_files() {
            load_or_create_key(&file)?;
            keys.push(Key::load(&file)?);
        }
        // Retry until the timeout, because a leader election may be in progress.
        while let Err(problem) = self.appoint_governors(&client, &keys).await {
            if started.elapsed() > START_TIMEOUT {
                return Err(LocalClusterFault::SetupRefused(format!(
                    "the governors could not be appointed: {problem}"
                )));
            }
            sleep(Duration::from_millis(100)).await;
        }
        Ok(())
    }

    async fn appoint_governors(&self, client: &Client, keys: &[Key]) -> Result<(), Problem> {
        let status = client.governance(Consistency::Linearizable).await?;
        if status.settings.has_governors() {
            return Ok(());
        }
        let mut change = GovernedChange::prepare(&status, client.now());
        change.after.governors = Quorum::new(REQUIRED_SIGNATURES, keys.iter().map(Key::party));
        change.after.validators.required = change.after.validators.required.max(REQUIRED_SIGNATURES);
        let mut signed = change.unsigned();
        keys.iter().for_each(|key| signed.sign(key.signing_key()));
        let (access, address) = (self.access(), self.endpoints().into_iter().next().unwrap_or_default());
        let admin = connect_admin(&access, &address).await;
        let mut admin = admin.ok_or_else(|| Problem::new(ProblemKind::Unreachable, address))?;
        // A ledger created by an older binary must first be raised to the current protocol version.
        admin.raise_protocol(wire::RaiseProtocolRequest {}).await.map_err(|status| Problem::from(&status))?;
        let request = wire::SubmitChangeRequest { change: canonical_bytes(&signed).into() };
        admin.appoint_governors(request).await.map(drop).map_err(|status| Problem::from(&status))
    }

    /// Refuses to start validators or provers that the ledger's governors have not admitted.
    pub(super) async fn require_admitted_keys(&self, validators: &[ledger::Party]) -> Result<(), LocalClusterFault> {
        let Ok(status) = self.client()?.governance(Consistency::Linearizable).await else { return Ok(()) };
        let settings = &status.settings;
        let validators = validators.iter().filter(|key| !settings.validators.keys.contains(key));
        let provers = self.prover_keys.iter().filter(|key| !settings.provers.keys.contains(key));
        let mut missing = validators.map(|key| ("validator", key)).chain(provers.map(|key| ("prover", key)));
        match missing.next().filter(|_| settings.has_governors()) {
            Some((role, key)) => Err(LocalClusterFault::SetupRefused(format!(
                "this ledger's governors have not admitted the {role} {key}: start the cluster with as many \
                 --{role}s as before, and have the governors sign `seriatim admin add-{role} {key} --prepare \
                 FILE`"
            ))),
            None => Ok(()),
        }
    }
}
