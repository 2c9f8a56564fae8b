//! ACL rules derived from service identities, node identities and templated policies.

use quorate_base::checksum::hash128;
use serde_json::{Map, Value, json};

use crate::door::policies::compile;
use crate::door::prelude::*;
use crate::door::schema::hashed_body;

struct Template {
    name: &'static str,
    description: &'static str,
    /// The rules in HCL. `{{.Name}}` stands for the name that the token or role supplies.
    text: &'static str,
}

const SERVICE_TEMPLATE: &str = "builtin/service";
const NODE_TEMPLATE: &str = "builtin/node";

const TEMPLATES: [Template; 6] = [
    Template {
        name: SERVICE_TEMPLATE,
        description: "Registers a service and its proxy, and finds all others",
        text: r#"service "{{.Name}}" { policy = "write" }
service "{{.Name}}-sidecar-proxy" { policy = "write" }
service_prefix "" { policy = "read" }
node_prefix "" { policy = "read" }"#,
    },
    Template {
        name: NODE_TEMPLATE,
        description: "Registers a node, and finds all services",
        text: r#"node "{{.Name}}" { policy = "write" }
service_prefix "" { policy = "read" }"#,
    },
    Template {
        name: "builtin/dns",
        description: "Answers DNS about all nodes, services and prepared queries",
        text: r#"node_prefix "" { policy = "read" }
service_prefix "" { policy = "read" }
query_prefix "" { policy = "read" }"#,
    },
    Template {
        name: "builtin/nomad-server",
        description: "The permissions of a Nomad server",
        text: r#"acl = "write"
mesh = "write"
agent "{{.Name}}" { policy = "read" }
node "{{.Name}}" { policy = "write" }
service_prefix "" { policy = "write" }"#,
    },
    Template {
        name: "builtin/nomad-client",
        description: "The permissions of a Nomad client",
        text: r#"agent "{{.Name}}" { policy = "read" }
node "{{.Name}}" { policy = "write" }
service_prefix "" { policy = "write" }"#,
    },
    Template {
        name: "builtin/api-gateway",
        description: "The permissions of an API gateway",
        text: r#"mesh = "read"
node_prefix "" { policy = "read" }
service_prefix "" { policy = "read" }
service "{{.Name}}" { policy = "write" }"#,
    },
];

/// The JSON schema of the variables, for templates that take a name.
const VARIABLES_SCHEMA: &str = concat!(
    r#"{"type":"object","properties":{"name":{"type":"string","minLength":1}},"#,
    r#""required":["name"]}"#,
);

impl Template {
    fn find(name: &str) -> Result<&'static Template, String> {
        let template = TEMPLATES.iter().find(|template| template.name == name);
        template.ok_or_else(|| format!("no such ACL templated policy with Name {name:?}"))
    }

    fn needs_name(&self) -> bool {
        self.text.contains("{{.Name}}")
    }

    /// Returns the template's rules with `name` filled in. The name is validated so that it cannot
    /// break out of its quotes.
    fn render(&self, name: &str) -> Result<String, String> {
        if self.needs_name() && !is_valid_identity(name) {
            let template = self.name;
            return Err(format!(
                "{template} needs a Name of lowercase alphanumeric characters, '-' and '_', not \
                 {name:?}"
            ));
        }
        Ok(self.text.replace("{{.Name}}", name))
    }

    fn to_json(&self) -> Value {
        let schema = if self.needs_name() { VARIABLES_SCHEMA } else { "" };
        json!({
            "TemplateName": self.name,
            "Schema": schema,
            "Template": self.text,
            "Description": self.description,
        })
    }
}

/// Whether `name` is valid in a service or node identity.
pub fn is_valid_identity(name: &str) -> bool {
    let is_alphanumeric = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let outer_bytes = [name.bytes().next(), name.bytes().last()];
    (1..=256).contains(&name.len())
        && name.bytes().all(|byte| is_alphanumeric(byte) || b"-_".contains(&byte))
        && outer_bytes.into_iter().flatten().all(is_alphanumeric)
}

/// Compiles the rules of a token's or role's identities and templated policies. `owner` is "token"
/// or "role", for error messages.
pub fn identity_rules(
    object: &JsonObject,
    owner: &str,
    datacenter: &str,
    meter: &Meter,
) -> Result<Vec<u8>, ApiError> {
    let empty_object = Map::new();
    let entries = |name| {
        schema::list(object, name).iter().map(|entry| entry.as_object().unwrap_or(&empty_object))
    };
    let require_field = |kind: &str, field: &str, value: &str| match value {
        "" => Err(format!("{kind} identity is missing the {field} field on this {owner}")),
        _ => Ok(()),
    };
    let hint = "Only lowercase alphanumeric characters, '-' and '_' are allowed";

    let mut bindings = Vec::new();
    for identity in entries("ServiceIdentities") {
        let name = schema::text(identity, "ServiceName")?;
        require_field("Service", "service name", name)?;
        if !is_valid_identity(name) {
            return Err(format!("Service identity {name:?} has an invalid name. {hint}").into());
        }
        bindings.push((
            SERVICE_TEMPLATE,
            name,
            schema::string_list(identity, "Datacenters")?.unwrap_or_default(),
        ));
    }

    for identity in entries("NodeIdentities") {
        let name = schema::text(identity, "NodeName")?;
        let node_datacenter = schema::text(identity, "Datacenter")?;
        require_field("Node", "node name", name)?;
        require_field("Node", "datacenter", node_datacenter)?;
        if !is_valid_identity(name) {
            return Err(format!("Node identity has an invalid name. {hint}").into());
        }
        bindings.push((NODE_TEMPLATE, name, vec![node_datacenter]));
    }

    for policy in entries("TemplatedPolicies") {
        let variables =
            schema::get(policy, "TemplateVariables").as_object().unwrap_or(&empty_object);
        let datacenters = schema::string_list(policy, "Datacenters")?.unwrap_or_default();
        bindings.push((
            schema::text(policy, "TemplateName")?,
            schema::text(variables, "Name")?,
            datacenters,
        ));
    }

    compile_bindings(bindings, datacenter, meter)
}

