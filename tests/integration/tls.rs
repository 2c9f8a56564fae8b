//! Tests doors, peers and tools with TLS and real certificates: which clients are accepted, which are rejected, and with which
//! errors.

#[path = "tls/closed.rs"]
mod closed;
#[path = "tls/memory.rs"]
mod memory;
#[path = "tls/renewed.rs"]
mod renewed;
#[allow(dead_code, reason = "each binary of tests uses its part")]
mod support;

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use quorate_base::{BootCount, ClusterId, Epoch, Incarnation, Index, MemberId, NodeId};
use quorate_client::{Client, Config, Op, Pipe, Put, Tls};
use quorate_replica::{Hello, PeerState};
use quorate_tls::{self as tls, Socket};
use support::cluster::QUORATE;
use support::pki::{Authority, Credentials};
use support::poll_until;
use support::ports::free_port;

/// The time limit for each wait, long enough for a slow machine.
const TIMEOUT: Duration = Duration::from_secs(120);

struct Server {
    child: Child,
    log: PathBuf,
}

impl Server {
    fn start(dir: &Path, args: &[String]) -> Server {
        // Formatting fails harmlessly if the directory already exists.
        let _ = Command::new(QUORATE).arg("format").args(args).output();
        let log = dir.join(format!("{}.log", free_port().port()));
        let out = std::fs::File::create(&log).unwrap();
        let mut command = Command::new(QUORATE);
        let child = command.arg("serve").args(args).stdout(Stdio::null()).stderr(out).spawn().unwrap();
        Server { child, log }
    }

    fn read_log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            eprintln!("{}", self.read_log());
        }
    }
}

fn temp_dir() -> tempfile::TempDir {
    tempfile::tempdir_in(concat!(env!("CARGO_MANIFEST_DIR"), "/target")).unwrap()
}

fn flags(pairs: &[(&str, &dyn std::fmt::Display)]) -> Vec<String> {
    pairs.iter().flat_map(|(flag, value)| [format!("--{flag}"), value.to_string()]).collect()
}

fn tls_flags(credentials: &Credentials, ca: &Path) -> Vec<String> {
    flags(&[
        ("tls-cert", &credentials.cert.display()),
        ("tls-key", &credentials.key.display()),
        ("tls-ca", &ca.display()),
    ])
}

fn quorate(args: &[String]) -> Output {
    Command::new(QUORATE).args(args).stdin(Stdio::null()).output().unwrap()
}

/// Connects a native client over TLS. Starts new attempts until `timeout` has passed, and lets each attempt finish.
fn connect(native: SocketAddr, ca: &Path, identity: Option<&Credentials>, timeout: Duration) -> Result<Client, String> {
    let identity = identity.map(|credentials| (&*credentials.cert, &*credentials.key));
    let tls = Tls::load(ca, identity).map_err(|e| e.to_string())?;
    let mut config = Config::new([native.to_string()]).tls(tls).timeout(timeout);
    config.connect_timeout = TIMEOUT;
    let mut client = Client::connect(config).map_err(|e| e.to_string())?;
    // Send a request, because in TLS 1.3 a client learns only after the handshake that it was rejected.
    client.get(b"anything").map_err(|e| e.to_string())?;
    Ok(client)
}

/// Encodes a ZooKeeper handshake, followed by a `whoAmI` request.
fn who_am_i() -> Vec<u8> {
    let mut connect = vec![0, 0, 0, 45, 0, 0, 0, 0];
    connect.extend([0; 8]); // The last zxid seen.
    connect.extend(10_000i32.to_be_bytes());
    connect.extend([0; 8]); // No session yet.
    connect.extend(16i32.to_be_bytes());
    connect.extend([0; 16]); // An empty password.
    connect.push(0);
    connect.extend(8i32.to_be_bytes());
    connect.extend(1i32.to_be_bytes());
    connect.extend(107i32.to_be_bytes());
    connect
}

