//! The fixed limits that apply to clients, collected from the code that enforces them for `seriatim explain --limits`.

use std::time::Duration;

use ledger::Limits;
use ledger::note::{ASSET_NAME_BYTES_MAX, DECIMALS_MAX, NOTES_MAX, REFERENCE_BYTES_MAX};
use ledger::policy::SIGNATURES_MAX;
use seams::saturating;
use service::{connections, http};

use crate::{api, grpc, message_limits};
use LimitValue::{Bytes, Count, Time};

/// A limit that applies to clients, with its name, value and description.
#[derive(Debug, Clone, Copy)]
pub struct Limit {
    /// The limit's name, which is its key in JSON output.
    pub name: &'static str,
    /// The largest permitted value.
    pub value: LimitValue,
    /// A description of the limited quantity.
    pub description: &'static str,
}

/// A number with its unit.
#[derive(Debug, Clone, Copy)]
pub enum LimitValue {
    /// A count without a unit.
    Count(usize),
    /// A size in bytes.
    Bytes(usize),
    /// A span of time.
    Time(Duration),
}

/// The limits of the protocol, which are the same on every replica.
#[must_use]
pub fn transaction_limits() -> Vec<Limit> {
    let limits = Limits::V1;
    vec![
        Limit {
            name: "transaction_bytes_max",
            value: Bytes(limits.transaction_bytes_max),
            description: "Transaction size",
        },
        Limit { name: "signers_max", value: Count(limits.signers_max), description: "Signers" },
        Limit {
            name: "signatures_max",
            value: Count(SIGNATURES_MAX),
            description: "Signatures under signing policies",
        },
        Limit { name: "inputs_max", value: Count(limits.inputs_max), description: "Inputs" },
        Limit { name: "references_max", value: Count(limits.references_max), description: "References" },
        Limit { name: "outputs_max", value: Count(limits.outputs_max), description: "Outputs" },
        Limit { name: "supply_max", value: Count(limits.supply_max), description: "Supply changes" },
        Limit { name: "terms_max", value: Count(limits.terms_max), description: "Terms proposed, settled or rejected" },
        Limit { name: "legs_max", value: Count(limits.legs_max), description: "Legs per set of terms" },
        Limit {
            name: "notes_max",
            value: Count(NOTES_MAX),
            description: "Notes (settlement references and asset descriptions)",
        },
        Limit {
            name: "reference_bytes_max",
            value: Count(REFERENCE_BYTES_MAX),
            description: "Settlement reference length, in bytes",
        },
        Limit {
            name: "asset_name_bytes_max",
            value: Count(ASSET_NAME_BYTES_MAX),
            description: "Asset name length, in bytes",
        },
        Limit { name: "decimals_max", value: Count(usize::from(DECIMALS_MAX)), description: "Asset decimals" },
        Limit {
            name: "command_inputs_max",
            value: Count(limits.command_inputs_max),
            description: "Positions that a command consumes",
        },
        Limit {
            name: "group_members_max",
            value: Count(limits.group_members_max),
            description: "Transactions per atomic group",
        },
        Limit {
            name: "bundle_bytes_max",
            value: Bytes(limits.bundle_bytes_max),
            description: "Bundle or atomic group size",
        },
        Limit {
            name: "validity_ms_max",
            value: Time(Duration::from_millis(limits.validity_ms_max)),
            description: "Validity period (also capped by the history retention period)",
        },
        Limit {
            name: "symbol_bytes_max",
            value: Count(ledger::asset::SYMBOL_BYTES_MAX),
            description: "Asset symbol length, in characters",
        },
    ]
}

/// The limits of one node's servers.
#[must_use]
pub fn request_limits() -> Vec<Limit> {
    vec![
        Limit {
            name: "request_bytes_max",
            value: Bytes(message_limits::REQUEST_BYTES_MAX),
            description: "Request size",
        },
        Limit {
            name: "request_ms_max",
            value: Time(message_limits::MESSAGE_RECEIVE_TIMEOUT),
            description: "Time to send a request",
        },
        Limit {
            name: "incomplete_bytes_max",
            value: Bytes(message_limits::INCOMPLETE_MESSAGES_BYTES_MAX),
            description: "Total size of partially received requests",
        },
        Limit {
            name: "connections_max",
            value: Count(connections::CONNECTIONS_MAX),
            description: "Connections per port, if the open file limit permits",
        },
        Limit {
            name: "calls_max",
            value: Count(saturating::to_usize(grpc::STREAMS_PER_CONNECTION_MAX)),
            description: "Concurrent gRPC calls per connection",
        },
        Limit {
            name: "opening_ms_max",
            value: Time(connections::PREFACE_TIMEOUT),
            description: "Idle time on a new connection",
        },
        Limit { name: "idle_ms_max", value: Time(http::IDLE_TIMEOUT), description: "Idle time between HTTP requests" },
        Limit {
            name: "read_ms_max",
            value: Time(api::READ_TIMEOUT),
            description: "Time that a read waits for its consistency level",
        },
        Limit {
            name: "holdings_page_max",
            value: Count(api::reads::HOLDINGS_PAGE_MAX),
            description: "Holdings per page",
        },
        Limit { name: "proposals_page_max", value: Count(state::PROPOSALS_MAX), description: "Proposals per page" },
        Limit {
            name: "references_per_lookup_max",
            value: Count(proto::convert::REFERENCES_PER_LOOKUP_MAX),
            description: "References per lookup",
        },
        Limit {
            name: "read_credentials_max",
            value: Count(api::reader::READ_CREDENTIALS_MAX),
            description: "Read credentials per request (a desk on a private ledger serves one party fewer)",
        },
    ]
}
