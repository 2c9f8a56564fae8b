//! Tests of the realm without a door: commands and their effects on the state.

mod large_values;
mod limits;
mod permissions;

use quorate_api::{ApplyResult, Machine, Realms, core};
use quorate_base::meter::Footprint;
use quorate_base::work::TURN_BUDGET;
use quorate_tables::access::Fallible;
use quorate_tables::{Envelope, RealmId};

use super::ops::{CONDITION_FAILED, FLAG_TXN, Op, REJECTED, Verb, WRITE};
use super::permissions::Caller;
use super::records::{Check, Entry, Id, Node, Service, Session};
use super::topics::{Notification, Topic};
use super::*;
use crate::decode_reply;
use crate::realm::Catalog;

const SECOND: u64 = 1_000_000_000;

struct Harness {
    machine: Machine,
    now: u64,
    /// The notifications of the last command.
    changes: Vec<u8>,
    /// The number of turns that the last command took.
    turns: usize,
    /// What the last command has read and changed.
    footprint: Footprint,
    /// The work of the last command.
    work: usize,
    /// What all commands have added to the memory quota of their client.
    quota_bytes: i64,
}

impl Harness {
    fn new() -> Harness {
        let harness = Harness::unwatched();
        harness.machine.realm::<Catalog>().view(&[QUERY_AND_WATCH]);
        harness
    }

    /// Creates a harness in which no reader has subscribed to changes.
    fn unwatched() -> Harness {
        let mut harness = Harness {
            machine: Machine::new(&Realms::new([Catalog::spec()])),
            now: SECOND,
            changes: Vec::new(),
            turns: 0,
            footprint: Footprint::default(),
            work: 0,
            quota_bytes: 0,
        };
        harness.raise_level(quorate_api::level::OLDEST_LEVEL);
        harness.write(&[Op::Node(
            Verb::Set,
            Node { name: "n1", address: "10.0.0.1", ..Node::default() },
        )]);
        harness
    }

    fn raise_level(&mut self, level: u16) {
        let envelope =
            Envelope { realm: RealmId::CORE, kind: core::RAISE_LEVEL, ..Envelope::default() };
        let command = Command { envelope, payload: &level.to_le_bytes() };
        assert_eq!(self.apply_turn(&command, &mut Effects::default()), ApplyResult::Done);
    }

    fn apply_turn(&mut self, command: &Command<'_>, effects: &mut Effects) -> ApplyResult {
        let ctx = ApplyContext { ticks: Nanos(self.now), ..ApplyContext::default() };
        let meter = Meter::for_turn(TURN_BUDGET);
        let result = self.machine.apply(&ctx, command, true, effects, &meter).unwrap();
        self.footprint += meter.footprint();
        self.work += meter.work();
        self.quota_bytes += meter.cost().unevictable_bytes;
        result
    }

    fn command(&mut self, kind: u8, payload: &[u8]) -> (u16, Vec<u8>) {
        let mut effects = Effects::new(true);
        self.turns = 1;
        self.footprint = Footprint::default();
        self.work = 0;
        while self.apply_turn(&catalog_command(kind, payload), &mut effects) == ApplyResult::Pending
        {
            self.turns += 1;
        }
        self.changes = effects.changes;
        let reply = decode_reply(&effects.reply);
        assert_eq!(reply.status, Status::Ok);
        (reply.flags, reply.body.to_vec())
    }

