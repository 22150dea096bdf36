//! Errors, in a form that runtime threads can create without the GIL.

use std::any::Any;
use std::fmt::Display;

use client::ProblemKind;
use client::settle::{self, ErrorKind};
use pyo3::prelude::*;

use crate::values::settlement_fields;

pub(crate) type BindingResult<T> = Result<T, Failure>;

/// An error that is raised in Python as a subclass of `seriatim.Error`.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) kind: ErrorKind,
    code: u16,
    pub(crate) message: String,
    reference: Option<String>,
    original_settlement: Option<Box<settle::Settlement>>,
}

impl Failure {
    pub(crate) fn invalid(message: impl Display) -> Self {
        Self::new(ErrorKind::Invalid, ProblemKind::BadRequest, message.to_string())
    }

    pub(crate) fn outcome_unknown(cause: impl Display) -> Self {
        let message = format!("the outcome is unknown, so repeat the call with the same arguments: {cause}");
        Self::new(ErrorKind::OutcomeUnknown, ProblemKind::OutcomeUnknown, message)
    }

    pub(crate) fn from_panic(payload: &(dyn Any + Send)) -> Self {
        let text = payload.downcast_ref::<String>().map(String::as_str);
        let text = text.or(payload.downcast_ref::<&str>().copied()).unwrap_or("no message");
        Self::outcome_unknown(format_args!("the SDK panicked ({text}); please report this bug"))
    }

    fn new(kind: ErrorKind, problem: ProblemKind, message: String) -> Self {
        Self { kind, code: problem.code(), message, reference: None, original_settlement: None }
    }

    fn into_exception(self, py: Python<'_>) -> PyResult<Bound<'_, PyAny>> {
        let errors = py.import("seriatim._errors")?;
        let class = errors.getattr("BY_KIND")?.call_method1("get", (self.kind.name(), errors.getattr("Error")?))?;
        let exception = class.call1((self.message,))?;
        exception.setattr("code", self.code)?;
        exception.setattr("reference", self.reference)?;
        if let Some(original) = self.original_settlement {
            exception.setattr("_original", settlement_fields(&original))?;
        }
        Ok(exception)
    }
}

impl From<settle::Error> for Failure {
    fn from(error: settle::Error) -> Self {
        Self {
            kind: error.kind(),
            code: error.code(),
            // Rewrite the advice in TLS errors to refer to the Python argument instead of the CLI flag and the Rust
            // method.
            message: error.to_string().replace(" or `ClientBuilder::tls`", "").replace("--tls-ca", "the `ca` argument"),
            reference: error.reference().map(str::to_owned),
            original_settlement: error.original().cloned().map(Box::new),
        }
    }
}

/// Converts the failure to a Python exception. This acquires the GIL, so use it only on Python threads.
impl From<Failure> for PyErr {
    fn from(failure: Failure) -> Self {
        Python::attach(|py| failure.into_exception(py).map_or_else(|error| error, Self::from_value))
    }
}
