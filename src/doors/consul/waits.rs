//! Blocking queries: who waits for what. All who ask the same question are a group; a change asks the state once for each group
//! that it concerns, and one answer goes to all of it. A query that waits holds a place in a table and nothing else.

use std::collections::{BTreeMap, BTreeSet};

use quorate_base::ConnId;
use quorate_door::watch::{Handle, Ranges};
use quorate_realms::catalog::topics::Notice;

use super::lists::behind;
use super::request::Asked;

#[derive(Default)]
pub struct Waits {
    groups: BTreeMap<u32, Group>,
    by_question: BTreeMap<Vec<u8>, u32>,
    /// By what a notice is in bytes: an exact one, or all that begin so.
    news: Ranges<u32>,
    named: u32,
    /// Groups that may have an answer by a later state than the one at hand.
    woken: BTreeSet<u32>,
    /// The catalog is another one than the one at hand.
    pub has_jumped: bool,
    /// Groups that the state at hand may have an answer for.
    due: BTreeSet<u32>,
    /// It is of another catalog than the one before: all get an answer.
    pub is_other: bool,
}

struct Group {
    asked: Asked,
    /// With what each has seen.
    waiting: BTreeMap<ConnId, u64>,
    news: Vec<Handle>,
}

/// Where in the table something lies that a notice names.
fn place(notice: &Notice<'_>) -> Vec<u8> {
    let (tag, name) = match *notice {
        Notice::Topic(topic) => return vec![topic],
        Notice::Node(name) => (0x80, name),
        Notice::Service(name) => (0x81, name),
        Notice::Key(key) | Notice::Tree(key) => (0x82, key),
        Notice::All => (0xff, &[][..]),
    };
    [&[tag], name].concat()
}

impl Waits {
    /// This connection waits for news of one of these. Returns its group.
    pub fn join(&mut self, asked: Asked, news: &[u8], conn: ConnId) -> u32 {
        let (question, seen) = (asked.question(), asked.index);
        let number = *self.by_question.entry(question).or_insert_with(|| {
            self.named = self.named.wrapping_add(1);
            self.named
        });
        let group = self.groups.entry(number).or_insert_with(|| {
            let add = |notice: Notice<'_>| {
                let start = place(&notice);
                let end =
                    if let Notice::Tree(_) = notice { behind(&start) } else { [&start[..], &[0]].concat() };
                self.news.insert(&start, Some(&end), number)
            };
            let news = Notice::all(news).map(add).collect();
            Group { asked, waiting: BTreeMap::new(), news }
        });
        group.waiting.insert(conn, seen);
        number
    }

    /// It waits no more. Returns what it asked.
    pub fn leave(&mut self, number: u32, conn: ConnId) -> Option<Asked> {
        let group = self.groups.get_mut(&number)?;
        let index = group.waiting.remove(&conn)?;
        let asked = Asked { index, ..group.asked.clone() };
        if group.waiting.is_empty() {
            self.remove(number);
        }
        Some(asked)
    }

    fn remove(&mut self, number: u32) {
        if let Some(group) = self.groups.remove(&number) {
            self.by_question.remove(&group.asked.question());
            for handle in group.news {
                self.news.remove(handle);
            }
        }
        self.woken.remove(&number);
        self.due.remove(&number);
    }

    /// A command has changed this. True: somebody may have an answer.
    pub fn hear(&mut self, changes: &[u8]) -> bool {
        if self.groups.is_empty() {
            return false;
        }
        for notice in Notice::all(changes) {
            if notice == Notice::All {
                self.has_jumped = true;
                self.wake_all();
                return true;
            }
            let (at, woken) = (place(&notice), &mut self.woken);
            if let Notice::Tree(_) = notice {
                // Whoever waits for anything below it, too.
                for (handle, number) in self.news.all() {
                    if self.news.range(handle).is_some_and(|(start, _)| start.starts_with(&at)) {
                        woken.insert(*number);
                    }
                }
            }
            self.news.find(&at, |_, number| {
                woken.insert(*number);
            });
        }
        !self.woken.is_empty()
    }

    /// No state that is at hand counts any more.
    pub fn wake_all(&mut self) {
        self.woken.extend(self.groups.keys());
        (self.due, self.is_other) = (BTreeSet::new(), false);
    }

    /// A state has come, in which all is that was heard before.
    pub fn on_state(&mut self) {
        self.due.append(&mut self.woken);
        self.is_other |= std::mem::take(&mut self.has_jumped);
    }

    pub fn has_woken(&self) -> bool {
        !self.woken.is_empty()
    }

    /// The next group that the state at hand may have an answer for, and what it asks; its index is the lowest that anybody there has seen.
    pub fn next(&mut self) -> Option<(u32, Asked)> {
        let (number, group) = loop {
            let number = self.due.pop_first()?;
            if let Some(group) = self.groups.get(&number) {
                break (number, group);
            }
        };
        let index = group.waiting.values().min().copied().unwrap_or(0);
        Some((number, Asked { index, ..group.asked.clone() }))
    }

    /// There is an answer with this index: who gets it. `None`: all do.
    pub fn release(&mut self, number: u32, index: Option<u64>) -> Vec<ConnId> {
        let Some(group) = self.groups.get_mut(&number) else { return Vec::new() };
        let is_news = |seen: u64| index.is_none_or(|index| index > seen);
        let released =
            group.waiting.iter().filter(|(_, seen)| is_news(**seen)).map(|(conn, _)| *conn).collect();
        group.waiting.retain(|_, seen| !is_news(*seen));
        if group.waiting.is_empty() {
            self.remove(number);
        }
        released
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use quorate_base::Nanos;
    use quorate_wire::http1::{Headers, Request};

    use super::*;

    /// Telling a state to thousands took more than a turn. Who was woken by a change in between was held against that state,
    /// found no answer, and slept until its time was over.
    #[test]
    fn a_change_behind_the_state_at_hand_is_held_against_the_next_one() {
        let request = Request {
            method: "GET",
            target: "/v1/kv/a?index=5",
            headers: Headers(&[]),
            body: Default::default(),
            closes: false,
            is_old: false,
        };
        let asked = Asked::new(request, IpAddr::from([127, 0, 0, 1]), Nanos(0)).unwrap();
        let mut change = Vec::new();
        Notice::Key(b"a").write(&mut change);
        let mut waits = Waits::default();
        let group = waits.join(asked, &change, ConnId { slot: 1, generation: 1 });
        assert!(waits.hear(&change));
        waits.on_state();
        assert!(waits.hear(&change));
        assert_eq!(waits.next().map(|(group, _)| group), Some(group));
        assert!(waits.next().is_none() && waits.has_woken());
        waits.on_state();
        assert_eq!(waits.next().map(|(group, _)| group), Some(group));
    }
}
