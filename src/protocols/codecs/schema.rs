//! Declares protocol buffer messages, and checks untrusted input against their schemas.
//!
//! One declaration in `messages!` yields a prost struct, a [`Schema`] for the JSON mapping, and
//! optional constants with the field numbers. Code on the hot path uses those constants with
//! [`crate::protobuf`], because prost allocates memory when it decodes.

use std::ops::RangeInclusive;

use quorate_base::meter::{Exhausted, Meter, Rate};

use crate::protobuf::{Message, Value, fields, put_field, put_number_always};

/// Describes the fields of a message.
#[derive(Debug)]
pub struct Schema {
    pub fields: &'static [Field],
    /// The field numbers that form a oneof, or `0..=0` if there is none.
    pub oneof: RangeInclusive<u64>,
}

#[derive(Debug)]
pub struct Field {
    pub number: u64,
    /// The field's name in the `.proto` file. The JSON mapping uses this name too.
    pub name: &'static str,
    pub kind: Kind,
    pub repeated: bool,
}

#[derive(Clone, Copy, Debug)]
pub enum Kind {
    Signed,
    Unsigned,
    Bool,
    Text,
    Bytes,
    /// An enum, with the names of its values in the order of their numbers.
    Enum(&'static [&'static str]),
    Message(fn() -> &'static Schema),
}

pub trait HasSchema: Message + Default {
    fn schema() -> &'static Schema;
}

/// The reason why a message is rejected. The texts of `WireFormat` and `Utf8` are those of Go's
/// protobuf library.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidMessage {
    // Go's library uses a regular or a non-breaking space after the colon, depending on the build.
    #[error("proto: cannot parse invalid wire-format data")]
    WireFormat,
    #[error("string field contains invalid UTF-8")]
    Utf8,
    #[error(transparent)]
    Exhausted(#[from] Exhausted),
}

/// [`Schema::charge_fields`] ignores deeper messages, so a parser must reject them.
const DEPTH_MAX: u32 = 300;

impl Schema {
    fn kind_of(&self, number: u64) -> Option<Kind> {
        self.fields.iter().find(|field| field.number == number).map(|field| field.kind)
    }

    /// Charges for the fields of a message and of its nested messages. Call this method before a
    /// hand-written parser, whose time depends on their number. The schema may be recursive.
    pub fn charge_fields(&self, message: &[u8], meter: &Meter) -> Result<(), Exhausted> {
        self.charge_fields_within(message, DEPTH_MAX, meter)
    }

    fn charge_fields_within(
        &self,
        message: &[u8],
        remaining_depth: u32,
        meter: &Meter,
    ) -> Result<(), Exhausted> {
        for (number, value) in fields(message) {
            meter.try_charge_each(Rate::ITEM, 1)?;

            let Value::Bytes(bytes) = value else { continue };
            match self.kind_of(number) {
                Some(Kind::Message(schema)) if remaining_depth > 0 => {
                    schema().charge_fields_within(bytes, remaining_depth - 1, meter)?
                }
                // These are packed numbers.
                Some(Kind::Enum(_)) => meter.try_charge_each(Rate::PARSE, bytes.len())?,
                _ => {}
            }
        }
        Ok(())
    }

    /// Checks that a message is well-formed, without allocating. The schema must not be recursive.
    pub fn validate(&self, message: &[u8], meter: &Meter) -> Result<(), InvalidMessage> {
        let mut reader = fields(message);
        for (number, value) in &mut reader {
            meter.try_charge_each(Rate::ITEM, 1)?;
            match (self.kind_of(number), value) {
                (Some(Kind::Text), Value::Bytes(text)) if str::from_utf8(text).is_err() => {
                    return Err(InvalidMessage::Utf8);
                }
                (Some(Kind::Message(schema)), Value::Bytes(nested_message)) => {
                    schema().validate(nested_message, meter)?
                }
                _ => {}
            }
        }
        if reader.is_valid() { Ok(()) } else { Err(InvalidMessage::WireFormat) }
    }

    /// Copies the fields that have a known number and the expected wire type. Charges for
    /// decoding them.
    fn copy_known_fields(&self, message: &[u8], meter: &Meter) -> Result<Vec<u8>, InvalidMessage> {
        let mut reader = fields(message);
        let mut out = Vec::new();
        for (number, value) in &mut reader {
            meter.try_charge_each(Rate::ITEM, 1)?;
            let Some(kind) = self.kind_of(number) else { continue };
            meter.try_charge_each(Rate::RECORD, 1)?;

            match (kind, value) {
                (Kind::Text | Kind::Bytes, Value::Bytes(bytes)) => {
                    put_field(&mut out, number, bytes)
                }
                (Kind::Message(schema), Value::Bytes(nested_message)) => {
                    put_field(
                        &mut out,
                        number,
                        &schema().copy_known_fields(nested_message, meter)?,
                    );
                }
                (
                    Kind::Signed | Kind::Unsigned | Kind::Bool | Kind::Enum(_),
                    Value::Varint(value),
                ) => {
                    put_number_always(&mut out, number, value);
                }
                _ => {}
            }
        }
        if reader.is_valid() { Ok(out) } else { Err(InvalidMessage::WireFormat) }
    }
}

