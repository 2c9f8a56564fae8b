//! Serves clients' requests while etcd leads. The realm has checked their permissions.
//!
//! A write goes to etcd and is acknowledged once this node has applied its revision. A linearizable read waits until this node
//! has reached etcd's current revision. A request that meets the fence is held until this cluster leads.

use futures_lite::future::or;
use quorate_base::Nanos;
use quorate_base::planted::{self, Bug};
use quorate_door::exchange::Relayed;
use quorate_realms::kv::ops::{self, ArchivedQuery, Guarded, Op, Query, Write};
use quorate_realms::kv::source::{Bounced, Phase, QUERY};
use quorate_realms::reply::Status;
use quorate_wire::protobuf::{number_in, put_number};

use crate::hub::{Hub, ms};
use crate::links::Failure;
use crate::old::{KEEP_ALIVE, LEASES, TIME_TO_LIVE, message, revision_in};
use crate::translate::{self, put_words, reply};

/// How long a request is held without a link to etcd, and for any other reason.
const UNLINKED_MAX: Nanos = ms(1000);
const HELD_MAX: Nanos = ms(5000);
/// How long a write waits for the end of a return before it tries the log again.
const RETURNING_MAX: Nanos = ms(1000);
/// The time between two attempts at a request that etcd has refused for now.
const RETRY: Nanos = ms(10);

/// One linearizable read on etcd serves all reads that began before it.
#[derive(Default)]
pub struct Barrier {
    is_wanted: bool,
    begun: u64,
    /// The number of the last read that has ended, and of the last that has succeeded, with its revision.
    ended: u64,
    succeeded: (u64, u64),
}

/// The responses of a call, and the number of switches before it was sent.
struct Answered {
    responses: Vec<Vec<u8>>,
    switches: u64,
}

fn refused(status: Status) -> Relayed {
    Relayed::Reply(reply(status, 0, |_| {}))
}

/// `since` is the time at which the request arrived.
pub async fn relay(hub: &Hub, since: Nanos, request: &[u8]) -> Relayed {
    let Some(request) = Bounced::open(request) else { return refused(Status::Malformed) };
    let relay = Relay { hub, since, request };
    let result = match request.kind {
        QUERY => relay.query().await,
        ops::RENEW => relay.renew().await,
        _ => relay.write().await,
    };
    result.unwrap_or_else(|result| result)
}

struct Relay<'a> {
    hub: &'a Hub,
    since: Nanos,
    request: Bounced<'a>,
}

