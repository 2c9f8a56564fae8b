//! The context of a handler: the node's configuration, its cluster view, and the caller's
//! permissions.

use quorate_api::door::ClusterView;
use quorate_base::meter::Meter;

use crate::door::config::{AclMode, Config};
use crate::door::error::ApiError;
use crate::realm::acl::AclKind;
use crate::realm::permissions::{ANONYMOUS, Authorizer, Caller};
use crate::realm::rules::{Access, Resource};
use crate::realm::{ACL_NOT_FOUND, Reader};

/// A handler's view of the node and of the caller's permissions.
pub struct Context<'a> {
    pub config: &'a Config,
    pub cluster_view: &'a ClusterView,
    /// The caller's identity. It is `None` if ACLs are off or if the node itself is acting.
    pub caller: Option<Caller>,
    pub authorizer: Authorizer<'a>,
    pub meter: &'a Meter,
}

impl<'a> Context<'a> {
    /// A context for the node itself, which has all permissions.
    pub fn new(config: &'a Config, cluster_view: &'a ClusterView, meter: &'a Meter) -> Context<'a> {
        Context {
            config,
            cluster_view,
            caller: None,
            authorizer: Authorizer::unrestricted(meter),
            meter,
        }
    }

    /// The same node and meter, with the node's own permissions.
    pub fn for_node(&self) -> Context<'a> {
        Context::new(self.config, self.cluster_view, self.meter)
    }

    /// Restricts the context to the permissions of the token whose secret is `token`. An empty
    /// secret selects the anonymous token.
    pub fn with_token(self, token: &str, state: Reader<'a>) -> Result<Context<'a>, ApiError> {
        let default_allow = match self.config.acl_mode {
            AclMode::Off => return Ok(self),
            acl_mode => acl_mode == AclMode::Allow,
        };
        let id = if token.is_empty() {
            Some(ANONYMOUS)
        } else {
            state.grant_id_by_name(AclKind::Token, token)
        };
        let caller =
            Some(Caller { token: id.ok_or(ApiError::new(403, ACL_NOT_FOUND))?, default_allow });
        Ok(Context {
            caller,
            authorizer: state.authorizer(caller)?.map_err(|error| ApiError::new(403, error))?,
            ..self
        })
    }

    /// The Unix time in milliseconds, or 0 if the door has no clock.
    pub fn wall_ms(&self) -> u64 {
        self.config.hooks.map_or(0, |hooks| (hooks.wall_ms)())
    }

    /// Whether the caller may read the named resource. A denial is recorded, so that the response
    /// can report that ACLs have filtered its results.
    pub fn can_read(&self, resource: Resource, name: impl AsRef<[u8]>) -> bool {
        self.authorizer.can_read(resource, name.as_ref())
    }

    /// Like `can_read`, for a node and one of its services. With an empty `service`, only the node
    /// is checked.
    pub fn can_read_instance(&self, node: &str, service: &str) -> bool {
        self.can_read(Resource::Node, node)
            && (service.is_empty() || self.can_read(Resource::Service, service))
    }

    /// Fails with 403 unless the caller has this access to the named resource.
    pub fn require(
        &self,
        resource: Resource,
        access: Access,
        name: impl AsRef<[u8]>,
    ) -> Result<(), ApiError> {
        self.authorizer
            .require(resource, access, name.as_ref())
            .map_err(|error| ApiError::new(403, error))
    }

    /// Whether responses may include token secrets. Callers who may write ACLs could create any
    /// token anyway.
    pub fn can_read_secrets(&self) -> bool {
        self.authorizer.allows(Resource::Acl, Access::ToWrite, b"")
    }
}