    fn write_with_flags(&mut self, flags: u8, ops: &[Op<'_>]) -> (u16, String) {
        self.write_as(flags, None, ops)
    }

    fn write_as(&mut self, flags: u8, caller: Option<Caller>, ops: &[Op<'_>]) -> (u16, String) {
        let mut payload = vec![flags];
        Caller::write(caller, &mut payload);
        ops.iter().for_each(|op| op.write(&mut payload));
        let (flags, body) = self.command(WRITE, &payload);
        (flags, String::from_utf8_lossy(&body).into_owned())
    }

    /// Applies the operations and returns whether their conditions held.
    fn write(&mut self, ops: &[Op<'_>]) -> bool {
        let (flags, error) = self.write_with_flags(0, ops);
        assert_eq!(flags & REJECTED, 0, "{error}");
        flags & CONDITION_FAILED == 0
    }

    /// A reader of the current state. Its view is never freed.
    fn state(&self) -> Reader<'static> {
        let view = Box::leak(Box::new(self.machine.realm::<Catalog>().view(&[QUERY_STATE])));
        view.read(Box::leak(Box::new(Meter::unlimited())))
    }

    fn due_commands(&mut self) -> Vec<Vec<u8>> {
        let mut out = Vec::new();
        self.machine.poll_due_commands(Nanos(self.now), 100, &mut out, &Meter::unlimited());
        Command::decode_all(&out).map(|command| command.payload.to_vec()).collect()
    }

    /// Advances the time, and applies the `HEARTBEAT_MISSED` command of the first timer that has
    /// expired by then.
    fn miss_heartbeat_after(&mut self, seconds: u64) {
        self.now += seconds * SECOND;
        let expiries = self.due_commands();
        self.command(ops::HEARTBEAT_MISSED, &expiries[0]);
    }
}

fn catalog_command(kind: u8, payload: &[u8]) -> Command<'_> {
    Command { envelope: Envelope { realm: Catalog::ID, kind, ..Envelope::default() }, payload }
}

fn key_op<'a>(verb: Verb, key: &'a str, value: &'a str) -> Op<'a> {
    Op::Key(verb, key.as_bytes(), Entry { value: value.as_bytes(), ..Entry::default() })
}

fn lock_op<'a>(verb: Verb, key: &'a str, session: u8) -> Op<'a> {
    Op::Key(verb, key.as_bytes(), Entry { session: Some([session; 16]), ..Entry::default() })
}

fn session_op(id: u8, delete_keys: u64, lock_delay: u64) -> Op<'static> {
    let session =
        Session { node: "n1", ttl: 20 * SECOND, lock_delay, delete_keys, ..Session::default() };
    Op::CreateSession([id; 16], session)
}

#[test]
fn the_index_advances_only_on_real_changes() {
    let mut harness = Harness::new();
    let start_index = harness.state().index();
    harness.write(&[key_op(Verb::Set, "a", "1")]);
    harness.write(&[key_op(Verb::Set, "a", "1")]);
    harness.write(&[key_op(Verb::Delete, "b", "")]);
    assert_eq!(harness.state().index(), start_index + 1, "the others changed nothing");
    assert!(harness.changes.is_empty());
    harness.write(&[key_op(Verb::Set, "b", "1"), key_op(Verb::Set, "c", "1")]);
    let state = harness.state();
    assert_eq!(
        [b"b", b"c"].map(|key| state.entry(key).unwrap().unwrap().modify),
        [start_index + 2; 2]
    );
    let expected =
        [Notification::Topic(Topic::Keys as u8), Notification::Key(b"b"), Notification::Key(b"c")];
    assert_eq!(Notification::decode_all(&harness.changes).collect::<Vec<_>>(), expected);
}

#[test]
fn a_failed_condition_changes_nothing() {
    let mut harness = Harness::new();
    let cas_op =
        |index| Op::Key(Verb::Cas, b"a", Entry { modify: index, value: b"x", ..Entry::default() });
    assert!(
        !harness.write(&[cas_op(7)]) && harness.write(&[cas_op(0)]) && !harness.write(&[cas_op(0)])
    );
    let index = harness.state().entry(b"a").unwrap().unwrap().modify;
    let (flags, error) = harness.write_with_flags(
        FLAG_TXN,
        &[key_op(Verb::Set, "b", ""), cas_op(index + 1), key_op(Verb::Get, "c", "")],
    );
    assert_eq!(flags, REJECTED);
    assert!(error.contains("failed to set key \"a\", index is stale"), "{error}");
    assert!(error.contains("key \"c\" doesn't exist"), "{error}");
    assert!(harness.state().entry(b"b").unwrap().is_none(), "earlier operations are rolled back");
    assert_eq!(harness.state().index(), index, "a rollback does not advance the index");
}

