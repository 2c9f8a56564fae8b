//! Requests that add, check, remove or restore watches.

use std::collections::VecDeque;

use quorate_base::planted::{self, Bug};
use quorate_door::Cx;
use quorate_realms::tree::jute::{Reader, Write, strings};
use quorate_realms::tree::ops::{code, op};
use quorate_realms::tree::read::event;

use super::session::Session;
use super::watches::{Kind, mode};
use super::{Zk, wire};

/// The maximum number of watches that one read restores.
const PIECE: usize = 500;

/// The cost of adding one watch, in the unit of `Cx::spend`.
const WATCH_BYTES: usize = 1 << 10;

/// The number of path vectors in a `setWatches2` record.
const VECTORS: usize = 5;

/// Splits a `setWatches` record into records of at most `PIECE` paths.
pub(super) fn pieces(record: &[u8]) -> VecDeque<Vec<u8>> {
    let (since, vectors) = record.split_at(8);
    let (mut reader, mut pieces) = (Reader::new(vectors), VecDeque::new());
    for nth in 0..VECTORS {
        let Ok(vector) = reader.string_vector() else { break };
        let mut paths = strings(vector).peekable();
        while paths.peek().is_some() {
            let mut piece = since.to_vec();
            // The other vectors are empty.
            piece.resize(8 + 4 * nth, 0);
            let count = piece.len();
            piece.put_i32(0);
            let mut told = 0i32;
            for path in paths.by_ref().take(PIECE) {
                piece.put_bytes(path);
                told += 1;
            }
            piece[count..count + 4].copy_from_slice(&told.to_be_bytes());
            piece.resize(piece.len() + 4 * (VECTORS - 1 - nth), 0);
            pieces.push_back(piece);
        }
    }
    if pieces.is_empty() {
        pieces.push_back(record.to_vec());
    }
    pieces
}

impl Session {
    /// Handles a request that affects only the watch tables.
    pub(super) fn on_table(
        &mut self,
        door: &mut Zk,
        cx: &mut Cx<'_>,
        code: i32,
        record: &[u8],
    ) -> (i32, Vec<u8>) {
        let mut reader = Reader::new(record);
        let (Ok(path), Ok(which)) = (reader.bytes(), reader.i32()) else {
            return (code::MARSHALLING_ERROR, Vec::new());
        };
        // As in ZooKeeper, a null path is accepted and never fires.
        let path = path.unwrap_or(b"\0");
        let (conn, watches) = (cx.conn, &mut door.watches);
        if code == op::ADD_WATCH {
            match which {
                0 => {
                    watches.add(Kind::Data, path, conn, mode::PERSISTENT);
                    watches.add(Kind::Child, path, conn, mode::PERSISTENT);
                }
                1 => watches.add(Kind::Data, path, conn, mode::RECURSIVE),
                _ => return (code::MARSHALLING_ERROR, Vec::new()),
            }
            door.count_watches();
            return (code::OK, vec![0; 4]);
        }
        // The tables and modes that each watcher type covers.
        let places: &[(Kind, u8)] = match which {
            1 => &[(Kind::Child, mode::ONCE)],
            2 => &[(Kind::Data, mode::ONCE)],
            3 => &[(Kind::Child, mode::ANY), (Kind::Data, mode::ANY)],
            4 => &[(Kind::Data, mode::PERSISTENT), (Kind::Child, mode::PERSISTENT)],
            5 => &[(Kind::Data, mode::RECURSIVE)],
            _ => return (code::MARSHALLING_ERROR, Vec::new()),
        };
        let mut found = false;
        for &(kind, modes) in places {
            found |= match code {
                op::REMOVE_WATCHES => watches.remove(kind, path, conn, modes),
                _ => watches.modes(kind, path, conn) & modes != 0,
            };
        }
        door.count_watches();
        (if found { code::OK } else { code::NO_WATCHER }, Vec::new())
    }

    /// Restores a reconnected client's watches. Those that missed a change fire at once, and the others are registered.
    pub(super) fn take_watches(
        &mut self,
        door: &mut Zk,
        cx: &mut Cx<'_>,
        code: i32,
        record: &[u8],
        missed: &[u8],
    ) {
        let mut reader = Reader::new(record);
        let _since = reader.i64();
        let tables: &[(Kind, u8)] = &[
            (Kind::Data, mode::ONCE),
            (Kind::Data, mode::ONCE),
            (Kind::Child, mode::ONCE),
            (Kind::Data, mode::PERSISTENT),
            (Kind::Data, mode::RECURSIVE),
        ];
        let count = if code == op::SET_WATCHES2 { 5 } else { 3 };
        let mut missed = missed.iter();
        for &(kind, modes) in &tables[..count] {
            let Ok(vector) = reader.string_vector() else { return };
            for path in strings(vector) {
                match missed.next() {
                    told if planted::is(Bug::MissedUntold) || matches!(told, None | Some(&event::NONE)) => {
                        cx.spend(WATCH_BYTES);
                        door.watches.add(kind, path, cx.conn, modes);
                        if modes == mode::PERSISTENT {
                            door.watches.add(Kind::Child, path, cx.conn, modes);
                        }
                    }
                    told => {
                        let what = *told.unwrap_or(&event::NONE);
                        wire::write_event(self.out(cx), -1, what, path);
                    }
                }
            }
        }
        door.count_watches();
    }
}
