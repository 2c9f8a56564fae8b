//! Queries for a node with its descendants, and for events.

use std::ops::Bound;

use quorate_api::{Meter, Progress, QueryCursor, Rate, ReadError};
use quorate_base::Nanos;
use quorate_frames::reply::{self, Status};
use quorate_tables::Table;
use quorate_tables::access::{Cursor, Fallible};

use super::nodes::{Nodes, StoredNode, key_to_path, path_to_key};
use super::ops::{self, Action, Event, Query, QueryKind, flag, reply_flag};
use super::{EVENTS, V2, write_error};

fn needs_clock(query: &Query<'_>, node: &ops::Node<'_>) -> bool {
    node.expires_at > 0 && query.flags & flag::AFTER_CLOCK == 0
}

/// Whether the last name in the path starts with an underscore.
fn is_hidden(path: &[u8]) -> bool {
    path.rsplit(|byte| *byte == b'/').next().is_some_and(|name| name.starts_with(b"_"))
}

/// A copy of the nodes, for a listing that is too large for the apply stage.
pub struct NodesView {
    records: Table,
    values: Table,
    index: u64,
    latest_time: Nanos,
}

impl NodesView {
    pub(super) fn new(realm: &V2) -> NodesView {
        let Nodes { records, values } = realm.nodes();
        let V2 { index, latest_time, .. } = *realm;
        NodesView { records: records.view(), values: values.view(), index, latest_time }
    }

    /// Returns the realm's reply to a query for a node.
    pub fn list(&self, query: &Query<'_>, meter: &Meter) -> Result<Vec<u8>, ReadError> {
        let nodes = Nodes { records: &self.records, values: &self.values };
        let listing = Listing { nodes, index: self.index, now: self.latest_time, query, meter };

        let mut resume = None;
        let mut out = Vec::new();
        while listing.step(&mut resume, &mut out)? == Progress::Pending {}
        Ok(out)
    }
}

/// A query for a node and its descendants.
struct Listing<'a> {
    nodes: Nodes<'a>,
    index: u64,
    now: Nanos,
    query: &'a Query<'a>,
    meter: &'a Meter,
}

impl Listing<'_> {
    fn step(
        &self,
        resume: &mut Option<QueryCursor>,
        out: &mut Vec<u8>,
    ) -> Result<Progress, ReadError> {
        let prefix = path_to_key(self.query.path, self.meter);
        let (start, mut next_key) = match resume.take() {
            Some(cursor) => (cursor.response_offset, cursor.key),
            None => {
                let start = out.len();
                if self.begin(&prefix, out)? == Progress::Done {
                    return Ok(Progress::Done);
                }
                (start, [&prefix[..], &[0]].concat())
            }
        };

        while let Some((key, record)) = self.nodes.records.first_from(&next_key, self.meter)
            && key.starts_with(&prefix)
        {
            let mut key = key.to_vec();
            let path = key_to_path(&key, self.meter);
            let is_hidden = is_hidden(&path);
            match StoredNode::decode(record).filter(|_| !is_hidden) {
                Some(stored) if needs_clock(self.query, &stored.node) => {
                    return Ok(self.request_clock(start, out));
                }
                Some(stored) => self.put_node(&key, &path, stored, out)?,
                None => self.meter.check()?,
            }

            // Descend only into visible nodes of a recursive query. Every key ends with a 0 byte,
            // so changing that byte to 1 skips the node's descendants.
            if is_hidden || self.query.flags & flag::RECURSIVE == 0 {
                key.pop();
                key.push(1);
            } else {
                key.push(0);
            }
            next_key = key;

            if self.meter.should_yield() {
                let cursor = QueryCursor { response_offset: start, ..QueryCursor::default() };
                *resume = Some(QueryCursor { key: next_key, ..cursor });
                return Ok(Progress::Pending);
            }
        }

        reply::finish(out, start, Status::Ok, 0, self.index);
        Ok(Progress::Done)
    }

    /// Writes the queried node. Returns `Pending` if its descendants must follow.
    fn begin(&self, key: &[u8], out: &mut Vec<u8>) -> Result<Progress, ReadError> {
        Ok(match self.nodes.find(self.query.path, self.meter) {
            Err(error) => {
                write_error(out, &error, self.index);
                Progress::Done
            }
            Ok(stored) if needs_clock(self.query, &stored.node) => {
                self.request_clock(out.len(), out)
            }
            Ok(stored) => {
                reply::begin(out);
                Event::begin(out, Action::Get, 0, self.now.0);
                self.put_node(key, self.query.path, stored, out)?;
                Progress::Pending
            }
        })
    }

    fn put_node(
        &self,
        key: &[u8],
        path: &[u8],
        stored: StoredNode<'_>,
        out: &mut Vec<u8>,
    ) -> Result<(), ReadError> {
        let size_bytes = Event::NODE_OVERHEAD_BYTES + path.len() + stored.value.len();
        self.meter.reserve(size_bytes)?;
        self.meter.try_charge(Rate::RECORD.cost(1) + Rate::STORE.cost(size_bytes))?;

        let node = self.nodes.try_load(key, stored, Fallible::retry(self.meter))?;
        Event::put_node(out, path, &node);
        Ok(())
    }

    /// Discards the output from `start` on, and replies that the door must submit a `CLOCK` command
    /// and retry.
    fn request_clock(&self, start: usize, out: &mut Vec<u8>) -> Progress {
        out.truncate(start);
        reply::begin(out);
        reply::finish(out, start, Status::Ok, reply_flag::NEEDS_CLOCK, self.index);
        Progress::Done
    }
}