#[test]
fn lock_has_one_holder_and_lock_index_never_decreases() {
    let mut harness = Harness::new();
    assert!(
        harness.write(&[session_op(1, 0, 5 * SECOND)]) && harness.write(&[session_op(2, 0, 0)])
    );
    assert!(
        harness.write(&[lock_op(Verb::Lock, "a", 1)])
            && !harness.write(&[lock_op(Verb::Lock, "a", 2)])
    );
    assert!(harness.write(&[key_op(Verb::Set, "a", "by anybody")]));
    let lock_state = |harness: &Harness| {
        harness.state().entry(b"a").unwrap().map(|entry| (entry.lock_index, entry.session)).unwrap()
    };
    assert_eq!(lock_state(&harness), (1, Some([1; 16])));
    assert!(
        !harness.write(&[lock_op(Verb::Unlock, "a", 2)])
            && harness.write(&[lock_op(Verb::Unlock, "a", 1)])
    );
    assert!(harness.write(&[lock_op(Verb::Lock, "a", 1)]));
    assert_eq!(lock_state(&harness).0, 2);
    harness.write(&[Op::DestroySession([1; 16])]);
    assert_eq!(lock_state(&harness), (2, None));
    assert!(!harness.write(&[lock_op(Verb::Lock, "a", 2)]), "the lock delay applies");
    harness.now += 5 * SECOND;
    assert!(harness.write(&[lock_op(Verb::Lock, "a", 2)]));
    assert_eq!(lock_state(&harness), (3, Some([2; 16])));
    let (flags, error) = harness.write_with_flags(0, &[lock_op(Verb::Lock, "a", 9)]);
    assert!(flags == REJECTED && error.contains("invalid session \"09090909-0909"), "{error}");
}

#[test]
fn a_session_expires_unless_it_is_renewed() {
    let mut harness = Harness::new();
    harness.write(&[session_op(1, 1, 0)]);
    harness.write(&[lock_op(Verb::Lock, "a", 1)]);
    harness.machine.on_become_leader(Nanos(harness.now));
    harness.now += 20 * SECOND;
    let expiries = harness.due_commands();
    assert_eq!(expiries.len(), 1);
    let (_, body) = harness.command(ops::RENEW, &[&[0][..], &[1; 16], &[0], &[2; 16]].concat());
    assert_eq!((body[0], *body.last().unwrap()), (1, 0), "the second is unknown");
    harness.command(ops::EXPIRE, &expiries[0]);
    assert!(
        harness.state().session(&[1; 16]).is_some(),
        "it was renewed after its end was proposed"
    );
    assert!(harness.due_commands().is_empty());
    harness.now += 20 * SECOND;
    let expiries = harness.due_commands();
    harness.command(ops::EXPIRE, &expiries[0]);
    assert!(
        harness.state().session(&[1; 16]).is_none()
            && harness.state().entry(b"a").unwrap().is_none()
    );
}

fn service_op(id: &str) -> Op<'_> {
    Op::Service(Verb::Set, "n1", Service { id, name: "Web", tags: "[]", ..Service::default() })
}

fn check_op<'a>(id: &'a str, service: &'a str, status: &'a str) -> Op<'a> {
    Op::Check(Verb::Set, "n1", Check { id, service, status, ..Check::default() })
}

#[test]
fn a_check_that_is_registered_under_other_tags_has_changed() {
    let mut harness = Harness::new();
    let service_with_tags = |tags| {
        Op::Service(Verb::Set, "n1", Service { id: "w", name: "w", tags, ..Service::default() })
    };
    let mut register = |tags| {
        harness.write(&[service_with_tags(tags), check_op("c", "w", "passing")]);
        harness.state().check("n1", "c").unwrap().modify
    };
    let first_index = register("[]");
    assert!(register("[]") == first_index && register("[1]") > first_index);
}

