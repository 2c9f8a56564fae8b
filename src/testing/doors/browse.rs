//! Tests the dashboard's data pages of all protocols.

use quorate_all_protocols::protocols;
use quorate_api::browse::{Browser, ROWS_MAX, StateView};
use quorate_api::{ApplyContext, ApplyResult, Effects, Machine, core};
use quorate_base::meter::Meter;
use quorate_consul::realm::acl::AclKind;
use quorate_consul::realm::ops::{Op as CatalogOp, Verb, WRITE};
use quorate_consul::realm::permissions::Caller;
use quorate_consul::realm::{Catalog, records};
use quorate_kv::Kv;
use quorate_kv::ops::{self, AuthOp, Op, Put};
use quorate_tables::{Command, Envelope, RealmId};
use quorate_zookeeper::realm::Tree;
use quorate_zookeeper::realm::acl::{self, AuthIdSet};
use quorate_zookeeper::realm::jute::Write as _;
use quorate_zookeeper::realm::ops::{kind, op};
use serde_json::Value;

/// Creates a state machine at the oldest feature level that this release supports.
fn new_machine() -> Machine {
    let mut machine = Machine::new(&quorate_all_protocols::realms());
    apply_as(
        &mut machine,
        RealmId::CORE,
        core::RAISE_LEVEL,
        0,
        &quorate_api::level::OLDEST_LEVEL.to_le_bytes(),
    );
    machine
}

fn apply_kv(machine: &mut Machine, op: Op) {
    apply_as(machine, Kv::ID, ops::WRITE, 0, &op.encode());
}

/// Applies one catalog command, which registers the node `n1` and then runs the operations that
/// `write` appends.
fn apply_catalog(machine: &mut Machine, write: impl FnOnce(&mut Vec<u8>)) {
    let mut payload = vec![0];
    Caller::write(None, &mut payload);
    let node = records::Node { name: "n1", address: "10.0.0.1", ..Default::default() };
    CatalogOp::Node(Verb::Set, node).write(&mut payload);
    write(&mut payload);
    apply_as(machine, Catalog::ID, WRITE, 0, &payload);
}

/// Applies a command on behalf of a session and returns the reply.
fn apply_as(
    machine: &mut Machine,
    realm: RealmId,
    kind: u8,
    session: u64,
    payload: &[u8],
) -> Vec<u8> {
    let envelope = Envelope { realm, kind, session, ..Envelope::default() };
    let command = Command { envelope, payload };
    let mut effects = Effects::new(true);
    while machine.apply(&ApplyContext::default(), &command, true, &mut effects, &Meter::unlimited())
        != Ok(ApplyResult::Done)
    {}
    effects.reply
}

/// Requests the view for a page, and calls `Browser::observe` until the view is ready.
fn take_view(browser: &Browser, machine: &Machine, page: &str) -> StateView {
    let mut request_id = browser.request_view(page);
    loop {
        browser.observe(machine);
        if let Some(view) = browser.take_view(page, &mut request_id) {
            return view;
        }
    }
}

fn render_page(browser: &Browser, machine: &Machine, page: &str, query: &str) -> Value {
    take_view(browser, machine, page).render(page, query).unwrap().unwrap_or_default()
}

/// Follows the cursors through all pages of the list `name`, and returns the value of `field` in
/// each row.
fn collect_rows(view: &StateView, name: &str, target: &str, field: &str) -> Vec<String> {
    let mut rows = Vec::new();
    let mut after = String::new();
    loop {
        let page = view.render(name, &format!("at={target}&after={after}")).unwrap().unwrap();
        let page_rows = page["rows"].as_array().unwrap();
        assert!(
            page_rows.len() <= ROWS_MAX && !(page_rows.is_empty() && rows.is_empty()),
            "{name}: {page}"
        );
        rows.extend(page_rows.iter().map(|item| item[field].as_str().unwrap().to_owned()));
        let Some(next) = page["next"].as_str() else { return rows };
        after = next.chars().map(|c| format!("%{:02x}", c as u32)).collect();
    }
}

