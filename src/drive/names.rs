//! Resolves host names on a separate thread, since a resolver may take seconds. Repeats that every few seconds, since a host's
//! address may change.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use quorate_base::ports::Names;

/// Time between two lookups of a name.
const AGAIN: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
struct Known {
    /// `None`: not looked up yet, or without an address.
    places: Mutex<BTreeMap<String, Option<SocketAddr>>>,
    asked: Condvar,
}

#[derive(Debug)]
pub struct Resolver(Arc<Known>);

impl Resolver {
    /// Starts the thread, which runs until the process ends. A name is resolved once it has been asked for.
    pub fn start() -> io::Result<Resolver> {
        let known = Arc::new(Known::default());
        let working = known.clone();
        std::thread::Builder::new().name("names".into()).spawn(move || {
            loop {
                working.look();
            }
        })?;
        Ok(Resolver(known))
    }
}

impl Known {
    fn look(&self) {
        let places = self.places.lock().expect("the mutex is not poisoned");
        let is_idle = |places: &mut BTreeMap<String, Option<SocketAddr>>| places.is_empty();
        let places = self.asked.wait_while(places, is_idle).expect("as above");
        let hosts: Vec<String> = places.keys().cloned().collect();
        drop(places);
        for host in hosts {
            // Prefers IPv4: a host with both kinds of addresses that listens at only one uses that.
            let found = host.to_socket_addrs().ok().and_then(|all| all.min_by_key(SocketAddr::is_ipv6));
            let mut places = self.places.lock().expect("as above");
            if let Some(place) = places.get_mut(&host) {
                // If the lookup fails, the last known address stays: most probably it is still right.
                *place = found.or(*place);
            }
        }
        let places = self.places.lock().expect("as above");
        drop(self.asked.wait_timeout(places, AGAIN).expect("as above"));
    }
}

impl Names for Resolver {
    fn find(&self, host: &str) -> Option<SocketAddr> {
        let mut places = self.0.places.lock().expect("the mutex is not poisoned");
        if let Some(place) = places.get(host) {
            return *place;
        }
        places.insert(host.to_owned(), None);
        self.0.asked.notify_one();
        None
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;

    #[test]
    fn a_name_is_found_once_it_was_looked_up() {
        let (names, begin) = (Resolver::start().unwrap(), Instant::now());
        let found = loop {
            assert!(begin.elapsed() < Duration::from_secs(60), "the name was never resolved");
            if let Some(found) = names.find("localhost:7400") {
                break found;
            }
            std::thread::sleep(Duration::from_millis(1));
        };
        assert!(found.ip().is_loopback() && found.port() == 7400);
        assert_eq!(names.find("nowhere.invalid:1"), None);
    }
}
