//! Prints keys and values, which may hold any bytes.

use std::fmt::Write;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Value};

/// Escapes backslashes, control characters and invalid UTF-8, so that a client's bytes cannot forge
/// a line or command a terminal.
pub fn escape(bytes: &[u8]) -> String {
    let mut text = String::new();
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c.is_control() || c == '\\' {
                true => text.extend(c.escape_debug()),
                false => text.push(c),
            }
        }
        let _ = write!(text, "{}", chunk.invalid().escape_ascii());
    }
    text
}

/// Adds the field `name`, or `NAME_base64` if the bytes are not UTF-8.
pub fn insert_bytes(object: &mut Map<String, Value>, name: &str, bytes: &[u8]) {
    match std::str::from_utf8(bytes) {
        Ok(text) => object.insert(name.into(), text.into()),
        Err(_) => object.insert(format!("{name}_base64"), STANDARD.encode(bytes).into()),
    };
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_key_cannot_forge_a_line() {
        assert_eq!(super::escape(b"a\tb\n\x1b[\xff\\\xc3\xa4\""), r#"a\tb\n\u{1b}[\xff\\ä""#);
    }
}
