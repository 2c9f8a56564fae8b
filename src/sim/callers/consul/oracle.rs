//! The oracle for the Consul catalog. It compares the servers' state with the clients' records to check TTLs, blocking queries
//! and the assignment of health checks to servers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_base::{Epoch, Nanos, NodeId};
use quorate_doors::probe::Endpoint;
use quorate_realms::catalog::records::{CRITICAL, Check};
use quorate_realms::catalog::{State, format_uuid};

use super::super::oracle::Verdict;
use super::watcher::QUERIES;

/// The tolerated delay without faults. It covers a round of heartbeats, a commit and the delivery to a client.
const DELAY_MAX: Nanos = Nanos(1_000_000_000);
/// Every check must be assigned to a server within this time after the last disturbance.
const SETTLE_TIME: Nanos = Nanos(3_000_000_000);
/// The interval of the TCP checks.
pub const PROBE_INTERVAL: Nanos = Nanos(1_000_000_000);
/// The port on which two servers probe whether a host is alive.
pub const HOST_PORT: u16 = 8500;
/// The interval between checks for overdue events.
const CHECK_INTERVAL: Nanos = Nanos(20_000_000);

/// Returns the shortest real time in which a drifting clock can measure `duration`.
fn min_real_duration(duration: Nanos) -> Nanos {
    Nanos((duration.0 / 10 * 9).saturating_sub(3_000_000))
}

/// A client's record of one of its sessions or TTL checks.
pub struct TtlState {
    ttl: Nanos,
    /// When the client last sent a renewal, whether or not it arrived.
    renewed_at: Nanos,
    /// The earliest allowed expiry. 0 if unknown.
    earliest_expiry: Nanos,
    /// The client has sent a request to destroy the session.
    is_destroying: bool,
}

impl TtlState {
    /// Starts tracking a session or check whose creation was requested at `sent_at`.
    pub fn new(ttl: Nanos, sent_at: Nanos) -> TtlState {
        TtlState {
            ttl,
            renewed_at: sent_at,
            earliest_expiry: sent_at.plus(min_real_duration(ttl)),
            is_destroying: false,
        }
    }

    pub fn on_renewal_sent(&mut self, now: Nanos) {
        self.renewed_at = now;
    }

    /// Records the response to a renewal sent at `sent_at`. If the renewal may have been too late and did not go through the log,
    /// the earliest expiry becomes unknown.
    pub fn on_renewal_acked(&mut self, sent_at: Nanos, now: Nanos, is_logged: bool) {
        let is_certain = is_logged || now < self.earliest_expiry;
        self.earliest_expiry = if is_certain { sent_at.plus(min_real_duration(self.ttl)) } else { Nanos(0) };
    }

    pub fn on_destroy_sent(&mut self) {
        self.is_destroying = true;
    }

    pub fn must_be_alive(&self, now: Nanos) -> bool {
        now < self.earliest_expiry
    }
}

/// A pending blocking query.
pub struct BlockedQuery {
    query_id: usize,
    seen_index: u64,
    /// When the query was sent. 0 if it may never have arrived.
    sent_at: Nanos,
    /// Since when a newer result has been available.
    stale_since: Option<Nanos>,
}

