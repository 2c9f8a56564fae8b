//! Cached results of authentication.

use std::collections::BTreeMap;

use quorate_base::{Identity, Nanos};

/// How long the user of a token or certificate stays cached.
pub const USER_CACHE_TTL: Nanos = Nanos(30_000_000_000);
/// How long a token without a user stays cached. This is short because authentication may be enabled at any time.
const ANONYMOUS_CACHE_TTL: Nanos = Nanos(1_000_000_000);
const CACHED_MAX: usize = 10_000;

/// A cache from tokens to their users.
#[derive(Debug, Default)]
pub struct TokenCache(BTreeMap<Vec<u8>, (u32, Nanos)>);

impl TokenCache {
    pub fn user(&self, token: &[u8], now: Nanos) -> Option<u32> {
        self.0.get(token).filter(|(_, until)| now < *until).map(|(user, _)| *user)
    }

    pub fn insert(&mut self, token: Vec<u8>, user: u32, now: Nanos) {
        if self.0.len() >= CACHED_MAX {
            self.0.clear();
        }
        self.0.insert(token, (user, now.plus(if user == 0 { ANONYMOUS_CACHE_TTL } else { USER_CACHE_TTL })));
    }
}

/// The common name of a connection's certificate, and the cached user with that name.
#[derive(Debug)]
pub struct CertificateUser {
    pub name: Vec<u8>,
    pub user: u32,
    pub until: Nanos,
}

impl CertificateUser {
    pub fn new(by: &Identity) -> Option<CertificateUser> {
        Some(CertificateUser { name: by.common_name()?.into_bytes(), user: 0, until: Nanos(0) })
    }

    /// Expires the cached user. Needed when authentication was enabled after the lookup.
    pub fn expire(&mut self) {
        self.until = Nanos(0);
    }
}
