//! Tests a property of every decoder: for any input it either fails, or returns a value that encodes to the same
//! bytes.

use super::*;

/// The location of the `cumulative_log_bytes` counter within an encoded log record.
const CUMULATIVE_BYTES_FIELD_RANGE: std::ops::Range<usize> = 1..9;

/// Runs every Raft message decoder and the log record decoder on `bytes`, and checks that accepted input round-trips.
///
/// # Panics
/// A decoder accepts bytes that no encoder produces. Only for fuzzing and tests.
pub fn fuzz_decoders(bytes: &[u8]) {
    assert_round_trip::<LogId>(bytes);
    assert_round_trip::<Vote>(bytes);
    assert_round_trip::<StoredMembership>(bytes);
    assert_round_trip::<AppendResponse>(bytes);
    assert_round_trip::<AppendResult<TypeConfig>>(bytes);
    assert_round_trip::<VoteMessage>(bytes);
    assert_round_trip::<VoteResponse<TypeConfig>>(bytes);
    assert_round_trip::<TransferLeaderRequest<TypeConfig>>(bytes);
    assert_round_trip::<TransferLeaderResponse<TypeConfig>>(bytes);
    assert_round_trip::<ReadIndexResponse>(bytes);
    assert_round_trip::<Duration>(bytes);
    assert_round_trip::<TransferResponse>(bytes);
    let bytes = Bytes::copy_from_slice(bytes);
    if let Ok(request) = decode_append(bytes.clone()) {
        assert_eq!(encode_append(&request), bytes);
    }
    if let Ok(record) = decode_record(bytes.clone()) {
        let (again, _) = encode_record(&record.entry, 0);
        assert_eq!(again.get(CUMULATIVE_BYTES_FIELD_RANGE.end..), bytes.get(CUMULATIVE_BYTES_FIELD_RANGE.end..));
        assert_eq!(
            record.cumulative_log_bytes.to_le_bytes().as_slice(),
            bytes.get(CUMULATIVE_BYTES_FIELD_RANGE).unwrap_or_default()
        );
    }
    if let Ok(request) = decode_transfer(bytes.clone()) {
        assert_eq!(encode_transfer(&request), bytes);
    }
    if let Some(applied) = AppliedPosition::decode(&bytes) {
        assert_eq!(applied.encode(), bytes);
    }
}

fn assert_round_trip<T: EncodedForm>(bytes: &[u8]) {
    if let Ok(value) = decode::<T>(bytes) {
        assert_eq!(encode(&value), bytes, "{}", T::NAME);
    }
}
