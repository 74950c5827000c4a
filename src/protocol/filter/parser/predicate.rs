//! Parses comparisons, `IS NULL`, `BETWEEN`, `IN` and pattern matches.

use super::{Operand, Parser, Type};
use crate::{
    filter::{
        error::{FilterError, excerpt},
        expression::{Expression, List},
        lexer::{Dialect, Keyword, Kind, Token},
        pattern::{Pattern, PatternError},
        value::{Comparison, Value},
    },
    limits,
};

const WRITE_A_LIST: &str = "write a list such as region IN ('eu', 'us')";
const QUOTE_THE_PATTERN: &str = "put the pattern in single quotes, as in name LIKE 'a%'";

impl<'a> Parser<'a> {
    pub(super) fn parse_predicate(&mut self) -> Result<Operand<'a>, FilterError> {
        let left = self.parse_sum()?;
        let first = left.first;
        let expression = match self.token.kind {
            Kind::Comparison(comparison) => self.parse_comparison(left, comparison),
            Kind::Keyword(Keyword::Is) => self.parse_is_null(left),
            Kind::Keyword(Keyword::Not) => self.parse_negated(left),
            _ if self.is_at_negatable() => self.parse_negatable(left),
            _ => return Ok(left),
        };
        Ok(Operand { expression: expression?, first })
    }

    fn parse_comparison(&mut self, left: Operand<'a>, comparison: Comparison) -> Result<Expression, FilterError> {
        self.advance()?;
        let right = self.parse_sum()?;
        self.check_comparable(&left, &right, comparison)?;

        if let Kind::Comparison(_) = self.token.kind {
            return Err(self.error(self.token.start, "comparisons cannot be chained", "use BETWEEN, or AND"));
        }
        Ok(Expression::Compare(comparison, Box::new([left.expression, right.expression])))
    }

    fn check_comparable(
        &mut self,
        left: &Operand<'a>,
        right: &Operand<'a>,
        comparison: Comparison,
    ) -> Result<(), FilterError> {
        for operand in [left, right] {
            let start = operand.first.start;
            if matches!(operand.expression, Expression::Constant(Value::Null)) {
                return Err(self.error(start, "a comparison with NULL is never true", "write IS NULL or IS NOT NULL"));
            }
            if !comparison.is_equality() && Type::of(&operand.expression) == Type::Boolean {
                return Err(self.error(start, "conditions have no order", "compare them with = or <>"));
            }
        }

        match (Type::of(&left.expression), Type::of(&right.expression)) {
            // JMS defines a comparison of different types as false.
            _ if self.dialect == Dialect::Selector => Ok(()),
            (Type::Any, Type::Any) => self.check_two_headers(left.first, right.first, comparison),
            (left_type, right_type) if left_type == right_type || [left_type, right_type].contains(&Type::Any) => {
                Ok(())
            }
            (left_type, right_type) => Err(self.error(
                right.first.start,
                format!("cannot compare {} with {}", left_type.name(), right_type.name()),
                "compare values of one type, and put a header name in double quotes if it contains an operator",
            )),
        }
    }

    /// Catches a string that was written in double quotes or in none, which SQL reads as the name of a header.
    fn check_two_headers(
        &mut self,
        left: Token<'a>,
        right: Token<'a>,
        comparison: Comparison,
    ) -> Result<(), FilterError> {
        let name = excerpt(&right.unquoted());
        match right.kind {
            Kind::QuotedName => Err(self.error(
                right.start,
                format!("\"{name}\" is in double quotes, so it names a header, not a string"),
                format!("write '{name}' for a string, or (\"{name}\") to compare two headers"),
            )),
            Kind::Name if comparison.is_equality() && self.warning.is_none() => {
                let other = excerpt(left.text);
                self.warning = Some(format!(
                    "the filter compares the headers {other} and {name}; write '{name}' in single quotes for a string"
                ));
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn parse_is_null(&mut self, left: Operand<'a>) -> Result<Expression, FilterError> {
        self.advance()?;
        let is_negated = self.accept(Kind::Keyword(Keyword::Not))?;
        self.expect(Kind::Keyword(Keyword::Null), "NULL", "write IS NULL or IS NOT NULL, or compare with = or <>")?;

        let is_null = Expression::IsNull(Box::new(left.expression));
        Ok(if is_negated { Expression::Not(Box::new(is_null)) } else { is_null })
    }

    fn parse_negated(&mut self, left: Operand<'a>) -> Result<Expression, FilterError> {
        self.advance()?;
        if !self.is_at_negatable() {
            let advice = "write <> for inequality, IS NOT NULL, or NOT before the whole condition";
            return Err(self.unexpected("BETWEEN, IN or LIKE", advice));
        }
        Ok(Expression::Not(Box::new(self.parse_negatable(left)?)))
    }

    /// Whether the next token is an operator that may follow `NOT`.
    fn is_at_negatable(&self) -> bool {
        matches!(self.token.kind, Kind::Keyword(Keyword::Between | Keyword::In | Keyword::Like))
            || substring_operator(self.token).is_some()
    }

    fn parse_negatable(&mut self, left: Operand<'a>) -> Result<Expression, FilterError> {
        let operator = self.advance()?;
        match operator.kind {
            Kind::Keyword(Keyword::Between) => self.parse_between(left),
            Kind::Keyword(Keyword::In) => self.parse_in(left),
            _ => self.parse_pattern_match(left, operator),
        }
    }

    fn parse_between(&mut self, value: Operand<'a>) -> Result<Expression, FilterError> {
        let low = self.parse_sum()?;
        self.check_comparable(&value, &low, Comparison::GreaterOrEqual)?;
        self.expect(Kind::Keyword(Keyword::And), "AND", "write a range such as amount BETWEEN 1 AND 9")?;
        let high = self.parse_sum()?;
        self.check_comparable(&value, &high, Comparison::LessOrEqual)?;
        Ok(Expression::Between(Box::new([value.expression, low.expression, high.expression])))
    }

    fn parse_in(&mut self, value: Operand<'a>) -> Result<Expression, FilterError> {
        self.expect(Kind::Open, "`(`", WRITE_A_LIST)?;
        let mut list = List::default();
        loop {
            let first = self.token;
            let expression = match first.kind {
                // Strings are found by binary search, so they do not count as terms.
                Kind::String => Expression::String(self.advance()?.unquoted()),
                Kind::Number(_) | Kind::Operator(_) | Kind::Keyword(Keyword::True | Keyword::False | Keyword::Null) => {
                    self.parse_signed()?.expression
                }
                _ => return Err(self.unexpected("a string in single quotes or a number", WRITE_A_LIST)),
            };

            let element = Operand { expression, first };
            self.check_comparable(&value, &element, Comparison::Equal)?;
            match element.expression {
                Expression::String(text) => list.strings.push(text),
                Expression::Constant(constant) => list.constants.push(constant),
                _ => return Err(self.error(first.start, "a list may contain only literals", WRITE_A_LIST)),
            }
            if !self.accept(Kind::Comma)? {
                break;
            }
        }
        self.expect(Kind::Close, "`,` or `)`", WRITE_A_LIST)?;

        list.strings.sort_unstable();
        Ok(Expression::In(Box::new(value.expression), Box::new(list)))
    }

    fn parse_pattern_match(&mut self, value: Operand<'a>, operator: Token<'a>) -> Result<Expression, FilterError> {
        let value = self.require(value, Type::String)?;
        self.patterns += 1;
        if self.patterns > limits::FILTER_PATTERNS_MAX {
            let problem = format!("the filter has more than {} patterns", limits::FILTER_PATTERNS_MAX);
            return Err(self.error(operator.start, problem, "use fewer patterns, or list exact values with IN"));
        }

        self.count_term()?;
        let literal = self.expect(Kind::String, "a string", QUOTE_THE_PATTERN)?;
        let pattern = match substring_operator(operator) {
            Some(new_pattern) => new_pattern(&literal.unquoted()),
            None => self.parse_like(literal)?,
        };
        Ok(Expression::Like(Box::new(value), Box::new(pattern)))
    }

    fn parse_like(&mut self, literal: Token<'a>) -> Result<Pattern, FilterError> {
        let mut escape = None;
        if self.accept(Kind::Keyword(Keyword::Escape))? {
            let advice = "write one character in single quotes, as in ESCAPE '!'";
            let token = self.expect(Kind::String, "a string", advice)?;
            let character = token.unquoted().parse::<char>();
            escape =
                Some(character.map_err(|_| self.error(token.start, "ESCAPE needs exactly one character", advice))?);
        }

        Pattern::like(&literal.unquoted(), escape).map_err(|error| match error {
            PatternError::InvalidEscape => self.error(
                literal.start,
                "the escape character in the pattern is not followed by %, _ or itself",
                "write the escape character twice to match it",
            ),
            PatternError::PartTooLong => self.error(
                literal.start,
                format!(
                    "a part of the pattern between two % contains _ and has more than {} characters",
                    limits::FILTER_WILDCARD_PART_CHARS_MAX
                ),
                "shorten that part, or escape each _ in it",
            ),
        })
    }
}

/// RocketMQ's operators. They are not keywords, because JMS allows properties of these names.
fn substring_operator(token: Token<'_>) -> Option<fn(&str) -> Pattern> {
    match token.text {
        word if word.eq_ignore_ascii_case("CONTAINS") => Some(Pattern::contains),
        word if word.eq_ignore_ascii_case("STARTSWITH") => Some(Pattern::starts_with),
        word if word.eq_ignore_ascii_case("ENDSWITH") => Some(Pattern::ends_with),
        _ => None,
    }
}
