//! JSON Web Tokens (RFC 7519), compatible with etcd's. A token holds a user name, the auth revision
//! at login and an expiry time. Any holder of the signing key can issue tokens.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use quorate_api::Meter;
use quorate_base::parse_duration;
use quorate_codecs::jwt::{Token, fixed_width_signature, public_key};
use ring::hmac;
use rustls::SignatureScheme;
use rustls::crypto::ring::sign::any_supported_type;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, SubjectPublicKeyInfoDer};
use rustls::server::ParsedCertificate;
use rustls::sign::SigningKey;
use serde_json::{Value, json};

/// The parsed form of `jwt,sign-method=RS256,pub-key=FILE,priv-key=FILE,ttl=5m`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JwtOptions {
    method: &'static str,
    pub public_key_path: Option<PathBuf>,
    pub private_key_path: Option<PathBuf>,
    ttl_s: u64,
}

/// An invalid option or key.
#[derive(Debug, thiserror::Error)]
pub enum JwtError {
    #[error("{0:?} is neither simple nor jwt,sign-method=METHOD,...")]
    UnknownTokenKind(String),
    #[error("unknown option {0:?}; use sign-method, pub-key, priv-key or ttl")]
    UnknownOption(String),
    #[error(
        "unknown sign-method {:?}; use one of {}",
        .0,
        Vec::from_iter(method_names()).join(", ")
    )]
    UnknownMethod(String),
    #[error("invalid ttl {0:?}; use a duration such as 5m")]
    InvalidTtl(String),
    #[error("sign-method is missing; add sign-method=RS256, for example")]
    MissingMethod,
    #[error("priv-key is missing; set it to the file with the signing key")]
    MissingPrivateKey,
    #[error("priv-key cannot be read: {0}")]
    UnreadablePrivateKey(pem::Error),
    #[error("priv-key is not supported: {0}")]
    UnsupportedPrivateKey(rustls::Error),
    #[error("priv-key is not a key for {0}")]
    WrongKeyType(&'static str),
    #[error("pub-key cannot be read; expected BEGIN PUBLIC KEY or BEGIN CERTIFICATE")]
    UnreadablePublicKey,
    #[error("pub-key does not match priv-key")]
    KeyMismatch,
}

/// Signs and verifies tokens.
pub struct Jwt {
    method: &'static str,
    key: Key,
    ttl_s: u64,
    /// Returns the wall-clock time in milliseconds.
    clock: fn() -> u64,
}

enum Key {
    Secret(hmac::Key),
    Pair { public_key: Vec<u8>, private_key: Option<(Arc<dyn SigningKey>, SignatureScheme)> },
}

#[derive(Debug, PartialEq, Eq)]
pub struct Claims {
    pub username: String,
    pub revision: u64,
    expires_s: u64,
}

const DEFAULT_TTL_S: u64 = 300;

/// The work of verifying and of creating a signature with a key pair.
const VERIFY_COST: usize = 64 << 10;
const SIGN_COST: usize = 16 * VERIFY_COST;

static ASYMMETRIC_METHODS: [(&str, SignatureScheme); 9] = [
    ("RS256", SignatureScheme::RSA_PKCS1_SHA256),
    ("RS384", SignatureScheme::RSA_PKCS1_SHA384),
    ("RS512", SignatureScheme::RSA_PKCS1_SHA512),
    ("PS256", SignatureScheme::RSA_PSS_SHA256),
    ("PS384", SignatureScheme::RSA_PSS_SHA384),
    ("PS512", SignatureScheme::RSA_PSS_SHA512),
    ("ES256", SignatureScheme::ECDSA_NISTP256_SHA256),
    ("ES384", SignatureScheme::ECDSA_NISTP384_SHA384),
    ("EdDSA", SignatureScheme::ED25519),
];
static HMAC_METHODS: [(&str, hmac::Algorithm); 3] =
    [("HS256", hmac::HMAC_SHA256), ("HS384", hmac::HMAC_SHA384), ("HS512", hmac::HMAC_SHA512)];

fn method_names() -> impl Iterator<Item = &'static str> {
    ASYMMETRIC_METHODS
        .iter()
        .map(|(name, _)| *name)
        .chain(HMAC_METHODS.iter().map(|(name, _)| *name))
}

