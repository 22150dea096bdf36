//! Tests that each number and date in a trade file is read exactly, reported as ambiguous, or refused with a reason.

use trades::{DateOrder, DecimalMark, TradeFileReadOptions};

use crate::reading::{options, read, read_with_options};

fn payments(amounts: &[&str]) -> String {
    let rows: String = amounts.iter().map(|amount| format!("P;bob;{amount};USD\n")).collect();
    format!("reference;to;amount;currency\n{rows}")
}

fn payments_with_dates(dates: &[&str]) -> String {
    let rows: String = dates.iter().map(|date| format!("P;bob;1 USD;{date}\n")).collect();
    format!("reference;to;amount;value date\n{rows}")
}

#[test]
fn a_number_is_exact_or_refused_with_its_cause() {
    for (text, expected) in [
        ("1,234.50", "bob 1234.50 USD"),
        ("1.234,50", "bob 1234.50 USD"),
        ("1 234,5", "bob 1234.5 USD"),
        ("1\u{a0}234\u{a0}567", "bob 1234567 USD"),
        ("1\u{202f}234,500", "bob 1234.500 USD"),
        ("1'234.50", "bob 1234.50 USD"),
        ("1.234.567", "bob 1234567 USD"),
        ("12,34,567.00", "bob 1234567.00 USD"),
        ("0,500", "bob 0.500 USD"),
        ("1234.567", "bob 1234.567 USD"),
        (".5", "bob 0.5 USD"),
        ("$1,234.50", "bob 1234.50 USD"),
        ("USD 1 234.50", "bob 1234.50 USD"),
        ("5 usd@bank", "bob 5 usd@bank"),
        ("=\"12\"", "bob 12 USD"),
        ("12 €", "both in EUR and in USD"),
        ("1.5 m", "both in m and in USD"),
        ("5%", "both in % and in USD"),
        ("5k", "is not a number"),
        ("1,23,4", "is not a number"),
        ("1 2", "is not a number"),
        ("1.2E+11", "scientific notation"),
        ("1,2E+11 USD", "scientific notation"),
        ("#####", "spreadsheet error"),
        ("#REF!", "spreadsheet error"),
        ("-5", "is negative"),
        ("(5.00)", "is negative"),
        ("0,00", "not above zero"),
        ("", "amount: is empty"),
    ] {
        let found = read(payments(&[text])).concat();
        assert!(found.contains(expected), "{text}: {found}");
    }
}

#[test]
fn an_ambiguous_number_is_refused_unless_other_rows_or_an_option_resolve_it() {
    let question = "refused: line 2: \"1,500\" in column \"amount\" is ambiguous: \
                    1500 (decimal_mark=point) or 1.5 (decimal_mark=comma)";
    assert_eq!(read(payments(&["1,500", "7"])), [question]);
    assert_eq!(read(payments(&["1,500", "2.50", "2,50"])), [question]);
    assert_eq!(read(payments(&["1,500", "2.50"]))[0], "P: alice pay bob 1500 USD");
    assert_eq!(read(payments(&["1,500", "1.000.000"]))[0], "P: alice pay bob 1.500 USD");
    let explicit = TradeFileReadOptions { decimal_mark: Some(DecimalMark::Comma), ..options() };
    let found = read_with_options(payments(&["1.500", "2.50"]), explicit);
    assert_eq!(found, ["P: alice pay bob 1500 USD", "P: amount: \"2.50\" does not match decimal_mark=comma"]);
}

#[test]
fn common_date_formats_are_recognised() {
    let forms = "2027-04-23|2027/4/23|20270423|23.04.2027|23/4/27|4/23/2027|23-Apr-27|April 23rd, 2027|23. April 2027|\
                 Friday, 23 April 2027|23 avr. 2027|2027-04-23T10:00:00Z|4/23/2027 9:30 AM|23APR2027";
    for text in forms.split('|') {
        assert_eq!(read(payments_with_dates(&[text])), ["P: alice pay bob 1 USD on 2027-04-23"], "{text}");
    }
    for due in ["2027-01-15", "01/01/2027", ""] {
        assert_eq!(read(payments_with_dates(&[due])), ["P: alice pay bob 1 USD"]);
    }
    for (text, cause) in [
        ("46500", "date serial number"),
        ("31/02/2027", "not a date"),
        ("T+2", "not a date"),
        ("27-04-23", "four digits"),
    ] {
        assert!(read(payments_with_dates(&[text])).concat().contains(cause), "{text}");
    }
}

