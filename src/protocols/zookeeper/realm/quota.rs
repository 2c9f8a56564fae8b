//! Quotas. Limits and usage are stored in ordinary znodes under `/zookeeper/quota`, where clients
//! write and read them.

use quorate_api::{BYTES_PER_VISIT, QueryCursor};
use quorate_tables::access::{AlwaysOk, Required};

use super::node::Node;
use super::ops::code;
use super::store::{Store, WRITES_PER_TURN};
use super::{paths, work};

pub const ROOT: &[u8] = b"/zookeeper/quota";
pub const LIMITS_NODE: &[u8] = b"zookeeper_limits";
pub const STATS_NODE: &[u8] = b"zookeeper_stats";

/// The number of znodes that one turn visits while it counts a new quota's usage.
const NODES_PER_TURN: usize = 5_000;

/// The parsed data of a quota's `zookeeper_limits` or `zookeeper_stats` znode. A field is -1 if it
/// is not set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QuotaStats {
    count: i64,
    bytes: i64,
    pub count_hard_limit: i64,
    pub byte_hard_limit: i64,
}

impl QuotaStats {
    pub fn parse(text: &[u8]) -> QuotaStats {
        let mut usage =
            QuotaStats { count: -1, bytes: -1, count_hard_limit: -1, byte_hard_limit: -1 };
        for pair in text.split(|&b| b == b',' || b == b';').filter(|pair| !pair.is_empty()) {
            let mut parts = pair.split(|&b| b == b'=');
            let key = parts.next().unwrap_or_default();
            let value = parts.next().unwrap_or_default();
            let value = std::str::from_utf8(value).ok().and_then(|v| v.parse().ok()).unwrap_or(-1);
            match key {
                b"count" => usage.count = value,
                b"bytes" => usage.bytes = value,
                b"countHardLimit" => usage.count_hard_limit = value,
                b"byteHardLimit" => usage.byte_hard_limit = value,
                _ => {}
            }
        }
        usage
    }

    /// Formats the data of a limits or stats znode. Older ZooKeeper releases can parse only this
    /// exact format: count first, bytes second, and an extra "=" before the hard limits.
    fn encode(&self) -> Vec<u8> {
        let mut text = format!("count={},bytes={}", self.count, self.bytes);
        if self.byte_hard_limit != -1 || self.count_hard_limit != -1 {
            text.push('=');
            for (name, value) in
                [("byteHardLimit", self.byte_hard_limit), ("countHardLimit", self.count_hard_limit)]
            {
                if value != -1 {
                    text += &format!(";{name}={value}");
                }
            }
        }
        text.into_bytes()
    }
}

/// If `node` is the path of a quota's limits znode, returns the path to which the quota applies.
/// The root cannot have a quota.
pub fn limited_path(node: &[u8]) -> Option<&[u8]> {
    target_path(node, LIMITS_NODE)
}

pub fn target_path<'a>(node: &'a [u8], name: &[u8]) -> Option<&'a [u8]> {
    let path = node.strip_prefix(ROOT)?.strip_suffix(name)?.strip_suffix(b"/")?;
    (!path.is_empty()).then_some(path)
}

pub fn node_path(path: &[u8], name: &[u8]) -> Vec<u8> {
    [ROOT, path, b"/", name].concat()
}

/// The nearest path at or above `path` that has a quota.
fn nearest_quota_root<'a>(store: &Store, path: &'a [u8]) -> Option<&'a [u8]> {
    if store.quotas.is_empty() {
        return None;
    }
    let mut ancestor = path;
    while !ancestor.is_empty() {
        if store.quotas.contains(ancestor) {
            return Some(ancestor);
        }
        ancestor = paths::split(ancestor).0;
    }
    None
}

fn parse(store: &Store, node: Node<'_>) -> QuotaStats {
    let text = node.data().unwrap_or_default();
    store.spend(text.len() / BYTES_PER_VISIT);
    store.work.add(work::parse_cost(text));
    QuotaStats::parse(text)
}

/// Checks that the hard limits allow adding `bytes` bytes and `count` znodes at `path`.
pub fn check(
    store: &Store,
    path: &[u8],
    bytes: i64,
    count: i64,
    access: Required,
) -> Result<(), i32> {
    let Some(quota_root) = nearest_quota_root(store, path) else { return Ok(()) };
    let read_stats = |name| {
        store.node(&node_path(quota_root, name), access).always_ok().map(|n| parse(store, n))
    };
    let (Some(limits), Some(stats)) = (read_stats(LIMITS_NODE), read_stats(STATS_NODE)) else {
        return Ok(());
    };
    let exceeds_limit = |delta: i64, usage: i64, limit: i64| {
        delta != 0 && limit > -1 && usage.wrapping_add(delta) > limit
    };
    if exceeds_limit(count, stats.count, limits.count_hard_limit)
        || exceeds_limit(bytes, stats.bytes, limits.byte_hard_limit)
    {
        return Err(code::QUOTA_EXCEEDED);
    }
    Ok(())
}

