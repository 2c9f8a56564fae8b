//! The async client. It works with any executor, because a background thread handles the
//! connection.

use std::sync::{Arc, OnceLock};

use futures_channel::oneshot;
use quorate_frames::ops::{Delete, Grant, HistoryQuery, Op, Put, Range, Txn};

use crate::background::Background;
use crate::calls::{Calls, Request};
use crate::recipes::Recipes;
use crate::worker::{self, Command, Handle};
use crate::{Changes, Config, Deleted, Error, Kv, Lease, Outcome, Ranged, Totals, WatchId};

/// A client with async calls. Its clones share one connection, and their concurrent requests are
/// pipelined. The connection closes when the last clone, watch, lease and lock are dropped.
///
/// Dropping the future of a write does not cancel the write.
#[derive(Clone)]
pub struct AsyncClient {
    worker: Arc<Handle>,
    /// Starts with the first lease, lock or election.
    background: Arc<OnceLock<Result<Background, Error>>>,
    reads_locally: bool,
}

/// A watch that resumes after a reconnect. The client buffers the changes until they are read.
/// Dropping the watch cancels it.
pub struct AsyncWatch {
    worker: Arc<Handle>,
    id: WatchId,
    /// The pending request for the next changes. It is kept if the future of `changes` is dropped,
    /// so that the next call receives its result.
    pending_changes: Option<oneshot::Receiver<Result<Changes, Error>>>,
}

macro_rules! asynchronous {
    ($($(#[$doc:meta])* fn $name:ident($($arg:ident: $Arg:ty),*) -> $Result:ty;)*) => {
        $($(#[$doc])* pub async fn $name(&self, $($arg: $Arg),*) -> Result<$Result, Error> {
            Calls::$name(&mut &*self, $($arg),*).await
        })*
    };
}

impl AsyncClient {
    /// Connects, and opens an exactly-once session if one is configured.
    pub async fn connect(config: Config) -> Result<AsyncClient, Error> {
        let worker = Arc::new(worker::spawn(config).await?);
        Ok(AsyncClient { worker, background: Arc::default(), reads_locally: false })
    }

    /// See [`Client::local_reads`](crate::Client::local_reads). The setting applies to this clone
    /// only.
    pub fn local_reads(&mut self, local: bool) {
        self.reads_locally = local;
    }

    operations!(asynchronous);

    /// Watches a key range, starting at the revision in `query`. If that revision is 0, only future
    /// changes are reported.
    pub async fn watch(&self, query: HistoryQuery) -> Result<AsyncWatch, Error> {
        // The value exists before the request, so that a dropped future cancels the watch.
        let watch = AsyncWatch {
            worker: self.worker.clone(),
            id: self.worker.new_watch_id(),
            pending_changes: None,
        };
        self.worker.submit(|reply| Command::Watch(watch.id, query, reply)).await??;
        Ok(watch)
    }

    pub(crate) fn recipes(&self) -> Result<Recipes, Error> {
        let background = self.background.get_or_init(Background::start).clone()?;
        let client = AsyncClient { reads_locally: false, ..self.clone() };
        Ok(Recipes { client, background, timeout: self.worker.timeout })
    }
}

impl Calls for &AsyncClient {
    async fn send(&mut self, request: Request) -> Result<Vec<u8>, Error> {
        self.worker.submit(|reply| Command::Request(request, reply)).await?
    }

    fn reads_locally(&self) -> bool {
        self.reads_locally
    }
}

impl AsyncWatch {
    /// Waits for the changes of the next revision. No change is lost if the future is dropped, for
    /// instance by a timeout.
    pub async fn changes(&mut self) -> Result<Changes, Error> {
        let submit = || self.worker.submit(|reply| Command::Changes(self.id, reply));
        let result = self.pending_changes.get_or_insert_with(submit).await;
        self.pending_changes = None;
        result?
    }
}

impl Drop for AsyncWatch {
    fn drop(&mut self) {
        self.worker.send(Command::Cancel(self.id));
    }
}
