//! Tests title lines in a trade file that change the meaning of its rows, and files that contradict a saved mapping.

use trades::{FileMapping, NamedMapping, TradeFileReadOptions};

use crate::columns::assert_all_contain;
use crate::reading::{options, read, read_with_options, read_with_settings};

const HEADER: &str = "ref,to,amount,ccy";
const EXPECTED_PAYMENT: &str = "P: alice pay bob 10.00 EUR";

fn file_with_title(title: &str) -> String {
    format!("{title}\n{HEADER}\nP,bob,10.00,EUR\n")
}

fn options_with_saved_mapping(header: &str, option: &str, value: &str) -> TradeFileReadOptions {
    let mut settings = FileMapping::default();
    settings.set_option(option, value).unwrap();
    let header = header.split(',').map(str::to_owned).collect();
    TradeFileReadOptions {
        saved_mappings: vec![NamedMapping { name: "bank".to_owned(), header, settings }],
        ..options()
    }
}

#[test]
fn a_later_date_or_another_party_in_a_title_raises_a_question() {
    let (later, other) = ("may be a later settlement date", "may mean that the rows belong to");
    for (title, reason) in [
        ("Settlement date: 2099-01-15", later),
        ("Value date,15.01.2099", later),
        ("Run of 20 January 2027", later),
        ("Settlement: T+2", later),
        ("Account: carol", other),
        ("Account,carol", other),
        ("Statement for Carol (4711)", other),
        ("Account: bob", other),
    ] {
        let (above, row) = (file_with_title(title), "P,bob,10.00,EUR");
        for file in [format!("{HEADER}\n{title}\n{row}"), format!("{HEADER}\n{row}\n{title}"), above.clone()] {
            assert!(read(&file)[0].contains(reason), "{file}: {:?}", read(&file));
        }
        assert_eq!(read_with_settings(above, "titles=ignore"), [EXPECTED_PAYMENT]);
    }
}

#[test]
fn an_ordinary_title_raises_no_question() {
    let titles = "Account: alice|Printed 15/01/2027 09:30|Value date,14.01.2027|Prepared by carol|Payments to bob|\
        Bund 2.5% 15/02/2031|Payments excluding cancelled ones|Page 1 of 12|Printed 2 Jan 2027 17:11:45|\
        Branch 10 11 45|All amounts in EUR|Trades to be settled today";
    let dated = "Period to 31.01.2027\nref,to,amount,ccy,value date\nP,bob,10.00,EUR,2027-01-14".to_owned();
    let named = "Account: carol\nref,from,to,amount,ccy\nP,alice,bob,10.00,EUR".to_owned();
    let files = titles.split('|').map(file_with_title).chain([dated, named, file_with_title("") + "Total bob,,10.00"]);
    assert_all_contain(files.map(|file| (file.clone(), read(file).concat(), EXPECTED_PAYMENT)));
}

#[test]
fn a_saved_mapping_does_not_suppress_a_clear_warning_in_a_title() {
    let ignoring = || options_with_saved_mapping(HEADER, "titles", "ignore");
    for title in ["Draft v2", "Carol statement", "Period to 31.01.2027"] {
        assert_eq!(read_with_options(file_with_title(title), ignoring()), [EXPECTED_PAYMENT]);
    }
    for title in ["Cancelled trades", "Account: carol", "Value date: 2099-01-15", "in thousands"] {
        assert!(read_with_options(file_with_title(title), ignoring())[0].starts_with("refused: line 1"), "{title}");
    }
}

#[test]
fn a_saved_thousands_scale_needs_a_confirming_title_or_explicit_selection() {
    let thousands = || options_with_saved_mapping(HEADER, "columns", "amount:amount_in_thousands");
    assert!(read_with_options(file_with_title("in thousands"), thousands())[0].contains("bob 10000"));
    assert!(
        read_with_options(file_with_title(""), thousands())[0].contains("they are as written (columns=amount:amount)")
    );
    let named = TradeFileReadOptions { selected_mapping: thousands().saved_mappings.pop(), ..options() };
    assert!(read_with_options(file_with_title(""), named)[0].contains("bob 10000"));
}

#[test]
fn a_file_that_contradicts_a_saved_convention_raises_a_question() {
    let numbers = |second| format!("{HEADER}\nA,bob,1.500,EUR\nB,bob,{second},EUR");
    let mut comma = options_with_saved_mapping(HEADER, "decimal_mark", "comma");
    assert_eq!(read_with_options(numbers("2"), comma.clone())[0], "A: alice pay bob 1500 EUR");
    assert!(read_with_options(numbers("2.50"), comma.clone())[0].contains("saved mapping: 1.5 (decimal_mark=point)"));
    comma.mapping_overrides.set_option("decimal_mark", "point").unwrap();
    assert_eq!(read_with_options(numbers("2.50"), comma).len(), 2);
    let dates = "ref,to,amount,date\nA,bob,1 EUR,12/01/2026\nB,bob,1 EUR,12/28/2026";
    assert!(
        read_with_options(dates, options_with_saved_mapping("ref,to,amount,date", "date_order", "dmy"))[0]
            .contains("contradict the saved")
    );
}

#[test]
fn a_party_name_starting_with_total_is_not_a_totals_row() {
    assert_eq!(
        read(file_with_title("") + ",Total SE,5.00,EUR\n,Total,15.00,EUR"),
        [EXPECTED_PAYMENT, ": ref: is empty"]
    );
}

#[test]
fn a_unit_or_a_warning_in_a_title_raises_a_question() {
    let titles = "Amounts in cents|Amounts in minor units|Amounts in EUR m|Amounts in k€|All amounts in USD|Incoming payments|\
        Report of cancelled trades for December 2026|Trades settled on 23 December|COPY - for information only|\
        Trade confirmation (duplicate)";
    let priced = |title: &str| format!("{title}\nref,side,cpty,qty,isin,price,ccy\nT,buy,bob,10,X,99.50,EUR");
    let files = titles.split('|').map(file_with_title).chain(["Prices in % of par", "Prices in pence"].map(priced));
    let files = files.chain([format!("{HEADER}\n,,(EUR m),cents\nP,bob,10.00,EUR")]);
    assert_all_contain(files.map(|file| (file.clone(), read(file).concat(), "(titles=ignore)")));
    assert!(read(format!("{HEADER}\n,,(000),EUR\nP,bob,10.00,EUR"))[0].contains("they are in thousands"));
    assert!(read_with_settings(priced("Prices in % of par"), "columns=price:price_in_percent")[0].contains("9.95"));
}

#[test]
fn a_totals_row_must_equal_the_sum_of_the_payments_above() {
    for rest in ["Total,,9999.00", ",,7.00,EUR"] {
        assert!(
            read(file_with_title("") + rest)[0].contains("is skipped as a totals row, but does not equal"),
            "{rest}"
        );
    }
    for rest in ["Subtotal,,10\nQ,bob,5.50,EUR\nSubtotal,,5.50\n,,15.50,EUR", "Q,bob,5,USD\nTotal,,10,EUR"] {
        assert_eq!(read(file_with_title("") + rest).len(), 2, "{rest}");
    }
}
