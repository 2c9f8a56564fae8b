//! The `Hash`, `HashKV` and `Snapshot` calls. A worker thread scans a read view in steps, at the
//! client's pace.

use quorate_api::door::{Cx, Lane, UNSENT_BYTES_MAX};
use quorate_api::{Exhausted, ReadError};
use quorate_base::Nanos;
use quorate_codecs::etcd::{HashKvResponse, SnapshotResponse};
use quorate_codecs::protobuf::put_fields;
use quorate_kv::ReadView;

use crate::bolt::Writer;
use crate::door::codec::grpc::{code, rpc_error};
use crate::door::codec::methods::Method;
use crate::door::codec::records::Header;
use crate::door::jobs::{JobResult, new_job};
use crate::door::realm::request_full_view;
use crate::door::state::call::Phase;
use crate::door::state::edge::Etcd;
use crate::door::state::history_scan::{
    HASH_POLL_INTERVAL, HashPermit, HistoryPass, HistoryScan, OUTPUT_BYTES_MAX, SnapshotExport,
    compact_revision,
};
use crate::door::state::session::Session;

const HASH_RESTARTS_MAX: u8 = 3;
/// Before a hash starts again, the node gets this long to evict pages.
const HASH_RESTART_DELAY: Nanos = Nanos(500_000_000);
/// The number of snapshot bytes in one response message. The final checksum is sent in a message of
/// its own.
const CHUNK_SIZE: usize = 32 << 10;
const CHECKSUM_SIZE: usize = 32;
/// One step sends at most this much. Only a large record, such as a role, leaves more output.
const STEP_BYTES_MAX: usize = 4 * OUTPUT_BYTES_MAX;

impl Session {
    /// Sends the output of a scan's last step, and starts the next step.
    pub(crate) fn resume_history(
        &mut self,
        cx: &mut Cx<'_>,
        stream: u32,
        mut scan: Box<HistoryScan>,
    ) {
        let is_hash = scan.hash_permit.is_some();
        match std::mem::take(&mut scan.pass) {
            HistoryPass::Hashed { hash, revision } => {
                return self.send_hash(cx, stream, &scan.view, hash, revision);
            }
            HistoryPass::Written(mut export, writer) => {
                return self.finish_snapshot(cx, stream, &mut export, *writer);
            }
            HistoryPass::Failed(ReadError::Exhausted(Exhausted::Cancelled)) if is_hash => {
                return self.restart_hash(cx, stream);
            }
            HistoryPass::Failed(error) => return self.reject_unreadable(cx, stream, &error),
            _ if scan.is_revoked => return self.restart_hash(cx, stream),
            unfinished => scan.pass = unfinished,
        }

        if let HistoryPass::Write(export, writer) = &mut scan.pass {
            let ready_len = writer.output().len().min(STEP_BYTES_MAX) / CHUNK_SIZE * CHUNK_SIZE;
            self.send_chunks(cx, stream, export, writer.output().drain(..ready_len).as_slice());
        }

        // A hash has no output yet, and must not keep its permit while the client is slow.
        if is_hash || self.can_continue_scan(cx, stream) {
            let pass = std::mem::take(&mut scan.pass);
            let view = scan.view.clone();
            // The connection's usage includes the memory of the pass.
            let job = new_job(Lane::Scan, 0, move |meter| {
                Ok(JobResult::ScanStep(pass.step(&view, meter)))
            });
            self.submit_job(cx, stream, job.holding(&scan.view));
        } else {
            self.park(cx, stream);
        }
        self.set_phase(stream, Phase::HistoryScan(scan));
    }

    pub(crate) fn restart_hash(&mut self, cx: &mut Cx<'_>, stream: u32) {
        let Some(call) = self.call(stream).filter(|call| call.hash_restarts < HASH_RESTARTS_MAX)
        else {
            let text = "too much data changed during the hash; retry under less load, or raise \
                --memory and --disk";
            return self.reject(cx, stream, &rpc_error(code::RESOURCE_EXHAUSTED, text));
        };
        call.hash_restarts += 1;
        self.queue_hash(cx, stream, cx.now.plus(HASH_RESTART_DELAY));
    }

    pub(crate) fn queue_hash(&mut self, cx: &mut Cx<'_>, stream: u32, not_before: Nanos) {
        self.set_phase(stream, Phase::QueuedHash { not_before });
        let conn = self.conn();
        conn.next_timeout = conn.next_timeout.min(cx.now.plus(HASH_POLL_INTERVAL));
        self.set_alarm(cx);
    }

    /// Requests a new read view for a queued hash, unless another hash is running.
    pub(crate) fn retry_hash(&mut self, door: &Etcd, cx: &mut Cx<'_>, stream: u32) {
        if let Some(call) =
            self.call(stream).filter(|_| HashPermit::try_acquire(&door.config).is_some())
        {
            call.phase = Phase::Pending;
            cx.user = call.user;
            request_full_view(cx, stream.into());
        }
    }

    /// Called when the worker has finished a step.
    pub(crate) fn on_scan_step(&mut self, cx: &mut Cx<'_>, stream: u32, mut pass: HistoryPass) {
        let Some(call) = self.call(stream) else { return };
        let Phase::HistoryScan(scan) = &mut call.phase else { return };
        scan.memory_bytes = pass.memory_bytes();
        scan.pass = pass;

        self.conn().queue_scan(cx, stream);
    }

    fn send_hash(
        &mut self,
        cx: &mut Cx<'_>,
        stream: u32,
        view: &ReadView,
        hash: u32,
        revision: u64,
    ) {
        let header = Header::new(cx.cluster_view()).to_message(view.revision());
        let mut response = HashKvResponse { header, hash, ..HashKvResponse::default() };
        if self.method(stream) == Some(Method::HashKv) {
            response.compact_revision =
                compact_revision(view).map_or(-1, |revision| revision as i64);
            response.hash_revision = revision;
        }
        self.respond_with(cx, stream, &response);
    }

    fn finish_snapshot(
        &mut self,
        cx: &mut Cx<'_>,
        stream: u32,
        export: &mut SnapshotExport,
        writer: Writer,
    ) {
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

    fn send_chunks(
        &mut self,
        cx: &mut Cx<'_>,
        stream: u32,
        export: &mut SnapshotExport,
        bytes: &[u8],
    ) {
        for chunk in bytes.chunks(CHUNK_SIZE) {
            export.remaining_bytes = export.remaining_bytes.saturating_sub(chunk.len() as u64);
            let remaining_bytes = export.remaining_bytes;
            let version = export.storage_version.clone();
            let response =
                SnapshotResponse { header: None, remaining_bytes, blob: chunk.into(), version };
            self.send_message(cx, stream, |out| put_fields(out, &response));
        }
    }

    /// Whether the client's unread output is small enough for a scan on `stream` to continue.
    pub(crate) fn can_continue_scan(&mut self, cx: &Cx<'_>, stream: u32) -> bool {
        let conn = self.conn();
        conn.server.stream_unsent_bytes(stream) + cx.out_len() <= UNSENT_BYTES_MAX
            && !conn.is_converting(stream)
    }
}
