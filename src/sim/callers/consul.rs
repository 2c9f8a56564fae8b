//! A simulated Consul client. It writes, swaps, locks and reads keys, runs blocking queries and renews a session, one HTTP/1.1
//! request at a time. Its responses are not checked against the log, but must be consistent with those of the other clients.

pub mod host;
pub mod roll;
pub mod watcher;
mod wire;

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quorate_base::{Nanos, Rng};
use roll::{Life, Roll};
use serde_json::{Value, json};
use wire::{Response, request, take};

use super::caller::Common;
use super::judge::Verdict;
use super::{Line, Talks};

const KEYS: u64 = 4;
const LOCK: &str = "lock";
/// The shortest session TTL that Consul accepts.
const TTL: Nanos = Nanos(10_000_000_000);
/// A session expires after twice its TTL.
const SPAN: Nanos = Nanos(2 * TTL.0);

/// The combined observations of all Consul clients.
#[derive(Default)]
pub struct Told {
    /// The value that a key had at an index.
    values: BTreeMap<(String, u64), String>,
    /// The highest index of each key.
    newest: BTreeMap<String, u64>,
    /// Indexes from which a key was swapped.
    swapped: BTreeSet<(String, u64)>,
    /// The session that held the lock at each `LockIndex`.
    holders: BTreeMap<u64, String>,
    /// The values of writes that definitely failed.
    undone: BTreeSet<String>,
    pub roll: Roll,
}

impl Told {
    fn floor(&self, key: &str) -> u64 {
        self.newest.get(key).copied().unwrap_or(0)
    }

    /// Checks and records an observed value. `floor` is the lowest index allowed, given the responses before this request.
    pub fn show(&mut self, key: &str, index: u64, value: &str, floor: u64) -> Verdict {
        if index < floor {
            return Err(format!("12: {key} is shown as of index {index}, {floor} was seen before"));
        }
        if self.undone.contains(value) {
            return Err(format!("5: {key} has the value of a write that was reported as failed"));
        }
        let known = self.values.entry((key.into(), index)).or_insert_with(|| value.into());
        if known != value {
            return Err(format!("10: {key} has two values at index {index}"));
        }
        let newest = self.newest.entry(key.into()).or_default();
        *newest = index.max(*newest);
        Ok(())
    }
}

enum Asked {
    Write { key: String, value: String, from: Option<u64>, floor: u64 },
    Read { key: String, floor: u64 },
    Lock,
    Unlock,
    Open,
    Renew,
    End,
}

pub struct Consul {
    line: Line,
    inbox: Vec<u8>,
    asked: Option<Asked>,
    session: Option<String>,
    /// The session was successfully destroyed. The client keeps using it for a while, which must fail.
    is_over: bool,
    asked_at: Nanos,
    /// The last index that this client has seen for each key.
    seen: BTreeMap<String, u64>,
}

impl Consul {
    pub fn new(at: usize, rng: Rng) -> Consul {
        Consul {
            line: Line::new(at, rng),
            inbox: Vec::new(),
            asked: None,
            session: None,
            is_over: false,
            asked_at: Nanos(0),
            seen: BTreeMap::new(),
        }
    }

    fn wish(&mut self, now: Nanos, common: &mut Common) -> (Asked, Vec<u8>) {
        let key = format!("k{}", self.line.rng.below(KEYS));
        let value = STANDARD.encode(format!("{}-{}", self.line.at, common.fresh()));
        let (floor, seen) = (common.consul.floor(&key), self.seen.get(&key).copied());
        let operation = |fields: Value| request("PUT", "txn", &json!([{ "KV": fields }]).to_string());
        if self.is_over && self.line.rng.chance(0.1) {
            (self.session, self.is_over) = (None, false);
        }
        match (self.line.rng.below(100), &self.session) {
            (0..30, _) => {
                let bytes = operation(json!({ "Verb": "set", "Key": key, "Value": value }));
                (Asked::Write { key, value, from: None, floor }, bytes)
            }
            (30..50, _) => {
                let from = seen.unwrap_or(0);
                let bytes = operation(json!({ "Verb": "cas", "Key": key, "Value": value, "Index": from }));
                (Asked::Write { key, value, from: Some(from), floor }, bytes)
            }
            (50..60, Some(session)) => {
                let bytes =
                    operation(json!({ "Verb": "lock", "Key": LOCK, "Value": value, "Session": session }));
                (Asked::Lock, bytes)
            }
            (60..65, Some(session)) => {
                let bytes =
                    operation(json!({ "Verb": "unlock", "Key": LOCK, "Value": value, "Session": session }));
                (Asked::Unlock, bytes)
            }
            (65..71, Some(session)) => {
                common.consul.roll.sessions.get_mut(session).into_iter().for_each(|life| life.speaks(now));
                (Asked::Renew, request("PUT", &format!("session/renew/{session}"), ""))
            }
            (71, Some(session)) if !self.is_over => {
                common.consul.roll.sessions.get_mut(session).into_iter().for_each(Life::leaves);
                (Asked::End, request("PUT", &format!("session/destroy/{session}"), ""))
            }
            (50..72, None) => {
                let ttl = TTL.0 / 1_000_000_000;
                let body = json!({ "TTL": format!("{ttl}s"), "LockDelay": "1ms" }).to_string();
                (Asked::Open, request("PUT", "session/create", &body))
            }
            (72..80, _) => {
                (Asked::Read { floor: 0, key: key.clone() }, request("GET", &format!("kv/{key}?stale"), ""))
            }
            (80..88, _) if seen.is_some() => {
                let path = format!("kv/{key}?wait=1s&index={}", seen.unwrap_or(0));
                (Asked::Read { key, floor }, request("GET", &path, ""))
            }
            _ => (Asked::Read { floor, key: key.clone() }, request("GET", &format!("kv/{key}"), "")),
        }
    }

