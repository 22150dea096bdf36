//! Tests the export of account statements as CSV, xlsx and the ISO 20022 messages semt.002 and semt.017.

use std::process::Command;

use trades::{FormattedAccount, FormattedBalance, FormattedLedgerHead, FormattedMovement, FormattedStatement};

use crate::schema::schema_path;

fn balance(total: &str, free: &str, locked: &str) -> FormattedBalance {
    FormattedBalance { total: total.to_owned(), available: free.to_owned(), locked: locked.to_owned() }
}

/// Builds a statement in which Alice locks `amount` of an asset and delivers it against dollars. `text` is the
/// untrusted reference.
fn statement(symbol: &str, amount: &str, text: &str) -> FormattedStatement {
    let (time, negated) = ("2027-01-04T10:00:00.000Z".to_owned(), format!("-{amount}"));
    let lock = FormattedMovement {
        kind: "lock",
        time: time.clone(),
        local_time: "2027-01-04T11:00:00.000+01:00".to_owned(),
        balance_change: balance("0", &negated, amount),
        running_balance: amount.to_owned(),
        reference: text.to_owned(),
        counterparty: "bob".to_owned(),
        transaction: "cd".repeat(32),
        batch: 6,
        ..FormattedMovement::default()
    };
    let swap = FormattedMovement {
        kind: "swap",
        balance_change: balance(&negated, "0", &negated),
        running_balance: "0".to_owned(),
        other_leg_symbol_and_amount: Some(("USD".to_owned(), "100.50".to_owned())),
        ..lock.clone()
    };
    let gap = FormattedMovement {
        kind: "gap",
        time: time.clone(),
        local_time: "2027-01-04T11:00:00.000+01:00".to_owned(),
        balance_change: balance("-1", "-1", "0"),
        running_balance: "-1".to_owned(),
        ..FormattedMovement::default()
    };
    FormattedStatement {
        party: "alice".to_owned(),
        address: "party1".repeat(11),
        opening_time: "2027-01-04T00:00:00.000Z".to_owned(),
        closing_time: "2027-01-05T00:00:00.000Z".to_owned(),
        opening_and_closing_dates: ["2027-01-04"; 2].map(str::to_owned),
        page: trades::StatementPage {
            id: "7-abab".to_owned(),
            number: 1,
            period_start_and_end: ["2027-01-04T00:00:00.000Z", "2027-01-04T23:59:59.999Z"].map(str::to_owned),
        },
        head: FormattedLedgerHead { batch: 7, time, hash: "ab".repeat(32), signed_head_hex: "0123".to_owned() },
        accounts: vec![FormattedAccount {
            asset: symbol.to_owned(),
            symbol: symbol.to_owned(),
            asset_id: format!("{symbol}@ef"),
            opening_balance: balance(amount, amount, "0"),
            movements: vec![lock, swap, gap],
            closing_balance: balance("-1", "-1", "0"),
        }],
        remarks: vec!["A gap -- of two batches".to_owned()],
        has_more_pages: false,
    }
}

#[test]
fn a_csv_statement_has_plain_numbers_and_escapes_formulas_in_text() {
    let file = statement("BOND", "5", "=1+1,@x\"").to_csv();
    let rows: Vec<&str> = file.split_terminator("\r\n").collect();
    assert_eq!(rows[1], "opening,2027-01-04T00:00:00.000Z,alice,BOND,5,5,0,5,,,,,,BOND@ef,2027-01-04");
    assert!(
        rows[3].starts_with("swap,2027-01-04T10:00:00.000Z,alice,BOND,-5,0,-5,0,\"'=1+1,'@x\"\"\",bob,,cdcd"),
        "{file}"
    );
    assert_eq!(
        rows[7],
        format!("head,2027-01-04T10:00:00.000Z,alice,,,,,,,,,,7,hash {} signed 0123,", "ab".repeat(32))
    );
    assert!(statement("BOND", "5", "plain").to_csv().lines().all(|row| row.split(',').count() == 15));
    assert!(rows[0].starts_with("kind,") && statement("BOND", "5", "Zürich").to_csv().starts_with("\u{feff}kind,"));
}

#[test]
fn postings_exclude_locks_and_include_the_cash_leg() {
    let report = statement("DE0001102580", "5", "T-1").postings_report().unwrap();
    assert_eq!(report.matches("<Tx>").count(), 2, "{report}");
    for part in [
        "<ISIN>DE0001102580</ISIN>",
        "<AcctOwnrTxId>T-1</AcctOwnrTxId>",
        "DELI</SctiesMvmntTp><Pmt>APMT</Pmt><PstngQty><Qty><Unit>5<",
        "<Amt Ccy=\"USD\">100.50</Amt><CdtDbt>CRDT",
        "<AcctOwnrTxId>NONREF",
        "<ClsgBal><ShrtLngInd>SHOR</ShrtLngInd><ClsgBal><Fnl><Qty><Unit>1<",
        "<Canonical>0123</Canonical>",
    ] {
        assert!(report.contains(part), "{part}: {report}");
    }
}

#[test]
fn a_number_that_iso_20022_cannot_represent_is_refused_instead_of_rounded() {
    let report = |amount: &str| statement("X", amount, "T").postings_report();
    assert!(report(&"9".repeat(30)).unwrap().contains(&format!("<DgtlTknUnit>{}<", "9".repeat(30))));
    assert!(report(&format!("10.5{}", "0".repeat(37))).unwrap().contains("<Unit>10.5<"));
    assert!(report(&"9".repeat(31)).is_err() && report(&format!("0.{}1", "0".repeat(29))).is_err());
}

#[test]
#[ignore = "needs iso20022-schemas, xmllint"]
fn statements_are_valid_against_the_published_schema() {
    let hostile_text = "<a & \u{1}> ]]> ü".repeat(30);
    let statements = [
        statement("DE0001102580", "250000.00", "T-1"),
        FormattedStatement { has_more_pages: true, ..statement("USD", "0.000000000000000001", "") },
        statement("x", &"9".repeat(20), &hostile_text),
        FormattedStatement {
            party: hostile_text.clone(),
            accounts: Vec::new(),
            has_more_pages: true,
            ..statement("x", "1", "")
        },
    ];
    let file = tempfile::NamedTempFile::new().unwrap();
    for statement in statements {
        for (version, report) in
            [("002.001.11", statement.holdings_report()), ("017.001.12", statement.postings_report())]
        {
            let report = report.unwrap();
            assert!(report.contains("<StmtId>7-abab") && report.contains("signed 0123"), "{report}");
            std::fs::write(file.path(), report).unwrap();
            let mut xmllint = Command::new("xmllint");
            let checked =
                xmllint.args(["--noout", "--schema", &schema_path(&format!("semt.{version}"))]).arg(file.path());
            let checked = checked.output().unwrap();
            assert!(checked.status.success(), "{}", String::from_utf8_lossy(&checked.stderr));
        }
    }
}

#[test]
fn a_workbook_has_references_as_text_and_rounds_no_number() {
    for (amount, is_number) in [("1250.50", true), ("1234567890123456.78", false)] {
        let mut cells = Vec::new();
        trades::unpack(std::io::Cursor::new(statement("USD", amount, "000123").to_xlsx().unwrap()), &mut cells)
            .unwrap();
        let cells = String::from_utf8(cells).unwrap();
        // `trades::unpack` surrounds the value of each numeric cell with the control character U+0001.
        assert!(cells.contains(",\"000123\",") && cells.contains(amount), "{cells}");
        assert_eq!(cells.contains(&format!("\u{1}-{amount}\u{1}")), is_number, "{cells}");
    }
}
