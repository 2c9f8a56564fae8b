//! The Auth service, and authentication of calls by token or client certificate.

use quorate_door::Cx;
use quorate_realms::kv::ops::{AuthOp, Permission};
use quorate_realms::reply::{Reply, Status};
use quorate_wire::protobuf::{fields, put_bytes, put_field, put_message, put_number};

use crate::codec::grpc::{Rejection, TOO_LARGE, code, rpc_error};
use crate::codec::methods::Method;
use crate::codec::records::Header;
use crate::jwt::{Claims, Jwt};
use crate::passwords::{Caller, Job};
use crate::realm::{TOKEN_LOGIN, auth_command};
use crate::state::edge::Etcd;
use crate::state::session::Session;

/// The turn budget charged for verifying a signature, in equivalent bytes of output.
const SIGNATURE_COST: usize = 64 << 10;

/// Tokens are truncated to this length for a lookup. Every valid simple (non-JWT) token is shorter, so the realm still rejects a
/// truncated one.
const TOKEN_MAX: usize = 128;
/// The maximum size of a login request.
const LOGIN_MAX: usize = 4 << 10;

pub(super) fn resolve_token_op(token: &[u8]) -> AuthOp {
    AuthOp::ResolveToken { token: token[..token.len().min(TOKEN_MAX)].to_vec() }
}

/// Returns the string fields 1 to `N` of a request.
fn string_fields<const N: usize>(message: &[u8]) -> [Vec<u8>; N] {
    let mut values = [const { Vec::new() }; N];
    for (number, value) in fields(message) {
        if let Some(text) = (number as usize).checked_sub(1).and_then(|index| values.get_mut(index)) {
            *text = value.bytes().to_vec();
        }
    }
    values
}

fn parse_permission(message: &[u8]) -> Permission {
    let mut permission = Permission::default();
    for (number, value) in fields(message) {
        match number {
            1 => permission.kind = value.number().min(2) as u8,
            2 => permission.key = value.bytes().to_vec(),
            3 => permission.end = value.bytes().to_vec(),
            _ => {}
        }
    }
    permission
}

/// Translates a request into the realm's operation. Returns `None` if a password must be hashed first.
fn parse_auth_op(door: &Etcd, method: Method, message: &[u8]) -> Option<AuthOp> {
    let [first, second, third] = string_fields(message);
    Some(match method {
        Method::AuthEnable => AuthOp::Enable { secret: door.config.secret },
        Method::AuthDisable => AuthOp::Disable,
        Method::AuthStatus => AuthOp::Status,
        Method::UserAdd => {
            // No hashing is needed if the client sends a hash or creates a user without a password.
            let options = fields(message).find(|(number, _)| *number == 3).map(|(_, value)| value.bytes());
            let no_password = options.is_some_and(|options| fields(options).any(|(_, value)| value.number() != 0));
            let hash = fields(message).find(|(number, _)| *number == 4).map(|(_, value)| value.bytes().to_vec());
            return (no_password || hash.is_some())
                .then(|| AuthOp::UserAdd { name: first, hash: hash.unwrap_or_default() });
        }
        Method::UserChangePassword if third.is_empty() => return None,
        Method::UserChangePassword => AuthOp::UserChangePassword { name: first, hash: third },
        Method::UserGet => AuthOp::UserGet { name: first },
        Method::UserList => AuthOp::UserList,
        Method::UserDelete => AuthOp::UserDelete { name: first },
        Method::UserGrantRole => AuthOp::UserGrant { name: first, role: second },
        Method::UserRevokeRole => AuthOp::UserRevoke { name: first, role: second },
        Method::RoleAdd => AuthOp::RoleAdd { name: first },
        Method::RoleGet => AuthOp::RoleGet { name: first },
        Method::RoleList => AuthOp::RoleList,
        Method::RoleDelete => AuthOp::RoleDelete { name: first },
        Method::RoleGrantPermission => {
            let field = fields(message).find(|(number, _)| *number == 2);
            AuthOp::RoleGrant { name: first, permission: field.map(|(_, value)| parse_permission(value.bytes())) }
        }
        Method::RoleRevokePermission => AuthOp::RoleRevoke { name: first, key: second, end: third },
        Method::Authenticate => AuthOp::GetPasswordHash { name: first },
        _ => return None,
    })
}

