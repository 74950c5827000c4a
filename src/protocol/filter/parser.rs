//! A recursive descent parser that also checks types and limits.
//!
//! ```text
//! or        = and { OR and }
//! and       = not { AND not }
//! not       = NOT not | predicate
//! predicate = sum [ comparison sum | IS [NOT] NULL | [NOT] BETWEEN sum AND sum
//!                 | [NOT] IN "(" literal { "," literal } ")" | [NOT] LIKE string [ESCAPE string]
//!                 | [NOT] (CONTAINS | STARTSWITH | ENDSWITH) string ]
//! sum       = product { ("+" | "-") product }
//! product   = signed { ("*" | "/") signed }
//! signed    = ("+" | "-") signed | name | literal | "(" or ")" | "JMS" "(" or ")"
//! ```
//!
//! Every recursion passes through [`Parser::nested`], which limits the depth.

mod predicate;

use super::{
    error::{FilterError, excerpt},
    expression::Expression,
    lexer::{Dialect, Keyword, Kind, Token, read_token},
    value::{Operator, Value},
};
use crate::limits;

const WRITE_A_CONDITION: &str = "write a condition such as region = 'eu'";

pub(super) struct Parsed {
    pub(super) condition: Expression,
    /// The number of names and literals, without the strings of `IN` lists.
    pub(super) terms: usize,
    pub(super) warning: Option<String>,
}

pub(super) fn parse(text: &str, dialect: Dialect) -> Result<Parsed, FilterError> {
    if text.len() > limits::FILTER_BYTES_MAX {
        let problem = format!("the filter has {} bytes, the limit is {}", text.len(), limits::FILTER_BYTES_MAX);
        let advice = "shorten the filter, for example with IN or LIKE";
        return Err(FilterError::new(text, limits::FILTER_BYTES_MAX, problem, advice));
    }

    let token = read_token(text, 0, dialect)?;
    let mut parser = Parser { text, token, depth: 0, terms: 0, patterns: 0, dialect, warning: None };
    if parser.token.kind == Kind::End {
        return Err(parser.error(0, "the filter is empty", WRITE_A_CONDITION));
    }
    let operand = parser.parse_or()?;
    match parser.token.kind {
        Kind::End => {}
        Kind::Close => {
            return Err(parser.error(parser.token.start, "`)` has no matching `(`", "remove it, or add `(`"));
        }
        _ => return Err(parser.unexpected("an operator", "join conditions with AND or OR, and quote strings with '")),
    }

    let condition = parser.require(operand, Type::Boolean)?;
    Ok(Parsed { condition, terms: parser.terms, warning: parser.warning })
}

/// The type of an expression, as far as it is known without a record.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Type {
    Boolean,
    Number,
    String,
    Any,
}

impl Type {
    fn of(expression: &Expression) -> Self {
        match expression {
            Expression::Property(_) | Expression::Constant(Value::Null) => Self::Any,
            Expression::String(_) => Self::String,
            Expression::Constant(Value::Integer(_) | Value::Float(_)) | Expression::Arithmetic(..) => Self::Number,
            _ => Self::Boolean,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Boolean => "a condition",
            Self::Number => "a number",
            Self::String => "a string",
            Self::Any => "a header",
        }
    }
}

/// An expression and its first token.
struct Operand<'a> {
    expression: Expression,
    first: Token<'a>,
}

type Rule<'a> = fn(&mut Parser<'a>) -> Result<Operand<'a>, FilterError>;

struct Parser<'a> {
    text: &'a str,
    /// The next token that is not consumed yet.
    token: Token<'a>,
    depth: usize,
    terms: usize,
    patterns: usize,
    dialect: Dialect,
    warning: Option<String>,
}

