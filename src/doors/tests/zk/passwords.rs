//! The passwords with which clients resume their sessions.

use std::sync::Arc;

use quorate_doors::zk::{Config, LocalSessionMode, ServerStats, wire};
use quorate_realms::Realm;
use quorate_realms::machine::LIMITS_LEVEL;
use quorate_realms::tree::ops::op;

use super::harness::Harness;
use super::local_sessions::create_ephemeral;
use super::requests::{Client, connect_frame};

/// Creates a node that proposes its own password secret, derived from `index`.
fn new_node(index: u8, local_sessions: LocalSessionMode, level: u16) -> Harness {
    let mut harness = Harness::with_shared_stats(
        Config { local_sessions, ..Config::default() },
        Arc::new(ServerStats::new(2)),
        index,
    );
    harness.door.propose_secret([index + 1; 32]);
    harness.set_level(level);
    harness
}

fn can_resume(harness: &mut Harness, session: u64, password: [u8; 16]) -> bool {
    let conn = harness.connect("10.0.0.8:1".parse().unwrap());
    harness.send_bytes(conn, &connect_frame(0, session, &password));
    harness.run_until_idle();
    let (out, is_closing) = harness.take_output(conn);
    assert_eq!(out[24..40], if is_closing { [0; 16] } else { password });
    harness.disconnect(conn);
    !is_closing
}

#[test]
fn the_id_of_a_session_does_not_reveal_its_password() {
    for local_sessions in [LocalSessionMode::Off, LocalSessionMode::On, LocalSessionMode::Upgrade] {
        let mut harness = new_node(0, local_sessions, LIMITS_LEVEL);
        let mut owner = Client::new(&mut harness);
        owner.call(&mut harness, op::CREATE, &create_ephemeral("/lock"));
        let guesses = [wire::password(owner.session), Client::new(&mut harness).password];
        assert!(!guesses.iter().any(|guess| can_resume(&mut harness, owner.session, *guess)), "{local_sessions:?}");
        assert!(!harness.take_output(owner.conn).1, "the owner keeps its connection");
        harness.disconnect(owner.conn);
        assert!(!guesses.iter().any(|guess| can_resume(&mut harness, owner.session, *guess)), "{local_sessions:?}");
        assert!(can_resume(&mut harness, owner.session, owner.password), "{local_sessions:?}");
    }
}

#[test]
fn each_cluster_has_its_own_passwords() {
    let [first, second] = [0, 1].map(|index| Client::new(&mut new_node(index, LocalSessionMode::Off, LIMITS_LEVEL)));
    assert!(first.session == second.session && first.password != second.password);
}

#[test]
fn old_imported_and_new_sessions_resume_on_another_node() {
    // The second node may not have seen the new feature level yet.
    for level in [LIMITS_LEVEL - 1, LIMITS_LEVEL] {
        let mut first = new_node(0, LocalSessionMode::Off, LIMITS_LEVEL - 1);
        first.tree.import_session(77, 10_000);
        let old_client = Client::new(&mut first);
        assert_eq!(old_client.password, wire::password(old_client.session));
        first.set_level(LIMITS_LEVEL);
        let new_client = Client::new(&mut first);

        let mut second = new_node(1, LocalSessionMode::Off, level);
        second.tree = first.tree;
        second.tree.flush();
        second.tree.rebuild().unwrap();
        Client::new(&mut second);
        assert!(!can_resume(&mut second, new_client.session, wire::password(new_client.session)));
        assert!(can_resume(&mut second, new_client.session, new_client.password));
        assert!(can_resume(&mut second, old_client.session, old_client.password));
        assert!(can_resume(&mut second, 77, wire::password(77)));
    }
}
