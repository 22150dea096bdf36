//! Sources of trusted keys for verifying the heads in a file.

use checker::Attestation;
use ledger::{Head, Party, SignedHead};

use crate::verification::heads::TrustedNodes;
use crate::verification::trust::{Trust, TrustFile};

/// Provides the trusted node and prover keys for each head. Errors are human-readable messages.
pub trait KeySource {
    /// Returns the nodes that are trusted to sign `head`. The head's signatures have not been verified yet.
    ///
    /// # Errors
    /// If no keys are trusted for this head.
    fn nodes_for(&mut self, head: &SignedHead) -> Result<TrustedNodes, String>;

    /// Returns the provers that are trusted for these attestations, and how many of them must prove a batch. By
    /// default, no provers are required.
    fn provers_for(&mut self, _head: &Head, _attestations: &[&Attestation]) -> (Vec<Party>, usize) {
        (Vec::new(), 0)
    }

    /// Returns the currently trusted nodes, or `None` if this source's keys never change. These nodes are needed
    /// because asset descriptions are signed by the current nodes, even if former nodes signed the receipt.
    fn present_nodes(&self) -> Option<TrustedNodes> {
        None
    }

    /// Records a head that enough trusted nodes have signed.
    ///
    /// # Errors
    /// If the head contradicts a previously seen head.
    fn accept_head(&mut self, _head: &SignedHead) -> Result<(), String> {
        Ok(())
    }
}

/// A [`KeySource`] that trusts the same keys for every head.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FixedKeys {
    nodes: TrustedNodes,
    provers: Vec<Party>,
    required_prover_count: usize,
}

impl FixedKeys {
    /// Creates a key source that trusts these nodes and requires no attestations.
    #[must_use]
    pub const fn new(nodes: TrustedNodes) -> Self {
        Self { nodes, provers: Vec::new(), required_prover_count: 0 }
    }

    /// Adds the requirement that at least `required` of these provers have proved each batch.
    #[must_use]
    pub fn with_provers(self, provers: Vec<Party>, required: usize) -> Self {
        Self { provers, required_prover_count: required, ..self }
    }
}

impl KeySource for FixedKeys {
    fn nodes_for(&mut self, _head: &SignedHead) -> Result<TrustedNodes, String> {
        Ok(self.nodes.clone())
    }

    fn provers_for(&mut self, _head: &Head, _attestations: &[&Attestation]) -> (Vec<Party>, usize) {
        (self.provers.clone(), self.required_prover_count)
    }
}

macro_rules! key_source {
    ($type:ty, $trust:expr) => {
        impl KeySource for $type {
            fn nodes_for(&mut self, head: &SignedHead) -> Result<TrustedNodes, String> {
                Trust::nodes_for($trust(&*self), head).map_err(|fault| fault.to_string())
            }

            fn provers_for(&mut self, head: &Head, attestations: &[&Attestation]) -> (Vec<Party>, usize) {
                let provers = Trust::provers_for($trust(&*self), head, attestations);
                (provers.keys, provers.required)
            }

            fn present_nodes(&self) -> Option<TrustedNodes> {
                let trust: &Trust = $trust(self);
                let nodes = &trust.keys().nodes;
                let (keys, required) = (nodes.keys.iter().copied().collect(), nodes.required.into());
                Some(TrustedNodes { cluster: trust.cluster(), keys, required })
            }

            fn accept_head(&mut self, head: &SignedHead) -> Result<(), String> {
                self.observe(head).map(drop).map_err(|fault| fault.to_string())
            }
        }
    };
}

key_source!(Trust, std::convert::identity);
key_source!(TrustFile, TrustFile::trust);
