//! Files of real servers, files of the writer, and damaged ones.

mod damage;
mod reading;
mod writing;

use std::collections::BTreeMap;
use std::io::Read;

use quorate_base::sum;

use super::format::SUM;
use super::records::{Change, KEY, META, Meta, Pair, Revision};
use super::*;

const FRESH: &[u8] = include_bytes!("../captured/fresh.db.gz");
const ONCE: &[u8] = include_bytes!("../captured/once.db.gz");
const TWICE: &[u8] = include_bytes!("../captured/twice.db.gz");
const NOTHING: &[u8] = include_bytes!("../captured/nothing.db.gz");
const NESTED: &[u8] = include_bytes!("../captured/nested.db.gz");

fn captured(file: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    flate2::read::GzDecoder::new(file).read_to_end(&mut bytes).unwrap();
    bytes
}

type Buckets = Vec<(String, Vec<Pair>)>;

/// The contents of all buckets, without those of nested buckets.
fn contents(database: &mut Database<&[u8]>) -> Result<Buckets, Error> {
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

/// Writes a file, and removes the finished pages from the writer after each key.
fn write(buckets: &[(String, Vec<Pair>)]) -> Vec<u8> {
    let mut plan = Plan::default();
    for (name, pairs) in buckets {
        plan.bucket(name);
        pairs.iter().for_each(|(key, value)| plan.put(key, value.len()));
    }
    let layout = plan.finish();
    let (mut writer, mut file) = (Writer::new(layout), Vec::new());
    for (name, pairs) in buckets {
        writer.bucket(name);
        for (key, value) in pairs {
            writer.put(key, value);
            file.append(writer.out());
        }
    }
    file.extend(writer.finish().unwrap());
    assert_eq!(file.len() as u64, layout.length(), "its length is known in advance");
    assert_eq!(file.len() % 512, SUM);
    file
}

/// The change that made the newest version of each key, for `HashKv`: a first walk over the changes collects them. Takes
/// some 50 bytes for each key that exists.
#[derive(Debug, Default)]
struct Newest(BTreeMap<u128, Revision>);

impl Newest {
    /// Takes the changes in order, up to the revision that is hashed.
    fn add(&mut self, change: &Change<'_>) {
        let key = sum::hash128(change.key);
        if change.is_deletion {
            self.0.remove(&key);
        } else {
            self.0.insert(key, change.revision);
        }
    }

    fn contains(&self, change: &Change<'_>) -> bool {
        self.0.get(&sum::hash128(change.key)) == Some(&change.revision)
    }
}

/// The result of `etcdutl hashkv` for a file: the hash, its revision, and the compacted one. `revision`: `None` for the
/// newest.
fn hash_kv(database: &mut Database<&[u8]>, revision: Option<u64>) -> Result<(u32, u64, Option<u64>), Error> {
    let mut meta = Meta::default();
    if let Some(mut entries) = database.bucket(META)? {
        while entries.record(|key, value| meta.take(key, value))?.is_some() {}
    }
    let compacted = meta.compacted();
    let (mut newest, mut last) = (Newest::default(), compacted.unwrap_or(0).max(1));
    if let Some(mut changes) = database.bucket(KEY)? {
        while let Some(change) = changes.record(Change::decode)? {
            last = last.max(change.revision.main);
            if revision.is_none_or(|revision| change.revision.main <= revision) {
                newest.add(&change);
            }
        }
    }
    let revision = revision.unwrap_or(last);
    let mut hash = HashKv::new(compacted, revision);
    if let Some(mut changes) = database.bucket(KEY)? {
        while let Some(change) = changes.record(Change::decode)? {
            hash.add(&change, || newest.contains(&change));
        }
    }
    Ok((hash.finish(), revision, compacted))
}
