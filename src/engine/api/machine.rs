//! The replicated state machine, which combines all realms. The apply stage runs it, checkpoints
//! store it, and replicas compare its digest.
//!
//! This file routes commands. The other jobs of the machine are in `queries`, `leader`, `parts`
//! (checkpoints and eviction) and `loss`.

mod leader;
mod loss;
mod parts;
mod queries;
mod realm_table;

/// If this were inlined, each command would load both bytes at once, and stall on their stores.
#[cold]
#[inline(never)]
fn unknown_command(envelope: &Envelope) -> HaltError {
    HaltError::UnknownCommand { realm: envelope.realm, kind: envelope.kind }
}

#[cfg(test)]
mod tests;

use std::any::{Any, type_name};

pub use parts::StateSize;
pub use queries::{CurrentViews, QueryError};
use quorate_base::MemberInfo;
use quorate_base::meter::Meter;
use quorate_tables::table::{PREFETCH_KEYS_MAX, prefetch_lines};
use quorate_tables::{Command, Envelope, RealmId};
use realm_table::RealmTable;

use crate::core::{Admission, Core, RequestState, reply};
use crate::level::{FEATURE_LEVEL, OLDEST_LEVEL};
use crate::loss::DropCommand;
use crate::realm::command::{ApplyContext, Effects, Progress};
use crate::realm::gauges::LiveStatus;
use crate::realm::{NodeEvent, Realm};
use crate::realms::Realms;
use crate::reject;

/// One instance of each realm, at the same position in the log.
pub struct Machine {
    specs: Realms,
    realms: RealmTable,
    /// The realm that uses the sessions of the core realm.
    exactly_once_realm: Option<RealmId>,
    /// The realm of the command that is partly applied. The next call of `apply` continues it.
    busy_realm: Option<RealmId>,

    // These fields are not replicated.
    /// Below this feature level, only the commands of the core realm are supported.
    min_level: u16,
    /// The newest supported feature level. Tests can override it.
    max_level: u16,
    members: Vec<MemberInfo>,
    /// The size to which the state may grow.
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
        "the log holds a command that release 0.3 or older wrote at feature level {level}, which \
         this build cannot apply; start 0.4.1 on this node, take a checkpoint with \
         `quorate snapshot save`, and upgrade again"
    )]
    ObsoleteLevel { level: u16 },
    #[error(
        "the log holds a command for realm {realm}, kind {kind}, which this build does not know; \
         start a newer release on this node"
    )]
    UnknownCommand { realm: RealmId, kind: u8 },
}

impl Machine {
    /// Creates the state of a new cluster.
    pub fn new(specs: &Realms) -> Machine {
        Machine {
            specs: specs.clone(),
            realms: RealmTable::new(specs),
            exactly_once_realm: specs.iter().find(|spec| spec.is_exactly_once).map(|spec| spec.id),
            busy_realm: None,
            min_level: 0,
            max_level: FEATURE_LEVEL,
            members: Vec::new(),
            size_limit_bytes: u64::MAX,
        }
    }

    /// Creates the state of a new cluster in which one realm starts with imported data.
    pub fn with_realm<R: Realm>(specs: &Realms, realm: R) -> Machine {
        let mut machine = Machine::new(specs);
        *machine.realm_mut() = realm;
        machine
    }

    /// The list from which this machine was built.
    pub fn specs(&self) -> &Realms {
        &self.specs
    }

    pub fn core(&self) -> &Core {
        self.realms.core()
    }

    /// The realm of this type. Panics if the list has none.
    pub fn realm<R: Realm>(&self) -> &R {
        let realm = self.realms.iter().find_map(|(_, realm)| (realm as &dyn Any).downcast_ref());
        realm.unwrap_or_else(|| missing_realm::<R>())
    }

    pub fn realm_mut<R: Realm>(&mut self) -> &mut R {
        let mut realms = self.realms.iter_mut();
        let realm = realms.find_map(|(_, realm)| (realm as &mut dyn Any).downcast_mut());
        realm.unwrap_or_else(|| missing_realm::<R>())
    }

    // Commands.

