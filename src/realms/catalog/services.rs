//! Operations on service instances and checks.

use quorate_base::sum::hash64;

use super::ops::{Found, Verb};
use super::records::{CRITICAL, Check, Service};
use super::state::topic_key;
use super::tables::{Place, is_name, key};
use super::topics::{Notice, Topic};
use super::work::{Done, Refusal, Step};
use super::{Catalog, SERVERS};

impl Catalog {
    pub(super) fn on_service(&mut self, verb: Verb, node: &str, asked: Service<'_>) -> Done {
        let modified = self.state.service(node, asked.id).map(|old| old.modify);
        match verb {
            Verb::Set => self.put_service(node, asked)?,
            Verb::Cas if modified.unwrap_or(0) == asked.modify => self.put_service(node, asked)?,
            Verb::Delete => {
                self.drop_service(node, asked.id);
                return Ok(true);
            }
            Verb::DeleteCas => {
                let is_it = modified == Some(asked.modify);
                if is_it {
                    self.drop_service(node, asked.id);
                }
                return Ok(is_it);
            }
            _ => return Ok(false),
        }
        if let Some(service) = self.state.service(node, asked.id) {
            Found::Service(service).write(&mut self.work.found);
        }
        Ok(true)
    }

    fn put_service(&mut self, node: &str, asked: Service<'_>) -> Result<(), Refusal> {
        if asked.name.is_empty() || ![asked.name, asked.id].into_iter().all(is_name) {
            return Err("Must provide service name (Service.Service)".into());
        }
        if self.state.node(node).is_none() {
            return Err("Missing node registration".into());
        }
        let place = key(&[node, asked.id]);
        let old = self.state.table(Place::Services).get(&place).map(<[u8]>::to_vec);
        let old = old.as_deref().and_then(Service::open);
        if old.is_some_and(|old| old.says_the_same(&asked)) {
            return Ok(());
        }
        let index = self.work.index;
        let service =
            Service { create: self.work.created(old.map(|old| old.create)), modify: index, ..asked };
        let mut record = Vec::new();
        service.write(&mut record);
        self.state.put(Place::Services, &place, &record);
        if let Some(old) = old.filter(|old| !old.name.eq_ignore_ascii_case(service.name)) {
            self.forget_instance(node, &old);
        }
        self.state.put(Place::Instances, &key(&[service.name, node, service.id]), &[]);
        self.touch_named(b's', service.name);
        self.change_services(node);
        Ok(())
    }

    /// A change to a service also wakes queries on nodes.
    fn change_services(&mut self, node: &str) {
        self.change(Topic::Services);
        self.change(Topic::Nodes);
        self.touch_named(b'n', node);
    }

    fn forget_instance(&mut self, node: &str, service: &Service<'_>) {
        let instances = self.state.table_mut(Place::Instances);
        instances.remove(&key(&[service.name, node, service.id]));
        let start = key(&[service.name, ""]);
        if instances.first_from(&start).is_some_and(|(found, _)| found.starts_with(&start)) {
            return self.touch_named(b's', service.name);
        }
        self.state.table_mut(Place::Topics).remove(&topic_key(b's', service.name));
        self.change(Topic::ServicesGone);
        self.tell(Notice::Service(&key(&[service.name])));
    }

    /// Deletes a service. Later steps delete its checks.
    pub(super) fn drop_service(&mut self, node: &str, id: &str) {
        let place = key(&[node, id]);
        let record = self.state.table(Place::Services).get(&place).map(<[u8]>::to_vec);
        let Some(service) = record.as_deref().and_then(Service::open) else { return };
        self.state.table_mut(Place::Services).remove(&place);
        self.forget_instance(node, &service);
        if service.id == SERVERS {
            self.forget_server(node);
        }
        if self.state.node(node).is_some() {
            self.change_services(node);
        } else {
            self.change(Topic::Services);
        }
        self.work.then(Step::DropChecks { node: node.into(), start: key(&[node, id, ""]) });
    }

