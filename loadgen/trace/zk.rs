//! ZooKeeper's requests.

mod client;
mod observer;
pub(crate) mod state;
mod wire;

pub(crate) use client::ZkClient;
pub(crate) use observer::ZkObserver;
use serde::{Deserialize, Serialize};
use wire::{Input, Stat};
pub use wire::{put_bytes, put_i32};

use crate::client::Reply;
use crate::mask::Names;
use crate::record::{Access, AccessKind, Class, Field, Name, Response, Value, Version};

const NO_NODE: i32 = -101;
const NO_AUTH: i32 = -102;
const NODE_EXISTS: i32 = -110;
const NOT_EMPTY: i32 = -111;
const SESSION_EXPIRED: i32 = -112;
/// The error of the operations in a multi after the one that has failed.
const ROLLED_BACK: i32 = -2;

pub(crate) fn is_failure(code: i32) -> bool {
    const BAD_ARGUMENTS: i32 = -8;
    code != BAD_ARGUMENTS && matches!(code, -100..0 | NO_AUTH | -119..=SESSION_EXPIRED | ..=-122)
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Opens a session, or resumes one.
    Connect {
        timeout_ms: i32,
        session: Option<Name>,
    },
    Single(Op),
    Multi {
        is_read: bool,
        ops: Vec<Op>,
    },
    /// The paths of the watches for data, existence and children, and of the persistent and the
    /// recursive watches.
    SetWatches {
        zxid: u64,
        paths: [Vec<Name>; 5],
    },
    Ping,
    Close,
}

/// ACLs are not recorded, because they contain names and hashes of passwords.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Op {
    kind: OpKind,
    path: Name,
    /// The size of the data, or `None` for null.
    data_len: Option<u32>,
    /// The expected version, the flags of a create, or the kind of a watch.
    number: i32,
    ttl_ms: i64,
}

/// The discriminants are the opcodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum OpKind {
    Create = 1,
    Delete = 2,
    Exists = 3,
    GetData = 4,
    SetData = 5,
    GetAcl = 6,
    SetAcl = 7,
    GetChildren = 8,
    Sync = 9,
    GetChildren2 = 12,
    Check = 13,
    Create2 = 15,
    CheckWatches = 17,
    RemoveWatches = 18,
    CreateContainer = 19,
    CreateTtl = 21,
    GetEphemerals = 103,
    CountChildren = 104,
    AddWatch = 106,
}

/// The fields that follow the path in a request.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Layout {
    Nothing,
    WatchFlag,
    WatchKind,
    Version,
    DataAndVersion,
    AclAndVersion,
    Create,
}

const OPS: [(OpKind, &str, Layout); 19] = [
    (OpKind::Create, "create", Layout::Create),
    (OpKind::Delete, "delete", Layout::Version),
    (OpKind::Exists, "exists", Layout::WatchFlag),
    (OpKind::GetData, "get-data", Layout::WatchFlag),
    (OpKind::SetData, "set-data", Layout::DataAndVersion),
    (OpKind::GetAcl, "get-acl", Layout::Nothing),
    (OpKind::SetAcl, "set-acl", Layout::AclAndVersion),
    (OpKind::GetChildren, "get-children", Layout::WatchFlag),
    (OpKind::Sync, "sync", Layout::Nothing),
    (OpKind::GetChildren2, "get-children", Layout::WatchFlag),
    (OpKind::Check, "check", Layout::Version),
    (OpKind::Create2, "create", Layout::Create),
    (OpKind::CheckWatches, "check-watches", Layout::WatchKind),
    (OpKind::RemoveWatches, "remove-watches", Layout::WatchKind),
    (OpKind::CreateContainer, "create", Layout::Create),
    (OpKind::CreateTtl, "create", Layout::Create),
    (OpKind::GetEphemerals, "get-ephemerals", Layout::Nothing),
    (OpKind::CountChildren, "count-children", Layout::Nothing),
    (OpKind::AddWatch, "add-watch", Layout::WatchKind),
];

impl OpKind {
    fn from_opcode(opcode: i32) -> Option<OpKind> {
        OPS.iter().map(|row| row.0).find(|kind| *kind as i32 == opcode)
    }

    fn row(self) -> &'static (OpKind, &'static str, Layout) {
        OPS.iter().find(|row| row.0 == self).expect("the table has each kind")
    }

    fn layout(self) -> Layout {
        self.row().2
    }
}

impl Op {
    fn new(kind: OpKind, path: Name) -> Op {
        Op { kind, path, data_len: None, number: 0, ttl_ms: 0 }
    }

    fn value(&self) -> Option<Value> {
        self.data_len.map(|len| Value { len, tag: 0 })
    }

    fn is_sequential(&self) -> bool {
        self.kind.layout() == Layout::Create && matches!(self.number, 2 | 3 | 6)
    }

    fn class(&self) -> Class {
        match self.kind.layout() {
            Layout::Nothing | Layout::WatchFlag | Layout::WatchKind => Class::Read,
            Layout::Create if self.is_sequential() => Class::Write,
            Layout::Create => Class::ConditionalWrite,
            Layout::Version | Layout::DataAndVersion if self.number >= 0 => Class::ConditionalWrite,
            Layout::Version | Layout::DataAndVersion | Layout::AclAndVersion => Class::Write,
        }
    }

