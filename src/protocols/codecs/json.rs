//! The proto3 JSON mapping. 64-bit numbers are strings, bytes are base64, enums are names, and
//! default values are omitted.

use std::borrow::Cow;
use std::fmt::Write;

use base64::Engine;
use base64::alphabet;
use base64::display::Base64Display;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use quorate_base::meter::{Exhausted, Meter, Rate};
use serde::de::{Deserialize, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

use super::DecodeError;
use super::protobuf::{self, fields, put_field, put_number_always, take_varint};
use super::schema::{Field, Kind, Schema};

/// The maximum nesting depth of messages.
const DEPTH_MAX: u32 = 140;

/// The maximum length of a number in quotes. The longest 64-bit integer has 20 characters.
const QUOTED_NUMBER_LEN_MAX: usize = 64;

/// An error quotes at most this many characters of the input.
const EXCERPT_CHARS_MAX: usize = 80;

/// The base64 settings for client input. Clients may omit the padding. As in Go, unused bits in the
/// last character are ignored.
const LENIENT_CONFIG: GeneralPurposeConfig = GeneralPurposeConfig::new()
    .with_decode_padding_mode(DecodePaddingMode::Indifferent)
    .with_decode_allow_trailing_bits(true);
const STANDARD: GeneralPurpose = GeneralPurpose::new(&alphabet::STANDARD, LENIENT_CONFIG);
const URL_SAFE: GeneralPurpose = GeneralPurpose::new(&alphabet::URL_SAFE, LENIENT_CONFIG);

/// An estimate of the memory that a parsed value or name needs, besides its text.
const ITEM_BYTES: usize = 64;

/// Charges the work and reserves the memory for parsing `text` into a tree, and for one pass over
/// that tree. It fails before the parser has allocated anything.
pub fn charge_parsing(text: &[u8], meter: &Meter) -> Result<(), Exhausted> {
    meter.try_charge_each(Rate::PARSE, text.len())?;

    let item_count = count_items(text);
    meter.try_charge_each(Rate::RECORD, item_count)?;
    meter.reserve(text.len() + item_count * ITEM_BYTES)
}

/// Estimates the number of values and names. An object counts as several, because it allocates a
/// node of a map.
pub fn count_items(text: &[u8]) -> usize {
    let mut count = 1;
    let mut is_in_string = false;
    let mut bytes = text.iter();
    while let Some(byte) = bytes.next() {
        match byte {
            b'"' => is_in_string = !is_in_string,
            b'\\' => _ = bytes.next(),
            _ if is_in_string => {}
            b',' | b':' | b'[' => count += 1,
            b'{' => count += 8,
            _ => {}
        }
    }
    count
}

/// Parses one JSON value. The inner result says whether the text is valid.
pub fn from_slice<'a, T: Deserialize<'a>>(
    text: &'a [u8],
    meter: &Meter,
) -> Result<serde_json::Result<T>, Exhausted> {
    charge_parsing(text, meter)?;
    Ok(serde_json::from_slice(text))
}

/// Parses a sequence of JSON values. Duplicate keys are an error, because parsers disagree on which
/// one wins.
pub fn parse_values<'a>(
    text: &'a [u8],
    meter: &Meter,
) -> Result<impl Iterator<Item = serde_json::Result<Value>> + use<'a>, Exhausted> {
    charge_parsing(text, meter)?;

    let values = serde_json::Deserializer::from_slice(text).into_iter::<StrictValue>();
    Ok(values.map(|value| value.map(|value| value.0)))
}

struct StrictValue(Value);

impl<'de> Deserialize<'de> for StrictValue {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<StrictValue, D::Error> {
        deserializer.deserialize_any(StrictVisitor).map(StrictValue)
    }
}

struct StrictVisitor;

impl<'de> Visitor<'de> for StrictVisitor {
    type Value = Value;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a value")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Value, A::Error> {
        let mut items = Vec::new();
        while let Some(StrictValue(item)) = seq.next_element()? {
            items.push(item);
        }
        Ok(items.into())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Value, A::Error> {
        let mut object = Map::new();
        while let Some((name, StrictValue(item))) = map.next_entry::<String, StrictValue>()? {
            if object.contains_key(&name) {
                return Err(A::Error::custom(format_args!("duplicate field {:?}", excerpt(&name))));
            }
            object.insert(name, item);
        }
        Ok(object.into())
    }
}

fn excerpt(text: &str) -> String {
    text.chars().take(EXCERPT_CHARS_MAX).collect()
}

fn invalid_value(field: &Field, value: &Value) -> DecodeError {
    DecodeError(format!("{} cannot be {}", field.name, excerpt(&value.to_string())))
}

