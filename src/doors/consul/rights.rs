//! Authorization. A route's entry in `ROUTES` names the permission that it needs. Handlers that list rows call `Scene::sees` for
//! each row. The realm authorizes writes in log order. All three use the same `Rights`.

use std::str::FromStr;

use quorate_door::Standing;
use quorate_realms::catalog::grants::Kind;
use quorate_realms::catalog::rights::{ANONYMOUS, By, Rights};
pub use quorate_realms::catalog::rules::{Access, On};
use quorate_realms::catalog::{NO_TOKEN, State};

use super::reply::Refused;
use super::request::Asked;
use super::{Config, Scene};

/// The permission that a route needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Right(pub On, pub Access);

/// Whether ACLs are enabled, and the default policy if no rule matches.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Deserialize)]
#[serde(try_from = "String")]
pub enum Guard {
    #[default]
    Off,
    Deny,
    Allow,
}

impl FromStr for Guard {
    type Err = String;

    fn from_str(text: &str) -> Result<Guard, String> {
        match text {
            "off" => Ok(Guard::Off),
            "deny" => Ok(Guard::Deny),
            "allow" => Ok(Guard::Allow),
            other => Err(format!("{other:?} is neither off, deny nor allow")),
        }
    }
}

impl TryFrom<String> for Guard {
    type Error = String;

    fn try_from(text: String) -> Result<Guard, String> {
        text.parse()
    }
}

impl<'a> Scene<'a> {
    /// A context for the node itself, which has all permissions.
    pub fn new(config: &'a Config, standing: &'a Standing) -> Scene<'a> {
        Scene { config, standing, by: None, rights: Rights::default() }
    }

    /// Restricts the context to a token's permissions. An empty secret selects the anonymous token.
    pub fn by(self, token: &str, state: &'a State) -> Result<Scene<'a>, Refused> {
        let is_open = match self.config.guard {
            Guard::Off => return Ok(self),
            guard => guard == Guard::Allow,
        };
        let id = if token.is_empty() { Some(ANONYMOUS) } else { state.grant_named(Kind::Token, token) };
        let by = Some(By { token: id.ok_or(Refused::new(403, NO_TOKEN))?, is_open });
        Ok(Scene { by, rights: state.rights(by).map_err(|why| Refused::new(403, why))?, ..self })
    }

    /// Whether the caller may read the named resource. A denial is recorded, so that the response can report hidden rows.
    pub fn sees(&self, on: On, name: impl AsRef<[u8]>) -> bool {
        self.rights.sees(on, name.as_ref())
    }

    /// Like `sees`, for a node and one of its services. With an empty `service`, only the node is checked.
    pub fn sees_both(&self, node: &str, service: &str) -> bool {
        self.sees(On::Node, node) && (service.is_empty() || self.sees(On::Service, service))
    }

    /// Fails with 403 unless the caller has this access to the named resource.
    pub fn needs(&self, on: On, access: Access, name: impl AsRef<[u8]>) -> Result<(), Refused> {
        self.rights.needs(on, access, name.as_ref()).map_err(|why| Refused::new(403, why))
    }

    /// Whether responses may include token secrets. Callers who may write ACLs could create any token anyway.
    pub fn sees_secrets(&self) -> bool {
        self.rights.allows(On::Acl, Access::ToWrite, b"")
    }
}

/// Resolves the request's token and checks the permissions that apply to the whole route. See the table in the README.
pub fn admit<'a>(
    asked: &Asked,
    config: &'a Config,
    standing: &'a Standing,
    state: &'a State,
) -> Result<Scene<'a>, Refused> {
    let Right(on, access) = asked.route.right;
    let scene = match Scene::new(config, standing).by(&asked.token, state) {
        // A public route needs no token, so an invalid one is ignored.
        Err(_) if on == On::Nothing => Scene::new(config, standing).by("", state)?,
        scene => scene?,
    };
    match on {
        On::Acl | On::Keyring | On::Operator => scene.needs(on, access, "")?,
        On::Agent => scene.needs(on, access, scene.host(asked.from(), state).name)?,
        On::Event if access == Access::ToWrite => scene.needs(on, access, asked.key())?,
        _ => {}
    }
    Ok(scene)
}
