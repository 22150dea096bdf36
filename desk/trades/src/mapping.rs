//! Defines mappings (settings that specify how to read a firm's trade files), and the report of how a file was
//! interpreted.

use std::collections::BTreeMap;
use std::fmt::{self, Debug};

use crate::conventions::{DateOrder, DecimalMark};
use crate::fault::quoted;
use crate::table::{ColumnMeaning, normalised_headings, normalised_key};

/// Resolves the party and asset names in a file. The caller provides the implementation.
pub trait NameResolver: Debug + Send + Sync {
    /// Resolves a name to the party's canonical identifier, or returns `None` if the name is unknown.
    fn resolve_party(&self, name: &str) -> Option<String>;

    /// Resolves a name to the asset's canonical identifier, or returns `None` if the name is unknown.
    fn resolve_asset(&self, name: &str) -> Option<String>;
}

/// Settings that resolve the ambiguities in a file. A setting that is `None` or absent is inferred from the file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FileMapping {
    /// The meaning of each column, by heading. A column with an empty or repeated heading is named by its number, as in
    /// `column_4`.
    pub meaning_by_heading: BTreeMap<String, ColumnMeaning>,
    /// The decimal separator.
    pub decimal_mark: Option<DecimalMark>,
    /// Whether the day or the month comes first in a date.
    pub date_order: Option<DateOrder>,
    /// The name of the workbook sheet to read.
    pub sheet: Option<String>,
    /// Whether a sheet's hidden rows are read or skipped.
    pub hidden_rows: Option<HiddenRowPolicy>,
    /// Which value to use if a cell's displayed number differs from its stored number.
    pub numeric_value_source: Option<NumericValueSource>,
    /// Whether titles and remarks between the rows are ignored regardless of their content.
    pub ignores_title_rows: bool,
}

/// How to treat rows that are hidden or filtered out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HiddenRowPolicy {
    /// Hidden rows are read as lines, as in a CSV export of the sheet.
    Read,
    /// Hidden rows are skipped, and omitted from the response file.
    Skip,
}

/// Whether to use the stored or the displayed value of a numeric cell.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NumericValueSource {
    /// The stored value, at full precision.
    Stored,
    /// The displayed value, rounded by the cell's format as in a CSV export of the sheet.
    Shown,
}

/// A mapping (settings for reading a trade file) that is saved under a name for use with later files.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NamedMapping {
    /// The name by which an upload selects the mapping.
    pub name: String,
    /// The column headings that a file must have, exactly, for this mapping to be selected automatically. An empty list
    /// disables automatic selection.
    pub header: Vec<String>,
    /// The saved settings for reading a file, such as column meanings and the decimal mark.
    pub settings: FileMapping,
}

impl NamedMapping {
    /// Whether this mapping and `other` were saved for the same header.
    #[must_use]
    pub fn has_same_header(&self, other: &Self) -> bool {
        !self.header.is_empty() && normalised_headings(&self.header) == normalised_headings(&other.header)
    }
}

impl FileMapping {
    /// The maximum number of headings in one mapping.
    pub const COLUMNS_MAX: usize = 1_024;
    /// The options that [`Self::set_option`] accepts.
    pub const OPTION_NAMES: [&str; 7] =
        ["columns", "decimal_mark", "date_order", "sheet", "hidden_rows", "number_cells", "titles"];

    /// Sets an option from its text form. The value of `columns` is a list such as `Account:party,Fee:ignore`.
    ///
    /// # Errors
    /// Returns a message that describes the values that the option accepts.
    pub fn set_option(&mut self, option: &str, value: &str) -> Result<(), String> {
        match (option, value.trim().to_ascii_lowercase().as_str()) {
            ("columns", _) => {
                let mut columns = Vec::new();
                for entry in value.split([',', '\n']).filter(|entry| !entry.trim().is_empty()) {
                    let syntax_error = || format!("{} is not HEADING:MEANING, such as Account:party", quoted(entry));
                    let (heading, meaning) = entry.rsplit_once([':', '=']).ok_or_else(syntax_error)?;
                    columns.push((heading, meaning.parse()?));
                }
                self.map_columns(&columns)?;
            }
            ("decimal_mark", mark) => self.decimal_mark = Some(mark.parse()?),
            ("date_order", order) => self.date_order = Some(order.parse()?),
            ("sheet", _) => self.sheet = Some(value.to_owned()),
            ("hidden_rows", "read") => self.hidden_rows = Some(HiddenRowPolicy::Read),
            ("hidden_rows", "skip") => self.hidden_rows = Some(HiddenRowPolicy::Skip),
            ("hidden_rows", _) => return Err("must be `read` or `skip`".to_owned()),
            ("number_cells", "stored") => self.numeric_value_source = Some(NumericValueSource::Stored),
            ("number_cells", "shown") => self.numeric_value_source = Some(NumericValueSource::Shown),
            ("number_cells", _) => return Err("must be `stored` or `shown`".to_owned()),
            ("titles", "ignore") => self.ignores_title_rows = true,
            ("titles", _) => return Err("must be `ignore`".to_owned()),
            _ => return Err("is not a mapping option".to_owned()),
        }
        Ok(())
    }

