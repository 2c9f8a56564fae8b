//! Certificates and revocation lists that are replaced while nodes are serving.

use support::cluster::signal;

use super::*;

impl Papers {
    /// Overwrites these files with others, one by one.
    fn replace_by(&self, others: &Papers) {
        std::fs::copy(&others.cert, &self.cert).unwrap();
        std::fs::copy(&others.key, &self.key).unwrap();
    }
}

impl Server {
    fn await_log(&self, words: &str) {
        let said = within(PATIENCE, || self.said().contains(words).then_some(()));
        said.unwrap_or_else(|| panic!("{words:?} is not in the log"));
    }
}

fn status(admin: SocketAddr, ca: &Path, own: &Papers) -> String {
    let stream = TcpStream::connect(admin).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    let config = tls::client(ca, Some((&own.cert, &own.key))).unwrap();
    let mut socket = Socket::new(stream, "127.0.0.1", Some(&config)).unwrap();
    socket.write_all(b"GET /status HTTP/1.1\r\nConnection: close\r\n\r\n").unwrap();
    let mut answer = String::new();
    socket.read_to_string(&mut answer).unwrap();
    answer
}

#[test]
fn reloaded_files_apply_to_new_connections_and_invalid_files_are_ignored() {
    let scratch = scratch();
    let dir = scratch.path();
    let ours = Authority::new(dir, "ours");
    let names = "IP:127.0.0.1";
    let [server, next, ann, bob] =
        ["server", "next", "ann", "bob"].map(|name| ours.issue(name, &format!("/CN={name}"), names, 10));
    let list = ours.revoke(None);
    let (native, admin) = (free_port(), free_port());
    let mut args = flags(&[
        ("data", &dir.join("data").display()),
        ("native", &native),
        ("admin", &admin),
        ("zk", &"off"),
        ("cores", &1),
        ("tls-crl", &list.display()),
    ]);
    args.extend(shown(&server, &ours.ca));
    let node = Server::start(dir, &args);
    let come = |who: &Papers| connect(native, &ours.ca, Some(who), Duration::from_secs(2));
    let mut inside = [&ann, &bob].map(|who| connect(native, &ours.ca, Some(who), PATIENCE).unwrap());
    let mut all_are_served =
        || inside.iter_mut().for_each(|client| client.put(b"key", b"value").map(drop).unwrap());
    assert!(status(admin, &ours.ca, &ann).contains("CN=server"));

    // The node notices another certificate by itself.
    server.replace_by(&next);
    node.await_log("certificate of \"CN=next\"");
    let seen = status(admin, &ours.ca, &ann);
    assert!(seen.contains("CN=next") && !seen.contains("CN=server"), "{seen}");
    assert!(seen.contains("revocation list") && seen.contains("\"until\":\"20"), "{seen}");
    all_are_served();

    // Bob's new connections are refused; his existing one stays.
    come(&bob).unwrap();
    ours.revoke(Some(&bob));
    signal(node.child.id() as i32, libc::SIGHUP);
    within(PATIENCE, || come(&bob).err()).expect("he is refused in the end");
    node.await_log("has been revoked");
    come(&ann).unwrap();
    all_are_served();

    // A truncated file only causes a log line.
    std::fs::write(&list, "-----BEGIN X509 CRL-----\nMIIB").unwrap();
    node.await_log("stay in force");
    assert!(
        node.said().lines().any(|line| line.contains("ERROR") && line.contains("crl.pem")),
        "{}",
        node.said()
    );
    assert!(come(&bob).is_err(), "the list that was read before is forgotten");
    come(&ann).unwrap();
    all_are_served();
    let seen = status(admin, &ours.ca, &ann);
    let (_, refused) = seen.split_once("\"files_refused\":[\"").expect("why the new list is not in force");
    assert!(refused.contains("crl.pem") && seen.contains("revocation list"), "{seen}");
    ours.revoke(None);
    let mended = || status(admin, &ours.ca, &ann).contains("\"files_refused\":[]").then_some(());
    within(PATIENCE, mended).expect("a good list is in force again");
}

#[test]
fn a_member_whose_certificate_is_revoked_is_cut_off_until_it_has_another() {
    let scratch = scratch();
    let dir = scratch.path();
    let ours = Authority::new(dir, "ours");
    let issue = |name: &str, id: usize| {
        ours.issue(name, &format!("/CN={name}"), &format!("IP:127.0.0.1,DNS:node-{id}.quorate"), 10)
    };
    let papers: Vec<Papers> = (1..=3).map(|id| issue(&format!("n{id}"), id)).collect();
    let list = ours.revoke(None);
    let (peers, natives): (Vec<_>, Vec<_>) = (0..3).map(|_| (free_port(), free_port())).unzip();
    let members: Vec<String> = peers.iter().zip(1..).map(|(at, id)| format!("{id}={at}")).collect();
    let start = |nth: usize| {
        let mut args = flags(&[
            ("node", &(nth + 1)),
            ("data", &dir.join(format!("data-{nth}")).display()),
            ("members", &members.join(",")),
            ("cluster", &"0123456789abcdef0123456789abcdef"),
            ("native", &natives[nth]),
            ("admin", &free_port()),
            ("zk", &"off"),
            ("cores", &1),
            ("tls-crl", &list.display()),
        ]);
        args.extend(shown(&papers[nth], &ours.ca));
        Server::start(dir, &args)
    };
    let nodes = [0, 1, 2].map(start);
    let mut third = connect(natives[2], &ours.ca, Some(&papers[0]), PATIENCE).unwrap();
    within(PATIENCE, || third.put(b"before", b"").ok()).expect("a majority");

    ours.revoke(Some(&papers[2]));
    nodes[0].await_log("closing a link to a peer");
    nodes[1].await_log("closing a link to a peer");
    let mut first = connect(natives[0], &ours.ca, Some(&papers[0]), PATIENCE).unwrap();
    within(PATIENCE, || first.put(b"without", b"").ok()).expect("two are a majority");
    assert!(third.get(b"without").is_err(), "it still belongs to a majority");

    papers[2].replace_by(&issue("again", 3));
    within(PATIENCE, || third.get(b"without").ok().flatten()).expect("the node rejoins");
}
