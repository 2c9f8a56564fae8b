//! Resolves host names on a background thread, because a lookup may take seconds. The names are refreshed every few seconds,
//! because a host's address may change.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use quorate_base::ports::NameResolver;

/// Time between two lookups of a name.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
struct AddressCache {
    /// The value is `None` if the host has not been resolved yet or has no address.
    addresses: Mutex<BTreeMap<String, Option<SocketAddr>>>,
    host_added: Condvar,
}

#[derive(Debug)]
pub struct Resolver(Arc<AddressCache>);

impl Resolver {
    /// Starts the resolver thread, which runs until the process exits. A name is looked up after its first `resolve` call.
    pub fn start() -> io::Result<Resolver> {
        let cache = Arc::new(AddressCache::default());
        let thread_cache = cache.clone();
        crate::threads::spawn("resolver", move || {
            loop {
                thread_cache.refresh();
            }
        })?;
        Ok(Resolver(cache))
    }
}

impl AddressCache {
    fn refresh(&self) {
        let addresses = self.addresses.lock().expect("the mutex is not poisoned");
        let is_idle = |addresses: &mut BTreeMap<String, Option<SocketAddr>>| addresses.is_empty();
        let addresses = self.host_added.wait_while(addresses, is_idle).expect("the mutex is not poisoned");
        let hosts: Vec<String> = addresses.keys().cloned().collect();
        drop(addresses);
        for host in hosts {
            // Prefer IPv4, because a dual-stack host that listens on only one address family usually listens on IPv4.
            let resolved =
                host.to_socket_addrs().ok().and_then(|candidates| candidates.min_by_key(SocketAddr::is_ipv6));
            let mut addresses = self.addresses.lock().expect("the mutex is not poisoned");
            if let Some(address) = addresses.get_mut(&host) {
                // If the lookup fails, keep the last known address, which is probably still valid.
                *address = resolved.or(*address);
            }
        }
        let addresses = self.addresses.lock().expect("the mutex is not poisoned");
        drop(self.host_added.wait_timeout(addresses, REFRESH_INTERVAL).expect("the mutex is not poisoned"));
    }
}

impl NameResolver for Resolver {
    fn resolve(&self, host: &str) -> Option<SocketAddr> {
        let mut addresses = self.0.addresses.lock().expect("the mutex is not poisoned");
        if let Some(address) = addresses.get(host) {
            return *address;
        }
        addresses.insert(host.to_owned(), None);
        self.0.host_added.notify_one();
        None
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;

    #[test]
    fn a_name_is_found_once_it_was_looked_up() {
        let (resolver, start) = (Resolver::start().unwrap(), Instant::now());
        let resolved = loop {
            assert!(start.elapsed() < Duration::from_secs(60), "the name was never resolved");
            if let Some(resolved) = resolver.resolve("localhost:7400") {
                break resolved;
            }
            std::thread::sleep(Duration::from_millis(1));
        };
        assert!(resolved.ip().is_loopback() && resolved.port() == 7400);
        assert_eq!(resolver.resolve("nowhere.invalid:1"), None);
    }
}
