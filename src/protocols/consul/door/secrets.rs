//! Generates unpredictable token secrets and keeps them out of debug output.

use std::fmt;
use std::sync::{Arc, RwLock};

use ring::hmac;

use crate::realm::format_uuid;
use crate::realm::records::Id;

/// The node's secret material.
#[derive(Clone, Default)]
pub struct Secrets {
    /// The key from which ids and token secrets are derived. It is generated randomly when the node
    /// starts.
    pub seed: [u8; 32],
    /// The secret of the initial management token. Empty if none is configured.
    pub management: String,
    /// The token that is used for requests that carry none.
    pub default: SharedToken,
    /// The admin token from the node's data directory.
    pub admin: SharedToken,
}

/// A token's secret that can be replaced while the process runs. An empty secret means that no
/// token is set.
#[derive(Clone, Default)]
pub struct SharedToken(Arc<RwLock<String>>);

impl SharedToken {
    pub fn get(&self) -> String {
        self.0.read().expect("no thread panics while holding the lock").clone()
    }

    pub fn set(&self, secret: &str) {
        *self.0.write().expect("no thread panics while holding the lock") = secret.into();
    }
}

impl fmt::Debug for SharedToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a token")
    }
}

impl fmt::Debug for Secrets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("secrets")
    }
}

impl Secrets {
    /// Derives a token secret from an id. The secret cannot be guessed even if the id is public.
    pub fn derive(&self, id: &Id) -> String {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &self.seed);
        format_uuid(hmac::sign(&key, id).as_ref().first_chunk().expect("a signature has 32 bytes"))
    }
}
