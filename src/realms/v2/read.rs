//! Queries for a node with its descendants, and for events.

use std::ops::Bound;

use super::ops::{self, Action, Event, Query, Which, flag, reply_flag};
use super::{EVENTS, NODES, V2, key_of, path_of, put_refusal};
use crate::reply::{self, Status};
use crate::{Flow, Mark, Resume};

/// The maximum size of a reply, which the door renders in one piece.
const ANSWER_MAX: usize = 16 << 20;

impl V2 {
    pub(super) fn answer(&self, query: &[u8], mark: &mut Mark, out: &mut Vec<u8>) -> Flow {
        match Query::decode(query) {
            None => reply::bare(out, Status::Malformed, self.index),
            Some(query) if query.which == Which::Node => return self.list(&query, mark, out),
            Some(query) if query.which == Which::Event => self.event(&query, mark, out),
            Some(_) => {
                let start = reply::begin(out);
                let counts = self.counts.get();
                counts.as_flattened().iter().for_each(|count| out.extend_from_slice(&count.to_le_bytes()));
                reply::finish(out, start, Status::Ok, 0, self.index);
            }
        }
        Flow::Done
    }

    fn list(&self, query: &Query<'_>, mark: &mut Mark, out: &mut Vec<u8>) -> Flow {
        let top = key_of(query.path);
        let (start, mut next) = match mark.at.take() {
            Some(at) => (at.start, at.key),
            None => {
                let found = self.find(query.path);
                let start = out.len();
                match &found {
                    Err(refused) => put_refusal(out, refused, self.index),
                    Ok(node) if node.until > 0 && query.flags & flag::TIMED == 0 => {
                        return self.ask_when(start, out);
                    }
                    Ok(node) => {
                        reply::begin(out);
                        Event::begin(out, Action::Get, 0, self.heard_of.0);
                        Event::put(out, query.path, node);
                    }
                }
                self.count(Action::Get, found.is_err());
                if found.is_err() {
                    return Flow::Done;
                }
                (start, [&top[..], &[0]].concat())
            }
        };
        while let Some((key, record)) =
            self.tables[NODES].first_from(&next).filter(|(key, _)| key.starts_with(&top))
        {
            if mark.visits == 0 {
                mark.at = Some(Resume { start, key: next, ..Resume::default() });
                return Flow::Again;
            }
            mark.spend(1, record.len());
            let (mut key, node) = (key.to_vec(), ops::Node::decode(record));
            let path = path_of(&key);
            let name =
                path.iter().rposition(|byte| *byte == b'/').map_or(&path[..], |slash| &path[slash + 1..]);
            let is_hidden = name.first() == Some(&b'_');
            match node.filter(|_| !is_hidden) {
                Some(node) if node.until > 0 && query.flags & flag::TIMED == 0 => {
                    return self.ask_when(start, out);
                }
                Some(node) => Event::put(out, &path, &node),
                None => {}
            }
            if out.len() - start > ANSWER_MAX {
                out.truncate(start);
                let why = "an answer has at most 16 MiB; ask for parts of this directory";
                put_refusal(out, &(ops::code::INTERNAL, why.into()), self.index);
                return Flow::Done;
            }
            // Descend only into visible nodes of a recursive query.
            if is_hidden || query.flags & flag::RECURSIVE == 0 {
                key.pop();
                key.push(1);
            } else {
                key.push(0);
            }
            next = key;
        }
        reply::finish(out, start, Status::Ok, 0, self.index);
        Flow::Done
    }

    /// Replies that the door must submit a `CLOCK` command and retry.
    fn ask_when(&self, start: usize, out: &mut Vec<u8>) -> Flow {
        out.truncate(start);
        reply::begin(out);
        reply::finish(out, start, Status::Ok, reply_flag::WHEN, self.index);
        Flow::Done
    }

    fn event(&self, query: &Query<'_>, mark: &mut Mark, out: &mut Vec<u8>) {
        let events = &self.tables[EVENTS];
        let index = |key: &[u8]| key.try_into().map_or(0, u64::from_be_bytes);
        let oldest = events.first_from(&[]).map_or(0, |(key, _)| index(&key.to_vec()));
        let since = if query.since == 0 { self.index + 1 } else { query.since };
        if since < oldest {
            let cause = format!("the requested history has been cleared [{oldest}/{since}]");
            return put_refusal(out, &(ops::code::CLEARED, cause.into_bytes()), self.index);
        }
        let found = events.ascend(Bound::Included(&since.to_be_bytes())).find(|(key, event)| {
            mark.spend(1, 0);
            let is_live = query.live > 0 && index(&key.to_vec()) >= query.live;
            let event = Event::decode(event);
            event.is_some_and(|event| event.concerns(query.path, query.flags & flag::RECURSIVE != 0, is_live))
        });
        let start = reply::begin(out);
        out.extend_from_slice(found.map_or(&[], |(_, event)| event));
        reply::finish(out, start, Status::Ok, 0, self.index);
    }
}
