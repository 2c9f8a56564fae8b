//! Commands on their way into the log: the leader's queue, and the copies that each node keeps for a retry.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use quorate_base::{Nanos, Origin, PAGE};
use quorate_journal::{BATCH_HEAD, BATCH_MAX, Builder};
use quorate_realms::refuse;
use quorate_state::{Command, ENVELOPE, PAYLOAD_MAX};

use crate::parcel::Intake;

/// The bytes of commands that one batch holds.
const BODY_MAX: usize = BATCH_MAX - BATCH_HEAD;
const _: () = assert!(ENVELOPE + PAYLOAD_MAX == BODY_MAX);

/// The longest that a small batch waits for more commands.
const GATHER: Nanos = Nanos(1_000_000);

/// Consecutive commands of one origin, which enter the log together.
#[derive(Clone, Debug)]
pub struct Piece {
    pub origin: Origin,
    /// The sequence of the first command.
    pub first: u64,
    pub count: u32,
    pub commands: Arc<Vec<u8>>,
    /// When the piece reached this node's order stage.
    pub arrived: Nanos,
}

impl Piece {
    /// Whether the bytes are exactly `count` commands. Check this for a piece from another node.
    pub fn is_well_formed(&self) -> bool {
        let mut rest = &self.commands[..];
        (0..self.count).all(|_| Command::take(&mut rest).is_some())
            && rest.is_empty()
            && self.first < u64::MAX - u64::from(self.count)
    }
}

/// The commands of this node's clients that are not applied yet, in order for each lane. Every new leader receives them again.
#[derive(Debug, Default)]
pub struct Unapplied(BTreeMap<u8, VecDeque<Piece>>);

impl Unapplied {
    pub fn push(&mut self, piece: Piece) {
        self.0.entry(piece.origin.lane()).or_default().push_back(piece);
    }

    /// The commands of `lane` are applied up to the sequence `upto`.
    pub fn on_applied(&mut self, lane: u8, upto: u64) {
        let Some(pieces) = self.0.get_mut(&lane) else { return };
        while pieces.front().is_some_and(|piece| piece.first + u64::from(piece.count) <= upto + 1) {
            pieces.pop_front();
        }
    }

    pub fn to_vec(&self) -> Vec<Piece> {
        self.0.values().flatten().cloned().collect()
    }

    pub fn len(&self) -> usize {
        self.0.values().map(VecDeque::len).sum()
    }
}

/// The leader's commands for its next batches. Within an epoch, the commands of each origin pass through the queue in
/// sequence, without gaps or duplicates.
#[derive(Debug, Default)]
pub struct Queue {
    pieces: VecDeque<Piece>,
    /// The next sequence expected from each origin in this epoch.
    next: BTreeMap<Origin, u64>,
}

impl Queue {
    pub fn len(&self) -> usize {
        self.pieces.len()
    }

    pub fn is_empty(&self) -> bool {
        self.pieces.is_empty()
    }

    /// Empties the queue when the leader changes. The origins send their commands again.
    pub fn clear(&mut self) {
        self.pieces.clear();
        self.next.clear();
    }

    /// Queues commands that the leader issues itself, such as expirations. They have no origin and are not retried.
    pub fn push_internal(&mut self, now: Nanos, count: u32, commands: Vec<u8>) {
        let commands = Arc::new(commands);
        self.push(Piece { origin: Origin(0), first: 0, count, commands, arrived: now });
    }

    /// Queues a piece, without the commands that were already queued in this epoch.
    pub fn admit(&mut self, mut piece: Piece) {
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
        self.push(piece);
    }

    /// Queues a piece. One that no batch can hold is split into single commands.
    fn push(&mut self, piece: Piece) {
        if piece.commands.len() <= BODY_MAX {
            return self.pieces.push_back(piece);
        }
        for (first, Command { envelope, payload }) in (piece.first..).zip(Command::all(&piece.commands)) {
            let mut command = Vec::new();
            // A follower of release 0.3.0 does not check the size.
            if Command::encode(envelope, 0, &mut command, |out| out.extend_from_slice(payload)).is_err() {
                refuse::too_large(envelope, &mut command);
            }
            self.pieces.push_back(Piece { first, count: 1, commands: Arc::new(command), ..piece });
        }
    }

    /// How long the oldest piece has waited.
    pub fn waited(&self, now: Nanos) -> Nanos {
        self.pieces.front().map_or(Nanos(0), |piece| now.since(piece.arrived))
    }

