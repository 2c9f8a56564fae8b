//! Executes the storage stage's requests, which operate on a few leaves or replace the whole state.

use quorate_base::Origin;
use quorate_checkpoint::message::{LoadedState, StateEvent, StateRequest};
use quorate_realms::machine::Machine;
use quorate_tables::checkpoint::SavedTables;
use quorate_wal::message::Base;

use super::{Apply, Cursor};
use crate::message::ApplyOut;

const REQUESTS_PER_TURN: usize = 16;

impl Apply {
    pub(super) fn send_to_storage(&mut self, event: StateEvent) {
        self.channels.storage.0.send_or_queue(event);
    }

    pub(super) fn execute_state_requests(&mut self) {
        for _ in 0..REQUESTS_PER_TURN {
            let may_roll_back = self.machine.may_roll_back();
            let deferred_requests = &mut self.checkpoints.deferred_requests;
            let request = (!may_roll_back)
                .then(|| deferred_requests.pop_front())
                .flatten()
                .or_else(|| self.channels.storage.1.try_recv());
            match request {
                Some(request) if may_roll_back && !request.can_overtake() => {
                    deferred_requests.push_back(request)
                }
                Some(request) => self.execute_state_request(request),
                None => return,
            }
        }
    }

    pub(super) fn has_deferred_requests(&self) -> bool {
        !self.checkpoints.deferred_requests.is_empty() && !self.machine.may_roll_back()
    }

    fn execute_state_request(&mut self, request: StateRequest) {
        let saved_tables = &mut self.checkpoints.saved_tables;
        match request {
            StateRequest::Pause(base) => self.pause(base),
            StateRequest::Replace(loaded) => {
                self.is_stateless = loaded.is_none();
                match loaded {
                    Some(loaded) => self.replace_state(*loaded),
                    None => self.set_state(Machine::new(), SavedTables::default()),
                }
                // This follows `Loaded`, so the order stage learns of this load before the next
                // transfer begins.
                self.send_to_storage(StateEvent::Replaced);
            }
            StateRequest::Resume => self.is_paused = false,
            StateRequest::BeginCheckpoint { newer_than } => {
                self.checkpoints.begin_after = Some(newer_than);
                self.begin_checkpoint();
            }
            StateRequest::Continue => self.checkpoints.awaits_continue = false,
            StateRequest::Pin(leaves) => {
                let found = saved_tables.pin(&mut *self.machine, &leaves);
                self.send_to_storage(StateEvent::Pinned(found));
            }
            StateRequest::Commit(reader, blocks) => {
                blocks.into_iter().for_each(|blocks| self.machine.history_mut().attach(blocks));
                saved_tables.commit(&mut *self.machine, reader);
                self.paging.resume_eviction();
            }
            StateRequest::DirtyLimit(bytes) => self.checkpoints.dirty_limit = Some(bytes),
            StateRequest::Install { leaves, offsets } => {
                // A long command keeps the views open.
                leaves.install(if self.cursor.is_in_progress {
                    self.machine.unshared_mut()
                } else {
                    &mut *self.machine
                });
                self.paging.on_loaded(&offsets);
            }
            StateRequest::Evict(cold) => self.evict(&cold),
            StateRequest::MarkForRewrite(leaves) => {
                let marked_leaves = leaves
                    .iter()
                    .filter(|leaf| saved_tables.mark_for_rewrite(&mut *self.machine, leaf));
                let offsets = marked_leaves.map(|leaf| leaf.offset()).collect();
                self.send_to_storage(StateEvent::Marked(offsets));
            }
            StateRequest::RepairOverdue(offset) => self.on_repair_overdue(offset),
            StateRequest::HistoryBlockLost(first_entry) => self.on_history_block_lost(first_entry),
            StateRequest::Restart => self.halt(self.restart(None)),
            StateRequest::Lost(leaves) => self.set_lost_leaves(Some(leaves)),
            StateRequest::Find(id, _)
                if self.is_stateless || self.is_paused && self.applied.0 == 0 =>
            {
                self.send_to_storage(StateEvent::Found(id, Default::default()))
            }
            StateRequest::Find(id, request) => {
                let found = request.find_in_state(self.machine.unshared_mut());
                self.send_to_storage(StateEvent::Found(id, found));
            }
        }
    }

    /// Stops serving until the checkpoint at `base` is loaded. The state is kept if it is at least
    /// as new. This happens when the node needs the checkpoint only because it has lost a batch of
    /// its log.
    fn pause(&mut self, base: Base) {
        if !self.is_stateless && base.index <= self.applied {
            self.notify_order(ApplyOut::Loaded { base, applied: self.applied, is_replaced: false });
            return self.send_to_storage(StateEvent::Kept);
        }
        self.is_paused = true;
        self.send_to_storage(StateEvent::Paused { has_state: !self.is_stateless });
    }

    /// Installs `machine`, and cancels all work on the old state.
    fn set_state(&mut self, mut machine: Machine, saved_tables: SavedTables) {
        // Batches for the old state may still be in the channel. The order stage sends no more
        // until the load has ended.
        self.drain_order_messages();
        self.queue.clear();
        machine.inherit_settings(&self.machine);
        *self.machine = machine;
        self.restart_read();
        self.cursor = Cursor::default();
        self.checkpoints.saved_tables = saved_tables;
        self.checkpoints.begin_after = None;
        self.checkpoints.awaits_continue = false;
        self.restart_measurement();
        self.restart_paging();
        self.set_lost_leaves(None);
    }

    fn replace_state(&mut self, LoadedState { base, machine, saved_tables }: LoadedState) {
        self.set_state(machine, saved_tables);
        if let Err(error) = self.machine.check_level(self.machine.core().level()) {
            return self.halt(error.into());
        }
        self.is_paused = false;
        self.applied = base.index;
        self.last_applied = base;
        self.announce_level();
        self.ticks = self.ticks.max(base.ticks);
        self.machine.on_become_leader(self.ticks);
        // The checkpoint includes the effects of every command that the local edges had in the log
        // up to its index.
        for edge_id in 0..self.channels.edges.len() as u8 {
            let origin = Origin::new(self.node_id, edge_id, self.boot);
            let last_sequence = self.machine.core().applied_sequence(origin);
            self.applied_sequences.push((edge_id, last_sequence));
            self.deferred_reads[usize::from(edge_id)].advance_to(last_sequence);
            self.pending_resets.push((edge_id, last_sequence + 1));
        }
        self.notify_order(ApplyOut::Loaded { base, applied: base.index, is_replaced: true });
        // Report now: the order stage keeps commands until they are reported as applied, and the
        // next batch may not arrive for a long time.
        self.report_applied();
    }
}
