//! Clients that fill the buffers of their TLS sessions.

use super::*;

#[test]
fn incomplete_handshakes_and_records_count_towards_the_memory_for_clients() {
    let scratch = temp_dir();
    let (dir, native, admin) = (scratch.path(), free_port(), free_port());
    let authority = Authority::new(dir, "ours");
    let server_cert = authority.issue("server", "/CN=server", "IP:127.0.0.1,DNS:node-1.quorate", 10);
    let data = dir.join("data");
    let mut args = flags(&[
        ("data", &data.display()),
        ("native", &native),
        ("admin", &admin),
        ("zk", &"off"),
        ("cores", &1),
        ("memory", &"128M"),
    ]);
    args.extend(tls_flags(&server_cert, &authority.ca));
    let _node = Server::start(dir, &args);
    connect(native, &authority.ca, Some(&server_cert), TIMEOUT).unwrap();
    let config = tls::client_config(&authority.ca, Some((&server_cert.cert, &server_cert.key))).unwrap();
    // A large handshake message that never ends.
    let mut record = vec![22, 3, 1, 0x40, 0, 1, 0, 0xff, 0];
    record.resize(5 + 0x4000, 0);
    let handshake = |_| {
        let mut stream = TcpStream::connect(native).unwrap();
        let _ = stream.write_all(&record.repeat(3));
        stream
    };
    let is_closed = |mut stream: &TcpStream| {
        stream.set_nonblocking(true).unwrap();
        !stream.read_to_end(&mut Vec::new()).is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
    };
    let streams = Vec::from_iter((0..100).map(handshake));
    connect(native, &authority.ca, Some(&server_cert), TIMEOUT).unwrap();
    // Wait for less than the handshake timeout, so that only the memory limit can have closed a connection.
    let has_closed = |_| {
        std::thread::sleep(Duration::from_millis(100));
        streams.iter().any(is_closed)
    };
    assert!((0..30).any(has_closed), "all {} connections are open", streams.len());
    let session = |_| {
        let stream = TcpStream::connect(native).unwrap();
        let Socket::Tls(tls_stream) = Socket::new(stream, "127.0.0.1", Some(&config)).unwrap() else { unreachable!() };
        let (mut session, mut stream) = *tls_stream;
        session.complete_io(&mut stream).unwrap();
        let _ = stream.write_all(&[&[23, 3, 3, 0x40, 0], &[0; 16_000][..]].concat());
        stream
    };
    let _sessions = Vec::from_iter((0..10).map(session));
    let is_counted = |_| {
        std::thread::sleep(Duration::from_millis(100));
        let mut socket = Socket::new(TcpStream::connect(admin).unwrap(), "127.0.0.1", Some(&config)).unwrap();
        socket.write_all(b"GET /metrics HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\n\r\n").unwrap();
        let mut page = String::new();
        let _ = socket.read_to_string(&mut page);
        let line = page.lines().find(|line| line.contains(r#"holder="requests""#)).expect(&page);
        line.rsplit(' ').next().unwrap().parse::<f64>().unwrap() > 320_000.0
    };
    assert!((0..30).any(is_counted), "the sessions and their incomplete records are not counted");
}
