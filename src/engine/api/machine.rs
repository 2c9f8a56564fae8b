//! The replicated state machine, which combines all realms. The apply stage runs it, snapshots
//! store it, and replicas compare its digest.

mod loss;
mod parts;

use std::sync::Arc;

use quorate_base::checksum::hash128;
use quorate_base::{Index, Nanos};
use quorate_tables::snapshot::{HISTORY_TABLE, LoadedPart, Part, SnapshotEncoder};
use quorate_tables::table::{PREFETCH_KEYS_MAX, prefetch_lines};
use quorate_tables::{Command, Envelope, RealmId};

use super::catalog::{self, Catalog};
use super::core::{Admission, Core, RequestState};
use super::kv::{self, Kv, ReadView};
pub use super::level::{
    ADVERTISED_LEVEL, FEATURE_LEVEL, LIMITS_LEVEL, LOCKS_LEVEL, OLDEST_LEVEL, STORAGE_LEVEL,
    TEST_FEATURE_LEVEL,
};
use super::register::Registers;
use super::tree::{self, Tree};
use super::v2::V2;
use super::{
    ApplyContext, Effects, InconsistentState, Member, Progress, QueryBudget, Realm, precheck, reply,
};

pub struct Machine {
    /// The newest supported feature level. Tests can override it.
    max_level: u16,
    core: Core,
    kv: Kv,
    tree: Tree,
    catalog: Catalog,
    v2: V2,
    registers: Registers,
    /// Whether a command is partly applied, so that the next call of `apply` continues it.
    is_mid_command: bool,
    /// The size in bytes to which the state may grow. Not replicated.
    size_limit_bytes: u64,
}

/// The result of `Machine::apply`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum ApplyResult {
    /// The command is complete. Its reply, if needed, is in `Effects`.
    Done,
    /// The command needs another turn. Call `apply` again with the same command.
    Pending,
    /// The command was a duplicate, was out of order, or came from an earlier boot of its node. A
    /// dropped command has no effect and no reply.
    Dropped(Admission),
}

