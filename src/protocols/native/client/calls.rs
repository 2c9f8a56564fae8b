//! The client's operations. They are implemented once, and shared by the blocking and the async
//! client.

use quorate_frames::found::Found;
use quorate_frames::ops::{Delete, Grant, Op, Put, Query, Range, Sort, Txn, Write, flag};

use crate::responses::{self, Deleted, Kv, Lease, Outcome, Ranged, Totals};
use crate::{Error, Pipe, RequestId};

const UNEXPECTED_REPLY: Error = Error::Protocol("the response belongs to another operation");

/// Invokes the macro `$define` with the signatures and documentation of all operations. Each client
/// passes a macro that turns them into its public methods.
macro_rules! operations {
    ($define:ident) => {
        $define! {
            /// Sets the value of a key. Returns the revision of the change.
            fn put(key: &[u8], value: &[u8]) -> u64;
            /// Sets the value of a key, with a lease or flags. Returns the revision and, if
            /// requested, the key's previous version.
            fn put_with(put: Put) -> (u64, Option<Kv>);
            /// Deletes a key. Returns whether the key existed.
            fn delete(key: &[u8]) -> bool;
            /// Deletes a range of keys.
            fn delete_range(delete: Delete) -> Deleted;
            /// Runs a transaction. Returns whether the comparisons succeeded, and the outcomes of
            /// the steps that ran.
            fn txn(txn: Txn) -> (bool, Vec<Outcome>);
            /// Discards the history of changes before `revision`.
            fn compact(revision: u64) -> ();
            /// Grants a lease. Returns its id and the granted TTL in seconds.
            fn grant(grant: Grant) -> (u64, u64);
            /// Revokes a lease. Returns the number of keys that were deleted with it.
            fn revoke(lease: u64) -> u64;
            /// Renews a lease. Call this method well before the TTL expires. To be safe, count the
            /// new TTL from the time at which the call was made, not from the response.
            fn keep_alive(lease: u64) -> Lease;
            /// Returns the state of a lease. If `keys` is true, the result includes all keys that
            /// are attached to the lease.
            fn lease(lease: u64, keys: bool) -> Lease;
            /// Returns the ids of all leases.
            fn leases() -> Vec<u64>;
            /// Returns a key with its value and metadata, or `None` if the key does not exist.
            fn get(key: &[u8]) -> Option<Kv>;
            /// Returns all keys in a range as of a single revision. A range that is too large for
            /// one reply is read in several requests.
            fn range(range: Range) -> Ranged;
            /// Returns as much of a range as fits into one reply. `Ranged::next` is the key at
            /// which to continue.
            fn range_once(range: &Range) -> Ranged;
            /// Returns the store's current revision and its size statistics.
            fn totals() -> Totals;
            /// Runs several operations as one command in the log, and returns their outcomes. Each
            /// succeeds or fails on its own.
            fn batch(ops: &[Op]) -> Vec<Outcome>;
        }
    };
}

pub(crate) enum Request {
    /// An encoded `Write`.
    Write(Vec<u8>),
    /// A query, which is linearizable unless `local` is set.
    Query { query: Query, local: bool },
    /// An encoded `Query::Range`, whose result is an archive.
    Range { query: Vec<u8>, local: bool },
    /// A request to renew the lease with this id.
    KeepAlive(u64),
}

impl Request {
    pub fn start(&self, pipe: &mut Pipe) -> Result<RequestId, Error> {
        match self {
            Request::Write(encoded) => pipe.start_write_bytes(encoded),
            Request::Query { query, local } => pipe.start_query(query, *local),
            Request::Range { query, local } => pipe.start_archived(query, *local),
            Request::KeepAlive(lease) => pipe.start_keep_alive(*lease),
        }
    }
}

/// Implements every operation on top of `send`.
pub(crate) trait Calls {
    /// Sends a request, and returns the encoded replies from its response.
    async fn send(&mut self, request: Request) -> Result<Vec<u8>, Error>;

    fn reads_locally(&self) -> bool;

    async fn put(&mut self, key: &[u8], value: &[u8]) -> Result<u64, Error> {
        let put = Put { key: key.to_vec(), value: value.to_vec(), ..Put::default() };
        Ok(self.put_with(put).await?.0)
    }

    async fn put_with(&mut self, put: Put) -> Result<(u64, Option<Kv>), Error> {
        match self.execute(Op::Put(put)).await? {
            Outcome::Put { revision, previous } => Ok((revision, previous)),
            _ => Err(UNEXPECTED_REPLY),
        }
    }

    async fn delete(&mut self, key: &[u8]) -> Result<bool, Error> {
        Ok(self.delete_range(Delete { key: key.to_vec(), ..Delete::default() }).await?.count > 0)
    }

    async fn delete_range(&mut self, delete: Delete) -> Result<Deleted, Error> {
        let Outcome::Deleted(deleted) = self.execute(Op::Delete(delete)).await? else {
            return Err(UNEXPECTED_REPLY);
        };
        Ok(deleted)
    }

    async fn txn(&mut self, txn: Txn) -> Result<(bool, Vec<Outcome>), Error> {
        match self.execute(Op::Txn(txn)).await? {
            Outcome::Txn { succeeded, steps, .. } => Ok((succeeded, steps)),
            _ => Err(UNEXPECTED_REPLY),
        }
    }

