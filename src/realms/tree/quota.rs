//! Quotas: limits and usage live in ordinary nodes under `/zookeeper/quota`, as clients write and read them.

use super::node::Node;
use super::ops::code;
use super::store::{Store, WRITES};
use super::{paths, work};
use crate::{BYTES_PER_VISIT, Resume};

pub const ROOT: &[u8] = b"/zookeeper/quota";
pub const LIMITS: &[u8] = b"zookeeper_limits";
pub const STATS: &[u8] = b"zookeeper_stats";

/// Nodes that are counted in one turn.
const COUNTS: usize = 5_000;

/// The numbers of a limits or stats node; -1 stands for none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Track {
    count: i64,
    bytes: i64,
    pub count_hard: i64,
    pub bytes_hard: i64,
}

impl Track {
    pub fn parse(text: &[u8]) -> Track {
        let mut track = Track { count: -1, bytes: -1, count_hard: -1, bytes_hard: -1 };
        for pair in text.split(|&b| b == b',' || b == b';').filter(|pair| !pair.is_empty()) {
            let mut parts = pair.split(|&b| b == b'=');
            let (key, value) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
            let value = std::str::from_utf8(value).ok().and_then(|v| v.parse().ok()).unwrap_or(-1);
            match key {
                b"count" => track.count = value,
                b"bytes" => track.bytes = value,
                b"countHardLimit" => track.count_hard = value,
                b"byteHardLimit" => track.bytes_hard = value,
                _ => {}
            }
        }
        track
    }

    /// Older readers need this exact format: count first, bytes second, and an extra "=" before the hard limits.
    fn text(&self) -> Vec<u8> {
        let mut text = format!("count={},bytes={}", self.count, self.bytes);
        if self.bytes_hard != -1 || self.count_hard != -1 {
            text.push('=');
            for (name, value) in [("byteHardLimit", self.bytes_hard), ("countHardLimit", self.count_hard)] {
                if value != -1 {
                    text += &format!(";{name}={value}");
                }
            }
        }
        text.into_bytes()
    }
}

/// If `node` is a limits znode, returns the path that it limits. The root cannot have a quota.
pub fn limited_path(node: &[u8]) -> Option<&[u8]> {
    governed(node, LIMITS)
}

pub fn governed<'a>(node: &'a [u8], name: &[u8]) -> Option<&'a [u8]> {
    let path = node.strip_prefix(ROOT)?.strip_suffix(name)?.strip_suffix(b"/")?;
    (!path.is_empty()).then_some(path)
}

pub fn beside(path: &[u8], name: &[u8]) -> Vec<u8> {
    [ROOT, path, b"/", name].concat()
}

/// The nearest path at or above `path` that has a quota.
fn nearest<'a>(store: &Store, path: &'a [u8]) -> Option<&'a [u8]> {
    if store.quotas().is_empty() {
        return None;
    }
    let mut at = path;
    while !at.is_empty() {
        if store.quotas().contains(at) {
            return Some(at);
        }
        at = paths::split(at).0;
    }
    None
}

fn parse(store: &Store, node: Node<'_>) -> Track {
    let text = node.data().unwrap_or_default();
    store.spend(text.len() / BYTES_PER_VISIT);
    store.work.add(work::of_parsing(text));
    Track::parse(text)
}

/// Checks that the hard limits allow adding `bytes` bytes and `count` znodes at `path`.
pub fn check(store: &Store, path: &[u8], bytes: i64, count: i64) -> Result<(), i32> {
    let Some(prefix) = nearest(store, path) else { return Ok(()) };
    let track = |name| store.node(&beside(prefix, name)).map(|n| parse(store, n));
    let (Some(limits), Some(stats)) = (track(LIMITS), track(STATS)) else { return Ok(()) };
    let exceeds =
        |more: i64, used: i64, limit: i64| more != 0 && limit > -1 && used.wrapping_add(more) > limit;
    if exceeds(count, stats.count, limits.count_hard) || exceeds(bytes, stats.bytes, limits.bytes_hard) {
        return Err(code::QUOTA_EXCEEDED);
    }
    Ok(())
}

/// The initial count of a quota's usage, which starts when its stats znode is created.
pub struct Counting {
    stats: Vec<u8>,
    /// The size of the stats znode's own data.
    bytes: i64,
    place: Resume,
}

/// Continues the initial count, which must finish before any other change. Returns false if it needs another turn.
pub fn count_on(store: &mut Store) -> bool {
    let Some(mut counting) = store.counting.take() else { return true };
    let governed = governed(&counting.stats, STATS).expect("only such nodes are counted for");
    let mut visits = COUNTS;
    if !store.below(governed, &mut counting.place, &mut visits) {
        store.spend(usize::MAX);
        store.counting = Some(counting);
        return false;
    }
    let own = store.node(governed).map(|node| node.data().map_or(0, <[u8]>::len) as u64);
    let Resume { count, bytes, .. } = counting.place;
    store.work.add(count * work::COUNT);
    store.spend((COUNTS - visits) * WRITES / COUNTS);
    let (count, bytes) = own.map_or((0, 0), |own| (count + 1, bytes + own));
    let track = Track { count: count as i64, bytes: bytes as i64, count_hard: -1, bytes_hard: -1 };
    write(store, &counting.stats, &track);
    charge(store, &counting.stats, counting.bytes, 1);
    true
}

/// Updates quota usage after a change at `path`, or starts the initial count for a new stats znode. Updates change no version or
/// zxid of the stats znode, and fire no watches.
pub fn account(store: &mut Store, path: &[u8], bytes: i64, count: i64) {
    if count > 0 && governed(path, STATS).is_some() {
        store.counting = Some(Counting { stats: path.to_vec(), bytes, place: Resume::default() });
    } else {
        charge(store, path, bytes, count);
    }
}

fn charge(store: &mut Store, path: &[u8], bytes: i64, count: i64) {
    let Some(prefix) = nearest(store, path) else { return };
    let stats = beside(prefix, STATS);
    let Some(node) = store.node(&stats) else { return };
    let mut track = parse(store, node);
    // Clients can write any number here. The sums wrap, as in ZooKeeper.
    track.count = track.count.wrapping_add(count);
    track.bytes = track.bytes.wrapping_add(bytes);
    write(store, &stats, &track);
}

fn write(store: &mut Store, path: &[u8], track: &Track) {
    let head = store.node(path).expect("the stats node is there").head();
    store.put(path, &head, Some(&track.text()));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_use_the_format_of_zookeeper() {
        let hard = Track { count: 5, bytes: -1, count_hard: 10, bytes_hard: 20 };
        let text = b"count=5,bytes=-1=;byteHardLimit=20;countHardLimit=10";
        assert_eq!(hard.text(), text);
        assert_eq!(Track::parse(text), hard);
        assert_eq!(Track::parse(b"bytes=,count=x").bytes, -1);
    }

    #[test]
    fn quota_nodes_map_to_the_paths_that_they_limit() {
        assert_eq!(limited_path(b"/zookeeper/quota/a/b/zookeeper_limits"), Some(&b"/a/b"[..]));
        assert_eq!(limited_path(b"/zookeeper/quota/zookeeper_limits"), None);
        assert_eq!(limited_path(b"/zookeeper/quota/a/zookeeper_stats"), None);
    }
}
