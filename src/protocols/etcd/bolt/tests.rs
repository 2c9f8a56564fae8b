//! Tests with files captured from real servers, files from the writer, and corrupt files.

mod corruption;
mod reading;
mod writing;

use std::collections::BTreeMap;
use std::io::Read;

use quorate_base::checksum;

use super::format::CHECKSUM_BYTES;
use super::records::{Change, KEY, META, Meta, Pair, Revision};
use super::*;

const UNCOMPACTED_DB: &[u8] = include_bytes!("captured/fresh.db.gz");
const COMPACTED_ONCE_DB: &[u8] = include_bytes!("captured/once.db.gz");
const COMPACTED_TWICE_DB: &[u8] = include_bytes!("captured/twice.db.gz");
const NO_KEYS_DB: &[u8] = include_bytes!("captured/nothing.db.gz");
const NESTED_DB: &[u8] = include_bytes!("captured/nested.db.gz");

fn load_fixture(file: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    flate2::read::GzDecoder::new(file).read_to_end(&mut bytes).unwrap();
    bytes
}

type Buckets = Vec<(String, Vec<Pair>)>;

/// Encodes a change as an entry of the bucket `key`.
pub fn to_pair(change: &Change<'_>) -> Pair {
    let (mut key, mut value) = Pair::default();
    change.put_key(&mut key);
    change.put_value(&mut value);
    assert_eq!(value.len(), change.value_len());
    (key, value)
}

/// Reads the entries of all top-level buckets. Does not descend into nested buckets.
fn read_buckets(database: &mut Database<&[u8]>) -> Result<Buckets, Error> {
    let mut names = Vec::new();
    let mut root = database.root()?;
    while let Some(entry) = root.next()? {
        names.push(String::from_utf8_lossy(entry.key).into_owned());
    }
    let mut buckets = Vec::new();
    for name in names {
        let mut pairs = Vec::new();
        if let Some(mut bucket) = database.bucket(&name)? {
            while let Some(entry) = bucket.next()? {
                pairs.push((entry.key.to_vec(), entry.value.to_vec()));
            }
        }
        buckets.push((name, pairs));
    }
    Ok(buckets)
}

/// Writes a database file, and drains the writer's output after each key.
fn write_database(buckets: &[(String, Vec<Pair>)]) -> Vec<u8> {
    let mut planner = LayoutPlanner::default();
    for (name, pairs) in buckets {
        planner.begin_bucket(name);
        pairs.iter().for_each(|(key, value)| planner.put(key, value.len()));
    }
    let layout = planner.finish();
    let mut writer = Writer::new(layout);
    let mut file = Vec::new();
    for (name, pairs) in buckets {
        writer.begin_bucket(name);
        for (key, value) in pairs {
            writer.put(key, value);
            file.append(writer.output());
        }
    }
    file.extend(writer.finish().unwrap());
    assert_eq!(file.len() as u64, layout.length(), "the plan has the length of the file");
    assert_eq!(file.len() % 512, CHECKSUM_BYTES);
    file
}

/// The revision of the newest version of each live key, by the hash of the key. A first pass over
/// the changes collects it for `HashKv`.
#[derive(Debug, Default)]
struct LatestRevisions(BTreeMap<u128, Revision>);

impl LatestRevisions {
    /// Records a change. Changes must be added in order, up to the hashed revision.
    fn add(&mut self, change: &Change<'_>) {
        let key = checksum::hash128(change.key);
        if change.is_deletion {
            self.0.remove(&key);
        } else {
            self.0.insert(key, change.revision);
        }
    }

    fn contains(&self, change: &Change<'_>) -> bool {
        self.0.get(&checksum::hash128(change.key)) == Some(&change.revision)
    }
}

/// Computes the result of `etcdutl hashkv`: the hash, the hashed revision and the compacted
/// revision. Hashes the newest revision if `revision` is `None`.
fn hash_kv(
    database: &mut Database<&[u8]>,
    revision: Option<u64>,
) -> Result<(u32, u64, Option<u64>), Error> {
    let mut meta = Meta::default();
    if let Some(mut entries) = database.bucket(META)? {
        while entries.next_record(|key, value| meta.read_entry(key, value))?.is_some() {}
    }
    let compact_revision = meta.compact_revision();
    let mut latest_revisions = LatestRevisions::default();
    let mut last_revision = compact_revision.unwrap_or(0).max(1);
    if let Some(mut changes) = database.bucket(KEY)? {
        while let Some(change) = changes.next_record(Change::decode)? {
            last_revision = last_revision.max(change.revision.main);
            if revision.is_none_or(|revision| change.revision.main <= revision) {
                latest_revisions.add(&change);
            }
        }
    }
    let revision = revision.unwrap_or(last_revision);
    // So little memory needs several passes.
    let mut hash = HashKv::new(compact_revision, revision, 1 << 10);
    let mut step = crate::bolt::HashStep::NextPass;
    loop {
        match (step, database.bucket(KEY)?) {
            (crate::bolt::HashStep::Done(crc), _) => return Ok((crc, revision, compact_revision)),
            (crate::bolt::HashStep::NextPass, Some(mut changes)) => {
                while let Some(change) = changes.next_record(Change::decode)? {
                    hash.add(&change, 0, latest_revisions.contains(&change));
                }
            }
            _ => {}
        }
        step = hash.combine();
    }
}
