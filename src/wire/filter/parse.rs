//! The parser for filter expressions. `not` has the highest precedence, then `and`, then `or`.

use super::Reason;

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
    pub negated: bool,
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
    pub fn name(self, negated: bool) -> &'static str {
        match (self, negated) {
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
            operands.into_iter().map(|operand| operand.try_map(map_leaf)).collect::<Result<Vec<_>, E>>()
        };
        Ok(match self {
            Expr::Or(operands) => Expr::Or(map_all(operands)?),
            Expr::And(operands) => Expr::And(map_all(operands)?),
            Expr::Not(operand) => Expr::Not(Box::new(operand.try_map(map_leaf)?)),
            Expr::Leaf(operand) => Expr::Leaf(map_leaf(operand)?),
        })
    }

    pub fn evaluate(&self, test_leaf: &impl Fn(&T) -> bool) -> bool {
        match self {
            Expr::Or(operands) => operands.iter().any(|operand| operand.evaluate(test_leaf)),
            Expr::And(operands) => operands.iter().all(|operand| operand.evaluate(test_leaf)),
            Expr::Not(operand) => !operand.evaluate(test_leaf),
            Expr::Leaf(operand) => test_leaf(operand),
        }
    }
}

pub fn parse(text: &str) -> Result<Expr<Comparison>, Reason> {
    let mut parser = Parser { text, position: 0 };
    parser.skip_whitespace();
    let expr = parser.parse_or(DEPTH_MAX)?;
    parser.skip_whitespace();
    if parser.position < text.len() { parser.syntax_error("\"and\", \"or\" or the end") } else { Ok(expr) }
}

struct Parser<'a> {
    text: &'a str,
    position: usize,
}

/// One side of a comparison.
enum Operand {
    /// A selector, or an unquoted string where a value is expected.
    Path(Vec<String>),
    Value(String),
}

