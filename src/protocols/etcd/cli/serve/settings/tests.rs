//! Tests the conversion of combinations of etcd's flags that are used in practice.

use quorate_api::Protocols;
use quorate_native::Native;

use super::*;
use crate::serve::{apply_settings, raw_settings};
use quorate_cli::error;

const PEER_TLS: [&str; 2] = [
    "--initial-advertise-peer-urls=https://localhost:2380",
    "--listen-peer-urls=https://127.0.0.1:2380",
];

#[track_caller]
fn assert_rejected(flags: &[&str], expected: &str) {
    let Err(error) = build_plan(flags) else { panic!("{flags:?} was accepted") };
    assert!(error.contains(expected), "{flags:?}: {error}");
}

fn registry() -> Registry {
    Registry::new(Protocols::new().with::<Native>().with::<Etcd>())
}

fn build_plan(flags: &[&str]) -> Result<StartupPlan, String> {
    build_plan_with(flags, RawConfig::new(&registry()))
}

fn build_plan_with(flags: &[&str], extra_args: RawConfig) -> Result<StartupPlan, String> {
    let args: Vec<String> = flags.iter().map(|flag| flag.to_string()).collect();
    let plan = || {
        apply_settings(raw_settings::read(&args, &[], |_| unreachable!())?)?
            .0
            .into_plan(&registry(), extra_args)
    };
    plan().map_err(error::message)
}

#[test]
fn the_default_is_one_node_on_loopback() {
    let plan = build_plan(&[]).unwrap();
    let config = &plan.config;
    assert_eq!((config.node, config.data_dir.to_str()), (NodeId(1), Some("default.etcd")));
    assert_eq!(config.members, [(NodeId(1), "localhost:2380".to_owned())]);
    let listen = [(etcd::CLIENT_PLAIN_LISTENER, 2379), (Listener::PEERS, 2380)];
    assert_eq!(
        config.listen,
        listen.map(|(door, port)| (door, SocketAddr::from(([127, 0, 0, 1], port))))
    );
    assert!(config.admin.is_none() && config.host_tls.is_none());
    assert_eq!(config.protocols.get::<Native>().kv.auto_compact_limit, None);
    assert_eq!(
        config.protocols.get::<Etcd>().client_urls.as_deref(),
        Some("http://localhost:2379")
    );
    assert!(plan.warnings.is_empty() && plan.peer_urls.is_empty() && !plan.is_joining);
}

#[test]
fn all_founders_derive_the_same_cluster() {
    let member_lists = [
        "b=http://b.example:2380,a=http://10.0.0.1:2380",
        "a=http://10.0.0.1:2380,b=http://b.example:2380",
    ];
    let plan_for = |name: &str, url: &str, cluster: &str| {
        let name = format!("--name={name}");
        let cluster = format!("--initial-cluster={cluster}");
        build_plan(&[&name, &format!("--initial-advertise-peer-urls={url}"), &cluster]).unwrap()
    };
    let first_plan = plan_for("a", "http://10.0.0.1:2380", member_lists[0]);
    let second_plan = plan_for("b", "http://b.example:2380", member_lists[1]);
    assert_eq!((first_plan.config.node, second_plan.config.node), (NodeId(1), NodeId(2)));
    assert_eq!(
        (&first_plan.config.members, first_plan.config.cluster),
        (&second_plan.config.members, second_plan.config.cluster)
    );
    assert_eq!(first_plan.config.members[1].1, "b.example:2380");
    assert_eq!(second_plan.peer_urls, ["http://10.0.0.1:2380".parse().unwrap()]);
}

#[test]
fn each_url_determines_whether_its_port_uses_tls() {
    let flags = [
        "--listen-client-urls=https://127.0.0.1:1,http://127.0.0.1:2",
        "--advertise-client-urls=https://127.0.0.1:1,https://a.example:1",
        "--cert-file=c",
        "--key-file=k",
        "--listen-metrics-urls=http://127.0.0.1:3,https://127.0.0.1:4",
    ];
    let config = build_plan(&flags).unwrap().config;
    let doors: Vec<Listener> = config.listen.iter().map(|(door, _)| *door).collect();
    let client_listeners = [etcd::CLIENT_LISTENER, etcd::CLIENT_PLAIN_LISTENER];
    let other_listeners = [etcd::METRICS_PLAIN_LISTENER, etcd::METRICS_LISTENER, Listener::PEERS];
    assert_eq!(doors, [&client_listeners[..], &other_listeners].concat());
    assert_eq!(
        config.protocols.get::<Etcd>().client_urls.as_deref(),
        Some("https://127.0.0.1:1,https://a.example:1")
    );
    let clients = config.host_tls.unwrap().clients.unwrap();
    assert_eq!((clients.cert.to_str(), clients.ca), (Some("c"), None));
}