impl<'a> Parser<'a> {
    fn parse_or(&mut self) -> Result<Operand<'a>, FilterError> {
        self.parse_logical_chain(Keyword::Or, Self::parse_and, Expression::Or)
    }

    fn parse_and(&mut self) -> Result<Operand<'a>, FilterError> {
        self.parse_logical_chain(Keyword::And, Self::parse_not, Expression::And)
    }

    fn parse_logical_chain(
        &mut self,
        keyword: Keyword,
        parse_operand: Rule<'a>,
        combine: fn(Vec<Expression>) -> Expression,
    ) -> Result<Operand<'a>, FilterError> {
        let operand = parse_operand(self)?;
        if self.token.kind != Kind::Keyword(keyword) {
            return Ok(operand);
        }

        let first = operand.first;
        let mut operands = vec![self.require(operand, Type::Boolean)?];
        while self.accept(Kind::Keyword(keyword))? {
            let operand = parse_operand(self)?;
            operands.push(self.require(operand, Type::Boolean)?);
        }
        Ok(Operand { expression: combine(operands), first })
    }

    fn parse_not(&mut self) -> Result<Operand<'a>, FilterError> {
        let first = self.token;
        if first.kind != Kind::Keyword(Keyword::Not) {
            return self.parse_predicate();
        }
        let operand = self.nested(Self::parse_not)?;
        Ok(Operand { expression: Expression::Not(Box::new(self.require(operand, Type::Boolean)?)), first })
    }

    fn parse_sum(&mut self) -> Result<Operand<'a>, FilterError> {
        self.parse_arithmetic_chain([Operator::Add, Operator::Subtract], Self::parse_product)
    }

    fn parse_product(&mut self) -> Result<Operand<'a>, FilterError> {
        self.parse_arithmetic_chain([Operator::Multiply, Operator::Divide], Self::parse_signed)
    }

    fn parse_arithmetic_chain(
        &mut self,
        operators: [Operator; 2],
        parse_operand: Rule<'a>,
    ) -> Result<Operand<'a>, FilterError> {
        let left = parse_operand(self)?;
        let mut operations = Vec::new();
        while let Kind::Operator(operator) = self.token.kind
            && operators.contains(&operator)
        {
            self.advance()?;
            let operand = parse_operand(self)?;
            operations.push((operator, self.require(operand, Type::Number)?));
        }
        if operations.is_empty() {
            return Ok(left);
        }

        let first = left.first;
        Ok(Operand {
            expression: Expression::Arithmetic(Box::new(self.require(left, Type::Number)?), operations),
            first,
        })
    }

    fn parse_signed(&mut self) -> Result<Operand<'a>, FilterError> {
        let first = self.token;
        let expression = match first.kind {
            Kind::Operator(sign @ (Operator::Add | Operator::Subtract)) => {
                let operand = self.nested(Self::parse_signed)?;
                self.apply_sign(sign, operand)?
            }
            Kind::Open => {
                let operand = self.nested(Self::parse_or)?;
                self.expect(Kind::Close, "`)`", "close each `(`, and join conditions with AND or OR")?;
                operand.expression
            }
            _ => self.parse_term()?,
        };
        Ok(Operand { expression, first })
    }

    fn apply_sign(&mut self, sign: Operator, operand: Operand<'a>) -> Result<Expression, FilterError> {
        let zero = Value::Integer(0);
        Ok(match self.require(operand, Type::Number)? {
            Expression::Constant(value) => Expression::Constant(sign.apply(zero, value)),
            operand => {
                self.count_term()?;
                Expression::Arithmetic(Box::new(Expression::Constant(zero)), vec![(sign, operand)])
            }
        })
    }

    fn parse_term(&mut self) -> Result<Expression, FilterError> {
        let expression = match self.token.kind {
            Kind::Name | Kind::QuotedName => Expression::Property(self.token.unquoted()),
            Kind::String => Expression::String(self.token.unquoted()),
            Kind::Number(value) => Expression::Constant(value),
            Kind::Keyword(Keyword::True) => Expression::Constant(Value::Boolean(true)),
            Kind::Keyword(Keyword::False) => Expression::Constant(Value::Boolean(false)),
            Kind::Keyword(Keyword::Null) => Expression::Constant(Value::Null),
            Kind::Keyword(_) => {
                let advice = "add the missing value, or put a header name that is a keyword in double quotes";
                return Err(self.unexpected("a header name or a value", advice));
            }
            _ => return Err(self.unexpected("a header name or a value", WRITE_A_CONDITION)),
        };
        self.count_term()?;

        let term = self.advance()?;
        if term.kind == Kind::Name && self.token.kind == Kind::Open {
            if term.text == "JMS" && self.dialect == Dialect::Filter {
                return self.parse_selector();
            }
            let problem = format!("`{}` is followed by `(`, but filters have no functions", excerpt(term.text));
            return Err(self.error(term.start, problem, "use an operator such as =, IN or LIKE"));
        }
        Ok(expression)
    }

    /// Parses the parentheses after `JMS`. They cannot be nested, since each level would multiply the cost of a name.
    fn parse_selector(&mut self) -> Result<Expression, FilterError> {
        self.dialect = Dialect::Selector;
        let operand = self.parse_signed()?;
        self.dialect = Dialect::Filter;
        Ok(Expression::Jms(Box::new(self.require(operand, Type::Boolean)?)))
    }

    /// Consumes a token that opens a level of nesting, and applies `rule` to what follows.
    fn nested(&mut self, rule: Rule<'a>) -> Result<Operand<'a>, FilterError> {
        if self.depth == limits::FILTER_DEPTH_MAX {
            let problem = format!("the filter is nested more than {} levels deep", limits::FILTER_DEPTH_MAX);
            return Err(self.error(self.token.start, problem, "remove parentheses: a chain of AND or OR needs none"));
        }
        self.advance()?;
        self.depth += 1;
        let operand = rule(self);
        self.depth -= 1;
        operand
    }

    fn count_term(&mut self) -> Result<(), FilterError> {
        self.terms += 1;
        if self.terms > limits::FILTER_TERMS_MAX {
            let problem = format!("the filter has more than {} names and values", limits::FILTER_TERMS_MAX);
            return Err(self.error(self.token.start, problem, "replace chains of OR with IN lists of strings"));
        }
        Ok(())
    }

    /// Returns the operand's expression if it can have the type `expected`.
    fn require(&self, operand: Operand<'a>, expected: Type) -> Result<Expression, FilterError> {
        let found = Type::of(&operand.expression);
        if found == expected || found == Type::Any {
            return Ok(operand.expression);
        }
        let advice = match expected {
            Type::Boolean => "compare it with a header, as in region = 'eu', or list values with IN ('eu', 'us')",
            Type::Number => "use only numbers and headers in arithmetic",
            Type::String | Type::Any => "match the pattern against a header, as in name LIKE 'a%'",
        };
        Err(self.error(operand.first.start, format!("expected {}, found {}", expected.name(), found.name()), advice))
    }

    /// Consumes the next token and returns it.
    fn advance(&mut self) -> Result<Token<'a>, FilterError> {
        let next = read_token(self.text, self.token.start + self.token.text.len(), self.dialect)?;
        Ok(std::mem::replace(&mut self.token, next))
    }

    /// Consumes the next token if it is of this kind.
    fn accept(&mut self, kind: Kind) -> Result<bool, FilterError> {
        let is_next = self.token.kind == kind;
        if is_next {
            self.advance()?;
        }
        Ok(is_next)
    }

    fn expect(&mut self, kind: Kind, expected: &str, advice: &str) -> Result<Token<'a>, FilterError> {
        match self.token.kind == kind {
            true => self.advance(),
            false => Err(self.unexpected(expected, advice)),
        }
    }

    fn unexpected(&self, expected: &str, advice: &str) -> FilterError {
        let found = match self.token.kind {
            Kind::End => "the end of the filter".to_owned(),
            _ => format!("`{}`", excerpt(self.token.text)),
        };
        self.error(self.token.start, format!("expected {expected}, found {found}"), advice)
    }

    fn error(&self, index: usize, problem: impl Into<Box<str>>, advice: impl Into<Box<str>>) -> FilterError {
        FilterError::new(self.text, index, problem, advice)
    }
}
