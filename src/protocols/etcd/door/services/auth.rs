//! The Auth service, and authentication of calls by token or client certificate.

use quorate_api::Meter;
use quorate_api::door::Cx;
use quorate_codecs::etcd::{
    self, AuthNameRequest, AuthRoleGetResponse, AuthRoleGrantPermissionRequest, AuthRoleRequest,
    AuthRoleRevokePermissionRequest, AuthStatusResponse, AuthUserAddRequest,
    AuthUserChangePasswordRequest, AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest,
    AuthenticateRequest, AuthenticateResponse, PermissionType,
};
use quorate_codecs::protobuf::{put_field, put_fields};
use quorate_frames::reply::{Reply, Status};
use quorate_kv::ops::{AuthOp, Permission};

use crate::door::codec::grpc::{RpcResult, TOO_LARGE, code, decode, rpc_error};
use crate::door::codec::methods::Method;
use crate::door::jobs;
use crate::door::jwt::{Claims, Jwt};
use crate::door::realm::{TOKEN_LOGIN, auth_command};
use crate::door::state::call::Request;
use crate::door::state::edge::Etcd;
use crate::door::state::session::Session;

/// The length in bytes to which an auth token is truncated for a lookup. Every valid simple
/// (non-JWT) token is shorter, so truncation cannot make a token valid.
const TOKEN_MAX: usize = 128;
/// The maximum size of a login request in bytes.
const LOGIN_MAX: usize = 4 << 10;

pub(super) fn resolve_token_op(token: &[u8]) -> AuthOp {
    AuthOp::ResolveToken { token: token[..token.len().min(TOKEN_MAX)].to_vec() }
}

/// Converts a permission to the realm's type. Returns `None` if it is not a read, write or
/// read-write permission.
pub fn to_realm_permission(permission: etcd::Permission) -> Option<Permission> {
    let kind = PermissionType::try_from(permission.perm_type).ok()?;
    Some(Permission { key: permission.key, end: permission.range_end, kind: kind as u8 })
}

/// Parses the user name and password in a request to log in, add a user or change a password. These
/// requests all begin with the same two fields.
fn parse_credentials(message: &[u8], meter: &Meter) -> RpcResult<(Vec<u8>, Vec<u8>)> {
    let AuthenticateRequest { name, password } = decode(message, meter)?;
    Ok((name.into(), password.into()))
}

/// Translates a request into the realm's operation. Returns `None` if a password must be hashed
/// first.
fn parse_auth_op(
    door: &Etcd,
    method: Method,
    message: &[u8],
    meter: &Meter,
) -> RpcResult<Option<AuthOp>> {
    let decode_name = || decode(message, meter).map(|AuthNameRequest { name }| name.into_bytes());
    let decode_role = || decode(message, meter).map(|AuthRoleRequest { role }| role.into_bytes());
    Ok(Some(match method {
        Method::AuthEnable => AuthOp::Enable { secret: door.config.secret },
        Method::AuthDisable => AuthOp::Disable,
        Method::AuthStatus => AuthOp::Status,
        Method::UserAdd => {
            let AuthUserAddRequest { name, options, hashed_password, .. } = decode(message, meter)?;
            if hashed_password.is_empty() && !options.is_some_and(|options| options.no_password) {
                return Ok(None);
            }
            AuthOp::UserAdd { name: name.into(), hash: hashed_password.into() }
        }
        Method::UserChangePassword => {
            let AuthUserChangePasswordRequest { name, hashed_password, .. } =
                decode(message, meter)?;
            if hashed_password.is_empty() {
                return Ok(None);
            }
            AuthOp::UserChangePassword { name: name.into(), hash: hashed_password.into() }
        }
        Method::UserGet => AuthOp::UserGet { name: decode_name()? },
        Method::UserList => AuthOp::UserList,
        Method::UserDelete => AuthOp::UserDelete { name: decode_name()? },
        Method::UserGrantRole => {
            let AuthUserGrantRoleRequest { user, role } = decode(message, meter)?;
            AuthOp::UserGrant { name: user.into(), role: role.into() }
        }
        Method::UserRevokeRole => {
            let AuthUserRevokeRoleRequest { name, role } = decode(message, meter)?;
            AuthOp::UserRevoke { name: name.into(), role: role.into() }
        }
        Method::RoleAdd => AuthOp::RoleAdd { name: decode_name()? },
        Method::RoleGet => AuthOp::RoleGet { name: decode_role()? },
        Method::RoleList => AuthOp::RoleList,
        Method::RoleDelete => AuthOp::RoleDelete { name: decode_role()? },
        Method::RoleGrantPermission => {
            let AuthRoleGrantPermissionRequest { name, perm } = decode(message, meter)?;
            AuthOp::RoleGrant { name: name.into(), permission: perm.and_then(to_realm_permission) }
        }
        Method::RoleRevokePermission => {
            let AuthRoleRevokePermissionRequest { role, key, range_end } = decode(message, meter)?;
            AuthOp::RoleRevoke { name: role.into(), key, end: range_end }
        }
        Method::Authenticate => {
            AuthOp::GetPasswordHash { name: parse_credentials(message, meter)?.0 }
        }
        _ => return Ok(None),
    }))
}

