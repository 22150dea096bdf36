//! `seriatim._native`: the bridge between the Python package and [`client::settle`].
//!
//! ```text
//! Python method ─► Call ─► runtime thread ─► Call::wait (blocking) or Port (asyncio) ─► Python value
//! ```
//! Invariants:
//! 1. Runtime threads never call Python and own no Python objects, so the interpreter can exit at any time.
//! 2. Asynchronous work runs only on runtime threads of the current process.
//! 3. Amounts cross the bridge as strings.
//!
//! This crate deliberately contains no settlement logic. The module's Python types are declared in
//! `seriatim/_native.pyi`.

mod failure;
mod runtime;
mod call;
mod port;
mod values;
mod policy;
mod keys;
mod signer;
mod connection;
mod account;
mod controller;
mod events;
mod proof;
mod local;

use pyo3::prelude::*;

// The GIL guarantees that no other Python thread holds one of this crate's locks during a fork.
#[pymodule(gil_used = true)]
fn _native(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add("VERSION", env!("CARGO_PKG_VERSION"))?;
    module.add("REQUIRES_AVX", cfg!(target_feature = "avx"))?;
    module.add_class::<port::Port>()?;
    module.add_class::<values::Party>()?;
    module.add_class::<values::Key>()?;
    module.add_class::<policy::PolicyStatus>()?;
    module.add_class::<local::LocalLedger>()?;
    module.add_function(wrap_pyfunction!(runtime::before_fork, module)?)?;
    module.add_function(wrap_pyfunction!(runtime::after_fork_in_parent, module)?)?;
    module.add_function(wrap_pyfunction!(values::parse_amount, module)?)?;
    module.add_function(wrap_pyfunction!(policy::parse_public_key, module)?)?;
    module.add_function(wrap_pyfunction!(policy::decode_change, module)?)?;
    module.add_function(wrap_pyfunction!(policy::add_signatures, module)?)?;
    module.add_function(wrap_pyfunction!(keys::open_key, module)?)?;
    module.add_function(wrap_pyfunction!(keys::close_hsm_sessions, module)?)?;
    module.add_function(wrap_pyfunction!(keys::load_party_file, module)?)?;
    module.add_function(wrap_pyfunction!(keys::save_party_file, module)?)?;
    module.add_function(wrap_pyfunction!(signer::decode_request, module)?)?;
    module.add_function(wrap_pyfunction!(connection::connect, module)?)?;
    module.add_function(wrap_pyfunction!(proof::verify_with_file, module)?)?;
    module.add_function(wrap_pyfunction!(proof::verify_with_keys, module)?)?;
    module.add_function(wrap_pyfunction!(controller::issuer_powers, module)?)?;
    module.add_function(wrap_pyfunction!(proof::ledger_id, module)?)?;
    #[cfg(debug_assertions)]
    module.add_function(wrap_pyfunction!(call::panicking_call, module)?)?;
    Ok(())
}
