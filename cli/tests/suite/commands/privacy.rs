//! Private ledgers and confined tokens, on real processes: two parties trade with marked amounts, and a third asks for them.

mod venue;
mod grpc;
mod routes;
mod members;
mod superseded;
