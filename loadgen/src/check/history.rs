//! The history of a run: one JSON object per operation, with its start, end and outcome.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::drivers::{FinishedOp, OpKind, Verdict};
use crate::types::ReadMode;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum HistoryOp {
    Write,
    /// A read that must reflect every write acknowledged before it began.
    Read,
    /// A read of the contacted server's own state, which may be stale.
    LocalRead,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Outcome {
    Ok,
    Fail,
    Unknown,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryEntry {
    pub client: u32,
    pub op: HistoryOp,
    pub key: u64,
    /// The stamp that identifies the value uniquely within the run, or 0 if the key did not exist.
    pub value: u64,
    pub start_ns: u64,
    /// The time at which the client learned the outcome or gave up.
    pub end_ns: u64,
    pub outcome: Outcome,
    /// The revision of the value, or 0 if the protocol reports none.
    #[serde(default)]
    pub revision: u64,
}

/// Writes one thread's part of the history to a file. After an I/O error, recording stops but the
/// run continues, and `finish` returns the error.
pub struct HistoryWriter {
    out: BufWriter<File>,
    read_op: HistoryOp,
    error: Option<io::Error>,
}

impl HistoryWriter {
    pub fn create(path: &Path, mode: ReadMode) -> io::Result<HistoryWriter> {
        let read_op = if mode == ReadMode::Local { HistoryOp::LocalRead } else { HistoryOp::Read };
        let out = BufWriter::with_capacity(1 << 20, File::create(path)?);
        Ok(HistoryWriter { out, read_op, error: None })
    }

    pub fn on_end(&mut self, finished_op: &FinishedOp) {
        let FinishedOp { client, op, sent_at, finished_at, verdict, revision, stamp, .. } =
            *finished_op;
        let history_op = match op.kind {
            OpKind::Write => HistoryOp::Write,
            OpKind::Read => self.read_op,
            OpKind::VerifyRead => HistoryOp::Read,
            // The history records only plain reads and writes. It can omit the creation of the
            // keys, because every initial value is overwritten before the first read.
            OpKind::CreateRoot
            | OpKind::Create
            | OpKind::Rmw
            | OpKind::CompareAndSwap
            | OpKind::Scan => return,
        };
        let outcome = match verdict {
            Verdict::Ok => Outcome::Ok,
            Verdict::Failed(_) | Verdict::Retry(_) => Outcome::Fail,
            Verdict::Unknown(_) => Outcome::Unknown,
        };

        self.push(&HistoryEntry {
            client,
            op: history_op,
            key: op.key,
            value: if op.kind.is_read() { stamp } else { op.stamp },
            start_ns: sent_at,
            end_ns: finished_at,
            outcome,
            revision,
        });
    }

    pub fn push(&mut self, entry: &HistoryEntry) {
        if self.error.is_none() {
            self.error = write_json_line(&mut self.out, entry).err();
        }
    }

    pub fn finish(mut self) -> io::Result<()> {
        self.error.take().map_or_else(|| self.out.flush(), Err)
    }
}

fn write_json_line(out: &mut impl Write, entry: &HistoryEntry) -> io::Result<()> {
    serde_json::to_writer(&mut *out, entry)?;
    out.write_all(b"\n")
}
