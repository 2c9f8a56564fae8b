//! Linearizable reads that wait until the replica confirms that this node is up to date. Each request to the replica has a
//! ticket, which covers all reads that wait at that time.

use std::collections::{BTreeMap, VecDeque};

use quorate_base::{BootCount, Nanos};

use crate::parcel::Reads;

/// Sessions and leases that are alive: realm and id.
type Touches = Vec<(u8, u64)>;

#[derive(Debug)]
struct Waiting {
    reads: Vec<Reads>,
    /// Keep-alives that arrived with these reads: see `ticket`.
    touches: Touches,
    since: Nanos,
}

#[derive(Debug)]
pub struct WaitingReads {
    /// Reads of this turn.
    fresh: Vec<Reads>,
    touches: Touches,
    /// Reads without a ticket: there is no leader, or their ticket has failed. The oldest first.
    unasked: VecDeque<Waiting>,
    asked: BTreeMap<u64, Waiting>,
    next: u64,
}

impl WaitingReads {
    /// Numbers of earlier boots are not used again: an answer to one of those would be about older reads.
    pub fn new(boot: BootCount) -> WaitingReads {
        WaitingReads {
            fresh: Vec::new(),
            touches: Vec::new(),
            unasked: VecDeque::new(),
            asked: BTreeMap::new(),
            next: (boot.0 >> 8) << 40, // Bits that are random, and bits that count boots.
        }
    }

    /// Returns a number that this boot has not used.
    pub fn number(&mut self) -> u64 {
        self.next += 1;
        self.next
    }

    pub fn push(&mut self, reads: Reads) {
        self.fresh.push(reads);
    }

    /// Adds keep-alives of this turn.
    pub fn touch(&mut self, touches: Touches) {
        self.touches.extend(touches);
    }

    /// Groups the reads of this turn. Returns the keep-alives if no reads follow them.
    pub fn gather(&mut self, now: Nanos) -> Touches {
        let (reads, touches) = (std::mem::take(&mut self.fresh), std::mem::take(&mut self.touches));
        if reads.is_empty() {
            return touches;
        }
        self.unasked.push_back(Waiting { reads, touches, since: now });
        Touches::new()
    }

    /// Whether some reads have no ticket.
    pub fn has_unasked(&self) -> bool {
        !self.unasked.is_empty()
    }

    /// Removes and returns the reads that have waited without a ticket for longer than `patience`.
    pub fn give_up(&mut self, now: Nanos, patience: Nanos) -> Vec<Reads> {
        let late = self.unasked.iter().take_while(|waiting| now.since(waiting.since) > patience).count();
        self.unasked.drain(..late).flat_map(|waiting| waiting.reads).collect()
    }

    /// Creates a ticket for all reads that have none. Their keep-alives are sent to the leader before each ticket, because a
    /// client that sends a keep-alive and then reads takes the response as proof that the leader has received the keep-alive.
    pub fn ticket(&mut self) -> (u64, Touches) {
        let since = self.unasked.front().map_or(Nanos(0), |waiting| waiting.since);
        let (mut reads, mut touches) = (Vec::new(), Touches::new());
        for waiting in self.unasked.drain(..) {
            reads.extend(waiting.reads);
            touches.extend(waiting.touches);
        }
        let ticket = self.next;
        self.next += 1;
        self.asked.insert(ticket, Waiting { reads, touches: touches.clone(), since });
        (ticket, touches)
    }

    /// Returns the reads that can be answered once the ticket is confirmed. This confirms all earlier tickets, too, so reads are
    /// answered in the order in which they were asked.
    pub fn ready(&mut self, ticket: u64) -> Option<Vec<Reads>> {
        if !self.asked.contains_key(&ticket) {
            return None;
        }
        let later = self.asked.split_off(&(ticket + 1));
        let due = std::mem::replace(&mut self.asked, later);
        Some(due.into_values().flat_map(|waiting| waiting.reads).collect())
    }

