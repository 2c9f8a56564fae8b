//! Tests every route against every permission, with tokens that lack exactly one resource type.

use std::collections::BTreeMap;

use quorate_base::ConnId;
use quorate_doors::consul::Config;
use quorate_doors::consul::rights::*;
use quorate_doors::consul::routes::{ROUTES, Route};
use quorate_doors::consul::secrets::Secrets;
use quorate_realms::catalog::NO_TOKEN;
use quorate_wire::pattern;

use super::{config, connect, guarded, heard, parse};
use crate::world::World;

/// The secret of the token under test.
const TRIED: &str = "11111111-1111-1111-1111-111111111111";

/// The secret of another token, which a prepared query holds, too.
const OTHER: &str = "22222222-2222-2222-2222-222222222222";

const COORDINATE: &str = r#"{"Node":"node-1","Coord":{"Vec":[1,0,0,0,0,0,0,0]}}"#;

const METHOD: &str = r#"{"Name":"jwt","Type":"jwt","Config":{"JWTValidationPubKeys":
    ["-----BEGIN PUBLIC KEY-----\nMCowBQYDK2VwAyEAGb9ECWmEzf6FQbrBZ9w7lshQhqowtrbLDFw4rXAxZuE=\n-----END PUBLIC KEY-----"]}}"#;
const RULE: &str = r#"{"AuthMethod":"jwt","BindType":"service","BindName":"web"}"#;

/// An example argument and body for each route. Names in braces are replaced by the ids of records that `Stage` creates.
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
    ("PUT", "/v1/acl/auth-method", "", METHOD),
    ("GET", "/v1/acl/auth-method/", "jwt", ""),
    ("PUT", "/v1/acl/auth-method/", "jwt", METHOD),
    ("DELETE", "/v1/acl/auth-method/", "jwt", ""),
    ("PUT", "/v1/acl/binding-rule", "", RULE),
    ("GET", "/v1/acl/binding-rule/", "{rule}", ""),
    ("PUT", "/v1/acl/binding-rule/", "{rule}", RULE),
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
const ALSO: &[(&str, &[On])] = &[
    ("/v1/health/", &[On::Node, On::Service]),
    ("/v1/catalog/service/", &[On::Node]),
    ("/v1/internal/query/", &[On::Node]),
    ("/v1/catalog/node/", &[On::Service]),
    ("/v1/catalog/node-services/", &[On::Service]),
];

/// A fixed catalog, and a token with the given rules.
struct Stage {
    world: World,
    conn: ConnId,
    made: BTreeMap<&'static str, String>,
}

