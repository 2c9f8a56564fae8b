use quorate_base::Nanos;
use quorate_realms::catalog::grants::Kind;
use quorate_realms::catalog::ops::{Op as Entry, Verb, WRITE};
use quorate_realms::catalog::rights::By;
use quorate_realms::catalog::{self, records};
use quorate_realms::kv::ops::{self, Act, Op, Put};
use quorate_realms::tree::acl::{self, OwnIds};
use quorate_realms::tree::jute::Write as _;
use quorate_realms::tree::ops::{kind, op};
use quorate_realms::{Applied, Effects, Machine, Stamp, core};
use quorate_state::{Command, Envelope, RealmId};

use super::*;
use crate::Standing;

fn apply(machine: &mut Machine, realm: RealmId, kind: u8, payload: &[u8]) {
    apply_by(machine, realm, kind, 0, payload);
}

/// Applies a command on behalf of a session and returns the reply.
fn apply_by(machine: &mut Machine, realm: RealmId, kind: u8, session: u64, payload: &[u8]) -> Vec<u8> {
    let envelope = Envelope { realm: realm as u8, kind, session, ..Envelope::default() };
    let (command, mut effects) = (Command { envelope, payload }, Effects::of(true));
    while machine.apply(&Stamp::default(), &command, true, &mut effects) != Ok(Applied::Done) {}
    effects.reply
}

/// Builds a page from the machine's current state.
fn shown(browser: &Browser, machine: &Machine, page: &str, query: &str) -> Value {
    let mut asked = browser.ask(page);
    loop {
        see(browser, machine);
        if let Some(picture) = browser.take(page, &mut asked) {
            return picture.show(page, query).unwrap_or_default();
        }
    }
}

fn see(browser: &Browser, machine: &Machine) {
    let standing = Standing::default();
    browser.see(&Seen { now: Nanos(0), standing: &standing, machine });
}

/// Collects the rows of all pages of a list by following the cursors.
fn all(picture: &Picture, name: &str, at: &str, row: &str) -> Vec<String> {
    let (mut rows, mut after) = (Vec::new(), String::new());
    loop {
        let page = picture.show(name, &format!("at={at}&after={after}")).unwrap();
        let some = page["rows"].as_array().unwrap();
        assert!(some.len() <= ROWS && !(some.is_empty() && rows.is_empty()), "{name}: {page}");
        rows.extend(some.iter().map(|one| one[row].as_str().unwrap().to_owned()));
        let Some(next) = page["next"].as_str() else { return rows };
        after = next.chars().map(|letter| format!("%{:02x}", letter as u32)).collect();
    }
}

#[test]
fn pagination_visits_every_item_once() {
    let mut machine = Machine::new();
    apply(&mut machine, RealmId::Core, core::RAISE, &catalog::LEVEL.to_le_bytes());
    for nth in 0..2 * ROWS + 50 {
        let key = if nth == 7 { b"k/\xff\0".to_vec() } else { format!("k/{nth:04}").into_bytes() };
        let put = Put { key, value: nth.to_string().into(), ..Put::default() };
        apply(&mut machine, RealmId::Kv, ops::WRITE, &Op::Put(put).encode());
    }
    let mut payload = vec![0];
    By::write(None, &mut payload);
    let node = records::Node { name: "n1", address: "10.0.0.1", ..Default::default() };
    Entry::Node(Verb::Set, node).write(&mut payload);
    for nth in 0..ROWS + 10 {
        let (id, name, key) = (format!("{nth:04}"), format!("Web-{:03}", nth / 2), format!("a/{nth:04}"));
        let service = records::Service { id: &id, name: &name, tags: "[]", ..Default::default() };
        Entry::Service(Verb::Set, "n1", service).write(&mut payload);
        Entry::Key(Verb::Set, key.as_bytes(), Default::default()).write(&mut payload);
    }
    apply(&mut machine, RealmId::Catalog, WRITE, &payload);
    let browser = Browser::default();
    let mut asked = browser.ask("");
    assert!(browser.take("", &mut asked).is_none(), "the picture has not been made");
    see(&browser, &machine);
    let picture = browser.take("", &mut asked).unwrap();
    assert!(browser.take("", &mut asked).is_none(), "the second needs its own");
    see(&browser, &machine);
    assert!(browser.take("", &mut asked).is_some());

    let keys = all(&picture, "keys", "k/", "key");
    assert_eq!((keys.len(), &keys[0][..], &keys[2 * ROWS + 49][..]), (2 * ROWS + 50, "k/0000", "k/\u{ff}\0"));
    assert!(keys.is_sorted() && all(&picture, "keys", "k/01", "key").len() == 100);
    let one = picture.show("key", "at=k%2f%FF%00").unwrap();
    assert_eq!((one["value"]["bytes"].as_str(), one["version"].as_u64()), (Some("7"), Some(1)));
    assert!(picture.show("key", "at=nosuch").is_none() && picture.show("nosuch", "").is_none());
    assert!(picture.show("key", "at=%f").is_none());
    assert_eq!(all(&picture, "entries", "a", "key").len(), ROWS + 10);
    let services = all(&picture, "services", "", "name");
    assert_eq!((services.len(), &services[0][..]), (ROWS / 2 + 5, "Web-000"));
    assert_eq!(all(&picture, "services", "WEB-00", "name").len(), 10);
    assert_eq!(all(&picture, "service", "web-003", "id"), ["0006", "0007"]);
    assert_eq!(all(&picture, "znodes", "/", "name"), ["zookeeper"]);
    assert_eq!(all(&picture, "znodes", "/zookeeper", "name"), ["config", "quota"]);
    assert_eq!(picture.show("znode", "at=/zookeeper").unwrap()["stat"][10][1], "2");
    assert!(picture.show("znodes", "at=/nosuch").is_none());
}

