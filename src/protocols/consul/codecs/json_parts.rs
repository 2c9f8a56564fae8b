//! Splits a large JSON object into small ones, because its parsed form takes about thirty times the
//! memory of its text.

use std::iter::{from_fn, once};

use serde::de::IgnoredAny;

/// Texts up to this size are not split.
const WHOLE_BYTES_MAX: usize = 256 << 10;

type Parts<'a> = Box<dyn Iterator<Item = String> + 'a>;

/// Returns an object for each element or field on the second level, under the name of its field on
/// the first. Unlike a parser, this keeps all fields of the same name. Invalid JSON stays whole.
pub fn split(object: &str) -> Parts<'_> {
    if object.len() <= WHOLE_BYTES_MAX || serde_json::from_str::<IgnoredAny>(object).is_err() {
        return Box::new(once(object.to_owned()));
    }
    Box::new(fields(object.trim_start()).flat_map(|(name, value)| split_field(name, value)))
}

fn split_field<'a>(name: &'a str, value: &'a str) -> Parts<'a> {
    if value.starts_with('{') {
        Box::new(fields(value).map(move |(label, block)| format!("{{{name}:{{{label}:{block}}}}}")))
    } else if value.starts_with('[') {
        Box::new(members(value).map(move |element| format!("{{{name}:[{element}]}}")))
    } else {
        Box::new(once(format!("{{{name}:{value}}}")))
    }
}

/// The texts of the names and the values in a valid object.
fn fields(object: &str) -> impl Iterator<Item = (&str, &str)> {
    let mut texts = members(object);
    from_fn(move || Some((texts.next()?, texts.next()?)))
}

/// The texts of the elements of a valid array. In an object, names and values alternate.
fn members(container: &str) -> impl Iterator<Item = &str> {
    let mut rest = &container[1..];
    from_fn(move || {
        let text = rest.trim_start_matches([',', ':', ' ', '\t', '\r', '\n']);
        let mut values = serde_json::Deserializer::from_str(text).into_iter::<IgnoredAny>();
        values.next()?.ok()?;

        let (member, tail) = text.split_at(values.byte_offset());
        rest = tail;
        Some(member)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_object_is_split_on_its_second_level() {
        let object = r#" {"a": {"x": {"p": 1}, "y": 2}, "b": [true, {}], "c": "},"}"#;
        let text = object.to_owned() + &" ".repeat(WHOLE_BYTES_MAX);

        let expected = [
            r#"{"a":{"x":{"p": 1}}}"#,
            r#"{"a":{"y":2}}"#,
            r#"{"b":[true]}"#,
            r#"{"b":[{}]}"#,
            r#"{"c":"},"}"#,
        ];
        assert_eq!(split(&text).collect::<Vec<_>>(), expected);
    }
}
