//! Output of the same rows as tables for people or JSON for machines. A closed pipe (`| head`) ends a stream of lines
//! with an error, which `main` treats as a normal end. A single result ignores it, so that the command finishes its
//! work and keeps its exit code. Messages other than results go to stderr, whether or not it is read.
//!
//! Everything that is printed here is escaped, so that users' text cannot control a terminal.

pub(crate) use highwater_protocol::types::display::{escape, escape_for_terminal, format_count};
use highwater_protocol::types::{display::LAYOUT_CHARACTERS, text::needs_escape};
use serde::Serialize;
use std::{
    fmt::Display,
    io::{IsTerminal as _, Write as _},
};

/// How results are printed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum OutputFormat {
    /// Aligned columns.
    Table,
    /// A single JSON document; records and benchmark runs get one line each.
    Json,
}

/// A row of results: `cells` gives its form in a table, `Serialize` its form in JSON.
pub(crate) trait Row: Serialize {
    /// The table's column headings.
    const COLUMNS: &'static [&'static str];
    /// Returns the row's cells, one for each column.
    fn cells(&self) -> Vec<String>;
}

impl OutputFormat {
    /// Prints rows. For a table without rows, `empty_notice` goes to stderr instead.
    pub(crate) fn print_rows<R: Row>(self, rows: &[R], empty_notice: &str) -> anyhow::Result<()> {
        match self {
            Self::Json => self.print_value(&rows, String::new),
            Self::Table if rows.is_empty() => {
                eprint_line(empty_notice);
                Ok(())
            }
            Self::Table => print_result(format_rows(rows)),
        }
    }

    /// Prints one result: `value` as JSON, or the string that `text` returns for table output.
    pub(crate) fn print_value(self, value: &impl Serialize, text: impl FnOnce() -> String) -> anyhow::Result<()> {
        match self {
            Self::Json => print_result(serde_json::to_string_pretty(value)?),
            Self::Table => print_result(escape_for_terminal(text().as_bytes())),
        }
    }
}

/// Prints a message to stderr, escaped for a terminal. Errors are ignored, so that the command continues.
pub(crate) fn eprint_line(line: impl Display) {
    let _ = writeln!(std::io::stderr(), "{}", escape_for_terminal(line.to_string().as_bytes()));
}

/// Like [`eprint_line`], for a line of JSON.
pub(super) fn eprint_json(line: String) {
    let _ = std::io::stderr().write_all((escape_as_in_json(line) + "\n").as_bytes());
}

/// Prints text or JSON to stdout. Characters that control a terminal are escaped as in JSON, which keeps its meaning.
pub(crate) fn print_line(line: impl Display) -> anyhow::Result<()> {
    Ok(writeln!(std::io::stdout(), "{}", escape_as_in_json(line.to_string()))?)
}

/// Like [`print_line`], but a closed pipe is not an error.
pub(crate) fn print_result(text: impl Display) -> anyhow::Result<()> {
    print_line(text).or_else(|error| if super::is_broken_pipe(&error) { Ok(()) } else { Err(error) })
}

fn escape_as_in_json(text: String) -> String {
    let is_unsafe = |c: char| needs_escape(c) && !LAYOUT_CHARACTERS.contains(&c);
    if !text.contains(is_unsafe) {
        return text;
    }
    text.chars().map(|c| if is_unsafe(c) { format!("\\u{:04x}", u32::from(c)) } else { c.to_string() }).collect()
}

