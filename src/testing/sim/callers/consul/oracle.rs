//! The oracle for the Consul catalog. It compares the servers' state with the clients' records to
//! check TTLs, blocking queries and the assignment of health checks to servers.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use anyhow::{Result, bail, ensure};
use quorate_base::meter::Meter;
use quorate_base::{Epoch, Nanos, NodeId};
use quorate_consul::probe::Endpoint;
use quorate_consul::realm::records::{CRITICAL, Check, Id, Session};
use quorate_consul::realm::tables::TableId;
use quorate_consul::realm::topics::Topic;
use quorate_consul::realm::{State, format_uuid};
use quorate_tables::access::Cursor;

/// How late an expiry, a probe or a response may come in the absence of faults. This covers a round
/// of heartbeats, a commit and the delivery to a client.
const DELAY_MAX: Nanos = Nanos(1_000_000_000);
/// Every health check must be assigned to a server within this time after the last disturbance.
const SETTLE_TIME: Nanos = Nanos(3_000_000_000);
/// The interval of the TCP checks.
pub const PROBE_INTERVAL: Nanos = Nanos(1_000_000_000);
/// The port on which two servers probe whether a host is alive.
pub const HOST_PORT: u16 = 8500;
/// How often the oracle looks for overdue expiries, responses and probes.
const CHECK_INTERVAL: Nanos = Nanos(20_000_000);

/// Returns the index at which a query's result last changed, or `None` if its service does not
/// exist.
type ChangeIndexFn = fn(&State) -> Option<u64>;

/// The blocking queries that a `Watcher` chooses from: the path of each, and how to find the index
/// of its last change.
pub const QUERIES: [(&str, ChangeIndexFn); 6] = [
    ("health/service/a", |state| health_index("a", state)),
    ("health/service/b", |state| health_index("b", state)),
    ("catalog/services", |state| Some(state.topic_index(Topic::Services))),
    ("catalog/nodes", |state| Some(state.topic_index(Topic::Nodes))),
    ("health/state/any", |state| Some(state.topic_index(Topic::Checks))),
    ("session/list", |state| Some(state.topic_index(Topic::Sessions))),
];

fn health_index(service: &str, state: &State) -> Option<u64> {
    let meter = Meter::unlimited();
    let state = state.read(&meter);
    let instances = state.instances(service).and_then(Cursor::count_items).expect(RESIDENT);
    (instances > 0).then(|| state.health_index(service))
}

const RESIDENT: &str = "only keys can be unreadable";

fn sessions<'a>(state: &'a State, meter: &'a Meter) -> impl Iterator<Item = (Id, Session<'a>)> {
    state.read(meter).sessions().and_then(Cursor::into_vec).expect(RESIDENT).into_iter()
}

fn checks<'a>(state: &'a State, meter: &'a Meter) -> impl Iterator<Item = Check<'a>> {
    let state = state.read(meter);
    let records = state.scan_from(TableId::Checks, Vec::new(), Bound::Unbounded);
    let records = records.and_then(Cursor::into_vec).expect(RESIDENT);
    records.into_iter().filter_map(move |(key, record)| state.open_check(&key, record))
}

/// Returns the shortest true time that can pass while a drifting clock measures `duration`.
fn min_real_duration(duration: Nanos) -> Nanos {
    Nanos((duration.0 / 10 * 9).saturating_sub(3_000_000))
}

/// A client's record of one of its sessions or TTL checks.
pub struct TtlState {
    ttl: Nanos,
    /// When the client last sent a renewal, whether or not it arrived.
    pub renewed_at: Nanos,
    /// The earliest time at which the session or check may expire, or 0 if that is unknown.
    earliest_expiry: Nanos,
    /// Whether the client has sent a request to destroy the session.
    pub is_destroying: bool,
}

impl TtlState {
    /// Starts tracking a session or check whose creation was requested at `sent_at`.
    pub fn new(ttl: Nanos, sent_at: Nanos) -> TtlState {
        let earliest_expiry = sent_at.plus(min_real_duration(ttl));
        TtlState { ttl, renewed_at: sent_at, earliest_expiry, is_destroying: false }
    }

    /// Records the response to a renewal that was sent at `sent_at`. `is_logged` says whether the
    /// renewal was written to the log. If it was not, and it may have come too late, the earliest
    /// expiry becomes unknown.
    pub fn on_renewal_acked(&mut self, sent_at: Nanos, now: Nanos, is_logged: bool) {
        let is_certain = is_logged || now < self.earliest_expiry;
        self.earliest_expiry =
            if is_certain { sent_at.plus(min_real_duration(self.ttl)) } else { Nanos(0) };
    }

    pub fn must_be_alive(&self, now: Nanos) -> bool {
        now < self.earliest_expiry
    }
}

