//! Compiles policy texts into rules, and defines the built-in policies.

use std::collections::BTreeMap;

use quorate_base::meter::Meter;
use serde_json::{Value, json};

use crate::codecs::hcl;
use crate::door::error::ApiError;
use crate::door::ops::Ops;
use crate::door::schema::{self, as_list, hashed_body};
use crate::realm::acl::AclKind;
use crate::realm::ops::{Op, Verb};
use crate::realm::permissions::{ANONYMOUS, reserved_id};
use crate::realm::records::{Grant, Id};
use crate::realm::rules::{AccessLevel, Resource, Rule};

/// The id of `global-management`, the policy that allows everything.
pub const MANAGEMENT_POLICY_ID: Id = reserved_id(1);
const READ_ONLY_POLICY_ID: Id = reserved_id(2);

/// Compiles a policy written in HCL or JSON. Unknown resource types are ignored, as in Consul.
pub fn compile(text: &str, meter: &Meter) -> Result<Vec<u8>, ApiError> {
    let mut rules = RulesByName::default();
    hcl::for_each_item(text, meter, |name, value| rules.add(name, value, meter))?
        .map_err(|error| format!("Failed to parse ACL rules: {error}"))?;
    Ok(rules.groups.into_values().flatten().collect())
}

/// The encoded rules of a policy, grouped by the name of their item, such as `key_prefix`.
#[derive(Default)]
struct RulesByName {
    groups: BTreeMap<String, Vec<u8>>,
    label_bytes: usize,
}

impl RulesByName {
    fn add(&mut self, name: &str, value: &Value, meter: &Meter) -> Result<(), ApiError> {
        let kind = name.strip_suffix("_prefix").unwrap_or(name);
        let resource = Resource::ALL.into_iter().find(|resource| resource.as_str() == kind);
        let Some(resource) = resource else { return Ok(()) };
        let rules = self.groups.entry(name.into()).or_default();

        if resource.has_names() {
            for (label, block) in blocks(value) {
                // A label is repeated for each of its blocks.
                self.label_bytes += label.len();
                meter.check_memory(2 * self.label_bytes)?;

                let level = parse_level(resource, &block["policy"])?;
                if !block["intentions"].is_null() {
                    parse_level(resource, &block["intentions"])?;
                }
                Rule { resource, name: label.as_bytes(), is_exact: kind == name, level }
                    .write(rules);
            }
        } else if kind == name && resource != Resource::Public {
            rules.clear(); // The last assignment applies.
            if value.as_str() != Some("") {
                let level = parse_level(resource, value)?;
                Rule { resource, name: b"", is_exact: false, level }.write(rules);
            }
        }
        Ok(())
    }
}

/// Collects the labelled blocks, such as `key "a" { ... }`, from an object or an array of objects.
/// Returns each label with its block.
fn blocks(value: &Value) -> Vec<(&String, &Value)> {
    match value {
        // If a label is repeated, its value is a list of blocks. Return all of them, so that a
        // later block cannot replace a denial.
        Value::Object(items) => items
            .iter()
            .flat_map(|(label, value)| as_list(value).iter().map(move |block| (label, block)))
            .collect(),
        Value::Array(items) => items.iter().flat_map(blocks).collect(),
        _ => Vec::new(),
    }
}

fn parse_level(resource: Resource, value: &Value) -> Result<AccessLevel, String> {
    let text = value.as_str().unwrap_or_default();
    let level = AccessLevel::ALL
        .into_iter()
        .find(|(_, name)| text.eq_ignore_ascii_case(name))
        .map(|(level, _)| level);
    level
        .filter(|level| *level != AccessLevel::List || resource == Resource::Key)
        .ok_or_else(|| format!("Invalid {} policy: {value}", resource.as_str()))
}

/// Appends the operations that create the built-in policies and the anonymous token.
pub fn register_builtins(ops: &mut Ops, meter: &Meter) {
    for (id, name, level, description) in [
        (MANAGEMENT_POLICY_ID, "global-management", "write", "read and write access"),
        (READ_ONLY_POLICY_ID, "builtin/global-read-only", "read", "read-only access"),
    ] {
        let text = policy_for_all_resources(level);
        let Ok(rules) = compile(&text, meter) else { return }; // The next poll tries again.
        let description =
            format!("A built-in policy that grants {description} to all Consul features");
        let body = hashed_body(
            schema::POLICY,
            &json!({ "Description": description, "Rules": text }),
            &[name.as_bytes()],
        );
        let policy = Grant {
            name,
            rules: &rules,
            body: &body.expect("the fields match the schema"),
            ..Grant::default()
        };
        ops.push(&Op::Grant(Verb::Cas, AclKind::Policy, id, policy));
    }
    let body = hashed_body(schema::TOKEN, &json!({ "Description": "Anonymous Token" }), &[])
        .expect("the fields match the schema");
    let token = Grant { name: "anonymous", body: &body, ..Grant::default() };
    ops.push(&Op::Grant(Verb::Cas, AclKind::Token, ANONYMOUS, token));
}

