//! Rejects writes before they are logged. A rejection entry replaces the command in the log. The
//! entry keeps the command's envelope, marked as rejected, and omits the payload. Sequence numbers
//! therefore stay consecutive, and all replicas reject the same commands. A door only has to
//! translate the error.
//!
//! An edge rejects a command that is too large for a batch. The leader rejects commands that add
//! data unless a majority of the nodes has disk space for a larger state. A node replaces its own
//! clients' writes when they have waited too long for a leader.

use quorate_tables::{Command, Envelope, RealmId};

use super::loss::Loss;
use super::{Status, catalog, core, kv, register, tree, v2};

/// The payload of the rejection entry for an oversized command. The entry for a full disk has an
/// empty payload.
const TOO_LARGE: &[u8] = &[1];
/// The payload of the rejection entry for a command that needs lost keys.
const LOST: &[u8] = &[2];
/// The payload of the rejection entry for an expired command.
const EXPIRED: &[u8] = &[3];

/// The error that a rejection entry reports to the client.
pub fn status(rejection: &Command<'_>) -> Status {
    match rejection.payload {
        TOO_LARGE => Status::TooLarge,
        LOST => Status::Lost,
        _ => Status::DiskFull,
    }
}

/// Appends the rejection entry for a command that is too large for a batch.
#[cold]
pub fn write_too_large(envelope: Envelope, out: &mut Vec<u8>) {
    Envelope { rejected_replies: 1, ..envelope }.write(TOO_LARGE, out);
}

/// The number of error replies that rejecting this command must produce, or 0 if the command adds
/// no data and is never rejected.
fn rejection_count(command: &Command<'_>) -> u32 {
    let kind = command.envelope.kind;
    match RealmId::from_byte(command.envelope.realm) {
        _ if command.envelope.rejected_replies > 0 => 0,
        Some(RealmId::Kv) if kind == kv::move_state::MOVE => {
            u32::from(kv::move_state::MoveOp::adds_data(command.payload))
        }
        Some(RealmId::Kv) if kind == kv::ops::AUTH => {
            u32::from(kv::ops::AuthOp::adds_data(command.payload))
        }
        Some(RealmId::Kv) => kv::ops::no_space_reply_count(kind, command.payload),
        Some(RealmId::Tree) => u32::from(tree::ops::adds_data(kind, command.payload)),
        Some(RealmId::Catalog) => catalog::ops::no_space_reply_count(kind, command.payload),
        Some(RealmId::V2) => u32::from(v2::ops::adds_data(kind, command.payload)),
        Some(RealmId::Register) => u32::from(register::adds_data(kind)),
        _ => 0,
    }
}

/// Replaces each command that adds data with a rejection entry. Returns `None` if no command adds
/// data.
pub fn reject_growing_commands(commands: &[u8]) -> Option<Vec<u8>> {
    replace_commands(commands, &[], rejection_count)
}

/// Replaces each command that needs lost keys with a rejection entry. Returns `None` if there is no
/// such command. Members below `STORAGE_LEVEL` do not know the error, so it then reads as a full
/// disk.
pub fn reject_blocked_commands(commands: &[u8], losses: &[Loss], level: u16) -> Option<Vec<u8>> {
    replace_commands(
        commands,
        if level >= crate::level::STORAGE_LEVEL { LOST } else { &[] },
        |command| {
            let is_kv_write = (command.envelope.realm, command.envelope.kind)
                == (RealmId::Kv as u8, kv::ops::WRITE);
            let write = is_kv_write.then(|| kv::ops::Write::open(command.payload)).flatten();
            u32::from(losses.iter().any(|loss| loss.blocks(command)))
                * write.map_or(1, |write| write.ops.len() as u32)
        },
    )
}

/// Whether a node may drop this command when it is old. Such a command could overwrite what its
/// client has since written through another member.
///
/// The writes of a ZooKeeper session must take effect without gaps, and the tree itself rejects
/// them once the session has moved. The commands that a node issues for its own purposes are not
/// repeated, so they must not expire either.
fn can_expire(envelope: &Envelope) -> bool {
    match RealmId::from_byte(envelope.realm) {
        Some(RealmId::Kv) => {
            matches!(envelope.kind, kv::ops::WRITE | kv::ops::PUT | kv::ops::UPDATE | kv::ops::AUTH)
        }
        Some(RealmId::Catalog) => envelope.kind == catalog::ops::WRITE,
        Some(RealmId::V2) => envelope.kind == v2::ops::kind::CHANGE,
        Some(RealmId::Register) => true,
        Some(RealmId::Core | RealmId::Tree) | None => false,
    }
}

