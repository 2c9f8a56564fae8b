//! Tests the checks of workload files, and the effect of the flags.

use super::*;
use crate::plan::tests::plan;

const VALID: &str = r#"[keys.a]
count = 10

[[groups]]
clients = 4
rate = 30
operations = [
  { op = "get", weight = 3 },
  { op = "put" },
]

[[groups]]
clients = 2
interval_secs = 0.2
operations = [{ op = "list" }]
"#;

fn parse(text: &str, protocol: Protocol) -> Result<Mix> {
    MixFile { name: "w.toml".into(), text: text.into() }.parse_for(protocol)
}

#[track_caller]
fn assert_mistake(protocol: Protocol, right: &str, wrong: &str, expected: &str) {
    let error = parse(&VALID.replacen(right, wrong, 1), protocol).expect_err(wrong);
    let error = format!("{error:#}");
    assert!(error.starts_with("w.toml") && error.contains(expected), "{wrong}: {error}");
}

#[test]
fn a_mistake_is_reported_with_its_line() {
    for (right, wrong, expected) in [
        ("weight", "wieght", "line 8"),
        ("\"put\"", "\"set\"", "unknown variant `set`, expected one of `get`"),
        ("count = 10", "value_size = '9-1'", "not a size in bytes"),
        ("count = 10", "count = 0", ":8: [keys.a] has no keys to choose from; set its `count`"),
        ("count = 10", "path = 'a//b'", ":2: a path consists of"),
        ("count = 10", "directories = 0", ":2: `directories` must be between 1 and"),
        ("clients = 2", "clients = 0", ":13: `clients` must be between 1 and"),
        ("rate = 30", "rate = nan", ":6: `rate` must be between"),
        ("rate = 30", "connections = 5", ":6: `connections` must be between 1 and 4"),
        ("rate = 30", "", ":4: another group has a rate"),
        ("weight = 3", "weight = -3", ":8: `weight` must be between"),
        ("weight = 3", "keys = 'b'", ":8: there is no table [keys.b]; use one of [\"a\"]"),
        ("weight = 3", "leased = true", ":8: `get` has no option `leased`"),
        ("\"put\"", "\"renew\"", ":9: `renew` needs a lease"),
        ("\"put\"", "\"multi\"", ":9: `multi` needs `steps`"),
        ("[keys.a]", "[keys.b]\n[keys.a]", ":9: `keys` is missing"),
        ("[{ op = \"list\" }]", "[]", ":15: this group does nothing"),
    ] {
        assert_mistake(Protocol::Etcd, right, wrong, expected);
    }
}

#[test]
fn what_a_protocol_lacks_is_reported_with_the_protocols_that_have_it() {
    use Protocol::{Consul, Dns, Etcd, Native, Zk};

    let register =
        ":9: the target etcd does not support the operation `register`; use --target consul";
    for (protocol, right, wrong, expected) in [
        (Etcd, "\"put\"", "\"register\"", register),
        (Consul, "\"list\"", "\"list\", limit = 5", ":15: the target consul does not support"),
        (Zk, "\"put\"", "\"multi\", steps = [{ op = 'get' }, { op = 'put' }]", "in one `multi`"),
        (Consul, "rate = 30", "rate = 30\nwatch = {}", ":7: a watch occupies its connection"),
        (Native, "rate = 30", "rate = 30\nlease = { ttl_secs = 5, max_keys = 9 }", "shared leases"),
        (Etcd, "count = 10", "value_size = 70000", ":2: loadgen sends etcd at most 60000 bytes"),
        (Dns, "", "", "does not support a workload file"),
    ] {
        assert_mistake(protocol, right, wrong, expected);
    }
}

#[test]
fn groups_share_a_rate_by_their_own_rates_or_by_their_clients() {
    let shares = |mix: &Mix| Vec::from_iter(mix.groups.iter().map(|group| mix.share_of(group)));
    let paced = parse(VALID, Protocol::Zk).unwrap();
    assert_eq!((paced.rate(), shares(&paced)), (40.0, vec![0.75, 0.25]));

    let text = VALID.replace("rate = 30", "").replace("interval_secs = 0.2", "");
    let unpaced = parse(&text, Protocol::Zk).unwrap();
    assert_eq!((unpaced.rate(), shares(&unpaced)), (0.0, vec![4.0 / 6.0, 2.0 / 6.0]));
}

#[test]
fn flags_change_the_mix() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("w.toml");
    std::fs::write(&path, VALID).unwrap();
    let plan = |flags: &str| plan(&format!("--workload {} {flags}", path.display()));
    let json = |flags: &str| serde_json::json!(plan(flags).unwrap());

    let resized = json("--clients 12 --connections 3 --value-size 5-9");
    assert_eq!(resized["workload"], "w.toml");
    assert_eq!(resized["mix"]["groups"][0]["clients"], 8);
    assert_eq!(resized["mix"]["groups"][1]["connections"], 1);
    assert_eq!(resized["mix"]["keys"]["a"]["value_size"], "5-9");
    assert_eq!(resized["rate"], 50.0, "only the group with an interval sends more");
    assert_eq!(json("--rate 7")["rate"], 7.0);
    assert_eq!(json("--reads 20")["reads"], 40.0, "the second group only reads");

    for (flags, expected) in [
        ("--clients 1", "between 2 and"),
        ("--read-mode local", "set `stale` in the file"),
        ("--check", "--check supports only"),
    ] {
        assert!(plan(flags).unwrap_err().to_string().contains(expected), "{flags}");
    }
}

#[test]
fn each_built_in_file_is_listed_and_runs_on_some_protocol() {
    let dir = concat!(env!("CARGO_MANIFEST_DIR"), "/workloads");
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_stem().unwrap().to_str().unwrap();
        let file = crate::plan::catalogue::file(name).unwrap().expect("a file");

        let mix = file.parse_for(Protocol::Etcd).or_else(|_| file.parse_for(Protocol::Consul));
        assert!(!mix.unwrap().description.is_empty(), "{name}");
    }
}
