//! Tests of private ledgers and party-scoped tokens with real processes. Two parties trade recognisable amounts, and a
//! third party tries to read them.

mod venue;
mod grpc;
mod routes;
mod members;
mod superseded;
