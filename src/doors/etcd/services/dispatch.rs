//! Translates each call into a write or a query, and builds the response from the realm's reply.

use std::sync::Arc;

use quorate_base::planted::{self, Bug};
use quorate_door::exchange::ToMover;
use quorate_door::{Cx, Level, Write};
use quorate_realms::core;
use quorate_realms::kv::ops::{self, Found, Op, PutRef, Query, Record, reply_flag};
use quorate_realms::kv::{self, Picture};
use quorate_realms::reply::{Reply, Status};
use quorate_state::RealmId;
use quorate_wire::json;
use quorate_wire::protobuf::{fields, number_in, put_field, put_message, put_number};

use crate::codec::calls::Method;
use crate::codec::cluster::put_members;
use crate::codec::grpc::{self, Refusal, TOO_LARGE, code, refusal};
use crate::codec::range::{self, RangeOptions};
use crate::codec::records::{Header, put_lease};
use crate::codec::{schema, write};
use crate::realm::{IGNORED, kv_command, kv_write, malformed, ok_reply, propose, read_picture, read_totals};
use crate::services::{auth, members, status};
use crate::state::call::Phase;
use crate::state::history_scan::HistoryScan;
use crate::state::lane::Etcd;
use crate::state::range_scan::{Pass, RangeScan};
use crate::state::session::Session;

/// The maximum size of a request that changes keys, in bytes.
const REQUEST_MAX: usize = 3 << 19;
/// The maximum number of running snapshots per connection. Each holds a copy of all leases and users.
const SNAPSHOTS_MAX: usize = 4;

