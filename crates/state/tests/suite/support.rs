//! A replica that can crash and recover, and the transactions that the tests send to it.

use std::path::Path;
use std::sync::Arc;

use borsh::BorshDeserialize;
use bytes::Bytes;
use checker::Replay;
use checker::collect::{self, BatchClaims};
use ledger::apply::MemberResult;
use ledger::batch::BatchRecord;
use ledger::bundle::{BundleBuilder, BundleLayout};
use ledger::certificate::{Attested, VerdictBitmap};
use ledger::check::LedgerIdentity;
use ledger::entry::{CertifiedBundle, ConfigurationChange, LogEntry, LogPayload};
use ledger::parallel::Serial;
use ledger::protocol::Protocol;
use ledger::signature::SigningKey;
use ledger::transaction::SupplyChange;
use ledger::view::LiveOutput;
use ledger::{
    AssetType, Body, ClusterId, Contract, Input, Intent, Leg, Limits, LogTime, Movements, OutcomeRecord, Party,
    Position, Quantity, RecordedOutcome, Terms, TermsAction, TermsEntry, Transaction, Unlock,
};
use state::{EntryResult, LedgerState, open_archive};
use storage::{KvOptions, KvStore, RocksKv, SnapshotSource, Table};

pub(crate) fn identity() -> LedgerIdentity {
    LedgerIdentity { cluster: ClusterId::of_name("state tests"), group: 0 }
}

pub(crate) fn key(number: u8) -> SigningKey {
    SigningKey::from_seed([number; 32])
}

pub(crate) fn asset() -> AssetType {
    AssetType { issuer: key(0).party(), symbol: "X".parse().unwrap() }
}

pub(crate) fn open_state(path: &Path) -> LedgerState {
    open_state_with_limits(path, Limits::V1).0
}

fn open_state_with_limits(path: &Path, limits: Limits) -> (LedgerState, Arc<RocksKv>) {
    let kv = Arc::new(RocksKv::open(path, b"test", KvOptions::default()).unwrap());
    (LedgerState::open(kv.clone(), identity(), limits).unwrap(), kv)
}

/// A ledger state with an in-memory log. After a simulated crash, the replica replays the entries that were not
/// flushed.
pub(crate) struct TestReplica {
    pub(crate) directory: tempfile::TempDir,
    limits: Limits,
    pub(crate) state: Option<(LedgerState, Arc<RocksKv>)>,
    log: Vec<Vec<u8>>,
}

impl TestReplica {
    pub(crate) fn new() -> Self {
        Self::with_limits(Limits::V1)
    }

    pub(crate) fn with_limits(limits: Limits) -> Self {
        let path = tempfile::tempdir().unwrap();
        let state = Some(open_state_with_limits(path.path(), limits));
        let mut replica = Self { directory: path, limits, state, log: Vec::new() };
        replica.apply(LogPayload::Configure(ConfigurationChange::AddValidators(vec![key(99).party()])));
        replica
    }

    pub(crate) fn state(&self) -> &LedgerState {
        &self.state.as_ref().unwrap().0
    }

    /// Sets the flush threshold. The setting lasts until the next simulated crash.
    pub(crate) fn set_flush_size(&mut self, size: state::FlushThresholds) {
        self.state = self.state.take().map(|(state, kv)| (state.with_flush_thresholds(size), kv));
    }

    pub(crate) fn rows(&self, table: Table) -> Vec<(Bytes, Bytes)> {
        self.state.as_ref().unwrap().1.scan(table, &[], &[], usize::MAX).unwrap()
    }

    /// Compacts all tables to drop expired rows, as background compaction eventually would.
    pub(crate) fn compact(&self) {
        Table::ALL.into_iter().for_each(|table| self.state.as_ref().unwrap().1.compact(table));
    }

    /// The log time of the next entry.
    pub(crate) fn now(&self) -> LogTime {
        LogTime::from_unix_millis(1_000 * (1 + u64::try_from(self.log.len()).unwrap()))
    }

    pub(crate) fn apply(&mut self, payload: LogPayload) -> EntryResult {
        let log_time = self.now();
        self.log.push(LogEntry { log_time, payload }.encode());
        self.replay(self.log.len() - 1)
    }

    /// Applies the log entry that marks a snapshot point, at which replicas export their state.
    pub(crate) fn apply_snapshot_point(&mut self) {
        self.apply_bytes(state::SNAPSHOT_POINT_ENTRY);
    }

    pub(crate) fn apply_bytes(&mut self, entry: &[u8]) {
        self.log.push(entry.to_vec());
        self.replay(self.log.len() - 1);
    }

    fn replay(&self, index: usize) -> EntryResult {
        let index64 = u64::try_from(index).unwrap();
        let position = Bytes::copy_from_slice(&index64.to_le_bytes());
        self.state().apply(&Serial, index64, Some(&self.log[index]), position).unwrap().result
    }