impl JwtOptions {
    /// Parses etcd's `--auth-token` syntax. Returns `None` for `simple`, which selects opaque
    /// tokens instead of JWTs.
    pub fn parse(text: &str) -> Result<Option<JwtOptions>, JwtError> {
        let mut parts = text.split(',');
        match parts.next() {
            Some("simple") if parts.next().is_none() => return Ok(None),
            Some("jwt") => {}
            _ => return Err(JwtError::UnknownTokenKind(text.into())),
        }

        let mut options = JwtOptions {
            method: "",
            public_key_path: None,
            private_key_path: None,
            ttl_s: DEFAULT_TTL_S,
        };

        for part in parts {
            let (key, value) = part.split_once('=').unwrap_or((part, ""));
            match key {
                "sign-method" => {
                    let method = method_names().find(|name| *name == value);
                    options.method = method.ok_or_else(|| JwtError::UnknownMethod(value.into()))?;
                }
                "pub-key" => options.public_key_path = Some(value.into()),
                "priv-key" => options.private_key_path = Some(value.into()),
                "ttl" => {
                    options.ttl_s =
                        parse_seconds(value).ok_or_else(|| JwtError::InvalidTtl(value.into()))?
                }
                _ => return Err(JwtError::UnknownOption(key.into())),
            }
        }

        if options.method.is_empty() {
            return Err(JwtError::MissingMethod);
        }
        // A public key is enough for a node that only verifies tokens. The HMAC methods have no
        // public key and always need the secret.
        if options.private_key_path.is_none()
            && (options.public_key_path.is_none() || options.method.starts_with('H'))
        {
            return Err(JwtError::MissingPrivateKey);
        }
        Ok(Some(options))
    }
}

/// Parses a duration of whole seconds, such as `90s`, `5m` or `1h30m`.
fn parse_seconds(text: &str) -> Option<u64> {
    let nanos = parse_duration(text).ok()?.0;
    nanos.is_multiple_of(1_000_000_000).then_some(nanos / 1_000_000_000)
}

impl Jwt {
    /// Loads the keys and checks that they match. `public_pem` and `private_pem` are the contents
    /// of the key files.
    pub fn new(
        options: &JwtOptions,
        public_pem: Option<&[u8]>,
        private_pem: Option<&[u8]>,
        clock: fn() -> u64,
    ) -> Result<Jwt, JwtError> {
        let JwtOptions { method, ttl_s, .. } = *options;
        if let Some((_, algorithm)) = HMAC_METHODS.iter().find(|(name, _)| *name == method) {
            let key = Key::Secret(hmac::Key::new(*algorithm, private_pem.unwrap_or_default()));
            return Ok(Jwt { method, key, ttl_s, clock });
        }

        let &(_, scheme) = ASYMMETRIC_METHODS
            .iter()
            .find(|(name, _)| *name == method)
            .expect("the method is known");

        let private_key = private_pem.map(|pem| {
            let key = PrivateKeyDer::from_pem_slice(pem).map_err(JwtError::UnreadablePrivateKey)?;
            let key = any_supported_type(&key).map_err(JwtError::UnsupportedPrivateKey)?;
            let supports_scheme = key.choose_scheme(&[scheme]).is_some();
            if supports_scheme { Ok(key) } else { Err(JwtError::WrongKeyType(method)) }
        });
        let private_key = private_key.transpose()?;

        let derived_key = private_key.as_ref().and_then(|key| public_key(&key.public_key()?));
        let configured_key = public_pem.map(|pem| {
            let read_certificate_key = || {
                let certificate = CertificateDer::from_pem_slice(pem).ok()?;
                Some(ParsedCertificate::try_from(&certificate).ok()?.subject_public_key_info())
            };
            let key_info =
                SubjectPublicKeyInfoDer::from_pem_slice(pem).ok().or_else(read_certificate_key);
            key_info.and_then(|key_info| public_key(&key_info)).ok_or(JwtError::UnreadablePublicKey)
        });

        let public_key = match (derived_key, configured_key.transpose()?) {
            (Some(derived_key), Some(configured_key)) if derived_key != configured_key => {
                return Err(JwtError::KeyMismatch);
            }
            (derived_key, configured_key) => {
                derived_key.or(configured_key).ok_or(JwtError::MissingPrivateKey)?
            }
        };

        let private_key = private_key.map(|key| (key, scheme));
        let key = Key::Pair { public_key, private_key };
        Ok(Jwt { method, key, ttl_s, clock })
    }

