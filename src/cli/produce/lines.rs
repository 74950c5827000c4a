//! Line reading from a file or stdin. Input with a byte order mark, Windows line ends or in UTF-16 gives the same lines
//! as plain UTF-8 with Unix line ends. Data that only resembles these passes unchanged, and `--raw` keeps every byte.

use bytes::Bytes;
use std::io::{self, BufRead as _, BufReader, Cursor, Read};

/// Maximum number of lines that the reading thread passes to the producing task at once.
const LINES_AT_ONCE: usize = 1_000;
/// Maximum size of one read of the input, in bytes.
const READ_BYTES: usize = 1 << 20;
/// Longest line that is read, in bytes: far longer than any record may be, and a bound on the memory for input without
/// line breaks.
pub(super) const LINE_BYTES_MAX: usize = 64 << 20;
const _: () = assert!(LINE_BYTES_MAX > crate::limits::BATCH_BYTES_MAX as usize && LINE_BYTES_MAX > READ_BYTES);
/// Number of bytes after a UTF-16 byte order mark that are inspected to decide whether the input is really text.
const LOOK_BYTES: usize = 4_096;

/// An item read from the input.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Input {
    /// A line without its line ending.
    Line(Bytes),
    /// A line that is longer than [`LINE_BYTES_MAX`]; its content is skipped.
    TooLong,
    /// A notice for the user about a conversion that applies from here on.
    Note(&'static str),
}

/// The style of line ends, as detected from the first line.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Ends {
    Unknown,
    Unix,
    Windows,
}

/// Reader that splits its input into lines and strips their line endings.
pub(super) struct Lines<R> {
    input: BufReader<R>,
    ends: Ends,
    /// Whether the rest of an overlong line is being skipped.
    skipping: bool,
    note: Option<&'static str>,
}

impl Lines<Box<dyn Read + Send>> {
    /// Opens the input as lines of text, detecting its encoding; with `raw`, as bytes split at line feeds.
    pub(super) fn open(mut input: Box<dyn Read + Send>, raw: bool) -> io::Result<Self> {
        if raw {
            return Ok(Self::new(input, Ends::Unix, None));
        }

        let (mark, start) = begin(&mut input)?;
        let little = match mark {
            Some(Mark::Utf8) | None => {
                return Ok(Self::new(Box::new(Cursor::new(start).chain(input)), Ends::Unknown, None));
            }
            Some(Mark::Utf16 { little }) => little,
        };

        let input =
            Utf16 { input: Cursor::new(start).chain(input), little, bytes: Vec::new(), text: Cursor::default() };
        Ok(Self::new(
            Box::new(input),
            Ends::Unknown,
            Some("converting UTF-16 input to UTF-8 (use --raw to keep the original bytes)"),
        ))
    }
}

impl<R: Read> Lines<R> {
    fn new(input: R, ends: Ends, note: Option<&'static str>) -> Self {
        Self { input: BufReader::with_capacity(READ_BYTES, input), ends, skipping: false, note }
    }