impl Session {
    /// Executes one complete request message.
    pub(crate) fn execute(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        method: Method,
        message: &[u8],
    ) -> Result<(), Refusal> {
        let token = u64::from(stream);
        let mut phase = Phase::Pending;
        check(method, message)?;
        match method {
            Method::Put => {
                let PutRef { key, value, lease, flags } = write::parse_put(message)?;
                fits(message)?;
                let write = kv_write(cx.user);
                door.relays.write(cx, &write, token, |out| ops::write_put(out, key, value, lease, flags));
            }
            Method::Range => {
                let (key, end, mut options) = range::parse(message)?;
                options.is_sampled = door.relays.samples();
                let is_local = options.serializable || planted::is(Bug::LocalRange);
                let level = if is_local { Level::Local } else { Level::Linearizable };
                let bounds = options.bounds();
                cx.read(RealmId::Kv, level, token, |out| ops::write_range(out, key, end, &bounds));
                phase = if end.is_empty() { Phase::Get(options) } else { Phase::Range(options) };
                if !end.is_empty() || options.is_sampled {
                    self.keep(stream, message);
                }
            }
            Method::RangeStream => {
                let (key, end, options) = range::parse(message)?;
                if let Some(unfit) = options.stream_error() {
                    return Err(unfit);
                }
                let level = if options.serializable { Level::Local } else { Level::Linearizable };
                read_picture(cx, level, token, key, end);
                self.keep(stream, message);
            }
            Method::DeleteRange => propose(cx, token, Op::Delete(write::parse_delete(message)?))?,
            Method::Txn if let Some(guarded) = write::parse_guarded(message) => {
                fits(message)?;
                let update = Write { kind: ops::UPDATE, feature: kv::LEVEL, ..kv_write(cx.user) };
                door.relays.write(cx, &update, token, |out| guarded.write(out));
                phase = Phase::Guarded;
            }
            Method::Txn => {
                let mut steps = 0;
                let txn = write::parse_txn(message, &mut steps);
                cx.spend(steps * quorate_base::work::COMMAND);
                let payload = write::encode(Op::Txn(txn?))?;
                fits(message)?;
                let write = kv_write(cx.user);
                door.relays.write(cx, &write, token, |out| out.extend_from_slice(&payload));
                self.keep(stream, message);
            }
            Method::Compact => {
                let revision = number_in(message, 1) as i64;
                propose(cx, token, Op::Compact { revision: revision.max(0) as u64 })?;
            }
            Method::Grant => propose(cx, token, Op::Grant(write::parse_grant(message)?))?,
            Method::Revoke => propose(cx, token, Op::Revoke { lease: number_in(message, 1) })?,
            Method::KeepAlive => {
                let lease = number_in(message, 1);
                if planted::is(Bug::RenewAtOnce) {
                    self.send_renewal(cx, stream, lease, 0, Some(1));
                    return Ok(());
                }
                self.renew(door, cx, stream, lease);
                return Ok(());
            }
            Method::TimeToLive => {
                // An empty command brings the realm's clock up to date.
                let write = cx.write(&kv_command(ops::RENEW), IGNORED | token, |_| {});
                let query = lease_query(message, Vec::new());
                cx.read_after(RealmId::Kv, write, token, |out| out.extend_from_slice(&query));
                self.keep(stream, message);
            }
            Method::Leases => {
                let query = Query::Leases { after: 0 }.encode();
                cx.read(RealmId::Kv, Level::Linearizable, token, |out| out.extend_from_slice(&query));
            }
            Method::Watch => {
                self.on_watch_message(door, cx, stream, message);
                return Ok(());
            }
            Method::MemberList => {
                let is_linear = number_in(message, 1) != 0;
                let level = if is_linear { Level::Linearizable } else { Level::Local };
                // Only valid users may list members. The query for lease 0 serves as that check.
                let query = Query::Lease { lease: 0, keys: false, from: Vec::new() }.encode();
                cx.read(RealmId::Kv, level, token, |out| out.extend_from_slice(&query));
            }
            change if change.is_of_members() => {
                members::check(method, message)?;
                // Only root may change members. The query for a picture of all keys serves as that check.
                cx.read(RealmId::Kv, Level::Local, token, |out| out.push(ops::PICTURE));
                self.keep(stream, message);
            }
            Method::Status => read_totals(cx, Level::Local, token),
            Method::Alarm | Method::Downgrade => {
                status::maintain(cx, cx.user, token, &status::parse(method, message)?);
            }
            Method::Hash | Method::HashKv | Method::Snapshot | Method::Defragment => {
                cx.read(RealmId::Kv, Level::Local, token, |out| out.push(ops::PICTURE));
                self.keep(stream, message);
            }
            Method::Health | Method::HealthWatch | Method::HealthList => {
                return self.execute_health(cx, stream, method, message);
            }
            Method::Lock
            | Method::Unlock
            | Method::Campaign
            | Method::Proclaim
            | Method::Leader
            | Method::Observe
            | Method::Resign => phase = self.execute_recipe(door, cx, stream, method, message)?,
            of_auth => self.execute_auth(door, cx, stream, of_auth, message)?,
        }
        if let Some(call) = self.conn().server.call(stream) {
            call.phase = phase;
        }
        Ok(())
    }

