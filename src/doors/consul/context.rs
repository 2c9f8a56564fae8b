//! The context of a handler: the node's configuration and standing, and the caller's permissions.

use quorate_door::Standing;
use quorate_realms::catalog::grants::Kind;
use quorate_realms::catalog::rights::{ANONYMOUS, By, Rights};
use quorate_realms::catalog::rules::{Access, On};
use quorate_realms::catalog::{NO_TOKEN, State};

use crate::config::{Config, Guard};
use crate::refusal::Refused;

/// A handler's view of the node and of the caller's permissions.
pub struct Context<'a> {
    pub config: &'a Config,
    pub standing: &'a Standing,
    /// The caller's token. `None` if ACLs are off or the node itself is acting.
    pub by: Option<By>,
    pub rights: Rights<'a>,
}

impl<'a> Context<'a> {
    /// A context for the node itself, which has all permissions.
    pub fn new(config: &'a Config, standing: &'a Standing) -> Context<'a> {
        Context { config, standing, by: None, rights: Rights::default() }
    }

    /// Restricts the context to a token's permissions. An empty secret selects the anonymous token.
    pub fn by(self, token: &str, state: &'a State) -> Result<Context<'a>, Refused> {
        let is_open = match self.config.guard {
            Guard::Off => return Ok(self),
            guard => guard == Guard::Allow,
        };
        let id = if token.is_empty() { Some(ANONYMOUS) } else { state.grant_named(Kind::Token, token) };
        let by = Some(By { token: id.ok_or(Refused::new(403, NO_TOKEN))?, is_open });
        Ok(Context { by, rights: state.rights(by).map_err(|why| Refused::new(403, why))?, ..self })
    }

    /// Whether the caller may read the named resource. A denial is recorded, so that the response can report hidden rows.
    pub fn can_read(&self, on: On, name: impl AsRef<[u8]>) -> bool {
        self.rights.sees(on, name.as_ref())
    }

    /// Like `can_read`, for a node and one of its services. With an empty `service`, only the node is checked.
    pub fn can_read_instance(&self, node: &str, service: &str) -> bool {
        self.can_read(On::Node, node) && (service.is_empty() || self.can_read(On::Service, service))
    }

    /// Fails with 403 unless the caller has this access to the named resource.
    pub fn needs(&self, on: On, access: Access, name: impl AsRef<[u8]>) -> Result<(), Refused> {
        self.rights.needs(on, access, name.as_ref()).map_err(|why| Refused::new(403, why))
    }

    /// Whether responses may include token secrets. Callers who may write ACLs could create any token anyway.
    pub fn can_read_secrets(&self) -> bool {
        self.rights.allows(On::Acl, Access::ToWrite, b"")
    }
}
