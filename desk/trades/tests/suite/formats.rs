//! A differential test of spreadsheet number formats. LibreOffice saves one sheet as xlsx, xls and ods, and reading
//! each file must give the same expected result.

use std::path::PathBuf;

use crate::reading::{read, read_with_settings};
use crate::workbooks::{ods, single_sheet_xlsx, xlsx_rows};

/// Reads the checked-in workbooks, unless `SERIATIM_FORMATS` specifies another directory.
/// `scripts/nightly spreadsheets` uses that variable to test more formats.
#[test]
fn number_formats_are_read_identically_from_xlsx_xls_and_ods() {
    let checked_in = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/workbooks");
    let path = PathBuf::from(std::env::var("SERIATIM_FORMATS").as_deref().unwrap_or(checked_in)).join("formats.tsv");
    let cases = std::fs::read_to_string(&path).unwrap();
    for cells in ["shown", "stored"] {
        let settings = format!("number_cells={cells}&columns=reference:reference_as_written");
        let results = ["xlsx", "xls", "ods"]
            .map(|kind| read_with_settings(std::fs::read(path.with_extension(kind)).unwrap(), &settings));
        results.iter().for_each(|lines| assert_eq!(lines.len(), cases.lines().count(), "{lines:?}"));
        let mut failures = Vec::new();
        for (row, case) in cases.lines().enumerate() {
            let [xlsx, xls, ods] = results.each_ref().map(|lines| &lines[row]);
            let expected = case.rsplit('\t').next().unwrap();
            if xlsx != xls || xlsx != ods || (cells == "shown" && !xlsx.contains(expected)) {
                failures.push(format!("{case}\n  xlsx {xlsx}\n  xls  {xls}\n  ods  {ods}"));
            }
        }
        assert!(failures.is_empty(), "{}", failures.join("\n"));
    }
}

#[test]
fn an_xlsx_cell_is_read_by_its_declared_type() {
    for (cell, expected) in [
        ("<c><v>250</v><is><t>300</t></is></c>", "bob 250 USD"),
        ("<c t=\"inlineStr\"><v>250</v><is><r><t>3</t></r><r><t>00</t></r></is></c>", "bob 300 USD"),
        ("<c t=\"n\"><is><t>300</t></is></c>", "ANOTHER TYPE"),
        ("<c><v>2</v><v>5</v></c>", "cell C2 has more than one value"),
        ("<c t=\"e\"><v>7</v></c>", "a spreadsheet error"),
    ] {
        let found = read(single_sheet_xlsx(&xlsx_rows(&format!("ref;to;amount;ccy\n#1001#;bob;{cell};USD")))).concat();
        assert!(found.contains(expected), "{cell}: {found}");
    }
}

#[test]
fn an_ods_cell_without_a_style_is_read_as_displayed() {
    let texts =
        |row: &str| row.split(';').map(|text| format!("<table-cell><p>{text}</p></table-cell>")).collect::<String>();
    for (displayed, expected) in [
        ("1.250,00 £", "bob 1250.00 GBP"),
        ("1250.00p", "in cell D2 is in GBp"),
        ("EUR1,250", "in cell D2 is given both in EUR and in GBP"),
        ("1.25k", "in cell D2 has a number format that shows \"1.25k\""),
        ("###", "bob 1250 GBP"),
    ] {
        let cell = format!(r#"<table-cell value-type="float" value="1250"><p>{displayed}</p></table-cell>"#);
        let rows = format!(
            "<table-row>{}</table-row><table-row>{}{cell}</table-row>",
            texts("ref;to;ccy;amount"),
            texts("P;bob;GBP")
        );
        let found = read(ods(&rows)).concat();
        assert!(found.contains(expected), "{displayed}: {found}");
    }
}
