use super::records::*;
use super::*;

/// Revisions with their hashes, as `etcdctl endpoint hashkv --rev` gave them when the file was saved. The first is the
/// newest.
type Hashes = &'static [(u64, u32)];

const SERVERS: [(&[u8], Option<u64>, usize, Hashes); 4] = [
    (
        FRESH,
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
        ONCE,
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
        TWICE,
        Some(65),
        22,
        &[(83, 4050069472), (66, 905749171), (67, 582180305), (70, 374604145), (80, 407922489)],
    ),
    // At 84 no key exists.
    (NOTHING, Some(65), 0, &[(84, 2896536946), (81, 2294338894), (82, 4174472367), (83, 4050069472)]),
];

#[test]
fn hashes_match_etcd() {
    for (file, compacted, _, hashes) in SERVERS {
        let file = captured(file);
        let mut database = Database::open(&file[..]).unwrap();
        assert_eq!(hash_kv(&mut database, None).unwrap(), (hashes[0].1, hashes[0].0, compacted));
        for &(revision, hash) in hashes {
            let found = hash_kv(&mut database, Some(revision)).unwrap();
            assert_eq!(found, (hash, revision, compacted), "revision {revision}");
        }
    }
}

#[test]
fn a_file_from_a_real_server_is_valid() {
    for (file, _, living, _) in SERVERS {
        let file = captured(file);
        let mut database = Database::open(&file[..]).unwrap();
        assert!(database.check_sum().unwrap());
        let buckets = contents(&mut database).unwrap();
        let keys: usize = buckets.iter().map(|(_, pairs)| pairs.len()).sum();
        assert_eq!(database.check().unwrap(), keys as u64);
        assert_eq!(buckets.iter().map(|(name, _)| &name[..]).collect::<Vec<_>>(), ALL);

        let mut keys = std::collections::BTreeSet::new();
        let mut changes = database.bucket(KEY).unwrap().unwrap();
        while let Some(change) = changes.record(Change::decode).unwrap() {
            if change.is_deletion {
                keys.remove(change.key)
            } else {
                keys.insert(change.key.to_vec())
            };
        }
        assert_eq!(keys.len(), living, "as `etcdutl snapshot status` counts them");
    }
}

/// Decodes every record of a bucket, and encodes it again.
fn again(name: &str, pairs: &[Pair]) -> Result<Vec<Pair>, String> {
    let (mut auth, mut cluster, mut meta) = (Auth::default(), Cluster::default(), Meta::default());
    let mut out = Vec::new();
    for (key, value) in pairs {
        match name {
            KEY => {
                let (change, mut pair) = (Change::decode(key, value)?, Pair::default());
                change.put_key(&mut pair.0);
                change.put_value(&mut pair.1);
                out.push(pair);
            }
            LEASE => out.push(Lease::decode(key, value)?.encode()),
            AUTH_USERS => out.push(User::decode(key, value)?.encode()),
            AUTH_ROLES => out.push(Role::decode(key, value)?.encode()),
            ALARM => out.push(Alarm::decode(key, value)?.encode()),
            MEMBERS => out.push(Member::decode(key, value)?.encode()),
            MEMBERS_REMOVED => out.push(put_removed(removed(key, value)?)),
            AUTH => auth.take(key, value)?,
            CLUSTER => cluster.take(key, value)?,
            META => meta.take(key, value)?,
            _ => panic!("{name} is no bucket of etcd's"),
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
    let mut kinds = std::collections::BTreeSet::new();
    for file in [FRESH, ONCE, TWICE, NOTHING] {
        let file = captured(file);
        for (name, pairs) in contents(&mut Database::open(&file[..]).unwrap()).unwrap() {
            assert_eq!(again(&name, &pairs).unwrap(), pairs, "{name}");
            if !pairs.is_empty() {
                kinds.insert(name);
            }
        }
    }
    assert_eq!(
        kinds.iter().collect::<Vec<_>>(),
        ALL.iter().collect::<Vec<_>>(),
        "none was empty in all files"
    );
}

#[test]
fn users_and_leases_are_read_correctly() {
    let file = captured(TWICE);
    let mut database = Database::open(&file[..]).unwrap();
    let mut users = database.bucket(AUTH_USERS).unwrap().unwrap();
    let ann = users.record(User::decode).unwrap().unwrap();
    let wanted = User { name: b"ann", password: b"", roles: vec![b"reader"], no_password: Some(true) };
    assert_eq!(ann, wanted);
    let bob = users.record(User::decode).unwrap().unwrap();
    assert_eq!((bob.name, &bob.roles[..]), (&b"bob"[..], &[&b"reader"[..], b"root"][..]));
    assert!(bob.password.starts_with(b"$2a$10$"));

    let mut roles = database.bucket(AUTH_ROLES).unwrap().unwrap();
    let reader = roles.record(Role::decode).unwrap().unwrap();
    let permissions = [
        Permission { kind: 0, key: b"/registry/a", range_end: b"/registry/b" },
        Permission { kind: 2, key: b"x", range_end: b"y" },
    ];
    assert_eq!((reader.name, &reader.permissions[..]), (&b"reader"[..], &permissions[..]));

    let mut ttls = Vec::new();
    let mut leases = database.bucket(LEASE).unwrap().unwrap();
    while let Some(lease) = leases.record(Lease::decode).unwrap() {
        ttls.push(lease.ttl);
    }
    assert_eq!(ttls, [100_000, 200_000, 300_000, 100_000, 200_000, 300_000]);

    let mut alarms = database.bucket(ALARM).unwrap().unwrap();
    let alarm = Alarm { member: 10276657743932975437, kind: 1 };
    assert_eq!(alarms.record(Alarm::decode).unwrap(), Some(alarm));
    let mut members = database.bucket(MEMBERS).unwrap().unwrap();
    let member = members.record(Member::decode).unwrap().unwrap();
    assert_eq!(
        (&member.name[..], &member.client_urls[..]),
        ("default", &["http://127.0.0.1:32379".into()][..])
    );
}

/// Pages of 1024 bytes, and nested buckets.
#[test]
fn nested_buckets_are_read() {
    let file = captured(NESTED);
    let mut database = Database::open(&file[..]).unwrap();
    assert!(!database.check_sum().unwrap(), "it has none");
    // By bucket: 500 keys less 70 and a long one; 1; 60; 1.
    assert_eq!(database.check().unwrap(), 431 + 1 + 60 + 1);
    assert!(database.bucket("empty").unwrap().unwrap().next().unwrap().is_none());
    assert!(database.bucket("nowhere").unwrap().is_none());

    let mut deep = database.bucket("deep").unwrap().unwrap();
    let mut long = 0;
    while let Some(entry) = deep.next().unwrap() {
        if entry.is_bucket && entry.key == b"00350-wide" {
            break;
        }
        long = long.max(entry.value.len());
    }
    assert_eq!(long, 5000);
    let mut wide = deep.enter().unwrap();
    let mut seen = Vec::new();
    while let Some(entry) = wide.next().unwrap() {
        if entry.is_bucket {
            break;
        }
        seen.push(entry.key.to_vec());
    }
    assert_eq!(seen.len(), 11);
    let mut innermost = wide.enter().unwrap();
    assert_eq!(innermost.next().unwrap(), Some(Entry { key: b"b", value: b"", is_bucket: false }));
    assert_eq!(innermost.next().unwrap(), None);
    assert!(matches!(innermost.enter(), Err(Error::Damaged { .. })), "it holds no bucket");
}
