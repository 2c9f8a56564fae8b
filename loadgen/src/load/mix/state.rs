//! Builds the starting state of a mix, and removes what the run has added to it.

use super::Worker;
use super::batch::Batch;
use super::requests::Requests;
use crate::clock::SECOND;
use crate::load::error::RunError;
use crate::load::pool::{
    ClientProtocol, ConsulRequest, EtcdRequest, NO_NODE, NODE_EXISTS, NOT_FOUND, REVISION_MISMATCH,
    Request,
};
use crate::plan::mix::Group;
use crate::types::Protocol;

/// etcd's code for the grant of a lease that exists, because an earlier attempt took effect.
const FAILED_PRECONDITION: i32 = 9;
const CATALOG_TIMEOUT: u64 = 60 * SECOND;

fn has_own_leases(group: &Group) -> bool {
    group.lease.is_some_and(|lease| lease.max_keys.is_none())
}

fn has_health_checks(group: &Group) -> bool {
    group.lease.is_some_and(|lease| lease.health_check)
}

impl<'a, T: ClientProtocol> Worker<'a, T> {
    fn batch(
        &mut self,
        action: &'static str,
        accepted_codes: &'static [i32],
    ) -> (Batch<'a, '_, T>, &mut Requests<'a>) {
        let connections = &mut self.connections;
        (Batch { run: self.run, connections, action, accepted_codes }, &mut self.requests)
    }

    /// Returns the open connections in turn, except those that a Consul watch occupies.
    fn usable_connections(&self, has_watches: bool) -> impl FnMut() -> usize + use<T> {
        let clients = &self.requests.clients;
        let is_occupied = |index: usize| {
            let group = clients.groups[clients.connections[index].group].spec;
            has_watches && group.watch.is_some() && self.run.plan.protocol() == Protocol::Consul
        };
        let is_usable =
            |index: &usize| self.connections.pool.is_ready(*index) && !is_occupied(*index);

        let indexes = Vec::from_iter((0..self.connections.count()).filter(is_usable));
        let mut cycle = indexes.into_iter().cycle();
        move || cycle.next().unwrap_or(0)
    }

    /// Only ZooKeeper has directories. One connection creates them, parents first.
    pub(super) fn create_directories(&mut self) -> Result<(), RunError> {
        let plan = self.run.plan;
        if plan.protocol() != Protocol::Zk || !plan.keys().needs_preload() || self.thread > 0 {
            return Ok(());
        }

        let mut paths = Vec::new();
        for keys in self.requests.keys.values() {
            paths.extend(keys.ancestors().map(String::from));
            paths.extend((0..keys.spec.directories).map(|number| keys.directory(number)));
        }

        let (batch, _) = self.batch("create the parents of the keys", &[NODE_EXISTS]);
        batch.run(&paths, |pool, path, tag| {
            pool.send(0, Request::create(path), tag.into());
            0
        })?;
        Ok(())
    }

    /// Writes this thread's share of the numbered keys.
    pub(super) fn preload(&mut self) -> Result<(), RunError> {
        let plan = self.run.plan;
        let sets = self.mix.key_sets.iter();
        for (name, set) in sets.filter(|(_, set)| set.preload && plan.keys().needs_preload()) {
            let numbers = (self.thread as u64..set.count).step_by(plan.clients().total_threads());
            let existing = self.write_keys(name, &Vec::from_iter(numbers), true)?;
            // Only ZooKeeper refuses to create a key again. Its old value may have another size.
            self.write_keys(name, &existing, false)?;
        }
        Ok(())
    }

    /// Returns the numbers of the keys that could not be created because they exist.
    fn write_keys(
        &mut self,
        set: &str,
        numbers: &[u64],
        is_new: bool,
    ) -> Result<Vec<u64>, RunError> {
        let mut next_connection = self.usable_connections(false);
        let (batch, requests) = self.batch("create the keys", &[NODE_EXISTS]);
        let responses = batch.run(numbers, |pool, number, tag| {
            let connection = next_connection();
            requests.choose_value(pool, connection, set);

            let key = &requests.keys[set].numbered(*number);
            let request = if is_new { Request::create(key) } else { Request::Put(key) };
            pool.send(connection, request, tag.into());
            connection
        })?;

        let results = numbers.iter().zip(responses);
        Ok(results.filter(|(_, response)| response.code != 0).map(|(number, _)| *number).collect())
    }

    pub(super) fn prepare_clients(&mut self) -> Result<(), RunError> {
        self.read_revisions()?;
        self.open_leases()?;
        self.wait_for_checks()?;

        let watchers = self.requests.clients.select(|group| group.watch.is_some());
        let (batch, requests) = self.batch("set the watches", &[]);
        batch.run(&watchers, |pool, &client, tag| {
            requests.watch(pool, client, tag);
            client.connection
        })?;
        Ok(())
    }

