use quorate_base::Rng;
use quorate_codecs::etcd::{Lease, Permission, PermissionType, Role, User};

use super::records::*;
use super::tree::PAGE_BYTES;
use super::*;

fn bucket(name: &str, pairs: impl Iterator<Item = Pair>) -> (String, Vec<Pair>) {
    (name.to_owned(), pairs.collect())
}

/// Writes buckets, and checks that the reader returns them and finds no corruption.
fn assert_round_trip(buckets: Buckets) {
    let file = write_database(&buckets);
    let mut database = Database::open(&file[..]).unwrap();
    assert!(database.verify_checksum().unwrap());
    let key_count: usize = buckets.iter().map(|(_, pairs)| pairs.len()).sum();
    assert_eq!(database.validate().unwrap(), key_count as u64);
    assert!(read_buckets(&mut database).unwrap() == buckets);
}

#[test]
fn the_data_of_a_real_server_can_be_rewritten() {
    for file in [UNCOMPACTED_DB, COMPACTED_ONCE_DB, COMPACTED_TWICE_DB, NO_KEYS_DB] {
        let file = load_fixture(file);
        let mut database = Database::open(&file[..]).unwrap();
        assert_round_trip(read_buckets(&mut database).unwrap());
    }
}

#[test]
fn all_buckets_may_be_empty() {
    assert_round_trip(ALL_BUCKETS.iter().map(|name| bucket(name, std::iter::empty())).collect());
}

/// Tests key counts near the points at which the tree gains a page or a level.
#[test]
fn trees_grow_level_by_level() {
    (1..30).chain([1_480]).for_each(assert_tree_round_trips);
}

#[test]
#[ignore = "extended: writes 80 large files"]
fn large_trees_grow_level_by_level() {
    (1_400..1_480).for_each(assert_tree_round_trips);
    // This tree has three levels of branches.
    assert_tree_round_trips(200_000);
}

fn assert_tree_round_trips(key_count: u32) {
    let make_pairs = |count: u32| (0..count).map(|n| (n.to_be_bytes().to_vec(), vec![0; 500]));
    assert_round_trip(vec![bucket("a", make_pairs(key_count)), bucket("b", make_pairs(3))]);
}

#[test]
fn values_of_any_length_fit() {
    let page_boundaries = [
        PAGE_BYTES - 49,
        PAGE_BYTES - 48,
        PAGE_BYTES - 47,
        3 * PAGE_BYTES - 48,
        3 * PAGE_BYTES - 47,
    ];
    for length in [0, 1, PAGE_BYTES, 1_500_000].into_iter().chain(page_boundaries) {
        let pairs = (0..5u8).map(|n| (vec![n + 1; 16], vec![n; length]));
        assert_round_trip(vec![bucket("a", pairs)]);
    }
    let mut rng = Rng::new(7);
    let keys: std::collections::BTreeSet<Vec<u8>> =
        (0..3_000).map(|_| vec![rng.below(256) as u8; rng.between(1, 3_000) as usize]).collect();
    let pairs = keys.into_iter().map(|key| (key, vec![1; rng.below(6_000) as usize]));
    assert_round_trip(vec![bucket("long keys", pairs)]);
}

/// Every branch page must have at least two children, because bbolt fails when it removes a key
/// from a branch with only one. No branch page may need overflow pages.
#[test]
fn branches_have_two_children_or_more() {
    for count in (1..40u32).chain(1_100..1_130) {
        let pairs =
            (0..count).map(|n| ([&n.to_be_bytes()[..], &[0; 1000]].concat(), vec![0; 2500]));
        let file = write_database(&[bucket("a", pairs)]);
        for page in file.as_chunks::<PAGE_BYTES>().0 {
            let header = format::Header::decode(page).unwrap();
            let is_valid = header.count >= 2 && header.overflow == 0;
            assert!(header.kind != format::BRANCH_PAGE || is_valid, "{count} keys: {header:?}");
        }
    }
}

#[test]
fn writing_fails_if_the_data_differs_from_the_plan() {
    let mut planner = LayoutPlanner::default();
    planner.begin_bucket("a");
    planner.put(b"k", 9_000);
    let mut writer = Writer::new(planner.finish());
    writer.begin_bucket("a");
    writer.put(b"k", &[0; 90]);
    assert!(writer.finish().is_err());
}

