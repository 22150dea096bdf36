//! A firm's answers to the questions about its files, and the list of how a file was read.

use std::collections::BTreeMap;
use std::fmt::{self, Debug};

use crate::conventions::{DateOrder, DecimalMark};
use crate::fault::quoted;
use crate::table::{ColumnMeaning, header_keys, key_of};

/// What the names in a file stand for, which only the caller knows.
pub trait KnownNames: Debug + Send + Sync {
    /// The same text for all names of one party; `None` if the name is unknown.
    fn party(&self, name: &str) -> Option<String>;

    /// The same text for all names of one asset; `None` if the name is unknown.
    fn asset(&self, name: &str) -> Option<String>;
}

/// Answers to questions. What is `None` or absent is left to the file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FileMapping {
    /// Meanings by heading. A heading that is empty or repeated is called `column_4`.
    pub columns: BTreeMap<String, ColumnMeaning>,
    /// What stands before the decimals.
    pub decimal_mark: Option<DecimalMark>,
    /// What comes first in a date.
    pub date_order: Option<DateOrder>,
    /// The sheet of a workbook.
    pub sheet: Option<String>,
    /// What becomes of a sheet's hidden rows.
    pub hidden_rows: Option<HiddenRows>,
    /// Which number counts if a sheet shows another one than it has stored.
    pub number_cells: Option<NumberCells>,
    /// Whether titles and remarks between the rows are passed over, whatever they say.
    pub ignores_titles: bool,
}

/// What becomes of rows that are hidden or filtered out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HiddenRows {
    /// They are lines, as in the sheet's CSV.
    Read,
    /// They are left out, also from the answer.
    Skip,
}

/// Which number of a cell counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NumberCells {
    /// With all its digits.
    Stored,
    /// Rounded by its format, as in the sheet's CSV.
    Shown,
}

/// A mapping that is kept for further files.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NamedMapping {
    /// By which a file asks for it.
    pub name: String,
    /// A file with exactly these headings gets it without asking. Empty for none.
    pub header: Vec<String>,
    /// What it says.
    pub answers: FileMapping,
}

impl NamedMapping {
    /// Whether both were saved for the same header.
    #[must_use]
    pub fn has_header_of(&self, other: &Self) -> bool {
        !self.header.is_empty() && header_keys(&self.header) == header_keys(&other.header)
    }
}

impl FileMapping {
    /// How many headings one mapping names at most.
    pub const COLUMNS_MAX: usize = 1_024;
    /// The options that [`Self::answer`] takes.
    pub const OPTIONS: [&str; 7] =
        ["columns", "decimal_mark", "date_order", "sheet", "hidden_rows", "number_cells", "titles"];

    /// Takes the answer to a question. That to `columns` is a list such as `Account:party,Fee:ignore`.
    ///
    /// # Errors
    /// Says what the option takes.
    pub fn answer(&mut self, option: &str, value: &str) -> Result<(), String> {
        match (option, value.trim().to_ascii_lowercase().as_str()) {
            ("columns", _) => {
                let mut columns = Vec::new();
                for entry in value.split([',', '\n']).filter(|entry| !entry.trim().is_empty()) {
                    let why = || format!("{} is not HEADING:MEANING, such as Account:party", quoted(entry));
                    let (heading, meaning) = entry.rsplit_once([':', '=']).ok_or_else(why)?;
                    columns.push((heading, meaning.parse()?));
                }
                self.name_columns(&columns)?;
            }
            ("decimal_mark", mark) => self.decimal_mark = Some(mark.parse()?),
            ("date_order", order) => self.date_order = Some(order.parse()?),
            ("sheet", _) => self.sheet = Some(value.to_owned()),
            ("hidden_rows", "read") => self.hidden_rows = Some(HiddenRows::Read),
            ("hidden_rows", "skip") => self.hidden_rows = Some(HiddenRows::Skip),
            ("hidden_rows", _) => return Err("must be `read` or `skip`".to_owned()),
            ("number_cells", "stored") => self.number_cells = Some(NumberCells::Stored),
            ("number_cells", "shown") => self.number_cells = Some(NumberCells::Shown),
            ("number_cells", _) => return Err("must be `stored` or `shown`".to_owned()),
            ("titles", "ignore") => self.ignores_titles = true,
            ("titles", _) => return Err("must be `ignore`".to_owned()),
            _ => return Err("is not a mapping option".to_owned()),
        }
        Ok(())
    }