#[test]
fn quorate_settings_come_from_a_separate_file() {
    let extra_args = RawConfig::from_toml(
        &registry(),
        "admin = '127.0.0.1:9'\nnative = '127.0.0.1:8'\nelection-timeout-ms = 700",
    )
    .unwrap();
    let config = build_plan_with(&["--election-timeout=2000"], extra_args).unwrap().config;
    assert_eq!(config.admin.unwrap().port(), 9);
    assert_eq!(config.listen[0], (quorate_native::door::LISTENER, "127.0.0.1:8".parse().unwrap()));
    assert_eq!(config.election_timeout, Nanos::from_millis(2000), "etcd's flag wins");
}

#[test]
fn invalid_or_unsafe_settings_are_rejected_by_name() {
    for (flags, expected) in [
        (&["--listen-client-urls=http://127.0.0.1:1"][..], "--advertise-client-urls is required"),
        (&["--initial-cluster=a=http://a:1"], "couldn't find local name \"default\""),
        (&["--initial-cluster=default=http://a:1"], "--initial-advertise-peer-urls"),
        (&["--listen-peer-urls=http://a.example:1"], "expected IP"),
        (&["--listen-peer-urls=https://127.0.0.1:2380"], "is advertised as"),
        (&["--listen-metrics-urls=https://127.0.0.1:1"], "--cert-file is missing"),
        (&["--initial-cluster-state=odd"], "neither new nor existing"),
        (&["--heartbeat-interval=x"], "not a number"),
        (&["--unsafe-no-fsync"], "--unsafe-no-fsync is not supported"),
        (&["--listen-peer-urls=unix://a:1"], "cannot use Unix sockets"),
        (&["--discovery-srv=example"], "--initial-cluster"),
        (&["--self-signed-cert-validity=0"], "not a number of years"),
    ] {
        assert_rejected(flags, expected);
    }
    assert!(
        build_plan(&["--unsafe-no-fsync=false", "--host-whitelist=*"]).is_ok(),
        "these values change nothing"
    );
    let files = ["--peer-cert-file=c", "--peer-key-file=k"];
    assert_rejected(&[PEER_TLS, files].concat(), "--peer-trusted-ca-file is missing");
    // Flags that restrict access are never ignored.
    for flag in ["--peer-cert-allowed-cn=a", "--peer-client-cert-auth"] {
        assert_rejected(&[PEER_TLS, ["--peer-auto-tls", flag]].concat(), "--peer-trusted-ca-file");
    }
    let conflicting_flags =
        ["--peer-trusted-ca-file=a", "--peer-cert-allowed-cn=a", "--peer-cert-allowed-hostname=b"];
    assert_rejected(&[&PEER_TLS[..], &files, &conflicting_flags].concat(), "exclude each other");
}

#[test]
fn certificates_are_restricted_by_name_or_generated() {
    let files = [
        "--peer-cert-file=c",
        "--peer-key-file=k",
        "--peer-trusted-ca-file=a",
        "--peer-crl-file=l",
    ];
    let plan = build_plan(
        &[&PEER_TLS[..], &files, &["--peer-cert-allowed-cn=x,y", "--peer-auto-tls"]].concat(),
    )
    .unwrap();
    let peers = plan.config.host_tls.unwrap().peers.unwrap();
    assert_eq!(peers.allowed_names, AllowedNames::CommonNames(vec!["x".into(), "y".into()]));
    assert!(
        peers.crl.is_some() && plan.certs_to_generate.is_empty(),
        "explicit files take precedence"
    );

    let plan = build_plan(
        &[&PEER_TLS[..], &["--peer-auto-tls", "--data-dir=d", "--self-signed-cert-validity=3"]]
            .concat(),
    )
    .unwrap();
    let [(options, hosts, 3)] = &plan.certs_to_generate[..] else {
        panic!("{:?}", plan.certs_to_generate)
    };
    assert_eq!((options.cert.to_str(), &options.ca), (Some("d/fixtures/peer/cert.pem"), &None));
    assert_eq!(hosts[..], ["127.0.0.1", "localhost"]);
}

#[test]
fn key_limits_match_etcd() {
    let policy_for = |flags: &[&str]| {
        build_plan(flags).map(|plan| plan.config.protocols.get::<Etcd>().storage_policy.unwrap())
    };
    let defaults = StoragePolicy { quota: 2 << 30, retention: Retention::All, member: 0 };
    assert_eq!(policy_for(&[]), Ok(defaults));
    assert_eq!(policy_for(&["--quota-backend-bytes=0"]), Ok(defaults));
    assert_eq!(
        policy_for(&["--quota-backend-bytes=-1"]),
        Ok(StoragePolicy { quota: 0, ..defaults })
    );
    let retention_for = |retention: &str, mode: &str| {
        let flags = [
            format!("--auto-compaction-retention={retention}"),
            format!("--auto-compaction-mode={mode}"),
        ];
        policy_for(&flags.each_ref().map(String::as_str)).map(|policy| policy.retention)
    };
    assert_eq!(retention_for("1", "periodic"), Ok(Retention::Period(3_600_000_000_000)));
    assert_eq!(retention_for("5m", "periodic"), Ok(Retention::Period(300_000_000_000)));
    assert_eq!(retention_for("1000", "revision"), Ok(Retention::Revisions(1000)));
    assert!(retention_for("5m", "revision").is_err() && retention_for("x", "periodic").is_err());
}
