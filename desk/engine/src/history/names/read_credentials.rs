//! The read credentials with which the desk reads a private ledger for externally signing parties. They are stored in a
//! file, one per line.

use std::io::ErrorKind;

use ledger::policy::ReadCredential;
use ledger::{LogTime, Party};
use proto::Problem;
use proto::privacy::CredentialRefusal;

use super::NameRegistry;
use crate::base::error::{DeskFault, report_storage_failure};

impl NameRegistry {
    /// Registers the desk's signers and stored read credentials with the client.
    pub(super) fn register_read_access(&self) -> Result<(), DeskFault> {
        self.keys_by_party.borrow().values().for_each(|signer| self.client.read_for(signer.clone()));
        let add_result = self
            .stored_credentials()?
            .into_iter()
            .try_for_each(|credential| self.client.add_read_credential(credential));
        add_result.map_err(|fault| DeskFault::file(&self.credentials_file, fault))
    }

    fn stored_credentials(&self) -> Result<Vec<ReadCredential>, DeskFault> {
        let text = match self.disk.read_text(&self.credentials_file) {
            Err(absent) if absent.kind() == ErrorKind::NotFound => String::new(),
            text => text.map_err(|fault| DeskFault::file(&self.credentials_file, fault))?,
        };
        let lines = text.lines().filter(|line| !line.trim().is_empty());
        lines.map(|line| line.parse().map_err(|fault| DeskFault::file(&self.credentials_file, fault))).collect()
    }

    /// Stores and uses a read credential for a followed party, unless the desk has one that lasts longer. Returns the
    /// expiry time of the credential in use. Blocks on disk I/O.
    ///
    /// # Errors
    /// Fails if the credential is invalid, its party is not followed, or it cannot be stored.
    pub fn add_read_credential(&self, credential: ReadCredential) -> Result<LogTime, Problem> {
        let invalid = |reason: &dyn std::fmt::Display| Problem::bad_request("pass", reason.to_string());
        let (party, now) = (credential.content.party, self.client.now());
        let ledger = self.client.ledger_in_use().and_then(|ledger| Some((ledger.ledger(), ledger.incarnation()?)));
        let (cluster, incarnation) =
            ledger.ok_or_else(|| invalid(&"this ledger is not private, and is too old to support read credentials"))?;
        credential.content.check(cluster, incarnation, now).map_err(|fault| invalid(&fault))?;
        if !credential.signature_to_verify().is_valid() {
            return Err(invalid(&ledger::read_credential::PassFault::FalseSignature));
        }
        if !self.is_followed(&party) {
            return Err(invalid(&"the desk does not follow this party: add the party with `follow` first"));
        }
        let _state = self.lock();
        let mut saved_credentials =
            self.stored_credentials().map_err(|fault| report_storage_failure("read credential file", fault))?;
        saved_credentials.retain(|existing| existing.content.check(cluster, incarnation, now).is_ok());
        let party_credentials =
            saved_credentials.extract_if(.., |existing| existing.content.party == party).chain([credential]);
        let longest =
            party_credentials.max_by_key(|it| (policy_version(it), it.content.valid_until)).unwrap_or(credential);
        let lines: String =
            saved_credentials.iter().chain([&longest]).map(|credential| credential.to_string() + "\n").collect();
        self.disk
            .write_text(&self.credentials_file, &lines)
            .map_err(|fault| report_storage_failure("read credential file", fault))?;
        let was_readable = self.client.can_read_for(&party);
        self.client.add_read_credential(longest).map_err(|fault| invalid(&fault))?;
        // Wake the follower, which has skipped the party while it was unreadable.
        self.followed_parties.send_if_modified(|_| !was_readable);
        Ok(longest.content.valid_until)
    }

    /// On a private ledger, fails if the desk has neither a key nor a valid read credential for the party.
    ///
    /// # Errors
    /// The error explains how to add a read credential.
    pub fn check_readable(&self, party: &Party) -> Result<(), Problem> {
        if self.client.can_read_for(party) {
            return Ok(());
        }
        let reason = self.blocked_reason(party).unwrap_or_else(|| format!(
            "the ledger is private, and the desk has no valid read credential for {}: add one with POST /v1/passes, \
             or under Parties in the web UI",
            self.address_book().party_text(party)
        ));
        // Return `Forbidden` rather than HTTP 401, which would tell the caller to sign in again.
        Err(Problem { kind: proto::ProblemKind::Forbidden, ..CredentialRefusal::Missing.into_problem(reason) })
    }

    /// Returns the followed parties whose events the desk currently cannot read.
    pub fn unreadable_parties(&self) -> Vec<Party> {
        let mut followed_parties: Vec<Party> = self.followed_parties.borrow().iter().copied().collect();
        followed_parties.retain(|party| !self.client.can_read_for(party));
        followed_parties
    }
}

/// The version of the policy under which a credential was signed; 0 for the founding key.
fn policy_version(credential: &ReadCredential) -> u64 {
    credential.policy_key.map_or(0, |(id, _)| id.version)
}
