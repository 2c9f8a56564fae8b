//! Protocol buffers, read and written field by field, without allocations or intermediate structs.
//!
//! Use this module on the hot path, and for messages whose size a client controls. The field
//! numbers are associated constants of the messages in [`crate::etcd`]. All other code uses those
//! messages as prost structs.

pub use prost::{DecodeError, Message};

/// The wire types, which the low three bits of a field's tag hold.
const WIRE_VARINT: u64 = 0;
const WIRE_FIXED64: u64 = 1;
const WIRE_LEN: u64 = 2;
const WIRE_FIXED32: u64 = 5;

/// A field's value, by wire type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Value<'a> {
    Varint(u64),
    /// A fixed-width number of 32 or 64 bits.
    Fixed(u64),
    Bytes(&'a [u8]),
}

impl<'a> Value<'a> {
    /// Returns the number in a varint field, or 0 if the field has another wire type.
    pub fn number(self) -> u64 {
        if let Value::Varint(number) = self { number } else { 0 }
    }

    /// Returns the content of a length-delimited field, or an empty slice if the field has another
    /// wire type.
    pub fn bytes(self) -> &'a [u8] {
        if let Value::Bytes(bytes) = self { bytes } else { &[] }
    }
}

/// An iterator over the fields of a message. It stops at the first malformed field.
#[derive(Clone, Debug)]
pub struct Fields<'a> {
    rest: &'a [u8],
    is_malformed: bool,
}

pub fn fields(message: &[u8]) -> Fields<'_> {
    Fields { rest: message, is_malformed: false }
}

impl<'a> Fields<'a> {
    /// Whether all input read so far was well-formed.
    pub fn is_valid(&self) -> bool {
        !self.is_malformed
    }

    fn take_field(&mut self) -> Option<(u64, Value<'a>)> {
        let tag = take_varint(&mut self.rest)?;
        let mut take_fixed = |width: usize| {
            let (bytes, rest) = self.rest.split_at_checked(width)?;
            self.rest = rest;
            Some(bytes)
        };
        let value = match tag & 7 {
            WIRE_VARINT => Value::Varint(take_varint(&mut self.rest)?),
            WIRE_FIXED64 => Value::Fixed(u64::from_le_bytes(take_fixed(8)?.try_into().ok()?)),
            WIRE_LEN => {
                let length = usize::try_from(take_varint(&mut self.rest)?).ok()?;
                let (bytes, rest) = self.rest.split_at_checked(length)?;
                self.rest = rest;
                Value::Bytes(bytes)
            }
            WIRE_FIXED32 => {
                Value::Fixed(u64::from(u32::from_le_bytes(take_fixed(4)?.try_into().ok()?)))
            }
            _ => return None,
        };
        (tag >> 3 > 0).then_some((tag >> 3, value))
    }
}