/// Replaces each command that can expire with an entry that only advances the origin's sequence
/// number.
///
/// The entry names no session, so a retry of the request at another member still executes. It is a
/// rejected command of the `core` realm, which has no effect in any release, so it needs no feature
/// level.
pub fn expire_commands(commands: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    for Command { envelope, payload } in Command::decode_all(commands) {
        if !can_expire(&envelope) {
            envelope.write(payload, &mut out);
            continue;
        }
        let entry = Envelope {
            realm: RealmId::Core as u8,
            kind: core::CLOSE_SESSION,
            rejected_replies: 1,
            origin: envelope.origin,
            sequence: envelope.sequence,
            ..Envelope::default()
        };
        entry.write(EXPIRED, &mut out);
    }
    out
}

/// Whether this entry replaces an expired command.
#[inline]
pub fn is_expired(command: &Command<'_>) -> bool {
    command.envelope.rejected_replies > 0 && command.payload == EXPIRED
}

fn replace_commands(
    commands: &[u8],
    reason: &[u8],
    rejection_count: impl Fn(&Command<'_>) -> u32,
) -> Option<Vec<u8>> {
    if Command::decode_all(commands).all(|command| rejection_count(&command) == 0) {
        return None;
    }
    let mut out = Vec::with_capacity(commands.len());
    let mut rest = commands;
    let mut offset = 0;
    while let Some(command) = Command::decode(&mut rest) {
        let end = commands.len() - rest.len();
        match rejection_count(&command) {
            0 => out.extend_from_slice(&commands[offset..end]),
            rejected_replies => {
                Envelope { rejected_replies, ..command.envelope }.write(reason, &mut out)
            }
        }
        offset = end;
    }
    Some(out)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::ops::{Delete, Grant, Node, Op, Put, Step, Txn, WRITE, Write};
    use crate::machine::{ApplyResult, Machine};
    use crate::reply::Reply;
    use crate::{ApplyContext, Effects};

    fn put(key: &[u8]) -> Op {
        Op::Put(Put { key: key.to_vec(), value: vec![1; 40], ..Put::default() })
    }

    fn write(ops: Vec<Op>, sequence: u64) -> Vec<u8> {
        let mut out = Vec::new();
        let origin = quorate_base::Origin(1);
        let envelope = Envelope {
            realm: RealmId::Kv as u8,
            kind: WRITE,
            origin,
            sequence,
            ..Envelope::default()
        };
        envelope.write(&Write { ops }.encode(), &mut out);
        out
    }

    #[test]
    fn commands_that_add_data_are_recognized() {
        let delete = || Op::Delete(Delete { key: b"a".into(), ..Delete::default() });
        let txn =
            |step| Op::Txn(Txn { nodes: vec![Node { otherwise: vec![step], ..Node::default() }] });
        let Op::Put(inner_put) = put(b"a") else { unreachable!() };
        let Op::Delete(deletion) = delete() else { unreachable!() };
        for (ops, count) in [
            (vec![put(b"a")], 1),
            (vec![delete(), put(b"a")], 2),
            (vec![Op::Grant(Grant::default())], 1),
            (vec![txn(Step::Put(inner_put))], 1),
            (vec![txn(Step::Delete(deletion))], 0),
            (vec![delete(), Op::Compact { revision: 1 }, Op::Revoke { lease: 1 }], 0),
        ] {
            let commands = write(ops, 1);
            let actual = reject_growing_commands(&commands).map_or(0, |rewritten| {
                Command::decode_all(&rewritten).next().unwrap().envelope.rejected_replies
            });
            assert_eq!(actual, count);
        }
    }

    #[test]
    fn an_expired_command_has_no_effect_and_leaves_no_gap() {
        let mut machine = Machine::new();
        let mut effects = Effects::default();
        let commands =
            [expire_commands(&write(vec![put(b"a")], 1)), write(vec![put(b"b")], 2)].concat();

        for (command, revision) in Command::decode_all(&commands).zip([1, 2]) {
            let result = machine.apply(&ApplyContext::default(), &command, true, &mut effects);
            assert_eq!(result, Ok(ApplyResult::Done));
            assert_eq!(is_expired(&command), revision == 1);
            assert_eq!(machine.kv().revision(), revision);
        }
    }

    /// A rejection entry advances only the origin's sequence number, and produces one reply per
    /// operation.
    #[test]
    fn command_after_a_rejection_is_executed() {
        let mut machine = Machine::new();
        let mut run = |commands: &[u8]| {
            let mut effects = Effects::default();
            let command = Command::decode_all(commands).next().unwrap();
            let result =
                machine.apply(&ApplyContext::default(), &command, true, &mut effects).unwrap();
            assert_eq!(result, ApplyResult::Done);
            let mut rest = &effects.reply[..];
            let statuses: Vec<_> =
                std::iter::from_fn(|| Reply::decode(&mut rest)).map(|reply| reply.status).collect();
            (statuses, machine.kv().revision())
        };
        let rejection = reject_growing_commands(&write(vec![put(b"a"), put(b"b")], 1)).unwrap();
        assert_eq!(run(&rejection), (vec![Status::DiskFull; 2], 1));
        assert_eq!(run(&write(vec![put(b"a")], 2)), (vec![Status::Ok], 2));
    }
}