/// The progress of counting a new quota's usage. The count starts when the quota's stats znode is
/// created.
pub struct UsageScan {
    stats_path: Vec<u8>,
    /// The size of the stats znode's own data.
    bytes: i64,
    cursor: QueryCursor,
}

/// Continues the initial count of a new quota's usage, which must finish before any other change.
/// Returns false if the count needs another turn.
pub fn count_step(store: &mut Store) -> bool {
    let access = store.required();
    let Some(mut scan) = store.usage_scan.take() else { return true };
    let target =
        target_path(&scan.stats_path, STATS_NODE).expect("only a stats znode starts a scan");
    let mut visits = NODES_PER_TURN;
    if !store.count_descendants(target, &mut scan.cursor, &mut visits, access).always_ok() {
        store.spend(usize::MAX);
        store.usage_scan = Some(scan);
        return false;
    }
    let root_bytes = store
        .node(target, access)
        .always_ok()
        .map(|node| node.data().map_or(0, <[u8]>::len) as u64);
    let QueryCursor { count, bytes, .. } = scan.cursor;
    store.work.add(count * work::COUNT_COST);
    store.spend((NODES_PER_TURN - visits) * WRITES_PER_TURN / NODES_PER_TURN);
    let (count, bytes) = root_bytes.map_or((0, 0), |root_bytes| (count + 1, bytes + root_bytes));
    let usage = QuotaStats {
        count: count as i64,
        bytes: bytes as i64,
        count_hard_limit: -1,
        byte_hard_limit: -1,
    };
    write_stats(store, &scan.stats_path, &usage);
    add_usage(store, &scan.stats_path, scan.bytes, 1);
    true
}

/// Adds `bytes` and `count` znodes to the usage of the quota that covers `path`. If `path` is a new
/// stats znode, starts to count that quota's usage instead. An update changes no version or zxid of
/// the stats znode, and fires no watches.
pub fn update_usage(store: &mut Store, path: &[u8], bytes: i64, count: i64) {
    if count > 0 && target_path(path, STATS_NODE).is_some() {
        store.usage_scan =
            Some(UsageScan { stats_path: path.to_vec(), bytes, cursor: QueryCursor::default() });
    } else {
        add_usage(store, path, bytes, count);
    }
}

fn add_usage(store: &mut Store, path: &[u8], bytes: i64, count: i64) {
    let access = store.required();
    let Some(quota_root) = nearest_quota_root(store, path) else { return };
    let stats_path = node_path(quota_root, STATS_NODE);
    let Some(node) = store.node(&stats_path, access).always_ok() else { return };
    let mut usage = parse(store, node);
    // Clients can write any number to the stats znode, so the sums may overflow. They wrap, as in
    // ZooKeeper.
    usage.count = usage.count.wrapping_add(count);
    usage.bytes = usage.bytes.wrapping_add(bytes);
    write_stats(store, &stats_path, &usage);
}

fn write_stats(store: &mut Store, path: &[u8], usage: &QuotaStats) {
    let access = store.required();
    let meta = store.node(path, access).always_ok().expect("the stats znode exists").meta();
    store.put(path, &meta, Some(&usage.encode()));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_use_the_format_of_zookeeper() {
        let limits = QuotaStats { count: 5, bytes: -1, count_hard_limit: 10, byte_hard_limit: 20 };
        let text = b"count=5,bytes=-1=;byteHardLimit=20;countHardLimit=10";
        assert_eq!(limits.encode(), text);
        assert_eq!(QuotaStats::parse(text), limits);
        assert_eq!(QuotaStats::parse(b"bytes=,count=x").bytes, -1);
    }

    #[test]
    fn quota_nodes_map_to_the_paths_that_they_limit() {
        assert_eq!(limited_path(b"/zookeeper/quota/a/b/zookeeper_limits"), Some(&b"/a/b"[..]));
        assert_eq!(limited_path(b"/zookeeper/quota/zookeeper_limits"), None);
        assert_eq!(limited_path(b"/zookeeper/quota/a/zookeeper_stats"), None);
    }
}
