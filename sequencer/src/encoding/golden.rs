//! Golden tests that pin the exact bytes on disk and on the wire. Changing the bytes requires a new format version.

#![expect(clippy::unwrap_used, reason = "tests")]

use openraft::EntryPayload;

use super::*;

fn make_log_id(term: u64, node: u64, index: u64) -> LogId {
    EntryId { term, node, index }.into()
}

fn sample_membership() -> Membership {
    let node = |id: u64| (id, RaftNode { address: Address::new(format!("n{id}:7")) });
    Membership::new(vec![BTreeSet::from([1, 2]), BTreeSet::from([1])], BTreeMap::from([node(1), node(2), node(3)]))
        .unwrap()
}

fn sample_entries() -> Vec<RaftEntry> {
    vec![
        RaftEntry { log_id: make_log_id(2, 1, 8), payload: EntryPayload::Blank },
        RaftEntry {
            log_id: make_log_id(2, 1, 9),
            payload: EntryPayload::Normal(ProposalPayload(Bytes::from_static(b"bundle"))),
        },
        RaftEntry { log_id: make_log_id(2, 1, 10), payload: EntryPayload::Membership(sample_membership()) },
        RaftEntry { log_id: make_log_id(2, 1, 11), payload: EntryPayload::Normal(ProposalPayload(Bytes::new())) },
    ]
}

fn assert_golden_bytes<T: EncodedForm + PartialEq + std::fmt::Debug>(value: T, bytes: &str) {
    let encoded = encode(&value);
    assert_eq!(hex::encode(&encoded), bytes, "{}", T::NAME);
    assert_eq!(decode::<T>(&encoded).unwrap(), value);
    for length in 0..encoded.len() {
        assert!(decode::<T>(&encoded[..length]).is_err(), "{} cut to {length} bytes", T::NAME);
    }
    let longer = [encoded.as_ref(), &[0]].concat();
    assert!(decode::<T>(&longer).is_err(), "{} with a byte more", T::NAME);
    let version = [&[FORMAT_VERSION + 1], &encoded[1..]].concat();
    assert!(decode::<T>(&version).is_err(), "{} of another version", T::NAME);
}

#[test]
fn the_encodings_of_votes_ids_and_members_are_fixed() {
    assert_golden_bytes(Vote::new_committed(3, 2), "010300000000000000020000000000000001");
    assert_golden_bytes(make_log_id(2, 1, 9), "01020000000000000001000000000000000900000000000000");
    assert_golden_bytes(
        StoredMembership::new(Some(make_log_id(2, 1, 10)), sample_membership()),
        "0101020000000000000001000000000000000a00000000000000020000000200000001000000000000000200000000000000010000000100000000000000030000000100000000000000040000006e313a370200000000000000040000006e323a370300000000000000040000006e333a37",
    );
    assert_golden_bytes(StoredMembership::default(), "01000000000000000000");
}

#[test]
fn the_encoding_of_log_records_is_fixed() {
    let records = [
        "010a0400000000000002000000000000000100000000000000080000000000000000",
        "0132040000000000000200000000000000010000000000000009000000000000000262756e646c65",
        "01ac04000000000000020000000000000001000000000000000a0000000000000001020000000200000001000000000000000200000000000000010000000100000000000000030000000100000000000000040000006e313a370200000000000000040000006e323a370300000000000000040000006e333a37",
        "01ce04000000000000020000000000000001000000000000000b0000000000000002",
    ];
    let mut written_bytes = 1000;
    for (entry, bytes) in sample_entries().into_iter().zip(records) {
        let (record, after) = encode_record(&entry, written_bytes);
        assert_eq!(hex::encode(&record), bytes);
        assert_eq!(after, written_bytes + u64::try_from(record.len()).unwrap());
        written_bytes = after;
        let read = decode_record(record).unwrap();
        assert_eq!((read.entry, read.cumulative_log_bytes), (entry, written_bytes));
    }
}

