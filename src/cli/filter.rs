//! The `--filter` argument of commands.

use super::output;
use clap::{
    Arg, Command,
    builder::{StringValueParser, TypedValueParser},
    error::ErrorKind,
};
use highwater_protocol::{advice::Advice, filter::Filter};
use std::ffi::OsStr;

/// Number of characters that an error shows on each side of its position.
const CONTEXT_CHARS: usize = 40;

/// Parses a filter. Unlike clap's own errors, which repeat the whole value, its errors show the text around the
/// problem.
#[derive(Clone)]
pub(super) struct FilterParser;

impl TypedValueParser for FilterParser {
    type Value = Filter;

    fn parse_ref(&self, command: &Command, arg: Option<&Arg>, value: &OsStr) -> Result<Filter, clap::Error> {
        let text = StringValueParser::new().parse_ref(command, arg, value)?;
        text.parse::<Filter>().map_err(|error| {
            let message = format!("{error}; {}\n{}\n", error.advice(), point_at(&text, error.position()));
            clap::Error::raw(ErrorKind::ValueValidation, message).with_cmd(command)
        })
    }
}

/// Warns of a filter that is valid but probably a mistake, such as one whose quotes the shell has removed.
pub(super) fn print_warning(filter: Option<&Filter>) {
    if let Some(warning) = filter.and_then(Filter::warning) {
        output::eprint_line(format!("warning: {warning}"));
    }
}

/// Returns two lines: the text around `position`, which counts from 1, and a caret under it.
fn point_at(text: &str, position: usize) -> String {
    let column = (position - 1).min(CONTEXT_CHARS);
    let shown = text.chars().skip(position - 1 - column).take(column + CONTEXT_CHARS);
    let shown: String = shown.map(|character| if character.is_control() { ' ' } else { character }).collect();
    format!("  {shown}\n  {}^", " ".repeat(column))
}
