//! A firm's saved column mappings, stored in one TOML file that users may edit. The file is reread for each trade file.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;

use proto::Problem;
use seams::sync::Mutex;
use serde::{Deserialize, Serialize};
use toml_edit::DocumentMut;
use trades::{FileMapping, NamedMapping};
use utoipa::ToSchema;

use crate::base::disk::DeskDisk;
use crate::base::error::{EngineError, report_storage_failure};

/// The reserved mapping name that disables all saved column mappings, including one that matches the file's header.
pub(super) const NO_MAPPING_NAME: &str = "none";
const NAME_BYTES_MAX: usize = 64;
/// The maximum size of the mappings file, which is enough for a few thousand mappings.
const FILE_BYTES_MAX: usize = 1024 * 1024;

/// Saved options for reading the trade files from one source.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = Mapping, examples(json!({ "name": "custody", "decimal_mark": "comma", "columns": { "Account": "party", "Fee": "ignore" } })))]
pub struct SavedMapping {
    /// A case-insensitive name made of letters, digits, `-` and `_`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schema(required)]
    pub name: String,
    /// The column headings of the files to which this mapping is applied automatically. They must match exactly.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub header: Vec<String>,
    /// The decimal separator of amounts: `point` or `comma`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub decimal_mark: Option<String>,
    /// The order of day and month in dates: `dmy` or `mdy`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub date_order: Option<String>,
    /// The name of the workbook sheet.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sheet: Option<String>,
    /// How to treat hidden rows: `read` or `skip`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hidden_rows: Option<String>,
    /// Which value to use if a sheet displays rounded numbers: `stored` or `shown`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub number_cells: Option<String>,
    /// How to treat title rows above the table. With `ignore`, rows are read even if a title suggests that they should
    /// not settle.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub titles: Option<String>,
    /// The meaning of each heading, such as `party`, `net_amount` or `ignore`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub columns: BTreeMap<String, String>,
}

impl SavedMapping {
    /// Converts the mapping that was used to read a file into a saved mapping called `name`.
    #[must_use]
    pub fn from_named(name: &str, mapping: &NamedMapping) -> Self {
        let value = |option| mapping.settings.option_value(option).map(str::to_owned);
        Self {
            name: name.to_owned(),
            header: mapping.header.clone(),
            decimal_mark: value("decimal_mark"),
            date_order: value("date_order"),
            sheet: value("sheet"),
            hidden_rows: value("hidden_rows"),
            number_cells: value("number_cells"),
            titles: value("titles"),
            columns: mapping
                .settings
                .meaning_by_heading
                .iter()
                .map(|(heading, it)| (heading.clone(), it.name().to_owned()))
                .collect(),
        }
    }

    /// Validates a mapping name and returns the normalised form that is stored.
    pub fn validate_name(field: &str, name: &str) -> Result<String, Problem> {
        let name = name.trim().to_ascii_lowercase();
        let is_valid = (1..=NAME_BYTES_MAX).contains(&name.len())
            && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
            && name != NO_MAPPING_NAME;
        let reason = "must be 1 to 64 letters from a to z, digits, `-` or `_`, and not `none`";
        if is_valid { Ok(name) } else { Err(Problem::bad_request(field, reason)) }
    }

    fn parse(&self) -> Result<NamedMapping, Problem> {
        let mut options = FileMapping::default();
        for (option, value) in [
            ("decimal_mark", &self.decimal_mark),
            ("date_order", &self.date_order),
            ("sheet", &self.sheet),
            ("hidden_rows", &self.hidden_rows),
            ("number_cells", &self.number_cells),
            ("titles", &self.titles),
        ] {
            value
                .iter()
                .try_for_each(|value| options.set_option(option, value))
                .map_err(|reason| Problem::bad_request(option, reason))?;
        }
        let columns: Result<Vec<_>, String> =
            self.columns.iter().map(|(heading, meaning)| Ok((heading.as_str(), meaning.parse()?))).collect();
        columns
            .and_then(|columns| options.map_columns(&columns))
            .map_err(|reason| Problem::bad_request("columns", reason))?;
        if options.meaning_by_heading.len() < self.columns.len() {
            return Err(Problem::bad_request("columns", "lists the same heading twice with different spellings"));
        }
        Ok(NamedMapping {
            name: Self::validate_name("name", &self.name)?,
            header: self.header.clone(),
            settings: options,
        })
    }
}

/// The file of saved mappings. The methods block on disk I/O.
#[derive(Debug)]
pub struct MappingStore {
    disk: Arc<dyn DeskDisk>,
    file_path: PathBuf,
    write_lock: Mutex<()>,
}

