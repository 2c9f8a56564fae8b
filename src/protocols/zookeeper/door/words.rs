//! The four-letter words, in ZooKeeper's formats. A connection that starts with such a word
//! receives a text and is then closed.
//!
//! Counters and lists cover the whole node. `wchs` counts a path once for each edge that watches
//! it.

use std::fmt::Write;

use quorate_api::{Exhausted, Meter, Rate};
use serde_json::Value;

use super::Zk;
use super::listings::{SessionPaths, sessions_by_path};
use super::stats::{Mode, ServerStats};

/// The version that the door reports: the ZooKeeper release that it imitates, followed by quorate's
/// version. Some tools require the build date at the end.
pub const VERSION: &str =
    concat!("3.9.5-quorate-", env!("CARGO_PKG_VERSION"), ", built on 2026-02-11 20:15 UTC");

/// The response of a node that has no leader.
const NOT_SERVING: &str = "This ZooKeeper instance is not currently serving requests\n";

macro_rules! words {
    ($($word:ident $name:literal),* $(,)?) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Word {
            $($word,)*
        }

        impl Word {
            pub fn parse(bytes: &[u8; 4]) -> Option<Word> {
                $(if bytes == $name.as_bytes() {
                    return Some(Word::$word);
                })*
                None
            }

            pub fn name(self) -> &'static str {
                match self {
                    $(Word::$word => $name,)*
                }
            }
        }
    };
}

words! {
    Ruok "ruok", Srvr "srvr", Stat "stat", Mntr "mntr", Conf "conf", Cons "cons",
    Crst "crst", Srst "srst", Dump "dump", Envi "envi", Wchs "wchs", Wchc "wchc",
    Wchp "wchp", Isro "isro", Dirs "dirs", Hash "hash", Gtmk "gtmk", Stmk "stmk",
}

/// The response to a word, or `None` if it needs data from the realm or from other edges.
pub fn immediate_response(word: Word, door: &Zk, is_serving: bool) -> Option<String> {
    let mut text = String::new();
    match word {
        Word::Ruok => text += "imok",
        Word::Isro => text += if is_serving { "rw" } else { "null" },
        Word::Gtmk => text += "306",
        Word::Stmk => {}
        _ if !is_serving => text += NOT_SERVING,
        Word::Conf => {
            for (key, value) in &door.config.conf_entries {
                let _ = writeln!(text, "{key}={value}");
            }
        }
        Word::Cons => write_connections(&door.stats, true, &mut text),
        Word::Crst => {
            door.stats.reset_conns();
            text += "Connection stats reset.\n";
        }
        Word::Srst => {
            door.stats.reset();
            text += "Server stats reset.\n";
        }
        Word::Envi => {
            let _ = writeln!(text, "Environment:\nzookeeper.version={VERSION}");
            let _ = writeln!(
                text,
                "os.name={}\nos.arch={}",
                std::env::consts::OS,
                std::env::consts::ARCH
            );
        }
        Word::Wchs => {
            let stats = &door.stats;
            let connection_count = stats.sum(|edge| &edge.watching_conns);
            let path_count = stats.sum(|edge| &edge.watched_paths);
            let _ = writeln!(text, "{connection_count} connections watching {path_count} paths");
            let _ = writeln!(text, "Total watches:{}", stats.sum(|edge| &edge.data_watches));
        }
        Word::Hash => {}
        _ => return None,
    }
    Some(text)
}

/// The response to `wchc` or `wchp`.
pub fn list_watches(word: Word, watches: SessionPaths, meter: &Meter) -> Result<String, Exhausted> {
    /// A line with a session id, and the white space of a line with a path.
    const OVERHEAD_BYTES: usize = 24;
    for path in watches.iter().flat_map(|(_, paths)| paths) {
        meter.try_charge(Rate::RECORD.cost(2) + Rate::PARSE.cost(path.len()))?;
        meter.reserve(path.len() + OVERHEAD_BYTES)?;
    }

    let mut text = String::new();
    if word == Word::Wchc {
        for (session, paths) in watches {
            let _ = writeln!(text, "0x{session:x}");
            paths.iter().for_each(|path| _ = writeln!(text, "\t{path}"));
        }
    } else {
        for (path, sessions) in sessions_by_path(watches) {
            let _ = writeln!(text, "{path}");
            sessions.iter().for_each(|session| _ = writeln!(text, "\t0x{session:x}"));
        }
    }
    Ok(text + "\n")
}

