//! The model's quotas.

use super::super::ops::code;
use super::super::paths;
use super::super::quota::{self, Track};
use super::Model;

impl Model {
    /// The nearest path at or above this one that has a quota.
    pub(super) fn governor<'a>(&self, path: &'a [u8]) -> Option<&'a [u8]> {
        let mut at = path;
        while !at.is_empty() {
            if self.at(&quota::beside(at, quota::LIMITS), u64::MAX).is_some() {
                return Some(at);
            }
            at = paths::split(at).0;
        }
        None
    }

    pub(super) fn check_quota(&self, path: &[u8], bytes: i64, count: i64) -> Result<(), i32> {
        let Some(at) = self.governor(path).filter(|_| self.settings.enforce_quota) else { return Ok(()) };
        let Ok(limits) = self.node(&quota::beside(at, quota::LIMITS)) else { return Ok(()) };
        let (limits, used) = (Track::parse(limits.data()), self.usage(at));
        let exceeds = |more: i64, used: i64, limit: i64| more != 0 && limit >= 0 && used + more > limit;
        match exceeds(count, used.0, limits.count_hard) || exceeds(bytes, used.1, limits.bytes_hard) {
            true => Err(code::QUOTA_EXCEEDED),
            false => Ok(()),
        }
    }
}