#[test]
fn dependent_records_are_removed_in_cascade() {
    let mut harness = Harness::new();
    harness.write(&[service_op("w1"), service_op("w2")]);
    harness.write(&[check_op("c", "w1", "passing"), check_op("host", "", "passing")]);
    assert_eq!(harness.state().instances("web").unwrap().count_items().unwrap(), 2);
    let mut checks = Vec::new();
    fields::FieldWriter::put_text(&mut checks, "c");
    let bound_session = |id: Id| {
        Op::CreateSession(id, Session { node: "N1", checks: &checks, ..Session::default() })
    };
    harness.write(&[bound_session([1; 16])]);
    harness.write(&[check_op("c", "w1", "critical")]);
    assert!(harness.state().session(&[1; 16]).is_none(), "its check is critical");
    let (flags, error) = harness.write_with_flags(0, &[bound_session([1; 16])]);
    assert!(flags == REJECTED && error.contains("Check 'c' is in critical state"), "{error}");
    harness.write(&[check_op("c", "w1", "passing"), bound_session([2; 16])]);
    let index_before = harness.state().service_index("web");
    harness.write(&[check_op("host", "", "warning")]);
    assert!(
        harness.state().service_index("web") > index_before,
        "a node's check concerns all its services"
    );
    harness.write(&[Op::Service(Verb::Delete, "n1", Service { id: "W1", ..Service::default() })]);
    let state = harness.state();
    assert!(state.check("n1", "c").is_none() && state.session(&[2; 16]).is_none());
    harness.write(&[session_op(3, 0, 0)]);
    harness.write(&[Op::Node(Verb::Delete, Node { name: "n1", ..Node::default() })]);
    let state = harness.state();
    let remaining_counts = (
        state.nodes().unwrap().count_items().unwrap(),
        state.instances("web").unwrap().count_items().unwrap(),
        state.sessions().unwrap().count_items().unwrap(),
    );
    assert_eq!(remaining_counts, (0, 0, 0));
    assert_eq!(
        state.service_index("web"),
        state.index(),
        "its readers are notified of the deletion"
    );
    use TableId::*;
    for table_id in [Instances, Checks, ChecksByService, SessionBindings, NodeIndex, Topics] {
        assert!(state.table(table_id).is_empty(), "{table_id:?}");
    }
}

/// A reader subscribes between two turns of a command, after the first turn has recorded no
/// notifications. The reader must still be woken when the command ends.
#[test]
fn a_query_that_arrives_between_two_turns_is_reevaluated_after_the_command() {
    let mut harness = Harness::unwatched();
    for n in 0..1_000 {
        harness.write(&[key_op(Verb::Set, &format!("a/{n}"), "")]);
    }
    let mut payload = vec![0, 0];
    key_op(Verb::DeleteTree, "a/", "").write(&mut payload);
    let command = catalog_command(WRITE, &payload);
    let mut effects = Effects::new(true);
    assert_eq!(harness.apply_turn(&command, &mut effects), ApplyResult::Pending);
    assert_eq!(
        harness
            .machine
            .realm::<Catalog>()
            .view(&[QUERY_AND_WATCH])
            .keys()
            .count_prefix(b"a/", Fallible::retry(&Meter::unlimited()))
            .unwrap(),
        1_000
    );
    while harness.apply_turn(&command, &mut effects) == ApplyResult::Pending {}
    assert!(
        Notification::decode_all(&effects.changes)
            .any(|notification| notification == Notification::All)
    );
}

#[test]
fn a_long_command_takes_many_turns_but_appears_atomic() {
    let mut harness = Harness::new();
    for group in 0..20 {
        let names: Vec<String> = (0..100).map(|index| format!("t/{group}/{index}")).collect();
        let ops: Vec<_> = names.iter().map(|name| key_op(Verb::Set, name, "x")).collect();
        harness.write(&ops);
    }
    let mut payload = vec![0, 0];
    key_op(Verb::DeleteTree, "t/", "").write(&mut payload);
    let mut effects = Effects::new(true);
    let mut turns = 0;
    while harness.apply_turn(&catalog_command(WRITE, &payload), &mut effects)
        == ApplyResult::Pending
    {
        turns += 1;
        assert_eq!(
            harness
                .state()
                .keys()
                .count_prefix(b"t/", Fallible::retry(&Meter::unlimited()))
                .unwrap(),
            2000
        );
    }
    assert!(turns > 2, "{turns}");
    let state = harness.state();
    assert_eq!(
        (
            state.keys().count_prefix(b"t/", Fallible::retry(&Meter::unlimited())).unwrap(),
            state.tombstone_index(b"t/").unwrap()
        ),
        (0, state.index())
    );
}

