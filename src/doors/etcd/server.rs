//! The etcd door of a whole node: its keys, what bounds the keys that it shares with the native door, and what its lanes
//! share.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::{Arc, Mutex};

use quorate_base::Origin;
use quorate_base::keys;
use quorate_base::keys::{BadConfig, Listen, Size, bad, per_address};
use quorate_door::{Addresses, Counted, Host, NodeKeys, Places, Worker};
use quorate_realms::kv::ops::{Allowance, Keep};

use super::metrics::{self, Counts};
use super::{CALLS, Config, Etcd, Jwt, Passwords, TokenOptions};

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
            format!("{text:?} is no time such as 10h, 30m or 5s, no number of revisions, nor all or budget")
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
    /// What an operator says to the etcd door.
    pub struct Args {
        /// Where etcd's clients are listened for, or off [default: off; 127.0.0.1:2379 and up in `quorate dev`]
        pub etcd: Listen,
        /// Bytes that all versions of all keys may have, such as 2G, 0 for any number: who would exceed it is refused, and the
        /// alarm NOSPACE raised. This and --etcd-keep hold for the whole cluster, as the last node that was started with either
        /// has them [default: 0]
        pub etcd_quota: Size,
        /// How much history of the keys is kept before the leader compacts it: a time such as 10h, 30m or 5s, a number of
        /// revisions, `all`, or `budget`, which is half a gigabyte [default: all with a quota, else budget]
        pub etcd_keep: History,
        /// Connections of etcd's clients from one address, 0 for any number [default: 1000, or any number on loopback]
        pub etcd_per_address: u32,
        /// What etcd's clients get for their password: `simple` tokens, or `jwt,sign-method=RS256,pub-key=FILE,priv-key=FILE,ttl=5m`
        /// [default: simple]
        pub etcd_auth_token: String,
    }
}

impl Args {
    /// `None`: it stays as the cluster has it. With a quota nothing is compacted that nobody wants compacted.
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

/// What signs and reads tokens, if not the cluster itself.
fn jwt(options: &TokenOptions, host: &Host) -> Result<Jwt, String> {
    let read = |file: &Option<PathBuf>| file.as_deref().map(host.read).transpose();
    let (public, private) = (read(&options.public)?, read(&options.private)?);
    Jwt::new(options, public.as_deref(), private.as_deref(), host.wall_ms)
}

pub struct Server {
    config: Arc<Config>,
    addresses: Arc<Addresses>,
    passwords: Arc<Passwords>,
    /// Of each lane.
    counts: Mutex<Vec<Arc<Counts>>>,
}

impl quorate_door::Server for Server {
    type Args = Args;
    type Config = Config;
    type Door = Etcd;

    fn check(args: &Args, node: &NodeKeys<'_>) -> Result<(Places, Config), BadConfig> {
        let at = args.etcd.and_then(Listen::at);
        let url = at.map(|at| {
            // Nobody can dial "any address": the one that peers are told is this host's.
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
        let mut config = config.clone();
        let jwt = config.tokens.as_ref().map(|options| jwt(options, host)).transpose();
        config.jwt = jwt.map_err(|why| bad("etcd-auth-token", why))?.map(Arc::new);
        config
            .secret
            .as_chunks_mut::<8>()
            .0
            .iter_mut()
            .for_each(|word| *word = (host.random)().to_le_bytes());
        let passwords = Passwords::new(config.password_cost, host.lanes);
        let (addresses, counts) = Default::default();
        Ok(Server { config: Arc::new(config), addresses, passwords: Arc::new(passwords), counts })
    }

    fn lane(&self, origin: Origin) -> Etcd {
        let (config, addresses) = (self.config.clone(), self.addresses.clone());
        let door = Etcd::new(origin.lane(), config, addresses, self.passwords.clone());
        self.counts.lock().expect("nobody panics with it").push(door.counts());
        door
    }

    /// The house's numbers stand in etcd's own page of metrics, by the names that its dashboards and alerts look for.
    fn count(&self, house: &Arc<Counted>) {
        let (house, lanes) = (house.clone(), self.counts.lock().expect("nobody panics with it").clone());
        self.passwords.show(Box::new(move |text| {
            (house.process)(text);
            metrics::write(text, &lanes);
            metrics::write_house(text, &house);
        }));
    }

    /// Hashes passwords, which takes long on purpose.
    fn worker(&self) -> Option<Worker> {
        let passwords = self.passwords.clone();
        Some(Worker { name: "passwords", work: Box::new(move || passwords.work()) })
    }
}