    /// Applies one command of the log, unless its origin's sequence number or its session's request
    /// number shows a duplicate. `has_waiter` means that a client of this node needs the reply. The
    /// flag never affects replicated state.
    #[inline(always)]
    pub fn apply(
        &mut self,
        ctx: &ApplyContext,
        command: &Command<'_>,
        has_waiter: bool,
        effects: &mut Effects,
        meter: &Meter,
    ) -> Result<ApplyResult, HaltError> {
        let Envelope { realm, session, request, origin, sequence, .. } = command.envelope;
        let is_exactly_once =
            self.exactly_once_realm == Some(realm) && session != 0 && request != 0;

        if self.busy_realm.is_none() {
            // The result of an exactly-once request is replicated state, so every replica must
            // compute it.
            effects.reset(has_waiter || is_exactly_once);
            self.check_support(&command.envelope)?;

            let admission = self.realms.core_mut().admit(origin, sequence, meter);
            if admission != Admission::Accepted {
                return Ok(ApplyResult::Dropped(admission));
            }
            if is_exactly_once && self.answer_retry(ctx, &command.envelope, effects) {
                return Ok(ApplyResult::Done);
            }
        }

        if self.execute(ctx, command, effects, meter) == Progress::Pending {
            self.busy_realm = Some(realm);
            return Ok(ApplyResult::Pending);
        }

        self.busy_realm = None;
        if is_exactly_once {
            self.realms.core_mut().store_result(session, request, &effects.reply, meter);
        }
        Ok(ApplyResult::Done)
    }

    #[inline]
    fn check_support(&self, envelope: &Envelope) -> Result<(), HaltError> {
        self.check_level(envelope.feature)?;
        let level = self.core().level();
        if level < self.min_level && envelope.realm != RealmId::CORE {
            return Err(HaltError::ObsoleteLevel { level });
        }
        if !self.realms.supports(envelope.realm, envelope.kind) {
            return Err(unknown_command(envelope));
        }
        Ok(())
    }

    /// Writes the stored reply or an error, and returns true, unless the request is new.
    #[inline]
    fn answer_retry(
        &mut self,
        ctx: &ApplyContext,
        envelope: &Envelope,
        effects: &mut Effects,
    ) -> bool {
        match self.realms.core_mut().lookup_request(envelope.session, envelope.request, ctx.ticks) {
            RequestState::New => return false,
            RequestState::Cached(result) => effects.reply.extend_from_slice(result),
            RequestState::Rejected(status) => reply::write_status(&mut effects.reply, status),
        }
        true
    }

    /// Runs one turn of an admitted command.
    #[inline(always)]
    fn execute(
        &mut self,
        ctx: &ApplyContext,
        command: &Command<'_>,
        effects: &mut Effects,
        meter: &Meter,
    ) -> Progress {
        if let Some(drop) = DropCommand::decode(command) {
            self.end_drop(&drop.ranges);
        }

        let ctx = ApplyContext { level: self.core().level(), limits: self.core().limits(), ..*ctx };
        let realm = self.realms.get_mut(command.envelope.realm).expect("the realm was checked");
        if reject::is_rejection(command) {
            realm.reject(command, effects, meter);
            return Progress::Done;
        }
        realm.apply(&ctx, command, effects, meter)
    }

    /// See `Realm::bump_revisions`.
    pub fn bump_revisions(&mut self, distance: u64) {
        for (_, realm) in self.realms.iter_mut() {
            realm.bump_revisions(distance, &Meter::unlimited());
        }
    }

    /// Tells the `core` realm that a batch has ended.
    pub fn end_batch(&mut self) {
        self.realms.core_mut().end_batch();
    }

    /// Warms the CPU cache for the first commands in `body`, a sequence of encoded commands.
    /// Returns how many bytes of `body` it covered.
    pub fn prefetch(&mut self, body: &[u8]) -> usize {
        let mut payloads = [&[][..]; PREFETCH_KEYS_MAX];
        let mut count = 0;
        let mut rest = body;
        let mut first_kind = None;
        while count < PREFETCH_KEYS_MAX {
            // A batch leaves the CPU cache while it waits for its commit. Fetch the commands of the
            // next call in advance.
            prefetch_lines(rest.as_ptr().wrapping_add(3 << 10), 3);

            let mut lookahead = rest;
            let Some(command) = Command::decode(&mut lookahead) else { break };
            let kind = (command.envelope.realm, command.envelope.kind);
            if kind != *first_kind.get_or_insert(kind) {
                break;
            }
            payloads[count] = command.payload;
            count += 1;
            rest = lookahead;
        }

        if let Some((id, kind)) = first_kind
            && count > 1
            && let Some(realm) = self.realms.get_mut(id)
        {
            realm.prefetch(kind, &payloads[..count]);
        }
        body.len() - rest.len()
    }