    /// Learns the revisions of the keys that this thread updates. It sends conditional deletes that
    /// must fail, because the failure returns the current revision.
    fn read_revisions(&mut self) -> Result<(), RunError> {
        let mut keys = Vec::new();
        for (&(_, set, is_for_updates), chooser) in &self.requests.choosers {
            if is_for_updates {
                keys.extend(chooser.candidates().map(|number| (set, number)));
            }
        }

        let mut next_connection = self.usable_connections(false);
        let (batch, requests) = self.batch("read the revisions", &[REVISION_MISMATCH, NO_NODE]);
        let responses = batch.run(&keys, |pool, &(set, number), tag| {
            let connection = next_connection();
            let key = &requests.keys[set].numbered(number);
            let request = Request::CompareAndSwap { key, revision: u32::MAX.into(), is_put: false };
            pool.send(connection, request, tag.into());
            connection
        })?;

        for ((set, number), response) in keys.into_iter().zip(responses) {
            requests.note_revision(set, number, response.value as u64);
        }
        Ok(())
    }

    fn open_leases(&mut self) -> Result<(), RunError> {
        let clients = &self.requests.clients;
        let mut owners = Vec::new();
        for group in &clients.groups {
            let Some(lease) = group.spec.lease else { continue };
            let count = if has_own_leases(group.spec) { usize::MAX } else { 1 };
            owners
                .extend(group.clients.clone().take(count).map(|index| (clients.all[index], lease)));
        }

        let is_etcd = self.run.plan.protocol() == Protocol::Etcd;
        let accepted_codes: &[i32] = if is_etcd { &[FAILED_PRECONDITION] } else { &[] };
        let (batch, requests) = self.batch("open the leases", accepted_codes);
        batch.run(&owners, |pool, &(client, lease), tag| {
            match lease.max_keys {
                Some(_) => requests.leases.request_shared_lease(pool, client, lease, tag),
                None => requests.leases.open(pool, client, lease, tag),
            }
            client.connection
        })?;
        Ok(())
    }

    /// Agents write their checks to the catalog with a delay. That work must not be measured.
    fn wait_for_checks(&mut self) -> Result<(), RunError> {
        const ACTION: &str = "count the health checks";
        let owners = self.requests.clients.select(has_health_checks);
        let Some(&owner) = owners.first() else { return Ok(()) };

        let deadline = self.run.clock.now() + CATALOG_TIMEOUT;
        while self.run.clock.now() < deadline {
            let (batch, requests) = self.batch(ACTION, &[]);
            let responses = batch.run(&[owner], |pool, owner, tag| {
                let request = ConsulRequest::CountPassing(&requests.leases.service);
                pool.send(owner.connection, Request::Consul(request), tag.into());
                owner.connection
            })?;
            if responses[0].value >= owners.len() as i64 {
                return Ok(());
            }
            self.batch(ACTION, &[]).0.pause()?;
        }
        Err(RunError::Prepare("the catalog does not show all health checks in time".into()))
    }

    /// Restores the starting state, so that the next run meets the same.
    pub(super) fn clean_up(&mut self) -> Result<(), RunError> {
        // The main thread samples the servers' usage at the end of the window.
        self.batch("clean up", &[]).0.pause()?;

        self.delete_created_keys()?;
        match self.run.plan.protocol() {
            Protocol::Etcd => self.revoke_leases(),
            Protocol::Consul => self.remove_services(),
            _ => Ok(()),
        }
    }

    fn delete_created_keys(&mut self) -> Result<(), RunError> {
        let mut keys = Vec::new();
        for (&set, set_keys) in &self.requests.keys {
            keys.extend(set_keys.created.iter().map(|key| (set, *key)));
        }

        let mut next_connection = self.usable_connections(true);
        let (batch, requests) = self.batch("delete the keys that the run created", &[NO_NODE]);
        batch.run(&keys, |pool, &(set, key), tag| {
            let connection = next_connection();
            pool.send(connection, Request::Delete(&requests.keys[set].name_of(key)), tag.into());
            connection
        })?;
        Ok(())
    }

    fn revoke_leases(&mut self) -> Result<(), RunError> {
        let ids = self.requests.leases.etcd_ids(&self.requests.clients.select(has_own_leases));
        let mut next_connection = self.usable_connections(true);
        self.batch("revoke the leases", &[NOT_FOUND]).0.run(&ids, |pool, id, tag| {
            let connection = next_connection();
            pool.send(connection, Request::Etcd(EtcdRequest::Revoke(*id)), tag.into());
            connection
        })?;
        Ok(())
    }

    fn remove_services(&mut self) -> Result<(), RunError> {
        let owners = self.requests.clients.select(has_health_checks);
        let (batch, requests) = self.batch("remove the health checks", &[]);
        batch.run(&owners, |pool, &client, tag| {
            requests.leases.remove_check(pool, client, tag);
            client.connection
        })?;

        let mut clients = self.requests.clients.all.clone();
        clients.retain(|client| self.requests.is_registered[client.index]);
        let (batch, requests) = self.batch("deregister the instances", &[]);
        batch.run(&clients, |pool, &client, tag| {
            requests.deregister(pool, client, tag);
            client.connection
        })?;
        Ok(())
    }
}
