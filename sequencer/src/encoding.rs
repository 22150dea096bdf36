//! The disk and wire encoding of everything that openraft stores or sends. It is independent of serde, and golden tests
//! pin its bytes.
//!
//! Each encoding starts with a version byte. The rest is borsh, except that opaque bytes are appended without a
//! length, so that they can be read without copying. Anything that differs from what the encoder produces is refused.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use injected_bugs::{InjectedBug, is_injected};
use openraft::EntryPayload;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, TransferLeaderError, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::vote::RaftLeaderId;
use seams::saturating;
use seams::{Address, Method};

use crate::NodeId;
use crate::config::{
    LeaderId, LogId, Membership, ProposalPayload, RaftEntry, RaftNode, StoredMembership, TypeConfig, Vote,
};
use crate::machine::{AppliedPosition, EntryId};
use crate::status::{self, Leader, Members};

/// The format version, which is the first byte of every encoding. Code that introduces a new version must still decode
/// the old version.
const FORMAT_VERSION: u8 = 1;

/// The error for bytes that cannot be decoded. Contains the name of the expected value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{0} cannot be read")]
pub(crate) struct DecodeError(pub(crate) &'static str);

/// Converts a type to and from a borsh-serialisable representation, `Form`. `from_form` returns `None` if the
/// representation is not a valid value of the type.
pub(crate) trait EncodedForm: Sized {
    type Form: BorshSerialize + BorshDeserialize;
    const NAME: &'static str;
    fn to_form(&self) -> Self::Form;
    fn from_form(form: Self::Form) -> Option<Self>;
}

pub(crate) fn encode<T: EncodedForm>(value: &T) -> Bytes {
    let mut bytes = vec![FORMAT_VERSION];
    write_borsh(&mut bytes, &value.to_form());
    bytes.into()
}

pub(crate) fn decode<T: EncodedForm>(bytes: &[u8]) -> Result<T, DecodeError> {
    let malformed = DecodeError(T::NAME);
    let (version, rest) = bytes.split_first().ok_or(malformed)?;
    if *version != FORMAT_VERSION {
        return Err(malformed);
    }
    borsh::from_slice(rest).ok().and_then(T::from_form).ok_or(malformed)
}

fn write_borsh(bytes: &mut Vec<u8>, form: &impl BorshSerialize) {
    form.serialize(bytes).expect("writing to memory does not fail");
}

/// Decodes a value from the front of the bytes and advances past it.
fn decode_and_advance<F: BorshDeserialize>(bytes: &mut Bytes) -> Option<F> {
    let mut rest: &[u8] = bytes;
    let form = F::deserialize(&mut rest).ok()?;
    let consumed_bytes = bytes.len() - rest.len();
    bytes.advance(consumed_bytes);
    Some(form)
}

// ---- ids, votes, members ----

impl From<LogId> for EntryId {
    fn from(id: LogId) -> Self {
        EntryId { term: id.leader_id.term, node: id.leader_id.node_id, index: id.index }
    }
}

impl From<EntryId> for LogId {
    fn from(id: EntryId) -> Self {
        LogId::new(LeaderId::new(id.term, id.node), id.index)
    }
}

impl EncodedForm for LogId {
    type Form = EntryId;
    const NAME: &'static str = "log id";
    fn to_form(&self) -> EntryId {
        (*self).into()
    }
    fn from_form(form: EntryId) -> Option<Self> {
        Some(form.into())
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(crate) struct VoteForm {
    term: u64,
    node: NodeId,
    /// Whether a majority granted the vote, so that it belongs to a leader.
    is_committed: bool,
}

impl From<Vote> for VoteForm {
    fn from(vote: Vote) -> Self {
        VoteForm { term: vote.leader_id.term, node: vote.leader_id.node_id, is_committed: vote.committed }
    }
}

impl From<VoteForm> for Vote {
    fn from(form: VoteForm) -> Self {
        Vote { leader_id: LeaderId::new(form.term, form.node), committed: form.is_committed }
    }
}

impl EncodedForm for Vote {
    type Form = VoteForm;
    const NAME: &'static str = "vote";
    fn to_form(&self) -> VoteForm {
        (*self).into()
    }
    fn from_form(form: VoteForm) -> Option<Self> {
        Some(form.into())
    }
}

#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(crate) struct MembershipForm {
    voter_sets: Vec<BTreeSet<NodeId>>,
    address_by_node: BTreeMap<NodeId, String>,
}

impl From<&Membership> for MembershipForm {
    fn from(membership: &Membership) -> Self {
        let nodes = membership.nodes().map(|(id, member)| (*id, member.address.as_str().to_owned()));
        let mut configs = membership.get_joint_config().clone();
        if is_injected(InjectedBug::JointConsensusSkipped) {
            configs.drain(..configs.len().saturating_sub(1));
        }
        MembershipForm { voter_sets: configs, address_by_node: nodes.collect() }
    }
}

impl MembershipForm {
    fn into_membership(self) -> Option<Membership> {
        if self.voter_sets.is_empty() && self.address_by_node.is_empty() {
            return Some(Membership::default());
        }
        let nodes =
            self.address_by_node.into_iter().map(|(id, address)| (id, RaftNode { address: Address::new(address) }));
        Membership::new(self.voter_sets, nodes.collect::<BTreeMap<_, _>>()).ok()
    }
}

impl EncodedForm for StoredMembership {
    type Form = (Option<EntryId>, MembershipForm);
    const NAME: &'static str = "membership";
    fn to_form(&self) -> Self::Form {
        (self.log_id().map(EntryId::from), self.membership().into())
    }
    fn from_form((at, form): Self::Form) -> Option<Self> {
        Some(StoredMembership::new(at.map(LogId::from), form.into_membership()?))
    }
}

impl AppliedPosition {
    /// Encodes the applied position, for storage on disk and as the label of a snapshot.
    pub fn encode(&self) -> Bytes {
        let mut bytes = vec![FORMAT_VERSION];
        write_borsh(&mut bytes, &self.last_entry);
        bytes.extend_from_slice(&self.membership);
        bytes.into()
    }

    /// Decodes the output of [`AppliedPosition::encode`]. Returns `None` if the bytes are malformed.
    #[must_use]
    pub fn decode(encoded: &Bytes) -> Option<Self> {
        let mut rest = encoded.clone();
        if decode_and_advance::<u8>(&mut rest)? != FORMAT_VERSION {
            return None;
        }
        Some(Self { last_entry: decode_and_advance(&mut rest)?, membership: rest })
    }

    /// The members at this position; `None` if they cannot be decoded.
    pub fn members(&self) -> Option<Members> {
        Some(Members { is_committed: true, ..status::members_from_stored(&self.stored_membership()?) })
    }

    /// Returns the index of the log entry that set the membership.
    pub fn membership_index(&self) -> Option<u64> {
        self.stored_membership()?.log_id().map(|id| id.index)
    }

    pub(crate) fn stored_membership(&self) -> Option<StoredMembership> {
        if self.membership.is_empty() {
            return Some(StoredMembership::default());
        }
        decode(&self.membership).ok()
    }
}

// ---- entries ----

#[derive(Debug, BorshSerialize, BorshDeserialize)]
enum EntryKindForm {
    Blank,
    Membership(MembershipForm),
    ApplicationData,
}

/// Appends the encoding of `entry` to `bytes`, with the payload last.
fn write_entry(bytes: &mut Vec<u8>, entry: &RaftEntry) {
    let id = EntryId::from(entry.log_id);
    match &entry.payload {
        EntryPayload::Blank => write_borsh(bytes, &(id, EntryKindForm::Blank)),
        EntryPayload::Membership(membership) => write_borsh(bytes, &(id, EntryKindForm::Membership(membership.into()))),
        EntryPayload::Normal(ProposalPayload(payload)) => {
            write_borsh(bytes, &(id, EntryKindForm::ApplicationData));
            bytes.extend_from_slice(payload);
        }
    }
}

fn read_entry(mut bytes: Bytes) -> Option<RaftEntry> {
    let (id, kind): (EntryId, EntryKindForm) = decode_and_advance(&mut bytes)?;
    let payload = match kind {
        EntryKindForm::Blank if bytes.is_empty() => EntryPayload::Blank,
        EntryKindForm::Membership(form) if bytes.is_empty() => EntryPayload::Membership(form.into_membership()?),
        EntryKindForm::ApplicationData => EntryPayload::Normal(ProposalPayload(bytes)),
        EntryKindForm::Blank | EntryKindForm::Membership(_) => return None,
    };
    Some(RaftEntry { log_id: id.into(), payload })
}

/// Approximate size of an entry in a message or in the log, in bytes.
pub(crate) fn entry_bytes(entry: &RaftEntry) -> usize {
    const HEADER_BYTES: usize = 40;
    match &entry.payload {
        EntryPayload::Blank | EntryPayload::Membership(_) => HEADER_BYTES,
        EntryPayload::Normal(ProposalPayload(payload)) => HEADER_BYTES.saturating_add(payload.len()),
    }
}

/// An entry as stored in the log. `cumulative_log_bytes` is the total number of bytes ever written to the log, up to
/// and including this entry. The size of any range is therefore known without reading its entries.
#[derive(Debug, Clone)]
pub(crate) struct LogRecord {
    pub(crate) cumulative_log_bytes: u64,
    pub(crate) entry: RaftEntry,
}

/// Encodes `entry` as a log record. Also returns the total bytes written to the log, including this record.
pub(crate) fn encode_record(entry: &RaftEntry, written_before: u64) -> (Bytes, u64) {
    let mut bytes = Vec::with_capacity(entry_bytes(entry) + 9);
    bytes.put_u8(FORMAT_VERSION);
    bytes.put_u64_le(0);
    write_entry(&mut bytes, entry);
    let length = u64::try_from(bytes.len()).expect("a record is shorter than 2^64 bytes");
    let written_bytes = written_before.saturating_add(length);
    let (_, rest) = bytes.split_at_mut(1);
    let (counter, _) = rest.split_at_mut(8);
    counter.copy_from_slice(&written_bytes.to_le_bytes());
    (bytes.into(), written_bytes)
}

pub(crate) fn decode_record(mut bytes: Bytes) -> Result<LogRecord, DecodeError> {
    let malformed = DecodeError("log record");
    if decode_and_advance::<u8>(&mut bytes).ok_or(malformed)? != FORMAT_VERSION {
        return Err(malformed);
    }
    let written_bytes = decode_and_advance(&mut bytes).ok_or(malformed)?;
    let entry = read_entry(bytes).ok_or(malformed)?;
    Ok(LogRecord { cumulative_log_bytes: written_bytes, entry })
}

// ---- append ----

#[derive(BorshSerialize, BorshDeserialize)]
struct AppendHeader {
    vote: VoteForm,
    previous_log_id: Option<EntryId>,
    leader_commit: Option<EntryId>,
    entry_count: u32,
}

pub(crate) fn encode_append(request: &AppendEntriesRequest<TypeConfig>) -> Bytes {
    let header = AppendHeader {
        vote: request.vote.into(),
        previous_log_id: request.prev_log_id.map(EntryId::from),
        leader_commit: request.leader_commit.map(EntryId::from),
        entry_count: u32::try_from(request.entries.len()).expect("a message carries at most 4096 entries"),
    };
    let capacity = request.entries.iter().map(entry_bytes).fold(128, usize::saturating_add);
    let mut bytes = Vec::with_capacity(capacity);
    bytes.put_u8(FORMAT_VERSION);
    write_borsh(&mut bytes, &header);
    for entry in &request.entries {
        let start = bytes.len();
        bytes.put_u32_le(0);
        write_entry(&mut bytes, entry);
        let length = u32::try_from(bytes.len() - start - 4).expect("an entry is below 4 GiB");
        let (_, framed) = bytes.split_at_mut(start);
        let (prefix, _) = framed.split_at_mut(4);
        prefix.copy_from_slice(&length.to_le_bytes());
    }
    bytes.into()
}

pub(crate) fn decode_append(bytes: Bytes) -> Result<AppendEntriesRequest<TypeConfig>, DecodeError> {
    read_append(bytes).ok_or(DecodeError("append request"))
}

fn read_append(mut bytes: Bytes) -> Option<AppendEntriesRequest<TypeConfig>> {
    if decode_and_advance::<u8>(&mut bytes)? != FORMAT_VERSION {
        return None;
    }
    let header: AppendHeader = decode_and_advance(&mut bytes)?;
    let mut entries = Vec::new();
    let mut index = header.previous_log_id.map_or(0, |previous| previous.index.saturating_add(1));
    for _ in 0..header.entry_count {
        let length = usize::try_from(decode_and_advance::<u32>(&mut bytes)?).ok()?;
        if length > bytes.len() {
            return None;
        }
        let entry = read_entry(bytes.split_to(length))?;
        if entry.log_id.index != index {
            return None;
        }
        index = index.checked_add(1)?;
        entries.push(entry);
    }
    bytes.is_empty().then_some(AppendEntriesRequest {
        vote: header.vote.into(),
        prev_log_id: header.previous_log_id.map(LogId::from),
        leader_commit: header.leader_commit.map(LogId::from),
        entries,
    })
}

/// The response to an append that was sent as a single call. It omits the log ids of the request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(crate) enum AppendResponse {
    Success,
    PartialSuccess(Option<EntryId>),
    Conflict,
    HigherVote(VoteForm),
}

/// The log id up to which a follower matches the leader once it has accepted the request.
pub(crate) fn last_log_id(request: &AppendEntriesRequest<TypeConfig>) -> Option<LogId> {
    request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id)
}

