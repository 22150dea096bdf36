//! The offline layer of the client: keys, amounts, transaction building and swap messages, none of which need a
//! connection.

pub(crate) mod key;
pub(crate) mod amount;
pub(crate) mod total;
pub(crate) mod text;
pub(crate) mod address_book;
pub(crate) mod context;
pub(crate) mod build_fault;
pub(crate) mod builder;
pub(crate) mod prepared;
pub(crate) mod outcome;
pub(crate) mod faults;
pub(crate) mod outputs;
pub(crate) mod swap;
pub(crate) mod netted;
