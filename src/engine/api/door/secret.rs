//! Compares secrets without leaking them through timing.

use ring::digest;

/// Whether `candidate` equals the secret. An empty secret matches nothing. The function compares
/// digests, so that timing reveals nothing about the secret.
pub fn matches(secret: &str, candidate: &str) -> bool {
    let hash = |text: &str| digest::digest(&digest::SHA256, text.as_bytes());
    !candidate.is_empty() && hash(secret).as_ref() == hash(candidate).as_ref()
}
