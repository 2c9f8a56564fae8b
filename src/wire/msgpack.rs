//! MessagePack as Go programs write it: strings and bytes are one type, and structs are maps.

use serde_json::{Map, Value as Json};

use super::DecodeError;

/// The maximum nesting depth.
const DEPTH_MAX: usize = 32;
/// The maximum total number of elements in one parsed value. This bounds memory, because one byte of input can take up to 50
/// bytes of memory.
const VALUES_MAX: usize = 2 << 20;

#[derive(Clone, Debug, PartialEq)]
pub enum Value<'a> {
    Nil,
    Bool(bool),
    Int(i64),
    /// An integer above `i64::MAX`.
    Uint(u64),
    Float(f64),
    Raw(&'a [u8]),
    List(Vec<Value<'a>>),
    Map(Vec<(&'a [u8], Value<'a>)>),
}

enum ParseError {
    Incomplete,
    Invalid(&'static str),
}

fn take_bytes<'a>(rest: &mut &'a [u8], length: usize) -> Result<&'a [u8], ParseError> {
    let (prefix, tail) = rest.split_at_checked(length).ok_or(ParseError::Incomplete)?;
    *rest = tail;
    Ok(prefix)
}

/// Takes a big-endian number of `length` bytes.
fn take_uint(rest: &mut &[u8], length: usize) -> Result<u64, ParseError> {
    Ok(take_bytes(rest, length)?.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)))
}

impl<'a> Value<'a> {
    /// Takes one value off the front of `input`. Returns `None` if it is incomplete.
    pub fn take(input: &mut &'a [u8]) -> Result<Option<Value<'a>>, DecodeError> {
        let (mut rest, mut values_left) = (*input, VALUES_MAX);
        match Value::read(&mut rest, 0, &mut values_left) {
            Ok(value) => {
                *input = rest;
                Ok(Some(value))
            }
            Err(ParseError::Incomplete) => Ok(None),
            Err(ParseError::Invalid(reason)) => Err(DecodeError(reason.into())),
        }
    }

    /// Parses one value recursively. `values_left` is the remaining budget of `VALUES_MAX`.
    fn read(rest: &mut &'a [u8], depth: usize, values_left: &mut usize) -> Result<Value<'a>, ParseError> {
        if depth > DEPTH_MAX {
            return Err(ParseError::Invalid("MessagePack values are nested too deeply"));
        }
        *values_left =
            values_left.checked_sub(1).ok_or(ParseError::Invalid("a MessagePack value has too many elements"))?;
        let tag = take_bytes(rest, 1)?[0];
        let signed = |number: u64, bits: u32| Value::Int(((number << (64 - bits)) as i64) >> (64 - bits));
        Ok(match tag {
            0..=0x7f => Value::Int(tag.into()),
            0x80..=0x8f => Value::read_map(rest, usize::from(tag & 15), depth, values_left)?,
            0x90..=0x9f => Value::read_list(rest, usize::from(tag & 15), depth, values_left)?,
            0xa0..=0xbf => Value::Raw(take_bytes(rest, usize::from(tag & 31))?),
            0xc0 => Value::Nil,
            0xc2 | 0xc3 => Value::Bool(tag == 0xc3),
            0xc4..=0xc6 => {
                let length = take_uint(rest, 1 << (tag - 0xc4))? as usize;
                Value::Raw(take_bytes(rest, length)?)
            }
            // An extension: a type byte, then data.
            0xc7..=0xc9 => {
                let length = take_uint(rest, 1 << (tag - 0xc7))? as usize;
                Value::Raw(&take_bytes(rest, length + 1)?[1..])
            }
            0xca => Value::Float(f32::from_bits(take_uint(rest, 4)? as u32).into()),
            0xcb => Value::Float(f64::from_bits(take_uint(rest, 8)?)),
            0xcc..=0xcf => match take_uint(rest, 1 << (tag - 0xcc))? {
                value if value > i64::MAX as u64 => Value::Uint(value),
                value => Value::Int(value as i64),
            },
            0xd0..=0xd3 => {
                let length = 1 << (tag - 0xd0);
                signed(take_uint(rest, length)?, 8 * length as u32)
            }
            0xd4..=0xd8 => Value::Raw(&take_bytes(rest, (1 << (tag - 0xd4)) + 1)?[1..]),
            0xd9..=0xdb => {
                let length = take_uint(rest, 1 << (tag - 0xd9))? as usize;
                Value::Raw(take_bytes(rest, length)?)
            }
            0xdc | 0xdd => {
                let length = take_uint(rest, 2 << (tag - 0xdc))? as usize;
                Value::read_list(rest, length, depth, values_left)?
            }
            0xde | 0xdf => {
                let length = take_uint(rest, 2 << (tag - 0xde))? as usize;
                Value::read_map(rest, length, depth, values_left)?
            }
            0xe0..=0xff => Value::Int((tag as i8).into()),
            0xc1 => return Err(ParseError::Invalid("invalid MessagePack tag")),
        })
    }

    fn read_list(
        rest: &mut &'a [u8],
        length: usize,
        depth: usize,
        values_left: &mut usize,
    ) -> Result<Value<'a>, ParseError> {
        Ok(Value::List((0..length).map(|_| Value::read(rest, depth + 1, values_left)).collect::<Result<_, _>>()?))
    }

    fn read_map(
        rest: &mut &'a [u8],
        length: usize,
        depth: usize,
        values_left: &mut usize,
    ) -> Result<Value<'a>, ParseError> {
        let mut field = |_| match Value::read(rest, depth + 1, values_left)? {
            Value::Raw(name) => Ok((name, Value::read(rest, depth + 1, values_left)?)),
            _ => Err(ParseError::Invalid("a MessagePack map key is not a string")),
        };
        Ok(Value::Map((0..length).map(&mut field).collect::<Result<_, _>>()?))
    }

