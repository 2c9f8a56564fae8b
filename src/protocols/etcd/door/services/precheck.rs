//! Checks the permission for a call before the call writes to the log.
//!
//! This precheck costs a linearizable read, and keeps unauthorized callers from filling the log. A
//! user who may write at least one key could fill the log anyway. Once such a user has passed a
//! precheck, the user's later writes on the same connection skip it, until a call is denied or a
//! user or role changes.

use quorate_api::Meter;
use quorate_api::door::{Cx, WriteHeader};
use quorate_base::Nanos;
use quorate_codecs::etcd::{LeaseId, RequestOp};
use quorate_codecs::protobuf::number_in;
use quorate_kv::ops::{self, Op};
use quorate_kv::{KvStatus, PrecheckResult};

use crate::door::codec::grpc::{BAD_TOKEN, RpcResult};
use crate::door::codec::methods::Method;
use crate::door::codec::write;
use crate::door::realm::{
    TOKEN_PRECHECK, TOKEN_RESOLVE, auth_command, kv_write, malformed_reply, ok_reply,
};
use crate::door::services::dispatch::{check_size, validate};
use crate::door::services::{auth, election, lock, status};
use crate::door::state::call::{Phase, Request};
use crate::door::state::edge::Etcd;
use crate::door::state::session::Session;

/// The number of users that a connection remembers. A proxy sends the requests of several users on
/// one connection.
const VERIFIED_WRITERS_MAX: usize = 32;

/// Builds the command with which the precheck tests the permission for a request. Returns the
/// command's kind and payload.
fn build_command(
    door: &Etcd,
    method: Method,
    message: &[u8],
    meter: &Meter,
) -> RpcResult<(u8, Vec<u8>)> {
    validate(method, message, meter)?;
    let payload = match method {
        Method::Put | Method::Txn => {
            let op_field = if method == Method::Put { RequestOp::PUT } else { RequestOp::TXN };
            let payload = write::encode_command(op_field, message, meter)?;
            check_size(message)?;
            payload
        }
        Method::DeleteRange => write::encode_command(RequestOp::DELETE_RANGE, message, meter)?,
        Method::Compact => Op::Compact { revision: 0 }.encode(),
        Method::Revoke => Op::Revoke { lease: number_in(message, LeaseId::ID) }.encode(),
        Method::Grant | Method::TimeToLive => Vec::new(), // Any user may call these methods.
        Method::Alarm | Method::Downgrade => {
            return Ok((ops::MAINTAIN, status::parse(method, message, meter)?.encode()));
        }
        _ if method.is_auth_method() => {
            return Ok((ops::AUTH, auth::precheck_op(door, method, message, meter)?.encode()));
        }
        Method::Proclaim | Method::Resign => {
            write::encode(election::leader_write(method, message, meter)?)?
        }
        _ => write::encode(lock::first_write(method, message, meter)?)?,
    };
    Ok((ops::WRITE, payload))
}

fn precheck_renewal(cx: &mut Cx<'_>, stream: u32, lease: u64) {
    let header = WriteHeader { kind: ops::RENEW, ..kv_write(cx.user) };
    cx.precheck(&header, TOKEN_PRECHECK | u64::from(stream), &lease.to_le_bytes());
}

impl Session {
    /// Whether `cx.user` may write to keys and leases without a precheck.
    #[inline]
    fn can_skip_precheck(&mut self, cx: &Cx<'_>) -> bool {
        let auth_revision = cx.cluster_view().auth_revision();
        auth_revision == 0 || self.conn().verified_writers.contains(&(cx.user, auth_revision))
    }

    /// Executes a request for `cx.user`, after a precheck if necessary.
    #[inline]
    pub(crate) fn check_and_execute(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        request: Request<'_>,
    ) -> RpcResult {
        use Method::*;
        let Request { stream, method, message } = request;
        let needs_precheck = match method {
            Range | KeepAlive => false, // `renew` checks renewals.
            Put | Txn | DeleteRange | Grant | Revoke | TimeToLive => !self.can_skip_precheck(cx),
            Lock | Unlock | Campaign | Proclaim | Resign => !self.can_skip_precheck(cx),
            Compact | Alarm | Downgrade => cx.cluster_view().is_auth_enabled(),
            // For these methods, the precheck's reply contains the password hash or the auth
            // status.
            Authenticate | AuthStatus => true,
            _ if method.sets_password() => true,
            _ => method.is_auth_method() && cx.cluster_view().is_auth_enabled(),
        };

        if !needs_precheck {
            return self.execute(door, cx, request);
        }

        let (kind, payload) = build_command(door, method, message, cx.meter())?;
        cx.precheck(
            &WriteHeader { kind, ..kv_write(cx.user) },
            TOKEN_PRECHECK | u64::from(stream),
            &payload,
        );
        self.store_request(stream, message);
        self.set_phase(stream, Phase::Authorizing { is_compressed: false });
        Ok(())
    }

