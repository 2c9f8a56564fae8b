//! Puts commands into the log, and asks for tickets for reads.

use quorate_base::Nanos;
use quorate_journal::{Builder, flag};
use quorate_replica::Msg;

use crate::order::{Order, Piece};
use crate::parcel::EdgeOut;

/// Bytes of commands that go into a full log with a snapshot's batch, about once a second. The reserve of the log is enough for
/// many minutes of that.
const FULL_BYTES: usize = 32 << 10;

impl Order {
    /// Puts the piece into the log if this node leads; sends it to the leader if another node does.
    pub(super) fn submit(&mut self, piece: Piece) {
        let me = self.replica.me();
        match self.replica.leader() {
            Some(leader) if leader == me => self.queue.admit(piece),
            // Forward only as a member: the leader ignores non-members, and assumes that no earlier sequence was dropped.
            Some(leader) if self.announced.is_member() => {
                let epoch = self.replica.promised();
                let Piece { origin, first, count, commands, .. } = piece;
                self.outbox.push((leader, Msg::Forward { epoch, origin, first, count, commands }));
            }
            _ => {} // Sent later, when there is a leader and this node is a member.
        }
    }

    /// Sends again, in order, all own commands that are not applied yet.
    pub(super) fn resubmit(&mut self) {
        for piece in self.unapplied.to_vec() {
            self.submit(piece);
        }
    }

    pub(super) fn propose(&mut self, now: Nanos, wall_ms: u64) {
        // A nearly full log accepts only a snapshot's batch, because the snapshot frees space.
        while !self.queue.is_empty()
            && !self.space.is_log_full()
            && !self.is_saving_to_stop()
            && self.replica.may_propose()
            && self.replica.uncommitted() < self.limits.in_flight
            && !self.replica.outruns_disk()
            && self.gathers_until(now).is_none()
        {
            let waited = self.queue.waited(now);
            let body = self.next_body(self.limits.batch_bytes);
            let index = self.replica.propose(now, wall_ms, body, 0).expect("`may_propose` was checked");
            self.carry_out(now);
            self.timings.on_proposed(now, index, waited);
        }
        // Another snapshot of the same state would not make room.
        let needs_space = self.space.is_log_full() && self.snapshots.file(self.replica.last()).is_none();
        let is_needed = !self.has_checkpoints() && self.snapshots.is_due(&self.limits)
            || needs_space
            || self.space.is_exhausted()
            || self.replica.is_snapshot_wanted();
        if is_needed
            && self.snapshots.may_request(now)
            // A full log has little room left: its batches are decided first, since one of them may already ask for a snapshot.
            && (!self.space.is_log_full() || self.replica.uncommitted() == 0)
            && self.replica.may_propose()
        {
            self.snapshots.begin_request();
            if self.space.is_exhausted() {
                // A majority had no room for the last snapshot, or for more log: this snapshot finds out whether there is room
                // now.
                self.snapshots.pause_until(now.plus(self.space.snapshot_pause()));
            }
            // If no disk has room for the snapshot either, no other batch enters the log. So this one also takes deletions, which
            // make the next snapshot smaller, and refusals.
            let takes_some = self.space.is_log_full() && self.refuses() && !self.queue.is_empty();
            let body = if takes_some {
                self.queue.replace_by_stubs(self.level.current());
                self.next_body(FULL_BYTES)
            } else {
                Builder::default()
            };
            self.replica.propose(now, wall_ms, body, flag::SNAPSHOT).expect("`may_propose` was checked");
            self.carry_out(now);
        }
    }

    fn next_body(&mut self, most: usize) -> Builder {
        self.queue.take_body(most, self.refuses().then_some(self.level.current()))
    }

    /// Until when the queued commands wait for more, if they do.
    pub(super) fn gathers_until(&self, now: Nanos) -> Option<Nanos> {
        self.queue.gathers_until(now, || self.replica.uncommitted_bytes())
    }

    pub(super) fn request_tickets(&mut self, now: Nanos) {
        if self.replica.leader().is_some() {
            if self.reads.has_unasked() {
                let (ticket, touches) = self.reads.ticket();
                self.touch(now, touches);
                self.replica.read(now, ticket);
            }
            return;
        }
        for reads in self.reads.give_up(now, self.limits.read_patience) {
            let tags = reads.items.iter().map(|item| item.tag).collect();
            self.lanes.edges[reads.lane as usize].tx.post(EdgeOut::ReadsFailed(tags));
        }
    }
}
