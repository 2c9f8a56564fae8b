//! Sends a snapshot of the node's state to a client.
//!
//! The snapshot is made from memory while it is sent, so it costs no disk space or disk time, and needs no quorum. Until it is
//! sent, the node keeps the old version of each page that writes change.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use quorate_base::{Build, ClusterId, PAGE, sum};
use quorate_journal::snapshot::{self, Trailer};
use quorate_pipeline::parcel::{Ask, FrozenState, Pickup};
use quorate_state::snapshot::Slice;
use tokio::task::yield_now;
use tokio::time;

use super::admission::in_time;
use super::answer::{self, Reply};
use super::{Backend, Stream};

/// The time that a node has to freeze its state, and the time between two checks.
const PATIENCE: Duration = Duration::from_secs(20);
const LOOK: Duration = Duration::from_millis(5);

/// Under writes, a slow download can keep a whole copy of the state in memory. So only this many run at the same time.
pub const AT_ONCE: usize = 2;

/// Records that are visited before other requests get a turn.
const VISITS: usize = 4096;

/// A snapshot whose length is known.
pub struct Download {
    cluster: ClusterId,
    state: FrozenState,
    /// The length of its data, without the seal and the trailer.
    data: u64,
    _place: Arc<()>,
}

impl Download {
    pub async fn prepare(backend: &Backend) -> Result<Download, Reply> {
        if Arc::strong_count(&backend.downloads) > AT_ONCE {
            let why = format!(
                "{AT_ONCE} downloads are running at this node; try again later, or ask another member"
            );
            return Err(Reply::error(503, why));
        }
        let place = backend.downloads.clone();
        let unavailable = |why| Reply::error(503, why);
        let cluster = backend.questions.status().await.map_err(unavailable)?.cluster;
        let pickup = Pickup::default();
        backend.questions.ask(Ask::Freeze(pickup.clone())).await.map_err(unavailable)?;
        let frozen = async {
            loop {
                match pickup.take() {
                    Some(state) => return state,
                    None => time::sleep(LOOK).await,
                }
            }
        };
        let late = "this node does not have its whole state in memory yet; try again, or ask another member";
        let mut state = time::timeout(PATIENCE, frozen).await.map_err(|_| Reply::error(503, late))?;
        loop {
            match state.measure.advance(VISITS) {
                Some(data) => return Ok(Download { cluster, state, data, _place: place }),
                None => yield_now().await,
            }
        }
    }

    pub fn length(&self) -> u64 {
        self.data + 2 * PAGE as u64
    }

    /// Sends the bytes of a snapshot file, with its checksums. The receiver checks them.
    pub async fn send(mut self, stream: &mut Stream, sent: &mut u64) -> io::Result<()> {
        in_time(stream.write_all(answer::file_head(self.length()).as_bytes())).await?;
        let mut hasher = sum::Hasher::default();
        loop {
            match self.state.view.advance(VISITS) {
                Slice::More => {}
                Slice::Chunk(chunk) => {
                    hasher.update(&chunk);
                    in_time(stream.write_all(&chunk)).await?;
                    *sent += chunk.len() as u64;
                }
                Slice::End => break,
            }
            yield_now().await;
        }
        let seal = snapshot::seal(&self.state.base);
        let trailer = Trailer {
            cluster: self.cluster,
            index: self.state.base.index,
            length: *sent,
            seal_length: seal.len() as u64,
            data: hasher.digest(),
            seal: sum::hash128(&seal),
            build: Build::this(),
        };
        let tail = [seal.padded(), &trailer.encode()].concat();
        in_time(stream.write_all(&tail)).await?;
        *sent += tail.len() as u64;
        in_time(stream.finish()).await
    }
}
