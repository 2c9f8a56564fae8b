//! Scheduled writes, a thousand a second, beside a job: their latency shows how the job affects other clients.

use hdrhistogram::Histogram;

use super::Party;
use crate::clock::MILLI;
use crate::load::crowd::{Ask, Crowd, Event, Heard, Talk};
use crate::load::record::{histogram, record};

const EVERY: u64 = MILLI;
/// Tags from here on belong to these writes.
const FIRST: u32 = 1 << 24;

pub struct Beside {
    member: usize,
    key: String,
    began: u64,
    sent: u64,
    answered: u64,
    /// Writes that were due before this are not counted.
    pub from: u64,
    pub latency: Histogram<u64>,
    pub errors: u64,
}

impl Beside {
    pub fn new(member: usize, key: &str, began: u64) -> Beside {
        Beside {
            member,
            key: key.into(),
            began,
            sent: 0,
            answered: 0,
            from: 0,
            latency: histogram(),
            errors: 0,
        }
    }

    fn due(&self, nth: u64) -> u64 {
        self.began + nth * EVERY
    }

    /// Sends the writes that are due. Returns when the next write is due.
    pub fn send<T: Talk>(&mut self, crowd: &mut Crowd<T>, now: u64) -> u64 {
        while self.due(self.sent) <= now {
            crowd.ask(self.member, Ask::Put(&self.key), FIRST + self.sent as u32);
            self.sent += 1;
        }
        self.due(self.sent)
    }

    /// Returns whether this was the answer to one of these writes.
    pub fn hear(&mut self, heard: &Heard) -> bool {
        let Event::Done { tag: tag @ FIRST.., code, .. } = heard.event else { return false };
        if heard.member != self.member {
            return false;
        }
        self.answered += 1;
        let intended = self.due(u64::from(tag - FIRST));
        if intended >= self.from {
            record(&mut self.latency, heard.now - intended);
            self.errors += u64::from(code != 0);
        }
        true
    }

    /// Waits for outstanding writes, since the slowest are answered last. Writes without an answer count as errors.
    pub fn settle<T: Talk>(&mut self, party: &mut Party<'_, T>) {
        let until = party.clock.now() + party.plan.timeout();
        if self.answered < self.sent {
            let _ = party.hear_until(until, |_, heard| {
                self.hear(&heard);
                Ok(self.answered == self.sent)
            });
        }
        self.errors += self.sent - self.answered;
    }
}
