//! Records correct histories from an in-memory ledger, so that tests can inject errors into them.

use std::time::Duration;

use bytes::Bytes;
use chaos_tests::check::OrderedBatch;
use chaos_tests::history::{ClientCall, ConsistencyLevel, Journal, ReadResult, ReportedOutcome};
use chaos_tests::rng::SeededRng;
use chaos_tests::workload::{TradeKind, WorkloadMarket};
use client::testkit::LocalLedger;
use client::{Consistency, Outcome, SignedTransaction, Watch};
use futures::StreamExt;
use ledger::entry::ConfigurationChange;
use ledger::protocol::Protocol;
use ledger::transaction::ReceivedTransaction;
use ledger::{Party, Transaction};

/// The log of a test run, and the history that its clients recorded.
pub(crate) struct RecordedRun {
    pub(crate) batches: Vec<OrderedBatch>,
    pub(crate) journal: Journal,
    pub(crate) registers: std::collections::BTreeSet<Party>,
}

#[derive(Clone, Copy, PartialEq)]
enum RunKind {
    Plain,
    Contended,
    Shared,
}

/// Returns the timestamp that is `millis` after the start of the run.
fn timestamp(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

fn reported_outcome(outcome: &Outcome) -> ReportedOutcome {
    match outcome {
        Outcome::Committed { record, .. } | Outcome::Rejected { record: Some(record), .. } => {
            ReportedOutcome::Sequenced(record.clone())
        }
        Outcome::Rejected { rejection, record: None } => ReportedOutcome::Refused(rejection.clone()),
        Outcome::Refused { .. } => ReportedOutcome::NotAccepted,
        Outcome::Unknown { .. } => unreachable!("the in-memory ledger always responds"),
    }
}

impl RecordedRun {
    /// Records a run of `submissions` sequential rounds. Each submission is followed by a read.
    pub(crate) async fn record(seed: u64, submissions: u64) -> Self {
        Self::record_with_kind(seed, submissions, RunKind::Plain).await
    }

    /// Records a run in which two writes sometimes compete for the same register.
    pub(crate) async fn record_with_contention(seed: u64, submissions: u64) -> Self {
        Self::record_with_kind(seed, submissions, RunKind::Contended).await
    }

    /// Records a run on a ledger that is shared with a second client, which submits once per second. That client's
    /// transactions are omitted from the recorded batches.
    pub(crate) async fn record_with_other_client(seed: u64, submissions: u64) -> Self {
        Self::record_with_kind(seed, submissions, RunKind::Shared).await
    }

    async fn record_with_kind(seed: u64, submissions: u64, kind: RunKind) -> Self {
        let ledger = LocalLedger::new("scene");
        let client = ledger.client();
        let identity = client.cluster().await.unwrap().identity;
        let market = WorkloadMarket::new(&SeededRng::new(seed), ledger.clock(), identity);
        let mut journal = Journal::default();
        let mut submitted = std::collections::BTreeMap::new();
        let mut now = 0;
        let mut next: Vec<Vec<Transaction>> = market.setup_transactions().into_iter().map(|one| vec![one]).collect();
        let other = WorkloadMarket::new(&SeededRng::new(!seed), ledger.clock(), identity);
        for round in 0..submissions {
            if kind == RunKind::Shared {
                ledger.clock().advance(Duration::from_secs(1));
                assert!(
                    client
                        .submit(&SignedTransaction::decode(other.issue().encode().into()).unwrap())
                        .await
                        .is_committed()
                );
            }
            for members in next {
                let signed: Vec<SignedTransaction> =
                    members.iter().map(|member| SignedTransaction::decode(member.encode().into()).unwrap()).collect();
                let bytes: Vec<Bytes> = signed.iter().map(|member| member.bytes().clone()).collect();
                let ids = signed.iter().map(SignedTransaction::id).collect();
                let unknown_outcomes = vec![None; members.len()];
                let ticket = journal.record_invocation(
                    1,
                    timestamp(now),
                    ClientCall::Submission { members: bytes, ids, responses: unknown_outcomes },
                );
                let outcomes = client.submit_group(&signed).await;
                let reported: Vec<Option<ReportedOutcome>> = outcomes.iter().map(reported_outcome).map(Some).collect();
                assert!(journal.record_outcomes(ticket, timestamp(now + 5), &reported).unwrap());
                market.record_outcomes(&members, &reported);
                submitted
                    .extend(members.into_iter().map(|member| (member.id(), ReceivedTransaction::encode(member).0)));
                let party = market.random_holder();
                let call = ClientCall::Read { party, level: ConsistencyLevel::Linearizable, result: None };
                let ticket = journal.record_invocation(2, timestamp(now + 6), call);
                let holdings = client.holdings(&party, None, 1_000, Consistency::Linearizable).await.unwrap();
                let outputs = holdings.outputs.iter().map(|output| output.id).collect();
                journal.record_read(
                    ticket,
                    timestamp(now + 8),
                    ReadResult { head: holdings.head, outputs, is_complete: holdings.next.is_none() },
                );
                now += 10;
            }
            next = market.draw_submissions();
            if kind == RunKind::Contended && round % 10 == 9 {
                // Create one more write than there are registers before any of them completes, so that two spend the
                // same position.
                (0..=market.registers().len())
                    .for_each(|_| next.extend(market.draw_submissions_from(&[TradeKind::Register])));
            }
        }
        let head = client.position(Consistency::Local).await.unwrap();
        let watch = Watch { from_batch: 1, parties: Vec::new(), with_records: true };
        let mut updates = client.updates(&watch).await.unwrap();
        let mut batches: Vec<OrderedBatch> = Vec::new();
        while batches.last().is_none_or(|batch| batch.head != head) {
            let mut update = updates.next().await.unwrap().unwrap();
            update.records.retain(|record| submitted.contains_key(&record.transaction));
            let transactions = update.records.iter().map(|record| submitted[&record.transaction].clone()).collect();
            // Record a protocol upgrade in the first batch, because the in-memory ledger starts at the newest protocol
            // version.
            let change = batches.is_empty().then_some(ConfigurationChange::RaiseProtocol(Protocol::NEWEST));
            batches.push(OrderedBatch { head: update.head, transactions, records: update.records, change });
        }
        Self { batches, journal, registers: market.registers() }
    }
}