/// A command that this build cannot apply. The node must stop, because skipping it would make
/// replicas diverge.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HaltError {
    #[error(
        "the cluster is at feature level {needed}, this build knows levels up to {max_level}; \
         start the newer release on this node again"
    )]
    UnsupportedLevel { needed: u16, max_level: u16 },
    #[error(
        "the log holds a command for realm {realm}, kind {kind}, which this build does not know; \
         start a newer release on this node"
    )]
    UnknownCommand { realm: u8, kind: u8 },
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

    /// Creates the state of a new cluster that starts with the given tree.
    pub fn with_tree(tree: Tree) -> Machine {
        Machine {
            max_level: FEATURE_LEVEL,
            core: Core::default(),
            kv: Kv::default(),
            tree,
            catalog: Catalog::default(),
            v2: V2::default(),
            registers: Registers::default(),
            is_mid_command: false,
            size_limit_bytes: u64::MAX,
        }
    }

    /// Copies the node-local settings from `other`, the machine that is being replaced.
    pub fn inherit_settings(&mut self, other: &Machine) {
        self.max_level = other.max_level;
        self.kv.set_auto_compact_limit(other.kv.auto_compact_limit());
        self.kv.page_sizes = other.kv.page_sizes;
        self.tree.reap_interval = other.tree.reap_interval;
        self.tree.set_members(other.tree.members().to_vec());
        self.set_size_limit(other.size_limit_bytes);
    }

    /// Creates the state of a new cluster that starts with the given `kv` realm.
    pub fn with_kv(kv: Kv) -> Machine {
        Machine { kv, ..Machine::new() }
    }

    /// Creates the state of a new cluster that starts with the given catalog.
    pub fn with_catalog(catalog: Catalog) -> Machine {
        let mut machine = Machine { catalog, ..Machine::new() };
        machine.core.raise_level(OLDEST_LEVEL);
        machine
    }

    /// Overrides the newest supported feature level.
    pub fn set_max_level(&mut self, level: u16) {
        self.max_level = level;
    }

    /// Fails if this build does not support the feature level `needed`.
    pub fn check_level(&self, needed: u16) -> Result<(), HaltError> {
        if needed > self.max_level {
            return Err(HaltError::UnsupportedLevel { needed, max_level: self.max_level });
        }
        Ok(())
    }

    /// All realms, in the order used by digests and snapshots.
    fn realms(&self) -> [(RealmId, &dyn Realm); 6] {
        [
            (RealmId::Core, &self.core),
            (RealmId::Kv, &self.kv),
            (RealmId::Tree, &self.tree),
            (RealmId::Catalog, &self.catalog),
            (RealmId::V2, &self.v2),
            (RealmId::Register, &self.registers),
        ]
    }

    fn realms_mut(&mut self) -> [(RealmId, &mut dyn Realm); 6] {
        [
            (RealmId::Core, &mut self.core),
            (RealmId::Kv, &mut self.kv),
            (RealmId::Tree, &mut self.tree),
            (RealmId::Catalog, &mut self.catalog),
            (RealmId::V2, &mut self.v2),
            (RealmId::Register, &mut self.registers),
        ]
    }

    /// The realms that digests and snapshots cover. Level 1 had neither `catalog` nor `v2`.
    fn enabled_realms(&mut self) -> impl Iterator<Item = (RealmId, &mut dyn Realm)> {
        let has_all_realms = self.core.level() > 1;
        self.realms_mut()
            .into_iter()
            .filter(move |(id, _)| has_all_realms || !matches!(id, RealmId::Catalog | RealmId::V2))
    }

    fn realm(&self, realm_id: u8) -> Option<&dyn Realm> {
        Some(match RealmId::from_byte(realm_id)? {
            RealmId::Core => &self.core,
            RealmId::Kv => &self.kv,
            RealmId::Tree => &self.tree,
            RealmId::Catalog => &self.catalog,
            RealmId::V2 => &self.v2,
            RealmId::Register => &self.registers,
        })
    }

    fn realm_mut(&mut self, realm_id: u8) -> Option<&mut dyn Realm> {
        Some(match RealmId::from_byte(realm_id)? {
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
    pub fn set_reap_interval(&mut self, interval: Nanos) {
        self.tree.reap_interval = interval;
    }

    /// Applies one command of the log, unless its origin's sequence number or its session's request
    /// number shows a duplicate. `has_waiter` means that a client of this node needs the reply. The
    /// flag never affects replicated state.
    pub fn apply(
        &mut self,
        ctx: &ApplyContext,
        command: &Command<'_>,
        has_waiter: bool,
        effects: &mut Effects,
    ) -> Result<ApplyResult, HaltError> {
        let Envelope { realm, kind, feature, session, request, origin, sequence, .. } =
            command.envelope;
        // Only the `kv` realm uses the core realm's exactly-once sessions.
        let is_exactly_once = realm == RealmId::Kv as u8 && session != 0 && request != 0;
        if !self.is_mid_command {
            // The result of an exactly-once request is replicated state, so every replica must
            // compute it.
            effects.reset(has_waiter || is_exactly_once);
            self.check_level(feature)?;
            if !self.realm(realm).is_some_and(|target| target.supports(kind)) {
                return Err(HaltError::UnknownCommand { realm, kind });
            }
            let admission = self.core.admit(origin, sequence);
            if admission != Admission::Accepted {
                return Ok(ApplyResult::Dropped(admission));
            }
            if is_exactly_once {
                match self.core.lookup_request(session, request, ctx.ticks) {
                    RequestState::New => {}
                    RequestState::Cached(result) => {
                        effects.reply.extend_from_slice(result);
                        return Ok(ApplyResult::Done);
                    }
                    RequestState::Rejected(status) => {
                        reply::write_status(&mut effects.reply, status, 0);
                        return Ok(ApplyResult::Done);
                    }
                }
            }
        }
        if let Some(drop) = crate::loss::DropCommand::decode(command) {
            self.end_drop(&drop.ranges);
        }
        let ctx = &ApplyContext { level: self.core.level(), limits: self.core.limits, ..*ctx };
        let Some(target) = self.realm_mut(realm) else {
            return Err(HaltError::UnknownCommand { realm, kind });
        };
        if command.envelope.rejected_replies > 0 {
            target.reject(command, effects);
        } else {
            self.is_mid_command = target.apply(ctx, command, effects) == Progress::Pending;
        }
        if self.is_mid_command {
            return Ok(ApplyResult::Pending);
        }
        if is_exactly_once {
            self.core.store_result(session, request, &effects.reply);
        }
        Ok(ApplyResult::Done)
    }

    /// Warms the CPU cache for the first commands in `body`, a sequence of encoded commands.
    /// Returns how many bytes of `body` it covered.
    pub fn prefetch(&mut self, body: &[u8]) -> usize {
        let mut payloads = [&[][..]; PREFETCH_KEYS_MAX];
        let mut count = 0;
        let mut rest = body;
        let mut kind = None;
        while count < PREFETCH_KEYS_MAX {
            // A batch leaves the CPU cache while it waits for its commit. Fetch the commands of the
            // next call in advance.
            prefetch_lines(rest.as_ptr().wrapping_add(3 << 10), 3);
            let mut lookahead = rest;
            let Some(command) = Command::decode(&mut lookahead) else { break };
            let command_kind = (command.envelope.realm, command.envelope.kind);
            if command_kind != *kind.get_or_insert(command_kind) {
                break;
            }
            payloads[count] = command.payload;
            count += 1;
            rest = lookahead;
        }
        if let Some((realm, kind)) = kind
            && count > 1
            && let Some(target) = self.realm_mut(realm)
        {
            target.prefetch(kind, &payloads[..count]);
        }
        body.len() - rest.len()
    }

    /// Tells the `core` realm that a batch has ended.
    pub fn end_batch(&mut self) {
        self.core.end_batch();
    }

    /// Warms the CPU cache with the records that these queries will read.
    pub fn prefetch_reads(&mut self, realm: u8, queries: &[&[u8]]) {
        if let Some(target) = self.realm_mut(realm) {
            target.prefetch_reads(queries);
        }
    }

    /// Checks a user's permission for a query. Call this before `read`.
    pub fn authorize_query(
        &self,
        realm: u8,
        user: u32,
        query: &[u8],
        visit_count: &mut usize,
    ) -> Result<(), reply::Status> {
        if realm == RealmId::Kv as u8 {
            self.kv.authorize_query(user, query, visit_count)
        } else {
            Ok(())
        }
    }

    /// See `Kv::try_forward_query`. Call this after `authorize_query`.
    pub fn try_forward_query(
        &self,
        realm: u8,
        user: u32,
        is_linearizable: bool,
        query: &[u8],
        out: &mut Vec<u8>,
    ) -> bool {
        realm == RealmId::Kv as u8 && self.kv.try_forward_query(user, is_linearizable, query, out)
    }

    /// Returns a read view of the `kv` realm if the query starts with the prefix that requests a
    /// view.
    pub fn kv_view(&self, realm: u8, query: &[u8]) -> Option<Arc<ReadView>> {
        let is_requested =
            realm == RealmId::Kv as u8 && kv::ops::strip_view_prefix(query).is_some();
        is_requested.then(|| self.kv.read_view())
    }

    /// Returns a read view of the tree if the query can run on a view, concurrently with commands.
    /// One turn of the query may then visit `visits_per_turn` records.
    pub fn tree_view(
        &self,
        realm: u8,
        query: &[u8],
        visits_per_turn: usize,
    ) -> Option<Arc<tree::ReadView>> {
        if realm == RealmId::Tree as u8 {
            self.tree.view_for_query(query, visits_per_turn)
        } else {
            None
        }
    }

    /// Returns a read view of the catalog, which the door reads directly.
    pub fn catalog_view(&self, query: &[u8]) -> Arc<catalog::State> {
        self.catalog.view(query)
    }

    /// Executes a query. Responds with `Malformed` if the realm is unknown.
    pub fn read(&self, realm: u8, query: &[u8], out: &mut Vec<u8>) {
        let mut budget = QueryBudget { visits: usize::MAX, resume: None };
        while self.read_step(realm, query, &mut budget, out) == Progress::Pending {
            budget.visits = usize::MAX;
        }
    }

    /// Executes as much of a query as the budget allows. See `Realm::read_step`.
    pub fn read_step(
        &self,
        realm: u8,
        query: &[u8],
        budget: &mut QueryBudget,
        out: &mut Vec<u8>,
    ) -> Progress {
        match (precheck::decode_query(realm, query), self.realm(realm)) {
            (Some(command), _) => self.precheck(&command, budget, out),
            (None, Some(target)) => return target.read_step(query, budget, out),
            (None, None) => reply::write_status(out, reply::Status::Malformed, 0),
        }
        Progress::Done
    }

    /// Whether queries must wait for a partly applied command.
    pub fn is_partially_applied(&self) -> bool {
        self.is_mid_command && (self.tree.is_partially_applied() || self.v2.is_partially_applied())
    }

    /// A hash of all realms. Replicas at the same log index have the same hash.
    pub fn digest(&mut self) -> u128 {
        let mut digests = Vec::new();
        for (id, realm) in self.enabled_realms() {
            realm.flush();
            for (table_index, table) in realm.tables().iter().enumerate() {
                digests.extend_from_slice(&[id as u8, table_index as u8]);
                digests.extend_from_slice(&table.digest().to_le_bytes());
            }
            if let Some(history) = realm.history() {
                digests.extend_from_slice(&[id as u8, HISTORY_TABLE]);
                digests.extend_from_slice(&history.digest().to_le_bytes());
            }
        }
        hash128(&digests)
    }

    /// Takes a copy-on-write view of all state for a snapshot at `index`. Commands can continue at
    /// once.
    pub fn freeze(&mut self, index: Index) -> SnapshotEncoder {
        let mut parts = Vec::new();
        for (id, realm) in self.enabled_realms() {
            realm.flush();
            for (table_index, table) in realm.tables().iter().enumerate() {
                parts.push((id as u8, table_index as u8, table.freeze().into()));
            }
            if let Some(history) = realm.history() {
                parts.push((id as u8, HISTORY_TABLE, Part::History(history.freeze())));
            }
        }
        SnapshotEncoder::new(index, parts)
    }

    /// The number of records and their size in bytes, summed over all realms.
    pub fn size(&self) -> (u64, u64) {
        let (records, bytes) = self.table_size();
        let histories = self.realms().into_iter().filter_map(|(_, realm)| realm.history());
        histories.fold((records, bytes), |total, history| {
            (total.0 + history.len(), total.1 + history.size_bytes())
        })
    }

    /// Estimates the size of a snapshot in bytes. Also tells the `kv` realm how much of
    /// `size_limit_bytes` is left for its history.
    pub fn update_size_estimate(&mut self) -> u64 {
        let (records, bytes) = self.size();
        let total_bytes = bytes + 8 * records + bytes / 64;
        let non_history_bytes = total_bytes - self.kv.history_bytes().0.min(total_bytes);
        self.kv.set_history_space(self.size_limit_bytes.saturating_sub(non_history_bytes));
        total_bytes
    }

    /// Leader only: sets the size to which the state may grow. A majority of the nodes must have
    /// disk space for that size.
    pub fn set_size_limit(&mut self, bytes: u64) {
        self.size_limit_bytes = bytes;
        self.update_size_estimate();
    }

    /// Replaces all state with a snapshot's parts, given as (realm, table number, contents).
    /// Missing parts are empty.
    pub fn install(&mut self, parts: Vec<(u8, u8, LoadedPart)>) -> Result<(), InconsistentState> {
        let mut machine = Machine::new();
        for (realm, table_index, part) in parts {
            let target = machine.realm_mut(realm);
            let result = target.and_then(|target| match part {
                LoadedPart::Table(table) => {
                    target.tables_mut().get_mut(usize::from(table_index)).map(|slot| *slot = table)
                }
                LoadedPart::History(history) => target.history_mut().map(|slot| *slot = history),
            });
            if result.is_none() {
                let reason = format!(
                    "it has a table {table_index} of realm {realm}, which this build does not know"
                );
                return Err(InconsistentState { realm: "machine", reason });
            }
        }
        machine.realms_mut().into_iter().try_for_each(|(_, realm)| realm.rebuild())?;
        *self = machine;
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

    /// Leader only: see `Realm::keep_alive`.
    pub fn keep_alive(&mut self, realm: u8, id: u64, now: Nanos) -> bool {
        self.realm_mut(realm).is_some_and(|target| target.keep_alive(id, now))
    }

    /// Leader only: see `Realm::on_become_leader`.
    pub fn on_become_leader(&mut self, now: Nanos) {
        for (_, realm) in self.realms_mut() {
            realm.on_become_leader(now);
        }
    }

    /// Leader only: appends up to `limit` due commands with their envelopes. Returns their number.
    pub fn poll_due_commands(&mut self, now: Nanos, limit: usize, out: &mut Vec<u8>) -> usize {
        let mut count = 0;
        let mut commands = Vec::new();
        self.kv.level = self.core.level();
        for (id, realm) in self.realms_mut() {
            realm.poll_due_commands(now, limit - count, &mut commands);
            for (kind, payload) in commands.drain(..) {
                let principal = if id == RealmId::Kv { kv::ops::INTERNAL_USER } else { 0 };
                Envelope { realm: id as u8, kind, principal, ..Envelope::default() }
                    .write(&payload, out);
                count += 1;
            }
        }
        count
    }

    pub fn next_deadline(&self) -> Nanos {
        self.realms()
            .into_iter()
            .map(|(_, realm)| realm.next_deadline())
            .min()
            .unwrap_or(Nanos::MAX)
    }
}

#[cfg(test)]
mod tests;
