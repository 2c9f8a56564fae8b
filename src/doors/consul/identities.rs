//! ACL rules derived from service identities, node identities and templated policies.

use quorate_base::sum::hash128;
use serde_json::{Map, Value, json};

use crate::context::Context;
use crate::json::put_value;
use crate::policies::compile;
use crate::progress::{Progress, ReadResult};
use crate::refusal::{Refused, bad};
use crate::reply::Reply;
use crate::request::Request;
use crate::shapes::{self, hashed_body};

struct Template {
    name: &'static str,
    about: &'static str,
    /// The rules. `{{.Name}}` is replaced by the template's name variable.
    text: &'static str,
}

/// The identities and templated policies of one token or role. Their rules are compiled in one turn.
const IDENTITIES_MAX: usize = 1000;

const SERVICE: &str = "builtin/service";
const NODE: &str = "builtin/node";

const TEMPLATES: [Template; 6] = [
    Template {
        name: SERVICE,
        about: "Registers a service and its proxy, and finds all others",
        text: r#"service "{{.Name}}" { policy = "write" }
service "{{.Name}}-sidecar-proxy" { policy = "write" }
service_prefix "" { policy = "read" }
node_prefix "" { policy = "read" }"#,
    },
    Template {
        name: NODE,
        about: "Registers a node, and finds all services",
        text: r#"node "{{.Name}}" { policy = "write" }
service_prefix "" { policy = "read" }"#,
    },
    Template {
        name: "builtin/dns",
        about: "Answers DNS about all nodes, services and prepared queries",
        text: r#"node_prefix "" { policy = "read" }
service_prefix "" { policy = "read" }
query_prefix "" { policy = "read" }"#,
    },
    Template {
        name: "builtin/nomad-server",
        about: "What a Nomad server needs",
        text: r#"acl = "write"
mesh = "write"
agent "{{.Name}}" { policy = "read" }
node "{{.Name}}" { policy = "write" }
service_prefix "" { policy = "write" }"#,
    },
    Template {
        name: "builtin/nomad-client",
        about: "What a Nomad client needs",
        text: r#"agent "{{.Name}}" { policy = "read" }
node "{{.Name}}" { policy = "write" }
service_prefix "" { policy = "write" }"#,
    },
    Template {
        name: "builtin/api-gateway",
        about: "What an API gateway needs",
        text: r#"mesh = "read"
node_prefix "" { policy = "read" }
service_prefix "" { policy = "read" }
service "{{.Name}}" { policy = "write" }"#,
    },
];

/// The JSON schema of the variables, for templates that take a name.
const SCHEMA: &str =
    r#"{"type":"object","properties":{"name":{"type":"string","minLength":1}},"required":["name"]}"#;

impl Template {
    fn find(name: &str) -> Result<&'static Template, String> {
        let found = TEMPLATES.iter().find(|template| template.name == name);
        found.ok_or_else(|| format!("no such ACL templated policy with Name {name:?}"))
    }

    fn needs_name(&self) -> bool {
        self.text.contains("{{.Name}}")
    }

    /// Renders the template. The name is validated so that it cannot break out of its quotes.
    fn filled(&self, name: &str) -> Result<String, String> {
        if self.needs_name() && !is_identity(name) {
            return Err(format!(
                "{} needs a Name of lowercase alphanumeric characters, '-' and '_', not {name:?}",
                self.name
            ));
        }
        Ok(self.text.replace("{{.Name}}", name))
    }

    fn show(&self) -> Value {
        let schema = if self.needs_name() { SCHEMA } else { "" };
        json!({ "TemplateName": self.name, "Schema": schema, "Template": self.text, "Description": self.about })
    }
}

/// Whether `name` is valid in a service or node identity.
pub fn is_identity(name: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let ends = [name.bytes().next(), name.bytes().last()];
    (1..=256).contains(&name.len())
        && name.bytes().all(|byte| is_plain(byte) || b"-_".contains(&byte))
        && ends.into_iter().flatten().all(is_plain)
}

