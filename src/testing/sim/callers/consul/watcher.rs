//! A client that runs blocking queries in a loop, like `consul watch` and Prometheus. Each query
//! passes the index of the previous response. `CatalogOracle::check_blocked_queries` checks for
//! missed changes.

use anyhow::{Context, Result, anyhow, ensure};
use quorate_base::Nanos;
use quorate_base::checksum::hash128;

use super::super::shared::SharedState;
use super::super::{ClientConn, ProtocolClient};
use super::oracle::QUERIES;
use super::wire::{Response, encode_request, parse_response};

/// The timeout of a blocking query. The timeout is longer than any run, so only a change can end a
/// query.
const WAIT_TIME: &str = "10m";

/// A filter that accepts all nodes. Its pattern compiles quickly, but has a high estimate, so the
/// server gives the query to a worker.
const WORKER_FILTER: &str = "&filter=Node+not+matches+%60(%3Fi)[%C3%A4]%60";

struct PendingQuery {
    /// The highest index that any client had seen when the query was sent.
    min_index: u64,
    sent_at: Nanos,
}

#[derive(Default)]
pub struct Watcher {
    conn: ClientConn,
    pending: Option<PendingQuery>,
    query_id: usize,
    /// The `X-Consul-Index` of the last response, or 0.
    seen_index: u64,
    connected_at: Nanos,
    /// Whether the query was sent after all faults had ended, so that the client waits without a
    /// timeout.
    skips_timeout: bool,
}

impl Watcher {
    pub(in crate::callers) fn new(conn: ClientConn) -> Watcher {
        Watcher { query_id: conn.client_id % QUERIES.len(), conn, ..Watcher::default() }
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
        self.conn.is_ready = true;
        self.connected_at = now;
        Vec::new()
    }

    fn on_disconnect(&mut self, shared: &mut SharedState) {
        self.skips_timeout = false;
        self.pending = None;
        shared.catalog_oracle.blocked_queries.remove(&self.conn.client_id);
    }

    fn next_requests(&mut self, now: Nanos, shared: &mut SharedState, _: bool) -> Vec<u8> {
        let catalog_oracle = &mut shared.catalog_oracle;
        let is_conn_reliable = self.connected_at > catalog_oracle.power_lost_at;
        if let Some(pending) = &self.pending {
            self.skips_timeout = is_conn_reliable
                && catalog_oracle
                    .stable_since
                    .is_some_and(|stable_since| pending.sent_at > stable_since);
            return Vec::new();
        }
        if self.conn.rng.chance(0.02) && !catalog_oracle.is_quiescing {
            self.query_id = self.conn.rng.below(QUERIES.len() as u64) as usize;
            self.seen_index = 0;
        }
        // Sometimes read the current result without blocking.
        let is_nonblocking = !catalog_oracle.is_quiescing && self.conn.rng.chance(0.3);
        let min_index = catalog_oracle.min_index(self.query_id);
        let index = if is_nonblocking { 0 } else { self.seen_index };
        self.pending = Some(PendingQuery { min_index, sent_at: now });
        self.conn.waiting_since = now;
        let sent_at = if is_conn_reliable { now } else { Nanos(0) };
        catalog_oracle.record_blocked_query(self.conn.client_id, self.query_id, index, sent_at);
        let path = QUERIES[self.query_id].0;
        let needs_worker = path == "catalog/nodes" && self.conn.client_id.is_multiple_of(2);
        let filter = if needs_worker { WORKER_FILTER } else { "" };
        encode_request("GET", &format!("{path}?index={index}&wait={WAIT_TIME}{filter}"), "")
    }

    fn receive(&mut self, now: Nanos, bytes: &[u8], shared: &mut SharedState) -> Result<Vec<u8>> {
        self.conn.input.extend_from_slice(bytes);
        while let Some(response) = parse_response(&mut self.conn.input)? {
            self.conn.waiting_since = now;
            let pending = self.pending.take().context("a response without a request")?;
            let catalog_oracle = &mut shared.catalog_oracle;
            catalog_oracle.blocked_queries.remove(&self.conn.client_id);
            if response.status >= 500 || response.status == 429 {
                continue;
            }
            shared.stats.consul_blocking_replies += 1;
            let Response { status, index, .. } = response;
            ensure!(
                status == 200,
                "28: a blocking query returned status {status}: {}",
                response.text()
            );
            let result = catalog_oracle.observe(
                self.query_id,
                index,
                hash128(&response.body),
                pending.min_index,
            );
            result.map_err(|error| anyhow!("{error} (watcher {})", self.conn.client_id))?;
            self.seen_index = index;
        }
        Ok(Vec::new())
    }
}
