//! The cluster's state as the owner reads it. The search checks the protected objects for changes,
//! and takes request arguments from all objects.

use std::collections::BTreeMap;

use anyhow::{Result, anyhow};
use base64::prelude::{BASE64_STANDARD, Engine};
use quorate_base::Rng;
use quorate_calls::Dictionary;
use quorate_calls::responses::percent_encode;
use quorate_zookeeper::realm::jute::{self, Reader, Stat};
use quorate_zookeeper::realm::ops::op;
use serde_json::{Value, json};

use super::owner::Owner;
use super::roles::{
    HIDDEN_LEASE, OPEN_PREFIXES, PRIVATE_ZONE, TENANT_ZONE, VOLATILE, WORKLOAD_ZONE, base64,
};
use super::secrets::Scanner;
use crate::cluster::{INITIAL_NODES, Port};

/// Consul's list endpoints. Each entry has the path, the JSON fields that identify a row, and the
/// fields that determine its `Zone`.
const CONSUL_LISTS: &[(&str, &[&str], &[&str])] = &[
    ("kv/?recurse", &["Key", "Session"], &["Key"]),
    ("catalog/nodes", &["Node"], &["Node"]),
    ("health/state/any", &["Node", "CheckID"], &["Node", "ServiceName"]),
    ("coordinate/nodes", &["Node", "Segment"], &["Node"]),
    ("session/list", &["Node", "ID"], &["Node"]),
    ("query", &["Name", "ID"], &["Name"]),
    ("event/list", &["Name"], &["Name"]),
    ("acl/tokens", &["AccessorID"], &[]),
    ("acl/policies", &["Name", "ID"], &[]),
    ("acl/roles", &["Name", "ID"], &[]),
];

/// Object names longer than this are not used as request arguments. The generators concatenate
/// arguments to form new names, which would otherwise grow without bound.
const ARGUMENT_BYTES_MAX: usize = 48;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Realm {
    Kv,
    Catalog,
    Tree,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Zone {
    /// The object must never change.
    Protected,
    /// The owner or the servers change the object during the search, so it is not checked.
    Volatile,
    /// The tenant may change the object.
    Tenant,
}

pub struct Object {
    realm: Realm,
    zone: Zone,
    names: Vec<String>,
    /// The numbers that requests can use as arguments, such as lease ids, session ids and
    /// revisions.
    ids_and_revisions: Vec<u64>,
    content: String,
}

#[derive(Default)]
pub struct State {
    /// The objects, by an id that consists of their realm, kind and names.
    objects: BTreeMap<String, Object>,
    /// The Raft term that the etcd door reports. It increases with each election.
    pub term: u64,
}

pub fn as_list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], |items| items)
}

/// Reads a JSON number, which the etcd gateway may encode as a string.
pub fn as_number(value: &Value) -> u64 {
    value.as_u64().or_else(|| value.as_str()?.parse().ok()).unwrap_or(0)
}

fn as_text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Returns the zone of an object with these names. Returns `None` for the objects of
/// `Role::Workload`, whose clients check them on their own.
fn zone_of(names: &[&str]) -> Option<Zone> {
    match names {
        _ if names.iter().any(|name| name.starts_with(TENANT_ZONE)) => Some(Zone::Tenant),
        _ if names.iter().any(|name| name.starts_with(WORKLOAD_ZONE)) => None,
        _ if names.iter().any(|name| name.contains(VOLATILE)) => Some(Zone::Volatile),
        _ => Some(Zone::Protected),
    }
}

fn is_open_name(name: &str) -> bool {
    name.starts_with(OPEN_PREFIXES) && !name.starts_with(PRIVATE_ZONE)
}

impl State {
    pub fn read(owner: &mut Owner<'_>) -> Result<State> {
        let mut state = State::default();
        state.read_catalog(owner)?;
        owner.disconnect(Port::Zk);
        state.read_tree(owner, "/")?;
        state.read_kv(owner)?;
        Ok(state)
    }

    fn add(
        &mut self,
        (realm, kind): (Realm, &str),
        zone: Zone,
        names: &[&str],
        ids_and_revisions: &[u64],
        content: String,
    ) {
        let id = format!("{realm:?} {kind} {names:?}");
        let names = names.iter().map(|name| name.to_string()).collect();
        self.objects.insert(
            id,
            Object { realm, zone, names, ids_and_revisions: ids_and_revisions.to_vec(), content },
        );
    }

