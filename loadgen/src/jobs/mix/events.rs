//! Imitates how Kubernetes stores its Event objects. Each event is a key with a value of 1 kB, is
//! written once, and expires with a lease. About a thousand events share one lease.

use super::{MixedWorkload, Outcome, TAG_REQUEST};
use crate::clock::{Clock, SECOND, unique_run_id};
use crate::jobs::context::JobContext;
use crate::load::error::RunError;
use crate::load::pool::{ClientPool, ClientProtocol, EtcdRequest, Request};

const TTL_S: u64 = 3600;
const EVENTS_PER_LEASE: u64 = 1000;
const LEASE_REUSE_TIME: u64 = 60 * SECOND;

pub struct EventsWorkload {
    root: String,
    clock: Clock,
    run_id: u64,
    event_count: u64,
    /// The index of the current lease. Its id is `run_id + lease_index`.
    lease_index: u64,
    events_on_lease: u64,
    granted_at: u64,
    /// The client that is requesting the next lease. The other clients keep using the current lease
    /// meanwhile.
    granting_client: Option<usize>,
}

impl EventsWorkload {
    fn create<T: ClientProtocol>(&mut self, pool: &mut ClientPool<T>, client: usize) {
        let key = format!(
            "{}/registry/events/default/{}.{:08}",
            self.root, self.run_id, self.event_count
        );
        self.event_count += 1;
        self.events_on_lease += 1;

        let create = EtcdRequest::Create { key: &key, lease: self.run_id + self.lease_index };
        pool.send(client, Request::Etcd(create), TAG_REQUEST);
    }
}

impl<T: ClientProtocol> MixedWorkload<T> for EventsWorkload {
    const OP_NAMES: &'static [&'static str] = &["create"];

    fn prepare(ctx: &mut JobContext<'_, T>) -> Result<EventsWorkload, RunError> {
        let root = ctx.create_root()?;
        let run_id = unique_run_id();
        let grant = EtcdRequest::Grant { lease: run_id, ttl_s: TTL_S };
        ctx.call(0, Request::Etcd(grant), "grant a lease")?;

        let clock = ctx.clock;
        let granted_at = clock.now();
        Ok(EventsWorkload {
            root,
            clock,
            run_id,
            event_count: 0,
            lease_index: 0,
            events_on_lease: 0,
            granted_at,
            granting_client: None,
        })
    }

    fn send_next(&mut self, pool: &mut ClientPool<T>, client: usize) -> usize {
        let needs_new_lease = self.events_on_lease >= EVENTS_PER_LEASE
            || self.clock.now() > self.granted_at + LEASE_REUSE_TIME;
        if needs_new_lease && self.granting_client.is_none() {
            self.granting_client = Some(client);
            let lease = self.run_id + self.lease_index + 1;
            let grant = EtcdRequest::Grant { lease, ttl_s: TTL_S };
            pool.send(client, Request::Etcd(grant), TAG_REQUEST);
        } else {
            self.create(pool, client);
        }
        0
    }

    fn on_done(
        &mut self,
        pool: &mut ClientPool<T>,
        client: usize,
        code: i32,
        _value: i64,
    ) -> Outcome {
        if self.granting_client != Some(client) {
            return Outcome::from_code(code);
        }

        self.granting_client = None;
        if code == 0 {
            self.lease_index += 1;
            self.events_on_lease = 0;
            self.granted_at = self.clock.now();
        }

        self.create(pool, client);
        Outcome::Retry
    }
}
