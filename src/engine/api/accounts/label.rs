//! What a request does, and to which key.

use std::fmt::Write;

/// A longer key is known only by this many of its first bytes.
const KEY_BYTES_MAX: usize = 126;

/// A set of names that a protocol's requests refer to.
#[derive(Debug, PartialEq, Eq)]
pub struct KeySpace {
    /// The `Door::NAME` of the protocol.
    pub protocol: &'static str,
    /// What a name stands for, such as `key` or `service`.
    pub kind: &'static str,
}

impl KeySpace {
    /// `key` is empty for a request without a key. Operators who may read all data can see it, so
    /// it must not be a password or a token.
    #[inline]
    pub fn label<'a>(&'static self, operation: &'static str, key: &'a [u8]) -> Label<'a> {
        Label { space: self, operation, key }
    }
}

/// A door's description of a request.
#[derive(Clone, Copy, Debug)]
pub struct Label<'a> {
    space: &'static KeySpace,
    operation: &'static str,
    key: &'a [u8],
}

/// A copy of a `Label` that has a fixed size, and therefore needs no allocation.
#[derive(Clone, Debug)]
pub struct StoredLabel {
    space: &'static KeySpace,
    operation: &'static str,
    key: [u8; KEY_BYTES_MAX],
    key_len: u8,
    is_truncated: bool,
}

impl StoredLabel {
    pub(super) fn new(label: Label<'_>) -> StoredLabel {
        let Label { space, operation, key } = label;
        let mut stored = StoredLabel {
            space,
            operation,
            key: [0; KEY_BYTES_MAX],
            key_len: 0,
            is_truncated: false,
        };
        stored.set_key(space, key);
        stored
    }

    pub(super) fn set_key(&mut self, space: &'static KeySpace, key: &[u8]) {
        let len = key.len().min(KEY_BYTES_MAX);
        self.space = space;
        self.key[..len].copy_from_slice(&key[..len]);
        self.key_len = len as u8;
        self.is_truncated = len < key.len();
    }

    pub fn space(&self) -> &'static KeySpace {
        self.space
    }

    pub fn operation(&self) -> &'static str {
        self.operation
    }

    /// The key as text that is safe to print. A truncated key ends with `...`.
    pub fn key_text(&self) -> String {
        let text = escape(&self.key[..usize::from(self.key_len)]);
        if self.is_truncated { text + "..." } else { text }
    }
}

/// Converts a client's bytes to text without control characters, quotation marks or characters that
/// change the direction of text. Different bytes yield different texts.
pub(super) fn escape(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                '\'' => text.push(character),
                _ => text.extend(character.escape_debug()),
            }
        }
        for byte in chunk.invalid() {
            write!(text, "\\x{byte:02x}").expect("writing to a string cannot fail");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    static KEYS: KeySpace = KeySpace { protocol: "toy", kind: "key" };

    #[test]
    fn escaped_text_cannot_control_a_terminal_or_forge_a_log_line() {
        assert_eq!(escape("/jos\u{e9}'s".as_bytes()), "/jos\u{e9}'s");
        assert_eq!(escape(b"a\n\"\\\x1b[2J\xff"), r#"a\n\"\\\u{1b}[2J\xff"#);
        assert_eq!(escape("\u{9b}\u{202e}".as_bytes()), r"\u{9b}\u{202e}");
    }

    #[test]
    fn a_long_key_is_truncated() {
        let label = StoredLabel::new(KEYS.label("put", &[b'k'; 1000]));
        assert_eq!(label.key_text(), "k".repeat(KEY_BYTES_MAX) + "...");
    }
}
