//! The envelope around a message between nodes: `ENVELOPE_PREFIX`, the borsh encoding of [`Envelope`], then the
//! message.
//!
//! Both requests and responses carry an envelope, the header that identifies sender and recipient. On a stream, each
//! side sends its envelope once, as the first message.

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::{Buf, Bytes};
use ledger::identifier::append_canonical_bytes;
use ledger::{ClusterId, Party};
use seams::Method;
use sequencer::NodeId;
use state::{DiskStartupHistory, Incarnation};

use super::refusal::{Exclusion, PeerRefusal};
use super::{Peers, PeersState};

/// The prefix of an envelope, whose last byte is the version. Binaries without envelope support never send this prefix,
/// and always refuse it.
const ENVELOPE_PREFIX: [u8; 8] = *b"\xffenvlp\xff\x01";
/// The usual size of an envelope, in bytes.
const ENVELOPE_BYTES_ESTIMATE: usize = 256;

/// The header that identifies the sender and the recipient of a message between nodes.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(super) struct Envelope {
    pub(super) from: NodeId,
    pub(super) to: NodeId,
    pub(super) cluster: ClusterId,
    pub(super) incarnation: Option<Incarnation>,
    /// Whether the sender has neither an incarnation nor a log. Such a node belongs to no cluster yet, and may request
    /// any cluster's status.
    pub(super) is_sender_empty: bool,
    /// The fingerprint of the sender's key. Together with `to_key_fingerprint`, it distinguishes clusters that have no
    /// incarnation yet.
    pub(super) from_key_fingerprint: Fingerprint,
    pub(super) to_key_fingerprint: Option<Fingerprint>,
    /// The sender's advertised address.
    pub(super) address: String,
    /// The state of the sender's disk when its process started.
    pub(super) disk_history: DiskStartupHistory,
    pub(super) raft_vote_at_startup: (u64, NodeId),
    /// Notifies the recipient that a process with its node id is excluded from the cluster. The value is that process's
    /// start nonce and the reason.
    pub(super) excluded_process_nonce_and_reason: Option<(u64, Exclusion)>,
    /// In a response, the reason why the request was not executed.
    pub(super) refusal: Option<PeerRefusal>,
}

/// The first bytes of a public key. A fingerprint detects misconfiguration, but does not authenticate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(super) struct Fingerprint([u8; 8]);

impl From<&Party> for Fingerprint {
    fn from(key: &Party) -> Self {
        Self(*key.as_bytes().first_chunk().expect("a key has 32 bytes"))
    }
}

impl Envelope {
    /// Encodes this envelope, followed by `message`.
    pub(super) fn wrap(&self, message: &[u8]) -> Bytes {
        let mut bytes = Vec::with_capacity(ENVELOPE_BYTES_ESTIMATE + message.len());
        bytes.extend_from_slice(&ENVELOPE_PREFIX);
        append_canonical_bytes(&mut bytes, self);
        bytes.extend_from_slice(message);
        bytes.into()
    }

    /// Removes and returns a message's envelope. Returns `None` if there is no envelope that this binary can decode.
    pub(super) fn take_from(message: &mut Bytes) -> Option<Self> {
        let mut rest = message.strip_prefix(&ENVELOPE_PREFIX)?;
        let envelope = Self::deserialize(&mut rest).ok()?;
        message.advance(message.len() - rest.len());
        Some(envelope)
    }
}

/// Returns a message without its envelope, if it has one. The result is empty if the envelope contains a refusal.
#[must_use]
pub fn strip_envelope(mut message: Bytes) -> Bytes {
    let is_refusal = Envelope::take_from(&mut message).is_some_and(|envelope| envelope.refusal.is_some());
    if is_refusal { Bytes::new() } else { message }
}

/// Whether a response's envelope shows that it came from a node other than `node`, or from another cluster.
pub(crate) fn is_from_other_node(node: NodeId, response: &Bytes) -> bool {
    Envelope::take_from(&mut response.clone()).is_some_and(|envelope| {
        envelope.from != node
            || matches!(
                envelope.refusal,
                Some(PeerRefusal::OtherLedger | PeerRefusal::OtherIncarnation | PeerRefusal::KeyMismatch)
            )
    })
}

/// Returns the sender ids that a message claims, in its envelope and in its body.
pub fn claimed_senders(method: Method, message: &[u8]) -> impl Iterator<Item = NodeId> + use<> {
    let envelope_and_body = message
        .strip_prefix(&ENVELOPE_PREFIX)
        .and_then(|mut rest| Some((Envelope::deserialize(&mut rest).ok()?, rest)));
    let (outside, inside) = envelope_and_body.map_or((None, message), |(envelope, rest)| (Some(envelope.from), rest));
    outside.into_iter().chain(sequencer::message_sender(method, inside))
}

impl Peers {
    /// Wraps a message in an envelope from this node to node `to`.
    #[must_use]
    pub fn wrap_in_envelope(&self, to: NodeId, message: &[u8]) -> Bytes {
        let envelope = self.build_envelope(&self.state(), to);
        envelope.wrap(message)
    }

    pub(super) fn build_envelope(&self, state: &PeersState, to: NodeId) -> Envelope {
        let (inner, incarnation) = (&self.0, self.incarnation_from_state(state));
        Envelope {
            from: self.id(),
            to,
            cluster: inner.dependencies.identity.cluster,
            incarnation,
            is_sender_empty: incarnation.is_none() && self.log_end_index() == 0,
            from_key_fingerprint: Fingerprint::from(&inner.dependencies.public_key),
            to_key_fingerprint: self.applied_cluster().keys_by_node.get(&to).map(Fingerprint::from),
            address: inner.options.address.as_str().to_owned(),
            disk_history: inner.disk_history.clone(),
            raft_vote_at_startup: inner.raft_vote_at_startup,
            excluded_process_nonce_and_reason: state
                .peers
                .get(&to)
                .and_then(|peer| peer.excluded_process_nonce_and_reason),
            refusal: None,
        }
    }
}