    pub(super) fn on_check(&mut self, verb: Verb, node: &str, asked: Check<'_>) -> Done {
        let modified = self.state.check(node, asked.id).map(|old| old.modify);
        match verb {
            Verb::Set => self.set_check(node, asked)?,
            Verb::Cas if modified.unwrap_or(0) == asked.modify => self.set_check(node, asked)?,
            Verb::Delete => {
                self.drop_check(node, asked.id);
                return Ok(true);
            }
            Verb::DeleteCas => {
                let is_it = modified == Some(asked.modify);
                if is_it {
                    self.drop_check(node, asked.id);
                }
                return Ok(is_it);
            }
            _ => return Ok(false),
        }
        if let Some(check) = self.state.check(node, asked.id) {
            let service = self.state.service(node, check.service).unwrap_or_default();
            Found::Check(node, check, service).write(&mut self.work.found);
        }
        Ok(true)
    }

    /// Updates a check's status and output. Returns false if the check does not exist.
    pub(super) fn set_status(&mut self, node: &str, asked: Check<'_>) -> Done {
        let record = self.state.table(Place::Checks).get(&key(&[node, asked.id])).map(<[u8]>::to_vec);
        let Some(old) = record.as_deref().and_then(Check::open) else { return Ok(false) };
        self.set_check(node, Check { status: asked.status, output: asked.output, ..old })?;
        Ok(true)
    }

    /// Writes a check for a client and restarts its TTL.
    fn set_check(&mut self, node: &str, asked: Check<'_>) -> Result<(), Refusal> {
        let is_other = |old: Check<'_>| old.status != asked.status;
        let is_news = !asked.probe.is_empty() && self.state.check(node, asked.id).is_some_and(is_other);
        self.put_check(node, asked)?;
        if is_news {
            self.change(Topic::Probes); // The probing server writes only changes, so it must learn of this one.
        }
        self.await_refresh(node, &asked);
        Ok(())
    }

    pub(super) fn put_check(&mut self, node: &str, asked: Check<'_>) -> Result<(), Refusal> {
        if asked.id.is_empty() || ![asked.id, asked.service].into_iter().all(is_name) {
            return Err("Must provide a check's id".into());
        }
        if self.state.node(node).is_none() {
            return Err("Missing node registration".into());
        }
        let service = self.state.service(node, asked.service);
        if !asked.service.is_empty() && service.is_none() {
            return Err("Missing service registration".into());
        }
        let asked = Check { tags: service.map_or(0, |service| hash64(service.tags.as_bytes())), ..asked };
        if asked.status == CRITICAL {
            self.work.then(Step::EndBound(key(&[node, asked.id, ""])));
        }
        let place = key(&[node, asked.id]);
        let old = self.state.table(Place::Checks).get(&place).map(<[u8]>::to_vec);
        let old = old.as_deref().and_then(Check::open);
        if old.is_some_and(|old| old.says_the_same(&asked)) {
            return Ok(());
        }
        let index = self.work.index;
        let check = Check { create: self.work.created(old.map(|old| old.create)), modify: index, ..asked };
        let mut record = Vec::new();
        check.write(&mut record);
        self.state.put(Place::Checks, &place, &record);
        if let Some(old) = old {
            self.state.table_mut(Place::ChecksOf).remove(&key(&[node, old.service, old.id]));
        }
        self.state.put(Place::ChecksOf, &key(&[node, check.service, check.id]), &[]);
        self.change(Topic::Checks);
        self.touch_checked(node, check.service);
        self.bear(node, &check);
        if old.map_or("", |old| old.probe) != check.probe {
            self.change(Topic::Probes);
        }
        Ok(())
    }

    /// Wakes queries on the services that a check affects: its own, or all on the node.
    fn touch_checked(&mut self, node: &str, service: &str) {
        if service.is_empty() {
            return self.work.touch_services(node);
        }
        // The service no longer exists if the check is being deleted with it.
        let name = self.state.service(node, service).map(|service| service.name.to_string());
        if let Some(name) = name {
            self.touch_named(b's', &name);
        }
    }

    pub(super) fn drop_check(&mut self, node: &str, id: &str) {
        let place = key(&[node, id]);
        let record = self.state.table(Place::Checks).get(&place).map(<[u8]>::to_vec);
        let Some(check) = record.as_deref().and_then(Check::open) else { return };
        self.state.table_mut(Place::Checks).remove(&place);
        self.state.table_mut(Place::ChecksOf).remove(&key(&[node, check.service, id]));
        self.work.then(Step::EndBound(key(&[node, id, ""])));
        self.forget_beats(node, id);
        if !check.probe.is_empty() {
            self.change(Topic::Probes);
        }
        self.change(Topic::Checks);
        self.touch_checked(node, check.service);
    }
}
