//! Checks that a node's ports are free, and otherwise reports which process uses them.

use std::fs;
use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener};

use quorate_server::config::Config;

use super::report::Report;

/// A node that is running on this host with the given configuration.
pub struct RunningNode {
    /// The process id, or `None` if the process is not visible to this user.
    pub pid: Option<u32>,
}

pub fn check(config: &Config, running_node: Option<&RunningNode>, report: &mut Report) {
    let doors = config.listen.iter().map(|(door, address)| (config.listener_name(*door), *address));
    let mut free_ports = Vec::new();
    let mut node_ports = Vec::new();

    for (door, address) in doors.chain(config.admin.map(|address| ("admin", address))) {
        let label = format!("{} ({door})", address.port());
        match TcpListener::bind(address).map_err(|error| error.kind()) {
            Ok(_) => free_ports.push(label),
            Err(ErrorKind::AddrInUse) => match owner(address) {
                Some((pid, _)) if running_node.is_some_and(|node| node.pid == Some(pid)) => {
                    node_ports.push(label)
                }
                // The port's owner is not visible to this user. Assume that the running node owns
                // the port.
                None if running_node.is_some() => node_ports.push(label),
                owner => report_used_port(door, address, owner, report),
            },
            Err(error) => report_bind_error(door, address, error, report),
        }
    }

    if !free_ports.is_empty() {
        report.ok("ports", format!("these ports are free: {}", free_ports.join(", ")));
    }
    if !node_ports.is_empty() {
        report.ok("ports", format!("the node listens at {}", node_ports.join(", ")));
    }
}

fn report_used_port(
    door: &str,
    address: SocketAddr,
    owner: Option<(u32, String)>,
    report: &mut Report,
) {
    match owner {
        None => report.warn(
            "ports",
            format!("{address}, the {door} port, is in use by another user's process"),
            format!(
                "If that is the node itself, all is well: run this as root to see it. If not, stop \
                 that process, or pass another --{door}."
            ),
        ),
        Some((pid, name)) => report.critical(
            "ports",
            format!("{address}, the {door} port, is in use by process {pid}, {name}"),
            format!("Stop that process, or pass another --{door}."),
        ),
    }
}

fn report_bind_error(door: &str, address: SocketAddr, error: ErrorKind, report: &mut Report) {
    match error {
        ErrorKind::PermissionDenied => report.critical(
            "ports",
            format!("this user may not listen at {address} for the {door} port"),
            "Pass a port from 1024 on, or allow it by AmbientCapabilities=CAP_NET_BIND_SERVICE in \
             the systemd unit.",
        ),
        _ => report.critical(
            "ports",
            format!("the {door} port cannot listen at {address}: {error}"),
            format!("Pass an address that this host has, by --{door}."),
        ),
    }
}

/// Returns the pid and name of the process that listens on the port of `address`, if it is visible
/// to this user.
pub fn owner(address: SocketAddr) -> Option<(u32, String)> {
    let sockets = listening_sockets(address.port());
    let processes = fs::read_dir("/proc").ok()?.flatten();
    let mut pids = processes.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    let pid = pids.find(|pid| has_socket(*pid, &sockets))?;
    let name = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
    Some((pid, name.trim().to_owned()))
}

/// Whether the process has one of `sockets` open.
pub fn has_socket(pid: u32, sockets: &[String]) -> bool {
    let files = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    let mut links = files.filter_map(|file| fs::read_link(file.path()).ok());
    links.any(|link| sockets.iter().any(|socket| link.as_os_str() == socket.as_str()))
}

/// Returns the sockets that listen at `port`, each in the form `socket:[INODE]` that the links in
/// `/proc/PID/fd` use.
pub fn listening_sockets(port: u16) -> Vec<String> {
    const TCP_LISTEN: &str = "0A";
    let parse_socket = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let (_, local_port) = fields.get(1)?.rsplit_once(':')?;
        let is_match =
            u16::from_str_radix(local_port, 16) == Ok(port) && *fields.get(3)? == TCP_LISTEN;
        is_match.then(|| fields.get(9).map(|inode| format!("socket:[{inode}]")))?
    };

    let tables = ["/proc/net/tcp", "/proc/net/tcp6"]
        .map(|file| fs::read_to_string(file).unwrap_or_default());
    tables.iter().flat_map(|table| table.lines().skip(1)).filter_map(parse_socket).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_owner_of_a_used_port_is_found() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        assert_eq!(owner(address).unwrap().0, std::process::id());
        drop(listener);
        assert_eq!(owner(address), None);
    }
}
