//! The secret of a cluster, which all members have. While it is being replaced there are two: members use the first one for their
//! proofs, and accept both.

use std::sync::{Arc, Mutex};

use ring::hmac;

use super::proof::Nonce;

/// The minimum length of a secret. Shorter ones could be guessed.
const LEAST: usize = 16;

/// Clones share the current secrets.
#[derive(Clone, Debug)]
pub struct Secrets {
    /// Never empty.
    in_force: Arc<Mutex<Arc<[hmac::Key]>>>,
    /// Callers without a proof are accepted, too: their builds or configurations may not have the secret yet.
    pub is_optional: bool,
}

impl Secrets {
    /// `text`: one secret per line.
    pub fn new(text: &[u8], is_optional: bool) -> Result<Secrets, String> {
        let in_force = Arc::new(Mutex::new(parse(text)?));
        Ok(Secrets { in_force, is_optional })
    }

    /// Replaces the secrets. Returns how many there are.
    pub fn replace(&self, text: &[u8]) -> Result<usize, String> {
        let secrets = parse(text)?;
        let count = secrets.len();
        *self.in_force.lock().expect("the lock is not poisoned") = secrets;
        Ok(count)
    }

    fn now(&self) -> Arc<[hmac::Key]> {
        self.in_force.lock().expect("the lock is not poisoned").clone()
    }

    /// Returns a proof that uses the first secret.
    pub fn prove(&self, what: &[u8], parts: &[&[u8]]) -> Nonce {
        proof(&self.now()[0], what, parts)
    }

    /// Returns the secret that this proof was made with.
    pub fn by_which(&self, what: &[u8], parts: &[&[u8]], shown: &[u8]) -> Option<Proven> {
        let (secrets, message) = (self.now(), [&[what], parts].concat().concat());
        let nth = secrets.iter().position(|secret| hmac::verify(secret, &message, shown).is_ok())?;
        Some(Proven { by: secrets[nth].clone(), is_first: nth == 0 })
    }
}

/// The other side has one of the secrets.
pub struct Proven {
    by: hmac::Key,
    pub is_first: bool,
}

impl Proven {
    /// Returns a proof that uses the same secret.
    pub fn answer(&self, what: &[u8], parts: &[&[u8]]) -> Nonce {
        proof(&self.by, what, parts)
    }
}

fn proof(secret: &hmac::Key, what: &[u8], parts: &[&[u8]]) -> Nonce {
    let mut proof = hmac::Context::with_key(secret);
    proof.update(what);
    parts.iter().for_each(|part| proof.update(part));
    proof.sign().as_ref().try_into().expect("SHA-256 has 32 bytes")
}

fn parse(text: &[u8]) -> Result<Arc<[hmac::Key]>, String> {
    let lines = text.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii).filter(|line| !line.is_empty());
    let lines: Vec<&[u8]> = lines.collect();
    match lines.iter().find(|line| line.len() < LEAST) {
        _ if lines.is_empty() => Err("is empty".into()),
        Some(short) => Err(format!("has a line of {} bytes, but the minimum is {LEAST}", short.len())),
        None => Ok(lines.iter().map(|line| hmac::Key::new(hmac::HMAC_SHA256, line)).collect()),
    }
}
