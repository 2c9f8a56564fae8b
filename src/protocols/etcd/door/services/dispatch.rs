//! Translates each call into a write or a query, and builds the response from the realm's reply.

use std::sync::Arc;

use quorate_api::door::{Consistency, Cx, WriteHeader};
use quorate_api::{Meter, core};
use quorate_codecs::etcd::{
    CompactionRequest, HashKvRequest, LeaseGrantResponse, LeaseId, LeaseLeasesResponse,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, MemberListRequest, MemberListResponse,
};
use quorate_codecs::protobuf::{number_in, put_field, put_message, put_number};
use quorate_frames::reply::{Reply, Status};
use quorate_kv::ops::{self, Op, PutRef, Query, RangeResult, Record, reply_flag};
use quorate_kv::{Kv, ReadView, lease_requests};
use quorate_tables::RealmId;

use crate::door::codec::grpc::{self, RpcResult, TOO_LARGE, code, decode, rpc_error};
use crate::door::codec::methods::Method;
use crate::door::codec::range::{self, RangeOptions};
use crate::door::codec::records::Header;
use crate::door::codec::{cluster, schema, write};
use crate::door::realm::{
    TOKEN_IGNORED, TOKEN_LEASE, kv_command, kv_write, malformed_reply, ok_reply, propose, read,
    request_full_view, request_view,
};
use crate::door::services::{auth, election, lock, members, status};
use crate::door::state::call::{LeaseListing, Phase, Request};
use crate::door::state::edge::Etcd;
use crate::door::state::history_scan::{HashPermit, HistoryScan};
use crate::door::state::range_scan::{Pass, RangeScan};
use crate::door::state::session::Session;
use crate::exchange::ToMover;

/// The maximum size of a request that changes keys, in bytes.
const REQUEST_MAX: usize = 3 << 19;

impl Session {
    /// Executes one complete request message.
    pub(crate) fn execute(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        request: Request<'_>,
    ) -> RpcResult {
        let Request { stream, method, message } = request;
        let token = u64::from(stream);
        let mut phase = Phase::Pending;
        let meter = cx.meter();
        validate(method, message, meter)?;

        match method {
            Method::Put => submit_put(door, cx, token, message)?,
            Method::Range => phase = self.start_range(door, cx, request)?,
            Method::RangeStream => {
                let (key, end, options) = range::parse(message)?;
                options.check_streamable()?;
                request_view(cx, options.consistency(), token, key, end);
                self.store_request(stream, message);
            }
            Method::DeleteRange => propose(cx, token, Op::Delete(write::parse_delete(message)?))?,
            Method::Txn => phase = self.submit_txn(door, cx, request)?,
            Method::Compact => {
                let revision = decode::<CompactionRequest>(message, meter)?.revision as i64;
                propose(cx, token, Op::Compact { revision: revision.max(0) as u64 })?;
            }
            Method::Grant => propose(cx, token, Op::Grant(write::parse_grant(message)?))?,
            Method::Revoke => {
                propose(cx, token, Op::Revoke { lease: number_in(message, LeaseId::ID) })?
            }
            Method::KeepAlive => {
                self.renew(door, cx, stream, number_in(message, LeaseId::ID));
                return Ok(());
            }
            Method::TimeToLive => {
                let LeaseTimeToLiveRequest { id, keys } = decode(message, meter)?;
                let listing = LeaseListing { lease: id, with_keys: keys, ..Default::default() };
                request_remaining_time(cx, stream, id);
                phase = Phase::Lease(Box::new(listing));
            }
            Method::Leases => {
                read(cx, Consistency::Linearizable, token, Query::Leases { after: 0 })
            }
            Method::Watch => {
                self.on_watch_message(door, cx, stream, message);
                return Ok(());
            }
            Method::MemberList => start_member_list(cx, token, message)?,
            _ if method.is_member_change() => {
                members::validate(method, message, meter)?;
                // Only root may change the membership. To check the user, request a read view of
                // all keys, which only root may have.
                request_full_view(cx, token);
                self.store_request(stream, message);
            }
            Method::Status => read(cx, Consistency::Local, token, Query::Totals),
            Method::Alarm | Method::Downgrade => {
                let op = status::parse(method, message, meter)?;
                status::propose_maintenance(cx, cx.user, token, &op);
            }
            Method::Hash | Method::HashKv | Method::Snapshot | Method::Defragment => {
                request_full_view(cx, token);
                self.store_request(stream, message);
            }
            Method::Health | Method::HealthWatch | Method::HealthList => {
                return self.execute_health(cx, request);
            }
            Method::Resign | Method::Proclaim => {
                check_size(message)?;
                propose(cx, token, election::leader_write(method, message, meter)?)?
            }
            Method::Lock | Method::Campaign => {
                check_size(message)?;
                phase = door.start_contender(cx, request)?
            }
            Method::Unlock => {
                check_size(message)?;
                phase = self.start_unlock(cx, request)?
            }
            Method::Leader | Method::Observe => {
                check_size(message)?;
                phase = election::start_observer(cx, request)?
            }
            _ => self.execute_auth(door, cx, request)?,
        }

        self.set_phase(stream, phase);
        Ok(())
    }

