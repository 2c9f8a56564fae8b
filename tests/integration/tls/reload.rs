//! Certificates and revocation lists that are replaced while nodes are serving.

use support::cluster::signal;

use super::*;

impl Credentials {
    /// Overwrites the certificate file and then the key file with those of `source`.
    fn replace_with(&self, source: &Credentials) {
        std::fs::copy(&source.cert, &self.cert).unwrap();
        std::fs::copy(&source.key, &self.key).unwrap();
    }
}

impl Server {
    fn await_log(&self, expected: &str) {
        let logged = poll_until(TIMEOUT, || self.read_log().contains(expected).then_some(()));
        logged.unwrap_or_else(|| panic!("{expected:?} is not in the log"));
    }
}

fn status(admin: SocketAddr, ca: &Path, credentials: &Credentials) -> String {
    let stream = TcpStream::connect(admin).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let config = tls::client_config(ca, Some((&credentials.cert, &credentials.key))).unwrap();
    let mut socket = Socket::new(stream, "127.0.0.1", Some(&config)).unwrap();
    socket.write_all(b"GET /status HTTP/1.1\r\nConnection: close\r\n\r\n").unwrap();
    let mut response = String::new();
    socket.read_to_string(&mut response).unwrap();
    response
}

#[test]
fn reloaded_files_apply_to_new_connections_and_invalid_files_are_ignored() {
    let tmp = temp_dir();
    let dir = tmp.path();
    let authority = Authority::new(dir, "ours");
    let names = "IP:127.0.0.1";
    let [server, next, ann, bob] =
        ["server", "next", "ann", "bob"].map(|name| authority.issue(name, &format!("/CN={name}"), names, 10));
    let crl = authority.revoke(None);
    let (native, admin) = (free_port(), free_port());
    let mut args = flags(&[
        ("data", &dir.join("data").display()),
        ("native", &native),
        ("admin", &admin),
        ("zk", &"off"),
        ("cores", &1),
        ("tls-crl", &crl.display()),
    ]);
    args.extend(tls_flags(&server, &authority.ca));
    let node = Server::start(dir, &args);
    let connect_as =
        |credentials: &Credentials| connect(native, &authority.ca, Some(credentials), Duration::from_secs(2));
    let mut clients =
        [&ann, &bob].map(|credentials| connect(native, &authority.ca, Some(credentials), TIMEOUT).unwrap());
    let mut assert_all_served =
        || clients.iter_mut().for_each(|client| client.put(b"key", b"value").map(drop).unwrap());
    assert!(status(admin, &authority.ca, &ann).contains("CN=server"));

    // The node detects a new certificate without a signal.
    server.replace_with(&next);
    node.await_log("certificate of \"CN=next\"");
    let response = status(admin, &authority.ca, &ann);
    assert!(response.contains("CN=next") && !response.contains("CN=server"), "{response}");
    assert!(response.contains("revocation list") && response.contains("\"expires_at\":\"20"), "{response}");
    assert_all_served();

    // After the revocation, Bob's new connections are rejected, but his existing connection stays open.
    connect_as(&bob).unwrap();
    authority.revoke(Some(&bob));
    signal(node.child.id() as i32, libc::SIGHUP);
    poll_until(TIMEOUT, || connect_as(&bob).err()).expect("he is refused in the end");
    node.await_log("has been revoked");
    connect_as(&ann).unwrap();
    assert_all_served();

    // A truncated file only causes a log line.
    std::fs::write(&crl, "-----BEGIN X509 CRL-----\nMIIB").unwrap();
    node.await_log("stay in force");
    assert!(
        node.read_log().lines().any(|line| line.contains("ERROR") && line.contains("crl.pem")),
        "{}",
        node.read_log()
    );
    assert!(connect_as(&bob).is_err(), "the list that was read before is forgotten");
    connect_as(&ann).unwrap();
    assert_all_served();
    let response = status(admin, &authority.ca, &ann);
    let (_, rejected) = response.split_once("\"reload_errors\":[\"").expect("why the new list is not in force");
    assert!(rejected.contains("crl.pem") && response.contains("revocation list"), "{response}");
    authority.revoke(None);
    let is_reloaded = || status(admin, &authority.ca, &ann).contains("\"reload_errors\":[]").then_some(());
    poll_until(TIMEOUT, is_reloaded).expect("a good list is in force again");
}

#[test]
fn a_member_with_a_revoked_certificate_is_disconnected_until_it_gets_a_new_one() {
    let tmp = temp_dir();
    let dir = tmp.path();
    let authority = Authority::new(dir, "ours");
    let issue = |name: &str, id: usize| {
        authority.issue(name, &format!("/CN={name}"), &format!("IP:127.0.0.1,DNS:node-{id}.quorate"), 10)
    };
    let credentials: Vec<Credentials> = (1..=3).map(|id| issue(&format!("n{id}"), id)).collect();
    let crl = authority.revoke(None);
    let (peers, natives): (Vec<_>, Vec<_>) = (0..3).map(|_| (free_port(), free_port())).unzip();
    let members: Vec<String> = peers.iter().zip(1..).map(|(addr, id)| format!("{id}={addr}")).collect();
    let start = |index: usize| {
        let mut args = flags(&[
            ("node", &(index + 1)),
            ("data", &dir.join(format!("data-{index}")).display()),
            ("members", &members.join(",")),
            ("cluster", &"0123456789abcdef0123456789abcdef"),
            ("native", &natives[index]),
            ("admin", &free_port()),
            ("zk", &"off"),
            ("cores", &1),
            ("tls-crl", &crl.display()),
        ]);
        args.extend(tls_flags(&credentials[index], &authority.ca));
        Server::start(dir, &args)
    };
    let nodes = [0, 1, 2].map(start);
    let mut third = connect(natives[2], &authority.ca, Some(&credentials[0]), TIMEOUT).unwrap();
    poll_until(TIMEOUT, || third.put(b"before", b"").ok()).expect("a majority");

    authority.revoke(Some(&credentials[2]));
    nodes[0].await_log("closing a link to a peer");
    nodes[1].await_log("closing a link to a peer");
    let mut first = connect(natives[0], &authority.ca, Some(&credentials[0]), TIMEOUT).unwrap();
    poll_until(TIMEOUT, || first.put(b"without", b"").ok()).expect("two are a majority");
    assert!(third.get(b"without").is_err(), "it still belongs to a majority");

    credentials[2].replace_with(&issue("again", 3));
    poll_until(TIMEOUT, || third.get(b"without").ok().flatten()).expect("the node rejoins");
}
