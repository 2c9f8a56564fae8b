//! Keeps the way back open: repeats this cluster's revisions, leases and compactions on etcd.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;

use futures_lite::future::or;
use quorate_base::Nanos;
use quorate_realms::kv::Picture;
use quorate_realms::kv::ops::Op;
use quorate_realms::kv::source::Move;

use crate::hub::{Hub, Result, ms};
use crate::repeat::{Marks, Repeated, Revision};
use crate::send::{Entry, Sender, Stop};
use crate::translate::request;
use crate::{fence, follow, leases, proof};

/// The limits on requests that are prepared and not yet confirmed.
const QUEUE_MAX: usize = 1024;
const QUEUE_BYTES_MAX: usize = 16 << 20;
/// The least time between two pictures, each of which makes writes copy their pages.
const PICTURE_GAP: Nanos = ms(2);
/// The time between two comparisons of the leases.
const SETTLE_EVERY: Nanos = ms(1000);

pub async fn run(hub: &Hub) {
    let fence = hub.repeat("keeping others out of etcd", ms(1000), async || {
        let (member, fences) = (hub.best()?, hub.source().fences);
        if !hub.source().is_sealed {
            // etcd has its own users. Relayed writes carry a valid token then, so those under way must meet the fence.
            hub.sleep(ms(2000)).await;
            hub.commit(&Move::Sealed).await?;
        }
        fence::lift(hub, member, fences).await
    });
    let feed = hub.repeat("feeding etcd", ms(0), async || {
        let member = hub.find(|| hub.best().ok().filter(|_| hub.source().is_sealed)).await;
        let (queue, bytes) = Default::default();
        let result = Feed { hub, member, queue, bytes }.run().await;
        hub.work.borrow_mut().fed = None;
        match result {
            Err(Stop::Foreign(why)) => close(hub, why).await,
            Err(Stop::Failed(why)) => Err(why),
            Ok(()) => Ok(()),
        }
    });
    let lag = hub.repeat("", ms(200), async || {
        let revision = hub.view().revision;
        hub.time_lag(|| hub.work.borrow().fed >= Some(revision)).await;
        Ok(())
    });
    let progress = hub.repeat("recording etcd's revision", ms(500), async || {
        let failure = hub.source().proof.as_ref().and_then(|proof| proof.failure.clone());
        let fed = hub.work.borrow().fed.filter(|fed| *fed > hub.source().fed);
        match (failure, fed) {
            (Some(why), _) => close(hub, format!("the proof has failed: {why}")).await,
            (_, Some(revision)) => hub.commit(&Move::Fed { revision }).await.map(drop),
            _ => Ok(()),
        }
    });
    // etcd may compact by itself, and the hashes agree only at equal compaction revisions.
    let compaction =
        hub.repeat("copying compactions", ms(1000), async || follow::copy_compaction(hub, hub.best()?).await);
    or(or(fence, or(feed, compaction)), or(or(lag, progress), proof::run(hub))).await;
}

async fn close(hub: &Hub, why: String) -> Result<()> {
    tracing::error!("move: the way back is closed: {why}");
    hub.commit(&Move::Close { why }).await.map(drop)
}

struct Feed<'a> {
    hub: &'a Hub,
    member: usize,
    queue: RefCell<VecDeque<Entry>>,
    bytes: Cell<usize>,
}

