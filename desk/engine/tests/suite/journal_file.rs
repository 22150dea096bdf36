//! Tests of the journal file: backups, copies, access by other processes, and the formats of earlier releases.
#![expect(clippy::disallowed_methods, reason = "these tests are about the real disk")]

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use client::testkit::LocalLedger;
use desk_engine::{
    ContentionStrategySettings, DeskFault, DeskLocations, Engine, EngineOptions, EventStreamItem, GapCause,
    InstructionAction, JournalCursor, KeyDirectory, LocalDisk, ReadRequest, back_up,
};
use rusqlite::Connection;

use crate::seams_only::settle;

const TABLES_OF_FORMAT_1: [&str; 5] = ["events", "given", "forgotten", "counted", "followed"];

/// Runs an engine on a data directory until `work` completes.
fn run_engine<T>(ledger: &LocalLedger, directory: &Path, work: impl AsyncFnOnce(&Engine) -> T) -> Result<T, DeskFault> {
    run_with_keys(ledger, directory, &directory.join("keys"), work)
}

fn run_with_keys<T>(
    ledger: &LocalLedger,
    directory: &Path,
    keys: &Path,
    work: impl AsyncFnOnce(&Engine) -> T,
) -> Result<T, DeskFault> {
    let process = async {
        let options = EngineOptions {
            disk: Arc::new(LocalDisk),
            data_dir: directory.to_owned(),
            key_service: Arc::new(KeyDirectory(keys.to_owned())),
            address_book_path: directory.join("address-book.toml"),
            contention_strategies: ContentionStrategySettings {
                default_strategy: "serial".parse().unwrap(),
                asset_overrides: Vec::new(),
            },
            rebuild_journal: false,
        };
        let engine = Engine::open(ledger.client(), options)?;
        let early = engine.event_reader().read_page(ReadRequest::default(), false, 1).await;
        assert_eq!(early.unwrap_err().kind, client::ProblemKind::Starting);
        tokio::select! {
            fault = seams::tasks::spawn(Arc::clone(&engine).run()) => Err(fault.unwrap()),
            () = engine.wait_until_started() => Ok(work(&engine).await),
        }
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async { tokio::time::timeout(Duration::from_secs(120), Box::pin(process)).await.unwrap() })
}

async fn issue(engine: &Engine, reference: &str) -> String {
    engine.names().create_party("alice").unwrap();
    settle(engine, InstructionAction::Issue, reference, "1 USD@alice").await.unwrap()
}

async fn journal_references(engine: &Engine) -> Vec<String> {
    let page = engine.event_reader().read_page(ReadRequest::default(), false, 1_000).await.unwrap();
    page.records.iter().map(|record| record.references[0].1.to_string()).collect()
}

fn collect_file_modes(path: &Path, modes: &mut Vec<u32>) {
    modes.push(fs::metadata(path).unwrap().permissions().mode() & 0o777);
    fs::read_dir(path).into_iter().flatten().for_each(|entry| collect_file_modes(&entry.unwrap().path(), modes));
}

#[test]
fn a_backup_of_a_running_desk_is_complete_and_private_and_catches_up_when_restored() {
    let (ledger, root) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap());
    let [directory, keys, copy] = ["desk", "secret", "backups/monday"].map(|name| root.path().join(name));
    let back_up_to = |target: &Path| back_up(&directory, DeskLocations::default(), target, &|_, _| ());
    let later = run_with_keys(&ledger, &directory, &keys, async |engine| {
        issue(engine, "A").await;
        DeskLocations { key_directory: Some(keys.clone()), ..DeskLocations::default() }
            .write_locations_file(&directory)
            .unwrap();
        fs::write(directory.join("remarks.txt"), "ours").unwrap();
        assert_eq!(back_up_to(&copy).unwrap().keys, 1);
        issue(engine, "B").await
    });
    let mut modes = Vec::new();
    collect_file_modes(&copy, &mut modes);
    assert!(modes.iter().all(|mode| [0o600, 0o700].contains(mode)), "{modes:?}");
    assert_eq!(fs::read_to_string(copy.join("remarks.txt")).unwrap(), "ours");
    for (target, expected_error) in
        [(&copy, "is not empty"), (&directory.join("more/copy"), "is inside"), (&keys.join("copy"), "is inside")]
    {
        assert!(back_up_to(target).unwrap_err().to_string().contains(expected_error), "{target:?}");
    }
    assert!(back_up_to(&root.path().join("stopped")).unwrap().batch > 0);
    let restored =
        run_engine(&ledger, &copy, async |engine| (journal_references(engine).await, issue(engine, "B").await));
    assert_eq!(restored.unwrap(), (vec!["A".to_owned(), "B".to_owned()], later.unwrap()));
}

#[test]
fn the_journal_can_be_copied_and_read_by_another_connection() {
    let (ledger, root) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap());
    let (journal, copy) = (root.path().join("journal.sqlite"), root.path().join("copy.sqlite"));
    let count = |connection: &Connection| connection.query_row("SELECT count(*) FROM events", [], |row| row.get(0));
    let reader = run_engine(&ledger, root.path(), async |engine| {
        issue(engine, "A").await;
        let reader = Connection::open(&journal).unwrap();
        reader.execute_batch("BEGIN").unwrap();
        assert_eq!(count(&reader), Ok(1));
        issue(engine, "B").await;
        reader
    });
    assert_eq!(run_engine(&ledger, root.path(), journal_references).unwrap(), ["A", "B"]);
    fs::copy(&journal, &copy).unwrap();
    drop(reader);
    assert!(count(&Connection::open(&copy).unwrap()).is_ok());
}

