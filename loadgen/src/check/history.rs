//! The history of a run: one JSON object per operation, with its start, end and outcome.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::types::ReadMode;
use crate::wire::{FinishedOp, OpKind, Verdict};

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
    /// When the client learned the outcome, or gave up.
    pub end_ns: u64,
    pub outcome: Outcome,
    /// 0 if the protocol reports no revision.
    #[serde(default)]
    pub revision: u64,
}

/// Writes one thread's part of the history. After a write error, recording stops but the run continues, and `finish` returns the
/// error.
pub struct HistoryWriter {
    out: BufWriter<File>,
    read_op: HistoryOp,
    buf: Vec<u8>,
    error: Option<io::Error>,
}

impl HistoryWriter {
    pub fn create(path: &Path, mode: ReadMode) -> io::Result<HistoryWriter> {
        let read_op = if mode == ReadMode::Local { HistoryOp::LocalRead } else { HistoryOp::Read };
        let out = BufWriter::with_capacity(1 << 20, File::create(path)?);
        Ok(HistoryWriter { out, read_op, buf: Vec::with_capacity(256), error: None })
    }

    pub fn on_end(&mut self, finished: &FinishedOp) {
        if self.error.is_some() {
            return;
        }
        let entry = HistoryEntry {
            client: finished.client,
            op: match finished.op.kind {
                OpKind::Write => HistoryOp::Write,
                OpKind::Read => self.read_op,
                OpKind::VerifyRead => HistoryOp::Read,
                // The history records only plain reads and writes. It can omit the set-up, whose values are overwritten before
                // the first read.
                OpKind::CreateRoot | OpKind::Create | OpKind::Rmw | OpKind::CompareAndSwap | OpKind::Scan => {
                    return;
                }
            },
            key: finished.op.key,
            value: if finished.op.kind.is_read() { finished.stamp } else { finished.op.stamp },
            start_ns: finished.sent_at,
            end_ns: finished.finished_at,
            outcome: match finished.verdict {
                Verdict::Ok => Outcome::Ok,
                Verdict::Failed(_) | Verdict::Retry(_) => Outcome::Fail,
                Verdict::Unknown(_) => Outcome::Unknown,
            },
            revision: finished.revision,
        };
        self.buf.clear();
        let result = serde_json::to_writer(&mut self.buf, &entry).map_err(io::Error::from).and_then(|()| {
            self.buf.push(b'\n');
            self.out.write_all(&self.buf)
        });
        self.error = result.err();
    }

    pub fn finish(mut self) -> io::Result<()> {
        match self.error.take() {
            Some(error) => Err(error),
            None => self.out.flush(),
        }
    }
}
