//! The blocking client.

pub(crate) mod recipes;

use std::pin::pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use quorate_frames::found::{ArchivedFound, ArchivedKv};
use quorate_frames::ops::{Delete, Grant, HistoryQuery, Op, Put, Range, Txn};

use super::asynchronous::AsyncClient;
use super::calls::{Calls, Request};
use super::config::Config;
use super::error::Error;
use super::pipe::Pipe;
use super::responses::{Deleted, Kv, Lease, Outcome, Ranged, Totals};
use super::watch::{Changes, WatchId};

/// A client whose calls block until the response arrives. Reads are linearizable unless
/// `local_reads` is enabled.
pub struct Client {
    pipe: Pipe,
    reads_locally: bool,
    /// The second connection, which renews leases while the application does other things. It opens
    /// with the first lease.
    lease_client: Option<AsyncClient>,
}

macro_rules! blocking {
    ($($(#[$doc:meta])* fn $name:ident($($arg:ident: $Arg:ty),*) -> $Result:ty;)*) => {
        $($(#[$doc])* pub fn $name(&mut self, $($arg: $Arg),*) -> Result<$Result, Error> {
            poll_once(Calls::$name(self, $($arg),*))
        })*
    };
}

impl Client {
    pub fn connect(config: Config) -> Result<Client, Error> {
        Ok(Client { pipe: Pipe::connect(config)?, reads_locally: false, lease_client: None })
    }

    /// The underlying [`Pipe`], through which several requests can be in flight at once.
    pub fn pipe(&mut self) -> &mut Pipe {
        &mut self.pipe
    }

    /// If `local` is true, the connected server answers reads from its own state, which may be
    /// stale. Such reads are faster, and work without a quorum.
    pub fn local_reads(&mut self, local: bool) {
        self.reads_locally = local;
    }

    /// Like [`Client::get`], but lends the key and its value from the receive buffer. It neither
    /// copies nor allocates.
    pub fn get_ref(&mut self, key: &[u8]) -> Result<Option<&ArchivedKv>, Error> {
        let request_id = self.pipe.start_get(key, self.reads_locally)?;
        Ok(self.pipe.finish_ref(request_id)?.kvs.first())
    }

    /// Like [`Client::range_once`], but lends the result from the receive buffer.
    pub fn range_ref(&mut self, range: Range) -> Result<&ArchivedFound, Error> {
        let request_id = self.pipe.start_range(range, self.reads_locally)?;
        self.pipe.finish_ref(request_id)
    }

    operations!(blocking);

    /// Starts a watch. See [`Pipe::watch`].
    pub fn watch(&mut self, query: HistoryQuery) -> Result<WatchId, Error> {
        self.pipe.watch(query)
    }

    pub fn next_changes(
        &mut self,
        watch: WatchId,
        timeout: Duration,
    ) -> Result<Option<Changes>, Error> {
        self.pipe.next_changes(watch, timeout)
    }

    pub fn cancel_watch(&mut self, watch: WatchId) -> Result<(), Error> {
        self.pipe.cancel_watch(watch)
    }
}

impl Calls for Client {
    async fn send(&mut self, request: Request) -> Result<Vec<u8>, Error> {
        let request_id = request.start(&mut self.pipe)?;
        self.pipe.finish(request_id)
    }

    async fn range_once(&mut self, range: &Range) -> Result<Ranged, Error> {
        self.range_ref(range.clone()).map(Ranged::from)
    }

    fn reads_locally(&self) -> bool {
        self.reads_locally
    }
}

/// Runs the future of an operation to completion. One poll is enough, because this client's `send`
/// blocks instead of suspending.
fn poll_once<T>(operation: impl Future<Output = T>) -> T {
    match pin!(operation).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => result,
        Poll::Pending => unreachable!("a blocking call does not suspend"),
    }
}
