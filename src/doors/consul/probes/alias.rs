//! Alias checks, which mirror the health of another service or node. They are computed from the catalog without probing.

use quorate_realms::catalog::State;
use quorate_realms::catalog::records::{CRITICAL, PASSING};
use serde_json::Value;

use crate::records::fields;

/// Returns the worst status among the target's checks, and an output. The alias check itself (`own`) is ignored.
///
/// With ACLs the output does not quote the failing check, because readers of the alias may have no permission to read that check.
pub fn judge(
    state: &State,
    own: (&str, &str),
    node: &str,
    service: &str,
    has_acls: bool,
) -> (&'static str, String) {
    if !service.is_empty() && state.service(node, service).is_none() {
        return (CRITICAL, format!("Service {service} could not be found on node {node}"));
    }
    let of_service = if service.is_empty() { None } else { Some(state.checks_on(node, service)) };
    let all = state.checks_on(node, "").chain(of_service.into_iter().flatten());
    let is_own = |id: &str| id.eq_ignore_ascii_case(own.1) && node.eq_ignore_ascii_case(own.0);
    let (mut status, mut output) = (PASSING, String::from("No checks found."));
    for check in all.filter(|check| !is_own(check.id)) {
        let found = match check.status {
            CRITICAL => CRITICAL,
            "warning" => "warning",
            _ if status == PASSING => {
                output = "All checks passing.".into();
                continue;
            }
            _ => continue,
        };
        let shown = fields(check.body);
        let name = shown.get("Name").and_then(Value::as_str).unwrap_or(check.id);
        status = found;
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