/// Opens a ZooKeeper session with this certificate.
fn session(zk: SocketAddr, ca: &Path, credentials: &Credentials) -> Socket {
    let stream = TcpStream::connect(zk).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let identity = Some((&*credentials.cert, &*credentials.key));
    let mut socket = Socket::new(stream, "127.0.0.1", Some(&tls::client_config(ca, identity).unwrap())).unwrap();
    let connect = who_am_i();
    socket.write_all(&connect[..49]).unwrap();
    read_frame(&mut socket);
    socket
}

fn read_frame(socket: &mut Socket) -> Vec<u8> {
    let mut length = [0; 4];
    socket.read_exact(&mut length).unwrap();
    let mut body = vec![0; u32::from_be_bytes(length) as usize];
    socket.read_exact(&mut body).unwrap();
    body
}

/// Sends a ZooKeeper request. Returns the reply's error code and body.
fn zk_call(socket: &mut Socket, op: i32, record: &[u8]) -> (i32, Vec<u8>) {
    let length = 8 + record.len() as i32;
    let head = [length, 7, op].map(i32::to_be_bytes).concat();
    socket.write_all(&[&head, record].concat()).unwrap();
    let reply = read_frame(socket);
    (i32::from_be_bytes(reply[12..16].try_into().unwrap()), reply[16..].to_vec())
}

fn string(text: &str) -> Vec<u8> {
    [&(text.len() as i32).to_be_bytes(), text.as_bytes()].concat()
}

/// Checks that a znode whose ACL lists a certificate's subject denies access to all other clients.
fn check_x509_acls(zk: SocketAddr, ca: &Path, ann: &Credentials, bob: &Credentials) {
    let [create, get_data, get_acl] = [1, 4, 6];
    let all_permissions = 31i32.to_be_bytes();
    let create_record = |path: &str, scheme: &str, id: &str| {
        let acl_count = 1i32.to_be_bytes();
        [&string(path)[..], &string("data"), &acl_count, &all_permissions, &string(scheme), &string(id), &[0; 4]]
            .concat()
    };
    let read_record = |path: &str| [&string(path)[..], &[0]].concat();
    let (mut ann, mut bob) = (session(zk, ca, ann), session(zk, ca, bob));
    assert_eq!(zk_call(&mut ann, create, &create_record("/hers", "x509", "CN=ann,O=acme")).0, 0);
    assert_eq!(zk_call(&mut bob, create, &create_record("/his", "auth", "")).0, 0);
    assert_eq!(zk_call(&mut ann, create, &create_record("/hers/too", "x509", "CN=bob,O=acme")).0, 0);
    let read_codes = |socket: &mut Socket| {
        ["/hers", "/his", "/hers/too"].map(|path| zk_call(socket, get_data, &read_record(path)).0)
    };
    assert_eq!(read_codes(&mut ann), [0, -102, -102]);
    assert_eq!(read_codes(&mut bob), [-102, 0, 0]);
    assert_eq!(zk_call(&mut bob, create, &create_record("/hers/more", "world", "anyone")).0, -102);
    let (err, list) = zk_call(&mut bob, get_acl, &string("/his"));
    let expected = [&1i32.to_be_bytes()[..], &all_permissions, &string("x509"), &string("CN=bob,O=acme")].concat();
    assert_eq!((err, &list[..expected.len()]), (0, &expected[..]), "of his ids only the proven one counts");
}

