//! Tests of the etcd door with a real edge stage and real realms, but without a log.

mod bad;
mod crowd;
mod limits;
mod locks;
mod long;
mod precheck;
mod status;
mod talks;
mod users;
mod v2;
mod web;
mod work;

use quorate_base::ConnId;
use quorate_doors::Standing;
use quorate_doors::etcd::CALLS;
use quorate_pipeline::account::{Account, DEFAULT_LIMIT};
use quorate_pipeline::parcel::EdgeOut;
use quorate_realms::Machine;
use quorate_wire::client::{Grpc, Heard};

use crate::world::World;

fn world() -> World {
    planned(quorate_doors::etcd::Config::default())
}

pub(super) fn planned(plan: quorate_doors::etcd::Config) -> World {
    let mut world = World::planned(Account::new(DEFAULT_LIMIT, 1).bounds(), Machine::new(), 1, 0, plan);
    world
        .say(EdgeOut::Standing(Standing { level: quorate_doors::etcd::LEVEL, ..Standing::default() }.into()));
    world.say(EdgeOut::Serving(true));
    world.settle();
    world
}

/// Counts the watches of all connections.
fn watches(world: &mut World) -> u64 {
    world.settle();
    world.edge.counters().native_watches.read()
}

/// A gRPC client with one connection.
struct Client {
    conn: ConnId,
    grpc: Grpc,
}

impl Client {
    fn new(world: &mut World, slot: u32) -> Client {
        Client::named(world, slot, None)
    }

    /// Connects with a client certificate for `subject`, if given.
    fn named(world: &mut World, slot: u32, subject: Option<&str>) -> Client {
        let conn = world.connect_as(slot, CALLS, subject);
        let mut client = Client { conn, grpc: Grpc::default() };
        let hello = client.grpc.connect();
        assert!(matches!(client.tell(world, &hello)[..], [Heard::Ready]));
        client
    }

    fn tell(&mut self, world: &mut World, bytes: &[u8]) -> Vec<Heard> {
        world.bytes(self.conn, bytes);
        for _ in 0..50 {
            world.settle();
            world.now.0 += 1000; // Long calls continue when the clock advances.
        }
        let heard = self.grpc.hear(&world.take_bytes(self.conn), &mut Vec::new());
        heard.expect("valid server output")
    }

    /// Makes a unary call. Returns the response, the status code and the status text.
    fn call(&mut self, world: &mut World, path: &str, message: &[u8]) -> (Vec<u8>, u8, String) {
        let mut out = Vec::new();
        let stream = self.grpc.call(&mut out, path, message);
        let mut response = Vec::new();
        for heard in self.tell(world, &out) {
            match heard {
                Heard::Message(of, message) if of == stream => response = message,
                Heard::Ended(of, code, text) if of == stream => return (response, code, text),
                _ => {}
            }
        }
        panic!("{path} is never answered");
    }
}
