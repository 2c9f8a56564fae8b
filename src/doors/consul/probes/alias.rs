//! Alias checks, which mirror the health of another service or node. They are computed from the catalog without probing.

use quorate_realms::catalog::State;
use quorate_realms::catalog::records::{CRITICAL, PASSING};
use serde_json::Value;

use crate::records::parse_fields;

/// Returns the worst status among the checks of the aliased node or service, and the output for the alias check. `alias_key`
/// holds the node and the id of the alias check itself, which is ignored.
///
/// If ACLs are enabled, the output does not quote the failing check, because readers of the alias may have no permission to
/// read that check.
pub fn evaluate(
    state: &State,
    alias_key: (&str, &str),
    node: &str,
    service: &str,
    has_acls: bool,
) -> (&'static str, String) {
    if !service.is_empty() && state.service(node, service).is_none() {
        return (CRITICAL, format!("Service {service} could not be found on node {node}"));
    }
    let service_checks = if service.is_empty() { None } else { Some(state.service_checks(node, service)) };
    let checks = state.service_checks(node, "").chain(service_checks.into_iter().flatten());
    let is_alias = |id: &str| id.eq_ignore_ascii_case(alias_key.1) && node.eq_ignore_ascii_case(alias_key.0);
    let (mut status, mut output) = (PASSING, String::from("No checks found."));
    for check in checks.filter(|check| !is_alias(check.id)) {
        let check_status = match check.status {
            CRITICAL => CRITICAL,
            "warning" => "warning",
            _ if status == PASSING => {
                output = "All checks passing.".into();
                continue;
            }
            _ => continue,
        };
        let body = parse_fields(check.body);
        let name = body.get("Name").and_then(Value::as_str).unwrap_or(check.id);
        status = check_status;
        output = match has_acls {
            true => format!("Aliased check on node {node} failing"),
            false => format!("Aliased check {name:?} failing: {}", check.output),
        };
        if status == CRITICAL {
            break;
        }
    }
    (status, output)
}