#[test]
fn prefix_index_never_decreases() {
    let mut harness = Harness::new();
    harness.write(&[key_op(Verb::Set, "p/a", "1")]);
    harness.write(&[key_op(Verb::Set, "p/b", "1")]);
    harness.write(&[key_op(Verb::Delete, "p/b", "")]);
    let deletion_index = harness.state().tombstone_index(b"p/").unwrap();
    assert_eq!(deletion_index, harness.state().index());
    for index in 0..5000 {
        let name = format!("q/{index}");
        harness.write(&[key_op(Verb::Set, &name, "1")]);
        harness.write(&[key_op(Verb::Delete, &name, "")]);
    }
    assert!(
        harness.state().tombstone_index(b"p/").unwrap() >= deletion_index,
        "the index outlives the tombstone"
    );
    assert!(harness.state().table(TableId::Tombstones).len() <= 8193);
}

#[test]
fn a_snapshot_restores_the_whole_state() {
    let mut harness = Harness::new();
    harness.write(&[service_op("w1"), check_op("c", "w1", "passing")]);
    harness.write(&[session_op(1, 0, 0), lock_op(Verb::Lock, "a", 1)]);
    let digest = harness.machine.digest();
    let index = harness.state().index();
    let mut restored_catalog = Catalog::default();
    for (to, from) in restored_catalog.tables_mut().iter_mut().zip(&harness.state().tables) {
        *to = from.view();
    }
    restored_catalog.rebuild(&Meter::unlimited()).unwrap();
    assert_eq!((restored_catalog.state.index(), restored_catalog.timers.len()), (index, 1));
    restored_catalog.flush(&Meter::unlimited());
    let digests = |tables: &[Table]| tables.iter().map(Table::digest).collect::<Vec<_>>();
    assert_eq!(digests(restored_catalog.tables()), digests(&harness.state().tables));
    assert_eq!(harness.machine.digest(), digest);
}

#[test]
fn an_unrefreshed_check_turns_critical_and_its_service_is_eventually_removed() {
    let mut harness = Harness::new();
    let ttl = 10 * SECOND;
    let deregister_after = 60 * SECOND;
    let check = Check {
        id: "c",
        service: "w1",
        status: "passing",
        output: "fine",
        ttl,
        deregister_after,
        ..Check::default()
    };
    harness.write(&[service_op("w1"), Op::Check(Verb::Set, "n1", check)]);
    harness.machine.on_become_leader(Nanos(harness.now));
    let timer = harness.state().check_ttl_timer("n1", "C").unwrap();
    harness.now += 9 * SECOND;
    assert!(harness.machine.keep_alive(Catalog::ID, timer, Nanos(harness.now)));
    harness.now += 9 * SECOND;
    assert!(harness.due_commands().is_empty(), "it was refreshed, and nothing was written");
    harness.now += SECOND;
    let stale_expiries = harness.due_commands();
    assert!(!harness.machine.keep_alive(Catalog::ID, timer, Nanos(harness.now)), "too late");
    harness.write(&[Op::CheckStatus("n1", check)]);
    harness.command(ops::HEARTBEAT_MISSED, &stale_expiries[0]);
    assert_eq!(harness.state().check("n1", "c").unwrap().status, "passing", "a refresh came first");
    harness.miss_heartbeat_after(10);
    let output = "TTL expired (last output before timeout follows): fine";
    let state = harness.state();
    let stored_check = state.check("n1", "c").unwrap();
    assert_eq!((stored_check.status, stored_check.output), ("critical", output));
    assert!(harness.state().check_ttl_timer("n1", "c").is_none(), "the refresh timer is removed");
    harness.miss_heartbeat_after(60);
    assert!(
        harness.state().service("n1", "w1").is_none() && harness.state().check("n1", "c").is_none()
    );
    assert!(harness.state().table(TableId::Heartbeats).is_empty());
}