    fn on_response(&mut self, now: Nanos, response: &Response, common: &mut Common) -> Verdict {
        let asked = self.asked.take().ok_or("a response without a request")?;
        common.tally.consul_replies += 1;
        if response.status >= 500 {
            match asked {
                Asked::Write { value, .. } if response.is_undone() => {
                    common.consul.undone.insert(value);
                }
                Asked::End => self.session = None,
                _ => {}
            }
            return Ok(());
        }
        let said: Value = serde_json::from_slice(&response.body).unwrap_or_default();
        let done = &said["Results"][0]["KV"];
        let number = |fields: &Value, name: &str| fields[name].as_u64().unwrap_or_default();
        match (asked, response.status) {
            (Asked::Write { key, value, from, floor }, 200) => {
                let index = number(done, "ModifyIndex");
                if from.is_some_and(|from| !common.consul.swapped.insert((key.clone(), from))) {
                    return Err(format!("12: {key} was swapped twice from index {from:?}"));
                }
                common.consul.show(&key, index, &value, floor + 1)?;
                self.seen.insert(key, index);
            }
            (Asked::Read { key, floor }, 200) => {
                let index = number(&said[0], "ModifyIndex");
                common.consul.show(&key, index, said[0]["Value"].as_str().unwrap_or_default(), floor)?;
                self.seen.insert(key, index);
            }
            (Asked::Read { key, floor: 1.. }, 404) => {
                return Err(format!("5: {key} was written, and is gone"));
            }
            (Asked::Lock | Asked::Renew, 200) if self.is_over => {
                return Err("22: a session is served that its client has ended".into());
            }
            (Asked::Lock, 200) => {
                let (count, session) = (number(done, "LockIndex"), self.session.clone().unwrap_or_default());
                let holder = common.consul.holders.entry(count).or_insert_with(|| session.clone());
                if *holder != session {
                    return Err(format!("29: two sessions have the lock with count {count}"));
                }
            }
            (Asked::Open, 200) => {
                let id = said["ID"].as_str().ok_or("a session without an id")?;
                common.consul.roll.sessions.insert(id.into(), Life::new(SPAN, self.asked_at));
                self.session = Some(id.into());
            }
            (Asked::Renew, 200) => {
                let life = self.session.as_ref().and_then(|id| common.consul.roll.sessions.get_mut(id));
                life.into_iter().for_each(|life| life.is_heard(self.asked_at, now, true));
            }
            // `Roll` checks whether the session expired too early.
            (Asked::Renew, 404) => (self.session, self.is_over) = (None, false),
            (Asked::End, 200) => self.is_over = true,
            (Asked::Write { from: Some(_), .. } | Asked::Lock | Asked::Unlock, 409) => {}
            (Asked::Read { .. }, 404) | (Asked::Unlock, 200) => {}
            (_, status) => return Err(format!("12: an answer with status {status}: {}", response.text())),
        }
        Ok(())
    }
}

impl Talks for Consul {
    fn line(&mut self) -> &mut Line {
        &mut self.line
    }

    fn waits(&self) -> bool {
        self.asked.is_some()
    }

    /// HTTP/1.1 has no handshake.
    fn connect(&mut self, now: Nanos, _: &mut Common) -> Vec<u8> {
        (self.line.open, self.line.is_off, self.line.waits_since) = (true, false, now);
        Vec::new()
    }

    fn disconnected(&mut self, _: &mut Common) {
        (self.line.open, self.line.is_off) = (false, true);
        self.inbox.clear();
        if let Some(Asked::End) = self.asked.take() {
            self.session = None; // The session may or may not have been destroyed.
        }
    }

    fn talk(&mut self, now: Nanos, common: &mut Common, eager: bool) -> Vec<u8> {
        if self.asked.is_some() || !eager {
            return Vec::new();
        }
        let (asked, bytes) = self.wish(now, common);
        (self.asked, self.asked_at, self.line.waits_since) = (Some(asked), now, now);
        bytes
    }

    fn hear(&mut self, now: Nanos, bytes: &[u8], common: &mut Common) -> Verdict<Vec<u8>> {
        self.inbox.extend_from_slice(bytes);
        while let Some(response) = take(&mut self.inbox)? {
            self.line.waits_since = now;
            let judged = self.on_response(now, &response, common);
            judged.map_err(|why| format!("{why} (Consul client {})", self.line.at))?;
        }
        Ok(Vec::new())
    }

    fn lacks(&self, _: &Common) -> Option<String> {
        None
    }
}
