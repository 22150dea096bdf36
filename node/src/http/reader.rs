//! Identifies the caller of a read request from its TLS certificate and the read credentials in its headers.

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use bytes::Bytes;
use ledger::read_credential::PassFault;
use proto::privacy::CredentialRefusal;
use rest::HttpFailure;

use crate::api::{Api, ReaderIdentity};

/// The header that carries read credentials in hexadecimal, separated by commas. The header may be repeated.
pub(super) const READ_CREDENTIAL_HEADER: &str = "Seriatim-Pass";

impl FromRequestParts<Api> for ReaderIdentity {
    type Rejection = HttpFailure;

    async fn from_request_parts(parts: &mut Parts, api: &Api) -> Result<Self, HttpFailure> {
        let values = parts.headers.get_all(READ_CREDENTIAL_HEADER).into_iter();
        let texts = values.flat_map(|value| value.as_bytes().split(|byte| *byte == b',')).map(<[u8]>::trim_ascii);
        let credentials = texts.filter(|text| !text.is_empty()).map(|text| hex::decode(text).map(Bytes::from));
        let credentials: Vec<Bytes> = credentials
            .collect::<Result<_, _>>()
            .map_err(|_no_digits| CredentialRefusal::Invalid.into_problem(PassFault::Malformed.to_string()))?;
        Ok(api.authenticate_reader(Self::from_extensions(&parts.extensions), &credentials).await?)
    }
}
