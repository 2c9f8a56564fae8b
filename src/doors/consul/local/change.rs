//! The requests that change an agent's registrations.

use serde_json::{Map, Value};

use super::depth::check_depth;
use crate::agent::checks;
use crate::agent::services::Registration;
use crate::catalog::ServiceParts;
use crate::definitions::Definition;
use crate::refusal::{Refused, decode_error};
use crate::shapes::{self, decode};

type Object = Map<String, Value>;

#[derive(Clone, Debug)]
pub enum Change {
    /// `replaces` removes the service's other checks.
    Service {
        id: String,
        body: Object,
        checks: Vec<Object>,
        replaces: bool,
    },
    /// The body has the fields `CheckID` and `ServiceID`.
    Check(Object),
    DropService(String),
    DropCheck(String),
}

/// Removes fields in all their spellings.
fn without(mut object: Object, names: &[&str]) -> Object {
    object.retain(|name, _| !names.iter().any(|other| name.replace('_', "").eq_ignore_ascii_case(other)));
    object
}

fn check(object: Object, id: &str, service: &str) -> Object {
    let mut object = without(object, &["ID", "CheckID", "ServiceID", "Token"]);
    object.extend([("CheckID".into(), id.into()), ("ServiceID".into(), service.into())]);
    object
}

impl Change {
    /// Parses a `PUT` with this decoded path. Returns `None` for other requests.
    pub fn read(path: &str, query: &str, body: &[u8]) -> Result<Option<Change>, Refused> {
        let change = match path.strip_prefix("/v1/agent/").and_then(|rest| rest.split_once('/')) {
            Some(("service", "register")) => {
                check_depth(body)?;
                let Registration { service, checks } = Registration::read(body)?;
                let id = ServiceParts::read(&service, "Name")?.id.to_owned();
                let of_service = |(one, _): (Object, _)| {
                    check(one.clone(), one["CheckID"].as_str().unwrap_or_default(), &id)
                };
                let checks = checks.into_iter().map(of_service).collect();
                let replaces = query.split('&').any(|part| {
                    matches!(part.strip_prefix("replace-existing-checks"), Some("" | "=" | "=true"))
                });
                Change::Service {
                    id,
                    body: without(service, &["Check", "Checks", "Token"]),
                    checks,
                    replaces,
                }
            }
            Some(("check", "register")) => {
                check_depth(body)?;
                let object = decode(body)?;
                checks::definition_of(&object)?;
                let service = shapes::text(&object, "ServiceID").map_err(decode_error)?;
                Change::Check(check(object.clone(), checks::id_of(&object).map_err(decode_error)?, service))
            }
            Some((kind, rest)) => match (kind, rest.strip_prefix("deregister/")) {
                ("service", Some(id)) => Change::DropService(id.into()),
                ("check", Some(id)) => Change::DropCheck(id.into()),
                _ => return Ok(None),
            },
            None => return Ok(None),
        };
        Ok(Some(change))
    }

    pub fn has_script(&self) -> bool {
        match self {
            Change::Service { checks, .. } => checks.iter().any(is_script),
            Change::Check(check) => is_script(check),
            Change::DropService(_) | Change::DropCheck(_) => false,
        }
    }
}

pub(super) fn is_script(check: &Object) -> bool {
    Definition::read(check).is_ok_and(|definition| definition.kind == "script")
}
