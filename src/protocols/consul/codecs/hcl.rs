//! Parses HCL version 1, the language of Consul's rules and configuration files, into the
//! equivalent JSON. A block with labels becomes nested objects, and repeated blocks become a list.
//! JSON input is accepted too.

use quorate_base::meter::{Exhausted, Meter, Rate};
use serde_json::{Map, Number, Value};

use super::scanner::Scanner;
use super::{DecodeError, json_parts};

/// The maximum nesting depth of objects and lists.
const DEPTH_MAX: u32 = 64;

/// The memory of a name or a value, and that of an object, without their texts.
const ITEM_BYTES: usize = 64;
const OBJECT_BYTES: usize = 640;

/// Parses a text. The inner result says whether it is valid.
pub fn parse(
    text: &str,
    meter: &Meter,
) -> Result<Result<Map<String, Value>, DecodeError>, Exhausted> {
    if is_json(text) {
        let result = super::parse_json(text.as_bytes(), meter)?;
        return Ok(result.map_err(|error| DecodeError(format!("invalid JSON object: {error}"))));
    }

    let mut parser = Parser::new(text, meter)?;
    let result = parser.parse_items(DEPTH_MAX);
    parser.finish(result)
}

/// Like `parse`, but passes each item of the top level to `visit`, and then drops it. Items of the
/// same name are not merged.
pub fn for_each_item<E: From<Exhausted>>(
    text: &str,
    meter: &Meter,
    mut visit: impl FnMut(&str, &Value) -> Result<(), E>,
) -> Result<Result<(), DecodeError>, E> {
    if is_json(text) {
        return for_each_json_item(text, meter, visit);
    }

    let mut parser = Parser::new(text, meter)?;
    let result = loop {
        match parser.parse_item(DEPTH_MAX) {
            Ok(Some(item)) => visit(&item.name, &item.value)?,
            result => break result.map(drop),
        }
        parser.memory_bytes = text.len();
    };
    parser.finish(result).map_err(E::from)
}

fn for_each_json_item<E: From<Exhausted>>(
    text: &str,
    meter: &Meter,
    mut visit: impl FnMut(&str, &Value) -> Result<(), E>,
) -> Result<Result<(), DecodeError>, E> {
    // The text is scanned up to three times before its parts are parsed.
    meter.try_charge_each(Rate::PARSE, 3 * text.len())?;

    for part in json_parts::split(text) {
        match parse(&part, meter)? {
            Ok(items) => items.iter().try_for_each(|(name, value)| visit(name, value))?,
            Err(error) => return Ok(Err(error)),
        }
    }
    Ok(Ok(()))
}

fn is_json(text: &str) -> bool {
    text.trim_start().starts_with('{')
}

/// An assignment or a block. Each label has wrapped the value in an object.
struct Item {
    name: String,
    value: Value,
    label_count: usize,
}

struct Parser<'a> {
    input: Scanner<'a>,
    meter: &'a Meter,
    /// The estimated size of the result so far.
    memory_bytes: usize,
    /// Set if the parser has stopped because of the meter.
    exhaustion: Option<Exhausted>,
}

