//! Offline verification of proofs.

use std::path::PathBuf;

use client::settle::verify_proof;
use client::trust::TrustFile;
use client::verdict::FixedKeys;
use pyo3::prelude::*;

use crate::call::Call;
use crate::failure::{BindingResult, Failure};
use crate::values::{Party, Settlement};

#[pyfunction]
pub(crate) fn verify_with_file(proof: Vec<u8>, path: PathBuf) -> Call {
    Call::cancellable(async move {
        let mut file = TrustFile::open(path).map_err(Failure::invalid)?;
        Ok(Settlement(verify_proof(&proof, &mut file)?))
    })
}

#[pyfunction]
pub(crate) fn verify_with_keys(
    proof: Vec<u8>,
    nodes: &str,
    provers: Vec<Bound<'_, Party>>,
    provers_required: usize,
) -> BindingResult<Call> {
    let provers = provers.iter().map(|prover| prover.get().0).collect();
    let mut keys = FixedKeys::new(nodes.parse().map_err(Failure::invalid)?).with_provers(provers, provers_required);
    Ok(Call::cancellable(async move { Ok(Settlement(verify_proof(&proof, &mut keys)?)) }))
}

/// The id of the ledger with this name.
#[pyfunction]
pub(crate) fn ledger_id(name: &str) -> String {
    ledger::ClusterId::of_name(name).to_string()
}
