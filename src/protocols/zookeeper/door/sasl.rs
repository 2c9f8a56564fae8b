//! SASL logins with DIGEST-MD5 (RFC 2831), as ZooKeeper clients use them.
//!
//! ```text
//! empty token    ──▶
//!                ◀──  challenge: realm, nonce
//! response: the user name, and a hash of the password and both nonces
//!                ──▶
//!                ◀──  rspauth: the server knows the password, too
//! ```

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use md5::{Digest, Md5};
use ring::hmac;

use super::auth::constant_time_eq;

/// The SASL realm and service name that all ZooKeeper servers use.
const REALM: &str = "zk-sasl-md5";
const SERVICE: &str = "zookeeper/zk-sasl-md5";

/// The maximum size in bytes of a client's response to the challenge.
const RESPONSE_MAX: usize = 4096;

/// The users who may log in.
pub struct Users {
    passwords: BTreeMap<String, String>,
    /// The secret key from which nonces are derived.
    nonce_key: hmac::Key,
    nonce_counter: AtomicU64,
}

/// A successful login: the user name and the server's final message.
#[derive(Debug, PartialEq, Eq)]
pub struct SaslSuccess {
    pub user: String,
    pub reply: Vec<u8>,
}

impl Users {
    pub fn new(passwords: BTreeMap<String, String>, random: fn() -> u64) -> Users {
        let nonce_key: Vec<u8> = (0..4).flat_map(|_| random().to_le_bytes()).collect();
        Users {
            passwords,
            nonce_key: hmac::Key::new(hmac::HMAC_SHA256, &nonce_key),
            nonce_counter: AtomicU64::new(0),
        }
    }

    /// Returns a unique, unpredictable nonce.
    pub fn nonce(&self) -> String {
        let counter = self.nonce_counter.fetch_add(1, Ordering::Relaxed);
        hex::encode(&hmac::sign(&self.nonce_key, &counter.to_le_bytes()).as_ref()[..20])
    }

    /// Verifies a client's response to the challenge with this nonce. The error text is meant for
    /// the log.
    pub fn verify(&self, nonce: &str, response: &[u8]) -> Result<SaslSuccess, &'static str> {
        let directives = parse_directives(response).ok_or("malformed response")?;
        let get_directive = |key| directives.get(key).map(String::as_str);
        let realm = get_directive("realm").unwrap_or_default();
        let (Some(user), Some(cnonce), Some(uri), Some(client_digest)) = (
            get_directive("username"),
            get_directive("cnonce"),
            get_directive("digest-uri"),
            get_directive("response"),
        ) else {
            return Err("the response lacks a required field");
        };

        if get_directive("nonce") != Some(nonce) || get_directive("nc") != Some("00000001") {
            return Err("a response to another challenge");
        }
        if !["", REALM].contains(&realm) || !uri.eq_ignore_ascii_case(SERVICE) {
            return Err("a response for another service");
        }
        if !matches!(get_directive("qop"), None | Some("auth")) {
            return Err("SASL integrity and encryption are not supported");
        }

        let password = self.passwords.get(user).ok_or("no such user")?;
        let secret = [
            encode_latin1(user),
            b":".to_vec(),
            encode_latin1(realm),
            b":".to_vec(),
            encode_latin1(password),
        ]
        .concat();
        let mut ha1 = [&Md5::digest(&secret)[..], format!(":{nonce}:{cnonce}").as_bytes()].concat();
        if let Some(authzid) = get_directive("authzid") {
            ha1.extend_from_slice(format!(":{authzid}").as_bytes());
        }
        let ha1 = hex::encode(Md5::digest(&ha1));

        let compute_digest = |method: &str| {
            let ha2 = hex::encode(Md5::digest(format!("{method}:{uri}")));
            hex::encode(Md5::digest(format!("{ha1}:{nonce}:00000001:{cnonce}:auth:{ha2}")))
        };
        if !constant_time_eq(compute_digest("AUTHENTICATE").as_bytes(), client_digest.as_bytes()) {
            return Err("a wrong password");
        }

        Ok(SaslSuccess {
            user: user.to_owned(),
            reply: format!("rspauth={}", compute_digest("")).into_bytes(),
        })
    }
}

/// Builds the challenge, which is the server's first message in a login.
pub fn challenge(nonce: &str) -> String {
    format!("realm=\"{REALM}\",nonce=\"{nonce}\",charset=utf-8,algorithm=md5-sess")
}

/// Parses a list like `key=value, key="value"`, with backslash escapes inside quotes. Returns
/// `None` if it is malformed.
fn parse_directives(response: &[u8]) -> Option<BTreeMap<String, String>> {
    let text = std::str::from_utf8(response).ok().filter(|text| text.len() <= RESPONSE_MAX)?;
    let mut directives = BTreeMap::new();
    let mut rest = text.trim();
    while !rest.is_empty() {
        let (key, tail) = rest.split_once('=')?;
        let mut value = String::new();
        rest = match tail.strip_prefix('"') {
            None => {
                let end = tail.find(',').unwrap_or(tail.len());
                value.push_str(tail[..end].trim());
                &tail[end..]
            }
            Some(quoted) => {
                let mut chars = quoted.char_indices();
                let end = loop {
                    match chars.next()? {
                        (index, '"') => break index,
                        (_, '\\') => value.push(chars.next()?.1),
                        (_, ch) => value.push(ch),
                    }
                };
                &quoted[end + 1..]
            }
        };

        // Reject duplicate keys.
        if directives.insert(key.trim().to_ascii_lowercase(), value).is_some() {
            return None;
        }

        rest = rest.trim_start();
        rest = if rest.is_empty() { rest } else { rest.strip_prefix(',')?.trim_start() };
    }
    Some(directives)
}

/// Encodes text for hashing: in ISO 8859-1 if possible, otherwise in UTF-8.
fn encode_latin1(text: &str) -> Vec<u8> {
    let bytes: Option<Vec<u8>> =
        text.chars().map(|char| u8::try_from(u32::from(char)).ok()).collect();
    bytes.unwrap_or_else(|| text.as_bytes().to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directives_are_read_with_their_quotes() {
        let directives = parse_directives(br#"username="a\"b, c", NC=1 , empty="" "#).unwrap();
        assert_eq!(["username", "nc", "empty"].map(|key| &directives[key]), ["a\"b, c", "1", ""]);
        for text in ["x", "a=1,a=2", "a=\"1", "a=\"1\"b=2", "a=\"\\"] {
            assert_eq!(parse_directives(text.as_bytes()), None, "{text}");
        }
        assert_eq!(parse_directives(&[0xff, b'=']), None);
    }
}
