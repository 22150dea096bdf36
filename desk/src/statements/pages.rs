//! Pagination of account statements. A page token carries the statement's id and page number, so that all pages share
//! one id.

use std::fmt;
use std::str::FromStr;

use desk_engine::Statement;
use ledger::LogTime;
use ledger::identifier::canonical_bytes;

/// The maximum length of a statement id, as defined by ISO 20022. The standard also sets the page limit, `PAGES_MAX`.
const ID_CHARACTERS_MAX: usize = 35;
const PAGES_MAX: u32 = 99_999;

#[derive(Debug, Clone)]
pub(crate) struct PageToken {
    pub(super) page_number: u32,
    /// The start time of the statement's first page.
    pub(super) period_start: LogTime,
    pub(super) statement_id: String,
}

impl PageToken {
    pub(super) fn first(statement: &Statement, format: super::StatementFormat) -> Self {
        let Statement { party, from, to, period_end, head, .. } = statement;
        let content = (format.name(), party, from, to, period_end, head.head.hash());
        let mut id = format!("{}-{}", head.head.batch, blake3::hash(&canonical_bytes(&content)));
        id.truncate(ID_CHARACTERS_MAX);
        Self { page_number: 1, period_start: *from, statement_id: id }
    }
}

impl fmt::Display for PageToken {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}.{}.{}", self.page_number, self.period_start.unix_millis(), self.statement_id)
    }
}

impl FromStr for PageToken {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut parts = text.splitn(3, '.');
        let is_id = |id: &&str| {
            (1..=ID_CHARACTERS_MAX).contains(&id.len()) && id.chars().all(|it| it.is_ascii_hexdigit() || it == '-')
        };
        let mut read = || {
            Some(Self {
                page_number: parts.next()?.parse().ok().filter(|number| (2..=PAGES_MAX).contains(number))?,
                period_start: LogTime::from_unix_millis(parts.next()?.parse().ok()?),
                statement_id: parts.next().filter(is_id)?.to_owned(),
            })
        };
        read().ok_or_else(|| {
            format!("is not a page token: follow the Link header of the previous page, for at most {PAGES_MAX} pages")
        })
    }
}
