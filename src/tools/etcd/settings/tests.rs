//! Combinations of flags as they are used in practice.

use std::net::SocketAddr;

use super::*;

fn planned(flags: &[&str]) -> Result<Plan, String> {
    planned_with(flags, config::Args::default())
}

fn planned_with(flags: &[&str], more: config::Args) -> Result<Plan, String> {
    let args: Vec<String> = flags.iter().map(|flag| flag.to_string()).collect();
    let raw = crate::tools::etcd::raw_settings::read(&args, &[], |_| unreachable!())
        .map_err(|stop| format!("{stop:?}"))?;
    let (settings, _) = crate::tools::etcd::set(raw)?;
    settings.plan(more, 2)
}

#[test]
fn the_default_is_one_node_on_loopback() {
    let plan = planned(&[]).unwrap();
    let config = &plan.config;
    assert_eq!((config.node, config.data.to_str()), (NodeId(1), Some("default.etcd")));
    assert_eq!(config.members, [(NodeId(1), "localhost:2380".to_owned())]);
    let listen = [(etcd::CALLS_CLEAR, 2379), (Listener::PEERS, 2380)];
    assert_eq!(config.listen, listen.map(|(door, port)| (door, SocketAddr::from(([127, 0, 0, 1], port)))));
    assert!(config.admin.is_none() && config.by_host.is_none() && !config.kv_compacts);
    assert_eq!(config.doors.etcd.url.as_deref(), Some("http://localhost:2379"));
    assert!(plan.warnings.is_empty() && plan.others.is_empty() && !plan.joins);
}

#[test]
fn all_founders_derive_the_same_cluster() {
    let all =
        ["b=http://b.example:2380,a=http://10.0.0.1:2380", "a=http://10.0.0.1:2380,b=http://b.example:2380"];
    let of = |name: &str, url: &str, cluster: &str| {
        let flags = [
            format!("--name={name}"),
            format!("--initial-advertise-peer-urls={url}"),
            format!("--initial-cluster={cluster}"),
        ];
        planned(&flags.each_ref().map(String::as_str)).unwrap()
    };
    let a = of("a", "http://10.0.0.1:2380", all[0]);
    let b = of("b", "http://b.example:2380", all[1]);
    assert_eq!((a.config.node, b.config.node), (NodeId(1), NodeId(2)));
    assert_eq!((&a.config.members, a.config.cluster), (&b.config.members, b.config.cluster));
    assert_eq!(a.config.members[1].1, "b.example:2380");
    assert_eq!(b.others, ["http://10.0.0.1:2380".parse().unwrap()]);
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
    let config = planned(&flags).unwrap().config;
    let doors: Vec<Listener> = config.listen.iter().map(|(door, _)| *door).collect();
    assert_eq!(doors, [etcd::CALLS, etcd::CALLS_CLEAR, etcd::PAGES_CLEAR, etcd::PAGES, Listener::PEERS]);
    assert_eq!(config.doors.etcd.url.as_deref(), Some("https://127.0.0.1:1,https://a.example:1"));
    let clients = config.by_host.unwrap().clients.unwrap();
    assert_eq!((clients.cert.to_str(), clients.ca), (Some("c"), None));
}

#[test]
fn quorate_settings_come_from_a_separate_file() {
    let more =
        config::Args::from_toml("admin = '127.0.0.1:9'\nnative = '127.0.0.1:8'\npatience-ms = 700").unwrap();
    let config = planned_with(&["--election-timeout=2000"], more).unwrap().config;
    assert_eq!(config.admin.unwrap().port(), 9);
    assert_eq!(config.listen[0], (native::LISTENER, "127.0.0.1:8".parse().unwrap()));
    assert_eq!(config.patience, Nanos::from_millis(2000), "etcd's flag wins");
}