/// Returns the operation with which the precheck tests the caller's permission for an Auth request.
pub(super) fn precheck_op(
    door: &Etcd,
    method: Method,
    message: &[u8],
    meter: &Meter,
) -> RpcResult<AuthOp> {
    if method == Method::Authenticate && message.len() > LOGIN_MAX {
        return Err(TOO_LARGE);
    }
    // `parse_auth_op` returns `None` for a request whose password is not hashed yet. Only root may
    // set a password, for any user. So a password change with an empty name needs the same
    // permission.
    let op = parse_auth_op(door, method, message, meter)?;
    Ok(op.unwrap_or(AuthOp::UserChangePassword { name: Vec::new(), hash: Vec::new() }))
}

impl Session {
    /// Returns the user id of a call, which is 0 for an anonymous caller. If the user is not
    /// cached, returns 0 and the operation that looks the user up.
    pub(crate) fn identify(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        method: Method,
        token: Option<&[u8]>,
    ) -> (u32, Option<AuthOp>) {
        let is_gateway_call = match self.conn().http_streams.get(&stream) {
            // Probes are anonymous.
            Some(http_stream) if !http_stream.is_call() => return (0, None),
            http_stream => http_stream.is_some(),
        };

        match (&self.cert_user, token) {
            (Some(cert_user), token) if is_gateway_call || token.is_none() => {
                if !is_gateway_call && (method.is_public() || cx.now < cert_user.expires_at) {
                    return (cert_user.user, None);
                }
                (0, Some(AuthOp::LookupUser { name: cert_user.name.clone(), hash: None }))
            }
            (_, None) => (0, None),
            (_, Some(token)) => match (door.tokens.user(token, cx.now), &door.config.jwt) {
                (Some(user), _) => (user, None),
                (None, None) => (0, Some(resolve_token_op(token))),
                (None, Some(jwt)) => {
                    let lookup_user = |claims: Claims| AuthOp::LookupUser {
                        name: claims.username.into_bytes(),
                        hash: None,
                    };
                    let claims = jwt.verify(token, cx.meter());
                    (0, Some(claims.map_or_else(|| resolve_token_op(token), lookup_user)))
                }
            },
        }
    }

    pub(crate) fn execute_auth(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        request: Request<'_>,
    ) -> RpcResult {
        let Request { stream, method, message } = request;
        self.store_request(stream, message);
        let Some(op) = parse_auth_op(door, method, message, cx.meter())? else {
            let (name, password) = parse_credentials(message, cx.meter())?;
            if name.is_empty() {
                return Err(Status::UserEmpty.into());
            }
            self.submit_job(cx, stream, jobs::hash_password(password, door.config.password_cost));
            return Ok(());
        };
        let payload = op.encode();
        cx.write(&auth_command(cx.user), u64::from(stream), |out| out.extend_from_slice(&payload));
        Ok(())
    }