    async fn compact(&mut self, revision: u64) -> Result<(), Error> {
        self.execute(Op::Compact { revision }).await.map(|_| ())
    }

    async fn grant(&mut self, grant: Grant) -> Result<(u64, u64), Error> {
        match self.execute(Op::Grant(grant)).await? {
            Outcome::Granted { lease, ttl_s } => Ok((lease, ttl_s)),
            _ => Err(UNEXPECTED_REPLY),
        }
    }

    async fn revoke(&mut self, lease: u64) -> Result<u64, Error> {
        match self.execute(Op::Revoke { lease }).await? {
            Outcome::Revoked { deleted } => Ok(deleted),
            _ => Err(UNEXPECTED_REPLY),
        }
    }

    async fn keep_alive(&mut self, lease: u64) -> Result<Lease, Error> {
        let bytes = self.send(Request::KeepAlive(lease)).await?;
        Ok(responses::parse_lease(&responses::parse_single(&bytes)?)?.0)
    }

    async fn lease(&mut self, lease: u64, keys: bool) -> Result<Lease, Error> {
        let bytes = self.query(Query::Lease { lease, keys, from: Vec::new() }).await?;
        let (mut result, mut next_key) = responses::parse_lease(&responses::parse_single(&bytes)?)?;
        while let Some(from) = next_key {
            let bytes = self.query(Query::Lease { lease, keys, from }).await?;
            let (page, page_next_key) = responses::parse_lease(&responses::parse_single(&bytes)?)?;
            result.keys.extend(page.keys);
            next_key = page_next_key;
        }
        Ok(result)
    }

    async fn leases(&mut self) -> Result<Vec<u64>, Error> {
        let mut ids = Vec::new();
        let mut after = Some(0);
        while let Some(lease) = after {
            let bytes = self.query(Query::Leases { after: lease }).await?;
            let (page, next) = responses::parse_leases(&responses::parse_single(&bytes)?)?;
            ids.extend(page);
            after = next;
        }
        Ok(ids)
    }

    async fn get(&mut self, key: &[u8]) -> Result<Option<Kv>, Error> {
        Ok(self.range_once(&Range { key: key.to_vec(), ..Range::default() }).await?.kvs.pop())
    }

    async fn range(&mut self, mut range: Range) -> Result<Ranged, Error> {
        let limit = range.limit as usize;
        let is_descending = range.flags & flag::DESCEND != 0;
        let mut result = self.range_once(&range).await?;
        if range.revision == 0 {
            range.revision = result.revision;
        }

        while let Some(from) = result.next.take() {
            if range.sort == Sort::Key {
                let bound = if is_descending { &mut range.end } else { &mut range.key };
                *bound = from;
                // Once the limit is reached, request one more key to learn whether the range has
                // more.
                range.limit = if limit == 0 { 0 } else { (limit - result.kvs.len()).max(1) as u32 };
            } else {
                range.key = from; // Each page is sorted separately, so all pages must be fetched.
            }

            let page = self.range_once(&range).await?;
            result.count += page.count;
            result.kvs.extend(page.kvs);
            result.more |= page.more;
            result.next = page.next;
            if range.sort == Sort::Key && limit > 0 && result.kvs.len() > limit {
                result.next = None;
            }
        }

        result.kvs.sort_by(|a, b| match range.sort {
            Sort::Key => std::cmp::Ordering::Equal,
            Sort::Version => a.version.cmp(&b.version),
            Sort::Create => a.created.cmp(&b.created),
            Sort::Mod => a.modified.cmp(&b.modified),
            Sort::Value => a.value.cmp(&b.value),
        });
        if range.sort != Sort::Key && is_descending {
            result.kvs.reverse();
        }

        if limit > 0 && result.kvs.len() > limit {
            result.kvs.truncate(limit);
            result.more = true;
        }
        Ok(result)
    }

    async fn range_once(&mut self, range: &Range) -> Result<Ranged, Error> {
        let query = Query::Range(range.clone()).encode();
        let archive = self.send(Request::Range { query, local: self.reads_locally() }).await?;
        Found::open(&archive).map(Ranged::from).ok_or(UNEXPECTED_REPLY)
    }

    async fn totals(&mut self) -> Result<Totals, Error> {
        let bytes = self.query(Query::Totals).await?;
        responses::parse_totals(&responses::parse_single(&bytes)?)
    }

    async fn batch(&mut self, ops: &[Op]) -> Result<Vec<Outcome>, Error> {
        let bytes = self.send(Request::Write(Write { ops: ops.to_vec() }.encode())).await?;
        responses::parse_outcomes(ops, &bytes)
    }

    async fn execute(&mut self, op: Op) -> Result<Outcome, Error> {
        match self.batch(&[op]).await?.pop() {
            Some(Outcome::Rejected(status)) => Err(Error::Rejected(status)),
            Some(outcome) => Ok(outcome),
            None => Err(UNEXPECTED_REPLY),
        }
    }

    async fn query(&mut self, query: Query) -> Result<Vec<u8>, Error> {
        self.send(Request::Query { query, local: self.reads_locally() }).await
    }
}
