//! Parses JSON Web Tokens (RFC 7519) and verifies signatures with public keys, for the etcd and
//! Consul doors.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use quorate_base::meter::{Meter, Rate};
use ring::signature::{self, UnparsedPublicKey, VerificationAlgorithm};
use serde_json::Value;

/// The work of decoding a token whose JSON consists of small values.
const TOKEN_BYTE: Rate = Rate::units(32);

/// The supported public-key algorithms, by their `alg` names.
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

/// Extracts the raw public key from a DER-encoded `SubjectPublicKeyInfo`.
pub fn public_key(key_info: &[u8]) -> Option<Vec<u8>> {
    let key = yasna::parse_der(key_info, |reader| {
        reader.read_sequence(|fields| {
            let _algorithm = fields.next().read_der()?;
            fields.next().read_bitvec_bytes()
        })
    });
    key.ok().map(|(bytes, _)| bytes)
}

/// Converts an ECDSA signature from DER to the JWT format: two numbers, each padded to `width`
/// bytes.
pub fn fixed_width_signature(der: &[u8], width: usize) -> Option<Vec<u8>> {
    let integers = yasna::parse_der(der, |reader| {
        reader.collect_sequence_of(|number| number.read_bigint_bytes())
    })
    .ok()?;
    let mut out = Vec::new();
    for (number, _) in &integers {
        let number = &number[number.len().saturating_sub(width)..]; // Strip DER's leading zero.
        out.resize(out.len() + width - number.len(), 0);
        out.extend_from_slice(number);
    }
    Some(out)
}

/// A parsed JSON Web Token whose signature has not been verified.
pub struct Token<'a> {
    /// The `alg` field of the header. The field is untrusted, so the caller must check that it
    /// names an expected algorithm.
    pub algorithm: String,
    pub claims: Value,
    /// The part of the token that the signature covers.
    pub signing_input: &'a [u8],
    pub signature: Vec<u8>,
}

impl<'a> Token<'a> {
    /// Returns `None` only for a malformed token, and never because the meter is exhausted.
    pub fn parse(bytes: &'a [u8], meter: &Meter) -> Option<Token<'a>> {
        meter.charge_each(TOKEN_BYTE, bytes.len());

        let (signing_input, signature) = std::str::from_utf8(bytes).ok()?.rsplit_once('.')?;
        let (header, claims) = signing_input.split_once('.')?;
        let decode_json =
            |text| serde_json::from_slice::<Value>(&URL_SAFE_NO_PAD.decode(text).ok()?).ok();
        Some(Token {
            algorithm: decode_json(header)?["alg"].as_str()?.into(),
            claims: decode_json(claims)?,
            signing_input: signing_input.as_bytes(),
            signature: URL_SAFE_NO_PAD.decode(signature).ok()?,
        })
    }

    /// Verifies the signature. `key` must come from `public_key`.
    pub fn is_signed_by(&self, key: &[u8]) -> bool {
        let algorithm = ALGORITHMS.iter().find(|(name, _)| *name == self.algorithm);
        algorithm.is_some_and(|(_, algorithm)| {
            UnparsedPublicKey::new(*algorithm, key)
                .verify(self.signing_input, &self.signature)
                .is_ok()
        })
    }
}
