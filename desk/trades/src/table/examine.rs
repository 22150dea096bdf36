//! The initial scan of a CSV file or workbook. It chooses the column mapping and the sheet, finds the header, and then
//! checks every row.

use std::collections::BTreeSet;
use std::io::{Read, Seek, SeekFrom};

use super::audit::ColumnAmbiguityChecker;
use super::columns::ColumnKind::{Price, Quantity, Security, Side};
use super::columns::ColumnMeaning;
use super::duplicate_rows::DuplicateRowDetector;
use super::layout::{TableContentKind, TableLayout, check_first_rows, find_in_first_rows};
use super::results::result_columns;
use super::rows::cell_value;
use super::survey::RowChecker;
use super::titles::TitleChecker;
use super::unmapped_columns::UnmappedColumn;
use super::words::normalised_key;
use crate::conventions::{AmbiguityQuestion, FileConventions, TradeFileReadOptions};
use crate::fault::{UnreadableFile, quoted};
use crate::mapping::{FieldMappingReport, FileMapping, NamedMapping};
use crate::review::{AmbiguityQuestions, ReviewFault, ReviewedTradeFile};
use crate::text::TextFormat;
use crate::workbook::{MergedCells, UnpackedSheet};

/// The maximum number of choices offered to the user when a required column is missing.
const MISSING_COLUMN_CHOICES_MAX: usize = 60;
/// The maximum number of existing columns that would have to be ignored if the user accepted a suggested column
/// meaning. A suggestion above this limit is not offered.
const REPLACED_COLUMNS_PER_CHOICE_MAX: usize = 16;
/// The minimum number of recognised headings that makes a sheet a candidate for containing trades, even if a required
/// column is missing.
const KNOWN_HEADINGS_MIN: usize = 3;

/// The mapping settings in effect for a file, and the name of the saved mapping that contributed to them.
struct ChosenMapping {
    settings: FileMapping,
    /// The settings supplied with this file, as opposed to those from the saved mapping.
    explicit_settings: FileMapping,
    name: Option<String>,
}

pub(crate) fn review_csv(
    mut source: impl Read + Seek,
    text_format: TextFormat,
    options: TradeFileReadOptions,
) -> Result<ReviewedTradeFile, ReviewFault> {
    let mapping = choose_mapping(&mut source, &[text_format], &options)?;
    review_table(source, text_format, options, mapping, FieldMappingReport::default(), &[])
}

pub(crate) fn review_workbook(
    mut source: impl Read + Seek,
    sheets: &[UnpackedSheet],
    options: TradeFileReadOptions,
) -> Result<ReviewedTradeFile, ReviewFault> {
    let forms: Vec<TextFormat> = sheets.iter().map(|sheet| TextFormat::for_sheet(&sheet.byte_range)).collect();
    let mapping = choose_mapping(&mut source, &forms, &options)?;
    let sheet = choose_sheet(&mut source, sheets, &mapping)?;
    let other_sheet_names =
        sheets.iter().filter(|other| other.byte_range != sheet.byte_range).map(|other| other.name.clone());
    let report = FieldMappingReport {
        sheet: Some(sheet.name.clone()),
        sheets_not_read: other_sheet_names.collect(),
        ..FieldMappingReport::default()
    };
    review_table(source, TextFormat::for_sheet(&sheet.byte_range), options, mapping, report, &sheet.merged_ranges)
}

/// Selects the requested mapping, or else the mapping that was saved for exactly this header.
fn choose_mapping(
    source: &mut (impl Read + Seek),
    forms: &[TextFormat],
    options: &TradeFileReadOptions,
) -> Result<ChosenMapping, ReviewFault> {
    let mut matching_mappings: Vec<&NamedMapping> = options.selected_mapping.iter().collect();
    let candidate_mappings =
        options.saved_mappings.iter().filter(|saved| options.selected_mapping.is_none() && !saved.header.is_empty());
    let mut candidate_mappings: Vec<_> =
        candidate_mappings.map(|saved| (normalised_headings(&saved.header), saved)).collect();
    for form in forms {
        find_in_first_rows(source, form, |_, row| {
            let keys = normalised_headings(&row.cells);
            matching_mappings
                .extend(candidate_mappings.extract_if(.., |(header, _)| *header == keys).map(|(_, saved)| saved));
            candidate_mappings.is_empty().then_some(())
        })?;
    }
    if matching_mappings.len() > 1 {
        let readings = matching_mappings.iter().map(|saved| (saved.name.clone(), saved.name.clone()));
        let subject = "several saved mappings match this header".to_owned();
        return Err(ambiguity_fault(AmbiguityQuestion::with_description(1, "mapping", subject, readings), None));
    }
    let explicit =
        FileMapping { decimal_mark: options.decimal_mark, date_order: options.date_order, ..FileMapping::default() };
    let explicit = explicit.with_fallback(&options.mapping_overrides);
    Ok(match matching_mappings.first() {
        Some(saved) => ChosenMapping {
            settings: explicit.with_fallback(&saved.settings),
            explicit_settings: explicit,
            name: Some(saved.name.clone()),
        },
        None => ChosenMapping { settings: explicit.clone(), explicit_settings: explicit, name: None },
    })
}