/// Returns the text of a policy that grants the access `level` on every resource.
fn policy_for_all_resources(level: &str) -> String {
    let prefix_rule =
        |resource: &str| format!("{resource}_prefix \"\" {{\n\tpolicy = \"{level}\"\n}}\n");
    let global_rule = |resource: &str| format!("{resource} = \"{level}\"\n");
    let [agent, event, key, node, query, session] =
        ["agent", "event", "key", "node", "query", "session"].map(prefix_rule);
    let [acl, keyring, operator, mesh, peering] =
        ["acl", "keyring", "operator", "mesh", "peering"].map(global_rule);
    let service =
        format!("service_prefix \"\" {{\n\tpolicy = \"{level}\"\n\tintentions = \"{level}\"\n}}\n");
    let rules =
        [acl, agent, event, key, keyring, node, operator, mesh, peering, query, service, session];
    format!("\n{}", rules.concat().trim_end())
}

#[cfg(test)]
mod tests {
    use quorate_base::meter::{CancelFlag, TURN_MEMORY};

    use super::*;

    fn compile_rules(text: &str) -> Result<Vec<(Resource, String, bool, AccessLevel)>, String> {
        let to_tuple = |rule: Rule<'_>| {
            (rule.resource, String::from_utf8_lossy(rule.name).into(), rule.is_exact, rule.level)
        };
        let rules = compile(text, &Meter::unlimited()).map_err(|error| error.text.into_owned())?;
        Ok(Rule::decode_all(&rules).map(to_tuple).collect())
    }

    #[test]
    fn rules_are_read_from_hcl_and_from_json() {
        let expected = vec![
            (Resource::Key, "a".into(), true, AccessLevel::List),
            (Resource::Key, "b/".into(), false, AccessLevel::Deny),
            (Resource::Key, "c".into(), false, AccessLevel::Write),
            (Resource::Operator, "".into(), false, AccessLevel::Read),
        ];
        let hcl = r#"key "a" { policy = "LIST" } key_prefix "b/" { policy = "deny" }
            key_prefix "c" { policy = "write" }
            operator = "read" mesh = "read""#;
        assert_eq!(compile_rules(hcl).as_ref(), Ok(&expected));
        let json = r#"{"key":{"a":{"policy":"list"}},
            "key_prefix":[{"b/":{"policy":"deny"}},{"c":{"policy":"write"}}],
            "operator":"read"}"#;
        assert_eq!(compile_rules(json), Ok(expected));
        for (text, error) in [
            ("key \"a\" { policy = \"x\" }", "Invalid key policy: \"x\""),
            ("node \"a\" { policy = \"list\" }", "Invalid node policy"),
            ("acl = \"x\"", "Invalid acl policy"),
            ("key \"a\" {}", "Invalid key policy: null"),
            ("key {", "Failed to parse ACL rules"),
        ] {
            let message = compile_rules(text).expect_err(text);
            assert!(message.starts_with(error), "{message}");
        }
        assert_eq!(compile_rules(&policy_for_all_resources("write")).unwrap().len(), 10);
    }

    #[test]
    fn a_policy_with_many_rules_fits_into_the_memory_of_any_worker() {
        let rule = |number: u32| format!("key \"{number}\" {{policy=\"read\"}}");
        let hcl: String = (0..30_000).map(rule).collect();

        let field = |number: u32| (number.to_string(), json!({"policy": "read"}));
        let fields: serde_json::Map<String, Value> = (0..30_000).map(field).collect();

        for text in [hcl, json!({"key": fields}).to_string()] {
            let meter = Meter::for_job(TURN_MEMORY, CancelFlag::default());
            let rules = compile(&text, &meter).unwrap();
            assert_eq!(Rule::decode_all(&rules).count(), 30_000);
        }
    }

    #[test]
    fn a_later_rule_does_not_replace_a_denial() {
        let rules =
            compile_rules(r#"key "a" { policy = "deny" } key "a" { policy = "write" }"#).unwrap();
        assert!(rules.contains(&(Resource::Key, "a".into(), true, AccessLevel::Deny)));
    }
}