#[test]
fn a_page_of_long_keys_has_fewer_rows() {
    let mut machine = new_machine();
    for index in 0..100 {
        let key = format!("{index:03}{}", "k".repeat(15_000)).into_bytes();
        apply_kv(&mut machine, Op::Put(Put { key, ..Put::default() }));
    }

    let view = take_view(&protocols().browser(), &machine, "keys");
    let page = view.render("keys", "").unwrap().unwrap();
    assert!(page["rows"].as_array().unwrap().len() < 20);
    assert_eq!(collect_rows(&view, "keys", "", "key").len(), 100);
}

#[test]
fn pagination_visits_every_item_once() {
    let mut machine = new_machine();
    for index in 0..2 * ROWS_MAX + 50 {
        let key =
            if index == 7 { b"k/\xff\0".to_vec() } else { format!("k/{index:04}").into_bytes() };
        apply_kv(
            &mut machine,
            Op::Put(Put { key, value: index.to_string().into(), ..Put::default() }),
        );
    }
    apply_catalog(&mut machine, |payload| {
        for index in 0..ROWS_MAX + 10 {
            let id = format!("{index:04}");
            let name = format!("Web-{:03}", index / 2);
            let key = format!("a/{index:04}");
            let service =
                records::Service { id: &id, name: &name, tags: "[]", ..Default::default() };
            CatalogOp::Service(Verb::Set, "n1", service).write(payload);
            CatalogOp::Key(Verb::Set, key.as_bytes(), Default::default()).write(payload);
        }
    });
    let browser = protocols().browser();
    let mut request_id = browser.request_view("");
    assert!(browser.take_view("", &mut request_id).is_none(), "no view has been captured yet");
    browser.observe(&machine);
    let view = browser.take_view("", &mut request_id).unwrap();
    assert!(browser.take_view("", &mut request_id).is_none(), "a second caller needs a new view");
    browser.observe(&machine);
    assert!(browser.take_view("", &mut request_id).is_some());

    let keys = collect_rows(&view, "keys", "k/", "key");
    assert_eq!(
        (keys.len(), &keys[0][..], &keys[2 * ROWS_MAX + 49][..]),
        (2 * ROWS_MAX + 50, "k/0000", "k/\u{ff}\0")
    );
    assert!(keys.is_sorted() && collect_rows(&view, "keys", "k/01", "key").len() == 100);
    let item = view.render("key", "at=k%2f%FF%00").unwrap().unwrap();
    assert_eq!((item["value"]["bytes"].as_str(), item["version"].as_u64()), (Some("7"), Some(1)));
    assert!(
        view.render("key", "at=nosuch").unwrap().is_none()
            && view.render("nosuch", "").unwrap().is_none()
    );
    assert!(view.render("key", "at=%f").unwrap().is_none());
    assert_eq!(collect_rows(&view, "entries", "a", "key").len(), ROWS_MAX + 10);
    let services = collect_rows(&view, "services", "", "name");
    assert_eq!((services.len(), &services[0][..]), (ROWS_MAX / 2 + 5, "Web-000"));
    assert_eq!(collect_rows(&view, "services", "WEB-00", "name").len(), 10);
    assert_eq!(collect_rows(&view, "service", "web-003", "id"), ["0006", "0007"]);
    assert_eq!(collect_rows(&view, "znodes", "/", "name"), ["zookeeper"]);
    assert_eq!(collect_rows(&view, "znodes", "/zookeeper", "name"), ["config", "quota"]);
    assert_eq!(view.render("znode", "at=/zookeeper").unwrap().unwrap()["stat"][10][1], "2");
    assert!(view.render("znodes", "at=/nosuch").unwrap().is_none());
}

fn create_znode(machine: &mut Machine, session: u64, path: &str, flags: i32) {
    let mut payload = AuthIdSet::default().bytes().to_vec();
    payload.put_bytes(path.as_bytes());
    payload.put_bytes(b"");
    payload.extend_from_slice(acl::OPEN);
    payload.put_i32(flags);
    let reply = apply_as(machine, Tree::ID, op::CREATE as u8, session, &payload);
    assert_eq!(reply[8..12], [0; 4], "cannot create {path}");
}

