//! The scanner that looks for the fixture's secrets in responses.

use anyhow::{Result, bail};
use base64::prelude::{BASE64_STANDARD, Engine};
use quorate_codecs::protobuf::put_varint;
use regex::bytes::Regex;

use super::roles::{self, Role, SECRET, TENANT_SECRET};

/// A scanner keeps this many bytes of earlier input, so that it finds a secret that arrives in two
/// parts.
const OVERLAP_BYTES: usize = 160;

/// Finds the secrets that one role must not receive.
pub struct Scanner(Regex);

impl Scanner {
    pub fn new(role: Role) -> Scanner {
        let lease = roles::HIDDEN_LEASE;
        let mut varint = Vec::new();
        put_varint(&mut varint, lease);
        let mut texts = vec![SECRET.into(), lease.to_string(), roles::SUPER_DIGEST.into()];
        // The bcrypt hashes of all users start with the same salt, so this prefix finds any of
        // them.
        texts.push(roles::password_hash("")[..28].into());
        texts.push(roles::digest(&Role::Owner.account()));
        if role != Role::Tenant {
            texts.push(TENANT_SECRET.into());
        }
        let binary_lease_ids = [varint, lease.to_le_bytes().into(), lease.to_be_bytes().into()];
        let encoded_secrets = texts
            .into_iter()
            .map(String::into_bytes)
            .chain(binary_lease_ids)
            .flat_map(|secret| encodings(&secret));
        let to_regex_literal =
            |bytes: Vec<u8>| bytes.iter().map(|byte| format!(r"\x{byte:02x}")).collect::<String>();
        let pattern =
            format!("(?-u){}", encoded_secrets.map(to_regex_literal).collect::<Vec<_>>().join("|"));
        Scanner(Regex::new(&pattern).expect("a list of literals is a valid pattern"))
    }

    pub fn matches(&self, bytes: &[u8]) -> bool {
        self.0.is_match(bytes)
    }

    /// If `input` contains a secret, returns an error that quotes the surrounding text. Otherwise
    /// keeps only the last `OVERLAP_BYTES` bytes of `input`, for the next scan.
    pub fn scan(&self, input: &mut Vec<u8>) -> Result<()> {
        if let Some(hit) = self.0.find(input) {
            let context = hit.start().saturating_sub(60)..input.len().min(hit.end() + 40);
            bail!("{}", input[context].escape_ascii());
        }
        input.drain(..input.len().saturating_sub(OVERLAP_BYTES));
        Ok(())
    }
}

/// Returns the forms in which a secret can appear: verbatim, in hexadecimal, and in base64 at each
/// of the three alignments.
fn encodings(secret: &[u8]) -> Vec<Vec<u8>> {
    let hex: String = secret.iter().map(|byte| format!("{byte:02x}")).collect();
    let base64 =
        (0..3).map(|skip| BASE64_STANDARD.encode(secret[skip..].as_chunks::<3>().0.as_flattened()));
    base64
        .chain([hex.to_uppercase(), hex])
        .map(String::into_bytes)
        .chain([secret.to_vec()])
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_is_found_in_base64_at_every_offset_and_across_reads() {
        let scanner = Scanner::new(Role::Tenant);
        for offset in 300..303 {
            let text = BASE64_STANDARD.encode("x".repeat(offset) + SECRET + "more");
            let mut input = Vec::new();
            let is_found = text.bytes().any(|byte| {
                input.push(byte);
                scanner.scan(&mut input).is_err()
            });
            assert!(is_found, "offset {offset}");
        }
        assert!(!scanner.matches(TENANT_SECRET.as_bytes()));
        assert!(Scanner::new(Role::Guest).matches(TENANT_SECRET.as_bytes()));
    }
}