    /// Looks up a field of a map. Returns `Nil` if it is absent.
    pub fn get(&self, name: &str) -> &Value<'a> {
        let fields = if let Value::Map(fields) = self { &fields[..] } else { &[] };
        fields.iter().find(|(key, _)| *key == name.as_bytes()).map_or(&Value::Nil, |(_, value)| value)
    }

    pub fn as_bytes(&self) -> &'a [u8] {
        if let Value::Raw(bytes) = self { bytes } else { &[] }
    }

    pub fn as_u64(&self) -> u64 {
        match self {
            Value::Int(number) => *number as u64,
            Value::Uint(number) => *number,
            _ => 0,
        }
    }

    pub fn to_json(&self) -> Json {
        match self {
            Value::Nil => Json::Null,
            Value::Bool(flag) => (*flag).into(),
            Value::Int(number) => (*number).into(),
            Value::Uint(number) => (*number).into(),
            Value::Float(number) => (*number).into(),
            Value::Raw(bytes) => String::from_utf8_lossy(bytes).into(),
            Value::List(items) => items.iter().map(Value::to_json).collect(),
            Value::Map(items) => {
                let field =
                    |(name, value): &(&[u8], Value<'_>)| (String::from_utf8_lossy(name).into_owned(), value.to_json());
                items.iter().map(field).collect::<Map<_, _>>().into()
            }
        }
    }
}

pub fn put_raw(out: &mut Vec<u8>, bytes: &[u8]) {
    match bytes.len() {
        length @ 0..32 => out.push(0xa0 | length as u8),
        length @ 32..0x1_0000 => put_tagged(out, 0xda, length as u64, 2),
        length => put_tagged(out, 0xdb, length as u64, 4),
    }
    out.extend_from_slice(bytes);
}

/// Appends the header of a map with `length` entries.
pub fn put_map_header(out: &mut Vec<u8>, length: usize) {
    match length {
        0..16 => out.push(0x80 | length as u8),
        _ => put_tagged(out, 0xdf, length as u64, 4),
    }
}

pub fn put_list_header(out: &mut Vec<u8>, length: usize) {
    match length {
        0..16 => out.push(0x90 | length as u8),
        _ => put_tagged(out, 0xdd, length as u64, 4),
    }
}

pub fn put_number(out: &mut Vec<u8>, number: u64) {
    match number {
        0..128 => out.push(number as u8),
        _ => put_tagged(out, 0xcf, number, 8),
    }
}

/// Appends a tag and a big-endian number of `length` bytes.
fn put_tagged(out: &mut Vec<u8>, tag: u8, number: u64, length: usize) {
    out.push(tag);
    out.extend_from_slice(&number.to_be_bytes()[8 - length..]);
}

pub fn put_json(out: &mut Vec<u8>, value: &Json) {
    match value {
        Json::Null => out.push(0xc0),
        Json::Bool(flag) => out.push(0xc2 | u8::from(*flag)),
        Json::Number(number) => match (number.as_u64(), number.as_i64()) {
            (Some(number), _) => put_number(out, number),
            (_, Some(number)) => put_tagged(out, 0xd3, number as u64, 8),
            _ => put_tagged(out, 0xcb, number.as_f64().unwrap_or(0.0).to_bits(), 8),
        },
        Json::String(text) => put_raw(out, text.as_bytes()),
        Json::Array(items) => {
            put_list_header(out, items.len());
            items.iter().for_each(|item| put_json(out, item));
        }
        Json::Object(items) => {
            put_map_header(out, items.len());
            for (name, value) in items {
                put_raw(out, name.as_bytes());
                put_json(out, value);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn values_round_trip_and_partial_input_yields_nothing() {
        let long_list: Vec<u32> = (0..40).collect();
        let value = json!({
            "a": [1, 200, 70_000, -3, -40_000, u64::MAX, 1.5, null, true, false],
            "b": {"text": "x".repeat(40), "longer": "y".repeat(70_000)},
            "c": long_list,
        });
        let mut out = Vec::new();
        put_json(&mut out, &value);
        for end in [0, 1, 5, 100, out.len() - 1] {
            assert_eq!(Value::take(&mut &out[..end]).unwrap(), None, "{end} bytes of {}", out.len());
        }
        out.push(7);
        let mut rest = &out[..];
        assert_eq!(Value::take(&mut rest).unwrap().unwrap().to_json(), value);
        assert_eq!(rest, [7]);
    }

    #[test]
    fn all_formats_are_read_and_hostile_input_is_bounded() {
        let read = |bytes: &[u8]| Value::take(&mut &bytes[..]).map(|parsed| parsed.map(|value| value.to_json()));
        assert_eq!(read(&[0xd0, 0xff]).unwrap(), Some(json!(-1)));
        assert_eq!(read(&[0xd9, 1, b'a']).unwrap(), Some(json!("a")));
        assert_eq!(read(&[0xc4, 1, b'a']).unwrap(), Some(json!("a")));
        assert_eq!(read(&[0xde, 0, 1, 0xa1, b'a', 0xe0]).unwrap(), Some(json!({"a": -32})));
        assert!(read(&[0x91; 1000]).is_err(), "the nesting is too deep");
        assert!(read(&[0xdd, 255, 255, 255, 255, 1]).unwrap().is_none(), "a claimed length allocates nothing");
        let huge_list = [&[0xdd, 0, 0xff, 0, 0][..], &vec![0; 3 << 20]].concat();
        assert!(read(&huge_list).is_err(), "the list has too many elements");
        assert!(read(&[0xc1]).is_err() && read(&[0x81, 1, 1]).is_err());
    }
}
