//! Tests ambiguities that are detected from the values in other columns and rows, regardless of their headings.

use crate::columns::{
    PAYMENT, TRADE_WITH_AMOUNT, TRADE_WITH_NET_AMOUNT, TRADE_WITH_PRICE, TWO_SIDED_TRADE, assert_all_contain,
    with_columns,
};
use crate::reading::{SAMPLE_MESSAGES, read, read_with_settings};

const BOND_TRADE: [&str; 2] = ["ref;side;cpty;qty;isin;price;ccy", "T;buy;bob;10000;X;103.05;EUR"];

/// Adds each `|`-separated set of columns to `base` in turn, and asserts that the result contains `expected`.
fn assert_each_column_gives(base: [&str; 2], columns: &str, expected: &'static str) {
    assert_all_contain(
        columns.split('|').map(|extra| (extra.to_owned(), read(with_columns(base, extra)).concat(), expected)),
    );
}

fn first_suggested_mapping(file: &str) -> String {
    read(file)[0].split("(columns=").nth(1).unwrap_or_default().split(')').next().unwrap().to_owned()
}

#[test]
fn a_price_without_a_unit_is_ambiguous_if_the_row_looks_like_a_bond() {
    let signs = "Market Value=10305.00|Market Value=10412.33|Wartość=10305|Order No=10305|Nominal=10000|Par Value=10000|\
        Clean Price=103.05|Accrued Interest=0.00|SecurityType=CORP|Asset Class=FI|Description=Bund 2.5% 15/02/2031|\
        Security Name=ACME 4.25 02/15/31|Papier=Reverse Convertible 2.5% 2031|Interest Rate=2.5";
    assert_each_column_gives(
        BOND_TRADE,
        signs,
        "rest of its row: read it as price in percent (columns=price:price_in_percent)",
    );
    assert_each_column_gives(BOND_TRADE, "Wartość=10412", "is not the amount that would settle");
    assert_each_column_gives(BOND_TRADE, "Name=Microsoft Corp|Row=103|Market Value=1030500.00", "T: alice 1030500");
    assert!(read(BOND_TRADE.join("\n").replace(";X;", ";XS0000000009;"))[0].contains("may be in per cent"));
    assert!(
        read_with_settings(with_columns(BOND_TRADE, "Accrued=1.50"), "columns=accrued:added_amount")[0]
            .contains("per cent")
    );
}

#[test]
fn a_row_without_an_amount_is_ambiguous_if_another_row_has_a_percentage_price() {
    let file = |amount| {
        format!(
            "ref;side;cpty;qty;isin;price;net amount;ccy\nA;buy;bob;5000;X;103.05;;EUR\nB;buy;bob;5000;X;103.05;{amount};EUR"
        )
    };
    assert!(read(file("5152.50"))[0].starts_with("refused: line 2: \"103.05\" in column \"price\" may be in per cent"));
    assert!(read_with_settings(file("5152.50"), "columns=price:price_in_percent")[0].starts_with("A: alice 5152.5"));
    assert!(read(file("515250.00"))[0].starts_with("A: alice 515250"));
}

#[test]
fn a_cancellation_or_hold_anywhere_in_a_remark_blocks_the_row() {
    let remarks = "Comment=Trade was cancelled by client|Notes=Client cancelled|Description=Cancel per client request|\
        Comment=CXL - see Z-2|Text=CANCEL BUY 10 BUND|Memo=Please hold|Note=This trade is on hold|Bemerkung=Storno zu Z-0|\
        X=the client has cancelled this one";
    assert_each_column_gives(TRADE_WITH_NET_AMOUNT, remarks, "may mean that the row is not to be settled");
}

#[test]
fn a_future_date_in_an_unmapped_column_is_reported_as_ambiguous() {
    let dates = "Release Date=2099-01-01|Market Settlement=2099-01-01|Trader=2099-01-01|Name=2099-01-01|Settlement Cycle=2|\
        Settlement Days=30|Due=30 days|ISD=270115|ISD=72700|Settles=Jan 15|Kiedy=270120|Kiedy=46407|Kiedy=Jan 20|Kiedy=30 days|\
        Note=please settle on 20 January 2027|Note=value T+2";
    assert_each_column_gives(TRADE_WITH_NET_AMOUNT, dates, "may be a later settlement date");
}

