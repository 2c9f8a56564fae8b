//! The table of Consul's configuration keys, with the path, the flag and the effect of each.

use anyhow::Result;
use serde_json::Value;

use super::settings::Settings;
use super::values::{append_list, set_bool, set_number, set_port, set_string};

pub type Setter = fn(&mut Settings, &Value) -> Result<()>;

pub enum Effect {
    Set(Setter),
    /// The key is ignored silently. It tunes either gossip, which quorate does not use, or
    /// something that quorate manages automatically.
    Ignored,
    /// The key has no effect. Using it causes a warning that includes the given hint.
    Unsupported(&'static str),
    /// Ignoring the key would be unsafe. Using it makes the startup fail with an error that
    /// includes the given hint.
    Rejected(&'static str),
}

pub struct Key {
    /// The dotted path of the key in a configuration file. Empty if the key exists only as a flag.
    pub path: &'static str,
    /// The name of the command-line flag. Empty if there is none.
    pub flag: &'static str,
    /// Whether the flag may be given without a value.
    pub is_switch: bool,
    /// The value that has the same effect as omitting the key.
    pub default: &'static str,
    pub effect: Effect,
}

const fn setting(path: &'static str, flag: &'static str, setter: Setter) -> Key {
    Key { path, flag, is_switch: false, default: "", effect: Effect::Set(setter) }
}

const fn bool_setting(path: &'static str, flag: &'static str, setter: Setter) -> Key {
    Key { path, flag, is_switch: true, default: "false", effect: Effect::Set(setter) }
}

const fn ignored(path: &'static str, flag: &'static str) -> Key {
    Key { path, flag, is_switch: false, default: "", effect: Effect::Ignored }
}

const fn ignored_switch(path: &'static str, flag: &'static str) -> Key {
    Key { path, flag, is_switch: true, default: "false", effect: Effect::Ignored }
}

const fn unsupported(
    path: &'static str,
    flag: &'static str,
    default: &'static str,
    hint: &'static str,
) -> Key {
    Key { path, flag, is_switch: false, default, effect: Effect::Unsupported(hint) }
}

const fn unsupported_switch(path: &'static str, flag: &'static str, hint: &'static str) -> Key {
    Key { path, flag, is_switch: true, default: "false", effect: Effect::Unsupported(hint) }
}

const fn rejected(path: &'static str, flag: &'static str, hint: &'static str) -> Key {
    Key { path, flag, is_switch: false, default: "false", effect: Effect::Rejected(hint) }
}

const DATACENTERS_HINT: &str =
    "there is no gossip; -datacenters names the servers of other datacenters";
const STDERR_HINT: &str = "the log goes to standard error";
const CA_FILE_HINT: &str = "CA certificates are read from one file; write those in this directory \
    into one, and name it with ca_file";
const CIPHER_SUITES_HINT: &str =
    "the suites are those of TLS 1.3, and of 1.2 those with forward secrecy";

pub const KEYS: &[Key] = &[
    bool_setting("server", "server", |s, v| set_bool(v, &mut s.is_server)),
    bool_setting("", "dev", |s, v| set_bool(v, &mut s.is_dev)),
    setting("data_dir", "data-dir", |s, v| set_string(v, &mut s.data_dir)),
    setting("node_name", "node", |s, v| set_string(v, &mut s.name)),
    setting("client_addr", "client", |s, v| set_string(v, &mut s.client_addr)),
    setting("bind_addr", "bind", |s, v| set_string(v, &mut s.bind_addr)),
    setting("advertise_addr", "advertise", |s, v| set_string(v, &mut s.advertise_addr)),
    setting("ports.http", "http-port", |s, v| set_port(v, &mut s.http_port)),
    setting("ports.dns", "dns-port", |s, v| set_port(v, &mut s.dns_port)),
    setting("addresses.http", "", |s, v| set_string(v, &mut s.http_addr)),
    setting("addresses.dns", "", |s, v| set_string(v, &mut s.dns_addr)),
    setting("recursors", "recursor", |s, v| append_list(v, &mut s.recursors)),
    setting("bootstrap_expect", "bootstrap-expect", |s, v| set_number(v, &mut s.bootstrap_expect)),
    setting("log_level", "log-level", |s, v| set_string(v, &mut s.raw_log_level)),
    setting("limits.http_max_conns_per_client", "", |s, v| set_number(v, &mut s.conns_per_address)),
    bool_setting("enable_script_checks", "enable-script-checks", |s, v| {
        set_bool(v, &mut s.allows_scripts)
    }),
    bool_setting("acl.enabled", "", |s, v| set_bool(v, &mut s.has_acl)),
    setting("acl.default_policy", "", |s, v| set_string(v, &mut s.default_policy)),
    setting("acl.tokens.initial_management", "", |s, v| set_string(v, &mut s.management_token)),
    setting("acl.tokens.master", "", |s, v| set_string(v, &mut s.management_token)),
    setting("acl.tokens.default", "", |s, v| set_string(v, &mut s.default_token)),
    bool_setting("dns_config.only_passing", "", |s, v| set_bool(v, &mut s.only_passing)),
    bool_setting("dns_config.enable_truncate", "", |s, v| set_bool(v, &mut s.enable_truncate)),
    setting("dns_config.node_ttl", "", |s, v| s.set_node_ttl(v)),
    setting("dns_config.service_ttl", "", |s, v| s.set_service_ttl(v)),
    setting("acl.tokens.agent", "", |s, v| set_string(v, &mut s.agent_token)),
    setting("datacenter", "datacenter", |s, v| set_string(v, &mut s.datacenter)),
    setting("node_id", "node-id", |s, v| s.set_node_id(v)),
    setting("node_meta", "node-meta", |s, v| s.set_node_meta(v)),
    // Keys for client agents.
    setting("retry_join", "retry-join", |s, v| append_list(v, &mut s.join_addresses)),
    setting("start_join", "join", |s, v| append_list(v, &mut s.join_addresses)),
    bool_setting("enable_local_script_checks", "enable-local-script-checks", |s, v| {
        set_bool(v, &mut s.allows_local_scripts)
    }),
    bool_setting("leave_on_terminate", "", |s, v| set_bool(v, &mut s.leaves_on_terminate)),
    bool_setting("skip_leave_on_interrupt", "", |s, v| set_bool(v, &mut s.skip_leave_on_interrupt)),
    setting("service", "", |s, v| s.add_definitions(v, true)),
    setting("services", "", |s, v| s.add_definitions(v, true)),
    setting("check", "", |s, v| s.add_definitions(v, false)),
    setting("checks", "", |s, v| s.add_definitions(v, false)),
    // Extensions that Consul does not have.
    setting("", "members", |s, v| append_list(v, &mut s.members)),
    setting("datacenters", "datacenters", |s, v| s.add_datacenters(v)),
    setting("", "peer-secret", |s, v| set_string(v, &mut s.peer_secret_file)),
    setting("", "quorate-config", |s, v| {
        s.extra_config = v.as_str().map(Into::into);
        Ok(())
    }),
    // Settings for TLS.
    setting("ports.https", "https-port", |s, v| set_port(v, &mut s.https_port)),
    setting("addresses.https", "", |s, v| set_string(v, &mut s.https_addr)),
    setting("cert_file", "", |s, v| set_string(v, &mut s.tls.defaults.cert)),
    setting("key_file", "", |s, v| set_string(v, &mut s.tls.defaults.key)),
    setting("ca_file", "", |s, v| set_string(v, &mut s.tls.defaults.ca)),
    setting("tls_min_version", "", |s, v| s.tls.defaults.set_min_version(v)),
    setting("tls.defaults.cert_file", "", |s, v| set_string(v, &mut s.tls.defaults.cert)),
    setting("tls.defaults.key_file", "", |s, v| set_string(v, &mut s.tls.defaults.key)),
    setting("tls.defaults.ca_file", "", |s, v| set_string(v, &mut s.tls.defaults.ca)),
    setting("tls.defaults.tls_min_version", "", |s, v| s.tls.defaults.set_min_version(v)),
    setting("tls.https.cert_file", "", |s, v| set_string(v, &mut s.tls.https.cert)),
    setting("tls.https.key_file", "", |s, v| set_string(v, &mut s.tls.https.key)),
    setting("tls.https.ca_file", "", |s, v| set_string(v, &mut s.tls.https.ca)),
    setting("tls.https.tls_min_version", "", |s, v| s.tls.https.set_min_version(v)),
    bool_setting("verify_incoming", "", |s, v| s.set_verify_incoming("verify_incoming", v)),
    bool_setting("tls.defaults.verify_incoming", "", |s, v| {
        s.set_verify_incoming("tls.defaults.verify_incoming", v)
    }),
    bool_setting("verify_incoming_https", "", |s, v| s.tls.https.set_verify_incoming(v)),
    bool_setting("tls.https.verify_incoming", "", |s, v| s.tls.https.set_verify_incoming(v)),
    bool_setting("verify_incoming_rpc", "", |s, v| {
        s.tls.require_server_tls("verify_incoming_rpc", v)
    }),
    bool_setting("verify_outgoing", "", |s, v| s.tls.require_server_tls("verify_outgoing", v)),
    bool_setting("verify_server_hostname", "", |s, v| {
        s.tls.require_server_tls("verify_server_hostname", v)
    }),
    bool_setting("tls.defaults.verify_outgoing", "", |s, v| {
        s.tls.require_server_tls("tls.defaults.verify_outgoing", v)
    }),
    bool_setting("tls.internal_rpc.verify_incoming", "", |s, v| {
        s.tls.require_server_tls("tls.internal_rpc.verify_incoming", v)
    }),
    bool_setting("tls.internal_rpc.verify_outgoing", "", |s, v| {
        s.tls.require_server_tls("tls.internal_rpc.verify_outgoing", v)
    }),
    bool_setting("tls.internal_rpc.verify_server_hostname", "", |s, v| {
        s.tls.require_server_tls("tls.internal_rpc.verify_server_hostname", v)
    }),
    Key {
        default: "[]",
        ..rejected("http_config.block_endpoints", "", "restrict access with ACLs")
    },
    Key {
        default: "[]",
        ..rejected("http_config.allow_write_http_from", "", "restrict writes with ACLs")
    },
    rejected("acl.enable_key_list_policy", "", "a token that may read keys may also list them"),
    rejected("ca_path", "", CA_FILE_HINT),
    rejected("tls.defaults.ca_path", "", CA_FILE_HINT),
    rejected("tls.https.ca_path", "", CA_FILE_HINT),
    unsupported("tls_cipher_suites", "", "", CIPHER_SUITES_HINT),
    unsupported("tls.defaults.tls_cipher_suites", "", "", CIPHER_SUITES_HINT),
    unsupported("tls.https.tls_cipher_suites", "", "", CIPHER_SUITES_HINT),
    ignored("tls.internal_rpc", ""),
    ignored("tls.grpc", ""),
    ignored_switch("tls_prefer_server_cipher_suites", ""),
    unsupported("primary_datacenter", "", "dc1", "each datacenter has its own tokens and policies"),
    unsupported(
        "auto_encrypt",
        "",
        "",
        "give each agent tls.defaults.ca_file, and a certificate if servers verify clients",
    ),
    unsupported("domain", "domain", "consul", "names end with .consul"),
    unsupported("alt_domain", "alt-domain", "", "names end with .consul"),
    unsupported(
        "acl.tokens",
        "",
        "",
        "only the tokens initial_management, default and agent are used",
    ),
    unsupported(
        "encrypt",
        "encrypt",
        "",
        "there is no gossip; servers authenticate each other with -peer-secret",
    ),
    unsupported("connect", "", "", "there is no service mesh"),
    unsupported("config_entries", "", "", "there is no service mesh"),
    unsupported("ui_config", "", "", "there is no web interface"),
    unsupported_switch("ui", "ui", "there is no web interface"),
    unsupported("retry_join_wan", "retry-join-wan", "", DATACENTERS_HINT),
    unsupported("start_join_wan", "join-wan", "", DATACENTERS_HINT),
    unsupported("log_file", "log-file", "", STDERR_HINT),
    unsupported_switch("log_json", "log-json", STDERR_HINT),
    unsupported_switch("enable_syslog", "syslog", STDERR_HINT),
    unsupported("pid_file", "pid-file", "", "no pid file is written"),
    ignored_switch("bootstrap", "bootstrap"),
    ignored("ports", ""),
    ignored("", "grpc-port"),
    ignored("", "grpc-tls-port"),
    ignored("", "serf-lan-port"),
    ignored("", "serf-wan-port"),
    ignored("", "server-port"),
    ignored("addresses", ""),
    ignored("acl", ""),
    ignored("dns_config", ""),
    ignored("telemetry", ""),
    ignored("performance", ""),
    ignored("limits", ""),
    ignored("autopilot", ""),
    ignored("gossip_lan", ""),
    ignored("gossip_wan", ""),
    ignored("http_config", ""),
    ignored("advertise_addr_wan", "advertise-wan"),
    ignored("serf_lan", "serf-lan-bind"),
    ignored("serf_wan", "serf-wan-bind"),
    ignored("retry_interval", "retry-interval"),
    ignored("retry_max", "retry-max"),
    ignored("protocol", "protocol"),
    ignored("raft_protocol", "raft-protocol"),
    ignored("raft_snapshot_threshold", ""),
    ignored("raft_snapshot_interval", ""),
    ignored("raft_trailing_logs", ""),
    ignored("reconnect_timeout", ""),
    ignored("log_rotate_bytes", "log-rotate-bytes"),
    ignored("log_rotate_duration", "log-rotate-duration"),
    ignored("log_rotate_max_files", "log-rotate-max-files"),
    ignored("check_update_interval", ""),
    ignored("license_path", ""),
    ignored_switch("enable_debug", ""),
    ignored_switch("rejoin_after_leave", "rejoin"),
    ignored_switch("disable_update_check", ""),
    ignored_switch("disable_anonymous_signature", ""),
    ignored_switch("disable_remote_exec", ""),
    ignored_switch("disable_host_node_id", "disable-host-node-id"),
    ignored_switch("disable_keyring_file", "disable-keyring-file"),
    ignored_switch("auto_reload_config", "auto-reload-config"),
];

pub fn find_by_flag(name: &str) -> Option<&'static Key> {
    KEYS.iter().find(|key| !name.is_empty() && key.flag == name)
}

pub fn find_by_path(path: &str) -> Option<&'static Key> {
    KEYS.iter().find(|key| key.path == path)
}

/// Whether the table has keys nested under `path`.
pub fn has_nested_keys(path: &str) -> bool {
    KEYS.iter().any(|key| key.path.strip_prefix(path).is_some_and(|rest| rest.starts_with('.')))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The documentation must name every key that has an effect.
    #[test]
    fn the_documentation_lists_the_supported_keys() {
        let text = include_str!("../../README.md");
        for key in
            KEYS.iter().filter(|key| matches!(key.effect, Effect::Set(_) | Effect::Rejected(_)))
        {
            let name = if key.path.is_empty() { format!("-{}", key.flag) } else { key.path.into() };
            assert!(
                text.contains(&format!("`{name}`")),
                "src/protocols/consul/README.md does not name {name}"
            );
        }
    }
}
