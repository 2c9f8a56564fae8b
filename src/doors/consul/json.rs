//! Writes JSON in the same format as Go's `encoding/json`.

use serde_json::Value;

pub use quorate_wire::http1::put_number;
pub use quorate_wire::json::put_base64;

/// Writes a JSON object field by field.
pub struct Object<'a> {
    pub out: &'a mut Vec<u8>,
    is_first: bool,
}

impl<'a> Object<'a> {
    pub fn begin(out: &'a mut Vec<u8>) -> Object<'a> {
        out.push(b'{');
        Object { out, is_first: true }
    }

    pub fn end(self) {
        self.out.push(b'}');
    }

    /// Starts a field. The caller appends the value.
    pub fn name(&mut self, name: &str) -> &mut Vec<u8> {
        if !std::mem::replace(&mut self.is_first, false) {
            self.out.push(b',');
        }
        put_text(self.out, name);
        self.out.push(b':');
        self.out
    }

    pub fn text(&mut self, name: &str, text: &str) {
        put_text(self.name(name), text);
    }

    pub fn number(&mut self, name: &str, number: u64) {
        put_number(self.name(name), number);
    }

    pub fn bool(&mut self, name: &str, yes: bool) {
        self.name(name).extend_from_slice(if yes { b"true" } else { b"false" });
    }

    /// Adds a field whose value is already encoded.
    pub fn raw(&mut self, name: &str, json: &str) {
        self.name(name).extend_from_slice(json.as_bytes());
    }

    /// Adds encoded, comma-separated fields.
    pub fn fields(&mut self, fields: &str) {
        if fields.is_empty() {
            return;
        }
        if !std::mem::replace(&mut self.is_first, false) {
            self.out.push(b',');
        }
        self.out.extend_from_slice(fields.as_bytes());
    }
}

/// Writes an array, calling `each` to write every element.
pub fn put_list<T>(
    out: &mut Vec<u8>,
    all: impl IntoIterator<Item = T>,
    mut each: impl FnMut(&mut Vec<u8>, T),
) {
    out.push(b'[');
    for (nth, one) in all.into_iter().enumerate() {
        if nth > 0 {
            out.push(b',');
        }
        each(out, one);
    }
    out.push(b']');
}

/// Writes a quoted string, with HTML characters escaped.
pub fn put_text(out: &mut Vec<u8>, text: &str) {
    out.push(b'"');
    let mut rest = text;
    while let Some(at) =
        rest.find(|c: char| c < ' ' || matches!(c, '"' | '\\' | '<' | '>' | '&' | '\u{2028}' | '\u{2029}'))
    {
        out.extend_from_slice(&rest.as_bytes()[..at]);
        let special = rest[at..].chars().next().expect("it was just found");
        match special {
            '"' => out.extend_from_slice(b"\\\""),
            '\\' => out.extend_from_slice(b"\\\\"),
            '\n' => out.extend_from_slice(b"\\n"),
            '\r' => out.extend_from_slice(b"\\r"),
            '\t' => out.extend_from_slice(b"\\t"),
            '\u{8}' => out.extend_from_slice(b"\\b"),
            '\u{c}' => out.extend_from_slice(b"\\f"),
            other => out.extend_from_slice(format!("\\u{:04x}", other as u32).as_bytes()),
        }
        rest = &rest[at + special.len_utf8()..];
    }
    out.extend_from_slice(rest.as_bytes());
    out.push(b'"');
}

pub fn put_value(out: &mut Vec<u8>, value: &Value) {
    match value {
        Value::String(text) => put_text(out, text),
        Value::Array(all) => put_list(out, all, put_value),
        Value::Object(fields) => {
            let mut object = Object::begin(out);
            fields.iter().for_each(|(name, value)| put_value(object.name(name), value));
            object.end();
        }
        plain => out.extend_from_slice(plain.to_string().as_bytes()),
    }
}

/// Estimates the memory of the parsed form of `json`, without its strings. It can be a hundred times the length.
pub fn parsed_size(json: &[u8]) -> usize {
    let (mut size, mut in_text, mut is_escaped) = (0, false, false);
    for &byte in json {
        match byte {
            _ if in_text => {
                (in_text, is_escaped) = (byte != b'"' || is_escaped, byte == b'\\' && !is_escaped)
            }
            b'"' => in_text = true,
            b'{' => size += 640,
            b'[' => size += 128,
            b',' | b':' => size += 64,
            _ => {}
        }
    }
    size
}

/// Indentation may add this many bytes, plus twice the length of the input. Lines beyond that are joined, because deeply nested
/// JSON would grow several hundred times.
const FREE_INDENT: usize = 64 << 10;

/// Indents JSON for `?pretty`. The input may arrive in parts.
#[derive(Default)]
pub struct Indent {
    depth: usize,
    in_text: bool,
    is_escaped: bool,
    /// The previous byte was an opening bracket.
    is_open: bool,
    /// The bytes of input so far, and of the indentation added to them.
    read: usize,
    added: usize,
}

impl Indent {
    pub fn put(&mut self, json: &[u8], is_last: bool, out: &mut Vec<u8>) {
        self.read += json.len();
        for &byte in json {
            if self.in_text {
                (self.in_text, self.is_escaped) =
                    (byte != b'"' || self.is_escaped, byte == b'\\' && !self.is_escaped);
                out.push(byte);
                continue;
            }
            let is_empty = std::mem::take(&mut self.is_open);
            let ends = matches!(byte, b'}' | b']');
            self.depth -= usize::from(ends);
            if is_empty != ends {
                self.begin_line(out);
            }
            out.push(byte);
            match byte {
                b'{' | b'[' => {
                    self.depth += 1;
                    self.is_open = true;
                }
                b',' => self.begin_line(out),
                b':' => out.push(b' '),
                _ => self.in_text = byte == b'"',
            }
        }
        if is_last {
            out.push(b'\n');
        }
    }

    fn begin_line(&mut self, out: &mut Vec<u8>) {
        if self.added > FREE_INDENT + 2 * self.read {
            return;
        }
        self.added += 1 + 4 * self.depth;
        out.push(b'\n');
        out.resize(out.len() + 4 * self.depth, b' ');
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_are_escaped_as_go_does_it() {
        let mut out = Vec::new();
        put_text(&mut out, "a<b>&\"\\\u{2028}\n\u{1}ü");
        assert_eq!(String::from_utf8(out).unwrap(), "\"a\\u003cb\\u003e\\u0026\\\"\\\\\\u2028\\n\\u0001ü\"");
    }

    #[test]
    fn deep_nesting_does_not_multiply_pretty_output() {
        let json = format!("{}{}0{}", "[".repeat(120), "0,".repeat(50_000), "]".repeat(120));
        let mut out = Vec::new();
        Indent::default().put(json.as_bytes(), true, &mut out);
        assert!(out.len() < 4 * json.len(), "{} bytes", out.len());
        out.retain(|byte| !byte.is_ascii_whitespace());
        assert!(out == json.as_bytes());
    }

    #[test]
    fn pretty_output_indents_by_four_spaces() {
        let json = br#"[{"A":"x,{\"}","B":[],"C":{}}]"#;
        let pretty =
            "[\n    {\n        \"A\": \"x,{\\\"}\",\n        \"B\": [],\n        \"C\": {}\n    }\n]\n";
        for cut in 0..json.len() {
            let (mut indent, mut out) = (Indent::default(), Vec::new());
            indent.put(&json[..cut], false, &mut out);
            indent.put(&json[cut..], true, &mut out);
            assert_eq!(String::from_utf8(out).unwrap(), pretty, "cut at {cut}");
        }
    }
}