#[test]
fn an_ambiguous_date_is_refused_unless_other_rows_or_an_option_resolve_it() {
    let question = read(payments_with_dates(&["03/04/2027"])).concat();
    assert!(question.ends_with("3 April 2027 (date_order=dmy) or 4 March 2027 (date_order=mdy)"), "{question}");
    assert!(read(payments_with_dates(&["03/04/2027", "13/04/2027"]))[0].ends_with("2027-04-03"));
    let explicit = TradeFileReadOptions { date_order: Some(DateOrder::MonthFirst), ..options() };
    assert!(read_with_options(payments_with_dates(&["03/04/2027"]), explicit)[0].ends_with("2027-03-04"));
}

#[test]
fn a_row_is_read_unambiguously_or_refused() {
    for (file, expected) in [
        ("ref,b/s,cpty,nominal,isin,price,ccy\nT,S,bob,2000,X,99.5%,USD", "T: alice 2000 X <> bob 1990.0 USD"),
        (
            "ref,b/s,cpty,nominal,isin,price %,ccy\nT,S,bob,2000,X,99.5,USD",
            "T: alice 2000 X <> bob 1990.0 USD",
        ),
        ("ref,b/s,cpty,nominal,isin,price,ccy\nT,S,bob,2000,X,99.5,USD", "may be a percentage"),
        (
            "ref,action,cpty,qty,isin,price,Net amount (EUR)\nT,buy,bob,2,X,5,10.20",
            "T: alice 10.20 EUR <> bob 2 X",
        ),
        ("ref,side,cpty,qty,isin,amount\nT,short,bob,2,X,5 USD", "neither buy nor sell"),
        ("ref,side,cpty,qty,isin,amount\nT,buy,bob,2,X,$5", "does not specify an asset"),
        ("ref,counterparty,deliver,receive\nT,bob,1 USD,5 912828XG0", "T: alice 1 USD <> bob 5 912828XG0"),
        ("ref,counterparty,deliver,receive\nT,bob,1 USD,", "receive: is empty"),
        ("ref,to,currency,amount\nP,bob,USD,1,000.50", "more cells than the header"),
        ("ref,to,amount\n1.23457E+11,bob,1 USD", "scientific notation"),
        ("ref,to,amount\n12E45,bob,1 USD", "12E45: alice pay"),
        ("ref,to,amount\n,bob,1 USD", "ref: is empty"),
        ("ref,to,amount\nP;bob;1 USD", "to: is empty"),
        ("ref,to,amount\nP,Total,1 USD", "P: alice pay Total 1 USD"),
        ("ref,to,amount,status\nP,bob,1 USD,Cancelled", "1 USD cancelled"),
        ("ref,to,amount,status\nP,bob,1 USD,Draft", "not to be settled"),
        ("ref,to,amount,status\nP,bob,1 USD,Confirmed", "bob 1 USD"),
        ("ref,counterparty,deliver,recieve\nT,bob,5 BOND,502.50 USD", "no column \"receive\""),
        ("ref,side,cpty,qty,symbol,price,ccy\nT,buy,bob,100,X,250,GBp", "means hundredths"),
        ("ref,to,amount,currency,settlement currency\nP,bob,100,EUR,USD", "both in EUR and in USD"),
        ("ref,to,settlement amount,currency,settlement currency\nP,bob,100,EUR,USD", "bob 100 USD"),
        ("ref,to,currency,amount,note\nP,bob,USD,1,500.00,", "more cells than the header"),
        ("ref,to,currency,amount,note\nP,bob,USD,15,late,", "bob 15 USD"),
        ("ref,to,amount,note\nP,bob,1 USD,\"a\nQ,bob,1 USD,b\"", "misplaced quotation mark"),
        ("ref,kind,cpty,pieces,product,amount\nT,Sell,bob,5,BOND,1 USD", "indicates a buy or a sell"),
        ("ref,cpty,pieces,security,amount\nT,bob,5,BOND,100", "no column for the parties"),
        ("ref,from,to,amount\nP,,bob,1 USD", "from: is empty"),
    ] {
        let found = read(file).concat();
        assert!(found.contains(expected), "{file}: {found}");
    }
}
