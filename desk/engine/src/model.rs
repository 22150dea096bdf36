//! Data types and pure functions. Nothing here does I/O.

pub(crate) mod calendar;
pub(crate) mod marker;
pub(crate) mod control;
pub(crate) mod record;
pub(crate) mod position;
pub(crate) mod visibility;
pub(crate) mod reference_forms;
pub(crate) mod instruction;
pub(crate) mod request;
pub(crate) mod written_terms;
pub(crate) mod caller;
