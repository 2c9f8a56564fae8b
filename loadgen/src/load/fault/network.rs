//! Drops packets with nftables. The kernel removes the rules when their `nft` process exits, so
//! they cannot stay behind.

use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::cluster::leader::Node;
use crate::hosts::Host;
use crate::hosts::agent::Request;

/// Matches a tenth of the packets.
const SOME_PACKETS: &str = "numgen random mod 10 0";

/// Drops all packets between a node and its `peers`.
pub fn cut_links(node: &Node, peers: &[&Node], duration: Duration) -> Result<()> {
    let set = address_set(node, peers)?;
    let rules =
        Rules { input: format!("ip saddr {set} drop;"), output: format!("ip daddr {set} drop;") };
    apply(&[(node, rules)], duration)
}

/// Drops all packets between a node and its peers or clients. loadgen still reaches the host.
pub fn unplug(node: &Node, peers: &[&Node], duration: Duration) -> Result<()> {
    let set = address_set(node, peers)?;
    let port = node.address.port();
    let rules = Rules {
        input: format!("ip saddr {set} drop; th dport {port} drop;"),
        output: format!("ip daddr {set} drop; th sport {port} drop;"),
    };
    apply(&[(node, rules)], duration)
}

/// Drops a tenth of the packets between a node and its `peers`, in each direction. The receivers
/// drop them, because TCP notices a drop on its own host and does not treat it as a loss.
pub fn lose_packets(node: &Node, peers: &[&Node], duration: Duration) -> Result<()> {
    let losses = |receiver, senders| -> Result<Rules> {
        let input = format!("ip saddr {} {SOME_PACKETS} drop;", address_set(receiver, senders)?);
        Ok(Rules { input, output: String::new() })
    };

    let only_node = [node];
    let mut rules = vec![(node, losses(node, peers)?)];
    for &peer in peers {
        rules.push((peer, losses(peer, &only_node)?));
    }
    apply(&rules, duration)
}

/// The addresses of `peers`, in the syntax of nftables.
fn address_set(node: &Node, peers: &[&Node]) -> Result<String> {
    let ip = node.address.ip();
    let has_own_host = !ip.is_loopback() && peers.iter().all(|peer| peer.address.ip() != ip);
    ensure!(
        has_own_host && !peers.is_empty(),
        "a network fault needs several servers, each on a host of its own; see scripts/lab"
    );

    let ips = Vec::from_iter(peers.iter().map(|peer| peer.address.ip().to_string()));
    Ok(format!("{{ {} }}", ips.join(", ")))
}

/// The rules for the packets that one host receives and sends.
struct Rules {
    input: String,
    output: String,
}

fn apply(rules: &[(&Node, Rules)], duration: Duration) -> Result<()> {
    let tables = rules.iter().map(|(node, rules)| Table::load(node, rules));
    let tables = tables.collect::<Result<Vec<_>>>()?;

    thread::sleep(duration);
    tables.iter().try_for_each(Table::check)
}

/// The rules on one host. Dropping this value removes them.
struct Table<'a> {
    host: &'a Host,
    nft_pid: u32,
}

impl<'a> Table<'a> {
    fn load(node: &'a Node, rules: &Rules) -> Result<Table<'a>> {
        let chain = |hook, rules| {
            format!("chain {hook} {{ type filter hook {hook} priority 0; {rules} }};")
        };
        let input_chain = chain("input", &rules.input);
        let output_chain = chain("output", &rules.output);
        let table = format!("table ip loadgen {{ flags owner; {input_chain} {output_chain} }}");

        let host = &*node.process()?.host;
        let script = format!("{{ echo '{table}'; sleep infinity; }} | nft -i");
        Ok(Table { host, nft_pid: host.call(Request::Spawn(script, None))? })
    }

    /// `nft -i` keeps running after an error, so only the kernel knows whether the rules exist.
    fn check(&self) -> Result<()> {
        let result = self.host.call::<String>(Request::Run("nft list table ip loadgen".into()));
        result.map(drop).context("a network fault needs root and nft on the servers' hosts")
    }
}

impl Drop for Table<'_> {
    fn drop(&mut self) {
        _ = self.host.call::<()>(Request::Stop(self.nft_pid));
    }
}
