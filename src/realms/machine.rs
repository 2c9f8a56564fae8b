//! The combination of all realms. The apply stage drives it, snapshots store it, and replicas compare its digest.

mod parts;

use std::sync::Arc;

use quorate_base::planted::{self, Bug};
use quorate_base::sum::hash128;
use quorate_base::{Index, Nanos};
use quorate_state::snapshot::{Loaded, Part, TRAIL, View};
use quorate_state::table::{KEYS_AHEAD, Table};
use quorate_state::{Command, Envelope, RealmId};

use super::catalog::{self, Catalog};
use super::core::{Admission, Core, Request};
use super::kv::{self, Kv, Picture};
use super::register::Registers;
use super::tree::{self, Tree};
use super::v2::{self, V2};
use super::{Broken, Effects, Flow, Mark, Member, Realm, Stamp, precheck, reply};

/// The newest feature level that this build supports. Raise it whenever a command or its effect on the state changes.
pub const FEATURE: u16 = 4;

/// From this level on, nodes write checkpoints instead of snapshots, and send them to each other.
pub const CHECKPOINT_LEVEL: u16 = 3;

/// The level of release 0.3.1. From this level on, the realms apply stricter limits to commands.
pub const LIMITS_LEVEL: u16 = 4;

/// The newest level that this build advertises.
pub const NEWEST: u16 = if cfg!(feature = "next") { FEATURE_OF_TESTS } else { FEATURE };

/// A level that no release has: tests raise a cluster to it.
pub const FEATURE_OF_TESTS: u16 = FEATURE + 1;

pub struct Machine {
    /// The newest supported feature level. Tests can override it.
    newest: u16,
    core: Core,
    kv: Kv,
    tree: Tree,
    catalog: Catalog,
    v2: V2,
    registers: Registers,
    /// A command is partly applied and continues with the next call.
    running: bool,
    /// The size in bytes to which the state may grow. Not replicated.
    room: u64,
}

/// The result of `Machine::apply`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum Applied {
    /// The reply, if wanted, is in the effects.
    Done,
    /// Call again, as for `Flow::Again`.
    Again,
    /// The command was a duplicate, out of order, or fenced. It has no effect and no reply.
    Dropped(Admission),
}

/// A command that this build cannot apply. The node must stop, because skipping it would make replicas diverge.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Halt {
    #[error(
        "the cluster is at feature level {needed}, this build knows levels up to {newest}; start the newer release on \
         this node again"
    )]
    Feature { needed: u16, newest: u16 },
    #[error(
        "the log holds a command for realm {realm}, kind {kind}, which this build does not know; \
         start a newer release on this node"
    )]
    Unknown { realm: u8, kind: u8 },
}

impl Default for Machine {
    fn default() -> Machine {
        Machine::new()
    }
}

impl Machine {
    pub fn new() -> Machine {
        Machine::with_tree(Tree::default())
    }

    /// The state of a new cluster with the given tree.
    pub fn with_tree(tree: Tree) -> Machine {
        Machine {
            newest: FEATURE,
            core: Core::default(),
            kv: Kv::default(),
            tree,
            catalog: Catalog::default(),
            v2: V2::default(),
            registers: Registers::default(),
            running: false,
            room: u64::MAX,
        }
    }

    /// Copies the node-local settings from the machine that this one replaces.
    pub fn succeed(&mut self, other: &Machine) {
        self.newest = other.newest;
        self.kv.compact_by_itself(other.kv.compacts_by_itself());
        self.tree.reap_every = other.tree.reap_every;
        self.tree.set_members(other.tree.members().to_vec());
        self.set_room(other.room);
    }

    /// The state of a new cluster with the given keys.
    pub fn with_kv(kv: Kv) -> Machine {
        Machine { kv, ..Machine::new() }
    }

    /// The state of a new cluster with the given catalog. All members must support the catalog's feature level.
    pub fn with_catalog(catalog: Catalog) -> Machine {
        let mut machine = Machine { catalog, ..Machine::new() };
        machine.core.raise_level(catalog::LEVEL);
        machine
    }

    /// Overrides the newest supported feature level.
    pub fn set_newest(&mut self, level: u16) {
        self.newest = level;
    }

    /// All realms, in the order used by digests and snapshots.
    fn all(&self) -> [(RealmId, &dyn Realm); 6] {
        [
            (RealmId::Core, &self.core),
            (RealmId::Kv, &self.kv),
            (RealmId::Tree, &self.tree),
            (RealmId::Catalog, &self.catalog),
            (RealmId::V2, &self.v2),
            (RealmId::Register, &self.registers),
        ]
    }