impl AppendResponse {
    /// Converts openraft's append result to a response. `last` is the request's [`last_log_id`].
    pub(crate) fn new(result: &AppendResult<TypeConfig>, last: Option<LogId>) -> Self {
        match result {
            Ok(matched) if *matched == last => Self::Success,
            Ok(matched) => Self::PartialSuccess(matched.map(EntryId::from)),
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote((*vote).into()),
        }
    }

    /// Converts the response to openraft's append result. Fails if the response is impossible for this request.
    pub(crate) fn into_result(
        self,
        request: &AppendEntriesRequest<TypeConfig>,
    ) -> Result<AppendResult<TypeConfig>, DecodeError> {
        let (previous, last) = (request.prev_log_id, last_log_id(request));
        let result = match self {
            Self::Success => Some(Ok(last)),
            Self::PartialSuccess(matched) => {
                let matched = matched.map(LogId::from);
                (previous..=last).contains(&matched).then_some(Ok(matched))
            }
            Self::Conflict => previous.map(|log_id| Err(AppendError::Conflict { log_id, hint: None })),
            Self::HigherVote(vote) => Some(Err(AppendError::HigherVote(vote.into()))),
        };
        result.ok_or(DecodeError(Self::NAME))
    }
}

impl EncodedForm for AppendResponse {
    type Form = Self;
    const NAME: &'static str = "append response";
    fn to_form(&self) -> Self {
        *self
    }
    fn from_form(form: Self) -> Option<Self> {
        Some(form)
    }
}

