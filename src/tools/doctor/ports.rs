//! Checks that the ports of a node are free, or which process uses them.

use std::fs;
use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener};

use quorate_drive as drive;
use quorate_drive::config::Config;

use super::{Report, Running};

pub fn all(config: &Config, running: Option<&Running>, report: &mut Report) {
    let doors = config.listen.iter().map(|(door, at)| (drive::door_name(*door), *at));
    let (mut free, mut own) = (Vec::new(), Vec::new());
    for (door, at) in doors.chain(config.admin.map(|at| ("admin", at))) {
        let named = format!("{} ({door})", at.port());
        match TcpListener::bind(at).map_err(|why| why.kind()) {
            Ok(_) => free.push(named),
            Err(ErrorKind::AddrInUse) => match owner(at) {
                Some((pid, _)) if running.is_some_and(|node| node.pid == Some(pid)) => own.push(named),
                // The process belongs to another user, and is not visible. Most probably it is the node, which runs here.
                None if running.is_some() => own.push(named),
                None => report.warn(
                    "ports",
                    format!("{at} of the {door} door is taken by another user's process"),
                    format!(
                        "If that is the node itself, all is well: run this as root to see it. If not, stop that process, or \
                         pass another --{door}."
                    ),
                ),
                Some((pid, name)) => report.bad(
                    "ports",
                    format!("{at} of the {door} door is taken by process {pid}, {name}"),
                    format!("Stop that process, or pass another --{door}."),
                ),
            },
            Err(ErrorKind::PermissionDenied) => report.bad(
                "ports",
                format!("this user may not listen at {at} for the {door} door"),
                "Pass a port from 1024 on, or allow it by AmbientCapabilities=CAP_NET_BIND_SERVICE in the systemd unit.",
            ),
            Err(why) => report.bad(
                "ports",
                format!("the {door} door cannot listen at {at}: {why}"),
                format!("Pass an address that this host has, by --{door}."),
            ),
        }
    }
    if !free.is_empty() {
        report.good("ports", format!("free are {}", free.join(", ")));
    }
    if !own.is_empty() {
        report.good("ports", format!("the node listens at {}", own.join(", ")));
    }
}

/// The process that listens at this address, and its name, if this user may see them.
pub fn owner(at: SocketAddr) -> Option<(u32, String)> {
    let tables = ["/proc/net/tcp", "/proc/net/tcp6"].map(|file| fs::read_to_string(file).unwrap_or_default());
    let sockets: Vec<String> = tables.iter().flat_map(|table| listeners(table, at.port())).collect();
    let processes = fs::read_dir("/proc").ok()?.flatten();
    let mut pids = processes.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    let has = |pid: &u32| {
        let files = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
        let mut links = files.filter_map(|file| fs::read_link(file.path()).ok());
        links.any(|link| sockets.iter().any(|socket| link.as_os_str() == socket.as_str()))
    };
    let pid = pids.find(has)?;
    let name = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
    Some((pid, name.trim().to_owned()))
}

/// The sockets that listen at a port, in the notation of the links in `/proc/PID/fd`.
fn listeners(table: &str, port: u16) -> Vec<String> {
    const LISTENS: &str = "0A";
    let socket = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let (_, own) = fields.get(1)?.rsplit_once(':')?;
        let is_it = u16::from_str_radix(own, 16) == Ok(port) && *fields.get(3)? == LISTENS;
        is_it.then(|| fields.get(9).map(|inode| format!("socket:[{inode}]")))?
    };
    table.lines().skip(1).filter_map(socket).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_owner_of_a_used_port_is_found() {
        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        let (pid, _) = owner(taken.local_addr().unwrap()).expect("it is this process'");
        assert_eq!(pid, std::process::id());
        let at = taken.local_addr().unwrap();
        drop(taken);
        assert_eq!(owner(at), None);
    }
}
