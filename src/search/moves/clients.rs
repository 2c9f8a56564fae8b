//! Clients that wander between both clusters: writers, holders of leases, and watchers.

use quorate_base::{Nanos, Rng};
use quorate_wire::client::{Grpc, Heard};
use quorate_wire::protobuf::{fields, number_in, put_bytes, put_message, put_number, within};

use super::oracle::{Change, Oracle};
use super::{NEW, OLD};
use crate::cluster::simulated::Simulated;
use crate::cluster::{Cluster, Conn, FOUNDERS, Port};

const TTL_S: u64 = 10;
const PATIENCE: Nanos = Nanos(1_500_000_000);
/// Errors that promise that a request has had no effect.
const REFUSALS: [&str; 5] =
    ["no leader", "corrupt cluster", "user name is empty", "is loading", "lease not found"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    Writer,
    Holder,
    Watcher,
}

/// The call that a client waits for.
enum Asked {
    Write(Vec<u8>),
    /// A read that must show at least this revision.
    Read(u64),
    Grant,
    Renew,
    Watch,
    Other,
}

pub struct Client {
    role: Role,
    id: u64,
    rng: Rng,
    grpc: Grpc,
    /// The cluster and the connection.
    place: Option<(usize, Conn)>,
    /// The call, its start, and its response so far.
    asked: Option<(Asked, Nanos, Vec<u8>)>,
    next_at: Nanos,
    written: u64,
    /// The revision of its last write on this connection, or of the last event that it has seen.
    revision: u64,
    /// A lease that it holds, and the time until which that must live.
    lease: Option<(u64, Nanos)>,
}

pub fn all(rng: &mut Rng) -> Vec<Client> {
    let roles =
        [[Role::Writer; 4], [Role::Holder; 4], [Role::Holder, Role::Holder, Role::Watcher, Role::Watcher]];
    let client = |(id, role): (u64, &Role)| {
        let (grpc, next_at, rng) = (Grpc::default(), Nanos::from_millis(1500), rng.fork());
        Client {
            role: *role,
            id,
            rng,
            grpc,
            place: None,
            asked: None,
            next_at,
            written: 0,
            revision: 0,
            lease: None,
        }
    };
    (0..).zip(roles.as_flattened()).map(client).collect()
}

fn message(write: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut out = Vec::new();
    write(&mut out);
    out
}

pub fn put(key: &str, value: &[u8], lease: u64) -> Vec<u8> {
    message(|out| {
        put_bytes(out, 1, key.as_bytes());
        put_bytes(out, 2, value);
        put_number(out, 3, lease);
    })
}

fn range(key: &str, end: &str) -> Vec<u8> {
    put(key, end.as_bytes(), 0)
}

impl Client {
    /// Issues no further calls.
    pub fn stop(&mut self) {
        self.role = Role::Watcher;
    }

    pub fn step(
        &mut self,
        now: Nanos,
        sides: &mut [Simulated; 2],
        oracle: &mut Oracle,
    ) -> Result<(), String> {
        if let Some((side, conn)) = self.place {
            let received = sides[side].receive(conn);
            let mut out = Vec::new();
            let mut stays = received.is_some();
            for heard in self.grpc.hear(&received.unwrap_or_default(), &mut out)? {
                stays &= self.hear(now, heard, oracle).map_err(|why| format!("client {}: {why}", self.id))?;
            }
            let is_late = |(asked, since, _): &(Asked, Nanos, _)| {
                !matches!(asked, Asked::Watch) && now.since(*since) > PATIENCE
            };
            if !stays
                || self.asked.as_ref().is_some_and(is_late)
                || self.asked.is_none() && self.rng.chance(0.001)
            {
                sides[side].close(conn);
                (self.place, self.asked) = (None, None);
            }
        }
        if self.asked.is_some() || now < self.next_at || self.role == Role::Watcher && !oracle.is_open {
            return Ok(());
        }
        let (side, conn) = match self.place {
            Some(place) => place,
            None => {
                let side = if oracle.is_open && (self.role == Role::Watcher || self.rng.chance(0.7)) {
                    NEW
                } else {
                    OLD
                };
                let conn = sides[side].connect(self.rng.between(1, FOUNDERS.into()) as u8, Port::Etcd);
                sides[side].send(conn, &self.grpc.connect());
                self.revision = if self.role == Role::Watcher { self.revision } else { 0 };
                *self.place.insert((side, conn))
            }
        };
        let (asked, path, request) = match self.role {
            Role::Writer => self.draw_access(oracle),
            Role::Holder => self.draw_lease(),
            Role::Watcher => {
                let from = if self.revision == 0 { 0 } else { self.revision + 1 };
                let create = message(|out| put_message(out, 1, |out| out.extend(put("\0", b"\0", from))));
                (Asked::Watch, "Watch/Watch", create)
            }
        };
        let mut out = Vec::new();
        let stream = self.grpc.begin(&mut out, &format!("/etcdserverpb.{path}"));
        self.grpc.say(&mut out, stream, &request, self.role != Role::Watcher);
        sides[side].send(conn, &out);
        self.asked = Some((asked, now, Vec::new()));
        self.next_at = now.plus(Nanos::from_millis(self.rng.between(1, 40)));
        Ok(())
    }

    fn value(&mut self) -> Vec<u8> {
        self.written += 1;
        format!("{}.{}", self.id, self.written).into_bytes()
    }