    fn add_accesses<'a>(&'a self, accesses: &mut Vec<Access<'a>>) {
        let path = &self.path[..];
        let kind = match self.kind {
            _ if self.is_sequential() => AccessKind::Append(self.value()),
            OpKind::GetChildren | OpKind::GetChildren2 | OpKind::CountChildren => AccessKind::List,
            OpKind::Sync | OpKind::GetEphemerals => return,
            OpKind::AddWatch => AccessKind::Watch,
            OpKind::Check => AccessKind::Read,
            _ if self.class() == Class::Read => AccessKind::Read,
            _ => AccessKind::Write(self.value()),
        };
        accesses.push(Access::key(kind, path));

        match self.kind.layout() {
            Layout::WatchFlag if self.number != 0 => {
                accesses.push(Access::key(AccessKind::Watch, path));
            }
            _ if self.kind == OpKind::AddWatch => {
                accesses.push(Access::other(AccessKind::WatchBelow, path));
            }
            Layout::Create => {
                let parent_len = path.iter().rposition(|&byte| byte == b'/').unwrap_or(0);
                accesses.push(Access::other(AccessKind::Needs, &path[..parent_len]));
                accesses.push(Access::AFTER_SESSION_ENDS);
            }
            _ if self.kind == OpKind::Delete => {
                accesses.push(Access::other(AccessKind::List, path))
            }
            _ => {}
        }
    }

    /// Reads the result of this operation, which has succeeded. `opcode` is that of the result.
    fn interpret(
        &self,
        opcode: i32,
        input: &mut Input<'_>,
        names: &dyn Names,
        response: &mut Response,
    ) -> Option<()> {
        let version = match self.kind {
            OpKind::SetData => Stat::take(input)?.version,
            _ if self.kind.layout() == Layout::Create => {
                let path = input.bytes()?.unwrap_or_default();
                if opcode != OpKind::Create as i32 {
                    Stat::take(input)?;
                }
                if self.is_sequential() {
                    response.assigned.push(names.key(path));
                    return Some(());
                }
                0
            }
            _ => return Some(()),
        };

        response.versions.push(counter(self.path.clone(), response.revision, version));
        Some(())
    }
}

fn counter(name: Name, zxid: u64, version: i32) -> Version {
    Version { name, field: Field::Counter, order: zxid, number: version.max(0) as u64 }
}

impl Request {
    fn ops(&self) -> &[Op] {
        match self {
            Request::Single(op) => std::slice::from_ref(op),
            Request::Multi { ops, .. } => ops,
            _ => &[],
        }
    }

    pub(crate) fn kind(&self) -> (&'static str, Class) {
        let is_conditional = |op: &Op| op.class() == Class::ConditionalWrite;
        match self {
            Request::Connect { .. } => ("connect", Class::Write),
            Request::Single(op) => (op.kind.row().1, op.class()),
            Request::Multi { is_read: true, .. } => ("multi-read", Class::Read),
            Request::Multi { ops, .. } if ops.iter().any(is_conditional) => {
                ("multi", Class::ConditionalWrite)
            }
            Request::Multi { .. } => ("multi", Class::Write),
            Request::SetWatches { .. } => ("set-watches", Class::Read),
            Request::Ping => ("ping", Class::Read),
            Request::Close => ("close-session", Class::Write),
        }
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = Value> {
        self.ops().iter().filter_map(Op::value)
    }

    pub(crate) fn add_accesses<'a>(&'a self, accesses: &mut Vec<Access<'a>>) {
        match self {
            Request::Connect { session: Some(session), .. } => {
                accesses.push(Access::other(AccessKind::Needs, session));
            }
            Request::SetWatches { paths, .. } => {
                let paths = paths.iter().flatten();
                accesses.extend(paths.map(|path| Access::key(AccessKind::Watch, path)));
            }
            Request::Close => accesses.push(Access::ENDS_SESSION),
            _ => self.ops().iter().for_each(|op| op.add_accesses(accesses)),
        }
    }

    pub(crate) fn interpret(&self, reply: &Reply, names: &dyn Names, response: &mut Response) {
        if reply.code != 0 {
            return;
        }

        let input = &mut Input(&reply.body);
        match self {
            // The body has the session's id and its password.
            Request::Connect { .. } => response.assigned.push(names.session(&reply.body)),
            Request::Single(op) if op.class() != Class::Read => {
                response.revision = reply.index;
                op.interpret(op.kind as i32, input, names, response);
            }
            Request::Multi { is_read: false, ops } => {
                response.revision = reply.index;
                interpret_multi(ops, input, names, response);
            }
            _ => {}
        }
    }
}

/// The outcome of a failed multi is the error of the operation that has failed.
fn interpret_multi(
    ops: &[Op],
    input: &mut Input<'_>,
    names: &dyn Names,
    response: &mut Response,
) -> Option<()> {
    for op in ops {
        match input.multi_header()?? {
            wire::ERROR_RESULT => match input.i32()? {
                0 | ROLLED_BACK => {}
                code => response.outcome.code = code,
            },
            opcode => op.interpret(opcode, input, names, response)?,
        }
    }
    Some(())
}
