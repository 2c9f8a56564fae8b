//! Elections, with the keys of etcd's recipe. An election is a lock whose keys have values.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::lock::{Claim, Contest};
use crate::recipes::{Recipes, contenders};
use crate::{
    AsyncClient, AsyncKeptLease, AsyncLock, AsyncWatch, Changes, Error, HistoryQuery, Kv, Range,
    Ranged, Status, flag,
};

/// An election, in which etcd's clients can take part as well.
#[derive(Clone)]
pub struct AsyncElection {
    recipes: Recipes,
    name: Vec<u8>,
}

/// The leadership that this client has won. Dropping it resigns in the background.
#[must_use = "dropping the leadership resigns"]
pub struct AsyncLeadership {
    pub(crate) lock: AsyncLock,
}

/// Reports every leader of an election, and every value that a leader proclaims.
pub struct AsyncObserver {
    pub(crate) recipes: Recipes,
    name: Vec<u8>,
    /// `None` at first, and after an error of the watch.
    candidates: Option<Candidates>,
    /// The result of the last call of `changed`.
    reported: Option<Option<Kv>>,
}

/// The candidates at one revision, with a watch for the later ones.
struct Candidates {
    revision: u64,
    by_key: BTreeMap<Vec<u8>, Kv>,
    watch: AsyncWatch,
}

impl AsyncClient {
    /// Returns the election with this name. This sends no request.
    pub fn election(&self, name: &[u8]) -> Result<AsyncElection, Error> {
        Ok(AsyncElection { recipes: self.recipes()?, name: name.to_vec() })
    }
}

impl AsyncElection {
    /// Waits until this client leads. Observers then see `value`. In all other respects, this is
    /// [`AsyncClient::lock`].
    pub async fn campaign(&self, value: &[u8], ttl: Duration) -> Result<AsyncLeadership, Error> {
        self.try_campaign(value, ttl, Duration::MAX).await?.ok_or(Error::TimedOut(Duration::MAX))
    }

    /// Like [`AsyncElection::campaign`], but returns `None` if another client still leads after
    /// `wait`.
    pub async fn try_campaign(
        &self,
        value: &[u8],
        ttl: Duration,
        wait: Duration,
    ) -> Result<Option<AsyncLeadership>, Error> {
        let lock = self.recipes.contend(&Contest::new(&self.name, value, wait), ttl).await?;
        Ok(lock.map(|lock| AsyncLeadership { lock }))
    }

    /// Returns the leader's key and value, or `None` if there is no candidate. `Kv::created` is the
    /// leader's fencing token.
    pub async fn leader(&self) -> Result<Option<Kv>, Error> {
        let candidates = read_candidates(&self.recipes, &self.name).await?;
        Ok(candidates.kvs.into_iter().min_by_key(|kv| kv.created))
    }

    pub fn observe(&self) -> AsyncObserver {
        AsyncObserver {
            recipes: self.recipes.clone(),
            name: self.name.clone(),
            candidates: None,
            reported: None,
        }
    }
}

/// Reads all candidates at one revision. Starts again if a compaction passes that revision between
/// two pages.
async fn read_candidates(recipes: &Recipes, name: &[u8]) -> Result<Ranged, Error> {
    loop {
        match recipes.retry(|| recipes.client.range(contenders(name))).await {
            Err(Error::Rejected(Status::Compacted)) => {}
            result => return result,
        }
    }
}

impl AsyncLeadership {
    /// The lock behind the leadership. It has the fencing token, and reports a loss.
    pub fn lock(&self) -> &AsyncLock {
        &self.lock
    }

    /// Replaces the leader's value. Fails with [`Error::LeaseLost`] if this client no longer leads.
    pub async fn proclaim(&mut self, value: &[u8]) -> Result<(), Error> {
        proclaim(&mut self.lock.claim, &self.lock.lease, value).await
    }

    /// Lets the next candidate lead. See [`AsyncKeptLease::revoke`].
    pub async fn resign(self) -> Result<(), Error> {
        self.lock.release().await
    }
}

pub(crate) async fn proclaim(
    claim: &mut Claim,
    lease: &AsyncKeptLease,
    value: &[u8],
) -> Result<(), Error> {
    loop {
        lease.keeper.while_kept(claim.try_put(&lease.keeper.recipes, value)).await??;
        // The value differs if an earlier call, which timed out or was dropped, has changed the key
        // first.
        if claim.kv.value == value {
            return Ok(());
        }
    }
}

impl AsyncObserver {
    /// Returns the current leader at the first call. Later calls wait for the next leader or value.
    /// `None` means that there is no candidate. Nothing is skipped, unless a compaction passes a
    /// disconnected observer.
    ///
    /// Nothing is lost if the future is dropped, and the observer remains usable after an error.
    pub async fn changed(&mut self) -> Result<Option<Kv>, Error> {
        loop {
            match self.await_change().await {
                Err(Error::Rejected(Status::Compacted)) => self.candidates = None,
                result => return result,
            }
        }
    }

    async fn await_change(&mut self) -> Result<Option<Kv>, Error> {
        let candidates = match &mut self.candidates {
            Some(candidates) => candidates,
            empty => empty.insert(Candidates::load(&self.recipes, &self.name).await?),
        };
        loop {
            let leader = candidates.by_key.values().min_by_key(|kv| kv.created).cloned();
            if self.reported.as_ref() != Some(&leader)
                && candidates.has_led(&self.recipes, leader.as_ref()).await?
            {
                self.reported = Some(leader.clone());
                return Ok(leader);
            }

            match candidates.watch.changes().await {
                Ok(changes) => candidates.apply(changes),
                Err(error) => {
                    self.candidates = None;
                    return Err(error);
                }
            }
        }
    }
}

impl Candidates {
    async fn load(recipes: &Recipes, name: &[u8]) -> Result<Candidates, Error> {
        let Ranged { revision, kvs, .. } = read_candidates(recipes, name).await?;
        let by_key = kvs.into_iter().map(|kv| (kv.key.clone(), kv)).collect();

        let Range { key, end, .. } = contenders(name);
        let query = HistoryQuery { key, end, revision: revision + 1, ..HistoryQuery::default() };
        let watch = recipes.retry(|| recipes.client.watch(query.clone())).await?;
        Ok(Candidates { revision, by_key, watch })
    }

    fn apply(&mut self, changes: Changes) {
        self.revision = changes.revision;
        for change in changes.changes {
            match change.deleted {
                true => self.by_key.remove(&change.current.key),
                false => self.by_key.insert(change.current.key.clone(), change.current),
            };
        }
    }

    /// Whether the oldest known candidate has really led. A large deletion arrives in parts, and a
    /// later part may include it.
    async fn has_led(&self, recipes: &Recipes, oldest: Option<&Kv>) -> Result<bool, Error> {
        let Some(kv) = oldest.filter(|kv| kv.modified != self.revision) else { return Ok(true) };
        let range = Range {
            key: kv.key.clone(),
            revision: self.revision,
            flags: flag::KEYS_ONLY,
            ..Range::default()
        };
        Ok(!recipes.retry(|| recipes.client.range_once(&range)).await?.kvs.is_empty())
    }
}
