//! Clients that continue to send after they have closed their TLS session.

use super::*;

#[test]
fn bytes_after_close_notify_do_not_hang_a_listener() {
    let tmp = temp_dir();
    let authority = Authority::new(tmp.path(), "ours");
    let (mut node, credentials) = new_server(tmp.path(), &authority);
    node.spawn();
    connect(&node, &authority.ca, Some(&credentials), TIMEOUT).unwrap();
    let (native, admin, config) =
        (node.address("native"), node.address("admin"), authority.client_config(Some(&credentials)));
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