    fn all_mut(&mut self) -> [(RealmId, &mut dyn Realm); 6] {
        [
            (RealmId::Core, &mut self.core),
            (RealmId::Kv, &mut self.kv),
            (RealmId::Tree, &mut self.tree),
            (RealmId::Catalog, &mut self.catalog),
            (RealmId::V2, &mut self.v2),
            (RealmId::Register, &mut self.registers),
        ]
    }

    /// The realms that exist at the current feature level. Older builds could not load a snapshot that contains others.
    fn agreed(&mut self) -> impl Iterator<Item = (RealmId, &mut dyn Realm)> {
        let level = self.core.level();
        let since = |id| match id {
            RealmId::Catalog => catalog::LEVEL,
            RealmId::V2 => v2::LEVEL,
            _ => 0,
        };
        self.all_mut().into_iter().filter(move |(id, _)| level >= since(*id))
    }

    fn realm(&self, byte: u8) -> Option<&dyn Realm> {
        Some(match RealmId::from_byte(byte)? {
            RealmId::Core => &self.core,
            RealmId::Kv => &self.kv,
            RealmId::Tree => &self.tree,
            RealmId::Catalog => &self.catalog,
            RealmId::V2 => &self.v2,
            RealmId::Register => &self.registers,
        })
    }

    fn realm_mut(&mut self, byte: u8) -> Option<&mut dyn Realm> {
        Some(match RealmId::from_byte(byte)? {
            RealmId::Core => &mut self.core,
            RealmId::Kv => &mut self.kv,
            RealmId::Tree => &mut self.tree,
            RealmId::Catalog => &mut self.catalog,
            RealmId::V2 => &mut self.v2,
            RealmId::Register => &mut self.registers,
        })
    }

    pub fn core(&self) -> &Core {
        &self.core
    }

    pub fn kv(&self) -> &Kv {
        &self.kv
    }

    pub fn kv_mut(&mut self) -> &mut Kv {
        &mut self.kv
    }

    /// Sets how often the leader scans for expired container and TTL znodes.
    pub fn reap_every(&mut self, span: Nanos) {
        self.tree.reap_every = span;
    }

    /// Applies one command of the log, unless its origin's sequence number or its session's request number shows a duplicate.
    /// `waits` means that a client of this node needs the reply. It never affects replicated state.
    pub fn apply(
        &mut self,
        at: &Stamp,
        command: &Command<'_>,
        waits: bool,
        effects: &mut Effects,
    ) -> Result<Applied, Halt> {
        let Envelope { realm, kind, feature, session, request, origin, sequence, .. } = command.envelope;
        // Only the `kv` realm uses the core realm's exactly-once sessions.
        let exact = realm == RealmId::Kv as u8 && session != 0 && request != 0;
        if !self.running {
            // The result of an exactly-once request is replicated state, so every replica must compute it.
            effects.begin(waits || exact && !planted::is(Bug::ResultByWaiter));
            if feature > self.newest {
                return Err(Halt::Feature { needed: feature, newest: self.newest });
            }
            if !self.realm(realm).is_some_and(|found| found.knows(kind)) {
                return Err(Halt::Unknown { realm, kind });
            }
            let admission = self.core.admit(origin, sequence);
            if admission != Admission::Fresh && !planted::is(Bug::ApplyTwice) {
                return Ok(Applied::Dropped(admission));
            }
            if exact {
                match self.core.request(session, request, at.ticks) {
                    Request::New => {}
                    Request::Answered(result) => {
                        effects.reply.extend_from_slice(result);
                        return Ok(Applied::Done);
                    }
                    Request::Refused(status) => {
                        reply::bare(&mut effects.reply, status, 0);
                        return Ok(Applied::Done);
                    }
                }
            }
        }
        let level = if planted::is(Bug::ApplyOwnLevel) { self.newest } else { self.core.level() };
        let at = &Stamp { level, ..*at };
        let Some(found) = self.realm_mut(realm) else { return Err(Halt::Unknown { realm, kind }) };
        if command.envelope.refused > 0 {
            found.refuse(command, effects);
        } else {
            self.running = found.apply(at, command, effects) == Flow::Again;
        }
        if self.running {
            return Ok(Applied::Again);
        }
        if exact {
            self.core.answer(session, request, &effects.reply);
        }
        Ok(Applied::Done)
    }