    pub(crate) fn submit(&mut self, transactions: &[Transaction]) -> Vec<RecordedOutcome> {
        let (_, records) = self.submit_with_results(transactions);
        records.iter().map(|record| record.outcome.clone()).collect()
    }

    /// Applies the transactions as one bundle. Returns each submission's result and the outcome records of the
    /// sequenced transactions.
    pub(crate) fn submit_with_results(
        &mut self,
        transactions: &[Transaction],
    ) -> (Vec<MemberResult>, Vec<OutcomeRecord>) {
        let bundle = bundle_of(self.state(), transactions);
        match self.apply(LogPayload::Bundle(bundle)) {
            EntryResult::BundleApplied { transaction_results: results, batch, .. } => {
                (results, batch.map_or_else(Vec::new, |batch| batch.records.clone()))
            }
            other @ (EntryResult::BundleNotAdmitted(_)
            | EntryResult::ConfigurationProcessed { .. }
            | EntryResult::AttestationProcessed(_)
            | EntryResult::RegistryUpdated
            | EntryResult::NothingToReport) => {
                panic!("{other:?}")
            }
        }
    }

    /// Raises the protocol to the newest version.
    pub(crate) fn raise_protocol(&mut self) {
        self.raise_protocol_to(Protocol::NEWEST);
    }

    pub(crate) fn raise_protocol_to(&mut self, protocol: Protocol) {
        while self.state().configuration().protocol < protocol {
            let next = self.state().configuration().protocol.next().unwrap();
            self.apply(LogPayload::Configure(ConfigurationChange::RaiseProtocol(next)));
        }
    }

    /// Simulates a crash: discards all unflushed state, reopens the store and replays the unflushed log entries.
    pub(crate) fn crash_and_recover(&mut self) {
        self.state = None;
        self.state = Some(open_state_with_limits(self.directory.path(), self.limits));
        let durable = self.state().applied_raft_position();
        let next =
            durable.map_or(0, |bytes| usize::try_from(u64::from_le_bytes(bytes[..].try_into().unwrap())).unwrap() + 1);
        for index in next..self.log.len() {
            self.replay(index);
        }
    }
}

pub(crate) fn bundle_of(state: &LedgerState, transactions: &[Transaction]) -> CertifiedBundle {
    bundle_of_bytes(state, &transactions.iter().map(Transaction::encode).collect::<Vec<_>>())
}

pub(crate) fn bundle_of_bytes(state: &LedgerState, transactions: &[Vec<u8>]) -> CertifiedBundle {
    let mut builder = BundleBuilder::new();
    for transaction in transactions {
        builder.push(state.head().size, &[transaction]);
    }
    let bundle = builder.finish();
    let layout = BundleLayout::read(&bundle, &Limits::V1).unwrap();
    let verdicts = VerdictBitmap::of(&vec![true; transactions.len()]);
    let epoch = state.configuration().validators.epoch;
    let attested = Attested { bundle: layout.digest(), verdicts, epoch };
    CertifiedBundle { bundle, certificates: vec![attested.certify(&key(99))] }
}

pub(crate) fn transaction(nonce: u64, intent: Intent, signers: &[SigningKey]) -> Transaction {
    transaction_valid_until(10_000_000, nonce, intent, signers)
}

fn transaction_valid_until(valid_until: u64, nonce: u64, intent: Intent, signers: &[SigningKey]) -> Transaction {
    let mut keys = signers.to_vec();
    keys.sort_by_key(SigningKey::party);
    keys.dedup_by_key(|key| key.party());
    let body = Body {
        cluster: identity().cluster,
        group: 0,
        valid_until: LogTime::from_unix_millis(valid_until),
        nonce,
        notes: Vec::new(),
        atomic: None,
        seen_head: None,
        signers: keys.iter().map(SigningKey::party).collect(),
        intent,
    };
    Transaction { signatures: keys.iter().map(|key| key.sign_transaction(&body)).collect(), body }
}

pub(crate) fn position(owner: Party, quantity: i128) -> Contract {
    Contract::Position(Position { asset: asset(), owner, quantity: Quantity::new(quantity) })
}

pub(crate) fn issue(nonce: u64, owner: u8, quantity: i128) -> Transaction {
    let movements = Movements {
        outputs: vec![position(key(owner).party(), quantity)],
        supply: vec![SupplyChange { asset: asset(), quantity: Quantity::new(quantity) }],
        ..Movements::default()
    };
    transaction(nonce, Intent::Movements(movements), &[key(0)])
}

