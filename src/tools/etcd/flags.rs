//! The table of etcd's flags: what each sets here, or why it has no effect. `ETCD_` variables and the configuration file use the
//! same names.

use quorate_base::span;

use crate::tools::etcd::settings::Settings;
use crate::tools::etcd::urls;

/// The syntax of a flag's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValueKind {
    Text,
    /// The value may be left out.
    Bool,
    /// For example `5m`; in the file a number of nanoseconds.
    Span,
}

pub enum Effect {
    Sets(fn(&mut Settings, &str) -> Result<(), String>),
    /// It tunes something that this server manages by itself.
    Nothing,
    /// Not supported; the text says what there is instead.
    Lacks(&'static str),
    /// To ignore it would be unsafe, or would found a different cluster. The text says what to do instead.
    Refused(&'static str),
}

pub struct Flag {
    pub name: &'static str,
    pub takes: ValueKind,
    /// The value with the same effect as leaving out the flag.
    pub usual: &'static str,
    pub effect: Effect,
}

const fn sets(name: &'static str, set: fn(&mut Settings, &str) -> Result<(), String>) -> Flag {
    Flag { name, takes: ValueKind::Text, usual: "", effect: Effect::Sets(set) }
}

const fn switches(name: &'static str, set: fn(&mut Settings, &str) -> Result<(), String>) -> Flag {
    Flag { name, takes: ValueKind::Bool, usual: "false", effect: Effect::Sets(set) }
}

const fn idle(name: &'static str) -> Flag {
    Flag { name, takes: ValueKind::Text, usual: "", effect: Effect::Nothing }
}

const fn idle_switch(name: &'static str) -> Flag {
    Flag { name, takes: ValueKind::Bool, usual: "false", effect: Effect::Nothing }
}

const fn lacks(name: &'static str, usual: &'static str, instead: &'static str) -> Flag {
    Flag { name, takes: ValueKind::Text, usual, effect: Effect::Lacks(instead) }
}

const fn refused(name: &'static str, usual: &'static str, instead: &'static str) -> Flag {
    Flag { name, takes: ValueKind::Text, usual, effect: Effect::Refused(instead) }
}

const fn refused_switch(name: &'static str, instead: &'static str) -> Flag {
    Flag { name, takes: ValueKind::Bool, usual: "false", effect: Effect::Refused(instead) }
}

const DISCOVERY: &str = "there is no discovery; name the members in --initial-cluster";
/// In the order of etcd's help.
pub const FLAGS: &[Flag] = &[
    sets("name", |s, v| s.text(v, |s| &mut s.name)),
    sets("data-dir", |s, v| s.path(v, |s| &mut s.data)),
    lacks("wal-dir", "", "the log and snapshots are both stored in --data-dir"),
    idle("snapshot-count"),
    sets("heartbeat-interval", |s, v| s.number(v, |s| &mut s.keys.heartbeat_ms)),
    sets("election-timeout", |s, v| s.number(v, |s| &mut s.keys.patience_ms)),
    idle_switch("initial-election-tick-advance"),
    sets("listen-peer-urls", |s, v| urls::set(v, &mut s.listen_peers)),
    sets("listen-client-urls", |s, v| urls::set(v, &mut s.listen_clients)),
    sets("listen-client-http-urls", |s, v| urls::set(v, &mut s.listen_http)),
    idle("max-snapshots"),
    idle("max-wals"),
    idle_switch("memory-mlock"),
    sets("quota-backend-bytes", |s, v| {
        let bytes: i64 = v.parse().map_err(|_| "is not a number of bytes".to_owned())?;
        // 0 selects the default, and negative values no limit.
        s.quota = if bytes == 0 { s.quota } else { bytes.max(0) as u64 };
        Ok(())
    }),
    idle("backend-bbolt-freelist-type"),
    idle("backend-batch-interval"),
    idle("backend-batch-limit"),
    lacks("max-txn-ops", "128", "a transaction may have 128 operations"),
    lacks("max-request-bytes", "1572864", "a request may have 1.5 MiB"),
    sets("max-concurrent-streams", |s, v| s.number(v, |s| &mut s.streams_max)),
    idle("grpc-keepalive-min-time"),
    idle("grpc-keepalive-interval"),
    idle("grpc-keepalive-timeout"),
    idle_switch("socket-reuse-port"),
    idle_switch("socket-reuse-address"),
    idle_switch("enable-grpc-gateway"),
    idle("raft-read-timeout"),
    idle("raft-write-timeout"),
    Flag { usual: "InitialCorruptCheck=true", ..idle("feature-gates") },
    // Clustering.
    sets("initial-advertise-peer-urls", |s, v| urls::set(v, &mut s.advertise_peers)),
    sets("initial-cluster", |s, v| s.some(v, |s| &mut s.cluster)),
    sets("initial-cluster-state", |s, v| {
        s.joins = match v {
            "new" => false,
            "existing" => true,
            _ => return Err("is neither new nor existing".into()),
        };
        Ok(())
    }),
    sets("initial-cluster-token", |s, v| s.text(v, |s| &mut s.token)),
    sets("advertise-client-urls", |s, v| urls::set(v, &mut s.advertise_clients)),
    refused("discovery", "", DISCOVERY),
    refused("discovery-token", "", DISCOVERY),
    refused("discovery-endpoints", "", DISCOVERY),
    refused("discovery-srv", "", DISCOVERY),
    refused("discovery-srv-name", "", DISCOVERY),
    idle("discovery-fallback"),
    idle("discovery-proxy"),
    idle("discovery-dial-timeout"),
    idle("discovery-request-timeout"),
    idle("discovery-keepalive-time"),
    idle("discovery-keepalive-timeout"),
    idle_switch("discovery-insecure-transport"),
    idle_switch("discovery-insecure-skip-tls-verify"),
    idle("discovery-cert"),
    idle("discovery-key"),
    idle("discovery-cacert"),
    idle("discovery-user"),
    idle("discovery-password"),
    switches("strict-reconfig-check", |s, v| s.switch(v, |s| &mut s.is_reconfig_strict)),
    idle_switch("pre-vote"),
    sets("auto-compaction-retention", |s, v| s.text(v, |s| &mut s.retention)),
    sets("auto-compaction-mode", |s, v| {
        s.keeps_revisions = match v {
            "periodic" => false,
            "revision" => true,
            _ => return Err("is neither periodic nor revision".into()),
        };
        Ok(())
    }),
    idle("v2-deprecation"),
    // Security.
    sets("cert-file", |s, v| s.path(v, |s| &mut s.clients.cert)),
    sets("key-file", |s, v| s.path(v, |s| &mut s.clients.key)),
    switches("client-cert-auth", |s, v| s.switch(v, |s| &mut s.clients.demands)),
    lacks("client-cert-file", "", "the node makes no client connections"),
    lacks("client-key-file", "", "the node makes no client connections"),
    sets("client-crl-file", |s, v| s.path(v, |s| &mut s.clients.crl)),
    sets("client-cert-allowed-hostname", |s, v| s.list(v, |s| &mut s.clients.hosts)),
    // Only in the configuration file.
    sets("client-cert-allowed-cn", |s, v| s.list(v, |s| &mut s.clients.names)),
    sets("trusted-ca-file", |s, v| s.path(v, |s| &mut s.clients.ca)),
    switches("auto-tls", |s, v| s.switch(v, |s| &mut s.clients.is_made)),
    sets("peer-cert-file", |s, v| s.path(v, |s| &mut s.peers.cert)),
    sets("peer-key-file", |s, v| s.path(v, |s| &mut s.peers.key)),
    switches("peer-client-cert-auth", |s, v| s.switch(v, |s| &mut s.peers.demands)),
    lacks("peer-client-cert-file", "", "peers are dialled with --peer-cert-file"),
    lacks("peer-client-key-file", "", "peers are dialled with --peer-cert-file"),
    sets("peer-trusted-ca-file", |s, v| s.path(v, |s| &mut s.peers.ca)),
    sets("peer-cert-allowed-cn", |s, v| s.list(v, |s| &mut s.peers.names)),
    sets("peer-cert-allowed-hostname", |s, v| s.list(v, |s| &mut s.peers.hosts)),
    switches("peer-auto-tls", |s, v| s.switch(v, |s| &mut s.peers.is_made)),
    sets("self-signed-cert-validity", |s, v| {
        s.years = v.parse().ok().filter(|years| *years > 0).ok_or("is not a number of years")?;
        Ok(())
    }),
    sets("peer-crl-file", |s, v| s.path(v, |s| &mut s.peers.crl)),
    idle("cipher-suites"),
    sets("cors", |s, v| s.list(v, |s| &mut s.origins)),
    sets("host-whitelist", |s, v| s.list(v, |s| &mut s.hosts)),
    sets("tls-min-version", |s, v| {
        s.is_strict = match v {
            "TLS1.2" => false,
            "TLS1.3" => true,
            _ => return Err("is neither TLS1.2 nor TLS1.3".into()),
        };
        Ok(())
    }),
    idle("tls-max-version"),
    // Authentication.
    sets("auth-token", |s, v| s.some(v, |s| &mut s.keys.doors.etcd.etcd_auth_token)),
    lacks("bcrypt-cost", "10", "it is 10"),
    sets("auth-token-ttl", |s, v| s.number(v, |s| &mut s.token_ttl_s)),
    // Monitoring and logs.
    idle_switch("enable-pprof"),
    idle("metrics"),
    sets("listen-metrics-urls", |s, v| urls::set(v, &mut s.listen_metrics)),
    idle("logger"),
    lacks("log-outputs", "default", "the log goes to standard error"),
    sets("log-level", |s, v| {
        s.keys.log = match v {
            "debug" | "info" | "warn" | "error" => Some(v.to_owned()),
            "panic" | "fatal" => Some("error".to_owned()),
            _ => return Err("is none of debug, info, warn, error, panic and fatal".into()),
        };
        Ok(())
    }),
    idle("log-format"),
    idle_switch("enable-log-rotation"),
    idle("log-rotation-config-json"),
    idle("warning-unary-request-duration"),
    idle_switch("enable-distributed-tracing"),
    idle("distributed-tracing-address"),
    idle("distributed-tracing-service-name"),
    idle("distributed-tracing-instance-id"),
    idle("distributed-tracing-sampling-rate"),
    // Features.
    idle("corrupt-check-time"),
    // The members always compare their digests after a start.
    switches("initial-corrupt-check", |_, _| Ok(())),
    idle_switch("compact-hash-check-enabled"),
    idle("compact-hash-check-time"),
    idle("compaction-batch-limit"),
    idle("compaction-sleep-interval"),
    idle_switch("peer-skip-client-san-verification"),
    Flag {
        name: "watch-progress-notify-interval",
        takes: ValueKind::Span,
        usual: "",
        effect: Effect::Sets(|s, v| {
            s.progress = Some(span(v)?);
            Ok(())
        }),
    },
    idle("warning-apply-duration"),
    idle("bootstrap-defrag-threshold-megabytes"),
    idle("max-learners"),
    idle("downgrade-check-time"),
    idle("snapshot-catchup-entries"),
    idle_switch("enable-lease-checkpoint"),
    idle_switch("enable-lease-checkpoint-persist"),
    idle_switch("txn-mode-write-with-shared-buffer"),
    idle_switch("stop-grpc-service-on-defrag"),
    switches("enable-v2", |s, v| s.switch(v, |s| &mut s.has_v2)),
    switches("force-new-cluster", |s, v| s.switch(v, |s| &mut s.forces)),
    refused_switch("unsafe-no-fsync", "a loss of power would lose acknowledged writes; leave it out"),
    // Additional to etcd's.
    sets("quorate-config", |s, v| s.path(v, |s| &mut s.more)),
];

/// In releases before 3.6 some names begin with `experimental-`.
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
        let text = include_str!("../../doors/etcd/README.md");
        for flag in FLAGS.iter().filter(|flag| matches!(flag.effect, Effect::Sets(_) | Effect::Refused(_))) {
            assert!(
                text.contains(&format!("`{}`", flag.name)),
                "src/doors/etcd/README.md does not name {}",
                flag.name
            );
        }
    }
}
