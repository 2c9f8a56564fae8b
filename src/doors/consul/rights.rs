//! Who asks, and what that entitles them to. A route's line in `ROUTES` says which right it needs; a route that shows rows asks
//! `Scene::sees` for each. What is written is judged by the realm, in the order of the log. All of them ask the same `Rights`.

use std::str::FromStr;

use quorate_door::Standing;
use quorate_realms::catalog::grants::Kind;
use quorate_realms::catalog::rights::{ANONYMOUS, By, Rights};
pub use quorate_realms::catalog::rules::{Access, On};
use quorate_realms::catalog::{NO_TOKEN, State};

use super::reply::Refused;
use super::request::Asked;
use super::{Config, Scene};

/// What a route needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Right(pub On, pub Access);

/// Whether rights are asked for at all, and what holds where no rule speaks.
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
    /// On behalf of the node itself.
    pub fn new(config: &'a Config, standing: &'a Standing) -> Scene<'a> {
        Scene { config, standing, by: None, rights: Rights::default() }
    }

    /// On behalf of whoever shows this token, or none.
    pub fn by(self, token: &str, state: &'a State) -> Result<Scene<'a>, Refused> {
        let is_open = match self.config.guard {
            Guard::Off => return Ok(self),
            guard => guard == Guard::Allow,
        };
        let id = if token.is_empty() { Some(ANONYMOUS) } else { state.grant_named(Kind::Token, token) };
        let by = Some(By { token: id.ok_or(Refused::new(403, NO_TOKEN))?, is_open });
        Ok(Scene { by, rights: state.rights(by).map_err(|why| Refused::new(403, why))?, ..self })
    }

    /// Whether whoever asks may see a row about the thing of this name. Rows that they may not see are left out, and the
    /// response says that there are some.
    pub fn sees(&self, on: On, name: impl AsRef<[u8]>) -> bool {
        self.rights.sees(on, name.as_ref())
    }

    /// The same for what belongs to a node and to one of its services; an empty name: to the node alone.
    pub fn sees_both(&self, node: &str, service: &str) -> bool {
        self.sees(On::Node, node) && (service.is_empty() || self.sees(On::Service, service))
    }

    /// The same for one thing that was asked for by its name, or is to be changed: without the right it is refused.
    pub fn needs(&self, on: On, access: Access, name: impl AsRef<[u8]>) -> Result<(), Refused> {
        self.rights.needs(on, access, name.as_ref()).map_err(|why| Refused::new(403, why))
    }

    /// Whether answers may show the secrets of tokens. Callers who may write ACLs could make any token.
    pub fn sees_secrets(&self) -> bool {
        self.rights.allows(On::Acl, Access::ToWrite, b"")
    }
}

/// What a request sees, once it has the right that its route's line names: see the table in the README.
pub fn admit<'a>(
    asked: &Asked,
    config: &'a Config,
    standing: &'a Standing,
    state: &'a State,
) -> Result<Scene<'a>, Refused> {
    let Right(on, access) = asked.route.right;
    let scene = match Scene::new(config, standing).by(&asked.token, state) {
        // What anybody may ask needs no token, and so no good one.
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