#[derive(Default)]
pub struct CatalogOracle {
    /// Checks and sessions by id. Ids are never reused.
    pub checks: BTreeMap<String, TtlState>,
    pub sessions: BTreeMap<String, TtlState>,
    /// The closed ports. `toggled_at` records when each port was last opened or closed.
    pub closed_ports: BTreeSet<u16>,
    pub toggled_at: BTreeMap<u16, Nanos>,
    pub blocked: BTreeMap<usize, BlockedQuery>,
    /// The hash of each response, by query and index. `max_index` has the highest index of each query.
    response_hashes: BTreeMap<(usize, u64), u128>,
    max_index: BTreeMap<usize, u64>,
    /// The newest state of any server.
    state: Arc<State>,
    /// For each query, a lower bound on the index at which its result last changed.
    change_indexes: [u64; QUERIES.len()],
    /// Each server's index, and when it was sampled.
    server_indexes: BTreeMap<NodeId, (u64, Nanos)>,
    /// The servers that the catalog lists as alive, and when that list last changed.
    servers: (Vec<String>, Nanos),
    critical: BTreeSet<String>,
    /// When each session or check first appeared in the catalog.
    first_seen: BTreeMap<String, Nanos>,
    /// For each host and port, when each server last probed it.
    probes: BTreeMap<(String, u16), BTreeMap<NodeId, Nanos>>,
    epoch_start: (Epoch, Nanos),
    /// `Phase::Converging` has begun, so clients start no new operations.
    pub is_quiescing: bool,
    /// Since this time there has been no disturbance, and all members have been intact.
    pub stable_since: Option<Nanos>,
    /// When a server last lost power. A connection opened before then may be dead, although it appears healthy until data is sent
    /// on it.
    pub power_lost_at: Nanos,
    /// When `stop_one_server` stopped a server that is still down.
    pub server_stopped_at: Option<Nanos>,
    last_check: Nanos,
    pub expired: u64,
    pub probe_count: u64,
}

impl CatalogOracle {
    pub fn min_index(&self, query_id: usize) -> u64 {
        self.max_index.get(&query_id).copied().unwrap_or(0)
    }

    /// Invariant 28: a query's index never decreases, and equal indexes mean equal results.
    pub fn observe(&mut self, query_id: usize, index: u64, content_hash: u128, min_index: u64) -> Verdict {
        let name = QUERIES[query_id].0;
        if index < min_index {
            return Err(format!("28: {name} returned index {index}, but a client had seen {min_index}"));
        }
        if *self.response_hashes.entry((query_id, index)).or_insert(content_hash) != content_hash {
            return Err(format!("28: {name} has two different results at index {index}"));
        }
        let max_index = self.max_index.entry(query_id).or_default();
        *max_index = index.max(*max_index);
        Ok(())
    }

    pub fn record_blocked(&mut self, client_id: usize, query_id: usize, seen_index: u64, sent_at: Nanos) {
        self.blocked.insert(client_id, BlockedQuery { query_id, seen_index, sent_at, stale_since: None });
    }

    /// Records the start of a leader's epoch.
    pub fn on_leader(&mut self, epoch: Epoch, now: Nanos) {
        if epoch > self.epoch_start.0 {
            self.epoch_start = (epoch, now);
        }
    }

    /// Checks a server's state after its turn.
    pub fn check_state(&mut self, node: NodeId, state: Arc<State>, now: Nanos) -> Verdict {
        self.server_indexes.insert(node, (state.index(), now));
        if state.index() > self.state.index() {
            let servers: Vec<String> = state.servers().into_iter().map(str::to_owned).collect();
            if servers != self.servers.0 {
                self.servers = (servers, now);
            }
            self.check_locks(&state)?;
            self.check_sessions(&state, now)?;
            self.check_ttl_checks(&state, now)?;
            for (change_index, (_, changed_at)) in self.change_indexes.iter_mut().zip(QUERIES) {
                match (changed_at(&self.state), changed_at(&state)) {
                    (_, Some(index)) => *change_index = index,
                    // The service was removed at some index after the previous state.
                    (Some(_), None) => *change_index = self.state.index() + 1,
                    (None, None) => {}
                }
            }
            self.state = state;
        }
        if now.since(self.last_check) <= CHECK_INTERVAL {
            return Ok(());
        }
        // The other servers must take over a dead server's checks once the catalog shows its failure.
        if self.server_stopped_at.is_some_and(|stopped_at| stopped_at < self.servers.1) {
            self.last_check = now;
            return self.check_probes(self.servers.1.plus(SETTLE_TIME), now);
        }
        let Some(stable_since) = self.stable_since else { return Ok(()) };
        self.last_check = now;
        let not_before = stable_since.max(self.epoch_start.1);
        self.check_overdue(not_before, now)?;
        self.check_blocked_queries(stable_since, now)?;
        self.check_probes(self.settled_at(stable_since), now)
    }