impl MappingStore {
    /// Creates a handle to the mappings file, which need not exist yet.
    pub fn new(disk: &Arc<dyn DeskDisk>, file: PathBuf) -> Arc<Self> {
        Arc::new(Self { disk: Arc::clone(disk), file_path: file, write_lock: Mutex::default() })
    }

    /// Returns all saved mappings, sorted by name.
    ///
    /// # Errors
    /// Fails if the mappings file cannot be read or is invalid.
    pub fn list(&self) -> Result<Vec<SavedMapping>, Problem> {
        self.parse_file(&self.read_text()?)
    }

    /// Adds a mapping, or replaces the mapping with the same name. Returns the mapping as stored.
    ///
    /// # Errors
    /// Fails if the mapping is invalid, another mapping has the same header, or the file cannot be read or written.
    pub fn save(&self, mapping: &SavedMapping) -> Result<SavedMapping, EngineError> {
        let new = mapping.parse()?;
        let _write_guard = self.write_lock.lock();
        if let Some(other) =
            self.named_mappings()?.iter().find(|other| other.name != new.name && other.has_same_header(&new))
        {
            let name = &other.name;
            return Err(EngineError::NameTaken(format!(
                "the mapping {name} already applies to this header: replace or remove it"
            )));
        }
        let entry = toml::to_string_pretty(&BTreeMap::from([(&new.name, SavedMapping::from_named("", &new))]));
        let entry = entry.map_err(|fault| self.file_error(fault))?;
        let (others, comment) = self.text_without_mapping(&new.name)?;
        let text = format!("{}\n\n{}{entry}", others.trim_end(), comment.unwrap_or_default().trim_start());
        if text.len() > FILE_BYTES_MAX {
            return Err(Problem::bad_request("mapping", "all mappings together would exceed 1 MiB: remove some").into());
        }
        self.disk.write_text(&self.file_path, text.trim_start()).map_err(|fault| self.file_error(fault))?;
        Ok(SavedMapping::from_named(&new.name, &new))
    }

    /// Removes a mapping.
    ///
    /// # Errors
    /// Fails if no mapping has this name, or the file cannot be read or written.
    pub fn remove(&self, name: &str) -> Result<(), Problem> {
        let _write_guard = self.write_lock.lock();
        let (others, Some(_)) = self.text_without_mapping(name)? else {
            return Err(Problem::not_found("mapping", name));
        };
        self.disk.write_text(&self.file_path, &others).map_err(|fault| self.file_error(fault))
    }

    pub(super) fn named_mappings(&self) -> Result<Vec<NamedMapping>, Problem> {
        self.list()?.iter().map(SavedMapping::parse).collect()
    }

    fn parse_file(&self, text: &str) -> Result<Vec<SavedMapping>, Problem> {
        let tables: BTreeMap<String, SavedMapping> = toml::from_str(text).map_err(|fault| self.file_error(fault))?;
        let mut saved_by_name = BTreeMap::new();
        for (name, mapping) in tables {
            let parsed = SavedMapping { name: name.clone(), ..mapping }.parse();
            let parsed = parsed.map_err(|fault| self.file_error(format!("{name}: {}", fault.message)))?;
            if saved_by_name.insert(parsed.name.clone(), SavedMapping::from_named(&parsed.name, &parsed)).is_some() {
                return Err(self.file_error(format!("{name} is defined twice")));
            }
        }
        Ok(saved_by_name.into_values().collect())
    }

    /// Returns the file's text, including comments, with the mapping `name` removed. If the mapping existed, also
    /// returns the comment above it.
    fn text_without_mapping(&self, name: &str) -> Result<(String, Option<String>), Problem> {
        let mut document: DocumentMut = self.read_text()?.parse().map_err(|fault| self.file_error(fault))?;
        let key = document.iter().map(|(key, _)| key.to_owned()).find(|key| key.eq_ignore_ascii_case(name));
        let comment = key.and_then(|key| document.remove(&key)).map(|removed| {
            let comment = removed.as_table().and_then(|table| table.decor().prefix()?.as_str());
            comment.unwrap_or_default().to_owned()
        });
        Ok((document.to_string(), comment))
    }

    fn read_text(&self) -> Result<String, Problem> {
        match self.disk.read_text(&self.file_path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(String::new()),
            text => Ok(text.map_err(|fault| self.file_error(fault))?.trim_start_matches('\u{feff}').to_owned()),
        }
    }

    fn file_error(&self, fault: impl std::fmt::Display) -> Problem {
        report_storage_failure("mappings file", format!("{}: {fault}", self.file_path.display()))
    }
}
