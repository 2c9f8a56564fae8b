//! Describes the realm to the engine.

use quorate_api::{AddedData, RealmSpec};
use quorate_tables::{Command, RealmId};

use super::current_keys::CurrentKeys;
use super::move_state::{MOVE, MoveOp};
use super::ops::{self, ArchivedOp, ArchivedStep, AuthOp, GuardedPut, PlainPut, PutRef, Write};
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
            added_data: |command| AddedData::evictable_if(adds_only_evictable(command)),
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

fn adds_only_evictable(command: &Command<'_>) -> bool {
    let payload = command.payload;
    match command.envelope.kind {
        ops::PUT => PlainPut::parse_key(payload).is_some_and(is_short),
        ops::UPDATE => GuardedPut::parse(payload).is_some_and(|update| is_evictable(update.put)),
        ops::WRITE => {
            Write::open(payload).is_some_and(|write| write.ops.iter().all(is_evictable_op))
        }
        _ => false,
    }
}

fn is_evictable_op(op: &ArchivedOp) -> bool {
    let is_evictable_step = |step: &ArchivedStep| match step {
        ArchivedStep::Put(put) => is_evictable(put.as_put_ref()),
        _ => true,
    };

    match op {
        ArchivedOp::Put(put) => is_evictable(put.as_put_ref()),
        ArchivedOp::Txn(txn) => txn
            .nodes
            .iter()
            .flat_map(|node| node.then.iter().chain(node.otherwise.iter()))
            .all(is_evictable_step),
        ArchivedOp::Grant(_) => false,
        ArchivedOp::Delete(_) | ArchivedOp::Revoke { .. } | ArchivedOp::Compact { .. } => true,
    }
}

fn is_evictable(put: PutRef<'_>) -> bool {
    put.lease == 0 && is_short(put.key)
}

fn is_short(key: &[u8]) -> bool {
    key.len() <= RealmSpec::SHORT_KEY_MAX
}

/// A `WRITE` has one reply for each of its operations.
fn reply_count(command: &Command<'_>) -> u32 {
    match command.envelope.kind {
        ops::WRITE => Write::open(command.payload).map_or(1, |write| write.ops.len() as u32),
        _ => 1,
    }
}

#[cfg(test)]
mod tests {
    use quorate_tables::Envelope;

    use super::ops::{Op, Put};
    use super::*;

    #[test]
    fn a_lease_or_a_long_key_cannot_be_evicted() {
        let verdicts = [(10, 0), (10, 7), (1000, 0)].map(|(key_len, lease)| {
            let payload =
                Op::Put(Put { key: vec![b'k'; key_len], lease, ..Put::default() }).encode();
            let envelope = Envelope { kind: ops::WRITE, ..Envelope::default() };
            adds_only_evictable(&Command { envelope, payload: &payload })
        });
        assert_eq!(verdicts, [true, false, false]);
    }
}
