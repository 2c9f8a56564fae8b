//! Tests doors, peers and tools with TLS and real certificates: which clients are accepted, which
//! are rejected, and with which errors.

mod close_notify;
mod memory;
mod reload;

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use quorate_base::{BootCount, ClusterId, Epoch, Incarnation, Index, MemberId, NodeId};
use quorate_client::{Client, Config, Pipe, Tls};
use quorate_replica::{Hello, PeerState};
use quorate_tls::Socket;
use quorate_zookeeper::realm::ops::op;
use testkit::certificates::{Authority, Credentials};
use testkit::zk::{self, ZkClient};
use testkit::{
    Node, Server, TIMEOUT, TlsConfig, assert_contains, http, path_str, put_op, quorate, run,
    run_failing, temp_dir, wait_for, wait_for_ok,
};

/// Configures a single node with a certificate from `authority`. Returns the node and its
/// certificate.
fn new_server(dir: &Path, authority: &Authority) -> (Server, Credentials) {
    let mut server = Server::new(&dir.join("data"));
    let credentials = authority.issue_node("server", 1);
    server.set_tls(&credentials, &authority.ca);
    (server, credentials)
}

/// Completes a TLS handshake, and returns the session and its socket separately.
fn handshake(address: SocketAddr, config: &TlsConfig) -> (rustls::ClientConnection, TcpStream) {
    let socket = testkit::connect(address, Some(config), TIMEOUT).unwrap();
    let Socket::Tls(parts) = socket else { unreachable!("the connection uses TLS") };
    let (mut session, mut stream) = *parts;
    session.complete_io(&mut stream).unwrap();
    (session, stream)
}

/// Whether the node closes the connection before a read times out.
fn is_closed(mut stream: &TcpStream) -> bool {
    !stream.read_to_end(&mut Vec::new()).is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
}

/// Configures three members with certificates from `authority`. Returns the members and their
/// certificates.
fn new_cluster(dir: &Path, authority: &Authority) -> (Vec<Server>, Vec<Credentials>) {
    let mut servers = Server::cluster(dir, 3);
    let credentials: Vec<Credentials> =
        (1..=3).map(|id| authority.issue_node(&format!("n{id}"), id)).collect();
    for (server, credentials) in servers.iter_mut().zip(&credentials) {
        server.set_tls(credentials, &authority.ca);
    }
    (servers, credentials)
}

/// Connects a native client over TLS, trusting `ca` and presenting `identity`. Retries until
/// `timeout` has passed, but does not interrupt an attempt in progress.
fn connect(
    node: &Node,
    ca: &Path,
    identity: Option<&Credentials>,
    timeout: Duration,
) -> anyhow::Result<Client> {
    let tls = Tls::load(ca, identity.map(Credentials::paths))?;
    let mut client = Client::connect(Config {
        connect_timeout: TIMEOUT,
        timeout,
        ..node.client_config().tls(tls)
    })?;
    // Send a request, because in TLS 1.3 a client learns only after the handshake that it was
    // rejected.
    client.get(b"anything")?;
    Ok(client)
}

/// Connects a client that the node must accept. Retries, because the node may have no leader yet.
fn await_client(node: &Node, ca: &Path, identity: &Credentials) -> Client {
    wait_for_ok("an accepted client", || connect(node, ca, Some(identity), TIMEOUT))
}

/// Checks that a znode whose ACL lists a certificate's subject is accessible only to the client
/// with that certificate.
fn check_x509_acls(mut ann: ZkClient, mut bob: ZkClient) {
    let create = |client: &mut ZkClient, path: &str, scheme: &str, id: &str| {
        client.call(op::CREATE, &zk::create_record(path, "data", &zk::acl(scheme, id))).unwrap().0
    };
    assert_eq!(create(&mut ann, "/hers", "x509", "CN=ann,O=acme"), 0);
    assert_eq!(create(&mut bob, "/his", "auth", ""), 0);
    assert_eq!(create(&mut ann, "/hers/too", "x509", "CN=bob,O=acme"), 0);
    let read_codes = |client: &mut ZkClient| {
        ["/hers", "/his", "/hers/too"]
            .map(|path| client.get(path, false).unwrap().err().unwrap_or(0))
    };
    assert_eq!(read_codes(&mut ann), [0, -102, -102]);
    assert_eq!(read_codes(&mut bob), [-102, 0, 0]);
    assert_eq!(create(&mut bob, "/hers/more", "world", "anyone"), -102);
    let (error, list) = bob.call(op::GET_ACL, &zk::string("/his")).unwrap();
    let expected = zk::acl("x509", "CN=bob,O=acme");
    assert_eq!(
        (error, &list[..expected.len()]),
        (0, &expected[..]),
        "only the authenticated id counts"
    );
}

