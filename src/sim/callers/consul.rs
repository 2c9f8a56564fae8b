//! A simulated Consul client. It writes, swaps, locks and reads keys, runs blocking queries and renews a session, one HTTP/1.1
//! request at a time. Its responses are not checked against the log, but must be consistent with those of the other clients.

pub mod host;
pub mod oracle;
pub mod watcher;
mod wire;

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use oracle::{CatalogOracle, TtlState};
use quorate_base::{Nanos, Rng};
use serde_json::{Value, json};
use wire::{Response, encode_request, parse_response};

use super::native::SharedState;
use super::oracle::Verdict;
use super::{ClientConn, ProtocolClient};

const KEY_COUNT: u64 = 4;
const LOCK_KEY: &str = "lock";
/// The shortest session TTL that Consul accepts.
const TTL: Nanos = Nanos(10_000_000_000);
/// A session expires after twice its TTL.
const EXPIRY: Nanos = Nanos(2 * TTL.0);

/// The combined observations of all Consul clients.
#[derive(Default)]
pub struct ConsulHistory {
    /// The value that a key had at an index.
    values: BTreeMap<(String, u64), String>,
    /// The highest index of each key.
    max_index: BTreeMap<String, u64>,
    /// The (key, index) pairs against which a compare-and-swap has succeeded.
    swapped: BTreeSet<(String, u64)>,
    /// The session that held the lock at each `LockIndex`.
    holders: BTreeMap<u64, String>,
    /// The values of writes that definitely failed.
    failed_values: BTreeSet<String>,
    pub catalog_oracle: CatalogOracle,
}

impl ConsulHistory {
    fn min_index(&self, key: &str) -> u64 {
        self.max_index.get(key).copied().unwrap_or(0)
    }

    /// Checks and records an observed value. `min_index` is the lowest index allowed, given the responses before this request.
    pub fn observe(&mut self, key: &str, index: u64, value: &str, min_index: u64) -> Verdict {
        if index < min_index {
            return Err(format!("12: a read of {key} returned index {index}, but a client had seen {min_index}"));
        }
        if self.failed_values.contains(value) {
            return Err(format!("5: {key} has the value of a write that was reported as failed"));
        }
        let recorded = self.values.entry((key.into(), index)).or_insert_with(|| value.into());
        if recorded != value {
            return Err(format!("10: {key} has two values at index {index}"));
        }
        let max_index = self.max_index.entry(key.into()).or_default();
        *max_index = index.max(*max_index);
        Ok(())
    }
}

enum PendingRequest {
    Write { key: String, value: String, cas_index: Option<u64>, min_index: u64 },
    Read { key: String, min_index: u64 },
    Lock,
    Unlock,
    CreateSession,
    Renew,
    DestroySession,
}

pub struct ConsulClient {
    conn: ClientConn,
    input: Vec<u8>,
    pending: Option<PendingRequest>,
    session: Option<String>,
    /// The session was successfully destroyed. The client keeps using it for a while, which must fail.
    is_destroyed: bool,
    sent_at: Nanos,
    /// The last index that this client has seen for each key.
    seen_indexes: BTreeMap<String, u64>,
}

impl ConsulClient {
    pub fn new(client_id: usize, rng: Rng) -> ConsulClient {
        ConsulClient {
            conn: ClientConn::new(client_id, rng),
            input: Vec::new(),
            pending: None,
            session: None,
            is_destroyed: false,
            sent_at: Nanos(0),
            seen_indexes: BTreeMap::new(),
        }
    }