#[test]
fn non_canonical_records_are_refused() {
    let [blank, bundle, members, _] = sample_entries().try_into().unwrap();
    for entry in [blank, members] {
        let (record, _) = encode_record(&entry, 0);
        for length in 0..record.len() {
            assert!(decode_record(record.slice(..length)).is_err());
        }
        assert!(decode_record([record.as_ref(), b"x"].concat().into()).is_err());
    }
    let (record, _) = encode_record(&bundle, 0);
    let mut kind = record.to_vec();
    kind[1 + 8 + 24] = 3;
    assert!(decode_record(kind.into()).is_err());
    let mut version = record.to_vec();
    version[0] = 2;
    assert!(decode_record(version.into()).is_err());
}

#[test]
fn the_encoding_of_appends_is_fixed() {
    let request = AppendEntriesRequest {
        vote: Vote::new_committed(2, 1),
        prev_log_id: Some(make_log_id(1, 2, 7)),
        leader_commit: None,
        entries: sample_entries(),
    };
    let encoded = encode_append(&request);
    let parts = "01020000000000000001000000000000000101010000000000000002000000000000000700000000000000000400000019000000020000000000000001000000000000000800000000000000001f0000000200000000000000010000000000000009000000000000000262756e646c6571000000020000000000000001000000000000000a0000000000000001020000000200000001000000000000000200000000000000010000000100000000000000030000000100000000000000040000006e313a370200000000000000040000006e323a370300000000000000040000006e333a3719000000020000000000000001000000000000000b0000000000000002";
    assert_eq!(hex::encode(&encoded), parts);
    let read = decode_append(encoded.clone()).unwrap();
    assert_eq!((read.vote, read.prev_log_id, read.leader_commit), (request.vote, request.prev_log_id, None));
    assert_eq!(read.entries, request.entries);
    for length in 0..encoded.len() {
        assert!(decode_append(encoded.slice(..length)).is_err());
    }
    let gap = AppendEntriesRequest { prev_log_id: Some(make_log_id(1, 2, 6)), ..request };
    assert!(decode_append(encode_append(&gap)).is_err(), "entries that do not follow are refused");
}

#[test]
fn the_encodings_of_other_messages_are_fixed() {
    assert_golden_bytes(
        AppendResponse::PartialSuccess(Some(make_log_id(2, 1, 9).into())),
        "010101020000000000000001000000000000000900000000000000",
    );
    assert_golden_bytes(AppendResponse::HigherVote(Vote::new(4, 3).into()), "01030400000000000000030000000000000000");
    assert_golden_bytes::<AppendResult<TypeConfig>>(
        Ok(Some(make_log_id(2, 1, 9))),
        "010001020000000000000001000000000000000900000000000000",
    );
    assert_golden_bytes::<AppendResult<TypeConfig>>(
        Err(AppendError::Conflict { log_id: make_log_id(2, 1, 9), hint: None }),
        "0101020000000000000001000000000000000900000000000000",
    );
    let request = VoteRequest::new(Vote::new(4, 3), Some(make_log_id(2, 1, 9)));
    assert_golden_bytes(
        VoteMessage { is_pre_vote: false, is_leadership_transfer: true, request },
        "010004000000000000000300000000000000000102000000000000000100000000000000090000000000000001",
    );
    assert_golden_bytes(
        VoteResponse::<TypeConfig>::new(Vote::new(4, 3), None, true),
        "0104000000000000000300000000000000000100",
    );
    assert_golden_bytes(
        TransferLeaderRequest::<TypeConfig>::new(Vote::new_committed(4, 3), 2, None),
        "010400000000000000030000000000000001020000000000000000",
    );
    assert_golden_bytes::<TransferLeaderResponse<TypeConfig>>(
        Err(TransferLeaderError::LogNotFlushed { expected: Some(make_log_id(2, 1, 9)), actual: None }),
        "01020102000000000000000100000000000000090000000000000000",
    );
    let leader = Leader { id: 2, address: Address::new("n2:7") };
    assert_golden_bytes(ReadIndexResponse::NotLeader(Some(leader)), "0101010200000000000000040000006e323a37");
    assert_golden_bytes(Duration::from_millis(1500), "01dc05000000000000");
}