/// Converts a JSON object to a protobuf message and appends it. Ignores unknown fields.
pub fn to_protobuf(
    schema: &Schema,
    value: &Value,
    out: &mut Vec<u8>,
    meter: &Meter,
) -> Result<(), DecodeError> {
    encode_message(schema, value, out, DEPTH_MAX, meter)
}

fn encode_message(
    schema: &Schema,
    value: &Value,
    out: &mut Vec<u8>,
    remaining_depth: u32,
    meter: &Meter,
) -> Result<(), DecodeError> {
    let Value::Object(object) = value else {
        return Err(DecodeError("expected a JSON object".into()));
    };
    if remaining_depth == 0 {
        return Err(DecodeError("the request is nested too deeply".into()));
    }

    let mut seen_fields = 0u64;
    let mut has_oneof = false;
    for (name, value) in object {
        let Some(index) = schema.fields.iter().position(|field| matches_name(field.name, name))
        else {
            continue;
        };

        let field = &schema.fields[index];
        if seen_fields & 1 << index != 0 {
            // It appears in snake case and in camel case.
            return Err(DecodeError(format!("duplicate field {name:?}")));
        }
        seen_fields |= 1 << index;

        let is_in_oneof = schema.oneof.contains(&field.number) && !value.is_null();
        if is_in_oneof && std::mem::replace(&mut has_oneof, true) {
            return Err(DecodeError(format!(
                "{name} cannot be set beside another field of the same oneof"
            )));
        }

        match value {
            Value::Null => {}
            Value::Array(items) if field.repeated => {
                items
                    .iter()
                    .try_for_each(|item| encode_field(field, item, out, remaining_depth, meter))?;
            }
            item if field.repeated => return Err(invalid_value(field, item)),
            item => encode_field(field, item, out, remaining_depth, meter)?,
        }
    }
    Ok(())
}

/// Whether `json_name` is `field_name`, either in snake case (`range_end`) or in camel case
/// (`rangeEnd`).
fn matches_name(field_name: &str, json_name: &str) -> bool {
    if field_name == json_name {
        return true;
    }
    let mut json_name = json_name.bytes();
    let mut capitalize_next = false;
    for byte in field_name.bytes() {
        if byte == b'_' {
            capitalize_next = true;
            continue;
        }
        let expected =
            if std::mem::take(&mut capitalize_next) { byte.to_ascii_uppercase() } else { byte };
        if json_name.next() != Some(expected) {
            return false;
        }
    }
    json_name.next().is_none()
}

fn encode_field(
    field: &Field,
    value: &Value,
    out: &mut Vec<u8>,
    remaining_depth: u32,
    meter: &Meter,
) -> Result<(), DecodeError> {
    let value_error = || invalid_value(field, value);
    // Encode default values too, because they matter in repeated fields and oneofs.
    let mut put_number = |number: u64| put_number_always(out, field.number, number);

    match field.kind {
        Kind::Signed => {
            let value = unquote(value).ok_or_else(value_error)?;
            put_number(
                value.as_i64().or_else(|| integral_float(&value)).ok_or_else(value_error)? as u64
            );
        }
        Kind::Unsigned => {
            let value = unquote(value).ok_or_else(value_error)?;
            let from_float = || integral_float(&value).and_then(|number| number.try_into().ok());
            put_number(value.as_u64().or_else(from_float).ok_or_else(value_error)?);
        }
        Kind::Bool => put_number(u64::from(value.as_bool().ok_or_else(value_error)?)),
        Kind::Enum(names) => put_number(match value {
            // Unknown enum names are ignored, just as unknown fields are.
            Value::String(text) => match names.iter().position(|name| name == text) {
                Some(index) => index as u64,
                None => return Ok(()),
            },
            value => value.as_i64().ok_or_else(value_error)? as u64,
        }),
        Kind::Text => {
            put_field(out, field.number, value.as_str().ok_or_else(value_error)?.as_bytes())
        }
        Kind::Bytes => {
            // Padding must be complete or absent.
            let has_valid_padding =
                |text: &&str| text.len().is_multiple_of(4) || !text.contains('=');
            let text = value.as_str().filter(has_valid_padding).ok_or_else(value_error)?;
            let bytes = STANDARD
                .decode(text)
                .or_else(|_| URL_SAFE.decode(text))
                .map_err(|_| value_error())?;
            put_field(out, field.number, &bytes);
        }
        Kind::Message(schema) => {
            let mut nested_message = Vec::new();
            encode_message(schema(), value, &mut nested_message, remaining_depth - 1, meter)?;
            meter.charge_each(Rate::STORE, nested_message.len());
            put_field(out, field.number, &nested_message);
        }
    }
    Ok(())
}

