//! Hundreds of calls on one connection, as a Kubernetes API server sends them.

use quorate_base::Nanos;
use quorate_wire::client::Heard;

use super::talks::{PUT, RANGE, put};
use super::{Client, World, world};

/// A client with three megabytes of unread output, and `puts` further calls that are parked.
fn crowded(w: &mut World, puts: usize) -> Client {
    let mut client = Client::new(w, 0);
    assert_eq!(client.call(w, PUT, &put(b"large", &vec![7; 1 << 20])).1, 0);
    w.net.stuck.push(client.conn);
    let mut out = Vec::new();
    for _ in 0..3 {
        client.grpc.call(&mut out, RANGE, &put(b"large", b""));
    }
    client.tell(w, &out);
    w.logged.clear();
    out.clear();
    for _ in 0..puts {
        client.grpc.call(&mut out, PUT, &put(b"k", b"v"));
    }
    client.tell(w, &out);
    assert!(w.logged.is_empty(), "their client has too much to read already");
    client
}

/// Counts the calls that ended with this code.
fn ended(heard: &[Heard], with: u8) -> usize {
    heard.iter().filter(|heard| matches!(heard, Heard::Ended(_, code, _) if *code == with)).count()
}

/// Regression: a new request's deadline overwrote the connection's alarm, which delayed parked calls until that deadline.
#[test]
fn parked_calls_resume_when_the_output_drains() {
    let mut w = world();
    let mut client = crowded(&mut w, 300);
    w.net.stuck.clear();
    for n in 0..200 {
        w.turn();
        w.apply();
        client.grpc.timeout = format!("{}m", 5000 - n);
        let mut out = Vec::new();
        client.grpc.call(&mut out, PUT, &put(b"k", b"v"));
        w.bytes(client.conn, &out);
    }
    let heard = client.tell(&mut w, &[]);
    assert_eq!(ended(&heard, 0), 3 + 300 + 200);
    assert_eq!(w.edge.counters().timed_out.read(), 0);
}

#[test]
fn calls_that_time_out_are_counted() {
    let mut w = world();
    let mut client = crowded(&mut w, 30);
    w.now = w.now.plus(Nanos(8_000_000_000));
    w.settle();
    assert_eq!(w.edge.counters().timed_out.read(), 30);
    w.net.stuck.clear();
    let heard = client.tell(&mut w, &[]);
    assert_eq!((ended(&heard, 0), ended(&heard, 14)), (3, 30), "calls answered in time are complete");
}
