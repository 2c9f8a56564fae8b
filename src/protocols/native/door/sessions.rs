//! The exactly-once sessions that each address has opened at this node.
//!
//! A cluster can hold only a fixed number of sessions. Each address has a limit, so that one client
//! cannot take them all. At the limit, a new session replaces the address's session that has been
//! idle on this node for the longest time. The door closes that session with the same command that
//! its client would send.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Mutex, MutexGuard};

use quorate_api::core::SESSION_BYTES;
use quorate_api::door::MemoryUse;
use quorate_base::Nanos;

/// The maximum number of expired sessions that one `reserve` call removes. It is greater than 1, so
/// that the registry can shrink.
const EXPIRIES_PER_OPEN: usize = 4;
/// The limit of an address while memory is short. A client may need a session to delete data.
const LOW_MEMORY_SESSIONS_MAX: u32 = 64;

/// Tracks the sessions of each address. Shared by all edges of a node.
#[derive(Debug, Default)]
pub struct SessionRegistry(Mutex<RegistryState>);

#[derive(Debug, Default)]
struct RegistryState {
    sessions: BTreeMap<u64, Session>,
    addresses: BTreeMap<IpAddr, AddressSessions>,
    /// The expiry time and id of each session that no connection uses.
    by_expiry: BTreeSet<(Nanos, u64)>,
}

#[derive(Debug)]
struct Session {
    /// The address that opened the session.
    owner_ip: IpAddr,
    /// The number of this node's connections that use the session.
    connection_count: u32,
    idle_since: Nanos,
    expires_at: Nanos,
}

#[derive(Debug, Default)]
struct AddressSessions {
    /// The number of sessions, including those that are being opened.
    count: u32,
    /// The sessions that no connection uses, as (idle since, id) pairs, so that the least recently
    /// used comes first.
    idle_sessions: BTreeSet<(Nanos, u64)>,
}

/// Whether an address may open a new session.
#[derive(Debug, PartialEq, Eq)]
pub enum Reservation {
    Granted,
    /// Granted, but the caller must close this idle session.
    Evict(u64),
    /// The address is at its limit, and all its sessions are in use.
    LimitReached,
}

impl SessionRegistry {
    fn lock(&self) -> MutexGuard<'_, RegistryState> {
        self.0.lock().expect("the lock is not poisoned")
    }

    /// The number of sessions that an address may have now. It is less than the `configured` limit
    /// if memory is short, and this node's sessions take a 32nd of it. If memory is also nearly
    /// full, it is 0, and an address can only replace its idle sessions.
    ///
    /// The engine's quota cannot reject a session. `pending_count` sessions are being opened, and
    /// count as well. A `configured` limit of 0 means that there is none.
    pub fn current_limit(
        &self,
        configured: u32,
        mut memory: MemoryUse,
        pending_count: usize,
    ) -> u32 {
        memory.unevictable_bytes += (pending_count * SESSION_BYTES) as u64;
        let session_bytes = ((self.lock().sessions.len() + pending_count) * SESSION_BYTES) as u64;

        let configured = if configured == 0 { u32::MAX } else { configured };
        if !memory.is_short() || session_bytes <= memory.budget_bytes / 32 {
            configured
        } else if memory.is_used_up() {
            0
        } else {
            configured.min(LOW_MEMORY_SESSIONS_MAX)
        }
    }

    /// Reserves a session for an address, which may have at most `max` sessions. Unless the result
    /// is `Reservation::LimitReached`, the caller must later call `on_opened` or
    /// `cancel_reservation`.
    pub fn reserve(&self, owner_ip: IpAddr, max: u32, now: Nanos) -> Reservation {
        let mut state = self.lock();
        for _ in 0..EXPIRIES_PER_OPEN {
            let Some(&(expires_at, id)) = state.by_expiry.first().filter(|(time, _)| *time <= now)
            else {
                break;
            };
            state.by_expiry.remove(&(expires_at, id));
            state.remove(id);
        }

        let address = state.addresses.get(&owner_ip.to_canonical());
        let mut reservation = Reservation::Granted;
        if address.map_or(0, |address| address.count) >= max {
            let Some(&(_, id)) = address.and_then(|address| address.idle_sessions.first()) else {
                return Reservation::LimitReached;
            };
            state.remove(id);
            reservation = Reservation::Evict(id);
        }
        state.addresses.entry(owner_ip.to_canonical()).or_default().count += 1;
        reservation
    }

    /// Records a new session, which no connection uses yet.
    pub fn on_opened(&self, owner_ip: IpAddr, id: u64, ttl: Nanos, now: Nanos) {
        let mut state = self.lock();
        let owner_ip = owner_ip.to_canonical();
        state.sessions.insert(
            id,
            Session { owner_ip, connection_count: 0, idle_since: now, expires_at: now.plus(ttl) },
        );
        state.mark_idle(id);
    }

    pub fn cancel_reservation(&self, owner_ip: IpAddr) {
        self.lock().release(owner_ip.to_canonical());
    }

    /// Records that a connection starts using this session.
    pub fn attach(&self, id: u64) {
        let mut state = self.lock();
        state.mark_active(id);
        state.sessions.entry(id).and_modify(|session| session.connection_count += 1);
    }

    /// Records that a connection stops using this session.
    pub fn detach(&self, id: u64, ttl: Nanos, now: Nanos) {
        let mut state = self.lock();
        let Some(session) = state.sessions.get_mut(&id) else { return };
        session.connection_count = session.connection_count.saturating_sub(1);
        if session.connection_count == 0 {
            session.idle_since = now;
            session.expires_at = now.plus(ttl);
            state.mark_idle(id);
        }
    }

    /// Removes a closed session.
    pub fn on_closed(&self, id: u64) {
        self.lock().remove(id);
    }
}

