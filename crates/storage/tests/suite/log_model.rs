//! A property test that applies random batches to the log and to a naive in-memory model, and compares their entries.

use std::collections::BTreeMap;

use futures::executor::block_on;
use proptest::prelude::*;
use storage::{LogBatch, LogEngine, LogOp, LogOptions, SegmentLog, StorageFault};

/// A naive model of the log: a map of entries by index, and the lowest index that may be appended.
#[derive(Debug, Clone, Default)]
struct LogModel {
    entries: BTreeMap<u64, Vec<u8>>,
    index_min: u64,
}

impl LogModel {
    /// Returns a copy of the model with `batch` applied, or `None` if the batch appends an entry out of order.
    fn after_batch(&self, batch: &LogBatch) -> Option<Self> {
        let mut next = self.clone();
        for op in batch.ops() {
            match op {
                LogOp::Put { index, record } => {
                    let follows = match next.entries.last_key_value() {
                        Some((last, _)) => *index == last + 1,
                        None => *index >= next.index_min,
                    };
                    if !follows {
                        return None;
                    }
                    if next.entries.is_empty() {
                        next.index_min = *index;
                    }
                    next.entries.insert(*index, record.to_vec());
                }
                LogOp::TruncateFrom(index) => drop(next.entries.split_off(index)),
                LogOp::PurgeThrough(index) => {
                    next.entries = next.entries.split_off(&(index + 1));
                    next.index_min = next.index_min.max(index + 1);
                }
                LogOp::PutMeta { .. } => {}
            }
        }
        Some(next)
    }
}

/// One step of a random test case. Most generated puts follow the last entry; some have a random index.
#[derive(Debug, Clone)]
enum LogStep {
    Append(Vec<(u8, u64)>),
    Reopen,
}

fn arbitrary_steps() -> impl Strategy<Value = Vec<LogStep>> {
    let batch = prop::collection::vec((0..12_u8, 0..30_u64), 1..6).prop_map(LogStep::Append);
    prop::collection::vec(prop_oneof![12 => batch, 1 => Just(LogStep::Reopen)], 1..40)
}

fn build_batch(model: &LogModel, choices: &[(u8, u64)]) -> LogBatch {
    let mut next = model.entries.last_key_value().map_or(model.index_min, |(last, _)| last + 1);
    choices.iter().fold(LogBatch::new(), |batch, (choice, index)| match choice {
        0 => batch.truncate_from(*index),
        1 => batch.purge_through(*index / 3),
        2 => batch.put(*index, "anywhere"),
        _ => {
            next += 1;
            batch.put(next - 1, format!("entry {index}"))
        }
    })
}

fn is_out_of_order(fault: StorageFault) -> bool {
    matches!(fault, StorageFault::NonContiguousLogIndex { .. })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    #[test]
    fn the_log_behaves_like_a_map(steps in arbitrary_steps()) {
        let root = tempfile::tempdir().unwrap();
        let open = || SegmentLog::open(root.path(), b"test", LogOptions { segment_bytes: 8192, ..LogOptions::default() }).unwrap();
        let (mut log, mut model) = (open(), LogModel::default());
        for step in steps {
            match step {
                LogStep::Append(choices) => {
                    let batch = build_batch(&model, &choices);
                    let outcome = block_on(log.append(batch.clone()));
                    match model.after_batch(&batch) {
                        Some(next) => {
                            prop_assert!(outcome.is_ok());
                            model = next;
                        }
                        None => prop_assert!(outcome.is_err_and(is_out_of_order), "{batch:?}"),
                    }
                }
                LogStep::Reopen => {
                    drop(log);
                    log = open();
                }
            }
            let actual: Vec<_> = log.read(0..u64::MAX, usize::MAX).unwrap();
            let actual: Vec<_> = actual.into_iter().map(|(index, record)| (index, record.to_vec())).collect();
            let expected: Vec<_> = model.entries.clone().into_iter().collect();
            prop_assert_eq!(actual, expected);
        }
    }
}