#[test]
fn invalid_or_unsafe_settings_are_refused_by_name() {
    for (flags, words) in [
        (&["--listen-client-urls=http://127.0.0.1:1"][..], "--advertise-client-urls is required"),
        (&["--initial-cluster=a=http://a:1"], "couldn't find local name \"default\""),
        (&["--initial-cluster=default=http://a:1"], "--initial-advertise-peer-urls"),
        (&["--listen-peer-urls=http://a.example:1"], "expected IP"),
        (&["--listen-peer-urls=https://127.0.0.1:2380"], "is advertised as"),
        (&["--listen-metrics-urls=https://127.0.0.1:1"], "--cert-file is missing"),
        (&["--initial-cluster-state=odd"], "neither new nor existing"),
        (&["--heartbeat-interval=x"], "not a number"),
        (&["--unsafe-no-fsync"], "--unsafe-no-fsync is refused"),
        (&["--listen-peer-urls=unix://a:1"], "cannot use Unix sockets"),
        (&["--discovery-srv=example"], "--initial-cluster"),
        (&["--self-signed-cert-validity=0"], "not a number of years"),
    ] {
        let why = planned(flags).err().unwrap_or_else(|| panic!("{flags:?} was taken"));
        assert!(why.contains(words), "{flags:?}: {why}");
    }
    assert!(planned(&["--unsafe-no-fsync=false", "--host-whitelist=*"]).is_ok(), "nothing was asked for");
    let tls =
        ["--initial-advertise-peer-urls=https://localhost:2380", "--listen-peer-urls=https://127.0.0.1:2380"];
    let files = ["--peer-cert-file=c", "--peer-key-file=k"];
    assert!(planned(&[tls, files].concat()).err().unwrap().contains("--peer-trusted-ca-file is missing"));
    // Flags that restrict access are never ignored.
    for (more, words) in [
        (&["--peer-auto-tls", "--peer-cert-allowed-cn=a"][..], "--peer-trusted-ca-file"),
        (&["--peer-auto-tls", "--peer-client-cert-auth"], "--peer-trusted-ca-file"),
    ] {
        let why = planned(&[&tls[..], more].concat()).err().unwrap_or_else(|| panic!("{more:?} was taken"));
        assert!(why.contains(words), "{more:?}: {why}");
    }
    let both = ["--peer-trusted-ca-file=a", "--peer-cert-allowed-cn=a", "--peer-cert-allowed-hostname=b"];
    assert!(planned(&[&tls[..], &files, &both].concat()).err().unwrap().contains("exclude each other"));
}

#[test]
fn certificates_are_restricted_by_name_or_generated() {
    let tls =
        ["--initial-advertise-peer-urls=https://localhost:2380", "--listen-peer-urls=https://127.0.0.1:2380"];
    let files = ["--peer-cert-file=c", "--peer-key-file=k", "--peer-trusted-ca-file=a", "--peer-crl-file=l"];
    let plan =
        planned(&[&tls[..], &files, &["--peer-cert-allowed-cn=x,y", "--peer-auto-tls"]].concat()).unwrap();
    let peers = plan.config.by_host.unwrap().peers.unwrap();
    assert_eq!(peers.names, Names::Common(vec!["x".into(), "y".into()]));
    assert!(peers.crl.is_some() && plan.made.is_empty(), "explicit files take precedence");

    let plan =
        planned(&[&tls[..], &["--peer-auto-tls", "--data-dir=d", "--self-signed-cert-validity=3"]].concat())
            .unwrap();
    let [(paths, hosts, 3)] = &plan.made[..] else { panic!("{:?}", plan.made) };
    assert_eq!((paths.cert.to_str(), &paths.ca), (Some("d/fixtures/peer/cert.pem"), &None));
    assert_eq!(hosts[..], ["127.0.0.1", "localhost"]);
}

#[test]
fn key_limits_match_etcd() {
    let of = |flags: &[&str]| planned(flags).map(|plan| plan.config.doors.etcd.allowance.unwrap());
    let usual = Allowance { quota: 2 << 30, keep: Keep::All, member: 0 };
    assert_eq!(of(&[]), Ok(usual));
    assert_eq!(of(&["--quota-backend-bytes=0"]), Ok(usual));
    assert_eq!(of(&["--quota-backend-bytes=-1"]), Ok(Allowance { quota: 0, ..usual }));
    let keep = |retention: &str, mode: &str| {
        let flags =
            [format!("--auto-compaction-retention={retention}"), format!("--auto-compaction-mode={mode}")];
        of(&flags.each_ref().map(String::as_str)).map(|allowance| allowance.keep)
    };
    assert_eq!(keep("1", "periodic"), Ok(Keep::Span(3_600_000_000_000)));
    assert_eq!(keep("5m", "periodic"), Ok(Keep::Span(300_000_000_000)));
    assert_eq!(keep("1000", "revision"), Ok(Keep::Revisions(1000)));
    assert!(keep("5m", "revision").is_err() && keep("x", "periodic").is_err());
}
