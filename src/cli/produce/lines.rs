//! Line reading from a file or stdin. Input with a byte order mark, Windows line ends or in UTF-16 gives the same lines
//! as plain UTF-8 with Unix line ends. Data that only resembles these passes unchanged, and `--raw` keeps every byte.

use super::csv::CsvRecord;
use bytes::Bytes;
use std::{
    borrow::Cow,
    io::{self, BufRead as _, BufReader, Cursor, Read},
};

/// Maximum number of items that the reading thread passes to the producing task at once.
pub(super) const ITEMS_PER_CHUNK_MAX: usize = 1_000;
/// Maximum size of one read of the input, in bytes.
const READ_BUFFER_BYTES: usize = 1 << 20;
/// Longest line that is read, in bytes: far longer than any record may be, and a bound on the memory for input without
/// line breaks.
pub(super) const LINE_BYTES_MAX: usize = 64 << 20;
const _: () = assert!(
    LINE_BYTES_MAX > highwater_protocol::limits::BATCH_BYTES_MAX as usize && LINE_BYTES_MAX > READ_BUFFER_BYTES
);
/// Number of bytes after a UTF-16 byte order mark that are inspected to decide whether the input is really text.
const SAMPLE_BYTES: usize = 4_096;

/// An item read from the input.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum InputItem {
    /// A line without its line ending.
    Line(Bytes),
    /// A line that is longer than [`LINE_BYTES_MAX`]; its content is skipped.
    TooLong,
    /// A row of CSV input, with the number of its first line and its length in the input.
    Row { line: u64, bytes: u64, record: Result<CsvRecord, String> },
    /// A notice for the user about how the input is read.
    Notice(Cow<'static, str>),
}

/// The style of line ends, as detected from the first line.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LineEnding {
    Unknown,
    Unix,
    Windows,
}

/// Reader that splits its input into lines and strips their line endings.
pub(super) struct LineReader<R> {
    input: BufReader<R>,
    line_ending: LineEnding,
    /// Whether the rest of an overlong line is being skipped.
    skipping: bool,
    pending_notice: Option<&'static str>,
}

impl LineReader<Box<dyn Read + Send>> {
    /// Opens the input as lines of text, detecting its encoding; with `raw`, as bytes split at line feeds.
    pub(super) fn open(input: Box<dyn Read + Send>, raw: bool) -> io::Result<Self> {
        if raw {
            return Ok(Self::new(input, LineEnding::Unix, None));
        }

        let (input, notice) = decode(input)?;
        Ok(Self::new(input, LineEnding::Unknown, notice))
    }
}

/// Strips a byte order mark from the input, and converts UTF-16 to UTF-8. Also returns a notice of that conversion.
pub(super) fn decode(mut input: Box<dyn Read + Send>) -> io::Result<(Box<dyn Read + Send>, Option<&'static str>)> {
    let (bom, prefix) = detect_bom(&mut input)?;
    let input = Cursor::new(prefix).chain(input);
    let Some(Bom::Utf16 { little_endian }) = bom else { return Ok((Box::new(input), None)) };

    let input = Utf16Decoder { input, little_endian, undecoded: Vec::new(), decoded: Cursor::default() };
    Ok((Box::new(input), Some("converting UTF-16 input to UTF-8 (use --raw to keep the original bytes)")))
}

impl<R: Read> LineReader<R> {
    fn new(input: R, line_ending: LineEnding, pending_notice: Option<&'static str>) -> Self {
        Self { input: BufReader::with_capacity(READ_BUFFER_BYTES, input), line_ending, skipping: false, pending_notice }
    }

    /// Waits for one line, and returns it with the further lines that are already buffered. The result is empty at the
    /// end of input.
    pub(super) fn read_chunk(&mut self) -> io::Result<Vec<InputItem>> {
        let mut lines: Vec<_> = self.pending_notice.take().map(|it| InputItem::Notice(it.into())).into_iter().collect();
        if std::mem::take(&mut self.skipping) {
            self.input.skip_until(b'\n')?;
        }

        let mut line = Vec::new();
        while lines.len() < ITEMS_PER_CHUNK_MAX {
            if (&mut self.input).take(LINE_BYTES_MAX as u64 + 1).read_until(b'\n', &mut line)? == 0 {
                break;
            }

            let has_line_feed = line.pop_if(|last| *last == b'\n').is_some();
            if !has_line_feed
                && self.line_ending == LineEnding::Unknown
                && line.iter().filter(|byte| **byte == b'\r').nth(1).is_some()
            {
                lines.push(InputItem::Notice(
                    "the input has carriage returns but no line feed, so it is sent as one line; \
                     convert it with `tr '\\r' '\\n'`"
                        .into(),
                ));
            }

            if line.len() > LINE_BYTES_MAX {
                self.skipping = !has_line_feed;
                lines.push(InputItem::TooLong);
                break;
            }

            if has_line_feed {
                self.strip_line_ending(&mut line, &mut lines);
            }
            lines.push(InputItem::Line(Bytes::copy_from_slice(&line)));
            line.clear();

            // The next read may block on a terminal, so the lines read so far are returned first.
            if !self.input.buffer().contains(&b'\n') {
                break;
            }
        }
        Ok(lines)
    }

