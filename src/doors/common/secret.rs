//! Compares secrets.

use ring::digest;

/// Whether `presented` equals the secret. An empty secret matches nothing. Compares digests, so that timing reveals nothing about
/// the secret.
pub fn matches(secret: &str, presented: &str) -> bool {
    let hash = |text: &str| digest::digest(&digest::SHA256, text.as_bytes());
    !presented.is_empty() && hash(secret).as_ref() == hash(presented).as_ref()
}
