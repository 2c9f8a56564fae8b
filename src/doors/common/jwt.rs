//! Parses JSON Web Tokens (RFC 7519) and verifies signatures with public keys, for the etcd and Consul doors.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use quorate_base::der;
use ring::signature::{self, UnparsedPublicKey, VerificationAlgorithm};
use serde_json::Value;

/// The algorithms that use a pair of keys, by their names in a token's header.
pub static ALGORITHMS: [(&str, &dyn VerificationAlgorithm); 9] = [
    ("RS256", &signature::RSA_PKCS1_2048_8192_SHA256),
    ("RS384", &signature::RSA_PKCS1_2048_8192_SHA384),
    ("RS512", &signature::RSA_PKCS1_2048_8192_SHA512),
    ("PS256", &signature::RSA_PSS_2048_8192_SHA256),
    ("PS384", &signature::RSA_PSS_2048_8192_SHA384),
    ("PS512", &signature::RSA_PSS_2048_8192_SHA512),
    ("ES256", &signature::ECDSA_P256_SHA256_FIXED),
    ("ES384", &signature::ECDSA_P384_SHA384_FIXED),
    ("EdDSA", &signature::ED25519),
];

/// Extracts the raw public key from a `SubjectPublicKeyInfo`.
pub fn public_key(info: &[u8]) -> Option<Vec<u8>> {
    let (_, mut parts) = der::take(&mut &info[..])?;
    der::take(&mut parts)?;
    let (_, bits) = der::take(&mut parts)?;
    Some(bits.get(1..)?.to_vec())
}

/// A token that has not been verified.
pub struct Token<'a> {
    /// The algorithm that the token names. Check that it is an expected one: the token must not choose it.
    pub algorithm: String,
    pub claims: Value,
    /// The part of the token that the signature covers.
    pub signed: &'a [u8],
    pub signature: Vec<u8>,
}

impl Token<'_> {
    pub fn parse(bytes: &[u8]) -> Option<Token<'_>> {
        let (signed, signature) = std::str::from_utf8(bytes).ok()?.rsplit_once('.')?;
        let (head, claims) = signed.split_once('.')?;
        let json = |text| serde_json::from_slice::<Value>(&URL_SAFE_NO_PAD.decode(text).ok()?).ok();
        Some(Token {
            algorithm: json(head)?["alg"].as_str()?.into(),
            claims: json(claims)?,
            signed: signed.as_bytes(),
            signature: URL_SAFE_NO_PAD.decode(signature).ok()?,
        })
    }

    /// `key` is a result of `public_key`.
    pub fn is_signed_by(&self, key: &[u8]) -> bool {
        let algorithm = ALGORITHMS.iter().find(|(name, _)| *name == self.algorithm);
        algorithm.is_some_and(|(_, algorithm)| {
            UnparsedPublicKey::new(*algorithm, key).verify(self.signed, &self.signature).is_ok()
        })
    }
}
