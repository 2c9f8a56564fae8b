//! A Consul client that creates keys in the other datacenter. Invariant 52: each write executes
//! there, only there, and at most once.

use anyhow::{Context, Result, ensure};
use quorate_base::Nanos;

use super::wire::{encode_request, parse_response};
use super::{ClientConn, ProtocolClient, SharedState};

#[derive(Clone, Copy, Debug)]
enum Request {
    Create(u64),
    ReadRemotely(u64),
    ReadLocally(u64),
}

#[derive(Default)]
pub struct RemoteClient {
    conn: ClientConn,
    pending: Option<Request>,
    created_keys: Vec<u64>,
}

impl RemoteClient {
    pub(in crate::callers) fn new(conn: ClientConn) -> RemoteClient {
        RemoteClient { conn, ..RemoteClient::default() }
    }
}

impl ProtocolClient for RemoteClient {
    fn conn(&mut self) -> &mut ClientConn {
        &mut self.conn
    }

    fn is_waiting(&self) -> bool {
        self.pending.is_some()
    }

    fn on_disconnect(&mut self, _: &mut SharedState) {
        self.pending = None;
    }

    fn next_requests(&mut self, now: Nanos, shared: &mut SharedState, is_active: bool) -> Vec<u8> {
        if self.pending.is_some() || !is_active {
            return Vec::new();
        }
        self.conn.waiting_since = now;
        let request = match (self.conn.rng.below(6), self.created_keys.last()) {
            (0, Some(&key)) => Request::ReadRemotely(key),
            (1, Some(_)) => Request::ReadRemotely(*self.conn.rng.pick(&self.created_keys)),
            (2, Some(&key)) => Request::ReadLocally(key),
            _ => Request::Create(shared.next_id()),
        };
        match *self.pending.insert(request) {
            // A second execution would return `false`.
            Request::Create(key) => {
                encode_request("PUT", &format!("kv/{key}?dc=dc2&cas=0"), &key.to_string())
            }
            Request::ReadRemotely(key) => {
                encode_request("GET", &format!("kv/{key}?dc=dc2&raw"), "")
            }
            Request::ReadLocally(key) => encode_request("GET", &format!("kv/{key}"), ""),
        }
    }

    fn receive(&mut self, _: Nanos, bytes: &[u8], shared: &mut SharedState) -> Result<Vec<u8>> {
        self.conn.input.extend_from_slice(bytes);
        while let Some(response) = parse_response(&mut self.conn.input)? {
            let request = self.pending.take().context("a response without a request")?;
            let expected = match request {
                _ if response.status >= 500 => continue,
                Request::Create(key) => {
                    self.created_keys.push(key);
                    shared.stats.forwarded_writes += 1;
                    (200, "true".into())
                }
                Request::ReadRemotely(key) => (200, key.to_string()),
                Request::ReadLocally(_) => (404, String::new()),
            };
            let actual = (response.status, response.text().trim().to_owned());
            ensure!(
                actual == expected,
                "52: {request:?} returned {actual:?} instead of {expected:?}"
            );
        }
        Ok(Vec::new())
    }
}