/// Builds a transaction that spends `output`, paying half to party `to` and returning the rest to party `from`.
pub(crate) fn pay(nonce: u64, from: u8, output: &LiveOutput, to: u8) -> Transaction {
    let (_, held) = output.contract.value().unwrap();
    let half = held.minor_units() / 2;
    let rest = held.minor_units() - half;
    let outputs = [(to, half), (from, rest)].into_iter().filter(|(_, quantity)| *quantity > 0);
    let movements = Movements {
        inputs: vec![Input { origin: output.origin, contract: output.contract, unlock: Unlock::Owner }],
        outputs: outputs.map(|(owner, quantity)| position(key(owner).party(), quantity)).collect(),
        ..Movements::default()
    };
    transaction(nonce, Intent::Movements(movements), &[key(from)])
}

pub(crate) fn all_holdings(state: &LedgerState, owner: u8, page_size: usize) -> Vec<LiveOutput> {
    let mut all = Vec::new();
    let mut cursor = None;
    loop {
        let holdings = state.holdings(&key(owner).party(), cursor.as_ref(), page_size).unwrap();
        all.extend(holdings.outputs);
        cursor = holdings.next_cursor;
        if cursor.is_none() {
            return all;
        }
    }
}

/// Returns a copy of the transaction with the expiry `valid_until`, signed by `signer`.
pub(crate) fn with_expiry(valid_until: LogTime, transaction: &Transaction, signer: u8) -> Transaction {
    let Body { nonce, intent, .. } = transaction.body.clone();
    transaction_valid_until(valid_until.unix_millis(), nonce, intent, &[key(signer)])
}

/// Builds settlement terms with two legs, both paid by the issuer.
pub(crate) fn issuer_terms(nonce: u8) -> Terms {
    let leg = |receiver: u8, quantity| Leg {
        payer: key(0).party(),
        receiver: key(receiver).party(),
        asset: asset(),
        quantity: Quantity::new(quantity),
    };
    Terms { legs: vec![leg(1, 2), leg(2, 1)], nonce: nonce.into() }
}

/// Builds a transaction that settles `terms` with newly issued assets.
pub(crate) fn settle_by_issue(nonce: u64, terms: &Terms) -> Transaction {
    let movements = Movements {
        outputs: terms.legs.iter().map(|leg| position(leg.receiver, leg.quantity.minor_units())).collect(),
        supply: vec![SupplyChange { asset: asset(), quantity: Quantity::new(3) }],
        terms: vec![TermsEntry { action: TermsAction::Settle, terms: terms.clone() }],
        ..Movements::default()
    };
    transaction(nonce, Intent::Movements(movements), &[key(0)])
}

/// Advances the checker's replay to the head of `state`, and returns the evidence chunks of the replayed batches.
pub(crate) fn catch_up_replay(replay: &mut Replay, state: &LedgerState) -> Vec<checker::Chunk> {
    let mut evidence = Vec::new();
    for batch in replay.frontier().batch + 1..=state.head().batch {
        let record = BatchRecord::try_from_slice(&state.batch_bytes(batch).unwrap().unwrap()).unwrap();
        assert_eq!(record, *state.batch(batch).unwrap().unwrap());
        for chunk in collect::chunks(&BatchClaims::from_record(&record).unwrap(), replay) {
            replay.accept(&chunk).unwrap();
            evidence.push(chunk);
        }
    }
    assert!(replay.frontier().agrees_with(&state.head()));
    assert_eq!(u64::try_from(replay.counts().0).unwrap(), state.unspent_count());
    evidence
}

/// Creates a replay that moves its history to an on-disk archive as often as possible.
pub(crate) fn archiving_replay(scratch: &Path) -> Replay {
    Replay::genesis(identity().cluster, identity().group, 5).with_archive(open_archive(scratch, None).unwrap(), 1)
}

/// Restores a snapshot into a new temporary directory, and returns the directory and the ledger state.
pub(crate) fn restore_snapshot(snapshot: &dyn SnapshotSource) -> (tempfile::TempDir, LedgerState) {
    let directory = tempfile::tempdir().unwrap();
    let restored = open_state(directory.path());
    let mut sink = restored.begin_restore(snapshot.manifest().clone()).unwrap();
    for file in snapshot.manifest().files() {
        let length = usize::try_from(file.length()).unwrap();
        sink.write(file.name(), 0, &snapshot.read(file.name(), 0, length).unwrap()).unwrap();
    }
    restored.finish_restore(sink).unwrap();
    (directory, restored)
}

/// Configures proptest to run `full` cases if `SERIATIM_TEST_ALL_CASES` is set. Otherwise only an eighth of the cases
/// run, because each case opens several databases.
pub(crate) fn proptest_cases(full: u32) -> proptest::prelude::ProptestConfig {
    let is_sample = std::env::var_os("SERIATIM_TEST_ALL_CASES").is_none();
    proptest::prelude::ProptestConfig::with_cases(if is_sample { full.div_ceil(8) } else { full })
}