    /// Waits for one line, and returns it with the further lines that are already buffered. The result is empty at the
    /// end of input.
    pub(super) fn next(&mut self) -> io::Result<Vec<Input>> {
        let mut lines: Vec<_> = self.note.take().map(Input::Note).into_iter().collect();
        if std::mem::take(&mut self.skipping) {
            self.input.skip_until(b'\n')?;
        }

        let mut line = Vec::new();
        while lines.len() < LINES_AT_ONCE {
            if (&mut self.input).take(LINE_BYTES_MAX as u64 + 1).read_until(b'\n', &mut line)? == 0 {
                break;
            }

            let ended = line.pop_if(|last| *last == b'\n').is_some();
            if !ended && self.ends == Ends::Unknown && line.iter().filter(|byte| **byte == b'\r').nth(1).is_some() {
                lines.push(Input::Note(
                    "the input has carriage returns but no line feed, so it is sent as one line; \
                     convert it with `tr '\\r' '\\n'`",
                ));
            }

            if line.len() > LINE_BYTES_MAX {
                self.skipping = !ended;
                lines.push(Input::TooLong);
                break;
            }

            if ended {
                self.take_end(&mut line, &mut lines);
            }
            lines.push(Input::Line(Bytes::copy_from_slice(&line)));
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
    fn take_end(&mut self, line: &mut Vec<u8>, lines: &mut Vec<Input>) {
        let is_windows = line.last() == Some(&b'\r');
        if self.ends == Ends::Unknown {
            self.ends = if is_windows { Ends::Windows } else { Ends::Unix };
            if is_windows {
                lines.push(Input::Note(
                    "Windows line endings detected: removing carriage returns (use --raw to keep them)",
                ));
            } else if line.starts_with(b"\xff\xfe\0\0") || line.starts_with(b"\0\0\xfe\xff") {
                lines.push(Input::Note(
                    "the input looks like UTF-32 and is sent unchanged; convert it with `iconv -f UTF-32`",
                ));
            } else if is_unmarked_utf16(line) {
                lines.push(Input::Note(
                    "the input looks like UTF-16 without a byte order mark and is sent unchanged; \
                     convert it with `iconv -f UTF-16`",
                ));
            }
        }

        if self.ends == Ends::Windows && is_windows {
            line.pop();
        }
    }
}

/// Whether a line looks like UTF-16 without a byte order mark: every second byte is zero.
fn is_unmarked_utf16(line: &[u8]) -> bool {
    let all = |from: usize, zero: bool| line.iter().skip(from).step_by(2).all(|byte| (*byte == 0) == zero);
    line.len() >= 4 && ((all(0, false) && all(1, true)) || (all(0, true) && all(1, false)))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mark {
    Utf8,
    Utf16 { little: bool },
}

const MARKS: [(&[u8], Mark); 3] = [
    (b"\xef\xbb\xbf", Mark::Utf8),
    (b"\xff\xfe", Mark::Utf16 { little: true }),
    (b"\xfe\xff", Mark::Utf16 { little: false }),
];

/// Reads just enough to detect a byte order mark; returns the mark, if any, and the other bytes read.
fn begin(input: &mut impl Read) -> io::Result<(Option<Mark>, Vec<u8>)> {
    let mut start = Vec::new();
    // Reads byte by byte and stops as soon as no mark can match: a further read may block on a terminal.
    while MARKS.iter().any(|(mark, _)| mark.len() > start.len() && mark.starts_with(&start)) {
        if input.by_ref().take(1).read_to_end(&mut start)? == 0 {
            return Ok((None, start));
        }
    }

    let Some((mark, form)) = MARKS.iter().find(|(mark, _)| start == *mark) else { return Ok((None, start)) };
    if *form == Mark::Utf8 {
        return Ok((Some(*form), Vec::new()));
    }

    // Binary data may begin with the same two bytes; it passes unchanged unless what follows decodes as text.
    let mut look = vec![0; LOOK_BYTES];
    let mut read = 0;
    while read < 2 {
        match input.read(&mut look[read..])? {
            0 => break,
            more => read += more,
        }
    }
    look.truncate(read);

    match read != 1 && is_text(&look, *form == Mark::Utf16 { little: true }) {
        true => Ok((Some(*form), look)),
        false => Ok((None, [mark, look.as_slice()].concat())),
    }
}

fn units(bytes: &[u8], little: bool) -> impl Iterator<Item = u16> {
    let unit = move |pair: &[u8]| {
        if little { u16::from(pair[0]) | u16::from(pair[1]) << 8 } else { u16::from(pair[1]) | u16::from(pair[0]) << 8 }
    };
    bytes.chunks_exact(2).map(unit)
}

fn is_text(bytes: &[u8], little: bool) -> bool {
    let mut text = char::decode_utf16(units(bytes, little)).peekable();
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
struct Utf16<R> {
    input: R,
    little: bool,
    /// Undecoded bytes: part of one character at most.
    bytes: Vec<u8>,
    text: Cursor<Vec<u8>>,
}

impl<R: Read> Read for Utf16<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        loop {
            match self.text.read(into)? {
                0 if !into.is_empty() => {}
                read => return Ok(read),
            }

            let wrong = || {
                io::Error::new(
                    io::ErrorKind::InvalidData,
                    "invalid UTF-16 in input that starts as UTF-16 (use --raw to send the bytes unchanged)",
                )
            };

            let mut block = [0; LOOK_BYTES];
            let read = self.input.read(&mut block)?;
            if read == 0 {
                return if self.bytes.is_empty() { Ok(0) } else { Err(wrong()) };
            }

            self.bytes.extend_from_slice(&block[..read]);
            let whole = self.bytes.len() / 2 * 2;
            let half =
                units(&self.bytes[..whole], self.little).last().is_some_and(|unit| (0xd800..0xdc00).contains(&unit));
            let whole = if half { whole - 2 } else { whole };
            let text: Result<String, _> = char::decode_utf16(units(&self.bytes[..whole], self.little)).collect();
            self.text = Cursor::new(text.map_err(|_| wrong())?.into_bytes());
            self.bytes.drain(..whole);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::VecDeque;

    /// Reads all lines of the input, leaving out notices.
    fn read(bytes: &[u8], raw: bool) -> io::Result<Vec<String>> {
        let mut lines = Lines::open(Box::new(Cursor::new(bytes.to_vec())), raw)?;
        let mut all = Vec::new();
        loop {
            let some = lines.next()?;
            if some.is_empty() {
                return Ok(all);
            }
            all.extend(some.into_iter().filter_map(|input| match input {
                Input::Line(line) => Some(String::from_utf8_lossy(&line).into_owned()),
                Input::TooLong => Some("(too long)".into()),
                Input::Note(_) => None,
            }));
        }
    }

    fn utf16(text: &str, little: bool) -> Vec<u8> {
        let bytes = |unit: u16| if little { unit.to_le_bytes() } else { unit.to_be_bytes() };
        text.encode_utf16().flat_map(bytes).collect()
    }

    #[test]
    fn files_as_people_save_them_have_the_lines_of_a_clean_one() {
        let clean = "ada:1\nbörje:2\n\n🦀:3\nlast";
        let lines: Vec<_> = clean.split('\n').collect();
        let windows = clean.replace('\n', "\r\n");
        for (how, bytes) in [
            ("clean", clean.as_bytes().to_vec()),
            ("byte order mark", format!("\u{feff}{clean}").into_bytes()),
            ("CRLF", windows.clone().into_bytes()),
            ("both", format!("\u{feff}{windows}").into_bytes()),
            ("UTF-16LE", utf16(&format!("\u{feff}{windows}"), true)),
            ("UTF-16BE", utf16(&format!("\u{feff}{clean}"), false)),
        ] {
            assert_eq!(read(&bytes, false).unwrap(), lines, "{how}");
        }

        // Surrogate pairs survive being split between two reads.
        let crabs = "🦀".repeat(LOOK_BYTES);
        for before in ["", "x"] {
            let text = format!("{before}{crabs}");
            assert_eq!(read(&utf16(&format!("\u{feff}{text}"), true), false).unwrap(), [text]);
        }
    }

    #[test]
    fn what_is_no_such_file_stays_as_it_is() {
        for text in ["one\ntwo\r\nthree", "\u{feff}", "one", ""] {
            let lines: Vec<_> = text.strip_prefix('\u{feff}').unwrap_or(text).split_terminator('\n').collect();
            assert_eq!(read(text.as_bytes(), false).unwrap(), lines, "{text:?}");
        }

        let lines = |bytes: &[u8]| {
            let mut lines = Lines::open(Box::new(Cursor::new(bytes.to_vec())), false).unwrap();
            lines.next().unwrap()
        };
        // These inputs begin with a UTF-16 byte order mark by chance.
        for bytes in [&b"\xff\xfe\x00\xd8\x01\x02"[..], b"\xfe\xff\x00\x01", b"\xff\xfe\x03"] {
            assert_eq!(lines(bytes), [Input::Line(Bytes::copy_from_slice(bytes))]);
        }
        assert!(matches!(&lines(&utf16("ada\n", true))[0], Input::Note(said) if said.contains("iconv")));
    }

    #[test]
    fn rare_encodings_and_line_ends_are_named() {
        for (bytes, named) in [
            (&b"\xff\xfe\0\0a\0\0\0\n\0\0\0"[..], "UTF-32"),
            (b"\0\0\xfe\xff\0\0\0a\0\0\0\n", "UTF-32"),
            (b"a\rb\r", "no line feed"),
        ] {
            let first = Lines::open(Box::new(bytes), false).unwrap().next().unwrap();
            assert!(matches!(first[..], [Input::Note(note), Input::Line(_), ..] if note.contains(named)), "{named}");
        }
    }

    #[test]
    fn every_byte_is_kept_when_that_is_asked_for() {
        let windows = "\u{feff}one\r\ntwo\r\n";
        assert_eq!(read(windows.as_bytes(), true).unwrap(), ["\u{feff}one\r", "two\r"]);
        assert_eq!(read(&utf16("\u{feff}", true), true).unwrap().len(), 1);
    }

    #[test]
    fn utf16_that_breaks_off_says_how_to_send_it_all_the_same() {
        let mut bytes = utf16("\u{feff}ada\n", true);
        bytes.push(b'x');
        assert!(read(&bytes, false).unwrap_err().to_string().contains("--raw"));
    }

    #[test]
    fn a_line_that_no_record_can_hold_is_passed_over() {
        let most = LINE_BYTES_MAX as u64;
        let long =
            io::repeat(b'x').take(most).chain(&b"\n"[..]).chain(io::repeat(0).take(3 * most)).chain(&b"\nend"[..]);
        let mut lines = Lines::new(long, Ends::Unix, None);
        assert!(matches!(&lines.next().unwrap()[..], [Input::Line(line)] if line.len() == LINE_BYTES_MAX));
        assert_eq!(lines.next().unwrap(), [Input::TooLong]);
        assert_eq!(lines.next().unwrap(), [Input::Line("end".into())]);
        assert_eq!(lines.next().unwrap(), []);
    }

    /// Fake terminal input that returns one typed piece per read. A further read would block.
    struct Typed(VecDeque<&'static str>);

    impl Read for Typed {
        fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
            let piece = self.0.pop_front().ok_or_else(|| io::Error::other("read would block"))?;
            let (now, later) = piece.split_at(piece.len().min(into.len()));
            into[..now.len()].copy_from_slice(now.as_bytes());
            if !later.is_empty() {
                self.0.push_front(later);
            }
            Ok(now.len())
        }
    }

    #[test]
    fn lines_that_are_typed_do_not_wait_for_the_next_one() {
        let typed = Typed(["one\n", "two\nthree\nfo", "ur\n"].into());
        let mut lines = Lines::open(Box::new(typed), false).unwrap();
        let of = |all: &[&'static str]| all.iter().map(|line| Input::Line((*line).into())).collect::<Vec<_>>();
        assert_eq!(lines.next().unwrap(), of(&["one"]));
        assert_eq!(lines.next().unwrap(), of(&["two", "three"]));
        assert_eq!(lines.next().unwrap(), of(&["four"]));
        assert!(lines.next().is_err(), "only this read would block");
    }

    #[test]
    fn many_lines_are_handed_over_in_parts() {
        let text = "x\n".repeat(LINES_AT_ONCE + 1);
        let mut lines = Lines::new(text.as_bytes(), Ends::Unix, None);
        let counts: Vec<_> = (0..3).map(|_| lines.next().unwrap().len()).collect();
        assert_eq!(counts, [LINES_AT_ONCE, 1, 0]);
    }
}
