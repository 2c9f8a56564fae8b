//! Tests every route against every permission, with tokens that have permissions on all resource
//! types but one.

use std::collections::BTreeMap;

use quorate_base::ConnId;

use quorate_consul::door::permissions::*;
use quorate_consul::door::routes::{ROUTES, Route};
use quorate_consul::realm::ACL_NOT_FOUND;

use super::{acl_config, connect, parse, parse_json, receive, setup_with};
use crate::world::World;

/// The secret of the token under test.
const TEST_TOKEN: &str = "11111111-1111-1111-1111-111111111111";

/// The secret of a second token, which is also stored in a prepared query.
const OTHER_TOKEN: &str = "22222222-2222-2222-2222-222222222222";

const COORDINATE: &str = r#"{"Node":"node-1","Coord":{"Vec":[1,0,0,0,0,0,0,0]}}"#;

const AUTH_METHOD: &str = concat!(
    r#"{"Name":"jwt","Type":"jwt","Config":{"JWTValidationPubKeys":["-----BEGIN PUBLIC KEY-----\n"#,
    r#"MCowBQYDK2VwAyEAGb9ECWmEzf6FQbrBZ9w7lshQhqowtrbLDFw4rXAxZuE=\n-----END PUBLIC KEY-----"]}}"#,
);
const BINDING_RULE: &str = r#"{"AuthMethod":"jwt","BindType":"service","BindName":"web"}"#;

