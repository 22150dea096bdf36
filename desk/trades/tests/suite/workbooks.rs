//! Tests that workbook cells are read like CSV cells or reported as ambiguous, and that corrupt or oversized workbooks
//! are refused with a reason.

use std::io::{Cursor, Write};

use trades::{LineStatus, TradeFileReadOptions};
use zip::write::SimpleFileOptions;
use zip::{CompressionMethod, ZipWriter};

use crate::reading::{options, outcome, read, read_with_settings, review_file};

/// The workbook fixtures. `make.py` in the same directory defines their content.
pub(crate) const WORKBOOKS: [(&str, &[u8]); 5] = [
    ("xlsx", include_bytes!("../workbooks/from-1900.xlsx")),
    ("xlsx 1904", include_bytes!("../workbooks/from-1904.xlsx")),
    ("xls", include_bytes!("../workbooks/from-1900.xls")),
    ("xls 1904", include_bytes!("../workbooks/from-1904.xls")),
    ("ods", include_bytes!("../workbooks/sheets.ods")),
];

pub(crate) fn zip_files(files: &[(&str, &str)], method: CompressionMethod) -> Vec<u8> {
    let mut zip = ZipWriter::new(Cursor::new(Vec::new()));
    for (name, text) in files {
        zip.start_file(*name, SimpleFileOptions::default().compression_method(method)).unwrap();
        zip.write_all(text.as_bytes()).unwrap();
    }
    zip.finish().unwrap().into_inner()
}

