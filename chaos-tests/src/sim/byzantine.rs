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
use crate::sim::bugs::PlantedBug;

/// The way in which a Byzantine validator falsifies its verdicts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ByzantineValidator {
    /// The validator approves every transaction.
    ApproveAll,
    /// The validator gives each transaction the verdict of the previous transaction.
    ShiftVerdicts,
}

impl ByzantineValidator {
    pub(super) fn of(bug: PlantedBug) -> Option<Self> {
        let behaviours =
            [(PlantedBug::ValidatorApprovesAll, Self::ApproveAll), (PlantedBug::ShiftedVerdicts, Self::ShiftVerdicts)];
        behaviours.into_iter().find(|(with, _)| *with == bug).map(|(_, lie)| lie)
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
    pub(super) lie: ByzantineValidator,
}

impl ByzantineValidatorService {
    fn falsify(&self, reply: ValidateReply) -> ValidateReply {
        let found = reply.certificate.attested.verdicts;
        let verdicts: Vec<bool> = (0..found.len()).map(|index| found.passed(index).unwrap_or(false)).collect();
        let falsified = self.lie.falsify(&verdicts);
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
            let answer = validator.service.handle(method, body).await?;
            match ValidateReply::decode(&answer) {
                Ok(reply) => Ok(validator.falsify(reply).encode()),
                Err(_) => Ok(answer),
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
    pub(super) dice: SeededRng,
    /// The honest prover whose attestations are copied and falsified.
    pub(super) honest: Option<Party>,
    pub(super) key: SigningKey,
}

impl ByzantineProver {
    /// Submits forged attestations until it is stopped. Each round reads from the ledger which of them have been
    /// sequenced.
    pub(super) async fn run(self) {
        loop {
            sleep(FORGERY_INTERVAL).await;
            // a failed attempt is repeated in the next round
            drop(self.lie().await);
        }
    }

    async fn lie(&self) -> Result<(), Problem> {
        let attestations = self.client.attestations(1).await?;
        let of = |prover: Party| {
            attestations.iter().filter(move |Numbered { attestation, .. }| attestation.prover == prover)
        };
        let last = of(self.key.party()).next_back().map(|Numbered { attestation, .. }| attestation);
        let is_next = |first_batch: u64| {
            last.is_none_or(|last| Some(first_batch) == last.findings.statement.last_batch.checked_add(1))
        };
        let truths = self.honest.into_iter().flat_map(of);
        let truth = truths.map(|truth| &truth.attestation.findings).find(|truth| is_next(truth.statement.first_batch));
        let Some(mut findings) = truth.cloned() else { return Ok(()) };
        // the first attestation of a chain has no predecessor, and neither has the copied one
        if let Some(last) = last {
            findings.predecessor = last.hash();
        }
        let mut false_hash = [0; 32];
        self.dice.fill(&mut false_hash);
        if self.dice.chance(500) {
            findings.statement.after.log_root = Hash::from_bytes(false_hash);
        } else if let Some(evidence) = findings.statement.evidence.last_mut() {
            *evidence = Hash::from_bytes(false_hash);
        }
        self.client.submit_attestation(&findings.sign(&self.key)).await
    }
}
