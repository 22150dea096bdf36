//! Proofs of settlements, and the provers' attestations.

use std::collections::BTreeSet;

use checker::Verdict;
use ledger::books::hold::without_hold_marker_leg;
use ledger::{EventKind, Leg, Party};
use proto::ProblemKind;
use proto::convert::Consistency;
use seams::compiled_once;
use tokio::time::{sleep, timeout};

use super::reads::poll_intervals;
use super::write::parse_reference;
use super::{Account, Asset, Error, ErrorKind, Ledger, Settlement, State, Transfer};
use crate::verification::verdict::{self, KeySource, ProofVerdict};

/// Verifies a proof offline, and returns the settlement that it proves. **Compare the result's transfers and references
/// with the ones that you expect**, because the sender chooses which settlement to prove.
///
/// `trusted` is a [`crate::trust::TrustFile`] or [`verdict::FixedKeys`]. Get the keys from the operator, never from the
/// sender.
///
/// ```
/// # client::example!(local, alice, bob, usd => {
/// # use client::verdict::FixedKeys;
/// # alice.pay("P-1", bob.party(), usd.amount("100")?).await?;
/// # let proof = alice.proof("P-1").await?;
/// let paid = verify_proof(proof.as_bytes(), &mut FixedKeys::new(local.trusted()))?;
/// assert_eq!(paid.reference_of(alice.party()), Some("P-1"));
/// assert_eq!(paid.transfers()[0].receiver(), bob.party());
/// assert_eq!(paid.transfers()[0].amount(), &usd.amount("100")?);
/// # });
/// ```
///
/// # Errors
/// [`ErrorKind::Invalid`] unless the file is valid and proves that exactly one settlement has settled.
pub fn verify_proof(proof: &[u8], trusted: &mut dyn KeySource) -> Result<Settlement, Error> {
    let file = verdict::verify_proof(proof, trusted)
        .map_err(|fault| Error::invalid_argument(format_args!("the proof is not valid: {fault}")))?;
    let settlements = file.about();
    let [proved] = settlements[..] else {
        return Err(Error::invalid_argument(format_args!(
            "the proof is about {} settlements: ask for the proof of one reference",
            settlements.len()
        )));
    };
    if proved.state != ProofVerdict::Settled {
        let state = proved.state.name();
        return Err(Error::invalid_argument(format_args!(
            "the proof shows the state `{state}`, so it proves no payment: do not treat the trade as settled"
        )));
    }
    let transfer = |leg: &Leg| {
        let signed = file.decimals(proved, &leg.asset).and_then(|_| file.description(&leg.asset));
        Transfer::new(leg, &Asset::new(leg.asset, signed.ok().map(|first| first.description.clone())))
    };
    let net_legs = file.net_legs_of_capture(proved);
    let legs = net_legs.as_deref().unwrap_or_else(|| without_hold_marker_leg(&proved.legs));
    let settlement = Settlement {
        terms: proved.terms.filter(|_| proved.event == EventKind::Settled),
        references: proved.references.clone(),
        time: Some(proved.time),
        ..Settlement::new(State::Settled, proved.transaction, legs.iter().map(transfer).collect())
    };
    Ok(if net_legs.is_some() {
        settlement.into_capture()
    } else {
        settlement.with_event_kind(proved.event).with_forced(proved.is_forced())
    })
}

impl Account {
    /// Exports the proof of this party's settlement as JSON, for [`verify_proof`] or `seriatim verify proof`. Call this
    /// before the transaction is pruned. The proof includes the attestations made so far, and reveals any other
    /// settlements in the transaction.
    ///
    /// ```
    /// # client::example!(alice, bob, usd => {
    /// alice.pay("P-1", bob.party(), usd.amount("1")?).await?;
    /// let json = alice.proof("P-1").await?;
    /// # });
    /// ```
    ///
    /// # Errors
    /// Code 306 if the reference is unused, or [`ErrorKind::Pruned`].
    #[compiled_once]
    pub async fn proof(&self, reference: &str) -> Result<String, Error> {
        self.proof_from(reference, self.party()).await
    }