#[derive(Debug, BorshSerialize, BorshDeserialize)]
pub(crate) enum AppendResultForm {
    Matched(Option<EntryId>),
    Conflict(EntryId),
    HigherVote(VoteForm),
}

impl EncodedForm for AppendResult<TypeConfig> {
    type Form = AppendResultForm;
    const NAME: &'static str = "append stream response";
    fn to_form(&self) -> AppendResultForm {
        match self {
            Ok(matched) => AppendResultForm::Matched(matched.map(EntryId::from)),
            Err(AppendError::Conflict { log_id, .. }) => AppendResultForm::Conflict((*log_id).into()),
            Err(AppendError::HigherVote(vote)) => AppendResultForm::HigherVote((*vote).into()),
        }
    }
    fn from_form(form: AppendResultForm) -> Option<Self> {
        Some(match form {
            AppendResultForm::Matched(matched) => Ok(matched.map(LogId::from)),
            AppendResultForm::Conflict(id) => Err(AppendError::Conflict { log_id: id.into(), hint: None }),
            AppendResultForm::HigherVote(vote) => Err(AppendError::HigherVote(vote.into())),
        })
    }
}

// ---- votes and leadership transfers ----

/// A Raft vote request or pre-vote request.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct VoteMessage {
    pub(crate) is_pre_vote: bool,
    /// Whether the candidate is campaigning because of a leadership transfer. The previous leader is not encoded.
    pub(crate) is_leadership_transfer: bool,
    pub(crate) request: VoteRequest<TypeConfig>,
}