/// A pending blocking query.
pub struct BlockedQuery {
    query_id: usize,
    seen_index: u64,
    /// When the query was sent, or 0 if the query may never have reached the server.
    sent_at: Nanos,
    /// The time at which a newer result became available.
    stale_since: Option<Nanos>,
}

#[derive(Default)]
pub struct CatalogOracle {
    /// The clients' records of their TTL checks and sessions, by id. Ids are never reused.
    pub checks: BTreeMap<String, TtlState>,
    pub sessions: BTreeMap<String, TtlState>,
    /// The service ports that the simulated hosts have closed.
    pub closed_ports: BTreeSet<u16>,
    /// When each port was last opened or closed.
    pub toggled_at: BTreeMap<u16, Nanos>,
    /// The pending query of each watcher, by client id.
    pub blocked_queries: BTreeMap<usize, BlockedQuery>,
    /// The hash of each response, by query and index.
    response_hashes: BTreeMap<(usize, u64), u128>,
    /// The highest index that each query has returned.
    max_indexes: BTreeMap<usize, u64>,
    /// The newest state of any server.
    state: Arc<State>,
    /// For each query, a lower bound on the index at which its result last changed.
    change_indexes: [u64; QUERIES.len()],
    /// The catalog index of each server's state, and when it was sampled.
    server_indexes: BTreeMap<NodeId, (u64, Nanos)>,
    /// The servers that the catalog lists as alive.
    live_servers: Vec<String>,
    servers_changed_at: Nanos,
    critical_checks: BTreeSet<String>,
    /// When each session or check first appeared in the catalog.
    first_seen_at: BTreeMap<String, Nanos>,
    /// For each host and port, when each server last probed it.
    probe_times: BTreeMap<(String, u16), BTreeMap<NodeId, Nanos>>,
    epoch_start: (Epoch, Nanos),
    /// Whether `Phase::Converging` has begun, so that clients start no new operations.
    pub is_quiescing: bool,
    /// The time since which there has been no disturbance, and all members have been intact.
    pub stable_since: Option<Nanos>,
    /// When a server last lost power. A connection from before that time may be dead, yet appear
    /// healthy until the client sends data.
    pub power_lost_at: Nanos,
    /// When `stop_one_server` stopped a server that is still down.
    pub server_stopped_at: Option<Nanos>,
    last_checked_at: Nanos,
    pub expired_count: u64,
    pub probe_count: u64,
}

impl CatalogOracle {
    pub fn min_index(&self, query_id: usize) -> u64 {
        self.max_indexes.get(&query_id).copied().unwrap_or(0)
    }

    /// Invariant 28: a query's index never decreases, and equal indexes mean equal results.
    pub fn observe(
        &mut self,
        query_id: usize,
        index: u64,
        content_hash: u128,
        min_index: u64,
    ) -> Result<()> {
        let name = QUERIES[query_id].0;
        ensure!(
            index >= min_index,
            "28: {name} returned index {index}, but a client had seen {min_index}"
        );
        if *self.response_hashes.entry((query_id, index)).or_insert(content_hash) != content_hash {
            bail!("28: {name} has two different results at index {index}");
        }
        let max_index = self.max_indexes.entry(query_id).or_default();
        *max_index = index.max(*max_index);
        Ok(())
    }

    pub fn record_blocked_query(
        &mut self,
        client_id: usize,
        query_id: usize,
        seen_index: u64,
        sent_at: Nanos,
    ) {
        self.blocked_queries
            .insert(client_id, BlockedQuery { query_id, seen_index, sent_at, stale_since: None });
    }

    /// Records the start of a leader's epoch.
    pub fn on_leader(&mut self, epoch: Epoch, now: Nanos) {
        if epoch > self.epoch_start.0 {
            self.epoch_start = (epoch, now);
        }
    }

    /// Checks a server's state after its turn.
    pub fn check_state(&mut self, node: NodeId, state: Arc<State>, now: Nanos) -> Result<()> {
        self.server_indexes.insert(node, (state.index(), now));
        if state.index() > self.state.index() {
            let meter = Meter::unlimited();
            let servers: Vec<String> =
                state.read(&meter).servers()?.into_iter().map(str::to_owned).collect();
            if servers != self.live_servers {
                self.live_servers = servers;
                self.servers_changed_at = now;
            }
            self.check_locks(&state)?;
            self.check_sessions(&state, now)?;
            self.check_ttl_checks(&state, now)?;
            for (change_index, (_, change_index_of)) in self.change_indexes.iter_mut().zip(QUERIES)
            {
                match (change_index_of(&self.state), change_index_of(&state)) {
                    (_, Some(index)) => *change_index = index,
                    // The service was removed at some index after the previous state.
                    (Some(_), None) => *change_index = self.state.index() + 1,
                    (None, None) => {}
                }
            }
            self.state = state;
        }
        if now.since(self.last_checked_at) <= CHECK_INTERVAL {
            return Ok(());
        }
        // The other servers must take over the health checks of a stopped server once the catalog
        // shows its failure.
        if self.server_stopped_at.is_some_and(|stopped_at| stopped_at < self.servers_changed_at) {
            self.last_checked_at = now;
            return self.check_probes(self.servers_changed_at.plus(SETTLE_TIME), now);
        }
        let Some(stable_since) = self.stable_since else { return Ok(()) };
        self.last_checked_at = now;
        let not_before = stable_since.max(self.epoch_start.1);
        self.check_overdue(not_before, now)?;
        self.check_blocked_queries(stable_since, now)?;
        self.check_probes(self.settled_at(stable_since), now)
    }

