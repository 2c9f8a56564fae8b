//! Templates for the arguments, parameters and bodies that Consul's routes accept. `values`
//! explains the notation.

/// The templates for all routes whose path starts with `/v1/` followed by `prefix`. `argument` is
/// for the last segment of the path.
pub struct RouteTemplate {
    pub prefix: &'static str,
    pub argument: &'static str,
    pub parameters: Parameters,
    pub body: &'static str,
}

type Parameters = &'static [(&'static str, &'static str)];

const fn template(
    prefix: &'static str,
    argument: &'static str,
    parameters: Parameters,
    body: &'static str,
) -> RouteTemplate {
    RouteTemplate { prefix, argument, parameters, body }
}

/// Query parameters that every route accepts.
pub const COMMON_PARAMS: Parameters =
    &[("stale", ""), ("consistent", ""), ("cached", ""), ("pretty", "")];

const KV_PARAMS: Parameters = &[
    ("recurse", ""),
    ("recurse", "true"),
    ("keys", ""),
    ("raw", ""),
    ("separator", "/|<word>"),
    ("cas", "0|<number>"),
    ("flags", "<number>"),
    ("acquire", "<id>"),
    ("release", "<id>"),
    ("after", "<word>"),
    ("limit", "<number>"),
    ("since", "<number>"),
    ("ttl", "<span>"),
];

const LIST_PARAMS: Parameters = &[
    ("filter", "<filter>"),
    ("filter", "not (<filter>)"),
    ("tag", "<word>"),
    ("node-meta", "<name>:<word>"),
    ("near", "_agent|<word>"),
    ("passing", ""),
];

const AGENT_PARAMS: Parameters = &[
    ("filter", "<filter>"),
    ("note", "<word>"),
    ("node", "<word>"),
    ("format", "text|prometheus"),
    ("replace-existing-checks", "true"),
];

const MAINTENANCE_PARAMS: Parameters =
    &[("enable", "true"), ("enable", "true|false"), ("reason", "<word>")];
const EVENT_PARAMS: Parameters =
    &[("node", "<pattern>"), ("service", "<pattern>"), ("tag", "<pattern>"), ("name", "<word>")];
const ACL_PARAMS: Parameters = &[("expanded", "true"), ("policy", "<id>"), ("role", "<id>")];

/// The templates of all routes. The first template with a matching prefix applies.
pub const TEMPLATES: &[RouteTemplate] = &[
    template("kv/", "<word>", KV_PARAMS, "<payload>"),
    template("txn", "", &[], "@txn"),
    template("health/state/", "any|<status>", LIST_PARAMS, ""),
    template("health/", "<word>", LIST_PARAMS, ""),
    template("catalog/deregister", "", &[], "@deregistration"),
    template("catalog/", "<word>", LIST_PARAMS, "@registration"),
    template("session/node/", "<word>", &[], ""),
    template("session/", "<id>", &[], "@session"),
    template("agent/check/update/", "<word>|service:<word>", &[], "@update"),
    template("agent/check/", "<word>|service:<word>", AGENT_PARAMS, "@ttl|@ttl|@probe|@alias"),
    template("agent/service/maintenance/", "<word>", MAINTENANCE_PARAMS, ""),
    template("agent/maintenance", "", MAINTENANCE_PARAMS, ""),
    template("agent/token/", "default|agent", &[], "@secret"),
    template("agent/", "<word>", AGENT_PARAMS, "@local"),
    template(
        "query",
        "<id>|<id>|<id>/execute|<word>/execute|<word>/explain",
        LIST_PARAMS,
        "@query",
    ),
    template("event/", "<word>", EVENT_PARAMS, "<word>"),
    template("coordinate/", "<word>", &[("segment", "<word>")], "@coordinate"),
    template(
        "operator/",
        "",
        &[("id", "<id>|<number>"), ("address", "<word>"), ("cas", "<number>")],
        "@autopilot",
    ),
    template("acl/token", "<id>|<id>|<id>/clone", ACL_PARAMS, "@token"),
    template("acl/polic", "<id>|<id>|name/<name>", &[], "@policy"),
    template("acl/role", "<id>|<id>|name/<name>", ACL_PARAMS, "@role"),
    template("acl/templated", "builtin/service|builtin/node|builtin/dns", &[], "@link"),
    template("acl/auth-method", "<name>", &[], "@method"),
    template("acl/binding-rule", "<id>", &[("authmethod", "<name>")], "@binding"),
    template("acl/login", "", &[], "@login"),
    template("internal/agent/", "", &[], "@node"),
    template("internal/query/", "", LIST_PARAMS, "@query"),
    template("internal/acl/", "", &[], "@authorize"),
];

