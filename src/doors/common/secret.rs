//! Compares secrets.

use ring::digest;

/// Whether a client has presented the secret. An empty secret matches nothing. Digests are compared, so that the time reveals
/// nothing about the secret.
pub fn matches(secret: &str, presented: &str) -> bool {
    let hash = |text: &str| digest::digest(&digest::SHA256, text.as_bytes());
    !presented.is_empty() && hash(secret).as_ref() == hash(presented).as_ref()
}