#[derive(BorshSerialize, BorshDeserialize)]
pub(crate) struct VoteMessageForm {
    is_pre_vote: bool,
    vote: VoteForm,
    last_log_id: Option<EntryId>,
    is_leadership_transfer: bool,
}

impl EncodedForm for VoteMessage {
    type Form = VoteMessageForm;
    const NAME: &'static str = "vote request";
    fn to_form(&self) -> VoteMessageForm {
        VoteMessageForm {
            is_pre_vote: self.is_pre_vote,
            vote: self.request.vote.into(),
            last_log_id: self.request.last_log_id.map(EntryId::from),
            is_leadership_transfer: self.is_leadership_transfer,
        }
    }
    fn from_form(form: VoteMessageForm) -> Option<Self> {
        let request = VoteRequest::new(form.vote.into(), form.last_log_id.map(LogId::from));
        Some(VoteMessage {
            is_pre_vote: form.is_pre_vote,
            is_leadership_transfer: form.is_leadership_transfer,
            request,
        })
    }
}

impl EncodedForm for VoteResponse<TypeConfig> {
    type Form = (VoteForm, bool, Option<EntryId>);
    const NAME: &'static str = "vote response";
    fn to_form(&self) -> Self::Form {
        (self.vote.into(), self.vote_granted, self.last_log_id.map(EntryId::from))
    }
    fn from_form((vote, granted, last): Self::Form) -> Option<Self> {
        Some(VoteResponse::new(Vote::from(vote), last.map(LogId::from), granted))
    }
}

