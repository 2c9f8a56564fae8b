//! Asks members at their peer ports for the cluster's id and its members. A node needs these to join.

use std::io;
use std::net::ToSocketAddrs;
use std::sync::Arc;
use std::time::Duration;

use quorate_base::{ClusterId, Membership, NodeId, host_of};
use quorate_drive::config::Config;
use quorate_drive::{self as drive, Whom};
use quorate_pipeline::peer::{Question, Roll, Secrets};
use rustls::ClientConfig;

/// The time limit for a member to answer.
const PATIENCE: Duration = Duration::from_secs(5);

pub type Answer = io::Result<(ClusterId, Membership)>;

/// Asks each of these addresses who belongs to the cluster. Asks all at once, so that one that hangs does not delay the others.
pub fn ask<'p>(
    config: &Config,
    tls: Option<&Arc<ClientConfig>>,
    places: impl Iterator<Item = &'p str>,
) -> Result<Vec<Answer>, String> {
    let secrets = drive::secrets(config).map_err(|why| why.to_string())?;
    let ask = |place: &str| {
        let (place, tls, secrets) = (place.to_owned(), tls.cloned(), secrets.clone());
        std::thread::spawn(move || ask_one(&place, tls.as_ref(), secrets.as_ref()))
    };
    let asked: Vec<_> = places.map(ask).collect();
    asked
        .into_iter()
        .map(|thread| thread.join().map_err(|_| "a request thread panicked".to_owned()))
        .collect()
}

fn ask_one(place: &str, tls: Option<&Arc<ClientConfig>>, secrets: Option<&Secrets>) -> Answer {
    let at = place.to_socket_addrs()?.min_by_key(std::net::SocketAddr::is_ipv6);
    let at = at.ok_or_else(|| io::Error::other("it has no address"))?;
    let whom = Whom { at, host: host_of(place), tls, secrets, node: NodeId(0), key: None };
    let answer = drive::ask(&whom, &Question::Members, PATIENCE)?;
    Roll::decode(&answer).map_err(io::Error::other)
}

/// The id of the cluster, asked of the other members.
pub fn cluster_of(config: &Config) -> Result<ClusterId, String> {
    let others = || config.members.iter().filter(|(id, _)| *id != config.node).map(|(_, at)| at.as_str());
    if config.tls.is_some() || others().next().is_none() {
        return Err(
            "cluster: a joining node needs the cluster's name; `quorate status --json` of a member shows it"
                .into(),
        );
    }
    let mut said = Vec::new();
    for (place, answer) in others().zip(ask(config, None, others())?) {
        match answer {
            Ok((cluster, _)) => return Ok(cluster),
            Err(why) => said.push(format!("{place}: {why}")),
        }
    }
    Err(format!("cluster: no member returned the cluster's name, so pass --cluster: {}", said.join("; ")))
}
