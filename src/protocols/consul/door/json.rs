//! Writes JSON in the same format as Go's `encoding/json`.

use quorate_base::meter::{Exhausted, Meter, Rate};
use quorate_tables::access::{Cursor, ReadError};
use serde_json::{Map, Value};

pub use quorate_codecs::http1::put_decimal;
pub use quorate_codecs::json::put_base64;

pub type JsonObject = Map<String, Value>;

/// The work of writing one byte of a response's body.
pub const BODY_BYTE: Rate = Rate::units(4);

/// Returns the JSON text that `write` produces.
pub fn to_json_text(write: impl FnOnce(&mut Vec<u8>)) -> String {
    let mut out = Vec::new();
    write(&mut out);
    String::from_utf8(out).expect("JSON is text")
}

/// Writes a JSON object field by field.
pub struct ObjectWriter<'a> {
    out: &'a mut Vec<u8>,
    is_first_field: bool,
}

impl<'a> ObjectWriter<'a> {
    pub fn begin(out: &'a mut Vec<u8>) -> ObjectWriter<'a> {
        out.push(b'{');
        ObjectWriter { out, is_first_field: true }
    }

    pub fn end(self) {
        self.out.push(b'}');
    }

    /// Ends the object of a record with the indexes of its creation and of its last change.
    pub fn end_with_indexes(mut self, create: u64, modify: u64) {
        self.number("CreateIndex", create);
        self.number("ModifyIndex", modify);
        self.end();
    }

    /// Starts a field. The caller appends the value.
    pub fn field(&mut self, name: &str) -> &mut Vec<u8> {
        if !std::mem::replace(&mut self.is_first_field, false) {
            self.out.push(b',');
        }
        put_text(self.out, name);
        self.out.push(b':');
        self.out
    }

    pub fn text(&mut self, name: &str, text: &str) {
        put_text(self.field(name), text);
    }

    pub fn texts(&mut self, fields: &[(&str, &str)]) {
        fields.iter().for_each(|(name, text)| self.text(name, text));
    }

    pub fn number(&mut self, name: &str, number: u64) {
        put_decimal(self.field(name), number);
    }

    pub fn bool(&mut self, name: &str, value: bool) {
        self.field(name).extend_from_slice(if value { b"true" } else { b"false" });
    }

    /// Adds a field whose value is already encoded.
    pub fn raw(&mut self, name: &str, json: &str) {
        self.field(name).extend_from_slice(json.as_bytes());
    }

    /// Adds fields that are already encoded as JSON and separated by commas.
    pub fn raw_fields(&mut self, fields: &str) {
        if fields.is_empty() {
            return;
        }
        if !std::mem::replace(&mut self.is_first_field, false) {
            self.out.push(b',');
        }
        self.out.extend_from_slice(fields.as_bytes());
    }
}

/// Writes an array. `write_item` writes each element.
pub fn put_list<T>(
    out: &mut Vec<u8>,
    items: impl IntoIterator<Item = T>,
    mut write_item: impl FnMut(&mut Vec<u8>, T),
) {
    out.push(b'[');
    for (index, item) in items.into_iter().enumerate() {
        if index > 0 {
            out.push(b',');
        }
        write_item(out, item);
    }
    out.push(b']');
}

/// Like `put_list`, for any number of records. Fails if `out` outgrows the meter.
pub fn put_records<T>(
    out: &mut Vec<u8>,
    mut records: impl Cursor<Item = T, Error = ReadError>,
    meter: &Meter,
    mut write_item: impl FnMut(&mut Vec<u8>, T) -> Result<(), ReadError>,
) -> Result<(), ReadError> {
    out.push(b'[');
    let start = out.len();
    while let Some(record) = records.try_next()? {
        let item_start = out.len();
        out.extend((item_start > start).then_some(b','));
        write_item(out, record)?;
        check_growth(out, item_start, meter)?;
    }
    out.push(b']');
    Ok(())
}

/// Charges the bytes of `out` from `start` on. Fails if the meter's work or memory is exhausted.
pub fn check_growth(out: &[u8], start: usize, meter: &Meter) -> Result<(), Exhausted> {
    meter.charge_each(Rate::TRANSFER, out.len() - start);
    meter.check()?;
    meter.check_memory(out.len())
}

#[inline]
fn needs_escape(c: char) -> bool {
    c < ' ' || matches!(c, '"' | '\\' | '<' | '>' | '&' | '\u{2028}' | '\u{2029}')
}

/// An upper bound for the bytes that `put_text` writes between its quotes.
pub fn escaped_len(text: &str) -> usize {
    text.len() + 5 * text.matches(needs_escape).count()
}

/// Writes a quoted string, with HTML characters escaped.
pub fn put_text(out: &mut Vec<u8>, text: &str) {
    out.push(b'"');
    let mut rest = text;
    while let Some(offset) = rest.find(needs_escape) {
        out.extend_from_slice(&rest.as_bytes()[..offset]);
        let character =
            rest[offset..].chars().next().expect("`find` returned the offset of a character");
        match character {
            '"' => out.extend_from_slice(b"\\\""),
            '\\' => out.extend_from_slice(b"\\\\"),
            '\n' => out.extend_from_slice(b"\\n"),
            '\r' => out.extend_from_slice(b"\\r"),
            '\t' => out.extend_from_slice(b"\\t"),
            '\u{8}' => out.extend_from_slice(b"\\b"),
            '\u{c}' => out.extend_from_slice(b"\\f"),
            other => {
                let mut escape = *b"\\u0000";
                hex::encode_to_slice((other as u16).to_be_bytes(), &mut escape[2..])
                    .expect("two bytes have four digits");
                out.extend_from_slice(&escape);
            }
        }
        rest = &rest[offset + character.len_utf8()..];
    }
    out.extend_from_slice(rest.as_bytes());
    out.push(b'"');
}

pub fn put_value(out: &mut Vec<u8>, value: &Value) {
    match value {
        Value::String(text) => put_text(out, text),
        Value::Array(items) => put_list(out, items, put_value),
        Value::Object(fields) => {
            let mut object = ObjectWriter::begin(out);
            fields.iter().for_each(|(name, value)| put_value(object.field(name), value));
            object.end();
        }
        scalar => out.extend_from_slice(scalar.to_string().as_bytes()),
    }
}

/// Indentation may add this many bytes, plus twice the input length. Beyond that, line breaks and
/// indentation are omitted, because deeply nested JSON would otherwise grow several hundredfold.
const INDENT_BUDGET: usize = 64 << 10;

/// Indents JSON for `?pretty`. The input may arrive in parts.
#[derive(Default)]
pub struct Indenter {
    depth: usize,
    in_string: bool,
    is_escaped: bool,
    /// Whether the previous byte was an opening bracket or brace.
    is_after_open_bracket: bool,
    input_bytes: usize,
    added_bytes: usize,
}

impl Indenter {
    pub fn put(&mut self, json: &[u8], is_last: bool, out: &mut Vec<u8>) {
        self.input_bytes += json.len();
        for &byte in json {
            if self.in_string {
                self.in_string = byte != b'"' || self.is_escaped;
                self.is_escaped = byte == b'\\' && !self.is_escaped;
                out.push(byte);
                continue;
            }

            let follows_open_bracket = std::mem::take(&mut self.is_after_open_bracket);
            let is_closing = matches!(byte, b'}' | b']');
            self.depth -= usize::from(is_closing);
            // Break the line after an opening bracket and before a closing one, except in `[]` and
            // `{}`.
            if follows_open_bracket != is_closing {
                self.begin_line(out);
            }

            out.push(byte);
            match byte {
                b'{' | b'[' => {
                    self.depth += 1;
                    self.is_after_open_bracket = true;
                }
                b',' => self.begin_line(out),
                b':' => out.push(b' '),
                _ => self.in_string = byte == b'"',
            }
        }

        if is_last {
            out.push(b'\n');
        }
    }