fn create(machine: &mut Machine, session: u64, path: &str, flags: i32) {
    let mut payload = OwnIds::default().bytes().to_vec();
    payload.put_bytes(path.as_bytes());
    payload.put_bytes(b"");
    payload.extend_from_slice(acl::OPEN);
    payload.put_i32(flags);
    let reply = apply_by(machine, RealmId::Tree, op::CREATE as u8, session, &payload);
    assert_eq!(reply[8..12], [0; 4], "{path} is not made");
}

const EPHEMERAL: i32 = 1;
const IN_LINE: i32 = 3;

/// The named fields of each row of a page.
fn rows<const N: usize>(page: &Value, names: [&str; N]) -> Vec<[String; N]> {
    let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    page["rows"].as_array().unwrap().iter().map(|row| names.map(|name| text(&row[name]))).collect()
}

#[test]
fn the_largest_holders_are_listed_first_and_can_be_ended() {
    let (mut machine, browser) = (Machine::new(), Browser::default());
    apply(&mut machine, RealmId::Core, core::RAISE, &catalog::LEVEL.to_le_bytes());
    let mut open = || {
        let timeout = 9_000i32.to_be_bytes();
        let reply = apply_by(&mut machine, RealmId::Tree, kind::OPEN_SESSION, 0, &timeout);
        u64::from_be_bytes(reply[12..20].try_into().unwrap())
    };
    let [idle, first, second] = [open(), open(), open()];
    create(&mut machine, idle, "/jobs", 0);
    create(&mut machine, first, "/jobs/a-lock-", IN_LINE);
    create(&mut machine, second, "/jobs/b-lock-", IN_LINE);
    // More znodes than one turn scans.
    (0..2_500).for_each(|nth| create(&mut machine, second, &format!("/own-{nth}"), EPHEMERAL));
    for lease in [0x1f, 0x2f] {
        let grant = ops::Grant { lease, ttl_s: 60 };
        apply(&mut machine, RealmId::Kv, ops::WRITE, &Op::Grant(grant).encode());
    }
    for (key, lease) in [("jobs/1f", 0x1f), ("jobs/2f", 0x2f), ("other", 0x2f)] {
        let put = Put { key: key.into(), lease, ..Put::default() };
        apply(&mut machine, RealmId::Kv, ops::WRITE, &Op::Put(put).encode());
    }
    let mut payload = vec![0];
    By::write(None, &mut payload);
    Entry::Node(Verb::Set, records::Node { name: "n1", address: "10.0.0.1", ..Default::default() })
        .write(&mut payload);
    Entry::Open([7; 16], records::Session { node: "n1", ..Default::default() }).write(&mut payload);
    apply(&mut machine, RealmId::Catalog, WRITE, &payload);

    let hex = |id: u64| format!("{id:x}");
    let page = shown(&browser, &machine, "sessions", "");
    let wanted = [[hex(second), "2501".into()], [hex(first), "1".into()], [hex(idle), "0".into()]];
    assert_eq!(rows(&page, ["id", "ephemerals"]), wanted);
    let page = shown(&browser, &machine, "leases", "");
    assert_eq!(rows(&page, ["id", "keys"]), [["2f", "2"], ["1f", "1"]]);
    let page = shown(&browser, &machine, "locks", "");
    let wanted = [["znodes", "/jobs", &hex(first), "1"], ["keys", "jobs", "1f", "1"]];
    assert_eq!(rows(&page, ["of", "name", "holder", "waiting"]), wanted);
    let page = shown(&browser, &machine, "znodes-line", "at=/jobs");
    assert_eq!(rows(&page, ["id"]), [[hex(first)], [hex(second)]]);
    let page = shown(&browser, &machine, "keys-line", "at=jobs");
    assert_eq!(rows(&page, ["id"]), [["1f"], ["2f"]]);

    let uuid = "07070707-0707-0707-0707-070707070707";
    for mortal in [Mortal::session(&hex(first)), Mortal::lease("1f"), Mortal::session(uuid)] {
        let (mortal, mut asked) = (mortal.unwrap(), browser.ask(""));
        see(&browser, &machine);
        assert!(browser.take("", &mut asked).unwrap().has(&mortal), "{mortal}");
        let (write, payload) = mortal.end();
        apply_by(&mut machine, write.realm, write.kind, write.session, &payload);
        asked = browser.ask("");
        see(&browser, &machine);
        assert!(!browser.take("", &mut asked).unwrap().has(&mortal), "{mortal}");
    }
    let page = shown(&browser, &machine, "locks", "");
    assert_eq!(rows(&page, ["name", "holder"]), [["/jobs", &hex(second)], ["jobs", "2f"]]);
}