/// Decodes a client's request. The schema must not be recursive, and must have no repeated fields
/// of a numeric type.
///
/// An empty element of a repeated field takes two bytes on the wire and at least 24 in memory, so
/// this function charges for the fields before prost sees them. It ignores a field with the
/// wrong wire type, as Go's library does and prost does not.
pub fn decode_untrusted<M: HasSchema>(message: &[u8], meter: &Meter) -> Result<M, InvalidMessage> {
    let known_fields = M::schema().copy_known_fields(message, meter)?;
    // The copy is well-formed, so decoding can fail only on a string that is not UTF-8.
    M::decode(&known_fields[..]).map_err(|_| InvalidMessage::Utf8)
}

/// Declares enums. The values must be numbered from 0 without gaps. Each is followed by its name in
/// the `.proto` file.
macro_rules! enums {
    ($($Name:ident { $($Value:ident = $number:tt $name:literal),* $(,)? })*) => {$(
        #[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
        #[repr(i32)]
        pub enum $Name { $($Value = $number),* }

        impl $Name {
            pub const NAMES: &[&str] = &[$($name),*];
        }
    )*};
}

/// Declares messages. A field has the form `name: TYPE = NUMBER`.
///
/// - A string after the name gives the name in the `.proto` file, if that differs.
/// - `as NAME` after the number declares an associated constant with that number.
/// - `TYPE` is a scalar type of protobuf, the name of a message, `(enum NAME)`, `(optional TYPE)`,
///   or `[TYPE]` for a repeated field. `as_u64` is an `int64` that the struct holds in a `u64`,
///   such as a revision or a lease id.
/// - `oneof(FIRST, LAST)` after the name of the message marks these fields as a oneof. The struct
///   has an `Option` for each.
macro_rules! messages {
    ($(
        $(#[$attribute:meta])*
        $Name:ident $(oneof($first:tt, $last:tt))? {
            $(
                $field:ident $($proto_name:literal)?: $kind:tt = $number:tt $(as $CONSTANT:ident)?
            ),* $(,)?
        }
    )*) => {$(
        $crate::schema::message_struct!([$(#[$attribute])* $Name] {} $($field $number $kind)*);

        impl $Name {
            $($(pub const $CONSTANT: u64 = $number;)?)*
        }

        impl $crate::schema::HasSchema for $Name {
            fn schema() -> &'static $crate::schema::Schema {
                static SCHEMA: $crate::schema::Schema = $crate::schema::Schema {
                    fields: &[$($crate::schema::Field {
                        number: $number,
                        name: [$($proto_name,)? stringify!($field)][0],
                        kind: $crate::schema::messages!(@kind $kind),
                        repeated: $crate::schema::messages!(@repeated $kind),
                    }),*],
                    oneof: $crate::schema::messages!(@oneof $($first $last)?),
                };
                &SCHEMA
            }
        }
    )*};
    (@oneof) => { 0..=0 };
    (@oneof $first:tt $last:tt) => { $first..=$last };
    (@repeated [$kind:tt]) => { true };
    (@repeated $kind:tt) => { false };
    (@kind [$kind:tt]) => { $crate::schema::messages!(@kind $kind) };
    (@kind (optional $kind:tt)) => { $crate::schema::messages!(@kind $kind) };
    (@kind (enum $Enum:ident)) => { $crate::schema::Kind::Enum($Enum::NAMES) };
    (@kind int64) => { $crate::schema::Kind::Signed };
    (@kind as_u64) => { $crate::schema::Kind::Signed };
    (@kind uint64) => { $crate::schema::Kind::Unsigned };
    // A uint32 is treated as an enum without names, because JSON shows both as an unquoted number.
    (@kind uint32) => { $crate::schema::Kind::Enum(&[]) };
    (@kind bool) => { $crate::schema::Kind::Bool };
    (@kind string) => { $crate::schema::Kind::Text };
    (@kind bytes) => { $crate::schema::Kind::Bytes };
    (@kind $Message:ident) => {
        $crate::schema::Kind::Message(<$Message as $crate::schema::HasSchema>::schema)
    };
}

/// Builds the struct for `messages!`. A macro cannot expand to a single struct field, so this macro
/// calls itself once per field and accumulates the finished fields in braces.
macro_rules! message_struct {
    ([$(#[$attribute:meta])* $Name:ident] { $($done:tt)* }) => {
        $(#[$attribute])*
        #[derive(Clone, Debug, PartialEq, Eq, prost::Message)]
        #[prost(skip_debug)]
        pub struct $Name { $($done)* }
    };
    ($head:tt $done:tt $field:ident $number:tt $kind:tt $($rest:tt)*) => {
        $crate::schema::message_struct!(@type $kind ($head $done $field $number $($rest)*));
    };
    (@type int64 $state:tt) => { $crate::schema::message_struct!(@add (int64) (i64) $state); };
    (@type as_u64 $state:tt) => { $crate::schema::message_struct!(@add (uint64) (u64) $state); };
    (@type uint64 $state:tt) => { $crate::schema::message_struct!(@add (uint64) (u64) $state); };
    (@type uint32 $state:tt) => { $crate::schema::message_struct!(@add (uint32) (u32) $state); };
    (@type bool $state:tt) => { $crate::schema::message_struct!(@add (bool) (bool) $state); };
    (@type string $state:tt) => { $crate::schema::message_struct!(@add (string) (String) $state); };
    (@type bytes $state:tt) => {
        $crate::schema::message_struct!(@add (bytes = "vec") (Vec<u8>) $state);
    };
    (@type (enum $Enum:ident) $state:tt) => {
        $crate::schema::message_struct!(@add (enumeration($Enum)) (i32) $state);
    };
    (@type (optional as_u64) $state:tt) => {
        $crate::schema::message_struct!(@add (uint64, optional) (Option<u64>) $state);
    };
    (@type (optional bytes) $state:tt) => {
        $crate::schema::message_struct!(@add (bytes = "vec", optional) (Option<Vec<u8>>) $state);
    };
    (@type [string] $state:tt) => {
        $crate::schema::message_struct!(@add (string, repeated) (Vec<String>) $state);
    };
    (@type [bytes] $state:tt) => {
        $crate::schema::message_struct!(@add (bytes = "vec", repeated) (Vec<Vec<u8>>) $state);
    };
    (@type [(enum $Enum:ident)] $state:tt) => {
        $crate::schema::message_struct!(@add (enumeration($Enum), repeated) (Vec<i32>) $state);
    };
    (@type [$Message:ident] $state:tt) => {
        $crate::schema::message_struct!(@add (message, repeated) (Vec<$Message>) $state);
    };
    (@type $Message:ident $state:tt) => {
        $crate::schema::message_struct!(@add (message, optional) (Option<$Message>) $state);
    };
    (
        @add ($($options:tt)*) ($($Type:tt)*)
        ($head:tt { $($done:tt)* } $field:ident $number:tt $($rest:tt)*)
    ) => {
        $crate::schema::message_struct!(
            $head { $($done)* #[prost($($options)*, tag = $number)] pub $field: $($Type)*, }
            $($rest)*
        );
    };
}

pub(crate) use {enums, message_struct, messages};

#[cfg(test)]
mod tests {
    use super::*;
    use crate::etcd::{AuthUserAddRequest, MemberAddRequest, PutRequest, RequestOp, TxnRequest};

    #[test]
    fn malformed_messages_are_rejected() {
        for (bytes, expected) in [
            (&[0x0a, 1, b'x'][..], Ok(())),
            (&[0x0a, 1, 0xff], Err(InvalidMessage::Utf8)),
            (&[0x1a, 2, 0x0a, 5], Err(InvalidMessage::WireFormat)),
            (&[0x3a, 2, 0x0a, 5], Ok(())), // An unknown field is not validated.
            // A field with the wrong wire type counts as unknown.
            (&[0x08, 1, 0x1a, 2, 0x0a, 0], Ok(())),
            (&[0x0a], Err(InvalidMessage::WireFormat)),
        ] {
            assert_eq!(
                AuthUserAddRequest::schema().validate(bytes, &Meter::unlimited()),
                expected,
                "{bytes:?}"
            );
            assert_eq!(
                decode_untrusted::<AuthUserAddRequest>(bytes, &Meter::unlimited()).map(drop),
                expected,
                "{bytes:?}"
            );
        }
    }

    #[test]
    fn the_meter_limits_the_number_of_decoded_fields() {
        let decode = |count| {
            let request =
                MemberAddRequest { peer_urls: vec![String::new(); count], is_learner: false };
            decode_untrusted::<MemberAddRequest>(&request.encode_to_vec(), &Meter::for_turn(0))
                .map(|request| request.peer_urls.len())
        };
        assert_eq!(decode(10_000), Ok(10_000));
        assert_eq!(decode(100_000), Err(Exhausted::Turn.into()));
    }

    #[test]
    fn nested_fields_are_charged_but_the_bytes_of_values_are_not() {
        let put = PutRequest { key: b"k".into(), value: vec![0; 100_000], ..Default::default() };
        let step = RequestOp { put: Some(put), ..RequestOp::default() };
        let txn = TxnRequest { success: vec![step; 3], ..TxnRequest::default() };

        let meter = Meter::unlimited();
        assert_eq!(TxnRequest::schema().charge_fields(&txn.encode_to_vec(), &meter), Ok(()));
        assert_eq!(meter.work(), Rate::ITEM.cost(12));
    }
}
