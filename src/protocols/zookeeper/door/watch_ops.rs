//! Requests that add, check, remove or restore watches.

use std::collections::VecDeque;

use quorate_api::door::Cx;

use super::session::Session;
use super::watches::{WatchKind, mode};
use super::{Zk, wire};
use crate::realm::jute::{Reader, Write, strings};
use crate::realm::ops::{code, op};
use crate::realm::read::event;

/// The maximum number of watches that are restored with one read of the realm.
const WATCHES_PER_CHUNK: usize = 16;

/// The maximum number of such reads that a connection has in flight. Each path may cost a disk
/// read, during which writes wait.
pub(super) const CHUNKS_IN_FLIGHT_MAX: usize = VECTOR_COUNT;

/// The number of path vectors in a `setWatches2` record.
const VECTOR_COUNT: usize = 5;

/// Splits a `setWatches` record into records of at most `WATCHES_PER_CHUNK` paths.
pub(super) fn split_set_watches(record: &[u8]) -> VecDeque<Vec<u8>> {
    let (since_zxid, vectors) = record.split_at(8);
    let mut reader = Reader::new(vectors);
    let mut chunks = VecDeque::new();

    for index in 0..VECTOR_COUNT {
        let Ok(vector) = reader.string_vector() else { break };
        let mut paths = strings(vector).peekable();
        while paths.peek().is_some() {
            let mut chunk = since_zxid.to_vec();
            // A chunk holds paths of only one vector. Write a length of 0 for each vector before
            // it.
            chunk.resize(8 + 4 * index, 0);
            let count_offset = chunk.len();
            chunk.put_i32(0);
            let mut path_count = 0i32;
            for path in paths.by_ref().take(WATCHES_PER_CHUNK) {
                chunk.put_bytes(path);
                path_count += 1;
            }
            chunk[count_offset..count_offset + 4].copy_from_slice(&path_count.to_be_bytes());
            chunk.resize(chunk.len() + 4 * (VECTOR_COUNT - 1 - index), 0);
            chunks.push_back(chunk);
        }
    }

    if chunks.is_empty() {
        chunks.push_back(record.to_vec());
    }
    chunks
}

impl Session {
    /// Handles `addWatch`, `checkWatches` or `removeWatches`. Returns the error code and the body
    /// of the response.
    pub(super) fn on_watch_op(
        &mut self,
        door: &mut Zk,
        cx: &mut Cx<'_>,
        opcode: i32,
        record: &[u8],
    ) -> (i32, Vec<u8>) {
        let mut reader = Reader::new(record);
        let (Ok(path), Ok(watch_type)) = (reader.bytes(), reader.i32()) else {
            return (code::MARSHALLING_ERROR, Vec::new());
        };
        // As in ZooKeeper, a null path is accepted and never fires.
        let path = path.unwrap_or(b"\0");

        let conn = cx.conn;
        let meter = cx.meter();
        let watches = &mut door.watches;
        if opcode == op::ADD_WATCH {
            match watch_type {
                0 => {
                    watches.add(WatchKind::Data, path, conn, mode::PERSISTENT, meter);
                    watches.add(WatchKind::Child, path, conn, mode::PERSISTENT, meter);
                }
                1 => watches.add(WatchKind::Data, path, conn, mode::RECURSIVE, meter),
                _ => return (code::MARSHALLING_ERROR, Vec::new()),
            }
            door.update_watch_stats();
            return (code::OK, vec![0; 4]);
        }

        // The watch tables and modes that each of ZooKeeper's `WatcherType` values covers.
        let targets: &[(WatchKind, u8)] = match watch_type {
            1 => &[(WatchKind::Child, mode::ONCE)],
            2 => &[(WatchKind::Data, mode::ONCE)],
            3 => &[(WatchKind::Child, mode::ANY), (WatchKind::Data, mode::ANY)],
            4 => &[(WatchKind::Data, mode::PERSISTENT), (WatchKind::Child, mode::PERSISTENT)],
            5 => &[(WatchKind::Data, mode::RECURSIVE)],
            _ => return (code::MARSHALLING_ERROR, Vec::new()),
        };

        let mut has_watch = false;
        for &(kind, modes) in targets {
            has_watch |= match opcode {
                op::REMOVE_WATCHES => watches.remove(kind, path, conn, modes, meter),
                _ => watches.modes(kind, path, conn) & modes != 0,
            };
        }
        door.update_watch_stats();
        (if has_watch { code::OK } else { code::NO_WATCHER }, Vec::new())
    }

    /// Restores a reconnected client's watches. `missed_events` holds one byte per watch: the type
    /// of the event that the watch has missed, or `event::NONE`. A watch that has missed an event
    /// fires at once, and the other watches are registered.
    pub(super) fn restore_watches(
        &mut self,
        door: &mut Zk,
        cx: &mut Cx<'_>,
        opcode: i32,
        record: &[u8],
        missed_events: &[u8],
    ) {
        let mut reader = Reader::new(record);
        let _last_zxid = reader.i64();

        let tables: &[(WatchKind, u8)] = &[
            (WatchKind::Data, mode::ONCE),
            (WatchKind::Data, mode::ONCE),
            (WatchKind::Child, mode::ONCE),
            (WatchKind::Data, mode::PERSISTENT),
            (WatchKind::Data, mode::RECURSIVE),
        ];
        let vector_count = if opcode == op::SET_WATCHES2 { 5 } else { 3 };
        let mut missed_events = missed_events.iter();

        for &(kind, modes) in &tables[..vector_count] {
            let Ok(vector) = reader.string_vector() else { return };
            for path in strings(vector) {
                match missed_events.next() {
                    None | Some(&event::NONE) => {
                        door.watches.add(kind, path, cx.conn, modes, cx.meter());
                        if modes == mode::PERSISTENT {
                            door.watches.add(WatchKind::Child, path, cx.conn, modes, cx.meter());
                        }
                    }
                    Some(&event_type) => wire::write_event(self.out(cx), -1, event_type, path),
                }
            }
        }

        door.update_watch_stats();
    }
}
