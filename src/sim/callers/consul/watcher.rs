//! A client that runs blocking queries in a loop, like `consul watch` and Prometheus. Each query passes the index of the previous
//! response.

use quorate_base::checksum::hash128;
use quorate_base::{Nanos, Rng};
use quorate_realms::catalog::State;
use quorate_realms::catalog::topics::Topic;

use super::super::native::SharedState;
use super::super::oracle::Verdict;
use super::super::{ClientConn, ProtocolClient};
use super::wire::{encode_request, parse_response};

/// Returns the index at which a query's result last changed, or `None` if its service does not exist.
type ChangeIndexFn = fn(&State) -> Option<u64>;

/// The queries that watchers choose from.
pub const QUERIES: [(&str, ChangeIndexFn); 6] = [
    ("health/service/a", |state| health_index("a", state)),
    ("health/service/b", |state| health_index("b", state)),
    ("catalog/services", |state| Some(state.topic_index(Topic::Services))),
    ("catalog/nodes", |state| Some(state.topic_index(Topic::Nodes))),
    ("health/state/any", |state| Some(state.topic_index(Topic::Checks))),
    ("session/list", |state| Some(state.topic_index(Topic::Sessions))),
];

fn health_index(service: &str, state: &State) -> Option<u64> {
    state.instances(service).next().map(|_| state.health_index(service))
}

/// Longer than any run, so that only a change can end a query.
const WAIT: &str = "10m";

struct PendingQuery {
    /// The highest index that any client had seen when the query was sent.
    min_index: u64,
    sent_at: Nanos,
}

pub struct Watcher {
    conn: ClientConn,
    input: Vec<u8>,
    pending: Option<PendingQuery>,
    query_id: usize,
    /// The index of the last response, or 0.
    seen_index: u64,
    connected_at: Nanos,
    /// The query was sent after all faults had ended, so the client waits without a timeout.
    skips_timeout: bool,
}

impl Watcher {
    pub fn new(client_id: usize, rng: Rng) -> Watcher {
        let (conn, query_id) = (ClientConn::new(client_id, rng), client_id % QUERIES.len());
        Watcher {
            conn,
            input: Vec::new(),
            pending: None,
            query_id,
            seen_index: 0,
            connected_at: Nanos(0),
            skips_timeout: false,
        }
    }
}

impl ProtocolClient for Watcher {
    fn conn(&mut self) -> &mut ClientConn {
        &mut self.conn
    }

    fn is_waiting(&self) -> bool {
        self.pending.is_some() && !self.skips_timeout
    }

    fn connect(&mut self, now: Nanos, _: &mut SharedState) -> Vec<u8> {
        (self.conn.is_ready, self.conn.should_close, self.conn.waiting_since, self.connected_at) =
            (true, false, now, now);
        Vec::new()
    }

    fn on_disconnect(&mut self, shared: &mut SharedState) {
        (self.conn.is_ready, self.conn.should_close, self.skips_timeout) = (false, true, false);
        self.input.clear();
        self.pending = None;
        shared.consul.catalog_oracle.blocked.remove(&self.conn.client_id);
    }

    fn next_requests(&mut self, now: Nanos, shared: &mut SharedState, _: bool) -> Vec<u8> {
        let catalog_oracle = &mut shared.consul.catalog_oracle;
        let is_conn_reliable = self.connected_at > catalog_oracle.power_lost_at;
        if let Some(pending) = &self.pending {
            self.skips_timeout = is_conn_reliable
                && catalog_oracle.stable_since.is_some_and(|stable_since| pending.sent_at > stable_since);
            return Vec::new();
        }
        if self.conn.rng.chance(0.02) && !catalog_oracle.is_quiescing {
            (self.query_id, self.seen_index) = (self.conn.rng.below(QUERIES.len() as u64) as usize, 0);
        }
        // Sometimes read the current result without blocking.
        let is_nonblocking = !catalog_oracle.is_quiescing && self.conn.rng.chance(0.3);
        let (min_index, index) =
            (catalog_oracle.min_index(self.query_id), if is_nonblocking { 0 } else { self.seen_index });
        (self.pending, self.conn.waiting_since) = (Some(PendingQuery { min_index, sent_at: now }), now);
        catalog_oracle.record_blocked(
            self.conn.client_id,
            self.query_id,
            index,
            if is_conn_reliable { now } else { Nanos(0) },
        );
        let path = QUERIES[self.query_id].0;
        encode_request("GET", &format!("{path}?index={index}&wait={WAIT}"), "")
    }

    fn receive(&mut self, now: Nanos, bytes: &[u8], shared: &mut SharedState) -> Verdict<Vec<u8>> {
        self.input.extend_from_slice(bytes);
        while let Some(response) = parse_response(&mut self.input)? {
            self.conn.waiting_since = now;
            let pending = self.pending.take().ok_or("a response without a request")?;
            let catalog_oracle = &mut shared.consul.catalog_oracle;
            catalog_oracle.blocked.remove(&self.conn.client_id);
            if response.status >= 500 {
                continue;
            }
            shared.stats.consul_watch_replies += 1;
            let verdict = match response.status {
                200 => {
                    catalog_oracle.observe(self.query_id, response.index, hash128(&response.body), pending.min_index)
                }
                status => Err(format!("28: a blocking query returned status {status}: {}", response.text())),
            };
            verdict.map_err(|error| format!("{error} (watcher {})", self.conn.client_id))?;
            self.seen_index = response.index;
        }
        Ok(Vec::new())
    }

    /// Always returns `None`, because `CatalogOracle::check_blocked_queries` already checks for missed changes throughout the
    /// run.
    fn missed_event(&self, _: &SharedState) -> Option<String> {
        None
    }
}
