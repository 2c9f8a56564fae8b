//! Translates the names, versions and ids of a trace into those of the server that replays it.
//!
//! Each request has a recorded response and a live one. `Bindings::learn` compares the two.

use std::collections::{BTreeMap, HashMap};
use std::hash::{DefaultHasher, Hash, Hasher};

use crate::mask::{LEVELS_MAX, Names};
use crate::record::{Field, Name, Response, Version};

// What all copies of a replay remember at least. They keep at most twice as much.
const VERSIONS_MAX: usize = 900_000;
const ALIASES_MAX: usize = 220_000;
const REVISIONS_MAX: usize = 500_000;
/// What each copy remembers at least.
const ENTRIES_MIN: usize = 2_000;

/// A client may know of this many writes that no response in the trace has shown yet.
const UNSEEN_WRITES_MAX: u64 = 1_000_000;

pub(crate) fn hash_of(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// A map that forgets the entries that were written longest ago.
struct RecentMap<V> {
    new: HashMap<u64, V>,
    old: HashMap<u64, V>,
    capacity: usize,
}

impl<V> RecentMap<V> {
    fn new(capacity: usize) -> RecentMap<V> {
        RecentMap { new: HashMap::new(), old: HashMap::new(), capacity }
    }

    fn is_empty(&self) -> bool {
        self.new.is_empty() && self.old.is_empty()
    }

    fn get(&self, key: u64) -> Option<&V> {
        self.new.get(&key).or_else(|| self.old.get(&key))
    }

    fn remove(&mut self, key: u64) -> Option<V> {
        self.new.remove(&key).or_else(|| self.old.remove(&key))
    }

    fn insert(&mut self, key: u64, value: V) {
        if self.new.len() >= self.capacity {
            std::mem::swap(&mut self.new, &mut self.old);
            self.new.clear();
        }
        self.old.remove(&key);
        self.new.insert(key, value);
    }
}

/// The newest known version of a key on one side.
#[derive(Clone, Copy, Default)]
struct Latest {
    order: u64,
    number: u64,
}

/// The indexes into a pair of `Latest`.
const RECORDED: usize = 0;
const LIVE: usize = 1;

/// The translation for one copy of a trace.
pub struct Bindings {
    /// What precedes each key. It is empty if names and ids are used as they are.
    key_prefix: Name,
    label_prefix: Name,
    /// The live names of those that the recorded server has chosen.
    aliases: RecentMap<Box<[u8]>>,
    versions: RecentMap<[Latest; 2]>,
    /// The live revision at which the replay had reached each recorded one.
    revisions: BTreeMap<u64, u64>,
    revisions_max: usize,
    newest_live_revision: u64,
    /// The highest revision or index in any recorded response.
    newest_recorded_position: u64,
    speed: f64,
}

impl Bindings {
    /// The bindings of one of `copy_count` copies, whose keys lie below `root`.
    pub fn new(root: &str, copy: usize, copy_count: usize) -> Bindings {
        let share = |total: usize| (total / copy_count.max(1)).max(ENTRIES_MIN);
        Bindings {
            key_prefix: format!("{root}/{copy}/").into(),
            label_prefix: format!("{}{copy}-", label_prefix(root)).into(),
            aliases: RecentMap::new(share(ALIASES_MAX)),
            versions: RecentMap::new(share(VERSIONS_MAX)),
            revisions: BTreeMap::new(),
            revisions_max: share(REVISIONS_MAX),
            newest_live_revision: 0,
            newest_recorded_position: 0,
            speed: 1.0,
        }
    }

    /// For a replay that is this many times as fast as the recording.
    #[must_use]
    pub fn at_speed(self, speed: f64) -> Bindings {
        Bindings { speed, ..self }
    }

    /// Bindings that change no name. Only requests that do not come from a trace may use them.
    pub fn identity() -> Bindings {
        Bindings { key_prefix: Name::new(), label_prefix: Name::new(), ..Bindings::new("", 0, 1) }
    }

    /// Learns from the two responses to one request. Either may be missing.
    pub fn learn(&mut self, recorded: Option<&Response>, live: Option<&Response>) {
        for (side, response) in [(RECORDED, recorded), (LIVE, live)] {
            for version in response.iter().flat_map(|response| &response.versions) {
                self.learn_version(side, version);
            }
        }
        for version in recorded.iter().flat_map(|response| &response.versions) {
            self.newest_recorded_position = self.newest_recorded_position.max(version.order);
            self.forget_if_equal(version);
        }

        let Some((recorded, live)) = recorded.zip(live) else { return };
        self.newest_live_revision = self.newest_live_revision.max(live.revision);
        for (name, live_name) in recorded.assigned.iter().zip(&live.assigned) {
            self.aliases.insert(hash_of(&name[..]), live_name[..].into());
        }
        if recorded.revision > 0 && live.revision > 0 {
            self.learn_revision(recorded, live);
        }
    }

    /// The starting state is written in the order of its keys, not in that of their revisions. So
    /// each revision from before the recording must stand for the complete state.
    pub fn end_starting_state(&mut self) {
        self.revisions = BTreeMap::from([(1, self.newest_live_revision.max(1))]);
    }

    fn learn_version(&mut self, side: usize, version: &Version) {
        let key = hash_of((&version.name[..], version.field));
        let mut pair = self.versions.remove(key).unwrap_or_default();
        if version.order >= pair[side].order {
            pair[side] = Latest { order: version.order, number: version.number };
        }
        self.versions.insert(key, pair);
    }

    /// Equal counters need no translation, and neither do deleted keys.
    fn forget_if_equal(&mut self, Version { name, field, .. }: &Version) {
        if let Some([recorded, live]) = self.latest(name, *field)
            && recorded == live
            && (live == 0 || *field == Field::Counter)
        {
            self.versions.remove(hash_of((&name[..], *field)));
        }
    }

    /// The write that has made a revision tells its live one exactly. Other responses come close.
    fn learn_revision(&mut self, recorded: &Response, live: &Response) {
        let write = recorded.versions.iter().zip(&live.versions).find(|(ours, theirs)| {
            let is_newest = ours.field == Field::Modified && ours.number == recorded.revision;
            is_newest && ours.name == theirs.name && theirs.number > 0
        });

        let revision = self.revisions.entry(recorded.revision).or_insert(live.revision);
        if let Some((_, version)) = write {
            *revision = version.number;
        }
        if self.revisions.len() > self.revisions_max {
            self.revisions.pop_first();
        }
    }

    fn latest(&self, name: &[u8], field: Field) -> Option<[u64; 2]> {
        Some(self.versions.get(hash_of((name, field)))?.map(|latest| latest.number))
    }

    pub(crate) fn key_prefix(&self) -> &[u8] {
        &self.key_prefix
    }

    pub(crate) fn live_key(&self, name: &[u8]) -> Vec<u8> {
        [&self.key_prefix, name].concat()
    }

    pub(crate) fn live_label(&self, name: &[u8]) -> Vec<u8> {
        [&self.label_prefix, name].concat()
    }

    pub(crate) fn alias(&self, name: &[u8]) -> Option<&[u8]> {
        self.aliases.get(hash_of(name)).map(|alias| &alias[..])
    }

    /// Replaces the deepest part of a path that has an alias.
    pub(crate) fn resolve_aliases(&self, path: &[u8]) -> Vec<u8> {
        if self.aliases.is_empty() {
            return path.to_vec();
        }

        let slashes = (1..path.len()).rev().filter(|&end| path[end] == b'/');
        let mut ends = std::iter::once(path.len()).chain(slashes).take(LEVELS_MAX);
        let resolved =
            ends.find_map(|end| Some([self.alias(&path[..end])?, &path[end..]].concat()));
        resolved.unwrap_or_else(|| path.to_vec())
    }

    /// The live id of a session or a lease. If the replay has not created it, returns a random
    /// number instead, so that no trace can name the session of another client.
    pub(crate) fn live_id<'a>(&'a self, name: &'a [u8]) -> Result<&'a [u8], u64> {
        if self.key_prefix.is_empty() {
            return Ok(name);
        }
        self.alias(name).ok_or_else(|| hash_of((&self.key_prefix, name)) >> 1)
    }

    /// Translates the timeout of a long poll. The result is never 0, which would mean the default.
    pub(crate) fn wait_ms(&self, recorded_ms: u64) -> u64 {
        ((recorded_ms as f64 / self.speed) as u64).max(1)
    }

    /// Translates a number of writes. It differs by the writes before the recording.
    pub(crate) fn counter(&self, name: &[u8], number: u64) -> u64 {
        let Some([recorded, live]) = self.latest(name, Field::Counter) else { return number };

        // A number from before the replay's first write must not match.
        number.saturating_add(live).checked_sub(recorded).unwrap_or(i32::MAX as u64)
    }

    /// Translates a position in the history. A current one stays current, a stale one stale, and
    /// one that the server has never reached stays out of reach.
    pub(crate) fn position(&self, name: &[u8], field: Field, number: u64) -> u64 {
        match self.latest(name, field) {
            _ if number == 0 => 0,
            Some([recorded, _]) if recorded > 0 && number > self.reachable_position() => {
                i64::MAX as u64
            }
            Some([recorded, live]) if recorded > 0 => {
                live.saturating_sub(recorded.saturating_sub(number)).max(1)
            }
            _ => self.revision(number),
        }
    }

    fn reachable_position(&self) -> u64 {
        self.newest_recorded_position.saturating_add(UNSEEN_WRITES_MAX)
    }

    /// Translates a revision of the whole store. The result is 0 only for 0.
    pub(crate) fn revision(&self, recorded: u64) -> u64 {
        if recorded == 0 {
            return 0;
        }
        let before = self.revisions.range(..=recorded).next_back();
        before.or(self.revisions.first_key_value()).map_or(1, |(_, &live)| live)
    }
}

/// What precedes the names of all copies in Consul's catalog.
pub(crate) fn label_prefix(root: &str) -> String {
    format!("{}-", root.trim_matches('/').replace('/', "-"))
}

impl Names for Bindings {
    fn key(&self, key: &[u8]) -> Name {
        key.strip_prefix(&self.key_prefix[..]).unwrap_or(key).to_vec()
    }

    fn id(&self, id: &[u8]) -> Name {
        id.to_vec()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(field: Field, order: u64, number: u64) -> Response {
        let versions = vec![Version { name: "k".into(), field, order, number }];
        Response { revision: order, versions, ..Response::default() }
    }

    #[test]
    fn a_current_revision_stays_current_and_a_stale_one_stays_stale() {
        let mut bindings = Bindings::new("r", 0, 1);
        let [recorded, live] =
            [900, 20].map(|revision| written(Field::Modified, revision, revision));
        bindings.learn(Some(&recorded), Some(&live));

        let position = |number| bindings.position(b"k", Field::Modified, number);
        assert_eq!([900, 899, 5, 0].map(position), [20, 19, 1, 0]);

        // A client can ask for the current revision with one that cannot match.
        assert_eq!([901, u32::MAX.into()].map(position), [20, i64::MAX as u64]);
    }

    #[test]
    fn a_write_that_has_failed_only_in_the_replay_does_not_fail_the_next() {
        let mut bindings = Bindings::new("r", 0, 1);
        bindings.learn(Some(&written(Field::Counter, 1, 57)), Some(&written(Field::Counter, 1, 0)));
        assert_eq!([57, 58].map(|number| bindings.counter(b"k", number)), [0, 1]);
        assert!(bindings.counter(b"k", 56) > 1000);

        bindings.learn(Some(&written(Field::Counter, 2, 58)), Some(&Response::default()));
        assert_eq!(bindings.counter(b"k", 58), 0);
    }

    /// Otherwise a watch would get a part of the starting state as events.
    #[test]
    fn a_revision_from_before_the_recording_stands_for_the_whole_starting_state() {
        let mut bindings = Bindings::new("r", 0, 1);
        for (recorded, live) in [(900, 2), (40, 3)] {
            let [recorded, live] =
                [recorded, live].map(|number| written(Field::Modified, number, number));
            bindings.learn(Some(&recorded), Some(&live));
        }
        assert_eq!(bindings.revision(900), 2);

        bindings.end_starting_state();
        assert_eq!([40, 900].map(|revision| bindings.revision(revision)), [3, 3]);
    }

    #[test]
    fn a_recent_map_forgets_only_old_entries() {
        let mut map = RecentMap::new(10);
        (0..100).for_each(|key| map.insert(key, ()));

        assert!((90..100).all(|key| map.get(key).is_some()));
        assert!((0..80).all(|key| map.get(key).is_none()));
    }
}
