//! The review of a trade file: an initial scan that must succeed before any line can be read.

use std::fmt;
use std::io::{Read, Seek};

use crate::conventions::{AmbiguityQuestion, FileConventions, TradeFileReadOptions};
use crate::fault::UnreadableFile;
use crate::iso::IsoMessageReader;
use crate::line::FileLine;
use crate::mapping::FieldMappingReport;
use crate::table::{self, TableLayout, TableReader};
use crate::text::{TextFormat, TextReader};
use crate::workbook::Workbook;

/// The result of scanning a whole file without finding an ambiguity. Valid only for the bytes that were scanned.
#[derive(Debug, Clone)]
pub struct ReviewedTradeFile {
    pub(crate) text_format: TextFormat,
    /// The layout of the table, or `None` for an ISO 20022 file.
    pub(crate) layout: Option<TableLayout>,
    pub(crate) conventions: FileConventions,
    pub(crate) line_count: u64,
    pub(crate) field_mapping_report: Option<FieldMappingReport>,
}

/// The reason why the initial scan of a trade file failed.
#[derive(Debug, thiserror::Error)]
pub enum ReviewFault {
    /// The file cannot be read.
    #[error(transparent)]
    Unreadable(#[from] UnreadableFile),
    /// The file is ambiguous.
    #[error("{0}")]
    Ambiguous(Box<AmbiguityQuestions>),
}

/// The ambiguities that the user must resolve before a file's lines can be read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AmbiguityQuestions {
    /// The questions for the user: one per ambiguous column, and at most one for each other setting, such as the date
    /// order. Resolving a question may reveal further ambiguities.
    pub questions: Vec<AmbiguityQuestion>,
    /// The provisional interpretation of the columns, if the file has a header.
    pub field_mapping_report: Option<FieldMappingReport>,
}

impl fmt::Display for AmbiguityQuestions {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.questions.iter().map(ToString::to_string).collect::<Vec<_>>().join(". "))
    }
}

/// Scans a whole file to determine its format, layout and conventions.
///
/// # Errors
/// Fails if the file is not a trade file, is corrupt, or has an ambiguous value that neither the rest of the file nor
/// an option resolves.
pub fn review_trade_file<R: Read + Seek>(
    mut source: R,
    options: TradeFileReadOptions,
) -> Result<ReviewedTradeFile, ReviewFault> {
    let form = TextFormat::detect(&mut source)?;
    if !form.is_xml_or_html {
        return table::review_csv(source, form, options);
    }
    let provisional = ReviewedTradeFile {
        text_format: form,
        layout: None,
        conventions: FileConventions::new(options),
        line_count: 0,
        field_mapping_report: None,
    };
    let mut scan = provisional.read_lines(source)?;
    let lines = scan.by_ref().try_fold(0, |lines, line| line.map(|_| lines + 1))?;
    if lines == 0 {
        let cause = "the file is XML or HTML without a settlement instruction (sese.023): if it is a spreadsheet, save \
             it as CSV";
        return Err(UnreadableFile::InvalidContent(cause.to_owned()).into());
    }
    let questions = scan.conventions.unresolved_questions();
    if !questions.is_empty() {
        return Err(ReviewFault::Ambiguous(Box::new(AmbiguityQuestions { questions, field_mapping_report: None })));
    }
    let report = match &scan.items {
        FileItemReader::Iso(messages) => Some(messages.field_mapping_report()),
        FileItemReader::Table(..) => None,
    };
    Ok(ReviewedTradeFile {
        conventions: scan.conventions,
        line_count: lines,
        field_mapping_report: report,
        ..provisional
    })
}

impl Workbook {
    /// Scans one sheet of the workbook to determine its layout and conventions, like [`review_trade_file`]. `unpacked`
    /// is the output of [`crate::unpack`], and must also be passed to the methods of the returned
    /// [`ReviewedTradeFile`].
    ///
    /// # Errors
    /// Fails in the same cases as [`review_trade_file`], and if the choice of sheet is ambiguous.
    pub fn review<R: Read + Seek>(
        &self,
        unpacked: R,
        options: TradeFileReadOptions,
    ) -> Result<ReviewedTradeFile, ReviewFault> {
        table::review_workbook(unpacked, &self.sheets, options)
    }
}

impl ReviewedTradeFile {
    /// Returns the report of how the file's columns or elements are interpreted.
    pub const fn field_mapping_report(&self) -> Option<&FieldMappingReport> {
        self.field_mapping_report.as_ref()
    }

    /// Returns the number of lines that [`Self::read_lines`] yields, which excludes titles, empty rows and totals.
    pub const fn line_count(&self) -> u64 {
        self.line_count
    }

    /// Returns an iterator over the file's lines, which reads `source` again from the start.
    pub fn read_lines<R: Read + Seek>(&self, source: R) -> Result<FileLines<R>, UnreadableFile> {
        Ok(FileLines { items: self.item_reader(source)?, conventions: self.conventions.clone() })
    }

    pub(crate) fn item_reader<R: Read + Seek>(&self, source: R) -> Result<FileItemReader<R>, UnreadableFile> {
        let text = TextReader::new(source, &self.text_format)?;
        Ok(match &self.layout {
            Some(layout) => FileItemReader::Table(
                Box::new(TableReader::new(text, layout.delimiter, &self.text_format)),
                Box::new(layout.clone()),
            ),
            None => FileItemReader::Iso(Box::new(IsoMessageReader::new(text))),
        })
    }
}

#[derive(Debug)]
pub(crate) enum FileItemReader<R> {
    Table(Box<TableReader<R>>, Box<TableLayout>),
    Iso(Box<IsoMessageReader<R>>),
}

/// An iterator over the lines of a file. Do not continue iterating after an error.
#[derive(Debug)]
pub struct FileLines<R> {
    items: FileItemReader<R>,
    conventions: FileConventions,
}

impl<R: Read> FileLines<R> {
    fn next_line(&mut self) -> Result<Option<FileLine>, UnreadableFile> {
        match &mut self.items {
            FileItemReader::Iso(messages) => {
                Ok(messages.next_message()?.map(|it| it.to_file_line(&mut self.conventions)))
            }
            FileItemReader::Table(rows, layout) => {
                while let Some(row) = layout.next_row(rows)? {
                    if layout.is_data_row(&row) {
                        return Ok(Some(layout.parse_line(&row, &mut self.conventions)));
                    }
                }
                Ok(None)
            }
        }
    }
}

impl<R: Read> Iterator for FileLines<R> {
    type Item = Result<FileLine, UnreadableFile>;

    fn next(&mut self) -> Option<Self::Item> {
        self.next_line().transpose()
    }
}
