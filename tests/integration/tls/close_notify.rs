//! Clients that continue to send after they have closed their TLS session.

use super::*;

#[test]
fn bytes_after_close_notify_do_not_hang_a_listener() {
    let tmp = temp_dir();
    let (dir, native, admin) = (tmp.path(), free_port(), free_port());
    let authority = Authority::new(dir, "ours");
    let credentials = authority.issue("server", "/CN=server", "IP:127.0.0.1,DNS:node-1.quorate", 10);
    let data = dir.join("data");
    let mut args =
        flags(&[("data", &data.display()), ("native", &native), ("admin", &admin), ("zk", &"off"), ("cores", &1)]);
    args.extend(tls_flags(&credentials, &authority.ca));
    let _node = Server::start(dir, &args);
    connect(native, &authority.ca, Some(&credentials), TIMEOUT).unwrap();
    let config = tls::client_config(&authority.ca, Some((&credentials.cert, &credentials.key))).unwrap();
    let is_closed = [native, admin].map(|address| {
        let stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        let Socket::Tls(tls_parts) = Socket::new(stream, "127.0.0.1", Some(&config)).unwrap() else { unreachable!() };
        let (mut session, mut stream) = *tls_parts;
        session.complete_io(&mut stream).unwrap();
        session.send_close_notify();
        let mut bytes = Vec::new();
        session.write_tls(&mut bytes).unwrap();
        bytes.resize(10_000, 0);
        stream.write_all(&bytes).unwrap();
        !stream.read_to_end(&mut bytes).is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
    });
    assert_eq!(is_closed, [true; 2]);
}
