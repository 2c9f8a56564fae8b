//! Queries for a node with its descendants, and for events.

use std::ops::Bound;

use quorate_api::{Progress, QueryBudget, QueryCursor};
use quorate_frames::reply::{self, Status};

use super::ops::{self, Action, Event, Query, QueryKind, flag, reply_flag};
use super::{EVENTS, NODES, V2, key_to_path, path_to_key, write_error};

/// The maximum size of a reply. It is limited because the door converts each reply to JSON in one
/// piece.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

fn needs_clock(query: &Query<'_>, node: &ops::Node<'_>) -> bool {
    node.expires_at > 0 && query.flags & flag::AFTER_CLOCK == 0
}

/// Whether the last name in the path starts with an underscore.
fn is_hidden(path: &[u8]) -> bool {
    path.rsplit(|byte| *byte == b'/').next().is_some_and(|name| name.starts_with(b"_"))
}

impl V2 {
    pub(super) fn execute_query(
        &self,
        query: &[u8],
        budget: &mut QueryBudget,
        out: &mut Vec<u8>,
    ) -> Progress {
        match Query::decode(query) {
            None => reply::write_status(out, Status::Malformed, self.index),
            Some(query) if query.kind == QueryKind::Node => return self.list(&query, budget, out),
            Some(query) if query.kind == QueryKind::Event => self.query_event(&query, budget, out),
            Some(_) => {
                let start = reply::begin(out);
                let action_counts = self.action_counts.get();
                action_counts
                    .as_flattened()
                    .iter()
                    .for_each(|count| out.extend_from_slice(&count.to_le_bytes()));
                reply::finish(out, start, Status::Ok, 0, self.index);
            }
        }
        Progress::Done
    }

    fn list(&self, query: &Query<'_>, budget: &mut QueryBudget, out: &mut Vec<u8>) -> Progress {
        let prefix = path_to_key(query.path);
        let (start, mut next_key) = match budget.resume.take() {
            Some(cursor) => (cursor.response_offset, cursor.key),
            None => {
                let start = out.len();
                if self.begin_list(query, out) == Progress::Done {
                    return Progress::Done;
                }
                (start, [&prefix[..], &[0]].concat())
            }
        };

        while let Some((key, record)) =
            self.tables[NODES].first_from(&next_key).filter(|(key, _)| key.starts_with(&prefix))
        {
            if budget.visits == 0 {
                budget.resume = Some(QueryCursor {
                    response_offset: start,
                    key: next_key,
                    ..QueryCursor::default()
                });
                return Progress::Pending;
            }

            budget.spend(1, record.len());
            let mut key = key.to_vec();
            let node = ops::Node::decode(record);
            let path = key_to_path(&key);
            let is_hidden = is_hidden(&path);
            match node.filter(|_| !is_hidden) {
                Some(node) if needs_clock(query, &node) => return self.request_clock(start, out),
                Some(node) => Event::put_node(out, &path, &node),
                None => {}
            }
            if out.len() - start > RESPONSE_BYTES_MAX {
                out.truncate(start);
                let reason = "a response has at most 16 MiB; request parts of this directory";
                write_error(out, &(ops::code::INTERNAL, reason.into()), self.index);
                return Progress::Done;
            }

            // Descend only into visible nodes of a recursive query. Every key ends with a 0 byte,
            // so changing that byte to 1 skips the node's descendants.
            if is_hidden || query.flags & flag::RECURSIVE == 0 {
                key.pop();
                key.push(1);
            } else {
                key.push(0);
            }
            next_key = key;
        }

        reply::finish(out, start, Status::Ok, 0, self.index);
        Progress::Done
    }

    /// Writes the queried node. Returns `Pending` if its descendants must follow.
    fn begin_list(&self, query: &Query<'_>, out: &mut Vec<u8>) -> Progress {
        match self.find(query.path) {
            Err(error) => {
                write_error(out, &error, self.index);
                self.count_action(Action::Get, true);
                Progress::Done
            }
            Ok(node) if needs_clock(query, &node) => self.request_clock(out.len(), out),
            Ok(node) => {
                reply::begin(out);
                Event::begin(out, Action::Get, 0, self.latest_time.0);
                Event::put_node(out, query.path, &node);
                self.count_action(Action::Get, false);
                Progress::Pending
            }
        }
    }

    /// Discards the output from `start` on, and replies that the door must submit a `CLOCK` command
    /// and retry.
    fn request_clock(&self, start: usize, out: &mut Vec<u8>) -> Progress {
        out.truncate(start);
        reply::begin(out);
        reply::finish(out, start, Status::Ok, reply_flag::NEEDS_CLOCK, self.index);
        Progress::Done
    }

    fn query_event(&self, query: &Query<'_>, budget: &mut QueryBudget, out: &mut Vec<u8>) {
        let events = &self.tables[EVENTS];
        let decode_index = |key: &[u8]| key.try_into().map_or(0, u64::from_be_bytes);
        let oldest_index = events.first_from(&[]).map_or(0, |(key, _)| decode_index(&key.to_vec()));
        let wait_index = if query.wait_index == 0 { self.index + 1 } else { query.wait_index };
        if wait_index < oldest_index {
            let cause =
                format!("the requested history has been cleared [{oldest_index}/{wait_index}]");
            return write_error(
                out,
                &(ops::code::EVENT_INDEX_CLEARED, cause.into_bytes()),
                self.index,
            );
        }
        let result =
            events.ascend(Bound::Included(&wait_index.to_be_bytes())).find(|(key, event)| {
                budget.spend(1, 0);
                let is_live =
                    query.live_index > 0 && decode_index(&key.to_vec()) >= query.live_index;
                let event = Event::decode(event);
                event.is_some_and(|event| {
                    event.matches_watch(query.path, query.flags & flag::RECURSIVE != 0, is_live)
                })
            });
        let start = reply::begin(out);
        out.extend_from_slice(result.map_or(&[], |(_, event)| event));
        reply::finish(out, start, Status::Ok, 0, self.index);
    }
}
