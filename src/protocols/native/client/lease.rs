//! Leases that renew themselves.
//!
//! The leader restarts a lease's timer no earlier than the client has sent the renewal. So the
//! client counts from the time at which it sent the last acknowledged renewal, and reports a loss a
//! quarter of the TTL before the lease can expire.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use futures_channel::oneshot;
use futures_lite::future;

use crate::config::deadline_after;
use crate::recipes::Recipes;
use crate::{AsyncClient, Error, Grant, Loss, Status};

/// For how long the client tries to revoke a dropped lease. A new leader restarts the lease's
/// timer, so a revocation is still useful after an outage that was longer than the TTL.
const REVOCATION_TIME: Duration = Duration::from_secs(120);

/// A lease that the client renews four times per TTL, until it is lost or dropped. Dropping it
/// revokes it in the background.
///
/// A loss is final. The client stops renewing a lost lease, but does not revoke it before it is
/// dropped.
#[must_use = "dropping the lease revokes it"]
pub struct AsyncKeptLease {
    pub(crate) keeper: Arc<Keeper>,
    is_revoked: bool,
}

/// The part of a lease that its background tasks share.
pub(crate) struct Keeper {
    pub recipes: Recipes,
    id: u64,
    ttl: Duration,
    state: Mutex<State>,
}

struct State {
    /// When the last acknowledged renewal, or else the grant, was sent.
    renewed_at: Instant,
    loss: Option<Loss>,
    /// The tasks that wait for a loss. Dropping a sender wakes its task.
    waiters: Vec<oneshot::Sender<()>>,
}

impl AsyncClient {
    /// Grants a lease that renews itself. The TTL is rounded up to whole seconds, and is at least 2
    /// seconds.
    pub async fn keep_lease(&self, ttl: Duration) -> Result<AsyncKeptLease, Error> {
        self.recipes()?.keep_lease(ttl).await
    }

    /// Waits up to `timeout` until the dropped leases and locks of this client are revoked. Call it
    /// before the process exits, so that other clients need not wait for their TTL.
    pub async fn await_revocations(&self, timeout: Duration) {
        if let Ok(Recipes { background, .. }) = self.recipes() {
            background.until(deadline_after(timeout), background.await_cleanups()).await;
        }
    }
}

impl Recipes {
    pub(crate) async fn keep_lease(&self, ttl: Duration) -> Result<AsyncKeptLease, Error> {
        let ttl_s = ttl.as_secs().saturating_add(u64::from(ttl.subsec_nanos() > 0));
        let keeper = Arc::new(self.retry(|| self.grant(ttl_s)).await?);

        self.background.spawn(keeper.clone().renew_periodically());
        Ok(AsyncKeptLease { keeper, is_revoked: false })
    }

    /// The server chooses the id, so a delayed grant cannot bring back a lease that has ended. An
    /// unused lease just expires.
    async fn grant(&self, ttl_s: u64) -> Result<Keeper, Error> {
        let sent_at = Instant::now();
        let (id, granted_s) = self.client.grant(Grant { lease: 0, ttl_s }).await?;

        let ttl = Duration::from_secs(granted_s);
        if sent_at.elapsed() > ttl / 2 {
            return Err(Error::TimedOut(ttl / 2)); // Too little time is left for the first renewal.
        }
        let state = Mutex::new(State { renewed_at: sent_at, loss: None, waiters: Vec::new() });
        Ok(Keeper { recipes: self.clone(), id, ttl, state })
    }
}

impl AsyncKeptLease {
    /// The id for `Put::lease`.
    pub fn id(&self) -> u64 {
        self.keeper.id
    }

    /// The TTL that the server has granted.
    pub fn ttl(&self) -> Duration {
        self.keeper.ttl
    }

    /// Fails if the lease is lost. This reads the clock and sends no request, so it is also correct
    /// right after a pause of the process. The client learns of a revocation by another client only
    /// later.
    pub fn check(&self) -> Result<(), Loss> {
        self.keeper.state().loss.map_or(Ok(()), Err)
    }

    /// When the lease counts as lost, unless a further renewal is acknowledged.
    pub fn valid_until(&self) -> Instant {
        self.keeper.valid_until(&self.keeper.state())
    }

