//! The parser of filters. `not` has the highest precedence, then `and`, then `or`.

/// The maximum nesting depth of parentheses and `not`. It protects the stack.
const DEPTH_MAX: u32 = 100;

#[derive(Debug)]
pub enum Tree<T> {
    Any(Vec<Tree<T>>),
    All(Vec<Tree<T>>),
    Not(Box<Tree<T>>),
    Leaf(T),
}

/// A comparison before type checking.
#[derive(Debug, PartialEq)]
pub struct Match {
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

impl<T> Tree<T> {
    pub fn try_map<U, E>(self, with: &mut impl FnMut(T) -> Result<U, E>) -> Result<Tree<U>, E> {
        let mut each =
            |all: Vec<Tree<T>>| all.into_iter().map(|one| one.try_map(with)).collect::<Result<Vec<_>, E>>();
        Ok(match self {
            Tree::Any(all) => Tree::Any(each(all)?),
            Tree::All(all) => Tree::All(each(all)?),
            Tree::Not(one) => Tree::Not(Box::new(one.try_map(with)?)),
            Tree::Leaf(one) => Tree::Leaf(with(one)?),
        })
    }

    pub fn fits(&self, leaf: &impl Fn(&T) -> bool) -> bool {
        match self {
            Tree::Any(all) => all.iter().any(|one| one.fits(leaf)),
            Tree::All(all) => all.iter().all(|one| one.fits(leaf)),
            Tree::Not(one) => !one.fits(leaf),
            Tree::Leaf(one) => leaf(one),
        }
    }
}

pub fn parse(text: &str) -> Result<Tree<Match>, String> {
    let mut parser = Parser { text, at: 0 };
    parser.space();
    let tree = parser.any(DEPTH_MAX)?;
    parser.space();
    if parser.at < text.len() { parser.wants("\"and\", \"or\" or the end") } else { Ok(tree) }
}

struct Parser<'a> {
    text: &'a str,
    at: usize,
}

/// One side of a comparison.
enum Operand {
    /// A selector, or an unquoted string where a value is expected.
    Path(Vec<String>),
    Value(String),
}