impl Relay<'_> {
    /// The result of a request that cannot go to etcd any more, if that is so. It has not been executed.
    fn gives_up(&self) -> Option<Relayed> {
        let (hub, phase) = (self.hub, self.hub.view().source.phase);
        let is_late = |span| hub.is_past(self.since.plus(span));
        match phase {
            Phase::None | Phase::Leading => Some(Relayed::Again),
            Phase::Returning if self.request.kind == QUERY => Some(Relayed::Again),
            // The return may have been undone and begun again, faster than this node has looked.
            Phase::Returning if is_late(RETURNING_MAX) => Some(Relayed::Again),
            Phase::Loading => Some(refused(Status::Loading)),
            _ if is_late(HELD_MAX) => Some(refused(Status::Moved)),
            Phase::Following if is_late(UNLINKED_MAX) && hub.best().is_err() => Some(refused(Status::Moved)),
            _ => None,
        }
    }

    /// Makes the call as soon as etcd leads, and repeats it while etcd refuses it without executing it.
    async fn send(&self, path: &str, messages: &[&[u8]]) -> Result<Answered, Relayed> {
        let (hub, is_guarded) = (self.hub, self.request.is_guarded);
        loop {
            let is_open = || hub.view().source.phase == Phase::Following;
            let member = hub
                .find(|| self.gives_up().map(Err).or(hub.best().ok().filter(|_| is_open()).map(Ok)))
                .await?;
            let switches = hub.view().source.switches;
            // Without a token a late request cannot pass the seal, and one that was permitted without users cannot act as root.
            let token = if is_guarded { hub.token.borrow().clone() } else { Vec::new() };
            let failure = match hub.attempt(member, path, messages, &token, HELD_MAX).await {
                Ok(responses) => return Ok(Answered { responses, switches }),
                Err(failure) => failure,
            };
            if let Some(status) = translate::status_of(&failure.text) {
                return Err(refused(status));
            }
            let may_repeat = self.request.kind == QUERY || self.request.kind == ops::RENEW;
            if !may_repeat && !was_not_executed(&failure) {
                return Err(Relayed::Unknown);
            }
            if is_guarded && failure.needs_login() {
                let _ = hub.log_in(member, &token, failure).await; // The status shows a login that fails.
            }
            hub.sleep(RETRY).await;
        }
    }

    async fn write(&self) -> Result<Relayed, Relayed> {
        let (hub, payload) = (self.hub, self.request.payload);
        let op = match self.request.kind {
            ops::UPDATE => Guarded::open(payload).map(Guarded::to_op),
            _ => Write::decode(payload).and_then(|mut write| write.ops.pop()),
        };
        let op = op.ok_or_else(|| refused(Status::Malformed))?;
        let (path, request) = translate::request(&op);
        let Answered { responses, switches } = self.send(path, &[&request]).await?;
        let response = responses.concat();
        let (revision, compacted) =
            (revision_in(&response), if let Op::Compact { revision } = op { revision } else { 0 });
        // A revision that this cluster has not followed came after the fence, and is lost.
        let is_copied = || {
            let view = hub.view();
            match view.source.switches.wrapping_sub(switches) {
                0 if planted::is(Bug::AckBeforeCopy) => Some(true),
                0 => (view.source.follows() && view.revision >= revision && view.compacted >= compacted)
                    .then_some(true),
                later => Some(later == 1 && revision <= view.source.switched_at),
            }
        };
        match hub.within(HELD_MAX, hub.find(is_copied)).await {
            Some(true) => Ok(Relayed::Reply(translate::reply_to(&op, &response))),
            _ => Err(Relayed::Unknown),
        }
    }

    async fn renew(&self) -> Result<Relayed, Relayed> {
        let words: Vec<u64> =
            self.request.payload.as_chunks().0.iter().map(|word| u64::from_le_bytes(*word)).collect();
        let renewals = words.as_chunks::<2>().0;
        let permitted = renewals.iter().filter(|[_, verdict]| *verdict != ops::DENIED);
        let requests: Vec<Vec<u8>> =
            permitted.map(|[lease, _]| message(|out| put_number(out, 1, *lease))).collect();
        let responses = match requests.is_empty() {
            true => Vec::new(),
            false => {
                self.send(KEEP_ALIVE, &requests.iter().map(Vec::as_slice).collect::<Vec<_>>())
                    .await?
                    .responses
            }
        };
        if responses.len() != requests.len() {
            return Err(Relayed::Unknown);
        }
        let mut ttls = responses.iter().map(|response| (number_in(response, 3) as i64).max(0) as u64);
        let results = renewals
            .iter()
            .map(|[_, verdict]| if *verdict == ops::DENIED { Some(*verdict) } else { ttls.next() });
        Ok(Relayed::Reply(reply(Status::Ok, self.hub.view().revision, |out| {
            put_words(out, results.flatten())
        })))
    }

    async fn query(&self) -> Result<Relayed, Relayed> {
        match Query::open(self.request.payload) {
            Some(ArchivedQuery::Lease { lease, keys, .. }) if *lease != 0 => {
                let request = message(|out| {
                    put_number(out, 1, lease.to_native());
                    put_number(out, 2, u64::from(*keys));
                });
                let response = self.send(TIME_TO_LIVE, &[&request]).await?.responses.concat();
                Ok(Relayed::Reply(translate::lease_reply(&response)))
            }
            // The realm checks a restricted user's permission page by page, so such a user gets the copy's list.
            Some(ArchivedQuery::Leases { .. }) if !self.request.is_guarded => {
                let response = self.send(LEASES, &[&[]]).await?.responses.concat();
                let leases: Vec<u64> = translate::leases_in(&response).collect();
                let body =
                    |out: &mut Vec<u8>| put_words(out, [leases.len() as u64].into_iter().chain(leases));
                Ok(Relayed::Reply(reply(Status::Ok, revision_in(&response), body)))
            }
            _ => Ok(or(self.catch_up(), self.hub.find(|| self.gives_up())).await),
        }
    }

    async fn catch_up(&self) -> Relayed {
        let hub = self.hub;
        let next = hub.barrier.borrow().begun + 1;
        let revision = hub
            .find(|| {
                let barrier = &mut *hub.barrier.borrow_mut();
                let found = (barrier.succeeded.0 >= next).then_some(barrier.succeeded.1);
                barrier.is_wanted |=
                    found.is_none() && (barrier.begun < next || barrier.begun == barrier.ended);
                found
            })
            .await;
        hub.until(|| hub.view().source.follows() && hub.view().revision >= revision).await;
        Relayed::Current
    }
}

/// Whether etcd has refused a write before it could take effect.
fn was_not_executed(failure: &Failure) -> bool {
    let texts = ["corrupt cluster", "etcdserver: no leader", "too many requests", "proposal dropped"];
    failure.needs_login() || texts.iter().any(|text| failure.says(text))
}

/// Reads etcd's revision whenever a client's read waits for it.
pub async fn read_revisions(hub: &Hub) {
    loop {
        let member = hub
            .find(|| hub.best().ok().filter(|_| std::mem::take(&mut hub.barrier.borrow_mut().is_wanted)))
            .await;
        let number = hub.barrier.borrow().begun + 1;
        hub.barrier.borrow_mut().begun = number;
        match hub.revision(member).await {
            Ok(revision) => hub.barrier.borrow_mut().succeeded = (number, revision),
            Err(_) => hub.sleep(RETRY).await,
        }
        hub.barrier.borrow_mut().ended = number;
    }
}
