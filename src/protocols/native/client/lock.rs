//! Locks, with the keys of etcd's recipe. Each contender creates the key `NAME/LEASE`, and the
//! oldest key holds the lock.
//!
//! Every acquisition has a lease of its own, and ends by revoking it. That makes delayed writes
//! harmless. A delayed revocation names a lease that no later acquisition uses. A delayed creation
//! finds that the key exists, or fails because the lease has ended.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::config::deadline_after;
use crate::lease::Keeper;
use crate::recipes::{Recipes, contenders};
use crate::{
    AsyncClient, AsyncKeptLease, Compare, CompareOp, Error, Kv, Loss, Node, Outcome, Put, Range,
    Status, Step, Target, Txn, flag,
};

/// After a wait, up to this many older contenders are checked one by one. A scan also passes all
/// deleted keys, so it costs more.
const SINGLE_CHECKS_MAX: usize = 8;

/// The pause after a failure to watch the own key.
const WATCH_RETRY_DELAY: Duration = Duration::from_millis(500);

/// A lock that this client has acquired. Dropping it releases it in the background.
///
/// A running holder learns of a loss before its lease can expire. After a pause of the process or a
/// revocation by another client, only the [token](AsyncLock::token) protects.
#[must_use = "dropping the lock releases it"]
pub struct AsyncLock {
    pub(crate) claim: Claim,
    pub(crate) lease: AsyncKeptLease,
}

/// A contender's key, as it was last seen.
pub(crate) struct Claim {
    pub kv: Kv,
}

/// What a client contends for.
pub(crate) struct Contest<'a> {
    pub name: &'a [u8],
    /// The value of the client's key.
    pub value: &'a [u8],
    /// The time at which the client stops waiting for older contenders.
    pub deadline: Instant,
}

impl<'a> Contest<'a> {
    pub fn new(name: &'a [u8], value: &'a [u8], wait: Duration) -> Contest<'a> {
        Contest { name, value, deadline: deadline_after(wait) }
    }
}

impl AsyncClient {
    /// Waits for a lock, which also excludes etcd's clients. Contenders get the lock in the order
    /// of their arrival. The lock is not reentrant. `ttl` is the time for which it outlives a
    /// holder that has crashed.
    ///
    /// Dropping the future leaves the queue. If the lease is lost during the wait, the client joins
    /// the queue again.
    pub async fn lock(&self, name: &[u8], ttl: Duration) -> Result<AsyncLock, Error> {
        self.try_lock(name, ttl, Duration::MAX).await?.ok_or(Error::TimedOut(Duration::MAX))
    }

    /// Like [`AsyncClient::lock`], but returns `None` if another client still holds the lock after
    /// `wait`. With a `wait` of zero, it takes only a free lock.
    pub async fn try_lock(
        &self,
        name: &[u8],
        ttl: Duration,
        wait: Duration,
    ) -> Result<Option<AsyncLock>, Error> {
        self.recipes()?.contend(&Contest::new(name, b"", wait), ttl).await
    }
}

impl AsyncKeptLease {
    /// Like [`AsyncClient::lock`], with this lease. The lock takes over the lease, so releasing it
    /// also deletes the lease's other keys. If the lease is lost during the wait, the call fails
    /// with [`Error::LeaseLost`].
    pub async fn into_lock(self, name: &[u8]) -> Result<AsyncLock, Error> {
        self.contend(&Contest::new(name, b"", Duration::MAX))
            .await?
            .ok_or(Error::TimedOut(Duration::MAX))
    }

    async fn contend(self, contest: &Contest<'_>) -> Result<Option<AsyncLock>, Error> {
        let claim = self.keeper.while_kept(self.queue_up(contest)).await??;
        self.check()?;
        Ok(claim.map(|claim| AsyncLock { claim, lease: self }))
    }

    /// Creates the key, and waits until it is the oldest. Returns `None` at the contest's deadline.
    async fn queue_up(&self, contest: &Contest<'_>) -> Result<Option<Claim>, Error> {
        let recipes = &self.keeper.recipes;
        let claim = self.create_key(contest).await?;
        recipes.background.spawn(guard_key(self.keeper.clone(), claim.kv.clone()));

        if !recipes.await_turn(contest, claim.token()).await? {
            return Ok(None);
        }
        // The older keys are gone for good. If this key exists now, it is the oldest.
        recipes.find(&claim.kv).await?.ok_or(Loss::Revoked)?;
        Ok(Some(claim))
    }

    async fn create_key(&self, contest: &Contest<'_>) -> Result<Claim, Error> {
        let key = [contest.name, format!("/{:x}", self.id()).as_bytes()].concat();
        let mut claim = Claim { kv: Kv { key, lease: self.id(), ..Kv::default() } };
        // An absent key compares as revision 0. If the key exists, an earlier attempt of this call
        // has created it.
        claim.try_put(&self.keeper.recipes, contest.value).await?;
        Ok(claim)
    }
}

