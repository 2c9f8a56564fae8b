//! The node-wide part of the etcd door: its settings and the state that its lanes share.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::{Arc, Mutex};

use quorate_base::keys::{BadConfig, Listen, Size, bad, per_address};
use quorate_base::{Origin, keys};
use quorate_door::{Addresses, Counted, Host, NodeKeys, Places, Seen, Worker};
use quorate_realms::kv::activity::Activity;
use quorate_realms::kv::ops::{Allowance, Keep};

use crate::config::{CALLS, Config};
use crate::jwt::{Jwt, Options as TokenOptions};
use crate::metrics::{self, Counts};
use crate::passwords::Passwords;
use crate::state::lane::Etcd;

/// How much history is kept: `budget`, `all`, a time such as 10h, 30m or 5s, or a number of revisions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Deserialize)]
#[serde(try_from = "String")]
pub struct History(pub Keep);

impl FromStr for History {
    type Err = String;

    fn from_str(text: &str) -> Result<History, String> {
        let digits = text.trim_end_matches(|c: char| !c.is_ascii_digit());
        let unit = match &text[digits.len()..] {
            "h" => Some(3_600_000_000_000),
            "m" => Some(60_000_000_000),
            "s" => Some(1_000_000_000),
            _ => None,
        };
        let number = digits.parse::<u64>().ok().filter(|number| *number > 0);
        let keep = match (text, number, unit) {
            ("budget", ..) => Some(Keep::Budget),
            ("all", ..) => Some(Keep::All),
            (_, Some(number), Some(unit)) => number.checked_mul(unit).map(Keep::Span),
            (_, Some(number), None) if digits == text => Some(Keep::Revisions(number)),
            _ => None,
        };
        let why = || {
            format!(
                "{text:?} is invalid; use a time such as 10h, 30m or 5s, a number of revisions, all or budget"
            )
        };
        keep.map(History).ok_or_else(why)
    }
}

impl TryFrom<String> for History {
    type Error = String;

    fn try_from(text: String) -> Result<History, String> {
        text.parse()
    }
}

keys! {
    /// The settings of the etcd door.
    pub struct Args {
        /// The address to listen on for etcd clients, or off [default: off; 127.0.0.1:2379 and up in `quorate dev`]
        pub etcd: Listen,
        /// The maximum size of all versions of all keys, such as 2G, or 0 for no limit. A write that would exceed it fails and
        /// raises the NOSPACE alarm. This flag and --etcd-keep apply to the whole cluster: the last node started with either one
        /// sets both [default: 0]
        pub etcd_quota: Size,
        /// How much history of the keys is kept before the leader compacts it: a time such as 10h, 30m or 5s, a number of
        /// revisions, `all`, or `budget`, which is half a gigabyte [default: all with a quota, else budget]
        pub etcd_keep: History,
        /// The maximum number of etcd connections from one address, or 0 for no limit [default: 1000, no limit on loopback]
        pub etcd_per_address: u32,
        /// The kind of token that etcd clients receive at login: `simple`, or
        /// `jwt,sign-method=RS256,pub-key=FILE,priv-key=FILE,ttl=5m` [default: simple]
        pub etcd_auth_token: String,
    }
}

impl Args {
    /// Returns `None` to keep the cluster's current settings. A quota disables automatic compaction by default.
    fn allowance(&self) -> Option<Allowance> {
        let quota = self.etcd_quota.map_or(0, |Size(bytes)| bytes);
        let usual = if quota > 0 { Keep::All } else { Keep::Budget };
        let keep = self.etcd_keep.map_or(usual, |History(keep)| keep);
        (self.etcd_quota.is_some() || self.etcd_keep.is_some()).then_some(Allowance {
            quota,
            keep,
            member: 0,
        })
    }
}

/// Loads the JWT keys.
fn jwt(options: &TokenOptions, host: &Host) -> Result<Jwt, String> {
    let read = |file: &Option<PathBuf>| file.as_deref().map(host.read).transpose();
    let (public, private) = (read(&options.public)?, read(&options.private)?);
    Jwt::new(options, public.as_deref(), private.as_deref(), host.wall_ms)
}