fn check_doors_with_tls(runtime: &str) {
    let dir = &temp_dir();
    let trusted_ca = Authority::new(dir, "ours");
    let untrusted_ca = Authority::new(dir, "theirs");
    let ann_cert = trusted_ca.issue("ann", "/O=acme/CN=ann", &["ann.example"], 10);
    let expired_cert = trusted_ca.issue("late", "/CN=late", &["late.example"], -1);
    let foreign_cert = untrusted_ca.issue("stranger", "/CN=stranger", &["127.0.0.1"], 10);
    let (mut node, _) = new_server(dir, &trusted_ca);
    node.listen("zk-tls").set("runtime", runtime).spawn();

    // An accepted client can send small, large and pipelined requests.
    let mut client = await_client(&node, &trusted_ca.ca, &ann_cert);
    let large_value = vec![b'v'; 900_000];
    client.put(b"long", &large_value).unwrap();
    assert_eq!(client.get(b"long").unwrap().unwrap().value, large_value);
    let config =
        node.client_config().tls(Tls::load(&trusted_ca.ca, Some(ann_cert.paths())).unwrap());
    let mut pipe = Pipe::connect(config).unwrap();
    let start_put = |n| pipe.start_write(&[put_op(format!("key-{n}"), [b'w'; 500])]).unwrap();
    let request_ids: Vec<_> = (0..2_000).map(start_put).collect();
    request_ids.into_iter().for_each(|request_id| drop(pipe.finish(request_id).unwrap()));
    assert!(client.get(b"key-1999").unwrap().is_some());

    // A connection fails without TLS, or if either side does not accept the other's certificate.
    let error_for =
        |ca: &Path, credentials| connect(&node, ca, credentials, Duration::from_millis(500)).err();
    assert_contains(
        &error_for(&untrusted_ca.ca, Some(&ann_cert)).expect("an error").to_string(),
        &["unknown CA"],
    );
    for (label, credentials) in
        [("no", None), ("a foreign", Some(&foreign_cert)), ("an expired", Some(&expired_cert))]
    {
        assert!(
            error_for(&trusted_ca.ca, credentials).is_some(),
            "a client with {label} certificate was accepted"
        );
    }
    let mut config = node.client_config().timeout(Duration::from_secs(1));
    config.connect_timeout = Duration::from_millis(500);
    assert!(Client::connect(config).is_err(), "a client without TLS was accepted");
    assert!(client.get(b"long").unwrap().is_some(), "an accepted client was disconnected");

    // The command-line tools also need a valid certificate and the right CA.
    let status_command = |ca: Option<&Path>, identity: Option<&Credentials>| {
        let mut command = quorate(&["status", "--admin", &node.admin_address()]);
        command.args(ca.iter().flat_map(|ca| ["--tls-ca", path_str(ca)]));
        command.args(
            identity
                .iter()
                .flat_map(|id| ["--tls-cert", path_str(&id.cert), "--tls-key", path_str(&id.key)]),
        );
        command
    };
    let output = run(&mut status_command(Some(&trusted_ca.ca), Some(&ann_cert)));
    // The exit status is 3 (a warning), because the test's certificates expire within two weeks.
    assert_eq!(output.status.code(), Some(3), "{}", output.stderr);
    for mut command in [
        status_command(None, None),
        status_command(Some(&trusted_ca.ca), None),
        status_command(Some(&untrusted_ca.ca), Some(&ann_cert)),
        status_command(Some(&trusted_ca.ca), Some(&expired_cert)),
    ] {
        let output = run_failing(&mut command);
        assert!(
            output.contains("--tls-ca") || output.contains("--tls-cert"),
            "{command:?}: {output}"
        );
    }

    // The ZooKeeper door identifies clients by their certificates.
    let address = node.address("zk-tls");
    let ann_config = trusted_ca.client_config(Some(&ann_cert));
    let mut socket = testkit::connect(address, Some(&ann_config), TIMEOUT).unwrap();
    let mut response = String::new();
    socket.write_all(b"srvr").and_then(|()| socket.read_to_string(&mut response)).unwrap();
    assert_contains(&response, &["Mode: standalone"]);
    let mut ann_session = ZkClient::connect_with(address, Some(&ann_config)).unwrap();
    let (_, ids) = ann_session.call(op::WHO_AM_I, &[]).unwrap();
    assert_contains(&String::from_utf8_lossy(&ids), &["x509", "CN=ann,O=acme"]);
    let bob_cert = trusted_ca.issue("bob", "/O=acme/CN=bob", &["bob.example"], 10);
    check_x509_acls(
        ann_session,
        ZkClient::connect_with(address, Some(&trusted_ca.client_config(Some(&bob_cert)))).unwrap(),
    );
}