    /// Issues a token. Returns `None` if there is no private key.
    pub fn sign(&self, username: &str, revision: u64, meter: &Meter) -> Option<Vec<u8>> {
        let claims = json!({
            "username": username,
            "revision": revision,
            "exp": (self.clock)() / 1000 + self.ttl_s,
        });
        let header = json!({ "alg": self.method, "typ": "JWT" });
        let encode = |value: &Value| URL_SAFE_NO_PAD.encode(value.to_string());
        let signing_input = format!("{}.{}", encode(&header), encode(&claims));
        let signature = match &self.key {
            Key::Secret(key) => hmac::sign(key, signing_input.as_bytes()).as_ref().to_vec(),
            Key::Pair { private_key, .. } => {
                let (key, scheme) = private_key.as_ref()?;
                meter.charge(SIGN_COST);
                let signature =
                    key.choose_scheme(&[*scheme])?.sign(signing_input.as_bytes()).ok()?;
                match self.method {
                    "ES256" => fixed_width_signature(&signature, 32)?,
                    "ES384" => fixed_width_signature(&signature, 48)?,
                    _ => signature,
                }
            }
        };
        Some(format!("{signing_input}.{}", URL_SAFE_NO_PAD.encode(signature)).into_bytes())
    }

    /// Returns the claims of a token if its signature is valid and it has not expired.
    pub fn verify(&self, token: &[u8], meter: &Meter) -> Option<Claims> {
        let token = Token::parse(token, meter).filter(|token| token.algorithm == self.method)?;
        let is_valid = match &self.key {
            Key::Secret(key) => hmac::verify(key, token.signing_input, &token.signature).is_ok(),
            Key::Pair { public_key, .. } => {
                meter.charge(VERIFY_COST);
                token.is_signed_by(public_key)
            }
        };
        parse_claims(&token.claims)
            .filter(|claims| is_valid && (self.clock)() / 1000 < claims.expires_s)
    }
}

/// Returns the claims of a token without verifying it.
pub fn unverified_claims(token: &[u8], meter: &Meter) -> Option<Claims> {
    parse_claims(&Token::parse(token, meter)?.claims)
}

fn parse_claims(claims: &Value) -> Option<Claims> {
    let expires_s = match &claims["exp"] {
        Value::Null => u64::MAX,
        exp => exp.as_f64()? as u64,
    };
    let username = claims["username"].as_str()?.to_owned();
    Some(Claims { username, revision: claims["revision"].as_f64()? as u64, expires_s })
}

