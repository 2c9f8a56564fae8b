//! Ports for servers that a test is about to start.
//!
//! Any outgoing connection could take a free port before the server listens on it, or while the server restarts. This module
//! therefore reserves ports by binding them without listening. The kernel does not assign them as ephemeral ports, but a server
//! can still bind them with `SO_REUSEADDR`. Until the server listens, connections are refused.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::sync::Mutex;

/// The reserving sockets. They stay open until this process exits, so that no other test gets the same ports.
static RESERVED: Mutex<Vec<OwnedFd>> = Mutex::new(Vec::new());

pub fn free_port() -> SocketAddr {
    let (socket, port) = bind(0).expect("a port of this machine's");
    RESERVED.lock().unwrap().push(socket);
    (Ipv4Addr::LOCALHOST, port).into()
}

/// Reserves all `ports`. If any port is in use, reserves none and returns false.
pub fn reserve(ports: impl IntoIterator<Item = u16>) -> bool {
    let Ok(sockets) = ports.into_iter().map(bind).collect::<io::Result<Vec<_>>>() else { return false };
    RESERVED.lock().unwrap().extend(sockets.into_iter().map(|(socket, _)| socket));
    true
}

fn bind(port: u16) -> io::Result<(OwnedFd, u16)> {
    let mut addr = libc::sockaddr_in {
        sin_family: libc::AF_INET as libc::sa_family_t,
        sin_port: port.to_be(),
        sin_addr: libc::in_addr { s_addr: u32::from(Ipv4Addr::LOCALHOST).to_be() },
        sin_zero: [0; 8],
    };
    let mut length = size_of_val(&addr) as libc::socklen_t;
    let checked = |result: libc::c_int| if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) };
    // SAFETY: every pointer refers to a live value of the length passed with it, and nothing else owns the new descriptor.
    unsafe {
        let socket = checked(libc::socket(libc::AF_INET, libc::SOCK_STREAM | libc::SOCK_CLOEXEC, 0))?;
        let socket = OwnedFd::from_raw_fd(socket);
        // Reuse is allowed only after the port is bound, so that two processes cannot reserve the same one.
        checked(libc::bind(socket.as_raw_fd(), (&raw const addr).cast(), length))?;
        let (on, size) = (1 as libc::c_int, size_of::<libc::c_int>() as libc::socklen_t);
        let (level, reuse) = (libc::SOL_SOCKET, libc::SO_REUSEADDR);
        checked(libc::setsockopt(socket.as_raw_fd(), level, reuse, (&raw const on).cast(), size))?;
        checked(libc::getsockname(socket.as_raw_fd(), (&raw mut addr).cast(), &mut length))?;
        Ok((socket, u16::from_be(addr.sin_port)))
    }
}