impl EncodedForm for TransferLeaderRequest<TypeConfig> {
    type Form = (VoteForm, NodeId, Option<EntryId>);
    const NAME: &'static str = "leader transfer request";
    fn to_form(&self) -> Self::Form {
        ((*self.from_leader()).into(), *self.to_node_id(), self.last_log_id().map(|id| (*id).into()))
    }
    fn from_form((from, to, last): Self::Form) -> Option<Self> {
        Some(TransferLeaderRequest::new(from.into(), to, last.map(LogId::from)))
    }
}

#[derive(BorshSerialize, BorshDeserialize)]
pub(crate) enum LeaderTransferResponseForm {
    Accepted,
    VoteChanged { expected: VoteForm, actual: VoteForm },
    LogNotFlushed { expected: Option<EntryId>, actual: Option<EntryId> },
}

impl EncodedForm for TransferLeaderResponse<TypeConfig> {
    type Form = LeaderTransferResponseForm;
    const NAME: &'static str = "leader transfer response";
    fn to_form(&self) -> LeaderTransferResponseForm {
        match self {
            Ok(()) => LeaderTransferResponseForm::Accepted,
            Err(TransferLeaderError::VoteChanged { expected, actual }) => {
                LeaderTransferResponseForm::VoteChanged { expected: (*expected).into(), actual: (*actual).into() }
            }
            Err(TransferLeaderError::LogNotFlushed { expected, actual }) => LeaderTransferResponseForm::LogNotFlushed {
                expected: expected.map(EntryId::from),
                actual: actual.map(EntryId::from),
            },
        }
    }
    fn from_form(form: LeaderTransferResponseForm) -> Option<Self> {
        Some(match form {
            LeaderTransferResponseForm::Accepted => Ok(()),
            LeaderTransferResponseForm::VoteChanged { expected, actual } => {
                Err(TransferLeaderError::VoteChanged { expected: expected.into(), actual: actual.into() })
            }
            LeaderTransferResponseForm::LogNotFlushed { expected, actual } => Err(TransferLeaderError::LogNotFlushed {
                expected: expected.map(LogId::from),
                actual: actual.map(LogId::from),
            }),
        })
    }
}

