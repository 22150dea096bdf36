//! Wire conversions for the proof progress of the ledger and of each prover.

use ledger::{Hash, Party};

use super::ConversionFault;
use super::fields::{id_to_bytes, identifier, narrow_integer};
use crate::wire;

/// The state of all provers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProofStatus {
    /// The total number of attestations, which equals the sequence number of the latest attestation.
    pub attestations: u64,
    /// The last batch of the unbroken range that the required number of provers have proved. A prover is not required
    /// to prove the batches before its first attestation.
    pub attested_batch: u64,
    /// The number of provers that must prove a batch for it to count as attested.
    pub required: u16,
    /// The configured provers.
    pub provers: Vec<ProverStatus>,
}

/// The attestation progress of one configured prover.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProverStatus {
    /// The key with which the prover signs attestations.
    pub key: Party,
    /// The hash of the prover's last attestation, if any. The next attestation must chain to this hash.
    pub last: Option<Hash>,
    /// The sequence number of the prover's last attestation.
    pub number: u64,
    /// The last batch that the prover has attested.
    pub last_batch: u64,
    /// The number of batches that the prover has proved.
    pub proved: u64,
    /// The number of batches for which the prover's verdict was inconclusive.
    pub inconclusive: u64,
    /// The batch number and description of the prover's alarm, if any. An alarm is raised if the prover refutes a batch
    /// or is itself faulty.
    pub alarm: Option<(u64, String)>,
}

impl ProofStatus {
    /// Returns the status of the prover whose public key is `key`, if that prover is configured.
    #[must_use]
    pub fn prover(&self, key: &Party) -> Option<&ProverStatus> {
        self.provers.iter().find(|prover| prover.key == *key)
    }

    /// Returns the last batch that at least `required` of the provers in `keys` have attested, regardless of verdict.
    /// Returns 0 if there are too few such provers.
    #[must_use]
    pub fn spoken_of(&self, keys: &[Party], required: usize) -> u64 {
        let selected_provers = self.provers.iter().filter(|prover| keys.contains(&prover.key));
        let mut last_batches: Vec<u64> = selected_provers.map(|prover| prover.last_batch).collect();
        last_batches.sort_unstable_by(|one, other| other.cmp(one));
        required.checked_sub(1).and_then(|last| last_batches.get(last).copied()).unwrap_or_default()
    }
}

impl TryFrom<&wire::ProofStatus> for ProofStatus {
    type Error = ConversionFault;

    fn try_from(wire: &wire::ProofStatus) -> Result<Self, ConversionFault> {
        Ok(Self {
            attestations: wire.attestations,
            attested_batch: wire.attested_batch,
            required: narrow_integer("required", u64::from(wire.required))?,
            provers: wire.provers.iter().map(ProverStatus::try_from).collect::<Result<_, _>>()?,
        })
    }
}

impl TryFrom<&wire::ProverStatus> for ProverStatus {
    type Error = ConversionFault;

    fn try_from(wire: &wire::ProverStatus) -> Result<Self, ConversionFault> {
        let last = (!wire.last.is_empty()).then(|| identifier("last", &wire.last)).transpose()?;
        let alarm = (!wire.alarm.is_empty()).then(|| (wire.alarm_batch, wire.alarm.clone()));
        Ok(Self {
            key: identifier("key", &wire.key)?,
            last,
            number: wire.number,
            last_batch: wire.last_batch,
            proved: wire.proved_batches,
            inconclusive: wire.inconclusive_batches,
            alarm,
        })
    }
}

impl From<&ProofStatus> for wire::ProofStatus {
    fn from(status: &ProofStatus) -> Self {
        Self {
            attestations: status.attestations,
            attested_batch: status.attested_batch,
            required: u32::from(status.required),
            provers: status.provers.iter().map(wire::ProverStatus::from).collect(),
        }
    }
}

impl From<&ProverStatus> for wire::ProverStatus {
    fn from(prover: &ProverStatus) -> Self {
        let (alarm_batch, alarm) = prover.alarm.clone().unwrap_or_default();
        Self {
            key: id_to_bytes(&prover.key),
            last: prover.last.as_ref().map(id_to_bytes).unwrap_or_default(),
            number: prover.number,
            last_batch: prover.last_batch,
            proved_batches: prover.proved,
            inconclusive_batches: prover.inconclusive,
            alarm_batch,
            alarm,
        }
    }
}