impl<'a> Parser<'a> {
    fn rest(&self) -> &'a str {
        &self.text[self.position..]
    }

    fn syntax_error<T>(&self, expected: &'static str) -> Result<T, Reason> {
        let consumed = &self.text[..self.position];
        let line = consumed.matches('\n').count() + 1;
        let column = consumed.chars().rev().take_while(|c| *c != '\n').count() + 1;
        Err(Reason::Syntax { line, column, offset: self.position, expected })
    }

    /// Skips whitespace. Returns false if there was none.
    fn skip_whitespace(&mut self) -> bool {
        let rest = self.rest().trim_start_matches([' ', '\t', '\r', '\n']);
        let start = std::mem::replace(&mut self.position, self.text.len() - rest.len());
        self.position > start
    }

    fn consume(&mut self, token: &str) -> bool {
        let is_match = self.rest().starts_with(token);
        self.position += if is_match { token.len() } else { 0 };
        is_match
    }

    /// Consumes `words` in order, each surrounded by whitespace. Consumes nothing on a mismatch.
    fn consume_keywords(&mut self, words: &[&str]) -> bool {
        let start = self.position;
        let is_match = words.iter().all(|word| self.skip_whitespace() && self.consume(word)) && self.skip_whitespace();
        if !is_match {
            self.position = start;
        }
        is_match
    }

    fn parse_or(&mut self, depth: u32) -> Result<Expr<Comparison>, Reason> {
        let mut operands = vec![self.parse_and(depth)?];
        while self.consume_keywords(&["or"]) {
            operands.push(self.parse_and(depth)?);
        }
        Ok(if operands.len() == 1 { operands.remove(0) } else { Expr::Or(operands) })
    }

    fn parse_and(&mut self, depth: u32) -> Result<Expr<Comparison>, Reason> {
        let mut operands = vec![self.parse_unary(depth)?];
        while self.consume_keywords(&["and"]) {
            operands.push(self.parse_unary(depth)?);
        }
        Ok(if operands.len() == 1 { operands.remove(0) } else { Expr::And(operands) })
    }

    fn parse_unary(&mut self, depth: u32) -> Result<Expr<Comparison>, Reason> {
        if depth == 0 {
            return self.syntax_error("less nesting");
        }
        let start = self.position;
        if self.consume("not") && self.skip_whitespace() {
            return Ok(Expr::Not(Box::new(self.parse_unary(depth - 1)?)));
        }
        self.position = start;
        if !self.consume("(") {
            return self.parse_comparison().map(Expr::Leaf);
        }
        self.skip_whitespace();
        let expr = self.parse_or(depth - 1)?;
        self.skip_whitespace();
        if self.consume(")") { Ok(expr) } else { self.syntax_error("\")\"") }
    }

    fn parse_comparison(&mut self) -> Result<Comparison, Reason> {
        let left = self.parse_operand()?;
        let negated = self.consume_keywords(&["not", "in"]);
        if negated || self.consume_keywords(&["in"]) {
            return match self.parse_operand()? {
                Operand::Path(path) => {
                    Ok(Comparison { path, operator: Operator::In, negated, value: left.into_value() })
                }
                Operand::Value(_) => Err(Reason::Malformed("Invalid selector")),
            };
        }
        let Operand::Path(path) = left else { return self.syntax_error("\"in\" or \"not in\"") };
        let (operator, negated) = self.parse_operator()?;
        let value = if operator == Operator::Empty { String::new() } else { self.parse_operand()?.into_value() };
        Ok(Comparison { path, operator, negated, value })
    }

    /// Parses the operator after a selector. Returns the operator and whether it is negated.
    fn parse_operator(&mut self) -> Result<(Operator, bool), Reason> {
        let start = self.position;
        self.skip_whitespace();
        for (symbol, negated) in [("==", false), ("!=", true)] {
            if self.consume(symbol) {
                self.skip_whitespace();
                return Ok((Operator::Equal, negated));
            }
        }
        self.position = start;
        for (words, operator, negated) in [
            (&["contains"][..], Operator::In, false),
            (&["not", "contains"], Operator::In, true),
            (&["matches"], Operator::Matches, false),
            (&["not", "matches"], Operator::Matches, true),
        ] {
            if self.consume_keywords(words) {
                return Ok((operator, negated));
            }
        }
        for (word, negated) in [("empty", false), ("not", true)] {
            if self.consume_keywords(&["is"])
                && self.consume(word)
                && (!negated || self.skip_whitespace() && self.consume("empty"))
            {
                return Ok((Operator::Empty, negated));
            }
            self.position = start;
        }
        self.syntax_error("an operator: ==, !=, in, contains, matches, is empty")
    }

    fn parse_operand(&mut self) -> Result<Operand, Reason> {
        match self.rest().bytes().next() {
            Some(b'a'..=b'z' | b'A'..=b'Z') => self.parse_path().map(Operand::Path),
            Some(b'-' | b'0'..=b'9') => self.parse_number().map(Operand::Value),
            Some(b'"' | b'`') => self.parse_string().map(Operand::Value),
            _ => self.syntax_error("a selector or a value"),
        }
    }

    fn parse_identifier(&mut self) -> Result<String, Reason> {
        let rest = self.rest();
        if !rest.starts_with(|c: char| c.is_ascii_alphabetic()) {
            return self.syntax_error("a name");
        }
        let end = rest.find(|c: char| !c.is_ascii_alphanumeric() && !matches!(c, '_' | '/')).unwrap_or(rest.len());
        self.position += end;
        Ok(rest[..end].into())
    }

    fn parse_path(&mut self) -> Result<Vec<String>, Reason> {
        let mut path = vec![self.parse_identifier()?];
        loop {
            if self.consume(".") {
                path.push(self.parse_identifier()?);
            } else if self.consume("[") {
                self.skip_whitespace();
                path.push(self.parse_string()?);
                self.skip_whitespace();
                if !self.consume("]") {
                    return Err(Reason::Malformed("Unclosed index expression"));
                }
            } else {
                return Ok(path);
            }
        }
    }

    fn parse_number(&mut self) -> Result<String, Reason> {
        let rest = self.rest();
        let end = rest.find([' ', '\t', '\r', '\n', ')']).unwrap_or(rest.len());
        let digits = rest[..end].strip_prefix('-').unwrap_or(&rest[..end]);
        let (integer, fraction) = digits.split_once('.').unwrap_or((digits, "0"));
        let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        if !is_number(integer) || !is_number(fraction) || integer.len() > 1 && integer.starts_with('0') {
            return Err(Reason::Malformed("Invalid number literal"));
        }
        self.position += end;
        Ok(rest[..end].into())
    }

    /// Parses a string: raw in backquotes, or with escapes in double quotes.
    fn parse_string(&mut self) -> Result<String, Reason> {
        let rest = self.rest();
        let Some(quote) = rest.chars().next().filter(|c| matches!(c, '"' | '`')) else {
            return Err(Reason::Malformed("Invalid index"));
        };
        let Some(end) = rest[1..].find(quote) else { return Err(Reason::Malformed("Unterminated string literal")) };
        let literal = &rest[..end + 2];
        self.position += literal.len();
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
