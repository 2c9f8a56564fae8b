//! Tests that valid configurations are accepted, and that invalid ones produce helpful errors.

use clap::{Args as _, FromArgMatches};
use quorate_all_protocols::protocols;
use quorate_base::ports::Listener;
use quorate_base::{NodeId, Permissions};
use quorate_etcd::Etcd;
use quorate_etcd::door::HistoryRetention;
use quorate_kv::ops::{Retention, StoragePolicy};
use quorate_server::Registry;
use quorate_server::config::{Args, Config, ConfigError, RawConfig, Size, Topology};
use quorate_zookeeper::{ZooKeeper, door as zk};

const TLS: &str = "tls-cert = 'c'\ntls-key = 'k'\ntls-ca = 'a'\n";

fn from_toml(text: &str) -> Result<RawConfig, ConfigError> {
    RawConfig::from_toml(&Registry::new(protocols()), text)
}

fn check(text: &str) -> Result<Config, ConfigError> {
    from_toml(text)?.check(Topology::uniform(2))
}

fn parse_flags(flags: &[&str]) -> Args {
    let command = Args::augment_args(clap::Command::new("t").no_binary_name(true));
    Args::from_arg_matches(&command.try_get_matches_from(flags).unwrap()).unwrap()
}

#[test]
fn every_key_is_a_flag_and_flags_win() {
    let file = from_toml(
        "node = 2\ndata = 'd'\ncluster = '0123456789abcdef0123456789abcdef'\n\
         members = ['1=127.0.0.1:7400', '2=127.0.0.1:7401']\npeer = '127.0.0.1:9'\nnative = \
         '127.0.0.1:1'\n\
         admin = '127.0.0.1:2'\nzk-tls = '127.0.0.1:3'\nplaintext = false\ntls-cert = 'c'\n\
         tls-key = 'k'\ntls-ca = 'a'\ntls-client-auth = 'optional'\ncores = 1\npin = 'no'\nruntime \
         = 'io_uring'\n\
         max-connections = 7\nheartbeat-ms = 50\nelection-timeout-ms = 500\nlog = 'warn'",
    );
    let config = file.clone().unwrap().check(Topology::uniform(8)).unwrap();
    assert_eq!(
        config.listen[1],
        (zk::PLAIN_LISTENER, "127.0.0.1:2181".parse().unwrap()),
        "on unless switched off"
    );
    assert_eq!((config.node, config.loops.len(), config.connections_max), (NodeId(2), 1, Some(7)));
    assert_eq!(config.listen[2], (zk::TLS_LISTENER, "127.0.0.1:3".parse().unwrap()));
    assert_eq!(config.listen[3], (Listener::PEERS, "127.0.0.1:9".parse().unwrap()));
    let flags = parse_flags(&[
        "--node",
        "1",
        "--cores",
        "4",
        "--log",
        "debug",
        "--members",
        "1=[::1]:1,3=[::1]:3",
    ]);
    let mut keys = file.unwrap();
    keys.engine = flags.or(keys.engine);
    let config = keys.check(Topology::uniform(8)).unwrap();
    assert_eq!(
        (config.node, config.loops.len(), config.log),
        (NodeId(1), 5, tracing::Level::DEBUG)
    );
    assert_eq!(config.members[1], (NodeId(3), "[::1]:3".into()));

    for (text, bytes) in [("7", 7), ("500M", 500 << 20), ("2 GiB", 2 << 30), ("1t", 1 << 40)] {
        assert_eq!(text.parse(), Ok(Size(bytes)));
    }

    // Every flag must also be a known key of the configuration file.
    let command = protocols().augment_args(Args::augment_args(clap::Command::new("t")));
    for flag in
        command.get_arguments().filter_map(|arg| arg.get_long()).filter(|name| *name != "help")
    {
        let message = from_toml(&format!("{flag} = {{}}")).unwrap_err().reason;
        assert!(!message.contains("unknown field"), "{flag}: {message}");
    }
}

#[test]
fn the_example_config_is_valid() {
    let config = check(include_str!("../../examples/quorate.toml")).unwrap();
    assert!(config.tls.is_some() && config.members.len() == 3 && config.listen.len() == 4);
}

#[test]
fn outside_loopback_permissions_must_be_granted_explicitly() {
    let permissions = |text: &str| Permissions::clone(&check(text).unwrap().permissions.current());
    let token_permissions = |requires_cert| Permissions::ByToken { requires_cert };
    let no_permissions = Permissions::Granted { view: vec![], operate: vec![], read_all: vec![] };
    assert_eq!(permissions(""), token_permissions(false));
    assert_eq!(permissions(TLS), token_permissions(true));
    assert_eq!(
        permissions(&format!("{TLS}tls-client-auth = 'optional'")),
        token_permissions(false)
    );
    assert_eq!(
        permissions("admin-viewers = []"),
        no_permissions,
        "an empty list also disables the default"
    );
    assert_eq!(permissions("admin = '0.0.0.0:1'\nplaintext = true"), no_permissions);
    assert_eq!(permissions(&format!("{TLS}admin = '[::]:1'")), no_permissions);
    let flags = parse_flags(&["--admin-viewers", "CN=ann,O=acme", "--admin-viewers", "anybody"]);
    assert_eq!(flags.admin_viewers.unwrap(), ["CN=ann,O=acme", "anybody"], "a subject has commas");
}