    /// Continues a call with its new password hash, or with the hash that its password matches.
    pub(crate) fn on_password_hash(
        &mut self,
        door: &Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        hash: Vec<u8>,
    ) -> RpcResult {
        let Some(call) = self.call(stream) else { return Ok(()) };
        let method = call.method;
        let user = call.user;
        let (name, _) = parse_credentials(&call.message, cx.meter())?;
        if method == Method::Authenticate {
            cx.mark_authenticated();
        }
        let op = match method {
            Method::UserAdd => AuthOp::UserAdd { name, hash },
            Method::UserChangePassword => AuthOp::UserChangePassword { name, hash },
            _ if door.config.jwt.is_some() => AuthOp::LookupUser { name, hash: Some(hash) },
            _ => AuthOp::Login { name, hash },
        };
        let token =
            u64::from(stream) | if method == Method::Authenticate { TOKEN_LOGIN } else { 0 };
        let payload = op.encode();
        cx.write(&auth_command(user), token, |out| out.extend_from_slice(&payload));
        Ok(())
    }

    /// Queues the comparison of the caller's password with the stored `hash`.
    pub(crate) fn on_stored_hash(
        &mut self,
        cx: &mut Cx<'_>,
        stream: u32,
        hash: &[u8],
    ) -> RpcResult {
        let Some(call) = self.call(stream) else { return Ok(()) };
        let (_, password) = parse_credentials(&call.message, cx.meter())?;
        if hash.is_empty() {
            let text = "auth: authentication failed, password was given for no password user";
            return Err(rpc_error(code::UNKNOWN, text));
        }
        self.submit_job(cx, stream, jobs::verify_password(password, hash));
        Ok(())
    }
}

/// Signs the JWT for a successful login.
pub(super) fn issue_jwt(
    jwt: &Jwt,
    request: &[u8],
    reply: &Reply<'_>,
    meter: &Meter,
) -> RpcResult<Vec<u8>> {
    let AuthenticateRequest { name, .. } = decode(request, meter)?;
    let (_, revision) = decode_user(reply.body);
    let token = jwt.sign(&name, revision, meter);
    token.ok_or_else(|| {
        rpc_error(code::UNKNOWN, "auth: token signing attempted with verify-only key")
    })
}

/// Decodes the user id and the auth revision from the reply to a user lookup. For a simple
/// (non-JWT) token, the second value is the token's age in nanoseconds. A value that the reply
/// lacks is returned as 0.
pub fn decode_user(body: &[u8]) -> (u32, u64) {
    let revision = body.get(4..).and_then(|rest| rest.first_chunk::<8>());
    let user = body.first_chunk::<4>().map_or(0, |user| u32::from_le_bytes(*user));
    (user, revision.map_or(0, |revision| u64::from_le_bytes(*revision)))
}

/// The user's name, which follows the fields of `decode_user` if the lookup has run as a query.
pub fn decode_name(body: &[u8]) -> Option<&[u8]> {
    body.get(size_of::<u32>() + size_of::<u64>()..).filter(|name| !name.is_empty())
}

/// Takes a length-prefixed string off the front of a reply's body.
fn take_string<'a>(body: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = u32::from_le_bytes(body.split_off(..4)?.try_into().ok()?);
    body.split_off(..length as usize)
}

fn to_text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Appends the names of an `AuthUserListResponse` or an `AuthRoleListResponse`. They can take
/// megabytes, so this function makes no further copy of them.
fn put_names(out: &mut Vec<u8>, mut body: &[u8]) {
    const NAMES_FIELD: u64 = 2;

    out.reserve(body.len());
    while let Some(name) = take_string(&mut body) {
        put_field(out, NAMES_FIELD, String::from_utf8_lossy(name).as_bytes());
    }
}

/// Appends the response fields that follow the header.
pub fn put_reply(out: &mut Vec<u8>, method: Method, mut body: &[u8]) {
    let header = None;
    match method {
        Method::UserList | Method::UserGet | Method::RoleList => put_names(out, body),
        Method::RoleGet => {
            let permissions = std::iter::from_fn(|| {
                let perm_type = (*body.split_off_first()?).into();
                let key = take_string(&mut body)?.into();
                Some(etcd::Permission { perm_type, key, range_end: take_string(&mut body)?.into() })
            });
            put_fields(out, &AuthRoleGetResponse { header, perm: permissions.collect() });
        }
        Method::AuthStatus => {
            let enabled = body.split_off_first().is_some_and(|byte| *byte != 0);
            let auth_revision = body.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes));
            put_fields(out, &AuthStatusResponse { header, enabled, auth_revision });
        }
        Method::Authenticate => {
            put_fields(out, &AuthenticateResponse { header, token: to_text(body) })
        }
        _ => {}
    }
}
