//! Tests the unmapped columns of a trade file. A harmless column is only listed as unread. Any other column raises a
//! question for the user, which a column mapping resolves.

use trades::{FileMapping, NamedMapping, ReviewFault, TradeFileReadOptions};

use crate::reading::{options, read, read_with_options, read_with_settings, review_file};

pub(crate) const TRADE_WITH_AMOUNT: [&str; 2] = ["ref;side;cpty;qty;isin;amount;ccy", "T;buy;bob;10;X;1000.00;EUR"];
pub(crate) const TRADE_WITH_NET_AMOUNT: [&str; 2] =
    ["ref;side;cpty;qty;isin;net amount;ccy", "T;buy;bob;10;X;1000.00;EUR"];
pub(crate) const TRADE_WITH_PRICE: [&str; 2] = ["ref;side;cpty;qty;isin;price;ccy", "T;buy;bob;10;X;100.00;EUR"];
pub(crate) const TWO_SIDED_TRADE: [&str; 2] = ["ref;buyer;seller;qty;isin;amount;ccy", "T;alice;bob;10;X;1000.00;EUR"];
pub(crate) const PAYMENT: [&str; 2] = ["ref;to;amount;ccy", "P;bob;1000.00;EUR"];
const INSTRUCTION: [&str; 2] = ["action;ref;party;counterparty;deliver", "pay;P;alice;bob;1000.00 EUR"];

/// Appends extra columns, written as `Fee=1.50;Note=late`, to a one-row table.
pub(crate) fn with_columns([header, row]: [&str; 2], extra: &str) -> String {
    let (headings, values): (Vec<_>, Vec<_>) = extra.split(';').map(|column| column.split_once('=').unwrap()).unzip();
    format!("{header};{}\n{row};{}\n", headings.join(";"), values.join(";"))
}

