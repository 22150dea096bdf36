//! Test support that reads a file and summarises each line as a short string for table-driven tests.

use std::io::Cursor;
use std::sync::Arc;

use trades::{
    CalendarDay, DueStatus, FileLine, LineOperation, LineOutcome, LineStatus, NameResolver, ReviewFault,
    ReviewedTradeFile, TradeFileReadOptions,
};

pub(crate) const SAMPLE_TRADES: &str = include_str!("../../samples/trades.csv");
pub(crate) const SAMPLE_MESSAGES: &str = include_str!("../../samples/sese.023.xml");

#[derive(Debug)]
struct TestNames;

impl NameResolver for TestNames {
    fn resolve_party(&self, name: &str) -> Option<String> {
        Some(name.to_lowercase()).filter(|name| ["alice", "bob", "carol", "total se"].contains(&name.as_str()))
    }

    fn resolve_asset(&self, name: &str) -> Option<String> {
        Some(name.to_uppercase()).filter(|name| ["USD", "EUR", "BOND", "DE0001102580"].contains(&name.as_str()))
    }
}

/// Checks a trade file's format and ambiguities. Returns the review and the bytes to read lines from: a workbook's
/// unpacked text, or else the file itself.
pub(crate) fn review_file(
    file: &[u8],
    options: TradeFileReadOptions,
) -> Result<(ReviewedTradeFile, Vec<u8>), ReviewFault> {
    if !trades::is_workbook(&mut Cursor::new(file))? {
        return Ok((trades::review_trade_file(Cursor::new(file), options)?, file.to_vec()));
    }
    let mut text = Vec::new();
    let workbook = trades::unpack(Cursor::new(file), &mut text)?;
    Ok((workbook.review(Cursor::new(&text), options)?, text))
}

/// Reads a file with mapping settings such as `columns=Fee:ignore&sheet=March`.
pub(crate) fn read_with_settings(file: impl AsRef<[u8]>, settings: &str) -> Vec<String> {
    let mut options = options();
    for (option, value) in settings.split('&').filter_map(|setting| setting.split_once('=')) {
        options.mapping_overrides.set_option(option, value).unwrap();
    }
    read_with_options(file, options)
}

/// Returns the options for a file that Alice uploads on 15 January 2027.
pub(crate) fn options() -> TradeFileReadOptions {
    let today = CalendarDay::from_unix_millis(1_800_000_000_000);
    TradeFileReadOptions {
        name_resolver: Some(Arc::new(TestNames)),
        ..TradeFileReadOptions::new(today, vec!["alice".to_owned()])
    }
}

/// Returns a summary of each line, or a single error message if the file is refused.
pub(crate) fn read_with_options(file: impl AsRef<[u8]>, options: TradeFileReadOptions) -> Vec<String> {
    match review_file(file.as_ref(), options) {
        Ok((review, file)) => {
            review.read_lines(Cursor::new(&file)).unwrap().map(|line| describe_line(line.unwrap())).collect()
        }
        Err(fault) => vec![format!("refused: {fault}")],
    }
}

pub(crate) fn read(file: impl AsRef<[u8]>) -> Vec<String> {
    read_with_options(file, options())
}

pub(crate) fn line_numbers(file: &str) -> Vec<u64> {
    let (review, _) = review_file(file.as_bytes(), options()).unwrap();
    review.read_lines(Cursor::new(file)).unwrap().map(|line| line.unwrap().line_number).collect()
}

fn describe_line(line: FileLine) -> String {
    let order = match line.operation {
        Ok(LineOperation::Trade(it)) => {
            format!("{} {} <> {} {}", it.party, it.amount_to_deliver, it.counterparty, it.amount_to_receive)
        }
        Ok(LineOperation::ReceiveFreeOfPayment { party, counterparty, amount_to_receive: receive }) => {
            format!("{party} awaits {counterparty} {receive}")
        }
        Ok(LineOperation::Instruction(it)) => {
            let amounts =
                [it.amount_to_deliver, it.amount_to_receive].into_iter().flatten().map(|amount| amount.to_string());
            let words = [it.party, it.action.to_owned()].into_iter().chain(it.counterparty).chain(amounts);
            words.collect::<Vec<_>>().join(" ")
        }
        Ok(LineOperation::Cancellation { party }) => party.unwrap_or_default(),
        Err(fault) => fault.to_string(),
    };
    let due = match line.due_status {
        DueStatus::Now => String::new(),
        DueStatus::OnDate(day) => format!(" on {day}"),
        DueStatus::Held => " held".to_owned(),
        DueStatus::AtTime(millis) => format!(" at {millis}"),
        DueStatus::Cancelled => " cancelled".to_owned(),
    };
    format!("{}: {order}{due}", line.reference.unwrap_or_default())
}

pub(crate) fn outcome(status: LineStatus, detail: &str) -> LineOutcome {
    let transaction = ("ab".repeat(32), "2027-01-15T08:00:00.000Z".to_owned());
    LineOutcome {
        queued_outcome: None,
        settled_amounts: (status == LineStatus::Settled).then(|| settled_amounts("5 BOND", "502.50 USD")),
        status,
        detail: detail.to_owned(),
        error_code: (status == LineStatus::Failed).then_some(307),
        reason: None,
        may_be_duplicate: false,
        is_outcome_unknown: false,
        transaction_id_and_time: (status == LineStatus::Settled).then_some(transaction),
    }
}

/// Writes the response file in which every line has `outcome`.
pub(crate) fn write_response(file: impl AsRef<[u8]>, outcome: &LineOutcome) -> Vec<u8> {
    let (review, file) = review_file(file.as_ref(), options()).unwrap();
    let (mut writer, mut bytes) = (review.response_writer(Cursor::new(&file)).unwrap(), Vec::new());
    (0..review.line_count()).for_each(|_| writer.write_line(outcome, &mut bytes).unwrap());
    writer.finish(&mut bytes).unwrap();
    bytes
}

/// Returns `text` in every combination of encoding and line ending.
pub(crate) fn encoding_variants(text: &str) -> Vec<Vec<u8>> {
    let mut forms = Vec::new();
    for text in [text.to_owned(), text.replace('\n', "\r\n"), text.replace('\n', "\r"), text.trim_end().to_owned()] {
        forms.push(text.chars().map(|sign| u8::try_from(sign).unwrap()).collect());
        for text in [format!("\u{feff}{text}"), text] {
            forms.push(text.encode_utf16().flat_map(u16::to_le_bytes).collect());
            forms.push(text.encode_utf16().flat_map(u16::to_be_bytes).collect());
            forms.push(text.into_bytes());
        }
    }
    forms
}

pub(crate) fn settled_amounts(delivered: &str, received: &str) -> trades::SettledAmounts {
    let [delivered, received] = [delivered, received].map(|text| {
        text.split_once(' ')
            .map(|(number, asset)| trades::TextAmount { number: number.to_owned(), asset: asset.to_owned() })
    });
    trades::SettledAmounts { delivered, received }
}