#[test]
fn a_column_that_contradicts_its_row_is_reported_as_ambiguous() {
    let nothing = "Remaining Qty=0|Open Quantity=0|Filled Qty=0|Unsettled Amount=0.00";
    assert_each_column_gives(TRADE_WITH_NET_AMOUNT, nothing, "nothing is left to settle");
    assert_each_column_gives(
        TRADE_WITH_NET_AMOUNT,
        "Movement=DELI|Ruch=Deliver|Type=Sell Short|X=Short Sell",
        "the opposite direction",
    );
    let others = "Filled=4|Instruction Type=DFP|X=RFP|Trans Code=REV|Trans Code=ZZ|Function=PREA|Event Type=Trade Bust|\
        Event Type=Novation|Stato=Sospeso|Toestand=Geannuleerd|Статус=Отменена|状態=取消|Κατάσταση=Άκυρη|Original Trade ID=Z-0|\
        Orig Ref=Z-0|Payable=1200|Controvalore=1200|Kwota=1200|Conto=FUND-B|Book=FUND-B|ExecType=H|\
        Method=Against no payment|Linked Ref=Z-0|Balance Due=500.00|Environment=UAT";
    assert_each_column_gives(TRADE_WITH_NET_AMOUNT, others, "is not read, and ");
    assert_each_column_gives(
        PAYMENT,
        "Type=Credit note|Type=Direct Debit|Type=Deposit",
        "not an ordinary trade or payment",
    );
}

#[test]
fn harmless_extra_columns_do_not_block_settlement() {
    let harmless = "Settlement Type=DVP|Delivery Type=DVP|Instruction Type=DVP|Movement=RECE|Movement=Receive|Type=Buy to cover|\
        Status=Pending Settlement|Status=Ready to settle|Status=Fully Filled|Status=Accepted|Status=MACH|State=NY;City=Albany|\
        Currency Rate=1|Open/Close=C|Solicited=Y|Duration=4.52|Price=99.70;TTF=3.00|Price=99.70;Abgabe=3.00|Call Date=2030-01-01|\
        Expiry=2030-01-01|Description=Bund 2.5% 15/02/2031|Original Ref=T|Leaves Qty=0|Other Amount=0.00|Filled=10|Order Type=Stop|\
        Settlement Cycle=2;Value Date=2027-01-14|Note=held to maturity|Note=not cancelled|Order No=1100|Kwota=1000|\
        Trade Time=10:22:45|Created=10:11:59|Created=2027-01-14 10:11:59";
    assert_each_column_gives(TRADE_WITH_NET_AMOUNT, harmless, "T: alice 1000.00 EUR <> bob 10 X");
    assert_each_column_gives(
        PAYMENT,
        "Type=SEPA Credit Transfer|Payment Type=Wire|Note=rent until 31.01.2027",
        "P: alice pay",
    );
    let ambiguous = "Status=Settlement done|Status=Pending approval|Status=Partially filled|Status=Pending release";
    assert_each_column_gives(TRADE_WITH_NET_AMOUNT, ambiguous, "answer columns=status:ignore");
    let codes = "ref;to;amount;desk\nA;bob;1000 EUR;1100\nB;bob;5000 EUR;1100";
    assert_eq!(read(codes).len(), 2);
}

#[test]
fn the_most_likely_meaning_is_offered_first() {
    let priced =
        |heading| TRADE_WITH_PRICE.join("\n").replace("price", heading).replace("ref;", "x;ref;").replace("T;", "a;T;");
    for (file, choice) in [
        (priced("Price (p)"), "price_p:price_in_hundredths"),
        (priced("Clean Price"), "clean_price:price_in_percent"),
        (priced("Avg Price"), "avg_price:price_per_unit"),
        (with_columns(TRADE_WITH_AMOUNT, "Commission=5.00"), "commission:charge"),
        (with_columns(TRADE_WITH_AMOUNT, "Accrued=5.00"), "accrued:added_amount"),
        (with_columns(TRADE_WITH_AMOUNT, "Beta=1.25"), "beta:ignore"),
    ] {
        assert_eq!(first_suggested_mapping(&file), choice);
    }
}

#[test]
fn a_charge_is_added_to_buys_and_deducted_from_sells() {
    let file = with_columns(TRADE_WITH_AMOUNT, "Fee=5.00") + "U;sell;bob;10;X;1000.00;EUR;5.00";
    assert_eq!(
        read_with_settings(file, "columns=fee:charge"),
        ["T: alice 1005.0 EUR <> bob 10 X", "U: alice 10 X <> bob 995.0 EUR"]
    );
    assert!(
        read_with_settings(with_columns(TWO_SIDED_TRADE, "Fee=5.00"), "columns=fee:charge")[0]
            .contains("which party pays it")
    );
}