// ---- reads ----

/// A node's response to a request for the index of a linearizable read.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ReadIndexResponse {
    Index(u64),
    NotLeader(Option<Leader>),
    NoMajority(String),
}

#[derive(BorshSerialize, BorshDeserialize)]
pub(crate) enum ReadIndexForm {
    Index(u64),
    NotLeader(Option<(NodeId, String)>),
    NoMajority(String),
}

impl EncodedForm for ReadIndexResponse {
    type Form = ReadIndexForm;
    const NAME: &'static str = "read index response";
    fn to_form(&self) -> ReadIndexForm {
        match self {
            ReadIndexResponse::Index(index) => ReadIndexForm::Index(*index),
            ReadIndexResponse::NotLeader(leader) => {
                ReadIndexForm::NotLeader(leader.as_ref().map(|leader| (leader.id, leader.address.as_str().to_owned())))
            }
            ReadIndexResponse::NoMajority(reason) => ReadIndexForm::NoMajority(reason.clone()),
        }
    }
    fn from_form(form: ReadIndexForm) -> Option<Self> {
        Some(match form {
            ReadIndexForm::Index(index) => ReadIndexResponse::Index(index),
            ReadIndexForm::NotLeader(leader) => {
                ReadIndexResponse::NotLeader(leader.map(|(id, address)| Leader { id, address: Address::new(address) }))
            }
            ReadIndexForm::NoMajority(reason) => ReadIndexResponse::NoMajority(reason),
        })
    }
}

/// Encodes a read index request, which consists of the timeout in milliseconds.
impl EncodedForm for Duration {
    type Form = u64;
    const NAME: &'static str = "read index request";
    fn to_form(&self) -> u64 {
        saturating::millis(*self)
    }
    fn from_form(millis: u64) -> Option<Self> {
        Some(Duration::from_millis(millis))
    }
}

// ---- snapshot transfers ----

/// One step of a snapshot transfer. A transfer is identified by the digest of its manifest.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum TransferRequest {
    /// Offers a snapshot. The response contains the position from which to continue.
    Begin { vote: Vote, manifest: Bytes },
    /// A byte range of one snapshot file. `file` is the file's index in the manifest.
    Piece { transfer_id: [u8; 32], file: u32, offset: u64, bytes: Bytes },
    /// All pieces were sent: verify and install the snapshot.
    Finish { transfer_id: [u8; 32], vote: Vote },
}

#[derive(BorshSerialize, BorshDeserialize)]
enum TransferHeader {
    Begin { vote: VoteForm },
    Piece { transfer_id: [u8; 32], file: u32, offset: u64 },
    Finish { transfer_id: [u8; 32], vote: VoteForm },
}