impl<'a> Parser<'a> {
    fn new(text: &'a str, meter: &'a Meter) -> Result<Parser<'a>, Exhausted> {
        meter.try_charge_each(Rate::ENCODE, text.len())?;
        let input = Scanner { text, position: 0 };
        Ok(Parser { input, meter, memory_bytes: text.len(), exhaustion: None })
    }

    /// Returns the result for the whole text, which must have been read to its end.
    fn finish<T>(
        self,
        result: Result<T, DecodeError>,
    ) -> Result<Result<T, DecodeError>, Exhausted> {
        let result = match result {
            Ok(_) if !self.input.rest().is_empty() => self.syntax_error("a name"),
            result => result,
        };
        self.exhaustion.map_or(Ok(result), Err)
    }

    /// Charges a part of the result that takes this much memory.
    fn add_item(&mut self, bytes: usize) -> Result<(), DecodeError> {
        self.memory_bytes += bytes;
        let result = self.meter.try_charge_each(Rate::RECORD, 2);
        self.exhaustion = result.and(self.meter.check_memory(self.memory_bytes)).err();
        self.exhaustion.map_or(Ok(()), |error| Err(DecodeError(error.to_string())))
    }

    fn syntax_error<T>(&self, expected: &str) -> Result<T, DecodeError> {
        let (line, column) = self.input.line_and_column();
        Err(DecodeError(format!("at {line}:{column}: {expected} is expected")))
    }

    /// Skips whitespace and comments.
    fn skip_whitespace(&mut self) -> Result<(), DecodeError> {
        loop {
            let rest = self.input.rest();
            self.input.position += rest.len() - rest.trim_start().len();
            let rest = self.input.rest();
            if rest.starts_with('#') || rest.starts_with("//") {
                self.input.position += rest.find('\n').unwrap_or(rest.len());
            } else if rest.starts_with("/*") {
                let Some(end) = rest.find("*/") else {
                    return self.syntax_error("the end of this comment");
                };
                self.input.position += end + 2;
            } else {
                return Ok(());
            }
        }
    }

    /// Parses the items of a block or of the whole file.
    fn parse_items(&mut self, remaining_depth: u32) -> Result<Map<String, Value>, DecodeError> {
        let mut items = Map::new();
        while let Some(item) = self.parse_item(remaining_depth)? {
            insert_item(&mut items, item.name, item.value, item.label_count);
        }
        Ok(items)
    }

    /// Returns `None` if no name follows.
    fn parse_item(&mut self, remaining_depth: u32) -> Result<Option<Item>, DecodeError> {
        self.skip_whitespace()?;
        let Some(name) = self.parse_name()? else { return Ok(None) };
        let mut labels = Vec::new();
        let value = loop {
            // Each label wraps the value in another object, so labels count towards the nesting
            // limit.
            let Some(remaining_depth) = remaining_depth.checked_sub(labels.len() as u32) else {
                return self.syntax_error("less nesting");
            };
            self.skip_whitespace()?;
            if self.input.consume("=") {
                self.skip_whitespace()?;
                break self.parse_value(remaining_depth)?;
            }
            if self.input.rest().starts_with('{') {
                break self.parse_value(remaining_depth)?;
            }
            match self.parse_name()? {
                Some(label) => labels.push(label),
                None => return self.syntax_error("\"=\", \"{\" or a label"),
            }
        };

        let label_count = labels.len();
        self.add_item(ITEM_BYTES + label_count.saturating_sub(1) * OBJECT_BYTES)?;
        let value = labels
            .into_iter()
            .rev()
            .fold(value, |value, label| Map::from_iter([(label, value)]).into());

        self.skip_whitespace()?;
        self.input.consume(",");
        Ok(Some(Item { name, value, label_count }))
    }

    fn parse_name(&mut self) -> Result<Option<String>, DecodeError> {
        let rest = self.input.rest();
        if rest.starts_with('"') {
            return self.parse_string().map(Some);
        }
        let end = rest
            .find(|c: char| !c.is_alphanumeric() && !matches!(c, '_' | '-' | '.'))
            .unwrap_or(rest.len());
        self.input.position += end;
        Ok(Some(rest[..end].to_string()).filter(|name| !name.is_empty()))
    }

    fn parse_value(&mut self, remaining_depth: u32) -> Result<Value, DecodeError> {
        if remaining_depth == 0 {
            return self.syntax_error("less nesting");
        }

        let rest = self.input.rest();
        self.add_item(if rest.starts_with('{') { OBJECT_BYTES } else { ITEM_BYTES })?;
        if rest.starts_with('"') {
            return self.parse_string().map(Value::from);
        }
        if self.input.consume("<<") {
            return self.parse_heredoc().map(Value::from);
        }
        if self.input.consume("{") {
            let items = self.parse_items(remaining_depth - 1)?;
            return if self.input.consume("}") {
                Ok(items.into())
            } else {
                self.syntax_error("a name or \"}\"")
            };
        }
        if self.input.consume("[") {
            return self.parse_list(remaining_depth - 1);
        }

        let end = rest
            .find(|c: char| !c.is_ascii_alphanumeric() && !matches!(c, '+' | '-' | '.'))
            .unwrap_or(rest.len());
        let word = &rest[..end];
        let value = match word {
            "true" => Some(Value::Bool(true)),
            "false" => Some(Value::Bool(false)),
            _ => parse_number(word).map(Value::Number),
        };
        let Some(value) = value else {
            return self.syntax_error(
                "a value: a quoted string, a number, true, false, a list or an object",
            );
        };

        self.input.position += end;
        Ok(value)
    }

    fn parse_list(&mut self, remaining_depth: u32) -> Result<Value, DecodeError> {
        let mut elements = Vec::new();
        loop {
            self.skip_whitespace()?;
            if self.input.consume("]") {
                return Ok(elements.into());
            }
            elements.push(self.parse_value(remaining_depth)?);
            self.skip_whitespace()?;
            if !self.input.consume(",") && !self.input.rest().starts_with(']') {
                return self.syntax_error("\",\" or \"]\"");
            }
        }
    }

    fn parse_string(&mut self) -> Result<String, DecodeError> {
        let rest = self.input.rest();
        let mut is_escaped = false;
        let end = rest[1..].find(|c| {
            let is_closing_quote = c == '"' && !is_escaped;
            is_escaped = c == '\\' && !is_escaped;
            is_closing_quote || c == '\n'
        });
        let Some(end) = end.filter(|end| rest.as_bytes()[end + 1] == b'"') else {
            return self.syntax_error("a string that ends on the same line");
        };
        let Ok(text) = serde_json::from_str(&rest[..end + 2].replace('\t', "\\t")) else {
            return self.syntax_error("a string with valid escapes");
        };
        self.input.position += end + 2;
        Ok(text)
    }

    /// Parses a heredoc after its `<<`. With `<<-`, the indentation of the closing line is removed
    /// from every line.
    fn parse_heredoc(&mut self) -> Result<String, DecodeError> {
        let is_indented = self.input.consume("-");
        let rest = self.input.rest();
        let Some((name, body)) = rest.split_once('\n').filter(|(name, _)| !name.trim().is_empty())
        else {
            return self.syntax_error("a heredoc delimiter");
        };
        let delimiter = name.trim();
        let mut lines = Vec::new();
        for line in body.split_inclusive('\n') {
            if line.trim() == delimiter {
                let length: usize = lines.iter().map(|line: &&str| line.len()).sum();
                self.input.position += name.len() + 1 + length + line.trim_end().len();
                let indent = if is_indented { line.len() - line.trim_start().len() } else { 0 };
                return Ok(lines.iter().map(|line| line.get(indent..).unwrap_or(line)).collect());
            }
            lines.push(line);
        }
        self.syntax_error("the closing line of this heredoc")
    }
}