impl RegistryState {
    /// Adds a session to `by_expiry` and to its address's `idle_sessions`.
    fn mark_idle(&mut self, id: u64) {
        let Some(session) = self.sessions.get(&id) else { return };
        self.by_expiry.insert((session.expires_at, id));
        self.addresses
            .entry(session.owner_ip)
            .or_default()
            .idle_sessions
            .insert((session.idle_since, id));
    }

    /// Removes a session from `by_expiry` and from its address's `idle_sessions`.
    fn mark_active(&mut self, id: u64) {
        let Some(session) = self.sessions.get(&id) else { return };
        self.by_expiry.remove(&(session.expires_at, id));
        if let Some(address) = self.addresses.get_mut(&session.owner_ip) {
            address.idle_sessions.remove(&(session.idle_since, id));
        }
    }

    fn remove(&mut self, id: u64) {
        self.mark_active(id);
        if let Some(session) = self.sessions.remove(&id) {
            self.release(session.owner_ip);
        }
    }

    /// Decrements the address's session count.
    fn release(&mut self, owner_ip: IpAddr) {
        if let Some(address) = self.addresses.get_mut(&owner_ip) {
            address.count = address.count.saturating_sub(1);
            if address.count == 0 {
                self.addresses.remove(&owner_ip);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Nanos = Nanos(100);

    fn ip(last_octet: u8) -> IpAddr {
        [10, 0, 0, last_octet].into()
    }

    #[test]
    fn the_least_recently_used_session_is_evicted() {
        let sessions = SessionRegistry::default();
        for id in 1..=3 {
            assert_eq!(sessions.reserve(ip(1), 3, Nanos(id)), Reservation::Granted);
            sessions.on_opened(ip(1), id, TTL, Nanos(id));
            sessions.attach(id);
        }
        assert_eq!(
            sessions.reserve(ip(1), 3, Nanos(4)),
            Reservation::LimitReached,
            "all are in use"
        );
        assert_eq!(sessions.reserve(ip(2), 3, Nanos(4)), Reservation::Granted, "another address");
        sessions.cancel_reservation(ip(2));
        sessions.detach(2, TTL, Nanos(5));
        sessions.detach(1, TTL, Nanos(6));
        sessions.detach(3, TTL, Nanos(7));
        sessions.attach(2); // The client reconnects.
        assert_eq!(sessions.reserve(ip(1), 3, Nanos(8)), Reservation::Evict(1));
        assert_eq!(sessions.reserve(ip(1), 3, Nanos(8)), Reservation::Evict(3));
        assert_eq!(
            sessions.reserve(ip(1), 3, Nanos(8)),
            Reservation::LimitReached,
            "two are being opened"
        );
        sessions.cancel_reservation(ip(1));
        assert_eq!(sessions.reserve(ip(1), 3, Nanos(8)), Reservation::Granted);
    }

    #[test]
    fn many_sessions_lower_the_limit_while_memory_is_short() {
        let ample = MemoryUse { budget_bytes: 1 << 20, unevictable_bytes: 0 };
        let short = MemoryUse { unevictable_bytes: 600 << 10, ..ample };
        let sessions = SessionRegistry::default();
        assert_eq!(sessions.current_limit(1000, short, 0), 1000);
        assert_eq!(sessions.current_limit(1000, ample, 2000), 64, "a pipeline of requests");
        assert_eq!(sessions.current_limit(0, ample, 0), u32::MAX);

        (0..100).for_each(|id| sessions.on_opened(ip(1), id, TTL, Nanos(0)));
        assert_eq!(sessions.current_limit(1000, ample, 0), 1000);
        assert_eq!([0, 10, 1000].map(|max| sessions.current_limit(max, short, 0)), [64, 10, 64]);
    }

    #[test]
    fn many_addresses_cannot_fill_the_memory() {
        let budget_bytes = 8 << 20;
        let mut memory = MemoryUse { budget_bytes, unevictable_bytes: budget_bytes / 4 * 3 };
        let sessions = SessionRegistry::default();
        let mut open = |id: u32| {
            let owner_ip = IpAddr::from(id.to_be_bytes());
            let limit = sessions.current_limit(1000, memory, 0);
            let reservation = sessions.reserve(owner_ip, limit, Nanos(0));
            if reservation == Reservation::Granted {
                sessions.on_opened(owner_ip, id.into(), TTL, Nanos(0));
                memory.unevictable_bytes += SESSION_BYTES as u64;
            }
            reservation
        };

        let granted_count = (1..10_000).filter(|id| open(*id) == Reservation::Granted).count();
        assert_eq!(open(1), Reservation::Evict(1), "an address can replace its idle session");
        assert!(memory.unevictable_bytes < budget_bytes / 10 * 9);
        assert_eq!(sessions.lock().addresses.len(), granted_count);
    }

    #[test]
    fn ended_sessions_leave_no_state() {
        let sessions = SessionRegistry::default();
        for id in 0..1_000 {
            let owner_ip = ip(id as u8);
            let now = Nanos(id);
            assert_eq!(sessions.reserve(owner_ip, u32::MAX, now), Reservation::Granted);
            sessions.on_opened(owner_ip, id, TTL, now);
            match id % 3 {
                0 => sessions.on_closed(id),
                _ => sessions.attach(id),
            }
            sessions.detach(id, TTL, now);
        }
        let state = sessions.lock();
        let sizes = [state.sessions.len(), state.addresses.len(), state.by_expiry.len()];
        assert!(sizes.iter().all(|size| *size <= 101), "{sizes:?}");
    }
}
