//! Tests of the realm without a door: commands and their effects on the state.

mod limits;
mod rights;

use quorate_state::{Envelope, RealmId};

use super::ops::{NOT_DONE, Op, REFUSED, REPORTS, Verb, WRITE};
use super::records::{Check, Entry, Id, Node, Service, Session};
use super::rights::By;
use super::topics::{Notice, Topic};
use super::*;
use crate::core;
use crate::machine::{Applied, Machine};
use crate::reply::Reply;

const SECOND: u64 = 1_000_000_000;

struct World {
    machine: Machine,
    now: u64,
    /// The notices of the last command.
    changes: Vec<u8>,
    /// The number of turns that the last command took.
    turns: usize,
}

impl World {
    fn new() -> World {
        let world = World::unwatched();
        world.machine.catalog(&[WATCHED]);
        world
    }

    /// A realm that no reader has subscribed to.
    fn unwatched() -> World {
        let mut world = World { machine: Machine::new(), now: SECOND, changes: Vec::new(), turns: 0 };
        world.raise(LEVEL);
        world.write(&[Op::Node(Verb::Set, Node { name: "n1", address: "10.0.0.1", ..Node::default() })]);
        world
    }

    fn raise(&mut self, level: u16) {
        let envelope = Envelope { realm: RealmId::Core as u8, kind: core::RAISE, ..Envelope::default() };
        let raise = Command { envelope, payload: &level.to_le_bytes() };
        assert_eq!(
            self.machine.apply(&Stamp::default(), &raise, false, &mut Effects::default()),
            Ok(Applied::Done)
        );
    }

    fn command(&mut self, kind: u8, payload: &[u8]) -> (u16, Vec<u8>) {
        let mut effects = Effects::of(true);
        let envelope = Envelope { realm: RealmId::Catalog as u8, kind, ..Envelope::default() };
        let stamp = Stamp { ticks: Nanos(self.now), ..Stamp::default() };
        self.turns = 1;
        while self.machine.apply(&stamp, &Command { envelope, payload }, true, &mut effects).unwrap()
            == Applied::Again
        {
            self.turns += 1;
        }
        self.changes = effects.changes;
        let reply = Reply::take(&mut &effects.reply[..]).unwrap();
        assert_eq!(reply.status, Status::Ok);
        (reply.flags, reply.body.to_vec())
    }

    fn write_with(&mut self, flags: u8, ops: &[Op<'_>]) -> (u16, String) {
        self.write_by(flags, None, ops)
    }

    fn write_by(&mut self, flags: u8, by: Option<By>, ops: &[Op<'_>]) -> (u16, String) {
        let mut payload = vec![flags];
        By::write(by, &mut payload);
        ops.iter().for_each(|op| op.write(&mut payload));
        let (flags, body) = self.command(WRITE, &payload);
        (flags, String::from_utf8_lossy(&body).into_owned())
    }

    /// Applies the operations and returns whether their conditions held.
    fn write(&mut self, ops: &[Op<'_>]) -> bool {
        let (flags, why) = self.write_with(0, ops);
        assert_eq!(flags & REFUSED, 0, "{why}");
        flags & NOT_DONE == 0
    }

    fn state(&self) -> Arc<State> {
        self.machine.catalog(&[STATE])
    }

    fn due(&mut self) -> Vec<Vec<u8>> {
        let mut out = Vec::new();
        self.machine.due(Nanos(self.now), 100, &mut out);
        Command::all(&out).map(|command| command.payload.to_vec()).collect()
    }
}

fn key<'a>(verb: Verb, key: &'a str, value: &'a str) -> Op<'a> {
    Op::Key(verb, key.as_bytes(), Entry { value: value.as_bytes(), ..Entry::default() })
}

fn held<'a>(verb: Verb, key: &'a str, session: u8) -> Op<'a> {
    Op::Key(verb, key.as_bytes(), Entry { session: Some([session; 16]), ..Entry::default() })
}

fn session(id: u8, deletes: u64, delay: u64) -> Op<'static> {
    Op::Open([id; 16], Session { node: "n1", span: 20 * SECOND, delay, deletes, ..Session::default() })
}