#[test]
fn a_held_row_needs_no_valid_settlement_date() {
    assert_eq!(
        read(with_columns(TRADE_WITH_AMOUNT, "Status=on hold;Value Date=TBD")),
        ["T: alice 1000.00 EUR <> bob 10 X held"]
    );
    assert!(read(with_columns(TRADE_WITH_AMOUNT, "Value Date=TBD"))[0].contains("is not a date"));
}

#[test]
fn a_row_for_an_incoming_payment_is_not_read_as_an_outgoing_payment() {
    let incoming = "Pay/Receive=Receive|Pay/Receive=R|Pay/Rec=Rec|P/R=R|Type=Receivable|Type=Collection|Pay Leg=Receive|Note=Incoming";
    assert_each_column_gives(PAYMENT, incoming, "may mean the opposite direction");
    assert_each_column_gives(PAYMENT, "Pay/Receive=Pay|P/R=P|Type=Payable|Capacity=P", "P: alice pay bob");
    let directed = with_columns(PAYMENT, "Direction=Out").replace("to;", "cpty;");
    assert_eq!(first_suggested_mapping(&directed), "direction:debit_credit");
    assert_eq!(read_with_settings(directed, "columns=direction:debit_credit"), ["P: alice pay bob 1000.00 EUR"]);
}

#[test]
fn a_column_that_suggests_minor_units_is_reported_as_ambiguous() {
    assert_each_column_gives(PAYMENT, "Unit=cents|Decimals=2|X=pence", "may change what the numbers of the row mean");
}

#[test]
fn rows_with_the_same_reference_are_not_duplicates_if_a_date_or_an_id_differs() {
    let read_repeated = |heading: &str, [one, other]: [&str; 2]| {
        read(format!("ref;to;amount;{heading}\nR;bob;7 EUR;{one}\nS;bob;7 EUR;{one}\nR;bob;7 EUR;{other}")).concat()
    };
    assert!(
        read_repeated("Value date", ["2026-11-01", "2026-12-01"])
            .starts_with("refused: line 4: the row would repeat line 2")
    );
    assert!(read_repeated("Exec ID", ["E1", "E2"]).contains("(columns=exec_id:reference,ref:ignore)"));
    for (heading, values) in [("Exec ID", ["E1", "E1"]), ("Row", ["1", "3"]), ("Value date", ["2026-11-01", ""])] {
        assert!(read_repeated(heading, values).starts_with("R: alice pay"), "{heading}");
    }
    let split = "TxId;Common ID;to;amount\nS1;B;bob;1 EUR\nS2;B;bob;1 EUR";
    assert_eq!(first_suggested_mapping(split), "tx_id:reference,common_id:ignore");
    assert!(read_with_settings(split, "columns=txid:ignore")[0].contains("would repeat line 2"));
    assert_each_column_gives(
        PAYMENT,
        "Common Reference=C|Common ID=C|Trade ID=C",
        "under two references settles twice",
    );
}

#[test]
fn a_reference_that_a_spreadsheet_may_have_altered_is_reported_as_ambiguous() {
    let read_references = |references: &str| {
        read(references.split('|').fold("ref;to;amount".to_owned(), |file, it| file + "\n" + it + ";bob;1 EUR"))
    };
    for references in ["2026122300000010", "2026.10", "2026.1", "'000999"] {
        assert!(read_references(references)[0].contains("(columns=ref:reference_as_written)"), "{references}");
    }
    assert_eq!(read_references("2026122300000010|2026122300000011").len(), 2);
}

#[test]
fn a_file_that_ends_within_an_amount_is_refused() {
    let truncated = "ref,to,ccy,amount,status\nA,bob,EUR,10.00,new\nB,bob,EUR,12";
    assert!(read(truncated)[0].starts_with("refused: line 3: the file may be truncated"));
    for complete in [format!("{truncated}\n"), format!("{truncated},"), truncated.replace(",new", "")] {
        assert_eq!(read(complete).len(), 2);
    }
}

#[test]
fn a_dash_after_the_decimal_mark_means_zero_cents() {
    assert_eq!(read("ref;to;amount;ccy\nP;bob;1'500.-;CHF"), ["P: alice pay bob 1500.00 CHF"]);
}

#[test]
fn a_cancellation_remark_blocks_an_iso_message() {
    let read_with_remark = |text: &str| {
        let remark = format!("<SttlmInstrPrcgAddtlDtls>{text}</SttlmInstrPrcgAddtlDtls></TradDtls>");
        read(SAMPLE_MESSAGES.replace("</TradDtls>", &remark))
    };
    assert!(
        read_with_remark("DO NOT SETTLE - cancelled")[0].contains("may mean that the instruction is not to be settled")
    );
    assert_eq!(read_with_remark("with thanks"), read(SAMPLE_MESSAGES));
}
