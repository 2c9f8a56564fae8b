//! The state of lock and election calls, and the keys that they create.
//!
//! A client may disconnect before its key is written, so the outcome of that write goes to the door and not to the session. The
//! door continues the call, or deletes the key if the call has ended. It deletes only a key that the call created, and uses the
//! caller's permissions.

use quorate_base::ConnId;
use quorate_door::{Consistency, Cx};
use quorate_realms::kv::ops::{self, Compare, CompareOp, Node, Op, Put, RangeParams, Step, Target, Txn, flag};
use quorate_state::RealmId;

/// The state of a call to the Lock or Election service. The name comes from ZooKeeper, which calls locks and elections recipes.
#[derive(Debug, Default)]
pub struct Recipe {
    pub name: Vec<u8>,
    pub lease: u64,
    pub value: Vec<u8>,
    /// The caller's key.
    pub key: Vec<u8>,
    /// The create revision of `key`, or 0 while it is unknown.
    pub create_revision: u64,
    /// Whether this call created the key, and so must delete it on failure.
    pub is_creator: bool,
    pub step: RecipeStep,
    /// The number (see `WatchTable`) of the watch on which the call waits, or 0 if the call has no watch.
    pub watch_number: u64,
    /// The create revision and the key of the newest contender that is older than the caller, among the keys read so far.
    pub predecessor: Option<(u64, Vec<u8>)>,
    pub has_found_own_key: bool,
    /// The leader's key and mod revision in the last response of an `Observe` call.
    pub last_sent_leader: (Vec<u8>, u64),
    pub leader_scan: Option<LeaderScan>,
}

/// A search for the leader of an election whose candidates do not fit into one reply of the realm.
#[derive(Debug, Default)]
pub struct LeaderScan {
    /// The store's revision when the first page of candidates was read.
    pub revision: u64,
    /// The encoded record of the oldest candidate so far.
    pub oldest: Vec<u8>,
    /// Whether a candidate's key has changed since the first page was read. An `Observe` call must then scan again.
    pub is_stale: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RecipeStep {
    #[default]
    GrantingLease,
    CreatingKey,
    Reading,
    Waiting,
}

/// Builds a transaction that runs `then` if the key has the given create revision, and `otherwise` if not. A create revision of 0
/// means that the key is absent.
pub(crate) fn txn_if_created_at(key: &[u8], create_revision: u64, then: Vec<Step>, otherwise: Vec<Step>) -> Op {
    let (op, target) = (CompareOp::Equal, Target::Create(create_revision));
    let compares = vec![Compare { key: key.to_vec(), end: Vec::new(), op, target }];
    Op::Txn(Txn { nodes: vec![Node { compares, then, otherwise }] })
}

/// The key range of all contenders for a lock or election.
pub fn prefix_range(name: &[u8]) -> (Vec<u8>, Vec<u8>) {
    ([name, b"/"].concat(), [name, b"0"].concat())
}

impl Recipe {
    pub fn put_step(&self) -> Step {
        Step::Put(Put { key: self.key.clone(), value: self.value.clone(), lease: self.lease, flags: 0 })
    }

    /// Whether the write of the caller's key is pending.
    pub fn is_creating_key(&self) -> bool {
        self.step == RecipeStep::CreatingKey
    }
}

/// Reads the contenders' keys that are no newer than the caller's key, or all of them if the caller has no key. `start_key`
/// continues a partial read. After a watch event a local read suffices, because the local state has produced the event.
pub fn read_contenders(
    cx: &mut Cx<'_>,
    stream: u32,
    recipe: &Recipe,
    consistency: Consistency,
    start_key: Option<&[u8]>,
) {
    let (key, end) = prefix_range(&recipe.name);
    let flags = if recipe.create_revision > 0 { flag::KEYS_ONLY } else { 0 };
    let params = RangeParams { max_create: recipe.create_revision, flags, ..RangeParams::default() };
    cx.read(RealmId::Kv, consistency, u64::from(stream), |out| {
        ops::write_range(out, start_key.unwrap_or(&key), &end, &params);
    });
}

/// A pending write that creates the key of a lock or election call.
#[derive(Debug)]
pub struct PendingKey {
    pub conn: ConnId,
    pub stream: u32,
    pub user: u32,
    pub key: Vec<u8>,
}

/// A key that was created by a call that has failed or was cancelled.
#[derive(Debug)]
pub struct OrphanedKey {
    pub key: Vec<u8>,
    /// The key is deleted only if it still has this create revision, because another call may have recreated it.
    pub create_revision: u64,
    pub user: u32,
}
