//! Leases, locks and elections with blocking calls. These values do not borrow their client, and
//! can move to other threads.

use std::time::{Duration, Instant};

use futures_lite::future::block_on;

use super::Client;
use crate::config::deadline_after;
use crate::lock::Claim;
use crate::{
    AsyncClient, AsyncElection, AsyncKeptLease, AsyncLock, AsyncObserver, Compare, Config, Error,
    Kv, Loss, election,
};

/// How long a dropped client waits for the revocation of its dropped leases.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The blocking form of [`AsyncKeptLease`].
#[must_use = "dropping the lease revokes it"]
pub struct KeptLease(AsyncKeptLease);

/// The blocking form of [`AsyncLock`].
#[must_use = "dropping the lock releases it"]
pub struct Lock {
    claim: Claim,
    lease: KeptLease,
}

/// The blocking form of [`AsyncElection`].
#[derive(Clone)]
pub struct Election(AsyncElection);

/// The blocking form of [`AsyncLeadership`](crate::AsyncLeadership).
#[must_use = "dropping the leadership resigns"]
pub struct Leadership(Lock);

/// The blocking form of [`AsyncObserver`].
pub struct Observer(AsyncObserver);

impl Client {
    /// See [`AsyncClient::keep_lease`]. The first lease, lock or election opens a second
    /// connection, which has its own threads.
    pub fn keep_lease(&mut self, ttl: Duration) -> Result<KeptLease, Error> {
        block_on(self.lease_client()?.keep_lease(ttl)).map(KeptLease)
    }

    /// See [`AsyncClient::lock`].
    pub fn lock(&mut self, name: &[u8], ttl: Duration) -> Result<Lock, Error> {
        block_on(self.lease_client()?.lock(name, ttl)).map(Lock::new)
    }

    /// See [`AsyncClient::try_lock`].
    pub fn try_lock(
        &mut self,
        name: &[u8],
        ttl: Duration,
        wait: Duration,
    ) -> Result<Option<Lock>, Error> {
        Ok(block_on(self.lease_client()?.try_lock(name, ttl, wait))?.map(Lock::new))
    }

    /// Returns the election with this name.
    pub fn election(&mut self, name: &[u8]) -> Result<Election, Error> {
        self.lease_client()?.election(name).map(Election)
    }

    fn lease_client(&mut self) -> Result<&AsyncClient, Error> {
        let client = match self.lease_client.take() {
            Some(client) => client,
            None => {
                let mut config =
                    Config { session: None, busy_poll: Duration::ZERO, ..self.pipe.config.clone() };
                config.servers.rotate_left(self.pipe.server_index % self.pipe.config.servers.len());
                block_on(AsyncClient::connect(config))?
            }
        };
        Ok(self.lease_client.insert(client))
    }
}

impl Drop for Client {
    /// Waits briefly for the release of dropped locks, because the process may be about to exit.
    fn drop(&mut self) {
        if let Some(client) = &self.lease_client {
            block_on(client.await_revocations(CLOSE_TIMEOUT));
        }
    }
}

impl KeptLease {
    /// The id for `Put::lease`.
    pub fn id(&self) -> u64 {
        self.0.id()
    }

    /// The TTL that the server has granted.
    pub fn ttl(&self) -> Duration {
        self.0.ttl()
    }

    /// See [`AsyncKeptLease::check`].
    pub fn check(&self) -> Result<(), Loss> {
        self.0.check()
    }

    /// See [`AsyncKeptLease::valid_until`].
    pub fn valid_until(&self) -> Instant {
        self.0.valid_until()
    }

    /// See [`AsyncKeptLease::expires_at`].
    pub fn expires_at(&self) -> Instant {
        self.0.expires_at()
    }

    /// Waits until the lease is lost. Returns `None` if it is still kept after `timeout`.
    pub fn lost(&self, timeout: Duration) -> Option<Loss> {
        block_on(self.0.keeper.recipes.background.until(deadline_after(timeout), self.0.lost()))
    }