    /// The earliest time at which the lease can expire. Another client can revoke it earlier.
    pub fn expires_at(&self) -> Instant {
        self.keeper.state().renewed_at + self.keeper.ttl
    }

    /// Waits until the lease is lost.
    pub async fn lost(&self) -> Loss {
        self.keeper.lost().await
    }

    /// Revokes the lease, which deletes its keys. It is no error if the lease has already ended.
    /// After a timeout, the client keeps trying in the background.
    pub async fn revoke(mut self) -> Result<(), Error> {
        self.keeper.lose(Loss::Revoked);
        self.keeper.revoke(deadline_after(self.keeper.recipes.timeout)).await?;
        self.is_revoked = true;
        Ok(())
    }
}

impl Drop for AsyncKeptLease {
    fn drop(&mut self) {
        if self.is_revoked {
            return;
        }
        self.keeper.lose(Loss::Revoked);

        let keeper = self.keeper.clone();
        let revocation = async move { _ = keeper.revoke(deadline_after(REVOCATION_TIME)).await };
        self.keeper.recipes.background.spawn_cleanup(revocation);
    }
}

impl Keeper {
    /// Locks the state, and first records the loss if its time has come. A late acknowledgement can
    /// therefore never undo a loss.
    fn state(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.lock().expect("no holder of this lock can panic");
        if Instant::now() >= self.valid_until(&state) {
            state.loss.get_or_insert(Loss::NotRenewed);
        }
        state
    }

    fn valid_until(&self, state: &State) -> Instant {
        state.renewed_at + self.ttl / 4 * 3
    }

    pub fn lose(&self, loss: Loss) {
        let mut state = self.state();
        state.loss.get_or_insert(loss);
        let waiters = std::mem::take(&mut state.waiters);

        // A waker may poll its task at once, and that task needs the lock.
        drop(state);
        drop(waiters);
    }

    async fn lost(&self) -> Loss {
        loop {
            let (sender, receiver) = oneshot::channel();
            match self.add_waiter(sender) {
                Ok(valid_until) => _ = self.recipes.background.until(valid_until, receiver).await,
                Err(loss) => return loss,
            }
        }
    }

    /// Returns the time until which the lease is valid, or its loss.
    fn add_waiter(&self, waiter: oneshot::Sender<()>) -> Result<Instant, Loss> {
        let mut state = self.state();
        if let Some(loss) = state.loss {
            return Err(loss);
        }
        state.waiters.retain(|waiter| !waiter.is_canceled());
        state.waiters.push(waiter);
        Ok(self.valid_until(&state))
    }

    /// Runs `work`, but drops it as soon as the lease is lost.
    pub async fn while_kept<T>(&self, work: impl Future<Output = T>) -> Result<T, Loss> {
        future::or(async { Err(self.lost().await) }, async { Ok(work.await) }).await
    }

    /// Each renewal is a task of its own, so that a slow one neither delays the next nor is given
    /// up for it.
    async fn renew_periodically(self: Arc<Self>) {
        let background = &self.recipes.background;
        let interval = self.ttl / 4;
        let mut due_at = self.state().renewed_at + interval;
        while self.while_kept(background.sleep_until(due_at)).await.is_ok() {
            due_at = Instant::now() + interval;
            let keeper = self.clone();
            background.spawn(async move {
                _ = keeper.recipes.retry_until(due_at, || keeper.renew()).await
            });
        }
    }

    async fn renew(&self) -> Result<(), Error> {
        let sent_at = Instant::now();
        let result = self.recipes.client.keep_alive(self.id).await;
        if result == Err(Error::Rejected(Status::LeaseNotFound)) {
            self.lose(Loss::Revoked);
        }
        result?;

        let mut state = self.state();
        if state.loss.is_none() {
            state.renewed_at = state.renewed_at.max(sent_at);
        }
        Ok(())
    }

    async fn revoke(&self, deadline: Instant) -> Result<(), Error> {
        match self.recipes.retry_until(deadline, || self.recipes.client.revoke(self.id)).await {
            Ok(_) | Err(Error::Rejected(Status::LeaseNotFound)) => Ok(()),
            Err(error) => Err(error),
        }
    }
}