/// If `value` is a string, parses its content as a JSON number, so that numbers may be quoted.
/// Returns `None` if that content is not a number or has surrounding whitespace. Any other value is
/// returned unchanged.
fn unquote(value: &Value) -> Option<Cow<'_, Value>> {
    match value {
        Value::String(text) if text.len() > QUOTED_NUMBER_LEN_MAX || text.trim_ascii() != text => {
            None
        }
        Value::String(text) => Some(Cow::Owned(Value::Number(serde_json::from_str(text).ok()?))),
        value => Some(Cow::Borrowed(value)),
    }
}

/// Converts a whole number in floating-point notation, such as 1.0 or 1e3, to an integer.
fn integral_float(value: &Value) -> Option<i64> {
    value
        .as_f64()
        .filter(|number| number.fract() == 0.0 && number.abs() < 9e15)
        .map(|number| number as i64)
}

/// Converts a protobuf message to the text of a JSON object, with its fields in the order of the
/// schema. The text can be many times longer than the message. Unless the message is small, the
/// caller must therefore reserve `object_len_max` first.
pub fn from_protobuf(schema: &Schema, message: &[u8], meter: &Meter) -> String {
    let mut out = String::with_capacity(object_len_max(schema, message));
    write_object(schema, message, &mut out);
    meter.charge(Rate::PARSE.cost(message.len()) + Rate::ENCODE.cost(out.len()));
    out
}

/// A close upper bound for the length of the text that `from_protobuf` returns.
pub fn object_len_max(schema: &Schema, message: &[u8]) -> usize {
    let field_len_max = |(number, value)| {
        let field = schema.fields.iter().find(|field| field.number == number)?;
        Some(r#","":[]"#.len() + field.name.len() + value_len_max(field.kind, value))
    };
    "{}".len() + fields(message).filter_map(field_len_max).sum::<usize>()
}

fn value_len_max(kind: Kind, value: protobuf::Value<'_>) -> usize {
    let escaped_len_max = |byte: &u8| match byte {
        ..b' ' => r"\u0000".len(),
        b'"' | b'\\' => 2,
        0x80.. => char::REPLACEMENT_CHARACTER.len_utf8(),
        _ => 1,
    };

    // A negative number has as many characters as its unsigned form has digits, or one more.
    let number_len_max = |number: u64| r#","-0""#.len() + number.max(1).ilog10() as usize;
    let item_len_max = |number: u64| match kind {
        Kind::Enum(names) if number < names.len() as u64 => names[number as usize].len() + 3,
        _ => number_len_max(number),
    };

    match (kind, value) {
        (Kind::Message(schema), _) => object_len_max(schema(), value.bytes()),
        (Kind::Text, _) => 2 + value.bytes().iter().map(escaped_len_max).sum::<usize>(),
        (Kind::Bytes, _) => 2 + value.bytes().len().div_ceil(3) * 4,
        (Kind::Bool, _) => "false".len(),
        (_, protobuf::Value::Bytes(mut packed)) => {
            let numbers = std::iter::from_fn(|| take_varint(&mut packed));
            item_len_max(0) + numbers.map(item_len_max).sum::<usize>()
        }
        _ => item_len_max(value.number()),
    }
}

/// Appends `bytes` as a quoted base64 string. Encodes through a small buffer, which avoids
/// zero-filling `out` first.
pub fn put_base64(out: &mut Vec<u8>, bytes: &[u8]) {
    let mut buffer = [0; 1024];
    out.reserve(bytes.len().div_ceil(3) * 4 + 2);
    out.push(b'"');
    for chunk in bytes.chunks(buffer.len() / 4 * 3) {
        let length = base64::engine::general_purpose::STANDARD.encode_slice(chunk, &mut buffer);
        out.extend_from_slice(&buffer[..length.expect("a chunk fits the buffer")]);
    }
    out.push(b'"');
}

fn write_object(schema: &Schema, message: &[u8], out: &mut String) {
    out.push('{');
    for field in schema.fields {
        let mut values =
            fields(message).filter(|(number, _)| *number == field.number).map(|entry| entry.1);
        let Some(first) = values.next() else { continue };

        out.extend([if out.ends_with('{') { "\"" } else { ",\"" }, field.name, "\":"]);
        if !field.repeated {
            write_value(field.kind, values.last().unwrap_or(first), out);
            continue;
        }

        out.push('[');
        let mut write_item = |value: protobuf::Value<'_>| {
            out.push_str(if out.ends_with('[') { "" } else { "," });
            write_value(field.kind, value, out);
        };
        for value in std::iter::once(first).chain(values) {
            match (field.kind, value) {
                (
                    Kind::Signed | Kind::Unsigned | Kind::Enum(_),
                    protobuf::Value::Bytes(mut packed),
                ) => {
                    std::iter::from_fn(|| take_varint(&mut packed))
                        .map(protobuf::Value::Varint)
                        .for_each(&mut write_item);
                }
                _ => write_item(value),
            }
        }
        out.push(']');
    }
    out.push('}');
}