    /// Strips a line ending's carriage return. The first line decides whether carriage returns are line endings or
    /// content.
    fn strip_line_ending(&mut self, line: &mut Vec<u8>, lines: &mut Vec<InputItem>) {
        let is_windows = line.last() == Some(&b'\r');
        if self.line_ending == LineEnding::Unknown {
            self.line_ending = if is_windows { LineEnding::Windows } else { LineEnding::Unix };
            if is_windows {
                lines.push(InputItem::Notice(
                    "Windows line endings detected: removing carriage returns (use --raw to keep them)".into(),
                ));
            } else if line.starts_with(b"\xff\xfe\0\0") || line.starts_with(b"\0\0\xfe\xff") {
                lines.push(InputItem::Notice(
                    "the input looks like UTF-32 and is sent unchanged; convert it with `iconv -f UTF-32`".into(),
                ));
            } else if is_utf16_without_bom(line) {
                lines.push(InputItem::Notice(
                    "the input looks like UTF-16 without a byte order mark and is sent unchanged; \
                     convert it with `iconv -f UTF-16`"
                        .into(),
                ));
            }
        }

        if self.line_ending == LineEnding::Windows && is_windows {
            line.pop();
        }
    }
}

/// Whether a line looks like UTF-16 without a byte order mark: every second byte is zero.
fn is_utf16_without_bom(line: &[u8]) -> bool {
    let all = |from: usize, zero: bool| line.iter().skip(from).step_by(2).all(|byte| (*byte == 0) == zero);
    line.len() >= 4 && ((all(0, false) && all(1, true)) || (all(0, true) && all(1, false)))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bom {
    Utf8,
    Utf16 { little_endian: bool },
}

const BOMS: [(&[u8], Bom); 3] = [
    (b"\xef\xbb\xbf", Bom::Utf8),
    (b"\xff\xfe", Bom::Utf16 { little_endian: true }),
    (b"\xfe\xff", Bom::Utf16 { little_endian: false }),
];

/// Reads just enough to detect a byte order mark; returns the mark, if any, and the other bytes read.
fn detect_bom(input: &mut impl Read) -> io::Result<(Option<Bom>, Vec<u8>)> {
    let mut prefix = Vec::new();
    // Reads byte by byte and stops as soon as no mark can match: a further read may block on a terminal.
    while BOMS.iter().any(|(mark, _)| mark.len() > prefix.len() && mark.starts_with(&prefix)) {
        if input.by_ref().take(1).read_to_end(&mut prefix)? == 0 {
            return Ok((None, prefix));
        }
    }

    let Some((mark, bom)) = BOMS.iter().find(|(mark, _)| prefix == *mark) else { return Ok((None, prefix)) };
    if *bom == Bom::Utf8 {
        return Ok((Some(*bom), Vec::new()));
    }

    // Binary data may begin with the same two bytes; it passes unchanged unless what follows decodes as text.
    let mut sample = vec![0; SAMPLE_BYTES];
    let mut read = 0;
    while read < 2 {
        match input.read(&mut sample[read..])? {
            0 => break,
            more => read += more,
        }
    }
    sample.truncate(read);

    match read != 1 && is_utf16_text(&sample, *bom == Bom::Utf16 { little_endian: true }) {
        true => Ok((Some(*bom), sample)),
        false => Ok((None, [mark, sample.as_slice()].concat())),
    }
}

fn utf16_code_units(bytes: &[u8], little_endian: bool) -> impl Iterator<Item = u16> {
    let unit = if little_endian { u16::from_le_bytes } else { u16::from_be_bytes };
    bytes.as_chunks().0.iter().copied().map(unit)
}

fn is_utf16_text(bytes: &[u8], little_endian: bool) -> bool {
    let mut text = char::decode_utf16(utf16_code_units(bytes, little_endian)).peekable();
    while let Some(c) = text.next() {
        match c {
            Ok(c) if c.is_control() && !c.is_ascii_whitespace() => return false,
            Ok(_) => {}
            // The sample may end in the middle of a surrogate pair.
            Err(_) => return text.peek().is_none(),
        }
    }
    true
}

/// Reader that converts UTF-16 input to UTF-8.
struct Utf16Decoder<R> {
    input: R,
    little_endian: bool,
    /// Undecoded bytes: part of one character at most.
    undecoded: Vec<u8>,
    decoded: Cursor<Vec<u8>>,
}

impl<R: Read> Read for Utf16Decoder<R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        loop {
            match self.decoded.read(buf)? {
                0 if !buf.is_empty() => {}
                read => return Ok(read),
            }

            let invalid_data = || {
                io::Error::new(
                    io::ErrorKind::InvalidData,
                    "invalid UTF-16 in input that starts as UTF-16 (use --raw to send the bytes unchanged)",
                )
            };

            let mut block = [0; SAMPLE_BYTES];
            let read = self.input.read(&mut block)?;
            if read == 0 {
                return if self.undecoded.is_empty() { Ok(0) } else { Err(invalid_data()) };
            }

            self.undecoded.extend_from_slice(&block[..read]);
            let complete_len = self.undecoded.len() / 2 * 2;
            let ends_in_high_surrogate = utf16_code_units(&self.undecoded[..complete_len], self.little_endian)
                .last()
                .is_some_and(|unit| (0xd800..0xdc00).contains(&unit));
            let complete_len = if ends_in_high_surrogate { complete_len - 2 } else { complete_len };
            let text: Result<String, _> =
                char::decode_utf16(utf16_code_units(&self.undecoded[..complete_len], self.little_endian)).collect();
            self.decoded = Cursor::new(text.map_err(|_| invalid_data())?.into_bytes());
            self.undecoded.drain(..complete_len);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::VecDeque;

    /// Reads all lines of the input, leaving out notices.
    fn read_all_lines(bytes: &[u8], raw: bool) -> io::Result<Vec<String>> {
        let mut lines = LineReader::open(Box::new(Cursor::new(bytes.to_vec())), raw)?;
        let mut all = Vec::new();
        loop {
            let chunk = lines.read_chunk()?;
            if chunk.is_empty() {
                return Ok(all);
            }
            all.extend(chunk.into_iter().filter_map(|input| match input {
                InputItem::Line(line) => Some(String::from_utf8_lossy(&line).into_owned()),
                InputItem::TooLong => Some("(too long)".into()),
                InputItem::Notice(_) | InputItem::Row { .. } => None,
            }));
        }
    }

    fn encode_utf16(text: &str, little_endian: bool) -> Vec<u8> {
        let bytes = |unit: u16| if little_endian { unit.to_le_bytes() } else { unit.to_be_bytes() };
        text.encode_utf16().flat_map(bytes).collect()
    }

    #[test]
    fn line_reader_yields_same_lines_for_bom_crlf_and_utf16_input_as_for_plain_utf8() {
        let clean = "ada:1\nbörje:2\n\n🦀:3\nlast";
        let lines: Vec<_> = clean.split('\n').collect();
        let windows = clean.replace('\n', "\r\n");
        for (case, bytes) in [
            ("clean", clean.as_bytes().to_vec()),
            ("byte order mark", format!("\u{feff}{clean}").into_bytes()),
            ("CRLF", windows.clone().into_bytes()),
            ("both", format!("\u{feff}{windows}").into_bytes()),
            ("UTF-16LE", encode_utf16(&format!("\u{feff}{windows}"), true)),
            ("UTF-16BE", encode_utf16(&format!("\u{feff}{clean}"), false)),
        ] {
            assert_eq!(read_all_lines(&bytes, false).unwrap(), lines, "{case}");
        }

        // Surrogate pairs survive being split between two reads.
        let crabs = "🦀".repeat(SAMPLE_BYTES);
        for before in ["", "x"] {
            let text = format!("{before}{crabs}");
            assert_eq!(read_all_lines(&encode_utf16(&format!("\u{feff}{text}"), true), false).unwrap(), [text]);
        }
    }

    #[test]
    fn line_reader_does_not_convert_input_that_only_resembles_crlf_or_utf16() {
        for text in ["one\ntwo\r\nthree", "\u{feff}", "one", ""] {
            let lines: Vec<_> = text.strip_prefix('\u{feff}').unwrap_or(text).split_terminator('\n').collect();
            assert_eq!(read_all_lines(text.as_bytes(), false).unwrap(), lines, "{text:?}");
        }

        let lines = |bytes: &[u8]| {
            let mut lines = LineReader::open(Box::new(Cursor::new(bytes.to_vec())), false).unwrap();
            lines.read_chunk().unwrap()
        };
        // These inputs begin with a UTF-16 byte order mark by chance.
        for bytes in [&b"\xff\xfe\x00\xd8\x01\x02"[..], b"\xfe\xff\x00\x01", b"\xff\xfe\x03"] {
            assert_eq!(lines(bytes), [InputItem::Line(Bytes::copy_from_slice(bytes))]);
        }
        assert!(
            matches!(&lines(&encode_utf16("ada\n", true))[0], InputItem::Notice(notice) if notice.contains("iconv"))
        );
    }

    #[test]
    fn line_reader_warns_about_utf32_input_and_carriage_returns_without_line_feeds() {
        for (bytes, expected) in [
            (&b"\xff\xfe\0\0a\0\0\0\n\0\0\0"[..], "UTF-32"),
            (b"\0\0\xfe\xff\0\0\0a\0\0\0\n", "UTF-32"),
            (b"a\rb\r", "no line feed"),
        ] {
            let first = LineReader::open(Box::new(bytes), false).unwrap().read_chunk().unwrap();
            assert!(
                matches!(&first[..], [InputItem::Notice(note), InputItem::Line(_), ..] if note.contains(expected)),
                "{expected}"
            );
        }
    }

    #[test]
    fn line_reader_in_raw_mode_keeps_byte_order_mark_and_carriage_returns() {
        let windows = "\u{feff}one\r\ntwo\r\n";
        assert_eq!(read_all_lines(windows.as_bytes(), true).unwrap(), ["\u{feff}one\r", "two\r"]);
        assert_eq!(read_all_lines(&encode_utf16("\u{feff}", true), true).unwrap().len(), 1);
    }

    #[test]
    fn line_reader_error_for_truncated_utf16_input_suggests_the_raw_flag() {
        let mut bytes = encode_utf16("\u{feff}ada\n", true);
        bytes.push(b'x');
        assert!(read_all_lines(&bytes, false).unwrap_err().to_string().contains("--raw"));
    }

    #[test]
    fn line_reader_reports_line_over_the_length_limit_and_continues_with_the_next() {
        let max_len = LINE_BYTES_MAX as u64;
        let long = io::repeat(b'x')
            .take(max_len)
            .chain(&b"\n"[..])
            .chain(io::repeat(0).take(3 * max_len))
            .chain(&b"\nend"[..]);
        let mut lines = LineReader::new(long, LineEnding::Unix, None);
        assert!(matches!(&lines.read_chunk().unwrap()[..], [InputItem::Line(line)] if line.len() == LINE_BYTES_MAX));
        assert_eq!(lines.read_chunk().unwrap(), [InputItem::TooLong]);
        assert_eq!(lines.read_chunk().unwrap(), [InputItem::Line("end".into())]);
        assert_eq!(lines.read_chunk().unwrap(), []);
    }

    /// Fake terminal input that returns one typed piece per read. A further read would block.
    struct TerminalInput(VecDeque<&'static str>);

    impl Read for TerminalInput {
        fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
            let piece = self.0.pop_front().ok_or_else(|| io::Error::other("read would block"))?;
            let (now, later) = piece.split_at(piece.len().min(buf.len()));
            buf[..now.len()].copy_from_slice(now.as_bytes());
            if !later.is_empty() {
                self.0.push_front(later);
            }
            Ok(now.len())
        }
    }

    #[test]
    fn line_reader_returns_typed_lines_without_waiting_for_more_input() {
        let typed = TerminalInput(["one\n", "two\nthree\nfo", "ur\n"].into());
        let mut lines = LineReader::open(Box::new(typed), false).unwrap();
        let as_items =
            |all: &[&'static str]| all.iter().map(|line| InputItem::Line((*line).into())).collect::<Vec<_>>();
        assert_eq!(lines.read_chunk().unwrap(), as_items(&["one"]));
        assert_eq!(lines.read_chunk().unwrap(), as_items(&["two", "three"]));
        assert_eq!(lines.read_chunk().unwrap(), as_items(&["four"]));
        assert!(lines.read_chunk().is_err(), "only this read would block");
    }

    #[test]
    fn line_reader_returns_long_input_in_chunks_of_limited_line_count() {
        let text = "x\n".repeat(ITEMS_PER_CHUNK_MAX + 1);
        let mut lines = LineReader::new(text.as_bytes(), LineEnding::Unix, None);
        let counts: Vec<_> = (0..3).map(|_| lines.read_chunk().unwrap().len()).collect();
        assert_eq!(counts, [ITEMS_PER_CHUNK_MAX, 1, 0]);
    }
}