    /// Assigns a meaning to each heading. Replaces any existing entry for the same heading, ignoring case, accents and
    /// punctuation.
    ///
    /// # Errors
    /// Fails if a heading has no letter or digit, or if the mapping then has more than [`Self::COLUMNS_MAX`] headings.
    pub fn map_columns(&mut self, columns: &[(&str, ColumnMeaning)]) -> Result<(), String> {
        if let Some((heading, _)) = columns.iter().find(|(heading, _)| normalised_key(heading).is_empty()) {
            return Err(format!(
                "{} is not a heading: refer to a column without a heading by its number, such as column_4",
                quoted(heading)
            ));
        }
        self.replace_columns(columns.iter().copied());
        if self.meaning_by_heading.len() > Self::COLUMNS_MAX {
            return Err(format!("has more than {} headings", Self::COLUMNS_MAX));
        }
        Ok(())
    }

    fn replace_columns<'a>(&mut self, columns: impl Iterator<Item = (&'a str, ColumnMeaning)>) {
        let by_key: BTreeMap<_, _> =
            columns.map(|(heading, meaning)| (normalised_key(heading), (heading.trim().to_owned(), meaning))).collect();
        self.meaning_by_heading.retain(|known, _| !by_key.contains_key(&normalised_key(known)));
        self.meaning_by_heading.extend(by_key.into_values());
    }

    /// Returns this mapping with every missing setting taken from `base`.
    #[must_use]
    pub fn with_fallback(&self, base: &Self) -> Self {
        let mut merged = Self {
            meaning_by_heading: base.meaning_by_heading.clone(),
            decimal_mark: self.decimal_mark.or(base.decimal_mark),
            date_order: self.date_order.or(base.date_order),
            sheet: self.sheet.clone().or_else(|| base.sheet.clone()),
            hidden_rows: self.hidden_rows.or(base.hidden_rows),
            numeric_value_source: self.numeric_value_source.or(base.numeric_value_source),
            ignores_title_rows: self.ignores_title_rows || base.ignores_title_rows,
        };
        merged.replace_columns(self.meaning_by_heading.iter().map(|(heading, meaning)| (heading.as_str(), *meaning)));
        merged
    }

    /// Returns the value of an option other than `columns`, in the form that [`Self::set_option`] accepts.
    #[must_use]
    pub fn option_value(&self, option: &str) -> Option<&str> {
        match option {
            "decimal_mark" => self.decimal_mark.map(|it| if it == DecimalMark::Point { "point" } else { "comma" }),
            "date_order" => self.date_order.map(|it| if it == DateOrder::DayFirst { "dmy" } else { "mdy" }),
            "sheet" => self.sheet.as_deref(),
            "hidden_rows" => self.hidden_rows.map(|it| if it == HiddenRowPolicy::Read { "read" } else { "skip" }),
            "number_cells" => {
                self.numeric_value_source.map(|it| if it == NumericValueSource::Stored { "stored" } else { "shown" })
            }
            "titles" => self.ignores_title_rows.then_some("ignore"),
            _ => None,
        }
    }
}

/// A report of which table columns or message elements of a file were read, and with what meaning.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FieldMappingReport {
    /// The headings that were read, each with its meaning.
    pub used_fields_with_meanings: Vec<(String, &'static str)>,
    /// The headings that were not read.
    pub ignored_fields: Vec<String>,
    /// Whether the report lists ISO 20022 XML elements instead of table columns. Each ignored element is listed with
    /// the reason for ignoring it.
    pub is_for_xml_file: bool,
    /// The name of the saved mapping that was used.
    pub mapping_name: Option<String>,
    /// The sheet of a workbook that was read.
    pub sheet: Option<String>,
    /// The names of the workbook's sheets that were not read.
    pub sheets_not_read: Vec<String>,
    /// The settings and header used for this file, which the caller can name and save to read later files in the same
    /// way.
    pub mapping_to_save: NamedMapping,
}

/// Formats the report as one line without adding commas or semicolons, so that it needs no quoting in CSV.
impl fmt::Display for FieldMappingReport {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let read: Vec<String> =
            self.used_fields_with_meanings.iter().map(|(heading, meaning)| format!("{heading} as {meaning}")).collect();
        let not_read = if self.ignored_fields.is_empty() { "none".to_owned() } else { self.ignored_fields.join(" | ") };
        let parts = if self.is_for_xml_file { "Elements" } else { "Columns" };
        write!(formatter, "{parts} read: {}. Not read: {not_read}.", read.join(" | "))?;
        let unread_sheets = Some(self.sheets_not_read.join(" | ")).filter(|names| !names.is_empty());
        for (label, name) in
            [("Sheet", &self.sheet), ("Sheets not read", &unread_sheets), ("Mapping", &self.mapping_name)]
        {
            name.iter().try_for_each(|name| write!(formatter, " {label}: {name}."))?;
        }
        Ok(())
    }
}