pub struct Server {
    config: Arc<Config>,
    addresses: Arc<Addresses>,
    passwords: Arc<Passwords>,
    /// The counters of each lane.
    counts: Mutex<Vec<Arc<Counts>>>,
    /// The realm's counts, and the revision of its users.
    activity: Arc<Mutex<(Activity, u64)>>,
}

impl quorate_door::Server for Server {
    type Args = Args;
    type Config = Config;
    type Door = Etcd;

    fn check(args: &Args, node: &NodeKeys<'_>) -> Result<(Places, Config), BadConfig> {
        let at = args.etcd.and_then(Listen::at);
        let url = at.map(|at| {
            // Clients cannot dial a wildcard address, so advertise the IP of the peer address.
            let ip = node.peer.filter(|_| at.ip().is_unspecified()).map_or(at.ip(), |peer| peer.ip());
            let scheme = if node.in_tls { "https" } else { "http" };
            format!("{scheme}://{}", SocketAddr::from((ip, at.port())))
        });
        let tokens = args.etcd_auth_token.as_deref().map_or(Ok(None), TokenOptions::parse);
        let config = Config {
            url,
            peers_in_tls: node.in_tls,
            per_address_max: args.etcd_per_address.or(at.map(per_address)).unwrap_or(0),
            allowance: args.allowance(),
            tokens: tokens.map_err(|why| bad("etcd-auth-token", why))?,
            ..Config::default()
        };
        Ok((at.map(|at| (CALLS, at)).into_iter().collect(), config))
    }

    fn open(config: &Config, host: &Host) -> Result<Server, BadConfig> {
        let mut config =
            Config { exchange: host.exchange.clone(), forwarded: host.forwarded.clone(), ..config.clone() };
        let jwt = config.tokens.as_ref().map(|options| jwt(options, host)).transpose();
        config.jwt = jwt.map_err(|why| bad("etcd-auth-token", why))?.map(Arc::new);
        config
            .secret
            .as_chunks_mut::<8>()
            .0
            .iter_mut()
            .for_each(|word| *word = (host.random)().to_le_bytes());
        let passwords = Passwords::new(config.password_cost, host.lanes);
        let (addresses, counts, activity) = Default::default();
        Ok(Server { config: Arc::new(config), addresses, passwords: Arc::new(passwords), counts, activity })
    }

    fn lane(&self, origin: Origin) -> Etcd {
        let (config, addresses) = (self.config.clone(), self.addresses.clone());
        let door = Etcd::new(origin.lane(), config, addresses, self.passwords.clone());
        self.counts.lock().expect("the lock is not poisoned").push(door.counts());
        door
    }

    fn see(&self, seen: &Seen<'_>) {
        if self.config.url.is_some() {
            let kv = seen.machine.kv();
            *self.activity.lock().expect("the lock is not poisoned") = (*kv.activity(), kv.auth_revision());
        }
        if let Some(exchange) = &self.config.exchange {
            exchange.see(seen);
        }
    }

    /// Adds the node's metrics to etcd's metrics page, under the names that etcd's dashboards expect.
    fn count(&self, node: &Arc<Counted>) {
        let _ = self.config.counted.set(node.clone());
        let (node, lanes) = (node.clone(), self.counts.lock().expect("the lock is not poisoned").clone());
        let activity = self.activity.clone();
        self.passwords.show(Box::new(move |text, scrape| {
            let (activity, auth_revision) = *activity.lock().expect("the lock is not poisoned");
            metrics::write_activity(text, &activity, auth_revision);
            (node.process)(text);
            metrics::write(text, &lanes);
            metrics::write_node(text, &node, scrape);
        }));
    }

    /// The thread that hashes passwords.
    fn worker(&self) -> Option<Worker> {
        let passwords = self.passwords.clone();
        Some(Worker { name: "passwords", work: Box::new(move || passwords.work()) })
    }
}
