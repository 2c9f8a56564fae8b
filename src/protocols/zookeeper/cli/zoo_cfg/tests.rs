//! Tests the conversion of `zoo.cfg` files.

use quorate_base::NodeId;
use quorate_base::ports::Listener;

use super::*;

fn registry() -> Registry {
    Registry::new(quorate_api::Protocols::new().with::<ZooKeeper>())
}

/// Parses `text` as if on the host `hostname`, with `id` in the `myid` file.
fn parse_on_host(hostname: &str, text: &str, id: &str) -> Result<ZooConfig, String> {
    let resolve = |host: &str, port| match host {
        "zk1" => Some(SocketAddr::from(([10, 0, 0, 1], port))),
        "zk2" => Some(SocketAddr::from(([10, 0, 0, 2], port))),
        _ => host.parse().ok().map(|ip| SocketAddr::new(ip, port)),
    };
    let read = |path: &Path| match path.to_str()? {
        "/proc/sys/kernel/hostname" => Some(format!("{hostname}\n")),
        "/conf/zoo.cfg.dynamic" => {
            Some("server.1=zk1:2888:3888;2181\nserver.2=zk2:2888:3888;2181\nversion=1\n".into())
        }
        path if path.ends_with("/myid") => Some(id.into()),
        _ => None,
    };
    parse(&registry(), text, &Environment { read: &read, resolve: &resolve })
        .map_err(quorate_cli::error::message)
}

fn parse_config(text: &str, id: &str) -> Result<ZooConfig, String> {
    parse_on_host("zk1", text, id)
}

#[test]
fn an_ensembles_configuration_is_read() {
    let text = "# two servers\ntickTime=2000\ndataDir=/var/zk\nclientPort=2181\n\
        clientPortAddress=127.0.0.1\n\
        initLimit=10\nmaxClientCnxns = 0\n4lw.commands.whitelist=srvr, mntr\n\
        server.1=zk1:2888:3888\n\
        server.2=zk2:2888:3888:participant;2181\nsnapshot.trust.empty=true\nforceSync=no\n\
        reconfigEnabled=true\n";
    let ZooConfig { args, ensemble, warnings, .. } = parse_config(text, "2\n").unwrap();
    assert_eq!(args.engine.node, Some(2));
    assert_eq!(args.engine.data, Some(PathBuf::from("/var/zk/quorate")));
    let zk = args.protocols.get::<ZooKeeper>();
    assert_eq!((zk.zk, zk.zk_reconfig), (Some("127.0.0.1:2181".parse().unwrap()), Some(true)));
    assert_eq!(zk.zk_timeout_ms, Some(vec![4000, 40_000]));
    assert_eq!(zk.zk_max_conns_per_address, Some(0));
    assert_eq!(zk.zk_four_letter_words, Some(vec!["srvr".into(), "mntr".into()]));
    assert_eq!(warnings.len(), 2, "{warnings:?}");
    let ensemble = ensemble.unwrap();
    assert_eq!(ensemble.members, [(NodeId(1), "zk1:2888".into()), (NodeId(2), "zk2:2888".into())]);
    assert_eq!(ensemble.listen, SocketAddr::from(([10, 0, 0, 2], 2888)));
    let other_ensemble = parse_config(text, "1").unwrap().ensemble.unwrap();
    assert_eq!(other_ensemble.cluster, ensemble.cluster, "every node derives the same cluster id");
}

#[test]
fn a_server_with_a_wildcard_address_matches_its_entry_on_other_servers() {
    let file = |host1: &str, host2: &str| {
        format!(
            "dataDir=/d\nclientPort=2181\nserver.1={host1}:2888:3888\nserver.2={host2}:2888:3888\n"
        )
    };
    let ensemble_on =
        |hostname, text: String, id| parse_on_host(hostname, &text, id).unwrap().ensemble.unwrap();
    let first_ensemble = ensemble_on("zk1", file("0.0.0.0", "zk2"), "1");
    let second_ensemble = ensemble_on("zk2", file("zk1", "0.0.0.0"), "2");
    assert_eq!(
        (first_ensemble.cluster, &first_ensemble.members),
        (second_ensemble.cluster, &second_ensemble.members)
    );
    assert_eq!(first_ensemble.listen, SocketAddr::from(([0, 0, 0, 0], 2888)));
    assert_ne!(
        first_ensemble.cluster,
        ensemble_on("zk1", file("zk1", "zk3"), "1").cluster,
        "other servers are another cluster"
    );
}

#[test]
fn servers_may_be_listed_in_a_separate_file() {
    let zoo_config =
        parse_config("dataDir=/d\ndynamicConfigFile=/conf/zoo.cfg.dynamic\n", "2").unwrap();
    assert_eq!(zoo_config.ensemble.unwrap().members.len(), 2);
    assert_eq!(
        zoo_config.args.protocols.get::<ZooKeeper>().zk,
        Some("0.0.0.0:2181".parse().unwrap())
    );
    assert_eq!(zoo_config.warnings, [""; 0]);
    assert!(
        parse_config("dataDir=/d\ndynamicConfigFile=/none", "2").unwrap_err().contains("/none")
    );
}

