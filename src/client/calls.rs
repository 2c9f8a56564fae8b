//! The operations, written once for the blocking and the async client.

use quorate_protocol::ops::{Delete, Grant, Op, Put, Query, Range, Sort, Txn, Write, flag};

use crate::responses::{self, Deleted, Kv, Lease, Outcome, Ranged, Totals};
use crate::{Error, Pipe, Ticket};

const STRANGE: Error = Error::Protocol("a reply to another operation");

/// Passes the signatures and the documentation of all operations to a macro that defines a client's methods.
macro_rules! operations {
    ($define:ident) => {
        $define! {
            /// Returns the revision of the change.
            fn put(key: &[u8], value: &[u8]) -> u64;
            /// Puts a key with a lease or flags. Returns the revision and, if requested, the previous value.
            fn put_with(put: Put) -> (u64, Option<Kv>);
            /// Returns whether the key existed.
            fn delete(key: &[u8]) -> bool;
            /// Deletes a range of keys.
            fn delete_range(delete: Delete) -> Deleted;
            /// Returns whether the comparisons succeeded, and the outcomes of the steps that ran.
            fn txn(txn: Txn) -> (bool, Vec<Outcome>);
            /// Removes the history below a revision.
            fn compact(revision: u64) -> ();
            /// Returns the lease's id and the time to live that was granted, in seconds.
            fn grant(grant: Grant) -> (u64, u64);
            /// Revokes a lease. Returns the number of keys that were deleted with it.
            fn revoke(lease: u64) -> u64;
            /// Must be called well within the lease's time to live, which starts when this call begins.
            fn keep_alive(lease: u64) -> Lease;
            /// Returns a lease and, with `keys`, all keys attached to it.
            fn lease(lease: u64, keys: bool) -> Lease;
            /// Returns the ids of all leases.
            fn leases() -> Vec<u64>;
            /// Returns a key, or `None` if it does not exist.
            fn get(key: &[u8]) -> Option<Kv>;
            /// Returns a whole range as of one revision. If it is too large for one reply, it is read in parts.
            fn range(range: Range) -> Ranged;
            /// Returns as much of a range as fits into one reply: see `Ranged::next`.
            fn range_once(range: &Range) -> Ranged;
            /// Returns the revision and the size of the store.
            fn totals() -> Totals;
            /// Runs several operations in one command of the log. Each has its own outcome.
            fn batch(ops: &[Op]) -> Vec<Outcome>;
        }
    };
}

pub(crate) enum Request {
    /// The archive of a `Write`.
    Write(Vec<u8>),
    Query {
        query: Query,
        local: bool,
    },
    KeepAlive(u64),
}

impl Request {
    pub fn start(&self, pipe: &mut Pipe) -> Result<Ticket, Error> {
        match self {
            Request::Write(archive) => pipe.start_write_bytes(archive),
            Request::Query { query, local } => pipe.start_query(query, *local),
            Request::KeepAlive(lease) => pipe.start_keep_alive(*lease),
        }
    }
}

/// Builds every operation from `send`.
pub(crate) trait Calls {
    /// Sends a request and returns its replies.
    async fn send(&mut self, request: Request) -> Result<Vec<u8>, Error>;

    fn reads_locally(&self) -> bool;

    async fn put(&mut self, key: &[u8], value: &[u8]) -> Result<u64, Error> {
        let put = Put { key: key.to_vec(), value: value.to_vec(), ..Put::default() };
        Ok(self.put_with(put).await?.0)
    }

    async fn put_with(&mut self, put: Put) -> Result<(u64, Option<Kv>), Error> {
        match self.operate(Op::Put(put)).await? {
            Outcome::Put { revision, before } => Ok((revision, before)),
            _ => Err(STRANGE),
        }
    }

    async fn delete(&mut self, key: &[u8]) -> Result<bool, Error> {
        Ok(self.delete_range(Delete { key: key.to_vec(), ..Delete::default() }).await?.count > 0)
    }

    async fn delete_range(&mut self, delete: Delete) -> Result<Deleted, Error> {
        match self.operate(Op::Delete(delete)).await? {
            Outcome::Deleted(deleted) => Ok(deleted),
            _ => Err(STRANGE),
        }
    }

    async fn txn(&mut self, txn: Txn) -> Result<(bool, Vec<Outcome>), Error> {
        match self.operate(Op::Txn(txn)).await? {
            Outcome::Txn { succeeded, steps, .. } => Ok((succeeded, steps)),
            _ => Err(STRANGE),
        }
    }

    async fn compact(&mut self, revision: u64) -> Result<(), Error> {
        self.operate(Op::Compact { revision }).await.map(|_| ())
    }

