//! Tests a property of every decoder: for any input it either fails, or returns a value that encodes to the same
//! bytes.

use super::*;

/// Position of the count of written bytes in a log record.
const WRITTEN_BYTES_RANGE: std::ops::Range<usize> = 1..9;

/// Passes the bytes to every decoder of messages between sequencers and of log records.
///
/// # Panics
/// A decoder accepts bytes that no encoder produces. Only for fuzzing and tests.
pub fn any_bytes(bytes: &[u8]) {
    form::<LogId>(bytes);
    form::<Vote>(bytes);
    form::<StoredMembership>(bytes);
    form::<AppendResponse>(bytes);
    form::<AppendResult<TypeConfig>>(bytes);
    form::<Ballot>(bytes);
    form::<VoteResponse<TypeConfig>>(bytes);
    form::<TransferLeaderRequest<TypeConfig>>(bytes);
    form::<TransferLeaderResponse<TypeConfig>>(bytes);
    form::<ReadIndexResponse>(bytes);
    form::<Duration>(bytes);
    form::<TransferResponse>(bytes);
    let bytes = Bytes::copy_from_slice(bytes);
    if let Ok(request) = decode_append(bytes.clone()) {
        assert_eq!(encode_append(&request), bytes);
    }
    if let Ok(record) = decode_record(bytes.clone()) {
        let (again, _) = encode_record(&record.entry, 0);
        assert_eq!(again.get(WRITTEN_BYTES_RANGE.end..), bytes.get(WRITTEN_BYTES_RANGE.end..));
        assert_eq!(record.written.to_le_bytes().as_slice(), bytes.get(WRITTEN_BYTES_RANGE).unwrap_or_default());
    }
    if let Ok(request) = decode_transfer(bytes.clone()) {
        assert_eq!(encode_transfer(&request), bytes);
    }
    if let Some(applied) = Applied::decode(&bytes) {
        assert_eq!(applied.encode(), bytes);
    }
}

fn form<T: EncodedForm>(bytes: &[u8]) {
    if let Ok(value) = decode::<T>(bytes) {
        assert_eq!(encode(&value), bytes, "{}", T::NAME);
    }
}