    fn draw_access(&mut self, oracle: &Oracle) -> (Asked, &'static str, Vec<u8>) {
        let (key, value) = (format!("k/{}", self.rng.below(6)), self.value());
        match self.rng.below(200) {
            // Enough keys for a deletion that spans several commands.
            0..=3 => {
                let first = self.rng.below(8) * 100;
                let puts = (first..first + 100).map(|key| put(&format!("many/{key}"), &value, 0));
                let txn =
                    message(|out| puts.for_each(|put| put_message(out, 2, |out| put_bytes(out, 2, &put))));
                (Asked::Write(value), "KV/Txn", txn)
            }
            4 => (Asked::Other, "KV/DeleteRange", range("many/", "many0")),
            5..=6 => {
                (Asked::Other, "KV/Compact", message(|out| put_number(out, 1, oracle.acknowledged.max(1))))
            }
            7..=30 => (Asked::Other, "KV/DeleteRange", range(&key, "")),
            31..=70 => (Asked::Read(oracle.acknowledged), "KV/Range", range("k/", "k0")),
            // A serializable read shows the client's own writes.
            71..=90 => (
                Asked::Read(self.revision),
                "KV/Range",
                [range(&key, ""), message(|out| put_number(out, 7, 1))].concat(),
            ),
            _ => (Asked::Write(value.clone()), "KV/Put", put(&key, &value, 0)),
        }
    }

    /// Half of the holders change their leases all the time, and the others keep them for long.
    fn draw_lease(&mut self) -> (Asked, &'static str, Vec<u8>) {
        let Some((lease, _)) = self.lease else {
            return (Asked::Grant, "Lease/LeaseGrant", message(|out| put_number(out, 1, TTL_S)));
        };
        let naming = message(|out| put_number(out, 1, lease));
        match self.rng.below(if self.id.is_multiple_of(2) { 6 } else { 40 }) {
            0 => {
                self.lease = None;
                // The others are abandoned, and must expire.
                if self.rng.chance(0.9) {
                    (Asked::Other, "Lease/LeaseRevoke", naming)
                } else {
                    self.draw_lease()
                }
            }
            1 | 2 | 6..=15 => {
                let value = self.value();
                (
                    Asked::Write(value.clone()),
                    "KV/Put",
                    put(&format!("leased/{lease}/{}", self.written % 2), &value, lease),
                )
            }
            _ => (Asked::Renew, "Lease/LeaseKeepAlive", naming),
        }
    }

    /// Returns false if the client leaves this connection.
    fn hear(&mut self, now: Nanos, heard: Heard, oracle: &mut Oracle) -> Result<bool, String> {
        match (heard, &mut self.asked) {
            (Heard::Message(_, response), Some((Asked::Watch, ..))) => self.on_events(&response, oracle),
            (Heard::Message(_, message), Some((.., response))) => {
                *response = message;
                Ok(true)
            }
            (Heard::Ended(_, code, text), asked) => {
                let Some((asked, since, response)) = asked.take() else { return Ok(false) };
                let is_gone = text.contains("lease not found")
                    || code == 0 && matches!(asked, Asked::Renew) && number_in(&response, 3) == 0;
                if let Some((lease, until)) = self.lease.take_if(|_| is_gone)
                    && now < until
                {
                    return Err(format!(
                        "lease {lease:x} has ended {} ms early",
                        until.since(now).as_millis()
                    ));
                }
                let (revision, until) =
                    (number_in(within(&response, 1), 3), since.plus(Nanos::from_millis(TTL_S * 1000)));
                match asked {
                    Asked::Write(value) if code == 0 => {
                        self.revision = revision;
                        oracle.on_acknowledged(revision, &value)?;
                    }
                    Asked::Write(value) if REFUSALS.iter().any(|refusal| text.contains(refusal)) => {
                        oracle.on_refused(value)
                    }
                    _ if code != 0 => {}
                    Asked::Read(least) if revision < least => {
                        return Err(format!(
                            "a read shows revision {revision}, but {least} was acknowledged before it"
                        ));
                    }
                    Asked::Read(_) => oracle.count("reads answered"),
                    Asked::Grant => self.lease = Some((number_in(&response, 2), until)),
                    Asked::Renew => {
                        oracle.count("renewals acknowledged");
                        self.lease.iter_mut().for_each(|lease| lease.1 = until);
                        let rest_ms =
                            if self.id.is_multiple_of(2) { 20 } else { self.rng.between(1, TTL_S * 900) };
                        self.next_at = now.plus(Nanos::from_millis(rest_ms));
                    }
                    _ => {}
                }
                Ok(code == 0)
            }
            _ => Ok(true),
        }
    }

    fn on_events(&mut self, response: &[u8], oracle: &mut Oracle) -> Result<bool, String> {
        if number_in(response, 4) != 0 {
            // After a compaction the watcher begins anew.
            self.revision = if number_in(response, 5) != 0 { 0 } else { self.revision };
            return Ok(false);
        }
        let events = fields(response).filter(|(field, _)| *field == 11).map(|(_, event)| event.bytes());
        let events: Vec<(u64, Change)> = events
            .map(|event| {
                let record = within(event, 2);
                let value = (number_in(event, 1) == 0).then(|| within(record, 5).to_vec());
                (number_in(record, 3), (within(record, 1).to_vec(), value))
            })
            .collect();
        for group in events.chunk_by(|a, b| a.0 == b.0) {
            let revision = group[0].0;
            if self.revision != 0 && revision != self.revision + 1 {
                return Err(format!("a watch has revision {revision} after {}", self.revision));
            }
            oracle.check_events(
                revision,
                &group.iter().map(|(_, change)| change.clone()).collect::<Vec<_>>(),
            )?;
            oracle.count("revisions watched");
            self.revision = revision;
        }
        Ok(true)
    }
}
