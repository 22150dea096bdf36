//! Tests that memory use does not depend on a file's length.

use std::io::{Cursor, sink};

use trades::{LineStatus, review, unpack};
use zip::CompressionMethod;

use crate::reading::{MESSAGES, TRADES, options, outcome};
use crate::workbooks::{oversized, xlsx, xlsx_rows};

/// Returns the peak allocation, in bytes, while a file is reviewed and read and its response is written.
fn bytes_max(file: &str) -> u64 {
    let settled = outcome(LineStatus::Settled, "done");
    let counted = allocation_counter::measure(|| {
        let review = review(Cursor::new(file), options()).unwrap();
        let mut answer = review.answer(Cursor::new(file)).unwrap();
        for line in review.read(Cursor::new(file)).unwrap() {
            line.unwrap().order.unwrap();
            answer.line(&settled, &mut sink()).unwrap();
        }
        answer.finish(&mut sink()).unwrap();
    });
    counted.bytes_max
}

#[test]
fn a_long_file_needs_no_more_memory_than_a_short_one() {
    let (header, rows) = TRADES.split_once('\n').unwrap();
    let table = |times| format!("{header}\n{}{}", rows.repeat(times), "\n".repeat(times));
    assert!(bytes_max(&table(5_000)) <= bytes_max(&table(250)));
    assert!(bytes_max(&MESSAGES.repeat(500)) <= bytes_max(&MESSAGES.repeat(25)) + 1_024);
}

#[test]
fn columns_that_are_not_read_need_no_memory_for_each_row() {
    let table = |rows| {
        let row = |number| format!("{number},bob,1.50 USD,0,note {number},2027-01-02\n");
        "ref,to,amount,fee,extra,entered\n".to_owned() + &(100_000..100_000 + rows).map(row).collect::<String>()
    };
    // the first run also builds the static tables
    assert!(bytes_max(&table(2_000)) >= bytes_max(&table(10_000)));
}

#[test]
fn a_long_workbook_needs_no_more_memory_than_a_short_one() {
    let bytes_max = |times| {
        let rows = xlsx_rows("ref;to;amount;ccy") + &xlsx_rows("P;bob;<c><v>1.5</v></c>;USD").repeat(times);
        let (file, mut text) = (xlsx(&[("", &rows)], "", CompressionMethod::Stored), Vec::with_capacity(100 * times));
        let counted = allocation_counter::measure(|| {
            let workbook = unpack(Cursor::new(&file), &mut text).unwrap();
            let review = workbook.review(Cursor::new(&text), options()).unwrap();
            assert_eq!(review.read(Cursor::new(&text)).unwrap().count(), times);
        });
        counted.bytes_max
    };
    assert!(bytes_max(10_000) <= bytes_max(2_000));
}

#[test]
fn a_workbook_that_unpacks_to_too_much_is_refused_within_two_mebibytes() {
    for (file, cause) in oversized() {
        let counted = allocation_counter::measure(|| {
            let found = unpack(Cursor::new(&file), sink()).unwrap_err().to_string();
            assert!(found.contains(cause), "{cause}: {found}");
        });
        assert!(counted.bytes_max < 2 << 20, "{cause}: {}", counted.bytes_max);
    }
}
