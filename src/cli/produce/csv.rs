//! `produce --csv`: turns each row of a CSV file into a record whose value is a JSON object, with the names of the
//! header row as keys and the fields as strings. No types are guessed: `007` and `1.234` stay as they were typed.
//!
//! **Invariant:** a row that could have been misread is reported, and not sent.

mod rows;
#[cfg(test)]
mod tests;

use super::lines::{self, ITEMS_PER_CHUNK_MAX, InputItem};
use crate::record::Separator;
use bytes::Bytes;
use rows::{Row, RowReader};
use std::{
    collections::BTreeSet,
    io::{self, BufRead, BufReader, Cursor, Read},
};

/// The delimiters that are detected.
const DELIMITERS: [u8; 4] = *b",;\t|";
/// Number of rows by which plain input is judged to be CSV.
const SAMPLE_ROWS: usize = 10;
const UTF8_BOM: &[u8] = "\u{feff}".as_bytes();

const ENCODING_ADVICE: &str = "save the file as \"CSV UTF-8\", or convert it with `iconv -f WINDOWS-1252 -t UTF-8`";
const TITLE_ADVICE: &str = "if the header row is further down, use --skip-lines";

/// The options of `produce` for CSV input.
#[derive(Clone, Default, clap::Args)]
pub(super) struct CsvArgs {
    /// Read CSV with a header row; each row is sent as a JSON object of strings, such as {"name":"ada","count":"2"}
    #[arg(long, conflicts_with_all = ["key_separator", "json", "raw"])]
    pub(super) csv: bool,
    /// Use this column of the CSV input as the key
    #[arg(long, value_name = "NAME", requires = "csv")]
    key_column: Option<String>,
    /// Character between the fields of the CSV input; \t is a tab [default: the header row's comma, semicolon, tab or
    /// vertical bar]
    #[arg(long, value_name = "CHAR", requires = "csv", value_parser = parse_delimiter)]
    delimiter: Option<u8>,
    /// Skip this many lines above the header row of the CSV input
    #[arg(long, value_name = "N", requires = "csv")]
    skip_lines: Option<u64>,
}

fn parse_delimiter(text: &str) -> Result<u8, String> {
    let Ok(Separator(separator)) = text.parse();
    match separator[..] {
        [byte] if !b"\"\r\n".contains(&byte) => Ok(byte),
        _ => Err("expected one ASCII character other than a quote or a line break".into()),
    }
}

/// The key and the value of a row's record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct CsvRecord {
    pub(super) key: Option<Bytes>,
    pub(super) value: Bytes,
    /// Whether the row's field in the key column is empty or null.
    pub(super) lacks_key: bool,
}

/// Reader of the records in CSV input.
pub(super) struct CsvReader {
    rows: RowReader<Box<dyn Read + Send>>,
    /// The columns' names; empty for a column without one.
    columns: Vec<String>,
    header_line: u64,
    key_column: Option<usize>,
    null_marker: Option<String>,
    /// Whether neither the options nor the header row showed a delimiter.
    is_delimiter_unknown: bool,
    /// Whether the header row has a space after each delimiter. That space is then no part of any field.
    has_space_after_delimiter: bool,
}

impl CsvReader {
    /// Reads the input up to the end of its header row.
    pub(super) fn open(input: Box<dyn Read + Send>, args: &CsvArgs, null_marker: Option<String>) -> io::Result<Self> {
        let mut input = BufReader::new(lines::decode(input)?.0);
        let preamble = read_preamble(&mut input, args.skip_lines.unwrap_or(0))?;
        let header_line = preamble.lines + 1;
        let invalid =
            |problem: String| io::Error::new(io::ErrorKind::InvalidData, format!("line {header_line}: {problem}"));

        check_is_csv(&preamble.header).map_err(|problem| invalid(problem.into()))?;
        let delimiter = match args.delimiter.or(preamble.delimiter) {
            Some(delimiter) => Some(delimiter),
            None => detect_delimiter(&preamble.header).map_err(invalid)?,
        };

        let input: Box<dyn Read + Send> = Box::new(Cursor::new(preamble.header).chain(input));
        let mut rows = RowReader::new(input, delimiter.unwrap_or(b','), header_line);
        let header = rows.read()?;
        let columns = header.as_ref().map(parse_header).transpose().map_err(invalid)?.unwrap_or_default();
        let key_name = args.key_column.as_deref().filter(|_| header.is_some());
        let key_column = key_name.map(|name| find_column(&columns, name)).transpose().map_err(invalid)?;

        let is_delimiter_unknown = delimiter.is_none();
        let has_space_after_delimiter =
            header.is_some_and(|row| row.fields.iter().skip(1).all(|it| it.starts_with(b" ")));
        Ok(Self {
            rows,
            columns,
            header_line,
            key_column,
            null_marker,
            is_delimiter_unknown,
            has_space_after_delimiter,
        })
    }

