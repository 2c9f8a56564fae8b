//! Decides when a multi or the removal of a subtree has done too much. Such a command blocks all
//! other writes, and a client can repeat a failing one indefinitely.
//!
//! The counts decide outcomes, so they are the same on all members, however these split the command
//! into turns. Changing them requires a new feature level.
//!
//! From `METER_LEVEL` on, a `Phase` counts what the size of the request does not bound: scans of
//! subtrees. Below that level, a multi also pays for the data that it copies.

use quorate_api::level::{LIMITS_LEVEL, METER_LEVEL};
use quorate_api::{ApplyContext, Phase};

/// Below `METER_LEVEL`, a multi that has done more work than this fails instead of beginning
/// another part. The unit is one byte copied.
pub const MULTI_MAX: u64 = 64 << 20;

/// The work of deleting one znode of a subtree in a multi that may still fail.
pub const REMOVAL_COST: u64 = 16 << 10;

/// Below `METER_LEVEL`, the work of counting one znode for a quota.
pub const COUNT_COST: u64 = 256;

/// What a phase adds to its bytes for a znode that it scans without deleting it. A multi can repeat
/// such scans at no cost to its client.
pub const SCAN_COST: u64 = 1 << 10;

/// A byte that a command keeps in memory until its end counts as this many bytes of its phase.
pub const RETAINED_BYTE_COST: u64 = 4;

/// From `METER_LEVEL` on, longer data of a quota znode sets no field. The end of a session updates
/// any number of quotas, and cannot fail. All four fields together take less than 128 bytes.
const QUOTA_BYTES_MAX: u32 = 512;

/// The work of parsing an ACL or the data of a quota znode. The first 512 bytes are not counted.
pub fn parse_cost(text: &[u8]) -> u64 {
    16 * text.len().saturating_sub(512) as u64
}

/// Whether `MULTI_MAX` applies at this feature level.
pub fn has_copy_limit(level: u16) -> bool {
    (LIMITS_LEVEL..METER_LEVEL).contains(&level)
}

/// What the current command has done so far.
pub struct CommandWork {
    /// The work for `MULTI_MAX`, without the checks of ACLs.
    pub copies: u64,
    pub phase: Phase,
    /// The longest data of a quota znode that the command parses.
    pub quota_bytes_max: u32,
}

impl CommandWork {
    #[inline]
    pub fn new(ctx: &ApplyContext) -> CommandWork {
        let quota_bytes_max = if ctx.level >= METER_LEVEL { QUOTA_BYTES_MAX } else { u32::MAX };
        CommandWork { copies: 0, phase: ctx.begin_phase(), quota_bytes_max }
    }
}

impl Default for CommandWork {
    fn default() -> CommandWork {
        CommandWork::new(&ApplyContext::default())
    }
}