/// Returns the normalised headings, excluding empty headings and the result columns of an earlier response file.
pub(crate) fn normalised_headings(header: &[String]) -> Vec<String> {
    let results = result_columns(header);
    let keys =
        header.iter().enumerate().filter(|(index, _)| !results.contains(index)).map(|(_, cell)| normalised_key(cell));
    keys.filter(|key| !key.is_empty()).collect()
}

fn choose_sheet<'a>(
    source: &mut (impl Read + Seek),
    sheets: &'a [UnpackedSheet],
    mapping: &ChosenMapping,
) -> Result<&'a UnpackedSheet, ReviewFault> {
    if let Some(name) = &mapping.settings.sheet {
        let has_similar_name = |sheet: &&UnpackedSheet| sheet.name.trim().to_lowercase() == name.trim().to_lowercase();
        let names: Vec<String> = sheets.iter().map(|sheet| quoted(&sheet.name)).collect();
        let missing = || {
            mapping.mismatch_fault(&format!("it has no sheet {} with values, only {}", quoted(name), names.join(", ")))
        };
        return sheets
            .iter()
            .find(|sheet| sheet.name == *name)
            .or_else(|| sheets.iter().find(has_similar_name))
            .ok_or_else(missing);
    }
    let mut candidates = Vec::new();
    for sheet in sheets {
        let layout = TableLayout::detect(source, &TextFormat::for_sheet(&sheet.byte_range), &mapping.settings, false)?;
        candidates.extend(
            layout
                .filter(|it| it.missing_column().is_none() || it.preferred_heading_by_kind.len() >= KNOWN_HEADINGS_MIN)
                .map(|_| sheet),
        );
    }
    if candidates.is_empty() {
        candidates.extend(sheets);
    }
    let subject = match candidates.as_slice() {
        [] => return Err(UnreadableFile::InvalidContent("the workbook is empty".to_owned()).into()),
        [only] if !only.is_hidden => return Ok(only),
        [_] => "the only sheet that may have trades is hidden",
        _ => "several sheets may have trades, but only one sheet is settled at a time",
    };
    let sheet_choice = |sheet: &&UnpackedSheet| {
        (
            sheet.name.clone(),
            format!("the {}sheet {}", if sheet.is_hidden { "hidden " } else { "" }, quoted(&sheet.name)),
        )
    };
    Err(ambiguity_fault(
        AmbiguityQuestion::with_description(1, "sheet", subject.to_owned(), candidates.iter().map(sheet_choice)),
        None,
    ))
}