    /// Waits for one row, and returns it with the further rows that are already buffered. The result is empty at the
    /// end of input.
    pub(super) fn read_chunk(&mut self) -> io::Result<Vec<InputItem>> {
        let mut items = Vec::new();
        // The next read may block on a terminal or a pipe, so the rows read so far are returned first.
        while items.is_empty() || (items.len() < ITEMS_PER_CHUNK_MAX && self.rows.has_buffered_line()) {
            let Some(row) = self.rows.read()? else { break };
            if self.repeats_header(&row) {
                items.push(InputItem::Notice(format!("line {}: skipping a repeated header row", row.line).into()));
            } else if !row.fields.iter().all(is_blank) {
                items.push(InputItem::Row { line: row.line, bytes: row.bytes, record: self.to_record(&row) });
            }
        }
        Ok(items)
    }

    /// Whether a row is the header of another file that was appended to the input.
    fn repeats_header(&self, row: &Row) -> bool {
        let is_name = |(field, name): (&[u8], &String)| str::from_utf8(field).is_ok_and(|it| trim_name(it) == name);
        self.columns.len() > 1
            && row.fields.len() == self.columns.len()
            && row.fields.iter().zip(&self.columns).all(is_name)
    }

    fn to_record(&self, row: &Row) -> Result<CsvRecord, String> {
        self.check_shape(row)?;

        let mut key = None;
        let mut value = Vec::new();
        for (index, (name, field)) in self.columns.iter().zip(&row.fields).enumerate() {
            if name.is_empty() {
                continue;
            }
            let text = str::from_utf8(field).map_err(|_| format!("column {name:?} is not UTF-8; {ENCODING_ADVICE}"))?;
            let text = text.strip_prefix(' ').filter(|_| self.has_space_after_delimiter && index > 0).unwrap_or(text);
            let text = Some(text).filter(|text| Some(*text) != self.null_marker.as_deref());
            if self.key_column == Some(index) {
                key = text.filter(|text| !text.is_empty()).map(|text| Bytes::copy_from_slice(text.as_bytes()));
            }

            // A map of `serde_json` would sort the columns.
            value.push(if value.is_empty() { b'{' } else { b',' });
            serde_json::to_writer(&mut value, name).map_err(|error| error.to_string())?;
            value.push(b':');
            serde_json::to_writer(&mut value, &text).map_err(|error| error.to_string())?;
        }
        value.push(b'}');

        Ok(CsvRecord { lacks_key: self.key_column.is_some() && key.is_none(), key, value: value.into() })
    }

    /// Checks that each field of a row belongs to one named column. Columns without a name may be empty or missing.
    fn check_shape(&self, row: &Row) -> Result<(), String> {
        row.check_quotes()?;

        let header_line = self.header_line;
        let expected = self.columns.iter().rposition(|name| !name.is_empty()).map_or(0, |last| last + 1);
        let is_unnamed = |index: usize| self.columns.get(index).is_none_or(String::is_empty);
        let stray = row.fields.iter().enumerate().position(|(index, field)| is_unnamed(index) && !is_blank(field));
        let mismatch = |advice: &str| {
            let found = crate::output::pluralize(row.fields.len() as u64, "field");
            format!("the row has {found}, but the header row (line {header_line}) has {expected}; {advice}")
        };

        match stray {
            Some(index) if index < expected => {
                Err(format!("column {} has a value, but no name in the header row (line {header_line})", index + 1))
            }
            Some(_) => Err(mismatch(&format!("put fields that contain the delimiter in quotes, or, {TITLE_ADVICE}"))),
            None if row.fields.len() < expected => Err(mismatch("add the missing fields")),
            None if self.is_delimiter_unknown
                && !row.has_quotes
                && row.fields.as_slice().iter().any(|byte| DELIMITERS.contains(byte)) =>
            {
                Err(format!(
                    "the row seems to have several fields, but the header row (line {header_line}) has one; \
                     use `--delimiter ,` to send it as one field, or, {TITLE_ADVICE}"
                ))
            }
            None => Ok(()),
        }
    }
}

/// Whether a field has only spaces, or the end-of-file character of DOS.
fn is_blank(field: &[u8]) -> bool {
    matches!(field.trim_ascii(), b"" | b"\x1a")
}

fn trim_name(name: &str) -> &str {
    name.trim_matches(|c: char| c.is_whitespace() || c == '\u{feff}')
}

/// The start of the input, up to the header row.
struct Preamble {
    /// The number of lines above the header row.
    lines: u64,
    /// The delimiter that a line such as `sep=;` declares, as Excel reads it.
    delimiter: Option<u8>,
    /// The header row's first line; empty if the input has none.
    header: Vec<u8>,
}