#[test]
fn the_encoding_of_snapshot_transfers_is_fixed() {
    let position = AppliedPosition {
        last_entry: EntryId { term: 2, node: 1, index: 9 },
        membership: Bytes::from_static(b"members"),
    };
    assert_eq!(hex::encode(position.encode()), "010200000000000000010000000000000009000000000000006d656d62657273");
    assert_eq!(AppliedPosition::decode(&position.encode()), Some(position));
    assert_eq!(AppliedPosition::decode(&Bytes::from_static(&[FORMAT_VERSION; 24])), None);
    assert_golden_bytes(TransferResponse::ResumeAt { file: 3, offset: 4096 }, "0100030000000010000000000000");
    let transfer = [7; 32];
    for request in [
        TransferRequest::Begin { vote: Vote::new_committed(2, 1), manifest: Bytes::from_static(b"manifest") },
        TransferRequest::Piece { transfer_id: transfer, file: 1, offset: 4096, bytes: Bytes::from_static(b"piece") },
        TransferRequest::Finish { transfer_id: transfer, vote: Vote::new_committed(2, 1) },
    ] {
        assert_eq!(decode_transfer(encode_transfer(&request)).unwrap(), request);
    }
    let piece =
        TransferRequest::Piece { transfer_id: transfer, file: 1, offset: 4096, bytes: Bytes::from_static(b"piece") };
    let bytes = hex::encode(encode_transfer(&piece));
    assert_eq!(
        bytes,
        "010107070707070707070707070707070707070707070707070707070707070707070100000000100000000000007069656365"
    );
}

/// Returns sample encodings of log records and of the larger message types, for mutation tests.
fn sample_encodings() -> Vec<Bytes> {
    let vote = Vote::new_committed(2, 1);
    let request = AppendEntriesRequest {
        vote,
        prev_log_id: Some(make_log_id(1, 2, 7)),
        leader_commit: None,
        entries: sample_entries(),
    };
    let mut encodings: Vec<Bytes> = sample_entries().iter().map(|entry| encode_record(entry, 7).0).collect();
    encodings.extend([
        encode_append(&request),
        encode(&StoredMembership::new(Some(make_log_id(2, 1, 10)), sample_membership())),
        encode(&AppendResponse::PartialSuccess(Some(make_log_id(2, 1, 9).into()))),
        encode::<AppendResult<TypeConfig>>(&Err(AppendError::Conflict { log_id: make_log_id(2, 1, 9), hint: None })),
        encode(&VoteMessage {
            is_pre_vote: false,
            is_leadership_transfer: true,
            request: VoteRequest::new(vote, Some(make_log_id(2, 1, 9))),
        }),
        encode(&TransferLeaderRequest::<TypeConfig>::new(vote, 2, None)),
        encode(&ReadIndexResponse::NotLeader(Some(Leader { id: 2, address: Address::new("n2:7") }))),
        encode_transfer(&TransferRequest::Begin { vote, manifest: Bytes::from_static(b"manifest") }),
        encode_transfer(&TransferRequest::Finish { transfer_id: [7; 32], vote }),
    ]);
    encodings
}

#[test]
fn a_changed_encoding_is_refused_or_round_trips() {
    for encoding in sample_encodings() {
        fuzz_decoders(&encoding);
        for position in 0..encoding.len() {
            let mut mutated_bytes = encoding.to_vec();
            for value in 0..=u8::MAX {
                mutated_bytes[position] = value;
                fuzz_decoders(&mutated_bytes);
            }
            fuzz_decoders(&encoding[..position]);
            fuzz_decoders(&[&encoding[..position], &[0], &encoding[position..]].concat());
        }
    }
}
