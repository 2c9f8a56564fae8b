use quorate_base::Rng;

use super::records::*;
use super::tree::PAGE;
use super::*;

fn bucket(name: &str, pairs: impl Iterator<Item = Pair>) -> (String, Vec<Pair>) {
    (name.to_owned(), pairs.collect())
}

/// Writes buckets, and checks that the reader returns them and finds no damage.
fn check(buckets: Buckets) {
    let file = write(&buckets);
    let mut database = Database::open(&file[..]).unwrap();
    assert!(database.check_sum().unwrap());
    let keys: usize = buckets.iter().map(|(_, pairs)| pairs.len()).sum();
    assert_eq!(database.check().unwrap(), keys as u64);
    assert!(contents(&mut database).unwrap() == buckets);
}

#[test]
fn the_data_of_a_real_server_can_be_rewritten() {
    for file in [FRESH, ONCE, TWICE, NOTHING] {
        let file = captured(file);
        let mut database = Database::open(&file[..]).unwrap();
        check(contents(&mut database).unwrap());
    }
}

#[test]
fn all_buckets_may_be_empty() {
    check(ALL.iter().map(|name| bucket(name, std::iter::empty())).collect());
}

/// Numbers of keys around those at which a page or a level is added.
#[test]
fn trees_grow_level_by_level() {
    let pairs = |count: u32| (0..count).map(|n| (n.to_be_bytes().to_vec(), vec![0; 500]));
    for count in (1..30).chain(1_400..1_480) {
        check(vec![bucket("a", pairs(count)), bucket("b", pairs(3))]);
    }
    // Three levels of branches.
    check(vec![bucket("a", pairs(200_000))]);
}

#[test]
fn values_of_any_length_fit() {
    let lengths = [0, 1, PAGE - 49, PAGE - 48, PAGE - 47, PAGE, 3 * PAGE - 48, 3 * PAGE - 47, 1_500_000];
    for length in lengths {
        let pairs = (0..5u8).map(|n| (vec![n + 1; 16], vec![n; length]));
        check(vec![bucket("a", pairs)]);
    }
    let mut rng = Rng::new(7);
    let keys: std::collections::BTreeSet<Vec<u8>> =
        (0..3_000).map(|_| vec![rng.below(256) as u8; rng.between(1, 3_000) as usize]).collect();
    let pairs = keys.into_iter().map(|key| (key, vec![1; rng.below(6_000) as usize]));
    check(vec![bucket("long keys", pairs)]);
}

/// bbolt fails when it removes a key from a branch that has one child. No branch may need a second page either.
#[test]
fn branches_have_two_children_or_more() {
    for count in (1..40u32).chain(1_100..1_130) {
        let pairs = (0..count).map(|n| ([&n.to_be_bytes()[..], &[0; 1000]].concat(), vec![0; 2500]));
        let file = write(&[bucket("a", pairs)]);
        for page in file.chunks_exact(PAGE) {
            let header = format::Header::decode(page).unwrap();
            let is_sound = header.count >= 2 && header.overflow == 0;
            assert!(header.kind != format::BRANCH_PAGE || is_sound, "{count} keys: {header:?}");
        }
    }
}

#[test]
fn a_state_that_changes_is_not_written() {
    let mut plan = Plan::default();
    plan.bucket("a");
    plan.put(b"k", 9_000);
    let mut writer = Writer::new(plan.finish());
    writer.bucket("a");
    writer.put(b"k", &[0; 90]);
    assert!(writer.finish().is_err());
}

/// A state of `keys` keys, made of records as an export would make it: every fifth key was put twice, every seventh is
/// deleted, and two revisions hold many changes.
fn state(keys: u64) -> Buckets {
    let mut changes = Vec::new();
    let mut put = |revision: Revision, change: Change<'_>| {
        let (mut pair, change) = (Pair::default(), Change { revision, ..change });
        change.put_key(&mut pair.0);
        change.put_value(&mut pair.1);
        assert_eq!(pair.1.len(), change.value_len());
        changes.push(pair);
    };
    for n in 0..keys {
        let main = if n < keys / 2 { n + 2 } else { keys / 2 + 2 };
        let revision = Revision { main, sub: n.saturating_sub(keys / 2) };
        let (name, value) = (format!("/state/{n:08}"), vec![b'a' + (n % 26) as u8; (n % 200) as usize]);
        let lease = if n % 3 == 0 { 77 } else { 0 };
        let (create_revision, mod_revision) = (main, main);
        let change = Change { key: name.as_bytes(), value: &value, version: 1, lease, ..Change::default() };
        put(revision, Change { create_revision, mod_revision, ..change });
    }
    let main = keys / 2 + 3;
    for (sub, n) in (0..keys).filter(|n| n % 5 == 0 || n % 7 == 0).enumerate() {
        let (revision, name) = (Revision { main, sub: sub as u64 }, format!("/state/{n:08}"));
        let change = Change { key: name.as_bytes(), ..Change::default() };
        let create_revision = (n + 2).min(keys / 2 + 2);
        let again = Change { create_revision, mod_revision: main, version: 2, value: b"again", ..change };
        put(revision, if n % 7 == 0 { Change { is_deletion: true, ..change } } else { again });
    }
    let value = vec![b'l'; 1_400_000];
    let (main, key) = (main + 1, b"/long");
    let long = Change { key, value: &value, version: 1, ..Change::default() };
    put(Revision { main, sub: 0 }, Change { create_revision: main, mod_revision: main, ..long });

    let meta = Meta { consistent_index: 9, term: 2, storage_version: "3.6.0".to_owned(), ..Meta::default() };
    let lease = |id| Lease { id, ttl: 86_400, remaining_ttl: 0 }.encode();
    let (root, permission) = (b"root", Permission { kind: 2, key: b"/state/", range_end: b"/state0" });
    let user = User { name: root, password: b"$2a$10$", roles: vec![root], no_password: Some(false) };
    let role = |name, permissions| Role { name, permissions }.encode();
    let peer_urls = vec!["http://127.0.0.1:2380".to_owned()];
    let member = Member { id: 0x8e9e05c52164694d, peer_urls, name: "a".to_owned(), ..Member::default() };
    let all = [
        (KEY, changes),
        (META, meta.encode()),
        (LEASE, vec![lease(77), lease(1 << 62)]),
        (AUTH, Auth { enabled: false, revision: 4 }.encode()),
        (AUTH_USERS, vec![user.encode()]),
        (AUTH_ROLES, vec![role(b"reader", vec![permission]), role(root, vec![])]),
        (ALARM, vec![]),
        (CLUSTER, Cluster { version: "3.6.0".to_owned(), downgrade: None }.encode()),
        (MEMBERS, vec![member.encode()]),
        (MEMBERS_REMOVED, vec![put_removed(255)]),
    ];
    all.map(|(name, pairs)| (name.to_owned(), pairs)).into()
}

/// Buckets may be written in any order; the file has them sorted.
#[test]
fn a_state_is_exported() {
    let mut buckets = state(10_000);
    let file = write(&buckets);
    buckets.sort();
    let mut database = Database::open(&file[..]).unwrap();
    assert!(contents(&mut database).unwrap() == buckets);
    assert_eq!(hash_kv(&mut database, None).unwrap().1, 5_004);
}