pub(crate) fn encode_transfer(request: &TransferRequest) -> Bytes {
    let (header, tail) = match request {
        TransferRequest::Begin { vote, manifest } => (TransferHeader::Begin { vote: (*vote).into() }, manifest.clone()),
        TransferRequest::Piece { transfer_id: transfer, file, offset, bytes } => {
            (TransferHeader::Piece { transfer_id: *transfer, file: *file, offset: *offset }, bytes.clone())
        }
        TransferRequest::Finish { transfer_id: transfer, vote } => {
            (TransferHeader::Finish { transfer_id: *transfer, vote: (*vote).into() }, Bytes::new())
        }
    };
    let mut encoded = vec![FORMAT_VERSION];
    write_borsh(&mut encoded, &header);
    let mut bytes = BytesMut::from(encoded.as_slice());
    bytes.extend_from_slice(&tail);
    bytes.freeze()
}

pub(crate) fn decode_transfer(mut bytes: Bytes) -> Result<TransferRequest, DecodeError> {
    let malformed = DecodeError("snapshot piece");
    if decode_and_advance::<u8>(&mut bytes).ok_or(malformed)? != FORMAT_VERSION {
        return Err(malformed);
    }
    match decode_and_advance::<TransferHeader>(&mut bytes).ok_or(malformed)? {
        TransferHeader::Begin { vote } => Ok(TransferRequest::Begin { vote: vote.into(), manifest: bytes }),
        TransferHeader::Piece { transfer_id: transfer, file, offset } => {
            Ok(TransferRequest::Piece { transfer_id: transfer, file, offset, bytes })
        }
        TransferHeader::Finish { transfer_id: transfer, vote } if bytes.is_empty() => {
            Ok(TransferRequest::Finish { transfer_id: transfer, vote: vote.into() })
        }
        TransferHeader::Finish { .. } => Err(malformed),
    }
}

/// The id of the node that sent a message. `None` if the message does not contain it or cannot be decoded.
#[must_use]
pub fn message_sender(method: Method, body: &[u8]) -> Option<NodeId> {
    let (version, rest) = body.split_first()?;
    if *version != FORMAT_VERSION {
        return None;
    }
    let mut rest = rest;
    let vote = match method {
        Method::RaftAppend | Method::RaftTransferLeader => VoteForm::deserialize(&mut rest).ok()?,
        Method::RaftVote => <(bool, VoteForm)>::deserialize(&mut rest).ok()?.1,
        Method::RaftSnapshotChunk => match TransferHeader::deserialize(&mut rest).ok()? {
            TransferHeader::Begin { vote } | TransferHeader::Finish { vote, .. } => vote,
            TransferHeader::Piece { .. } => return None,
        },
        Method::ReadIndex
        | Method::Forward
        | Method::ExchangeHead
        | Method::Status
        | Method::Validate
        | Method::AnnounceValidator => return None,
    };
    Some(vote.node)
}

/// The receiver's response to one step of a snapshot transfer.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum TransferResponse {
    /// The receiver has stored all snapshot data before this file and offset, so the sender continues from there.
    ResumeAt { file: u32, offset: u64 },
    /// The receiver already has this state or a newer one, or knows a newer vote.
    Done { vote: Vote },
}

#[derive(BorshSerialize, BorshDeserialize)]
pub(crate) enum TransferResponseForm {
    ResumeAt { file: u32, offset: u64 },
    Done { vote: VoteForm },
}

impl EncodedForm for TransferResponse {
    type Form = TransferResponseForm;
    const NAME: &'static str = "snapshot response";
    fn to_form(&self) -> TransferResponseForm {
        match self {
            TransferResponse::ResumeAt { file, offset } => {
                TransferResponseForm::ResumeAt { file: *file, offset: *offset }
            }
            TransferResponse::Done { vote } => TransferResponseForm::Done { vote: (*vote).into() },
        }
    }
    fn from_form(form: TransferResponseForm) -> Option<Self> {
        Some(match form {
            TransferResponseForm::ResumeAt { file, offset } => TransferResponse::ResumeAt { file, offset },
            TransferResponseForm::Done { vote } => TransferResponse::Done { vote: vote.into() },
        })
    }
}

mod any_bytes;
#[cfg(test)]
mod golden;

pub use any_bytes::fuzz_decoders;
