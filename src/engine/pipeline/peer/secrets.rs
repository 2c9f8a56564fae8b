//! The cluster's shared secret. During a rotation there are two secrets. Members create proofs with
//! the first secret, and accept either secret.

use std::sync::{Arc, Mutex};

use ring::hmac;

/// A random value that makes a proof valid for one connection only.
pub type Nonce = [u8; 32];

/// The minimum length of a secret. A shorter secret could be guessed.
const SECRET_LEN_MIN: usize = 16;

/// The cluster's current secrets. All clones share them, so `replace` affects every clone.
#[derive(Clone, Debug)]
pub struct Secrets {
    /// One HMAC key for each secret. The list is never empty.
    keys: Arc<Mutex<Arc<[hmac::Key]>>>,
    /// Whether peers without a proof are accepted too, because their build or configuration may not
    /// have the secret yet.
    pub is_optional: bool,
}

/// Why a file of secrets is invalid. Error messages print this text after the file's name.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub enum SecretsError {
    #[error("is empty")]
    Empty,
    #[error("has a line of {0} bytes, but the minimum is {SECRET_LEN_MIN}")]
    TooShort(usize),
}

impl Secrets {
    /// Parses `text`, which contains one secret per line.
    pub fn new(text: &[u8], is_optional: bool) -> Result<Secrets, SecretsError> {
        Ok(Secrets { keys: Arc::new(Mutex::new(parse(text)?)), is_optional })
    }

    /// Replaces the secrets. Returns how many there are.
    pub fn replace(&self, text: &[u8]) -> Result<usize, SecretsError> {
        let secrets = parse(text)?;
        let count = secrets.len();
        *self.keys.lock().expect("the lock is not poisoned") = secrets;
        Ok(count)
    }

    fn current_keys(&self) -> Arc<[hmac::Key]> {
        self.keys.lock().expect("the lock is not poisoned").clone()
    }

    /// Returns the HMAC of `purpose` and `parts` under the first secret.
    pub fn prove(&self, purpose: &[u8], parts: &[&[u8]]) -> Nonce {
        compute_mac(&self.current_keys()[0], purpose, parts)
    }

    /// Returns the secret under which `mac` is the HMAC of `purpose` and `parts`, if there is one.
    pub fn verify(&self, purpose: &[u8], parts: &[&[u8]], mac: &[u8]) -> Option<MatchedSecret> {
        let secrets = self.current_keys();
        let message = [&[purpose], parts].concat().concat();
        let index =
            secrets.iter().position(|secret| hmac::verify(secret, &message, mac).is_ok())?;
        Some(MatchedSecret { key: secrets[index].clone(), is_first: index == 0 })
    }
}

/// The secret that a peer has used for its proof.
pub struct MatchedSecret {
    key: hmac::Key,
    pub is_first: bool,
}

impl MatchedSecret {
    /// Returns the HMAC of `purpose` and `parts` under this secret.
    pub fn prove(&self, purpose: &[u8], parts: &[&[u8]]) -> Nonce {
        compute_mac(&self.key, purpose, parts)
    }
}

fn compute_mac(secret: &hmac::Key, purpose: &[u8], parts: &[&[u8]]) -> Nonce {
    let mut context = hmac::Context::with_key(secret);
    context.update(purpose);
    parts.iter().for_each(|part| context.update(part));
    context.sign().as_ref().try_into().expect("SHA-256 has 32 bytes")
}

fn parse(text: &[u8]) -> Result<Arc<[hmac::Key]>, SecretsError> {
    let lines =
        text.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii).filter(|line| !line.is_empty());
    let lines: Vec<&[u8]> = lines.collect();

    if lines.is_empty() {
        return Err(SecretsError::Empty);
    }
    if let Some(short_line) = lines.iter().find(|line| line.len() < SECRET_LEN_MIN) {
        return Err(SecretsError::TooShort(short_line.len()));
    }

    Ok(lines.iter().map(|line| hmac::Key::new(hmac::HMAC_SHA256, line)).collect())
}