fn check_doors_with_tls(runtime: &str) {
    let tmp = temp_dir();
    let dir = tmp.path();
    let (trusted, untrusted) = (Authority::new(dir, "ours"), Authority::new(dir, "theirs"));
    let server = trusted.issue("server", "/CN=server", "IP:127.0.0.1,DNS:node-1.quorate", 10);
    let ann = trusted.issue("ann", "/O=acme/CN=ann", "DNS:ann.example", 10);
    let expired = trusted.issue("late", "/CN=late", "DNS:late.example", -1);
    let foreign_cert = untrusted.issue("stranger", "/CN=stranger", "IP:127.0.0.1", 10);
    let (native, admin, zk) = (free_port(), free_port(), free_port());
    let mut args = flags(&[
        ("data", &dir.join("data").display()),
        ("native", &native),
        ("admin", &admin),
        ("zk", &"off"),
        ("zk-tls", &zk),
        ("cores", &1),
        ("runtime", &runtime),
    ]);
    args.extend(tls_flags(&server, &trusted.ca));
    let node = Server::start(dir, &args);

    // An accepted client can send small, large and pipelined requests.
    let mut client = connect(native, &trusted.ca, Some(&ann), TIMEOUT).expect("a good certificate");
    let large_value = vec![b'v'; 900_000];
    client.put(b"long", &large_value).unwrap();
    assert_eq!(client.get(b"long").unwrap().unwrap().value, large_value);
    let identity = Some((&*ann.cert, &*ann.key));
    let config = Config::new([native.to_string()]).tls(Tls::load(&trusted.ca, identity).unwrap());
    let mut pipe = Pipe::connect(config).unwrap();
    let request_ids: Vec<_> = (0..2_000)
        .map(|n| {
            let put = Put { key: format!("key-{n}").into_bytes(), value: vec![b'w'; 500], ..Put::default() };
            pipe.start_write(&[Op::Put(put)]).unwrap()
        })
        .collect();
    request_ids.into_iter().for_each(|request_id| drop(pipe.finish(request_id).unwrap()));
    assert!(client.get(b"key-1999").unwrap().is_some());

    // A connection fails without TLS, or if either side does not accept the other's certificate.
    let expected_error = |rejection: Result<Client, String>| rejection.err().expect("the client must be refused");
    let rejection =
        |ca: &Path, credentials| expected_error(connect(native, ca, credentials, Duration::from_millis(500)));
    assert!(rejection(&untrusted.ca, Some(&ann)).contains("unknown CA"));
    for (label, credentials) in
        [("none", None), ("a stranger's", Some(&foreign_cert)), ("an expired one", Some(&expired))]
    {
        let error = rejection(&trusted.ca, credentials);
        assert!(!error.is_empty(), "{label}: {error}");
    }
    let mut config = Config::new([native.to_string()]).timeout(Duration::from_secs(1));
    config.connect_timeout = Duration::from_millis(500);
    assert!(Client::connect(config).is_err(), "a client in the clear was let in");
    assert!(client.get(b"long").unwrap().is_some(), "an accepted client was disconnected");

    // The command-line tools also need a valid certificate and the right CA.
    let status = |extra_args: Vec<String>| {
        quorate(&[vec!["status".into(), "--admin".into(), admin.to_string()], extra_args].concat())
    };
    let status_output = status(tls_flags(&ann, &trusted.ca));
    // Exit status 3: the node's certificates expire within two weeks.
    assert_eq!(status_output.status.code(), Some(3), "{}", String::from_utf8_lossy(&status_output.stderr));
    for extra_args in [
        vec![],
        flags(&[("tls-ca", &trusted.ca.display())]),
        tls_flags(&ann, &untrusted.ca),
        tls_flags(&expired, &trusted.ca),
    ] {
        let Output { status, stderr, .. } = status(extra_args.clone());
        let output = String::from_utf8_lossy(&stderr);
        let expected_error = output.contains("--tls-ca") || output.contains("--tls-cert");
        assert!(!status.success() && expected_error, "{extra_args:?}: {output}");
    }

    // ZooKeeper's door: clients are identified by their certificates.
    let mut openssl = Command::new("openssl");
    openssl.args(["s_client", "-quiet", "-no_ign_eof", "-connect", &zk.to_string(), "-verify_return_error", "-CAfile"]);
    openssl.arg(&trusted.ca).arg("-cert").arg(&ann.cert).arg("-key").arg(&ann.key);
    openssl.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut child = openssl.spawn().unwrap();
    let mut stdin = child.stdin.take().unwrap();
    stdin.write_all(b"srvr").unwrap();
    let mut response = String::new();
    child.stdout.take().unwrap().read_to_string(&mut response).unwrap();
    drop(stdin);
    child.wait().unwrap();
    assert!(response.contains("Mode: standalone"), "{response:?}");
    let stream = TcpStream::connect(zk).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let mut socket =
        Socket::new(stream, "127.0.0.1", Some(&tls::client_config(&trusted.ca, identity).unwrap())).unwrap();
    socket.write_all(&who_am_i()).unwrap();
    let mut received = Vec::new();
    let has_subject = |received: &[u8]| received.windows(13).any(|part| part == b"CN=ann,O=acme");
    while !has_subject(&received) {
        let mut part = [0; 1024];
        let count = socket.read(&mut part).unwrap();
        assert!(count > 0, "no x509 id in {:?}", String::from_utf8_lossy(&received));
        received.extend(&part[..count]);
    }
    assert!(received.windows(4).any(|part| part == b"x509"));
    let bob = trusted.issue("bob", "/O=acme/CN=bob", "DNS:bob.example", 10);
    check_x509_acls(zk, &trusted.ca, &ann, &bob);

    // A silent connection is closed.
    let mut silent = TcpStream::connect(native).unwrap();
    silent.set_read_timeout(Some(TIMEOUT)).unwrap();
    match silent.read(&mut [0; 64]) {
        Ok(_) => {} // A TLS alert, or EOF.
        Err(e) => assert_eq!(e.kind(), ErrorKind::ConnectionReset, "it is still waited for"),
    }
    drop(node);
}

