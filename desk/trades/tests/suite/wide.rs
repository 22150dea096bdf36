//! Tests that the cost of reading a table grows linearly with its number of columns, up to the column limit.

use zip::CompressionMethod;

use crate::reading::{read, read_with_settings};
use crate::workbooks::{xlsx, xlsx_rows};

/// Repeats a pattern, with `#` replaced by a counter.
fn repeat_with_counter(pattern: &str, count: usize) -> String {
    (0..count).map(|number| pattern.replace('#', &number.to_string())).collect()
}

fn payment_with_extra_columns(headings: &str, values: &str, count: usize) -> String {
    format!(
        "ref;to;amount;ccy{}\nP;bob;100.00;USD{}\n",
        repeat_with_counter(headings, count),
        repeat_with_counter(values, count)
    )
}

/// Asserts that the cost of `work` grows at most linearly with its argument. Allocations are measured instead of CPU
/// time, because they are deterministic.
fn assert_linear(case: &str, work: impl Fn(usize) -> Vec<String>) {
    let [_warm_up, narrow, wide] = [1, 125, 500].map(|count| allocation_counter::measure(|| drop(work(count))));
    assert!(
        wide.bytes_total < 5 * narrow.bytes_total && wide.count_total < 5 * narrow.count_total,
        "{case}: {narrow:?}, {wide:?}"
    );
}

#[test]
fn wide_tables_have_linear_cost() {
    for (headings, values) in
        [(";c#", ";12"), (";c#", ";101"), (";", ";1.5"), (";amount", ";7"), (";ccy;c#", ";USD;EUR")]
    {
        let table = |count| payment_with_extra_columns(headings, values, count);
        assert_linear(headings, |count| read(table(count)));
        assert_linear(headings, |count| read(xlsx(&[("", &xlsx_rows(&table(count)))], "", CompressionMethod::Stored)));
    }
    assert_linear("title", |count| {
        read(repeat_with_counter("k;", count) + "\n" + &payment_with_extra_columns("", "", 0))
    });
    assert_linear("mapping", |count| {
        read_with_settings(
            payment_with_extra_columns(";c#;d#", ";1.5;1", count),
            &format!("columns={}", repeat_with_counter("c#:ignore,", count)),
        )
    });
}

#[test]
fn a_wide_table_gets_a_limited_number_of_questions() {
    assert_eq!(read(payment_with_extra_columns(";c#", ";1.5", 500))[0].matches("is not read").count(), 100);
}

#[test]
fn a_row_that_is_too_wide_is_refused_with_the_limit() {
    assert_eq!(read(payment_with_extra_columns(";", ";", 16_396)), read(payment_with_extra_columns("", "", 0)));
    for (headings, values, cause) in [
        (";", ";", "line 1: the row has more than 16400 columns"),
        ("", ";", "line 2: the row has more than 16400 columns"),
        (";column#", ";", "line 1: the row exceeds 64 KiB"),
    ] {
        let found = read(payment_with_extra_columns(headings, values, 16_397)).concat();
        assert!(found.contains(cause), "{found}");
    }
}