    /// Handles the realm's reply to a write.
    pub(crate) fn on_reply(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        is_login: bool,
        bytes: &[u8],
    ) -> Result<(), Refusal> {
        let Some(call) = self.conn().server.call(stream) else { return Ok(()) };
        let method = call.method;
        let reply = ok_reply(bytes)?;
        if method == Method::Authenticate && !is_login {
            return self.on_hash_known(door, cx, stream, reply.body);
        }
        let request = std::mem::take(&mut call.message);
        let phase = std::mem::replace(&mut call.phase, Phase::Pending);
        let is_guarded = matches!(phase, Phase::Guarded);
        match phase {
            Phase::Recipe(recipe) => {
                cx.user = call.user;
                return self.on_recipe_reply(door, cx, stream, recipe, &reply);
            }
            _ if method == Method::Proclaim && reply.flags & reply_flag::SUCCEEDED == 0 => {
                return Err(refusal(code::UNKNOWN, "election: not leader"));
            }
            _ => {}
        }
        // etcd's responses cannot say that they are incomplete.
        if method == Method::DeleteRange && reply.flags & reply_flag::PARTIAL != 0
            || method == Method::Txn && write::is_txn_partial(&request, &reply)
        {
            let text = "the request took effect, but its result is too large to return; read large ranges with Range";
            return Err(refusal(code::RESOURCE_EXHAUSTED, text));
        }
        if let Some(jwt) = door.config.jwt.as_ref().filter(|_| method == Method::Authenticate) {
            return self.issue_jwt(cx, stream, jwt, &request, &reply);
        }
        let header = Header::of(cx.standing());
        self.respond(cx, stream, |out| {
            header.put(out, reply.revision);
            match method {
                Method::Put => write::put_put(out, &reply),
                Method::DeleteRange => write::put_delete(out, &reply),
                Method::Txn if is_guarded => write::put_guarded(out, &reply),
                Method::Txn => write::put_txn(out, &request, &reply),
                Method::Grant => {
                    let (words, _) = reply.body.as_chunks::<8>();
                    let mut words = words.iter().map(|word| u64::from_le_bytes(*word));
                    put_lease(out, words.next().unwrap_or(0));
                    put_number(out, 3, words.next().unwrap_or(0));
                }
                Method::Revoke | Method::Compact | Method::Unlock | Method::Proclaim | Method::Resign => {}
                Method::Alarm | Method::Downgrade => status::put_maintained(out, method, reply.body),
                of_auth => auth::put_reply(out, of_auth, reply.body),
            }
        });
        Ok(())
    }

    /// Handles the realm's reply to a query.
    pub(crate) fn on_found(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        bytes: &[u8],
    ) -> Result<(), Refusal> {
        let Some(call) = self.conn().server.call(stream) else { return Ok(()) };
        let method = call.method;
        cx.user = call.user; // The call may continue with another query.
        match std::mem::replace(&mut call.phase, Phase::Pending) {
            Phase::Get(options) | Phase::Range(options) => self.on_range(door, cx, stream, options, bytes),
            Phase::Recipe(recipe) => {
                match ok_reply(bytes) {
                    Ok(reply) => self.on_recipe_found(door, cx, stream, recipe, &reply),
                    Err(refused) => {
                        self.store_recipe(stream, recipe); // The call fails, which removes its key.
                        Err(refused)
                    }
                }
            }
            Phase::Permitted if method == Method::MemberList => {
                let (standing, announced) = (cx.standing().clone(), ok_reply(bytes)?.body);
                let scheme = door.config.peer_scheme();
                self.respond(cx, stream, |out| {
                    Header::of(&standing).put(out, 0);
                    put_members(out, 2, &standing, scheme, announced);
                });
                Ok(())
            }
            Phase::Permitted => self.propose_change(door, cx, stream, ok_reply(bytes)?.body),
            _ => match method {
                Method::TimeToLive => self.on_lease(cx, stream, bytes),
                Method::Leases => self.on_leases(cx, stream, bytes),
                // Lease 0 does not exist, so "not found" means that the user is valid.
                Method::MemberList => {
                    let known = Reply::take(&mut &bytes[..]).ok_or(malformed())?.status;
                    if !matches!(known, Status::Ok | Status::LeaseNotFound) {
                        return Err(known.into());
                    }
                    self.read_announcements(cx, stream, Level::Local);
                    Ok(())
                }
                _ => self.on_totals(cx, stream, bytes),
            },
        }
    }