#[test]
fn the_index_advances_only_on_real_changes() {
    let mut world = World::new();
    let start = world.state().index();
    world.write(&[key(Verb::Set, "a", "1")]);
    world.write(&[key(Verb::Set, "a", "1")]);
    world.write(&[key(Verb::Delete, "b", "")]);
    assert_eq!(world.state().index(), start + 1, "the others changed nothing");
    assert!(world.changes.is_empty());
    world.write(&[key(Verb::Set, "b", "1"), key(Verb::Set, "c", "1")]);
    let state = world.state();
    assert_eq!([b"b", b"c"].map(|key| state.entry(key).unwrap().modify), [start + 2; 2]);
    let told: Vec<_> = Notice::all(&world.changes).collect();
    assert_eq!(told, [Notice::Topic(Topic::Keys as u8), Notice::Key(b"b"), Notice::Key(b"c")]);
}

#[test]
fn a_failed_condition_changes_nothing() {
    let mut world = World::new();
    let cas = |index| Op::Key(Verb::Cas, b"a", Entry { modify: index, value: b"x", ..Entry::default() });
    assert!(!world.write(&[cas(7)]) && world.write(&[cas(0)]) && !world.write(&[cas(0)]));
    let index = world.state().entry(b"a").unwrap().modify;
    let (flags, why) =
        world.write_with(REPORTS, &[key(Verb::Set, "b", ""), cas(index + 1), key(Verb::Get, "c", "")]);
    assert_eq!(flags, REFUSED);
    assert!(
        why.contains("failed to set key \"a\", index is stale") && why.contains("key \"c\" doesn't exist"),
        "{why}"
    );
    assert!(world.state().entry(b"b").is_none(), "earlier operations are rolled back");
    assert_eq!(world.state().index(), index, "and leaves no trace");
}

#[test]
fn a_lock_has_one_holder_and_its_count_never_falls() {
    let mut world = World::new();
    assert!(world.write(&[session(1, 0, 5 * SECOND)]) && world.write(&[session(2, 0, 0)]));
    assert!(world.write(&[held(Verb::Lock, "a", 1)]) && !world.write(&[held(Verb::Lock, "a", 2)]));
    assert!(world.write(&[key(Verb::Set, "a", "by anybody")]));
    let lock = |world: &World| world.state().entry(b"a").map(|entry| (entry.lock, entry.session)).unwrap();
    assert_eq!(lock(&world), (1, Some([1; 16])));
    assert!(!world.write(&[held(Verb::Unlock, "a", 2)]) && world.write(&[held(Verb::Unlock, "a", 1)]));
    assert!(world.write(&[held(Verb::Lock, "a", 1)]));
    assert_eq!(lock(&world).0, 2);
    world.write(&[Op::End([1; 16])]);
    assert_eq!(lock(&world), (2, None));
    assert!(!world.write(&[held(Verb::Lock, "a", 2)]), "the lock delay applies");
    world.now += 5 * SECOND;
    assert!(world.write(&[held(Verb::Lock, "a", 2)]));
    assert_eq!(lock(&world), (3, Some([2; 16])));
    let (flags, why) = world.write_with(0, &[held(Verb::Lock, "a", 9)]);
    assert!(flags == REFUSED && why.contains("invalid session \"09090909-0909"), "{why}");
}

#[test]
fn a_session_expires_unless_it_is_renewed() {
    let mut world = World::new();
    world.write(&[session(1, 1, 0)]);
    world.write(&[held(Verb::Lock, "a", 1)]);
    world.machine.lead(Nanos(world.now));
    world.now += 20 * SECOND;
    let end = world.due();
    assert_eq!(end.len(), 1);
    let (_, found) = world.command(ops::RENEW, &[&[0][..], &[1; 16], &[0], &[2; 16]].concat());
    assert_eq!((found[0], *found.last().unwrap()), (1, 0), "the second is unknown");
    world.command(ops::EXPIRE, &end[0]);
    assert!(world.state().session(&[1; 16]).is_some(), "it was renewed after its end was proposed");
    assert!(world.due().is_empty());
    world.now += 20 * SECOND;
    let end = world.due();
    world.command(ops::EXPIRE, &end[0]);
    assert!(world.state().session(&[1; 16]).is_none() && world.state().entry(b"a").is_none());
}

