//! Compiles policy texts into rules, and defines the built-in policies.

use quorate_realms::catalog::grants::Kind;
use quorate_realms::catalog::ops::{Op, Verb};
use quorate_realms::catalog::records::{Grant, Id};
use quorate_realms::catalog::rights::{ANONYMOUS, reserved};
use quorate_realms::catalog::rules::{On, Rule, Word};
use quorate_wire::hcl;
use serde_json::{Value, json};

use crate::ops::Ops;
use crate::shapes::{self, hashed_body};

/// The id of `global-management`, the policy that allows everything.
pub const MANAGEMENT: Id = reserved(1);
const READ_ONLY: Id = reserved(2);

/// Compiles a policy written in HCL or JSON. Unknown resource types are ignored, as in Consul.
pub fn compile(text: &str) -> Result<Vec<u8>, String> {
    let all = hcl::parse(text).map_err(|why| format!("Failed to parse ACL rules: {why}"))?;
    let mut rules = Vec::new();
    for (name, value) in &all {
        let kind = name.strip_suffix("_prefix").unwrap_or(name);
        let on = On::ALL.into_iter().find(|on| on.word() == kind);
        match on {
            Some(on) if on.has_names() => {
                let is_exact = kind == name;
                for (name, block) in blocks(value) {
                    let word = word(on, &block["policy"])?;
                    if !block["intentions"].is_null() {
                        self::word(on, &block["intentions"])?;
                    }
                    Rule { on, name: name.as_bytes(), is_exact, word }.write(&mut rules);
                }
            }
            Some(on) if kind == name && on != On::Nothing && value.as_str() != Some("") => {
                Rule { on, name: b"", is_exact: false, word: word(on, value)? }.write(&mut rules);
            }
            _ => {}
        }
    }
    Ok(rules)
}

/// Collects labeled blocks from an object or an array of objects.
fn blocks(value: &Value) -> Vec<(&String, &Value)> {
    match value {
        Value::Object(all) => {
            let mut blocks = Vec::new();
            for (label, value) in all {
                // A repeated label has a list of blocks. All of them count, so that a denial wins.
                let repeated = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
                blocks.extend(repeated.iter().map(|block| (label, block)));
            }
            blocks
        }
        Value::Array(all) => all.iter().flat_map(blocks).collect(),
        _ => Vec::new(),
    }
}

fn word(on: On, value: &Value) -> Result<Word, String> {
    let given = value.as_str().unwrap_or_default();
    let word = Word::ALL.into_iter().find(|(_, name)| given.eq_ignore_ascii_case(name)).map(|(word, _)| word);
    word.filter(|word| *word != Word::List || on == On::Key)
        .ok_or_else(|| format!("Invalid {} policy: {value}", on.word()))
}

/// Creates the built-in policies and the anonymous token.
pub fn register(ops: &mut Ops) {
    for (id, name, word, about) in [
        (MANAGEMENT, "global-management", "write", "read and write access"),
        (READ_ONLY, "builtin/global-read-only", "read", "read-only access"),
    ] {
        let text = everything(word);
        let rules = compile(&text).expect("these are rules");
        let about = format!("A built-in policy that grants {about} to all Consul features");
        let body =
            hashed_body(shapes::POLICY, &json!({ "Description": about, "Rules": text }), &[name.as_bytes()]);
        let policy = Grant {
            name,
            rules: &rules,
            body: &body.expect("the fields match the schema"),
            ..Grant::default()
        };
        ops.push(&Op::Grant(Verb::Cas, Kind::Policy, id, policy));
    }
    let body = hashed_body(shapes::TOKEN, &json!({ "Description": "Anonymous Token" }), &[])
        .expect("the fields match the schema");
    let token = Grant { name: "anonymous", body: &body, ..Grant::default() };
    ops.push(&Op::Grant(Verb::Cas, Kind::Token, ANONYMOUS, token));
}

/// The text of a policy that grants the access level `word` on every resource.
fn everything(word: &str) -> String {
    let named = |on: &str| format!("{on}_prefix \"\" {{\n\tpolicy = \"{word}\"\n}}\n");
    let single = |on: &str| format!("{on} = \"{word}\"\n");
    let [agent, event, key, node, query, session] =
        ["agent", "event", "key", "node", "query", "session"].map(named);
    let [acl, keyring, operator, mesh, peering] =
        ["acl", "keyring", "operator", "mesh", "peering"].map(single);
    let service = format!("service_prefix \"\" {{\n\tpolicy = \"{word}\"\n\tintentions = \"{word}\"\n}}\n");
    let all = [acl, agent, event, key, keyring, node, operator, mesh, peering, query, service, session];
    format!("\n{}", all.concat().trim_end())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn compiled(text: &str) -> Result<Vec<(On, String, bool, Word)>, String> {
        let rules = compile(text)?;
        let all = Rule::all(&rules);
        Ok(all
            .map(|rule| (rule.on, String::from_utf8_lossy(rule.name).into(), rule.is_exact, rule.word))
            .collect())
    }

    #[test]
    fn rules_are_read_from_hcl_and_from_json() {
        let wanted = vec![
            (On::Key, "a".into(), true, Word::List),
            (On::Key, "b/".into(), false, Word::Deny),
            (On::Key, "c".into(), false, Word::Write),
            (On::Operator, "".into(), false, Word::Read),
        ];
        let hcl = r#"key "a" { policy = "LIST" } key_prefix "b/" { policy = "deny" } key_prefix "c" { policy = "write" }
            operator = "read" mesh = "read""#;
        assert_eq!(compiled(hcl).as_ref(), Ok(&wanted));
        let json = r#"{"key":{"a":{"policy":"list"}},"key_prefix":[{"b/":{"policy":"deny"}},{"c":{"policy":"write"}}],
            "operator":"read"}"#;
        assert_eq!(compiled(json), Ok(wanted));
        for (text, why) in [
            ("key \"a\" { policy = \"x\" }", "Invalid key policy: \"x\""),
            ("node \"a\" { policy = \"list\" }", "Invalid node policy"),
            ("acl = \"x\"", "Invalid acl policy"),
            ("key \"a\" {}", "Invalid key policy: null"),
            ("key {", "Failed to parse ACL rules"),
        ] {
            let given = compiled(text).expect_err(text);
            assert!(given.starts_with(why), "{given}");
        }
        assert_eq!(compiled(&everything("write")).unwrap().len(), 10);
    }

    #[test]
    fn a_later_rule_does_not_replace_a_denial() {
        let rules = compiled(r#"key "a" { policy = "deny" } key "a" { policy = "write" }"#).unwrap();
        assert!(rules.contains(&(On::Key, "a".into(), true, Word::Deny)));
    }
}
