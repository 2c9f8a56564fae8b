//! Reserves ports for servers that a test is about to start.
//!
//! Any outgoing connection could take a free port before the server listens on it, or while the
//! server restarts. This module therefore reserves ports by binding them without listening. The
//! kernel does not assign them as ephemeral ports, but a server can still bind them with
//! `SO_REUSEADDR`. Until the server listens, connections are refused.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::os::fd::OwnedFd;
use std::sync::Mutex;

use rustix::net::{self, AddressFamily, SocketFlags, SocketType};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The sockets that reserve the ports. They stay open until this process exits, so that no other
/// test gets the same ports.
static RESERVED_SOCKETS: Mutex<Vec<OwnedFd>> = Mutex::new(Vec::new());

/// The default port of each listener of the first node in `quorate dev`. Further nodes use the
/// following ports.
const DEV_PORTS: [u16; 7] = [2181, 2379, 7400, 7411, 7470, 8500, 8600];

pub fn free_port() -> SocketAddr {
    let socket = bind(0).expect("a free port");
    let address = net::getsockname(&socket).unwrap().try_into().unwrap();
    hold_until_exit(vec![socket]);
    address
}

/// Finds a `--port-offset` at which all ports for three nodes of `quorate dev` are free, and
/// reserves these ports. They lie below the ephemeral range.
pub fn free_offset() -> u16 {
    let reserve = |offset: &u16| {
        let ports = DEV_PORTS.into_iter().flat_map(|first| first + offset..first + offset + 3);
        ports.map(bind).collect::<io::Result<_>>().map(hold_until_exit).is_ok()
    };
    (8_000..24_000).step_by(3).find(reserve).expect("free ports")
}

fn hold_until_exit(sockets: Vec<OwnedFd>) {
    // Raise the limit on open files, because the reservations of all tests together exceed the
    // usual soft limit of 1,024.
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).unwrap();
    RESERVED_SOCKETS.lock().unwrap().extend(sockets);
}

fn bind(port: u16) -> io::Result<OwnedFd> {
    let socket =
        net::socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    net::bind(&socket, &SocketAddrV4::new(Ipv4Addr::LOCALHOST, port))?;
    // Set `SO_REUSEADDR` only after binding, so that two tests cannot reserve the same port.
    net::sockopt::set_socket_reuseaddr(&socket, true)?;
    Ok(socket)
}
