use quorate_codecs::etcd::{
    AlarmMember, AlarmType, Lease, Permission, PermissionType, Role, User, UserAddOptions,
};
use quorate_codecs::protobuf::Message;

use super::records::*;
use super::*;

/// Pairs of revision and hash, as `etcdctl endpoint hashkv --rev` reported them when the file was
/// saved. The newest revision comes first.
type Hashes = &'static [(u64, u32)];

const FIXTURES: [(&[u8], Option<u64>, usize, Hashes); 4] = [
    (
        UNCOMPACTED_DB,
        None,
        21,
        &[
            (62, 1120685794),
            (2, 2863046893),
            (3, 3790499335),
            (10, 1427981732),
            (20, 549266108),
            (33, 554082898),
            (40, 1380900046),
            (50, 1757772689),
            (61, 492671431),
        ],
    ),
    (
        COMPACTED_ONCE_DB,
        Some(30),
        21,
        &[
            (81, 100401340),
            (31, 571680324),
            (32, 452032466),
            (40, 4027295958),
            (50, 3839915512),
            (60, 2781204894),
            (70, 999468736),
            (80, 3981933819),
        ],
    ),
    (
        COMPACTED_TWICE_DB,
        Some(65),
        22,
        &[(83, 4050069472), (66, 905749171), (67, 582180305), (70, 374604145), (80, 407922489)],
    ),
    // No key exists at revision 84.
    (
        NO_KEYS_DB,
        Some(65),
        0,
        &[(84, 2896536946), (81, 2294338894), (82, 4174472367), (83, 4050069472)],
    ),
];

#[test]
fn hashes_match_etcd() {
    for (file, compact_revision, _, hashes) in FIXTURES {
        let file = load_fixture(file);
        let mut database = Database::open(&file[..]).unwrap();
        assert_eq!(
            hash_kv(&mut database, None).unwrap(),
            (hashes[0].1, hashes[0].0, compact_revision)
        );
        for &(revision, hash) in hashes {
            let actual = hash_kv(&mut database, Some(revision)).unwrap();
            assert_eq!(actual, (hash, revision, compact_revision), "revision {revision}");
        }
    }
}

#[test]
fn a_file_from_a_real_server_is_valid() {
    for (file, _, live_keys, _) in FIXTURES {
        let file = load_fixture(file);
        let mut database = Database::open(&file[..]).unwrap();
        assert!(database.verify_checksum().unwrap());
        let buckets = read_buckets(&mut database).unwrap();
        let keys: usize = buckets.iter().map(|(_, pairs)| pairs.len()).sum();
        assert_eq!(database.validate().unwrap(), keys as u64);
        assert_eq!(buckets.iter().map(|(name, _)| &name[..]).collect::<Vec<_>>(), ALL_BUCKETS);

        let mut keys = std::collections::BTreeSet::new();
        let mut changes = database.bucket(KEY).unwrap().unwrap();
        while let Some(change) = changes.next_record(Change::decode).unwrap() {
            if change.is_deletion {
                keys.remove(change.key)
            } else {
                keys.insert(change.key.to_vec())
            };
        }
        assert_eq!(keys.len(), live_keys, "as `etcdutl snapshot status` counts them");
    }
}

/// Decodes every record of a bucket, and encodes it again.
fn reencode(name: &str, pairs: &[Pair]) -> Result<Vec<Pair>, InvalidRecord> {
    let mut auth = Auth::default();
    let mut cluster = Cluster::default();
    let mut meta = Meta::default();
    let mut out = Vec::new();
    for (key, value) in pairs {
        match name {
            KEY => out.push(to_pair(&Change::decode(key, value)?)),
            LEASE => out.push(Lease::from_entry(key, value)?.to_entry()),
            AUTH_USERS => out.push(User::from_entry(key, value)?.to_entry()),
            AUTH_ROLES => out.push(Role::from_entry(key, value)?.to_entry()),
            ALARM => out.push((AlarmMember::decode(&key[..])?.encode_to_vec(), Vec::new())),
            MEMBERS => out.push(Member::decode(key, value)?.encode()),
            // This bucket has no record type.
            MEMBERS_REMOVED => out.push((key.clone(), value.clone())),
            AUTH => auth.read_entry(key, value)?,
            CLUSTER => cluster.read_entry(key, value)?,
            META => meta.read_entry(key, value)?,
            _ => panic!("{name} is not one of etcd's buckets"),
        }
    }
    match name {
        AUTH => Ok(auth.encode()),
        CLUSTER => Ok(cluster.encode()),
        META => Ok(meta.encode()),
        _ => Ok(out),
    }
}

