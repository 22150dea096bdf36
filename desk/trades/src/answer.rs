//! The answer to a file: what became of each line, as a file of the same kind.

use std::io::{Read, Seek, Write};

use crate::date::CalendarDay;
use crate::fault::UnreadableFile;
use crate::iso;
use crate::outcome::LineOutcome;
use crate::review::{FileItems, FileReview};

impl FileReview {
    /// The answer's media type, with its charset.
    #[must_use]
    pub fn media_type(&self) -> String {
        match self.layout {
            Some(_) => format!("text/csv; charset={}", self.form.charset()),
            None => "application/xml".to_owned(),
        }
    }

    /// The answer's extension, without a point.
    #[must_use]
    pub const fn extension(&self) -> &'static str {
        if self.layout.is_some() { "csv" } else { "xml" }
    }

    /// Begins the answer. It reads the file once more, so that no line has to be kept.
    ///
    /// # Errors
    /// If the source fails.
    pub fn answer<R: Read + Seek>(&self, source: R) -> Result<AnswerWriter<R>, UnreadableFile> {
        let start = match self.layout {
            Some(_) if self.form.has_byte_order_mark => "\u{feff}",
            Some(_) => "",
            None => &iso::answer_start(self.lines(), self.reading()),
        };
        Ok(AnswerWriter { items: self.items(source)?, review: self.clone(), text: start.to_owned() })
    }
}

/// Writes an answer. It takes one outcome for each line, in the order of the lines.
#[derive(Debug)]
pub struct AnswerWriter<R> {
    items: FileItems<R>,
    review: FileReview,
    /// What is not yet written.
    text: String,
}

impl<R: Read> AnswerWriter<R> {
    /// Writes the next line with its outcome, and the titles and empty rows before it.
    ///
    /// # Errors
    /// If the source or the output fails.
    pub fn line(&mut self, outcome: &LineOutcome, output: &mut impl Write) -> Result<(), UnreadableFile> {
        while self.copy_next(Some(outcome))? == Some(CopiedItem::Other) {
            self.flush(output)?;
        }
        self.flush(output)
    }

    /// Writes the rest. Rows that got no outcome have empty results, and such messages get no answer.
    ///
    /// # Errors
    /// If the source or the output fails.
    pub fn finish(mut self, output: &mut impl Write) -> Result<(), UnreadableFile> {
        while self.copy_next(None)?.is_some() {
            self.flush(output)?;
        }
        if self.review.layout.is_none() {
            self.text.push_str(iso::answer_end(self.review.lines()));
        }
        self.flush(output)
    }

    fn copy_next(&mut self, outcome: Option<&LineOutcome>) -> Result<Option<CopiedItem>, UnreadableFile> {
        let today: CalendarDay = self.review.conventions.today;
        match &mut self.items {
            FileItems::Iso(messages) => Ok(messages.next_message()?.map(|message| {
                self.text.extend(outcome.map(|outcome| message.answer(outcome, today)));
                CopiedItem::Line
            })),
            FileItems::Table(rows, layout) => Ok(layout.next_row(rows)?.map(|row| {
                let is_line = layout.is_line(&row);
                self.text.push_str(&layout.answer(
                    row,
                    outcome.filter(|_| is_line),
                    self.review.conventions.decimal_mark(),
                ));
                self.text.push_str(self.review.form.line_end);
                if is_line { CopiedItem::Line } else { CopiedItem::Other }
            })),
        }
    }

    fn flush(&mut self, output: &mut impl Write) -> Result<(), UnreadableFile> {
        let text = std::mem::take(&mut self.text);
        let mut bytes = Vec::new();
        match self.review.layout {
            Some(_) => self.review.form.encode(&text, &mut bytes),
            None => bytes = text.into_bytes(),
        }
        Ok(output.write_all(&bytes)?)
    }
}

#[derive(Debug, PartialEq, Eq)]
enum CopiedItem {
    Line,
    Other,
}
