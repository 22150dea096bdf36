//! Byzantine validators and provers, which sign false results.

use std::time::Duration;

use bytes::Bytes;
use client::{Client, Numbered, Problem};
use ledger::certificate::{Attested, VerdictBitmap};
use ledger::signature::SigningKey;
use ledger::{Hash, Party, Rejection};
use seams::{BoxFuture, CallError, Duplex, Method, Service};
use tokio::time::sleep;
use validator::ValidatorService;
use validator::message::ValidateReply;

use crate::rng::SeededRng;
use crate::sim::bugs::EnvironmentBug;

/// The way in which a Byzantine validator falsifies its verdicts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ByzantineValidator {
    /// The validator approves every transaction.
    ApproveAll,
    /// The validator gives each transaction the verdict of the previous transaction.
    ShiftVerdicts,
}

impl ByzantineValidator {
    pub(super) fn from_bug(bug: EnvironmentBug) -> Option<Self> {
        let behaviours = [
            (EnvironmentBug::ValidatorApprovesAll, Self::ApproveAll),
            (EnvironmentBug::ShiftedVerdicts, Self::ShiftVerdicts),
        ];
        behaviours.into_iter().find(|(candidate, _)| *candidate == bug).map(|(_, behaviour)| behaviour)
    }

    fn falsify(self, verdicts: &[bool]) -> Vec<bool> {
        match self {
            Self::ApproveAll => vec![true; verdicts.len()],
            Self::ShiftVerdicts => [true].iter().chain(verdicts).take(verdicts.len()).copied().collect(),
        }
    }
}

/// A validator that validates correctly and then signs falsified verdicts.
#[derive(Clone)]
pub(super) struct ByzantineValidatorService {
    pub(super) service: ValidatorService,
    pub(super) key: SigningKey,
    pub(super) behaviour: ByzantineValidator,
}

impl ByzantineValidatorService {
    fn falsify(&self, reply: ValidateReply) -> ValidateReply {
        let true_verdicts = reply.certificate.attested.verdicts;
        let verdicts: Vec<bool> =
            (0..true_verdicts.len()).map(|index| true_verdicts.passed(index).unwrap_or(false)).collect();
        let falsified = self.behaviour.falsify(&verdicts);
        let refused = (0_u32..).zip(&falsified).filter(|(_, passed)| !**passed);
        let rejections = refused.map(|(index, _)| (index, Rejection::Malformed {})).collect();
        let attested = Attested { verdicts: VerdictBitmap::of(&falsified), ..reply.certificate.attested };
        ValidateReply { certificate: attested.certify(&self.key), rejections }
    }
}

impl Service for ByzantineValidatorService {
    fn handle(&self, method: Method, body: Bytes) -> BoxFuture<'static, Result<Bytes, CallError>> {
        let validator = self.clone();
        Box::pin(async move {
            let response = validator.service.handle(method, body).await?;
            match ValidateReply::decode(&response) {
                Ok(reply) => Ok(validator.falsify(reply).encode()),
                Err(_) => Ok(response),
            }
        })
    }

    fn accept(&self, method: Method, duplex: Duplex) {
        self.service.accept(method, duplex);
    }
}

/// The interval between two forged attestations.
const FORGERY_INTERVAL: Duration = Duration::from_millis(250);

/// A Byzantine prover that checks nothing. It copies an honest prover's attestation, falsifies part of it, and signs it
/// with its own key as part of its own chain, so that the ledger has to accept it.
pub(super) struct ByzantineProver {
    pub(super) client: Client,
    pub(super) rng: SeededRng,
    /// The honest prover whose attestations are copied and falsified.
    pub(super) honest_prover: Option<Party>,
    pub(super) key: SigningKey,
}

impl ByzantineProver {
    /// Periodically submits forged attestations until the task is stopped. Each attempt first reads which of the
    /// earlier forgeries have been sequenced.
    pub(super) async fn run(self) {
        loop {
            sleep(FORGERY_INTERVAL).await;
            // Ignore a failure, because the next iteration retries.
            drop(self.submit_forgery().await);
        }
    }

    async fn submit_forgery(&self) -> Result<(), Problem> {
        let attestations = self.client.attestations(1).await?;
        let attestations_by = |prover: Party| {
            attestations.iter().filter(move |Numbered { attestation, .. }| attestation.prover == prover)
        };
        let last = attestations_by(self.key.party()).next_back().map(|Numbered { attestation, .. }| attestation);
        let is_next = |first_batch: u64| {
            last.is_none_or(|last| Some(first_batch) == last.findings.statement.last_batch.checked_add(1))
        };
        let honest_attestations = self.honest_prover.into_iter().flat_map(attestations_by);
        let original = honest_attestations
            .map(|original| &original.attestation.findings)
            .find(|original| is_next(original.statement.first_batch));
        let Some(mut findings) = original.cloned() else { return Ok(()) };
        // Chain the forgery to this prover's previous attestation. The first forgery needs no change, because it copies
        // an attestation that has no predecessor.
        if let Some(last) = last {
            findings.predecessor = last.hash();
        }
        let mut false_hash = [0; 32];
        self.rng.fill(&mut false_hash);
        if self.rng.chance(500) {
            findings.statement.after.log_root = Hash::from_bytes(false_hash);
        } else if let Some(evidence) = findings.statement.evidence.last_mut() {
            *evidence = Hash::from_bytes(false_hash);
        }
        self.client.submit_attestation(&findings.sign(&self.key)).await
    }
}
