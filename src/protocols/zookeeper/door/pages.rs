//! The JSON pages that ZooKeeper's AdminServer serves at `/commands/NAME`, with the same keys.
//!
//! The data comes from `ServerStats`. The lists of sessions and watches must be requested before
//! their page is rendered (see `listings`).

use std::collections::BTreeMap;

use quorate_base::Permission;
use serde_json::{Map, Value, json};

use super::Config;
use super::listings::{Dump, SessionPaths, WatchCopy, sessions_by_path};
use super::stats::{Mode, ServerStats};
use super::words::{VERSION, monitor_values, round_mean};

/// Every command with its aliases and the permission that it requires. Pages that show znode paths
/// or session ids require `ReadAll`: paths are client data, and a session id is enough to take over
/// a session whose password is derived as in ZooKeeper.
pub const COMMANDS: [(&str, &[&str], Permission); 25] = [
    ("configuration", &["conf", "config"], Permission::View),
    ("connection_stat_reset", &["crst"], Permission::Operate),
    ("connections", &["cons"], Permission::ReadAll),
    ("dirs", &[], Permission::View),
    ("dump", &[], Permission::ReadAll),
    ("environment", &["env", "envi"], Permission::View),
    ("get_trace_mask", &["gtmk"], Permission::View),
    ("hash", &[], Permission::View),
    ("initial_configuration", &["icfg"], Permission::View),
    ("is_read_only", &["isro"], Permission::View),
    ("last_snapshot", &["lsnp"], Permission::View),
    ("leader", &["lead"], Permission::View),
    ("monitor", &["mntr"], Permission::View),
    ("observer_connection_stat_reset", &["orst"], Permission::Operate),
    ("observers", &["obsr"], Permission::View),
    ("ruok", &[], Permission::View),
    ("server_stats", &["srvr"], Permission::View),
    ("stat_reset", &["srst"], Permission::Operate),
    ("stats", &["stat"], Permission::View),
    ("system_properties", &["sysp"], Permission::View),
    ("voting_view", &[], Permission::View),
    ("watch_summary", &["wchs"], Permission::View),
    ("watches", &["wchc"], Permission::ReadAll),
    ("watches_by_path", &["wchp"], Permission::ReadAll),
    ("zabstate", &[], Permission::View),
];

/// An HTML page that links to all commands.
pub fn index_page() -> String {
    let format_link = |(name, ..): &(&str, &[&str], Permission)| {
        format!("<a href=\"/commands/{name}\">{name}</a>\n<br/>\n")
    };
    COMMANDS.iter().map(format_link).collect()
}

/// Looks up a command by name or alias. Returns its full name and required permission.
pub fn find_command(name: &str) -> Option<(&'static str, Permission)> {
    let lowercase_name = name.to_ascii_lowercase();
    let is_match = |(name, aliases, _): &&(&'static str, &[&str], Permission)| {
        *name == lowercase_name || aliases.contains(&lowercase_name.as_str())
    };
    COMMANDS.iter().find(is_match).map(|(name, _, permission)| (*name, *permission))
}

/// Whether `Listings::request` must be called before the page is rendered.
pub fn needs_listings(name: &str) -> bool {
    matches!(find_command(name), Some(("dump" | "watches" | "watches_by_path", _)))
}

/// Renders the page of a command, given its name or an alias.
pub fn render(name: &str, stats: &ServerStats, config: &Config, now_ms: u64) -> Value {
    let Some((command, _)) = find_command(name) else {
        return json!({ "command": name, "error": format!("Unknown command: {name}") });
    };
    let (body, error) = match page_body(command, stats, config, now_ms) {
        Ok(body) => (body, Value::Null),
        Err(reason) => (json!({}), reason.into()),
    };
    let Value::Object(mut body) = body else { unreachable!("pages are objects") };
    body.insert("command".into(), command.into());
    body.insert("error".into(), error);
    Value::Object(body)
}

fn take_watches(stats: &ServerStats) -> Result<WatchCopy, &'static str> {
    let watches = stats.listings.take_watches().ok_or(LISTING_TIMED_OUT)?;
    if watches.is_incomplete {
        return Err("the list of watches is too large; raise --memory");
    }
    Ok(watches)
}

