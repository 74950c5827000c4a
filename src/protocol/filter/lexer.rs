//! Splits a filter into tokens, and names the mistakes that come from the syntax of other languages.

use super::{
    error::{FilterError, excerpt},
    value::{Comparison, Operator, Value, parse_number},
};

/// The rules by which a condition is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Dialect {
    /// Rejects what is probably a mistake.
    Filter,
    /// Accepts every selector that JMS defines, and reads integers as Java does.
    Selector,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Keyword {
    And,
    Between,
    Escape,
    False,
    In,
    Is,
    Like,
    Not,
    Null,
    Or,
    True,
}

const KEYWORDS: &[(&str, Keyword)] = &[
    ("AND", Keyword::And),
    ("BETWEEN", Keyword::Between),
    ("ESCAPE", Keyword::Escape),
    ("FALSE", Keyword::False),
    ("IN", Keyword::In),
    ("IS", Keyword::Is),
    ("LIKE", Keyword::Like),
    ("NOT", Keyword::Not),
    ("NULL", Keyword::Null),
    ("OR", Keyword::Or),
    ("TRUE", Keyword::True),
];

/// Operators of other languages, and their replacements. They are checked before `SYMBOLS`.
const FOREIGN_OPERATORS: &[(&str, &str)] =
    &[("==", "="), ("&&", "AND"), ("||", "OR"), ("=>", ">="), ("=<", "<="), ("=~", "LIKE")];

/// A symbol comes before those that are its prefix.
const SYMBOLS: &[(&str, Kind)] = &[
    ("<>", Kind::Comparison(Comparison::NotEqual)),
    ("!=", Kind::Comparison(Comparison::NotEqual)),
    ("<=", Kind::Comparison(Comparison::LessOrEqual)),
    (">=", Kind::Comparison(Comparison::GreaterOrEqual)),
    ("<", Kind::Comparison(Comparison::Less)),
    (">", Kind::Comparison(Comparison::Greater)),
    ("=", Kind::Comparison(Comparison::Equal)),
    ("+", Kind::Operator(Operator::Add)),
    ("-", Kind::Operator(Operator::Subtract)),
    ("*", Kind::Operator(Operator::Multiply)),
    ("/", Kind::Operator(Operator::Divide)),
    ("(", Kind::Open),
    (")", Kind::Close),
    (",", Kind::Comma),
];

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Kind {
    Name,
    QuotedName,
    String,
    Number(Value<'static>),
    Keyword(Keyword),
    Comparison(Comparison),
    Operator(Operator),
    Open,
    Close,
    Comma,
    End,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Token<'a> {
    pub(super) kind: Kind,
    /// The token as it was written, with its quotes.
    pub(super) text: &'a str,
    /// The index of its first byte in the filter.
    pub(super) start: usize,
}

impl Token<'_> {
    /// The name or string that the token stands for.
    pub(super) fn unquoted(&self) -> Box<str> {
        match self.kind {
            Kind::String => self.text[1..self.text.len() - 1].replace("''", "'").into(),
            Kind::QuotedName => self.text[1..self.text.len() - 1].replace("\"\"", "\"").into(),
            _ => self.text.into(),
        }
    }
}

/// Reads the first token at or after the byte `from` of `filter`.
pub(super) fn read_token(filter: &str, from: usize, dialect: Dialect) -> Result<Token<'_>, FilterError> {
    let rest = filter[from..].trim_start();
    let start = filter.len() - rest.len();
    let scanned = match rest.chars().next() {
        None => Ok((Kind::End, 0)),
        Some('\'') => scan_quoted(rest, '\'', Kind::String),
        Some('"') => scan_quoted(rest, '"', Kind::QuotedName),
        Some(first) if is_name_start(first) => scan_word(rest, dialect),
        Some(_) if rest.strip_prefix('.').unwrap_or(rest).starts_with(|c: char| c.is_ascii_digit()) => {
            scan_number(rest, dialect)
        }
        Some(first) => scan_symbol(rest, first),
    };
    match scanned {
        Ok((kind, len)) => Ok(Token { kind, text: &rest[..len], start }),
        Err(Mistake { problem, advice }) => Err(FilterError::new(filter, start, problem, advice)),
    }
}

struct Mistake {
    problem: String,
    advice: String,
}

/// The kind of a token and its length in bytes.
type Scanned = Result<(Kind, usize), Mistake>;

fn mistake(problem: impl Into<String>, advice: impl Into<String>) -> Scanned {
    Err(Mistake { problem: problem.into(), advice: advice.into() })
}

fn is_name_start(character: char) -> bool {
    character.is_alphabetic() || matches!(character, '_' | '$')
}

fn is_name_part(character: char) -> bool {
    character.is_alphanumeric() || matches!(character, '_' | '$' | '.')
}

