//! The state of calls to the Lock and Election services. ZooKeeper's documentation calls locks and
//! elections recipes.
//!
//! The modules `services::lock` and `services::election` describe the calls.

use quorate_api::door::{Consistency, Cx};
use quorate_api::{Meter, Rate};
use quorate_base::ConnId;
use quorate_frames::reply::{Reply, Status};
use quorate_kv::Kv;
use quorate_kv::ops::{
    self, Compare, CompareOp, Node, Op, RangeParams, RangeResult, Step, Target, Txn,
};

use crate::door::codec::grpc::RpcResult;
use crate::door::realm::{malformed_reply, ok_reply};

/// A call of `Lock` or `Campaign`.
#[derive(Debug, Default)]
pub struct Contender {
    pub name: Vec<u8>,
    pub lease: u64,
    /// The value of a campaign, until this call has written it.
    pub value: Option<Vec<u8>>,
    pub key: Vec<u8>,
    /// The create revision of `key`, or 0 while it is unknown.
    pub create_revision: u64,
    /// The revision at which this call has written the key, or 0 if it has not.
    pub written_revision: u64,
    pub step: ContenderStep,
    pub scan: PrefixScan,
    pub queue: QueuePosition,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ContenderStep {
    #[default]
    GrantingLease,
    CreatingKey,
    /// The call writes a key that another call has written last.
    ClaimingKey,
    Reading,
    /// The call watches its predecessor.
    Waiting,
    /// The call has been granted a lease, and waits until the edge admits its next write.
    ParkedWithLease,
    /// The call has read the queue, and waits until the edge admits its next write.
    ParkedInQueue,
}

/// What a contender has found in the pages that it has read so far.
#[derive(Debug, Default)]
pub struct QueuePosition {
    /// The mod revision of the contender's own key.
    pub mod_revision: Option<u64>,
    /// The newest key that is older than the contender's.
    pub predecessor: Option<Predecessor>,
}

#[derive(Debug)]
pub struct Predecessor {
    pub key: Vec<u8>,
    pub create_revision: u64,
}

/// A call of `Leader` or `Observe`.
#[derive(Debug, Default)]
pub struct Observer {
    pub name: Vec<u8>,
    /// The search for the leader, while it runs. The call ignores the events of its watch
    /// meanwhile.
    pub search: Option<LeaderSearch>,
    /// The leader's key in the last response, or `None` if the election has no leader.
    pub leader_key: Option<Vec<u8>>,
    /// The mod revision of that key.
    pub leader_revision: u64,
}

#[derive(Debug, Default)]
pub struct LeaderSearch {
    pub scan: PrefixScan,
    pub has_page: bool,
    /// The encoded record of the oldest candidate so far.
    pub oldest: Vec<u8>,
}

/// Reads the keys of a lock or an election in pages. All pages show the same revision.
#[derive(Debug, Default)]
pub struct PrefixScan {
    params: RangeParams,
}

/// One reply to a `PrefixScan`.
pub struct Page<'a> {
    pub records: &'a [u8],
    /// The first key of the next page, unless this page is the last.
    pub next_key: Option<&'a [u8]>,
    /// The number of revisions that the store is ahead of the scan.
    pub lag: u64,
}

impl PrefixScan {
    /// Requests the first page. Without a revision in `params`, the read is linearizable.
    pub fn start(cx: &mut Cx<'_>, stream: u32, name: &[u8], params: RangeParams) -> PrefixScan {
        let consistency =
            if params.revision == 0 { Consistency::Linearizable } else { Consistency::Local };
        let (key, end) = prefix_range(name);
        cx.read(Kv::ID, consistency, u64::from(stream), |out| {
            ops::write_range(out, &key, &end, &params)
        });
        PrefixScan { params }
    }

    /// Requests the page that begins with `next_key`.
    pub fn read_next(&self, cx: &mut Cx<'_>, stream: u32, name: &[u8], next_key: &[u8]) {
        let (_, end) = prefix_range(name);
        let write_query = |out: &mut Vec<u8>| ops::write_range(out, next_key, &end, &self.params);
        cx.read(Kv::ID, Consistency::Local, u64::from(stream), write_query);
    }

    /// Decodes a reply. Returns `None` if this node cannot read the scan's revision, so that the
    /// caller must start a new scan.
    pub fn accept<'a>(&mut self, bytes: &'a [u8], meter: &Meter) -> RpcResult<Option<Page<'a>>> {
        meter.charge_each(Rate::TRANSFER, bytes.len());

        let status = Reply::decode(&mut &bytes[..]).map(|reply| reply.status);
        if matches!(status, Some(Status::Compacted | Status::FutureRevision)) {
            return Ok(None);
        }
        let reply = ok_reply(bytes)?;
        let result = RangeResult::parse(reply.body).ok_or(malformed_reply())?;

        if self.params.revision == 0 {
            self.params.revision = reply.revision;
        }
        let next_key = (reply.flags & ops::reply_flag::PARTIAL != 0).then_some(result.next_key);
        let lag = reply.revision.saturating_sub(self.params.revision);
        Ok(Some(Page { records: result.bytes, next_key, lag }))
    }

    /// The revision of all pages. It is known once the first page has arrived.
    pub fn revision(&self) -> u64 {
        self.params.revision
    }
}

/// The key range of all contenders for a lock or election.
pub fn prefix_range(name: &[u8]) -> (Vec<u8>, Vec<u8>) {
    ([name, b"/"].concat(), [name, b"0"].concat())
}

pub fn compare(key: &[u8], op: CompareOp, target: Target) -> Compare {
    Compare { key: key.to_vec(), end: Vec::new(), op, target }
}

/// Holds if the key has this create revision. A create revision of 0 means that the key is absent.
pub fn is_created_at(key: &[u8], create_revision: u64) -> Compare {
    compare(key, CompareOp::Equal, Target::Create(create_revision))
}

/// A transaction that runs `step` if all compares hold.
pub fn txn_if(compares: Vec<Compare>, step: Step) -> Op {
    Op::Txn(Txn { nodes: vec![Node { compares, then: vec![step], otherwise: Vec::new() }] })
}

/// A pending write of a contender's key. Its outcome goes to the door instead of the session,
/// because the client may disconnect before the write ends.
#[derive(Debug)]
pub enum KeyWrite {
    /// Creates or claims the key. If the call has ended by then, the door deletes `orphan`.
    Put {
        conn: ConnId,
        stream: u32,
        orphan: Option<OrphanedKey>,
    },
    Delete(OrphanedKey),
}

/// The key of a call that has failed or was cancelled.
#[derive(Debug)]
pub struct OrphanedKey {
    pub key: Vec<u8>,
    /// The revision of the call's write. If the key has another mod revision, a later call has
    /// claimed it, and it must stay.
    pub mod_revision: u64,
    /// The caller, whose permissions apply to the deletion.
    pub user: u32,
    /// The number of deletions whose outcome was unknown.
    pub failed_attempts: u8,
}
