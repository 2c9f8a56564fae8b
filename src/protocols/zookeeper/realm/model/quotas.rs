//! The model's quota checks.

use super::super::ops::code;
use super::super::paths;
use super::super::quota::{self, QuotaStats};
use super::Model;

impl Model {
    /// The nearest path with a quota: `path` itself or an ancestor.
    pub(super) fn quota_root<'a>(&self, path: &'a [u8]) -> Option<&'a [u8]> {
        let mut ancestor = path;
        while !ancestor.is_empty() {
            if self.node_at(&quota::node_path(ancestor, quota::LIMITS_NODE), u64::MAX).is_some() {
                return Some(ancestor);
            }
            ancestor = paths::split(ancestor).0;
        }
        None
    }

    pub(super) fn check_quota(&self, path: &[u8], bytes: i64, count: i64) -> Result<(), i32> {
        let Some(root) = self.quota_root(path).filter(|_| self.settings.enforce_quota) else {
            return Ok(());
        };
        let Ok(limits) = self.node(&quota::node_path(root, quota::LIMITS_NODE)) else {
            return Ok(());
        };
        let limits = QuotaStats::parse(limits.data());
        let (used_count, used_bytes) = self.usage(root);
        let exceeds_limit =
            |delta: i64, usage: i64, limit: i64| delta != 0 && limit >= 0 && usage + delta > limit;
        match exceeds_limit(count, used_count, limits.count_hard_limit)
            || exceeds_limit(bytes, used_bytes, limits.byte_hard_limit)
        {
            true => Err(code::QUOTA_EXCEEDED),
            false => Ok(()),
        }
    }
}