fn page_body(
    command: &str,
    stats: &ServerStats,
    config: &Config,
    now_ms: u64,
) -> Result<Value, &'static str> {
    let tree_size_bytes = stats.tree.bytes.get();
    Ok(match command {
        "configuration" => configuration(config),
        "connection_stat_reset" => {
            stats.reset_conns();
            json!({})
        }
        "connections" => {
            json!({ "connections": connections(stats, true), "secure_connections": [] })
        }
        "dirs" => json!({ "datadir_size": tree_size_bytes, "logdir_size": tree_size_bytes }),
        "dump" => dump(stats).ok_or(LISTING_TIMED_OUT)?,
        "watches" => {
            let watches = take_watches(stats)?;
            json!({ "session_id_to_watched_paths": by_session(watches.sessions) })
        }
        "watches_by_path" => {
            let watches = take_watches(stats)?;
            json!({ "path_to_session_ids": sessions_by_path(watches.sessions) })
        }
        "environment" => json!({
            "zookeeper.version": VERSION,
            "os.name": std::env::consts::OS,
            "os.arch": std::env::consts::ARCH,
        }),
        "get_trace_mask" => json!({ "tracemask": 306 }),
        "hash" => json!({ "digests": [] }),
        "initial_configuration" => {
            let lines = config.conf_entries.iter().map(|(key, value)| format!("{key}={value}\n"));
            json!({ "initial_configuration": lines.collect::<String>() })
        }
        "is_read_only" => json!({ "read_only": false }),
        "leader" if stats.mode() == Mode::Standalone => return Err("server is not initialized"),
        "leader" => json!({
            "is_leader": stats.mode() == Mode::Leader,
            "leader_id": stats.ensemble.leader.get(),
        }),
        "monitor" => Value::Object(metrics(stats, now_ms)),
        "observers" => json!({ "synced_observers": 0, "observers": [] }),
        // Both pages are empty. The server keeps no observer statistics, so there is nothing to
        // reset.
        "ruok" | "observer_connection_stat_reset" => json!({}),
        "server_stats" => stats_page(stats, now_ms),
        "stat_reset" => {
            stats.reset();
            json!({})
        }
        "stats" => {
            let mut page = stats_page(stats, now_ms);
            page["connections"] = connections(stats, false);
            page["secure_connections"] = json!([]);
            page
        }
        "system_properties" => {
            json!({ "os.name": std::env::consts::OS, "os.arch": std::env::consts::ARCH })
        }
        "watch_summary" => json!({
            "num_connections": stats.sum(|edge| &edge.watching_conns),
            "num_paths": stats.sum(|edge| &edge.watched_paths),
            "num_total_watches": stats.sum(|edge| &edge.data_watches),
        }),
        "zabstate" => {
            let is_voter = matches!(stats.mode(), Mode::Leader | Mode::Follower);
            let state = if stats.mode() == Mode::Standalone { "" } else { "broadcast" };
            json!({ "voting": is_voter, "zabstate": state })
        }
        "voting_view" => return Err("not supported; read /zookeeper/config or /status"),
        "last_snapshot" => return Err("not supported; /status shows the current snapshot"),
        _ => return Err("not available as a page; use the four-letter word of this command"),
    })
}

const LISTING_TIMED_OUT: &str = "the server did not collect the list in time; try again";

/// Converts the paths to a JSON object whose keys are the session ids as signed decimal numbers, as
/// in ZooKeeper.
fn by_session(paths: SessionPaths) -> Map<String, Value> {
    paths
        .into_iter()
        .map(|(session, session_paths)| ((session as i64).to_string(), session_paths.into()))
        .collect()
}

/// The `dump` page. Only the leader knows the sessions' expiry times.
fn dump(stats: &ServerStats) -> Option<Value> {
    let Dump { expiries, ephemerals } = stats.listings.dump.take()?;
    let mut sessions_by_expiry: BTreeMap<u64, Vec<i64>> = BTreeMap::new();
    if matches!(stats.mode(), Mode::Leader | Mode::Standalone) {
        expiries.into_iter().for_each(|(session, expiry)| {
            sessions_by_expiry.entry(expiry).or_default().push(session as i64)
        });
    }
    Some(json!({
        "expiry_time_to_session_ids": sessions_by_expiry,
        "session_id_to_ephemeral_paths": by_session(ephemerals),
    }))
}

/// The values for the `monitor` page and the metrics.
pub fn metrics(stats: &ServerStats, now_ms: u64) -> Map<String, Value> {
    let tree = &stats.tree;
    // Add 1 to the number of znodes, because ZooKeeper counts the root twice.
    let tree = [tree.nodes.get() + 1, tree.ephemerals.get(), tree.bytes.get(), tree.sessions.get()];
    monitor_values(stats, tree, now_ms)
        .into_iter()
        .map(|(key, value)| (key.into(), value))
        .collect()
}

fn configuration(config: &Config) -> Value {
    const KEYS: [(&str, &str); 9] = [
        ("clientPort", "client_port"),
        ("dataDir", "data_dir"),
        ("dataLogDir", "data_log_dir"),
        ("tickTime", "tick_time"),
        ("maxClientCnxns", "max_client_cnxns"),
        ("minSessionTimeout", "min_session_timeout"),
        ("maxSessionTimeout", "max_session_timeout"),
        ("serverId", "server_id"),
        ("clientPortListenBacklog", "client_port_listen_backlog"),
    ];
    let mut settings = Map::new();
    for (key, name) in KEYS {
        if let Some((_, value)) = config.conf_entries.iter().find(|(entry_key, _)| entry_key == key)
        {
            let value = value.parse::<i64>().map_or_else(|_| json!(value), |number| json!(number));
            settings.insert(name.into(), value);
        }
    }
    Value::Object(settings)
}

