//! The `Hash`, `HashKV` and `Snapshot` calls. They scan a read view incrementally, at the client's pace.

use quorate_bolt::records::{self, Change, Pair, Revision};
use quorate_bolt::{HashKv, Writer};
use quorate_door::Cx;
use quorate_door::watch::UNSENT_BYTES_MAX;
use quorate_realms::kv::{HistoryCursor, KeyChange, ReadView};
use quorate_wire::etcd::{HashKvResponse, SnapshotResponse};
use quorate_wire::protobuf::put_fields;

use crate::codec::grpc::{code, rpc_error};
use crate::codec::methods::Method;
use crate::codec::records::Header;
use crate::state::call::Phase;
use crate::state::history_scan::{HistoryPass, HistoryScan, SnapshotExport, compact_revision};
use crate::state::session::Session;

/// The maximum number of changes that one turn visits. A large value counts as several.
const CHANGES_PER_TURN: usize = 1_000;
/// The size of a snapshot message. The checksum follows in a message of its own.
const CHUNK_SIZE: usize = 32 << 10;
const CHECKSUM_SIZE: usize = 32;

fn to_bolt_change<'a>(key_change: &KeyChange<'a>) -> Change<'a> {
    let (main, sub) = (key_change.revision.0, u64::from(key_change.revision.1));
    let revision = Revision { main, sub };
    let key = key_change.record.key;
    if key_change.is_deletion {
        return Change { revision, is_deletion: true, key, ..Change::default() };
    }
    Change {
        revision,
        is_deletion: false,
        key,
        create_revision: key_change.record.create_revision,
        mod_revision: main,
        version: key_change.record.version,
        value: key_change.record.value,
        lease: key_change.record.lease,
    }
}

/// Adds one slice of the history to a hash at `revision`. Returns true when the hash is complete.
pub fn hash_slice(view: &ReadView, cursor: &mut HistoryCursor, hash: &mut HashKv, revision: u64) -> bool {
    let add = |key_change: &KeyChange<'_>| hash.add(&to_bolt_change(key_change), || key_change.is_current_at(revision));
    view.walk(cursor, &mut view.visit_budget(CHANGES_PER_TURN), add)
}

impl Session {
    /// Runs one slice of a hash or snapshot. Returns true when the call has ended.
    pub(crate) fn step_history(&mut self, cx: &mut Cx<'_>, stream: u32, scan: &mut HistoryScan) -> bool {
        let HistoryScan { view, cursor, pass } = scan;
        match std::mem::replace(pass, HistoryPass::Empty) {
            HistoryPass::Hash(mut hash, revision) => {
                if !hash_slice(view, cursor, &mut hash, revision) {
                    *pass = HistoryPass::Hash(hash, revision);
                    return false;
                }
                let header = Header::new(cx.cluster_view()).at(view.revision());
                let mut response = HashKvResponse { header, hash: hash.finish(), ..HashKvResponse::default() };
                if self.conn().server.call_mut(stream).is_some_and(|call| call.method == Method::HashKv) {
                    response.compact_revision = compact_revision(view).map_or(-1, |revision| revision as i64);
                    response.hash_revision = revision;
                }
                self.respond_with(cx, stream, &response);
                true
            }
            HistoryPass::Plan(export, mut plan) => {
                let mut key = Vec::new();
                let put = |key_change: &KeyChange<'_>| {
                    let change = to_bolt_change(key_change);
                    key.clear();
                    change.put_key(&mut key);
                    plan.put(&key, change.value_len());
                };
                if !view.walk(cursor, &mut view.visit_budget(CHANGES_PER_TURN), put) {
                    *pass = HistoryPass::Plan(export, plan);
                    return false;
                }
                for (name, pairs) in &export.trailing_buckets {
                    plan.begin_bucket(name);
                    pairs.iter().for_each(|(key, value)| plan.put(key, value.len()));
                }
                cursor.rewind();
                let layout = plan.finish();
                *pass = HistoryPass::Write(export, Box::new(Writer::new(layout)), layout.length());
                false
            }
            HistoryPass::Write(export, writer, remaining) => {
                self.write_snapshot_slice(cx, stream, scan, export, writer, remaining)
            }
            HistoryPass::Empty => true,
        }
    }

    fn write_snapshot_slice(
        &mut self,
        cx: &mut Cx<'_>,
        stream: u32,
        scan: &mut HistoryScan,
        mut export: Box<SnapshotExport>,
        mut writer: Box<Writer>,
        mut remaining: u64,
    ) -> bool {
        if !std::mem::replace(&mut export.has_started, true) {
            write_buckets(&mut writer, &export.leading_buckets);
            writer.begin_bucket(records::KEY);
        }
        let (mut key, mut value) = (Vec::new(), Vec::new());
        let is_last = scan.view.walk(&mut scan.cursor, &mut scan.view.visit_budget(CHANGES_PER_TURN), |key_change| {
            let change = to_bolt_change(key_change);
            key.clear();
            value.clear();
            change.put_key(&mut key);
            change.put_value(&mut value);
            writer.put(&key, &value);
        });
        if !is_last {
            let ready_len = writer.output().len() / CHUNK_SIZE * CHUNK_SIZE;
            let chunks: Vec<u8> = writer.output().drain(..ready_len).collect();
            chunks
                .chunks(CHUNK_SIZE)
                .for_each(|chunk| self.send_chunk(cx, stream, chunk, &mut remaining, &export.storage_version));
            scan.pass = HistoryPass::Write(export, writer, remaining);
            return false;
        }
        write_buckets(&mut writer, &export.trailing_buckets);
        match writer.finish() {
            Ok(rest) => {
                let (rest, checksum) = rest.split_at(rest.len().saturating_sub(CHECKSUM_SIZE));
                rest.chunks(CHUNK_SIZE)
                    .for_each(|chunk| self.send_chunk(cx, stream, chunk, &mut remaining, &export.storage_version));
                self.send_chunk(cx, stream, checksum, &mut remaining, &export.storage_version);
                self.finish_call(cx, stream);
            }
            Err(error) => self.reject(cx, stream, &rpc_error(code::INTERNAL, error.to_string())),
        }
        true
    }

    fn send_chunk(&mut self, cx: &mut Cx<'_>, stream: u32, chunk: &[u8], remaining: &mut u64, storage_version: &str) {
        *remaining = remaining.saturating_sub(chunk.len() as u64);
        let response = SnapshotResponse {
            header: None,
            remaining_bytes: *remaining,
            blob: chunk.into(),
            version: storage_version.into(),
        };
        self.send_message(cx, stream, |out| put_fields(out, &response));
    }

    /// Whether the client has read enough output for the next slice to run.
    pub(crate) fn can_continue_scan(&mut self, cx: &Cx<'_>, stream: u32) -> bool {
        self.conn().server.stream_unsent_bytes(stream) + cx.out_len() <= UNSENT_BYTES_MAX
    }

    pub(crate) fn start_history_scan(&mut self, cx: &mut Cx<'_>, stream: u32, scan: HistoryScan) {
        if let Some(call) = self.conn().server.call_mut(stream) {
            call.phase = Phase::HistoryScan(Box::new(scan));
            self.conn().ready_scans.push_back(stream);
            self.set_alarm(cx);
        }
    }
}

fn write_buckets(writer: &mut Writer, buckets: &[(&'static str, Vec<Pair>)]) {
    for (name, pairs) in buckets {
        writer.begin_bucket(name);
        pairs.iter().for_each(|(key, value)| writer.put(key, value));
    }
}