    fn random_request(&mut self, now: Nanos, shared: &mut SharedState) -> (PendingRequest, Vec<u8>) {
        let key = format!("k{}", self.conn.rng.below(KEY_COUNT));
        let value = STANDARD.encode(format!("{}-{}", self.conn.client_id, shared.next_id()));
        let (min_index, seen_index) = (shared.consul.min_index(&key), self.seen_indexes.get(&key).copied());
        let operation = |fields: Value| encode_request("PUT", "txn", &json!([{ "KV": fields }]).to_string());
        if self.is_destroyed && self.conn.rng.chance(0.1) {
            (self.session, self.is_destroyed) = (None, false);
        }
        match (self.conn.rng.below(100), &self.session) {
            (0..30, _) => {
                let bytes = operation(json!({ "Verb": "set", "Key": key, "Value": value }));
                (PendingRequest::Write { key, value, cas_index: None, min_index }, bytes)
            }
            (30..50, _) => {
                let cas_index = seen_index.unwrap_or(0);
                let bytes = operation(json!({ "Verb": "cas", "Key": key, "Value": value, "Index": cas_index }));
                (PendingRequest::Write { key, value, cas_index: Some(cas_index), min_index }, bytes)
            }
            (50..60, Some(session)) => {
                let bytes = operation(json!({ "Verb": "lock", "Key": LOCK_KEY, "Value": value, "Session": session }));
                (PendingRequest::Lock, bytes)
            }
            (60..65, Some(session)) => {
                let bytes = operation(json!({ "Verb": "unlock", "Key": LOCK_KEY, "Value": value, "Session": session }));
                (PendingRequest::Unlock, bytes)
            }
            (65..71, Some(session)) => {
                shared
                    .consul
                    .catalog_oracle
                    .sessions
                    .get_mut(session)
                    .into_iter()
                    .for_each(|ttl_state| ttl_state.on_renewal_sent(now));
                (PendingRequest::Renew, encode_request("PUT", &format!("session/renew/{session}"), ""))
            }
            (71, Some(session)) if !self.is_destroyed => {
                shared.consul.catalog_oracle.sessions.get_mut(session).into_iter().for_each(TtlState::on_destroy_sent);
                (PendingRequest::DestroySession, encode_request("PUT", &format!("session/destroy/{session}"), ""))
            }
            (50..72, None) => {
                let ttl = TTL.0 / 1_000_000_000;
                let body = json!({ "TTL": format!("{ttl}s"), "LockDelay": "1ms" }).to_string();
                (PendingRequest::CreateSession, encode_request("PUT", "session/create", &body))
            }
            (72..80, _) => (
                PendingRequest::Read { min_index: 0, key: key.clone() },
                encode_request("GET", &format!("kv/{key}?stale"), ""),
            ),
            (80..88, _) if seen_index.is_some() => {
                let path = format!("kv/{key}?wait=1s&index={}", seen_index.unwrap_or(0));
                (PendingRequest::Read { key, min_index }, encode_request("GET", &path, ""))
            }
            _ => {
                (PendingRequest::Read { min_index, key: key.clone() }, encode_request("GET", &format!("kv/{key}"), ""))
            }
        }
    }

