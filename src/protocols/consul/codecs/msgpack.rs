//! MessagePack in the dialect that Consul writes: strings and byte arrays are one type, and structs
//! are maps.

use quorate_base::meter::{Exhausted, Meter, Rate};
use serde_json::Value as Json;

use super::DecodeError;

/// The maximum nesting depth of lists and maps. A record of a snapshot can be one level deeper than
/// the deepest JSON that `serde_json` accepts.
const DEPTH_MAX: usize = 128;
/// The memory of a value and of a map, including their copies as JSON.
const VALUE_BYTES: usize = 128;
const MAP_BYTES: usize = 768;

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
    Exhausted(Exhausted),
}

struct Reader<'a, 'm> {
    rest: &'a [u8],
    meter: &'m Meter,
    /// The estimated size of the values read so far.
    memory_bytes: usize,
}

impl<'a> Reader<'a, '_> {
    fn read_bytes(&mut self, length: usize) -> Result<&'a [u8], ParseError> {
        self.rest.split_off(..length).ok_or(ParseError::Incomplete)
    }

    /// Reads a big-endian number of `width` bytes.
    fn read_uint(&mut self, width: usize) -> Result<u64, ParseError> {
        Ok(self.read_bytes(width)?.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)))
    }

    /// Reads the length of a string, an extension, a list or a map. The length is either part of
    /// the tag or follows it. Returns 0 for other tags.
    fn read_length(&mut self, tag: u8) -> Result<usize, ParseError> {
        Ok(match tag {
            0x80..=0x9f => u64::from(tag & 15),
            0xa0..=0xbf => u64::from(tag & 31),
            0xc4 | 0xc7 | 0xd9 => self.read_uint(1)?,
            0xc5 | 0xc8 | 0xda | 0xdc | 0xde => self.read_uint(2)?,
            0xc6 | 0xc9 | 0xdb | 0xdd | 0xdf => self.read_uint(4)?,
            0xd4..=0xd8 => 1 << (tag - 0xd4),
            _ => 0,
        } as usize)
    }

    fn read_value(&mut self, depth: usize) -> Result<Value<'a>, ParseError> {
        if depth > DEPTH_MAX {
            return Err(ParseError::Invalid("MessagePack values are nested too deeply"));
        }
        let tag = self.read_bytes(1)?[0];
        let length = self.read_length(tag)?;

        let is_map = matches!(tag, 0x80..=0x8f | 0xde | 0xdf);
        self.memory_bytes += if is_map { MAP_BYTES } else { VALUE_BYTES };
        self.meter.check_memory(self.memory_bytes).map_err(ParseError::Exhausted)?;
        self.meter.try_charge_each(Rate::RECORD, 1).map_err(ParseError::Exhausted)?;

        Ok(match tag {
            0..=0x7f | 0xe0..=0xff => Value::Int((tag as i8).into()),
            0x80..=0x8f | 0xde | 0xdf => Value::Map(
                (0..length).map(|_| self.read_map_entry(depth + 1)).collect::<Result<_, _>>()?,
            ),
            0x90..=0x9f | 0xdc | 0xdd => Value::List(
                (0..length).map(|_| self.read_value(depth + 1)).collect::<Result<_, _>>()?,
            ),
            0xa0..=0xbf | 0xc4..=0xc6 | 0xd9..=0xdb => Value::Raw(self.read_bytes(length)?),
            0xc0 => Value::Nil,
            0xc1 => return Err(ParseError::Invalid("invalid MessagePack tag")),
            0xc2 | 0xc3 => Value::Bool(tag == 0xc3),
            // An extension has a type byte before its data.
            0xc7..=0xc9 | 0xd4..=0xd8 => Value::Raw(&self.read_bytes(length + 1)?[1..]),
            0xca => Value::Float(f32::from_bits(self.read_uint(4)? as u32).into()),
            0xcb => Value::Float(f64::from_bits(self.read_uint(8)?)),
            0xcc..=0xcf => {
                let number = self.read_uint(1 << (tag - 0xcc))?;
                i64::try_from(number).map_or(Value::Uint(number), Value::Int)
            }
            0xd0 => Value::Int((self.read_uint(1)? as i8).into()),
            0xd1 => Value::Int((self.read_uint(2)? as i16).into()),
            0xd2 => Value::Int((self.read_uint(4)? as i32).into()),
            0xd3 => Value::Int(self.read_uint(8)? as i64),
        })
    }

    fn read_map_entry(&mut self, depth: usize) -> Result<(&'a [u8], Value<'a>), ParseError> {
        match self.read_value(depth)? {
            Value::Raw(name) => Ok((name, self.read_value(depth)?)),
            _ => Err(ParseError::Invalid("a MessagePack map key is not a string")),
        }
    }
}