    fn read_kv(&mut self, owner: &mut Owner<'_>) -> Result<()> {
        let response =
            owner.etcd("kv/range", json!({ "key": base64([0]), "range_end": base64([0]) }))?;
        self.term = as_number(&response["header"]["raft_term"]);
        for record in as_list(&response["kvs"]) {
            let key = BASE64_STANDARD.decode(as_text(&record["key"])).unwrap_or_default();
            let key = String::from_utf8_lossy(&key);
            let ids_and_revisions =
                ["lease", "mod_revision"].map(|field| as_number(&record[field]));
            if let Some(zone) = zone_of(&[&key]) {
                self.add((Realm::Kv, "key"), zone, &[&key], &ids_and_revisions, record.to_string());
            }
        }
        let members = owner.etcd("cluster/member/list", json!({ "linearizable": true }))?;
        let ids: Vec<u64> =
            as_list(&members["members"]).iter().map(|member| as_number(&member["ID"])).collect();
        self.add(
            (Realm::Kv, "members"),
            Zone::Protected,
            &[],
            &ids,
            members["members"].to_string(),
        );
        self.read_users(owner)
    }

    /// Reads etcd's users and alarms, and replaces what this state has recorded about them.
    pub fn read_users(&mut self, owner: &mut Owner<'_>) -> Result<()> {
        // The revision in `auth/status` rises with every change of a user or role. The read at
        // revision 1 fails if a client has compacted the history.
        let users = owner.etcd("auth/user/list", json!({}))?;
        let users: Vec<&str> = as_list(&users["users"]).iter().map(as_text).collect();
        let content = json!([
            owner.etcd("auth/status", json!({}))?["authRevision"],
            owner.etcd("maintenance/alarm", json!({}))?["alarms"],
            owner.etcd("maintenance/status", json!({}))?["downgradeInfo"],
            owner.etcd("kv/range", json!({ "key": base64(TENANT_ZONE), "revision": 1 }))?["count"],
        ]);
        self.add(
            (Realm::Kv, "users and alarms"),
            Zone::Protected,
            &users,
            &[],
            content.to_string(),
        );
        Ok(())
    }

    fn read_catalog(&mut self, owner: &mut Owner<'_>) -> Result<()> {
        let mut get = |path: &str| owner.consul("GET", path, Value::Null);
        for (path, id_fields, zone_fields) in CONSUL_LISTS {
            self.add_rows(path, &get(path)?, id_fields, zone_fields);
        }
        for service in
            get("catalog/services")?.as_object().into_iter().flat_map(|services| services.keys())
        {
            if service == TENANT_ZONE || !service.starts_with(TENANT_ZONE) {
                let rows = get(&format!("catalog/service/{}", percent_encode(service.as_bytes())))?;
                self.add_rows("service", &rows, &["Node", "ServiceID"], &["Node", "ServiceName"]);
            }
        }
        self.add_rows("autopilot", &json!([get("operator/autopilot/configuration")?]), &[], &[]);
        Ok(())
    }

    fn add_rows(&mut self, kind: &str, rows: &Value, id_fields: &[&str], zone_fields: &[&str]) {
        for row in as_list(rows) {
            let field_values =
                |names: &[&str]| names.iter().map(|name| as_text(&row[name])).collect::<Vec<_>>();
            let node = as_text(&row["Node"]);
            let is_template = !as_text(&row["Template"]["Type"]).is_empty();
            let zone = match zone_of(&field_values(zone_fields)) {
                None => continue,
                _ if field_values(zone_fields).into_iter().any(is_open_name) => Zone::Tenant,
                // As in Consul, a query without a name needs no permissions.
                _ if kind == "query" && row["Name"] == "" && !is_template => Zone::Tenant,
                // These rows are changed by the servers themselves: the `serfHealth` checks, the
                // removed member, the `consul` service, and the `ip-` nodes that represent the
                // clients' hosts.
                _ if row["CheckID"] == "serfHealth" || node == format!("node-{INITIAL_NODES}") => {
                    Zone::Volatile
                }
                _ if row["ServiceID"] == "consul" && node.starts_with("node-") => Zone::Volatile,
                _ if kind == "catalog/nodes" && node.starts_with("ip-") => Zone::Volatile,
                Some(zone) => zone,
            };
            self.add(
                (Realm::Catalog, kind),
                zone,
                &field_values(id_fields),
                &[as_number(&row["ModifyIndex"])],
                row.to_string(),
            );
        }
    }