    /// The time by which every health check must be assigned to a server.
    fn settled_at(&self, stable_since: Nanos) -> Nanos {
        stable_since.max(self.servers_changed_at).plus(SETTLE_TIME)
    }

    /// Invariant 23: every lock is held by a live session.
    fn check_locks(&self, state: &State) -> Result<()> {
        let meter = Meter::unlimited();
        let state = state.read_waiting(&meter);
        let mut entries = state.entries(b"", b"")?;
        while let Some((key, entry)) = entries.try_next()? {
            if let Some(holder) =
                entry.head.session.filter(|holder| state.session(holder).is_none())
            {
                bail!(
                    "23: {} is held by session {}, which has ended",
                    key.escape_ascii(),
                    format_uuid(&holder)
                );
            }
        }
        Ok(())
    }

    /// Invariant 24: no session expires early.
    fn check_sessions(&mut self, state: &State, now: Nanos) -> Result<()> {
        let live_ids: BTreeSet<String> =
            sessions(state, &Meter::unlimited()).map(|(id, _)| format_uuid(&id)).collect();
        for id in &live_ids {
            self.first_seen_at.entry(id.clone()).or_insert(now);
        }
        let has_ended = |id: &String| self.first_seen_at.contains_key(id) && !live_ids.contains(id);
        for (id, ttl_state) in self.sessions.extract_if(.., |id, _| has_ended(id)) {
            if !ttl_state.is_destroying {
                self.expired_count += 1;
                check_expiry(&format!("session {id}"), &ttl_state, now)?;
            }
        }
        Ok(())
    }

    /// Invariant 24: no TTL check expires early.
    fn check_ttl_checks(&mut self, state: &State, now: Nanos) -> Result<()> {
        let mut critical_checks = BTreeSet::new();
        for check in checks(state, &Meter::unlimited()) {
            self.first_seen_at.entry(check.id.into()).or_insert(now);
            if check.status == CRITICAL {
                critical_checks.insert(check.id.to_owned());
            }
            let has_expired = check.status == CRITICAL && check.output.starts_with("TTL expired");
            if let Some(ttl_state) = self.checks.get(check.id).filter(|_| has_expired)
                && !self.critical_checks.contains(check.id)
            {
                self.expired_count += 1;
                check_expiry(&format!("check {}", check.id), ttl_state, now)?;
            }
        }
        self.critical_checks = critical_checks;
        Ok(())
    }

    /// Invariant 24: without faults, a session or check that is not renewed expires at most
    /// `DELAY_MAX` after its TTL.
    fn check_overdue(&self, not_before: Nanos, now: Nanos) -> Result<()> {
        let check_deadline = |name: &str, id: &str, ttl_state: Option<&TtlState>, ttl: Nanos| {
            // A session has no `TtlState` if the response to its creation was lost.
            let renewed_at = ttl_state
                .map(|ttl_state| ttl_state.renewed_at)
                .or(self.first_seen_at.get(id).copied())
                .unwrap_or(now);
            let ttl_ms = ttl.as_millis();
            let age_ms = now.since(renewed_at).as_millis();
            ensure!(
                now <= renewed_at.max(not_before).plus(ttl).plus(DELAY_MAX),
                "24: {name} {id} with a TTL of {ttl_ms} ms still exists {age_ms} ms after its last \
                 renewal"
            );
            Ok(())
        };
        for (id, session) in sessions(&self.state, &Meter::unlimited()) {
            let id = format_uuid(&id);
            check_deadline("session", &id, self.sessions.get(&id), Nanos(session.ttl))?;
        }
        for check in self.live_ttl_checks(&Meter::unlimited()) {
            check_deadline("check", check.id, self.checks.get(check.id), Nanos(check.ttl))?;
        }
        Ok(())
    }

    /// The TTL checks that will become critical unless they are refreshed.
    fn live_ttl_checks<'a>(&'a self, meter: &'a Meter) -> impl Iterator<Item = Check<'a>> {
        let is_live = |check: &Check<'_>| check.ttl > 0 && check.status != CRITICAL;
        checks(&self.state, meter).filter(is_live)
    }

