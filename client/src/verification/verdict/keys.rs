//! Whose signatures count for the heads in a file.

use checker::Attestation;
use ledger::{Head, Party, SignedHead};

use crate::verification::heads::TrustedNodes;
use crate::verification::trust::{Trust, TrustFile};

/// Says whom to trust for each head. Errors are sentences for people.
pub trait KeySource {
    /// The nodes that count for this head. Its signatures are not verified yet.
    ///
    /// # Errors
    /// If no keys count for it.
    fn nodes_for(&mut self, head: &SignedHead) -> Result<TrustedNodes, String>;

    /// The provers that count for these attestations, and how many of them have to prove a batch. By default, none.
    fn provers_for(&mut self, _head: &Head, _attestations: &[&Attestation]) -> (Vec<Party>, usize) {
        (Vec::new(), 0)
    }

    /// The nodes that count now, if keys can change. They sign the descriptions that come with a receipt of earlier nodes.
    fn present_nodes(&self) -> Option<TrustedNodes> {
        None
    }

    /// Takes note of a head that enough of its nodes have signed.
    ///
    /// # Errors
    /// If it contradicts a head that was seen before.
    fn accept_head(&mut self, _head: &SignedHead) -> Result<(), String> {
        Ok(())
    }
}

/// The same keys for every head.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FixedKeys {
    nodes: TrustedNodes,
    provers: Vec<Party>,
    provers_required: usize,
}

impl FixedKeys {
    /// Trusts these nodes, and asks for no prover.
    #[must_use]
    pub const fn new(nodes: TrustedNodes) -> Self {
        Self { nodes, provers: Vec::new(), provers_required: 0 }
    }

    /// Also requires that so many of these provers have proved each batch.
    #[must_use]
    pub fn with_provers(self, provers: Vec<Party>, required: usize) -> Self {
        Self { provers, provers_required: required, ..self }
    }
}

impl KeySource for FixedKeys {
    fn nodes_for(&mut self, _head: &SignedHead) -> Result<TrustedNodes, String> {
        Ok(self.nodes.clone())
    }

    fn provers_for(&mut self, _head: &Head, _attestations: &[&Attestation]) -> (Vec<Party>, usize) {
        (self.provers.clone(), self.provers_required)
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
