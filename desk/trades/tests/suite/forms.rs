//! Tests that each sample file is read identically in every layout and encoding, and that unreadable files are refused
//! with a reason.

use trades::LineStatus;

use crate::reading::{
    SAMPLE_TRADES, encoding_variants, line_numbers, outcome, read, read_with_settings, write_response,
};
use crate::workbooks::{WORKBOOKS, settled_response};

const SAMPLES: [(&str, &[&str]); 4] = [
    (
        SAMPLE_TRADES,
        &[
            "T-1001: bob 5 BOND <> alice 502.50 USD",
            "T-1002: bob 2 BOND <> alice 201.10 USD",
            "T-1003: bob 1 BOND <> alice 99.75 USD",
            "T-1004: bob 12 BOND <> alice 1206.00 USD on 2099-01-15",
        ],
    ),
    (
        include_str!("../../samples/blotter.csv"),
        &["B-2001: alice 300.75 USD <> bob 3 BOND", "B-2002: alice 399.5 USD <> bob 4 BOND"],
    ),
    (
        include_str!("../../samples/payments.csv"),
        &["P-3001: alice pay bob 250.00 USD", "P-3002: alice pay bob 19.99 USD", "P-3003: bob pay alice 2 BOND"],
    ),
    (
        include_str!("../../samples/instructions.csv"),
        &[
            "I-4001: alice issue 2500.00 USD",
            "I-4002: alice pay bob 1000.50 USD",
            "I-4003: alice propose bob 301.50 USD 3 BOND",
            "I-4003: bob accept alice 3 BOND 301.50 USD",
            "I-4004: alice propose bob 10.00 USD 1 BOND",
            "I-4004: alice withdraw",
        ],
    ),
];

fn layout_variants(sample: &str) -> Vec<String> {
    let each_row = |change: &dyn Fn(&str) -> String| sample.lines().map(|row| change(row) + "\n").collect::<String>();
    let (header, rows) = sample.split_once('\n').unwrap();
    let european = sample.replace(',', ";").replace('.', ",");
    vec![
        sample.to_owned(),
        sample.replace(',', "\t"),
        sample.replace(',', "|"),
        sample.replace(',', " , "),
        format!("sep=;\n{european}"),
        format!("Geschäfte für März;;\n;;\n\n{european};;;\nSumme;;;;1.234,50\n"),
        european,
        format!("\"Trades, as of today\"\n\n{sample}\nTotal:,,,,20\nExported by the back office\n"),
        format!("{}\n{rows}", header.to_uppercase().replace(' ', "_")),
        format!("{header}\n{header}\n{rows}"),
        sample.replace('\n', "\n\n"),
        each_row(&|row| format!("\"{}\"", row.replace(',', "\",\""))),
        each_row(&|row| format!(",{row},\"a \"\"note\"\",\nin two lines\",,")),
        each_row(&|row| row.split(',').rev().collect::<Vec<_>>().join(",")),
    ]
}

#[test]
fn samples_and_their_responses_are_read_identically_in_every_layout_and_encoding() {
    for (sample, expected) in SAMPLES {
        // Each layout is tested in every fifth encoding variant, so the layouts together cover all variants.
        let forms =
            |(index, layout): (usize, String)| encoding_variants(&layout).into_iter().skip(index % 5).step_by(5);
        for file in layout_variants(sample).into_iter().enumerate().flat_map(forms) {
            assert_eq!(read(&file), expected, "{}", String::from_utf8_lossy(&file));
            let response = write_response(&file, &outcome(LineStatus::Settled, "one, \"two\"; three"));
            assert_eq!(read(&response), expected, "{}", String::from_utf8_lossy(&response));
        }
    }
}

#[test]
fn samples_and_their_responses_are_read_identically_in_every_workbook_format() {
    for ((_, expected), sheet) in SAMPLES.into_iter().zip(["trades", "blotter", "payments", "instructions"]) {
        for (kind, file) in WORKBOOKS {
            assert_eq!(read_with_settings(file, &format!("sheet={sheet}")), expected, "{kind}");
            assert_eq!(read(settled_response(file, &[("sheet", sheet)])), expected, "{kind}");
        }
    }
}

#[test]
fn a_reference_keeps_its_letters_in_every_encoding() {
    for file in encoding_variants("reference,to,amount,currency\nMärz-1,bob,1,USD\n") {
        assert_eq!(read(file), ["März-1: alice pay bob 1 USD"]);
    }
    assert_eq!(read(b"reference;to;amount\nP;bob;1,50 \x80"), ["P: alice pay bob 1.50 EUR"]);
}

#[test]
fn lines_are_counted_as_an_editor_counts_them() {
    let file = "Title\n\nreference,to,amount,currency,note\nP-1,bob,1,USD,\"a\nb\"\n\nP-2,bob,1,USD\n";
    for end in ["\n", "\r\n", "\r"] {
        assert_eq!(line_numbers(&file.replace('\n', end)), [4, 7]);
    }
}

#[test]
fn a_file_that_is_not_a_trade_table_is_refused_with_a_reason() {
    let files: [(&[u8], &str); 19] = [
        (b"", "is empty"),
        (b"PK\x03\x04....[Content_Types].xml", "is corrupt"),
        (b"PK\x03\x04....mimetypeapplication/vnd.oasis.opendocument.spreadsheet", "is corrupt"),
        (b"PK\x03\x04....trades.csv", "zip"),
        (b"\xd0\xcf\x11\xe0", "xls"),
        (b"%PDF-1.7", "PDF"),
        (b"\x89PNG\r\n\x1a\n\0\0", "not text"),
        (b"{\"action\": \"pay\"}", "JSON"),
        (b"\xef\xbb\xbfreference,to,amount\nM\xe4rz,bob,1 USD", "begins as UTF-8"),
        (b"T-1,alice,bob,5,BOND,1.00,USD", "no header"),
        (b"reference,to,amount\n\n", "no row below"),
        (b"reference,to,amount\nP,bob,1 USD\nQ,\"bob,1 USD\nR,bob,1 USD", "line 3: a quotation mark"),
        (b"reference,to,amount,Amount\nP,bob,1 USD,2 USD", "mean the same"),
        (b"buyer,seller,quantity,security,amount\n", "no column \"reference\""),
        (b"reference,buyer,seller,quantity,security,cost\n", "no column \"amount\" or \"price\""),
        (b"reference,counterparty,quantity,security,cost\n", "no column for the parties"),
        (b"reference,counterparty,pieces,security,amount,currency\n", "no column for the parties"),
        (b"reference,side,counterparty,pieces,security,amount\n", "no column \"quantity\""),
        (b"<html><table></table></html>", "without a settlement instruction"),
    ];
    for (file, cause) in files {
        let found = read(file).concat();
        assert!(found.starts_with("refused: ") && found.contains(cause), "{cause}: {found}");
    }
}