    /// Sets the meanings of headings, replacing earlier meanings under any spelling.
    ///
    /// # Errors
    /// If a heading has no letter or digit, or the mapping now has too many headings.
    pub fn name_columns(&mut self, columns: &[(&str, ColumnMeaning)]) -> Result<(), String> {
        if let Some((heading, _)) = columns.iter().find(|(heading, _)| key_of(heading).is_empty()) {
            return Err(format!(
                "{} is not a heading: refer to a column without a heading by its number, such as column_4",
                quoted(heading)
            ));
        }
        self.replace_columns(columns.iter().copied());
        if self.columns.len() > Self::COLUMNS_MAX {
            return Err(format!("has more than {} headings", Self::COLUMNS_MAX));
        }
        Ok(())
    }

    fn replace_columns<'a>(&mut self, columns: impl Iterator<Item = (&'a str, ColumnMeaning)>) {
        let by_key: BTreeMap<_, _> =
            columns.map(|(heading, meaning)| (key_of(heading), (heading.trim().to_owned(), meaning))).collect();
        self.columns.retain(|known, _| !by_key.contains_key(&key_of(known)));
        self.columns.extend(by_key.into_values());
    }

    /// These answers, and where there is none, those of `base`.
    #[must_use]
    pub fn over(&self, base: &Self) -> Self {
        let mut all = Self {
            columns: base.columns.clone(),
            decimal_mark: self.decimal_mark.or(base.decimal_mark),
            date_order: self.date_order.or(base.date_order),
            sheet: self.sheet.clone().or_else(|| base.sheet.clone()),
            hidden_rows: self.hidden_rows.or(base.hidden_rows),
            number_cells: self.number_cells.or(base.number_cells),
            ignores_titles: self.ignores_titles || base.ignores_titles,
        };
        all.replace_columns(self.columns.iter().map(|(heading, meaning)| (heading.as_str(), *meaning)));
        all
    }

    /// The value of an option other than `columns`, as [`Self::answer`] takes it.
    #[must_use]
    pub fn value(&self, option: &str) -> Option<&str> {
        match option {
            "decimal_mark" => self.decimal_mark.map(|it| if it == DecimalMark::Point { "point" } else { "comma" }),
            "date_order" => self.date_order.map(|it| if it == DateOrder::DayFirst { "dmy" } else { "mdy" }),
            "sheet" => self.sheet.as_deref(),
            "hidden_rows" => self.hidden_rows.map(|it| if it == HiddenRows::Read { "read" } else { "skip" }),
            "number_cells" => self.number_cells.map(|it| if it == NumberCells::Stored { "stored" } else { "shown" }),
            "titles" => self.ignores_titles.then_some("ignore"),
            _ => None,
        }
    }
}

/// How a table was read, or the messages of a file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TableReading {
    /// The headings that were read, each with its meaning.
    pub read: Vec<(String, &'static str)>,
    /// The other headings.
    pub not_read: Vec<String>,
    /// Whether these are the elements of messages. One that is not read comes with the reason.
    pub is_of_elements: bool,
    /// The name of the saved mapping that was used.
    pub mapping: Option<String>,
    /// The sheet of a workbook that was read.
    pub sheet: Option<String>,
    /// Its other sheets.
    pub sheets_not_read: Vec<String>,
    /// What would read further files with this header in the same way. It has no name yet.
    pub to_save: NamedMapping,
}

/// One line without a comma or semicolon of its own, so that it needs no quotation marks in CSV.
impl fmt::Display for TableReading {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let read: Vec<String> = self.read.iter().map(|(heading, meaning)| format!("{heading} as {meaning}")).collect();
        let not_read = if self.not_read.is_empty() { "none".to_owned() } else { self.not_read.join(" | ") };
        let parts = if self.is_of_elements { "Elements" } else { "Columns" };
        write!(formatter, "{parts} read: {}. Not read: {not_read}.", read.join(" | "))?;
        let others = Some(self.sheets_not_read.join(" | ")).filter(|names| !names.is_empty());
        for (what, name) in [("Sheet", &self.sheet), ("Sheets not read", &others), ("Mapping", &self.mapping)] {
            name.iter().try_for_each(|name| write!(formatter, " {what}: {name}."))?;
        }
        Ok(())
    }
}