#[test]
fn doors_accept_only_certificates_from_the_trusted_authority() {
    check_doors_with_tls("io_uring");
}

#[test]
fn tls_works_with_epoll() {
    check_doors_with_tls("epoll");
}

#[test]
#[cfg(feature = "glommio")]
fn tls_works_with_glommio() {
    check_doors_with_tls("glommio");
    check_handshake_timeout("glommio");
}

fn check_handshake_timeout(runtime: &str) {
    let dir = &temp_dir();
    let (mut node, _) = new_server(dir, &Authority::new(dir, "ours"));
    node.set("runtime", runtime).spawn();

    let stream = wait_for("a listener", || TcpStream::connect(node.address("native")).ok());
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    assert!(is_closed(&stream), "a silent connection is still open with {runtime}");
    node.check().unwrap();
}

#[test]
#[ignore = "extended: waits for the handshake timeout"]
fn a_silent_connection_is_closed() {
    std::thread::scope(|threads| {
        threads.spawn(|| check_handshake_timeout("io_uring"));
        check_handshake_timeout("epoll");
    });
}

#[test]
#[ignore = "needs openssl"]
fn an_openssl_client_is_served() {
    let tmp = temp_dir();
    let authority = Authority::new(tmp.path(), "ours");
    let (mut node, credentials) = new_server(tmp.path(), &authority);
    node.listen("zk-tls").spawn();
    await_client(&node, &authority.ca, &credentials);
    let mut openssl = Command::new("openssl");
    openssl.args([
        "s_client",
        "-quiet",
        "-verify_return_error",
        "-connect",
        &node.address("zk-tls").to_string(),
    ]);
    openssl
        .arg("-CAfile")
        .arg(&authority.ca)
        .arg("-cert")
        .arg(&credentials.cert)
        .arg("-key")
        .arg(&credentials.key);
    let mut child =
        openssl.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(b"srvr").unwrap();
    assert_contains(
        &String::from_utf8_lossy(&child.wait_with_output().unwrap().stdout),
        &["Mode: standalone"],
    );
}

#[test]
fn unusable_certificates_are_rejected_at_startup() {
    let dir = &temp_dir();
    let trusted_ca = Authority::new(dir, "ours");
    let untrusted_ca = Authority::new(dir, "theirs");
    let valid_cert = trusted_ca.issue("good", "/CN=good", &["127.0.0.1"], 10);
    let other_cert = trusted_ca.issue("other", "/CN=other", &["127.0.0.1"], 10);
    let expired_cert = trusted_ca.issue("late", "/CN=late", &["127.0.0.1"], -1);
    let mismatched_cert =
        Credentials { cert: valid_cert.cert.clone(), key: other_cert.key.clone() };
    let missing_cert = Credentials { cert: dir.join("nothing"), key: valid_cert.key.clone() };
    std::fs::write(dir.join("empty"), "no certificate here\n").unwrap();
    let empty_cert = Credentials { cert: dir.join("empty"), key: valid_cert.key.clone() };
    let members = format!("1={},2={}", testkit::free_port(), testkit::free_port());
    let cluster_flags = vec!["--members", &members, "--cluster", testkit::CLUSTER_ID];
    for (credentials, ca, extra_args, expected) in [
        (&expired_cert, &trusted_ca.ca, vec![], "expired"),
        (&valid_cert, &untrusted_ca.ca, vec![], "unknown CA"),
        (&mismatched_cert, &trusted_ca.ca, vec![], "not the key"),
        (&missing_cert, &trusted_ca.ca, vec![], "nothing"),
        (&empty_cert, &trusted_ca.ca, vec![], "no certificate"),
        (&valid_cert, &valid_cert.key, vec![], "certificate"),
        (&valid_cert, &trusted_ca.ca, cluster_flags, "node-1.quorate"),
    ] {
        let mut command =
            Server::new(&dir.join("data")).set_tls(credentials, ca).command(&["serve"]);
        assert_contains(&run_failing(command.args(extra_args)), &[expected]);
    }
}

