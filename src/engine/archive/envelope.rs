//! Compresses an object, and protects it with a checksum or with encryption.
//!
//! ```text
//! object  = "QARC", the archive's id u128, a salt of 32 bytes, content, a tag of 16 bytes
//! content = length u32, an LZ4 block
//! ```
//! Without a key, the tag is an XXH3 checksum. With a key, the content is encrypted with
//! AES-256-GCM, under a key that HKDF derives for this object. Either tag also covers the id and
//! the object's name, so an object is valid in one place only. The salt is random, so an archiver
//! can tell its own object from another one with the same content.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use quorate_base::checksum::Hasher;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::hmac;

const MAGIC: &[u8; 4] = b"QARC";
const SALT_BYTES: usize = 32;
const TAG_BYTES: usize = 16;
const KEY_BYTES_MIN: usize = 32;

/// No object is larger than this, before or after its compression.
pub const OBJECT_BYTES_MAX: usize = 16 << 20;

/// The secret that encrypts an archive.
#[derive(Clone)]
pub struct Key(Vec<u8>);

impl Key {
    /// Reads a file, and ignores white space at its ends.
    pub fn read(path: &Path) -> Result<Key> {
        let bytes =
            std::fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
        let secret = bytes.trim_ascii();
        ensure!(
            secret.len() >= KEY_BYTES_MIN,
            "{}: a key needs at least {KEY_BYTES_MIN} random bytes; create one with `openssl rand \
             -hex 32`",
            path.display()
        );
        Ok(Key(secret.to_vec()))
    }

    /// A value by which an archive recognizes this key.
    pub(crate) fn fingerprint(&self, archive_id: u128) -> String {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &self.0);
        let tag = hmac::sign(&key, &archive_id.to_le_bytes());
        tag.as_ref()[..16].iter().map(|byte| format!("{byte:02x}")).collect()
    }
}

/// Why an object cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Defect {
    #[error("is missing")]
    Missing,
    #[error("is damaged, or was renamed")]
    Damaged,
    #[error("does not belong to this archive")]
    Foreign,
}

#[derive(Clone)]
pub struct Envelope {
    pub archive_id: u128,
    pub key: Option<Key>,
}

impl Envelope {
    pub fn seal(&self, name: &str, bytes: &[u8]) -> Vec<u8> {
        let id = self.archive_id.to_le_bytes();
        let salt: [u8; SALT_BYTES] = quorate_runtime::random_bytes();
        let context = Context { id, salt, name };

        let mut content = lz4_flex::block::compress_prepend_size(bytes);
        let tag = match &self.key {
            Some(key) => context.encrypt(key, &mut content),
            None => context.checksum(&content),
        };
        [MAGIC, &id[..], &salt, &content, &tag].concat()
    }

    pub fn open(&self, name: &str, object: &mut [u8]) -> Result<Vec<u8>, Defect> {
        let id = self.archive_id.to_le_bytes();
        let expected_header = [&MAGIC[..], &id].concat();
        let (header, rest) =
            object.split_at_mut_checked(expected_header.len()).ok_or(Defect::Damaged)?;
        if *header != *expected_header {
            return Err(Defect::Foreign);
        }

        let (&mut salt, body) = rest.split_first_chunk_mut().ok_or(Defect::Damaged)?;
        let context = Context { id, salt, name };
        let content = match &self.key {
            Some(key) => context.decrypt(key, body),
            None => context.verify(body),
        };
        content.and_then(decompress).ok_or(Defect::Damaged)
    }
}

/// What the tag of an object covers beside its content.
struct Context<'a> {
    id: [u8; 16],
    salt: [u8; SALT_BYTES],
    name: &'a str,
}

impl Context<'_> {
    fn checksum(&self, content: &[u8]) -> [u8; TAG_BYTES] {
        let mut hasher = Hasher::default();
        for part in [&self.id[..], &self.salt, self.name.as_bytes(), content] {
            hasher.update(part);
        }
        hasher.digest().to_le_bytes()
    }

    fn verify<'b>(&self, body: &'b [u8]) -> Option<&'b [u8]> {
        let (content, tag) = body.split_last_chunk()?;
        (self.checksum(content) == *tag).then_some(content)
    }

    /// The key encrypts a single object, so the nonce can be constant.
    fn key_and_nonce(&self, key: &Key) -> (LessSafeKey, Nonce) {
        let secret = Salt::new(HKDF_SHA256, &self.salt).extract(&key.0);
        let info = [&self.id, self.name.as_bytes()];
        let key = secret.expand(&info, &AES_256_GCM).expect("HKDF can produce one key");
        (LessSafeKey::new(UnboundKey::from(key)), Nonce::assume_unique_for_key([0; 12]))
    }

    fn encrypt(&self, key: &Key, content: &mut [u8]) -> [u8; TAG_BYTES] {
        let (key, nonce) = self.key_and_nonce(key);
        let tag = key.seal_in_place_separate_tag(nonce, Aad::empty(), content);
        tag.expect("an object is small enough").as_ref().try_into().expect("GCM's tags are as long")
    }

    fn decrypt<'b>(&self, key: &Key, body: &'b mut [u8]) -> Option<&'b [u8]> {
        let (key, nonce) = self.key_and_nonce(key);
        Some(key.open_in_place(nonce, Aad::empty(), body).ok()?)
    }
}

fn decompress(content: &[u8]) -> Option<Vec<u8>> {
    let (length, block) = lz4_flex::block::uncompressed_size(content).ok()?;
    let mut bytes = (length <= OBJECT_BYTES_MAX).then(|| vec![0; length])?;
    (lz4_flex::block::decompress_into(block, &mut bytes).ok()? == length).then_some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_change_of_an_object_or_of_its_place_is_detected() {
        let text = b"a secret value, a secret value";
        for key in [None, Some(Key(vec![7; 32]))] {
            let envelope = Envelope { archive_id: 1, key: key.clone() };
            let object = envelope.seal("log/1", text);
            assert_eq!(envelope.open("log/1", &mut object.clone()).unwrap(), text);
            assert_eq!(object.windows(6).any(|bytes| bytes == b"secret"), key.is_none());

            assert_eq!(envelope.open("log/2", &mut object.clone()), Err(Defect::Damaged));
            let other = Envelope { archive_id: 2, key };
            assert_eq!(other.open("log/1", &mut object.clone()), Err(Defect::Foreign));

            for position in 0..object.len() {
                let mut changed = object.clone();
                assert!(envelope.open("log/1", &mut changed.clone()[..position]).is_err());
                changed[position] ^= 1;
                assert!(envelope.open("log/1", &mut changed).is_err());
            }
        }
    }
}