    async fn grant(&mut self, grant: Grant) -> Result<(u64, u64), Error> {
        match self.operate(Op::Grant(grant)).await? {
            Outcome::Granted { lease, ttl_s } => Ok((lease, ttl_s)),
            _ => Err(STRANGE),
        }
    }

    async fn revoke(&mut self, lease: u64) -> Result<u64, Error> {
        match self.operate(Op::Revoke { lease }).await? {
            Outcome::Revoked { deleted } => Ok(deleted),
            _ => Err(STRANGE),
        }
    }

    async fn keep_alive(&mut self, lease: u64) -> Result<Lease, Error> {
        let bytes = self.send(Request::KeepAlive(lease)).await?;
        Ok(responses::lease(&responses::one(&bytes)?)?.0)
    }

    async fn lease(&mut self, lease: u64, keys: bool) -> Result<Lease, Error> {
        let (mut all, mut next) = responses::lease(&responses::one(
            &self.query(Query::Lease { lease, keys, from: Vec::new() }).await?,
        )?)?;
        while let Some(from) = next {
            let bytes = self.query(Query::Lease { lease, keys, from }).await?;
            let (part, after) = responses::lease(&responses::one(&bytes)?)?;
            all.keys.extend(part.keys);
            next = after;
        }
        Ok(all)
    }

    async fn leases(&mut self) -> Result<Vec<u64>, Error> {
        let (mut all, mut after) = (Vec::new(), Some(0));
        while let Some(lease) = after {
            let bytes = self.query(Query::Leases { after: lease }).await?;
            let (part, next) = responses::leases(&responses::one(&bytes)?)?;
            all.extend(part);
            after = next;
        }
        Ok(all)
    }

    async fn get(&mut self, key: &[u8]) -> Result<Option<Kv>, Error> {
        Ok(self.range_once(&Range { key: key.to_vec(), ..Range::default() }).await?.kvs.pop())
    }

    async fn range(&mut self, mut range: Range) -> Result<Ranged, Error> {
        let limit = range.limit as usize;
        let back = range.flags & flag::DESCEND != 0;
        let mut all = self.range_once(&range).await?;
        if range.revision == 0 {
            range.revision = all.revision;
        }
        while let Some(from) = all.next.take() {
            if range.sort == Sort::Key {
                let end = if back { &mut range.end } else { &mut range.key };
                *end = from;
                // At the limit, one more key shows whether the range has more.
                range.limit = if limit == 0 { 0 } else { (limit - all.kvs.len()).max(1) as u32 };
            } else {
                range.key = from; // Each part is sorted by itself, so all parts are needed.
            }
            let part = self.range_once(&range).await?;
            all.count += part.count;
            all.kvs.extend(part.kvs);
            (all.more, all.next) = (all.more || part.more, part.next);
            if range.sort == Sort::Key && limit > 0 && all.kvs.len() > limit {
                all.next = None;
            }
        }
        match range.sort {
            Sort::Key => {}
            Sort::Version => all.kvs.sort_by_key(|kv| kv.version),
            Sort::Create => all.kvs.sort_by_key(|kv| kv.created),
            Sort::Mod => all.kvs.sort_by_key(|kv| kv.modified),
            Sort::Value => all.kvs.sort_by(|a, b| a.value.cmp(&b.value)),
        }
        if range.sort != Sort::Key && back {
            all.kvs.reverse();
        }
        if limit > 0 && all.kvs.len() > limit {
            all.kvs.truncate(limit);
            all.more = true;
        }
        Ok(all)
    }

    async fn range_once(&mut self, range: &Range) -> Result<Ranged, Error> {
        let bytes = self.query(Query::Range(range.clone())).await?;
        responses::ranged(&responses::one(&bytes)?)
    }

    async fn totals(&mut self) -> Result<Totals, Error> {
        let bytes = self.query(Query::Totals).await?;
        responses::totals(&responses::one(&bytes)?)
    }

    async fn batch(&mut self, ops: &[Op]) -> Result<Vec<Outcome>, Error> {
        let bytes = self.send(Request::Write(Write { ops: ops.to_vec() }.encode().to_vec())).await?;
        responses::outcomes(ops, &bytes)
    }

    async fn operate(&mut self, op: Op) -> Result<Outcome, Error> {
        match self.batch(&[op]).await?.pop() {
            Some(Outcome::Refused(status)) => Err(Error::Refused(status)),
            Some(outcome) => Ok(outcome),
            None => Err(STRANGE),
        }
    }

    async fn query(&mut self, query: Query) -> Result<Vec<u8>, Error> {
        self.send(Request::Query { query, local: self.reads_locally() }).await
    }
}
