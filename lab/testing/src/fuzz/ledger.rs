//! Fuzz targets for the ledger's decoders. Each decoder must reject its input, or return a value that encodes to the
//! same bytes. It must not panic or allocate much more memory than the input's size.

use borsh::BorshDeserialize;
use ledger::bundle::{BundleBuilder, BundleLayout, pack, unpack};
use ledger::certificate::{Certificate, VerdictBitmap};
use ledger::check::{LedgerIdentity, check_structure};
use ledger::effects::Effects;
use ledger::entry::LogEntry;
use ledger::identifier::canonical_bytes;
use ledger::protocol::Protocol;
use ledger::transaction::ReceivedTransaction;
use ledger::{Limits, Receipt, Rejection, SignedHead, Symbol};

/// Checks that a decoded transaction round-trips, and that the stateless functions handle it without panicking.
pub fn transaction(bytes: &[u8]) {
    let Ok(received) = ReceivedTransaction::decode(bytes) else { return };
    let transaction = received.transaction();
    assert_eq!(transaction.encode(), bytes);
    assert_eq!((transaction.id(), bytes.len()), (received.id(), received.encoded_bytes()));
    let identity = LedgerIdentity { cluster: transaction.body.cluster, group: transaction.body.group };
    if let Err(reason) = check_structure(&received, &identity, &Limits::V1) {
        assert!(reason.code() < 200, "{reason}");
    }
    let effects = Effects::of(&received.id(), &transaction.body);
    assert_eq!(effects.changed().count(), effects.consumed.len() + effects.created.len());
}

/// Checks that rebuilding a decoded bundle, packed or not, gives the same bytes.
pub fn bundle(bytes: &[u8]) {
    let Ok(unpacked) = unpack(bytes, &Limits::V1) else { return };
    let bytes = unpacked.as_ref();
    if let Some(packed) = pack(bytes) {
        assert!(packed.len() < bytes.len());
        assert_eq!(unpack(&packed, &Limits::V1).as_deref(), Ok(bytes));
    }
    let Ok(layout) = BundleLayout::read(bytes, &Limits::V1) else { return };
    let mut builder = BundleBuilder::new();
    for submission in layout.submissions() {
        let ranges = layout.members().get(submission.members.clone()).expect("members are within the bundle");
        let members: Vec<&[u8]> =
            ranges.iter().map(|range| bytes.get(range.clone()).expect("members are within the bundle")).collect();
        builder.push(submission.stamp, &members);
    }
    assert_eq!(builder.transactions(), layout.members().len());
    assert_eq!(builder.finish(), bytes);
}

/// Checks that a decoded log entry round-trips.
pub fn log_entry(bytes: &[u8]) {
    if let Ok(entry) = LogEntry::decode(bytes, Protocol::NEWEST) {
        assert_eq!(entry.encode(), bytes);
    }
}

/// Checks that a decoded receipt round-trips, and never verifies when no node is trusted.
pub fn receipt(bytes: &[u8]) {
    if let Ok(receipt) = Receipt::try_from_slice(bytes) {
        assert_eq!(canonical_bytes(&receipt), bytes);
        assert!(receipt.verify(&receipt.head.head.cluster, &[], 1).is_err());
    }
}

/// Checks that a decoded signed head round-trips, and has no signers when no node is trusted.
pub fn signed_head(bytes: &[u8]) {
    if let Ok(head) = SignedHead::try_from_slice(bytes) {
        assert_eq!(canonical_bytes(&head), bytes);
        assert_eq!(head.signers_among(&[]), 0);
    }
}

/// Checks that a decoded verdict bitmap can be rebuilt, byte for byte, from its verdicts alone.
pub fn verdict_bitmap(bytes: &[u8]) {
    if let Ok(bitmap) = VerdictBitmap::try_from_slice(bytes) {
        let verdicts: Vec<bool> = (0..bitmap.len()).filter_map(|index| bitmap.passed(index)).collect();
        assert_eq!(canonical_bytes(&VerdictBitmap::of(&verdicts)), bytes);
        assert_eq!(bitmap.none_passed(), !verdicts.contains(&true));
    }
}

/// Checks that a decoded validator certificate round-trips.
pub fn certificate(bytes: &[u8]) {
    if let Ok(certificate) = Certificate::try_from_slice(bytes) {
        assert_eq!(canonical_bytes(&certificate), bytes);
    }
}

/// Checks that a decoded rejection round-trips.
pub fn rejection(bytes: &[u8]) {
    if let Ok(rejection) = Rejection::try_from_slice(bytes) {
        assert_eq!(canonical_bytes(&rejection), bytes);
    }
}

/// Checks that the text and binary forms of a symbol round-trip and accept the same symbols.
pub fn symbol(bytes: &[u8]) {
    if let Ok(symbol) = Symbol::try_from_slice(bytes) {
        assert_eq!(canonical_bytes(&symbol), bytes);
        assert_eq!(symbol.as_str().parse(), Ok(symbol));
    }
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    if let Ok(symbol) = text.parse::<Symbol>() {
        assert_eq!((symbol.as_str(), symbol.to_string().as_str()), (text, text));
        assert_eq!(Symbol::try_from_slice(&canonical_bytes(&symbol)).ok(), Some(symbol));
    }
}
