//! Validates paths and converts them to table keys.
//!
//! A znode's key is its parent's path, a zero byte, and its name. The root's parent is the empty
//! path. Paths contain no zero bytes, so keys are unique and siblings are adjacent. A znode's
//! descendants form two ranges of keys: its children, and the keys that start with its path and a
//! slash.

/// Writes the table key of a path into `key`. The key is the path with its last slash replaced by a
/// zero byte. The path must be empty or start with a slash, and `key` must have the path's length,
/// or length 1 for the empty path.
pub fn fill_key(path: &[u8], key: &mut [u8]) {
    if let Some(slash) = path.iter().rposition(|&b| b == b'/') {
        key.copy_from_slice(path);
        key[slash] = 0;
    } else {
        key.copy_from_slice(&[0]);
    }
}

/// Splits a path into parent and name. "/a/b" gives "/a" and "b", and "/a" gives "" and "a". The
/// root gives two empty strings.
pub fn split(path: &[u8]) -> (&[u8], &[u8]) {
    match path.iter().rposition(|&b| b == b'/') {
        Some(index) => (&path[..index], &path[index + 1..]),
        None => (b"", b""),
    }
}

/// Converts a table key back to the znode's path.
pub fn key_to_path(key: &[u8], out: &mut Vec<u8>) {
    out.clear();
    let index = key.iter().position(|&b| b == 0).expect("every key has its zero byte");
    out.extend_from_slice(&key[..index]);
    out.push(b'/');
    out.extend_from_slice(&key[index + 1..]);
}

/// Like `key_to_path`, but allocates the path.
pub fn key_to_new_path(key: &[u8]) -> Vec<u8> {
    let mut path = Vec::new();
    key_to_path(key, &mut path);
    path
}

/// The prefix of the keys of a znode's children.
pub fn children_prefix(path: &[u8]) -> Vec<u8> {
    [if is_root(path) { &[] } else { path }, &[0]].concat()
}

/// The prefixes of the keys of a znode's descendants. Scanning them in this order visits each znode
/// after its parent.
pub fn descendant_prefixes(path: &[u8]) -> Vec<Vec<u8>> {
    if is_root(path) {
        vec![Vec::new()]
    } else {
        vec![children_prefix(path), [path, b"/"].concat()]
    }
}

/// Whether a path names the root. ZooKeeper accepts both "" and "/".
pub fn is_root(path: &[u8]) -> bool {
    path.is_empty() || path == b"/"
}

/// Whether this is a built-in znode, which clients cannot delete.
pub fn is_builtin(path: &[u8]) -> bool {
    matches!(path, b"/" | b"/zookeeper" | b"/zookeeper/quota" | b"/zookeeper/config")
}

/// Whether a write may use this path.
pub fn is_valid(path: &[u8]) -> bool {
    if path == b"/" {
        return true;
    }
    if path.first() != Some(&b'/') {
        return false;
    }
    // Fast path: printable ASCII needs no UTF-8 decoding.
    if path.iter().all(|&b| (0x20..0x7f).contains(&b)) {
        return path[1..].split(|&b| b == b'/').all(is_valid_name);
    }
    let Ok(text) = std::str::from_utf8(path) else { return false };
    text.chars().all(is_allowed_char) && path[1..].split(|&b| b == b'/').all(is_valid_name)
}

fn is_valid_name(name: &[u8]) -> bool {
    !matches!(name, b"" | b"." | b"..")
}

/// Whether a path may contain this character. ZooKeeper checks UTF-16 code units, so it also
/// rejects every character that needs a surrogate pair.
fn is_allowed_char(c: char) -> bool {
    !matches!(c as u32, 0..=0x1f | 0x7f..=0x9f | 0xd800..=0xf8ff | 0xfff0..)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_well_formed_paths_are_valid() {
        for path in ["/", "/a", "/a/b.c", "/a/...", "/a/-", "/\u{e4}/\u{4e2d}", "/a b"] {
            assert!(is_valid(path.as_bytes()), "{path:?}");
        }
        let malformed_paths = ["", "a", "/a/", "//", "/a//b", "/.", "/a/..", "/a/../b"];
        let forbidden_characters =
            ["/a\0", "/a\u{1}", "/\u{7f}", "/\u{85}", "/\u{e000}", "/\u{fff0}", "/\u{1f600}"];
        for path in malformed_paths.into_iter().chain(forbidden_characters) {
            assert!(!is_valid(path.as_bytes()), "{path:?}");
        }
        assert!(!is_valid(b"/\xff"));
    }

    #[test]
    fn keys_round_trip_and_keep_children_together() {
        let mut keys = Vec::new();
        for path in ["/", "/a", "/a/b", "/a/b/c", "/a-b", "/a-b/c", "/a/c"] {
            let mut key = vec![1; path.len()];
            fill_key(path.as_bytes(), &mut key);
            assert_eq!(key_to_new_path(&key), path.as_bytes());
            keys.push(key);
        }
        keys.sort();
        let sorted_keys: Vec<_> =
            keys.iter().map(|k| String::from_utf8_lossy(k).replace('\0', "|")).collect();
        assert_eq!(sorted_keys, ["|", "|a", "|a-b", "/a|b", "/a|c", "/a-b|c", "/a/b|c"]);
    }
}
