//! The table of etcd's flags and the effect of each. `ETCD_` environment variables and the
//! configuration file use the same names.

use std::path::PathBuf;

use anyhow::{Context, Result, anyhow, bail, ensure};
use quorate_base::parse_duration;

use crate::serve::settings::Settings;
use crate::serve::urls;

/// The syntax of a flag's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValueKind {
    Text,
    /// A boolean, whose value may be omitted.
    Bool,
    /// A duration such as `5m`. In the configuration file, a number of nanoseconds.
    Duration,
}

pub enum Effect {
    Set(fn(&mut Settings, &str) -> Result<()>),
    /// The flag is ignored, because it tunes something that quorate manages automatically.
    Ignored,
    /// The flag has no effect. Using it causes a warning that includes the given hint.
    Unsupported(&'static str),
    /// Ignoring the flag would be unsafe or would bootstrap a different cluster. Using it makes the
    /// startup fail with the given hint.
    Rejected(&'static str),
}

pub struct Flag {
    pub name: &'static str,
    pub value_kind: ValueKind,
    /// The value that has the same effect as omitting the flag.
    pub default: &'static str,
    pub effect: Effect,
}

const fn setting(name: &'static str, setter: fn(&mut Settings, &str) -> Result<()>) -> Flag {
    Flag { name, value_kind: ValueKind::Text, default: "", effect: Effect::Set(setter) }
}

const fn bool_setting(name: &'static str, setter: fn(&mut Settings, &str) -> Result<()>) -> Flag {
    Flag { name, value_kind: ValueKind::Bool, default: "false", effect: Effect::Set(setter) }
}

const fn ignored(name: &'static str) -> Flag {
    Flag { name, value_kind: ValueKind::Text, default: "", effect: Effect::Ignored }
}

const fn ignored_switch(name: &'static str) -> Flag {
    Flag { name, value_kind: ValueKind::Bool, default: "false", effect: Effect::Ignored }
}

const fn unsupported(name: &'static str, default: &'static str, hint: &'static str) -> Flag {
    Flag { name, value_kind: ValueKind::Text, default, effect: Effect::Unsupported(hint) }
}

const fn rejected(name: &'static str, default: &'static str, hint: &'static str) -> Flag {
    Flag { name, value_kind: ValueKind::Text, default, effect: Effect::Rejected(hint) }
}

const fn rejected_switch(name: &'static str, hint: &'static str) -> Flag {
    Flag { name, value_kind: ValueKind::Bool, default: "false", effect: Effect::Rejected(hint) }
}

fn set<T: From<String>>(value: &str, target: &mut T) -> Result<()> {
    *target = value.to_owned().into();
    Ok(())
}

fn set_path(value: &str, target: &mut Option<PathBuf>) -> Result<()> {
    *target = Some(value.into());
    Ok(())
}

/// Parses a comma-separated list into `target`. A list that contains `*` allows everything, and is
/// stored as an empty list.
fn set_list(value: &str, target: &mut Vec<String>) -> Result<()> {
    *target = value
        .split(',')
        .map(str::trim)
        .filter(|item| !item.is_empty())
        .map(str::to_owned)
        .collect();
    if target.iter().any(|item| item == "*") {
        target.clear();
    }
    Ok(())
}

fn set_bool(value: &str, target: &mut bool) -> Result<()> {
    set_choice(value, ["false", "true"], target)
}

/// Sets `target` to false for the first of two allowed values, and to true for the second.
fn set_choice(value: &str, [first, second]: [&str; 2], target: &mut bool) -> Result<()> {
    ensure!(value == first || value == second, "is neither {first} nor {second}");
    *target = value == second;
    Ok(())
}

fn set_number(value: &str, target: &mut Option<u64>) -> Result<()> {
    *target = Some(value.parse().map_err(|_| anyhow!("is not a number"))?);
    Ok(())
}

const DISCOVERY_HINT: &str = "there is no discovery; name the members in --initial-cluster";

/// All flags, in the order of `etcd --help`.
pub const FLAGS: &[Flag] = &[
    setting("name", |s, v| set(v, &mut s.name)),
    setting("data-dir", |s, v| set_path(v, &mut s.data_dir)),
    unsupported("wal-dir", "", "the log and snapshots are both stored in --data-dir"),
    ignored("snapshot-count"),
    setting("heartbeat-interval", |s, v| set_number(v, &mut s.args.heartbeat_ms)),
    setting("election-timeout", |s, v| set_number(v, &mut s.args.election_timeout_ms)),
    ignored_switch("initial-election-tick-advance"),
    setting("listen-peer-urls", |s, v| urls::parse_list(v, &mut s.listen_peers)),
    setting("listen-client-urls", |s, v| urls::parse_list(v, &mut s.listen_clients)),
    setting("listen-client-http-urls", |s, v| urls::parse_list(v, &mut s.listen_http)),
    ignored("max-snapshots"),
    ignored("max-wals"),
    ignored_switch("memory-mlock"),
    setting("quota-backend-bytes", |s, v| {
        let bytes: i64 = v.parse().map_err(|_| anyhow!("is not a number of bytes"))?;
        // As in etcd, 0 selects the default quota, and a negative value disables the quota.
        s.quota = if bytes == 0 { s.quota } else { bytes.max(0) as u64 };
        Ok(())
    }),
    ignored("backend-bbolt-freelist-type"),
    ignored("backend-batch-interval"),
    ignored("backend-batch-limit"),
    unsupported("max-txn-ops", "128", "a transaction may have 128 operations"),
    unsupported("max-request-bytes", "1572864", "a request may have 1.5 MiB"),
    setting("max-concurrent-streams", |s, v| set_number(v, &mut s.streams_max)),
    ignored("grpc-keepalive-min-time"),
    ignored("grpc-keepalive-interval"),
    ignored("grpc-keepalive-timeout"),
    ignored_switch("socket-reuse-port"),
    ignored_switch("socket-reuse-address"),
    ignored_switch("enable-grpc-gateway"),
    ignored("raft-read-timeout"),
    ignored("raft-write-timeout"),
    Flag { default: "InitialCorruptCheck=true", ..ignored("feature-gates") },
    // Clustering.
    setting("initial-advertise-peer-urls", |s, v| urls::parse_list(v, &mut s.advertise_peers)),
    setting("initial-cluster", |s, v| set(v, &mut s.initial_cluster)),
    setting("initial-cluster-state", |s, v| set_choice(v, ["new", "existing"], &mut s.is_joining)),
    setting("initial-cluster-token", |s, v| set(v, &mut s.cluster_token)),
    setting("advertise-client-urls", |s, v| urls::parse_list(v, &mut s.advertise_clients)),
    rejected("discovery", "", DISCOVERY_HINT),
    rejected("discovery-token", "", DISCOVERY_HINT),
    rejected("discovery-endpoints", "", DISCOVERY_HINT),
    rejected("discovery-srv", "", DISCOVERY_HINT),
    rejected("discovery-srv-name", "", DISCOVERY_HINT),
    ignored("discovery-fallback"),
    ignored("discovery-proxy"),
    ignored("discovery-dial-timeout"),
    ignored("discovery-request-timeout"),
    ignored("discovery-keepalive-time"),
    ignored("discovery-keepalive-timeout"),
    ignored_switch("discovery-insecure-transport"),
    ignored_switch("discovery-insecure-skip-tls-verify"),
    ignored("discovery-cert"),
    ignored("discovery-key"),
    ignored("discovery-cacert"),
    ignored("discovery-user"),
    ignored("discovery-password"),
    bool_setting("strict-reconfig-check", |s, v| set_bool(v, &mut s.is_reconfig_strict)),
    ignored_switch("pre-vote"),
    setting("auto-compaction-retention", |s, v| set(v, &mut s.retention)),
    setting("auto-compaction-mode", |s, v| {
        set_choice(v, ["periodic", "revision"], &mut s.keeps_revisions)
    }),
    ignored("v2-deprecation"),
    // Security.
    setting("cert-file", |s, v| set_path(v, &mut s.client_tls.cert)),
    setting("key-file", |s, v| set_path(v, &mut s.client_tls.key)),
    bool_setting("client-cert-auth", |s, v| set_bool(v, &mut s.client_tls.requires_cert)),
    unsupported("client-cert-file", "", "the node makes no client connections"),
    unsupported("client-key-file", "", "the node makes no client connections"),
    setting("client-crl-file", |s, v| set_path(v, &mut s.client_tls.crl)),
    setting("client-cert-allowed-hostname", |s, v| set_list(v, &mut s.client_tls.allowed_hosts)),
    // etcd accepts the next key only in its configuration file.
    setting("client-cert-allowed-cn", |s, v| set_list(v, &mut s.client_tls.allowed_names)),
    setting("trusted-ca-file", |s, v| set_path(v, &mut s.client_tls.ca)),
    bool_setting("auto-tls", |s, v| set_bool(v, &mut s.client_tls.auto_tls)),
    setting("peer-cert-file", |s, v| set_path(v, &mut s.peer_tls.cert)),
    setting("peer-key-file", |s, v| set_path(v, &mut s.peer_tls.key)),
    bool_setting("peer-client-cert-auth", |s, v| set_bool(v, &mut s.peer_tls.requires_cert)),
    unsupported("peer-client-cert-file", "", "peers are dialled with --peer-cert-file"),
    unsupported("peer-client-key-file", "", "peers are dialled with --peer-cert-file"),
    setting("peer-trusted-ca-file", |s, v| set_path(v, &mut s.peer_tls.ca)),
    setting("peer-cert-allowed-cn", |s, v| set_list(v, &mut s.peer_tls.allowed_names)),
    setting("peer-cert-allowed-hostname", |s, v| set_list(v, &mut s.peer_tls.allowed_hosts)),
    bool_setting("peer-auto-tls", |s, v| set_bool(v, &mut s.peer_tls.auto_tls)),
    setting("self-signed-cert-validity", |s, v| {
        s.cert_validity_years =
            v.parse().ok().filter(|years| *years > 0).context("is not a number of years")?;
        Ok(())
    }),
    setting("peer-crl-file", |s, v| set_path(v, &mut s.peer_tls.crl)),
    ignored("cipher-suites"),
    setting("cors", |s, v| set_list(v, &mut s.cors_origins)),
    setting("host-whitelist", |s, v| set_list(v, &mut s.allowed_hosts)),
    setting("tls-min-version", |s, v| set_choice(v, ["TLS1.2", "TLS1.3"], &mut s.tls13_only)),
    ignored("tls-max-version"),
    // Authentication.
    setting("auth-token", |s, v| set(v, &mut s.etcd_args.etcd_auth_token)),
    unsupported("bcrypt-cost", "10", "it is 10"),
    setting("auth-token-ttl", |s, v| set_number(v, &mut s.token_ttl_s)),
    // Monitoring and logs.
    ignored_switch("enable-pprof"),
    ignored("metrics"),
    setting("listen-metrics-urls", |s, v| urls::parse_list(v, &mut s.listen_metrics)),
    ignored("logger"),
    unsupported("log-outputs", "default", "the log goes to standard error"),
    setting("log-level", |s, v| {
        s.args.log = match v {
            "debug" | "info" | "warn" | "error" => Some(v.to_owned()),
            "panic" | "fatal" => Some("error".to_owned()),
            _ => bail!("is none of debug, info, warn, error, panic and fatal"),
        };
        Ok(())
    }),
    ignored("log-format"),
    ignored_switch("enable-log-rotation"),
    ignored("log-rotation-config-json"),
    ignored("warning-unary-request-duration"),
    ignored_switch("enable-distributed-tracing"),
    ignored("distributed-tracing-address"),
    ignored("distributed-tracing-service-name"),
    ignored("distributed-tracing-instance-id"),
    ignored("distributed-tracing-sampling-rate"),
    // Features.
    ignored("corrupt-check-time"),
    // This flag changes nothing, because the check is always on: the members compare hashes of
    // their state after every start.
    bool_setting("initial-corrupt-check", |_, _| Ok(())),
    ignored_switch("compact-hash-check-enabled"),
    ignored("compact-hash-check-time"),
    ignored("compaction-batch-limit"),
    ignored("compaction-sleep-interval"),
    ignored_switch("peer-skip-client-san-verification"),
    Flag {
        name: "watch-progress-notify-interval",
        value_kind: ValueKind::Duration,
        default: "",
        effect: Effect::Set(|s, v| {
            s.progress_interval = Some(parse_duration(v)?);
            Ok(())
        }),
    },
    ignored("warning-apply-duration"),
    ignored("bootstrap-defrag-threshold-megabytes"),
    ignored("max-learners"),
    ignored("downgrade-check-time"),
    ignored("snapshot-catchup-entries"),
    ignored_switch("enable-lease-checkpoint"),
    ignored_switch("enable-lease-checkpoint-persist"),
    ignored_switch("txn-mode-write-with-shared-buffer"),
    ignored_switch("stop-grpc-service-on-defrag"),
    bool_setting("enable-v2", |s, v| set_bool(v, &mut s.has_v2)),
    bool_setting("force-new-cluster", |s, v| set_bool(v, &mut s.force_new_cluster)),
    rejected_switch(
        "unsafe-no-fsync",
        "a loss of power would lose acknowledged writes; leave it out",
    ),
    // An extension that etcd does not have.
    setting("quorate-config", |s, v| set_path(v, &mut s.extra_config)),
];

/// Looks up a flag by name. Ignores the prefix `experimental-`, which some flags had before etcd
/// 3.6.
pub fn find(name: &str) -> Option<&'static Flag> {
    let name = name.strip_prefix("experimental-").unwrap_or(name);
    FLAGS.iter().find(|flag| flag.name == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The documentation must name every flag that has an effect.
    #[test]
    fn the_documentation_lists_the_mapped_flags() {
        let text = include_str!("../../README.md");
        for flag in
            FLAGS.iter().filter(|flag| matches!(flag.effect, Effect::Set(_) | Effect::Rejected(_)))
        {
            assert!(
                text.contains(&format!("`{}`", flag.name)),
                "src/protocols/etcd/README.md does not name {}",
                flag.name
            );
        }
    }
}
