//! The Auth service, and authentication of calls by token or client certificate.

use quorate_door::Cx;
use quorate_realms::kv::ops::{Act, Permission};
use quorate_realms::reply::{Reply, Status};
use quorate_wire::protobuf::{fields, put_bytes, put_field, put_message, put_number};

use crate::codec::calls::Method;
use crate::codec::grpc::{Refusal, TOO_LARGE, code, refusal};
use crate::codec::records::Header;
use crate::jwt::{Claims, Jwt};
use crate::passwords::{Caller, Job};
use crate::realm::{LOGIN, auth_command};
use crate::state::lane::Etcd;
use crate::state::session::Session;

/// The cost of verifying a signature, as the number of bytes that take equally long to write.
const SIGNATURE: usize = 64 << 10;

/// No simple token is this long, so the realm needs only this much of a token to reject it.
const TOKEN_MAX: usize = 128;
/// The maximum size of a login request.
const LOGIN_MAX: usize = 4 << 10;

pub(super) fn resolve(token: &[u8]) -> Act {
    Act::Resolve { token: token[..token.len().min(TOKEN_MAX)].to_vec() }
}

/// Returns the string fields 1 to `N` of a request.
fn texts<const N: usize>(message: &[u8]) -> [Vec<u8>; N] {
    let mut all = [const { Vec::new() }; N];
    for (number, value) in fields(message) {
        if let Some(text) = (number as usize).checked_sub(1).and_then(|at| all.get_mut(at)) {
            *text = value.bytes().to_vec();
        }
    }
    all
}

