//! Cached results of authentication.

use std::collections::BTreeMap;
use std::sync::Mutex;

use quorate_base::{Identity, Nanos};

/// How long the user of a token or certificate stays cached.
pub const USER_CACHE_TTL: Nanos = Nanos(30_000_000_000);
/// How long a token without a user stays cached. This is short because authentication may be enabled at any time.
const ANONYMOUS_CACHE_TTL: Nanos = Nanos(1_000_000_000);
const CACHED_MAX: usize = 10_000;
const CACHED_BYTES_MAX: usize = 4 << 20;

/// A cache from tokens to their users.
#[derive(Debug, Default)]
pub struct TokenCache {
    users: BTreeMap<Vec<u8>, (u32, Nanos)>,
    bytes: usize,
}

impl TokenCache {
    pub fn user(&self, token: &[u8], now: Nanos) -> Option<u32> {
        self.users.get(token).filter(|(_, until)| now < *until).map(|(user, _)| *user)
    }

    pub fn insert(&mut self, token: Vec<u8>, user: u32, now: Nanos, ttl: Nanos) {
        if self.users.len() >= CACHED_MAX || self.bytes >= CACHED_BYTES_MAX {
            *self = TokenCache::default();
        }
        self.bytes += token.len();
        self.users.insert(token, (user, now.plus(if user == 0 { ANONYMOUS_CACHE_TTL } else { ttl })));
    }
}

/// Ends simple tokens that were not used on this node for some time. As in etcd, each member decides that for itself.
#[derive(Debug)]
pub struct IdleTokens {
    ttl: Nanos,
    /// When each token ends. The lanes look here only when their caches miss.
    ends: Mutex<BTreeMap<Vec<u8>, Nanos>>,
}

impl IdleTokens {
    pub fn new(ttl: Nanos) -> IdleTokens {
        IdleTokens { ttl, ends: Mutex::default() }
    }

    /// How long a lane may accept a token without a renewal.
    pub fn cached_for(&self) -> Nanos {
        USER_CACHE_TTL.min(Nanos(self.ttl.0 / 4))
    }

    /// Whether a token that was issued at least `age` ago has certainly ended.
    pub fn has_ended(&self, token: &[u8], age: Nanos, now: Nanos) -> bool {
        let ends = self.ends.lock().expect("the lock is not poisoned");
        age >= self.ttl && ends.get(token).is_none_or(|end| now >= *end)
    }

    /// Notes a use of a token that was issued `age` ago. Returns false if it has ended.
    pub fn renew(&self, token: &[u8], age: Nanos, now: Nanos) -> bool {
        let is_valid = !self.has_ended(token, age, now);
        if is_valid {
            let mut ends = self.ends.lock().expect("the lock is not poisoned");
            if ends.len() >= CACHED_MAX {
                // The owners of forgotten tokens log in again.
                let mut times: Vec<Nanos> = ends.values().copied().collect();
                let median = *times.select_nth_unstable(CACHED_MAX / 2).1;
                ends.retain(|_, end| *end > median);
            }
            ends.insert(token.to_vec(), now.plus(self.ttl).plus(self.cached_for()));
        }
        is_valid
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
