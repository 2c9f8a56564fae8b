//! Sends a snapshot of the node's state to a client.
//!
//! The snapshot is encoded from memory while it is sent, so it needs no disk I/O and no quorum.
//! Until the download ends, the node retains the old version of every modified page.

use std::sync::Arc;
use std::time::Duration;

use hyper::body::Bytes;
use quorate_base::meter::Meter;
use quorate_base::{Build, ClusterId, PAGE, checksum};
use quorate_pipeline::message::{AdminRequest, FrozenState, ResultSlot};
use quorate_tables::access::Fallible;
use quorate_tables::snapshot::EncodeStep;
use quorate_wal::snapshot::{self, Trailer};
use tokio::task::yield_now;
use tokio::time;

use super::http::Reply;
use super::node_client::NodeClient;

/// The maximum time to wait for the node to freeze its state, which means taking a copy-on-write
/// view of it.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The maximum number of concurrent downloads. Under write load, each slow download can pin a full
/// copy of the state in memory.
pub const CONCURRENT_MAX: usize = 2;

/// The number of records to process before yielding to other requests.
const RECORDS_PER_TURN: usize = 4096;

/// A snapshot download whose state has been frozen and whose length is known.
pub struct Download {
    cluster: ClusterId,
    state: FrozenState,
    /// The length of the snapshot data in bytes, without the two pages at the end of the file (see
    /// `seal_and_trailer`).
    data_len: u64,
    encoded_len: u64,
    hasher: checksum::Hasher,
    is_finished: bool,
    _permit: Arc<()>,
}

/// Admits at most `CONCURRENT_MAX` downloads at once.
#[derive(Clone, Default)]
pub struct Downloads {
    /// Each download holds a clone, so the reference count tracks the downloads in progress.
    permits: Arc<()>,
}

impl Downloads {
    pub async fn prepare(&self, node_client: &NodeClient) -> Result<Download, Reply> {
        if Arc::strong_count(&self.permits) > CONCURRENT_MAX {
            let error = format!(
                "{CONCURRENT_MAX} downloads are running at this node; try again later, or ask \
                 another member"
            );
            return Err(Reply::error(503, error));
        }
        let permit = self.permits.clone();

        let cluster = node_client.status().await?.cluster;
        let mut state = freeze_state(node_client).await?;
        let data_len = loop {
            match state
                .size_calculator
                .advance(RECORDS_PER_TURN, Fallible::wait(&Meter::unlimited()))?
            {
                Some(data_len) => break data_len,
                None => yield_now().await,
            }
        };

        Ok(Download {
            cluster,
            state,
            data_len,
            encoded_len: 0,
            hasher: checksum::Hasher::default(),
            is_finished: false,
            _permit: permit,
        })
    }
}

impl Download {
    pub fn length(&self) -> u64 {
        self.data_len + 2 * PAGE as u64
    }

    /// Encodes the next part of the snapshot file. Returns `None` after the last part.
    pub async fn next_chunk(&mut self) -> Option<Bytes> {
        while !self.is_finished {
            yield_now().await;

            // After an error, the client notices that the file is too short.
            match self
                .state
                .encoder
                .try_advance(RECORDS_PER_TURN, Fallible::wait(&Meter::unlimited()))
                .ok()?
            {
                EncodeStep::More => {}
                EncodeStep::Chunk(chunk) => {
                    self.hasher.update(&chunk);
                    self.encoded_len += chunk.len() as u64;
                    return Some(Bytes::copy_from_slice(&chunk));
                }
                EncodeStep::End => {
                    self.is_finished = true;
                    return Some(self.seal_and_trailer().into());
                }
            }
        }
        None
    }

    /// Encodes the end of the file, with the checksums that the receiver verifies.
    fn seal_and_trailer(&self) -> Vec<u8> {
        let seal = snapshot::encode_seal(&self.state.base);
        let trailer = Trailer {
            cluster: self.cluster,
            index: self.state.base.index,
            length: self.encoded_len,
            seal_length: seal.len() as u64,
            data_hash: self.hasher.digest(),
            seal_hash: checksum::hash128(&seal),
            build: Build::current(),
        };
        [seal.padded(), &trailer.encode()].concat()
    }
}

/// Asks the node for a copy-on-write view of its state, and waits for that view.
async fn freeze_state(node_client: &NodeClient) -> Result<FrozenState, Reply> {
    let slot = ResultSlot::default();
    node_client.call(AdminRequest::Freeze(slot.clone())).await?;

    let poll_slot = async {
        loop {
            match slot.take() {
                Some(state) => return state,
                None => time::sleep(POLL_INTERVAL).await,
            }
        }
    };
    let message =
        "this node does not have its whole state in memory yet; try again, or ask another member";
    time::timeout(FREEZE_TIMEOUT, poll_slot).await.map_err(|_| Reply::error(503, message))
}
