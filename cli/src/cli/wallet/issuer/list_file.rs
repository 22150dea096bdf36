//! Reads the file of `wallet issuer sync`. Any row that is not understood makes the whole file unusable.

use std::collections::BTreeSet;
use std::io::Read;
use std::path::Path;

use anyhow::{Context, Error, bail, ensure};
use client::{AddressBook, quoted_text};
use ledger::Party;
use ledger::controls::{Control, ControlledIssuer};

/// The maximum size of the file, which is enough for a million parties.
const FILE_BYTES_MAX: u64 = 128 << 20;
/// The number of faulty rows that an error lists.
const LISTED_FAULTS_MAX: usize = 10;
/// The headings of the party column in order of preference, in lower case and with only their letters.
const PARTY_HEADINGS: [&str; 11] = [
    "party",
    "partyid",
    "partyaddress",
    "walletaddress",
    "holder",
    "wallet",
    "account",
    "investor",
    "address",
    "id",
    "name",
];
const STATUS_HEADINGS: [&str; 4] = ["status", "state", "restriction", "list"];
const FROZEN_WORDS: [&str; 4] = ["frozen", "freeze", "blocked", "sanctioned"];
const ALLOWED_WORDS: [&str; 5] = ["allowed", "allow", "approved", "active", "unfrozen"];
const ANSWER_WORDS: [&str; 6] = ["yes", "no", "y", "n", "true", "false"];

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Status {
    Frozen,
    Allowed,
}

pub(super) fn read(
    path: &Path,
    book: &AddressBook,
    issuer: ControlledIssuer,
) -> anyhow::Result<BTreeSet<(Party, Status)>> {
    let mut bytes = Vec::new();
    let length = std::fs::File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    ensure!(
        u64::try_from(length)? <= FILE_BYTES_MAX,
        "it exceeds 128 MiB: remove the columns that are not needed"
    );
    let mut rows = desk_engine::read_plain_table(bytes)?;
    rows.retain(|(_, cells)| !is_comment(cells, book));
    ensure!(!rows.is_empty(), "it is empty: to clear the lists, keep the header row");
    // Titles may precede the header, but parties may not.
    let before_parties = rows.iter().take_while(|(_, cells)| cells.iter().all(|cell| book.party(cell).is_err()));
    let header = before_parties
        .enumerate()
        .filter_map(|(index, (_, cells))| Some((index, find_column(cells, &PARTY_HEADINGS)?)))
        .next();
    // A file that decides in some other column must not be read as a list of parties to freeze.
    let is_decision =
        |cell: &String| parse_status(cell).is_some() || ANSWER_WORDS.contains(&cell.to_lowercase().as_str());
    let has_statuses =
        rows[header.map_or(0, |(index, _)| index)..].iter().flat_map(|(_, cells)| cells).any(is_decision);
    let (party_column, status_column, rows) = match header {
        Some((index, column)) => (column, find_column(&rows[index].1, &STATUS_HEADINGS), &rows[index + 1..]),
        None => (
            0,
            rows.iter().any(|(_, cells)| cells.iter().skip(1).any(|cell| !cell.is_empty())).then_some(1),
            &rows[..],
        ),
    };
    if status_column.is_none() {
        ensure!(
            !has_statuses && !issuer.powers().has_allow_list,
            "it has no `status` column: add one that says `frozen` or `allowed`"
        );
    }
    let (mut statuses, mut faults) = (BTreeSet::new(), Vec::new());
    for (line, cells) in rows {
        let cell = |column: usize| cells.get(column).map_or("", String::as_str);
        let mut add = || {
            ensure!(!cell(party_column).is_empty(), "the party is missing");
            let party = book.party(cell(party_column))?;
            issuer.check(Control::Frozen(party)).map_err(Error::msg)?;
            let text = status_column.map_or(FROZEN_WORDS[0], cell);
            let status = parse_status(text)
                .with_context(|| format!("the status {} must be `frozen` or `allowed`", quoted_text(text)))?;
            statuses.insert((party, status));
            anyhow::Ok(())
        };
        faults.extend(add().err().map(|fault| format!("\n  line {line}: {fault}")));
    }
    if !faults.is_empty() {
        let more = faults.len().saturating_sub(LISTED_FAULTS_MAX);
        faults.truncate(LISTED_FAULTS_MAX);
        bail!(
            "correct these rows:{}{}",
            faults.concat(),
            if more > 0 { format!("\n  and {more} more") } else { String::new() }
        );
    }
    Ok(statuses)
}

/// Returns whether a row is a remark, Excel's `sep=` line, or a party that was commented out. Data can also start with
/// `#`, such as a case number or a spreadsheet's `#N/A`.
fn is_comment(cells: &[String], book: &AddressBook) -> bool {
    let Some((first, others)) = cells.split_first().filter(|(first, _)| book.party(first).is_err()) else {
        return false;
    };
    let Some(text) = first.strip_prefix('#') else { return first.to_lowercase().starts_with("sep=") };
    let is_remark = text.contains(|it: char| it.is_lowercase() || it.is_whitespace())
        && others.iter().all(|cell| book.party(cell).is_err() && parse_status(cell).is_none());
    is_remark || book.party(text.trim()).is_ok()
}

fn find_column(header: &[String], headings: &[&str]) -> Option<usize> {
    headings.iter().find_map(|heading| header.iter().position(|cell| letters(cell) == *heading))
}

fn parse_status(text: &str) -> Option<Status> {
    let word = text.to_lowercase();
    let is_among = |words: &[&str]| words.contains(&word.as_str());
    is_among(&FROZEN_WORDS).then_some(Status::Frozen).or_else(|| is_among(&ALLOWED_WORDS).then_some(Status::Allowed))
}

fn letters(text: &str) -> String {
    text.chars().filter(|character| character.is_alphanumeric()).flat_map(char::to_lowercase).collect()
}
