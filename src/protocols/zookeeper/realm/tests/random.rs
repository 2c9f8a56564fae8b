//! Applies random commands, and checks that replicas stay equal and the tree stays consistent.

use quorate_api::level::METER_LEVEL;
use quorate_api::testing::copy_tables;
use quorate_api::{Meter, Realm};
use quorate_base::Rng;
use quorate_tables::access::Fallible;

use super::super::acl::{self, Scheme};
use super::super::ops::op;
use super::super::store::table;
use super::world::*;

/// Applies a random command. It uses only a few paths, so that most commands hit an existing znode.
fn random_command(world: &mut World, rng: &mut Rng) {
    let paths = ["/a", "/b", "/a/x", "/a/y", "/b/x", "/a/x/z", "/c"];
    let path = *rng.pick(&paths);
    let custom_acls = [encode_acl(31, "digest", "u:h"), encode_acl(7, "ip", "127.0.0.1")];
    let acl = *rng.pick(&[acl::OPEN, acl::READ_ONLY, &custom_acls[0], &custom_acls[1]]);
    let random_op = |rng: &mut Rng| -> (i32, Vec<u8>) {
        let path = *rng.pick(&paths);
        match rng.below(8) {
            5 => (op::TRY_REMOVE, versioned_record(path, -1)),
            6 => (
                *rng.pick(&[op::CHECK_NOT_EXISTS, op::REMOVE_RECURSIVE]),
                versioned_record(path, 2),
            ),
            0 | 1 => (op::CREATE2, create_record(path, b"12", acl, rng.below(5) as i32)),
            2 => (op::DELETE, versioned_record(path, -1)),
            3 => (op::CHECK, versioned_record(path, rng.below(3) as i32)),
            _ => {
                (op::SET_DATA, set_data_record(path, Some(&vec![7; rng.below(6000) as usize]), -1))
            }
        }
    };
    match rng.below(12) {
        0 => world.session = world.open_session(),
        1 if rng.chance(0.3) => {
            let old_session = world.session;
            world.session = world.open_session();
            world.expire(old_session);
        }
        2 => drop(world.apply_request(op::SET_ACL, &set_acl_record(path, acl, -1))),
        3..6 => {
            let parts: Vec<_> = (0..rng.between(1, 5)).map(|_| random_op(rng)).collect();
            world.multi(&parts);
        }
        _ => {
            let (code, record) = random_op(rng);
            if code != op::CHECK {
                world.apply_request(code, &record);
            }
        }
    }
}

#[test]
fn the_same_commands_give_the_same_state_even_across_a_snapshot() {
    for seed in 0..20 {
        let mut worlds = [World::new(), World::new()];
        worlds.iter_mut().for_each(|world| world.ctx.level = METER_LEVEL - seed as u16 % 2);
        worlds[1].slice = 0;
        let mut rngs = [Rng::new(seed), Rng::new(seed)];
        for _ in 0..200 {
            worlds.iter_mut().zip(&mut rngs).for_each(|(world, rng)| random_command(world, rng));
        }
        let [mut first_world, mut second_world] = worlds;
        assert_eq!(digest(&mut first_world.tree), digest(&mut second_world.tree), "seed {seed}");
        assert_eq!(first_world.events, second_world.events, "seed {seed}");
        let old_tree = std::mem::take(&mut second_world.tree);
        copy_tables(&old_tree, &mut second_world.tree);
        assert_eq!(second_world.tree.rebuild(&Meter::unlimited()), Ok(()));
        for _ in 0..200 {
            random_command(&mut first_world, &mut rngs[0]);
            random_command(&mut second_world, &mut rngs[1]);
        }
        assert_eq!(
            digest(&mut first_world.tree),
            digest(&mut second_world.tree),
            "seed {seed} after a load"
        );
        assert_eq!(first_world.events, second_world.events, "seed {seed} after a load");
        check_consistency(&mut first_world);
    }
}

/// Checks that every znode has a parent with the right child count, and that every ephemeral znode
/// has a session.
fn check_consistency(world: &mut World) {
    let meter = &Meter::unlimited();
    world.ids.add(Scheme::Super, b"");

    let mut node_count = 1;
    let mut stack = vec!["/".to_string()];
    while let Some(path) = stack.pop() {
        let stat = world.tree.store.meta(path.as_bytes(), Fallible::wait(meter));
        let stat = stat.unwrap().unwrap().stat();
        let children = world.children(&path);
        assert_eq!(stat.num_children as usize, children.len(), "{path}");
        if stat.ephemeral_owner != 0 {
            assert!(
                world.tree.sessions.get(stat.ephemeral_owner as u64).is_some(),
                "{path} has no owner"
            );
        }
        node_count += children.len() as u64;
        stack.extend(children.iter().map(|name| format!("{}/{name}", path.trim_end_matches('/'))));
    }
    assert_eq!(node_count, world.tree.store.tables[table::NODES].len());
}
