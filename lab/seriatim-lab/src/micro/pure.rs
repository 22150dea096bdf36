//! Microbenchmarks of the transaction processing steps that do no disk I/O.

use std::hint::black_box;

use criterion::{BatchSize, Criterion, Throughput};
use ledger::apply::{BatchContext, MemberResult, apply};
use ledger::check::check_submissions;
use ledger::digest::UnspentDigest;
use ledger::history::KeptHistory;
use ledger::merkle::{MerkleLog, leaf_hash};
use ledger::parallel::Serial;
use ledger::protocol::Protocol;
use ledger::transaction::ReceivedTransaction;
use ledger::{Hash, Limits, OutputId, Sequence};
use seams::saturating;

use crate::micro::market::{NOW, SettlementFixture, admit_bundle, certified_bundle, ledger_identity};

/// The batch sizes, in transactions, at which verification is measured.
const VERIFY_BATCH_SIZES: [usize; 3] = [1, 64, 1_024];
/// Number of settlements in the applied bundle.
const SETTLEMENTS_PER_BUNDLE: usize = 200;
/// The number of leaves in the Merkle log before the measured appends, chosen to resemble a ledger in use.
const INITIAL_LEAF_COUNT: u64 = 1 << 20;

pub(crate) fn measure(criterion: &mut Criterion) {
    let market = SettlementFixture::new(1_024);
    measure_encoding(criterion, &market);
    measure_verification(criterion, &market);
    measure_apply(criterion, &market);
    measure_commitments(criterion);
}

fn measure_encoding(criterion: &mut Criterion, market: &SettlementFixture) {
    let bytes = market.settlements[0].bytes();
    let transaction = market.decoded_settlements()[0].transaction().clone();
    let mut group = criterion.benchmark_group("transaction");
    group.throughput(Throughput::Elements(1));
    group.bench_function("encode", |bencher| bencher.iter(|| black_box(&transaction).encode()));
    group.bench_function("decode", |bencher| bencher.iter(|| ReceivedTransaction::decode(black_box(bytes))));
    group.finish();
}

fn measure_verification(criterion: &mut Criterion, market: &SettlementFixture) {
    let received = market.decoded_settlements();
    let mut group = criterion.benchmark_group("verify");
    for count in VERIFY_BATCH_SIZES {
        let submissions: Vec<&[ReceivedTransaction]> = received.chunks(1).take(count).collect();
        let check = || check_submissions(black_box(&submissions), &ledger_identity(), &Limits::V1);
        assert!(check().iter().flatten().all(Result::is_ok), "the measured transactions are valid");
        group.throughput(Throughput::Elements(saturating::to_u64(count)));
        group.bench_function(format!("{count} transactions"), |bencher| bencher.iter(check));
    }
    group.finish();
}

fn measure_apply(criterion: &mut Criterion, market: &SettlementFixture) {
    let bundle = certified_bundle(&market.settlements[..SETTLEMENTS_PER_BUNDLE], Sequence::default(), 1);
    let admitted = admit_bundle(&bundle);
    let context = BatchContext {
        next: Sequence::default(),
        log_time: NOW,
        limits: &Limits::V1,
        validity_ms_max: Limits::V1.validity_ms_max,
        history: &KeptHistory::default(),
        protocol: Protocol::NEWEST,
    };
    let run = || apply(&market.state, &Serial, &context, black_box(&admitted));
    let effects = run().expect("memory can be read");
    let sequenced = effects.results.iter().all(|result| matches!(result, MemberResult::Sequenced(_)));
    assert!(
        sequenced && effects.records.iter().all(|record| record.outcome.is_committed()),
        "every settlement commits"
    );
    let mut group = criterion.benchmark_group("apply");
    group.throughput(Throughput::Elements(saturating::to_u64(SETTLEMENTS_PER_BUNDLE)));
    group.bench_function(format!("{SETTLEMENTS_PER_BUNDLE} settlements"), |bencher| bencher.iter(run));
    group.finish();
}

fn measure_commitments(criterion: &mut Criterion) {
    let leaves =
        |range: std::ops::Range<u64>| -> Vec<Hash> { range.map(|number| leaf_hash(&number.to_le_bytes())).collect() };
    let mut log = MerkleLog::new();
    drop(log.append_all(&leaves(0..INITIAL_LEAF_COUNT)));
    let new_leaves = leaves(INITIAL_LEAF_COUNT..INITIAL_LEAF_COUNT + 1_024);
    let mut group = criterion.benchmark_group("commitments");
    group.throughput(Throughput::Elements(1_024));
    group.bench_function("append 1024 Merkle leaves", |bencher| {
        bencher.iter_batched_ref(|| log.clone(), |log| log.append_all(black_box(&new_leaves)), BatchSize::SmallInput);
    });
    group.throughput(Throughput::Elements(1));
    let id = OutputId::from_bytes(*leaf_hash(b"output").as_bytes());
    let mut digest = UnspentDigest::default();
    group.bench_function("insert into the digest", |bencher| bencher.iter(|| digest.insert(black_box(&id))));
    group.finish();
}
