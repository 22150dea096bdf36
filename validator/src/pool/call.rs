//! Sends a validation request to one validator and verifies the response.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use ledger::bundle::{BundleBuilder, BundleLayout};
use ledger::certificate::{Certificate, CertificateFault, ValidatorSet};
use ledger::identifier::BundleDigest;
use ledger::{Limits, Party, Rejection};
use seams::{Address, CallError, Method, offload};

use super::PoolInner;
use crate::message::{BundleFormat, REFUSED_MALFORMED, REFUSED_OVERLOADED, ValidateReply, ValidateRequest};

/// A request that can be sent to any number of validators.
#[derive(Debug)]
pub(super) struct EncodedRequest {
    body: Bytes,
    digest: BundleDigest,
    transaction_count: usize,
    epoch: u64,
    pub(super) format: BundleFormat,
}

impl EncodedRequest {
    pub(super) fn new(bundle: &Bytes, layout: &BundleLayout, epoch: u64, format: BundleFormat) -> Self {
        let body = ValidateRequest { epoch, bundle: bundle.clone(), format }.encode();
        Self { body, digest: layout.digest(), transaction_count: layout.members().len(), epoch, format }
    }

    /// Creates a probe request with an empty bundle. A valid certificate in reply shows that the validator is running,
    /// holds its key and supports the request version.
    pub(super) fn probe(epoch: u64, limits: &Limits, format: BundleFormat) -> Self {
        let bundle = Bytes::from(BundleBuilder::new().finish());
        let layout = BundleLayout::read(&bundle, limits).expect("an empty bundle is a bundle");
        Self::new(&bundle, &layout, epoch, format)
    }
}

/// The maximum size of a reply that is verified inline. Verifying it costs about one signature check, which is cheaper
/// than waking another thread.
const INLINE_REPLY_BYTES_MAX: usize = 1024;

/// A verified certificate with the matching rejection reasons.
#[derive(Debug, Clone)]
pub(super) struct VerifiedReply {
    pub(super) certificate: Certificate,
    pub(super) rejections: Vec<(usize, Rejection)>,
}

/// Why a call returned no usable certificate.
#[derive(Debug, Clone)]
pub(super) enum CallFault {
    /// The validator is overloaded. Contains the time after which to retry, if it gave one.
    Busy(Option<Duration>),
    /// The validator is unreachable, timed out, or sent a response that cannot be decoded.
    Failed(String),
    /// The validator does not support the request's format.
    FormatUnsupported(BundleFormat),
    /// A different validator responded at this address. This is not a Byzantine fault: addresses are reused, and
    /// announcements outlive their validators by some seconds.
    WrongValidatorResponded(Party),
    /// The validator's certificate or rejection reasons are invalid.
    InvalidReply(String),
}

/// Sends the request to the validator at `to`. `validator` is the expected key; with `None`, any key is accepted.
pub(super) async fn send(
    inner: &PoolInner,
    to: &Address,
    request: &Arc<EncodedRequest>,
    validator: Option<Party>,
) -> Result<VerifiedReply, CallFault> {
    let body = request.body.clone();
    let reply = inner.transport.call(to, Method::Validate, body, inner.options.call_timeout).await;
    if request.format > BundleFormat::Plain && matches!(reply, Err(CallError::Refused { code: REFUSED_MALFORMED, .. }))
    {
        return Err(CallFault::FormatUnsupported(request.format));
    }
    let reply = reply.map_err(CallFault::from)?;
    if reply.len() <= INLINE_REPLY_BYTES_MAX {
        return verify_reply(&reply, request, validator);
    }
    let request = Arc::clone(request);
    offload(&*inner.compute, move || verify_reply(&reply, &request, validator)).await
}

impl From<CallError> for CallFault {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Refused { code: REFUSED_OVERLOADED, retry_after, .. } => Self::Busy(retry_after),
            CallError::Refused { .. } | CallError::Unreachable(_) | CallError::Lost(_) | CallError::Timeout => {
                Self::Failed(error.to_string())
            }
        }
    }
}

fn verify_reply(reply: &[u8], request: &EncodedRequest, validator: Option<Party>) -> Result<VerifiedReply, CallFault> {
    let reply = ValidateReply::decode(reply).map_err(|fault| CallFault::Failed(fault.to_string()))?;
    let responder = reply.certificate.validator;
    if validator.is_some_and(|expected| expected != responder) {
        return Err(CallFault::WrongValidatorResponded(responder));
    }
    let single_validator = ValidatorSet { epoch: request.epoch, required: 1, keys: [responder].into() };
    let certificate = std::slice::from_ref(&reply.certificate);
    single_validator.admit(&request.digest, request.transaction_count, certificate).map_err(invalid_certificate)?;
    if !reply.is_consistent() {
        return Err(CallFault::InvalidReply("its reasons do not match the verdicts that it signed".to_owned()));
    }
    let (certificate, rejections) = reply.into_parts();
    Ok(VerifiedReply { certificate, rejections })
}

fn invalid_certificate(fault: CertificateFault) -> CallFault {
    CallFault::InvalidReply(fault.to_string())
}
