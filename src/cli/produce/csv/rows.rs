//! Splits CSV input into rows. The `csv` crate accepts any input, so that one stray quote would silently merge rows;
//! each row is therefore compared with the text that it was parsed from.

use crate::produce::lines::LINE_BYTES_MAX;
use bytes::BytesMut;
use csv::ByteRecord;
use std::io::{self, BufRead, Read};

const UNCLOSED_QUOTE: &str = "starts with a quote but does not end with one, and may have taken in the following lines; \
                              close the quote, and double each quote inside the field";
const SPACE_BEFORE_QUOTE: &str = "has a space before its opening quote; remove the space";

/// A row of fields, without their quotes.
pub(super) struct Row {
    pub(super) fields: ByteRecord,
    /// The number of the line on which the row starts.
    pub(super) line: u64,
    /// The length of the row in the input.
    pub(super) bytes: u64,
    /// Whether any field is in quotes.
    pub(super) has_quotes: bool,
    /// The index of the first field with misplaced quotes, and what is wrong with them.
    malformed_field: Option<(usize, &'static str)>,
}

impl Row {
    pub(super) fn check_quotes(&self) -> Result<(), String> {
        self.malformed_field.map_or(Ok(()), |(index, problem)| Err(format!("field {} {problem}", index + 1)))
    }
}

pub(super) struct RowReader<R> {
    reader: csv::Reader<Recorded<R>>,
    /// The number of bytes that the rows so far were parsed from.
    position: u64,
    /// The number of the line at `position`.
    line: u64,
    /// Whether the last byte before `position` is a carriage return.
    is_after_carriage_return: bool,
}

impl<R: Read> RowReader<R> {
    pub(super) fn new(input: R, delimiter: u8, first_line: u64) -> Self {
        let input = Recorded { input, unparsed: BytesMut::new() };
        let reader =
            csv::ReaderBuilder::new().delimiter(delimiter).has_headers(false).flexible(true).from_reader(input);
        Self { reader, position: 0, line: first_line, is_after_carriage_return: false }
    }

    /// Reads the next row that is not an empty line.
    pub(super) fn read(&mut self) -> io::Result<Option<Row>> {
        let mut fields = ByteRecord::new();
        let result = self.reader.read_byte_record(&mut fields);
        if !result.map_err(|error| io::Error::other(format!("after line {}: {error}", self.line - 1)))? {
            return Ok(None);
        }

        let end = self.reader.position().byte();
        let bytes = end - std::mem::replace(&mut self.position, end);
        let text = self.reader.get_mut().unparsed.split_to(usize::try_from(bytes).map_err(io::Error::other)?);
        let (empty_lines, text) = text.split_at(text.iter().take_while(|byte| is_line_end(byte)).count());

        self.count_lines(empty_lines);
        let line = self.line;
        self.count_lines(text);

        let mut row = Row { fields, line, bytes, has_quotes: false, malformed_field: None };
        let mut rest = text;
        for (index, field) in row.fields.iter().enumerate() {
            let is_quoted = rest.starts_with(b"\"");
            row.has_quotes |= is_quoted;
            let after = match is_quoted {
                true => strip_quoted(rest, field).ok_or(UNCLOSED_QUOTE),
                false if field.trim_ascii_start().starts_with(b"\"") => Err(SPACE_BEFORE_QUOTE),
                false => Ok(rest.get(field.len()..).unwrap_or_default()),
            };
            match after {
                // The next byte is the delimiter or the end of the line.
                Ok(after) => rest = after.get(1..).unwrap_or_default(),
                Err(problem) => {
                    row.malformed_field = Some((index, problem));
                    break;
                }
            }
        }
        Ok(Some(row))
    }

    /// Whether another line has arrived completely, so that reading it does not block.
    pub(super) fn has_buffered_line(&self) -> bool {
        self.reader.get_ref().unparsed.iter().skip_while(|byte| is_line_end(byte)).any(is_line_end)
    }

    fn count_lines(&mut self, text: &[u8]) {
        for byte in text {
            self.line += u64::from(*byte == b'\r' || (*byte == b'\n' && !self.is_after_carriage_return));
            self.is_after_carriage_return = *byte == b'\r';
        }
    }
}

fn is_line_end(byte: &u8) -> bool {
    matches!(byte, b'\r' | b'\n')
}

/// Strips the quoted form of `field` from the start of `text`.
fn strip_quoted<'a>(text: &'a [u8], field: &[u8]) -> Option<&'a [u8]> {
    let mut rest = text.strip_prefix(b"\"")?;
    for part in field.split_inclusive(|byte| *byte == b'"') {
        rest = rest.strip_prefix(part)?;
        if part.ends_with(b"\"") {
            rest = rest.strip_prefix(b"\"")?;
        }
    }
    rest.strip_prefix(b"\"")
}

/// Reads a line with its ending, which is any of those that end a row. The result is empty at the end of input.
pub(super) fn read_line(input: &mut impl BufRead) -> io::Result<Vec<u8>> {
    let mut line = Vec::new();
    while let Some(&byte) = input.fill_buf()?.first() {
        if line.last() == Some(&b'\r') && byte != b'\n' {
            break;
        }
        if line.len() == LINE_BYTES_MAX {
            return Err(too_long_error());
        }

        input.consume(1);
        line.push(byte);
        if byte == b'\n' {
            break;
        }
    }
    Ok(line)
}

fn too_long_error() -> io::Error {
    io::Error::other(format!("a row has more than {LINE_BYTES_MAX} bytes; check for a quote that is not closed"))
}

/// Reader that keeps what it has read until a row has been parsed from it.
struct Recorded<R> {
    input: R,
    unparsed: BytesMut,
}

impl<R: Read> Read for Recorded<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.unparsed.len() > LINE_BYTES_MAX {
            return Err(too_long_error());
        }
        let read = self.input.read(buffer)?;
        self.unparsed.extend_from_slice(&buffer[..read]);
        Ok(read)
    }
}