    /// No quorum has confirmed the ticket: its reads and all later ones need a new one. (Worlds with sessions, seed 224: after a
    /// link broke, a later ticket was confirmed first, and a session gave one read the answer of another.)
    pub fn failed(&mut self, ticket: u64) {
        if self.asked.contains_key(&ticket) {
            let failed = self.asked.split_off(&ticket);
            failed.into_values().rev().for_each(|waiting| self.unasked.push_front(waiting));
        }
    }

    /// How many tickets wait for an answer, and how many groups of reads for a ticket.
    pub fn counts(&self) -> (usize, usize) {
        (self.asked.len(), self.unasked.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parcel::ReadItem;

    /// Regression: a boot that had used a million tickets once ran into the numbers of the next boot.
    #[test]
    fn tickets_of_two_boots_are_far_apart() {
        let boot = BootCount(1_780_000_000_000); // The first boot count is a date.
        let [before, after] = [boot, boot.next(0)].map(|boot| WaitingReads::new(boot).ticket().0);
        assert!(after.wrapping_sub(before) > 1 << 40);
    }

    fn ask(waiting: &mut WaitingReads, tag: u64) -> u64 {
        let item = ReadItem { tag, realm: 1, end: 0, after: 0, ..ReadItem::default() };
        waiting.push(Reads { lane: 0, items: vec![item], queries: vec![] });
        waiting.gather(Nanos(tag));
        waiting.ticket().0
    }

    fn tags(reads: &[Reads]) -> Vec<u64> {
        reads.iter().flat_map(|reads| reads.items.iter().map(|item| item.tag)).collect()
    }

    /// Regression: a broken link lost one ticket but not later ones. Doors match responses to requests by their order.
    #[test]
    fn reads_are_answered_in_request_order_regardless_of_their_tickets() {
        let mut waiting = WaitingReads::new(BootCount(1));
        let tickets = [1, 2, 3].map(|tag| ask(&mut waiting, tag));
        let ready = waiting.ready(tickets[1]).unwrap();
        assert_eq!(tags(&ready), [1, 2], "a ticket confirms earlier reads, too");
        assert!(waiting.ready(tickets[0]).is_none(), "its reads are answered already");

        let later = [4, 5].map(|tag| ask(&mut waiting, tag));
        waiting.failed(later[0]);
        assert!(waiting.ready(later[1]).is_none(), "it waits for the one in front");
        assert!(waiting.has_unasked());
        waiting.failed(tickets[2]);
        let (again, _) = waiting.ticket();
        assert_eq!(tags(&waiting.ready(again).unwrap()), [3, 4, 5], "all are asked again, in their order");
    }

    /// A link broke: the read behind a check's refresh was sent again, but the refresh was not.
    #[test]
    fn keep_alives_are_resent_with_the_reads_behind_them() {
        let mut waiting = WaitingReads::new(BootCount(1));
        waiting.touch(vec![(5, 1)]);
        assert_eq!(waiting.gather(Nanos(1)), [(5, 1)], "no read follows the touch");
        waiting.touch(vec![(5, 2)]);
        waiting.push(Reads { lane: 0, items: vec![], queries: vec![] });
        assert_eq!(waiting.gather(Nanos(2)), []);
        let (ticket, touches) = waiting.ticket();
        assert_eq!(touches, [(5, 2)]);
        waiting.failed(ticket);
        assert_eq!(waiting.ticket().1, [(5, 2)]);
    }

    #[test]
    fn reads_time_out_without_a_leader() {
        let mut waiting = WaitingReads::new(BootCount(1));
        let tickets = [10, 20].map(|tag| ask(&mut waiting, tag));
        waiting.failed(tickets[0]);
        assert_eq!(tags(&waiting.give_up(Nanos(25), Nanos(10))), [10]);
        assert_eq!(waiting.counts(), (0, 1));
    }
}