fn instance(id: &str) -> Op<'_> {
    Op::Service(Verb::Set, "n1", Service { id, name: "Web", tags: "[]", ..Service::default() })
}

fn check<'a>(id: &'a str, service: &'a str, status: &'a str) -> Op<'a> {
    Op::Check(Verb::Set, "n1", Check { id, service, status, ..Check::default() })
}

#[test]
fn a_check_that_is_registered_under_other_tags_has_changed() {
    let mut world = World::new();
    let tagged =
        |tags| Op::Service(Verb::Set, "n1", Service { id: "w", name: "w", tags, ..Service::default() });
    let mut changed = |tags| {
        world.write(&[tagged(tags), check("c", "w", "passing")]);
        world.state().check("n1", "c").unwrap().modify
    };
    let first = changed("[]");
    assert!(changed("[]") == first && changed("[1]") > first);
}

#[test]
fn dependent_records_are_removed_in_cascade() {
    let mut world = World::new();
    world.write(&[instance("w1"), instance("w2"), check("c", "w1", "passing"), check("host", "", "passing")]);
    assert_eq!(world.state().instances("web").count(), 2);
    let mut checks = Vec::new();
    fields::PutFields::put_text(&mut checks, "c");
    let bound = |id: Id| Op::Open(id, Session { node: "N1", checks: &checks, ..Session::default() });
    world.write(&[bound([1; 16])]);
    world.write(&[check("c", "w1", "critical")]);
    assert!(world.state().session(&[1; 16]).is_none(), "its check is critical");
    let (flags, why) = world.write_with(0, &[bound([1; 16])]);
    assert!(flags == REFUSED && why.contains("Check 'c' is in critical state"), "{why}");
    world.write(&[check("c", "w1", "passing"), bound([2; 16])]);
    let before = world.state().service_changed("web");
    world.write(&[check("host", "", "warning")]);
    assert!(world.state().service_changed("web") > before, "a node's check concerns all its services");
    world.write(&[Op::Service(Verb::Delete, "n1", Service { id: "W1", ..Service::default() })]);
    let state = world.state();
    assert!(state.check("n1", "c").is_none() && state.session(&[2; 16]).is_none());
    world.write(&[session(3, 0, 0)]);
    world.write(&[Op::Node(Verb::Delete, Node { name: "n1", ..Node::default() })]);
    let state = world.state();
    let left = (state.nodes().count(), state.instances("web").count(), state.sessions().count());
    assert_eq!(left, (0, 0, 0));
    assert_eq!(state.service_changed("web"), state.index(), "its readers hear of the end");
    for place in
        [Place::Instances, Place::Checks, Place::ChecksOf, Place::Bound, Place::NodesBy, Place::Topics]
    {
        assert!(state.table(place).is_empty(), "{place:?}");
    }
}

/// Regression: the first turns recorded no notices, so a reader that subscribed in between waited forever.
#[test]
fn a_query_that_arrives_between_two_turns_is_reevaluated_after_the_command() {
    let mut world = World::unwatched();
    for n in 0..1_000 {
        world.write(&[key(Verb::Set, &format!("a/{n}"), "")]);
    }
    let mut payload = vec![0, 0];
    key(Verb::DeleteTree, "a/", "").write(&mut payload);
    let envelope = Envelope { realm: RealmId::Catalog as u8, kind: WRITE, ..Envelope::default() };
    let (stamp, command) = (Stamp::default(), Command { envelope, payload: &payload });
    let mut effects = Effects::of(true);
    assert_eq!(world.machine.apply(&stamp, &command, true, &mut effects), Ok(Applied::Again));
    assert_eq!(world.machine.catalog(&[WATCHED]).entries(b"a/", b"").count(), 1_000);
    while world.machine.apply(&stamp, &command, true, &mut effects) == Ok(Applied::Again) {}
    assert!(Notice::all(&effects.changes).any(|notice| notice == Notice::All));
}