/// Compiles the templates that apply in `datacenter`. Each binding consists of a template, the name
/// to fill in, and the datacenters to which it is limited.
fn compile_bindings(
    bindings: Vec<(&str, &str, Vec<&str>)>,
    datacenter: &str,
    meter: &Meter,
) -> Result<Vec<u8>, ApiError> {
    let mut rules = Vec::new();
    for (template, name, datacenters) in bindings {
        let text = Template::find(template)?.render(name)?;
        if datacenters.is_empty() || datacenters.contains(&datacenter) {
            rules.extend(compile(&text, meter)?);
        }
    }
    Ok(rules)
}

pub fn list(_: &Request, _: &Context<'_>, reply: &mut Reply) -> ReadResult {
    let templates: Map<_, _> =
        TEMPLATES.iter().map(|template| (template.name.to_owned(), template.to_json())).collect();
    put_value(&mut reply.body, &templates.into());
    Ok(Progress::Done)
}

fn requested_template(request: &Request) -> Result<&'static Template, ApiError> {
    let name = request.required_name("Missing templated policy Name")?;
    Template::find(name).map_err(bad_request)
}

pub fn read(request: &Request, _: &Context<'_>, reply: &mut Reply) -> ReadResult {
    put_value(&mut reply.body, &requested_template(request)?.to_json());
    Ok(Progress::Done)
}

/// Returns the policy that a template renders to.
pub fn preview(request: &Request, context: &Context<'_>, reply: &mut Reply) -> ReadResult {
    let template = requested_template(request)?;
    let variables: JsonObject =
        schema::parse_body(&request.body, context.meter)?.unwrap_or_default();
    let name = schema::text(&variables, "Name").map_err(server_error)?;
    let text = template.render(name).map_err(bad_request)?;
    let id = format!("{:x}", hash128(text.as_bytes()));
    let description =
        format!("synthetic policy generated from templated policy: {}", template.name);
    let policy = json!({ "Description": description, "Rules": text });
    let body = hashed_body(schema::POLICY, &policy, &[]).map_err(server_error)?;
    let json = format!(
        r#"{{"ID":"{id}","Name":"synthetic-policy-{id}",{body},"CreateIndex":0,"ModifyIndex":0}}"#
    );
    reply.body.extend_from_slice(json.as_bytes());
    Ok(Progress::Done)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::realm::rules::{AccessLevel, Resource, Rule};

    #[test]
    fn a_service_identity_may_register_its_service() {
        for (name, is_valid) in [
            ("web-1", true),
            ("Web", false),
            ("-a", false),
            ("a_", false),
            ("a", true),
            ("", false),
        ] {
            assert_eq!(is_valid_identity(name), is_valid, "{name}");
        }
        let object = json!({
            "ServiceIdentities": [
                { "ServiceName": "web" },
                { "ServiceName": "db", "Datacenters": ["elsewhere"] },
            ],
            "NodeIdentities": [{ "NodeName": "n1", "Datacenter": "dc1" }],
            "TemplatedPolicies": [
                { "TemplateName": "builtin/api-gateway", "TemplateVariables": { "Name": "gate" } },
            ],
        });
        let rules =
            identity_rules(object.as_object().unwrap(), "token", "dc1", &Meter::unlimited())
                .unwrap();
        let write_rules = Rule::decode_all(&rules).filter(|rule| rule.level == AccessLevel::Write);
        let write_rules: Vec<_> = write_rules
            .map(|rule| (rule.resource, std::str::from_utf8(rule.name).unwrap()))
            .collect();
        let services = ["web", "web-sidecar-proxy", "gate"].map(|name| (Resource::Service, name));
        assert_eq!(write_rules, [services[0], services[1], (Resource::Node, "n1"), services[2]]);
        for (input, expected) in [
            (json!({ "ServiceIdentities": [{}] }), "missing the service name field on this role"),
            (json!({ "NodeIdentities": [{ "NodeName": "a" }] }), "missing the datacenter field"),
            (
                json!({ "TemplatedPolicies": [{ "TemplateName": "x" }] }),
                "no such ACL templated policy",
            ),
            (json!({ "TemplatedPolicies": [{ "TemplateName": NODE_TEMPLATE }] }), "needs a Name"),
        ] {
            let error =
                identity_rules(input.as_object().unwrap(), "role", "dc1", &Meter::unlimited())
                    .unwrap_err()
                    .text;
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn every_template_has_rules() {
        for template in &TEMPLATES {
            assert!(
                !compile(&template.render("x").unwrap(), &Meter::unlimited()).unwrap().is_empty(),
                "{}",
                template.name
            );
        }
    }
}
