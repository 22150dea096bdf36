//! Renders how a trade file's columns were interpreted, and the questions about ambiguous columns.

use maud::{Markup, html};
use trades::{AmbiguityQuestion, ColumnMeaning, FieldMappingReport};

use super::components::format_sentence;

/// The saved column mappings that a user can apply to a trade file, and whether the user may save a new mapping.
#[derive(Debug, Clone)]
pub(super) struct MappingChoices {
    /// The names of the saved mappings.
    pub(super) saved_names: Vec<String>,
    pub(super) may_save: bool,
}

pub(super) fn render_column_report(reading: &FieldMappingReport) -> Markup {
    let list = |names: &[String]| html! { @for (index, name) in names.iter().enumerate() { @if index > 0 { ", " } bdi { (name) } } };
    html! {
        section .card {
            h2 { @if reading.is_for_xml_file { "Elements" } @else { "Columns" } }
            dl .facts {
                @for (heading, meaning) in &reading.used_fields_with_meanings { div { dt { bdi { (heading) } } dd { (meaning.replace('_', " ")) } } }
            }
            p { "Not read: " @if reading.ignored_fields.is_empty() { "none" } (list(&reading.ignored_fields)) }
            @if let Some(sheet) = &reading.sheet { p { "Sheet: " bdi { (sheet) } } }
            @if !reading.sheets_not_read.is_empty() { p { "Sheets not read: " (list(&reading.sheets_not_read)) } }
            @if let Some(mapping) = &reading.mapping_name { p { "Mapping: " (mapping) } }
        }
    }
}

/// Renders a question about an ambiguous file. Choosing an option is not required, because a saved or manual mapping
/// can be used instead.
pub(super) fn render_question(number: usize, question: &AmbiguityQuestion) -> Markup {
    let name = if question.resolving_option_name == "columns" {
        format!("columns-{number}")
    } else {
        question.resolving_option_name.to_owned()
    };
    html! {
        fieldset {
            legend { bdi { (format_sentence(&question.summary())) } }
            @for reading in &question.interpretations {
                label { input type="radio" name=(name) value=(reading.option_value); " " bdi { (reading.meaning) } }
            }
        }
    }
}

pub(super) fn manual_mapping_fields(choices: &MappingChoices, save_as: Option<&str>) -> Markup {
    html! {
        details {
            summary { "Map columns manually, or use a saved mapping" }
            label { "Columns" input name="columns" placeholder="Deal No:reference, Fee:ignore" autocomplete="off"; }
            p .hint { "Meanings: " (ColumnMeaning::names().collect::<Vec<_>>().join(", ")) }
            @if !choices.saved_names.is_empty() {
                label { "Saved mapping" select name="mapping-saved" {
                    option value="" {}
                    @for name in &choices.saved_names { option { (name) } }
                    option { "none" }
                } }
            }
        }
        @if choices.may_save {
            label {
                "Save these answers as a mapping for all files with this header (optional name)"
                input name="save_mapping" value=[save_as] pattern=r"[A-Za-z0-9_\-]{1,64}" autocomplete="off";
            }
        }
    }
}