#[test]
fn a_new_journal_is_suggested_only_for_corruption() {
    let (ledger, root) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap());
    let journal = root.path().join("journal.sqlite");
    let refusal = || run_engine(&ledger, root.path(), async |_| ()).unwrap_err().to_string();
    run_engine(&ledger, root.path(), async |engine| issue(engine, "A").await).unwrap();
    let other = Connection::open(&journal).unwrap();
    other.execute_batch("PRAGMA locking_mode = EXCLUSIVE; BEGIN EXCLUSIVE; DELETE FROM counted").unwrap();
    let locked = refusal();
    assert!(locked.contains("Another process") && !locked.contains("--new-journal"), "{locked}");
    drop(other);
    for content in ["", "no database at all"] {
        fs::write(&journal, content).unwrap();
        assert!(refusal().contains("--new-journal"), "{content:?}");
    }
    fs::remove_file(&journal).unwrap();
    fs::create_dir(&journal).unwrap();
    assert!(!refusal().contains("--new-journal"));
}

#[test]
fn a_restored_journal_is_refused_if_a_newer_journals_write_ahead_log_remains() {
    let (ledger, root) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap());
    let [directory, old, log] = ["desk", "old", "log"].map(|name| root.path().join(name));
    let first = run_engine(&ledger, &directory, async |engine| {
        issue(engine, "first").await;
        back_up(&directory, DeskLocations::default(), &old, &|_, _| ()).unwrap();
        for number in 0..100 {
            issue(engine, &format!("{number:0100}")).await;
        }
    });
    let second = run_engine(&ledger, &directory, async |engine| {
        issue(engine, "last").await;
        fs::copy(directory.join("journal.sqlite-wal"), &log).unwrap();
    });
    first.and(second).unwrap();
    // Simulate a write-ahead log left by a crash some time before the backup is restored.
    fs::rename(&log, directory.join("journal.sqlite-wal")).unwrap();
    #[expect(clippy::disallowed_types, reason = "the real disk")]
    fs::File::open(directory.join("journal.sqlite-wal")).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    fs::copy(old.join("journal.sqlite"), directory.join("journal.sqlite")).unwrap();
    let refused = run_engine(&ledger, &directory, journal_references).unwrap_err().to_string();
    assert!(refused.contains("-wal") && !refused.contains("--new-journal"), "{refused}");
    fs::remove_file(directory.join("journal.sqlite-wal")).unwrap();
    assert_eq!(run_engine(&ledger, &directory, journal_references).unwrap().len(), 102);
}

/// Downgrades a journal to format 1 by dropping the tables that format 2 added.
fn downgrade_to_format_1(directory: &Path) {
    let journal = Connection::open(directory.join("journal.sqlite")).unwrap();
    let mut query = journal.prepare("SELECT name FROM sqlite_schema WHERE type = 'table'").unwrap();
    let tables: Vec<String> = query.query_map([], |row| row.get(0)).unwrap().map(Result::unwrap).collect();
    for table in tables.iter().filter(|table| !TABLES_OF_FORMAT_1.contains(&table.as_str())) {
        journal.execute_batch(&format!("DROP TABLE {table}")).unwrap();
    }
    journal.execute_batch("PRAGMA user_version = 1").unwrap();
}

#[test]
fn a_format_1_journal_accepts_old_cursors_and_is_complete_only_if_nothing_was_pruned() {
    for is_pruned in [false, true] {
        let (ledger, root) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap());
        let [directory, elsewhere] = ["desk", "other"].map(|name| root.path().join(name));
        let first = run_engine(&ledger, &directory, async |engine| {
            issue(engine, "A").await;
            let first = engine.journal().last_event_position().await.unwrap().unwrap();
            issue(engine, "B").await;
            first
        });
        downgrade_to_format_1(&directory);
        if is_pruned {
            ledger.prune_history();
        }
        let read = run_engine(&ledger, &directory, async |engine| {
            let request = ReadRequest {
                after_cursor: Some(JournalCursor::LegacyPosition(first.unwrap())),
                ..ReadRequest::default()
            };
            let mut cursor = engine.event_reader().open_event_stream(request).await.unwrap();
            let records = loop {
                match cursor.next().await.unwrap() {
                    EventStreamItem::Events(records) => break records,
                    EventStreamItem::Gap(gap) => assert_eq!((gap.cause, is_pruned), (GapCause::NotRecorded, true)),
                }
            };
            let alice = engine.names().create_party("alice").unwrap();
            (records[0].references[0].1.to_string(), engine.follower().has_complete_history(&alice, u64::MAX))
        });
        assert_eq!(read.unwrap(), ("B".to_owned(), !is_pruned));
        run_engine(&ledger, &directory, async |engine| engine.journal().assume_history_complete().await.unwrap())
            .unwrap();
        assert!(run_engine(&ledger, &directory, async |engine| engine.journal().gaps().is_empty()).unwrap());

        // The journal records no incarnation, and the ledger has pruned the head that the journal last saw. The desk
        // can therefore recognise its ledger only by an unspent output of the journal's last event.
        let other = LocalLedger::new("desk");
        for (ledger, other_desk_directory, is_same) in [(&other, "one", false), (&ledger, "two", true)] {
            downgrade_to_format_1(&directory);
            let other_desk = run_engine(ledger, &elsewhere.join(other_desk_directory), async |engine| {
                for number in 0..12 {
                    issue(engine, &number.to_string()).await;
                }
            });
            other_desk.unwrap();
            ledger.prune_history();
            let started = run_engine(ledger, &directory, journal_references);
            assert!(is_same || matches!(started, Err(DeskFault::LedgerUnverifiable { .. })), "{started:?}");
            assert_eq!(started.is_ok(), is_same);
        }
    }
}