    fn start_range(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        request: Request<'_>,
    ) -> RpcResult<Phase> {
        let Request { stream, message, .. } = request;
        let (key, end, mut options) = range::parse(message)?;
        options.is_sampled = door.relays.should_sample();
        let consistency = options.consistency();
        let params = options.range_params();
        cx.read(Kv::ID, consistency, u64::from(stream), |out| {
            ops::write_range(out, key, end, &params)
        });

        if !end.is_empty() || options.is_sampled {
            self.store_request(stream, message);
        }
        Ok(Phase::Range(options))
    }

    fn submit_txn(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        request: Request<'_>,
    ) -> RpcResult<Phase> {
        let Request { stream, message, .. } = request;
        let token = u64::from(stream);
        if let Some(guarded_put) = write::parse_guarded(message) {
            check_size(message)?;
            let header = WriteHeader { kind: ops::UPDATE, ..kv_write(cx.user) };
            door.relays.write(cx, &header, token, |out| guarded_put.write(out));
            return Ok(Phase::GuardedPut);
        }

        let payload = write::encode(Op::Txn(write::parse_txn(message, cx.meter())?))?;
        check_size(message)?;

        let header = kv_write(cx.user);
        door.relays.write(cx, &header, token, |out| out.extend_from_slice(&payload));
        self.store_request(stream, message);
        Ok(Phase::Pending)
    }

