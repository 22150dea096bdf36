//! Translates the data styles of an ods (OpenDocument 1.3, part 3, section 16.29) into format codes.

use std::collections::BTreeMap;

use crate::decimal::Decimal;
use crate::fault::UnreadableFile;
use crate::number;
use crate::workbook::archive::XmlItem::{Close, Open, Text};
use crate::workbook::archive::{XmlAttributes, XmlItem};
use crate::workbook::format::{FORMAT_CODE_BYTES_MAX, NumberFormat};
use crate::workbook::styles::check_style_and_format_counts;
use crate::workbook::too_large_error;

/// The maximum length of an ods style name, in bytes. The limit bounds the memory that styles use.
const NAME_BYTES_MAX: usize = 256;
const PLACEHOLDERS_MAX: usize = 64;
const INHERITANCE_DEPTH_MAX: usize = 16;

#[derive(Default)]
pub(super) struct OdsStyles {
    /// The names of each cell style's data style (number format) and parent style, keyed by the cell style's name.
    format_and_parent_by_cell_style: BTreeMap<String, (Option<String>, Option<String>)>,
    /// The format code of each data style. A style that refers to an unknown style is omitted.
    format_by_data_style: BTreeMap<String, (String, NumberFormat)>,
    current_style: Option<DataStyle>,
}

/// An ods data style (number format) that is being parsed.
#[derive(Default)]
struct DataStyle {
    name: Option<String>,
    is_percentage: bool,
    /// The format code sections with a condition, such as `[>=0]0.00;`. They precede `format_code` in the complete
    /// format code.
    conditional_sections: String,
    format_code: String,
    /// The offset in `format_code` at which to insert the next text, while a text element is open.
    text_insertion_offset: Option<usize>,
    /// The offset in `format_code` of each integer digit placeholder, from right to left.
    placeholder_offsets: Vec<usize>,
}

impl OdsStyles {
    pub(super) fn handle_item(&mut self, item: &XmlItem<'_>) -> Result<(), UnreadableFile> {
        match (item, &mut self.current_style) {
            (Open("style", it), _) if it.has_value("family", "table-cell") => {
                let links = (style_name(it, "data-style-name"), style_name(it, "parent-style-name"));
                self.format_and_parent_by_cell_style.extend(style_name(it, "name").map(|name| (name, links)));
            }
            (
                Open(kind @ ("number-style" | "currency-style" | "percentage-style" | "text-style"), it),
                current_style,
            ) => {
                *current_style = Some(DataStyle {
                    name: style_name(it, "name"),
                    is_percentage: *kind == "percentage-style",
                    ..DataStyle::default()
                });
            }
            (Close("number-style" | "currency-style" | "percentage-style" | "text-style"), Some(style)) => {
                let format = NumberFormat::parse(&format!("{}{}\"\"", style.conditional_sections, style.format_code));
                self.format_by_data_style.extend(
                    self.current_style.take().and_then(|style| Some((style.name?, (style.format_code, format)))),
                );
            }
            (Open("map", it), Some(style)) => {
                match it.get("apply-style-name").and_then(|name| self.format_by_data_style.get(&name)) {
                    Some((code, _)) => {
                        let condition =
                            it.get("condition").unwrap_or_default().replace("value()", "").replace("!=", "<>");
                        style.conditional_sections += &format!("[{}]{code};", condition.trim());
                    }
                    None => style.name = None,
                }
            }
            (_, Some(style)) => style.handle_item(item)?,
            (_, None) => return Ok(()),
        }
        if self
            .current_style
            .as_ref()
            .is_some_and(|style| style.conditional_sections.len() + style.format_code.len() > 4 * FORMAT_CODE_BYTES_MAX)
        {
            return Err(too_large_error("a number format is too long"));
        }
        // Divide the format count by four, because an ods file stores each section of a format (up to four) as a
        // separate style.
        check_style_and_format_counts(self.format_and_parent_by_cell_style.len(), self.format_by_data_style.len() / 4)
    }

    pub(super) fn number_format(&self, cell_style: &str) -> Option<&NumberFormat> {
        let styles = std::iter::successors(self.format_and_parent_by_cell_style.get(cell_style), |(_, parent)| {
            self.format_and_parent_by_cell_style.get(parent.as_ref()?)
        });
        let name = styles.take(INHERITANCE_DEPTH_MAX).find_map(|(data_style, _)| data_style.as_ref())?;
        self.format_by_data_style.get(name).map(|(_, format)| format)
    }
}