#[test]
fn doors_accept_only_certificates_from_the_trusted_authority() {
    check_doors_with_tls("io_uring");
}

#[test]
fn tls_works_with_the_other_runtimes() {
    check_doors_with_tls("epoll");
    #[cfg(feature = "glommio")]
    check_doors_with_tls("glommio");
}

#[test]
fn unusable_certificates_are_rejected_at_startup() {
    let tmp = temp_dir();
    let dir = tmp.path();
    let (trusted, untrusted) = (Authority::new(dir, "ours"), Authority::new(dir, "theirs"));
    let good = trusted.issue("good", "/CN=good", "IP:127.0.0.1", 10);
    let other = trusted.issue("other", "/CN=other", "IP:127.0.0.1", 10);
    let expired = trusted.issue("late", "/CN=late", "IP:127.0.0.1", -1);
    let mismatched = Credentials { cert: good.cert.clone(), key: other.key.clone() };
    let missing = Credentials { cert: dir.join("nothing"), key: good.key.clone() };
    std::fs::write(dir.join("empty"), "no certificate here\n").unwrap();
    let empty = Credentials { cert: dir.join("empty"), key: good.key.clone() };
    let members = format!("1={},2={}", free_port(), free_port());
    let cluster_flags = flags(&[("members", &members), ("cluster", &"0123456789abcdef0123456789abcdef")]);
    for (credentials, ca, extra_args, expected) in [
        (&expired, &trusted.ca, vec![], "expired"),
        (&good, &untrusted.ca, vec![], "unknown CA"),
        (&mismatched, &trusted.ca, vec![], "not the key"),
        (&missing, &trusted.ca, vec![], "nothing"),
        (&empty, &trusted.ca, vec![], "no certificate"),
        (&good, &good.key, vec![], "certificate"),
        (&good, &trusted.ca, cluster_flags, "node-1.quorate"),
    ] {
        let mut args =
            flags(&[("data", &dir.join("data").display()), ("native", &free_port()), ("admin", &free_port())]);
        args.insert(0, "serve".into());
        args.extend(flags(&[("zk", &"off")]));
        args.extend(tls_flags(credentials, ca));
        args.extend(extra_args);
        let Output { status, stderr, .. } = quorate(&args);
        let output = String::from_utf8_lossy(&stderr);
        assert!(!status.success() && output.contains(expected), "{expected}: {output}");
    }
}

