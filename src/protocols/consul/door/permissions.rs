//! Authorization. Each entry in `ROUTES` declares the permission that its route needs. Handlers
//! that list rows call `Context::can_read` for each row. The realm authorizes writes in log order.
//! All three checks use `Authorizer`.

pub use crate::door::config::AclMode;
use crate::door::config::Config;
use crate::door::context::Context;
use crate::door::error::ApiError;
pub use crate::door::request::Permission;
use crate::door::request::Request;
use crate::realm::Reader;
use crate::realm::acl::AclKind;
use crate::realm::permissions::ANONYMOUS;
use crate::realm::records::Id;
pub use crate::realm::rules::{Access, Resource};

/// A write's JSON body that exceeds this many bytes is parsed only if the caller has at least one
/// permission that the request could use.
pub const UNCHECKED_BODY_MAX: usize = 8 << 10;

/// The accessor id of the request's token, if the token is valid and is not the anonymous one.
pub fn own_token(request: &Request, config: &Config, state: Reader<'_>) -> Option<Id> {
    if config.acl_mode == AclMode::Off {
        return None;
    }
    state.grant_id_by_name(AclKind::Token, &request.token).filter(|id| *id != ANONYMOUS)
}

/// Resolves the request's token, and checks the permissions that apply to the whole route. This
/// crate's README lists them in a table.
pub fn authorize<'a>(
    request: &Request,
    node: &Context<'a>,
    state: Reader<'a>,
) -> Result<Context<'a>, ApiError> {
    let Permission(resource, access) = request.route.permission;
    let context = match node.for_node().with_token(&request.token, state) {
        // A public route needs no token, so an invalid token is ignored.
        Err(error) if resource == Resource::Public && error.exhaustion().is_none() => {
            node.for_node().with_token("", state)?
        }
        context => context?,
    };

    match resource {
        Resource::Acl | Resource::Keyring | Resource::Operator => {
            context.require(resource, access, "")?
        }
        Resource::Agent if request.route.path == "/v1/agent/self" => {
            let node =
                request.param("node").map_or_else(|| context.host(request, state).name, Into::into);
            context.require(resource, access, state.stored_name(&node))?
        }
        // The other agent routes apply to the server itself.
        Resource::Agent => context.require(resource, access, context.local_name())?,
        Resource::Event if access == Access::ToWrite => {
            context.require(resource, access, request.key())?
        }
        Resource::Public => {}
        _ if access == Access::ToWrite
            && request.body.len() > UNCHECKED_BODY_MAX
            && request.route.path != "/v1/kv/" =>
        {
            // A transaction may consist only of reads, so any read permission is sufficient.
            let access = if request.route.path == "/v1/txn" { Access::ToRead } else { access };
            if !context.authorizer.allows_any(access) {
                return Err(ApiError::new(403, "Permission denied"));
            }
        }
        _ => {}
    }
    Ok(context)
}

/// Denies a worker to a caller without any permission, unless the route needs no permission.
pub fn restrict_worker(error: ApiError, request: &Request, context: &Context<'_>) -> ApiError {
    // A prepared query may have a token of its own.
    let Permission(resource, _) = request.route.permission;
    let is_open = resource == Resource::Public || request.route.path == "/v1/query/";

    if !error.needs_worker() || is_open || context.authorizer.allows_any(Access::ToRead) {
        return error;
    }
    ApiError::new(403, "Permission denied")
}