fn permission(message: &[u8]) -> Permission {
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
fn act(door: &Etcd, method: Method, message: &[u8]) -> Option<Act> {
    let [first, second, third] = texts(message);
    Some(match method {
        Method::AuthEnable => Act::Enable { secret: door.config.secret },
        Method::AuthDisable => Act::Disable,
        Method::AuthStatus => Act::Status,
        Method::UserAdd => {
            // No hashing is needed if the client sends a hash or asks for a user without a password.
            let options = fields(message).find(|(number, _)| *number == 3).map(|(_, value)| value.bytes());
            let no_password = options.is_some_and(|options| fields(options).any(|(_, is)| is.number() != 0));
            let hash =
                fields(message).find(|(number, _)| *number == 4).map(|(_, value)| value.bytes().to_vec());
            return (no_password || hash.is_some())
                .then(|| Act::UserAdd { name: first, hash: hash.unwrap_or_default() });
        }
        Method::UserChangePassword if third.is_empty() => return None,
        Method::UserChangePassword => Act::UserPassword { name: first, hash: third },
        Method::UserGet => Act::UserGet { name: first },
        Method::UserList => Act::UserList,
        Method::UserDelete => Act::UserDelete { name: first },
        Method::UserGrantRole => Act::UserGrant { name: first, role: second },
        Method::UserRevokeRole => Act::UserRevoke { name: first, role: second },
        Method::RoleAdd => Act::RoleAdd { name: first },
        Method::RoleGet => Act::RoleGet { name: first },
        Method::RoleList => Act::RoleList,
        Method::RoleDelete => Act::RoleDelete { name: first },
        Method::RoleGrantPermission => {
            let given = fields(message).find(|(number, _)| *number == 2);
            Act::RoleGrant { name: first, permission: given.map(|(_, value)| permission(value.bytes())) }
        }
        Method::RoleRevokePermission => Act::RoleRevoke { name: first, key: second, end: third },
        Method::Authenticate => Act::Hash { name: first },
        _ => return None,
    })
}

/// The operation whose permission a request needs.
pub(super) fn act_to_check(door: &Etcd, method: Method, message: &[u8]) -> Result<Act, Refusal> {
    if method == Method::Authenticate && message.len() > LOGIN_MAX {
        return Err(TOO_LARGE);
    }
    // Only root may set a password, whoever it is for.
    Ok(act(door, method, message).unwrap_or(Act::UserPassword { name: Vec::new(), hash: Vec::new() }))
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
    ) -> (u32, Option<Act>) {
        let is_json = match self.conn().web.get(&stream) {
            Some(web) if !web.is_call() => return (0, None), // Probes are anonymous.
            web => web.is_some(),
        };
        match (&self.by, token) {
            (Some(by), token) if is_json || token.is_none() => {
                if !is_json && (method.is_open() || cx.now < by.until) {
                    return (by.user, None);
                }
                (0, Some(Act::Who { name: by.name.clone(), hash: None }))
            }
            (_, None) => (0, None),
            (_, Some(token)) => match (door.tokens.user(token, cx.now), &door.config.jwt) {
                (Some(user), _) => (user, None),
                (None, None) => (0, Some(resolve(token))),
                (None, Some(jwt)) => {
                    cx.spend(SIGNATURE);
                    let named = |claims: Claims| Act::Who { name: claims.username.into_bytes(), hash: None };
                    (0, Some(jwt.read(token).map_or_else(|| resolve(token), named)))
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
    ) -> Result<(), Refusal> {
        self.keep(stream, message);
        let Some(act) = act(door, method, message) else {
            let [name, password] = texts(message);
            if name.is_empty() {
                return Err(Status::UserEmpty.into());
            }
            return self.submit_job(door, cx, stream, Job::Hash { password });
        };
        let payload = act.encode();
        cx.write(&auth_command(cx.user), u64::from(stream), |out| out.extend_from_slice(&payload));
        Ok(())
    }

    pub(crate) fn submit_job(
        &mut self,
        door: &mut Etcd,
        cx: &Cx<'_>,
        stream: u32,
        job: Job,
    ) -> Result<(), Refusal> {
        let (from, caller) = (self.from, Caller { lane: door.lane, conn: cx.conn, stream });
        let Some(call) = self.conn().server.call(stream) else { return Ok(()) };
        match door.passwords.submit(from, caller, call.job.insert(job.into())) {
            true => Ok(()),
            false => Err(refusal(code::RESOURCE_EXHAUSTED, "etcdserver: too many requests")),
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
    ) -> Result<(), Refusal> {
        let ([name], (_, revision)) = (texts(request), decode_user(reply.body));
        cx.spend(16 * SIGNATURE); // Signing is much slower than verifying.
        let token = jwt
            .sign(&String::from_utf8_lossy(&name), revision)
            .ok_or_else(|| refusal(code::UNKNOWN, "auth: token signing attempted with verify-only key"))?;
        let header = Header::of(cx.standing());
        self.respond(cx, stream, |out| {
            header.put(out, reply.revision);
            put_bytes(out, 2, &token);
        });
        Ok(())
    }

    /// Handles a result of the password thread. `signs` is true if this node issues JWTs.
    pub fn on_job_done(&mut self, cx: &mut Cx<'_>, stream: u32, hash: Option<Vec<u8>>, signs: bool) {
        if self.conn().web.contains_key(&stream) && self.on_page(cx, stream, hash.as_deref()) {
            return;
        }
        let Some(call) = self.conn().server.call(stream) else { return };
        let (method, user) = (call.method, call.user);
        let [name, _] = texts(&call.message);
        let Some(hash) = hash else { return self.refuse(cx, stream, &Status::AuthFailed.into()) };
        if method == Method::Authenticate {
            cx.mark_authenticated();
        }
        let act = match method {
            Method::UserAdd => Act::UserAdd { name, hash },
            Method::UserChangePassword => Act::UserPassword { name, hash },
            _ if signs => Act::Who { name, hash: Some(hash) },
            _ => Act::Login { name, hash },
        };
        let token = u64::from(stream) | if method == Method::Authenticate { LOGIN } else { 0 };
        let payload = act.encode();
        cx.write(&auth_command(user), token, |out| out.extend_from_slice(&payload));
    }

    /// Queues the comparison of the caller's password with the stored `hash`.
    pub(crate) fn on_hash_known(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        hash: &[u8],
    ) -> Result<(), Refusal> {
        let Some(call) = self.conn().server.call(stream) else { return Ok(()) };
        let [_, password] = texts(&call.message);
        if hash.is_empty() {
            let text = "auth: authentication failed, password was given for no password user";
            return Err(refusal(code::UNKNOWN, text));
        }
        self.submit_job(door, cx, stream, Job::Check { password, hash: hash.to_vec() })
    }
}

/// Decodes the user id and auth revision of a lookup. The reply for a simple token has no revision, which yields 0.
pub fn decode_user(body: &[u8]) -> (u32, u64) {
    let revision = body.get(4..).and_then(|rest| rest.first_chunk::<8>());
    let user = body.first_chunk::<4>().map_or(0, |user| u32::from_le_bytes(*user));
    (user, revision.map_or(0, |revision| u64::from_le_bytes(*revision)))
}

/// A cursor over the body of a realm's reply.
struct Parts<'a>(&'a [u8]);

impl<'a> Parts<'a> {
    pub fn take(&mut self, width: usize) -> Option<&'a [u8]> {
        let (bytes, rest) = self.0.split_at_checked(width)?;
        self.0 = rest;
        Some(bytes)
    }

    /// Takes a length-prefixed string.
    fn text(&mut self) -> Option<&'a [u8]> {
        let length = u32::from_le_bytes(self.take(4)?.try_into().ok()?);
        self.take(length as usize)
    }
}

/// Appends the response fields that follow the header.
pub fn put_reply(out: &mut Vec<u8>, method: Method, body: &[u8]) {
    let mut parts = Parts(body);
    match method {
        Method::AuthStatus => {
            put_number(out, 2, parts.take(1).map_or(0, |byte| u64::from(byte[0])));
            let revision = parts.take(8).and_then(|bytes| bytes.try_into().ok());
            put_number(out, 3, revision.map_or(0, u64::from_le_bytes));
        }
        Method::UserGet | Method::UserList | Method::RoleList => {
            while let Some(name) = parts.text() {
                put_field(out, 2, name);
            }
        }
        Method::RoleGet => {
            while let Some(kind) = parts.take(1) {
                let (key, end) = (parts.text().unwrap_or_default(), parts.text().unwrap_or_default());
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