    fn on_response(&mut self, now: Nanos, response: &Response, shared: &mut SharedState) -> Verdict {
        let pending = self.pending.take().ok_or("a response without a request")?;
        shared.stats.consul_replies += 1;
        if response.status >= 500 {
            match pending {
                PendingRequest::Write { value, .. } if response.is_definite_failure() => {
                    shared.consul.failed_values.insert(value);
                }
                PendingRequest::DestroySession => self.session = None,
                _ => {}
            }
            return Ok(());
        }
        let body: Value = serde_json::from_slice(&response.body).unwrap_or_default();
        let kv_result = &body["Results"][0]["KV"];
        let number = |fields: &Value, name: &str| fields[name].as_u64().unwrap_or_default();
        match (pending, response.status) {
            (PendingRequest::Write { key, value, cas_index, min_index }, 200) => {
                let index = number(kv_result, "ModifyIndex");
                if cas_index.is_some_and(|cas_index| !shared.consul.swapped.insert((key.clone(), cas_index))) {
                    return Err(format!("12: {key} was swapped twice from index {cas_index:?}"));
                }
                shared.consul.observe(&key, index, &value, min_index + 1)?;
                self.seen_indexes.insert(key, index);
            }
            (PendingRequest::Read { key, min_index }, 200) => {
                let index = number(&body[0], "ModifyIndex");
                shared.consul.observe(&key, index, body[0]["Value"].as_str().unwrap_or_default(), min_index)?;
                self.seen_indexes.insert(key, index);
            }
            (PendingRequest::Read { key, min_index: 1.. }, 404) => {
                return Err(format!("5: the acknowledged write of {key} is lost"));
            }
            (PendingRequest::Lock | PendingRequest::Renew, 200) if self.is_destroyed => {
                return Err("22: a destroyed session is still usable".into());
            }
            (PendingRequest::Lock, 200) => {
                let (count, session) = (number(kv_result, "LockIndex"), self.session.clone().unwrap_or_default());
                let holder = shared.consul.holders.entry(count).or_insert_with(|| session.clone());
                if *holder != session {
                    return Err(format!("29: two sessions hold the lock with lock index {count}"));
                }
            }
            (PendingRequest::CreateSession, 200) => {
                let id = body["ID"].as_str().ok_or("a session without an id")?;
                shared.consul.catalog_oracle.sessions.insert(id.into(), TtlState::new(EXPIRY, self.sent_at));
                self.session = Some(id.into());
            }
            (PendingRequest::Renew, 200) => {
                let ttl_state = self.session.as_ref().and_then(|id| shared.consul.catalog_oracle.sessions.get_mut(id));
                ttl_state.into_iter().for_each(|ttl_state| ttl_state.on_renewal_acked(self.sent_at, now, true));
            }
            // `CatalogOracle` checks whether the session expired too early.
            (PendingRequest::Renew, 404) => (self.session, self.is_destroyed) = (None, false),
            (PendingRequest::DestroySession, 200) => self.is_destroyed = true,
            (PendingRequest::Write { cas_index: Some(_), .. } | PendingRequest::Lock | PendingRequest::Unlock, 409) => {
            }
            (PendingRequest::Read { .. }, 404) | (PendingRequest::Unlock, 200) => {}
            (_, status) => return Err(format!("12: unexpected response with status {status}: {}", response.text())),
        }
        Ok(())
    }
}

impl ProtocolClient for ConsulClient {
    fn conn(&mut self) -> &mut ClientConn {
        &mut self.conn
    }

    fn is_waiting(&self) -> bool {
        self.pending.is_some()
    }

    /// Marks the connection as ready and sends nothing, because HTTP/1.1 has no handshake.
    fn connect(&mut self, now: Nanos, _: &mut SharedState) -> Vec<u8> {
        (self.conn.is_ready, self.conn.should_close, self.conn.waiting_since) = (true, false, now);
        Vec::new()
    }

    fn on_disconnect(&mut self, _: &mut SharedState) {
        (self.conn.is_ready, self.conn.should_close) = (false, true);
        self.input.clear();
        if let Some(PendingRequest::DestroySession) = self.pending.take() {
            self.session = None; // The session may or may not have been destroyed.
        }
    }

    fn next_requests(&mut self, now: Nanos, shared: &mut SharedState, is_active: bool) -> Vec<u8> {
        if self.pending.is_some() || !is_active {
            return Vec::new();
        }
        let (pending, bytes) = self.random_request(now, shared);
        (self.pending, self.sent_at, self.conn.waiting_since) = (Some(pending), now, now);
        bytes
    }

    fn receive(&mut self, now: Nanos, bytes: &[u8], shared: &mut SharedState) -> Verdict<Vec<u8>> {
        self.input.extend_from_slice(bytes);
        while let Some(response) = parse_response(&mut self.input)? {
            self.conn.waiting_since = now;
            let verdict = self.on_response(now, &response, shared);
            verdict.map_err(|error| format!("{error} (Consul client {})", self.conn.client_id))?;
        }
        Ok(Vec::new())
    }

    fn missed_event(&self, _: &SharedState) -> Option<String> {
        None
    }
}