    /// See `LongCommands::may_take_long`.
    #[inline]
    pub fn may_take_long(&self, command: &Command<'_>, meter: &Meter) -> bool {
        self.realms
            .long_commands(command.envelope.realm)
            .is_some_and(|realm| realm.may_take_long(command, meter))
    }

    /// See `Realm::discard_changes`.
    pub fn discard_changes(&mut self, effects: &mut Effects) -> bool {
        let realm = self.busy_realm.and_then(|id| self.realms.get_mut(id));
        realm.is_some_and(|realm| realm.discard_changes(&mut effects.changes))
    }

    /// Whether queries must wait for a partly applied command.
    #[inline]
    pub fn is_partially_applied(&self) -> bool {
        self.busy_realm().is_some_and(Realm::is_partially_applied)
    }

    #[inline]
    fn busy_realm(&self) -> Option<&dyn Realm> {
        self.realms.get(self.busy_realm?)
    }

    // This node.

    /// Makes `apply` fail on the commands that old releases logged below `OLDEST_LEVEL`, because
    /// they had other effects there. Call this before applying a node's log.
    pub fn refuse_obsolete_levels(&mut self) {
        self.min_level = OLDEST_LEVEL;
    }

    /// Overrides the newest supported feature level.
    pub fn set_max_level(&mut self, level: u16) {
        self.max_level = level;
    }

    /// Fails if this build does not support the feature level `needed`.
    #[inline]
    pub fn check_level(&self, needed: u16) -> Result<(), HaltError> {
        if needed > self.max_level {
            return Err(HaltError::UnsupportedLevel { needed, max_level: self.max_level });
        }
        Ok(())
    }

    pub fn set_members(&mut self, members: Vec<MemberInfo>) {
        self.members = members;
        self.realms.broadcast(NodeEvent::Members(&self.members));
    }

    /// Leader only: sets the size to which the state may grow. A majority of the nodes must have
    /// disk space for that size.
    pub fn set_size_limit(&mut self, bytes: u64) {
        self.size_limit_bytes = bytes;
        self.update_size_estimate();
    }

    /// Estimates the size of a snapshot in bytes, and tells it to the realms.
    pub fn update_size_estimate(&mut self) -> u64 {
        let StateSize { records, bytes } = self.size();
        let state_bytes = bytes + 8 * records + bytes / 64;
        self.realms.broadcast(NodeEvent::Size { state_bytes, limit_bytes: self.size_limit_bytes });
        state_bytes
    }

    /// See `NodeEvent::Idle`.
    pub fn on_idle(&mut self) {
        self.realms.broadcast(NodeEvent::Idle);
    }

    /// See `NodeEvent::ShedCaches`.
    pub fn shed_caches(&mut self) {
        self.realms.broadcast(NodeEvent::ShedCaches);
    }

    /// Takes over what is not replicated from `old`, the machine that this one replaces.
    pub fn succeed(&mut self, old: &Machine) {
        self.min_level = old.min_level;
        self.max_level = old.max_level;
        self.set_members(old.members.clone());
        self.set_size_limit(old.size_limit_bytes);

        for (id, realm) in self.realms.iter_mut() {
            if let Some(old_realm) = old.realms.get(id) {
                realm.on_event(NodeEvent::Replaces(old_realm));
            }
        }
    }

    /// See `Realm::publish`.
    pub fn publish(&self, status: &LiveStatus, is_recovered: bool) {
        for (id, realm) in self.realms.iter() {
            realm.publish(status.gauges(id), is_recovered);
        }
    }
}

#[cold]
fn missing_realm<R>() -> ! {
    panic!("the list of realms has no {}", type_name::<R>())
}
