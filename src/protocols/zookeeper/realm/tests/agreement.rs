//! Compares the tree with its reference model. The multis are long and use few paths, so that their
//! parts depend on each other's buffered changes.

use quorate_api::level::METER_LEVEL;
use quorate_base::Rng;
use quorate_tables::large_values::INLINE_VALUE_MAX;

use super::world::*;
use crate::realm::acl;
use crate::realm::ops::op;
use crate::realm::read::Query;

const PATHS: [&str; 8] = ["/a", "/a/x", "/a/x/z", "/a/y", "/a/y/z", "/a/y-", "/b", "/b/x"];
const QUOTA_PATHS: [&str; 3] = [
    "/zookeeper/quota/a",
    "/zookeeper/quota/a/zookeeper_limits",
    "/zookeeper/quota/a/zookeeper_stats",
];

/// Returns parts that usually succeed.
fn random_parts(rng: &mut Rng) -> Vec<(i32, Vec<u8>)> {
    let path = *rng.pick(&PATHS);
    let data = vec![rng.below(256) as u8; *rng.pick(&[0, 9, INLINE_VALUE_MAX + 1, 5000])];
    let custom_acl = encode_acl(acl::perm::ALL, "ip", "127.0.0.1");
    let acl = *rng.pick(&[acl::OPEN, &custom_acl]);
    let create = |path: &str, data: &[u8], flags| {
        (op::CREATE_IF_NOT_EXISTS, create_record(path, data, acl, flags))
    };

    let is_leaf = !PATHS.iter().any(|other| other.starts_with(&format!("{path}/")));
    let ancestors = PATHS.iter().filter(|other| path.starts_with(&format!("{other}/")));
    let mut creations = Vec::from_iter(ancestors.map(|ancestor| create(ancestor, &data, 0)));
    creations.push(create(path, &data, i32::from(is_leaf && rng.chance(0.5))));

    let remove_quota = (op::REMOVE_RECURSIVE, versioned_record(QUOTA_PATHS[0], -1));
    match rng.below(12) {
        0 => vec![(op::REMOVE_RECURSIVE, versioned_record(path, *rng.pick(&[3, -1, -1])))],
        1 | 2 => vec![(op::TRY_REMOVE, versioned_record(path, -1))],
        3 => [vec![remove_quota], QUOTA_PATHS.map(|path| create(path, b"", 0)).into()].concat(),
        4 if rng.chance(0.3) => vec![(op::CHECK, versioned_record("/none", -1))],
        5..8 => {
            let data = rng.chance(0.9).then_some(&data[..]);
            [creations, vec![(op::SET_DATA, set_data_record(path, data, -1))]].concat()
        }
        _ => creations,
    }
}

fn compare_reads(world: &World) {
    let model = world.model.as_ref().unwrap();
    let paths = PATHS.iter().chain(&QUOTA_PATHS).chain(&["/"]);
    let queries = paths.flat_map(|path| {
        [op::GET_DATA, op::GET_CHILDREN2, op::GET_ALL_CHILDREN_NUMBER, op::GET_EPHEMERALS]
            .map(|opcode| (opcode, read_record(path)))
    });
    let listing = (op::LIST_WITH_DATA, [read_record("/a"), vec![0, 1, 1]].concat());

    for (opcode, record) in queries.chain([listing]) {
        let mut query = Vec::new();
        Query { session: world.session, ids: world.ids.bytes(), opcode, record: &record }
            .write(&mut query);
        let (err, body) = world.query(opcode, &record);
        let response = [&err.to_be_bytes()[..], &body].concat();
        assert!(response == model.read(&query, model.zxid), "{opcode} {record:?}");
    }
}

#[test]
fn the_tree_agrees_with_its_model_whatever_the_length_of_a_turn() {
    for seed in 0..3 {
        let digests = [0, 3000, usize::MAX].map(|slice| {
            let mut rng = Rng::new(seed);
            let mut world = World::with_model();
            world.slice = slice;

            for step in 0..40 {
                world.ctx.level = if step < 10 { METER_LEVEL - 1 } else { METER_LEVEL };
                let groups = (0..rng.between(1, 10)).flat_map(|_| random_parts(&mut rng));
                world.multi(&Vec::from_iter(groups));
                if step % 9 == 8 {
                    world.expire(world.session);
                    world.session = world.open_session();
                }
                compare_reads(&world);
            }
            (digest(&mut world.tree), world.events)
        });
        assert!(digests.iter().all(|digest| *digest == digests[0]), "seed {seed}");
    }
}
