//! Tests that memory use does not depend on a file's length.

use std::io::{Cursor, sink};

use trades::{LineStatus, review_trade_file, unpack};
use zip::CompressionMethod;

use crate::reading::{SAMPLE_MESSAGES, SAMPLE_TRADES, options, outcome};
use crate::workbooks::{oversized_workbooks, xlsx, xlsx_rows};

/// Returns the peak allocation, in bytes, while a file is reviewed and read and its response is written.
fn peak_bytes(file: &str) -> u64 {
    let settled = outcome(LineStatus::Settled, "done");
    let allocations = allocation_counter::measure(|| {
        let review = review_trade_file(Cursor::new(file), options()).unwrap();
        let mut response = review.response_writer(Cursor::new(file)).unwrap();
        for line in review.read_lines(Cursor::new(file)).unwrap() {
            line.unwrap().operation.unwrap();
            response.write_line(&settled, &mut sink()).unwrap();
        }
        response.finish(&mut sink()).unwrap();
    });
    allocations.bytes_max
}

#[test]
fn a_long_file_needs_no_more_memory_than_a_short_one() {
    let (header, rows) = SAMPLE_TRADES.split_once('\n').unwrap();
    let table = |times| format!("{header}\n{}{}", rows.repeat(times), "\n".repeat(times));
    assert!(peak_bytes(&table(5_000)) <= peak_bytes(&table(250)));
    assert!(peak_bytes(&SAMPLE_MESSAGES.repeat(500)) <= peak_bytes(&SAMPLE_MESSAGES.repeat(25)) + 1_024);
}

#[test]
fn columns_that_are_not_read_need_no_memory_for_each_row() {
    let table = |rows| {
        let row = |number| format!("{number},bob,1.50 USD,0,note {number},2027-01-02\n");
        "ref,to,amount,fee,extra,entered\n".to_owned() + &(100_000..100_000 + rows).map(row).collect::<String>()
    };
    // The first measurement may be higher, because it includes the initialisation of static lookup tables.
    assert!(peak_bytes(&table(2_000)) >= peak_bytes(&table(10_000)));
}

#[test]
fn a_long_workbook_needs_no_more_memory_than_a_short_one() {
    let peak_bytes = |times| {
        let rows = xlsx_rows("ref;to;amount;ccy") + &xlsx_rows("P;bob;<c><v>1.5</v></c>;USD").repeat(times);
        let (file, mut text) = (xlsx(&[("", &rows)], "", CompressionMethod::Stored), Vec::with_capacity(100 * times));
        let allocations = allocation_counter::measure(|| {
            let workbook = unpack(Cursor::new(&file), &mut text).unwrap();
            let review = workbook.review(Cursor::new(&text), options()).unwrap();
            assert_eq!(review.read_lines(Cursor::new(&text)).unwrap().count(), times);
        });
        allocations.bytes_max
    };
    assert!(peak_bytes(10_000) <= peak_bytes(2_000));
}

#[test]
fn a_decompression_bomb_is_refused_using_less_than_two_mebibytes_of_memory() {
    for (file, cause) in oversized_workbooks() {
        let allocations = allocation_counter::measure(|| {
            let found = unpack(Cursor::new(&file), sink()).unwrap_err().to_string();
            assert!(found.contains(cause), "{cause}: {found}");
        });
        assert!(allocations.bytes_max < 2 << 20, "{cause}: {}", allocations.bytes_max);
    }
}