/// Builds an xlsx file from each sheet's attributes and rows, and the shared strings.
pub(crate) fn xlsx(sheets: &[(&str, &str)], shared: &str, method: CompressionMethod) -> Vec<u8> {
    let (mut listed, mut links) =
        (String::new(), r#"<Relationship Id="s" Type="/sharedStrings" Target="s.xml"/>"#.to_owned());
    let mut files = vec![("xl/s.xml".to_owned(), format!("<sst>{shared}</sst>"))];
    for (id, (attributes, rows)) in sheets.iter().enumerate() {
        listed += &format!(r#"<sheet name="S{id}" r:id="{id}" {attributes}/>"#);
        links += &format!(r#"<Relationship Id="{id}" Type="/worksheet" Target="/xl/{id}.xml"/>"#);
        let sheet = format!(r#"<worksheet><dimension ref="A1:XFD1048576"/><sheetData>{rows}</sheetData></worksheet>"#);
        files.push((format!("xl/{id}.xml"), sheet));
    }
    files.push(("xl/workbook.xml".to_owned(), format!("<workbook><sheets>{listed}</sheets></workbook>")));
    files.push(("xl/_rels/workbook.xml.rels".to_owned(), format!("<Relationships>{links}</Relationships>")));
    zip_files(&files.iter().map(|(name, text)| (&**name, &**text)).collect::<Vec<_>>(), method)
}

/// Converts semicolon-separated rows to xlsx text cells. A cell that begins with `<` is inserted as raw XML.
pub(crate) fn xlsx_rows(csv: &str) -> String {
    let cell = |text: &str| match text.starts_with('<') {
        true => text.to_owned(),
        false => format!(r#"<c t="inlineStr"><is><t>{text}</t></is></c>"#),
    };
    csv.lines().map(|row| format!("<row>{}</row>", row.split(';').map(cell).collect::<String>())).collect()
}

pub(crate) fn single_sheet_xlsx(rows: &str) -> Vec<u8> {
    xlsx(&[("", rows)], "", CompressionMethod::Deflated)
}

pub(crate) fn ods(rows: &str) -> Vec<u8> {
    let content = format!(r#"<document><table name="S">{rows}</table></document>"#);
    zip_files(&[("META-INF/manifest.xml", "<manifest/>"), ("content.xml", &content)], CompressionMethod::Deflated)
}

/// Builds workbooks that would expand to far more than their file size, each paired with the expected error text.
pub(crate) fn oversized_workbooks() -> Vec<(Vec<u8>, &'static str)> {
    let cell = "<table-cell number-columns-repeated=\"1000\"><p>x</p></table-cell>";
    let spaces = " ".repeat(1000) + "<a/>";
    let mut understated = single_sheet_xlsx(&spaces.repeat(1000));
    let declared_size = u32::try_from(spaces.len() * 1000 + 78).unwrap().to_le_bytes();
    let offsets: Vec<usize> =
        (0..understated.len()).filter(|at| understated[*at..].starts_with(&declared_size)).collect();
    assert_eq!(offsets.len(), 2);
    offsets.into_iter().for_each(|at| understated[at + 2] = 0);
    let shared = format!("<si><t>{}</t></si>", "x".repeat(30_000));
    vec![
        (single_sheet_xlsx(&spaces.repeat(17_000)), "unpacks to more than 16 MiB"),
        (understated, "larger than its declared"),
        (single_sheet_xlsx(&xlsx_rows(&"x".repeat(1_000_000))), "a string of more than 256 KiB"),
        (single_sheet_xlsx(&"<a>".repeat(100_000)), "nested too deeply"),
        (single_sheet_xlsx(r#"<row r="1048576"><c r="XFD1048576"><v>1</v></c></row>"#), "beyond column 1024"),
        (single_sheet_xlsx(r#"<row r="4000000000"><c><v>1</v></c></row>"#), "beyond row 1048576"),
        (
            xlsx(&[("", &r#"<row><c t="s"><v>0</v></c></row>"#.repeat(1000))], &shared, CompressionMethod::Deflated),
            "cells unpack to more than 16 MiB",
        ),
        (
            ods(&format!(r#"<table-row number-rows-repeated="1000000">{cell}</table-row>"#)),
            "cells unpack to more than 16 MiB",
        ),
        (ods(&format!("<table-row>{}</table-row>", cell.replace("1000", "4000000000"))), "beyond column 1024"),
        (
            ods(r#"<table-row><table-cell><p><s c="4000000000"/></p></table-cell></table-row>"#),
            "more than 64 KiB",
        ),
    ]
}

#[test]
fn amounts_are_exact_and_numeric_identifiers_keep_their_format() {
    let expected = [
        "0012: alice pay 0161 0.3 USD",
        "T-007: alice pay bob 1.234 USD",
        "123456789012: alice pay bob 0.10 USD",
        "scientific notation",
        "is given both in EUR and in USD",
        "is negative",
        "FORMULA WITHOUT A SAVED VALUE",
        "N-8łłł: alice pay bob 1 USD",
    ];
    for (kind, file) in WORKBOOKS {
        for mark in ["", "&decimal_mark=comma"] {
            let found = read_with_settings(file, &format!("sheet=numbers{mark}"));
            assert_eq!(found.len(), expected.len(), "{kind}: {found:?}");
            found
                .iter()
                .zip(expected)
                .for_each(|(found, expected)| assert!(found.contains(expected), "{kind}: {found}"));
        }
        assert_eq!(read_with_settings(file, "sheet=Percent"), ["T: alice 5152.5 USD <> bob 5000 X"], "{kind}");
        assert_eq!(read_with_settings(file, "sheet=long")[11], "L-11: alice pay bob 1 USD", "{kind}");
    }
}

#[test]
fn hidden_rows_rounded_numbers_and_extra_sheets_raise_questions() {
    for (kind, file) in WORKBOOKS {
        for (settings, expected) in [
            (
                "",
                "several sheets may have trades, but only one sheet is settled at a time: the sheet \"trades\" (sheet=trades) or",
            ),
            ("sheet=March", "it has no sheet \"March\""),
            ("sheet=rounded", "10.25 (number_cells=stored) or 10 (number_cells=shown)"),
            ("sheet=rounded&number_cells=stored", "bob 10.25 USD"),
            ("sheet=rounded&number_cells=shown", "bob 10 USD"),
            ("sheet=hidden", "row 3 is hidden"),
            ("sheet=hidden&hidden_rows=read", "1 USDH-2: alice pay bob 2 USD"),
            ("sheet=dated", "columns=ref:reference_as_written"),
        ] {
            let found = read_with_settings(file, settings).concat();
            assert!(found.contains(expected), "{kind} {settings}: {found}");
        }
        assert_eq!(read_with_settings(file, "sheet=hidden&hidden_rows=skip"), ["H-1: alice pay bob 1 USD"], "{kind}");
    }
}

#[test]
fn the_one_visible_sheet_with_trades_is_read() {
    let (payment, notes) = (xlsx_rows("ref;to;amount\nP;bob;1 USD"), xlsx_rows("Made by;Carol"));
    let book = |sheets: &[(&str, &str)]| xlsx(sheets, "", CompressionMethod::Stored);
    let file = book(&[("", &notes), ("", ""), ("", &payment)]);
    assert_eq!(read(&file), ["P: alice pay bob 1 USD"]);
    let listed = review_file(&file, options()).unwrap().0.field_mapping_report().unwrap().to_string();
    assert!(listed.ends_with("Sheet: S2. Sheets not read: S0."), "{listed}");
    assert!(read(book(&[("", &notes), ("state=\"hidden\"", &payment)]))[0].contains("is hidden"));
    assert!(read(book(&[("", &payment), ("state=\"veryHidden\"", &payment)]))[0].contains("the hidden sheet \"S1\""));
    assert!(read(book(&[("", "")]))[0].contains("the workbook is empty"));
}

#[test]
fn numeric_cells_do_not_disambiguate_text_cells_and_cell_errors_are_reported() {
    let file = single_sheet_xlsx(&xlsx_rows("ref;to;amount;ccy\nP;bob;<c><v>2.5</v></c>;USD\nQ;bob;1,500;USD"));
    assert!(read(&file)[0].contains("\"1,500\" in column \"amount\" is ambiguous"));
    let file = single_sheet_xlsx(&xlsx_rows(
        "ref;to;amount;status\nP;bob;<c t=\"e\"><v>#DIV/0!</v></c>\nQ;bob;1 USD;<c><f>A1</f></c>",
    ));
    let found = read(file);
    assert!(
        found[0].contains("\"#DIV/0!\" is a spreadsheet error") && found[1].contains("FORMULA WITHOUT"),
        "{found:?}"
    );
}

/// Writes the response file in which every line has settled.
pub(crate) fn settled_response(file: &[u8], settings: &[(&str, &str)]) -> Vec<u8> {
    let mut options: TradeFileReadOptions = options();
    settings.iter().for_each(|(option, value)| options.mapping_overrides.set_option(option, value).unwrap());
    let (review, text) = review_file(file, options).unwrap();
    let (mut writer, mut bytes) = (review.response_writer(Cursor::new(text)).unwrap(), Vec::new());
    (0..review.line_count())
        .for_each(|_| writer.write_line(&outcome(LineStatus::Settled, "done"), &mut bytes).unwrap());
    writer.finish(&mut bytes).unwrap();
    bytes
}

#[test]
fn the_response_to_a_workbook_is_an_equivalent_csv_file() {
    for (kind, file) in WORKBOOKS {
        let reread = read(settled_response(file, &[("sheet", "numbers")]));
        assert_eq!(reread[..2], ["0012: alice pay 0161 0.3 USD", "T-007: alice pay bob 1.2340 USD"], "{kind}");
        assert_eq!(
            read(settled_response(file, &[("sheet", "hidden"), ("hidden_rows", "skip")])),
            ["H-1: alice pay bob 1 USD"]
        );
    }
}

#[test]
fn an_encrypted_or_unsupported_container_is_refused_with_a_reason() {
    let compound = |name: &str, bytes: &[u8]| {
        let mut file = cfb::CompoundFile::create(Cursor::new(Vec::new())).unwrap();
        file.create_stream(name).unwrap().write_all(bytes).unwrap();
        file.into_inner().into_inner()
    };
    let archive = |name: &str, text: &str| zip_files(&[(name, text)], CompressionMethod::Stored);
    for (file, cause) in [
        (compound("EncryptedPackage", b"x"), "is encrypted"),
        (compound("Workbook", b"\x09\x08\x02\0\0\x06\x2f\0\0\0"), "is encrypted"),
        (archive("META-INF/manifest.xml", "<manifest><m:encryption-data/></manifest>"), "is encrypted"),
        (compound("Book", b"x"), "Excel 95"),
        (compound("WordDocument", b"x"), "not a workbook"),
        (archive("xl/workbook.bin", ""), "xlsb"),
        (archive("trades.csv", "ref,to,amount"), "unpack it"),
    ] {
        assert!(read(&file)[0].contains(cause), "{cause}: {:?}", read(&file));
    }
}

#[test]
fn unpacking_a_truncated_or_corrupt_workbook_never_panics() {
    for (kind, file) in [WORKBOOKS[0], WORKBOOKS[2], WORKBOOKS[4]] {
        let unpack = |file: &[u8]| trades::unpack(Cursor::new(file), std::io::sink());
        for at in (4..file.len() / 2).step_by(file.len() / 20) {
            assert!(unpack(&file[..at]).unwrap_err().to_string().contains("corrupt"), "{kind} {at}");
        }
        let changed = (4..file.len()).step_by(file.len() / 300).map(|at| {
            let mut changed = file.to_vec();
            changed[at] ^= 0xFF;
            unpack(&changed)
        });
        assert!(changed.filter(Result::is_err).count() > 0, "{kind}");
    }
}

/// Builds an xlsx file with one named sheet, and extra XML in the workbook element and after the rows.
fn named_sheet(name: &str, in_workbook: &str, csv: &str, after_rows: &str) -> Vec<u8> {
    let book = format!(r#"<workbook><sheets><sheet name="{name}" r:id="1"/></sheets>{in_workbook}</workbook>"#);
    let links = r#"<Relationships><Relationship Id="1" Type="/worksheet" Target="1.xml"/></Relationships>"#;
    let sheet = format!("<worksheet><sheetData>{}</sheetData>{after_rows}</worksheet>", xlsx_rows(csv));
    let files = [("xl/workbook.xml", &*book), ("xl/_rels/workbook.xml.rels", links), ("xl/1.xml", &sheet)];
    zip_files(&files, CompressionMethod::Stored)
}

#[test]
fn a_sheet_is_refused_if_a_mapped_cell_is_merged_across_rows() {
    let csv = "ref;to;amount;status;note\nA;bob;1 EUR;Cancelled;x\nB;bob;1 EUR;;";
    let merged = |range| read(named_sheet("S", "", csv, &format!(r#"<mergeCell ref="{range}"/>"#)));
    let cause = "refused: line 3: the cell in column \"status\" is merged";
    assert!(merged("D2:D3")[0].starts_with(cause));
    for harmless in ["E2:E3", "D3:E3", "D4:D6"] {
        assert_eq!(merged(harmless).len(), 2);
    }
    let cell = |text| match text {
        "Cancelled" => r#"<table-cell number-rows-spanned="2"><p>Cancelled</p></table-cell>"#.to_owned(),
        _ => format!("<table-cell><p>{text}</p></table-cell>"),
    };
    let row = |row: &'static str| format!("<table-row>{}</table-row>", row.split(';').map(cell).collect::<String>());
    assert!(read(ods(&csv.lines().map(row).collect::<String>()))[0].starts_with(cause));
    assert!(read(include_bytes!("../workbooks/merged.xls"))[0].starts_with(cause));
}

#[test]
fn the_placeholder_zero_of_an_unevaluated_formula_is_refused() {
    let csv = "ref;to;amount;hold\nA;bob;1 EUR;<c><f>C2</f><v>0</v></c>";
    assert!(read(named_sheet("S", r#"<calcPr fullCalcOnLoad="1"/>"#, csv, ""))[0].contains("WITHOUT A SAVED VALUE"));
    assert_eq!(read(named_sheet("S", "<calcPr/>", csv, "")), ["A: alice pay bob 1 EUR"]);
}

#[test]
fn a_sheet_name_is_checked_like_a_title() {
    let file = named_sheet("Cancelled", "", "ref;to;amount\nA;bob;1 EUR", "");
    assert!(read(&file)[0].contains("is the sheet's name"));
    assert_eq!(read_with_settings(&file, "titles=ignore"), ["A: alice pay bob 1 EUR"]);
}
