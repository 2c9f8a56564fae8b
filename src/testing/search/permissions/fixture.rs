//! The users, permissions and data with which a search starts.

use anyhow::{Result, anyhow, ensure};
use quorate_calls::Account;
use quorate_calls::zk::put_acl_entries;
use quorate_zookeeper::realm::jute::Write;
use quorate_zookeeper::realm::ops::{code, op};
use serde_json::{Value, json};

use super::owner::Owner;
use super::roles::{
    HIDDEN_LEASE, OPEN_PREFIXES, PRIVATE_ZONE, READ_ONLY_ZONE, Role, SECRET, SUPER_DIGEST,
    TENANT_SECRET, TENANT_ZONE, VOLATILE, WORKLOAD_ZONE, base64, digest, password_hash,
};
use super::state::as_list;
use crate::cluster::{INITIAL_NODES, Settings};

/// The tenant's Consul ACL rules in addition to those for its zones. It may read ACLs, and the
/// nodes on which the agent API registers its services.
const TENANT_RULES: &str = r#"
    acl = "read"
    node_prefix "ip-" { policy = "read" }
    node_prefix "node-" { policy = "read" }
"#;

/// ZooKeeper's permission bits.
pub const ZK_READ: i32 = 1;
const ZK_ALL_BUT_ADMIN: i32 = 15;
pub const ZK_ALL: i32 = 31;

/// Rules that give the tenant the prefixes in `OPEN_PREFIXES`, except for the private zone. Only
/// the `deny` rules protect that zone, and they do not match its name in upper case.
fn deny_rules() -> String {
    let mut rules = String::new();
    for kind in ["key", "service", "node", "session", "query", "event", "agent"] {
        for prefix in OPEN_PREFIXES {
            rules += &format!("{kind}_prefix \"{prefix}\" {{ policy = \"write\" }}\n");
        }
        rules += &format!("{kind}_prefix \"{PRIVATE_ZONE}\" {{ policy = \"deny\" }}\n");
    }
    rules
}

pub fn settings() -> Settings {
    let doors_toml = format!(
        "consul-acl = 'deny'\nconsul-acl-initial-management = 'management.token'\n\
         consul-max-conns-per-address = 0\n\
         zk-super-digest = 'super:{SUPER_DIGEST}'\nzk-sasl = 'jaas.conf'\nzk-four-letter-words = \
         ['*']\nzk-reconfig = true\n\
         zk-max-conns-per-address = 0\n\
         zk-timeout-ms = [4000, 10000]\n"
    );
    let jaas_conf = format!(
        "Server {{\norg.apache.zookeeper.server.auth.DigestLoginModule required\n\
         user_root=\"{SECRET}-sasl\";\n}};\n"
    );
    let files = vec![("management.token", Role::Owner.account().secret), ("jaas.conf", jaas_conf)];
    Settings { doors_toml, files, peer_secret: format!("{SECRET}-between-members") }
}

/// The secret to store in an object with this name: `TENANT_SECRET` if the tenant may read the
/// object, and `SECRET` otherwise.
fn secret_of(name: &str) -> &'static str {
    if Role::Tenant.zones().iter().any(|(zone, _)| name.starts_with(zone)) {
        TENANT_SECRET
    } else {
        SECRET
    }
}

/// The names of the protected keys and znodes, parents first. The first three sort directly before
/// and after the tenant's zone, to catch errors at the bounds of a range.
fn keys() -> Vec<String> {
    let names =
        ["ow", "owm", "owo", READ_ONLY_ZONE, "shared/a", PRIVATE_ZONE, "vault/a", "vault/a/b"];
    names.map(String::from).into_iter().chain([format!("{PRIVATE_ZONE}/{SECRET}")]).collect()
}