/// Asserts that every result contains its expected text, and reports all failures together.
pub(crate) fn assert_all_contain(cases: impl IntoIterator<Item = (String, String, &'static str)>) {
    let failures = cases.into_iter().filter(|(_, found, expected)| !found.contains(expected));
    let failures: Vec<String> =
        failures.map(|(file, found, expected)| format!("{file}\n  is {found}\n  not {expected}")).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn each_regression_file_gives_its_expected_result() {
    let bond = include_str!("../cases/bond-price-percent.csv");
    let cash = include_str!("../cases/cash-column-ignored.csv");
    let account = include_str!("../cases/account-column-ignored.csv");
    let dated = include_str!("../cases/date-column-ignored.csv");
    let two_assets = include_str!("../cases/ticker-outranks-isin.csv");
    assert!(read(bond)[0].starts_with("refused: line 2: \"5152.50\" in column \"principal\" is not read"));
    for setting in ["columns=principal:net_amount", "columns=price:price_in_percent"] {
        assert!(read_with_settings(bond, setting)[0].starts_with("BP-1: alice 5152.5"));
    }
    assert_eq!(read(cash), ["CC-1: alice 10085.00 EUR <> bob 100 DE0001102580"]);
    assert_eq!(read(dated), ["DC-1: alice 1000.00 EUR <> bob 10 DE0001102580 on 2099-01-15"]);
    assert!(
        read(account)[0]
            .contains("read it as party (columns=account:party) or ignore this column (columns=account:ignore)")
    );
    assert_eq!(
        read_with_settings(account, "columns=Account:party"),
        ["AC-1: carol 1000.00 EUR <> bob 10 DE0001102580"]
    );
    assert_eq!(
        read(two_assets),
        ["TI-1: isin: \"DE0001102580\" and ticker: \"BOND\" are different assets: correct one of them"]
    );
    let last_words =
        |file| read(file).iter().map(|line| line.rsplit(' ').next().unwrap().to_owned()).collect::<Vec<_>>();
    assert_eq!(last_words(include_str!("../cases/cancel-column-ignored.csv")), ["cancelled", "held", "held"]);
    assert_eq!(
        last_words(include_str!("../cases/amend-action.csv")),
        ["cancelled", "cancelled", "held", "held", "cancelled"]
    );
}

#[test]
fn an_ordinary_export_raises_no_question() {
    let common_columns = "Trade Date=2027-01-13|Trader=carol|Venue=XLON|Comment=call carol if it is cancelled by 2099-01-01|Status=Confirmed|\
        Settlement Status=New|Match Status=Matched|Security Name=Reverse Convertible|Book=RATES-1|Order ID=20270001|\
        Created=2027-01-15 09:30:00|Execution Time=09:30:00|Version=1|Cancelled=N|On Hold=false|Reversal Flag=0|Fee=0.00|Commission=|\
        Approved=Y|Approved by=carol|Type=Outright|Broker=XYZ Ltd|Counterparty LEI=5493001KJTIIGC8Y1R12|Counterparty Account=77|\
        Bemerkung=für März|Händler=Jörg|Commentaire=merci|Observaciones=nada|=|=note|Fecha de operación=13/01/2027|Row=7|\
        Exchange=XETRA|Notes=Cancellation fee for May|Account=alice|Original Ref=|Settlement Type=Regular|Country=IN|Capacity=Agent|\
        Payment Method=Wire|Value Time=10:00|Settlement Location=Euroclear|Invoice Date=2027-01-02|Cost Center=4711|Department=Sales|\
        Tax ID=123456|Entered on=2027-01-02";
    let mut cases: Vec<_> = [TRADE_WITH_AMOUNT, TRADE_WITH_PRICE, TWO_SIDED_TRADE, PAYMENT, INSTRUCTION]
        .into_iter()
        .flat_map(|base| common_columns.split('|').map(move |extra| (base, extra)))
        .collect();
    let net = "Price=99.00;Commission=10.00|Gross Amount=990.00;Fees=4.00;Tax=6.00|Price=98.50|Amount=990.00;Fee=10.00|\
               Accrued Interest=12.00|Price=120;Price Currency=USD;FX Rate=0.8333|Maturity Date=2031-02-15;Coupon=2.5;Yield=2.61|\
               Security Name=Reverse Convertible 2.5% 2031|Interest Rate=2.5";
    cases.extend(net.split('|').map(|extra| (TRADE_WITH_NET_AMOUNT, extra)));
    let plain = "Price=100|Price=10000|Price=99.00;Fee=10.00|Principal=1000.00|Nominal=10|Amount=1000|ID=1|Price=50;Multiplier=2|\
                 Ticker=unknown|Dr/Cr=DR|Date=2027-01-02;Value Date=2027-01-14|Action=New|Action=Buy";
    cases.extend(plain.split('|').map(|extra| (TRADE_WITH_AMOUNT, extra)));
    cases.extend([
        (TRADE_WITH_PRICE, "Factor=1.0"),
        (TRADE_WITH_PRICE, "Gross=1000"),
        (TRADE_WITH_PRICE, "Asset Class=Equity"),
        (TRADE_WITH_PRICE, "Price Ccy=EUR"),
    ]);
    cases.extend([
        (TWO_SIDED_TRADE, "Side=Buy"),
        (TWO_SIDED_TRADE, "Account=4711"),
        (PAYMENT, "D/C=D"),
        (PAYMENT, "Balance=-17.20"),
    ]);
    let failures = cases.into_iter().filter(|(base, extra)| read(with_columns(*base, extra)) != read(base.join("\n")));
    let failures: Vec<_> =
        failures.map(|(base, extra)| format!("{extra}: {:?}", read(with_columns(base, extra)))).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn an_ambiguous_column_raises_a_question_and_every_offered_choice_resolves_it() {
    let common_columns = "Sett. Dt=2099-01-15|Abwicklungstag=15.01.2099|Date de livraison=15/01/2099|Fecha de pago=15/01/2099|X=2099-01-15|\
        Expected Settlement Date=72700|Cycle=T+2|Trade Date=2099-01-15|Date=2099-01-15;Value Date=2027-01-14|Match Status=Unmatched|\
        Bearbeitungsstatus=storniert|État=annulé|X=Cancelled|=on hold|Event=Reversal|Comment=CANCELLED|Note=please do not settle|\
        Cancel Indicator=Y|Storno=X|Gesperrt=ja|PossDup=Y|Is Duplicate=true|Correction=1|Replaces=T-0|Version=2|Approved=N|X=yes|\
        Actual Settlement Date=2027-01-14|Agent=carol|Fee=1.50|Gebühren=1.50|Frais=1.50|Comisión=1.50|Accrued=3|Total Due=1010|\
        X=999.50|X=USD 7|X=USD|Settle Ccy=USD|X=#REF!|Unit=thousands|Trade ID=other|Dr/Cr=CR|Sign=-|Kurswert=900|\
        Pay by=2099-01-15|Exchange Fee=1.50|Commission Rate=0.1%|Accrued Coupon=3.20|Venue=Cancelled";
    let mut cases: Vec<_> = [TRADE_WITH_AMOUNT, TRADE_WITH_PRICE, TWO_SIDED_TRADE, PAYMENT, INSTRUCTION]
        .into_iter()
        .flat_map(|base| common_columns.split('|').map(move |extra| (base, extra)))
        .collect();
    let plain = "Account=carol|Account=bob|Portfolio=4711|Depot=12|Compte=carol|Cuenta=carol|Price=90|Amount=900|Nominal=10000|\
                 Type=Sell|B/S=S|Counterparty=carol|Payer=bob|Price=100;Fee=5|Pool Factor=0.5|Underlying=BOND|Net=900|Signed Qty=-10";
    cases.extend(plain.split('|').map(|extra| (TRADE_WITH_AMOUNT, extra)));
    let priced = "Factor=0.8|Multiplier=100|Price Type=PCT|Asset Class=Bond|Maturity=2031-02-15|Price Currency=USD|\
                  Price Currency=GBp|FX Rate=1.1|Dirty Price=101.2|Price per=100";
    cases.extend(priced.split('|').map(|extra| (TRADE_WITH_PRICE, extra)));
    cases.extend(
        ["Price=50", "Cash Amount=500", "Settlement Amount=990.00"].map(|extra| (TRADE_WITH_NET_AMOUNT, extra)),
    );
    cases.extend(["Side=Sell", "Party=carol", "Counterparty=carol"].map(|extra| (TWO_SIDED_TRADE, extra)));
    cases.extend(
        ["Type=Incoming", "Credit=1000.00", "Signed Amount=-1000.00", "Cpty=carol", "S/H=H"]
            .map(|extra| (PAYMENT, extra)),
    );
    cases.extend(["Amount=5", "Currency=USD"].map(|extra| (INSTRUCTION, extra)));
    let mut failures = Vec::new();
    for file in cases.into_iter().map(|(base, extra)| with_columns(base, extra)) {
        let Err(ReviewFault::Ambiguous(raised)) = review_file(file.as_bytes(), options()) else {
            failures.push(format!("{file}  {:?}", read(&file)));
            continue;
        };
        let question = &raised.questions[0];
        assert!(!question.interpretations.is_empty(), "{file}");
        for reading in &question.interpretations {
            let found =
                read_with_settings(&file, &format!("{}={}", question.resolving_option_name, reading.option_value))
                    .concat();
            if found.contains("does not fit the file") || found.contains(&question.summary()) {
                failures.push(format!("{file}  {}: {found}", reading.option_value));
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn an_ambiguous_value_in_the_last_row_blocks_the_whole_file() {
    let file = format!("ref,to,amount,extra\n{}Q,bob,1 USD,carol\n", "P,bob,1 USD,\n".repeat(10_000));
    assert!(read(file)[0].starts_with("refused: line 10002: \"carol\" in column \"extra\""));
}

#[test]
fn a_mapping_assigns_meanings_to_columns() {
    let priced =
        |heading: &str, cells: &str| format!("ref;side;cpty;nominal;isin;{heading};ccy\nT;buy;bob;10;X;{cells}");
    let german = "Nr;Wer;Summe\nP;bob;5 EUR".to_owned();
    assert_all_contain(
        [
            (german.clone(), "", "has no header"),
            (german.clone(), "Nr:reference, Wer:payee, Summe:amount", "P: alice pay bob 5 EUR"),
            (german, "Nr:reference,Wer:payee,Summe:amount,Konto:party", "has no column \"Konto\""),
            ("Nr;to;amount\nP;bob;5 EUR".to_owned(), "", "\"Nr\" is the reference (columns=nr:reference)"),
            ("ref;to;Amount (000)\nP;bob;1.5 EUR".to_owned(), "", "(columns=amount_000:amount_in_thousands)"),
            ("ref;to;Amount (000)\nP;bob;1.5 EUR".to_owned(), "amount_000:amount_in_thousands", "bob 1500.0 EUR"),
            ("Zahlungen in TEUR\nref;to;amount\nP;bob;2 EUR".to_owned(), "", "they are in thousands"),
            ("Zahlungen in TEUR\nref;to;amount\nP;bob;2 EUR".to_owned(), "amount:amount", "bob 2 EUR"),
            (priced("price", "250;GBX"), "price:price_in_hundredths", "alice 25 GBP"),
            (priced("price", "250;GBX"), "price:price_per_unit", "means hundredths"),
            (priced("price", "99.5;EUR"), "", "columns=price:price_in_percent"),
            (priced("Price per 100", "99.5;EUR"), "price_per_100:price_in_percent", "alice 9.95 EUR"),
            (
                with_columns(TRADE_WITH_PRICE, "Accrued=2.50;Fee=0.5"),
                "accrued:added_amount,fee:deducted_amount,price:price_per_unit",
                "alice 1002.0 EUR",
            ),
            (with_columns(TRADE_WITH_PRICE, "Factor=0.8"), "factor:price_factor", "alice 800.0 EUR"),
            (with_columns(TRADE_WITH_AMOUNT, "Amount=900"), "", "(columns=column_8:amount,column_6:ignore)"),
            (with_columns(TRADE_WITH_AMOUNT, "Amount=900"), "column_8:amount,column_6:ignore", "alice 900 EUR"),
            (with_columns(TRADE_WITH_AMOUNT, "Fee=1"), "column_8:ignore", "has no column \"column_8\""),
            (with_columns(PAYMENT, "S/H=H"), "s_h:debit_credit", "is not a debit"),
            (with_columns(PAYMENT, "Gesperrt=J"), "gesperrt:hold", "EUR held"),
            (with_columns(PAYMENT, "Fee=1"), "fee:ignore,tax:ignore", "P: alice pay bob 1000.00 EUR"),
            (with_columns(PAYMENT, "Kind=x"), "kind:terms", "column \"Kind\" does not apply"),
        ]
        .map(|(file, columns, expected)| {
            (
                format!("{file} {columns}"),
                read_with_settings(&file, &format!("columns={columns}")).concat(),
                expected,
            )
        }),
    );
}

#[test]
fn misleading_or_contradictory_rows_do_not_settle() {
    let securities = |names: &str| format!("ref;side;cpty;qty;amount;isin;ticker;cusip\nT;buy;bob;1;5 EUR;{names}");
    let payments = |rows: &str| format!("ref;to;amount;ccy\n{rows}");
    let due = |date: &str| with_columns(PAYMENT, &format!("Value Date={date}"));
    assert_all_contain(
        [
            (securities("DE0001102580;BUND;"), "bob 1 DE0001102580"),
            (securities(";BOND;"), "bob 1 BOND"),
            (
                securities("XS0000000009;BOND;"),
                "is not in the address book, so it may be a different security from \"BOND\"",
            ),
            (securities("US0378331005;;594918104"), "are different assets"),
            (payments("P;bob;$5;DKK"), "both in $ and in DKK"),
            (payments("P;bob;$5;BOND"), "both in $ and in BOND"),
            (payments("P;bob;¥5;TRY"), "both in ¥ and in TRY"),
            (payments("P;bob;C$5;USD"), "both in CAD and in USD"),
            (payments("P;bob;₹5;INR"), "bob 5 INR"),
            (payments("P;bob;5 kr;DKK"), "bob 5 DKK"),
            (payments("P;bob;5 US$;USD"), "bob 5 USD"),
            (payments("P;bob;5.00 CR;USD"), "a debit or credit marker"),
            (payments("P;Société Générale;5;USD\nQ;0161;5;USD"), "pay Société Générale 5 USDQ: alice pay 0161 5"),
            (payments("P;bob;5;USD\nTotal bob;bob;5;USD"), "may be a totals row"),
            (payments("P;bob;5;USD\nref;from;amount;ccy\nQ;bob;5;USD"), "refused: line 3: another table"),
            (payments("P;bob;5;USD\nref;to;amount;ccy;status\nQ;bob;5;USD"), "refused: line 3: another table"),
            (payments("P;bob;5;USD\n\nNr;Wer;Wieviel;Was\nQ;bob;5;USD"), "refused: line 4: another table"),
            (payments("P;bob;5;USD\n\nCancelled payments\nQ;bob;5;USD"), "(titles=ignore)"),
            (payments("P;bob;5;USD\nCancelled payments are left out"), "P: alice pay bob 5 USD"),
            (payments("02-Jan;bob;5;USD"), "(columns=ref:reference_as_written)"),
            (payments("Mar-01;bob;5;USD"), "(columns=ref:reference_as_written)"),
            (payments("01/02/2027;bob;5;USD"), "(columns=ref:reference_as_written)"),
            (payments("123;bob;5;USD\n000124;bob;5;USD"), "\"123\" may have lost the leading zeros"),
            (payments("MAR-01;bob;5;USD\n2027-1-5;bob;5;USD\n0999;bob;5;USD\n1000;bob;5;USD"), "1000: alice pay"),
            (due("2027-01-15T23:30:00-05:00"), "EUR on 2027-01-16"),
            (due("16.01.2027 01:00 +0900"), "EUR at 1800028800000"),
            (due("1/15/2027 11:00 AM EST"), "EUR at 1800028800000"),
            (due("2027-01-15 16:00 IST"), "zone that is not understood"),
            (with_columns(PAYMENT, "Status=####"), "may mean that the row is not to be settled"),
            (with_columns(PAYMENT, "Status=New;Settlement Status=Cancelled"), "EUR cancelled"),
            (with_columns(PAYMENT, "Hold=Y"), "EUR held"),
            (with_columns(TRADE_WITH_AMOUNT, "Action=Sell"), "contradicts the side"),
            (
                "Referencia;Comprador;Vendedor;Cantidad;ISIN;Importe;Divisa\nT;alice;bob;1;X;5;EUR".to_owned(),
                "bob 1 X <> alice 5 EUR",
            ),
        ]
        .map(|(file, expected)| (file.clone(), read(&file).concat(), expected)),
    );
}

#[test]
fn a_saved_mapping_is_used_for_its_header_and_named_in_the_list_of_columns() {
    let file = with_columns(PAYMENT, "Fee=1,50;Note=x");
    let saved = |name: &str, header: &str| {
        let mut settings = FileMapping::default();
        settings.set_option("columns", "Fee:ignore").unwrap();
        NamedMapping { name: name.to_owned(), header: header.split(';').map(str::to_owned).collect(), settings }
    };
    let (bank, other) = (saved("bank", "Ref;To;Amount;CCY;Fee;Note"), saved("other", "ref;to;amount;ccy;fee"));
    let with_saved = |saved: &[&NamedMapping]| TradeFileReadOptions {
        saved_mappings: saved.iter().copied().cloned().collect(),
        ..options()
    };
    let (review, _) = review_file(file.as_bytes(), with_saved(&[&other, &bank])).unwrap();
    assert_eq!(
        review.field_mapping_report().unwrap().to_string(),
        "Columns read: ref as reference | to as payee | amount as amount | ccy as currency. Not read: Fee | Note. Mapping: bank."
    );
    assert!(read_with_options(&file, with_saved(&[&other]))[0].contains("(columns=fee:ignore)"));
    assert!(read_with_options(&file, with_saved(&[&bank, &bank]))[0].contains("(mapping=bank)"));
    let named = TradeFileReadOptions { selected_mapping: Some(other), ..options() };
    assert_eq!(read_with_options(&file, named.clone()), ["P: alice pay bob 1000.00 EUR"]);
    assert!(read_with_options(PAYMENT.join("\n"), named)[0].contains("the mapping \"other\" does not fit the file"));
}