/// Quotes a word for a shell, if it needs quotes.
pub(crate) fn shell_quote(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/._-+:,@%=".contains(c);
    if !word.is_empty() && word.chars().all(is_plain) {
        return word.into();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

/// Formats a table's cell, with a dash for a value that is absent.
pub(super) fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".into(), |value| value.to_string())
}

/// Formats a count with its noun: `1 topic`, `2,000 topics`.
pub(crate) fn pluralize(n: u64, noun: &str) -> String {
    format!("{} {noun}{}", format_count(n), if n == 1 { "" } else { "s" })
}

/// Formats rows as a table with their type's columns.
pub(crate) fn format_rows<'a, R: Row + 'a>(rows: impl IntoIterator<Item = &'a R>) -> String {
    format_table(R::COLUMNS, rows.into_iter().map(Row::cells))
}

/// Formats aligned columns, numbers to the right. A table of few rows that is wider than the terminal is transposed.
pub(crate) fn format_table(columns: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let escape_row = |row: Vec<String>| row.iter().map(|cell| escape(cell).into_owned()).collect();
    let rows: Vec<Vec<String>> = rows.into_iter().map(escape_row).collect();
    let table_text = align_columns(columns, rows.clone());
    match terminal_width() {
        Some(width) => fit_to_width(width, table_text, columns, &rows),
        None => table_text,
    }
}

/// The terminal's width, if stdout is a terminal.
fn terminal_width() -> Option<usize> {
    let out = std::io::stdout();
    let size = out.is_terminal().then(|| rustix::termios::tcgetwinsize(&out).ok()).flatten()?;
    Some(size.ws_col.into()).filter(|width| *width > 0)
}

fn fit_to_width(width: usize, table_text: String, columns: &[&str], rows: &[Vec<String>]) -> String {
    let max_line_width = |table: &str| table.lines().map(|line| line.chars().count()).max().unwrap_or(0);
    if max_line_width(&table_text) <= width {
        return table_text;
    }

    let cell = |row: &Vec<String>, column: usize| row.get(column).cloned().unwrap_or_default();
    let transposed = (1..columns.len()).map(|column| {
        let name = columns.get(column).copied().unwrap_or_default().to_owned();
        std::iter::once(name).chain(rows.iter().map(|row| cell(row, column))).collect::<Vec<_>>()
    });

    let first: Vec<String> = rows.iter().map(|row| cell(row, 0)).collect();
    let headings: Vec<&str> = columns.iter().copied().take(1).chain(first.iter().map(String::as_str)).collect();
    let transposed = align_columns(&headings, transposed.collect());
    if max_line_width(&transposed) <= width { transposed } else { table_text }
}

fn align_columns(columns: &[&str], rows: Vec<Vec<String>>) -> String {
    let mut table = comfy_table::Table::new();
    table.load_style(comfy_table::presets::NOTHING).set_header(columns);
    // Versions and IP addresses have several dots.
    let is_number = |cell: &String| {
        cell.chars().all(|c| c.is_ascii_digit() || "., %-".contains(c)) && cell.matches('.').count() < 2
    };
    for (i, column) in table.column_iter_mut().enumerate() {
        column.set_padding((0, 2));
        if rows.iter().filter_map(|row| row.get(i)).all(is_number) {
            column.set_cell_alignment(comfy_table::CellAlignment::Right);
        }
    }
    table.add_rows(rows);
    table.lines().map(|line| line.trim_end().to_owned()).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_aligns_text_left_and_numbers_right() {
        let rows = [vec!["orders".into(), "12".into()], vec!["x".into(), "1,000".into()]];
        insta::assert_snapshot!(format_table(&["TOPIC", "COUNT"], rows), @r"
        TOPIC   COUNT
        orders     12
        x       1,000
        ");
    }

    #[test]
    fn table_aligns_versions_left() {
        assert_eq!(format_table(&["VERSION"], [vec!["0.1.3".into()]]), "VERSION\n0.1.3");
    }

    #[test]
    fn cli_table_wider_than_the_terminal_is_transposed() {
        let columns = ["PEER", "ACKS/S", "P99 MS"];
        let rows =
            [vec!["highwater".into(), "12000".into(), "1.5".into()], vec!["x".into(), "9".into(), "10.0".into()]];
        let table_text = align_columns(&columns, rows.to_vec());
        assert_eq!(fit_to_width(80, table_text.clone(), &columns, &rows), table_text);
        insta::assert_snapshot!(fit_to_width(23, table_text.clone(), &columns, &rows), @r"
        PEER    highwater     x
        ACKS/S      12000     9
        P99 MS        1.5  10.0
        ");
        assert_eq!(fit_to_width(10, table_text.clone(), &columns, &rows), table_text, "neither layout fits");
    }

    #[test]
    fn terminal_output_escapes_control_characters_and_invalid_utf8() {
        assert_eq!(escape_for_terminal(b"a\tb\n\x1b[2J\r\x7f"), "a\tb\n\\x1b[2J\\x0d\\x7f");
        assert_eq!(escape_for_terminal("caf\u{e9} \u{9b}2J".as_bytes()), "caf\u{e9} \\x9b2J");
        assert_eq!(escape_for_terminal(b"caf\xe9"), "caf\\xe9");
    }

    #[test]
    fn table_cell_with_a_line_break_or_an_escape_stays_in_its_row() {
        let table = format_table(&["KEY"], [vec!["a\nb\t\x1b[2J\u{202e}".into()]]);
        assert_eq!(table, "KEY\na\\nb\\t\\x1b[2J\\u{202e}");
        assert_eq!(escape(&escape("a\n\x07")), "a\\n\\x07");
    }

    #[test]
    fn json_keeps_its_value_when_terminal_controls_are_escaped() {
        let value = serde_json::json!({ "key": "\u{9b}2J\x7f\n\u{202e}" });
        let printed = escape_as_in_json(serde_json::to_string_pretty(&value).unwrap());
        assert!(printed.is_ascii() && !printed.contains('\x7f'), "{printed}");
        assert_eq!(serde_json::from_str::<serde_json::Value>(&printed).unwrap(), value);
    }

    #[test]
    fn shell_argument_is_quoted_only_when_needed() {
        let all = ["a/b-1.toml", "my dir", "it's", "", "$HOME"].map(shell_quote);
        assert_eq!(all, ["a/b-1.toml", "'my dir'", r"'it'\''s'", "''", "'$HOME'"]);
    }

    #[test]
    fn cli_prints_counts_with_thousands_separators_and_plural_nouns() {
        assert_eq!([0, 999, 1000, 1_234_567].map(format_count), ["0", "999", "1,000", "1,234,567"]);
        assert_eq!([0, 1, 1000].map(|n| pluralize(n, "record")), ["0 records", "1 record", "1,000 records"]);
    }
}