    /// The time by which every check must be assigned to a server.
    fn settled_at(&self, stable_since: Nanos) -> Nanos {
        stable_since.max(self.servers.1).plus(SETTLE_TIME)
    }

    /// Invariant 23: every lock is held by a live session.
    fn check_locks(&self, state: &State) -> Verdict {
        let locks = state.entries(b"", b"").filter_map(|(key, entry)| Some((key, entry.session?)));
        match locks.into_iter().find(|(_, holder)| state.session(holder).is_none()) {
            Some((key, holder)) => {
                Err(format!("23: {} is held by session {}, which has ended", key.escape_ascii(), format_uuid(&holder)))
            }
            None => Ok(()),
        }
    }

    /// Invariant 24: no session expires early.
    fn check_sessions(&mut self, state: &State, now: Nanos) -> Verdict {
        let live_ids: BTreeSet<String> = state.sessions().map(|(id, _)| format_uuid(&id)).collect();
        for id in &live_ids {
            self.first_seen.entry(id.clone()).or_insert(now);
        }
        let has_ended = |id: &String| self.first_seen.contains_key(id) && !live_ids.contains(id);
        let ended_ids: Vec<String> = self.sessions.keys().filter(|id| has_ended(id)).cloned().collect();
        for id in ended_ids {
            let Some(ttl_state) = self.sessions.remove(&id) else { continue };
            if !ttl_state.is_destroying {
                self.expired += 1;
                check_expiry(&format!("session {id}"), &ttl_state, now)?;
            }
        }
        Ok(())
    }

    fn check_ttl_checks(&mut self, state: &State, now: Nanos) -> Verdict {
        let mut critical = BTreeSet::new();
        for (_, check) in state.checks_after(b"") {
            self.first_seen.entry(check.id.into()).or_insert(now);
            if check.status == CRITICAL {
                critical.insert(check.id.to_owned());
            }
            let has_expired = check.status == CRITICAL && check.output.starts_with("TTL expired");
            if let Some(ttl_state) = self.checks.get(check.id).filter(|_| has_expired)
                && !self.critical.contains(check.id)
            {
                self.expired += 1;
                check_expiry(&format!("check {}", check.id), ttl_state, now)?;
            }
        }
        self.critical = critical;
        Ok(())
    }

    /// Invariant 24: without faults, no session or check outlives its TTL by much.
    fn check_overdue(&self, not_before: Nanos, now: Nanos) -> Verdict {
        let check_deadline = |name: &str, id: &str, ttl_state: Option<&TtlState>, ttl: Nanos| {
            // A session has no `TtlState` if the response to its creation was lost.
            let renewed_at =
                ttl_state.map(|ttl_state| ttl_state.renewed_at).or(self.first_seen.get(id).copied()).unwrap_or(now);
            match now > renewed_at.max(not_before).plus(ttl).plus(DELAY_MAX) {
                true => Err(format!(
                    "24: {name} {id} with a TTL of {} ms still exists {} ms after its last renewal",
                    ttl.as_millis(),
                    now.since(renewed_at).as_millis()
                )),
                false => Ok(()),
            }
        };
        for (id, session) in self.state.sessions() {
            let id = format_uuid(&id);
            check_deadline("session", &id, self.sessions.get(&id), Nanos(session.ttl))?;
        }
        let live_checks = self.live_ttl_checks();
        live_checks
            .into_iter()
            .try_for_each(|check| check_deadline("check", check.id, self.checks.get(check.id), Nanos(check.ttl)))
    }

