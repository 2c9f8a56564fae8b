//! Rejects writes before they are logged. A stub replaces the command: the same envelope, marked as refused, without its payload.
//! Sequence numbers thus stay consecutive, all replicas reject the same commands, and a door only has to translate the error.
//!
//! An edge rejects a command that no batch can hold. The leader rejects commands that add data when no majority of the disks has
//! room for a larger state.

use quorate_state::{Command, Envelope, RealmId};

use super::{Status, catalog, kv, register, tree, v2};

/// The payload of the stub for an oversized command. The stub for a full disk has none.
const TOO_LARGE: &[u8] = &[1];

/// The error for the client of a stub.
pub fn status(stub: &Command<'_>) -> Status {
    if stub.payload == TOO_LARGE { Status::TooLarge } else { Status::DiskFull }
}

/// Appends the stub for a command that no batch can hold.
#[cold]
pub fn too_large(envelope: Envelope, out: &mut Vec<u8>) {
    Envelope { refused: 1, ..envelope }.write(TOO_LARGE, out);
}

/// The number of error replies that a stub for this command must produce. 0 if the command adds no data and is never rejected.
fn answers(command: &Command<'_>) -> u32 {
    let kind = command.envelope.kind;
    match RealmId::from_byte(command.envelope.realm) {
        Some(RealmId::Kv) if kind == kv::source::MOVE => u32::from(kv::source::Move::adds(command.payload)),
        Some(RealmId::Kv) if kind == kv::ops::AUTH => u32::from(kv::ops::Act::adds(command.payload)),
        Some(RealmId::Kv) => kv::ops::adds(kind, command.payload),
        Some(RealmId::Tree) => u32::from(tree::ops::adds(kind, command.payload)),
        Some(RealmId::Catalog) => catalog::ops::adds(kind, command.payload),
        Some(RealmId::V2) => u32::from(v2::ops::adds(kind, command.payload)),
        Some(RealmId::Register) => u32::from(register::adds(kind)),
        _ => 0,
    }
}

/// Replaces each command that adds data with a stub for feature level `level`. Returns `None` if no command adds data.
pub fn stubs(commands: &[u8], level: u16) -> Option<Vec<u8>> {
    if Command::all(commands).all(|command| answers(&command) == 0) {
        return None;
    }
    let mut out = Vec::with_capacity(commands.len());
    let (mut rest, mut at) = (commands, 0);
    while let Some(command) = Command::take(&mut rest) {
        let end = commands.len() - rest.len();
        match answers(&command) {
            0 => out.extend_from_slice(&commands[at..end]),
            refused => {
                let stub = Envelope { refused, ..command.envelope };
                Command::encode(stub, level, &mut out, |_| {}).expect("the payload is empty");
            }
        }
        at = end;
    }
    Some(out)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::ops::{Delete, Grant, Node, Op, Put, Step, Txn, WRITE, Write};
    use crate::machine::{Applied, Machine};
    use crate::reply::Reply;
    use crate::{Effects, Stamp};

    fn put(key: &[u8]) -> Op {
        Op::Put(Put { key: key.to_vec(), value: vec![1; 40], ..Put::default() })
    }

    fn write(ops: Vec<Op>, sequence: u64) -> Vec<u8> {
        let mut out = Vec::new();
        let origin = quorate_base::Origin(1);
        let envelope =
            Envelope { realm: RealmId::Kv as u8, kind: WRITE, origin, sequence, ..Envelope::default() };
        envelope.write(&Write { ops }.encode(), &mut out);
        out
    }

    #[test]
    fn commands_that_add_data_are_recognized() {
        let delete = || Op::Delete(Delete { key: b"a".into(), ..Delete::default() });
        let txn = |step| Op::Txn(Txn { nodes: vec![Node { otherwise: vec![step], ..Node::default() }] });
        let Op::Put(inner) = put(b"a") else { unreachable!() };
        let Op::Delete(gone) = delete() else { unreachable!() };
        for (ops, count) in [
            (vec![put(b"a")], 1),
            (vec![delete(), put(b"a")], 2),
            (vec![Op::Grant(Grant::default())], 1),
            (vec![txn(Step::Put(inner))], 1),
            (vec![txn(Step::Delete(gone))], 0),
            (vec![delete(), Op::Compact { revision: 1 }, Op::Revoke { lease: 1 }], 0),
        ] {
            let commands = write(ops, 1);
            let found =
                stubs(&commands, 0).map_or(0, |stubs| Command::all(&stubs).next().unwrap().envelope.refused);
            assert_eq!(found, count);
        }
    }

    /// A stub advances only the origin's counter, and produces one reply per operation.
    #[test]
    fn a_stub_is_refused_and_the_next_command_executed() {
        let mut machine = Machine::new();
        let mut run = |commands: &[u8]| {
            let mut effects = Effects::default();
            let command = Command::all(commands).next().unwrap();
            let done = machine.apply(&Stamp::default(), &command, true, &mut effects).unwrap();
            assert_eq!(done, Applied::Done);
            let (mut rest, mut said) = (&effects.reply[..], Vec::new());
            while let Some(reply) = Reply::take(&mut rest) {
                said.push(reply.status);
            }
            (said, machine.kv().revision())
        };
        let refused = stubs(&write(vec![put(b"a"), put(b"b")], 1), 0).unwrap();
        assert_eq!(run(&refused), (vec![Status::DiskFull; 2], 1));
        assert_eq!(run(&write(vec![put(b"a")], 2)), (vec![Status::Ok], 2));
    }
}