#[test]
fn the_dashboard_is_writable_only_if_permissions_are_configured() {
    let can_write = |text: &str| {
        let config = check(text).unwrap();
        config.permissions.current().allows_dashboard_writes(config.admin_write)
    };
    assert!(!can_write("") && can_write("admin-write = true"));
    assert!(can_write("admin-operators = ['anybody']"));
    assert!(!can_write("admin-operators = ['anybody']\nadmin-write = false"));
    assert!(can_write(TLS));
}

#[test]
fn invalid_settings_are_rejected_with_a_remedy() {
    for (text, key, remedy) in [
        ("node = 0", "node", "from 1 to 255"),
        ("nodes = 3", "file", "unknown field"),
        ("members = ['2=127.0.0.1:7400']", "members", "add 1=ADDRESS:PORT"),
        ("members = ['1']", "members", "such as"),
        ("members = ['1=127.0.0.1:1', '1=127.0.0.1:2']", "members", "twice"),
        ("members = ['1=127.0.0.1:1', '2=127.0.0.1:2']", "cluster", "openssl rand"),
        ("cluster = 'x'", "cluster", "32 hexadecimal"),
        ("native = '0.0.0.0:7411'", "plaintext", "--plaintext"),
        ("peer = '0.0.0.0:7400'\nplaintext = true", "peer-secret", "openssl rand"),
        ("tls-cert = 'c'\ntls-ca = 'a'", "tls-key", "missing"),
        ("admin-viewers = ['ann']", "admin-viewers", "such as CN="),
        ("admin-operators = ['anybody', 'CN=ann']", "admin-operators", "without TLS"),
        ("zk-tls = '127.0.0.1:1'", "zk-tls", "--tls-cert"),
        ("consul-tls = '127.0.0.1:1'", "consul-tls", "--tls-cert"),
        ("zk = 'on'", "file", "nor off"),
        ("cores = 0", "cores", "leave it out"),
        ("disk = '20 apples'", "file", "such as 500M"),
        ("disk = '99999999999G'", "file", "such as 500M"),
        ("max-connections = 0", "max-connections", "from 1"),
        ("election-timeout-ms = 9223372036854775807", "election-timeout-ms", "from 1"),
        ("heartbeat-ms = 0", "heartbeat-ms", "from 1"),
        ("election-timeout-ms = 100", "election-timeout-ms", "three heartbeats"),
        ("hold-feature-level = 4", "hold-feature-level", "at least 5"),
        ("log = 'loud'", "log", "one of error"),
    ] {
        let error = check(text).unwrap_err();
        assert_eq!(error.key, key, "{text}");
        assert!(error.reason.contains(remedy), "{text}: {error}");
    }
    let public_ports = "native = '0.0.0.0:7411'\nadmin = '0.0.0.0:7470'\n";
    let check = |text: String| check(&text).map(drop);
    assert_eq!(check(format!("{public_ports}plaintext = true")), Ok(()));
    assert_eq!(
        check(format!("{public_ports}plaintext = true\npeer = '0.0.0.0:7400'\npeer-secret = 's'")),
        Ok(())
    );
    assert_eq!(check(format!("{public_ports}{TLS}")), Ok(()));
    assert_eq!(
        check(format!("{public_ports}{TLS}tls-client-auth = 'optional'")).unwrap_err().key,
        "plaintext"
    );
    assert_eq!(
        check(format!("{public_ports}{TLS}zk = '0.0.0.0:2181'")).unwrap_err().key,
        "plaintext"
    );
    assert_eq!(check(format!("{public_ports}{TLS}zk = 'off'")), Ok(()));
    assert_eq!(check(format!("{public_ports}{TLS}zk-tls = '0.0.0.0:2281'")), Ok(()));
    assert_eq!(
        check(format!("{public_ports}{TLS}consul = '0.0.0.0:8500'")).unwrap_err().key,
        "plaintext"
    );
    assert_eq!(check(format!("{public_ports}{TLS}consul-tls = '0.0.0.0:8501'")), Ok(()));
    assert_eq!(check(format!("{TLS}tls-client-auth = 'optional'\nadmin = '0.0.0.0:1'")), Ok(()));
}

#[test]
fn key_limits_follow_the_configuration() {
    let policy = |text: &str| check(text).unwrap().protocols.get::<Etcd>().storage_policy;
    let expected_policy = |quota, retention| Some(StoragePolicy { quota, retention, member: 0 });
    assert_eq!(policy(""), None, "the cluster's setting applies");
    assert_eq!(policy("etcd-quota = '2G'"), expected_policy(2 << 30, Retention::All));
    assert_eq!(policy("etcd-quota = '0'"), expected_policy(0, Retention::Budget));
    assert_eq!(policy("etcd-retention = '1000'"), expected_policy(0, Retention::Revisions(1000)));
    assert_eq!(
        policy("etcd-quota = '1'\netcd-retention = '30m'"),
        expected_policy(1, Retention::Period(1_800_000_000_000))
    );
    for invalid_text in ["", "0", "0h", "10d", "h", "some", "99999999999h"] {
        assert!(invalid_text.parse::<HistoryRetention>().is_err(), "{invalid_text}");
    }
}

#[test]
fn a_replacement_for_another_server_opens_only_the_ports_that_its_file_names() {
    let check = |text| from_toml(text).unwrap().check_as_replacement(Topology::uniform(2)).unwrap();

    let config = check("");
    assert_eq!((config.listen.len(), config.admin), (0, None));
    assert_eq!(config.protocols.get::<ZooKeeper>().advertised_address, None);

    let config = check("native = '127.0.0.1:7411'\nzk = '127.0.0.1:1'\nadmin = '127.0.0.1:2'");
    assert!(config.listen.len() == 2 && config.admin.is_some());
}