/// The templates for JSON bodies, by name. Another template refers to one of them as `@name`.
pub const BODIES: &str = concat!(
    r##"{
    "meta": {"*": "<word>"},
    "node": {"Node": "<word>", "Address": "127.0.0.2", "Meta?": "@meta",
        "TaggedAddresses?": "@meta"},
    "service": {"Service": "<word>", "ID?": "<word>", "Tags?": ["<word>"], "Meta?": "@meta",
        "Port": 80, "Address?": "<word>", "Proxy?": {"Config": "%"}},
    "check": {"Node?": "<word>", "CheckID": "<word>", "Name": "<word>", "Status": "<status>",
        "Output?": "<payload>", "ServiceID?": "<word>"},
    "registration": {"Node": "<word>", "Address": "127.0.0.2", "NodeMeta?": "@meta",
        "Service": "@service", "Checks?": ["@check"], "SkipNodeUpdate?": true},
    "deregistration": {"Node": "<word>", "ServiceID?": "<word>", "CheckID?": "<word>"},
    "session": {"Name?": "<word>", "Node?": "<word>", "TTL?": "<span>",
        "Behavior?": "release|delete", "LockDelay?": "0s|1s", "NodeChecks?": ["serfHealth|<word>"]},
    "update": {"Status": "<status>", "Output": "<payload>"},
    "ttl": {"Name": "<word>", "ServiceID?": "<word>", "TTL": "<span>", "Status?": "<status>",
        "Notes?": "<payload>", "DeregisterCriticalServiceAfter?": "1m"},
    "probe": {"Name": "<word>", "ServiceID?": "<word>", "HTTP": "http://127.0.0.1:1/",
        "Interval": "<span>", "Header?": {"*": ["<word>"]}},
    "alias": "@service_alias|@node_alias",
    "service_alias": {"Name": "<word>", "AliasService": "<word>", "AliasNode?": "<word>"},
    "node_alias": {"Name": "<word>", "AliasNode": "<word>"},
    "local": {"Name": "<word>", "ID?": "<word>", "Tags?": ["<word>"], "Meta?": "@meta", "Port": 80,
        "Proxy?": {"Config": "%"}, "Checks?": ["@ttl|@ttl|@probe|@alias"]},
    "secret": {"Token": "<id>"},
    "query": {"Name": "<word>|<word>|", "Session?": "|<id>", "Token?": "<id>",
        "DNS?": {"TTL": "<span>"},
        "Template?": {"Type": "name_prefix_match", "Regexp": "<pattern>", "RemoveEmptyTags?": true},
        "Service": {"Service": "<word>|<word>|<template>", "Tags?": ["<word>|!<word>|<template>"],
            "Near?": "_agent|<word>",
            "OnlyPassing?": true, "IgnoreCheckIDs?": ["<word>"], "ServiceMeta?": "@meta",
            "Failover?": {"Targets": "%"}}},
    "coordinate": {"Node": "<word>", "Segment?": "<word>",
        "Coord": {"Vec": [0.1, 0, 0, 0, 0, 0, 0, 0], "Error": 1.5, "Adjustment": 0,
            "Height": 0.001}},
    "autopilot": {"CleanupDeadServers": false, "MaxTrailingLogs?": "#"},
    "link": {"Name": "<name>"},
    "policy": {"Name": "<name>", "Description?": "<word>", "Rules": "<rules>"},
    "role": {"Name": "<name>", "Policies?": ["@link"],
        "ServiceIdentities?": [{"ServiceName": "<name>"}]},
    "token": {"Description?": "<word>", "Policies?": ["@link"], "Roles?": ["@link"],
        "ExpirationTTL?": "1m",
        "ServiceIdentities?": [{"ServiceName": "<name>"}],
        "NodeIdentities?": [{"NodeName": "<name>", "Datacenter": "dc1"}]},
    "method": {"Name": "<name>", "Type": "jwt", "MaxTokenTTL?": "1m",
        "Config": {"ClaimMappings?": "@meta",
            "BoundAudiences?": ["<word>"], "JWTValidationPubKeys": ["-----BEGIN PUBLIC KEY-----"##,
    r##"MCowBQYDK2VwAyEAGb9ECWmEzf6FQbrBZ9w7lshQhqowtrbLDFw4rXAxZuE=-----END PUBLIC KEY-----"]}},
    "binding": {"AuthMethod": "<name>", "BindType": "service|node|role", "BindName": "<name>",
        "Selector?": "value.a == <name>"},
    "login": {"AuthMethod": "<name>", "BearerToken": "<word>|eyJhbGciOiJSUzI1NiJ9.e30.<base64>",
        "Meta?": "@meta"},
    "authorize": [{"Resource": "<resource>", "Segment": "<word>", "Access": "read|write"}],
    "txn": ["@write|@write|@read|@read|@lock|@node_op|@service_op|@check_op"],
    "write": {"KV": {"Verb": "set|set|cas|delete|delete-cas|delete-tree", "Key": "<word>",
        "Value": "<base64>", "Index?": "#"}},
    "read": {"KV": {"Verb": "get|get-or-empty|get-tree|check-index|check-not-exists",
        "Key": "<word>", "Index?": "#"}},
    "lock": {"KV": {"Verb": "lock|unlock|check-session", "Key": "<word>", "Session": "<id>"}},
    "node_op": {"Node": {"Verb": "<verb>", "Node": "@node"}},
    "service_op": {"Service": {"Verb": "<verb>", "Node": "<word>", "Service": "@service"}},
    "check_op": {"Check": {"Verb": "<verb>", "Check": "@check"}}
}"##
);
