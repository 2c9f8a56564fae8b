//! Cached results of authentication.

use std::collections::BTreeMap;
use std::sync::Mutex;

use quorate_api::Cache;
use quorate_base::{Identity, Nanos};

/// How long the user of a token or certificate stays cached.
pub const USER_CACHE_TTL: Nanos = Nanos(30_000_000_000);
/// How long a token that identifies no user stays cached. The time is short because authentication
/// may be enabled at any moment.
const ANONYMOUS_CACHE_TTL: Nanos = Nanos(1_000_000_000);
/// The number of tokens whose last use a node remembers. Valid tokens have a fixed size.
const IDLE_TOKENS_MAX: usize = 10_000;
const CACHED_BYTES_MAX: usize = 4 << 20;

/// A cache from each token to its user id, and the time at which the entry expires.
#[derive(Debug)]
pub struct TokenCache(Cache<Vec<u8>, (u32, Nanos)>);

impl Default for TokenCache {
    fn default() -> TokenCache {
        TokenCache(Cache::new(CACHED_BYTES_MAX))
    }
}

impl TokenCache {
    pub fn user(&mut self, token: &[u8], now: Nanos) -> Option<u32> {
        let (user, expires_at) = *self.0.get(token)?;
        (now < expires_at).then_some(user)
    }

    pub fn insert(&mut self, token: Vec<u8>, user: u32, now: Nanos, ttl: Nanos) {
        let expires_at = now.plus(if user == 0 { ANONYMOUS_CACHE_TTL } else { ttl });
        let heap_bytes = 2 * token.len();
        self.0.insert(token, (user, expires_at), heap_bytes);
    }

    pub fn clear(&mut self) {
        self.0.clear();
    }
}

/// The names of the users that this edge has looked up. Calls carry only the id of their user.
#[derive(Debug, Default)]
pub struct UserNames {
    names: BTreeMap<u32, Vec<u8>>,
    size_bytes: usize,
}

impl UserNames {
    const BYTES_MAX: usize = 1 << 20;
    /// The estimated memory of an entry, without its name.
    const ENTRY_BYTES: usize = 64;

    pub fn insert(&mut self, user: u32, name: &[u8]) {
        if self.size_bytes >= UserNames::BYTES_MAX {
            *self = UserNames::default();
        }
        if self.names.insert(user, name.to_vec()).is_none() {
            self.size_bytes += UserNames::ENTRY_BYTES + name.len();
        }
    }

    /// Returns the id instead, if the name has been evicted.
    pub fn name_of(&self, user: u32) -> Vec<u8> {
        self.names.get(&user).cloned().unwrap_or_else(|| format!("#{user}").into())
    }
}

/// Expires simple (non-JWT) tokens that have not been used on this node within the TTL. As in etcd,
/// each member tracks expiry independently.
#[derive(Debug)]
pub struct IdleTokens {
    ttl: Nanos,
    /// The expiry time of each token. An edge consults this map only for a token that is not in its
    /// `TokenCache`.
    expiries: Mutex<BTreeMap<Vec<u8>, Nanos>>,
}

impl IdleTokens {
    pub fn new(ttl: Nanos) -> IdleTokens {
        IdleTokens { ttl, expiries: Mutex::default() }
    }

    /// How long an edge may cache a token before it must call `renew` again.
    pub fn cache_ttl(&self) -> Nanos {
        USER_CACHE_TTL.min(Nanos(self.ttl.0 / 4))
    }

    /// Whether a token that was issued at least `age` ago has certainly expired.
    pub fn has_expired(&self, token: &[u8], age: Nanos, now: Nanos) -> bool {
        let expiries = self.expiries.lock().expect("the lock is not poisoned");
        age >= self.ttl && expiries.get(token).is_none_or(|expiry| now >= *expiry)
    }

    /// Records a use of a token that was issued `age` ago. Returns false if the token has expired.
    pub fn renew(&self, token: &[u8], age: Nanos, now: Nanos) -> bool {
        let is_valid = !self.has_expired(token, age, now);
        if is_valid {
            let mut expiries = self.expiries.lock().expect("the lock is not poisoned");
            if expiries.len() >= IDLE_TOKENS_MAX {
                // Evict the half of the tokens that expire first. Their clients may have to log in
                // again.
                let mut expiry_times: Vec<Nanos> = expiries.values().copied().collect();
                let median = *expiry_times.select_nth_unstable(IDLE_TOKENS_MAX / 2).1;
                expiries.retain(|_, expiry| *expiry > median);
            }
            expiries.insert(token.to_vec(), now.plus(self.ttl).plus(self.cache_ttl()));
        }
        is_valid
    }
}

/// The common name of a connection's certificate, and the cached user with that name.
#[derive(Debug)]
pub struct CertificateUser {
    pub name: Vec<u8>,
    pub user: u32,
    pub expires_at: Nanos,
}

impl CertificateUser {
    pub fn new(identity: &Identity) -> Option<CertificateUser> {
        Some(CertificateUser {
            name: identity.common_name()?.into_bytes(),
            user: 0,
            expires_at: Nanos(0),
        })
    }
}
