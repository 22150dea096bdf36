//! Calls any gRPC method by name, with a request for Alice's private data.

use bytes::{Buf, BufMut, Bytes};
use ledger::controls::{ControlledIssuer, Powers};
use ledger::policy::PublicKey;
use prost::Message;
use proto::{Problem, ProblemKind, wire};
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::transport::Channel;

use super::venue::{RawResponse, Venue};

/// A gRPC codec that passes message bytes through unchanged.
#[derive(Clone, Copy)]
struct RawBytesCodec;

impl Codec for RawBytesCodec {
    type Encode = Vec<u8>;
    type Decode = Vec<u8>;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for RawBytesCodec {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, message: Vec<u8>, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&message);
        Ok(())
    }
}

impl Decoder for RawBytesCodec {
    type Item = Vec<u8>;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Vec<u8>>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining()).to_vec()))
    }
}

/// Calls a method. Returns the first response message, or the refusal with its equivalent HTTP status.
pub(super) async fn call(channel: Channel, method: &str, request: Vec<u8>) -> RawResponse {
    let mut grpc = tonic::client::Grpc::new(channel).max_decoding_message_size(usize::MAX);
    grpc.ready().await.unwrap();
    let first = async {
        let request = tonic::Request::new(request);
        grpc.server_streaming(request, format!("/{method}").parse().unwrap(), RawBytesCodec)
            .await?
            .into_inner()
            .message()
            .await
    };
    match first.await {
        Ok(message) => RawResponse { status: 200, body: message.unwrap_or_default() },
        Err(status) => {
            let problem = Problem::from(&status);
            let refusals =
                [(ProblemKind::Unauthenticated, 401), (ProblemKind::Forbidden, 403), (ProblemKind::NotFound, 404)];
            let status = refusals.into_iter().find(|(kind, _)| *kind == problem.kind).map_or(400, |(_, status)| status);
            // Node-to-node methods report a refusal only in the message text.
            let status = if problem.message.contains(" is restricted to a node: ") { 403 } else { status };
            RawResponse { status, body: format!("{problem:?}").into_bytes() }
        }
    }
}

/// Builds the encoded request for a gRPC method. Methods that are not listed here get an empty request.
pub(super) fn request(venue: &Venue, method: &str, variant: &str, credentials: Vec<Bytes>) -> Vec<u8> {
    let id = |field: &str| Bytes::from(hex::decode(venue.open_proposal[field].as_str().unwrap()).unwrap());
    let (transaction, batch) = (id("transaction"), venue.open_proposal["batch"].as_u64().unwrap());
    let party = Bytes::copy_from_slice(venue.key("marked-alice").party().as_bytes());
    let terms = if variant == "by terms" { id("terms") } else { Bytes::new() };
    let parties = if variant == "by party" { vec![party.clone()] } else { Vec::new() };
    let issuer = Bytes::copy_from_slice(venue.key("bank").party().as_bytes());
    match method.rsplit('/').next().unwrap() {
        "GetTransaction" => {
            wire::GetTransactionRequest { transaction, consistency: None, with_body: true, passes: credentials }
                .encode_to_vec()
        }
        "GetReceipt" => wire::GetReceiptRequest { transaction, passes: credentials }.encode_to_vec(),
        "ListHoldings" => {
            wire::ListHoldingsRequest { owner: party, passes: credentials, ..Default::default() }.encode_to_vec()
        }
        "ListProposals" => {
            wire::ListProposalsRequest { party, terms, passes: credentials, ..Default::default() }.encode_to_vec()
        }
        "WatchUpdates" => wire::WatchUpdatesRequest {
            from_batch: batch,
            parties,
            with_records: true,
            with_progress: true,
            passes: credentials,
        }
        .encode_to_vec(),
        // The controlled asset has no holders. The tests of issuer controls check who reads those of a real one.
        "ListHolders" | "GetHolder" => {
            let issuer = ControlledIssuer::new(&PublicKey::Ed25519([0; 32]), Powers::default()).party();
            let asset =
                Some(proto::convert::asset_to_wire(&ledger::AssetType { issuer, symbol: "USD".parse().unwrap() }));
            let holder = issuer.as_bytes().to_vec().into();
            match method.ends_with("GetHolder") {
                true => {
                    wire::GetHolderRequest { asset, holder, passes: credentials, ..Default::default() }.encode_to_vec()
                }
                false => wire::ListHoldersRequest { asset, passes: credentials, ..Default::default() }.encode_to_vec(),
            }
        }
        "GetBalances" => {
            wire::GetBalancesRequest { owner: party, passes: credentials, ..Default::default() }.encode_to_vec()
        }
        "GetReferences" if variant == "by terms" => {
            wire::GetReferencesRequest { terms: vec![terms], passes: credentials, ..Default::default() }.encode_to_vec()
        }
        "GetReferences" if variant == "by transaction" => {
            wire::GetReferencesRequest { transactions: vec![transaction], passes: credentials, ..Default::default() }
                .encode_to_vec()
        }
        "GetReferences" => {
            let references = vec![wire::PartyReference { party, reference: "MARK-OPEN".to_owned() }];
            wire::GetReferencesRequest { references, passes: credentials, ..Default::default() }.encode_to_vec()
        }
        "WatchEvents" | "WatchChanges" => {
            wire::WatchEventsRequest { from_batch: batch, parties, with_unattributed: true, passes: credentials }
                .encode_to_vec()
        }
        "FindReference" | "GetReference" => wire::FindReferenceRequest {
            party,
            reference: "MARK-OPEN".to_owned(),
            consistency: None,
            terms,
            passes: credentials,
        }
        .encode_to_vec(),
        "GetAsset" | "GetAssetStatus" | "GetSignedDescription" => {
            let asset = Some(wire::Asset { issuer, symbol: "USD".to_owned() });
            wire::GetAssetRequest { asset, consistency: None }.encode_to_vec()
        }
        "GetPolicies" => wire::GetPoliciesRequest { parties: vec![issuer], consistency: None }.encode_to_vec(),
        "ListPolicyChanges" => wire::ListPolicyChangesRequest { party: issuer, ..Default::default() }.encode_to_vec(),
        "GetPolicyStatement" => wire::GetPolicyStatementRequest { party: issuer, sequence: 0 }.encode_to_vec(),
        "WatchEvidence" => wire::WatchEvidenceRequest { from_batch: batch }.encode_to_vec(),
        "GetAttestation" => wire::GetAttestationRequest { batch, consistency: None }.encode_to_vec(),
        "WatchAttestations" => wire::WatchAttestationsRequest { from: 1 }.encode_to_vec(),
        "Call" | "Stream" => {
            wire::InternalMessage { method: seams::Method::RaftAppend.number().into(), body: Bytes::new() }
                .encode_to_vec()
        }
        _ => Vec::new(),
    }
}