/// Writes the response to a word that needed data from the realm.
pub fn write_response(word: Word, door: &Zk, zxid: u64, body: &[u8], out: &mut Vec<u8>) {
    let read_stat = |index: usize| {
        body.get(index * 8..index * 8 + 8)
            .map_or(0, |b| u64::from_be_bytes(b.try_into().expect("eight bytes")))
    };
    // Add 1 to the number of znodes, because ZooKeeper counts the root twice.
    let node_count = read_stat(0) + 1;
    let ephemeral_count = read_stat(1);
    let tree_size_bytes = read_stat(2);
    let session_count = read_stat(3);

    let mut text = String::new();
    match word {
        Word::Srvr | Word::Stat => {
            let _ = writeln!(text, "Zookeeper version: {VERSION}");
            if word == Word::Stat {
                text += "Clients:\n";
                write_connections(&door.stats, false, &mut text);
            }
            write_server_stats(&door.stats, zxid, node_count, &mut text);
        }
        Word::Mntr => {
            for (key, value) in monitor_values(
                &door.stats,
                [node_count, ephemeral_count, tree_size_bytes, session_count],
                door.now.as_millis(),
            ) {
                let _ = match value.as_str() {
                    Some(word) => writeln!(text, "zk_{key}\t{word}"),
                    None => writeln!(text, "zk_{key}\t{value}"),
                };
            }
        }
        Word::Dirs => {
            _ = writeln!(text, "datadir_size: {tree_size_bytes}\nlogdir_size: {tree_size_bytes}")
        }
        Word::Dump => {
            out.extend_from_slice(body);
            let conns = door.stats.conns();
            let _ = writeln!(text, "Connections dump:\nConnections Sets (1)/({}):", conns.len());
            for conn in conns {
                let _ = writeln!(
                    text,
                    "\tip: /{} sessionId: 0x{:x}",
                    conn.remote_addr,
                    conn.session.get()
                );
            }
        }
        _ => unreachable!("the other words need no query"),
    }

    out.extend_from_slice(text.as_bytes());
}

fn write_connections(stats: &ServerStats, is_detailed: bool, text: &mut String) {
    let wall_offset_ms = stats.wall_offset_ms.get();
    stats.conns().iter().for_each(|conn| conn.write_line(is_detailed, wall_offset_ms, text));
    text.push('\n');
}

fn write_server_stats(stats: &ServerStats, zxid: u64, node_count: u64, text: &mut String) {
    let (mean, max) = stats.latency_ms();
    let _ = writeln!(text, "Latency min/avg/max: 0/{}/{max}", round_mean(mean));
    let _ = writeln!(text, "Received: {}", stats.sum(|edge| &edge.packets_received));
    let _ = writeln!(text, "Sent: {}", stats.sum(|edge| &edge.packets_sent));
    let _ = writeln!(text, "Connections: {}", stats.sum(|edge| &edge.connections));
    let _ = writeln!(text, "Outstanding: {}", stats.sum(|edge| &edge.outstanding_requests));
    let _ = writeln!(text, "Zxid: 0x{zxid:x}");
    let _ = writeln!(text, "Mode: {}", stats.mode().name());
    let _ = writeln!(text, "Node count: {node_count}");
    if stats.mode() == Mode::Leader {
        text.push_str("Proposal sizes last/min/max: -1/-1/-1\n");
    }
}

/// Rounds a mean to four decimal places, as ZooKeeper does.
pub fn round_mean(mean: f64) -> Value {
    serde_json::json!((mean * 10_000.0).round() / 10_000.0)
}

/// The values for the four-letter word `mntr`, with ZooKeeper's names and mostly in its order.
/// `tree_stats` holds the number of znodes, the number of ephemeral znodes, the size of the tree in
/// bytes and the number of sessions.
pub fn monitor_values(
    stats: &ServerStats,
    tree_stats: [u64; 4],
    now_ms: u64,
) -> Vec<(&'static str, Value)> {
    let [node_count, ephemeral_count, tree_size_bytes, session_count] = tree_stats;
    let (mean, max) = stats.latency_ms();
    let mut values: Vec<(&'static str, Value)> =
        vec![("version", VERSION.into()), ("server_state", stats.mode().name().into())];

    let counters = [
        ("ephemerals_count", ephemeral_count),
        ("num_alive_connections", stats.sum(|edge| &edge.connections)),
        ("outstanding_requests", stats.sum(|edge| &edge.outstanding_requests)),
        ("znode_count", node_count),
        ("global_sessions", session_count),
        ("local_sessions", stats.local_sessions.len() as u64),
        ("packets_sent", stats.sum(|edge| &edge.packets_sent)),
        ("packets_received", stats.sum(|edge| &edge.packets_received)),
        ("watch_count", stats.sum(|edge| &edge.watches)),
        ("auth_failed_count", stats.sum(|edge| &edge.auth_failures)),
        ("min_latency", 0),
        ("max_latency", max),
        ("approximate_data_size", tree_size_bytes),
        ("uptime", now_ms.saturating_sub(stats.started_ms.get())),
        ("connection_rejected", stats.sum(|edge| &edge.rejected_connections)),
    ];
    values.extend(counters.map(|(key, value)| (key, value.into())));
    values.insert(4, ("avg_latency", round_mean(mean)));

    if stats.ensemble.voters.get() > 1 {
        values.push(("quorum_size", stats.ensemble.voters.get().into()));
    }
    if stats.mode() == Mode::Leader {
        let follower_count = stats.ensemble.followers.get();
        let leading_since_ms = stats.ensemble.leading_since_ms.get();
        values.extend([
            ("learners", follower_count.into()),
            ("synced_followers", follower_count.into()),
            ("synced_observers", 0.into()),
            ("pending_syncs", 0.into()),
            ("leader_uptime", now_ms.saturating_sub(leading_since_ms).into()),
        ]);
    }
    values
}
