//! The leases of a thread's clients: leases in etcd and the native protocol, sessions in ZooKeeper
//! and Consul, and Consul's TTL checks.

use quorate_frames::reply::Status;

use super::clients::Client;
use super::tag::Tag;
use crate::clock::SECOND;
use crate::load::pool::{
    ClientPool, ClientProtocol, ConsulRequest, EtcdRequest, NOT_FOUND, Request,
};
use crate::plan::mix::Lease;
use crate::types::Protocol;

/// Like Kubernetes, loadgen attaches keys to a shared lease for at most this long.
const SHARED_LEASE_USE_MAX: u64 = 60 * SECOND;

/// The shared lease of one group.
#[derive(Clone, Copy, Default)]
struct SharedLease {
    id: u64,
    /// The keys since the last request for a new lease, and the time of that request.
    key_count: u64,
    requested_at: u64,
}

pub struct Leases {
    protocol: Protocol,
    /// etcd lets a client choose the ids of its leases. This thread's ids begin here.
    first_id: u64,
    client_count: usize,
    /// The service whose instances have this thread's health checks.
    pub service: String,
    shared_leases: Vec<SharedLease>,
    /// For each shared lease that was requested so far, the index of its group.
    shared_lease_groups: Vec<usize>,
}

impl Leases {
    pub fn new(protocol: Protocol, owner: u32, client_count: usize, group_count: usize) -> Leases {
        Leases {
            protocol,
            first_id: 1 << 62 | u64::from(owner) << 30,
            client_count,
            service: format!("loadgen-{owner:08x}"),
            shared_leases: vec![SharedLease::default(); group_count],
            shared_lease_groups: Vec::new(),
        }
    }

    fn own_id(&self, client: Client) -> u64 {
        self.first_id + client.index as u64
    }

    fn shared_id(&self, index: usize) -> u64 {
        self.first_id + (self.client_count + index) as u64
    }

    fn check_id(&self, client: Client) -> String {
        format!("{}-{}", self.service, client.index)
    }

    /// Opens the client's own lease.
    pub fn open<T: ClientProtocol>(
        &self,
        pool: &mut ClientPool<T>,
        client: Client,
        lease: Lease,
        tag: Tag,
    ) {
        let ttl_s = lease.ttl_secs.into();
        let request = match self.protocol {
            Protocol::Etcd => {
                Request::Etcd(EtcdRequest::Grant { lease: self.own_id(client), ttl_s })
            }
            Protocol::Consul if lease.health_check => Request::Consul(ConsulRequest::Register {
                service: &self.service,
                id: &self.check_id(client),
                ttl_s,
            }),
            Protocol::Consul => Request::Consul(ConsulRequest::CreateSession(ttl_s)),
            _ => Request::OpenSession,
        };
        pool.send(client.connection, request, tag.into());
    }

    pub fn renew<T: ClientProtocol>(
        &self,
        pool: &mut ClientPool<T>,
        client: Client,
        lease: Lease,
        tag: Tag,
    ) {
        let request = match self.protocol {
            Protocol::Etcd => Request::Etcd(EtcdRequest::Renew(self.own_id(client))),
            Protocol::Consul if lease.health_check => Request::Consul(ConsulRequest::UpdateCheck {
                id: &self.check_id(client),
                is_healthy: true,
            }),
            _ => Request::KeepAlive,
        };
        pool.send(client.connection, request, tag.into());
    }

    /// Whether this response to a renewal means that the lease no longer exists.
    pub fn is_lost(&self, code: i32) -> bool {
        match self.protocol {
            Protocol::Etcd => code == NOT_FOUND,
            Protocol::Consul => code == 404,
            Protocol::Native => code == Status::LeaseNotFound as i32,
            // A ZooKeeper client gets a new session when it connects again.
            _ => false,
        }
    }

    /// Creates a key that ends with the client's lease.
    pub fn create_key<T: ClientProtocol>(
        &mut self,
        pool: &mut ClientPool<T>,
        client: Client,
        lease: Lease,
        key: &str,
    ) {
        let request = match (self.protocol, lease.max_keys) {
            (Protocol::Etcd, None) => {
                Request::Etcd(EtcdRequest::Create { key, lease: self.own_id(client) })
            }
            (Protocol::Etcd, Some(_)) => {
                let lease = self.use_shared_lease(pool, client, lease);
                Request::Etcd(EtcdRequest::Create { key, lease })
            }
            _ => Request::create_ephemeral(key),
        };
        pool.send(client.connection, request, Tag::Operation(client.index).into());
    }

    /// Returns the id of the group's lease. If that is full or old, it requests the next one. The
    /// clients keep using the old lease until the response arrives.
    fn use_shared_lease<T: ClientProtocol>(
        &mut self,
        pool: &mut ClientPool<T>,
        client: Client,
        lease: Lease,
    ) -> u64 {
        let shared_lease = &mut self.shared_leases[client.group];
        shared_lease.key_count += 1;
        let SharedLease { id, key_count, requested_at } = *shared_lease;

        let age_max = SHARED_LEASE_USE_MAX.min(u64::from(lease.ttl_secs) * SECOND / 2);
        if Some(key_count) >= lease.max_keys || pool.clock.now() > requested_at + age_max {
            let tag = Tag::SharedLease(self.shared_lease_groups.len());
            self.request_shared_lease(pool, client, lease, tag);
        }
        id
    }

    /// Requests a new lease for the client's group. Before the run, the group uses it at once.
    pub fn request_shared_lease<T: ClientProtocol>(
        &mut self,
        pool: &mut ClientPool<T>,
        client: Client,
        lease: Lease,
        tag: Tag,
    ) {
        let new_id = self.shared_id(self.shared_lease_groups.len());
        self.shared_lease_groups.push(client.group);

        let shared_lease = &mut self.shared_leases[client.group];
        let id = if matches!(tag, Tag::SharedLease(_)) { shared_lease.id } else { new_id };
        *shared_lease = SharedLease { id, key_count: 0, requested_at: pool.clock.now() };

        let grant = EtcdRequest::Grant { lease: new_id, ttl_s: lease.ttl_secs.into() };
        pool.send(client.connection, Request::Etcd(grant), tag.into());
    }

    pub fn on_shared_lease_granted(&mut self, index: usize) {
        if let Some(&group) = self.shared_lease_groups.get(index) {
            self.shared_leases[group].id = self.shared_id(index);
        }
    }

    /// The ids of the etcd leases of `owners`, and of all shared leases.
    pub fn etcd_ids(&self, owners: &[Client]) -> Vec<u64> {
        let shared_ids = (0..self.shared_lease_groups.len()).map(|index| self.shared_id(index));
        owners.iter().map(|client| self.own_id(*client)).chain(shared_ids).collect()
    }

    pub fn remove_check<T: ClientProtocol>(
        &self,
        pool: &mut ClientPool<T>,
        client: Client,
        tag: Tag,
    ) {
        let request = ConsulRequest::Deregister(&self.check_id(client));
        pool.send(client.connection, Request::Consul(request), tag.into());
    }
}