    /// The TTL checks that will become critical unless they are refreshed.
    fn live_ttl_checks(&self) -> Vec<Check<'_>> {
        let is_live = |check: &Check<'_>| check.ttl > 0 && check.status != CRITICAL;
        self.state.checks_after(b"").map(|(_, check)| check).filter(is_live).collect()
    }

    /// Invariant 28: a blocking query returns once all running servers have applied a change to its result.
    fn check_blocked_queries(&mut self, stable_since: Nanos, now: Nanos) -> Verdict {
        let running = self.server_indexes.values().filter(|(_, entry)| now.since(*entry) < DELAY_MAX);
        let min_applied = running.map(|(index, _)| *index).min().unwrap_or(0);
        for (entry, blocked) in &mut self.blocked {
            let (name, index) = (QUERIES[blocked.query_id].0, self.change_indexes[blocked.query_id]);
            if index <= blocked.seen_index || index > min_applied {
                blocked.stale_since = None;
                continue;
            }
            let stale_since = *blocked.stale_since.get_or_insert(now);
            if blocked.sent_at > stable_since && now > stale_since.plus(DELAY_MAX) {
                return Err(format!(
                    "28: watcher {entry} blocks on {name} at index {}, and missed the change at {index}",
                    blocked.seen_index
                ));
            }
        }
        Ok(())
    }

    /// Records a probe, and checks that not too many servers probe the same target.
    pub fn record_probe(&mut self, prober: NodeId, target: &Endpoint, now: Nanos) -> Verdict {
        self.probe_count += 1;
        let probe_times = self.probes.entry((target.host.clone(), target.port)).or_default();
        probe_times.insert(prober, now);
        let Some(stable_since) = self.stable_since else { return Ok(()) };
        let settled_at = stable_since.max(self.servers.1).plus(SETTLE_TIME);
        let owners: Vec<u8> =
            probe_times.iter().filter(|(_, time)| **time > settled_at).map(|(node, _)| node.0).collect();
        match owners.len() > if target.port == HOST_PORT { 2 } else { 1 } {
            true => Err(format!("O: {}:{} is probed by nodes {owners:?}", target.host, target.port)),
            false => Ok(()),
        }
    }

    /// Checks that every TCP check is probed regularly and reflects the state of its port.
    fn check_probes(&self, settled_at: Nanos, now: Nanos) -> Verdict {
        for (_, check) in self.state.checks_after(b"") {
            let Some(port) = port_of(check.id) else { continue };
            let since = self.first_seen.get(check.id).copied().unwrap_or(now).max(settled_at);
            let probe_times = self
                .probes
                .iter()
                .filter(|((_, target), _)| *target == port)
                .flat_map(|(_, probe_times)| probe_times.values());
            let last = probe_times.copied().max().unwrap_or(Nanos(0));
            if now > last.max(since).plus(PROBE_INTERVAL).plus(DELAY_MAX) {
                let elapsed_ms = now.since(last.max(since)).as_millis();
                return Err(format!("O: no server has probed check {} for {elapsed_ms} ms", check.id));
            }
            let toggled_at = self.toggled_at.get(&port).copied().unwrap_or(Nanos(0)).max(since);
            let is_closed = self.closed_ports.contains(&port);
            if (check.status == CRITICAL) != is_closed && now > toggled_at.plus(PROBE_INTERVAL).plus(DELAY_MAX) {
                let elapsed_ms = now.since(toggled_at).as_millis();
                return Err(format!(
                    "O: check {} is {}, but its port has had closed={is_closed} for {elapsed_ms} ms",
                    check.id, check.status
                ));
            }
        }
        Ok(())
    }

    /// Describes the sessions and checks that must expire before the run can end.
    pub fn busy_reason(&self) -> Option<String> {
        let sessions = self.state.sessions().filter(|(_, session)| session.ttl > 0).count();
        let checks = self.live_ttl_checks().len();
        (sessions + checks > 0).then(|| format!("{sessions} sessions and {checks} checks have yet to expire"))
    }
}

fn check_expiry(name: &str, ttl_state: &TtlState, now: Nanos) -> Verdict {
    match ttl_state.must_be_alive(now) {
        true => Err(format!(
            "24: {name} with a TTL of {} ms expired {} ms after its last renewal, {} ms early",
            ttl_state.ttl.as_millis(),
            now.since(ttl_state.renewed_at).as_millis(),
            ttl_state.earliest_expiry.since(now).as_millis()
        )),
        false => Ok(()),
    }
}

/// The id of the TCP check for this port.
pub fn tcp_check_id(port: u16) -> String {
    format!("port-{port}")
}

fn port_of(check: &str) -> Option<u16> {
    check.strip_prefix("port-")?.parse().ok()
}