/// The method, path, example argument and example body of routes. A name in braces is replaced by
/// the id of a record that `Fixture` creates.
const EXAMPLES: &[(&str, &str, &str, &str)] = &[
    ("GET", "/v1/kv/", "app/a", ""),
    ("PUT", "/v1/kv/", "app/a", "new"),
    ("DELETE", "/v1/kv/", "app/?recurse", ""),
    ("GET", "/v1/health/service/", "web", ""),
    ("GET", "/v1/health/node/", "node-1", ""),
    ("GET", "/v1/health/checks/", "web", ""),
    ("GET", "/v1/health/state/", "any", ""),
    ("GET", "/v1/catalog/service/", "web", ""),
    ("GET", "/v1/catalog/node/", "node-1", ""),
    ("GET", "/v1/catalog/node-services/", "node-1", ""),
    ("PUT", "/v1/catalog/register", "", r#"{"Node":"new","Address":"10.0.0.9"}"#),
    ("PUT", "/v1/catalog/deregister", "", r#"{"Node":"node-1"}"#),
    ("PUT", "/v1/session/destroy/", "{session}", ""),
    ("PUT", "/v1/session/renew/", "{session}", ""),
    ("GET", "/v1/session/info/", "{session}", ""),
    ("GET", "/v1/session/node/", "node-1", ""),
    ("PUT", "/v1/txn", "", r#"[{"KV":{"Verb":"set","Key":"app/b","Value":"eA=="}}]"#),
    ("PUT", "/v1/agent/service/register", "", r#"{"Name":"new"}"#),
    ("PUT", "/v1/agent/service/deregister/", "web", ""),
    ("PUT", "/v1/agent/check/pass/", "service:web", ""),
    ("PUT", "/v1/agent/check/warn/", "service:web", ""),
    ("PUT", "/v1/agent/check/fail/", "service:web", ""),
    ("PUT", "/v1/agent/check/update/", "service:web", r#"{"Status":"passing"}"#),
    ("PUT", "/v1/agent/check/register", "", r#"{"Name":"new","TTL":"10s","ServiceID":"web"}"#),
    ("PUT", "/v1/agent/check/deregister/", "service:web", ""),
    ("PUT", "/v1/agent/service/maintenance/", "web?enable=true", ""),
    ("GET", "/v1/agent/service/", "web", ""),
    ("GET", "/v1/agent/health/service/id/", "web", ""),
    ("GET", "/v1/agent/health/service/name/", "web", ""),
    ("PUT", "/v1/agent/maintenance", "?enable=true", ""),
    ("PUT", "/v1/agent/join/", "127.0.0.1", ""),
    ("PUT", "/v1/agent/force-leave/", "node-1", ""),
    ("PUT", "/v1/agent/token/", "default", r#"{"Token":"x"}"#),
    ("PUT", "/v1/acl/token", "", "{}"),
    ("GET", "/v1/acl/token/", "{token}", ""),
    ("PUT", "/v1/acl/token/", "{token}", "{}"),
    ("DELETE", "/v1/acl/token/", "{token}", ""),
    ("PUT", "/v1/acl/policy", "", r#"{"Name":"new"}"#),
    ("GET", "/v1/acl/policy/", "name/all", ""),
    ("PUT", "/v1/acl/policy/", "{policy}", r#"{"Name":"new"}"#),
    ("DELETE", "/v1/acl/policy/", "{policy}", ""),
    ("PUT", "/v1/acl/role", "", r#"{"Name":"new"}"#),
    ("GET", "/v1/acl/role/", "name/all", ""),
    ("PUT", "/v1/acl/role/", "{role}", r#"{"Name":"new"}"#),
    ("DELETE", "/v1/acl/role/", "{role}", ""),
    ("GET", "/v1/acl/templated-policy/name/", "builtin/dns", ""),
    ("POST", "/v1/acl/templated-policy/preview/", "builtin/service", r#"{"Name":"web"}"#),
    ("PUT", "/v1/acl/auth-method", "", AUTH_METHOD),
    ("GET", "/v1/acl/auth-method/", "jwt", ""),
    ("PUT", "/v1/acl/auth-method/", "jwt", AUTH_METHOD),
    ("DELETE", "/v1/acl/auth-method/", "jwt", ""),
    ("PUT", "/v1/acl/binding-rule", "", BINDING_RULE),
    ("GET", "/v1/acl/binding-rule/", "{rule}", ""),
    ("PUT", "/v1/acl/binding-rule/", "{rule}", BINDING_RULE),
    ("DELETE", "/v1/acl/binding-rule/", "{rule}", ""),
    ("PUT", "/v1/internal/agent/heartbeat", "", r#"{"Node":"app"}"#),
    (
        "POST",
        "/v1/internal/query/execute",
        "",
        r#"{"Service":{"Service":"web","IgnoreCheckIDs":["service:web"]}}"#,
    ),
    ("POST", "/v1/internal/acl/authorize", "", r#"[{"Resource":"query","Access":"read"}]"#),
    ("POST", "/v1/query", "", r#"{"Name":"new","Service":{"Service":"web"}}"#),
    ("GET", "/v1/query/", "{query}", ""),
    ("PUT", "/v1/query/", "{query}", r#"{"Name":"all","Service":{"Service":"new"}}"#),
    ("DELETE", "/v1/query/", "{query}", ""),
    ("PUT", "/v1/event/fire/", "deploy", ""),
    ("GET", "/v1/coordinate/node/", "node-1", ""),
    ("PUT", "/v1/coordinate/update", "", COORDINATE),
    ("PUT", "/v1/operator/autopilot/configuration", "", "{}"),
];

/// The resource types that a route needs in addition to the one in `ROUTES`.
const EXTRA_RESOURCES: &[(&str, &[Resource])] = &[
    ("/v1/health/", &[Resource::Node, Resource::Service]),
    ("/v1/catalog/service/", &[Resource::Node]),
    ("/v1/internal/query/", &[Resource::Node]),
    ("/v1/catalog/node/", &[Resource::Service]),
    ("/v1/catalog/node-services/", &[Resource::Service]),
];

/// A server with a fixed catalog, and a token that has the rules under test.
struct Fixture {
    world: World,
    conn: ConnId,
    ids: BTreeMap<&'static str, String>,
}

impl Fixture {
    fn new(rules: &str) -> Fixture {
        let (world, conn) = setup_with(acl_config());
        let mut fixture = Fixture { world, conn, ids: BTreeMap::new() };
        let policy_json = |name: &str, rules: &str| {
            serde_json::json!({ "Name": name, "Rules": rules }).to_string()
        };
        for (name, request, body) in [
            ("", "PUT /v1/kv/app/a", "old"),
            ("", "PUT /v1/agent/service/register", r#"{"Name":"web","Check":{"TTL":"10s"}}"#),
            ("session", "PUT /v1/session/create", "{}"),
            ("policy", "PUT /v1/acl/policy", &policy_json("all", "")),
            ("role", "PUT /v1/acl/role", r#"{"Name":"all"}"#),
            ("token", "PUT /v1/acl/token", &format!(r#"{{"SecretID":"{OTHER_TOKEN}"}}"#)),
            ("query", "POST /v1/query", &query_with_token("all", OTHER_TOKEN)),
            ("", "PUT /v1/event/fire/deploy", ""),
            ("", "PUT /v1/coordinate/update", COORDINATE),
            ("", "PUT /v1/acl/auth-method", AUTH_METHOD),
            ("rule", "PUT /v1/acl/binding-rule", BINDING_RULE),
            ("tested", "PUT /v1/acl/policy", &policy_json("tested", rules)),
        ] {
            let (status, response) = fixture.request("root", request, body);
            assert_eq!(status, 200, "{request}: {response}");
            let response: serde_json::Value = serde_json::from_str(&response).unwrap_or_default();
            let id =
                response["AccessorID"].as_str().or(response["ID"].as_str()).unwrap_or_default();
            fixture.ids.insert(name, id.into());
        }
        let token =
            serde_json::json!({ "SecretID": TEST_TOKEN, "Policies": [{ "Name": "tested" }] });
        assert_eq!(fixture.request("root", "PUT /v1/acl/token", &token.to_string()).0, 200);
        fixture
    }

    fn request(&mut self, token: &str, request: &str, body: &str) -> (u16, String) {
        let length = body.len();
        let head = format!(
            "{request} HTTP/1.1\r\nX-Consul-Token: {token}\r\nContent-Length: {length}\r\n\r\n"
        );
        self.world.send_bytes(self.conn, format!("{head}{body}").as_bytes());
        self.world.run_until_idle();
        // The door batches session renewals, so let their short delay pass.
        self.world.now.0 += 1_000_000_000;
        self.world.run_until_idle();
        let (status, body, _) = parse(&String::from_utf8_lossy(&self.world.take_bytes(self.conn)));
        (status, body)
    }

    /// Opens a connection with a blocking query on `path`, and checks that the query waits.
    fn start_blocking_query(&mut self, slot: u32, header: &str, path: &str) -> ConnId {
        let conn = connect(&mut self.world, slot);
        let mut get = |query: &str| {
            self.world.send_bytes(
                conn,
                format!("GET {path}{query} HTTP/1.1\r\n{header}\r\n\r\n").as_bytes(),
            );
            receive(&mut self.world, conn)
        };
        let (_, _, index) = parse(&get(""));
        assert_eq!(get(&format!("?index={index}")), "");
        conn
    }

    /// Sends the example request for `route` with a token that has `rules`, and returns the status
    /// and body of the response.
    fn call_route(rules: &str, route: &Route) -> (u16, String) {
        let (status, response) = Fixture::call_route_raw(rules, route);
        // Ignore fields that depend on the token: only callers who may write ACLs see secrets, and
        // the hash covers the rules under test.
        static VARIABLE_FIELDS: std::sync::LazyLock<regex::Regex> =
            std::sync::LazyLock::new(|| {
                regex::Regex::new(r#""(SecretID|Token|Hash)":"[^"]*""#).unwrap()
            });
        // Ignore the body of a snapshot, because it contains the rules under test.
        let response = if route.path == "/v1/snapshot" { "" } else { &response };
        (status, VARIABLE_FIELDS.replace_all(response, "").into())
    }

    fn call_route_raw(rules: &str, route: &Route) -> (u16, String) {
        let mut fixture = Fixture::new(rules);
        let example = EXAMPLES
            .iter()
            .find(|(method, path, ..)| (*method, *path) == (route.method, route.path));
        let needs_example = route.path.ends_with('/');
        let is_public = route.permission.0 == Resource::Public;
        assert!(
            example.is_some() || !needs_example || is_public,
            "{} {} has no example",
            route.method,
            route.path
        );
        let (_, _, argument, body) = example.unwrap_or(&("", "", "", ""));
        let substitute = |text: &str| {
            let substitute = |text: String, (name, id): (&&str, &String)| {
                text.replace(&format!("{{{name}}}"), id)
            };
            fixture
                .ids
                .iter()
                .filter(|(name, _)| !name.is_empty())
                .fold(text.to_string(), substitute)
        };
        let request = format!("{} {}{}", route.method, route.path, substitute(argument));
        let body = substitute(body);
        fixture.request(TEST_TOKEN, &request, &body)
    }
}

/// Returns the definition of a prepared query that runs with the permissions of `token`.
fn query_with_token(name: &str, token: &str) -> String {
    serde_json::json!({ "Name": name, "Token": token, "Service": { "Service": "web" } }).to_string()
}

/// Returns ACL rules that grant `level` on all resource types except `missing_resource`.
fn rules_except(missing_resource: Resource, level: &str) -> String {
    let format_rule = |resource: Resource| match resource.has_names() {
        true => format!("{}_prefix \"\" {{ policy = \"{level}\" }}\n", resource.as_str()),
        false => format!("{} = \"{level}\"\n", resource.as_str()),
    };
    let is_granted =
        |resource: &Resource| *resource != Resource::Public && *resource != missing_resource;
    Resource::ALL.into_iter().filter(is_granted).map(format_rule).collect()
}

#[test]
fn some_routes_need_exactly_their_listed_permissions() {
    check_listed_permissions(ROUTES.iter().step_by(20));
}

#[test]
#[ignore = "extended: starts a dozen nodes for each route"]
fn every_route_needs_exactly_its_listed_permissions() {
    check_listed_permissions(ROUTES.iter());
}

fn check_listed_permissions<'a>(routes: impl Iterator<Item = &'a Route>) {
    let mut failures = Vec::new();
    for route in routes {
        let Permission(resource, access) = route.permission;
        let has_prefix = |path: &str| resource != Resource::Public && route.path.starts_with(path);
        let extra_resources = EXTRA_RESOURCES
            .iter()
            .filter(|(path, _)| has_prefix(path))
            .flat_map(|(_, extra_resources)| *extra_resources);
        let required_resources: Vec<Resource> = extra_resources
            .copied()
            .chain([resource])
            .filter(|resource| *resource != Resource::Public)
            .collect();
        let baseline_response =
            Fixture::call_route(&rules_except(Resource::Public, "write"), route);
        // Some routes fail even with all permissions, because there is no keyring and no second
        // server.
        let is_expected_to_fail = ["/v1/operator/", "/v1/snapshot", "/v1/agent/health/"]
            .iter()
            .any(|path| route.path.starts_with(path));
        if !required_resources.is_empty()
            && baseline_response.0 >= 300
            && baseline_response.0 != 404
            && (!is_expected_to_fail || baseline_response.0 == 403)
        {
            failures.push(format!(
                "{} {} with all permissions: {baseline_response:?}",
                route.method, route.path
            ));
        }
        for missing_resource in Resource::ALL {
            let response = Fixture::call_route(&rules_except(missing_resource, "write"), route);
            // Callers who may write ACLs see all prepared queries.
            let sees_all_queries = missing_resource == Resource::Query
                && access == Access::ToRead
                && has_prefix("/v1/query");
            if (response != baseline_response)
                != (required_resources.contains(&missing_resource) && !sees_all_queries)
            {
                let details = format!("{response:?}, with it: {baseline_response:?}");
                failures.push(format!(
                    "{} {} without {missing_resource:?}: {details}",
                    route.method, route.path
                ));
            }
        }
        let read_only_response =
            Fixture::call_route(&rules_except(Resource::Public, "read"), route);
        if (read_only_response == baseline_response)
            != (access == Access::ToRead || required_resources.is_empty())
        {
            failures.push(format!(
                "{} {} with read permissions: {read_only_response:?}",
                route.method, route.path
            ));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// Checks that write permission for the agent of another host does not allow a caller to stop,
/// reload or inspect the server.
#[test]
fn permission_on_another_agent_does_not_apply_to_the_server() {
    let mut fixture = Fixture::new(r#"agent "app" { policy = "write" }"#);
    fixture.request("root", "PUT /v1/catalog/register", r#"{"Node":"app","Address":"10.0.0.9"}"#);
    let app_token = format!("{TEST_TOKEN}\r\nX-Quorate-Agent: app");
    for request in ["PUT /v1/agent/leave", "PUT /v1/agent/reload", "GET /v1/agent/self?node=node-1"]
    {
        assert_eq!(fixture.request(&app_token, request, "").0, 403, "{request}");
    }
    assert_eq!(fixture.request(&app_token, "GET /v1/agent/self", "").0, 200);
}

#[test]
fn a_blocking_query_is_authorized_again_when_it_wakes() {
    let mut fixture = Fixture::new("key_prefix \"\" { policy = \"read\" }");
    let [user, root] = [(2, TEST_TOKEN), (3, "root")].map(|(slot, token)| {
        fixture.start_blocking_query(
            slot,
            &format!("Authorization: Bearer {token}"),
            "/v1/kv/app/a",
        )
    });
    let update_request = format!("PUT /v1/acl/policy/{}", fixture.ids["tested"]);
    assert_eq!(fixture.request("root", &update_request, r#"{"Name":"tested"}"#).0, 200);
    assert_eq!(receive(&mut fixture.world, user), "", "the query still waits");
    fixture.request("root", "PUT /v1/kv/app/a", "new");
    let [user, root] = [user, root].map(|conn| parse(&receive(&mut fixture.world, conn)));
    assert!(
        user.0 == 403 && user.1.contains("lacks permission 'key:read' on \"app/a\""),
        "{user:?}"
    );
    assert_eq!(root.0, 200);
}

#[test]
fn hidden_rows_are_reported_to_callers_with_a_token() {
    let mut fixture = Fixture::new("key \"app/a\" { policy = \"read\" }");
    fixture.request("root", "PUT /v1/kv/app/b", "");
    let mut get = |token: &str| {
        let get = format!("GET /v1/kv/app/?keys HTTP/1.1\r\nX-Consul-Token: {token}\r\n\r\n");
        fixture.world.send_bytes(fixture.conn, get.as_bytes());
        let response = receive(&mut fixture.world, fixture.conn);
        (response.contains("X-Consul-Results-Filtered-By-Acls: true"), parse(&response).1)
    };
    assert_eq!(get(TEST_TOKEN), (true, r#"["app/a"]"#.into()));
    assert_eq!(get("root"), (false, r#"["app/a","app/b"]"#.into()));
    assert_eq!(get(""), (false, "".into()));
    assert_eq!(get("no such token").1, ACL_NOT_FOUND);
}

#[test]
fn secrets_are_hidden_from_callers_who_may_not_write_acls() {
    check_secrets_are_hidden(|route| {
        let has_secrets =
            ["/v1/acl/token", "/v1/query"].iter().any(|path| route.path.starts_with(path));
        route.method == "GET" && has_secrets
    });
}

#[test]
#[ignore = "extended: starts two nodes for each route"]
fn no_route_reveals_a_secret() {
    check_secrets_are_hidden(|_| true);
}

fn check_secrets_are_hidden(is_selected: fn(&Route) -> bool) {
    for rules in [rules_except(Resource::Acl, "write"), rules_except(Resource::Public, "read")] {
        for route in ROUTES.iter().filter(|route| is_selected(route)) {
            let (_, response) = Fixture::call_route_raw(&rules, route);
            assert!(!response.contains(OTHER_TOKEN), "{} {}: {response}", route.method, route.path);
        }
    }
}

/// Returns the `Token` field of each prepared query in a list or explain response.
fn parse_tokens(body: &str) -> Vec<String> {
    let json = parse_json(body);
    let queries = json.as_array().cloned().unwrap_or_else(|| vec![json["Query"].clone()]);
    queries.iter().map(|query| query["Token"].as_str().unwrap().into()).collect()
}

/// Checks that a prepared query's token, which is often a management token, is hidden from callers
/// who may only read the query.
#[test]
fn the_token_of_a_prepared_query_is_shown_to_callers_who_may_write_acls() {
    let mut fixture = Fixture::new("query_prefix \"\" { policy = \"read\" }");
    let id = fixture.ids["query"].clone();
    assert_eq!(
        fixture.request("root", "POST /v1/query", &query_with_token("own", TEST_TOKEN)).0,
        200
    );
    for (path, expected) in [
        ("/v1/query".into(), vec![TEST_TOKEN, OTHER_TOKEN]),
        (format!("/v1/query/{id}"), vec![OTHER_TOKEN]),
        ("/v1/query/all/explain".into(), vec![OTHER_TOKEN]),
        ("/v1/query/own/explain".into(), vec![TEST_TOKEN]),
    ] {
        let mut get = |token: &str| {
            let mut tokens = parse_tokens(&fixture.request(token, &format!("GET {path}"), "").1);
            tokens.sort();
            tokens
        };
        assert_eq!(get("root"), expected, "{path}");
        assert_eq!(get(TEST_TOKEN), vec!["<hidden>"; expected.len()], "{path}");
    }

    // Both callers block on the same query.
    let path = format!("/v1/query/{id}");
    let conns = [(2, TEST_TOKEN), (3, "root")].map(|(slot, token)| {
        fixture.start_blocking_query(slot, &format!("X-Consul-Token: {token}"), &path)
    });
    let updated_query = query_with_token("all", "33333333-3333-3333-3333-333333333333");
    assert_eq!(fixture.request("root", &format!("PUT /v1/query/{id}"), &updated_query).0, 200);
    let tokens =
        conns.map(|conn| parse_tokens(&parse(&receive(&mut fixture.world, conn)).1).concat());
    assert_eq!(tokens, ["<hidden>", "33333333-3333-3333-3333-333333333333"]);
}

#[test]
fn an_unnamed_prepared_query_is_only_accessible_by_id() {
    let mut fixture = Fixture::new("query \"web\" { policy = \"write\" }");
    let session = fixture.ids["session"].clone();
    let query = format!(
        r#"{{"Session":"{session}","Token":"{OTHER_TOKEN}","Service":{{"Service":"web"}}}}"#
    );
    let (_, response) = fixture.request("root", "POST /v1/query", &query);
    let id = response.split('"').nth(3).unwrap();
    assert_eq!(fixture.request(TEST_TOKEN, "GET /v1/query", "").1, "[]");
    assert_eq!(
        parse_tokens(&fixture.request(TEST_TOKEN, &format!("GET /v1/query/{id}"), "").1),
        ["<hidden>"]
    );
    assert_eq!(fixture.request(TEST_TOKEN, &format!("GET /v1/query/{id}/explain"), "").0, 403);
    // A template without a name would match all names, so a token that may write only `web` must
    // not create one.
    let template =
        r#"{"Template":{"Type":"name_prefix_match","Regexp":"^x"},"Service":{"Service":"web"}}"#;

    assert_eq!(fixture.request(TEST_TOKEN, "POST /v1/query", template).0, 403);
    let invalid_template = template.replace("^x", "(");
    let status = fixture.request(TEST_TOKEN, "POST /v1/query", &invalid_template).0;
    assert_eq!(status, 403, "a denied request compiles no pattern");
    assert_eq!(fixture.request("root", "POST /v1/query", template).0, 200);
}

#[test]
fn an_alias_check_does_not_quote_a_protected_check() {
    let mut fixture = Fixture::new(r#"service "mine" { policy = "write" }"#);
    assert_eq!(
        fixture.request("root", "PUT /v1/agent/check/fail/service:web?note=confidential", "").0,
        200
    );
    let service = r#"{"Name":"mine","Check":{"AliasService":"web"}}"#;
    assert_eq!(fixture.request(TEST_TOKEN, "PUT /v1/agent/service/register", service).0, 200);
    let mut responses = (0..10).map(|_| fixture.request(TEST_TOKEN, "GET /v1/agent/checks", "").1);
    let checks =
        responses.find(|checks| checks.contains("failing")).expect("the alias mirrors the failure");
    assert!(!checks.contains("confidential"), "{checks}");
}
