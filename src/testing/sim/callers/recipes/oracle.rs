//! Invariant 29 for the lock recipes: a lock has one holder at a time, its tokens rise, and it is
//! granted when it is free.
//!
//! The contenders report what they believe. The committed state says which sessions are live, and
//! whether a lock is free.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Result, bail, ensure};
use quorate_base::Nanos;
use quorate_base::meter::Meter;
use quorate_consul::realm::{State, format_uuid};
use quorate_tables::access::Cursor;
use quorate_zookeeper::realm::model::Model;

/// The parent of the ZooKeeper contenders' znodes.
pub const LOCK_PATH: &str = "/lock";
pub const LOCK_KEY: &str = "recipe/lock";
/// How long a contender may wait for a free lock in a stable cluster. It may first have to notice
/// that its connection is dead.
pub const FREE_WAIT_MAX: Nanos = Nanos(5_000_000_000);
/// How often each contender must get its lock in a stable cluster before the run may end.
const FINAL_GRANTS: u32 = 3;
const CHECK_INTERVAL: Nanos = Nanos(50_000_000);

/// The number at the end of a sequential znode's name.
pub fn sequence_of(name: &[u8]) -> u64 {
    let digits = &name[name.len().saturating_sub(10)..];
    String::from_utf8_lossy(digits).parse().unwrap_or_default()
}

/// What identifies a contender's attempt in the committed state.
#[derive(Clone, Debug)]
pub enum Claim {
    /// A ZooKeeper session, and the path of its znode without the sequence number.
    Znode { session: u64, prefix: String },
    /// A Consul session.
    Key { session: String },
}

impl Claim {
    fn lock_name(&self) -> &'static str {
        match self {
            Claim::Znode { .. } => LOCK_PATH,
            Claim::Key { .. } => LOCK_KEY,
        }
    }

    fn is_live(&self, tree: &Model, catalog: &State) -> bool {
        match self {
            Claim::Znode { session, .. } => tree.sessions.contains_key(session),
            Claim::Key { session } => {
                let meter = Meter::unlimited();
                let sessions = catalog.read(&meter).sessions().and_then(Cursor::into_vec);
                sessions.is_ok_and(|sessions| {
                    sessions.iter().any(|(id, _)| format_uuid(id) == *session)
                })
            }
        }
    }

    /// Whether no other claim owns the lock or is ahead in its queue.
    fn is_unobstructed(&self, tree: &Model, catalog: &State) -> bool {
        match self {
            Claim::Znode { prefix, .. } => {
                let queue = tree.paths().filter(|path| path.starts_with(LOCK_PATH.as_bytes()));
                let first = queue
                    .filter(|path| path.len() > LOCK_PATH.len())
                    .min_by_key(|path| sequence_of(path));
                first.is_none_or(|path| path.starts_with(prefix.as_bytes()))
            }
            Claim::Key { session } => {
                // The state belongs to a member, whose disk may be damaged.
                let meter = Meter::unlimited();
                catalog.read(&meter).entry(LOCK_KEY.as_bytes()).is_ok_and(|entry| {
                    let owner = entry.and_then(|entry| entry.session);
                    owner.is_none_or(|id| format_uuid(&id) == *session)
                })
            }
        }
    }
}

struct Waiter {
    claim: Claim,
    /// The time since which the lock has been free for this waiter, in a stable cluster.
    free_since: Option<Nanos>,
}

#[derive(Default)]
pub struct RecipeOracle {
    /// The time since which there has been no disturbance, and all members have been intact.
    pub stable_since: Option<Nanos>,
    /// A violation that a contender has found where it cannot return an error.
    pub violation: Option<String>,
    /// The newest catalog of any server.
    catalog: Arc<State>,
    /// The contenders that wait for their lock, by client id.
    waiters: BTreeMap<usize, Waiter>,
    /// The contenders that believe that they hold their lock.
    holders: BTreeMap<usize, Claim>,
    /// The highest token of each lock.
    tokens: BTreeMap<&'static str, u64>,
    /// How often each contender has got its lock in a stable cluster.
    final_grants: BTreeMap<usize, u32>,
    checked_at: Nanos,
}

impl RecipeOracle {
    pub fn is_stable(&self) -> bool {
        self.stable_since.is_some()
    }

    pub fn needs_more_grants(&self, client_id: usize) -> bool {
        self.final_grants.get(&client_id).is_none_or(|count| *count < FINAL_GRANTS)
    }

    pub fn busy_reason(&self) -> Option<String> {
        let is_busy = |id: &usize| self.needs_more_grants(*id) || self.holders.contains_key(id);
        super::contender_ids().find(is_busy).map(|id| format!("contender {id} has not finished"))
    }

    pub fn observe_catalog(&mut self, state: Arc<State>) {
        if state.index() > self.catalog.index() {
            self.catalog = state;
        }
    }

    pub fn on_wait(&mut self, client_id: usize, claim: Claim) {
        self.waiters.insert(client_id, Waiter { claim, free_since: None });
    }

    /// Records that a contender no longer waits for its lock or holds it. It must call this before
    /// it sends a release.
    pub fn on_leave(&mut self, client_id: usize) {
        self.waiters.remove(&client_id);
        self.holders.remove(&client_id);
    }

    /// Checks that no other holder has a live session. A delayed response may grant a lock to a
    /// session that has ended since, which is no violation.
    pub fn on_grant(&mut self, client_id: usize, tree: &Model) -> Result<()> {
        let claim = self.waiters.remove(&client_id).expect("only a waiter gets the lock").claim;
        if !claim.is_live(tree, &self.catalog) {
            return Ok(());
        }

        let name = claim.lock_name();
        for (holder_id, holder) in
            self.holders.extract_if(.., |_, holder| holder.lock_name() == name)
        {
            ensure!(
                !holder.is_live(tree, &self.catalog),
                "29: contenders {holder_id} and {client_id} both hold {name}, and both sessions \
                 are live"
            );
        }
        self.holders.insert(client_id, claim);

        for waiter in self.waiters.values_mut().filter(|waiter| waiter.claim.lock_name() == name) {
            waiter.free_since = None;
        }
        *self.final_grants.entry(client_id).or_default() += u32::from(self.stable_since.is_some());
        Ok(())
    }

    /// Checks that a holder's token exceeds those of all earlier holders.
    pub fn on_token(&mut self, client_id: usize, token: u64) -> Result<()> {
        let Some(name) = self.holders.get(&client_id).map(Claim::lock_name) else { return Ok(()) };
        if let Some(previous) = self.tokens.insert(name, token) {
            ensure!(
                token > previous,
                "29: contender {client_id} holds {name} with token {token}, after {previous}"
            );
        }
        Ok(())
    }

    /// Checks that no contender has waited too long for a free lock.
    pub fn check(&mut self, tree: &Model, now: Nanos) -> Result<()> {
        if let Some(violation) = self.violation.take() {
            bail!(violation);
        }
        let Some(stable_since) = self.stable_since else { return Ok(()) };
        if now.since(self.checked_at) < CHECK_INTERVAL {
            return Ok(());
        }
        self.checked_at = now;

        for (client_id, waiter) in &mut self.waiters {
            if !waiter.claim.is_unobstructed(tree, &self.catalog) {
                waiter.free_since = None;
                continue;
            }
            let free_since = *waiter.free_since.get_or_insert(now);
            let waited = now.since(free_since.max(stable_since));
            let name = waiter.claim.lock_name();
            ensure!(
                waited < FREE_WAIT_MAX,
                "29: {name} has been free for {} ms, but contender {client_id} still waits",
                waited.as_millis()
            );
        }
        Ok(())
    }
}