/// Builds the buckets that an export of `key_count` keys would write. Every fifth key is put twice,
/// every seventh is deleted, and two revisions hold many changes.
fn sample_state(key_count: u64) -> Buckets {
    let mut changes = Vec::new();
    let mut add_change = |revision: Revision, change: Change<'_>| {
        changes.push(to_pair(&Change { revision, ..change }))
    };
    for n in 0..key_count {
        let main = if n < key_count / 2 { n + 2 } else { key_count / 2 + 2 };
        let revision = Revision { main, sub: n.saturating_sub(key_count / 2) };
        let name = format!("/state/{n:08}");
        let value = vec![b'a' + (n % 26) as u8; (n % 200) as usize];
        let lease = if n % 3 == 0 { 77 } else { 0 };
        let create_revision = main;
        let mod_revision = main;
        let change =
            Change { key: name.as_bytes(), value: &value, version: 1, lease, ..Change::default() };
        add_change(revision, Change { create_revision, mod_revision, ..change });
    }
    let main = key_count / 2 + 3;
    for (sub, n) in (0..key_count).filter(|n| n % 5 == 0 || n % 7 == 0).enumerate() {
        let revision = Revision { main, sub: sub as u64 };
        let name = format!("/state/{n:08}");
        let change = Change { key: name.as_bytes(), ..Change::default() };
        let create_revision = (n + 2).min(key_count / 2 + 2);
        let update =
            Change { create_revision, mod_revision: main, version: 2, value: b"again", ..change };
        add_change(
            revision,
            if n % 7 == 0 { Change { is_deletion: true, ..change } } else { update },
        );
    }
    let value = vec![b'l'; 1_400_000];
    let main = main + 1;
    let key = b"/long";
    let large_put = Change { key, value: &value, version: 1, ..Change::default() };
    add_change(
        Revision { main, sub: 0 },
        Change { create_revision: main, mod_revision: main, ..large_put },
    );

    let meta = Meta {
        consistent_index: 9,
        term: 2,
        storage_version: "3.6.0".to_owned(),
        ..Meta::default()
    };
    let lease = |id| Lease { id, ttl: 86_400, remaining_ttl: 0 }.to_entry();
    let permission = Permission {
        perm_type: PermissionType::ReadWrite.into(),
        key: "/state/".into(),
        range_end: "/state0".into(),
    };
    let user = User {
        name: "root".into(),
        password: "$2a$10$".into(),
        roles: vec!["root".into()],
        options: None,
    };
    let encode_role = |name: &str, permissions| Role { name: name.into(), permissions }.to_entry();
    let peer_urls = vec!["http://127.0.0.1:2380".to_owned()];
    let member =
        Member { id: 0x8e9e05c52164694d, peer_urls, name: "a".to_owned(), ..Member::default() };
    let buckets = [
        (KEY, changes),
        (META, meta.encode()),
        (LEASE, vec![lease(77), lease(1 << 62)]),
        (AUTH, Auth { enabled: false, revision: 4 }.encode()),
        (AUTH_USERS, vec![user.to_entry()]),
        (AUTH_ROLES, vec![encode_role("reader", vec![permission]), encode_role("root", vec![])]),
        (ALARM, vec![]),
        (CLUSTER, Cluster { version: "3.6.0".to_owned(), downgrade: None }.encode()),
        (MEMBERS, vec![member.encode()]),
        (MEMBERS_REMOVED, vec![(b"ff".into(), b"removed".into())]),
    ];
    buckets.map(|(name, pairs)| (name.to_owned(), pairs)).into()
}

/// Buckets may be written in any order. The file lists them sorted by name.
#[test]
#[ignore = "extended: writes and hashes 10,000 keys"]
fn buckets_are_sorted_by_name() {
    let mut buckets = sample_state(10_000);
    let file = write_database(&buckets);
    buckets.sort();
    let mut database = Database::open(&file[..]).unwrap();
    assert!(read_buckets(&mut database).unwrap() == buckets);
    assert_eq!(hash_kv(&mut database, None).unwrap().1, 5_004);
}
