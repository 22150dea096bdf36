//! Tests the rules with the tables in `rules/`: every row is a scenario with its expected outcome.

use std::collections::BTreeSet;

use ledger::rejection::CATALOGUE;

use crate::scenario::RuleTable;

const RULE_TABLES: [(&str, &str); 3] = [
    ("stateless.txt", include_str!("rules/stateless.txt")),
    ("stateful.txt", include_str!("rules/stateful.txt")),
    ("precedence.txt", include_str!("rules/precedence.txt")),
];

#[test]
fn every_row_has_its_expected_outcome_and_every_reason_has_a_row() {
    let mut differences = Vec::new();
    let mut occurred = BTreeSet::new();
    for (file, text) in RULE_TABLES {
        let table = RuleTable::parse(text);
        for row in &table.rows {
            let (found, reasons) = table.run(row);
            differences.extend(
                found
                    .iter()
                    .map(|difference| format!("{file}, {}: {}\n    {difference}", row.heading, row.description)),
            );
            let names = reasons.iter().map(|reason| format!("{} {}", reason.code(), reason.name()));
            occurred.extend(names);
        }
    }
    assert!(differences.is_empty(), "\n{}\n", differences.join("\n"));
    let catalogue: BTreeSet<String> = CATALOGUE.iter().map(|entry| format!("{} {}", entry.code, entry.name)).collect();
    assert_eq!(catalogue.difference(&occurred).collect::<Vec<_>>(), Vec::<&String>::new(), "reasons without a row");
}

#[test]
fn every_rejection_has_a_table_section_that_triggers_it() {
    let mut sections = BTreeSet::new();
    for (_, text) in &RULE_TABLES[..2] {
        let table = RuleTable::parse(text);
        for row in &table.rows {
            let (_, reasons) = table.run(row);
            let reached = reasons.iter().any(|reason| row.heading == format!("{} {}", reason.code(), reason.name()));
            if reached {
                sections.insert(row.heading.clone());
            }
        }
    }
    let catalogue: BTreeSet<String> = CATALOGUE.iter().map(|entry| format!("{} {}", entry.code, entry.name)).collect();
    assert_eq!(sections, catalogue);
}

#[test]
fn the_catalogue_is_sorted_by_code_and_every_entry_has_advice() {
    assert!(CATALOGUE.is_sorted_by(|earlier, later| earlier.code < later.code));
    for entry in CATALOGUE {
        assert!((100..300).contains(&entry.code), "{entry:?}");
        assert!(entry.meaning.ends_with('.') && !entry.meaning.starts_with(' '), "{entry:?}");
        assert!(entry.advice.ends_with('.'), "{entry:?}");
    }
}

#[test]
fn receipts_keep_the_released_wording_of_a_reworded_rejection() {
    let rejection = ledger::Rejection::GroupMemberRejected { member: 0, code: 206 };
    assert_eq!(
        rejection.receipt_wording().0,
        "Another member of the atomic group was rejected, so the whole group was."
    );
    assert!(rejection.to_string().contains("so the whole group was rejected."));
}