    /// Exports a proof like [`Self::proof`], but finds the settlement by the reference of the counterparty `payer`.
    ///
    /// ```
    /// # client::example!(alice, bob, usd => {
    /// alice.pay("P-1", bob.party(), usd.amount("1")?).await?;
    /// let json = bob.proof_from("P-1", alice.party()).await?;
    /// # });
    /// ```
    ///
    /// # Errors
    /// Code 306 if the settlement does not involve this party, or any error of [`Self::proof`].
    #[compiled_once]
    pub async fn proof_from(&self, reference: &str, payer: Party) -> Result<String, Error> {
        let unused_reference_error = || {
            Error::from_problem_kind(
                ErrorKind::Invalid,
                ProblemKind::NotFound,
                "no settlement of this party has the reference: check the reference and its owner. A receiver must \
                 name the payer. For a forced transfer, name the issuer",
            )
        };
        if payer != self.party() && self.lookup_from(reference, payer).await?.is_none() {
            return Err(unused_reference_error().with_reference(reference));
        }
        let forms: Vec<_> = parse_reference(reference)?.all().cloned().collect();
        let read = || async {
            for form in &forms {
                match self.client().reference_proof(&payer, form).await {
                    Ok(Some(proof)) => return Ok(proof.to_json()),
                    Ok(None) => {}
                    Err(problem) if problem.kind == ProblemKind::NotFound => {
                        let message = "the transaction was pruned: fetch proofs within the ledger's retention period";
                        return Err(Error::from_problem_kind(
                            ErrorKind::Pruned,
                            ProblemKind::PositionUnavailable,
                            message,
                        ));
                    }
                    Err(problem) => return Err(problem.into()),
                }
            }
            Err(unused_reference_error())
        };
        self.ledger().read_with_retries(self.timeout, read).await.map_err(|error| error.with_reference(reference))
    }
}

impl Ledger {
    /// Waits until the required number of provers have attested the settlement's batch. A settlement is final without
    /// this. The call relies on a node's list of provers: for an independent check, verify a proof with a trust file.
    ///
    /// ```
    /// # client::example!(ledger, alice, bob, usd => {
    /// let paid = alice.pay("P-1", bob.party(), usd.amount("1")?).await?;
    /// match ledger.wait_for_attestation(&paid).await {
    ///     Ok(()) => println!("{}", alice.proof("P-1").await?),
    ///     Err(error) => assert_eq!(error.code(), 318), // the in-memory ledger has no provers
    /// }
    /// # });
    /// ```
    ///
    /// # Errors
    /// Code 318 if the ledger has no provers, 321 if a prover has refuted the batch, or 303 after the timeout.
    #[compiled_once]
    pub async fn wait_for_attestation(&self, settlement: &Settlement) -> Result<(), Error> {
        let (limit, mut next_pause) = (self.0.timeout, poll_intervals());
        let locate = || async {
            Ok(self.client().transaction(&settlement.transaction, Consistency::Linearizable, false).await?)
        };
        let Some((_, batch)) = self.read_with_retries(limit, locate).await?.sequenced else {
            let message =
                "the ledger does not have the transaction: it was pruned, or lost in a restore. Look up the reference";
            return Err(Error::from_problem_kind(ErrorKind::Pruned, ProblemKind::PositionUnavailable, message));
        };
        let poll_until_attested = async {
            while !self.read_with_retries(limit, || self.is_attested(batch)).await? {
                sleep(next_pause()).await;
            }
            Ok(())
        };
        timeout(limit, poll_until_attested).await.unwrap_or_else(|_elapsed| {
            let message = format!(
                "batch {batch} was not attested within {limit:?}: repeat the call, or check `seriatim proof status`"
            );
            Err(Error::from_problem_kind(ErrorKind::Unavailable, ProblemKind::Timeout, message))
        })
    }

    async fn is_attested(&self, batch: u64) -> Result<bool, Error> {
        let status = match self.client().proof_status(Consistency::Linearizable).await {
            Ok(status) if !status.provers.is_empty() => status,
            Err(problem) if problem.kind != ProblemKind::Unsupported => return Err(problem.into()),
            Ok(_) | Err(_) => {
                let message = "the ledger has no provers: ask the operator to add one";
                return Err(Error::from_problem_kind(ErrorKind::Unavailable, ProblemKind::Unsupported, message));
            }
        };
        let attestations = match self.client().attestations_of(batch).await {
            Err(problem) if problem.kind == ProblemKind::NotFound => return Ok(false),
            attestations => attestations?,
        };
        let mut provers = BTreeSet::new();
        for attestation in attestations.into_iter().map(|numbered| numbered.attestation) {
            match attestation.findings.verdict {
                Verdict::Proved => _ = provers.insert(attestation.prover),
                Verdict::Refuted(_) if status.prover(&attestation.prover).is_some() => {
                    let message =
                        format!("prover {} has refuted batch {batch}: alert the operator", attestation.prover);
                    return Err(Error::from_problem_kind(ErrorKind::Unavailable, ProblemKind::DoubtfulAnswer, message));
                }
                Verdict::Refuted(_) | Verdict::Inconclusive(_) => {}
            }
        }
        // Ignore the attestations of removed provers, unless the ledger itself still reports the batch as attested.
        provers.retain(|key| status.prover(key).is_some() || status.attested_batch >= batch);
        Ok(provers.len() >= usize::from(status.required.max(1)))
    }
}
