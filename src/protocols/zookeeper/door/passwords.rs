//! Session passwords. ZooKeeper derives a password from the session id alone, and that id is
//! visible in the `Stat` of the session's ephemeral znodes. Here the password of a new session also
//! depends on a replicated secret.

use std::collections::BTreeMap;

use quorate_base::ConnId;
use ring::hmac;

use super::wire;

pub type Password = [u8; 16];

#[derive(Default)]
pub struct Passwords {
    /// Random bytes that become the secret if the cluster has none yet.
    pub proposed_secret: [u8; 32],
    /// The cluster's secret, once this edge has fetched it. It never changes.
    secret: Option<hmac::Key>,
    /// The session id and the password of each handshake that waits for the secret.
    pub pending_handshakes: BTreeMap<ConnId, (u64, Password)>,
}

impl Passwords {
    pub fn has_secret(&self) -> bool {
        self.secret.is_some()
    }

    pub fn set_secret(&mut self, secret: &[u8]) {
        self.secret = Some(hmac::Key::new(hmac::HMAC_SHA256, secret));
    }

    /// Returns the password of a session. It is derived from the id and the cluster's secret if
    /// `with_secret` is true, and otherwise from the id alone, as in ZooKeeper.
    pub fn derive(&self, session: u64, with_secret: bool) -> Password {
        if !with_secret {
            return wire::password(session);
        }
        let secret = self.secret.as_ref().expect("the handshake has fetched the secret");
        *hmac::sign(secret, &session.to_be_bytes())
            .as_ref()
            .first_chunk()
            .expect("SHA-256 has 32 bytes")
    }

    /// Checks a session's password. Returns `Some(true)` if it is derived from the cluster's
    /// secret, `Some(false)` if it is derived from the id alone, and `None` if it is wrong.
    pub fn verify(&self, session: u64, password: Password) -> Option<bool> {
        // Compare the passwords as integers, so that the time taken does not reveal where they
        // differ.
        let is_match = |with_secret: &bool| {
            u128::from_ne_bytes(self.derive(session, *with_secret)) == u128::from_ne_bytes(password)
        };
        [self.has_secret(), false].into_iter().find(is_match)
    }
}