/// The operation whose permission a request needs.
pub(super) fn precheck_op(door: &Etcd, method: Method, message: &[u8]) -> Result<AuthOp, Rejection> {
    if method == Method::Authenticate && message.len() > LOGIN_MAX {
        return Err(TOO_LARGE);
    }
    // `None` means that the request sets a password. Only root may do that, for any user, so an empty password change can stand
    // in for the request.
    Ok(parse_auth_op(door, method, message)
        .unwrap_or(AuthOp::UserChangePassword { name: Vec::new(), hash: Vec::new() }))
}

impl Session {
    /// Returns the user of a call. If the user is not cached, also returns the lookup to run first.
    pub(crate) fn identify(
        &mut self,
        door: &Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        method: Method,
        token: Option<&[u8]>,
    ) -> (u32, Option<AuthOp>) {
        let is_json = match self.conn().http_streams.get(&stream) {
            Some(http_stream) if !http_stream.is_call() => return (0, None), // Probes are anonymous.
            http_stream => http_stream.is_some(),
        };
        match (&self.cert_user, token) {
            (Some(cert_user), token) if is_json || token.is_none() => {
                if !is_json && (method.is_public() || cx.now < cert_user.expires_at) {
                    return (cert_user.user, None);
                }
                (0, Some(AuthOp::LookupUser { name: cert_user.name.clone(), hash: None }))
            }
            (_, None) => (0, None),
            (_, Some(token)) => match (door.tokens.user(token, cx.now), &door.config.jwt) {
                (Some(user), _) => (user, None),
                (None, None) => (0, Some(resolve_token_op(token))),
                (None, Some(jwt)) => {
                    cx.spend(SIGNATURE_COST);
                    let lookup_user =
                        |claims: Claims| AuthOp::LookupUser { name: claims.username.into_bytes(), hash: None };
                    (0, Some(jwt.verify(token).map_or_else(|| resolve_token_op(token), lookup_user)))
                }
            },
        }
    }

    pub(crate) fn execute_auth(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        method: Method,
        message: &[u8],
    ) -> Result<(), Rejection> {
        self.store_request(stream, message);
        let Some(op) = parse_auth_op(door, method, message) else {
            let [name, password] = string_fields(message);
            if name.is_empty() {
                return Err(Status::UserEmpty.into());
            }
            return self.submit_job(door, cx, stream, Job::Hash { password });
        };
        let payload = op.encode();
        cx.write(&auth_command(cx.user), u64::from(stream), |out| out.extend_from_slice(&payload));
        Ok(())
    }

    pub(crate) fn submit_job(&mut self, door: &mut Etcd, cx: &Cx<'_>, stream: u32, job: Job) -> Result<(), Rejection> {
        let (address, caller) = (self.remote_ip, Caller { edge_index: door.edge_index, conn: cx.conn, stream });
        let Some(call) = self.conn().server.call_mut(stream) else { return Ok(()) };
        match door.passwords.submit(address, caller, call.job.insert(job.into())) {
            true => Ok(()),
            false => Err(rpc_error(code::RESOURCE_EXHAUSTED, "etcdserver: too many requests")),
        }
    }

    /// Responds to a successful login with a JWT that this node signs.
    pub(crate) fn issue_jwt(
        &mut self,
        cx: &mut Cx<'_>,
        stream: u32,
        jwt: &Jwt,
        request: &[u8],
        reply: &Reply<'_>,
    ) -> Result<(), Rejection> {
        let ([name], (_, revision)) = (string_fields(request), decode_user(reply.body));
        cx.spend(16 * SIGNATURE_COST); // Signing is much slower than verifying.
        let token = jwt
            .sign(&String::from_utf8_lossy(&name), revision)
            .ok_or_else(|| rpc_error(code::UNKNOWN, "auth: token signing attempted with verify-only key"))?;
        let header = Header::new(cx.cluster_view());
        self.respond(cx, stream, |out| {
            header.put(out, reply.revision);
            put_bytes(out, 2, &token);
        });
        Ok(())
    }

