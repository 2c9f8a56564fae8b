//! The parser for filter expressions. `not` has the highest precedence, then `and`, then `or`.

use super::Reason;
use crate::codecs::scanner::Scanner;

/// The maximum nesting depth of parentheses and `not`. The limit prevents a stack overflow.
const DEPTH_MAX: u32 = 100;

#[derive(Debug)]
pub enum Expr<T> {
    Or(Vec<Expr<T>>),
    And(Vec<Expr<T>>),
    Not(Box<Expr<T>>),
    Leaf(T),
}

/// A comparison before type checking.
#[derive(Debug, PartialEq)]
pub struct Comparison {
    pub path: Vec<String>,
    pub operator: Operator,
    pub is_negated: bool,
    pub value: String,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Operator {
    Equal,
    /// Either `VALUE in SELECTOR` or `SELECTOR contains VALUE`.
    In,
    Matches,
    Empty,
}

impl Operator {
    /// The operator's name in Consul's error texts.
    pub fn name(self, is_negated: bool) -> &'static str {
        match (self, is_negated) {
            (Operator::Equal, false) => "Equal",
            (Operator::Equal, true) => "Not Equal",
            (Operator::In, false) => "In",
            (Operator::In, true) => "Not In",
            (Operator::Matches, false) => "Matches",
            (Operator::Matches, true) => "Not Matches",
            (Operator::Empty, false) => "Is Empty",
            (Operator::Empty, true) => "Is Not Empty",
        }
    }
}

impl<T> Expr<T> {
    pub fn try_map<U, E>(self, map_leaf: &mut impl FnMut(T) -> Result<U, E>) -> Result<Expr<U>, E> {
        let mut map_all = |operands: Vec<Expr<T>>| {
            operands
                .into_iter()
                .map(|operand| operand.try_map(map_leaf))
                .collect::<Result<Vec<_>, E>>()
        };
        Ok(match self {
            Expr::Or(operands) => Expr::Or(map_all(operands)?),
            Expr::And(operands) => Expr::And(map_all(operands)?),
            Expr::Not(operand) => Expr::Not(Box::new(operand.try_map(map_leaf)?)),
            Expr::Leaf(operand) => Expr::Leaf(map_leaf(operand)?),
        })
    }

    pub fn evaluate<E>(&self, test_leaf: &impl Fn(&T) -> Result<bool, E>) -> Result<bool, E> {
        let (operands, deciding_result) = match self {
            Expr::Or(operands) => (operands, true),
            Expr::And(operands) => (operands, false),
            Expr::Not(operand) => return Ok(!operand.evaluate(test_leaf)?),
            Expr::Leaf(operand) => return test_leaf(operand),
        };

        for operand in operands {
            if operand.evaluate(test_leaf)? == deciding_result {
                return Ok(deciding_result);
            }
        }
        Ok(!deciding_result)
    }
}

pub fn parse(text: &str) -> Result<Expr<Comparison>, Reason> {
    let mut parser = Parser { input: Scanner { text, position: 0 } };
    parser.skip_whitespace();
    let expr = parser.parse_or(DEPTH_MAX)?;
    parser.skip_whitespace();
    if parser.input.position < text.len() {
        parser.syntax_error("\"and\", \"or\" or the end")
    } else {
        Ok(expr)
    }
}

struct Parser<'a> {
    input: Scanner<'a>,
}

/// One side of a comparison.
enum Operand {
    /// A selector. Where a value is expected, it stands for an unquoted string.
    Path(Vec<String>),
    Value(String),
}

