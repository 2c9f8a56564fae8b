//! The state of lock and election calls, and the keys that they create.
//!
//! A client may disconnect before its key is written, so the door receives the outcome of that write instead of the session. The
//! door continues the call, or deletes the key if the call has ended. It deletes only a key that the call created, and uses the
//! caller's permissions.

use quorate_base::ConnId;
use quorate_door::{Cx, Level};
use quorate_realms::kv::ops::{self, Bounds, Compare, Delete, Must, Node, Op, Put, Step, Target, Txn, flag};
use quorate_state::RealmId;

use crate::realm::{IGNORED, kv_write, propose};
use crate::state::session::Session;

/// The state of a lock or election call.
#[derive(Debug, Default)]
pub struct Recipe {
    pub name: Vec<u8>,
    pub lease: u64,
    pub value: Vec<u8>,
    /// The caller's key, and its create revision once it is known.
    pub key: Vec<u8>,
    pub created: u64,
    /// Whether this call created the key, and so must delete it on failure.
    pub is_creator: bool,
    pub stage: Stage,
    /// The number of the internal watch, or 0 if there is none.
    pub watch: u64,
    /// The newest key older than the caller's that the current scan has found. `is_there` is set when it finds the caller's key.
    pub older: Option<(u64, Vec<u8>)>,
    pub is_there: bool,
    /// The leader's key and mod revision that were last sent to an observer.
    pub last_sent: (Vec<u8>, u64),
    pub leader_scan: Option<LeaderScan>,
}

/// A search for the leader among candidates that fill more than one page.
#[derive(Debug, Default)]
pub struct LeaderScan {
    /// The revision of the first page.
    pub revision: u64,
    /// The encoded record of the oldest candidate so far.
    pub oldest: Vec<u8>,
    /// A candidate has changed since the first page, so an observer needs another scan.
    pub is_stale: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Stage {
    #[default]
    Granting,
    Entering,
    Reading,
    Waiting,
}

/// A transaction that tests whether the key has the create revision `created`. 0 tests that the key is absent.
pub(crate) fn guarded(key: &[u8], created: u64, then: Vec<Step>, otherwise: Vec<Step>) -> Op {
    let (must_be, target) = (Must::Equal, Target::Create(created));
    let compares = vec![Compare { key: key.to_vec(), end: Vec::new(), must_be, target }];
    Op::Txn(Txn { nodes: vec![Node { compares, then, otherwise }] })
}

/// The range of all keys under a name.
pub fn prefix_range(name: &[u8]) -> (Vec<u8>, Vec<u8>) {
    ([name, b"/"].concat(), [name, b"0"].concat())
}

impl Recipe {
    pub fn put(&self) -> Step {
        Step::Put(Put { key: self.key.clone(), value: self.value.clone(), lease: self.lease, flags: 0 })
    }

    /// Whether the write of the caller's key is pending.
    pub fn waits(&self) -> bool {
        self.stage == Stage::Entering
    }
}

/// Reads the keys under the name that are no newer than the caller's. After a watch event a local read suffices, because the
/// local state produced the event.
pub fn read_contenders(cx: &mut Cx<'_>, stream: u32, recipe: &Recipe, level: Level, from: Option<&[u8]>) {
    let (key, end) = prefix_range(&recipe.name);
    let flags = if recipe.created > 0 { flag::KEYS_ONLY } else { 0 };
    let bounds = Bounds { max_create: recipe.created, flags, ..Bounds::default() };
    cx.read(RealmId::Kv, level, u64::from(stream), |out| {
        ops::write_range(out, from.unwrap_or(&key), &end, &bounds);
    });
}

/// A pending write that creates the key of a lock or election call.
#[derive(Debug)]
pub struct Entry {
    pub conn: ConnId,
    pub stream: u32,
    pub user: u32,
    pub key: Vec<u8>,
}

/// A key that was created by a call that has failed or was cancelled.
#[derive(Debug)]
pub struct Leftover {
    pub key: Vec<u8>,
    /// The create revision: another call may have created the key again.
    pub created: u64,
    pub user: u32,
}

impl Leftover {
    pub fn remove(self, cx: &mut Cx<'_>) {
        let delete = Step::Delete(Delete { key: self.key.clone(), ..Delete::default() });
        let payload = guarded(&self.key, self.created, vec![delete], Vec::new()).encode();
        // The door receives the outcome: a bounced write must be passed on even if the connection has closed.
        cx.write_for_door::<Session>(&kv_write(self.user), IGNORED, |out| out.extend_from_slice(&payload));
    }

    /// Only the planted bug `CleanUpAsServer` calls this.
    pub fn remove_as_server(self, cx: &mut Cx<'_>) {
        cx.user = ops::ITSELF;
        let _ = propose(cx, IGNORED, Op::Delete(Delete { key: self.key, ..Delete::default() }));
    }
}
