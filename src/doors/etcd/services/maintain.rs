//! Hashes and snapshots of all keys. They are computed from a picture, in slices, at the client's pace.

use quorate_bolt::records::{self, Change, Pair, Revision};
use quorate_bolt::{HashKv, Writer};
use quorate_door::Cx;
use quorate_door::watch::UNREAD_MAX;
use quorate_realms::kv::{Past, Picture, Walk};
use quorate_wire::protobuf::{put_bytes, put_number};

use crate::codec::calls::Method;
use crate::codec::grpc::{code, refusal};
use crate::codec::records::Header;
use crate::state::call::Phase;
use crate::state::history_scan::{Export, HistoryPass, HistoryScan, compacted};
use crate::state::session::Session;

/// The maximum number of changes that one turn visits. A large value counts as several.
const CHANGES_PER_TURN: usize = 1_000;
/// The size of a snapshot message. The checksum follows in a message of its own.
const PIECE: usize = 32 << 10;
const SUM: usize = 32;

fn change_of<'a>(past: &Past<'a>) -> Change<'a> {
    let (main, sub) = (past.revision.0, u64::from(past.revision.1));
    let revision = Revision { main, sub };
    let key = past.record.key;
    if past.is_deletion {
        return Change { revision, is_deletion: true, key, ..Change::default() };
    }
    Change {
        revision,
        is_deletion: false,
        key,
        create_revision: past.record.create,
        mod_revision: main,
        version: past.record.version,
        value: past.record.value,
        lease: past.record.lease,
    }
}

/// Adds one slice of the history to a hash at `revision`. Returns true when the hash is complete.
pub fn hash_slice(picture: &Picture, walk: &mut Walk, hash: &mut HashKv, revision: u64) -> bool {
    let add = |past: &Past<'_>| hash.add(&change_of(past), || past.is_newest(revision));
    picture.walk(walk, &mut picture.visits(CHANGES_PER_TURN), add)
}

impl Session {
    /// Runs one slice of a hash or snapshot. Returns true when the call has ended.
    pub(crate) fn step_history(&mut self, cx: &mut Cx<'_>, stream: u32, work: &mut HistoryScan) -> bool {
        let HistoryScan { picture, walk, pass } = work;
        match std::mem::replace(pass, HistoryPass::Nothing) {
            HistoryPass::Hash(mut hash, revision) => {
                if !hash_slice(picture, walk, &mut hash, revision) {
                    *pass = HistoryPass::Hash(hash, revision);
                    return false;
                }
                let header = Header::of(cx.standing());
                let is_bare = self.conn().server.call(stream).is_some_and(|call| call.method == Method::Hash);
                self.respond(cx, stream, |out| {
                    header.put(out, picture.revision());
                    put_number(out, 2, u64::from(hash.finish()));
                    if is_bare {
                        return;
                    }
                    put_number(out, 3, compacted(picture).unwrap_or(u64::MAX));
                    put_number(out, 4, revision);
                });
                true
            }
            HistoryPass::Plan(export, mut plan) => {
                let mut key = Vec::new();
                let put = |past: &Past<'_>| {
                    let change = change_of(past);
                    key.clear();
                    change.put_key(&mut key);
                    plan.put(&key, change.value_len());
                };
                if !picture.walk(walk, &mut picture.visits(CHANGES_PER_TURN), put) {
                    *pass = HistoryPass::Plan(export, plan);
                    return false;
                }
                for (name, pairs) in &export.after {
                    plan.bucket(name);
                    pairs.iter().for_each(|(key, value)| plan.put(key, value.len()));
                }
                walk.rewind();
                let layout = plan.finish();
                *pass = HistoryPass::Write(export, Box::new(Writer::new(layout)), layout.length());
                false
            }
            HistoryPass::Write(export, writer, left) => self.write_on(cx, stream, work, export, writer, left),
            HistoryPass::Nothing => true,
        }
    }

    fn write_on(
        &mut self,
        cx: &mut Cx<'_>,
        stream: u32,
        work: &mut HistoryScan,
        mut export: Box<Export>,
        mut writer: Box<Writer>,
        mut left: u64,
    ) -> bool {
        if !std::mem::replace(&mut export.begun, true) {
            write_buckets(&mut writer, &export.before);
            writer.bucket(records::KEY);
        }
        let (mut key, mut value) = (Vec::new(), Vec::new());
        let is_last = work.picture.walk(&mut work.walk, &mut work.picture.visits(CHANGES_PER_TURN), |past| {
            let change = change_of(past);
            key.clear();
            value.clear();
            change.put_key(&mut key);
            change.put_value(&mut value);
            writer.put(&key, &value);
        });
        if !is_last {
            let ready = writer.out().len() / PIECE * PIECE;
            let pieces: Vec<u8> = writer.out().drain(..ready).collect();
            pieces
                .chunks(PIECE)
                .for_each(|piece| self.send_piece(cx, stream, piece, &mut left, &export.storage));
            work.pass = HistoryPass::Write(export, writer, left);
            return false;
        }
        write_buckets(&mut writer, &export.after);
        match writer.finish() {
            Ok(rest) => {
                let (rest, sum) = rest.split_at(rest.len().saturating_sub(SUM));
                rest.chunks(PIECE)
                    .for_each(|piece| self.send_piece(cx, stream, piece, &mut left, &export.storage));
                self.send_piece(cx, stream, sum, &mut left, &export.storage);
                self.end(cx, stream);
            }
            Err(why) => self.refuse(cx, stream, &refusal(code::INTERNAL, why.to_string())),
        }
        true
    }

    fn send_piece(&mut self, cx: &mut Cx<'_>, stream: u32, piece: &[u8], left: &mut u64, storage: &str) {
        *left = left.saturating_sub(piece.len() as u64);
        self.send_message(cx, stream, |out| {
            put_number(out, 2, *left);
            put_bytes(out, 3, piece);
            put_bytes(out, 4, storage.as_bytes());
        });
    }

    /// Whether the client has read enough output for the next slice to run.
    pub(crate) fn may_work(&mut self, cx: &Cx<'_>, stream: u32) -> bool {
        self.conn().server.unsent_of(stream) + cx.out_len() <= UNREAD_MAX
    }

    pub(crate) fn begin_work(&mut self, cx: &mut Cx<'_>, stream: u32, work: HistoryScan) {
        if let Some(call) = self.conn().server.call(stream) {
            call.phase = Phase::Work(Box::new(work));
            self.conn().long.push_back(stream);
            self.set_alarm(cx);
        }
    }
}

fn write_buckets(writer: &mut Writer, buckets: &[(&'static str, Vec<Pair>)]) {
    for (name, pairs) in buckets {
        writer.bucket(name);
        pairs.iter().for_each(|(key, value)| writer.put(key, value));
    }
}
