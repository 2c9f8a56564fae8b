//! Resolves host names on a background thread, because a lookup may take seconds. The names are
//! refreshed every few seconds, because a host's address may change.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::Duration;

use quorate_base::ports::NameResolver;

/// The time between two lookups of the same name.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);

/// The address of each host, or `None` if the host has not been resolved yet or has no address.
/// Hosts are never removed.
type Addresses = BTreeMap<String, Option<SocketAddr>>;

#[derive(Debug, Default)]
struct AddressCache {
    addresses: Mutex<Addresses>,
    host_added: Condvar,
}

#[derive(Debug, Default)]
pub struct Resolver {
    cache: Arc<AddressCache>,
}

impl Resolver {
    /// Starts the resolver thread, which runs until the process exits. A name is looked up after
    /// its first `resolve` call.
    pub fn start() -> io::Result<Resolver> {
        let cache = Arc::new(AddressCache::default());
        let resolver = Resolver { cache: cache.clone() };
        quorate_runtime::threads::spawn("resolver", move || {
            loop {
                let host_count = cache.refresh();
                cache.wait_for_new_host(host_count, REFRESH_INTERVAL);
            }
        })?;
        Ok(resolver)
    }
}

impl AddressCache {
    fn lock(&self) -> MutexGuard<'_, Addresses> {
        self.addresses.lock().expect("the mutex is not poisoned")
    }

    /// Looks up all hosts, and returns their number.
    fn refresh(&self) -> usize {
        let hosts: Vec<String> = self.lock().keys().cloned().collect();
        for host in &hosts {
            // Prefer IPv4, because a dual-stack host that listens on only one address family
            // usually listens on IPv4.
            let address = host
                .to_socket_addrs()
                .ok()
                .and_then(|candidates| candidates.min_by_key(SocketAddr::is_ipv6));

            // If the lookup fails, keep the last known address, which is probably still valid.
            if address.is_some() {
                self.lock().insert(host.clone(), address);
            }
        }
        hosts.len()
    }

    /// Waits until the cache has more than `host_count` hosts, or `timeout` expires. Comparing the
    /// count also detects a host that was added during a refresh, when no thread was waiting for
    /// the notification.
    fn wait_for_new_host(&self, host_count: usize, timeout: Duration) {
        let is_unchanged = |addresses: &mut Addresses| addresses.len() == host_count;
        drop(self.host_added.wait_timeout_while(self.lock(), timeout, is_unchanged));
    }
}

impl NameResolver for Resolver {
    fn resolve(&self, host: &str) -> Option<SocketAddr> {
        let mut addresses = self.cache.lock();
        if let Some(address) = addresses.get(host) {
            return *address;
        }

        addresses.insert(host.to_owned(), None);
        self.cache.host_added.notify_one();
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_resolved_in_the_background() {
        let resolver = Resolver::start().unwrap();
        let address = testkit::wait_for("the address", || resolver.resolve("localhost:7400"));
        assert!(address.ip().is_loopback() && address.port() == 7400);
        assert_eq!(resolver.resolve("nowhere.invalid:1"), None);
    }

    #[test]
    fn a_host_added_during_a_refresh_does_not_wait_for_the_next_interval() {
        let resolver = Resolver::default();
        let started_at = std::time::Instant::now();
        let host_count = resolver.cache.refresh();
        resolver.resolve("localhost:7400");
        resolver.cache.wait_for_new_host(host_count, testkit::TIMEOUT);
        assert!(started_at.elapsed() < testkit::TIMEOUT);
    }
}
