//! Tests runs through a TLS proxy in front of a null server, and the errors for untrusted
//! certificates.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::Path;
use std::process::Output;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use quorate_tls::{Credentials, TlsOptions};
use rustls::{ServerConfig, ServerConnection};
use testkit::certificates::Authority;

use crate::{NullServer, assert_output, json, run_command};

/// Starts a TLS-terminating proxy and returns its address. One thread per connection alternately
/// polls the client and the backend.
fn spawn_tls_proxy(config: Arc<ServerConfig>, backend_address: String) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("bound").to_string();
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let config = config.clone();
            let backend_address = backend_address.clone();
            thread::spawn(move || {
                let backend = TcpStream::connect(backend_address).expect("the null server");
                let session = ServerConnection::new(config).expect("a session");
                let _ = relay(session, &stream, &backend);
                let _ = (stream.shutdown(Shutdown::Both), backend.shutdown(Shutdown::Both));
            });
        }
    });
    address
}

fn relay(
    mut session: ServerConnection,
    mut client: &TcpStream,
    mut backend: &TcpStream,
) -> std::io::Result<()> {
    client.set_read_timeout(Some(Duration::from_millis(1)))?;
    backend.set_read_timeout(Some(Duration::from_millis(1)))?;
    let mut buf = [0; 16 << 10];
    let would_block = |error: &std::io::Error| error.kind() == std::io::ErrorKind::WouldBlock;
    loop {
        match session.read_tls(&mut client) {
            Ok(0) => return Ok(()),
            Ok(_) => _ = session.process_new_packets().map_err(std::io::Error::other)?,
            Err(error) if would_block(&error) => {}
            Err(error) => return Err(error),
        }
        while let Ok(count @ 1..) = session.reader().read(&mut buf) {
            backend.write_all(&buf[..count])?;
        }
        match backend.read(&mut buf) {
            Ok(0) => return Ok(()),
            Ok(count) => session.writer().write_all(&buf[..count])?,
            Err(error) if would_block(&error) => {}
            Err(error) => return Err(error),
        }
        while session.wants_write() {
            session.write_tls(&mut client)?;
        }
    }
}

fn run(target: &str, server: &str, flags: &[&str]) -> Output {
    run_command(target, server, "--secs 1 --keys 50 --conns 2 --depth 16")
        .args(flags)
        .output()
        .expect("loadgen runs")
}

#[test]
fn every_protocol_goes_through_tls() {
    let folder = tempfile::tempdir().expect("scratch");
    let dir = folder.path();
    let [authority, _] = ["ours", "other"].map(|name| Authority::new(dir, name));
    let server = authority.issue("server", "/CN=server", &["127.0.0.1"], 2);
    let path_of = |name: &str| dir.join(name).display().to_string();
    let tls_options = TlsOptions {
        cert: server.cert,
        key: server.key,
        ca: Some(authority.ca),
        ..TlsOptions::default()
    };
    let credentials = Credentials::load(&tls_options).expect("good certificates");
    for protocol in ["zk", "native", "etcd", "consul"] {
        let null_server = NullServer::start(protocol);
        let mut config =
            ServerConfig::clone(&credentials.server_config(false, false).expect("a door"));
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        let server = spawn_tls_proxy(Arc::new(config), null_server.address.clone());

        // Use values larger than a TLS record, so that a response spans several records.
        let output = run(
            protocol,
            &server,
            &["--tls-ca", &path_of("ours/ca.pem"), "--reads", "50", "--value-size", "20000"],
        );
        assert_output(&output, 0, &[]);
        let json = json(&output);
        assert!(json["ops"].as_u64() > Some(0) && json["errors"] == 0, "{protocol}: {json}");
        assert_eq!(
            (&json["plan"]["tls"], &json["plan"]["authenticated"]),
            (&true.into(), &false.into())
        );

        assert_output(
            &run(protocol, &server, &["--tls-ca", &path_of("other/ca.pem")]),
            3,
            &["unknown CA"],
        );
        let output = run(
            protocol,
            &server,
            &["--tls-ca", &path_of("ours/ca.pem"), "--tls-name", "example.org"],
        );
        assert_output(&output, 3, &[]);
        assert_output(&run(protocol, &server, &["--tls-ca", &path_of("ours/server.key")]), 2, &[]);
    }
}

#[test]
fn secrets_are_not_stored_and_mismatched_credentials_are_rejected() {
    let null_server = NullServer::start("zk");
    let folder = tempfile::tempdir().expect("scratch");
    let results_dir = folder.path().join("run").display().to_string();
    // Credentials for another protocol are rejected before connecting.
    for (target, flags) in [
        ("consul", ["--user", "bob:secret"]),
        ("zk", ["--token", "secret"]),
        ("zk", ["--user", "bob"]),
    ] {
        assert_output(&run(target, &null_server.address, &flags), 2, &[]);
    }
    let consul = NullServer::start("consul");
    let mut command = run_command("consul", &consul.address, "--secs 1 --keys 9");
    let output = command
        .args(["--results", &results_dir])
        .env("LOADGEN_TOKEN", "s3cret")
        .output()
        .expect("loadgen runs");
    let stored_result =
        std::fs::read_to_string(Path::new(&results_dir).join("result.json")).expect("stored");
    assert!(stored_result.contains("\"authenticated\": true"), "{output:?}");
    for file in std::fs::read_dir(&results_dir).expect("a folder").flatten() {
        let text = std::fs::read(file.path()).expect("a file");
        assert!(!text.windows(6).any(|window| window == b"s3cret"), "{}", file.path().display());
    }
}
