//! The requests that change an agent's registrations.

use quorate_base::meter::Meter;

use super::depth::check_depth;
use crate::door::agent::checks;
use crate::door::agent::services::Registration;
use crate::door::catalog::ServiceParts;
use crate::door::definitions::CheckDefinition;
use crate::door::error::{ApiError, decode_error};
use crate::door::json::JsonObject;
use crate::door::schema::{self, decode};

#[derive(Clone, Debug)]
pub enum Change {
    /// Registers a service with its checks. If `replace_checks` is set, the service's other checks
    /// are removed.
    RegisterService {
        id: String,
        body: JsonObject,
        checks: Vec<JsonObject>,
        replace_checks: bool,
    },
    /// Registers a check. The object always has the fields `CheckID` and `ServiceID`.
    RegisterCheck(JsonObject),
    DeregisterService(String),
    DeregisterCheck(String),
}

/// Removes the given fields, ignoring case and underscores in their names.
fn without_fields(mut object: JsonObject, names: &[&str]) -> JsonObject {
    object.retain(|name, _| {
        !names.iter().any(|other| name.replace('_', "").eq_ignore_ascii_case(other))
    });
    object
}

fn normalize_check(object: JsonObject, id: &str, service: &str) -> JsonObject {
    let mut object = without_fields(object, &["ID", "CheckID", "ServiceID", "Token"]);
    object.extend([("CheckID".into(), id.into()), ("ServiceID".into(), service.into())]);
    object
}

impl Change {
    /// Parses a `PUT` request, whose `path` is already decoded. Returns `None` if the request
    /// changes no registration.
    pub fn parse(
        path: &str,
        query: &str,
        body: &[u8],
        meter: &Meter,
    ) -> Result<Option<Change>, ApiError> {
        let change = match path.strip_prefix("/v1/agent/").and_then(|rest| rest.split_once('/')) {
            Some(("service", "register")) => {
                check_depth(body)?;
                let Registration { service, checks } = Registration::parse(body, meter)?;
                let id = ServiceParts::parse(&service, "Name")?.id.to_owned();
                let normalize = |(spec, _): (JsonObject, _)| {
                    normalize_check(spec.clone(), spec["CheckID"].as_str().unwrap_or_default(), &id)
                };
                let checks = checks.into_iter().map(normalize).collect();
                let is_replace_param = |part: &str| {
                    matches!(part.strip_prefix("replace-existing-checks"), Some("" | "=" | "=true"))
                };
                let body = without_fields(service, &["Check", "Checks", "Token"]);
                Change::RegisterService {
                    id,
                    body,
                    checks,
                    replace_checks: query.split('&').any(is_replace_param),
                }
            }
            Some(("check", "register")) => {
                check_depth(body)?;
                let object = decode(body, meter)?;
                checks::parse_definition(&object)?;
                let service = schema::text(&object, "ServiceID").map_err(decode_error)?;
                let id = checks::check_id(&object).map_err(decode_error)?;
                Change::RegisterCheck(normalize_check(object.clone(), id, service))
            }
            Some((kind, rest)) => match (kind, rest.strip_prefix("deregister/")) {
                ("service", Some(id)) => Change::DeregisterService(id.into()),
                ("check", Some(id)) => Change::DeregisterCheck(id.into()),
                _ => return Ok(None),
            },
            None => return Ok(None),
        };
        Ok(Some(change))
    }

    pub fn has_script(&self) -> bool {
        match self {
            Change::RegisterService { checks, .. } => checks.iter().any(is_script),
            Change::RegisterCheck(check) => is_script(check),
            Change::DeregisterService(_) | Change::DeregisterCheck(_) => false,
        }
    }
}

pub(super) fn is_script(check: &JsonObject) -> bool {
    CheckDefinition::parse(check).is_ok_and(|definition| definition.kind == "script")
}