    /// See [`AsyncKeptLease::into_lock`].
    pub fn into_lock(self, name: &[u8]) -> Result<Lock, Error> {
        block_on(self.0.into_lock(name)).map(Lock::new)
    }

    /// See [`AsyncKeptLease::revoke`].
    pub fn revoke(self) -> Result<(), Error> {
        block_on(self.0.revoke())
    }
}

impl Lock {
    fn new(AsyncLock { claim, lease }: AsyncLock) -> Lock {
        Lock { claim, lease: KeptLease(lease) }
    }

    /// See [`AsyncLock::token`].
    pub fn token(&self) -> u64 {
        self.claim.token()
    }

    /// See [`AsyncLock::fence`].
    pub fn fence(&self) -> Compare {
        self.claim.fence()
    }

    /// The key that represents this holder.
    pub fn key(&self) -> &[u8] {
        &self.claim.kv.key
    }

    /// See [`AsyncLock::lease`].
    pub fn lease(&self) -> &KeptLease {
        &self.lease
    }

    /// Fails if the lock is lost. See [`AsyncKeptLease::check`].
    pub fn check(&self) -> Result<(), Loss> {
        self.lease.check()
    }

    /// Waits until the lock is lost. Returns `None` if it is still held after `timeout`.
    pub fn lost(&self, timeout: Duration) -> Option<Loss> {
        self.lease.lost(timeout)
    }

    /// Releases the lock. See [`AsyncKeptLease::revoke`].
    pub fn release(self) -> Result<(), Error> {
        self.lease.revoke()
    }
}

impl Election {
    /// See [`AsyncElection::campaign`].
    pub fn campaign(&self, value: &[u8], ttl: Duration) -> Result<Leadership, Error> {
        let leadership = block_on(self.0.campaign(value, ttl))?;
        Ok(Leadership(Lock::new(leadership.lock)))
    }

    /// See [`AsyncElection::try_campaign`].
    pub fn try_campaign(
        &self,
        value: &[u8],
        ttl: Duration,
        wait: Duration,
    ) -> Result<Option<Leadership>, Error> {
        let leadership = block_on(self.0.try_campaign(value, ttl, wait))?;
        Ok(leadership.map(|leadership| Leadership(Lock::new(leadership.lock))))
    }

    /// See [`AsyncElection::leader`].
    pub fn leader(&self) -> Result<Option<Kv>, Error> {
        block_on(self.0.leader())
    }

    pub fn observe(&self) -> Observer {
        Observer(self.0.observe())
    }
}

impl Leadership {
    /// The lock behind the leadership. It has the fencing token, and reports a loss.
    pub fn lock(&self) -> &Lock {
        &self.0
    }

    /// See [`AsyncLeadership::proclaim`](crate::AsyncLeadership::proclaim).
    pub fn proclaim(&mut self, value: &[u8]) -> Result<(), Error> {
        let Lock { claim, lease: KeptLease(lease) } = &mut self.0;
        block_on(election::proclaim(claim, lease, value))
    }

    /// Lets the next candidate lead. See [`AsyncKeptLease::revoke`].
    pub fn resign(self) -> Result<(), Error> {
        self.0.release()
    }
}

impl Observer {
    /// See [`AsyncObserver::changed`].
    pub fn changed(&mut self) -> Result<Option<Kv>, Error> {
        block_on(self.0.changed())
    }

    /// Like [`Observer::changed`], but fails with [`Error::TimedOut`] if nothing changes within
    /// `timeout`.
    pub fn changed_within(&mut self, timeout: Duration) -> Result<Option<Kv>, Error> {
        let background = self.0.recipes.background.clone();
        block_on(background.until(deadline_after(timeout), self.0.changed()))
            .ok_or(Error::TimedOut(timeout))?
    }
}