#[test]
fn a_silent_server_is_no_longer_treated_as_alive() {
    let mut harness = Harness::new();
    let server =
        Service { id: SERVER_SERVICE, name: SERVER_SERVICE, tags: "[]", ..Service::default() };
    harness.write(&[Op::Service(Verb::Set, "n1", server), Op::ServerAlive("n1")]);
    harness.machine.on_become_leader(Nanos(harness.now));
    harness.now += SECOND;
    let timer = harness.state().server_timer("n1").unwrap();
    let expiries = harness.due_commands();
    assert_eq!(expiries, [timer.to_le_bytes()]);
    harness.command(ops::HEARTBEAT_MISSED, &expiries[0]);
    let state = harness.state();
    assert!(state.service("n1", SERVER_SERVICE).is_none() && state.server_timer("n1").is_none());
    assert!(state.node("n1").is_some(), "the host may still be reachable");
}

#[test]
fn only_results_from_the_owner_of_a_check_count() {
    let mut harness = Harness::new();
    let server =
        Service { id: SERVER_SERVICE, name: SERVER_SERVICE, tags: "[]", ..Service::default() };
    let servers = ["s1", "s2", "s3"];
    for name in servers {
        let node = Node { name, address: "10.0.0.9", ..Node::default() };
        harness.write(&[
            Op::Node(Verb::Set, node),
            Op::Service(Verb::Set, name, server),
            Op::ServerAlive(name),
        ]);
    }
    let probed_check = |id| Check { id, status: "passing", probe: "x", ..Check::default() };
    harness.write(&["c", SERF_CHECK_ID].map(|id| Op::Check(Verb::Set, "n1", probed_check(id))));
    harness.write(&[Op::Check(Verb::Set, "s2", probed_check("c"))]);
    let owners = |harness: &Harness, node: &str, check: &str| -> Vec<String> {
        owners::owners(&harness.state().servers().unwrap(), node, check)
            .into_iter()
            .flatten()
            .map(str::to_owned)
            .collect()
    };
    assert_eq!(owners(&harness, "s2", "c"), ["s2"], "a server on the check's node owns the check");
    let owner = owners(&harness, "n1", "c").pop().unwrap();
    let report = |harness: &mut Harness, caller: &str, id: &str, status: &str| {
        harness.write(&[Op::ProbeResult(caller, "n1", Check { id, status, ..Check::default() })]);
        harness.state().check("n1", id).unwrap().status.to_owned()
    };
    let other_server = servers.into_iter().find(|server| *server != owner).unwrap();
    assert_eq!(report(&mut harness, other_server, "c", "critical"), "passing");
    assert_eq!(report(&mut harness, &owner, "c", "critical"), "critical");
    // Two servers must agree that a host is unreachable.
    let host_owners = owners(&harness, "n1", SERF_CHECK_ID);
    assert_eq!(host_owners.len(), 2);
    assert_eq!(report(&mut harness, &host_owners[0], SERF_CHECK_ID, "critical"), "passing");
    assert_eq!(report(&mut harness, &host_owners[1], SERF_CHECK_ID, "passing"), "passing");
    let status = report(&mut harness, &host_owners[1], SERF_CHECK_ID, "critical");
    assert_eq!(status, "passing", "the other server knows that the host has responded");
    assert_eq!(report(&mut harness, &host_owners[0], SERF_CHECK_ID, "critical"), "critical");
    // A dead server owns no checks, so its late results are ignored.
    harness.write(&[Op::Service(Verb::Delete, &owner, server)]);
    assert_ne!(owners(&harness, "n1", "c")[0], owner);
    assert_eq!(report(&mut harness, &owner, "c", "passing"), "critical");
}