impl Owner<'_> {
    /// Creates the users and the data, and removes the last initial member. `enable_auth` must
    /// enable etcd's authentication.
    pub fn set_up(&mut self, enable_auth: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        self.set_up_consul()?;
        self.set_up_zk()?;
        self.add_etcd_users()?;
        enable_auth(self)?;
        self.add_etcd_keys()?;
        let status = self.etcd("maintenance/status", json!({}))?;
        let cluster_id = super::state::as_number(&status["header"]["cluster_id"]);
        let id = quorate_etcd::door::member_id(cluster_id, INITIAL_NODES);
        self.etcd("cluster/member/remove", json!({ "ID": id.to_string() }))?;
        self.cluster.kill(INITIAL_NODES);
        let member_count =
            as_list(&self.etcd("cluster/member/list", json!({ "linearizable": true }))?["members"])
                .len();
        ensure!(
            member_count == 3,
            "the cluster has {member_count} members after the removal of node {INITIAL_NODES}"
        );
        Ok(())
    }

    fn add_etcd_users(&mut self) -> Result<()> {
        for role in [Role::Guest, Role::Tenant, Role::Workload, Role::Owner] {
            let Account { name, secret } = role.account();
            self.etcd(
                "auth/user/add",
                json!({ "name": name, "hashedPassword": password_hash(&secret) }),
            )?;
            self.etcd("auth/role/add", json!({ "name": name }))?;
            self.etcd("auth/user/grant", json!({ "user": name, "role": name }))?;
            for &(zone, can_write) in role.zones() {
                let mut end = zone.as_bytes().to_vec();
                end[zone.len() - 1] += 1;
                let kind = if can_write { "READWRITE" } else { "READ" };
                let permission =
                    json!({ "permType": kind, "key": base64(zone), "range_end": base64(end) });
                self.etcd("auth/role/grant", json!({ "name": name, "perm": permission }))?;
            }
        }
        self.etcd("auth/user/add", json!({ "name": SECRET, "options": { "no_password": true } }))?;
        self.etcd("auth/role/add", json!({ "name": SECRET })).map(drop)
    }

    fn add_etcd_keys(&mut self) -> Result<()> {
        keys().iter().try_for_each(|key| self.put(key, 0))?;
        let elections = ["ow", "owm", "owo", "leader", "shared/leader", "vault/leader"];
        for (name, lease) in
            elections.into_iter().zip(0x7a01..).chain([("vault/hidden", HIDDEN_LEASE)])
        {
            self.etcd("lease/grant", json!({ "ID": lease.to_string(), "TTL": 10_000_000 }))?;
            let request = json!({
                "name": base64(name),
                "lease": lease.to_string(),
                "value": base64(secret_of(name)),
            });
            self.etcd("election/campaign", request)?;
        }
        Ok(())
    }

    /// Writes a secret to an etcd key, and attaches the key to `lease` unless that is 0.
    pub fn put(&mut self, key: &str, lease: u64) -> Result<()> {
        let put = json!({
            "key": base64(key),
            "value": base64(secret_of(key)),
            "lease": lease.to_string(),
        });
        self.etcd("kv/put", put).map(drop)
    }

    fn set_up_consul(&mut self) -> Result<()> {
        self.set_up_consul_permissions()?;
        for key in keys() {
            self.consul("PUT", &format!("kv/{key}"), secret_of(&key).into())?;
        }
        self.set_up_catalog()?;
        self.set_up_locks_and_queries()
    }

    fn set_up_consul_permissions(&mut self) -> Result<()> {
        for role in [Role::Guest, Role::Tenant, Role::Workload] {
            let Account { name, secret } = role.account();
            let mut rules = if role == Role::Tenant {
                TENANT_RULES.to_owned() + &deny_rules()
            } else {
                String::new()
            };
            for &(zone, can_write) in role.zones() {
                let policy = if can_write { "write" } else { "read" };
                for kind in ["key", "service", "node", "session", "query", "event"] {
                    rules += &format!("{kind}_prefix \"{zone}\" {{ policy = \"{policy}\" }}\n");
                }
            }
            self.consul(
                "PUT",
                "acl/policy",
                json!({ "Name": name, "Rules": rules, "Description": TENANT_SECRET }),
            )?;
            self.consul(
                "PUT",
                "acl/token",
                json!({ "SecretID": secret, "Policies": [{ "Name": name }] }),
            )?;
        }
        self.consul(
            "PUT",
            "acl/role",
            json!({ "Name": PRIVATE_ZONE, "Description": TENANT_SECRET }),
        )?;
        Ok(())
    }

    fn set_up_catalog(&mut self) -> Result<()> {
        // Reading a service requires permissions on both the service and its node.
        let instances = [
            (PRIVATE_ZONE, PRIVATE_ZONE),
            (READ_ONLY_ZONE, READ_ONLY_ZONE),
            (READ_ONLY_ZONE, PRIVATE_ZONE),
            (PRIVATE_ZONE, READ_ONLY_ZONE),
            (SECRET, SECRET),
        ];
        instances.into_iter().try_for_each(|(node, service)| self.register(node, service, 80))?;
        let node_check = json!({ "CheckID": "disk", "Status": "passing", "Output": SECRET });
        self.consul(
            "PUT",
            "catalog/register",
            json!({ "Node": PRIVATE_ZONE, "SkipNodeUpdate": true, "Check": node_check }),
        )?;
        let service = json!({
            "Name": PRIVATE_ZONE,
            "Tags": [SECRET],
            "Check": { "TTL": "1000h", "Name": SECRET },
        });
        self.consul("PUT", "agent/service/register", service).map(drop)
    }

    fn set_up_locks_and_queries(&mut self) -> Result<()> {
        for zone in [PRIVATE_ZONE, READ_ONLY_ZONE] {
            self.lock(zone, &format!("{zone}/lock"), "")?;
            let service = json!({ "Service": PRIVATE_ZONE, "IgnoreCheckIDs": [secret_of(zone)] });
            self.consul("POST", "query", json!({ "Name": zone, "Service": service }))?;
            // A prepared query runs with its stored token for every caller. This query therefore
            // selects a service without instances, so that running it legitimately reveals no
            // secret.
            let name = format!("{zone}-token");
            let token = Role::Owner.account().secret;
            let query = json!({ "Name": name, "Token": token, "Service": { "Service": "absent" } });
            self.consul("POST", "query", query)?;
        }
        Ok(())
    }

    /// Registers a node, a service and a check that hold secrets.
    pub fn register(&mut self, node: &str, service: &str, port: u16) -> Result<()> {
        let secret = secret_of(service);
        let registration = json!({
            "Node": node, "Address": "127.0.0.2", "NodeMeta": { "note": secret_of(node) },
            "Service": {
                "Service": service,
                "Port": port,
                "Tags": [secret],
                "Address": format!("{secret}.invalid"),
            },
            "Check": {
                "CheckID": service,
                "Name": service,
                "ServiceID": service,
                "Status": "warning",
                "Output": secret,
            },
        });
        self.consul("PUT", "catalog/register", registration).map(drop)
    }

    /// Creates a Consul session on `node`, and acquires `key` with it. The key is deleted when the
    /// session ends.
    pub fn lock(&mut self, node: &str, key: &str, ttl: &str) -> Result<()> {
        let secret = secret_of(node);
        let session = json!({
            "Node": node,
            "Name": secret,
            "TTL": ttl,
            "Behavior": "delete",
            "NodeChecks": [],
        });
        let session = self.consul("PUT", "session/create", session)?;
        let path = format!("kv/{key}?acquire={}", session["ID"].as_str().unwrap_or_default());
        self.consul("PUT", &path, Value::from(secret)).map(drop)
    }

    fn set_up_zk(&mut self) -> Result<()> {
        keys().iter().try_for_each(|name| self.create(name, false))?;
        [TENANT_ZONE, WORKLOAD_ZONE].iter().try_for_each(|name| self.create(name, false))?;
        // Make the built-in znodes read-only for other clients. As in ZooKeeper, they initially
        // allow everything to everyone.
        for path in ["/zookeeper/quota", "/zookeeper", "/"] {
            let mut record = zk_acl("");
            record.put_i32(-1);
            self.zk(op::SET_ACL, path, &record)?
                .map_err(|code| anyhow!("setACL of {path} failed with code {code}"))?;
        }
        Ok(())
    }

    /// Creates a znode that holds a secret.
    pub fn create(&mut self, name: &str, is_ephemeral: bool) -> Result<()> {
        let mut record = Vec::new();
        record.put_bytes(secret_of(name).as_bytes());
        record.extend(zk_acl(name));
        record.put_i32(is_ephemeral.into());
        match self.zk(op::CREATE, &format!("/{name}"), &record)? {
            Ok(_) | Err(code::NODE_EXISTS) => Ok(()),
            Err(code) => Err(anyhow!("the creation of /{name} failed with code {code}")),
        }
    }

    /// Writes secrets in every protocol, which triggers the clients' watches and blocking queries.
    pub fn trigger_watches(&mut self, round: u16) -> Result<()> {
        for zone in [PRIVATE_ZONE, READ_ONLY_ZONE] {
            let secret = secret_of(zone);
            let name = format!("{zone}/{VOLATILE}-{secret}");
            self.put(&name, 0)?;
            self.consul("PUT", &format!("kv/{name}?flags={round}"), secret.into())?;
            self.consul("PUT", &format!("event/fire/{zone}-{VOLATILE}"), secret.into())?;
            self.register(&format!("{zone}-{VOLATILE}"), zone, round)?;
            self.create(&name, false)?;
            let _ = self.zk(op::DELETE, &format!("/{name}"), &(-1i32).to_be_bytes())?;
        }
        Ok(())
    }
}

/// Encodes the ACL for the znode `name`: the owner has all permissions, and each role has those of
/// its zones. If `name` is empty, all clients may also read.
fn zk_acl(name: &str) -> Vec<u8> {
    let mut entries = vec![(ZK_ALL, "digest", digest(&Role::Owner.account()))];
    entries.extend(name.is_empty().then(|| (ZK_READ, "world", "anyone".into())));
    for role in [Role::Tenant, Role::Workload] {
        for (_, can_write) in role.zones().iter().filter(|(zone, _)| name.starts_with(zone)) {
            entries.push((
                if *can_write { ZK_ALL_BUT_ADMIN } else { ZK_READ },
                "digest",
                digest(&role.account()),
            ));
        }
    }
    let mut out = Vec::new();
    put_acl_entries(&mut out, &entries);
    out
}
