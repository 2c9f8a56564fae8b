//! Puts commands into the log, and asks for tickets for reads.

use std::sync::Arc;

use quorate_base::{Nanos, PAGE};
use quorate_journal::{BATCH_HEAD, Builder, flag};
use quorate_realms::refuse;
use quorate_replica::Msg;
use quorate_state::Command;

use crate::order::{Order, Piece};
use crate::parcel::{EdgeOut, Intake};

/// The longest that a small batch waits for more commands.
const GATHER: Nanos = Nanos(1_000_000);

/// Bytes of commands that go into a full log with a snapshot's batch, about once a second. The reserve of the log is enough for
/// many minutes of that.
const FULL_BYTES: usize = 32 << 10;

impl Order {
    /// Puts the piece into the log if this node leads; sends it to the leader if another node does.
    pub(super) fn submit(&mut self, piece: Piece) {
        let me = self.replica.me();
        match self.replica.leader() {
            Some(leader) if leader == me => self.admit(piece),
            // The leader accepts only members, and takes the first sequence that it receives for the first that was sent.
            Some(leader) if self.is_member => {
                let epoch = self.replica.promised();
                let Piece { origin, first, count, commands, .. } = piece;
                self.outbox.push((leader, Msg::Forward { epoch, origin, first, count, commands }));
            }
            _ => {} // Sent later, when there is a leader and this node is a member.
        }
    }

    /// Sends again, in order, all own commands that are not applied yet.
    pub(super) fn resubmit(&mut self) {
        let all: Vec<Piece> = self.unapplied.values().flatten().cloned().collect();
        all.into_iter().for_each(|piece| self.submit(piece));
    }

    pub(super) fn forget(&mut self, lane: u8, upto: u64) {
        let Some(pieces) = self.unapplied.get_mut(&lane) else { return };
        while pieces.front().is_some_and(|piece| piece.first + u64::from(piece.count) <= upto + 1) {
            pieces.pop_front();
        }
    }

    /// Leader: queues a piece, without the commands that it has already had in this epoch.
    pub(super) fn admit(&mut self, mut piece: Piece) {
        let next = self.next.entry(piece.origin).or_insert(piece.first);
        let end = piece.first + u64::from(piece.count);
        if piece.first > *next || end <= *next {
            return; // A gap means that the link broke: everything is sent again.
        }
        if piece.first < *next {
            let drop = (*next - piece.first) as usize;
            let mut rest = &piece.commands[..];
            (0..drop).for_each(|_| drop_command(&mut rest));
            piece = Piece {
                first: *next,
                count: piece.count - drop as u32,
                commands: Arc::new(rest.to_vec()),
                ..piece
            };
        }
        *next = end;
        self.queue.push_back(piece);
    }

    /// Until when the queued commands wait for more, if they do.
    pub(super) fn gathers_until(&self, now: Nanos) -> Option<Nanos> {
        let first = self.queue.front()?.came;
        let mut bytes = BATCH_HEAD;
        let is_small = self.queue.iter().all(|piece| {
            bytes += piece.commands.len();
            bytes < PAGE
        });
        let until = first.plus(GATHER);
        (is_small && now < until && is_outweighed(bytes, self.replica.uncommitted_bytes())).then_some(until)
    }

    pub(super) fn propose(&mut self, now: Nanos, wall_ms: u64) {
        // Into a nearly full log goes only a snapshot's batch: the snapshot makes room.
        while !self.queue.is_empty()
            && !self.full
            && self.replica.may_propose()
            && self.replica.uncommitted() < self.limits.in_flight
            && !self.replica.outruns_disk()
            && self.gathers_until(now).is_none()
        {
            let waited = self.queue.front().map_or(Nanos(0), |piece| now.since(piece.came));
            let body = self.next_body(self.limits.batch_bytes);
            let index = self.replica.propose(now, wall_ms, body, 0).expect("it may propose");
            self.spans.commit.begin(index.0, now);
            self.carry_out(now);
            self.traces.on_waited(index, waited);
        }
        // Another snapshot of the same state would not make room.
        let crammed = self.full && self.snapshots.length(self.replica.last()).is_none();
        if (self.snapshots.is_due(&self.limits) || crammed || self.room == 0 || self.replica.is_snapshot_wanted())
            && !self.snapshots.asked
            // A full log has little room left: its batches are decided first, since one of them may already ask for a snapshot.
            && (!self.full || self.replica.uncommitted() == 0)
            && now >= self.snapshots.not_before
            && self.replica.may_propose()
        {
            self.snapshots.asked = true;
            if self.room == 0 {
                // A majority had no room for the last snapshot, or for more log: this snapshot finds out whether there is room
                // now.
                self.snapshots.not_before = now.plus(self.snapshot_pause());
            }
            // If no disk has room for the snapshot either, no other batch enters the log. So this one also takes deletions, which
            // make the next snapshot smaller, and refusals.
            let takes_some = self.full && self.refuses && !self.queue.is_empty();
            let body = if takes_some { self.body_for_full_log() } else { Builder::default() };
            self.replica.propose(now, wall_ms, body, flag::SNAPSHOT).expect("it may propose");
            self.carry_out(now);
        }
    }

