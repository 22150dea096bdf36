//! Writes the response to a trade file, with each line's outcome, in the same kind of format as the input.

use std::io::{Read, Seek, Write};

use crate::date::CalendarDay;
use crate::fault::UnreadableFile;
use crate::iso;
use crate::outcome::LineOutcome;
use crate::review::{FileItemReader, ReviewedTradeFile};

impl ReviewedTradeFile {
    /// Returns the response file's media type, including the charset for CSV.
    pub fn media_type(&self) -> String {
        match self.layout {
            Some(_) => format!("text/csv; charset={}", self.text_format.charset()),
            None => "application/xml".to_owned(),
        }
    }

    /// Returns the response file's extension, without the dot.
    pub const fn extension(&self) -> &'static str {
        if self.layout.is_some() { "csv" } else { "xml" }
    }

    /// Creates a writer for the response file. The writer reads the source again, so that no line has to be held in
    /// memory.
    pub fn response_writer<R: Read + Seek>(&self, source: R) -> Result<ResponseWriter<R>, UnreadableFile> {
        let start = match self.layout {
            Some(_) if self.text_format.has_byte_order_mark => "\u{feff}",
            Some(_) => "",
            None => &iso::response_prologue(self.line_count(), self.field_mapping_report()),
        };
        Ok(ResponseWriter { items: self.item_reader(source)?, review: self.clone(), buffer: start.to_owned() })
    }
}

/// Writes a response file, given one outcome per line in file order.
#[derive(Debug)]
pub struct ResponseWriter<R> {
    items: FileItemReader<R>,
    review: ReviewedTradeFile,
    /// Buffered text that has not been written yet.
    buffer: String,
}

impl<R: Read> ResponseWriter<R> {
    /// Writes the next line of the trade file with its outcome. Any title rows and empty rows before the line are
    /// copied first.
    pub fn write_line(&mut self, outcome: &LineOutcome, output: &mut impl Write) -> Result<(), UnreadableFile> {
        while self.buffer_next_item(Some(outcome))? == Some(FileItemKind::NonDataRow) {
            self.flush(output)?;
        }
        self.flush(output)
    }

    /// Writes the rest of the response. Rows without an outcome have empty result cells, and messages without an
    /// outcome are omitted.
    pub fn finish(mut self, output: &mut impl Write) -> Result<(), UnreadableFile> {
        while self.buffer_next_item(None)?.is_some() {
            self.flush(output)?;
        }
        if self.review.layout.is_none() {
            self.buffer.push_str(iso::response_epilogue(self.review.line_count()));
        }
        self.flush(output)
    }

    fn buffer_next_item(&mut self, outcome: Option<&LineOutcome>) -> Result<Option<FileItemKind>, UnreadableFile> {
        let today: CalendarDay = self.review.conventions.today;
        match &mut self.items {
            FileItemReader::Iso(messages) => Ok(messages.next_message()?.map(|message| {
                self.buffer.extend(outcome.map(|outcome| message.response_xml(outcome, today)));
                FileItemKind::Line
            })),
            FileItemReader::Table(rows, layout) => Ok(layout.next_row(rows)?.map(|row| {
                let is_line = layout.is_data_row(&row);
                self.buffer.push_str(&layout.response_row(
                    row,
                    outcome.filter(|_| is_line),
                    self.review.conventions.decimal_mark(),
                ));
                self.buffer.push_str(self.review.text_format.line_end);
                if is_line { FileItemKind::Line } else { FileItemKind::NonDataRow }
            })),
        }
    }

    fn flush(&mut self, output: &mut impl Write) -> Result<(), UnreadableFile> {
        let text = std::mem::take(&mut self.buffer);
        let mut bytes = Vec::new();
        match self.review.layout {
            Some(_) => self.review.text_format.encode(&text, &mut bytes),
            None => bytes = text.into_bytes(),
        }
        Ok(output.write_all(&bytes)?)
    }
}

#[derive(Debug, PartialEq, Eq)]
enum FileItemKind {
    Line,
    NonDataRow,
}