    /// Responds to a range request. If the reply is partial, reads the range from a picture instead.
    fn on_range(
        &mut self,
        door: &Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        options: RangeOptions,
        bytes: &[u8],
    ) -> Result<(), Refusal> {
        let reply = ok_reply(bytes)?;
        let Some(call) = self.conn().server.call(stream) else { return Ok(()) };
        if reply.flags & reply_flag::PARTIAL != 0 && !planted::is(Bug::CutLongRange) {
            let message = std::mem::take(&mut call.message);
            let (key, end, _) = range::parse(&message)?;
            read_picture(cx, Level::Local, u64::from(stream), key, end);
            self.keep(stream, &message);
            return Ok(());
        }
        let found = Found::open(reply.body).ok_or(malformed())?;
        let header = Header::of(cx.standing());
        let sampled = options.is_sampled.then(|| std::mem::take(&mut call.message));
        self.respond(cx, stream, |out| {
            let start = out.len();
            out.reserve(found.bytes.len());
            header.put(out, reply.revision);
            options.put(out, found.bytes, found.count);
            if let Some(request) = sampled {
                door.relays.tell(ToMover::Sample { request, response: out[start..].to_vec() });
            }
        });
        Ok(())
    }

    /// Queries the members' names and client URLs, after the caller has passed the permission check.
    fn read_announcements(&mut self, cx: &mut Cx<'_>, stream: u32, level: Level) {
        if let Some(call) = self.conn().server.call(stream) {
            call.phase = Phase::Permitted;
            cx.read(RealmId::Core, level, u64::from(stream), |out| out.push(core::ANNOUNCED));
        }
    }

    fn running_snapshots(&mut self, cx: &mut Cx<'_>) -> usize {
        let mut running = 0;
        for (_, call) in self.conn().server.calls() {
            cx.spend(quorate_base::work::RECORD / 8);
            running += usize::from(call.method == Method::Snapshot && matches!(call.phase, Phase::Work(_)));
        }
        running
    }

    /// Continues a call that has requested a picture of all keys.
    pub(crate) fn on_picture(
        &mut self,
        cx: &mut Cx<'_>,
        stream: u32,
        picture: &Arc<Picture>,
    ) -> Result<(), Refusal> {
        let Some(call) = self.conn().server.call(stream) else { return Ok(()) };
        if let Phase::Long(long) = &mut call.phase {
            long.resume(picture)?;
            self.conn().long.push_back(stream);
            self.set_alarm(cx);
            return Ok(());
        }
        let (method, message) = (call.method, std::mem::take(&mut call.message));
        let work = match method {
            Method::Hash => Some(HistoryScan::hash(picture, 0)?),
            Method::HashKv => Some(HistoryScan::hash(picture, number_in(&message, 1))?),
            Method::Snapshot if self.running_snapshots(cx) >= SNAPSHOTS_MAX => {
                return Err(refusal(code::RESOURCE_EXHAUSTED, "etcdserver: too many requests"));
            }
            Method::Snapshot => Some(HistoryScan::snapshot(picture, cx)),
            change if change.is_of_members() => {
                self.keep(stream, &message);
                self.read_announcements(cx, stream, Level::Linearizable);
                return Ok(());
            }
            Method::Defragment => {
                self.respond(cx, stream, |_| {}); // etcd sends no header here.
                return Ok(());
            }
            _ => None,
        };
        if let Some(work) = work {
            // A snapshot starts by copying all leases and users.
            cx.spend(quorate_base::work::TURN);
            self.begin_work(cx, stream, work);
            return Ok(());
        }
        let (key, end, options) = range::parse(&message)?;
        let pass = match method {
            Method::RangeStream => Pass::Stream,
            _ if self.conn().web.contains_key(&stream) => Pass::Json,
            _ => Pass::Measure,
        };
        let long = RangeScan::new(picture.clone(), key, end, options, cx.now, pass)?;
        self.begin_long(cx, stream, long);
        Ok(())
    }