#[test]
fn the_readable_history_of_a_key_is_paginated() {
    let (mut machine, browser) = (Machine::new(), Browser::default());
    let mut put = |value: usize| {
        let put = Put { key: b"k".to_vec(), value: value.to_string().into(), ..Put::default() };
        apply(&mut machine, RealmId::Kv, ops::WRITE, &Op::Put(put).encode());
    };
    (0..ROWS + 20).for_each(&mut put);
    let delete = ops::Delete { key: b"k".to_vec(), ..ops::Delete::default() };
    apply(&mut machine, RealmId::Kv, ops::WRITE, &Op::Delete(delete).encode());
    let page = shown(&browser, &machine, "history", "at=k");
    // The first write has revision 2.
    let newest = ROWS + 22;
    let told = rows(&page, ["revision", "put"]);
    assert_eq!((told.len(), &told[0]), (ROWS, &[newest.to_string(), "null".into()]));
    assert!(told[1][1].contains(&format!("\"version\":{}", ROWS + 20)), "{told:?}");
    let next = format!("at=k&after={}", page["next"].as_str().unwrap());
    let rest = shown(&browser, &machine, "history", &next);
    let told = rows(&rest, ["revision"]);
    assert_eq!((told.len(), &told[20][0][..], &rest["next"]), (21, "2", &Value::Null));
    let old = shown(&browser, &machine, "key", "at=k&revision=9");
    assert_eq!((old["value"]["bytes"].as_str(), old["modified"].as_u64()), (Some("7"), Some(9)));
    assert_eq!(shown(&browser, &machine, "key", "at=k"), Value::Null, "it is deleted");

    apply(&mut machine, RealmId::Kv, ops::WRITE, &Op::Compact { revision: 100 }.encode());
    let all = shown(&browser, &machine, "history", "at=k");
    let told = rows(&all, ["revision"]);
    assert_eq!(told.last().unwrap()[0], "100", "earlier revisions are compacted");
    assert_eq!(shown(&browser, &machine, "history", "at=nosuch"), Value::Null);
}

/// A password hash or a token's secret lets its reader act as the owner, and no page needs them.
#[test]
fn passwords_and_tokens_are_never_shown() {
    let (mut machine, browser) = (Machine::new(), Browser::default());
    apply(&mut machine, RealmId::Core, core::RAISE, &catalog::LEVEL.to_le_bytes());
    let mut payload = vec![0];
    By::write(None, &mut payload);
    let token = records::Grant { name: "OF-A-TOKEN", ..Default::default() };
    Entry::Grant(Verb::Cas, Kind::Token, [7; 16], token).write(&mut payload);
    apply(&mut machine, RealmId::Catalog, WRITE, &payload);
    let root = || b"root".to_vec();
    for act in [
        Act::UserAdd { name: root(), hash: b"OF-A-PASSWORD".to_vec() },
        Act::RoleAdd { name: root() },
        Act::UserGrant { name: root(), role: root() },
        Act::Enable { secret: *b"OF-ALL-TOKENS-OF-ETCD'S-CLIENTS!" },
    ] {
        apply(&mut machine, RealmId::Kv, ops::AUTH, &act.encode());
    }
    for page in ["znode", "znodes", "keys", "sessions", "leases", "locks", "services", "entries"] {
        let shown = shown(&browser, &machine, page, "").to_string();
        assert!(!shown.contains("OF-A"), "{page}: {shown}");
    }
}

#[test]
fn a_page_shortens_the_checks_of_an_instance() {
    let (mut machine, mut payload, output) = (Machine::new(), vec![0], "x".repeat(1000));
    apply(&mut machine, RealmId::Core, core::RAISE, &catalog::LEVEL.to_le_bytes());
    By::write(None, &mut payload);
    Entry::Node(Verb::Set, records::Node { name: "n", address: "10.0.0.1", ..Default::default() })
        .write(&mut payload);
    let service = records::Service { id: "web", name: "web", tags: "[]", ..Default::default() };
    Entry::Service(Verb::Set, "n", service).write(&mut payload);
    for id in (0..50).map(|nth| nth.to_string()) {
        let check = records::Check { id: &id, status: "passing", output: &output, ..Default::default() };
        Entry::Check(Verb::Set, "n", check).write(&mut payload);
    }
    apply(&mut machine, RealmId::Catalog, WRITE, &payload);
    let page = shown(&Browser::default(), &machine, "service", "at=web");
    let checks = page["rows"][0]["checks"].as_array().unwrap();
    assert_eq!((checks.len(), checks[0]["output"].as_str()), (32, Some(&output[..256])));
}