    /// Until when the queued commands wait for more, if they do. `in_flight` returns the bytes of the uncommitted batches.
    pub fn gathers_until(&self, now: Nanos, in_flight: impl Fn() -> usize) -> Option<Nanos> {
        let first = self.pieces.front()?.arrived;
        let mut bytes = BATCH_HEAD;
        let is_small = self.pieces.iter().all(|piece| {
            bytes += piece.commands.len();
            bytes < PAGE
        });
        let until = first.plus(GATHER);
        (is_small && now < until && is_outweighed(bytes, in_flight())).then_some(until)
    }

    /// Replaces the commands that add data by small stubs, so that many writers do not delay a deletion in a full log.
    pub fn replace_by_stubs(&mut self, level: u16) {
        for piece in &mut self.pieces {
            if let Some(stubs) = refuse::stubs(&piece.commands, level) {
                piece.commands = Arc::new(stubs);
            }
        }
    }

    /// Takes queued commands as the body of the next batch: up to `most` bytes, or one larger piece. With `stub_level`, stubs
    /// of that feature level replace the commands that add data.
    pub fn take_body(&mut self, most: usize, stub_level: Option<u16>) -> Builder {
        let mut bytes = 0;
        let fits = |piece: &&Piece| {
            bytes += piece.commands.len();
            bytes <= most
        };
        let take = self.pieces.iter().take_while(fits).count().max(1);
        let size = self.pieces.iter().take(take).map(|piece| piece.commands.len()).sum::<usize>();
        let mut body = Builder::with_capacity(BATCH_HEAD + size);
        for piece in self.pieces.drain(..take) {
            let stubs = stub_level.and_then(|level| refuse::stubs(&piece.commands, level));
            body.push(stubs.as_deref().unwrap_or(&piece.commands), piece.count);
        }
        body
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
pub fn pieces(intake: Intake, most: usize, arrived: Nanos) -> Vec<Piece> {
    let Intake { origin, first, count, commands } = intake;
    if commands.len() <= most {
        return vec![Piece { origin, first, count, commands: Arc::new(commands), arrived }];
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
        pieces.push(Piece { origin, first: next, count, commands, arrived });
        next += u64::from(count);
    }
    pieces
}

fn drop_command(rest: &mut &[u8]) {
    let taken = Command::take(rest);
    assert!(taken.is_some(), "a parcel has fewer commands than its count");
}

#[cfg(test)]
mod tests {
    use quorate_base::{BootCount, NodeId, Origin};
    use quorate_state::Envelope;

    use super::*;

    /// Clients with one write at a time each: two of them never wait for each other, the third does.
    #[test]
    fn many_small_writes_share_batches() {
        let batch = |writes: usize| BATCH_HEAD + writes * 200;
        assert!(!is_outweighed(batch(1), 0));
        assert!(!is_outweighed(batch(1), batch(1)));
        assert!(is_outweighed(batch(1), 2 * batch(1)));
        assert!(!is_outweighed(batch(3), 2 * batch(1)));
    }

    #[test]
    fn a_turn_too_large_for_one_batch_is_split() {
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

    fn drain(queue: &mut Queue) -> u32 {
        std::iter::from_fn(|| (!queue.is_empty()).then(|| queue.take_body(512 << 10, None).count())).sum()
    }

    /// The leader expires up to 128 znodes at a time, and each command holds a path.
    #[test]
    fn the_leaders_own_commands_are_split() {
        let (mut queue, mut commands) = (Queue::default(), Vec::new());
        (0..128).for_each(|_| Envelope::default().write(&[1; 32_000], &mut commands));
        queue.push_internal(Nanos(0), 128, commands);
        assert_eq!(drain(&mut queue), 128);
    }

    /// A follower of release 0.3.0 forwards such a command.
    #[test]
    fn a_forwarded_command_that_no_batch_can_hold_is_rejected() {
        let mut commands = vec![0; ENVELOPE + BATCH_MAX];
        commands[..4].copy_from_slice(&(BATCH_MAX as u32).to_le_bytes());
        let mut queue = Queue::default();
        let commands = Arc::new(commands);
        queue.admit(Piece { origin: Origin(1), first: 1, count: 1, commands, arrived: Nanos(0) });
        assert_eq!(drain(&mut queue), 1);
    }
}
