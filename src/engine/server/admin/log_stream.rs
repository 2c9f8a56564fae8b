//! Sends the applied batches to a client as they arrive. `quorate_wal::Record` describes the format.

use std::rc::Rc;
use std::time::Duration;

use hyper::body::Bytes;
use quorate_base::Index;
use quorate_pipeline::message::{AdminRequest, AdminResponse, LogRead};
use quorate_wal::Record;
use tokio::time::{self, Instant};

use super::http::Reply;
use super::node_client::{NodeClient, NodeError};

/// The pause of a stream that has sent all batches. It lets many batches share one request.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A stream ends after this time, so that its client must present its credentials again.
const DURATION_MAX: Duration = Duration::from_secs(600);

const CONCURRENT_MAX: usize = 4;

/// Admits at most `CONCURRENT_MAX` streams at once.
#[derive(Default)]
pub struct LogStreams {
    /// Each stream holds a clone.
    permits: Rc<()>,
}

pub struct LogStream {
    /// The read that `open` has made, until it is sent.
    first_read: Option<LogRead>,
    next_index: Index,
    next_read_at: Instant,
    ends_at: Instant,
    _permit: Rc<()>,
}

impl LogStreams {
    /// Begins with the batch `from`, or else with the next one that the node applies.
    pub async fn open(&self, node: &NodeClient, from: Option<Index>) -> Result<LogStream, Reply> {
        if Rc::strong_count(&self.permits) > CONCURRENT_MAX {
            let error =
                format!("{CONCURRENT_MAX} clients read this node's log; ask another member");
            return Err(Reply::error(503, error));
        }
        let permit = self.permits.clone();

        let read = read_log(node, from).await?;
        let now = Instant::now();
        Ok(LogStream {
            next_index: read.from,
            first_read: Some(read),
            next_read_at: now,
            ends_at: now + DURATION_MAX,
            _permit: permit,
        })
    }
}

impl LogStream {
    /// Returns the next records, or `None` at the end. The client learns the reason for the end
    /// from its next request.
    pub async fn next_chunk(&mut self, node: &NodeClient) -> Option<Bytes> {
        let mut chunk = Vec::new();
        while chunk.is_empty() {
            let read = match self.first_read.take() {
                Some(read) => read,
                None if Instant::now() >= self.ends_at => return None,
                None => self.next_read(node).await.ok()?,
            };
            self.advance(&read);
            encode(read, &mut chunk);
        }
        Some(chunk.into())
    }

    async fn next_read(&self, node: &NodeClient) -> Result<LogRead, Reply> {
        time::sleep_until(self.next_read_at).await;
        read_log(node, Some(self.next_index)).await
    }

    fn advance(&mut self, read: &LogRead) {
        self.next_index = Index(read.from.0 + read.batches.len() as u64);
        if self.next_index > read.applied {
            self.next_read_at = Instant::now() + POLL_INTERVAL;
        }
    }
}

fn encode(read: LogRead, out: &mut Vec<u8>) {
    if read.batches.is_empty() && read.is_current {
        let unix_ms = quorate_runtime::wall_ms();
        Record::Progress { index: read.applied, unix_ms, cluster: read.cluster }.write(out);
    }

    for (batch, digest) in read.batches {
        let index = batch.index();
        Record::Batch(batch).write(out);
        digest.into_iter().for_each(|digest| Record::Digest { index, digest }.write(out));
    }
}

/// Fails if the node has no batch to send, and other members may have one.
async fn read_log(node: &NodeClient, from: Option<Index>) -> Result<LogRead, Reply> {
    match node.call(AdminRequest::ReadLog(from)).await? {
        AdminResponse::Log(read) if read.is_healthy || !read.batches.is_empty() => Ok(read),
        AdminResponse::Log(_) => {
            Err(Reply::error(503, "this member lags or has no leader; ask another member"))
        }
        AdminResponse::LogCompacted => {
            Err(Reply::error(410, "this member's log no longer has that batch"))
        }
        AdminResponse::Rejected(reason) => Err(Reply::error(503, reason)),
        _ => Err(NodeError::UnexpectedResponse.into()),
    }
}
