//! Quotas. Limits and usage are stored in ordinary znodes under `/zookeeper/quota`, where clients
//! write and read them.

mod index;

pub use index::QuotaIndex;
use quorate_api::{Meter, QueryCursor, Rate};
use quorate_tables::access::AlwaysOk;

use super::ops::code;
use super::store::Store;
use super::work;

pub const ROOT: &[u8] = b"/zookeeper/quota";
pub const LIMITS_NODE: &[u8] = b"zookeeper_limits";
pub const STATS_NODE: &[u8] = b"zookeeper_stats";

/// Parsing and formatting the numbers of a quota, for each byte.
const TEXT: Rate = Rate::units(16);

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

/// Parses the data of a limits or stats znode, if that znode exists.
fn read_stats(store: &mut Store, path: &[u8], meter: &Meter) -> Option<QuotaStats> {
    let access = store.required(meter);
    if store.meta(path, access).always_ok()?.data_len > store.work.quota_bytes_max {
        return Some(QuotaStats::parse(b""));
    }

    let text = store.data(path, access).always_ok()?;
    meter.charge_each(TEXT, text.len());
    let stats = QuotaStats::parse(text);

    store.work.copies += work::parse_cost(text);
    Some(stats)
}

/// Checks that the hard limits allow adding `bytes` bytes and `count` znodes at `path`.
pub fn check(
    store: &mut Store,
    path: &[u8],
    bytes: i64,
    count: i64,
    meter: &Meter,
) -> Result<(), i32> {
    let Some(quota_root) = store.quotas.nearest(path, meter) else { return Ok(()) };
    let limits = read_stats(store, &node_path(quota_root, LIMITS_NODE), meter);
    let stats = read_stats(store, &node_path(quota_root, STATS_NODE), meter);
    let (Some(limits), Some(stats)) = (limits, stats) else { return Ok(()) };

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
#[derive(Default)]
pub struct UsageScan {
    stats_path: Vec<u8>,
    /// The size of the stats znode's own data.
    bytes: i64,
    cursor: QueryCursor,
    /// The number of descendants so far, and the size of their data.
    descendant_count: i64,
    descendant_bytes: i64,
}

/// Continues the initial count of a new quota's usage, which must finish before any other change.
/// Returns false if the count needs another turn.
#[inline]
pub fn count_step(store: &mut Store, meter: &Meter) -> bool {
    let Some(mut scan) = store.usage_scan.take() else { return true };
    let is_done = scan.advance(store, meter);
    if is_done {
        scan.finish(store, meter);
    } else {
        store.usage_scan = Some(scan);
    }
    is_done
}

impl UsageScan {
    fn target(stats_path: &[u8]) -> &[u8] {
        target_path(stats_path, STATS_NODE).expect("only a stats znode starts a scan")
    }

    fn advance(&mut self, store: &mut Store, meter: &Meter) -> bool {
        let access = store.required(meter);
        let target = UsageScan::target(&self.stats_path);
        let mut phase = store.work.phase;

        let result = store.scan_descendants(target, &mut self.cursor, access, |path_len, node| {
            meter.charge_each(Rate::ITEM, 1);
            phase.add(1, work::SCAN_COST + path_len as u64);
            if let Some(node) = node {
                self.descendant_count += 1;
                self.descendant_bytes += i64::from(node.data_len);
            }
            Ok(())
        });

        store.work.phase = phase;
        result == Ok(true)
    }

    fn finish(self, store: &mut Store, meter: &Meter) {
        let access = store.required(meter);
        store.work.copies += self.descendant_count as u64 * work::COUNT_COST;

        let mut usage =
            QuotaStats { count: 0, bytes: 0, count_hard_limit: -1, byte_hard_limit: -1 };
        if let Some(root) = store.meta(UsageScan::target(&self.stats_path), access).always_ok() {
            usage.count = self.descendant_count + 1;
            usage.bytes = self.descendant_bytes + i64::from(root.data_len);
        }
        write_stats(store, &self.stats_path, &usage, meter);
        add_usage(store, &self.stats_path, self.bytes, 1, meter);
    }
}

/// Adds `bytes` and `count` znodes to the usage of the quota that covers `path`. If `path` is a new
/// stats znode, starts to count that quota's usage instead. An update changes no version or zxid of
/// the stats znode, and fires no watches.
#[inline]
pub fn update_usage(store: &mut Store, path: &[u8], bytes: i64, count: i64, meter: &Meter) {
    if count > 0 && target_path(path, STATS_NODE).is_some() {
        store.usage_scan =
            Some(UsageScan { stats_path: path.to_vec(), bytes, ..UsageScan::default() });
    } else {
        add_usage(store, path, bytes, count, meter);
    }
}

fn add_usage(store: &mut Store, path: &[u8], bytes: i64, count: i64, meter: &Meter) {
    let Some(quota_root) = store.quotas.nearest(path, meter) else { return };
    let stats_path = node_path(quota_root, STATS_NODE);
    let Some(mut usage) = read_stats(store, &stats_path, meter) else { return };

    // Clients can write any number to the stats znode, so the sums may overflow. They wrap, as in
    // ZooKeeper.
    usage.count = usage.count.wrapping_add(count);
    usage.bytes = usage.bytes.wrapping_add(bytes);
    write_stats(store, &stats_path, &usage, meter);
}

fn write_stats(store: &mut Store, path: &[u8], usage: &QuotaStats, meter: &Meter) {
    let access = store.required(meter);
    let text = usage.encode();
    meter.charge_each(TEXT, text.len());

    let mut meta = store.meta(path, access).always_ok().expect("the stats znode exists");
    store.replace(path, &mut meta, Some(&text), meter);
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