fn read_preamble(input: &mut impl BufRead, skip_lines: u64) -> io::Result<Preamble> {
    let mut preamble = Preamble { lines: 0, delimiter: None, header: Vec::new() };
    loop {
        let mut line = rows::read_line(input)?;
        // Some tools add a byte order mark to a file that has one.
        while line.starts_with(UTF8_BOM) {
            line.drain(..UTF8_BOM.len());
        }

        let text = line.strip_suffix(b"\n").unwrap_or(&line);
        match text.strip_suffix(b"\r").unwrap_or(text) {
            _ if line.is_empty() => return Ok(preamble),
            [b's', b'e', b'p', b'=', delimiter] => preamble.delimiter = Some(*delimiter),
            _ if preamble.lines < skip_lines => {}
            text if text.iter().all(|byte| DELIMITERS.contains(byte) || b" \"".contains(byte)) => {}
            _ => return Ok(Preamble { header: line, ..preamble }),
        }
        preamble.lines += 1;
    }
}

/// Rejects the files that are most often mistaken for CSV, by their first line.
fn check_is_csv(line: &[u8]) -> Result<(), &'static str> {
    let text = line.trim_ascii();
    if line.starts_with(b"PK\x03\x04") || line.starts_with(b"\xd0\xcf\x11\xe0") {
        Err("the input is a workbook or an archive, not CSV; save the sheet as \"CSV UTF-8\"")
    } else if line.contains(&0) {
        Err("the input is binary, UTF-32, or UTF-16 without a byte order mark; convert it to UTF-8 with `iconv`")
    } else if matches!(text, b"[" | b"{") || text.starts_with(b"[{") || text.starts_with(b"{\"") {
        Err("the input is JSON, not CSV; omit --csv to send each line as a record")
    } else {
        Ok(())
    }
}

/// Finds the delimiter that is most frequent outside quotes; `None` if the line has none.
fn detect_delimiter(line: &[u8]) -> Result<Option<u8>, String> {
    let unquoted = || line.split(|byte| *byte == b'"').step_by(2).flatten();
    let mut counts = DELIMITERS.map(|delimiter| (unquoted().filter(|byte| **byte == delimiter).count(), delimiter));
    counts.sort_unstable();
    match counts {
        [.., (0, _)] => Ok(None),
        [.., (tied, a), (count, b)] if tied == count => Err(format!(
            "the delimiter of the header row may be {:?} or {:?}; choose one with --delimiter",
            char::from(a),
            char::from(b)
        )),
        [.., (_, delimiter)] => Ok(Some(delimiter)),
    }
}

fn parse_header(row: &Row) -> Result<Vec<String>, String> {
    row.check_quotes()?;

    let mut seen = BTreeSet::new();
    let mut columns = Vec::new();
    for field in &row.fields {
        let name = str::from_utf8(field).map_err(|_| format!("the header row is not UTF-8; {ENCODING_ADVICE}"))?;
        let name = trim_name(name);
        if !name.is_empty() && !seen.insert(name) {
            return Err(format!("the header row has two columns named {name:?}; rename one"));
        }
        columns.push(name.to_owned());
    }
    Ok(columns)
}

/// Finds a column by its name. The case of letters matters only between columns that differ in nothing else.
fn find_column(columns: &[String], name: &str) -> Result<usize, String> {
    let named = || columns.iter().enumerate().filter(|(_, column)| !column.is_empty());
    let mut matches: Vec<_> = named().filter(|(_, column)| column.to_lowercase() == name.to_lowercase()).collect();
    if matches.len() > 1 {
        matches.retain(|(_, column)| *column == name);
    }

    matches.first().map(|(index, _)| *index).ok_or_else(|| {
        let names: Vec<_> = named().map(|(_, column)| format!("{column:?}")).collect();
        format!("the header row has no column {name:?}, only {}; {TITLE_ADVICE}", names.join(", "))
    })
}

/// Whether the first lines of plain input are CSV that loses its meaning line by line: it has a header row or quoted
/// fields. `is_named_csv` says that the file's name suggests CSV.
pub(super) fn looks_like_csv(lines: &[&[u8]], is_named_csv: bool) -> bool {
    let Some(Ok(Some(delimiter))) = lines.first().map(|line| detect_delimiter(line)) else { return false };
    let text = lines.join(&b'\n');
    let mut reader = RowReader::new(text.as_slice(), delimiter, 1);
    let rows: Vec<_> = std::iter::from_fn(|| reader.read().ok().flatten()).take(SAMPLE_ROWS).collect();

    let Some((first, others)) = rows.split_first() else { return false };
    let width = first.fields.len();
    if width < 2 || rows.iter().any(|row| row.fields.len() != width || row.check_quotes().is_err()) {
        return false;
    }

    let is_name = |field: &[u8]| {
        let text = String::from_utf8_lossy(field);
        text.trim().starts_with(|c: char| c.is_alphabetic() || c == '_') && !text.contains(['=', ':', '{', '@'])
    };
    let has_digit = |row: &Row, column: usize| row.fields[column].iter().any(u8::is_ascii_digit);
    let names_numbers = |column| !has_digit(first, column) && others.iter().all(|row| has_digit(row, column));
    let has_header =
        !others.is_empty() && first.fields.iter().all(is_name) && (is_named_csv || (0..width).any(names_numbers));
    has_header || rows.iter().any(|row| row.has_quotes)
}