    /// Adds a lease renewal to the next batch of renewals, after a precheck if necessary. The
    /// renewals of one stream stay in order.
    pub(crate) fn renew(&mut self, door: &mut Etcd, cx: &mut Cx<'_>, stream: u32, lease: u64) {
        let can_skip = self.can_skip_precheck(cx);
        let Some(call) = self.call(stream) else { return };
        call.pending_renewals += 1;
        match call.unchecked_renewals.is_empty() {
            true if can_skip => return door.renewals.push(cx.conn, stream, lease, cx.user),
            true => precheck_renewal(cx, stream, lease),
            false => {}
        }
        call.unchecked_renewals.push_back(lease);
    }

    pub(crate) fn on_precheck(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        response: &[u8],
    ) -> RpcResult {
        let Some(call) = self.call(stream) else { return Ok(()) };
        cx.user = call.user;
        match PrecheckResult::decode(response).ok_or(malformed_reply())? {
            // A denial must not end the stream before earlier renewals have their responses. The
            // denied renewal follows them through the log, where the realm denies it again.
            PrecheckResult::Reply(_)
                if call.pending_renewals as usize > call.unchecked_renewals.len() => {}
            PrecheckResult::Reply(reply) => {
                return self.on_write_reply(door, cx, stream, false, reply);
            }
            PrecheckResult::Writer { auth_revision } => {
                let writers = &mut self.conn().verified_writers;
                writers.retain(|(user, _)| *user != cx.user);
                writers.truncate(VERIFIED_WRITERS_MAX - 1);
                writers.insert(0, (cx.user, auth_revision));
            }
            PrecheckResult::Permitted => {}
        }

        let can_skip = self.can_skip_precheck(cx);
        let Some(call) = self.call(stream) else { return Ok(()) };
        if let Phase::Authorizing { is_compressed } = call.phase {
            let method = call.method;
            let message = std::mem::take(&mut call.message);
            if !is_compressed {
                return self.execute(door, cx, Request { stream, method, message: &message });
            }
            self.park_message(stream, &message, Phase::Compressed);
            cx.alarm_when_admitted();
            return Ok(());
        }

        while let Some(lease) = call.unchecked_renewals.pop_front() {
            door.renewals.push(cx.conn, stream, lease, cx.user);
            if !can_skip && let Some(&next_lease) = call.unchecked_renewals.front() {
                precheck_renewal(cx, stream, next_lease);
                break;
            }
        }
        Ok(())
    }

    /// Handles the reply to a read that has looked up a user. `is_simple_token` is true for the
    /// lookup of a simple (non-JWT) token. A read yields only a lower bound for the age of such a
    /// token. If the token seems valid, the lookup is therefore repeated as a write, because only a
    /// command in the log carries the current time.
    pub(crate) fn on_lookup(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        is_simple_token: bool,
        response: Option<&[u8]>,
    ) {
        let Some(PrecheckResult::Reply(reply)) = response.and_then(PrecheckResult::decode) else {
            return self.on_user_resolved(door, cx, stream, None);
        };
        let Some(token) = self.call(stream).and_then(|call| call.token.as_ref()) else {
            return;
        };
        let (user, age) = ok_reply(reply).map_or((0, 0), |reply| auth::decode_user(reply.body));
        if let Some(name) = ok_reply(reply).ok().and_then(|reply| auth::decode_name(reply.body)) {
            door.user_names.insert(user, name);
        }
        if !is_simple_token || user == 0 {
            return self.on_user_resolved(door, cx, stream, Some(reply));
        }
        let idle_tokens = door.config.idle_tokens.as_ref().filter(|_| door.config.jwt.is_none());
        if idle_tokens.is_some_and(|idle_tokens| idle_tokens.has_expired(token, Nanos(age), cx.now))
        {
            return self.reject(cx, stream, &BAD_TOKEN);
        }
        let payload = auth::resolve_token_op(token).encode();
        cx.write(&auth_command(0), TOKEN_RESOLVE | u64::from(stream), |out| {
            out.extend_from_slice(&payload)
        });
    }
}