fn write_value(kind: Kind, value: protobuf::Value<'_>, out: &mut String) {
    let number = value.number();
    let result = match kind {
        Kind::Signed => write!(out, "\"{}\"", number as i64),
        Kind::Unsigned => write!(out, "\"{number}\""),
        Kind::Bool => write!(out, "{}", number != 0),
        Kind::Text => write!(out, "{}", Value::from(String::from_utf8_lossy(value.bytes()))),
        Kind::Bytes => {
            write!(
                out,
                "\"{}\"",
                Base64Display::new(value.bytes(), &base64::engine::general_purpose::STANDARD)
            )
        }
        Kind::Enum(names) => match names.get(number as usize) {
            Some(name) => write!(out, "\"{name}\""),
            None => write!(out, "{}", number as i64),
        },
        Kind::Message(schema) => return write_object(schema(), value.bytes(), out),
    };
    result.expect("writing to a string cannot fail");
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::etcd::{Compare, ResponseHeader, WatchCreateRequest, WatchResponse};
    use crate::schema::HasSchema;

    #[test]
    fn a_message_round_trips() {
        let convert = |schema, value: &Value| {
            let mut message = Vec::new();
            to_protobuf(schema, value, &mut message, &Meter::unlimited()).unwrap();
            let text = from_protobuf(schema, &message, &Meter::unlimited());
            assert!((text.len()..2 * text.len()).contains(&object_len_max(schema, &message)));
            text
        };
        let response = json!({
            "header": { "cluster_id": "18446744073709551615", "revision": "-5" },
            "cancel_reason": "a \"word\"".to_owned() + &"\u{1}".repeat(50),
            "events": [{ "type": "DELETE", "kv": { "key": "AP8=" } }, {}],
        });
        let request = json!({ "filters": ["NODELETE"] });
        for (schema, value) in
            [(WatchResponse::schema(), response), (WatchCreateRequest::schema(), request)]
        {
            assert_eq!(convert(schema, &value).parse::<Value>().unwrap(), value);
        }
        let lenient_input = json!({
            "modRevision": -5,
            "key": "AP9",
            "target": "SING",
            "unknown": [1, 2],
            "value": null,
        });
        assert_eq!(
            convert(Compare::schema(), &lenient_input),
            r#"{"key":"AP8=","mod_revision":"-5"}"#
        );
    }

    #[test]
    fn consecutive_values_are_parsed_and_duplicate_fields_are_rejected() {
        let text = r#"{"a":[1,-2,0.5,null,true,"x"]} {"b":{}}"#;
        let expected = [json!({ "a": [1, -2, 0.5, null, true, "x"] }), json!({ "b": {} })];
        assert_eq!(
            parse_values(text.as_bytes(), &Meter::unlimited())
                .unwrap()
                .collect::<Result<Vec<_>, _>>()
                .unwrap(),
            expected
        );
        let error = parse_values(br#"{"a":{"b":1,"b":1}}"#, &Meter::unlimited())
            .unwrap()
            .next()
            .unwrap()
            .unwrap_err()
            .to_string();
        assert!(error.starts_with("duplicate field \"b\""), "{error}");
    }

    #[test]
    fn schema_mismatches_are_reported() {
        let header = ResponseHeader::schema();
        let watch = WatchResponse::schema();
        let compare = Compare::schema();
        for (schema, value, expected) in [
            (header, json!({ "member_id": "x" }), "member_id"),
            (header, json!({ "member_id": "+1" }), "member_id"),
            (header, json!({ "member_id": " 1" }), "member_id"),
            (header, json!({ "member_id": "1.5" }), "member_id"),
            (header, json!([]), "object"),
            (watch, json!({ "created": 1 }), "created"),
            (watch, json!({ "events": [{ "type": true }] }), "type"),
            (watch, json!({ "events": {} }), "events"),
            (compare, json!({ "key": "*" }), "key"),
            (compare, json!({ "key": "Yg=" }), "key"),
            (compare, json!({ "lease": 1, "version": 0 }), "version cannot be set beside another"),
            (compare, json!({ "mod_revision": 1, "modRevision": 1 }), "duplicate field"),
        ] {
            let error =
                to_protobuf(schema, &value, &mut Vec::new(), &Meter::unlimited()).unwrap_err().0;
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn base64_has_no_padding_between_chunks() {
        for length in [0, 1, 767, 768, 769, 5000] {
            let bytes = Vec::from_iter((0..length).map(|n| n as u8));
            let mut out = Vec::new();
            put_base64(&mut out, &bytes);
            assert_eq!(
                out,
                format!("{:?}", base64::engine::general_purpose::STANDARD.encode(bytes)).as_bytes()
            );
        }
    }
}
