//! Describes the realm to the engine.

use quorate_api::RealmSpec;
use quorate_tables::{Command, RealmId};

use super::current_keys::CurrentKeys;
use super::move_state::{MOVE, MoveOp};
use super::ops::{self, AuthOp, Write};
use super::{Kv, PageSizes, loss};

/// One node's settings for the realm. They are not replicated.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// If set, the leader compacts the history automatically, and keeps at most this many bytes of
    /// it.
    pub auto_compact_limit: Option<u64>,
    pub page_sizes: PageSizes,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings { auto_compact_limit: Some(u64::MAX), page_sizes: PageSizes::default() }
    }
}

impl Kv {
    pub const ID: RealmId = RealmId(1);

    pub fn spec(settings: Settings) -> RealmSpec {
        let new = move || {
            let mut kv = Kv::new();
            kv.set_auto_compact_limit(settings.auto_compact_limit);
            kv.page_sizes = settings.page_sizes;
            kv
        };

        RealmSpec {
            is_exactly_once: true,
            internal_user: ops::INTERNAL_USER,
            rejection_count,
            can_expire: |kind| matches!(kind, ops::WRITE | ops::PUT | ops::UPDATE | ops::AUTH),
            is_short_query: Some(CurrentKeys::supports),
            is_blocked_by: loss::is_blocked_by,
            reply_count,
            ..RealmSpec::new(Kv::ID, "kv", new)
        }
    }
}

fn rejection_count(command: &Command<'_>) -> u32 {
    match command.envelope.kind {
        MOVE => MoveOp::adds_data(command.payload).into(),
        ops::AUTH => AuthOp::adds_data(command.payload).into(),
        kind => ops::no_space_reply_count(kind, command.payload),
    }
}

/// A `WRITE` has one reply for each of its operations.
fn reply_count(command: &Command<'_>) -> u32 {
    match command.envelope.kind {
        ops::WRITE => Write::open(command.payload).map_or(1, |write| write.ops.len() as u32),
        _ => 1,
    }
}