    /// Replaces refused commands by stubs, which take little room whatever their size was: so many writers do not delay a
    /// deletion.
    fn body_for_full_log(&mut self) -> Builder {
        for piece in &mut self.queue {
            if let Some(stubs) = refuse::stubs(&piece.commands, self.level) {
                piece.commands = Arc::new(stubs);
            }
        }
        self.next_body(FULL_BYTES)
    }

    /// Takes queued commands as the body of the next batch: up to `most` bytes, or one larger parcel.
    fn next_body(&mut self, most: usize) -> Builder {
        let mut bytes = 0;
        let fits = |piece: &&Piece| {
            bytes += piece.commands.len();
            bytes <= most
        };
        let take = self.queue.iter().take_while(fits).count().max(1);
        let size = self.queue.iter().take(take).map(|piece| piece.commands.len()).sum::<usize>();
        let mut body = Builder::with_capacity(BATCH_HEAD + size);
        for piece in self.queue.drain(..take) {
            let stubs = if self.refuses { refuse::stubs(&piece.commands, self.level) } else { None };
            body.push(stubs.as_deref().unwrap_or(&piece.commands), piece.count);
        }
        body
    }

    pub(super) fn ask_tickets(&mut self, now: Nanos) {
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

/// Whether a small batch should wait for more commands. A batch of less than a page costs every node as much as a full page:
/// synced writes, messages, wake-ups. So it joins the batches in flight only if it is about as large as all of them together:
/// then two single writers do not wait for each other, and many writers share batches.
fn is_outweighed(bytes: usize, under_way: usize) -> bool {
    under_way / 4 * 3 > bytes
}

/// Splits a turn's commands into pieces that fit into a batch: a busy edge takes in more at a time than one batch holds, and a
/// piece always goes into the log as a whole. (Three thousand writes of 1 KB in one turn stopped a leader, and then the next.)
pub(super) fn pieces(intake: Intake, most: usize, came: Nanos) -> Vec<Piece> {
    let Intake { origin, first, count, commands } = intake;
    if commands.len() <= most {
        return vec![Piece { origin, first, count, commands: Arc::new(commands), came }];
    }
    let (mut pieces, mut next, mut rest) = (Vec::new(), first, &commands[..]);
    while !rest.is_empty() {
        let (from, mut taken, mut count) = (rest, 0, 0);
        while !rest.is_empty() {
            let before = rest;
            drop_command(&mut rest);
            let length = from.len() - rest.len();
            if count > 0 && length > most {
                rest = before;
                break;
            }
            (taken, count) = (length, count + 1);
        }
        let commands = Arc::new(from[..taken].to_vec());
        pieces.push(Piece { origin, first: next, count, commands, came });
        next += u64::from(count);
    }
    pieces
}

fn drop_command(rest: &mut &[u8]) {
    let taken = Command::take(rest);
    assert!(taken.is_some(), "a parcel holds as many commands as it says");
}

#[cfg(test)]
mod tests {
    use quorate_base::{BootCount, NodeId, Origin};
    use quorate_journal::BATCH_MAX;
    use quorate_state::Envelope;

    use super::*;

    /// Clients with one write at a time each: two of them never wait for each other, the third does.
    #[test]
    fn a_crowd_of_small_writes_shares_batches() {
        let batch = |writes: usize| BATCH_HEAD + writes * 200;
        assert!(!is_outweighed(batch(1), 0));
        assert!(!is_outweighed(batch(1), batch(1)));
        assert!(is_outweighed(batch(1), 2 * batch(1)));
        assert!(!is_outweighed(batch(3), 2 * batch(1)));
    }

    #[test]
    fn a_turn_that_no_batch_holds_goes_in_pieces() {
        let origin = Origin::new(NodeId(1), 2, BootCount(7));
        let sizes: Vec<usize> =
            (0..4000).map(|nth| if nth == 1000 { 900 << 10 } else { nth % 1500 }).collect();
        let mut commands = Vec::new();
        for (nth, size) in sizes.iter().enumerate() {
            let envelope = Envelope { origin, sequence: 5 + nth as u64, ..Envelope::default() };
            envelope.write(&vec![nth as u8; *size], &mut commands);
        }
        assert!(commands.len() > BATCH_MAX);
        let intake = Intake { origin, first: 5, count: 4000, commands: commands.clone() };
        let pieces = pieces(intake, 512 << 10, Nanos(0));
        let mut next = 5;
        for piece in &pieces {
            assert!(piece.commands.len() <= 512 << 10 || piece.count == 1, "{}", piece.commands.len());
            assert_eq!((piece.first, piece.origin), (next, origin));
            assert_eq!(Command::all(&piece.commands).count(), piece.count as usize);
            next += u64::from(piece.count);
        }
        assert_eq!(next, 4005);
        assert_eq!(pieces.iter().flat_map(|piece| piece.commands.to_vec()).collect::<Vec<u8>>(), commands);
    }
}