#[test]
fn a_long_command_takes_many_turns_but_appears_atomic() {
    let mut world = World::new();
    for hundred in 0..20 {
        let names: Vec<String> = (0..100).map(|nth| format!("t/{hundred}/{nth}")).collect();
        let ops: Vec<_> = names.iter().map(|name| key(Verb::Set, name, "x")).collect();
        world.write(&ops);
    }
    let mut payload = vec![0, 0];
    key(Verb::DeleteTree, "t/", "").write(&mut payload);
    let envelope = Envelope { realm: RealmId::Catalog as u8, kind: WRITE, ..Envelope::default() };
    let (command, mut effects) = (Command { envelope, payload: &payload }, Effects::of(true));
    let stamp = Stamp::default();
    let mut turns = 0;
    while world.machine.apply(&stamp, &command, true, &mut effects).unwrap() == Applied::Again {
        turns += 1;
        assert_eq!(world.state().entries(b"t/", b"").count(), 2000);
    }
    assert!(turns > 5, "{turns}");
    let state = world.state();
    assert_eq!((state.entries(b"t/", b"").count(), state.deleted_below(b"t/")), (0, state.index()));
}

#[test]
fn the_index_below_a_prefix_never_goes_back() {
    let mut world = World::new();
    world.write(&[key(Verb::Set, "p/a", "1")]);
    world.write(&[key(Verb::Set, "p/b", "1")]);
    world.write(&[key(Verb::Delete, "p/b", "")]);
    let deleted = world.state().deleted_below(b"p/");
    assert_eq!(deleted, world.state().index());
    for nth in 0..5000 {
        let name = format!("q/{nth}");
        world.write(&[key(Verb::Set, &name, "1")]);
        world.write(&[key(Verb::Delete, &name, "")]);
    }
    assert!(world.state().deleted_below(b"p/") >= deleted, "it is forgotten, but not what it has done");
    assert!(world.state().table(Place::Graves).len() <= 8193);
}

#[test]
fn a_snapshot_restores_the_whole_state() {
    let mut world = World::new();
    world.write(&[instance("w1"), check("c", "w1", "passing"), session(1, 0, 0), held(Verb::Lock, "a", 1)]);
    let (digest, index) = (world.machine.digest(), world.state().index());
    let mut fresh = Catalog::default();
    for (to, from) in fresh.tables_mut().iter_mut().zip(&world.state().tables) {
        *to = from.view();
    }
    fresh.rebuild().unwrap();
    assert_eq!((fresh.state.index(), fresh.timers.len()), (index, 1));
    fresh.settle();
    let sums = |tables: &[Table]| tables.iter().map(Table::digest).collect::<Vec<_>>();
    assert_eq!(sums(fresh.tables()), sums(&world.state().tables));
    assert_eq!(world.machine.digest(), digest);
}

#[test]
fn an_unrefreshed_check_turns_critical_and_its_service_is_eventually_removed() {
    let mut world = World::new();
    let check = |status, output| Check {
        id: "c",
        service: "w1",
        status,
        output,
        ttl: 10 * SECOND,
        grace: 60 * SECOND,
        ..Check::default()
    };
    world.write(&[instance("w1"), Op::Check(Verb::Set, "n1", check("passing", "fine"))]);
    world.machine.lead(Nanos(world.now));
    let timer = world.state().refresh_timer("n1", "C").unwrap();
    world.now += 9 * SECOND;
    assert!(world.machine.touch(RealmId::Catalog as u8, timer, Nanos(world.now)));
    world.now += 9 * SECOND;
    assert!(world.due().is_empty(), "it was refreshed, and nothing was written");
    world.now += SECOND;
    let late = world.due();
    assert!(!world.machine.touch(RealmId::Catalog as u8, timer, Nanos(world.now)), "too late");
    world.write(&[Op::Status("n1", check("passing", "fine"))]);
    world.command(ops::MISSED, &late[0]);
    assert_eq!(world.state().check("n1", "c").unwrap().status, "passing", "a refresh came first");
    world.now += 10 * SECOND;
    let missed = world.due();
    world.command(ops::MISSED, &missed[0]);
    let output = "TTL expired (last output before timeout follows): fine";
    let found = world.state();
    let found = found.check("n1", "c").unwrap();
    assert_eq!((found.status, found.output), ("critical", output));
    assert!(world.state().refresh_timer("n1", "c").is_none(), "the refresh timer is removed");
    world.now += 60 * SECOND;
    let missed = world.due();
    world.command(ops::MISSED, &missed[0]);
    assert!(world.state().service("n1", "w1").is_none() && world.state().check("n1", "c").is_none());
    assert!(world.state().table(Place::Beats).is_empty());
}

