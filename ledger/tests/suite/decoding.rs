//! Runs every decoder on mutated valid encodings and random bytes. The properties are those of the fuzz targets.

use ledger::certificate::VerdictBitmap;
use ledger::identifier::canonical_bytes;
use ledger::{Symbol, Transaction};
use proptest::prelude::*;

use crate::golden::{bundles, certificates, entries, receipt, rejections, transactions};

use testing::fuzz::ledger as targets;
use testing::mutations::mutated_or_random_inputs;

fn verdict_bitmap_samples() -> Vec<Vec<u8>> {
    (0..20).map(|length| canonical_bytes(&VerdictBitmap::of(&vec![true; length]))).collect()
}

fn symbol_samples() -> Vec<Vec<u8>> {
    let texts = ["USD", "a", "ABCDEFGHIJKLMNOP", "x.y-z_0"];
    let encoded = texts.iter().map(|text| canonical_bytes(&text.parse::<Symbol>().unwrap()));
    encoded.chain(texts.iter().map(|text| text.as_bytes().to_vec())).collect()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 4_000, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn transaction_decoding_handles_arbitrary_bytes(
        bytes in mutated_or_random_inputs(transactions().iter().map(Transaction::encode).collect()),
    ) {
        targets::transaction(&bytes);
    }

    #[test]
    fn bundle_decoding_handles_arbitrary_bytes(bytes in mutated_or_random_inputs(bundles())) {
        targets::bundle(&bytes);
    }

    #[test]
    fn log_entry_decoding_handles_arbitrary_bytes(bytes in mutated_or_random_inputs(entries().iter().map(ledger::entry::LogEntry::encode).collect())) {
        targets::log_entry(&bytes);
    }

    #[test]
    fn receipt_decoding_handles_arbitrary_bytes(bytes in mutated_or_random_inputs(vec![canonical_bytes(&receipt())])) {
        targets::receipt(&bytes);
    }

    #[test]
    fn signed_head_decoding_handles_arbitrary_bytes(bytes in mutated_or_random_inputs(vec![canonical_bytes(&receipt().head)])) {
        targets::signed_head(&bytes);
    }

    #[test]
    fn verdict_bitmap_decoding_handles_arbitrary_bytes(bytes in mutated_or_random_inputs(verdict_bitmap_samples())) {
        targets::verdict_bitmap(&bytes);
    }

    #[test]
    fn certificate_decoding_handles_arbitrary_bytes(bytes in mutated_or_random_inputs(certificates().iter().map(canonical_bytes).collect())) {
        targets::certificate(&bytes);
    }

    #[test]
    fn rejection_decoding_handles_arbitrary_bytes(bytes in mutated_or_random_inputs(rejections().iter().map(canonical_bytes).collect())) {
        targets::rejection(&bytes);
    }

    #[test]
    fn symbol_decoding_handles_arbitrary_bytes(bytes in mutated_or_random_inputs(symbol_samples())) {
        targets::symbol(&bytes);
    }
}