/// Checks that three nodes replicate over mutual TLS while one is killed and restarted, and that no
/// client can impersonate a node.
#[test]
fn peers_authenticate_each_other() {
    let dir = &temp_dir();
    let authority = Authority::new(dir, "ours");
    let (mut nodes, credentials) = new_cluster(dir, &authority);
    nodes.iter_mut().for_each(Server::spawn);
    let ann_cert = authority.issue("ann", "/CN=ann", &["127.0.0.1"], 10);
    let connect_to = |node: &Node| await_client(node, &authority.ca, &ann_cert);
    // Retry, because requests fail during elections, which are more frequent on a slow machine.
    let put = |client: &mut Client, key: &str| {
        wait_for("a response", || client.put(key.as_bytes(), &[b'v'; 2_000]).ok());
    };
    let mut client = connect_to(&nodes[0]);
    (0..200).for_each(|n| put(&mut client, &format!("key-{n}")));
    nodes[2].kill();
    let mut client = connect_to(&nodes[1]);
    (0..200).for_each(|n| put(&mut client, &format!("later-{n}")));
    nodes[2].spawn();
    let mut client = connect_to(&nodes[2]);
    for key in ["key-7", "later-199"] {
        let record = wait_for("a response", || client.get(key.as_bytes()).ok());
        assert!(record.is_some(), "{key} is gone");
    }

    // A client must not be able to pose as node 2, even with a certificate from the same authority.
    let encode_hello = |from: u8| {
        let mut bytes = Vec::new();
        let cluster = ClusterId(u128::from_str_radix(testkit::CLUSTER_ID, 16).unwrap());
        let from = MemberId { id: NodeId(from), incarnation: Incarnation(7) };
        let to = NodeId(1);
        let peer_state = PeerState {
            boot: BootCount(1 << 47),
            promised: Epoch(0),
            last_index: Index(0),
            max_level: 5,
        };
        Hello {
            cluster,
            from,
            to,
            peer_state,
            connection_seq: 1,
            address: None,
            nonce: None,
            signature: None,
        }
        .encode(&mut bytes);
        bytes
    };
    let peer = nodes[0].address("peer");
    let is_rejected = |identity: Option<&Credentials>, bytes: &[u8]| {
        let mut socket =
            testkit::connect(peer, Some(&authority.client_config(identity)), TIMEOUT).unwrap();
        let _ = socket.write_all(bytes);
        match socket.read(&mut [0; 64]) {
            Ok(count) => count == 0,
            Err(e) => !matches!(e.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut),
        }
    };
    assert!(is_rejected(Some(&ann_cert), &encode_hello(2)));
    assert!(
        is_rejected(Some(&credentials[2]), &encode_hello(2)),
        "node 3's certificate spoke for node 2"
    );
    assert!(is_rejected(None, &encode_hello(2)));
    nodes[0].await_log("does not name the node");
    nodes[0].await_log("no certificate was presented");
    let mut plain_socket = testkit::connect(peer, None, TIMEOUT).unwrap();
    plain_socket.write_all(&encode_hello(2)).unwrap();
    let _ = plain_socket.read(&mut [0; 64]);
    nodes[0].await_log("the received data is not TLS");
    put(&mut client, "still");
}