impl fmt::Debug for Jwt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Jwt({})", self.method)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_S: u64 = 1_800_000_000;

    fn new_jwt(
        text: &str,
        public_pem: Option<&[u8]>,
        private_pem: Option<&[u8]>,
        clock: fn() -> u64,
    ) -> Jwt {
        Jwt::new(&JwtOptions::parse(text).unwrap().unwrap(), public_pem, private_pem, clock)
            .unwrap()
    }

    #[test]
    fn a_token_verifies_only_with_the_key_that_signed_it() {
        let meter = Meter::unlimited();
        for (method, private_pem, public_pem) in [
            ("RS256", include_str!("tests/rsa.pem"), include_str!("tests/rsa.pub.pem")),
            ("PS512", include_str!("tests/rsa.pem"), include_str!("tests/rsa.pub.pem")),
            ("ES256", include_str!("tests/ec.pem"), include_str!("tests/ec.pub.pem")),
            ("EdDSA", include_str!("tests/ed.pem"), include_str!("tests/ed.pub.pem")),
        ] {
            let private_pem = Some(private_pem.as_bytes());
            let public_pem = Some(public_pem.as_bytes());
            let options = format!("jwt,sign-method={method},pub-key=f");
            let signer =
                new_jwt(&format!("{options},priv-key=f"), public_pem, private_pem, || 1000 * NOW_S);
            let verifier = new_jwt(&options, public_pem, None, || 1000 * NOW_S);
            let token = signer.sign("ann", 7, &meter).unwrap();
            let expected = Some(Claims {
                username: "ann".into(),
                revision: 7,
                expires_s: NOW_S + DEFAULT_TTL_S,
            });
            assert_eq!(verifier.verify(&token, &meter), expected, "{method}");
            assert_eq!(
                signer.verify(&token, &meter),
                unverified_claims(&token, &meter),
                "{method}"
            );
            assert_eq!(verifier.sign("ann", 7, &meter), None);
            let late_verifier =
                new_jwt(&options, public_pem, None, || 1000 * (NOW_S + DEFAULT_TTL_S));
            assert_eq!(late_verifier.verify(&token, &meter), None, "the token has expired");
            for index in 0..token.len() {
                let mut bad_token = token.clone();
                bad_token[index] = if bad_token[index] == b'A' { b'B' } else { b'A' };
                assert!(
                    verifier.verify(&bad_token, &meter).is_none() || index + 1 == token.len(),
                    "{method} {index}"
                );
            }
            // An attacker who uses the public key as an HMAC secret (algorithm confusion) must not
            // be able to forge a token.
            let forger =
                new_jwt("jwt,sign-method=HS256,priv-key=f", None, public_pem, || 1000 * NOW_S);
            assert_eq!(verifier.verify(&forger.sign("root", 7, &meter).unwrap(), &meter), None);
        }
    }

    /// A token issued by etcd 3.7.3 with the RSA key of these tests.
    const ETCD_TOKEN: &str = "\
        eyJhbGciOiJSUzI1NiIsInR5cCI6IkpXVCJ9.eyJleHAiOjE3OTc4MjM2MjYsInJldmlzaW9uIjo4LCJ1c2VybmF\
        tZSI6InJvb3QifQ.KJBVI1pCObwWOOdCgtX_-kgW9bLyqCEP4cQVlVDc21CB_CJ10vAgyrkYJMK6VvHMkXaKG1dj\
        FvE_2z-ZNx8TxNPpzRYTC0gUu1-68ld8JVnAubVZD22lEHon8D_IiPRGBJn-bSf_rd8rHtOOkKsAjH-LZfARKgNz\
        l7hkug2AuEYYXwFgr6VmLMfO8-jPaTJ5_4nMJ_3hg3JeDHIvWM6-tlXNiDc-g1Qig6kOGNSLM_yecfqtUp_x7n-7\
        s_D9rCtsQCpTTXzPN6dOYcfOOFcnwtlPWKmGHtSygIqmMRraDHIgcroZj-yZRUbfqYfzXSw7i4M4xUoPRDTW63Jy\
        rVutvQ";

    #[test]
    fn verifies_token_issued_by_etcd() {
        let meter = Meter::unlimited();
        let public_pem = Some(&include_bytes!("tests/rsa.pub.pem")[..]);
        let verifier =
            new_jwt("jwt,sign-method=RS256,pub-key=f", public_pem, None, || 1_797_823_625_000);
        let expected = Claims { username: "root".into(), revision: 8, expires_s: 1_797_823_626 };
        assert_eq!(verifier.verify(ETCD_TOKEN.as_bytes(), &meter), Some(expected));
    }

    #[test]
    fn options_match_etcd() {
        let options = JwtOptions::parse("jwt,pub-key=a,priv-key=b,sign-method=HS384,ttl=1h10m")
            .unwrap()
            .unwrap();
        assert_eq!((options.method, options.ttl_s), ("HS384", 4200));
        assert_eq!(JwtOptions::parse("simple").unwrap(), None);
        for (input, expected) in [
            ("jwt", "sign-method"),
            ("jwt,sign-method=none", "RS256"),
            ("jwt,sign-method=HS256,pub-key=a", "priv-key"),
            ("jwt,sign-method=RS256", "priv-key"),
            ("jwt,sign-method=RS256,pub-key=a,ttl=5", "5m"),
            ("jwt,sign=RS256", "sign-method"),
            ("other", "simple"),
        ] {
            let error = JwtOptions::parse(input).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