    /// Handles the realm's reply to a write.
    pub(crate) fn on_write_reply(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        is_login: bool,
        bytes: &[u8],
    ) -> RpcResult {
        let Some(call) = self.call(stream) else { return Ok(()) };
        let method = call.method;
        let reply = ok_reply(bytes)?;
        if method == Method::Authenticate && !is_login {
            return self.on_stored_hash(cx, stream, reply.body);
        }

        let request = std::mem::take(&mut call.message);
        let phase = std::mem::replace(&mut call.phase, Phase::Pending);
        let is_guarded = matches!(phase, Phase::GuardedPut);
        if matches!(phase, Phase::Unlocking) && reply.flags & reply_flag::SUCCEEDED == 0 {
            return Err(lock::locked_again());
        }
        if let Phase::Contending(contender) = phase {
            cx.user = call.user;
            return self.on_lease_granted(door, cx, stream, contender, &reply);
        }

        check_write_result(method, &request, &reply)?;

        let jwt = door.config.jwt.as_ref().filter(|_| method == Method::Authenticate);
        let signed_token =
            jwt.map(|jwt| auth::issue_jwt(jwt, &request, &reply, cx.meter())).transpose()?;
        let header = Header::new(cx.cluster_view());
        self.respond(cx, stream, |out| {
            header.put(out, reply.revision);
            match method {
                Method::Put => write::write_put_response(out, &reply),
                Method::DeleteRange => write::write_delete_response(out, &reply),
                Method::Txn if is_guarded => write::write_guarded_response(out, &reply),
                Method::Txn => write::write_txn_response(out, &request, &reply),
                Method::Grant => put_granted_lease(out, reply.body),
                Method::Revoke
                | Method::Compact
                | Method::Unlock
                | Method::Proclaim
                | Method::Resign => {}
                Method::Alarm | Method::Downgrade => {
                    status::put_maintenance_reply(out, method, reply.body)
                }
                _ => auth::put_reply(out, method, signed_token.as_deref().unwrap_or(reply.body)),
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
    ) -> RpcResult {
        let Some(call) = self.call(stream) else { return Ok(()) };
        let method = call.method;
        cx.user = call.user; // The call may continue with another query.

        match std::mem::replace(&mut call.phase, Phase::Pending) {
            Phase::Range(options) => self.on_range(door, cx, stream, options, bytes),
            Phase::Contending(contender) => self.on_queue_page(door, cx, stream, contender, bytes),
            Phase::Observing(observer) => {
                self.on_candidates_page(door, cx, stream, observer, bytes)
            }
            Phase::Lease(listing) => self.on_lease(cx, stream, listing, bytes),
            Phase::Unlocking => self.on_unlock_read(cx, stream, bytes),
            Phase::Authorized if method == Method::MemberList => {
                let members = cluster::members(
                    cx.cluster_view(),
                    door.config.peer_scheme(),
                    ok_reply(bytes)?.body,
                );
                let header = Header::new(cx.cluster_view()).to_message(0);
                self.respond_with(cx, stream, &MemberListResponse { header, members });
                Ok(())
            }
            Phase::Authorized => self.propose_change(door, cx, stream, ok_reply(bytes)?.body),
            _ => match method {
                Method::Leases => self.on_leases(cx, stream, bytes),
                // The query for lease 0 serves only to check the user. That lease never exists, so
                // `LeaseNotFound` means that the check has passed.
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

    /// Responds to a range request. If the reply is partial, scans the range from a read view
    /// instead.
    fn on_range(
        &mut self,
        door: &Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        options: RangeOptions,
        bytes: &[u8],
    ) -> RpcResult {
        let reply = ok_reply(bytes)?;
        let Some(call) = self.call(stream) else { return Ok(()) };
        if reply.flags & reply_flag::PARTIAL != 0 {
            let (key, end, _) = range::parse(&call.message)?;
            request_view(cx, Consistency::Local, u64::from(stream), key, end);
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

    /// Queries the members' names and client URLs, after the caller has passed the permission
    /// check.
    fn read_announcements(&mut self, cx: &mut Cx<'_>, stream: u32, consistency: Consistency) {
        if let Some(call) = self.call(stream) {
            call.phase = Phase::Authorized;
            cx.read(RealmId::CORE, consistency, u64::from(stream), |out| {
                out.push(core::ANNOUNCEMENTS)
            });
        }
    }

    /// Handles the leader's reply about a lease's remaining time, and then reads the lease itself.
    /// The reply is empty after a timeout.
    pub(crate) fn on_remaining_time(&mut self, cx: &mut Cx<'_>, stream: u32, reply: &[u8]) {
        let Some(call) = self.call(stream) else { return };
        let Phase::Lease(listing) = &mut call.phase else { return };
        cx.user = call.user;
        if reply.is_empty() {
            return request_remaining_time(cx, stream, listing.lease);
        }

        let token = u64::from(stream);
        let query = lease_query(listing, Vec::new());
        let remaining_ms = ok_reply(reply).ok().and_then(|reply| reply.body.first_chunk());
        listing.remaining_ms = remaining_ms.copied().map(u64::from_le_bytes);
        if listing.remaining_ms.is_some() {
            return read(cx, Consistency::Linearizable, token, query);
        }

        // All renewals are in the log. An empty command advances the realm's clock, so that the
        // query reports the current time.
        let write_sequence = cx.write(&kv_command(ops::RENEW), TOKEN_IGNORED | token, |_| {});
        cx.read_after(Kv::ID, write_sequence, token, |out| out.extend_from_slice(&query.encode()));
    }

    /// Continues a call when the read view that it requested arrives.
    pub(crate) fn on_view(
        &mut self,
        door: &Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        view: &Arc<ReadView>,
    ) -> RpcResult {
        let Some(call) = self.call(stream) else { return Ok(()) };
        if let Phase::RangeScan(scan) = &mut call.phase {
            scan.resume(view)?;
            self.conn().queue_scan(cx, stream);
            return Ok(());
        }

        let method = call.method;
        let message = std::mem::take(&mut call.message);
        let scan_phase = match method {
            Method::Hash | Method::HashKv => {
                let revision = if method == Method::Hash {
                    0
                } else {
                    decode::<HashKvRequest>(&message, cx.meter())?.revision
                };
                call.message = message;
                let Some(permit) = HashPermit::try_acquire(&door.config) else {
                    self.queue_hash(cx, stream, cx.now);
                    return Ok(());
                };
                Phase::HistoryScan(HistoryScan::hash(view, permit, revision)?.into())
            }
            Method::Snapshot => Phase::HistoryScan(HistoryScan::snapshot(view, cx).into()),
            _ if method.is_member_change() => {
                self.store_request(stream, &message);
                self.read_announcements(cx, stream, Consistency::Linearizable);
                return Ok(());
            }
            Method::Defragment => {
                cx.defragment();
                self.respond(cx, stream, |_| {}); // etcd sends no header here.
                return Ok(());
            }
            _ => self.begin_range_scan(cx, Request { stream, method, message: &message }, view)?,
        };

        cx.suspend_request(stream.into());
        self.schedule_scan(cx, stream, scan_phase);
        Ok(())
    }

    fn begin_range_scan(
        &mut self,
        cx: &Cx<'_>,
        request: Request<'_>,
        view: &Arc<ReadView>,
    ) -> RpcResult<Phase> {
        let (key, end, options) = range::parse(request.message)?;
        let pass = match request.method {
            Method::RangeStream => Pass::Stream,
            _ if self.is_http(request.stream) => Pass::Json,
            _ => Pass::Measure,
        };
        let scan = RangeScan::new(view.clone(), key, end, options, cx.now, pass)?;
        Ok(Phase::RangeScan(scan.into()))
    }

    /// Handles a reply with a lease's remaining time and one page of its keys.
    fn on_lease(
        &mut self,
        cx: &mut Cx<'_>,
        stream: u32,
        mut listing: Box<LeaseListing>,
        mut bytes: &[u8],
    ) -> RpcResult {
        let reply = Reply::decode(&mut bytes).ok_or(malformed_reply())?;
        let header = Header::new(cx.cluster_view());
        let lease = listing.lease;

        match reply.status {
            Status::Ok => {}
            Status::LeaseNotFound => {
                let response = LeaseTimeToLiveResponse {
                    header: header.to_message(reply.revision),
                    id: lease,
                    ttl: -1,
                    ..Default::default()
                };
                self.respond_with(cx, stream, &response);
                return Ok(());
            }
            status => return Err(status.into()),
        }

        let (fixed_fields, rest) = reply.body.split_first_chunk::<32>().ok_or(malformed_reply())?;
        let [_, granted_s, remaining_ms, packed_counts] =
            std::array::from_fn(|index| u64::from_le_bytes(fixed_fields.as_chunks().0[index]));
        // The reply ends with the first key of the next page. The upper 32 bits of `packed_counts`
        // hold the length of that key.
        let next_key = &rest[rest.len().saturating_sub((packed_counts >> 32) as usize)..];
        let records = &rest[..rest.len() - next_key.len()];
        reserve_page(&mut listing.keys, records.len());
        for record in Record::decode_all(records) {
            put_field(&mut listing.keys, LeaseTimeToLiveResponse::KEYS, record.key);
        }

        if reply.flags & reply_flag::PARTIAL != 0 {
            let query = lease_query(&listing, next_key.to_vec());
            read(cx, Consistency::Local, u64::from(stream), query);
            self.set_phase(stream, Phase::Lease(listing));
            return Ok(());
        }

        let remaining_ms = listing.remaining_ms.unwrap_or(remaining_ms);
        self.respond_with_list(cx, stream, listing.keys, |out| {
            header.put(out, reply.revision);
            put_number(out, LeaseTimeToLiveResponse::ID, lease);
            put_number(out, LeaseTimeToLiveResponse::TTL, remaining_ms / 1000);
            put_number(out, LeaseTimeToLiveResponse::GRANTED_TTL, granted_s);
        });
        Ok(())
    }

    fn on_leases(&mut self, cx: &mut Cx<'_>, stream: u32, bytes: &[u8]) -> RpcResult {
        let reply = ok_reply(bytes)?;
        let Some(call) = self.call(stream) else { return Ok(()) };

        let (words, _) = reply.body.as_chunks::<8>();
        let leases = words.get(1..).unwrap_or_default();
        reserve_page(&mut call.message, 2 * reply.body.len());
        for lease in leases {
            put_message(&mut call.message, LeaseLeasesResponse::LEASES, |out| {
                put_number(out, LeaseId::ID, u64::from_le_bytes(*lease))
            });
        }

        if reply.flags & reply_flag::PARTIAL != 0
            && let Some(last_lease) = leases.last()
        {
            read(
                cx,
                Consistency::Local,
                u64::from(stream),
                Query::Leases { after: u64::from_le_bytes(*last_lease) },
            );
            return Ok(());
        }

        let header = Header::new(cx.cluster_view());
        let leases_bytes = std::mem::take(&mut call.message);
        self.respond_with_list(cx, stream, leases_bytes, |out| header.put(out, reply.revision));
        Ok(())
    }
}

/// Makes room for the next page of a list. The list grows by a quarter, because the edge checks its
/// memory only afterwards, and a doubled list could take twice the memory for clients.
fn reserve_page(list: &mut Vec<u8>, page_bytes: usize) {
    if list.capacity() - list.len() < page_bytes {
        list.reserve_exact(page_bytes.max(list.len() / 4));
    }
}

fn submit_put(door: &mut Etcd, cx: &mut Cx<'_>, token: u64, message: &[u8]) -> RpcResult {
    let put @ PutRef { key, value, lease, flags } = write::parse_put(message)?;
    check_size(message)?;

    let header = kv_write(cx.user);
    match ops::PlainPut::new(put) {
        Some(put) => {
            door.relays
                .write(cx, &WriteHeader { kind: ops::PUT, ..header }, token, |out| put.write(out))
        }
        None => door
            .relays
            .write(cx, &header, token, |out| ops::write_put(out, key, value, lease, flags)),
    }
    Ok(())
}

fn start_member_list(cx: &mut Cx<'_>, token: u64, message: &[u8]) -> RpcResult {
    let is_linearizable = decode::<MemberListRequest>(message, cx.meter())?.linearizable;
    let consistency = if is_linearizable { Consistency::Linearizable } else { Consistency::Local };
    // Only authenticated users may list members. To check the user, query lease 0, which never
    // exists.
    read(cx, consistency, token, Query::Lease { lease: 0, keys: false, from: Vec::new() });
    Ok(())
}

/// Fails if a write's reply must be reported as an error, although the realm has executed it.
fn check_write_result(method: Method, request: &[u8], reply: &Reply<'_>) -> RpcResult {
    if method == Method::Proclaim && reply.flags & reply_flag::SUCCEEDED == 0 {
        return Err(rpc_error(code::UNKNOWN, "election: not leader"));
    }

    // etcd's `DeleteRange` and `Txn` responses cannot mark a result as truncated, so return an
    // error.
    if method == Method::DeleteRange && reply.flags & reply_flag::PARTIAL != 0
        || method == Method::Txn && write::is_txn_partial(request, reply)
    {
        let text = "the request took effect, but its result is too large to return; read large \
                ranges with Range";
        return Err(rpc_error(code::RESOURCE_EXHAUSTED, text));
    }
    Ok(())
}

fn put_granted_lease(out: &mut Vec<u8>, body: &[u8]) {
    let (words, _) = body.as_chunks::<8>();
    let mut words = words.iter().map(|word| u64::from_le_bytes(*word));
    put_number(out, LeaseGrantResponse::ID, words.next().unwrap_or(0));
    put_number(out, LeaseGrantResponse::TTL, words.next().unwrap_or(0));
}

fn request_remaining_time(cx: &mut Cx<'_>, stream: u32, lease: u64) {
    let request = [&[lease_requests::TIME_TO_LIVE][..], &lease.to_le_bytes()].concat();
    cx.request_lease(TOKEN_LEASE | u64::from(stream), request);
}

fn lease_query(listing: &LeaseListing, start_key: Vec<u8>) -> Query {
    Query::Lease { lease: listing.lease, keys: listing.with_keys, from: start_key }
}

/// Validates a message against its schema. Skips the most frequent methods, whose hand-written
/// parsers do their own validation.
pub(super) fn validate(method: Method, message: &[u8], meter: &Meter) -> RpcResult {
    let is_self_validating = matches!(
        method,
        Method::Put | Method::Range | Method::Txn | Method::DeleteRange | Method::RangeStream
    );
    let schema = schema::request(method).filter(|_| !is_self_validating);
    let result = schema.map_or(Ok(()), |schema| schema.validate(message, meter));
    result.map_err(|error| grpc::unmarshal_error(method.is_bidi_stream(), error))
}

pub(super) fn check_size(message: &[u8]) -> RpcResult {
    if message.len() > REQUEST_MAX { Err(TOO_LARGE) } else { Ok(()) }
}