impl<'a> Parser<'a> {
    fn rest(&self) -> &'a str {
        &self.text[self.at..]
    }

    fn wants<T>(&self, what: &str) -> Result<T, String> {
        let before = &self.text[..self.at];
        let line = before.matches('\n').count() + 1;
        let column = before.chars().rev().take_while(|c| *c != '\n').count() + 1;
        Err(format!("{line}:{column} ({}): no match found, expected: {what}", self.at))
    }

    /// Skips whitespace. Returns false if there was none.
    fn space(&mut self) -> bool {
        let rest = self.rest().trim_start_matches([' ', '\t', '\r', '\n']);
        let from = std::mem::replace(&mut self.at, self.text.len() - rest.len());
        self.at > from
    }

    fn take(&mut self, what: &str) -> bool {
        let found = self.rest().starts_with(what);
        self.at += if found { what.len() } else { 0 };
        found
    }

    /// Consumes these words, each surrounded by whitespace. Consumes nothing on a mismatch.
    fn words(&mut self, words: &[&str]) -> bool {
        let from = self.at;
        let found = words.iter().all(|word| self.space() && self.take(word)) && self.space();
        if !found {
            self.at = from;
        }
        found
    }

    fn any(&mut self, depth: u32) -> Result<Tree<Match>, String> {
        let mut all = vec![self.all(depth)?];
        while self.words(&["or"]) {
            all.push(self.all(depth)?);
        }
        Ok(if all.len() == 1 { all.remove(0) } else { Tree::Any(all) })
    }

    fn all(&mut self, depth: u32) -> Result<Tree<Match>, String> {
        let mut all = vec![self.one(depth)?];
        while self.words(&["and"]) {
            all.push(self.one(depth)?);
        }
        Ok(if all.len() == 1 { all.remove(0) } else { Tree::All(all) })
    }

    fn one(&mut self, depth: u32) -> Result<Tree<Match>, String> {
        if depth == 0 {
            return self.wants("less nesting");
        }
        let from = self.at;
        if self.take("not") && self.space() {
            return Ok(Tree::Not(Box::new(self.one(depth - 1)?)));
        }
        self.at = from;
        if !self.take("(") {
            return self.comparison().map(Tree::Leaf);
        }
        self.space();
        let tree = self.any(depth - 1)?;
        self.space();
        if self.take(")") { Ok(tree) } else { self.wants("\")\"") }
    }

    fn comparison(&mut self) -> Result<Match, String> {
        let left = self.operand()?;
        let negated = self.words(&["not", "in"]);
        if negated || self.words(&["in"]) {
            return match self.operand()? {
                Operand::Path(path) => {
                    Ok(Match { path, operator: Operator::In, negated, value: left.value() })
                }
                Operand::Value(_) => Err("Invalid selector".into()),
            };
        }
        let Operand::Path(path) = left else { return self.wants("\"in\" or \"not in\"") };
        let (operator, negated) = self.operator()?;
        let value = if operator == Operator::Empty { String::new() } else { self.operand()?.value() };
        Ok(Match { path, operator, negated, value })
    }

    /// Parses the operator after a selector, and whether it is negated.
    fn operator(&mut self) -> Result<(Operator, bool), String> {
        let from = self.at;
        self.space();
        for (sign, negated) in [("==", false), ("!=", true)] {
            if self.take(sign) {
                self.space();
                return Ok((Operator::Equal, negated));
            }
        }
        self.at = from;
        for (words, operator, negated) in [
            (&["contains"][..], Operator::In, false),
            (&["not", "contains"], Operator::In, true),
            (&["matches"], Operator::Matches, false),
            (&["not", "matches"], Operator::Matches, true),
        ] {
            if self.words(words) {
                return Ok((operator, negated));
            }
        }
        for (word, negated) in [("empty", false), ("not", true)] {
            if self.words(&["is"]) && self.take(word) && (!negated || self.space() && self.take("empty")) {
                return Ok((Operator::Empty, negated));
            }
            self.at = from;
        }
        self.wants("an operator: ==, !=, in, contains, matches, is empty")
    }

    fn operand(&mut self) -> Result<Operand, String> {
        match self.rest().bytes().next() {
            Some(b'a'..=b'z' | b'A'..=b'Z') => self.path().map(Operand::Path),
            Some(b'-' | b'0'..=b'9') => self.number().map(Operand::Value),
            Some(b'"' | b'`') => self.quoted().map(Operand::Value),
            _ => self.wants("a selector or a value"),
        }
    }

    fn identifier(&mut self) -> Result<String, String> {
        let rest = self.rest();
        if !rest.starts_with(|c: char| c.is_ascii_alphabetic()) {
            return self.wants("a name");
        }
        let end =
            rest.find(|c: char| !c.is_ascii_alphanumeric() && !matches!(c, '_' | '/')).unwrap_or(rest.len());
        self.at += end;
        Ok(rest[..end].into())
    }

    fn path(&mut self) -> Result<Vec<String>, String> {
        let mut path = vec![self.identifier()?];
        loop {
            if self.take(".") {
                path.push(self.identifier()?);
            } else if self.take("[") {
                self.space();
                path.push(self.quoted()?);
                self.space();
                if !self.take("]") {
                    return Err("Unclosed index expression".into());
                }
            } else {
                return Ok(path);
            }
        }
    }

    fn number(&mut self) -> Result<String, String> {
        let rest = self.rest();
        let end = rest.find([' ', '\t', '\r', '\n', ')']).unwrap_or(rest.len());
        let digits = rest[..end].strip_prefix('-').unwrap_or(&rest[..end]);
        let (whole, part) = digits.split_once('.').unwrap_or((digits, "0"));
        let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        if !is_number(whole) || !is_number(part) || whole.len() > 1 && whole.starts_with('0') {
            return Err("Invalid number literal".into());
        }
        self.at += end;
        Ok(rest[..end].into())
    }

    /// Parses a string: raw in backquotes, or with escapes in double quotes.
    fn quoted(&mut self) -> Result<String, String> {
        let rest = self.rest();
        let Some(quote) = rest.chars().next().filter(|c| matches!(c, '"' | '`')) else {
            return Err("Invalid index".into());
        };
        let Some(end) = rest[1..].find(quote) else { return Err("Unterminated string literal".into()) };
        let whole = &rest[..end + 2];
        self.at += whole.len();
        if quote == '`' {
            return Ok(whole[1..=end].into());
        }
        serde_json::from_str(whole).or_else(|_| self.wants("a text with valid escapes"))
    }
}

impl Operand {
    fn value(self) -> String {
        match self {
            Operand::Path(path) => path.join("."),
            Operand::Value(value) => value,
        }
    }
}
