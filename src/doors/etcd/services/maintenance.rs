//! The `Hash`, `HashKV` and `Snapshot` calls. They scan a read view incrementally, at the client's pace.

use quorate_bolt::records::{self, Change, Pair, Revision};
use quorate_bolt::{HashKv, LayoutPlanner, Writer};
use quorate_door::Cx;
use quorate_door::watch::UNSENT_BYTES_MAX;
use quorate_realms::kv::ops::Record;
use quorate_realms::kv::{HistoryCursor, KeyChange, ReadView};
use quorate_wire::etcd::{HashKvResponse, SnapshotResponse};
use quorate_wire::protobuf::put_fields;

use crate::codec::grpc::{code, rpc_error};
use crate::codec::methods::Method;
use crate::codec::records::Header;
use crate::state::history_scan::{HistoryPass, HistoryScan, SnapshotExport, compact_revision, plan_buckets};
use crate::state::session::Session;

/// The maximum number of key changes that a scan of the history visits in one turn. A change with a large value counts as
/// several.
const CHANGES_PER_TURN: usize = 1_000;
/// The number of snapshot bytes in one response message. The final checksum is sent in a message of its own.
const CHUNK_SIZE: usize = 32 << 10;
const CHECKSUM_SIZE: usize = 32;

fn to_bolt_change<'a>(key_change: &KeyChange<'a>) -> Change<'a> {
    let (main, sub) = (key_change.revision.0, u64::from(key_change.revision.1));
    let revision = Revision { main, sub };
    let Record { key, value, create_revision, version, lease, .. } = key_change.record;
    if key_change.is_deletion {
        return Change { revision, is_deletion: true, key, ..Change::default() };
    }
    Change { revision, is_deletion: false, key, create_revision, mod_revision: main, version, value, lease }
}

/// Adds the next slice of the history to `hash`, which covers the changes up to `revision`. Returns true when the hash is
/// complete.
pub fn hash_slice(view: &ReadView, cursor: &mut HistoryCursor, hash: &mut HashKv, revision: u64) -> bool {
    let add_change =
        |key_change: &KeyChange<'_>| hash.add(&to_bolt_change(key_change), || key_change.is_current_at(revision));
    view.walk(cursor, &mut view.visit_budget(CHANGES_PER_TURN), add_change)
}

impl Session {
    /// Processes the next slice of the history for a hash or a snapshot. Returns the scan if it must continue, or `None` if the
    /// call has ended.
    pub(crate) fn step_history(&mut self, cx: &mut Cx<'_>, stream: u32, scan: HistoryScan) -> Option<HistoryScan> {
        let HistoryScan { view, mut cursor, pass } = scan;
        let pass = match pass {
            HistoryPass::Hash(mut hash, revision) => {
                if hash_slice(&view, &mut cursor, &mut hash, revision) {
                    self.send_hash(cx, stream, &view, hash, revision);
                    return None;
                }
                HistoryPass::Hash(hash, revision)
            }
            HistoryPass::Plan(mut export, mut planner) => {
                if plan_slice(&view, &mut cursor, &mut planner) {
                    plan_buckets(&mut planner, &export.trailing_buckets);
                    cursor.rewind();
                    let layout = planner.finish();
                    export.remaining_bytes = layout.length();
                    let mut writer = Box::new(Writer::new(layout));
                    write_buckets(&mut writer, &std::mem::take(&mut export.leading_buckets));
                    writer.begin_bucket(records::KEY);
                    HistoryPass::Write(export, writer)
                } else {
                    HistoryPass::Plan(export, planner)
                }
            }
            HistoryPass::Write(mut export, mut writer) => {
                if write_slice(&view, &mut cursor, &mut writer) {
                    self.finish_snapshot(cx, stream, &mut export, *writer);
                    return None;
                }
                let ready_len = writer.output().len() / CHUNK_SIZE * CHUNK_SIZE;
                self.send_chunks(cx, stream, &mut export, writer.output().drain(..ready_len).as_slice());
                HistoryPass::Write(export, writer)
            }
        };
        Some(HistoryScan { view, cursor, pass })
    }

    fn send_hash(&mut self, cx: &mut Cx<'_>, stream: u32, view: &ReadView, hash: HashKv, revision: u64) {
        let header = Header::new(cx.cluster_view()).to_message(view.revision());
        let mut response = HashKvResponse { header, hash: hash.finish(), ..HashKvResponse::default() };
        if self.method(stream) == Some(Method::HashKv) {
            response.compact_revision = compact_revision(view).map_or(-1, |revision| revision as i64);
            response.hash_revision = revision;
        }
        self.respond_with(cx, stream, &response);
    }

    fn finish_snapshot(&mut self, cx: &mut Cx<'_>, stream: u32, export: &mut SnapshotExport, mut writer: Writer) {
        write_buckets(&mut writer, &export.trailing_buckets);
        match writer.finish() {
            Ok(rest) => {
                let (rest, checksum) = rest.split_at(rest.len().saturating_sub(CHECKSUM_SIZE));
                self.send_chunks(cx, stream, export, rest);
                self.send_chunks(cx, stream, export, checksum);
                self.finish_call(cx, stream);
            }
            Err(error) => self.reject(cx, stream, &rpc_error(code::INTERNAL, error.to_string())),
        }
    }

    fn send_chunks(&mut self, cx: &mut Cx<'_>, stream: u32, export: &mut SnapshotExport, bytes: &[u8]) {
        for chunk in bytes.chunks(CHUNK_SIZE) {
            export.remaining_bytes = export.remaining_bytes.saturating_sub(chunk.len() as u64);
            let (remaining_bytes, version) = (export.remaining_bytes, export.storage_version.clone());
            let response = SnapshotResponse { header: None, remaining_bytes, blob: chunk.into(), version };
            self.send_message(cx, stream, |out| put_fields(out, &response));
        }
    }

    /// Whether the client's unread output is small enough for a scan on `stream` to continue.
    pub(crate) fn can_continue_scan(&mut self, cx: &Cx<'_>, stream: u32) -> bool {
        self.conn().server.stream_unsent_bytes(stream) + cx.out_len() <= UNSENT_BYTES_MAX
    }
}

/// Adds one slice of the history to a snapshot's layout. Returns true after the last slice.
fn plan_slice(view: &ReadView, cursor: &mut HistoryCursor, planner: &mut LayoutPlanner) -> bool {
    let mut key = Vec::new();
    view.walk(cursor, &mut view.visit_budget(CHANGES_PER_TURN), |key_change| {
        let change = to_bolt_change(key_change);
        key.clear();
        change.put_key(&mut key);
        planner.put(&key, change.value_len());
    })
}

/// Writes one slice of the history to a snapshot. Returns true after the last slice.
fn write_slice(view: &ReadView, cursor: &mut HistoryCursor, writer: &mut Writer) -> bool {
    let (mut key, mut value) = (Vec::new(), Vec::new());
    view.walk(cursor, &mut view.visit_budget(CHANGES_PER_TURN), |key_change| {
        let change = to_bolt_change(key_change);
        key.clear();
        value.clear();
        change.put_key(&mut key);
        change.put_value(&mut value);
        writer.put(&key, &value);
    })
}

fn write_buckets(writer: &mut Writer, buckets: &[(&'static str, Vec<Pair>)]) {
    for (name, pairs) in buckets {
        writer.begin_bucket(name);
        pairs.iter().for_each(|(key, value)| writer.put(key, value));
    }
}