    /// Invariant 28: a blocking query returns once all running servers have applied a change to its
    /// result.
    fn check_blocked_queries(&mut self, stable_since: Nanos, now: Nanos) -> Result<()> {
        let running_servers = self
            .server_indexes
            .values()
            .filter(|(_, sampled_at)| now.since(*sampled_at) < DELAY_MAX);
        let min_applied = running_servers.map(|(index, _)| *index).min().unwrap_or(0);
        for (client_id, query) in &mut self.blocked_queries {
            let name = QUERIES[query.query_id].0;
            let seen_index = query.seen_index;
            let index = self.change_indexes[query.query_id];
            if index <= seen_index || index > min_applied {
                query.stale_since = None;
                continue;
            }
            let stale_since = *query.stale_since.get_or_insert(now);
            if query.sent_at > stable_since && now > stale_since.plus(DELAY_MAX) {
                bail!(
                    "28: watcher {client_id} blocks on {name} at index {seen_index}, and missed \
                     the change at {index}"
                );
            }
        }
        Ok(())
    }

    /// Records a probe. Once the cluster has settled, checks that only one server probes each
    /// service port, and at most two probe each `HOST_PORT`.
    pub fn record_probe(&mut self, prober: NodeId, target: &Endpoint, now: Nanos) -> Result<()> {
        self.probe_count += 1;
        let probe_times = self.probe_times.entry((target.host.clone(), target.port)).or_default();
        probe_times.insert(prober, now);
        let Some(stable_since) = self.stable_since else { return Ok(()) };
        let settled_at = stable_since.max(self.servers_changed_at).plus(SETTLE_TIME);
        let owners: Vec<u8> = probe_times
            .iter()
            .filter(|(_, time)| **time > settled_at)
            .map(|(node, _)| node.0)
            .collect();
        let owners_max = if target.port == HOST_PORT { 2 } else { 1 };
        ensure!(
            owners.len() <= owners_max,
            "O: {}:{} is probed by nodes {owners:?}",
            target.host,
            target.port
        );
        Ok(())
    }

    /// Checks that every TCP check is probed regularly and reflects the state of its port.
    fn check_probes(&self, settled_at: Nanos, now: Nanos) -> Result<()> {
        for check in checks(&self.state, &Meter::unlimited()) {
            let Some(port) = port_of(check.id) else { continue };
            let assigned_at =
                self.first_seen_at.get(check.id).copied().unwrap_or(now).max(settled_at);
            let port_probes = self.probe_times.iter().filter(|((_, target), _)| *target == port);
            let last_probe_at = port_probes
                .flat_map(|(_, times)| times.values())
                .copied()
                .max()
                .unwrap_or(Nanos(0));
            if now > last_probe_at.max(assigned_at).plus(PROBE_INTERVAL).plus(DELAY_MAX) {
                let elapsed_ms = now.since(last_probe_at.max(assigned_at)).as_millis();
                bail!("O: no server has probed check {} for {elapsed_ms} ms", check.id);
            }
            let toggled_at =
                self.toggled_at.get(&port).copied().unwrap_or(Nanos(0)).max(assigned_at);
            let is_closed = self.closed_ports.contains(&port);
            if (check.status == CRITICAL) != is_closed
                && now > toggled_at.plus(PROBE_INTERVAL).plus(DELAY_MAX)
            {
                let id = check.id;
                let status = check.status;
                let elapsed_ms = now.since(toggled_at).as_millis();
                bail!(
                    "O: check {id} is {status}, but its port has had closed={is_closed} for \
                     {elapsed_ms} ms"
                );
            }
        }
        Ok(())
    }

    /// Describes the sessions and checks that must expire before the run can end, or returns `None`
    /// if there are none.
    pub fn busy_reason(&self) -> Option<String> {
        let session_count = sessions(&self.state, &Meter::unlimited())
            .filter(|(_, session)| session.ttl > 0)
            .count();
        let check_count = self.live_ttl_checks(&Meter::unlimited()).count();
        (session_count + check_count > 0).then(|| {
            format!("{session_count} sessions and {check_count} checks have yet to expire")
        })
    }
}

fn check_expiry(name: &str, ttl_state: &TtlState, now: Nanos) -> Result<()> {
    ensure!(
        !ttl_state.must_be_alive(now),
        "24: {name} with a TTL of {} ms expired {} ms after its last renewal, {} ms early",
        ttl_state.ttl.as_millis(),
        now.since(ttl_state.renewed_at).as_millis(),
        ttl_state.earliest_expiry.since(now).as_millis()
    );
    Ok(())
}

/// The id of the TCP check for this port.
pub fn tcp_check_id(port: u16) -> String {
    format!("port-{port}")
}

fn port_of(check: &str) -> Option<u16> {
    check.strip_prefix("port-")?.parse().ok()
}
