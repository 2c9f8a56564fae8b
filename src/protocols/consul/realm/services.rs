//! Operations on service instances and checks.

use std::collections::BTreeMap;

use quorate_api::level::LOCKS_LEVEL;
use quorate_base::checksum::hash64;

use super::SERVER_SERVICE;
use super::execution::{Executor, OpError, OpOutcome, Step};
use super::ops::{OpResult, Verb};
use super::records::{CRITICAL, Check, Service};
use super::state::topic_key;
use super::tables::{TableId, is_valid_name, key};
use super::topics::{Notification, Topic};

/// Tags up to this size are hashed again for each check.
const REHASHED_BYTES_MAX: usize = 16 << 10;

/// The hashes of the long tags that the running command has needed, by the key of their service.
#[derive(Default)]
pub(super) struct TagHashes(BTreeMap<Vec<u8>, u64>);

impl TagHashes {
    fn get(&mut self, node: &str, service: &str, tags: &[u8]) -> u64 {
        if tags.len() <= REHASHED_BYTES_MAX {
            return hash64(tags);
        }
        *self.0.entry(key(&[node, service])).or_insert_with(|| hash64(tags))
    }
}

impl Executor<'_> {
    pub(super) fn apply_service_op(
        &mut self,
        verb: Verb,
        node: &str,
        requested_service: Service<'_>,
    ) -> OpOutcome {
        let modify_index =
            self.state.read().service(node, requested_service.id).map(|old| old.modify);
        match verb {
            Verb::Set => self.put_service(node, requested_service)?,
            Verb::Cas if modify_index.unwrap_or(0) == requested_service.modify => {
                self.put_service(node, requested_service)?
            }
            Verb::DeleteCas if modify_index != Some(requested_service.modify) => return Ok(false),
            Verb::Delete | Verb::DeleteCas => {
                self.delete_service(node, requested_service.id);
                return Ok(true);
            }
            _ => return Ok(false),
        }
        if let Some(service) = self.state.read().service(node, requested_service.id) {
            OpResult::Service(service).write(&mut self.execution.results);
        }
        Ok(true)
    }

    fn put_service(&mut self, node: &str, requested_service: Service<'_>) -> Result<(), OpError> {
        if requested_service.name.is_empty()
            || ![requested_service.name, requested_service.id].into_iter().all(is_valid_name)
        {
            return Err("Must provide service name (Service.Service)".into());
        }
        if !self.state.read().has_node(node) {
            return Err("Missing node registration".into());
        }
        let table_key = key(&[node, requested_service.id]);
        let old_service = self.state.copy_record(TableId::Services, &table_key);
        let old_service = old_service.as_deref().and_then(Service::open);
        if old_service.is_some_and(|old_service| old_service.same_content(&requested_service)) {
            return Ok(());
        }
        let create =
            self.execution.create_index_for(old_service.map(|old_service| old_service.create));
        let service = Service { create, modify: self.execution.index, ..requested_service };
        self.state.put(TableId::Services, &table_key, &service.encode());
        self.execution.tag_hashes.0.remove(&table_key);
        if let Some(old_service) =
            old_service.filter(|old_service| !old_service.name.eq_ignore_ascii_case(service.name))
        {
            self.unindex_instance(node, &old_service);
        }
        self.state.put(TableId::Instances, &key(&[service.name, node, service.id]), &[]);
        self.mark_named_changed(b's', service.name);
        self.mark_services_changed(node);
        Ok(())
    }

    /// Records that a service on `node` has changed, and wakes the blocking queries on nodes and on
    /// services.
    fn mark_services_changed(&mut self, node: &str) {
        self.mark_changed(Topic::Services);
        self.mark_changed(Topic::Nodes);
        self.mark_named_changed(b'n', node);
    }

    fn unindex_instance(&mut self, node: &str, service: &Service<'_>) {
        self.state.remove(TableId::Instances, &key(&[service.name, node, service.id]));

        let prefix = key(&[service.name, ""]);
        if self.state.read().first_key_with_prefix(TableId::Instances, &prefix).is_some() {
            return self.mark_named_changed(b's', service.name);
        }
        self.state.remove(TableId::Topics, &topic_key(b's', service.name));
        self.mark_changed(Topic::ServiceDeleted);
        self.notify(Notification::Service(&key(&[service.name])));
    }

    /// Deletes a service. Later steps delete its checks.
    pub(super) fn delete_service(&mut self, node: &str, id: &str) {
        let table_key = key(&[node, id]);
        let record = self.state.copy_record(TableId::Services, &table_key);
        let Some(service) = record.as_deref().and_then(Service::open) else { return };
        self.state.remove(TableId::Services, &table_key);
        self.unindex_instance(node, &service);
        if service.id == SERVER_SERVICE {
            self.stop_server_timer(node);
        }
        if self.state.read().has_node(node) {
            self.mark_services_changed(node);
        } else {
            self.mark_changed(Topic::Services);
        }
        self.execution
            .push_step(Step::DeleteChecks { node: node.into(), prefix: key(&[node, id, ""]) });
    }

    pub(super) fn apply_check_op(
        &mut self,
        verb: Verb,
        node: &str,
        requested_check: Check<'_>,
    ) -> OpOutcome {
        let modify_index =
            self.state.read().check_head(node, requested_check.id).map(|old| old.modify);
        match verb {
            Verb::Set => self.set_check(node, requested_check)?,
            Verb::Cas if modify_index.unwrap_or(0) == requested_check.modify => {
                self.set_check(node, requested_check)?
            }
            Verb::DeleteCas if modify_index != Some(requested_check.modify) => return Ok(false),
            Verb::Delete | Verb::DeleteCas => {
                self.delete_check(node, requested_check.id);
                return Ok(true);
            }
            _ => return Ok(false),
        }

        // A restore returns no results, and each of them would copy the check's service.
        if self.execution.restored_index == 0
            && let Some(check) = self.state.read().check(node, requested_check.id)
        {
            let service = self.state.read().service(node, check.service).unwrap_or_default();
            OpResult::Check(node, check, service).write(&mut self.execution.results);
        }
        Ok(true)
    }

    /// Updates a check's status and output. Returns false if the check does not exist.
    pub(super) fn set_status(&mut self, node: &str, requested_check: Check<'_>) -> OpOutcome {
        let record = self.state.copy_check(node, requested_check.id);
        let Some(old_check) = record.as_deref().and_then(Check::open) else { return Ok(false) };
        self.set_check(
            node,
            Check { status: requested_check.status, output: requested_check.output, ..old_check },
        )?;
        Ok(true)
    }

    /// Writes a check at a client's request, and restarts the timer of its TTL.
    fn set_check(&mut self, node: &str, requested_check: Check<'_>) -> Result<(), OpError> {
        let status_differs = |old: Check<'_>| old.status != requested_check.status;
        let has_status_changed = !requested_check.probe.is_empty()
            && self.state.read().check_head(node, requested_check.id).is_some_and(status_differs);
        self.put_check(node, requested_check)?;
        if has_status_changed {
            // The probing server reports only changes of the status, so it must learn the new
            // status.
            self.mark_changed(Topic::Probes);
        }
        self.restart_check_ttl(node, &requested_check);
        Ok(())
    }

    pub(super) fn put_check(
        &mut self,
        node: &str,
        requested_check: Check<'_>,
    ) -> Result<(), OpError> {
        if requested_check.id.is_empty()
            || ![requested_check.id, requested_check.service].into_iter().all(is_valid_name)
        {
            return Err("Must provide a check's id".into());
        }
        if !self.state.read().has_node(node) {
            return Err("Missing node registration".into());
        }
        let service = self.state.read().service_head(node, requested_check.service);
        if !requested_check.service.is_empty() && service.is_none() {
            return Err("Missing service registration".into());
        }
        let tags = service.map_or(0, |service| {
            self.execution.tag_hashes.get(node, requested_check.service, service.tags)
        });
        let requested_check = Check { tags, ..requested_check };
        if requested_check.status == CRITICAL {
            self.execution.push_step(Step::InvalidateSessions(key(&[
                node,
                requested_check.id,
                "",
            ])));
        }
        let table_key = key(&[node, requested_check.id]);
        let old_check = self.state.copy_check(node, requested_check.id);
        let old_check = old_check.as_deref().and_then(Check::open);
        if old_check.is_some_and(|old_check| old_check.same_content(&requested_check)) {
            return Ok(());
        }
        let create = self.execution.create_index_for(old_check.map(|old_check| old_check.create));
        let check = Check { create, modify: self.execution.index, ..requested_check };
        self.state.put_check(&table_key, check);
        if let Some(old_check) = old_check {
            self.state
                .remove(TableId::ChecksByService, &key(&[node, old_check.service, old_check.id]));
        }
        self.state.put(TableId::ChecksByService, &key(&[node, check.service, check.id]), &[]);
        self.mark_changed(Topic::Checks);
        self.mark_check_changed(node, check.service);
        if let Some(old_check) = old_check.filter(|old_check| old_check.service != check.service)
            && self.execution.level >= LOCKS_LEVEL
        {
            self.mark_check_changed(node, old_check.service);
        }
        self.update_deregister_timer(node, &check);
        if old_check.map_or("", |old_check| old_check.probe) != check.probe {
            self.mark_changed(Topic::Probes);
        }
        Ok(())
    }

    /// Wakes the blocking queries on a check's service or, for a node check, on all services of the
    /// node.
    fn mark_check_changed(&mut self, node: &str, service: &str) {
        if service.is_empty() {
            return self.execution.notify_services(node);
        }
        // If the check is being deleted together with its service, the service no longer exists.
        let name =
            self.state.read().service_head(node, service).map(|service| service.name.to_string());
        if let Some(name) = name {
            self.mark_named_changed(b's', &name);
        }
    }

    pub(super) fn delete_check(&mut self, node: &str, id: &str) {
        let record = self.state.copy_check(node, id);
        let Some(check) = record.as_deref().and_then(Check::open) else { return };
        self.state.remove_check(&key(&[node, id]));
        self.state.remove(TableId::ChecksByService, &key(&[node, check.service, id]));
        self.execution.push_step(Step::InvalidateSessions(key(&[node, id, ""])));
        self.stop_check_timers(node, id);
        if !check.probe.is_empty() {
            self.mark_changed(Topic::Probes);
        }
        self.mark_changed(Topic::Checks);
        self.mark_check_changed(node, check.service);
    }
}