impl Parser<'_> {
    fn syntax_error<T>(&self, expected: &'static str) -> Result<T, Reason> {
        let (line, column) = self.input.line_and_column();
        Err(Reason::Syntax { line, column, offset: self.input.position, expected })
    }

    /// Skips whitespace. Returns false if there was none.
    fn skip_whitespace(&mut self) -> bool {
        let rest = self.input.rest().trim_start_matches([' ', '\t', '\r', '\n']);
        let start = std::mem::replace(&mut self.input.position, self.input.text.len() - rest.len());
        self.input.position > start
    }

    /// Consumes `words` in order, each surrounded by whitespace. Consumes nothing on a mismatch.
    fn consume_keywords(&mut self, words: &[&str]) -> bool {
        let start = self.input.position;
        let is_match = words.iter().all(|word| self.skip_whitespace() && self.input.consume(word))
            && self.skip_whitespace();
        if !is_match {
            self.input.position = start;
        }
        is_match
    }

    fn parse_or(&mut self, remaining_depth: u32) -> Result<Expr<Comparison>, Reason> {
        let mut operands = vec![self.parse_and(remaining_depth)?];
        while self.consume_keywords(&["or"]) {
            operands.push(self.parse_and(remaining_depth)?);
        }
        Ok(if operands.len() == 1 { operands.remove(0) } else { Expr::Or(operands) })
    }

    fn parse_and(&mut self, remaining_depth: u32) -> Result<Expr<Comparison>, Reason> {
        let mut operands = vec![self.parse_unary(remaining_depth)?];
        while self.consume_keywords(&["and"]) {
            operands.push(self.parse_unary(remaining_depth)?);
        }
        Ok(if operands.len() == 1 { operands.remove(0) } else { Expr::And(operands) })
    }

    fn parse_unary(&mut self, remaining_depth: u32) -> Result<Expr<Comparison>, Reason> {
        if remaining_depth == 0 {
            return self.syntax_error("less nesting");
        }
        let start = self.input.position;
        if self.input.consume("not") && self.skip_whitespace() {
            return Ok(Expr::Not(Box::new(self.parse_unary(remaining_depth - 1)?)));
        }
        self.input.position = start;
        if !self.input.consume("(") {
            return self.parse_comparison().map(Expr::Leaf);
        }
        self.skip_whitespace();
        let expr = self.parse_or(remaining_depth - 1)?;
        self.skip_whitespace();
        if self.input.consume(")") { Ok(expr) } else { self.syntax_error("\")\"") }
    }

    fn parse_comparison(&mut self) -> Result<Comparison, Reason> {
        let left = self.parse_operand()?;
        let is_negated = self.consume_keywords(&["not", "in"]);
        if is_negated || self.consume_keywords(&["in"]) {
            let Operand::Path(path) = self.parse_operand()? else {
                return Err(Reason::Malformed("Invalid selector"));
            };
            return Ok(Comparison {
                path,
                operator: Operator::In,
                is_negated,
                value: left.into_value(),
            });
        }
        let Operand::Path(path) = left else { return self.syntax_error("\"in\" or \"not in\"") };
        let (operator, is_negated) = self.parse_operator()?;
        let value = if operator == Operator::Empty {
            String::new()
        } else {
            self.parse_operand()?.into_value()
        };
        Ok(Comparison { path, operator, is_negated, value })
    }

    /// Parses the operator after a selector. Returns the operator and whether it is negated.
    fn parse_operator(&mut self) -> Result<(Operator, bool), Reason> {
        let start = self.input.position;
        self.skip_whitespace();
        for (symbol, is_negated) in [("==", false), ("!=", true)] {
            if self.input.consume(symbol) {
                self.skip_whitespace();
                return Ok((Operator::Equal, is_negated));
            }
        }

        self.input.position = start;
        for (words, operator, is_negated) in [
            (&["contains"][..], Operator::In, false),
            (&["not", "contains"], Operator::In, true),
            (&["matches"], Operator::Matches, false),
            (&["not", "matches"], Operator::Matches, true),
        ] {
            if self.consume_keywords(words) {
                return Ok((operator, is_negated));
            }
        }

        for (word, is_negated) in [("empty", false), ("not", true)] {
            if self.consume_keywords(&["is"])
                && self.input.consume(word)
                && (!is_negated || self.skip_whitespace() && self.input.consume("empty"))
            {
                return Ok((Operator::Empty, is_negated));
            }
            self.input.position = start;
        }

        self.syntax_error("an operator: ==, !=, in, contains, matches, is empty")
    }

    fn parse_operand(&mut self) -> Result<Operand, Reason> {
        match self.input.rest().bytes().next() {
            Some(b'a'..=b'z' | b'A'..=b'Z') => self.parse_path().map(Operand::Path),
            Some(b'-' | b'0'..=b'9') => self.parse_number().map(Operand::Value),
            Some(b'"' | b'`') => self.parse_string().map(Operand::Value),
            _ => self.syntax_error("a selector or a value"),
        }
    }

    fn parse_identifier(&mut self) -> Result<String, Reason> {
        let rest = self.input.rest();
        if !rest.starts_with(|c: char| c.is_ascii_alphabetic()) {
            return self.syntax_error("a name");
        }
        let end = rest
            .find(|c: char| !c.is_ascii_alphanumeric() && !matches!(c, '_' | '/'))
            .unwrap_or(rest.len());
        self.input.position += end;
        Ok(rest[..end].into())
    }

    fn parse_path(&mut self) -> Result<Vec<String>, Reason> {
        let mut path = vec![self.parse_identifier()?];
        loop {
            if self.input.consume(".") {
                path.push(self.parse_identifier()?);
            } else if self.input.consume("[") {
                self.skip_whitespace();
                path.push(self.parse_string()?);
                self.skip_whitespace();
                if !self.input.consume("]") {
                    return Err(Reason::Malformed("Unclosed index expression"));
                }
            } else {
                return Ok(path);
            }
        }
    }

    fn parse_number(&mut self) -> Result<String, Reason> {
        let rest = self.input.rest();
        let end = rest.find([' ', '\t', '\r', '\n', ')']).unwrap_or(rest.len());
        let digits = rest[..end].strip_prefix('-').unwrap_or(&rest[..end]);
        let (integer, fraction) = digits.split_once('.').unwrap_or((digits, "0"));
        let is_number =
            |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        if !is_number(integer)
            || !is_number(fraction)
            || integer.len() > 1 && integer.starts_with('0')
        {
            return Err(Reason::Malformed("Invalid number literal"));
        }
        self.input.position += end;
        Ok(rest[..end].into())
    }

    /// Parses a string literal. Escapes are processed between double quotes, but not between
    /// backquotes.
    fn parse_string(&mut self) -> Result<String, Reason> {
        let rest = self.input.rest();
        let Some(quote) = rest.chars().next().filter(|c| matches!(c, '"' | '`')) else {
            return Err(Reason::Malformed("Invalid index"));
        };
        let Some(end) = rest[1..].find(quote) else {
            return Err(Reason::Malformed("Unterminated string literal"));
        };
        let literal = &rest[..end + 2];
        self.input.position += literal.len();
        if quote == '`' {
            return Ok(literal[1..=end].into());
        }
        serde_json::from_str(literal).or_else(|_| self.syntax_error("a text with valid escapes"))
    }
}

impl Operand {
    fn into_value(self) -> String {
        match self {
            Operand::Path(path) => path.join("."),
            Operand::Value(value) => value,
        }
    }
}
