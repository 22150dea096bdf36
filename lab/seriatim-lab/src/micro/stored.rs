//! Measures how long a replica takes to flush its changes to RocksDB.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use bench::party::derive_party_key;
use bytes::Bytes;
use checker::collect::BatchClaims;
use client::{SignedTransaction, TransactionBuilder};
use criterion::{Criterion, Throughput};
use ledger::batch::BatchRecord;
use ledger::entry::{ConfigurationChange, LogEntry, LogPayload};
use ledger::parallel::Serial;
use ledger::{AssetType, Limits, Quantity};
use state::{EntryResult, LedgerState};
use storage::{KvOptions, KvStore, RocksKv};

use crate::micro::market::{
    NOW, certified_bundle, certified_bundle_from_bytes, context, ledger_identity, sign, validator_key,
};

/// Number of new outputs per write.
const OUTPUTS_PER_FLUSH: u64 = 4_000;
/// Number of outputs per transaction.
const OUTPUTS_PER_TRANSACTION: u64 = 1_000;

pub(crate) fn measure(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("store");
    group.throughput(Throughput::Elements(OUTPUTS_PER_FLUSH));
    group.bench_function(format!("flush {OUTPUTS_PER_FLUSH} new outputs into RocksDB"), |bencher| {
        let directory = tempfile::tempdir().expect("a temporary directory can be made");
        let kv = RocksKv::open(directory.path(), b"micro", KvOptions::default()).expect("an empty store opens");
        let mut replica = StoredReplica::new(Arc::new(kv));
        bencher.iter_custom(|count| (0..count).map(|_| replica.issue_and_time_flush()).sum());
    });
    group.finish();
}

/// A RocksDB-backed ledger replica for benchmarks, which applies log entries directly, without Raft.
pub(crate) struct StoredReplica {
    state: LedgerState,
    applied_entry_count: u64,
}

impl StoredReplica {
    pub(crate) fn new(kv: Arc<dyn KvStore>) -> Self {
        let state = LedgerState::open(kv, ledger_identity(), Limits::V1).expect("an empty store opens");
        let mut replica = Self { state, applied_entry_count: 0 };
        replica.apply(LogPayload::Configure(ConfigurationChange::AddValidators(vec![validator_key().party()])));
        replica
    }

    fn apply(&mut self, payload: LogPayload) -> EntryResult {
        self.applied_entry_count += 1;
        let entry = LogEntry { log_time: NOW, payload }.encode();
        let position = Bytes::copy_from_slice(&self.applied_entry_count.to_le_bytes());
        self.state.apply(&Serial, self.applied_entry_count, Some(&entry), position).expect("the entry is valid").result
    }

    /// Applies a bundle of these transactions, and returns the resulting batch.
    pub(crate) fn submit(&mut self, transactions: &[SignedTransaction]) -> Arc<BatchRecord> {
        let bytes: Vec<Vec<u8>> = transactions.iter().map(|transaction| transaction.bytes().to_vec()).collect();
        self.submit_unchecked(&bytes)
    }

    /// Certifies encoded transactions without validating them, applies them as one bundle, and returns the resulting
    /// batch.
    pub(crate) fn submit_unchecked(&mut self, transactions: &[Vec<u8>]) -> Arc<BatchRecord> {
        let epoch = self.state.configuration().validators.epoch;
        let bundle = certified_bundle_from_bytes(transactions, self.state.head().size, epoch);
        match self.apply(LogPayload::Bundle(bundle)) {
            EntryResult::BundleApplied { batch: Some(batch), .. } => batch,
            other @ (EntryResult::BundleApplied { batch: None, .. }
            | EntryResult::BundleNotAdmitted(_)
            | EntryResult::ConfigurationProcessed { .. }
            | EntryResult::AttestationProcessed(_)
            | EntryResult::RegistryUpdated
            | EntryResult::NothingToReport) => panic!("the bundle produced no batch: {other:?}"),
        }
    }

    /// Returns the given batch as prover evidence.
    pub(crate) fn batch_claims(&self, batch: u64) -> anyhow::Result<BatchClaims> {
        let record = self.state.batch(batch)?.context("there is no such batch")?;
        Ok(BatchClaims::from_record(&record)?)
    }

    /// Issues new outputs and flushes them to the store. Returns only the duration of the flush, which includes one
    /// disk sync.
    fn issue_and_time_flush(&mut self) -> Duration {
        let issuer = derive_party_key(0, "issuer");
        let asset = AssetType { issuer: issuer.party(), symbol: "X".parse().expect("a letter") };
        let issue = |number: u64| {
            let mut builder = TransactionBuilder::new(context(self.applied_entry_count * OUTPUTS_PER_FLUSH + number));
            for _ in 0..OUTPUTS_PER_TRANSACTION {
                builder.issue(asset, issuer.party(), Quantity::new(1));
            }
            sign(&builder, &issuer)
        };
        let transactions: Vec<_> = (0..OUTPUTS_PER_FLUSH / OUTPUTS_PER_TRANSACTION).map(issue).collect();
        let epoch = self.state.configuration().validators.epoch;
        let before = self.state.unspent_count();
        self.apply(LogPayload::Bundle(certified_bundle(&transactions, self.state.head().size, epoch)));
        assert_eq!(self.state.unspent_count(), before + OUTPUTS_PER_FLUSH, "every issuance commits");
        let started_at = Instant::now();
        self.state.flush().expect("the store can be written");
        started_at.elapsed()
    }
}