/// Goal: three nodes replicate over mTLS while one is killed and restarted. No other client can impersonate a node.
#[test]
fn peers_authenticate_each_other() {
    let tmp = temp_dir();
    let dir = tmp.path();
    let trusted = Authority::new(dir, "ours");
    let peers: Vec<SocketAddr> = (0..3).map(|_| free_port()).collect();
    let natives: Vec<SocketAddr> = (0..3).map(|_| free_port()).collect();
    let members: Vec<String> = peers.iter().zip(1..).map(|(endpoint, id)| format!("{id}={endpoint}")).collect();
    let (members, cluster) = (members.join(","), "0123456789abcdef0123456789abcdef");
    let credentials: Vec<Credentials> = (1..=3)
        .map(|id| {
            trusted.issue(&format!("n{id}"), &format!("/CN=n{id}"), &format!("IP:127.0.0.1,DNS:node-{id}.quorate"), 10)
        })
        .collect();
    let ann = trusted.issue("ann", "/CN=ann", "IP:127.0.0.1", 10);
    let args = |index: usize| {
        let mut args = flags(&[
            ("node", &(index + 1)),
            ("data", &dir.join(format!("data-{index}")).display()),
            ("members", &members),
            ("cluster", &cluster),
            ("native", &natives[index]),
            ("admin", &free_port()),
            ("zk", &"off"),
            ("cores", &1),
        ]);
        args.extend(tls_flags(&credentials[index], &trusted.ca));
        args
    };
    let node_args: Vec<Vec<String>> = (0..3).map(args).collect();
    for args in &node_args {
        let output = quorate(&[vec!["format".into()], args.clone()].concat());
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }
    let mut nodes: Vec<Option<Server>> = node_args.iter().map(|args| Some(Server::start(dir, args))).collect();
    let endpoint = |index: usize| connect(natives[index], &trusted.ca, Some(&ann), TIMEOUT).expect("it serves");
    // Retry, because requests fail during elections, which are more frequent on a slow machine.
    let put = |client: &mut Client, key: &str| {
        poll_until(TIMEOUT, || client.put(key.as_bytes(), &[b'v'; 2_000]).ok()).expect("a majority");
    };
    let mut client = endpoint(0);
    (0..200).for_each(|n| put(&mut client, &format!("key-{n}")));
    nodes[2] = None;
    let mut client = endpoint(1);
    (0..200).for_each(|n| put(&mut client, &format!("later-{n}")));
    nodes[2] = Some(Server::start(dir, &node_args[2]));
    let mut client = endpoint(2);
    for key in ["key-7", "later-199"] {
        let record = poll_until(TIMEOUT, || client.get(key.as_bytes()).ok()).expect("a majority");
        assert!(record.is_some(), "{key} is gone");
    }

    // A client must not be able to pose as node 2, even with a certificate from the same authority.
    let hello = |from: u8| {
        let mut bytes = Vec::new();
        let cluster = ClusterId(u128::from_str_radix(cluster, 16).unwrap());
        let (from, to) = (MemberId { id: NodeId(from), incarnation: Incarnation(7) }, NodeId(1));
        let peer_state = PeerState { boot: BootCount(1 << 47), promised: Epoch(0), last_index: Index(0), max_level: 1 };
        Hello { cluster, from, to, peer_state, connection_seq: 1, address: None, nonce: None, signature: None }
            .encode(&mut bytes);
        bytes
    };
    let is_rejected = |identity: Option<&Credentials>, bytes: &[u8]| {
        let stream = TcpStream::connect(peers[0]).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        let identity = identity.map(|credentials| (&*credentials.cert, &*credentials.key));
        let mut socket =
            Socket::new(stream, "127.0.0.1", Some(&tls::client_config(&trusted.ca, identity).unwrap())).unwrap();
        let _ = socket.write_all(bytes);
        match socket.read(&mut [0; 64]) {
            Ok(count) => count == 0,
            Err(e) => !matches!(e.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut),
        }
    };
    assert!(is_rejected(Some(&ann), &hello(2)));
    assert!(is_rejected(Some(&credentials[2]), &hello(2)), "node 3's certificate spoke for node 2");
    assert!(is_rejected(None, &hello(2)));
    let log = || nodes[0].as_ref().unwrap().read_log();
    let rejected = poll_until(TIMEOUT, || log().contains("does not name the node").then_some(()));
    rejected.unwrap_or_else(|| panic!("no refusal was logged: {}", log()));
    assert!(log().contains("no certificate was presented"), "{}", log());
    let mut plain = TcpStream::connect(peers[0]).unwrap();
    plain.set_read_timeout(Some(TIMEOUT)).unwrap();
    plain.write_all(&hello(2)).unwrap();
    let _ = plain.read(&mut [0; 64]);
    poll_until(TIMEOUT, || log().contains("the received data is not TLS").then_some(()))
        .expect("bytes in the clear are refused");
    put(&mut client, "still");
}