fn connections(stats: &ServerStats, is_detailed: bool) -> Value {
    let wall_offset_ms = stats.wall_offset_ms.get();
    stats.conns().iter().map(|conn| conn.to_json(is_detailed, wall_offset_ms)).collect()
}

fn stats_page(stats: &ServerStats, now_ms: u64) -> Value {
    let (mean, max) = stats.latency_ms();
    let buffer_sizes =
        json!({ "last_buffer_size": -1, "min_buffer_size": -1, "max_buffer_size": -1 });
    json!({
        "version": VERSION,
        "read_only": false,
        "server_stats": {
            "packets_sent": stats.sum(|edge| &edge.packets_sent),
            "packets_received": stats.sum(|edge| &edge.packets_received),
            "fsync_threshold_exceed_count": 0,
            "client_response_stats": buffer_sizes,
            "provider_null": false,
            "data_dir_size": stats.tree.bytes.get(),
            "log_dir_size": stats.tree.bytes.get(),
            "last_processed_zxid": stats.tree.zxid.get(),
            "outstanding_requests": stats.sum(|edge| &edge.outstanding_requests),
            "server_state": stats.mode().name(),
            "avg_latency": round_mean(mean),
            "max_latency": max,
            "min_latency": 0,
            "num_alive_client_connections": stats.sum(|edge| &edge.connections),
            "uptime": now_ms.saturating_sub(stats.started_ms.get()),
            "auth_failed_count": stats.sum(|edge| &edge.auth_failures),
            "non_mtlsremote_conn_count": 0,
            "non_mtlslocal_conn_count": 0,
        },
        "client_response": buffer_sizes,
        "node_count": stats.tree.nodes.get() + 1,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks the pages' JSON keys against those of ZooKeeper 3.9.5, and the contents of the pages
    /// that list sessions and watches.
    #[test]
    fn pages_have_the_same_keys_as_in_zookeeper() {
        let stats = ServerStats::new(2);
        let render_page = |name: &str| render(name, &stats, &Config::default(), 5);
        let page_keys = |name: &str| {
            let page = render_page(name);
            let keys: Vec<&str> = page.as_object().unwrap().keys().map(String::as_str).collect();
            keys.join(" ")
        };
        assert_eq!(page_keys("ruok"), "command error");
        assert_eq!(page_keys("isro"), "command error read_only");
        assert_eq!(page_keys("cons"), "command connections error secure_connections");
        assert_eq!(page_keys("wchs"), "command error num_connections num_paths num_total_watches");
        assert_eq!(
            page_keys("srvr"),
            "client_response command error node_count read_only server_stats version"
        );
        assert_eq!(
            page_keys("STAT"),
            "client_response command connections error node_count read_only secure_connections \
             server_stats version"
        );
        let request = stats.listings.request();
        let dump = Dump { expiries: vec![(7, 40)], ephemerals: vec![(7, vec!["/e".into()])] };
        stats.listings.dump.fill(request, || dump);
        let fill_watches = |request| {
            let watches =
                [vec![(9, vec!["/a".into()])], vec![(u64::MAX, vec!["/a".into(), "/b".into()])]];
            for (slot, sessions) in stats.listings.watches.iter().zip(watches) {
                assert!(!stats.listings.are_ready(request));
                slot.fill(request, || WatchCopy { sessions, ..WatchCopy::default() });
            }
        };
        fill_watches(request);
        assert!(stats.listings.are_ready(request));
        let dump = render_page("dump");
        assert_eq!(dump["expiry_time_to_session_ids"], json!({ "40": [7] }));
        assert_eq!(dump["session_id_to_ephemeral_paths"], json!({ "7": ["/e"] }));
        assert_eq!(
            render_page("wchc")["session_id_to_watched_paths"],
            json!({ "9": ["/a"], "-1": ["/a", "/b"] })
        );
        assert_eq!(
            render_page("wchc")["error"],
            LISTING_TIMED_OUT,
            "a list can be taken only once"
        );
        fill_watches(stats.listings.request());
        assert_eq!(
            render_page("watches_by_path")["path_to_session_ids"],
            json!({ "/a": [9, -1], "/b": [-1] })
        );
        assert_eq!(render_page("nosuch")["error"], "Unknown command: nosuch");
        assert_eq!(render_page("lead")["error"], "server is not initialized");
        assert_eq!(render_page("mntr")["server_state"], "standalone");
        for (name, aliases, _) in COMMANDS {
            aliases
                .iter()
                .chain([&name])
                .for_each(|alias| assert_eq!(render_page(alias)["command"], name));
            assert!(index_page().contains(&format!("/commands/{name}\"")));
        }
    }
}
