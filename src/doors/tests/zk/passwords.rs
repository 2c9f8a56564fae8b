//! The passwords with which clients resume their sessions.

use std::sync::Arc;

use quorate_doors::zk::{Board, Config, Locals, wire};
use quorate_realms::Realm;
use quorate_realms::machine::LIMITS_LEVEL;
use quorate_realms::tree::ops::op;

use super::bench::Bench;
use super::locals::ephemeral;
use super::talks::{Client, connect_frame};

/// A node with a random secret of its own.
fn node(nth: u8, locals: Locals, level: u16) -> Bench {
    let mut bench = Bench::beside(Config { locals, ..Config::default() }, Arc::new(Board::new(2)), nth);
    bench.door.propose_secret([nth + 1; 32]);
    bench.set_level(level);
    bench
}

fn resumes(bench: &mut Bench, session: u64, password: [u8; 16]) -> bool {
    let conn = bench.connect("10.0.0.8:1".parse().unwrap());
    bench.bytes(conn, &connect_frame(0, session, &password));
    bench.settle();
    let (out, is_closing) = bench.take(conn);
    assert_eq!(out[24..40], if is_closing { [0; 16] } else { password });
    bench.end(conn);
    !is_closing
}

#[test]
fn the_id_of_a_session_does_not_reveal_its_password() {
    for locals in [Locals::Off, Locals::On, Locals::Upgrade] {
        let mut bench = node(0, locals, LIMITS_LEVEL);
        let mut owner = Client::new(&mut bench);
        owner.call(&mut bench, op::CREATE, &ephemeral("/lock"));
        let guesses = [wire::password(owner.session), Client::new(&mut bench).password];
        assert!(!guesses.iter().any(|guess| resumes(&mut bench, owner.session, *guess)), "{locals:?}");
        assert!(!bench.take(owner.conn).1, "the owner keeps its connection");
        bench.end(owner.conn);
        assert!(!guesses.iter().any(|guess| resumes(&mut bench, owner.session, *guess)), "{locals:?}");
        assert!(resumes(&mut bench, owner.session, owner.password), "{locals:?}");
    }
}

#[test]
fn each_cluster_has_its_own_passwords() {
    let [one, other] = [0, 1].map(|nth| Client::new(&mut node(nth, Locals::Off, LIMITS_LEVEL)));
    assert!(one.session == other.session && one.password != other.password);
}

#[test]
fn old_imported_and_new_sessions_resume_on_another_node() {
    // The other node may not have seen the new level yet.
    for level in [LIMITS_LEVEL - 1, LIMITS_LEVEL] {
        let mut first = node(0, Locals::Off, LIMITS_LEVEL - 1);
        first.tree.import_session(77, 10_000);
        let old = Client::new(&mut first);
        assert_eq!(old.password, wire::password(old.session));
        first.set_level(LIMITS_LEVEL);
        let new = Client::new(&mut first);

        let mut second = node(1, Locals::Off, level);
        second.tree = first.tree;
        second.tree.settle();
        second.tree.rebuild().unwrap();
        Client::new(&mut second);
        assert!(!resumes(&mut second, new.session, wire::password(new.session)));
        assert!(resumes(&mut second, new.session, new.password));
        assert!(resumes(&mut second, old.session, old.password));
        assert!(resumes(&mut second, 77, wire::password(77)));
    }
}
