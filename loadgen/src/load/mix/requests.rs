//! Turns the operations of a mix into requests, and keeps what later requests need to know.

use std::collections::BTreeMap;

use quorate_base::Rng;

use super::clients::{Client, Clients};
use super::keys::{Chooser, CreatedKey, Keys};
use super::leases::Leases;
use super::tag::Tag;
use crate::drivers::Verdict;
use crate::load::pool::{
    ClientPool, ClientProtocol, ConsulRequest, MultiOp, NO_NODE, REVISION_MISMATCH, Request,
};
use crate::plan::Plan;
use crate::plan::mix::{Action, Mix, Operation, Step, StepAction, WatchScope};
use crate::types::{Protocol, pick_weighted};

/// Values begin at a random offset below this one in a random text, so that they differ.
const VALUE_OFFSETS: u64 = 4096;

/// What an operation changes, if it succeeds. A `&str` names a key set.
enum Effect<'a> {
    None,
    Update(&'a str, u64),
    Create(Vec<(&'a str, CreatedKey)>),
    Delete(&'a str, CreatedKey),
    Renew,
}

/// An operation whose request has been sent.
pub struct Started<'a> {
    pub operation: &'a Operation,
    /// The name under which the result counts it.
    pub name: &'a str,
    effect: Effect<'a>,
}

pub struct Requests<'a> {
    pub clients: Clients<'a>,
    pub keys: BTreeMap<&'a str, Keys<'a>>,
    pub leases: Leases,
    protocol: Protocol,
    rng: Rng,
    text: Vec<u8>,
    /// By group, key set, and whether the chooser is for updates.
    pub choosers: BTreeMap<(usize, &'a str, bool), Chooser>,
    latest_revision: u64,
    /// For each connection, whether the watch of a `list` is waiting for its event.
    has_list_watch: Vec<bool>,
    /// For each client, whether its instance is in Consul's catalog.
    pub is_registered: Vec<bool>,
}

fn create_choosers<'a>(
    mix: &'a Mix,
    clients: &Clients<'a>,
) -> BTreeMap<(usize, &'a str, bool), Chooser> {
    let mut choosers = BTreeMap::new();
    for (index, group) in clients.groups.iter().enumerate() {
        for operation in &group.spec.operations {
            let is_update = operation.action == Action::Update;
            let create = if is_update { Chooser::among_own } else { Chooser::among_all };

            let names = operation.steps.iter().map(|step| &step.keys).chain([&operation.keys]);
            for (name, set) in names.filter_map(|name| mix.key_sets.get_key_value(name)) {
                let entry = choosers.entry((index, name.as_str(), is_update));
                entry.or_insert_with(|| create(set, group.shard));
            }
        }
    }
    choosers
}

impl<'a> Requests<'a> {
    /// `owner` must differ from that of all other threads and of earlier runs.
    pub fn new(plan: &Plan, mix: &'a Mix, clients: Clients<'a>, owner: u32, mut rng: Rng) -> Self {
        let root = plan.keys().root();
        let sets = mix.key_sets.iter();
        let value_size = mix.key_sets.values().map(|set| set.value_size.largest()).max();
        let text_len = value_size.unwrap_or(0) + VALUE_OFFSETS as usize;

        Requests {
            keys: sets.map(|(name, set)| (&**name, Keys::new(root, name, set, owner))).collect(),
            leases: Leases::new(plan.protocol(), owner, clients.all.len(), clients.groups.len()),
            protocol: plan.protocol(),
            text: (0..text_len).map(|_| b'a' + rng.below(26) as u8).collect(),
            rng,
            choosers: create_choosers(mix, &clients),
            latest_revision: 0,
            has_list_watch: vec![false; clients.connections.len()],
            is_registered: vec![false; clients.all.len()],
            clients,
        }
    }

    pub fn choose_operation(&mut self, group: usize) -> &'a Operation {
        let operations = &self.clients.groups[group].spec.operations;
        pick_weighted(operations, |operation| operation.weight, &mut self.rng)
    }

    fn choose_key(&mut self, client: Client, set: &'a str, action: Action) -> u64 {
        let chooser = self.choosers.get_mut(&(client.group, set, action == Action::Update));
        let is_write = matches!(action, Action::Put | Action::Update);
        chooser.expect("each operation has a chooser").choose(is_write, &mut self.rng)
    }

    fn choose_key_name(&mut self, client: Client, set: &'a str, action: Action) -> String {
        let number = self.choose_key(client, set, action);
        self.keys[set].numbered(number)
    }

    fn keys_mut(&mut self, set: &str) -> &mut Keys<'a> {
        self.keys.get_mut(set).expect("the mix was checked")
    }

    /// Chooses the value for the connection's next write to a key of `set`.
    pub fn choose_value<T: ClientProtocol>(
        &mut self,
        pool: &mut ClientPool<T>,
        connection: usize,
        set: &str,
    ) {
        let len = self.keys[set].spec.value_size.sample(&mut self.rng);
        let offset = self.rng.below(VALUE_OFFSETS) as usize;
        pool.set_value(connection, &self.text[offset..offset + len]);
    }

    /// Chooses the client's next operation, and sends its request.
    pub fn start<T: ClientProtocol>(
        &mut self,
        pool: &mut ClientPool<T>,
        client: Client,
    ) -> Started<'a> {
        let operation = self.choose_operation(client.group);
        let mut name = operation.name.as_deref().unwrap_or(operation.action.name());
        let set = operation.keys.as_str();
        let mut effect = Effect::None;

        match operation.action {
            Action::Get => self.get(pool, client, operation),
            Action::List => self.list(pool, client, operation),
            Action::Put => {
                self.choose_value(pool, client.connection, set);
                send(pool, client, Request::Put(&self.choose_key_name(client, set, Action::Put)));
            }
            Action::Update => {
                let number = self.choose_key(client, set, Action::Update);
                self.update(pool, client, set, number);
                effect = Effect::Update(set, number);
            }
            Action::Delete if let Some(key) = self.keys_mut(set).created.pop_front() => {
                self.delete(pool, client, operation, key);
                effect = Effect::Delete(set, key);
            }
            Action::Delete => {
                name = Action::Create.name();
                effect = self.create(pool, client, operation);
            }
            Action::Create => effect = self.create(pool, client, operation),
            Action::Multi => effect = self.multi(pool, client, &operation.steps),
            Action::Renew => {
                self.renew(pool, client, Tag::Operation(client.index));
                effect = Effect::Renew;
            }
            Action::Register if self.is_registered[client.index] => {
                name = "deregister";
                self.deregister(pool, client, Tag::Operation(client.index));
            }
            Action::Register => self.register(pool, client, operation.checks.into()),
        }
        Started { operation, name, effect }
    }

    fn get<T: ClientProtocol>(
        &mut self,
        pool: &mut ClientPool<T>,
        client: Client,
        get: &'a Operation,
    ) {
        let key = self.choose_key_name(client, &get.keys, Action::Get);
        let revision = if get.at_revision { self.latest_revision } else { 0 };
        send(pool, client, Request::Get { key: &key, revision, is_stale: get.stale });
    }

    fn list<T: ClientProtocol>(
        &mut self,
        pool: &mut ClientPool<T>,
        client: Client,
        list: &'a Operation,
    ) {
        let number = self.choose_key(client, &list.keys, Action::List);
        let prefix = &self.keys[&*list.keys].directory(number);
        send(pool, client, Request::List { prefix, limit: list.limit, is_stale: list.stale });

        if list.then_watch && !std::mem::replace(&mut self.has_list_watch[client.connection], true)
        {
            let watch = Request::WatchPrefix { key: prefix, is_one_shot: true };
            pool.send(client.connection, watch, Tag::Ignored.into());
        }
    }

    fn update<T: ClientProtocol>(
        &mut self,
        pool: &mut ClientPool<T>,
        client: Client,
        set: &str,
        number: u64,
    ) {
        self.choose_value(pool, client.connection, set);
        let keys = &self.keys[set];
        let revision = keys.revisions.get(&number).copied().unwrap_or(0);
        let key = &keys.numbered(number);
        send(pool, client, Request::CompareAndSwap { key, revision, is_put: true });
    }

    fn create<T: ClientProtocol>(
        &mut self,
        pool: &mut ClientPool<T>,
        client: Client,
        create: &'a Operation,
    ) -> Effect<'a> {
        let set = create.keys.as_str();
        let created_key = self.keys_mut(set).next_created();
        let key = &self.keys[set].name_of(created_key);
        self.choose_value(pool, client.connection, set);

        match self.clients.spec_of(client).lease {
            Some(lease) if create.leased => self.leases.create_key(pool, client, lease, key),
            _ if create.conditional => {
                send(pool, client, Request::CompareAndSwap { key, revision: 0, is_put: true })
            }
            _ => send(pool, client, Request::create(key)),
        }
        Effect::Create(vec![(set, created_key)])
    }

    fn delete<T: ClientProtocol>(
        &self,
        pool: &mut ClientPool<T>,
        client: Client,
        delete: &Operation,
        created_key: CreatedKey,
    ) {
        let key = &self.keys[&*delete.keys].name_of(created_key);
        let request = match delete.conditional {
            true => Request::CompareAndSwap { key, revision: created_key.revision, is_put: false },
            false => Request::Delete(key),
        };
        send(pool, client, request);
    }

    fn multi<T: ClientProtocol>(
        &mut self,
        pool: &mut ClientPool<T>,
        client: Client,
        steps: &'a [Step],
    ) -> Effect<'a> {
        let mut parts: Vec<(&Step, String)> = Vec::new();
        let mut created_keys = Vec::new();
        for step in steps.iter().flat_map(|step| std::iter::repeat_n(step, step.repeat.into())) {
            let set = step.keys.as_str();
            let key = match step.action {
                StepAction::Get | StepAction::Range => {
                    self.choose_key_name(client, set, Action::Get)
                }
                StepAction::Put => self.choose_key_name(client, set, Action::Put),
                StepAction::Create => {
                    let created_key = self.keys_mut(set).next_created();
                    created_keys.push((set, created_key));
                    self.keys[set].name_of(created_key)
                }
            };

            // etcd rejects a transaction that writes a key twice.
            let writes_key = |(other, name): &(&Step, String)| !other.is_read() && *name == key;
            if step.action != StepAction::Put || !parts.iter().any(writes_key) {
                parts.push((step, key));
            }
        }

        if let Some(write) = steps.iter().find(|step| !step.is_read()) {
            self.choose_value(pool, client.connection, &write.keys);
        }
        let ops = Vec::from_iter(parts.iter().map(|(step, key)| match step.action {
            StepAction::Get => MultiOp::Get(key),
            StepAction::Range => MultiOp::Page(key, step.limit),
            StepAction::Put => MultiOp::Put(key),
            StepAction::Create => MultiOp::Create(key),
        }));
        send(pool, client, Request::Multi(&ops));
        Effect::Create(created_keys)
    }

    pub fn renew<T: ClientProtocol>(&self, pool: &mut ClientPool<T>, client: Client, tag: Tag) {
        if let Some(lease) = self.clients.spec_of(client).lease {
            self.leases.renew(pool, client, lease, tag);
        }
    }

    /// Replaces the client's lease if the renewal has not found it.
    pub fn on_renewal<T: ClientProtocol>(
        &self,
        pool: &mut ClientPool<T>,
        client: Client,
        code: i32,
    ) {
        if let Some(lease) = self.clients.spec_of(client).lease
            && self.leases.is_lost(code)
        {
            self.leases.open(pool, client, lease, Tag::Ignored);
        }
    }

    /// The name of the client's node in Consul's catalog.
    fn node_of(&self, client: Client) -> String {
        format!("{}-node-{}", self.leases.service, client.index)
    }

    fn register<T: ClientProtocol>(
        &mut self,
        pool: &mut ClientPool<T>,
        client: Client,
        check_count: usize,
    ) {
        let node = &self.node_of(client);
        let request =
            ConsulRequest::CatalogRegister { node, service: "load", id: node, check_count };
        send(pool, client, Request::Consul(request));
        self.is_registered[client.index] = true;
    }

    pub fn deregister<T: ClientProtocol>(
        &mut self,
        pool: &mut ClientPool<T>,
        client: Client,
        tag: Tag,
    ) {
        let request = ConsulRequest::CatalogDeregister(&self.node_of(client));
        pool.send(client.connection, Request::Consul(request), tag.into());
        self.is_registered[client.index] = false;
    }

    /// Sets the watch of the client's group, if that has one.
    pub fn watch<T: ClientProtocol>(&self, pool: &mut ClientPool<T>, client: Client, tag: Tag) {
        let Some(watch) = &self.clients.spec_of(client).watch else { return };
        let key = &self.keys[&*watch.keys].watched_by(client.number, watch.scope);
        let request = match watch.scope {
            WatchScope::Key => Request::Watch(key),
            _ => Request::WatchPrefix { key, is_one_shot: false },
        };
        pool.send(client.connection, request, tag.into());
    }

    /// Sets the watches of a connection again, after it has lost them.
    pub fn restore_watches<T: ClientProtocol>(&mut self, pool: &mut ClientPool<T>, index: usize) {
        self.has_list_watch[index] = false;
        for &client in &self.clients.connections[index].clients {
            self.watch(pool, self.clients.all[client], Tag::Ignored);
        }
    }

    pub fn on_watch_event<T: ClientProtocol>(&mut self, pool: &mut ClientPool<T>, index: usize) {
        if T::HAS_ONE_SHOT_WATCHES || self.has_list_watch[index] {
            self.restore_watches(pool, index);
        }
    }

    pub fn note_revision(&mut self, set: &str, number: u64, revision: u64) {
        self.keys_mut(set).revisions.insert(number, revision);
        self.latest_revision = self.latest_revision.max(revision);
    }

    /// Handles a response. Returns `None` if the operation conflicted with another, and has been
    /// sent again.
    pub fn on_response<T: ClientProtocol>(
        &mut self,
        pool: &mut ClientPool<T>,
        client: Client,
        started: &mut Started<'a>,
        code: i32,
        revision: u64,
    ) -> Option<Verdict> {
        let operation = started.operation;
        match (&mut started.effect, code) {
            (&mut Effect::Update(set, number), 0) => self.note_revision(set, number, revision),
            (&mut Effect::Update(set, number), REVISION_MISMATCH) => {
                self.note_revision(set, number, revision);
                self.update(pool, client, set, number);
                return None;
            }
            (Effect::Delete(_, key), REVISION_MISMATCH) if operation.conditional => {
                key.revision = revision;
                self.delete(pool, client, operation, *key);
                return None;
            }
            (Effect::Create(keys), 0) => keys.iter_mut().for_each(|key| key.1.revision = revision),
            (Effect::Renew, _) => self.on_renewal(pool, client, code),
            _ => {}
        }

        // As in the other protocols, it is no error to read or delete a missing key.
        let may_be_missing = operation.is_read() || matches!(started.effect, Effect::Delete(..));
        let is_missing = self.protocol == Protocol::Zk && code == NO_NODE && may_be_missing;
        Some(if code == 0 || is_missing { Verdict::Ok } else { Verdict::Failed(code) })
    }

    /// Remembers the created keys that may exist after an operation.
    pub fn finish(&mut self, started: Started<'a>, verdict: Verdict) {
        match started.effect {
            Effect::Create(keys) if !matches!(verdict, Verdict::Failed(_)) => {
                keys.into_iter().for_each(|(set, key)| self.keys_mut(set).created.push_back(key))
            }
            Effect::Delete(set, key) if verdict != Verdict::Ok => {
                self.keys_mut(set).created.push_front(key)
            }
            _ => {}
        }
    }
}

fn send<T: ClientProtocol>(pool: &mut ClientPool<T>, client: Client, request: Request<'_>) {
    pool.send(client.connection, request, Tag::Operation(client.index).into());
}
