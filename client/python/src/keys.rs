//! The Python bindings for signing keys and party files.

use std::path::PathBuf;
use std::sync::Arc;

use client::party_file::{KeySource, PartyFile, PartyFileFault, write_policy_key};
use client::{Key, settle};
use pyo3::prelude::*;

use crate::call::Call;
use crate::failure::{BindingResult, Failure};
use crate::policy::{change_from_bytes, encode_changes};
use crate::values::Party;

/// A party file as a tuple for Python: the key locations, the ledger id, the secret with which desks encrypt their
/// on-ledger records, and the encoded policy changes.
type PartyFileFields = (Vec<String>, Option<String>, Option<[u8; 32]>, Vec<Vec<u8>>);

/// A key in memory, in an HSM or behind a Python callback.
#[pyclass(frozen, module = "seriatim._native")]
pub(crate) struct KeySigner(pub(crate) Arc<dyn client::KeySigner>);

#[pymethods]
impl KeySigner {
    fn public_key(&self) -> String {
        self.0.public_key().to_string()
    }

    fn sign(&self, message: [u8; 48]) -> Call {
        let key = Arc::clone(&self.0);
        Call::cancellable(async move { Ok(*key.sign_message(message).await.map_err(PartyFileFault::Hsm)?.as_bytes()) })
    }
}

/// Opens a key file or HSM key, generating a missing key file if `create` is set. The call returns the key and its
/// absolute path or URI.
#[pyfunction]
pub(crate) fn open_key(source: &str, create: bool) -> BindingResult<Call> {
    let mut source: KeySource = source.parse()?;
    if let KeySource::File(path) = &mut source {
        *path = std::path::absolute(&*path).map_err(Failure::invalid)?;
    }
    let open = move || -> BindingResult<_> {
        if let KeySource::File(path) = &source
            && create
            && !path.exists()
        {
            write_policy_key(path, &Key::generate(&seams::OsEntropy)).map_err(PartyFileFault::Key)?;
        }
        Ok((KeySigner(source.open()?), source.to_string()))
    };
    Ok(Call::cancellable(async { tokio::task::spawn_blocking(open).await.map_err(Failure::invalid)? }))
}

#[pyfunction]
pub(crate) fn close_hsm_sessions(py: Python<'_>) {
    py.detach(client::party_file::close_hsm_sessions);
}

#[pyfunction]
pub(crate) fn load_party_file(path: PathBuf) -> BindingResult<(String, PartyFileFields)> {
    let file = PartyFile::open(&std::path::absolute(path).map_err(Failure::invalid)?)?;
    let (keys, ledger) = (file.keys.iter().map(ToString::to_string).collect(), file.ledger.map(|id| id.to_string()));
    Ok((file.party.to_string(), (keys, ledger, file.marker_secret, encode_changes(&file.changes))))
}

#[pyfunction]
pub(crate) fn save_party_file(path: PathBuf, party: &Party, fields: PartyFileFields) -> BindingResult<()> {
    let (keys, ledger, marker_secret, changes) = fields;
    let _lock = PartyFile::lock(&path).map_err(|source| PartyFileFault::File { path: path.clone(), source })?;
    // Start with empty content if loading fails. This is safe, because `save` refuses to overwrite a file that is
    // invalid or belongs to another party.
    let mut file = PartyFile::load(&path).unwrap_or_else(|_| PartyFile::new(party.0));
    file.party = party.0;
    file.keys = keys.iter().map(|key| key.parse()).collect::<Result<_, _>>()?;
    file.ledger = ledger.map(|id| id.parse()).transpose().map_err(Failure::invalid)?.or(file.ledger);
    file.marker_secret = marker_secret.or(file.marker_secret);
    if !changes.is_empty() {
        file.changes = changes.iter().map(|change| change_from_bytes(change)).collect::<BindingResult<_>>()?;
    }
    Ok(file.save(&path)?)
}

impl From<PartyFileFault> for Failure {
    fn from(fault: PartyFileFault) -> Self {
        settle::Error::from(fault).into()
    }
}