    /// Prefetches records for the first commands in `body`. Returns the number of bytes that it has covered.
    pub fn foresee(&mut self, body: &[u8]) -> usize {
        let (mut payloads, mut count) = ([&[][..]; KEYS_AHEAD], 0);
        let mut rest = body;
        let mut kind = None;
        while count < KEYS_AHEAD {
            let mut ahead = rest;
            let Some(command) = Command::take(&mut ahead) else { break };
            let its = (command.envelope.realm, command.envelope.kind);
            if its != *kind.get_or_insert(its) {
                break;
            }
            payloads[count] = command.payload;
            count += 1;
            rest = ahead;
        }
        if let Some((realm, kind)) = kind
            && count > 1
            && let Some(found) = self.realm_mut(realm)
        {
            found.foresee(kind, &payloads[..count]);
        }
        body.len() - rest.len()
    }

    /// Called after the last command of a batch.
    pub fn end_batch(&mut self) {
        self.core.end_batch();
    }

    /// Prefetches records for these queries.
    pub fn foresee_reads(&mut self, realm: u8, queries: &[&[u8]]) {
        if let Some(found) = self.realm_mut(realm) {
            found.foresee_reads(queries);
        }
    }

    /// Checks a user's permission for a query. Call this before `read`.
    pub fn may_ask(
        &self,
        realm: u8,
        user: u32,
        query: &[u8],
        visited: &mut usize,
    ) -> Result<(), reply::Status> {
        if realm == RealmId::Kv as u8 { self.kv.may_ask(user, query, visited) } else { Ok(()) }
    }

    /// See `Kv::bounces`. Call this after `may_ask`.
    pub fn bounces(&self, realm: u8, user: u32, is_linear: bool, query: &[u8], out: &mut Vec<u8>) -> bool {
        realm == RealmId::Kv as u8 && self.kv.bounces(user, is_linear, query, out)
    }

    /// A picture of the keys, if the query requests one.
    pub fn picture(&self, realm: u8, query: &[u8]) -> Option<Arc<Picture>> {
        let wanted = realm == RealmId::Kv as u8 && kv::ops::strip_picture(query).is_some();
        wanted.then(|| self.kv.picture())
    }

    /// A picture of the tree, on which a long query can run while commands continue.
    pub fn tree_picture(&self, realm: u8, query: &[u8], visits: usize) -> Option<Arc<tree::Picture>> {
        if realm == RealmId::Tree as u8 { self.tree.picture(query, visits) } else { None }
    }

    /// A picture of the catalog, which the door reads directly.
    pub fn catalog(&self, query: &[u8]) -> Arc<catalog::State> {
        self.catalog.view(query)
    }

    /// Answers a query. An unknown realm gets a refusal.
    pub fn read(&self, realm: u8, query: &[u8], out: &mut Vec<u8>) {
        match self.realm(realm) {
            _ if let Some(command) = precheck::open_query(realm, query) => {
                self.precheck(&command, &mut Mark::default(), out);
            }
            Some(found) => found.read(query, out),
            None => reply::bare(out, reply::Status::Malformed, 0),
        }
    }

    /// Answers as much of a query as the budget allows. See `Realm::read_on`.
    pub fn read_on(&self, realm: u8, query: &[u8], mark: &mut Mark, out: &mut Vec<u8>) -> Flow {
        match self.realm(realm) {
            _ if let Some(command) = precheck::open_query(realm, query) => {
                self.precheck(&command, mark, out);
                Flow::Done
            }
            Some(found) => found.read_on(query, mark, out),
            None => {
                reply::bare(out, reply::Status::Malformed, 0);
                Flow::Done
            }
        }
    }

    /// Whether queries must wait for a partly applied command.
    pub fn is_torn(&self) -> bool {
        self.running && (self.tree.is_torn() || self.v2.is_torn())
    }

    /// A hash of all realms. It is equal on all replicas at the same index.
    pub fn digest(&mut self) -> u128 {
        let mut joint = Vec::new();
        for (id, realm) in self.agreed() {
            realm.settle();
            for (at, table) in realm.tables().iter().enumerate() {
                joint.extend_from_slice(&[id as u8, at as u8]);
                joint.extend_from_slice(&table.digest().to_le_bytes());
            }
            if let Some(trail) = realm.trail() {
                joint.extend_from_slice(&[id as u8, TRAIL]);
                joint.extend_from_slice(&trail.digest().to_le_bytes());
            }
        }
        hash128(&joint)
    }

