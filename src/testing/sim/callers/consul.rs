//! A simulated Consul client. It writes, swaps, locks and reads keys, runs blocking queries and
//! renews a session, one HTTP/1.1 request at a time. Its responses are not checked against the log,
//! but must be consistent with the other clients' responses.

pub mod agent;
pub mod history;
pub mod host;
pub mod oracle;
pub mod remote;
pub mod watcher;
pub mod wire;

use std::collections::BTreeMap;

use anyhow::{Context, Result, anyhow, bail, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use oracle::TtlState;
use quorate_base::Nanos;
use quorate_tables::large_values::INLINE_VALUE_MAX;
use serde_json::{Value, json};
use wire::{Response, encode_request, parse_response};

use super::shared::SharedState;
use super::{ClientConn, ProtocolClient};

const KEY_COUNT: u64 = 4;
const LOCK_KEY: &str = "lock";
/// The shortest session TTL that Consul accepts.
const SESSION_TTL: Nanos = Nanos(10_000_000_000);
/// The time after which a session expires. As in Consul, this is twice its TTL.
const SESSION_LIFETIME: Nanos = Nanos(2 * SESSION_TTL.0);

enum PendingRequest {
    Write { key: String, value: String, cas_index: Option<u64>, min_index: u64 },
    Read { key: String, min_index: u64 },
    Lock,
    Unlock,
    CreateSession,
    Renew,
    DestroySession,
}

#[derive(Default)]
pub struct ConsulClient {
    conn: ClientConn,
    pending: Option<PendingRequest>,
    session: Option<String>,
    /// Whether the session was successfully destroyed. The client keeps using the session for a
    /// while, and those requests must fail.
    is_destroyed: bool,
    sent_at: Nanos,
    /// The last `ModifyIndex` that this client has seen for each key.
    seen_indexes: BTreeMap<String, u64>,
}

impl ConsulClient {
    pub(super) fn new(conn: ClientConn) -> ConsulClient {
        ConsulClient { conn, ..ConsulClient::default() }
    }

    fn random_request(
        &mut self,
        now: Nanos,
        shared: &mut SharedState,
    ) -> (PendingRequest, Vec<u8>) {
        let key = format!("k{}", self.conn.rng.below(KEY_COUNT));
        let value = STANDARD.encode(unique_value(self.conn.client_id, shared.next_id()));
        let min_index = shared.consul.min_index(&key);
        let seen_index = self.seen_indexes.get(&key).copied();
        let read_request = |parameters: &str, min_index| {
            let bytes = encode_request("GET", &format!("kv/{key}{parameters}"), "");
            (PendingRequest::Read { key: key.clone(), min_index }, bytes)
        };

        if self.is_destroyed && self.conn.rng.chance(0.1) {
            self.session = None;
            self.is_destroyed = false;
        }

        match (self.conn.rng.below(100), &self.session) {
            (0..30, _) => {
                let bytes = txn_request(json!({ "Verb": "set", "Key": key, "Value": value }));
                (PendingRequest::Write { key, value, cas_index: None, min_index }, bytes)
            }
            (30..50, _) => {
                let cas_index = seen_index.unwrap_or(0);
                let bytes = txn_request(
                    json!({ "Verb": "cas", "Key": key, "Value": value, "Index": cas_index }),
                );
                (PendingRequest::Write { key, value, cas_index: Some(cas_index), min_index }, bytes)
            }
            (50..60, Some(session)) => {
                (PendingRequest::Lock, lock_request("lock", &value, session))
            }
            (60..65, Some(session)) => {
                (PendingRequest::Unlock, lock_request("unlock", &value, session))
            }
            (65..71, Some(session)) => renew_session(session, now, shared),
            (71, Some(session)) if !self.is_destroyed => destroy_session(session, shared),
            (50..72, None) => create_session(),
            (72..80, _) => read_request("?stale", 0),
            (80..88, _) if seen_index.is_some() => {
                read_request(&format!("?wait=1s&index={}", seen_index.unwrap_or(0)), min_index)
            }
            _ => read_request("", min_index),
        }
    }

    fn on_response(
        &mut self,
        now: Nanos,
        response: &Response,
        shared: &mut SharedState,
    ) -> Result<()> {
        let pending = self.pending.take().context("a response without a request")?;
        shared.stats.consul_replies += 1;

        if response.status >= 500 {
            match pending {
                PendingRequest::Write { value, .. } if response.is_definite_failure() => {
                    shared.consul.on_failed(value)?;
                }
                PendingRequest::DestroySession => self.session = None,
                _ => {}
            }
            return Ok(());
        }

        match (pending, response.status) {
            (pending, 200) => {
                let body: Value = serde_json::from_slice(&response.body).unwrap_or_default();
                self.on_success(now, pending, &body, shared)?;
            }
            (PendingRequest::Read { key, min_index: 1.. }, 404) => {
                bail!("5: the acknowledged write of {key} is lost");
            }
            // `CatalogOracle` checks whether the session expired too early.
            (PendingRequest::Renew, 404) => {
                self.session = None;
                self.is_destroyed = false;
            }
            (PendingRequest::Write { cas_index: Some(_), .. } | PendingRequest::Lock, 409) => {}
            (PendingRequest::Read { .. }, 404) | (PendingRequest::Unlock, 409) => {}
            (_, status) => {
                bail!("12: unexpected response with status {status}: {}", response.text())
            }
        }
        Ok(())
    }

    /// Handles the body of a response with the status 200.
    fn on_success(
        &mut self,
        now: Nanos,
        pending: PendingRequest,
        body: &Value,
        shared: &mut SharedState,
    ) -> Result<()> {
        let kv_result = &body["Results"][0]["KV"];
        match pending {
            PendingRequest::Write { key, value, cas_index, min_index } => {
                let index = number_field(kv_result, "ModifyIndex");
                let is_first_swap = cas_index
                    .is_none_or(|from| shared.consul.successful_swaps.insert((key.clone(), from)));
                ensure!(is_first_swap, "12: {key} was swapped twice from index {cas_index:?}");
                shared.consul.observe(&key, index, &value, min_index + 1)?;
                self.seen_indexes.insert(key, index);
            }
            PendingRequest::Read { key, min_index } => {
                let index = number_field(&body[0], "ModifyIndex");
                shared.consul.observe(
                    &key,
                    index,
                    body[0]["Value"].as_str().unwrap_or_default(),
                    min_index,
                )?;
                self.seen_indexes.insert(key, index);
            }
            PendingRequest::Lock | PendingRequest::Renew if self.is_destroyed => {
                bail!("22: a destroyed session is still usable");
            }
            PendingRequest::Lock => {
                let lock_index = number_field(kv_result, "LockIndex");
                let session = self.session.clone().unwrap_or_default();
                let holder =
                    shared.consul.lock_holders.entry(lock_index).or_insert_with(|| session.clone());
                ensure!(
                    *holder == session,
                    "29: two sessions hold the lock with lock index {lock_index}"
                );
            }
            PendingRequest::CreateSession => {
                let id = body["ID"].as_str().context("a session without an id")?;
                shared
                    .catalog_oracle
                    .sessions
                    .insert(id.into(), TtlState::new(SESSION_LIFETIME, self.sent_at));
                self.session = Some(id.into());
            }
            PendingRequest::Renew => {
                let ttl_state =
                    self.session.as_ref().and_then(|id| shared.catalog_oracle.sessions.get_mut(id));
                ttl_state
                    .into_iter()
                    .for_each(|ttl_state| ttl_state.on_renewal_acked(self.sent_at, now, true));
            }
            PendingRequest::DestroySession => self.is_destroyed = true,
            PendingRequest::Unlock => {}
        }
        Ok(())
    }
}

/// Each eighth value is large enough to be stored apart from its key.
fn unique_value(client_id: impl std::fmt::Display, id: u64) -> String {
    let padding = if id.is_multiple_of(8) { INLINE_VALUE_MAX } else { 0 };
    format!("{client_id}-{id}{}", " ".repeat(padding))
}

fn txn_request(fields: Value) -> Vec<u8> {
    encode_request("PUT", "txn", &json!([{ "KV": fields }]).to_string())
}

fn lock_request(verb: &str, value: &str, session: &str) -> Vec<u8> {
    txn_request(json!({ "Verb": verb, "Key": LOCK_KEY, "Value": value, "Session": session }))
}

fn renew_session(session: &str, now: Nanos, shared: &mut SharedState) -> (PendingRequest, Vec<u8>) {
    if let Some(ttl_state) = shared.catalog_oracle.sessions.get_mut(session) {
        ttl_state.renewed_at = now;
    }
    (PendingRequest::Renew, encode_request("PUT", &format!("session/renew/{session}"), ""))
}

fn destroy_session(session: &str, shared: &mut SharedState) -> (PendingRequest, Vec<u8>) {
    if let Some(ttl_state) = shared.catalog_oracle.sessions.get_mut(session) {
        ttl_state.is_destroying = true;
    }
    (
        PendingRequest::DestroySession,
        encode_request("PUT", &format!("session/destroy/{session}"), ""),
    )
}

fn create_session() -> (PendingRequest, Vec<u8>) {
    let ttl = SESSION_TTL.0 / 1_000_000_000;
    let body = json!({ "TTL": format!("{ttl}s"), "LockDelay": "1ms" }).to_string();
    (PendingRequest::CreateSession, encode_request("PUT", "session/create", &body))
}

fn number_field(fields: &Value, name: &str) -> u64 {
    fields[name].as_u64().unwrap_or_default()
}

impl ProtocolClient for ConsulClient {
    fn conn(&mut self) -> &mut ClientConn {
        &mut self.conn
    }

    fn is_waiting(&self) -> bool {
        self.pending.is_some()
    }

    fn on_disconnect(&mut self, _: &mut SharedState) {
        if let Some(PendingRequest::DestroySession) = self.pending.take() {
            self.session = None; // The session may or may not have been destroyed.
        }
    }

    fn next_requests(&mut self, now: Nanos, shared: &mut SharedState, is_active: bool) -> Vec<u8> {
        if self.pending.is_some() || !is_active {
            return Vec::new();
        }
        let (pending, bytes) = self.random_request(now, shared);
        self.pending = Some(pending);
        self.sent_at = now;
        self.conn.waiting_since = now;
        bytes
    }

    fn receive(&mut self, now: Nanos, bytes: &[u8], shared: &mut SharedState) -> Result<Vec<u8>> {
        self.conn.input.extend_from_slice(bytes);
        while let Some(response) = parse_response(&mut self.conn.input)? {
            self.conn.waiting_since = now;
            let result = self.on_response(now, &response, shared);
            result.map_err(|error| anyhow!("{error} (Consul client {})", self.conn.client_id))?;
        }
        Ok(Vec::new())
    }
}