fn prefix_while(text: &str, accepts: impl Fn(char) -> bool) -> &str {
    &text[..text.find(|character| !accepts(character)).unwrap_or(text.len())]
}

fn scan_quoted(rest: &str, quote: char, kind: Kind) -> Scanned {
    let mut len = 1;
    while let Some(index) = rest[len..].find(quote) {
        len += index + 1;
        if !rest[len..].starts_with(quote) {
            return Ok((kind, len));
        }
        len += 1;
    }

    let what = if kind == Kind::String { "string" } else { "header name" };
    mistake(
        format!("the {what} has no closing quote"),
        format!("end the {what} with {quote}, and write a quote inside it as {quote}{quote}"),
    )
}

fn scan_word(rest: &str, dialect: Dialect) -> Scanned {
    let word = prefix_while(rest, is_name_part);

    // Read as a subtraction, `retry-count > 3` would be valid and never match.
    let has_hyphen = rest[word.len()..].strip_prefix('-').is_some_and(|after| after.starts_with(is_name_start));
    if has_hyphen && dialect == Dialect::Filter {
        let name = excerpt(prefix_while(rest, |character| is_name_part(character) || character == '-'));
        return mistake(
            format!("`{name}` contains a hyphen and is not quoted"),
            format!("write \"{name}\" for a header or '{name}' for a string, or put spaces around `-` to subtract"),
        );
    }

    let keyword = KEYWORDS.iter().find(|(name, _)| name.eq_ignore_ascii_case(word));
    Ok((keyword.map_or(Kind::Name, |(_, keyword)| Kind::Keyword(*keyword)), word.len()))
}

fn scan_number(rest: &str, dialect: Dialect) -> Scanned {
    let mut text = prefix_while(rest, is_name_part);
    let hexadecimal = text.strip_prefix("0x").or_else(|| text.strip_prefix("0X"));
    if hexadecimal.is_none() && text.ends_with(['e', 'E']) && rest[text.len()..].starts_with(['+', '-']) {
        let exponent = prefix_while(&rest[text.len() + 1..], is_name_part);
        text = &rest[..text.len() + 1 + exponent.len()];
    }

    // JMS uses Java's literals, which may end with a letter for their type.
    let integer = text.strip_suffix(['l', 'L']).unwrap_or(text);
    let value = if let Some(digits) = hexadecimal {
        i128::from_str_radix(digits.strip_suffix(['l', 'L']).unwrap_or(digits), 16).ok().map(Value::Integer)
    } else if dialect == Dialect::Selector && text.starts_with('0') && integer.bytes().all(|it| it.is_ascii_digit()) {
        i128::from_str_radix(integer, 8).ok().map(Value::Integer)
    } else if let Some(digits) = text.strip_suffix(['l', 'L']) {
        digits.parse().ok().map(Value::Integer)
    } else if let Some(digits) = text.strip_suffix(['f', 'F', 'd', 'D']) {
        digits.parse().ok().filter(|value: &f64| value.is_finite()).map(Value::Float)
    } else {
        parse_number(text.as_bytes())
    };
    match value {
        Some(value) => Ok((Kind::Number(value), text.len())),
        None => mistake(
            format!("`{}` is not a number, or is out of range", excerpt(text)),
            "write a number such as 42, 1.5 or 2e6, or put a string in single quotes",
        ),
    }
}

fn scan_symbol(rest: &str, first: char) -> Scanned {
    if let Some((foreign, replacement)) = FOREIGN_OPERATORS.iter().find(|(foreign, _)| rest.starts_with(foreign)) {
        return mistake(format!("`{foreign}` is not an SQL operator"), format!("write `{replacement}` instead"));
    }
    if let Some((symbol, kind)) = SYMBOLS.iter().find(|(symbol, _)| rest.starts_with(symbol)) {
        return Ok((*kind, symbol.len()));
    }

    let shown = excerpt(&rest[..first.len_utf8()]);
    let advice = match first {
        '‘' | '’' | '‚' | '“' | '”' | '„' | '«' | '»' | '´' => {
            return mistake(
                format!("{shown} is a typographic quote"),
                "use straight quotes: ' around a string, and \" around a header name",
            );
        }
        '!' => "write `NOT` instead",
        '&' => "write `AND` instead",
        '|' => "write `OR` instead",
        '[' | '{' => "put a list in parentheses, as in region IN ('eu', 'us')",
        '\\' => "remove the backslash, and write a quote inside a string as ''",
        '%' => "put a pattern in single quotes, as in name LIKE 'a%'; there is no remainder operator",
        _ => "remove it, or put a string in single quotes and a header name in double quotes",
    };
    mistake(format!("unexpected character `{shown}`"), advice)
}