    fn begin_line(&mut self, out: &mut Vec<u8>) {
        if self.added_bytes > INDENT_BUDGET + 2 * self.input_bytes {
            return;
        }
        self.added_bytes += 1 + 4 * self.depth;
        out.push(b'\n');
        out.resize(out.len() + 4 * self.depth, b' ');
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strings_are_escaped_like_go() {
        let json = to_json_text(|out| put_text(out, "a<b>&\"\\\u{2028}\n\u{1}ü"));
        assert_eq!(json, "\"a\\u003cb\\u003e\\u0026\\\"\\\\\\u2028\\n\\u0001ü\"");
    }

    #[test]
    fn deep_nesting_does_not_multiply_pretty_output() {
        let json = format!("{}{}0{}", "[".repeat(120), "0,".repeat(50_000), "]".repeat(120));
        let mut out = Vec::new();
        Indenter::default().put(json.as_bytes(), true, &mut out);
        assert!(out.len() < 4 * json.len(), "{} bytes", out.len());
        out.retain(|byte| !byte.is_ascii_whitespace());
        assert!(out == json.as_bytes());
    }

    #[test]
    fn pretty_output_indents_by_four_spaces() {
        let json = br#"[{"A":"x,{\"}","B":[],"C":{}}]"#;
        let pretty = "[\n    {\n        \"A\": \"x,{\\\"}\",\n        \"B\": [],\n        \"C\": \
            {}\n    }\n]\n";
        for split in 0..json.len() {
            let mut indenter = Indenter::default();
            let mut out = Vec::new();
            indenter.put(&json[..split], false, &mut out);
            indenter.put(&json[split..], true, &mut out);
            assert_eq!(String::from_utf8(out).unwrap(), pretty, "split at {split}");
        }
    }
}