const EPHEMERAL: i32 = 1;
const EPHEMERAL_SEQUENTIAL: i32 = 3;

/// The named fields of each row of a page.
fn rows<const N: usize>(page: &Value, names: [&str; N]) -> Vec<[String; N]> {
    let to_text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    page["rows"]
        .as_array()
        .unwrap()
        .iter()
        .map(|row| names.map(|name| to_text(&row[name])))
        .collect()
}

#[test]
fn sessions_leases_and_locks_are_listed_by_size_and_can_be_closed() {
    let mut machine = new_machine();
    let browser = protocols().browser();
    let mut open_session = || {
        let timeout = 9_000i32.to_be_bytes();
        let reply = apply_as(&mut machine, Tree::ID, kind::OPEN_SESSION, 0, &timeout);
        u64::from_be_bytes(reply[12..20].try_into().unwrap())
    };
    let [idle_session, first_session, second_session] =
        [open_session(), open_session(), open_session()];
    create_znode(&mut machine, idle_session, "/jobs", 0);
    create_znode(&mut machine, first_session, "/jobs/a-lock-", EPHEMERAL_SEQUENTIAL);
    create_znode(&mut machine, second_session, "/jobs/b-lock-", EPHEMERAL_SEQUENTIAL);
    // Create more znodes than one turn can scan, so that the scan must resume.
    (0..2_500).for_each(|index| {
        create_znode(&mut machine, second_session, &format!("/own-{index}"), EPHEMERAL)
    });
    for lease in [0x1f, 0x2f] {
        apply_kv(&mut machine, Op::Grant(ops::Grant { lease, ttl_s: 60 }));
    }
    for (key, lease) in [("jobs/1f", 0x1f), ("jobs/2f", 0x2f), ("other", 0x2f)] {
        apply_kv(&mut machine, Op::Put(Put { key: key.into(), lease, ..Put::default() }));
    }
    let session = records::Session { node: "n1", ..Default::default() };
    apply_catalog(&mut machine, |payload| {
        CatalogOp::CreateSession([7; 16], session).write(payload)
    });

    let to_hex = |id: u64| format!("{id:x}");
    let page = render_page(&browser, &machine, "sessions", "");
    let expected = [
        [to_hex(second_session), "2501".into()],
        [to_hex(first_session), "1".into()],
        [to_hex(idle_session), "0".into()],
    ];
    assert_eq!(rows(&page, ["id", "ephemerals"]), expected);
    let page = render_page(&browser, &machine, "leases", "");
    assert_eq!(rows(&page, ["id", "keys"]), [["2f", "2"], ["1f", "1"]]);
    let page = render_page(&browser, &machine, "locks", "");
    let expected = [["znodes", "/jobs", &to_hex(first_session), "1"], ["keys", "jobs", "1f", "1"]];
    assert_eq!(rows(&page, ["kind", "name", "holder", "waiting"]), expected);
    let page = render_page(&browser, &machine, "znodes-queue", "at=/jobs");
    assert_eq!(rows(&page, ["id"]), [[to_hex(first_session)], [to_hex(second_session)]]);
    let page = render_page(&browser, &machine, "keys-queue", "at=jobs");
    assert_eq!(rows(&page, ["id"]), [["1f"], ["2f"]]);

    let uuid = "07070707-0707-0707-0707-070707070707";
    for session_ref in [
        browser.parse_session(&to_hex(first_session)),
        browser.parse_lease("1f"),
        browser.parse_session(uuid),
    ] {
        let session_ref = session_ref.unwrap();
        assert!(take_view(&browser, &machine, "").contains(&session_ref), "{session_ref}");
        let (header, payload) = session_ref.close_command();
        apply_as(&mut machine, header.realm, header.kind, header.session, &payload);
        assert!(!take_view(&browser, &machine, "").contains(&session_ref), "{session_ref}");
    }
    let page = render_page(&browser, &machine, "locks", "");
    assert_eq!(
        rows(&page, ["name", "holder"]),
        [["/jobs", &to_hex(second_session)], ["jobs", "2f"]]
    );
}