fn parse_number(word: &str) -> Option<Number> {
    let integer = match word.strip_prefix("0x") {
        Some(digits) => i64::from_str_radix(digits, 16).ok(),
        None => word.parse().ok(),
    };
    let is_number = word.starts_with(|c: char| c.is_ascii_digit() || c == '-');
    integer
        .map(Number::from)
        .or_else(|| word.parse().ok().filter(|_| is_number).and_then(Number::from_f64))
}

/// Inserts an item. If the name is already present, labelled blocks are merged by label, unlabelled
/// blocks form a list, and any other value replaces the old one.
fn insert_item(items: &mut Map<String, Value>, name: String, value: Value, label_count: usize) {
    match (items.get_mut(&name), value) {
        (Some(Value::Object(old_value)), Value::Object(additions)) if label_count > 0 => {
            for (label, value) in additions {
                insert_item(old_value, label, value, label_count - 1);
            }
        }
        (Some(old_value @ Value::Object(_)), value @ Value::Object(_)) => {
            *old_value = Value::Array(vec![old_value.take(), value])
        }
        (Some(Value::Array(elements)), value @ Value::Object(_)) => elements.push(value),
        (_, value) => _ = items.insert(name, value),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn parse(text: &str) -> Result<Map<String, Value>, DecodeError> {
        super::parse(text, &Meter::unlimited()).unwrap()
    }

    #[test]
    fn a_text_that_expands_to_many_objects_exhausts_the_meter() {
        let text = "a b c d e f g h {}".repeat(10_000);
        assert_eq!(super::parse(&text, &Meter::for_turn(0)).err(), Some(Exhausted::Turn));
    }

    #[test]
    fn rules_and_files_are_read_as_json() {
        let rules = r#"
            # One line, as people write it on a command line.
            node_prefix "" { policy = "read" } service_prefix "" { policy = "read" }
            key "app/a" { policy = "write" }
            key "app/b" { policy = "deny", intentions = "read" }
            operator = "read" /* and no more */
        "#;
        assert_eq!(
            Value::from(parse(rules).unwrap()),
            json!({
                "node_prefix": {"": {"policy": "read"}}, "service_prefix": {"": {"policy": "read"}},
                "key": {
                    "app/a": {"policy": "write"},
                    "app/b": {"policy": "deny", "intentions": "read"},
                },
                "operator": "read",
            })
        );
        let config_file = "ports { http = 8500, dns = -1 }\nservice { name = \"web\" }\nservice \
            {\n  name = \"db\"\n  tags = [\"a\", \"b\",]\n  weight = 0.5\n  on = true }\nnote = \
            <<-END\n    two\n      lines\n    END\n\
            \"quoted.key\" = \"a \\\"b\\\" \\u00e9\"\nhex = 0x1F // as C has it";
        assert_eq!(
            Value::from(parse(config_file).unwrap()),
            json!({
                "ports": {"http": 8500, "dns": -1},
                "service": [
                    {"name": "web"},
                    {"name": "db", "tags": ["a", "b"], "weight": 0.5, "on": true},
                ],
                "note": "two\n  lines\n", "quoted.key": "a \"b\" \u{e9}", "hex": 31,
            })
        );
        assert_eq!(Value::from(parse(" {\"acl\": \"read\"}").unwrap()), json!({"acl": "read"}));
        assert_eq!(parse("").unwrap(), Map::new());
    }

    #[test]
    fn malformed_hcl_is_rejected_with_its_position() {
        for (text, expected) in [
            ("acl", "at 1:4: \"=\", \"{\" or a label is expected"),
            ("a = 1\nkey \"x\" {\n policy = read\n}", "at 3:11: a value"),
            ("a = \"x\n\"", "at 1:5: a string that ends on the same line"),
            ("a { b = 1", "at 1:10: a name or \"}\""),
            ("a = [1 2]", "at 1:8: \",\" or \"]\""),
            ("a = <<END\nx\n", "the closing line of this heredoc"),
            ("/* x", "the end of this comment"),
            ("}", "at 1:1: a name"),
            ("{\"a\": }", "invalid JSON object"),
        ] {
            let error = parse(text).expect_err(text).to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
        assert!(parse(&("a ".repeat(100_000) + "{}")).is_err(), "each label nests one object");
        for opener in ["a = [", "a {"] {
            assert!(parse(&opener.repeat(100_000)).is_err());
        }
        assert!(parse(&("a = ".to_string() + &"[".repeat(100_000))).is_err());
    }
}
