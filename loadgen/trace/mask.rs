//! Replaces names, ids and values by keyed hashes.

use ring::hmac;

use crate::record::{Name, Value};

/// The number of letters of a hash. Each has five bits.
const HASH_LEN: usize = 10;
const ALPHABET: &[u8; 32] = b"abcdefghijklmnopqrstuvwxyz234567";
/// A deeper part of a key counts as one segment, so that no key is expensive.
pub(crate) const LEVELS_MAX: usize = 32;

/// Translates the names in a server's reply into those of the trace.
pub trait Names {
    fn key(&self, key: &[u8]) -> Name;
    fn id(&self, id: &[u8]) -> Name;

    /// Like `id`, for a ZooKeeper session's id that is followed by its password.
    fn session(&self, id_and_password: &[u8]) -> Name {
        self.id(id_and_password)
    }
}

/// The trace does not contain the secret, so its readers cannot compute the hash of a name.
pub struct Masker {
    secret: hmac::Key,
    /// The number of leading segments of each key that stay readable.
    kept_levels: usize,
}

impl Masker {
    /// With this number of kept levels, all names stay readable. Ids and values never do.
    pub const ALL_LEVELS: usize = usize::MAX;

    pub fn new(secret: &[u8; 32], kept_levels: usize) -> Masker {
        Masker { secret: hmac::Key::new(hmac::HMAC_SHA256, secret), kept_levels }
    }

    fn hash(&self, context: &[u8; 8], bytes: &[u8]) -> [u8; 8] {
        let mut hasher = hmac::Context::with_key(&self.secret);
        hasher.update(context);
        hasher.update(bytes);
        *hasher.sign().as_ref().first_chunk().expect("a hash has 32 bytes")
    }

    /// Masks a name without a hierarchy.
    pub(crate) fn label(&self, label: &[u8]) -> Name {
        if self.kept_levels == Masker::ALL_LEVELS || label.is_empty() {
            return label.to_vec();
        }

        let mut name = Vec::new();
        put_hash(&mut name, self.hash(b"label...", label), label.len());
        name
    }

    pub(crate) fn value(&self, value: &[u8]) -> Value {
        let [low, high, ..] = self.hash(b"value...", value);
        Value { len: value.len() as u32, tag: u16::from_le_bytes([low, high]) }
    }
}

impl Names for Masker {
    /// Replaces each segment between slashes. Its hash also covers the segments before it, so equal
    /// names under different parents look different.
    fn key(&self, key: &[u8]) -> Name {
        if self.kept_levels == Masker::ALL_LEVELS {
            return key.to_vec();
        }

        let mut name = Vec::with_capacity(2 * key.len());
        let mut parent_hash = *b"key.....";
        let mut level = 0;
        for (index, segment) in key.splitn(LEVELS_MAX, |&byte| byte == b'/').enumerate() {
            if index > 0 {
                name.push(b'/');
            }
            if segment.is_empty() {
                continue;
            }

            level += 1;
            parent_hash = self.hash(&parent_hash, segment);
            if level <= self.kept_levels && index + 1 < LEVELS_MAX {
                name.extend_from_slice(segment);
            } else {
                put_hash(&mut name, parent_hash, segment.len());
            }
        }
        name
    }

    /// An id can be a credential. ZooKeeper derives a session's password from its id.
    fn id(&self, id: &[u8]) -> Name {
        let mut name = vec![b'#'];
        put_hash(&mut name, self.hash(b"id......", id), 0);
        name
    }

    fn session(&self, id_and_password: &[u8]) -> Name {
        self.id(id_and_password.get(..8).unwrap_or_default())
    }
}

/// Appends the hash, and pads it to the length of the original.
fn put_hash(name: &mut Name, hash: [u8; 8], original_len: usize) {
    let bits = u64::from_le_bytes(hash);
    name.extend((0..HASH_LEN).map(|index| ALPHABET[(bits >> (5 * index)) as usize % 32]));
    name.resize(name.len() + original_len.saturating_sub(HASH_LEN), b'0');
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mask(secret: u8, kept_levels: usize, key: &str) -> String {
        String::from_utf8(Masker::new(&[secret; 32], kept_levels).key(key.as_bytes())).unwrap()
    }

    #[test]
    fn a_masked_key_keeps_its_hierarchy_and_the_length_of_long_segments() {
        let parent = mask(1, 0, "/registry/configuration-maps/");
        let child = mask(1, 0, "/registry/configuration-maps/a");

        assert!(child.starts_with(&parent) && !child.contains("registry"), "{child}");
        assert_eq!(Vec::from_iter(child.split('/').map(str::len)), [0, 10, 18, 10]);
    }

    #[test]
    fn a_hash_depends_on_the_secret_and_on_the_parent() {
        assert_ne!(mask(1, 0, "a"), mask(2, 0, "a"));
        assert_ne!(mask(1, 0, "a/x")[11..], mask(1, 0, "b/x")[11..]);
    }

    #[test]
    fn only_the_kept_levels_stay_readable() {
        let key = mask(1, 2, "/registry/pods/secret");
        assert!(key.starts_with("/registry/pods/") && !key.contains("secret"), "{key}");

        let deep_key = mask(1, 1, &format!("{}a/secret", "/".repeat(LEVELS_MAX)));
        assert!(!deep_key.contains("secret"), "{deep_key}");
    }
}