#[test]
fn members_do_not_authenticate_each_other_by_default() {
    let text =
        "dataDir=/d\nclientPort=2181\nserver.1=zk1:2888:3888\nserver.2=zk2:2888:3888:observer\n";
    let apply = |flags: config::Args, is_bootstrap| {
        let ZooConfig { args, ensemble, .. } = parse_config(text, "1").unwrap();
        let mut keys = args.clone();
        keys.engine = flags.or(keys.engine);
        let mut config = keys.check(quorate_server::detect_topology()).unwrap();
        let warning = ensemble.unwrap().apply_to(&mut config, &args.engine, is_bootstrap).unwrap();
        (config, warning)
    };
    let (config, warning) = apply(config::Args::default(), true);
    assert!(warning.unwrap().contains("--peer-secret"));
    assert!(config.listen.contains(&(Listener::PEERS, "10.0.0.1:2888".parse().unwrap())));
    assert_eq!((config.members.len(), &config.learners), (2, &vec![NodeId(2)]));
    assert!(config.cluster.is_some());
    let secret_args =
        config::Args { peer_secret: Some("/secret".into()), ..config::Args::default() };
    let (config, warning) = apply(secret_args, false);
    assert_eq!(
        (config.cluster, warning),
        (None, None),
        "an existing directory has its own cluster id"
    );
}

#[test]
fn an_ensemble_keeps_its_certificates() {
    let text = "dataDir=/d\nclientPort=2181\nserver.1=zk1:2888:3888\nserver.2=zk2:2888:3888\n\
        sslQuorum=true\n\
        secureClientPort=2281\nssl.keyStore.location=/k.pem\nssl.trustStore.location=/ca.pem\n\
        ssl.clientAuth=want\n";
    let apply = |text: &str| {
        let ZooConfig { args, ensemble, .. } = parse_config(text, "1").unwrap();
        let mut config = args.clone().check(quorate_server::detect_topology()).unwrap();
        ensemble.unwrap().apply_to(&mut config, &args.engine, true).map(|warning| (config, warning))
    };
    let error = apply(text).unwrap_err().to_string();
    assert!(error.contains("ssl.quorum.keyStore.location"), "{error}");
    let quorum = "ssl.quorum.keyStore.location=/q.pem\nssl.quorum.trustStore.location=/qca.pem\n";
    let (config, warning) = apply(&format!("{text}{quorum}")).unwrap();
    let host_tls = config.host_tls.unwrap();
    let clients = host_tls.clients.unwrap();
    let peers = host_tls.peers.unwrap();
    assert_eq!((clients.cert, peers.cert), ("/k.pem".into(), "/q.pem".into()));
    assert_eq!(
        (host_tls.client_auth, peers.ca, warning),
        (ClientAuth::Optional, Some("/qca.pem".into()), None)
    );
}

#[test]
fn the_secure_port_serves_the_door_with_tls() {
    let text = "dataDir=/d\nsecureClientPort=2281\nsecureClientPortAddress=127.0.0.1\n\
        ssl.clientAuth=want\n\
        zookeeper.ssl.keyStore.location=/k.pem\nssl.keyStore.type=PEM\n\
        ssl.trustStore.location=/ca.pem\n";
    let ZooConfig { args, warnings, .. } = parse_config(text, "1").unwrap();
    assert_eq!(args.protocols.get::<ZooKeeper>().zk_tls, Some("127.0.0.1:2281".parse().unwrap()));
    let [cert, key, ca] = [&args.engine.tls_cert, &args.engine.tls_key, &args.engine.tls_ca]
        .map(|file| file.clone().unwrap());
    assert_eq!([cert, key, ca], ["/k.pem", "/k.pem", "/ca.pem"].map(PathBuf::from));
    assert_eq!((args.engine.tls_client_auth, warnings), (Some(ClientAuth::Optional), vec![]));
    // Without a usable key store, startup must fail. The server must neither serve the secure port
    // without TLS nor silently omit it.
    let ZooConfig { args, warnings, .. } =
        parse_config("secureClientPort=1\nssl.keyStore.location=/k.jks", "1").unwrap();
    assert!(warnings[0].contains("--tls-cert"), "{warnings:?}");
    assert!(
        args.check(quorate_server::detect_topology()).unwrap_err().to_string().contains("tls-cert")
    );
}

#[test]
fn the_client_port_may_be_given_in_the_server_line() {
    let text = "dataDir=/d\nserver.1=zk1:2888:3888;10.0.0.1:2181\nserver.2=zk2:2888:3888;2182\n";
    let client_address = |id| parse_config(text, id).unwrap().args.protocols.get::<ZooKeeper>().zk;
    assert_eq!(client_address("1"), Some("10.0.0.1:2181".parse().unwrap()));
    assert_eq!(client_address("2"), Some("0.0.0.0:2182".parse().unwrap()));
}

#[test]
fn invalid_settings_are_reported() {
    for (text, id, expected) in [
        ("clientPort=x", "1", "clientPort"),
        ("dataDir=/d\nclientPort=70000", "1", "not a port number"),
        ("dataDir=/d\nserver.1=zk1:1:2\nserver.2=nowhere:1:2", "2", "nowhere"),
        ("dataDir=/d\nserver.1=zk1:1:2\nserver.2=zk2:1:2", "3", "myid"),
        ("dataDir=/d", "x", "myid"),
        ("server.2=zk2:1:2:sleeper", "1", "observer"),
    ] {
        let error = parse_config(text, id).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}
