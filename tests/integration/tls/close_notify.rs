//! Tests with clients that keep sending bytes after they have closed their TLS session.

use super::*;

#[test]
fn bytes_after_close_notify_do_not_hang_a_listener() {
    let tmp = temp_dir();
    let authority = Authority::new(tmp.path(), "ours");
    let (mut node, credentials) = new_server(tmp.path(), &authority);
    node.spawn();
    await_client(&node, &authority.ca, &credentials);
    for listener in ["native", "admin"] {
        let (mut session, mut stream) =
            handshake(node.address(listener), &authority.client_config(Some(&credentials)));
        session.send_close_notify();
        let mut bytes = Vec::new();
        session.write_tls(&mut bytes).unwrap();
        bytes.resize(10_000, 0);
        stream.write_all(&bytes).unwrap();
        assert!(is_closed(&stream), "the {listener} port keeps the connection open");
    }
}
