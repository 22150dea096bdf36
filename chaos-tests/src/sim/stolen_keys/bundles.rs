//! Submits transactions that their owners have not signed, with every kind of validator certificate that the attacker
//! can obtain.

use std::time::Duration;

use ledger::Transaction;
use ledger::certificate::{Certificate, ValidatorSet};
use ledger::entry::CertifiedBundle;
use node::gateway::ForwardRequest;
use seams::Method;
use validator::message::{ValidateReply, ValidateRequest};

use super::Attacker;
use crate::sim::unknown_peer::{passing_statement, single_transaction_bundle};
use crate::workload::TradeKind;

/// How long the attacker waits for a validator's response.
const CALL_TIMEOUT: Duration = Duration::from_millis(300);

impl Attacker {
    /// Asks the leader to sequence a forged transaction. Any attacker can do that, so the replicas must refuse the
    /// transaction.
    pub(super) async fn forge_bundle(&self) -> Option<()> {
        let leader = self.random_leader()?;
        let (id, stamp, set) = (leader.id(), leader.state().head().size, leader.state().configuration().validators);
        drop(leader);
        let genuine = self.market.draw_submissions_from(&[TradeKind::Transfer, TradeKind::Issue]).pop()?.pop()?;
        let (bundle, digest) = single_transaction_bundle(&self.with_forged_signatures(&genuine), stamp)?;
        let claim = passing_statement(digest, set.epoch);
        let validator_keys = self.keys.iter().filter(|key| set.keys.contains(&key.party()));
        let mut certificates: Vec<Certificate> = validator_keys.map(|key| claim.clone().certify(key)).collect();
        let attacker_certificate = claim.clone().certify(self.keys.last()?);
        let extra_certificates = match self.rng.between(0..=8) {
            0 => vec![attacker_certificate],
            1 => vec![claim.certify(&self.own_key)],
            2 => {
                let other = set.keys.iter().find(|key| **key != attacker_certificate.validator)?;
                vec![Certificate { validator: *other, ..attacker_certificate }]
            }
            // Add an honest validator's certificate that rejects the forged transaction, either unchanged or altered to
            // approve it.
            3 => vec![self.request_honest_certificate(&bundle, &set).await?],
            4 => vec![Certificate { attested: claim, ..self.request_honest_certificate(&bundle, &set).await? }],
            // Add an honest validator's certificate for the correctly signed version of the transaction.
            5 => vec![self.request_honest_certificate(&single_transaction_bundle(&genuine, stamp)?.0, &set).await?],
            _ => Vec::new(),
        };
        certificates.extend(extra_certificates);
        if self.rng.chance(500) {
            certificates.reverse();
        }
        self.forward(id, ForwardRequest::Bundle(CertifiedBundle { bundle, certificates })).await?;
        self.world.tally("a forged transaction is in the log");
        Some(())
    }

    /// Returns a copy of `genuine` in which the attacker's signature replaces that of every signer.
    pub(super) fn with_forged_signatures(&self, genuine: &Transaction) -> Transaction {
        let mut forged = genuine.clone();
        forged.signatures.fill(self.own_key.sign_transaction(&forged.body));
        forged
    }

    async fn request_honest_certificate(&self, bundle: &[u8], set: &ValidatorSet) -> Option<Certificate> {
        let request = ValidateRequest {
            epoch: set.epoch,
            bundle: bundle.to_vec().into(),
            format: validator::BundleFormat::Plain,
        }
        .encode();
        let request = ValidateRequest::with_ledger_prefix(&self.cluster.identity(), &request);
        let transport = self.network.endpoint(self.address.clone());
        let response =
            transport.call(self.cluster.honest_validator_address()?, Method::Validate, request, CALL_TIMEOUT).await;
        Some(ValidateReply::decode(&response.ok()?).ok()?.certificate)
    }
}
