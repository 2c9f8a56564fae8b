//! Tests that the buffers of TLS sessions count against the memory limit for clients.

use testkit::{poll_until, wait_until};

use super::*;

#[test]
fn incomplete_handshakes_and_records_count_towards_the_memory_for_clients() {
    let tmp = temp_dir();
    let authority = Authority::new(tmp.path(), "ours");
    let (mut node, credentials) = new_server(tmp.path(), &authority);
    node.set("memory", "128M").spawn();
    await_client(&node, &authority.ca, &credentials);
    let native = node.address("native");
    let admin = node.address("admin");
    let config = authority.client_config(Some(&credentials));
    // A TLS record with the start of a large handshake message. The client never sends the end of
    // the message.
    let mut record = vec![22, 3, 1, 0x40, 0, 1, 0, 0xff, 0];
    record.resize(5 + 0x4000, 0);
    let start_handshake = |_| {
        let mut stream = TcpStream::connect(native).unwrap();
        let _ = stream.write_all(&record.repeat(3));
        stream.set_nonblocking(true).unwrap();
        stream
    };
    let streams = Vec::from_iter((0..100).map(start_handshake));
    await_client(&node, &authority.ca, &credentials);
    // Wait for less than the handshake timeout, so that a closed connection can only be due to the
    // memory limit.
    let closed = poll_until(Duration::from_secs(8), || streams.iter().position(is_closed));
    assert!(closed.is_some(), "all {} connections are open", streams.len());

    let start_session = |_| {
        let (_, mut stream) = handshake(native, &config);
        let _ = stream.write_all(&[&[23, 3, 3, 0x40, 0], &[0; 16_000][..]].concat());
        stream
    };
    let _sessions = Vec::from_iter((0..10).map(start_session));
    wait_until("the sessions and their incomplete records are counted", || {
        let page = http::request(admin, Some(&config), "GET /metrics", "", b"").unwrap().text();
        let line = page.lines().find(|line| line.contains(r#"category="requests""#)).expect(&page);
        line.rsplit(' ').next().unwrap().parse::<f64>().unwrap() > 320_000.0
    });
}
