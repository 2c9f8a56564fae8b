//! The table of Consul's keys: their names in agent files, their flags, and what they set here, or why they have no effect.

use serde_json::Value;

use super::settings::{Settings, list, number, port, switch, text};

pub type Set = fn(&mut Settings, &Value) -> Result<(), String>;

pub enum Effect {
    Sets(Set),
    /// It tunes something that this server manages by itself, or gossip, which does not exist here.
    Nothing,
    /// Not supported; the text says what there is instead.
    Lacks(&'static str),
    /// To ignore it would be unsafe; the text says what to do instead.
    Refused(&'static str),
}

pub struct Key {
    /// The key in a file; a dot separates an object from its field. Empty: there is only a flag.
    pub path: &'static str,
    /// Empty: there is no flag.
    pub flag: &'static str,
    /// The flag's value may be left out.
    pub is_switch: bool,
    /// The value with the same effect as leaving out the key.
    pub usual: &'static str,
    pub effect: Effect,
}

const fn sets(path: &'static str, flag: &'static str, set: Set) -> Key {
    Key { path, flag, is_switch: false, usual: "", effect: Effect::Sets(set) }
}

const fn switches(path: &'static str, flag: &'static str, set: Set) -> Key {
    Key { path, flag, is_switch: true, usual: "false", effect: Effect::Sets(set) }
}

const fn idle(path: &'static str, flag: &'static str) -> Key {
    Key { path, flag, is_switch: false, usual: "", effect: Effect::Nothing }
}

const fn idle_switch(path: &'static str, flag: &'static str) -> Key {
    Key { path, flag, is_switch: true, usual: "false", effect: Effect::Nothing }
}

const fn lacks(path: &'static str, flag: &'static str, usual: &'static str, instead: &'static str) -> Key {
    Key { path, flag, is_switch: false, usual, effect: Effect::Lacks(instead) }
}

const fn lacks_switch(path: &'static str, flag: &'static str, instead: &'static str) -> Key {
    Key { path, flag, is_switch: true, usual: "false", effect: Effect::Lacks(instead) }
}

const fn refused(path: &'static str, flag: &'static str, instead: &'static str) -> Key {
    Key { path, flag, is_switch: false, usual: "false", effect: Effect::Refused(instead) }
}

const DATACENTERS: &str = "there is no gossip; -datacenters names the servers of other datacenters";
const TO_STDERR: &str = "the log goes to standard error";
const ONE_FILE: &str =
    "authorities are read from one file; write those in this directory into one, and name it with ca_file";
const OWN_SUITES: &str = "the suites are those of TLS 1.3, and of 1.2 those with forward secrecy";

pub const KEYS: &[Key] = &[
    switches("server", "server", |s, v| switch(v, &mut s.is_server)),
    switches("", "dev", |s, v| switch(v, &mut s.is_dev)),
    sets("data_dir", "data-dir", |s, v| text(v, &mut s.data)),
    sets("node_name", "node", |s, v| text(v, &mut s.name)),
    sets("client_addr", "client", |s, v| text(v, &mut s.client)),
    sets("bind_addr", "bind", |s, v| text(v, &mut s.bind)),
    sets("advertise_addr", "advertise", |s, v| text(v, &mut s.advertise)),
    sets("ports.http", "http-port", |s, v| port(v, &mut s.http)),
    sets("ports.dns", "dns-port", |s, v| port(v, &mut s.dns)),
    sets("addresses.http", "", |s, v| text(v, &mut s.http_at)),
    sets("addresses.dns", "", |s, v| text(v, &mut s.dns_at)),
    sets("recursors", "recursor", |s, v| list(v, &mut s.recursors)),
    sets("bootstrap_expect", "bootstrap-expect", |s, v| number(v, &mut s.servers)),
    sets("log_level", "log-level", |s, v| text(v, &mut s.log)),
    sets("limits.http_max_conns_per_client", "", |s, v| number(v, &mut s.per_address)),
    switches("enable_script_checks", "enable-script-checks", |s, v| switch(v, &mut s.scripts)),
    switches("acl.enabled", "", |s, v| switch(v, &mut s.has_acl)),
    sets("acl.default_policy", "", |s, v| text(v, &mut s.policy)),
    sets("acl.tokens.initial_management", "", |s, v| text(v, &mut s.management)),
    sets("acl.tokens.master", "", |s, v| text(v, &mut s.management)),
    sets("acl.tokens.default", "", |s, v| text(v, &mut s.token)),
    switches("dns_config.only_passing", "", |s, v| switch(v, &mut s.only_passing)),
    switches("dns_config.enable_truncate", "", |s, v| switch(v, &mut s.truncates)),
    sets("dns_config.node_ttl", "", |s, v| s.node_ttl(v)),
    sets("dns_config.service_ttl", "", |s, v| s.service_ttl(v)),
    sets("acl.tokens.agent", "", |s, v| text(v, &mut s.agent_token)),
    sets("datacenter", "datacenter", |s, v| text(v, &mut s.datacenter)),
    sets("node_id", "node-id", |s, v| s.node_id(v)),
    sets("node_meta", "node-meta", |s, v| s.node_meta(v)),
    // For client agents.
    sets("retry_join", "retry-join", |s, v| list(v, &mut s.join)),
    sets("start_join", "join", |s, v| list(v, &mut s.join)),
    switches("enable_local_script_checks", "enable-local-script-checks", |s, v| {
        switch(v, &mut s.local_scripts)
    }),
    switches("leave_on_terminate", "", |s, v| switch(v, &mut s.leaves_on_terminate)),
    switches("skip_leave_on_interrupt", "", |s, v| switch(v, &mut s.stays_on_interrupt)),
    sets("service", "", |s, v| s.define(v, true)),
    sets("services", "", |s, v| s.define(v, true)),
    sets("check", "", |s, v| s.define(v, false)),
    sets("checks", "", |s, v| s.define(v, false)),
    // Additional to Consul's.
    sets("", "members", |s, v| list(v, &mut s.members)),
    sets("datacenters", "datacenters", |s, v| s.datacenters(v)),
    sets("", "peer-secret", |s, v| text(v, &mut s.secret)),
    sets("", "quorate-config", |s, v| {
        s.more = v.as_str().map(Into::into);
        Ok(())
    }),
    sets("ports.https", "https-port", |s, v| port(v, &mut s.https)),
    sets("addresses.https", "", |s, v| text(v, &mut s.https_at)),
    sets("cert_file", "", |s, v| text(v, &mut s.tls.usual.cert)),
    sets("key_file", "", |s, v| text(v, &mut s.tls.usual.key)),
    sets("ca_file", "", |s, v| text(v, &mut s.tls.usual.ca)),
    sets("tls_min_version", "", |s, v| s.tls.usual.least(v)),
    sets("tls.defaults.cert_file", "", |s, v| text(v, &mut s.tls.usual.cert)),
    sets("tls.defaults.key_file", "", |s, v| text(v, &mut s.tls.usual.key)),
    sets("tls.defaults.ca_file", "", |s, v| text(v, &mut s.tls.usual.ca)),
    sets("tls.defaults.tls_min_version", "", |s, v| s.tls.usual.least(v)),
    sets("tls.https.cert_file", "", |s, v| text(v, &mut s.tls.https.cert)),
    sets("tls.https.key_file", "", |s, v| text(v, &mut s.tls.https.key)),
    sets("tls.https.ca_file", "", |s, v| text(v, &mut s.tls.https.ca)),
    sets("tls.https.tls_min_version", "", |s, v| s.tls.https.least(v)),
    switches("verify_incoming", "", |s, v| s.verify_all("verify_incoming", v)),
    switches("tls.defaults.verify_incoming", "", |s, v| s.verify_all("tls.defaults.verify_incoming", v)),
    switches("verify_incoming_https", "", |s, v| s.tls.https.verify(v)),
    switches("tls.https.verify_incoming", "", |s, v| s.tls.https.verify(v)),
    switches("verify_incoming_rpc", "", |s, v| s.tls.guard_servers("verify_incoming_rpc", v)),
    switches("verify_outgoing", "", |s, v| s.tls.guard_servers("verify_outgoing", v)),
    switches("verify_server_hostname", "", |s, v| s.tls.guard_servers("verify_server_hostname", v)),
    switches("tls.defaults.verify_outgoing", "", |s, v| {
        s.tls.guard_servers("tls.defaults.verify_outgoing", v)
    }),
    switches("tls.internal_rpc.verify_incoming", "", |s, v| {
        s.tls.guard_servers("tls.internal_rpc.verify_incoming", v)
    }),
    switches("tls.internal_rpc.verify_outgoing", "", |s, v| {
        s.tls.guard_servers("tls.internal_rpc.verify_outgoing", v)
    }),
    switches("tls.internal_rpc.verify_server_hostname", "", |s, v| {
        s.tls.guard_servers("tls.internal_rpc.verify_server_hostname", v)
    }),
    Key { usual: "[]", ..refused("http_config.block_endpoints", "", "restrict access with ACLs") },
    Key { usual: "[]", ..refused("http_config.allow_write_http_from", "", "restrict writes with ACLs") },
    refused("acl.enable_key_list_policy", "", "a token that may read keys may also list them"),
    refused("ca_path", "", ONE_FILE),
    refused("tls.defaults.ca_path", "", ONE_FILE),
    refused("tls.https.ca_path", "", ONE_FILE),
    lacks("tls_cipher_suites", "", "", OWN_SUITES),
    lacks("tls.defaults.tls_cipher_suites", "", "", OWN_SUITES),
    lacks("tls.https.tls_cipher_suites", "", "", OWN_SUITES),
    idle("tls.internal_rpc", ""),
    idle("tls.grpc", ""),
    idle_switch("tls_prefer_server_cipher_suites", ""),
    lacks("primary_datacenter", "", "dc1", "each datacenter has its own tokens and policies"),
    lacks(
        "auto_encrypt",
        "",
        "",
        "give each agent tls.defaults.ca_file, and a certificate if servers verify clients",
    ),
    lacks("domain", "domain", "consul", "names end with .consul"),
    lacks("alt_domain", "alt-domain", "", "names end with .consul"),
    lacks("acl.tokens", "", "", "only the tokens initial_management, default and agent are used"),
    lacks("encrypt", "encrypt", "", "there is no gossip; servers authenticate each other with -peer-secret"),
    lacks("connect", "", "", "there is no service mesh"),
    lacks("config_entries", "", "", "there is no service mesh"),
    lacks("ui_config", "", "", "there is no web interface"),
    lacks_switch("ui", "ui", "there is no web interface"),
    lacks("retry_join_wan", "retry-join-wan", "", DATACENTERS),
    lacks("start_join_wan", "join-wan", "", DATACENTERS),
    lacks("log_file", "log-file", "", TO_STDERR),
    lacks_switch("log_json", "log-json", TO_STDERR),
    lacks_switch("enable_syslog", "syslog", TO_STDERR),
    lacks("pid_file", "pid-file", "", "no pid file is written"),
    idle_switch("bootstrap", "bootstrap"),
    idle("ports", ""),
    idle("", "grpc-port"),
    idle("", "grpc-tls-port"),
    idle("", "serf-lan-port"),
    idle("", "serf-wan-port"),
    idle("", "server-port"),
    idle("addresses", ""),
    idle("acl", ""),
    idle("dns_config", ""),
    idle("telemetry", ""),
    idle("performance", ""),
    idle("limits", ""),
    idle("autopilot", ""),
    idle("gossip_lan", ""),
    idle("gossip_wan", ""),
    idle("http_config", ""),
    idle("advertise_addr_wan", "advertise-wan"),
    idle("serf_lan", "serf-lan-bind"),
    idle("serf_wan", "serf-wan-bind"),
    idle("retry_interval", "retry-interval"),
    idle("retry_max", "retry-max"),
    idle("protocol", "protocol"),
    idle("raft_protocol", "raft-protocol"),
    idle("raft_snapshot_threshold", ""),
    idle("raft_snapshot_interval", ""),
    idle("raft_trailing_logs", ""),
    idle("reconnect_timeout", ""),
    idle("log_rotate_bytes", "log-rotate-bytes"),
    idle("log_rotate_duration", "log-rotate-duration"),
    idle("log_rotate_max_files", "log-rotate-max-files"),
    idle("check_update_interval", ""),
    idle("license_path", ""),
    idle_switch("enable_debug", ""),
    idle_switch("rejoin_after_leave", "rejoin"),
    idle_switch("disable_update_check", ""),
    idle_switch("disable_anonymous_signature", ""),
    idle_switch("disable_remote_exec", ""),
    idle_switch("disable_host_node_id", "disable-host-node-id"),
    idle_switch("disable_keyring_file", "disable-keyring-file"),
    idle_switch("auto_reload_config", "auto-reload-config"),
];

pub fn of_flag(name: &str) -> Option<&'static Key> {
    KEYS.iter().find(|key| !name.is_empty() && key.flag == name)
}

pub fn at(path: &str) -> Option<&'static Key> {
    KEYS.iter().find(|key| key.path == path)
}

/// Whether the table has keys inside of this object.
pub fn has_within(path: &str) -> bool {
    KEYS.iter().any(|key| key.path.strip_prefix(path).is_some_and(|rest| rest.starts_with('.')))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The documentation must name every key that has an effect.
    #[test]
    fn the_documentation_lists_the_supported_keys() {
        let text = include_str!("../../doors/consul/README.md");
        for key in KEYS.iter().filter(|key| matches!(key.effect, Effect::Sets(_) | Effect::Refused(_))) {
            let name = if key.path.is_empty() { format!("-{}", key.flag) } else { key.path.into() };
            assert!(text.contains(&format!("`{name}`")), "src/doors/consul/README.md does not name {name}");
        }
    }
}
