//! Reads that take more than one turn.

use quorate_realms::tree::ops::op;

use super::talks::{Client, bench, create, frames, read};

#[test]
fn replies_and_events_wait_behind_a_long_read() {
    let mut bench = bench();
    let (mut one, mut two) = (Client::new(&mut bench), Client::new(&mut bench));
    for path in ["/x", "/x/a", "/x/b"] {
        two.call(&mut bench, op::CREATE, &create(path));
    }
    bench.visits = Some(1);
    let list = one.send(&mut bench, op::GET_CHILDREN, &read("/x", true));
    bench.settle();
    two.call(&mut bench, op::CREATE, &create("/x/c"));
    let data = one.send(&mut bench, op::GET_DATA, &read("/x/c", false));
    one.send_as(&mut bench, -2, op::PING, &[]);
    let again = one.send(&mut bench, op::GET_CHILDREN, &read("/x", false));
    let goodbye = one.send(&mut bench, op::CLOSE_SESSION, &[]);
    bench.settle();
    assert_eq!(bench.take(one.conn), (vec![], false));
    assert!(bench.kept_back(one.conn) > 0, "its edge counts what it keeps");
    while bench.go_on() {}
    let (out, closing) = bench.take(one.conn);
    let heard = frames(&out);
    let order: Vec<i32> = heard.iter().map(|frame| frame.xid).collect();
    assert_eq!((order, closing), (vec![list, -1, data, -2, again, goodbye], true));
    let counts = [&heard[0], &heard[4]].map(|frame| frame.body[3]);
    assert_eq!(counts, [2, 3], "each shows the tree as it was when its watch was set");
    assert!(heard.windows(2).all(|two| two[0].zxid <= two[1].zxid));
    assert_eq!(bench.kept_back(one.conn), 0);
}

#[test]
fn a_disconnect_cancels_long_reads() {
    let mut bench = bench();
    let mut client = Client::new(&mut bench);
    client.call(&mut bench, op::CREATE, &create("/x"));
    bench.visits = Some(1);
    for _ in 0..3 {
        client.send(&mut bench, op::GET_CHILDREN, &read("/", true));
    }
    bench.settle();
    assert!(bench.go_on());
    bench.end(client.conn);
    assert!(!bench.go_on());
}

/// Regression: a client that requested thousands of lists without reading them blocked other clients for seconds.
#[test]
fn concurrent_lists_are_limited() {
    let mut bench = bench();
    let mut client = Client::new(&mut bench);
    for _ in 0..100 {
        client.send(&mut bench, op::GET_CHILDREN, &read("/", false));
    }
    assert!(bench.asked() <= 4, "{} at once", bench.asked());
    bench.settle();
    assert_eq!(frames(&bench.take(client.conn).0).len(), 100);
}