#[test]
fn the_readable_history_of_a_key_is_paginated() {
    let mut machine = Machine::new(&quorate_all_protocols::realms());
    let browser = protocols().browser();
    for value in (0..ROWS_MAX + 20).map(|index| index.to_string().into()) {
        apply_kv(&mut machine, Op::Put(Put { key: b"k".to_vec(), value, ..Put::default() }));
    }
    apply_kv(
        &mut machine,
        Op::Delete(ops::Delete { key: b"k".to_vec(), ..ops::Delete::default() }),
    );
    let page = render_page(&browser, &machine, "history", "at=k");
    // The first write has revision 2, so the deletion after `ROWS_MAX + 20` puts has this revision.
    let newest_revision = ROWS_MAX + 22;
    let versions = rows(&page, ["revision", "put"]);
    assert_eq!(
        (versions.len(), &versions[0]),
        (ROWS_MAX, &[newest_revision.to_string(), "null".into()])
    );
    assert!(versions[1][1].contains(&format!("\"version\":{}", ROWS_MAX + 20)), "{versions:?}");
    let next_query = format!("at=k&after={}", page["next"].as_str().unwrap());
    let second_page = render_page(&browser, &machine, "history", &next_query);
    let versions = rows(&second_page, ["revision"]);
    assert_eq!(
        (versions.len(), &versions[20][0][..], &second_page["next"]),
        (21, "2", &Value::Null)
    );
    let old_version = render_page(&browser, &machine, "key", "at=k&revision=9");
    assert_eq!(
        (old_version["value"]["bytes"].as_str(), old_version["modified"].as_u64()),
        (Some("7"), Some(9))
    );
    assert_eq!(render_page(&browser, &machine, "key", "at=k"), Value::Null, "the key is deleted");

    apply_kv(&mut machine, Op::Compact { revision: 100 });
    let history = render_page(&browser, &machine, "history", "at=k");
    let versions = rows(&history, ["revision"]);
    assert_eq!(versions.last().unwrap()[0], "100", "earlier revisions are compacted");
    assert_eq!(render_page(&browser, &machine, "history", "at=nosuch"), Value::Null);
}

/// No page shows a password hash or a token's secret, because anyone who reads these could
/// impersonate their owner.
#[test]
fn passwords_and_tokens_are_never_shown() {
    let mut machine = new_machine();
    let browser = protocols().browser();
    let token = records::Grant { name: "SECRET-TOKEN", ..Default::default() };
    apply_catalog(&mut machine, |payload| {
        CatalogOp::Grant(Verb::Cas, AclKind::Token, [7; 16], token).write(payload)
    });
    let root = || b"root".to_vec();
    for op in [
        AuthOp::UserAdd { name: root(), hash: b"SECRET-PASSWORD".to_vec() },
        AuthOp::RoleAdd { name: root() },
        AuthOp::UserGrant { name: root(), role: root() },
        AuthOp::Enable { secret: *b"SECRET-KEY-THAT-SIGNS-ALL-TOKENS" },
    ] {
        apply_as(&mut machine, Kv::ID, ops::AUTH, 0, &op.encode());
    }
    for page in ["znode", "znodes", "keys", "sessions", "leases", "locks", "services", "entries"] {
        let text = render_page(&browser, &machine, page, "").to_string();
        assert!(!text.contains("SECRET"), "{page}: {text}");
    }
}

#[test]
fn a_page_shortens_the_checks_of_an_instance() {
    let mut machine = new_machine();
    let output = "x".repeat(1000);
    apply_catalog(&mut machine, |payload| {
        let service = records::Service { id: "web", name: "web", tags: "[]", ..Default::default() };
        CatalogOp::Service(Verb::Set, "n1", service).write(payload);
        for id in (0..50).map(|index| index.to_string()) {
            let check = records::Check {
                id: &id,
                status: "passing",
                output: &output,
                ..Default::default()
            };
            CatalogOp::Check(Verb::Set, "n1", check).write(payload);
        }
    });
    let page = render_page(&protocols().browser(), &machine, "service", "at=web");
    let checks = page["rows"][0]["checks"].as_array().unwrap();
    assert_eq!((checks.len(), checks[0]["output"].as_str()), (32, Some(&output[..256])));
}