impl<'a> Iterator for Fields<'a> {
    type Item = (u64, Value<'a>);

    fn next(&mut self) -> Option<(u64, Value<'a>)> {
        if self.rest.is_empty() || self.is_malformed {
            return None;
        }
        let field = self.take_field();
        self.is_malformed = field.is_none();
        field
    }
}

pub fn take_varint(input: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for shift in (0..64).step_by(7) {
        let (&byte, rest) = input.split_first()?;
        *input = rest;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
    }
    None
}

pub fn put_varint(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

/// The encoded size of a varint.
pub fn varint_len(number: u64) -> usize {
    (64 - (number | 1).leading_zeros() as usize).div_ceil(7)
}

fn put_tag(out: &mut Vec<u8>, field: u64, wire_type: u64) {
    put_varint(out, field << 3 | wire_type);
}

/// The number of bytes that [`put_bytes`] appends for a field number below 16.
pub fn bytes_len(bytes: &[u8]) -> usize {
    if bytes.is_empty() { 0 } else { 1 + varint_len(bytes.len() as u64) + bytes.len() }
}

/// The number of bytes that [`put_number`] appends for a field number below 16.
pub fn number_len(number: u64) -> usize {
    if number == 0 { 0 } else { 1 + varint_len(number) }
}

/// Appends a length-delimited field, even if it is empty.
pub fn put_field(out: &mut Vec<u8>, field: u64, bytes: &[u8]) {
    put_tag(out, field, WIRE_LEN);
    put_varint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// Appends the tag and the length of a length-delimited field whose number is below 16.
#[inline]
pub fn put_prefix(out: &mut Vec<u8>, field: u64, length: usize) {
    debug_assert!(field < 16);
    out.push((field << 3 | WIRE_LEN) as u8);
    put_varint(out, length as u64);
}

/// Appends a length-delimited field, unless it is empty.
pub fn put_bytes(out: &mut Vec<u8>, field: u64, bytes: &[u8]) {
    if !bytes.is_empty() {
        put_field(out, field, bytes);
    }
}

/// Appends a varint field, unless it is 0.
pub fn put_number(out: &mut Vec<u8>, field: u64, value: u64) {
    if value != 0 {
        put_number_always(out, field, value);
    }
}

/// Appends a varint field, even if it is 0.
pub fn put_number_always(out: &mut Vec<u8>, field: u64, value: u64) {
    put_tag(out, field, WIRE_VARINT);
    put_varint(out, value);
}

/// Appends a field that holds a nested message. `write` must append the fields of that message.
pub fn put_message(out: &mut Vec<u8>, field: u64, write: impl FnOnce(&mut Vec<u8>)) {
    put_tag(out, field, WIRE_LEN);
    out.push(0);
    let start = out.len();
    write(out);
    let length = out.len() - start;
    if length < 0x80 {
        out[start - 1] = length as u8;
        return;
    }
    // The length needs more than the one reserved byte, so shift the message to make room.
    let extra_bytes = varint_len(length as u64) - 1;
    out.resize(out.len() + extra_bytes, 0);
    out.copy_within(start..start + length, start + extra_bytes);
    let mut rest = length;
    for byte in &mut out[start - 1..start + extra_bytes] {
        *byte = rest as u8 | 0x80;
        rest >>= 7;
    }
    out[start - 1 + extra_bytes] &= 0x7f;
}

/// Appends the fields of a prost message.
pub fn put_fields(out: &mut Vec<u8>, message: &impl Message) {
    message.encode(out).expect("a vector grows as needed");
}

/// The values of a repeated length-delimited field.
pub fn repeated_field(message: &[u8], field_number: u64) -> impl Iterator<Item = &[u8]> {
    fields(message).filter(move |(field, _)| *field == field_number).map(|(_, value)| value.bytes())
}

/// The first length-delimited field with this number, or an empty slice.
pub fn bytes_field(message: &[u8], field_number: u64) -> &[u8] {
    let bytes = fields(message).find_map(|(field, value)| match value {
        Value::Bytes(bytes) if field == field_number => Some(bytes),
        _ => None,
    });
    bytes.unwrap_or_default()
}

/// The varint in the first field with this number, or 0.
pub fn number_in(message: &[u8], field_number: u64) -> u64 {
    fields(message).find(|(field, _)| *field == field_number).map_or(0, |(_, value)| value.number())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_round_trip() {
        for length in [0, 1, 127, 128, 300, 16_383, 16_384, 3_000_000] {
            let nested_message = vec![b'x'; length];
            let mut out = Vec::new();
            put_number(&mut out, 1, u64::MAX);
            put_message(&mut out, 2, |out| out.extend_from_slice(&nested_message));
            put_number(&mut out, 3, 0);
            put_bytes(&mut out, 4, b"");
            put_bytes(&mut out, 5, b"end");
            let mut expected_bytes = vec![1 << 3];
            put_varint(&mut expected_bytes, u64::MAX);
            put_field(&mut expected_bytes, 2, &nested_message);
            put_field(&mut expected_bytes, 5, b"end");
            assert!(
                out == expected_bytes,
                "a nested message of {length} bytes is encoded like a bytes field"
            );
            let mut reader = fields(&out);
            let decoded_fields: Vec<_> = reader.by_ref().collect();
            assert!(reader.is_valid());
            let expected = [
                (1, Value::Varint(u64::MAX)),
                (2, Value::Bytes(&nested_message)),
                (5, Value::Bytes(b"end")),
            ];
            assert!(decoded_fields == expected);
        }
        for number in [0, 1, 127, 128, 16_383, 16_384, u64::MAX >> 1, u64::MAX] {
            let mut out = Vec::new();
            put_varint(&mut out, number);
            assert_eq!(out.len(), varint_len(number));
        }
    }

    #[test]
    fn malformed_messages_are_an_error() {
        let fixed_fields = [0x09, 1, 0, 0, 0, 0, 0, 0, 0, 0x15, 2, 0, 0, 0];
        assert_eq!(
            fields(&fixed_fields).collect::<Vec<_>>(),
            [(1, Value::Fixed(1)), (2, Value::Fixed(2))]
        );
        for input in [&[0x0a, 5, 1][..], &[0x08], &[0x0b], &[0x00, 1], &[0x08, 0xff, 0xff]] {
            let mut reader = fields(input);
            assert!(reader.by_ref().count() == 0 && !reader.is_valid(), "{input:?}");
        }
    }
}