impl V2 {
    pub(super) fn execute_query(
        &self,
        query: &[u8],
        resume: &mut Option<QueryCursor>,
        out: &mut Vec<u8>,
        meter: &Meter,
    ) -> Result<Progress, ReadError> {
        let Some(query) = Query::decode(query) else {
            reply::write_status(out, Status::Malformed, self.index);
            return Ok(Progress::Done);
        };

        match query.kind {
            QueryKind::Node => self.list(&query, resume, out, meter),
            QueryKind::Event => self.query_event(&query, resume, out, meter),
            QueryKind::Stats => {
                let start = reply::begin(out);
                for count in self.action_counts.get().as_flattened() {
                    out.extend_from_slice(&count.to_le_bytes());
                }
                reply::finish(out, start, Status::Ok, 0, self.index);
                Ok(Progress::Done)
            }
        }
    }

    fn list(
        &self,
        query: &Query<'_>,
        resume: &mut Option<QueryCursor>,
        out: &mut Vec<u8>,
        meter: &Meter,
    ) -> Result<Progress, ReadError> {
        let nodes = self.nodes();
        if resume.is_none() && query.flags & flag::AFTER_CLOCK == 0 {
            self.count_action(Action::Get, nodes.find(query.path, meter).is_err());
        }
        Listing { nodes, index: self.index, now: self.latest_time, query, meter }.step(resume, out)
    }

    /// Finds the first event that a watch needs. The cursor's `count` is the next index to examine.
    fn query_event(
        &self,
        query: &Query<'_>,
        resume: &mut Option<QueryCursor>,
        out: &mut Vec<u8>,
        meter: &Meter,
    ) -> Result<Progress, ReadError> {
        let oldest_index = self.index + 1 - self.tables[EVENTS].len();
        let wait_index = match resume.take() {
            Some(cursor) => cursor.count,
            None if query.wait_index == 0 => self.index + 1,
            None => query.wait_index,
        };
        if wait_index < oldest_index {
            let cause =
                format!("the requested history has been cleared [{oldest_index}/{wait_index}]");
            write_error(out, &(ops::code::EVENT_INDEX_CLEARED, cause.into_bytes()), self.index);
            return Ok(Progress::Done);
        }

        let from = wait_index.to_be_bytes();
        let access = Fallible::retry(meter);
        let mut events = self.tables[EVENTS].ascend(Bound::Included(&from[..]), access)?;
        let mut found: &[u8] = &[];
        while let Some((_, bytes)) = events.try_next()? {
            let Some(event) = Event::decode(bytes) else { continue };
            let is_live = query.live_index > 0 && event.index() >= query.live_index;
            let path_len = event.nodes().next().map_or(0, |(path, _)| path.len());
            meter.charge_each(Rate::TRANSFER, path_len);
            if event.matches_watch(query.path, query.flags & flag::RECURSIVE != 0, is_live) {
                found = bytes;
                break;
            }

            if meter.should_yield() {
                let cursor = QueryCursor { response_offset: out.len(), ..QueryCursor::default() };
                *resume = Some(QueryCursor { count: event.index() + 1, ..cursor });
                return Ok(Progress::Pending);
            }
        }

        let start = reply::begin(out);
        out.extend_from_slice(found);
        reply::finish(out, start, Status::Ok, 0, self.index);
        Ok(Progress::Done)
    }
}
