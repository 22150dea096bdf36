//! The first pass over a file, without which its lines cannot be read.

use std::fmt;
use std::io::{Read, Seek};

use crate::conventions::{Conventions, FileQuestion, ReadingOptions};
use crate::fault::UnreadableFile;
use crate::iso::IsoMessages;
use crate::line::FileLine;
use crate::mapping::TableReading;
use crate::table::{self, TableLayout, TableRows};
use crate::text::{TextForm, TextReader};
use crate::workbook::Workbook;

/// A file that was read to its end and left no question. It fits only the bytes that it was made from.
#[derive(Debug, Clone)]
pub struct FileReview {
    pub(crate) form: TextForm,
    /// `None` for ISO 20022.
    pub(crate) layout: Option<TableLayout>,
    pub(crate) conventions: Conventions,
    pub(crate) lines: u64,
    pub(crate) reading: Option<TableReading>,
}

/// Why a file gives no lines.
#[derive(Debug, thiserror::Error)]
pub enum ReviewFault {
    /// It cannot be read.
    #[error(transparent)]
    Unreadable(#[from] UnreadableFile),
    /// It can be read in several ways.
    #[error("{0}")]
    Questions(Box<FileQuestions>),
}

/// What has to be answered before a file gives lines.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileQuestions {
    /// At most one for each option, but one for each column in doubt. An answer may raise others.
    pub questions: Vec<FileQuestion>,
    /// How the columns are read so far, if there is a header.
    pub reading: Option<TableReading>,
}

impl fmt::Display for FileQuestions {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.questions.iter().map(ToString::to_string).collect::<Vec<_>>().join(". "))
    }
}

/// Reads a whole file, and finds out how to understand it.
///
/// # Errors
/// If it is no file of trades, is damaged, or has a value that neither the rest of the file nor an option decides.
pub fn review<R: Read + Seek>(mut source: R, options: ReadingOptions) -> Result<FileReview, ReviewFault> {
    let form = TextForm::of(&mut source)?;
    if !form.is_markup {
        return table::examine(source, form, options);
    }
    let provisional =
        FileReview { form, layout: None, conventions: Conventions::new(options), lines: 0, reading: None };
    let mut pass = provisional.read(source)?;
    let lines = pass.by_ref().try_fold(0, |lines, line| line.map(|_| lines + 1))?;
    if lines == 0 {
        let cause = "the file is XML or HTML without a settlement instruction (sese.023): if it is a spreadsheet, save \
             it as CSV";
        return Err(UnreadableFile::Content(cause.to_owned()).into());
    }
    let questions = pass.conventions.questions();
    if !questions.is_empty() {
        return Err(ReviewFault::Questions(Box::new(FileQuestions { questions, reading: None })));
    }
    let reading = match &pass.items {
        FileItems::Iso(messages) => Some(messages.reading()),
        FileItems::Table(..) => None,
    };
    Ok(FileReview { conventions: pass.conventions, lines, reading, ..provisional })
}

impl Workbook {
    /// Like [`review`], for one of its sheets. `unpacked` is what [`crate::unpack`] has written, and so is the source of all that the
    /// review does later.
    ///
    /// # Errors
    /// As there, and if several sheets may be meant.
    pub fn review<R: Read + Seek>(&self, unpacked: R, options: ReadingOptions) -> Result<FileReview, ReviewFault> {
        table::examine_workbook(unpacked, &self.sheets, options)
    }
}

impl FileReview {
    /// How its columns or elements are read.
    #[must_use]
    pub const fn reading(&self) -> Option<&TableReading> {
        self.reading.as_ref()
    }

    /// How many lines [`Self::read`] gives. Titles, empty rows and totals do not count.
    #[must_use]
    pub const fn lines(&self) -> u64 {
        self.lines
    }

    /// Reads the file again, from its start.
    ///
    /// # Errors
    /// If the source fails.
    pub fn read<R: Read + Seek>(&self, source: R) -> Result<FileLines<R>, UnreadableFile> {
        Ok(FileLines { items: self.items(source)?, conventions: self.conventions.clone() })
    }

    pub(crate) fn items<R: Read + Seek>(&self, source: R) -> Result<FileItems<R>, UnreadableFile> {
        let text = TextReader::new(source, &self.form)?;
        Ok(match &self.layout {
            Some(layout) => {
                FileItems::Table(Box::new(TableRows::new(text, layout.delimiter, &self.form)), Box::new(layout.clone()))
            }
            None => FileItems::Iso(Box::new(IsoMessages::new(text))),
        })
    }
}

#[derive(Debug)]
pub(crate) enum FileItems<R> {
    Table(Box<TableRows<R>>, Box<TableLayout>),
    Iso(Box<IsoMessages<R>>),
}

/// The lines of a file, in their order. Do not go on after an error.
#[derive(Debug)]
pub struct FileLines<R> {
    items: FileItems<R>,
    conventions: Conventions,
}

impl<R: Read> FileLines<R> {
    fn next_line(&mut self) -> Result<Option<FileLine>, UnreadableFile> {
        match &mut self.items {
            FileItems::Iso(messages) => Ok(messages.next_message()?.map(|it| it.line(&mut self.conventions))),
            FileItems::Table(rows, layout) => {
                while let Some(row) = layout.next_row(rows)? {
                    if layout.is_line(&row) {
                        return Ok(Some(layout.line(&row, &mut self.conventions)));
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