impl Recipes {
    pub(crate) async fn contend(
        &self,
        contest: &Contest<'_>,
        ttl: Duration,
    ) -> Result<Option<AsyncLock>, Error> {
        loop {
            match self.keep_lease(ttl).await?.contend(contest).await {
                Err(Error::LeaseLost(_)) if Instant::now() < contest.deadline => {}
                result => return result,
            }
        }
    }

    /// Waits until all keys that are older than `token` are deleted. Returns false at the contest's
    /// deadline.
    async fn await_turn(&self, contest: &Contest<'_>, token: u64) -> Result<bool, Error> {
        let mut older_keys = self.older_keys(contest.name, token).await?;
        // Watch only the key that is directly ahead in the queue, so that a release wakes only one
        // waiter.
        while let Some(predecessor) = older_keys.pop() {
            let Some(result) =
                self.background.until(contest.deadline, self.await_deletion(&predecessor)).await
            else {
                return Ok(false);
            };
            result?;

            if older_keys.len() > SINGLE_CHECKS_MAX {
                older_keys = self.older_keys(contest.name, token).await?;
            }
        }
        Ok(true)
    }

    /// Returns the keys that are older than `token`, oldest first. Some may already be deleted.
    ///
    /// No such key can appear any more, so the pages need not share a revision. A compaction
    /// therefore cannot interrupt the scan.
    async fn older_keys(&self, name: &[u8], token: u64) -> Result<Vec<Kv>, Error> {
        let mut range = Range { max_create: token, flags: flag::KEYS_ONLY, ..contenders(name) };
        let mut keys = Vec::new();
        loop {
            let page = self.retry(|| self.client.range_once(&range)).await?;
            keys.extend(page.kvs.into_iter().filter(|kv| kv.created < token));
            let Some(next_key) = page.next else { break };
            range.key = next_key;
        }

        keys.sort_by_key(|kv| kv.created);
        Ok(keys)
    }
}

/// Reports a loss as soon as another client deletes the key or revokes its lease.
async fn guard_key(keeper: Arc<Keeper>, kv: Kv) {
    let watch = async {
        while keeper.recipes.await_deletion(&kv).await.is_err() {
            keeper.recipes.background.sleep_until(Instant::now() + WATCH_RETRY_DELAY).await;
        }
        keeper.lose(Loss::Revoked);
    };
    let _ = keeper.while_kept(watch).await;
}

impl Claim {
    pub fn token(&self) -> u64 {
        self.kv.created
    }

    pub fn fence(&self) -> Compare {
        self.has(Target::Create(self.token()))
    }

    fn has(&self, target: Target) -> Compare {
        Compare { key: self.kv.key.clone(), end: Vec::new(), op: CompareOp::Equal, target }
    }

    /// Sets the key's value, unless the key has changed since it was last seen. A delayed copy of
    /// this write thus has no effect. In both cases, the claim learns the current state of the key.
    pub async fn try_put(&mut self, recipes: &Recipes, value: &[u8]) -> Result<(), Error> {
        let Kv { key, lease, modified, .. } = &self.kv;
        let put =
            Step::Put(Put { key: key.clone(), value: value.to_vec(), lease: *lease, flags: 0 });
        let get = Step::Range(Range { key: key.clone(), ..Range::default() });
        let compares = vec![self.has(Target::Mod(*modified))];
        let txn = Txn {
            nodes: vec![Node { compares, then: vec![put, get.clone()], otherwise: vec![get] }],
        };

        let mut steps = match recipes.retry(|| recipes.client.txn(txn.clone())).await {
            Ok((_, steps)) => steps,
            Err(Error::Rejected(Status::LeaseNotFound)) => return Err(Loss::Revoked.into()),
            Err(error) => return Err(error),
        };
        let Some(Outcome::Ranged(mut found)) = steps.pop() else {
            return Err(Error::Protocol("the response lacks the key of the lock"));
        };

        let is_same_key = |kv: &Kv| self.token() == 0 || kv.created == self.token();
        self.kv = found.kvs.pop().filter(is_same_key).ok_or(Loss::Revoked)?;
        Ok(())
    }
}

impl AsyncLock {
    /// The fencing token, which is higher for each later holder. It is the create revision of the
    /// lock's key. Pass it to the protected resource, which must reject tokens below the highest
    /// that it has seen.
    pub fn token(&self) -> u64 {
        self.claim.token()
    }

    /// A comparison that holds only while this client has the lock. It fences a transaction in the
    /// same cluster.
    pub fn fence(&self) -> Compare {
        self.claim.fence()
    }

    /// The key that represents this holder.
    pub fn key(&self) -> &[u8] {
        &self.claim.kv.key
    }

    /// The lock's own lease. Keys that are attached to it are deleted together with the lock.
    pub fn lease(&self) -> &AsyncKeptLease {
        &self.lease
    }

    /// Fails if the lock is lost. See [`AsyncKeptLease::check`].
    pub fn check(&self) -> Result<(), Loss> {
        self.lease.check()
    }

    /// Waits until the lock is lost.
    pub async fn lost(&self) -> Loss {
        self.lease.lost().await
    }

    /// Releases the lock. See [`AsyncKeptLease::revoke`].
    pub async fn release(self) -> Result<(), Error> {
        self.lease.revoke().await
    }
}