    /// Handles a reply with a lease's remaining time and one page of its keys.
    fn on_lease(&mut self, cx: &mut Cx<'_>, stream: u32, mut bytes: &[u8]) -> Result<(), Refusal> {
        let Some(call) = self.conn().server.call(stream) else { return Ok(()) };
        let request = std::mem::take(&mut call.message);
        let reply = Reply::take(&mut bytes).ok_or(malformed())?;
        let header = Header::of(cx.standing());
        let lease = number_in(&request, 1);
        match reply.status {
            Status::Ok => {}
            Status::LeaseNotFound => {
                self.respond(cx, stream, |out| {
                    header.put(out, reply.revision);
                    put_lease(out, lease);
                    put_number(out, 3, -1i64 as u64);
                });
                return Ok(());
            }
            refused => return Err(refused.into()),
        }
        let (head, rest) = reply.body.split_first_chunk::<32>().ok_or(malformed())?;
        let word = |at: usize| u64::from_le_bytes(head[at..at + 8].try_into().expect("eight bytes"));
        let next = &rest[rest.len().saturating_sub((word(24) >> 32) as usize)..];
        let records = &rest[..rest.len() - next.len()];
        // Collect the keys by appending them to the stored request, under an unused field number.
        let mut request = request;
        Record::all(records).for_each(|record| put_field(&mut request, KEYS, record.key));
        if reply.flags & reply_flag::PARTIAL != 0 {
            let query = lease_query(&request, next.to_vec());
            cx.read(RealmId::Kv, Level::Local, u64::from(stream), |out| out.extend_from_slice(&query));
            self.keep(stream, &request);
            return Ok(());
        }
        self.respond(cx, stream, |out| {
            header.put(out, reply.revision);
            put_lease(out, lease);
            put_number(out, 3, word(16) / 1000);
            put_number(out, 4, word(8));
            let keys = fields(&request).filter(|(number, _)| *number == u64::from(KEYS));
            keys.for_each(|(_, key)| put_field(out, 5, key.bytes()));
        });
        Ok(())
    }

    fn on_leases(&mut self, cx: &mut Cx<'_>, stream: u32, bytes: &[u8]) -> Result<(), Refusal> {
        let reply = ok_reply(bytes)?;
        let Some(call) = self.conn().server.call(stream) else { return Ok(()) };
        let (words, _) = reply.body.as_chunks::<8>();
        let leases = words.get(1..).unwrap_or_default();
        for lease in leases {
            put_message(&mut call.message, 2, |out| put_number(out, 1, u64::from_le_bytes(*lease)));
        }
        if reply.flags & reply_flag::PARTIAL != 0
            && let Some(last) = leases.last()
        {
            let query = Query::Leases { after: u64::from_le_bytes(*last) }.encode();
            cx.read(RealmId::Kv, Level::Local, u64::from(stream), |out| out.extend_from_slice(&query));
            return Ok(());
        }
        let (header, all) = (Header::of(cx.standing()), std::mem::take(&mut call.message));
        self.respond(cx, stream, |out| {
            header.put(out, reply.revision);
            out.extend_from_slice(&all);
        });
        Ok(())
    }
}

/// A field number that `LeaseTimeToLiveRequest` does not use.
const KEYS: u8 = 15;

fn lease_query(request: &[u8], from: Vec<u8>) -> Vec<u8> {
    Query::Lease { lease: number_in(request, 1), keys: number_in(request, 2) != 0, from }.encode()
}

/// Validates a message against its schema. The most frequent methods are skipped: their parsers validate them.
pub(super) fn check(method: Method, message: &[u8]) -> Result<(), Refusal> {
    let is_checked = matches!(
        method,
        Method::Put | Method::Range | Method::Txn | Method::DeleteRange | Method::RangeStream
    );
    let schema = schema::request(method).filter(|_| !is_checked);
    let result = schema.map_or(Ok(()), |schema| json::check(schema, message));
    result.map_err(|why| grpc::no_message(method.is_stream(), why))
}

pub(super) fn fits(message: &[u8]) -> Result<(), Refusal> {
    if message.len() > REQUEST_MAX { Err(TOO_LARGE) } else { Ok(()) }
}