impl Feed<'_> {
    async fn run(&self) -> Result<(), Stop> {
        let (hub, member) = (self.hub, self.member);
        let fences = hub.source().fences;
        fence::lift(hub, member, fences).await?;
        let (at, fed) = (hub.revision(member).await?, hub.source().fed);
        leases::keep(hub, &leases::list(hub, member).await?);
        // Requests of an earlier attempt may have succeeded. Only a new proof shows that all revisions up to here are ours.
        hub.work.borrow_mut().doubts += 1;
        let own = hub.commit(&Move::Doubt).await?.revision;
        if !(fed..=own).contains(&at) {
            return Err(Stop::Foreign(format!(
                "etcd is at revision {at}, but it should be between {fed} and {own}"
            )));
        }
        hub.work.borrow_mut().fed = Some(at);
        or(self.prepare(at), self.send()).await
    }

    /// Turns the revisions after `done` into requests.
    async fn prepare(&self, mut done: u64) -> Result<(), Stop> {
        let (hub, mut marks, mut compacted, mut settle_at) = (self.hub, Marks::default(), 0, Nanos(0));
        let is_asked = || hub.work.borrow().settles > hub.work.borrow().settled.0;
        loop {
            hub.until(|| hub.view().revision > done || is_asked() || hub.is_past(settle_at)).await;
            let (settles, begin) = (hub.work.borrow().settles, hub.now());
            let must_settle = is_asked() || settle_at <= begin;
            let picture = hub.picture().await?;
            self.queue_all(&picture, done, &mut marks).await?;
            done = picture.revision();
            if must_settle {
                hub.until(|| self.queue.borrow().is_empty()).await;
                let begin = hub.now();
                leases::mirror(hub, self.member, &picture).await?;
                if picture.compacted() > compacted {
                    compacted = picture.compacted();
                    let (path, request) = request(&Op::Compact { revision: compacted });
                    hub.call(self.member, path, &request)
                        .await
                        .or_else(|failure| failure.unless("has been compacted"))?;
                }
                hub.work.borrow_mut().settled = (settles, done);
                hub.is_well("feeding etcd");
                settle_at = hub.now().plus(SETTLE_EVERY.max(Nanos(hub.now().since(begin).0 * 10)));
            }
            drop(picture);
            hub.until(|| hub.is_past(begin.plus(PICTURE_GAP))).await;
        }
    }

    async fn queue_all(&self, picture: &Picture, done: u64, marks: &mut Marks) -> Result<(), Stop> {
        let (hub, mut walk, mut next) = (self.hub, picture.walk_after(done), done + 1);
        let (mut revisions, mut is_through, mut open) = (Vec::<Revision>::new(), false, None::<Repeated>);
        while !is_through {
            is_through = picture.walk(&mut walk, &mut 256, |past| {
                if revisions.last().is_none_or(|last| last.number != past.revision.0) {
                    revisions.push(Revision::default());
                }
                revisions.last_mut().into_iter().for_each(|revision| revision.add(past));
            });
            // The last revision may continue in the next slice.
            let whole: Vec<Revision> =
                revisions.drain(..revisions.len().saturating_sub(usize::from(!is_through))).collect();
            leases::grant(hub, self.member, picture, whole.iter().flat_map(Revision::leases)).await?;
            for revision in whole {
                if revision.number != next {
                    break;
                }
                let repeated = revision.into_request(picture, marks);
                let fed = hub.work.borrow().fed.unwrap_or(0);
                if !open.as_mut().is_some_and(|open| open.join(&repeated, fed)) {
                    open.replace(repeated).into_iter().for_each(|full| self.push(full));
                    hub.until(|| self.queue.borrow().len() < QUEUE_MAX && self.bytes.get() < QUEUE_BYTES_MAX)
                        .await;
                }
                next += 1;
            }
            if !is_through {
                hub.pause().await;
            }
        }
        open.into_iter().for_each(|last| self.push(last));
        match next > picture.revision() {
            true => Ok(()),
            false => Err(Stop::Foreign(format!("this cluster no longer has the changes of revision {next}"))),
        }
    }

    fn push(&self, repeated: Repeated) {
        self.bytes.set(self.bytes.get() + repeated.request.len());
        self.queue.borrow_mut().push_back(Entry::new(repeated));
    }

    /// Sends the queued requests in order, and removes those that etcd has confirmed.
    async fn send(&self) -> Result<(), Stop> {
        let mut sender = Sender::new(self.hub, self.member);
        loop {
            let mut step =
                || sender.step(&mut self.queue.borrow_mut()).map(|freed| (freed > 0).then_some(freed));
            let freed = self.hub.find(|| step().transpose()).await?;
            self.bytes.set(self.bytes.get() - freed);
        }
    }
}