impl<'a> Value<'a> {
    /// Takes one value off the front of `input`. The inner result is `None` if it is incomplete.
    pub fn take(
        input: &mut &'a [u8],
        meter: &Meter,
    ) -> Result<Result<Option<Value<'a>>, DecodeError>, Exhausted> {
        let mut reader = Reader { rest: input, meter, memory_bytes: 0 };
        match reader.read_value(0) {
            Ok(value) => {
                *input = reader.rest;
                Ok(Ok(Some(value)))
            }
            Err(ParseError::Incomplete) => Ok(Ok(None)),
            Err(ParseError::Invalid(reason)) => Ok(Err(DecodeError(reason.into()))),
            Err(ParseError::Exhausted(error)) => Err(error),
        }
    }

    /// Returns the value that a map holds for the key `name`, or `Nil` if there is none.
    pub fn get(&self, name: &str) -> &Value<'a> {
        let fields = if let Value::Map(fields) = self { &fields[..] } else { &[] };
        fields
            .iter()
            .find(|(key, _)| *key == name.as_bytes())
            .map_or(&Value::Nil, |(_, value)| value)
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

    /// The number of levels of nested lists and maps.
    pub fn depth(&self) -> usize {
        match self {
            Value::List(items) => 1 + items.iter().map(Value::depth).max().unwrap_or(0),
            Value::Map(items) => {
                1 + items.iter().map(|(_, value)| value.depth()).max().unwrap_or(0)
            }
            _ => 0,
        }
    }

    /// The most bytes that the names and texts take in JSON.
    pub fn json_text_bytes(&self) -> usize {
        match self {
            Value::Raw(bytes) => escaped_len(bytes),
            Value::List(items) => items.iter().map(Value::json_text_bytes).sum(),
            Value::Map(items) => {
                items.iter().map(|(name, value)| escaped_len(name) + value.json_text_bytes()).sum()
            }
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
            Value::Map(items) => items
                .iter()
                .map(|(name, value)| (String::from_utf8_lossy(name), value.to_json()))
                .collect(),
        }
    }
}

/// The length of a text in JSON, where a replacement character stands for each invalid sequence.
fn escaped_len(bytes: &[u8]) -> usize {
    let byte_len = |byte: u8| match byte {
        b'"' | b'\\' | b'\n' | b'\r' | b'\t' => 2,
        0..0x20 => 6,
        _ => 1,
    };

    let chunks = bytes.utf8_chunks();
    chunks
        .map(|chunk| chunk.valid().bytes().map(byte_len).sum::<usize>() + 3 * chunk.invalid().len())
        .sum()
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

    fn take<'a>(input: &mut &'a [u8]) -> Result<Option<Value<'a>>, DecodeError> {
        Value::take(input, &Meter::unlimited()).unwrap()
    }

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
            assert_eq!(take(&mut &out[..end]).unwrap(), None, "{end} bytes of {}", out.len());
        }
        out.push(7);
        let mut rest = &out[..];
        assert_eq!(take(&mut rest).unwrap().unwrap().to_json(), value);
        assert_eq!(rest, [7]);
    }

    #[test]
    fn all_formats_are_read_and_hostile_input_is_bounded() {
        let read =
            |bytes: &[u8]| take(&mut &bytes[..]).map(|parsed| parsed.map(|value| value.to_json()));
        assert_eq!(read(&[0xd0, 0xff]).unwrap(), Some(json!(-1)));
        assert_eq!(read(&[0xd9, 1, b'a']).unwrap(), Some(json!("a")));
        assert_eq!(read(&[0xc4, 1, b'a']).unwrap(), Some(json!("a")));
        assert_eq!(read(&[0xde, 0, 1, 0xa1, b'a', 0xe0]).unwrap(), Some(json!({"a": -32})));
        assert!(read(&[0x91; 1000]).is_err(), "the nesting is too deep");
        assert!(
            read(&[0xdd, 255, 255, 255, 255, 1]).unwrap().is_none(),
            "a claimed length allocates nothing"
        );
        let huge_list = [&[0xdd, 0, 0xff, 0, 0][..], &vec![0; 3 << 20]].concat();
        let meter = Meter::for_turn(0);
        assert_eq!(Value::take(&mut &huge_list[..], &meter).err(), Some(Exhausted::Turn));
        assert!(read(&[0xc1]).is_err() && read(&[0x81, 1, 1]).is_err());
    }
}
