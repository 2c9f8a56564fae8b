//! Consul's filter language, such as `Service.Tags contains "eu" and not Meta.canary is empty`. An
//! expression is type-checked against the endpoint's schema before it is evaluated on any row.

mod parse;

use parse::{Expr, Operator};
use quorate_base::meter::{Exhausted, Meter, Rate};
use serde_json::Value;

use super::pattern::{self, Pattern, PatternError};

/// The type of a field that a filter can select. If a row omits a field, the field has its type's
/// zero value.
#[derive(Debug, PartialEq)]
pub enum FieldType {
    Text,
    Integer,
    Bool,
    StringList,
    /// A list of structs. A predicate matches if any element matches.
    List(&'static Fields),
    Map(&'static FieldType),
    Struct(&'static Fields),
}

pub type Fields = [(&'static str, FieldType)];

/// The work of parsing one byte of a filter, and the memory that the result takes.
const FILTER_BYTE: Rate = Rate::units(64);
const FILTER_BYTE_MEMORY: usize = 32;

/// The error for an invalid filter. The texts match Consul's.
#[derive(Debug, thiserror::Error)]
#[error("Failed to create boolean expression evaluator: {0}")]
pub struct FilterError(Reason);

#[derive(Debug, thiserror::Error)]
enum Reason {
    #[error("{line}:{column} ({offset}): no match found, expected: {expected}")]
    Syntax { line: usize, column: usize, offset: usize, expected: &'static str },
    /// A syntax error for which Consul reports no position.
    #[error("{0}")]
    Malformed(&'static str),
    #[error("Selector {0:?} is not valid")]
    UnknownSelector(String),
    #[error("Invalid match operator {operator:?} for selector {selector:?}")]
    WrongOperator { operator: &'static str, selector: String },
    #[error("Failed to coerce value {value:?} for selector {selector:?}")]
    WrongType { value: String, selector: String },
    #[error("Failed to compile regular expression {0:?}: {1}")]
    Pattern(String, PatternError),
}

/// Why a term has no predicate.
enum Failure {
    Invalid(Reason),
    Exhausted(Exhausted),
}

impl From<Reason> for Failure {
    fn from(reason: Reason) -> Failure {
        Failure::Invalid(reason)
    }
}

impl From<Exhausted> for Failure {
    fn from(error: Exhausted) -> Failure {
        Failure::Exhausted(error)
    }
}

#[derive(Debug)]
pub struct Filter {
    expr: Expr<Predicate>,
    memory_bytes: usize,
}

#[derive(Debug)]
struct Predicate {
    path: Vec<String>,
    fields: &'static Fields,
    condition: Condition,
    is_negated: bool,
}

#[derive(Debug)]
enum Condition {
    Equal(Value),
    Contains(String),
    Matches(Pattern),
    Empty,
}

impl Filter {
    /// Parses and type-checks a filter. The inner result says whether it is valid.
    pub fn new(
        text: &str,
        fields: &'static Fields,
        meter: &Meter,
    ) -> Result<Result<Filter, FilterError>, Exhausted> {
        meter.try_charge_each(FILTER_BYTE, text.len())?;

        let mut memory_bytes = text.len() * FILTER_BYTE_MEMORY;
        let mut check_term = |term: parse::Comparison| -> Result<Predicate, Failure> {
            let predicate = Predicate::new(term, fields, meter)?;
            if let Condition::Matches(pattern) = &predicate.condition {
                memory_bytes += pattern.memory_bytes();
            }
            meter.check_memory(memory_bytes)?;
            Ok(predicate)
        };

        let terms = parse::parse(text).map_err(Failure::Invalid);
        match terms.and_then(|terms| terms.try_map(&mut check_term)) {
            Ok(expr) => Ok(Ok(Filter { expr, memory_bytes })),
            Err(Failure::Invalid(reason)) => Ok(Err(FilterError(reason))),
            Err(Failure::Exhausted(error)) => Err(error),
        }
    }

    pub fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    pub fn matches(&self, row: &Value, meter: &Meter) -> Result<bool, Exhausted> {
        self.expr.evaluate(&|predicate| {
            predicate.matches_field(predicate.fields, &predicate.path, Some(row), meter)
        })
    }
}

impl Predicate {
    fn new(
        term: parse::Comparison,
        fields: &'static Fields,
        meter: &Meter,
    ) -> Result<Predicate, Failure> {
        let parse::Comparison { path, operator, is_negated, value } = term;
        let selector = path.join(".");
        let field_type = type_at_path(fields, &path)?;
        let coercion_error =
            || Reason::WrongType { value: value.clone(), selector: selector.clone() };

        let condition = match (operator, field_type) {
            (Operator::Equal, FieldType::Text) => Condition::Equal(value.into()),
            (Operator::Equal, FieldType::Integer) => {
                Condition::Equal(value.parse::<i64>().map_err(|_| coercion_error())?.into())
            }
            (Operator::Equal, FieldType::Bool) => {
                Condition::Equal(parse_bool(&value).ok_or_else(coercion_error)?.into())
            }
            (Operator::In, FieldType::Text | FieldType::StringList | FieldType::Map(_)) => {
                Condition::Contains(value)
            }
            (Operator::Matches, FieldType::Text) => Condition::Matches(
                pattern::compile(&value, meter)?.map_err(|error| Reason::Pattern(value, error))?,
            ),
            (Operator::Empty, FieldType::StringList | FieldType::List(_) | FieldType::Map(_)) => {
                Condition::Empty
            }
            _ => {
                let operator = operator.name(is_negated);
                return Err(Reason::WrongOperator { operator, selector }.into());
            }
        };

        Ok(Predicate { path, fields, condition, is_negated })
    }

    fn matches_field(
        &self,
        fields: &'static Fields,
        path: &[String],
        value: Option<&Value>,
        meter: &Meter,
    ) -> Result<bool, Exhausted> {
        meter.try_charge_each(Rate::ITEM, 2)?;
        let Some((name, rest)) = path.split_first() else { return Ok(false) };
        let Some(field_type) = field_type(fields, name) else { return Ok(false) };
        self.matches_path(field_type, rest, value.and_then(|value| value.get(name)), meter)
    }

    fn matches_path(
        &self,
        field_type: &'static FieldType,
        path: &[String],
        value: Option<&Value>,
        meter: &Meter,
    ) -> Result<bool, Exhausted> {
        Ok(match field_type {
            _ if path.is_empty() => {
                self.matches_value(field_type, value, meter)? != self.is_negated
            }
            FieldType::Struct(fields) => self.matches_field(fields, path, value, meter)?,
            // An empty list never matches, even if the predicate is negated.
            FieldType::List(fields) => {
                for item in value.and_then(Value::as_array).into_iter().flatten() {
                    if self.matches_field(fields, path, Some(item), meter)? {
                        return Ok(true);
                    }
                }
                false
            }
            FieldType::Map(value_type) => match value.and_then(|value| value.get(&path[0])) {
                Some(value) => self.matches_path(value_type, &path[1..], Some(value), meter)?,
                // As in Consul, `matches` is true for an absent key, even if it is negated.
                None => match self.condition {
                    Condition::Equal(_) | Condition::Contains(_) => self.is_negated,
                    Condition::Empty => !self.is_negated,
                    Condition::Matches(_) => true,
                },
            },
            FieldType::Text | FieldType::Integer | FieldType::Bool | FieldType::StringList => false,
        })
    }

    fn matches_value(
        &self,
        field_type: &FieldType,
        value: Option<&Value>,
        meter: &Meter,
    ) -> Result<bool, Exhausted> {
        let text = || value.and_then(Value::as_str).unwrap_or("");
        Ok(match (&self.condition, field_type) {
            (Condition::Equal(expected), FieldType::Text) => expected == text(),
            (Condition::Equal(expected), FieldType::Bool) => {
                *expected == value.and_then(Value::as_bool).unwrap_or(false)
            }
            (Condition::Equal(expected), _) => {
                *expected == value.and_then(Value::as_i64).unwrap_or(0)
            }
            (Condition::Contains(part), FieldType::Text) => {
                meter.try_charge_each(Rate::TRANSFER, text().len())?;
                text().contains(&**part)
            }
            (Condition::Contains(key), FieldType::Map(_)) => {
                value.is_some_and(|value| value.get(key).is_some())
            }
            (Condition::Contains(item), _) => {
                let items = value.and_then(Value::as_array).map_or(&[][..], Vec::as_slice);
                meter.try_charge(
                    items.len() * (Rate::PARSE.cost(4) + Rate::SCAN.cost(item.len())),
                )?;
                items.iter().any(|value| value == item)
            }
            (Condition::Matches(pattern), _) => pattern.is_match(text(), meter)?,
            (Condition::Empty, _) => match value {
                Some(Value::Array(items)) => items.is_empty(),
                Some(Value::Object(items)) => items.is_empty(),
                _ => true,
            },
        })
    }
}

fn field_type(fields: &'static Fields, name: &str) -> Option<&'static FieldType> {
    fields.iter().find(|(field_name, _)| *field_name == name).map(|(_, field_type)| field_type)
}

fn type_at_path(fields: &'static Fields, path: &[String]) -> Result<&'static FieldType, Reason> {
    let unknown_selector = |len: usize| Reason::UnknownSelector(path[..len].join("."));
    let mut current_type: Option<&'static FieldType> = None;
    for (index, name) in path.iter().enumerate() {
        let next_type = match current_type {
            None => field_type(fields, name),
            Some(FieldType::Struct(fields) | FieldType::List(fields)) => field_type(fields, name),
            Some(FieldType::Map(value_type)) => Some(*value_type),
            Some(_) => None,
        };
        current_type = Some(next_type.ok_or_else(|| unknown_selector(index + 1))?);
    }
    current_type.ok_or_else(|| unknown_selector(0))
}

/// Parses a boolean like Go's `strconv.ParseBool`.
pub fn parse_bool(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

#[cfg(test)]
mod tests;
