//! Consul's filter language, such as `Service.Tags contains "eu" and not Meta.canary is empty`. An expression is type-checked
//! against the endpoint's schema before it is evaluated on any row.

mod parse;

use parse::{Operator, Tree};
use serde_json::Value;

use super::pattern::{self, Pattern};

/// The type of a field. A field that a row omits has its type's zero value.
#[derive(Debug, PartialEq)]
pub enum Shape {
    Text,
    Whole,
    Bool,
    Texts,
    /// A list of structs. A test succeeds if any element matches.
    List(&'static Fields),
    Map(&'static Shape),
    Struct(&'static Fields),
}

pub type Fields = [(&'static str, Shape)];

/// The maximum number of regular expressions in a filter.
const PATTERNS_MAX: usize = 16;
const TERMS_MAX: usize = 128;

#[derive(Debug)]
pub struct Filter {
    tree: Tree<Test>,
    /// The cost of testing a row, as a multiple of the cost of parsing it.
    pub cost: usize,
}

#[derive(Debug)]
struct Test {
    path: Vec<String>,
    fields: &'static Fields,
    wanted: Wanted,
    negated: bool,
}

#[derive(Debug)]
enum Wanted {
    Equal(Value),
    Holds(String),
    Matches(Pattern),
    Empty,
}

impl Filter {
    /// Parses and type-checks a filter. The error texts are Consul's.
    pub fn new(text: &str, fields: &'static Fields) -> Result<Filter, String> {
        let (mut patterns, mut terms) = (0, 0);
        let mut test = |found: parse::Match| {
            patterns += usize::from(found.operator == Operator::Matches);
            terms += 1;
            match patterns > PATTERNS_MAX {
                true => Err(format!("a filter has at most {PATTERNS_MAX} regular expressions")),
                false if terms > TERMS_MAX => Err(format!("a filter has at most {TERMS_MAX} terms")),
                false => Test::new(found, fields),
            }
        };
        let tree = parse::parse(text).and_then(|tree| tree.try_map(&mut test));
        tree.map(|tree| Filter { tree, cost: patterns.max(1) + terms / 8 })
            .map_err(|why| format!("Failed to create boolean expression evaluator: {why}"))
    }

    pub fn fits(&self, row: &Value) -> bool {
        self.tree.fits(&|test| test.among(test.fields, &test.path, Some(row)))
    }
}

impl Test {
    fn new(found: parse::Match, fields: &'static Fields) -> Result<Test, String> {
        let parse::Match { path, operator, negated, value } = found;
        let selector = path.join(".");
        let shape = shape_of(fields, &path)?;
        let unfit =
            || Err(format!("Invalid match operator {:?} for selector {selector:?}", operator.name(negated)));
        let uncoerced = || format!("Failed to coerce value {value:?} for selector {selector:?}");
        let wanted = match (operator, shape) {
            (Operator::Equal, Shape::Text) => Wanted::Equal(value.into()),
            (Operator::Equal, Shape::Whole) => {
                Wanted::Equal(value.parse::<i64>().map_err(|_| uncoerced())?.into())
            }
            (Operator::Equal, Shape::Bool) => Wanted::Equal(truth(&value).ok_or_else(uncoerced)?.into()),
            (Operator::In, Shape::Text | Shape::Texts | Shape::Map(_)) => Wanted::Holds(value),
            (Operator::Matches, Shape::Text) => Wanted::Matches(
                pattern::compile(&value)
                    .map_err(|why| format!("Failed to compile regular expression {value:?}: {why}"))?,
            ),
            (Operator::Empty, Shape::Texts | Shape::List(_) | Shape::Map(_)) => Wanted::Empty,
            _ => return unfit(),
        };
        Ok(Test { path, fields, wanted, negated })
    }

    fn among(&self, fields: &'static Fields, path: &[String], value: Option<&Value>) -> bool {
        let Some((first, rest)) = path.split_first() else { return false };
        let field = fields.iter().find(|(name, _)| name == first);
        field.is_some_and(|(name, shape)| self.holds(shape, rest, value.and_then(|value| value.get(*name))))
    }

    fn holds(&self, shape: &'static Shape, path: &[String], value: Option<&Value>) -> bool {
        match shape {
            _ if path.is_empty() => self.is_met(shape, value) != self.negated,
            Shape::Struct(fields) => self.among(fields, path, value),
            // An empty list never matches, even for a negated test.
            Shape::List(fields) => value
                .and_then(Value::as_array)
                .is_some_and(|all| all.iter().any(|one| self.among(fields, path, Some(one)))),
            Shape::Map(of) => match value.and_then(|value| value.get(&path[0])) {
                Some(value) => self.holds(of, &path[1..], Some(value)),
                // As in Consul, every pattern matches an absent key.
                None => match self.wanted {
                    Wanted::Equal(_) | Wanted::Holds(_) => self.negated,
                    Wanted::Empty => !self.negated,
                    Wanted::Matches(_) => true,
                },
            },
            Shape::Text | Shape::Whole | Shape::Bool | Shape::Texts => false,
        }
    }

    fn is_met(&self, shape: &Shape, value: Option<&Value>) -> bool {
        let text = || value.and_then(Value::as_str).unwrap_or("");
        match (&self.wanted, shape) {
            (Wanted::Equal(wanted), Shape::Text) => wanted == text(),
            (Wanted::Equal(wanted), Shape::Bool) => {
                *wanted == value.and_then(Value::as_bool).unwrap_or(false)
            }
            (Wanted::Equal(wanted), _) => *wanted == value.and_then(Value::as_i64).unwrap_or(0),
            (Wanted::Holds(part), Shape::Text) => text().contains(&**part),
            (Wanted::Holds(key), Shape::Map(_)) => value.is_some_and(|value| value.get(key).is_some()),
            (Wanted::Holds(one), _) => {
                value.and_then(Value::as_array).is_some_and(|all| all.iter().any(|value| value == one))
            }
            (Wanted::Matches(pattern), _) => pattern.is_match(text()),
            (Wanted::Empty, _) => match value {
                Some(Value::Array(all)) => all.is_empty(),
                Some(Value::Object(all)) => all.is_empty(),
                _ => true,
            },
        }
    }
}

fn shape_of(fields: &'static Fields, path: &[String]) -> Result<&'static Shape, String> {
    let invalid = |upto: usize| format!("Selector {:?} is not valid", path[..upto].join("."));
    let mut found: Option<&'static Shape> = None;
    for (at, name) in path.iter().enumerate() {
        let within = match found {
            None => fields,
            Some(Shape::Struct(fields) | Shape::List(fields)) => fields,
            Some(Shape::Map(of)) => {
                found = Some(of);
                continue;
            }
            Some(_) => return Err(invalid(at + 1)),
        };
        found = within.iter().find(|(known, _)| known == name).map(|(_, shape)| shape);
        if found.is_none() {
            return Err(invalid(at + 1));
        }
    }
    found.ok_or_else(|| invalid(0))
}

/// Parses a boolean like Go's `strconv.ParseBool`.
fn truth(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

#[cfg(test)]
mod tests;