impl DataStyle {
    fn handle_item(&mut self, item: &XmlItem<'_>) -> Result<(), UnreadableFile> {
        match item {
            Open("number", it) => self.append_number_code(it)?,
            Open("scientific-number" | "fraction", _) => self.format_code += "0E+0",
            Open("text-content", _) => self.format_code.push('@'),
            Open("text" | "currency-symbol", _) => self.text_insertion_offset = Some(self.format_code.len()),
            Open("embedded-text", it) => {
                let position = it.get("position").and_then(|text| text.parse::<usize>().ok()?.checked_sub(1));
                self.text_insertion_offset = Some(
                    position
                        .and_then(|position| self.placeholder_offsets.get(position).copied())
                        .unwrap_or(self.format_code.len()),
                );
            }
            Text(text) => {
                let Some(at) = self.text_insertion_offset else { return Ok(()) };
                let text = escape_literal(text, self.is_percentage);
                self.format_code.insert_str(at, &text);
                self.placeholder_offsets
                    .iter_mut()
                    .chain(&mut self.text_insertion_offset)
                    .filter(|it| **it >= at)
                    .for_each(|it| *it += text.len());
            }
            Open(..) | Close(_) => self.text_insertion_offset = None,
        }
        Ok(())
    }

    fn append_number_code(&mut self, number: &XmlAttributes<'_>) -> Result<(), UnreadableFile> {
        /// The number of integer digit placeholders to generate. It exceeds the digits that a spreadsheet stores, so
        /// that embedded text always falls between two placeholders.
        const INTEGER_PLACEHOLDER_COUNT: usize = 20;
        let count = |name| {
            number
                .number(name)
                .map(|it| it.map(|it| usize::try_from(it).unwrap_or(PLACEHOLDERS_MAX).min(PLACEHOLDERS_MAX)))
        };
        let zeros = count("min-integer-digits")?.unwrap_or(0);
        match count("decimal-places")?.or((zeros > 1).then_some(0)) {
            None => self.format_code += "General",
            Some(decimals) => {
                self.format_code += if number.is_true("grouping") { "#," } else { "" };
                let placeholders = format!("{:#>INTEGER_PLACEHOLDER_COUNT$}", "0".repeat(zeros));
                self.placeholder_offsets =
                    (self.format_code.len()..self.format_code.len() + placeholders.len()).rev().collect();
                self.format_code += &placeholders;
                match number.get("decimal-replacement").filter(|text| !text.trim().is_empty()) {
                    Some(dashes) => self.format_code += &format!(".{}", escape_literal(&dashes, false)),
                    None if decimals > 0 => self.format_code += &format!(".{}", "0".repeat(decimals)),
                    None => {}
                }
            }
        }
        // Translate each factor of 1,000 into a comma. Any other display factor leaves literal digits in the code, so
        // the format is later reported as not understood.
        let factor = number.get("display-factor").unwrap_or_default().replace("000", ",");
        self.format_code += &factor.strip_prefix('1').unwrap_or(&factor).replace('0', "\\0");
        Ok(())
    }
}

/// Infers a number format from a cell's displayed text. Used when the cell's style does not produce that text, for
/// example because of conditional formatting.
pub(super) fn infer_format(displayed: &str, stored: Decimal, is_percentage: bool) -> NumberFormat {
    if displayed.trim_matches('#').is_empty() || number::describe_corruption(displayed).is_some() {
        return NumberFormat::parse(if is_percentage { "General%" } else { "General" });
    }
    let rest = displayed.trim_start_matches(|it: char| !it.is_ascii_digit());
    let digits = rest.trim_end_matches(|it: char| !it.is_ascii_digit());
    let (before, after) = (&displayed[..displayed.len() - rest.len()], &rest[digits.len()..]);
    let placeholders = |mark| {
        let text = number::normalise_separators(digits, mark)?;
        let decimals = text.split_once('.').map_or(0, |(_, fraction)| fraction.len());
        let is_match = Decimal::parse(&text)? == stored.rounded(u32::try_from(decimals).ok()?)?;
        is_match.then(|| text.replace(|it: char| it.is_ascii_digit(), "0"))
    };
    let placeholders = ['.', ','].into_iter().find_map(placeholders).unwrap_or_else(|| escape_literal(digits, false));
    NumberFormat::parse(
        &(escape_literal(before, is_percentage) + &placeholders + &escape_literal(after, is_percentage)),
    )
}

pub(super) fn style_name(element: &XmlAttributes<'_>, attribute: &str) -> Option<String> {
    element.get(attribute).filter(|name| name.len() <= NAME_BYTES_MAX)
}

fn escape_literal(text: &str, is_percentage: bool) -> String {
    text.chars().flat_map(|it| (it != '%' || !is_percentage).then_some('\\').into_iter().chain([it])).collect()
}
