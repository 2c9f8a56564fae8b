//! Translates each call into a write or a query, and builds the response from the realm's reply.

use std::sync::Arc;

use quorate_door::exchange::ToMover;
use quorate_door::{Consistency, Cx, WriteHeader};
use quorate_realms::core;
use quorate_realms::kv::ReadView;
use quorate_realms::kv::ops::{self, Op, PutRef, Query, RangeResult, Record, reply_flag};
use quorate_realms::reply::{Reply, Status};
use quorate_state::RealmId;
use quorate_wire::etcd::{
    CompactionRequest, HashKvRequest, LeaseGrantResponse, LeaseId, LeaseLeasesResponse, LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse, MemberListRequest, MemberListResponse,
};
use quorate_wire::protobuf::{number_in, put_field, put_message, put_number, repeated_field};

use crate::codec::grpc::{self, Rejection, TOO_LARGE, code, decode, rpc_error};
use crate::codec::methods::Method;
use crate::codec::range::{self, RangeOptions};
use crate::codec::records::Header;
use crate::codec::{cluster, schema, write};
use crate::realm::{
    TOKEN_IGNORED, kv_command, kv_write, malformed_reply, ok_reply, propose, read_totals, request_view,
};
use crate::services::{auth, members, status};
use crate::state::call::Phase;
use crate::state::edge::Etcd;
use crate::state::history_scan::HistoryScan;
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
    ) -> Result<(), Rejection> {
        let token = u64::from(stream);
        let mut phase = Phase::Pending;
        validate(method, message)?;
        match method {
            Method::Put => {
                let PutRef { key, value, lease, flags } = write::parse_put(message)?;
                check_size(message)?;
                let write = kv_write(cx.user);
                door.relays.write(cx, &write, token, |out| ops::write_put(out, key, value, lease, flags));
            }
            Method::Range => {
                let (key, end, mut options) = range::parse(message)?;
                options.is_sampled = door.relays.should_sample();
                let consistency = if options.serializable { Consistency::Local } else { Consistency::Linearizable };
                let params = options.range_params();
                cx.read(RealmId::Kv, consistency, token, |out| ops::write_range(out, key, end, &params));
                phase = if end.is_empty() { Phase::Get(options) } else { Phase::Range(options) };
                if !end.is_empty() || options.is_sampled {
                    self.store_request(stream, message);
                }
            }
            Method::RangeStream => {
                let (key, end, options) = range::parse(message)?;
                if let Some(error) = options.stream_error() {
                    return Err(error);
                }
                let consistency = if options.serializable { Consistency::Local } else { Consistency::Linearizable };
                request_view(cx, consistency, token, key, end);
                self.store_request(stream, message);
            }
            Method::DeleteRange => propose(cx, token, Op::Delete(write::parse_delete(message)?))?,
            Method::Txn if let Some(guarded_put) = write::parse_guarded(message) => {
                check_size(message)?;
                let update = WriteHeader { kind: ops::UPDATE, ..kv_write(cx.user) };
                door.relays.write(cx, &update, token, |out| guarded_put.write(out));
                phase = Phase::GuardedPut;
            }
            Method::Txn => {
                let mut steps = 0;
                let txn = write::parse_txn(message, &mut steps);
                cx.spend(steps * quorate_base::work::COMMAND_COST);
                let payload = write::encode(Op::Txn(txn?))?;
                check_size(message)?;
                let write = kv_write(cx.user);
                door.relays.write(cx, &write, token, |out| out.extend_from_slice(&payload));
                self.store_request(stream, message);
            }
            Method::Compact => {
                let revision = decode::<CompactionRequest>(message)?.revision as i64;
                propose(cx, token, Op::Compact { revision: revision.max(0) as u64 })?;
            }
            Method::Grant => propose(cx, token, Op::Grant(write::parse_grant(message)?))?,
            Method::Revoke => propose(cx, token, Op::Revoke { lease: number_in(message, LeaseId::ID) })?,
            Method::KeepAlive => {
                let lease = number_in(message, LeaseId::ID);
                self.renew(door, cx, stream, lease);
                return Ok(());
            }
            Method::TimeToLive => {
                // Write an empty command first. It advances the realm's clock, so the query reports the lease's current remaining
                // time.
                let write = cx.write(&kv_command(ops::RENEW), TOKEN_IGNORED | token, |_| {});
                let query = lease_query(message, Vec::new());
                cx.read_after(RealmId::Kv, write, token, |out| out.extend_from_slice(&query));
                self.store_request(stream, message);
            }
            Method::Leases => {
                let query = Query::Leases { after: 0 }.encode();
                cx.read(RealmId::Kv, Consistency::Linearizable, token, |out| out.extend_from_slice(&query));
            }
            Method::Watch => {
                self.on_watch_message(door, cx, stream, message);
                return Ok(());
            }
            Method::MemberList => {
                let is_linearizable = decode::<MemberListRequest>(message)?.linearizable;
                let consistency = if is_linearizable { Consistency::Linearizable } else { Consistency::Local };
                // Only valid users may list members. The query for lease 0 serves as that check.
                let query = Query::Lease { lease: 0, keys: false, from: Vec::new() }.encode();
                cx.read(RealmId::Kv, consistency, token, |out| out.extend_from_slice(&query));
            }
            change if change.is_member_change() => {
                members::validate(method, message)?;
                // Only root may change the membership. Requesting a read view of all keys performs that check.
                cx.read(RealmId::Kv, Consistency::Local, token, |out| out.push(ops::READ_VIEW));
                self.store_request(stream, message);
            }
            Method::Status => read_totals(cx, Consistency::Local, token),
            Method::Alarm | Method::Downgrade => {
                status::propose_maintenance(cx, cx.user, token, &status::parse(method, message)?);
            }
            Method::Hash | Method::HashKv | Method::Snapshot | Method::Defragment => {
                cx.read(RealmId::Kv, Consistency::Local, token, |out| out.push(ops::READ_VIEW));
                self.store_request(stream, message);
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
            auth_method => self.execute_auth(door, cx, stream, auth_method, message)?,
        }
        if let Some(call) = self.conn().server.call_mut(stream) {
            call.phase = phase;
        }
        Ok(())
    }

    /// Handles the realm's reply to a write.
    pub(crate) fn on_write_reply(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        is_login: bool,
        bytes: &[u8],
    ) -> Result<(), Rejection> {
        let Some(call) = self.conn().server.call_mut(stream) else { return Ok(()) };
        let method = call.method;
        let reply = ok_reply(bytes)?;
        if method == Method::Authenticate && !is_login {
            return self.on_stored_hash(door, cx, stream, reply.body);
        }
        let request = std::mem::take(&mut call.message);
        let phase = std::mem::replace(&mut call.phase, Phase::Pending);
        let is_guarded = matches!(phase, Phase::GuardedPut);
        match phase {
            Phase::Recipe(recipe) => {
                cx.user = call.user;
                return self.on_recipe_reply(door, cx, stream, recipe, &reply);
            }
            _ if method == Method::Proclaim && reply.flags & reply_flag::SUCCEEDED == 0 => {
                return Err(rpc_error(code::UNKNOWN, "election: not leader"));
            }
            _ => {}
        }
        // These etcd responses have no field that marks a truncated result, so return an error.
        if method == Method::DeleteRange && reply.flags & reply_flag::PARTIAL != 0
            || method == Method::Txn && write::is_txn_partial(&request, &reply)
        {
            let text = "the request took effect, but its result is too large to return; read large ranges with Range";
            return Err(rpc_error(code::RESOURCE_EXHAUSTED, text));
        }
        if let Some(jwt) = door.config.jwt.as_ref().filter(|_| method == Method::Authenticate) {
            return self.issue_jwt(cx, stream, jwt, &request, &reply);
        }
        let header = Header::new(cx.cluster_view());
        self.respond(cx, stream, |out| {
            header.put(out, reply.revision);
            match method {
                Method::Put => write::write_put_response(out, &reply),
                Method::DeleteRange => write::write_delete_response(out, &reply),
                Method::Txn if is_guarded => write::write_guarded_response(out, &reply),
                Method::Txn => write::write_txn_response(out, &request, &reply),
                Method::Grant => {
                    let (words, _) = reply.body.as_chunks::<8>();
                    let mut words = words.iter().map(|word| u64::from_le_bytes(*word));
                    put_number(out, LeaseGrantResponse::ID, words.next().unwrap_or(0));
                    put_number(out, LeaseGrantResponse::TTL, words.next().unwrap_or(0));
                }
                Method::Revoke | Method::Compact | Method::Unlock | Method::Proclaim | Method::Resign => {}
                Method::Alarm | Method::Downgrade => status::put_maintenance_reply(out, method, reply.body),
                auth_method => auth::put_reply(out, auth_method, reply.body),
            }
        });
        Ok(())
    }

    /// Handles the realm's reply to a query.
    pub(crate) fn on_query_reply(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        bytes: &[u8],
    ) -> Result<(), Rejection> {
        let Some(call) = self.conn().server.call_mut(stream) else { return Ok(()) };
        let method = call.method;
        cx.user = call.user; // The call may continue with another query.
        match std::mem::replace(&mut call.phase, Phase::Pending) {
            Phase::Get(options) | Phase::Range(options) => self.on_range(door, cx, stream, options, bytes),
            Phase::Recipe(recipe) => {
                match ok_reply(bytes) {
                    Ok(reply) => self.on_contenders(door, cx, stream, recipe, &reply),
                    Err(rejection) => {
                        self.store_recipe(stream, recipe); // Restore the recipe so that failing the call deletes its key.
                        Err(rejection)
                    }
                }
            }
            Phase::Authorized if method == Method::MemberList => {
                let members = cluster::members(cx.cluster_view(), door.config.peer_scheme(), ok_reply(bytes)?.body);
                let header = Header::new(cx.cluster_view()).at(0);
                self.respond_with(cx, stream, &MemberListResponse { header, members });
                Ok(())
            }
            Phase::Authorized => self.propose_change(door, cx, stream, ok_reply(bytes)?.body),
            _ => match method {
                Method::TimeToLive => self.on_lease(cx, stream, bytes),
                Method::Leases => self.on_leases(cx, stream, bytes),
                // The query for lease 0 only checks the user. That lease never exists, so "not found" means that the user is
                // valid.
                Method::MemberList => {
                    let status = Reply::decode(&mut &bytes[..]).ok_or(malformed_reply())?.status;
                    if !matches!(status, Status::Ok | Status::LeaseNotFound) {
                        return Err(status.into());
                    }
                    self.read_announcements(cx, stream, Consistency::Local);
                    Ok(())
                }
                _ => self.on_totals(cx, stream, bytes),
            },
        }
    }

    /// Responds to a range request. If the reply is partial, scans the range from a read view instead.
    fn on_range(
        &mut self,
        door: &Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        options: RangeOptions,
        bytes: &[u8],
    ) -> Result<(), Rejection> {
        let reply = ok_reply(bytes)?;
        let Some(call) = self.conn().server.call_mut(stream) else { return Ok(()) };
        if reply.flags & reply_flag::PARTIAL != 0 {
            let message = std::mem::take(&mut call.message);
            let (key, end, _) = range::parse(&message)?;
            request_view(cx, Consistency::Local, u64::from(stream), key, end);
            self.store_request(stream, &message);
            return Ok(());
        }
        let result = RangeResult::parse(reply.body).ok_or(malformed_reply())?;
        let header = Header::new(cx.cluster_view());
        let sampled_request = options.is_sampled.then(|| std::mem::take(&mut call.message));
        self.respond(cx, stream, |out| {
            let start = out.len();
            out.reserve(result.bytes.len());
            header.put(out, reply.revision);
            options.put_response(out, result.bytes, result.count);
            if let Some(request) = sampled_request {
                door.relays.send(ToMover::Sample { request, response: out[start..].to_vec() });
            }
        });
        Ok(())
    }

    /// Queries the members' names and client URLs, after the caller has passed the permission check.
    fn read_announcements(&mut self, cx: &mut Cx<'_>, stream: u32, consistency: Consistency) {
        if let Some(call) = self.conn().server.call_mut(stream) {
            call.phase = Phase::Authorized;
            cx.read(RealmId::Core, consistency, u64::from(stream), |out| out.push(core::ANNOUNCEMENTS));
        }
    }

    fn running_snapshots(&mut self, cx: &mut Cx<'_>) -> usize {
        let mut running = 0;
        for (_, call) in self.conn().server.calls_mut() {
            cx.spend(quorate_base::work::RECORD_COST / 8);
            running += usize::from(call.method == Method::Snapshot && matches!(call.phase, Phase::HistoryScan(_)));
        }
        running
    }

    /// Continues a call when the read view that it requested arrives.
    pub(crate) fn on_view(&mut self, cx: &mut Cx<'_>, stream: u32, view: &Arc<ReadView>) -> Result<(), Rejection> {
        let Some(call) = self.conn().server.call_mut(stream) else { return Ok(()) };
        if let Phase::RangeScan(scan) = &mut call.phase {
            scan.resume(view)?;
            self.conn().ready_scans.push_back(stream);
            self.set_alarm(cx);
            return Ok(());
        }
        let (method, message) = (call.method, std::mem::take(&mut call.message));
        let history_scan = match method {
            Method::Hash => Some(HistoryScan::hash(view, 0)?),
            Method::HashKv => Some(HistoryScan::hash(view, decode::<HashKvRequest>(&message)?.revision)?),
            Method::Snapshot if self.running_snapshots(cx) >= SNAPSHOTS_MAX => {
                return Err(rpc_error(code::RESOURCE_EXHAUSTED, "etcdserver: too many requests"));
            }
            Method::Snapshot => Some(HistoryScan::snapshot(view, cx)),
            change if change.is_member_change() => {
                self.store_request(stream, &message);
                self.read_announcements(cx, stream, Consistency::Linearizable);
                return Ok(());
            }
            Method::Defragment => {
                self.respond(cx, stream, |_| {}); // etcd sends no header here.
                return Ok(());
            }
            _ => None,
        };
        if let Some(history_scan) = history_scan {
            // Charge a whole turn, because a snapshot starts by copying all leases and users.
            cx.spend(quorate_base::work::TURN_BUDGET);
            self.start_history_scan(cx, stream, history_scan);
            return Ok(());
        }
        let (key, end, options) = range::parse(&message)?;
        let pass = match method {
            Method::RangeStream => Pass::Stream,
            _ if self.conn().http_streams.contains_key(&stream) => Pass::Json,
            _ => Pass::Measure,
        };
        let scan = RangeScan::new(view.clone(), key, end, options, cx.now, pass)?;
        self.start_range_scan(cx, stream, scan);
        Ok(())
    }

    /// Handles a reply with a lease's remaining time and one page of its keys.
    fn on_lease(&mut self, cx: &mut Cx<'_>, stream: u32, mut bytes: &[u8]) -> Result<(), Rejection> {
        let Some(call) = self.conn().server.call_mut(stream) else { return Ok(()) };
        let mut request = std::mem::take(&mut call.message);
        let reply = Reply::decode(&mut bytes).ok_or(malformed_reply())?;
        let header = Header::new(cx.cluster_view());
        let lease = number_in(&request, LeaseTimeToLiveRequest::ID);
        match reply.status {
            Status::Ok => {}
            Status::LeaseNotFound => {
                let header = header.at(reply.revision);
                self.respond_with(
                    cx,
                    stream,
                    &LeaseTimeToLiveResponse { header, id: lease, ttl: -1, ..Default::default() },
                );
                return Ok(());
            }
            rejection => return Err(rejection.into()),
        }
        let (fixed_fields, rest) = reply.body.split_first_chunk::<32>().ok_or(malformed_reply())?;
        let [_, granted_s, remaining_ms, counts] =
            std::array::from_fn(|index| u64::from_le_bytes(fixed_fields.as_chunks().0[index]));
        // The reply ends with the first key of the next page. The upper half of `counts` is the length of that key.
        let next_key = &rest[rest.len().saturating_sub((counts >> 32) as usize)..];
        let records = &rest[..rest.len() - next_key.len()];
        // Collect the keys by appending them to the stored request, under an unused field number.
        Record::decode_all(records).for_each(|record| put_field(&mut request, KEYS_FIELD, record.key));
        if reply.flags & reply_flag::PARTIAL != 0 {
            let query = lease_query(&request, next_key.to_vec());
            cx.read(RealmId::Kv, Consistency::Local, u64::from(stream), |out| out.extend_from_slice(&query));
            self.store_request(stream, &request);
            return Ok(());
        }
        self.respond(cx, stream, |out| {
            header.put(out, reply.revision);
            put_number(out, LeaseTimeToLiveResponse::ID, lease);
            put_number(out, LeaseTimeToLiveResponse::TTL, remaining_ms / 1000);
            put_number(out, LeaseTimeToLiveResponse::GRANTED_TTL, granted_s);
            repeated_field(&request, KEYS_FIELD).for_each(|key| put_field(out, LeaseTimeToLiveResponse::KEYS, key));
        });
        Ok(())
    }

    fn on_leases(&mut self, cx: &mut Cx<'_>, stream: u32, bytes: &[u8]) -> Result<(), Rejection> {
        let reply = ok_reply(bytes)?;
        let Some(call) = self.conn().server.call_mut(stream) else { return Ok(()) };
        let (words, _) = reply.body.as_chunks::<8>();
        let leases = words.get(1..).unwrap_or_default();
        for lease in leases {
            put_message(&mut call.message, LeaseLeasesResponse::LEASES, |out| {
                put_number(out, LeaseId::ID, u64::from_le_bytes(*lease))
            });
        }
        if reply.flags & reply_flag::PARTIAL != 0
            && let Some(last) = leases.last()
        {
            let query = Query::Leases { after: u64::from_le_bytes(*last) }.encode();
            cx.read(RealmId::Kv, Consistency::Local, u64::from(stream), |out| out.extend_from_slice(&query));
            return Ok(());
        }
        let (header, leases_bytes) = (Header::new(cx.cluster_view()), std::mem::take(&mut call.message));
        self.respond(cx, stream, |out| {
            header.put(out, reply.revision);
            out.extend_from_slice(&leases_bytes);
        });
        Ok(())
    }
}

/// A field number that `LeaseTimeToLiveRequest` does not use.
const KEYS_FIELD: u64 = 15;

fn lease_query(request: &[u8], start_key: Vec<u8>) -> Vec<u8> {
    let lease = number_in(request, LeaseTimeToLiveRequest::ID);
    Query::Lease { lease, keys: number_in(request, LeaseTimeToLiveRequest::KEYS) != 0, from: start_key }.encode()
}

/// Validates a message against its schema. The most frequent methods are skipped: their parsers validate them.
pub(super) fn validate(method: Method, message: &[u8]) -> Result<(), Rejection> {
    let is_self_validating =
        matches!(method, Method::Put | Method::Range | Method::Txn | Method::DeleteRange | Method::RangeStream);
    let schema = schema::request(method).filter(|_| !is_self_validating);
    let result = schema.map_or(Ok(()), |schema| schema.validate(message));
    result.map_err(|error| grpc::unmarshal_error(method.is_bidi_stream(), error))
}

pub(super) fn check_size(message: &[u8]) -> Result<(), Rejection> {
    if message.len() > REQUEST_MAX { Err(TOO_LARGE) } else { Ok(()) }
}