    /// Handles a result of the password thread. `issues_jwt` is true if this node issues JWTs.
    pub fn on_job_done(&mut self, cx: &mut Cx<'_>, stream: u32, hash: Option<Vec<u8>>, issues_jwt: bool) {
        if self.conn().http_streams.contains_key(&stream) && self.on_metrics_page(cx, stream, hash.as_deref()) {
            return;
        }
        let Some(call) = self.conn().server.call_mut(stream) else { return };
        let (method, user) = (call.method, call.user);
        let [name, _] = string_fields(&call.message);
        let Some(hash) = hash else { return self.reject(cx, stream, &Status::AuthFailed.into()) };
        if method == Method::Authenticate {
            cx.mark_authenticated();
        }
        let op = match method {
            Method::UserAdd => AuthOp::UserAdd { name, hash },
            Method::UserChangePassword => AuthOp::UserChangePassword { name, hash },
            _ if issues_jwt => AuthOp::LookupUser { name, hash: Some(hash) },
            _ => AuthOp::Login { name, hash },
        };
        let token = u64::from(stream) | if method == Method::Authenticate { TOKEN_LOGIN } else { 0 };
        let payload = op.encode();
        cx.write(&auth_command(user), token, |out| out.extend_from_slice(&payload));
    }

    /// Queues the comparison of the caller's password with the stored `hash`.
    pub(crate) fn on_stored_hash(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        hash: &[u8],
    ) -> Result<(), Rejection> {
        let Some(call) = self.conn().server.call_mut(stream) else { return Ok(()) };
        let [_, password] = string_fields(&call.message);
        if hash.is_empty() {
            let text = "auth: authentication failed, password was given for no password user";
            return Err(rpc_error(code::UNKNOWN, text));
        }
        self.submit_job(door, cx, stream, Job::Verify { password, hash: hash.to_vec() })
    }
}

/// Decodes the user id and auth revision from the reply to a lookup. For a simple token, the second value is the token's age.
/// Missing values are 0.
pub fn decode_user(body: &[u8]) -> (u32, u64) {
    let revision = body.get(4..).and_then(|rest| rest.first_chunk::<8>());
    let user = body.first_chunk::<4>().map_or(0, |user| u32::from_le_bytes(*user));
    (user, revision.map_or(0, |revision| u64::from_le_bytes(*revision)))
}

/// A cursor over the body of a realm's reply.
struct BodyReader<'a>(&'a [u8]);

impl<'a> BodyReader<'a> {
    pub fn take(&mut self, len: usize) -> Option<&'a [u8]> {
        let (bytes, rest) = self.0.split_at_checked(len)?;
        self.0 = rest;
        Some(bytes)
    }

    /// Takes a length-prefixed string.
    fn take_string(&mut self) -> Option<&'a [u8]> {
        let length = u32::from_le_bytes(self.take(4)?.try_into().ok()?);
        self.take(length as usize)
    }
}

/// Appends the response fields that follow the header.
pub fn put_reply(out: &mut Vec<u8>, method: Method, body: &[u8]) {
    let mut reader = BodyReader(body);
    match method {
        Method::AuthStatus => {
            put_number(out, 2, reader.take(1).map_or(0, |byte| u64::from(byte[0])));
            let revision = reader.take(8).and_then(|bytes| bytes.try_into().ok());
            put_number(out, 3, revision.map_or(0, u64::from_le_bytes));
        }
        Method::UserGet | Method::UserList | Method::RoleList => {
            while let Some(name) = reader.take_string() {
                put_field(out, 2, name);
            }
        }
        Method::RoleGet => {
            while let Some(kind) = reader.take(1) {
                let (key, end) = (reader.take_string().unwrap_or_default(), reader.take_string().unwrap_or_default());
                put_message(out, 2, |out| {
                    put_number(out, 1, u64::from(kind[0]));
                    put_bytes(out, 2, key);
                    put_bytes(out, 3, end);
                });
            }
        }
        Method::Authenticate => put_bytes(out, 2, body),
        _ => {}
    }
}