/// Compiles the rules of a token's or role's identities and templated policies. Errors call the owner `what`.
pub fn identity_rules(object: &Map<String, Value>, what: &str, datacenter: &str) -> Result<Vec<u8>, String> {
    let nothing = Map::new();
    let all = |name| {
        let all = shapes::get(object, name).as_array().map_or(&[][..], Vec::as_slice);
        all.iter().map(|one| one.as_object().unwrap_or(&nothing))
    };
    let given = |kind: &str, field: &str, value: &str| match value {
        "" => Err(format!("{kind} identity is missing the {field} field on this {what}")),
        _ => Ok(()),
    };
    let allowed = "Only lowercase alphanumeric characters, '-' and '_' are allowed";
    let mut is = Vec::new();
    for identity in all("ServiceIdentities") {
        let name = shapes::text(identity, "ServiceName")?;
        given("Service", "service name", name)?;
        if !is_identity(name) {
            return Err(format!("Service identity {name:?} has an invalid name. {allowed}"));
        }
        is.push((SERVICE, name, shapes::texts(identity, "Datacenters")?.unwrap_or_default()));
    }
    for identity in all("NodeIdentities") {
        let (name, place) = (shapes::text(identity, "NodeName")?, shapes::text(identity, "Datacenter")?);
        given("Node", "node name", name)?;
        given("Node", "datacenter", place)?;
        if !is_identity(name) {
            return Err(format!("Node identity has an invalid name. {allowed}"));
        }
        is.push((NODE, name, vec![place]));
    }
    for policy in all("TemplatedPolicies") {
        let variables = shapes::get(policy, "TemplateVariables").as_object().unwrap_or(&nothing);
        let places = shapes::texts(policy, "Datacenters")?.unwrap_or_default();
        is.push((shapes::text(policy, "TemplateName")?, shapes::text(variables, "Name")?, places));
    }
    if is.len() > IDENTITIES_MAX {
        return Err(format!(
            "A {what} has at most {IDENTITIES_MAX} identities and templated policies; use a policy"
        ));
    }
    let mut rules = Vec::new();
    for (template, name, places) in is {
        let text = Template::find(template)?.filled(name)?;
        if places.is_empty() || places.contains(&datacenter) {
            rules.extend(compile(&text)?);
        }
    }
    Ok(rules)
}

pub fn list(_: &Request, _: &Context<'_>, reply: &mut Reply) -> ReadResult {
    let all: Map<_, _> =
        TEMPLATES.iter().map(|template| (template.name.to_owned(), template.show())).collect();
    put_value(&mut reply.body, &all.into());
    Ok(Progress::Done)
}

fn named(request: &Request) -> Result<&'static Template, Refused> {
    let name = request.name("Missing templated policy Name")?;
    Template::find(name).map_err(|why| Refused::new(400, why))
}

pub fn read(request: &Request, _: &Context<'_>, reply: &mut Reply) -> ReadResult {
    put_value(&mut reply.body, &named(request)?.show());
    Ok(Progress::Done)
}

/// Returns the policy that a template renders to.
pub fn preview(request: &Request, _: &Context<'_>, reply: &mut Reply) -> ReadResult {
    let (template, given) =
        (named(request)?, serde_json::from_slice::<Value>(&request.body).unwrap_or_default());
    let nothing = Map::new();
    let name = shapes::text(given.as_object().unwrap_or(&nothing), "Name").map_err(bad)?;
    let text = template.filled(name).map_err(|why| Refused::new(400, why))?;
    let id = format!("{:x}", hash128(text.as_bytes()));
    let about = format!("synthetic policy generated from templated policy: {}", template.name);
    let body =
        hashed_body(shapes::POLICY, &json!({ "Description": about, "Rules": text }), &[]).map_err(bad)?;
    let shown =
        format!(r#"{{"ID":"{id}","Name":"synthetic-policy-{id}",{body},"CreateIndex":0,"ModifyIndex":0}}"#);
    reply.body.extend_from_slice(shown.as_bytes());
    Ok(Progress::Done)
}

#[cfg(test)]
mod tests {
    use quorate_realms::catalog::rules::{On, Rule, Word};

    use super::*;

    #[test]
    fn a_service_identity_may_register_its_service() {
        for (name, is_one) in
            [("web-1", true), ("Web", false), ("-a", false), ("a_", false), ("a", true), ("", false)]
        {
            assert_eq!(is_identity(name), is_one, "{name}");
        }
        let object = json!({
            "ServiceIdentities": [{ "ServiceName": "web" }, { "ServiceName": "db", "Datacenters": ["elsewhere"] }],
            "NodeIdentities": [{ "NodeName": "n1", "Datacenter": "dc1" }],
            "TemplatedPolicies": [{ "TemplateName": "builtin/api-gateway", "TemplateVariables": { "Name": "gate" } }],
        });
        let rules = identity_rules(object.as_object().unwrap(), "token", "dc1").unwrap();
        let written = Rule::all(&rules).filter(|rule| rule.word == Word::Write);
        let written: Vec<_> =
            written.map(|rule| (rule.on, std::str::from_utf8(rule.name).unwrap())).collect();
        let services = ["web", "web-sidecar-proxy", "gate"].map(|name| (On::Service, name));
        assert_eq!(written, [services[0], services[1], (On::Node, "n1"), services[2]]);
        for (wrong, why) in [
            (json!({ "ServiceIdentities": [{}] }), "missing the service name field on this role"),
            (json!({ "NodeIdentities": [{ "NodeName": "a" }] }), "missing the datacenter field"),
            (json!({ "TemplatedPolicies": [{ "TemplateName": "x" }] }), "no such ACL templated policy"),
            (json!({ "TemplatedPolicies": [{ "TemplateName": NODE }] }), "needs a Name"),
        ] {
            let given = identity_rules(wrong.as_object().unwrap(), "role", "dc1").unwrap_err();
            assert!(given.contains(why), "{given}");
        }
    }

    #[test]
    fn every_template_has_rules() {
        for template in &TEMPLATES {
            assert!(!compile(&template.filled("x").unwrap()).unwrap().is_empty(), "{}", template.name);
        }
    }
}