#[test]
fn a_silent_server_is_no_longer_treated_as_alive() {
    let mut world = World::new();
    let server = Service { id: SERVERS, name: SERVERS, tags: "[]", ..Service::default() };
    world.write(&[Op::Service(Verb::Set, "n1", server), Op::Lives("n1")]);
    world.machine.lead(Nanos(world.now));
    world.now += SECOND;
    let timer = world.state().server_timer("n1").unwrap();
    let missed = world.due();
    assert_eq!(missed, [timer.to_le_bytes()]);
    world.command(ops::MISSED, &missed[0]);
    let state = world.state();
    assert!(state.service("n1", SERVERS).is_none() && state.server_timer("n1").is_none());
    assert!(state.node("n1").is_some(), "its host may well be there");
}

#[test]
fn only_results_from_the_owner_of_a_check_count() {
    let mut world = World::new();
    let server = Service { id: SERVERS, name: SERVERS, tags: "[]", ..Service::default() };
    let servers = ["s1", "s2", "s3"];
    for name in servers {
        let node = Node { name, address: "10.0.0.9", ..Node::default() };
        world.write(&[Op::Node(Verb::Set, node), Op::Service(Verb::Set, name, server), Op::Lives(name)]);
    }
    let probed = |id| Check { id, status: "passing", probe: "x", ..Check::default() };
    world.write(&[Op::Check(Verb::Set, "n1", probed("c")), Op::Check(Verb::Set, "n1", probed(HOST))]);
    world.write(&[Op::Check(Verb::Set, "s2", probed("c"))]);
    let owners = |world: &World, node: &str, check: &str| -> Vec<String> {
        owners::owners(&world.state().servers(), node, check)
            .into_iter()
            .flatten()
            .map(str::to_owned)
            .collect()
    };
    assert_eq!(owners(&world, "s2", "c"), ["s2"], "its own server sees more");
    let first = owners(&world, "n1", "c").pop().unwrap();
    let find = |world: &mut World, by: &str, id: &str, status: &str| {
        world.write(&[Op::Probed(by, "n1", Check { id, status, ..Check::default() })]);
        world.state().check("n1", id).unwrap().status.to_owned()
    };
    let other = servers.into_iter().find(|server| *server != first).unwrap();
    assert_eq!(find(&mut world, other, "c", "critical"), "passing");
    assert_eq!(find(&mut world, &first, "c", "critical"), "critical");
    // Two servers must agree that a host is unreachable.
    let both = owners(&world, "n1", HOST);
    assert_eq!(both.len(), 2);
    assert_eq!(find(&mut world, &both[0], HOST, "critical"), "passing");
    assert_eq!(find(&mut world, &both[1], HOST, "passing"), "passing");
    assert_eq!(
        find(&mut world, &both[1], HOST, "critical"),
        "passing",
        "the other server knows that the host has responded"
    );
    assert_eq!(find(&mut world, &both[0], HOST, "critical"), "critical");
    // A dead server owns no checks, so its late results are ignored.
    world.write(&[Op::Service(Verb::Delete, &first, server)]);
    assert_ne!(owners(&world, "n1", "c")[0], first);
    assert_eq!(find(&mut world, &first, "c", "passing"), "critical");
}
