//! The exactly-once sessions that each address has opened at this node.
//!
//! A cluster holds a fixed number of sessions. Each address has a limit, so that one client cannot take them all. At the limit, a
//! new session replaces the one that has been unused on this node for longest. The door closes that session with the same command
//! that its client would send.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Mutex;

use quorate_base::Nanos;

/// The most expired sessions that one `open` removes. More than one, so that the table shrinks.
const FORGOTTEN: usize = 4;

/// Shared by all lanes of a node.
#[derive(Debug, Default)]
pub struct Sessions(Mutex<Held>);

#[derive(Debug, Default)]
struct Held {
    sessions: BTreeMap<u64, Session>,
    addresses: BTreeMap<IpAddr, Address>,
    /// Unused sessions, by expiry time.
    ending: BTreeSet<(Nanos, u64)>,
}

#[derive(Debug)]
struct Session {
    /// The address that opened the session.
    by: IpAddr,
    /// The number of this node's connections that use the session.
    connections: u32,
    /// When the session became unused, and when it expires.
    unused: (Nanos, Nanos),
}

#[derive(Debug, Default)]
struct Address {
    /// The number of sessions, including those that are being opened.
    count: u32,
    /// The unused sessions, least recently used first.
    unused: BTreeSet<(Nanos, u64)>,
}

/// Whether an address has room for a new session.
#[derive(Debug, PartialEq, Eq)]
pub enum Room {
    Free,
    /// There is room once the caller closes this session.
    Of(u64),
    /// The address is at its limit, and all its sessions are in use.
    None,
}

impl Sessions {
    fn held<R>(&self, f: impl FnOnce(&mut Held) -> R) -> R {
        f(&mut self.0.lock().expect("the lock is not poisoned"))
    }

    /// Reserves a session for an address with the limit `most` (0 for none). Unless the result is `Room::None`, the caller must
    /// later call `opened` or `failed`.
    pub fn open(&self, by: IpAddr, most: u32, now: Nanos) -> Room {
        self.held(|held| {
            for _ in 0..FORGOTTEN {
                let Some(&(until, id)) = held.ending.first().filter(|(until, _)| *until <= now) else {
                    break;
                };
                held.ending.remove(&(until, id));
                held.forget(id);
            }
            let address = held.addresses.entry(by.to_canonical()).or_default();
            let mut room = Room::Free;
            if most > 0 && address.count >= most {
                let Some(&(_, id)) = address.unused.first() else { return Room::None };
                held.forget(id);
                room = Room::Of(id);
            }
            held.addresses.entry(by.to_canonical()).or_default().count += 1;
            room
        })
    }

    /// Records a new session, which no connection uses yet.
    pub fn opened(&self, by: IpAddr, id: u64, ttl: Nanos, now: Nanos) {
        self.held(|held| {
            let by = by.to_canonical();
            held.sessions.insert(id, Session { by, connections: 0, unused: (now, now.plus(ttl)) });
            held.rest(id);
        });
    }

    pub fn failed(&self, by: IpAddr) {
        self.held(|held| held.leave(by.to_canonical()));
    }

    /// Records that a connection starts using this session.
    pub fn join(&self, id: u64) {
        self.held(|held| {
            held.wake(id);
            held.sessions.get_mut(&id).into_iter().for_each(|session| session.connections += 1);
        });
    }

    /// Records that a connection stops using this session.
    pub fn leave(&self, id: u64, ttl: Nanos, now: Nanos) {
        self.held(|held| {
            let Some(session) = held.sessions.get_mut(&id) else { return };
            session.connections = session.connections.saturating_sub(1);
            if session.connections == 0 {
                session.unused = (now, now.plus(ttl));
                held.rest(id);
            }
        });
    }

    /// Removes a closed session.
    pub fn closed(&self, id: u64) {
        self.held(|held| held.forget(id));
    }
}

impl Held {
    /// Adds a session to the sets of unused sessions.
    fn rest(&mut self, id: u64) {
        let Some(session) = self.sessions.get(&id) else { return };
        self.ending.insert((session.unused.1, id));
        self.addresses.entry(session.by).or_default().unused.insert((session.unused.0, id));
    }

    /// Removes a session from the sets of unused sessions.
    fn wake(&mut self, id: u64) {
        let Some(session) = self.sessions.get(&id) else { return };
        self.ending.remove(&(session.unused.1, id));
        if let Some(address) = self.addresses.get_mut(&session.by) {
            address.unused.remove(&(session.unused.0, id));
        }
    }

    fn forget(&mut self, id: u64) {
        self.wake(id);
        if let Some(session) = self.sessions.remove(&id) {
            self.leave(session.by);
        }
    }

    /// Decrements the address's session count.
    fn leave(&mut self, by: IpAddr) {
        if let Some(address) = self.addresses.get_mut(&by) {
            address.count = address.count.saturating_sub(1);
            if address.count == 0 {
                self.addresses.remove(&by);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Nanos = Nanos(100);

    fn ip(last: u8) -> IpAddr {
        [10, 0, 0, last].into()
    }

    #[test]
    fn the_least_recently_used_session_is_evicted() {
        let sessions = Sessions::default();
        for id in 1..=3 {
            assert_eq!(sessions.open(ip(1), 3, Nanos(id)), Room::Free);
            sessions.opened(ip(1), id, TTL, Nanos(id));
            sessions.join(id);
        }
        assert_eq!(sessions.open(ip(1), 3, Nanos(4)), Room::None, "all are in use");
        assert_eq!(sessions.open(ip(2), 3, Nanos(4)), Room::Free, "another address");
        sessions.failed(ip(2));
        sessions.leave(2, TTL, Nanos(5));
        sessions.leave(1, TTL, Nanos(6));
        sessions.leave(3, TTL, Nanos(7));
        sessions.join(2); // The client reconnects.
        assert_eq!(sessions.open(ip(1), 3, Nanos(8)), Room::Of(1));
        assert_eq!(sessions.open(ip(1), 3, Nanos(8)), Room::Of(3));
        assert_eq!(sessions.open(ip(1), 3, Nanos(8)), Room::None, "two are being opened");
        sessions.failed(ip(1));
        assert_eq!(sessions.open(ip(1), 3, Nanos(8)), Room::Free);
    }

    #[test]
    fn ended_sessions_leave_no_state() {
        let sessions = Sessions::default();
        for id in 0..1_000 {
            let (by, now) = (ip(id as u8), Nanos(id));
            assert_eq!(sessions.open(by, 0, now), Room::Free);
            sessions.opened(by, id, TTL, now);
            match id % 3 {
                0 => sessions.closed(id),
                _ => sessions.join(id),
            }
            sessions.leave(id, TTL, now);
        }
        let held = sessions.0.lock().unwrap();
        let sizes = [held.sessions.len(), held.addresses.len(), held.ending.len()];
        assert!(sizes.iter().all(|size| *size <= 101), "{sizes:?}");
    }
}