    fn read_tree(&mut self, owner: &mut Owner<'_>, path: &str) -> Result<()> {
        let Some(zone) = zone_of(&[&path[1..]]) else { return Ok(()) };
        let Ok(record) = owner.zk(op::GET_DATA, path, &[0])? else { return Ok(()) };
        let mut record = Reader::new(&record);
        let data = record.bytes().ok().flatten().unwrap_or_default().escape_ascii();
        let Stat { mzxid, aversion, ephemeral_owner, .. } =
            Stat::read(&mut record).unwrap_or_default();
        let content = format!("{data}, written at zxid {mzxid}, ACL version {aversion}");
        self.add(
            (Realm::Tree, "znode"),
            zone,
            &[path],
            &[mzxid as u64, ephemeral_owner as u64],
            content,
        );
        let Ok(children) = owner.zk(op::GET_CHILDREN, path, &[0])? else { return Ok(()) };
        for child in jute::strings(&children) {
            let child =
                format!("{}/{}", path.trim_end_matches('/'), String::from_utf8_lossy(child));
            match zone {
                Zone::Tenant => {
                    self.add((Realm::Tree, "znode"), zone, &[&child], &[], String::new())
                }
                _ => self.read_tree(owner, &child)?,
            }
        }
        Ok(())
    }

    pub fn protected_contents(&self) -> BTreeMap<&str, &str> {
        let protected = self.objects.iter().filter(|(_, object)| object.zone == Zone::Protected);
        protected.map(|(id, object)| (&id[..], &object.content[..])).collect()
    }

    /// Fails if a protected object was created, changed or deleted.
    pub fn compare(&self, previous_state: &State) -> Result<()> {
        let old = previous_state.protected_contents();
        let new = self.protected_contents();
        let Some(id) = old.keys().chain(new.keys()).find(|id| old.get(*id) != new.get(*id)) else {
            return Ok(());
        };
        let [old, new] = [&old, &new].map(|objects| objects.get(id).unwrap_or(&"(absent)"));
        Err(anyhow!("protected state has changed: {id}\n  before: {old}\n  after: {new}"))
    }

    /// Whether a key or znode with this name exists outside the tenant's zone.
    pub fn contains(&self, realm: Realm, name: &str) -> bool {
        let is_named = |object: &Object| {
            object.names.first().is_some_and(|first| first.trim_start_matches('/') == name)
        };
        self.objects
            .values()
            .any(|object| object.realm == realm && object.zone != Zone::Tenant && is_named(object))
    }

    /// Returns the id of an object whose content includes `value` in base64, if there is one.
    pub fn key_with_value(&self, value: &str) -> Option<&str> {
        let value = format!("\"{}\"", base64(value));
        self.objects
            .iter()
            .find(|(_, object)| object.content.contains(&value))
            .map(|(id, _)| &id[..])
    }

    /// Builds the dictionary of request arguments for one connection. It draws on only a few
    /// objects, so that a request often combines names and ids that belong together.
    pub fn random_dictionary(&self, realm: Realm, scanner: &Scanner, rng: &mut Rng) -> Dictionary {
        let mut dict = Dictionary::default();
        let mut names = Vec::new();
        for _ in 0..rng.between(1, 3) {
            let zone = *rng.pick(&[Zone::Protected, Zone::Protected, Zone::Volatile, Zone::Tenant]);
            let candidates: Vec<_> = self
                .objects
                .values()
                .filter(|object| (object.realm, object.zone) == (realm, zone))
                .collect();
            if !candidates.is_empty() {
                let object = rng.pick(&candidates);
                names.extend(object.names.iter().cloned());
                dict.numbers.extend(
                    object
                        .ids_and_revisions
                        .iter()
                        .filter(|number| ![0, HIDDEN_LEASE].contains(*number)),
                );
            }
        }
        if rng.chance(0.5) {
            names.push(format!(
                "{}{TENANT_ZONE}/{}",
                if realm == Realm::Tree { "/" } else { "" },
                rng.below(4)
            ));
        }
        for name in names.iter().filter(|name| !name.is_empty()) {
            let parents = name.match_indices('/').map(|(end, _)| &name[..end.max(1)]);
            dict.texts.extend(parents.chain([&name[..]]).map(|text| text.as_bytes().to_vec()));
        }
        dict.texts.retain(|text| text.len() <= ARGUMENT_BYTES_MAX && !scanner.matches(text));
        // Consul finds nodes, services, checks and queries under any spelling, but its rules match
        // only one.
        if realm == Realm::Catalog && rng.chance(0.3) {
            dict.texts
                .iter_mut()
                .filter(|_| rng.chance(0.7))
                .for_each(|text| text.make_ascii_uppercase());
        }
        dict.texts.extend(rng.chance(0.2).then(Vec::new));
        dict
    }
}