impl Stage {
    fn new(rules: &str) -> Stage {
        let secrets = Secrets { management: "root".into(), ..Secrets::default() };
        let mut world = guarded(Config { guard: Guard::Deny, secrets, ..config() });
        let conn = connect(&mut world, 1);
        let mut stage = Stage { world, conn, made: BTreeMap::new() };
        let policy =
            |name: &str, rules: &str| serde_json::json!({ "Name": name, "Rules": rules }).to_string();
        for (name, request, body) in [
            ("", "PUT /v1/kv/app/a", "old"),
            ("", "PUT /v1/agent/service/register", r#"{"Name":"web","Check":{"TTL":"10s"}}"#),
            ("session", "PUT /v1/session/create", "{}"),
            ("policy", "PUT /v1/acl/policy", &policy("all", "")),
            ("role", "PUT /v1/acl/role", r#"{"Name":"all"}"#),
            ("token", "PUT /v1/acl/token", &format!(r#"{{"SecretID":"{OTHER}"}}"#)),
            ("query", "POST /v1/query", &with_token("all", OTHER)),
            ("", "PUT /v1/event/fire/deploy", ""),
            ("", "PUT /v1/coordinate/update", COORDINATE),
            ("", "PUT /v1/acl/auth-method", METHOD),
            ("rule", "PUT /v1/acl/binding-rule", RULE),
            ("tried", "PUT /v1/acl/policy", &policy("tried", rules)),
        ] {
            let (status, answer) = stage.ask("root", request, body);
            assert_eq!(status, 200, "{request}: {answer}");
            let answer: serde_json::Value = serde_json::from_str(&answer).unwrap_or_default();
            let id = answer["AccessorID"].as_str().or(answer["ID"].as_str()).unwrap_or_default();
            stage.made.insert(name, id.into());
        }
        let token = serde_json::json!({ "SecretID": TRIED, "Policies": [{ "Name": "tried" }] });
        assert_eq!(stage.ask("root", "PUT /v1/acl/token", &token.to_string()).0, 200);
        stage
    }

    fn ask(&mut self, token: &str, request: &str, body: &str) -> (u16, String) {
        let length = body.len();
        let head =
            format!("{request} HTTP/1.1\r\nX-Consul-Token: {token}\r\nContent-Length: {length}\r\n\r\n");
        self.world.bytes(self.conn, format!("{head}{body}").as_bytes());
        self.world.settle();
        self.world.now.0 += 1_000_000_000; // Renewals are batched after a short delay.
        self.world.settle();
        let (status, body, _) = parse(&String::from_utf8_lossy(&self.world.take_bytes(self.conn)));
        (status, body)
    }

    /// Sends the route's example with a token that has `rules`.
    fn play(rules: &str, route: &Route) -> (u16, String) {
        let (status, answer) = Stage::play_raw(rules, route);
        // Only callers who may write ACLs see secrets. The hash covers the rules under test.
        let unlike = regex::Regex::new(r#""(SecretID|Token|Hash)":"[^"]*""#).unwrap();
        // A snapshot holds the rules themselves.
        let answer = if route.path == "/v1/snapshot" { "" } else { &answer };
        (status, unlike.replace_all(answer, "").into())
    }

    fn play_raw(rules: &str, route: &Route) -> (u16, String) {
        let mut stage = Stage::new(rules);
        let example =
            EXAMPLES.iter().find(|(method, path, ..)| (*method, *path) == (route.method, route.path));
        let needs_one = route.path.ends_with('/');
        let is_free = route.right.0 == On::Nothing;
        assert!(example.is_some() || !needs_one || is_free, "{} {} has no example", route.method, route.path);
        let (_, _, argument, body) = example.unwrap_or(&("", "", "", ""));
        let fill = |text: &str| {
            let fill = |text: String, (name, id): (&&str, &String)| text.replace(&format!("{{{name}}}"), id);
            stage.made.iter().filter(|(name, _)| !name.is_empty()).fold(text.to_string(), fill)
        };
        let (request, body) = (format!("{} {}{}", route.method, route.path, fill(argument)), fill(body));
        stage.ask(TRIED, &request, &body)
    }
}

/// A prepared query that runs with the rights of a token.
fn with_token(name: &str, token: &str) -> String {
    serde_json::json!({ "Name": name, "Token": token, "Service": { "Service": "web" } }).to_string()
}

/// Rules that grant the access level `word` on all resource types except `missing`.
fn all_but(missing: On, word: &str) -> String {
    let rule = |on: On| match on.has_names() {
        true => format!("{}_prefix \"\" {{ policy = \"{word}\" }}\n", on.word()),
        false => format!("{} = \"{word}\"\n", on.word()),
    };
    On::ALL.into_iter().filter(|on| *on != On::Nothing && *on != missing).map(rule).collect()
}

#[test]
fn every_route_needs_exactly_its_listed_permissions() {
    let mut wrong = Vec::new();
    for route in ROUTES {
        let Right(on, access) = route.right;
        let shows = |path: &str| on != On::Nothing && route.path.starts_with(path);
        let also = ALSO.iter().filter(|(path, _)| shows(path)).flat_map(|(_, also)| *also);
        let needs: Vec<On> = also.copied().chain([on]).filter(|on| *on != On::Nothing).collect();
        let whole = Stage::play(&all_but(On::Nothing, "write"), route);
        // Some routes fail anyway: there is no keyring and no second server.
        let is_absent = ["/v1/operator/", "/v1/snapshot", "/v1/agent/health/"]
            .iter()
            .any(|path| route.path.starts_with(path));
        if !needs.is_empty() && whole.0 >= 300 && whole.0 != 404 && (!is_absent || whole.0 == 403) {
            wrong.push(format!("{} {} with all rights: {whole:?}", route.method, route.path));
        }
        for missing in On::ALL {
            let answer = Stage::play(&all_but(missing, "write"), route);
            // Callers who may write ACLs see all prepared queries.
            let shows_all = missing == On::Query && access == Access::ToRead && shows("/v1/query");
            if (answer != whole) != (needs.contains(&missing) && !shows_all) {
                let said = format!("{answer:?}, with it: {whole:?}");
                wrong.push(format!("{} {} without {missing:?}: {said}", route.method, route.path));
            }
        }
        let reader = Stage::play(&all_but(On::Nothing, "read"), route);
        if (reader == whole) != (access == Access::ToRead || needs.is_empty()) {
            wrong.push(format!("{} {} with rights to read: {reader:?}", route.method, route.path));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// Regression: the right on the name of any client host was enough to stop or reload a server.
#[test]
fn the_right_on_another_agent_does_not_reach_the_server() {
    let mut stage = Stage::new(r#"agent "app" { policy = "write" }"#);
    stage.ask("root", "PUT /v1/catalog/register", r#"{"Node":"app","Address":"10.0.0.9"}"#);
    let from_app = format!("{TRIED}\r\nX-Quorate-Agent: app");
    for request in ["PUT /v1/agent/leave", "PUT /v1/agent/reload", "GET /v1/agent/self?node=node-1"] {
        assert_eq!(stage.ask(&from_app, request, "").0, 403, "{request}");
    }
    assert_eq!(stage.ask(&from_app, "GET /v1/agent/self", "").0, 200);
}

#[test]
fn a_blocking_query_is_authorized_again_when_it_wakes() {
    let mut stage = Stage::new("key_prefix \"\" { policy = \"read\" }");
    let [tried, root] = [(2, TRIED), (3, "root")].map(|(slot, token)| {
        let conn = connect(&mut stage.world, slot);
        let mut get = |query: &str| {
            let get = format!("GET /v1/kv/app/a{query} HTTP/1.1\r\nAuthorization: Bearer {token}\r\n\r\n");
            stage.world.bytes(conn, get.as_bytes());
            heard(&mut stage.world, conn)
        };
        let (_, _, index) = parse(&get(""));
        assert_eq!(get(&format!("?index={index}")), "");
        conn
    });
    let policy = format!("PUT /v1/acl/policy/{}", stage.made["tried"]);
    assert_eq!(stage.ask("root", &policy, r#"{"Name":"tried"}"#).0, 200);
    assert_eq!(heard(&mut stage.world, tried), "", "it knows nothing new yet");
    stage.ask("root", "PUT /v1/kv/app/a", "new");
    let [tried, root] = [tried, root].map(|conn| parse(&heard(&mut stage.world, conn)));
    assert!(tried.0 == 403 && tried.1.contains("lacks permission 'key:read' on \"app/a\""), "{tried:?}");
    assert_eq!(root.0, 200);
}

#[test]
fn hidden_rows_are_reported_to_callers_with_a_token() {
    let mut stage = Stage::new("key \"app/a\" { policy = \"read\" }");
    stage.ask("root", "PUT /v1/kv/app/b", "");
    let mut get = |token: &str| {
        let get = format!("GET /v1/kv/app/?keys HTTP/1.1\r\nX-Consul-Token: {token}\r\n\r\n");
        stage.world.bytes(stage.conn, get.as_bytes());
        let response = heard(&mut stage.world, stage.conn);
        (response.contains("X-Consul-Results-Filtered-By-Acls: true"), parse(&response).1)
    };
    assert_eq!(get(TRIED), (true, r#"["app/a"]"#.into()));
    assert_eq!(get("root"), (false, r#"["app/a","app/b"]"#.into()));
    assert_eq!(get(""), (false, "".into()));
    assert_eq!(get("no such token").1, NO_TOKEN);
}

#[test]
fn secrets_are_hidden_from_callers_who_may_not_write_acls() {
    for rules in [all_but(On::Acl, "write"), all_but(On::Nothing, "read")] {
        for route in ROUTES {
            let (_, answer) = Stage::play_raw(&rules, route);
            assert!(!answer.contains(OTHER), "{} {}: {answer}", route.method, route.path);
        }
    }
}

/// All values named `Token` in a list or an object.
fn tokens(body: &str) -> Vec<String> {
    let found: serde_json::Value = serde_json::from_str(body).unwrap_or_else(|_| panic!("no JSON: {body}"));
    let all = found.as_array().cloned().unwrap_or_else(|| vec![found["Query"].clone()]);
    all.iter().map(|query| query["Token"].as_str().unwrap().into()).collect()
}

/// Regression: a prepared query's token, often a management token, was shown to all callers who could read the query.
#[test]
fn the_token_of_a_prepared_query_is_shown_to_callers_who_may_write_acls() {
    let mut stage = Stage::new("query_prefix \"\" { policy = \"read\" }");
    let id = stage.made["query"].clone();
    assert_eq!(stage.ask("root", "POST /v1/query", &with_token("own", TRIED)).0, 200);
    for (path, all) in [
        ("/v1/query".into(), vec![TRIED, OTHER]),
        (format!("/v1/query/{id}"), vec![OTHER]),
        ("/v1/query/all/explain".into(), vec![OTHER]),
        ("/v1/query/own/explain".into(), vec![TRIED]),
    ] {
        let mut get = |token: &str| {
            let mut found = tokens(&stage.ask(token, &format!("GET {path}"), "").1);
            found.sort();
            found
        };
        assert_eq!(get("root"), all, "{path}");
        assert_eq!(get(TRIED), vec!["<hidden>"; all.len()], "{path}");
    }

    // Both callers block on the same query.
    let conns = [(2, TRIED), (3, "root")].map(|(slot, token)| {
        let conn = connect(&mut stage.world, slot);
        let mut get = |query: &str| {
            let get = format!("GET /v1/query/{id}{query} HTTP/1.1\r\nX-Consul-Token: {token}\r\n\r\n");
            stage.world.bytes(conn, get.as_bytes());
            heard(&mut stage.world, conn)
        };
        let (_, _, index) = parse(&get(""));
        assert_eq!(get(&format!("?index={index}")), "");
        conn
    });
    let other = with_token("all", "33333333-3333-3333-3333-333333333333");
    assert_eq!(stage.ask("root", &format!("PUT /v1/query/{id}"), &other).0, 200);
    let found = conns.map(|conn| tokens(&parse(&heard(&mut stage.world, conn)).1).concat());
    assert_eq!(found, ["<hidden>", "33333333-3333-3333-3333-333333333333"]);
}

#[test]
fn a_prepared_query_without_a_name_is_known_by_its_id_alone() {
    let mut stage = Stage::new("query \"web\" { policy = \"write\" }");
    let session = stage.made["session"].clone();
    let query = format!(r#"{{"Session":"{session}","Token":"{OTHER}","Service":{{"Service":"web"}}}}"#);
    let (_, made) = stage.ask("root", "POST /v1/query", &query);
    let id = made.split('"').nth(3).unwrap();
    assert_eq!(stage.ask(TRIED, "GET /v1/query", "").1, "[]");
    assert_eq!(tokens(&stage.ask(TRIED, &format!("GET /v1/query/{id}"), "").1), ["<hidden>"]);
    assert_eq!(stage.ask(TRIED, &format!("GET /v1/query/{id}/explain"), "").0, 403);
    // A template without a name would match all names.
    let template = r#"{"Template":{"Type":"name_prefix_match","Regexp":"^x"},"Service":{"Service":"web"}}"#;
    let built = pattern::built();
    assert_eq!(stage.ask(TRIED, "POST /v1/query", template).0, 403);
    assert_eq!(pattern::built(), built, "no work is done for callers without the right");
    assert_eq!(stage.ask("root", "POST /v1/query", template).0, 200);
}

#[test]
fn an_alias_check_does_not_quote_a_protected_check() {
    let mut stage = Stage::new(r#"service "mine" { policy = "write" }"#);
    assert_eq!(stage.ask("root", "PUT /v1/agent/check/fail/service:web?note=confidential", "").0, 200);
    let service = r#"{"Name":"mine","Check":{"AliasService":"web"}}"#;
    assert_eq!(stage.ask(TRIED, "PUT /v1/agent/service/register", service).0, 200);
    let mut responses = (0..10).map(|_| stage.ask(TRIED, "GET /v1/agent/checks", "").1);
    let checks = responses.find(|checks| checks.contains("failing")).expect("the alias mirrors the failure");
    assert!(!checks.contains("confidential"), "{checks}");
}