    /// Takes a copy-on-write view of all state for a snapshot at `index`. Commands can continue at once.
    pub fn freeze(&mut self, index: Index) -> View {
        let mut parts = Vec::new();
        for (id, realm) in self.agreed() {
            realm.settle();
            for (at, table) in realm.tables().iter().enumerate() {
                parts.push((id as u8, at as u8, table.freeze().into()));
            }
            if let Some(trail) = realm.trail() {
                parts.push((id as u8, TRAIL, Part::Trail(trail.freeze())));
            }
        }
        View::new(index, parts)
    }

    /// Pages that commands have copied because a frozen view held them, over all realms.
    pub fn copied(&self) -> u64 {
        self.all().iter().flat_map(|(_, realm)| realm.tables()).map(Table::copied).sum()
    }

    /// Records and their bytes, over all realms.
    pub fn size(&self) -> (u64, u64) {
        let realms = self.all();
        let tables = realms.iter().flat_map(|(_, realm)| realm.tables()).map(|t| (t.len(), t.bytes()));
        let trails = realms.iter().filter_map(|(_, realm)| realm.trail()).map(|t| (t.len(), t.bytes()));
        tables.chain(trails).fold((0, 0), |sum, part| (sum.0 + part.0, sum.1 + part.1))
    }

    /// Estimates the size of a snapshot. Also limits the `kv` history to the space that the rest of the state leaves.
    pub fn weigh(&mut self) -> u64 {
        let (records, bytes) = self.size();
        let all = bytes + 8 * records + bytes / 64;
        let rest = all - self.kv.history_bytes().0.min(all);
        self.kv.set_history_room(self.room.saturating_sub(rest));
        all
    }

    /// Leader only: sets the state size for which a majority has disk space.
    pub fn set_room(&mut self, bytes: u64) {
        self.room = bytes;
        self.weigh();
    }

    /// Replaces all state with a snapshot's parts, given as (realm, table number, contents). Missing parts are empty.
    pub fn install(&mut self, parts: Vec<(u8, u8, Loaded)>) -> Result<(), Broken> {
        let mut fresh = Machine::new();
        for (realm, at, part) in parts {
            let found = fresh.realm_mut(realm);
            let placed = found.and_then(|found| match part {
                Loaded::Table(table) => {
                    found.tables_mut().get_mut(usize::from(at)).map(|place| *place = table)
                }
                Loaded::Trail(trail) => found.trail_mut().map(|place| *place = trail),
            });
            if placed.is_none() {
                let what = format!("it has a table {at} of realm {realm}, which this build does not know");
                return Err(Broken { realm: "machine", what });
            }
        }
        for (_, realm) in fresh.all_mut() {
            realm.rebuild()?;
        }
        *self = fresh;
        Ok(())
    }

    /// Sets the cluster's members, which the leader publishes in `/zookeeper/config`.
    pub fn set_members(&mut self, members: Vec<Member>) {
        self.tree.set_members(members);
    }

    pub fn members(&self) -> &[Member] {
        self.tree.members()
    }

    pub fn tree(&self) -> &Tree {
        &self.tree
    }

    /// Leader only: see `Realm::touch`.
    pub fn touch(&mut self, realm: u8, id: u64, now: Nanos) -> bool {
        self.realm_mut(realm).is_some_and(|found| found.touch(id, now))
    }

    /// Leader only: see `Realm::lead`.
    pub fn lead(&mut self, now: Nanos) {
        for (_, realm) in self.all_mut() {
            realm.lead(now);
        }
    }

    /// Leader only: appends up to `limit` due commands with their envelopes. Returns their number.
    pub fn due(&mut self, now: Nanos, limit: usize, out: &mut Vec<u8>) -> usize {
        let mut count = 0;
        let mut found = Vec::new();
        let level = self.core.level();
        self.kv.level = level;
        for (id, realm) in self.all_mut() {
            realm.due(now, limit - count, &mut found);
            for (kind, payload) in found.drain(..) {
                // Release 0.2.0 would deny this principal, so its members would not compact with the others.
                let principal =
                    if id == RealmId::Kv && level >= CHECKPOINT_LEVEL { kv::ops::ITSELF } else { 0 };
                Envelope { realm: id as u8, kind, principal, ..Envelope::default() }.write(&payload, out);
                count += 1;
            }
        }
        count
    }

    pub fn next_due(&self) -> Nanos {
        self.all().into_iter().map(|(_, realm)| realm.next_due()).min().unwrap_or(Nanos::MAX)
    }
}

#[cfg(test)]
mod tests;
