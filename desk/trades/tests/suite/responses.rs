//! Tests the response file, which repeats the rows of a CSV trade file with their results.

use trades::LineStatus;

use crate::reading::{outcome, read, write_response};

#[test]
fn a_response_preserves_rows_dialect_and_encoding_and_replaces_earlier_results() {
    let file = b"sep=;\r\nM\xe4rz\r\n\r\nRef;To;Amount;Note\r\nP;bob;1,50 USD\r\nTotal;;1,50\r\n";
    let failed = write_response(file, &outcome(LineStatus::Failed, "n\u{e4}; no"));
    let expected =
        b"sep=;\r\nM\xe4rz\r\n\r\nRef;To;Amount;Note;result;result_code;result_detail;result_transaction\r\n\
                     P;bob;1,50 USD;;failed;307;\"n\xe4; no\";\r\nTotal;;1,50\r\n";
    assert_eq!(failed, expected);
    let open = outcome(LineStatus::AwaitingCounterparty, "waits");
    assert_eq!(write_response(failed, &open), write_response(file, &open));
}

#[test]
fn result_details_are_escaped_against_formula_injection() {
    for (detail, expected) in [("=1+1", ",'=1+1,"), ("\t@A1", ", '@A1,"), ("a;-1", ",a;'-1,"), ("T-1", ",T-1,")] {
        let response = write_response("ref,to,amount\nP,bob,1 USD", &outcome(LineStatus::Failed, detail));
        assert!(String::from_utf8(response).unwrap().ends_with(&format!("{expected}\n")), "{detail}");
    }
}

#[test]
fn a_row_with_surplus_cells_also_fails_when_the_response_is_resubmitted() {
    let response = write_response("ref,to,currency,amount\nP,bob,USD,1,000.50", &outcome(LineStatus::Failed, "no"));
    assert!(read(response)[0].contains("more cells"));
}