fn review_table(
    mut source: impl Read + Seek,
    text_format: TextFormat,
    options: TradeFileReadOptions,
    mapping: ChosenMapping,
    report: FieldMappingReport,
    merged: &[MergedCells],
) -> Result<ReviewedTradeFile, ReviewFault> {
    let no_header = "the file has no header: one of its first 100 rows must name the columns, such as reference, buyer, seller, \
         quantity, security, amount, currency, separated by commas, semicolons or tabs. Use the columns option to \
         map other headings, as in Deal:reference,Who:payee";
    let Some(mut layout) =
        TableLayout::detect(&mut source, &text_format, &mapping.settings, options.should_queue_lines)?
    else {
        check_first_rows(&mut source, &text_format)?;
        return Err(match mapping.name {
            Some(_) => mapping.mismatch_fault(no_header),
            None => UnreadableFile::InvalidContent(no_header.to_owned()).into(),
        });
    };
    layout.name_resolver.clone_from(&options.name_resolver);
    mapping.check_matches_layout(&layout)?;
    let report = FieldMappingReport { mapping_name: mapping.name, ..layout.fill_report(report) };
    layout.check_required_columns(&report)?;
    let FileMapping { decimal_mark, date_order, .. } = mapping.settings;
    let is_matched_by_header = options.selected_mapping.is_none();
    let mut conventions = FileConventions::new(TradeFileReadOptions { decimal_mark, date_order, ..options });
    conventions.mark_inherited_from_saved_mapping(&mapping.explicit_settings);

    let (mut row_checker, mut lines) = (RowChecker::new(&layout, conventions.today, merged), 0);
    let mut titles = TitleChecker::new(&layout, &mapping.explicit_settings);
    report.sheet.iter().for_each(|name| titles.check_sheet_name(name));
    let mut duplicates = DuplicateRowDetector::new(&layout);
    let mut rows = layout.row_reader(&mut source, &text_format)?;
    while let Some(row) = layout.next_row(&mut rows)? {
        let is_line = layout.is_data_row(&row);
        row_checker.check_row(&row, is_line)?;
        titles.check_row(&row, is_line, &conventions);
        if is_line {
            duplicates.check_row(&row, &layout.parse_line(&row, &mut conventions))?;
            lines += 1;
        }
    }
    drop(rows);
    if let Some(line) = row_checker.truncated_line()
        && !text_format.is_sheet()
        && !ends_with_newline(&mut source)?
    {
        let reason = "the file may be truncated, because its last row has too few cells and no line ending: send the complete file";
        return Err(UnreadableFile::at_line(line, reason).into());
    }
    if lines == 0 {
        return Err(UnreadableFile::InvalidContent("the file has no row below its header".to_owned()).into());
    }
    // Check for ambiguous columns in a second scan, because the decimal mark and date order may not be known until the
    // last row.
    let mut audit = ColumnAmbiguityChecker::new(&layout);
    let mut rows = layout.row_reader(&mut source, &text_format)?;
    while let Some(row) = if layout.needs_ambiguity_check() { layout.next_row(&mut rows)? } else { None } {
        if layout.is_data_row(&row) {
            audit.check_row(&row, &mut conventions);
        }
    }
    let mut questions = conventions.unresolved_questions();
    questions
        .extend(titles.finish(&conventions, is_matched_by_header).chain(row_checker.finish()).chain(audit.finish()));
    if let Some(duplicates) = duplicates.finish() {
        questions.retain(|it| it.column != duplicates.column);
        questions.push(duplicates);
    }
    if !questions.is_empty() {
        return Err(ReviewFault::Ambiguous(Box::new(AmbiguityQuestions {
            questions,
            field_mapping_report: Some(report),
        })));
    }
    Ok(ReviewedTradeFile {
        text_format,
        layout: Some(layout),
        conventions,
        line_count: lines,
        field_mapping_report: Some(report),
    })
}

fn ends_with_newline(source: &mut (impl Read + Seek)) -> Result<bool, UnreadableFile> {
    // Read the last two bytes, so that a UTF-16 line ending is also found.
    let mut end = [0; 2];
    source.seek(SeekFrom::End(-2))?;
    source.read_exact(&mut end)?;
    Ok(end.iter().any(|byte| matches!(byte, b'\n' | b'\r')))
}

fn ambiguity_fault(question: AmbiguityQuestion, report: Option<&FieldMappingReport>) -> ReviewFault {
    ReviewFault::Ambiguous(Box::new(AmbiguityQuestions {
        questions: vec![question],
        field_mapping_report: report.cloned(),
    }))
}

impl ChosenMapping {
    /// Checks that every column in the mapping exists in the table. Columns that the mapping only ignores may be
    /// absent, as long as at least one of the mapping's columns exists.
    fn check_matches_layout(&self, layout: &TableLayout) -> Result<(), ReviewFault> {
        let keys: BTreeSet<String> =
            layout.header.iter().map(|cell| normalised_key(cell)).chain(layout.column_mapping_keys.clone()).collect();
        let is_present = |heading: &str| keys.contains(&normalised_key(heading));
        let columns = &self.settings.meaning_by_heading;
        let has_any = columns.keys().any(|heading| is_present(heading));
        let missing = columns.iter().filter(|(heading, meaning)| {
            !is_present(heading) && (meaning.kind_and_interpretation.is_some() || !has_any)
        });
        let missing: Vec<String> = missing.map(|(heading, _)| quoted(heading)).collect();
        if !missing.is_empty() {
            return Err(self.mismatch_fault(&format!(
                "the header in line {} has no column {}",
                layout.header_line,
                missing.join(", ")
            )));
        }
        // Fail if the mapping assigns a meaning to a column that is not read, instead of silently ignoring the column.
        let mapped_keys: BTreeSet<String> = columns.keys().map(|heading| normalised_key(heading)).collect();
        let unread_column = layout
            .unmapped_columns
            .iter()
            .find(|column| mapped_keys.contains(&layout.column_mapping_keys[column.index]));
        match unread_column.map(|column| quoted(&layout.column_label(column.index))) {
            Some(title) => Err(self.mismatch_fault(&format!(
                "the meaning assigned to column {title} does not apply to this kind of row, or another column \
                     has the same meaning"
            ))),
            None => Ok(()),
        }
    }