#[test]
fn records_are_written_as_etcd_writes_them() {
    let mut non_empty_buckets = std::collections::BTreeSet::new();
    for file in [UNCOMPACTED_DB, COMPACTED_ONCE_DB, COMPACTED_TWICE_DB, NO_KEYS_DB] {
        let file = load_fixture(file);
        for (name, pairs) in read_buckets(&mut Database::open(&file[..]).unwrap()).unwrap() {
            assert_eq!(reencode(&name, &pairs).unwrap(), pairs, "{name}");
            if !pairs.is_empty() {
                non_empty_buckets.insert(name);
            }
        }
    }
    assert_eq!(
        Vec::from_iter(non_empty_buckets),
        ALL_BUCKETS,
        "each bucket has entries in some file"
    );
}

#[test]
fn users_and_leases_are_read_correctly() {
    let file = load_fixture(COMPACTED_TWICE_DB);
    let mut database = Database::open(&file[..]).unwrap();
    let mut users = database.bucket(AUTH_USERS).unwrap().unwrap();
    let ann = users.next_record(User::from_entry).unwrap().unwrap();
    let options = Some(UserAddOptions { no_password: true });
    assert_eq!(
        ann,
        User { name: "ann".into(), password: Vec::new(), roles: vec!["reader".into()], options }
    );
    let bob = users.next_record(User::from_entry).unwrap().unwrap();
    assert_eq!(
        (bob.name, bob.roles),
        (b"bob".to_vec(), vec![b"reader".to_vec(), b"root".to_vec()])
    );
    assert!(bob.password.starts_with(b"$2a$10$"));

    let mut roles = database.bucket(AUTH_ROLES).unwrap().unwrap();
    let reader_role = roles.next_record(Role::from_entry).unwrap().unwrap();
    let make_permission = |perm_type: PermissionType, key: &str, range_end: &str| Permission {
        perm_type: perm_type.into(),
        key: key.into(),
        range_end: range_end.into(),
    };
    let permissions = [
        make_permission(PermissionType::Read, "/registry/a", "/registry/b"),
        make_permission(PermissionType::ReadWrite, "x", "y"),
    ];
    assert_eq!(
        (&reader_role.name[..], &reader_role.permissions[..]),
        (&b"reader"[..], &permissions[..])
    );

    let mut ttls = Vec::new();
    let mut leases = database.bucket(LEASE).unwrap().unwrap();
    while let Some(lease) = leases.next_record(Lease::from_entry).unwrap() {
        ttls.push(lease.ttl);
    }
    assert_eq!(ttls, [100_000, 200_000, 300_000, 100_000, 200_000, 300_000]);

    let mut alarms = database.bucket(ALARM).unwrap().unwrap();
    let alarm = AlarmMember { member_id: 10276657743932975437, alarm: AlarmType::NoSpace.into() };
    assert_eq!(alarms.next_record(|key, _| Ok(AlarmMember::decode(key)?)).unwrap(), Some(alarm));
    let mut members = database.bucket(MEMBERS).unwrap().unwrap();
    let member = members.next_record(Member::decode).unwrap().unwrap();
    assert_eq!(
        (&member.name[..], &member.client_urls[..]),
        ("default", &["http://127.0.0.1:32379".into()][..])
    );
}

/// The fixture has 1024-byte pages and nested buckets.
#[test]
fn nested_buckets_are_read() {
    let file = load_fixture(NESTED_DB);
    let mut database = Database::open(&file[..]).unwrap();
    assert!(!database.verify_checksum().unwrap(), "the file has no checksum");
    // There is one term for each bucket that has keys. The first bucket has 431: of its 500 keys 70
    // were deleted, and one with a long value was added.
    assert_eq!(database.validate().unwrap(), 431 + 1 + 60 + 1);
    assert!(database.bucket("empty").unwrap().unwrap().next().unwrap().is_none());
    assert!(database.bucket("nowhere").unwrap().is_none());

    let mut deep_bucket = database.bucket("deep").unwrap().unwrap();
    let mut max_value_len = 0;
    while let Some(entry) = deep_bucket.next().unwrap() {
        if entry.is_bucket && entry.key == b"00350-wide" {
            break;
        }
        max_value_len = max_value_len.max(entry.value.len());
    }
    assert_eq!(max_value_len, 5000);
    let mut wide_bucket = deep_bucket.enter_bucket().unwrap();
    let mut keys = Vec::new();
    while let Some(entry) = wide_bucket.next().unwrap() {
        if entry.is_bucket {
            break;
        }
        keys.push(entry.key.to_vec());
    }
    assert_eq!(keys.len(), 11);
    let mut innermost_bucket = wide_bucket.enter_bucket().unwrap();
    assert_eq!(
        innermost_bucket.next().unwrap(),
        Some(Entry { key: b"b", value: b"", is_bucket: false })
    );
    assert_eq!(innermost_bucket.next().unwrap(), None);
    assert!(
        matches!(innermost_bucket.enter_bucket(), Err(Error::Corrupt { .. })),
        "it holds no bucket"
    );
}