    fn mismatch_fault(&self, reason: &str) -> ReviewFault {
        let name = self.name.as_deref().map(|name| format!(" {}", quoted(name))).unwrap_or_default();
        UnreadableFile::InvalidContent(format!("the mapping{name} does not fit the file: {reason}")).into()
    }
}

impl TableLayout {
    /// Fails if a required column is missing. The error asks the user to choose it from the unrecognised columns.
    fn check_required_columns(&self, report: &FieldMappingReport) -> Result<(), ReviewFault> {
        let Some((missing, meanings)) = self.missing_column() else { return Ok(()) };
        let subject = format!("line {}: the header has no column {missing}", self.header_line);
        let unrecognised_columns =
            self.unmapped_columns.iter().filter(|column| !cell_value(&self.header[column.index]).is_empty());
        let mut readings: Vec<(&UnmappedColumn, _)> =
            unrecognised_columns.flat_map(|column| meanings.iter().map(move |meaning| (column, meaning))).collect();
        readings.sort_by_cached_key(|(column, meaning)| {
            column.mapping_suggestion_sort_key(&self.header[column.index], meaning)
        });
        let readings =
            readings.into_iter().take(MISSING_COLUMN_CHOICES_MAX).map(|(&UnmappedColumn { index, .. }, meaning)| {
                (
                    self.format_column_mapping(index, meaning),
                    format!("{} is the {}", quoted(&self.column_label(index)), meaning.replace('_', " ")),
                )
            });
        // If the file otherwise looks like payments, offer to read its buy/sell column as a debit/credit indicator,
        // because that column makes it look like a trade file.
        let is_payment = ![Quantity, Security, Price].into_iter().any(|column| self.has_column(column));
        let direction = self.columns_of_kind(Side).filter(|_| is_payment).map(|side| {
            (
                self.format_column_mapping(side.index, "debit_credit"),
                format!("{} is the direction of a payment", quoted(&side.name)),
            )
        });
        let readings: Vec<_> = direction.chain(readings).collect();
        Err(match readings.is_empty() {
            true => UnreadableFile::InvalidContent(subject).into(),
            false => ambiguity_fault(
                AmbiguityQuestion::with_description(self.header_line, "columns", subject, readings),
                Some(report),
            ),
        })
    }

    /// Builds the choice "read column `index` as `meaning`" for the user, as a `columns` option value and a
    /// description. The choice also ignores any column that it replaces. Returns `None` if the meaning cannot be
    /// applied to this table.
    pub(super) fn build_column_mapping_choice(&self, index: usize, meaning: &str) -> Option<(String, String)> {
        let (column, _) = meaning.parse::<ColumnMeaning>().ok()?.kind_and_interpretation?;
        let (mut option_value, mut description) =
            (self.format_column_mapping(index, meaning), format!("read it as {}", meaning.replace('_', " ")));
        if meaning == "charge" {
            "add it to buys and deduct it from sells".clone_into(&mut description);
            if self.content_kind() != TableContentKind::Trades || self.has_buyer_and_seller() {
                return None;
            }
        }
        let replaces = !column.may_repeat() || matches!(meaning, "security" | "currency");
        let mut replaced_columns =
            self.columns_of_kind(column).take_while(|_| replaces).filter(|replaced| replaced.index != index);
        for replaced in replaced_columns.by_ref().take(REPLACED_COLUMNS_PER_CHOICE_MAX) {
            option_value = format!("{option_value},{}", self.format_column_mapping(replaced.index, "ignore"));
            description = format!("{description}, and ignore {}", quoted(&self.column_label(replaced.index)));
        }
        (replaced_columns.next().is_none() && self.would_use_additional_column(column))
            .then_some((option_value, description))
    }

    fn fill_report(&self, report: FieldMappingReport) -> FieldMappingReport {
        let mut read: Vec<_> = self.mapped_columns.iter().collect();
        read.sort_by_key(|heading| heading.index);
        let results = self.existing_result_columns();
        // Leave trailing empty headings out of the report, because they are only padding.
        let width = self.header.iter().rposition(|cell| !cell_value(cell).is_empty()).map_or(0, |last| last + 1);
        let input_columns = (0..width).filter(|index| !results.contains(index));
        let not_read = input_columns.clone().filter(|index| self.heading_at(*index).is_none());
        let header = input_columns.map(|index| cell_value(&self.header[index]).to_owned()).collect();
        FieldMappingReport {
            used_fields_with_meanings: read
                .iter()
                .map(|heading| (self.column_label(heading.index), heading.meaning_name()))
                .collect(),
            ignored_fields: not_read.map(|index| self.column_label(index)).collect(),
            mapping_to_save: NamedMapping { name: String::new(), header, settings: self.mapping.clone() },
            ..report
        }
    }
}
