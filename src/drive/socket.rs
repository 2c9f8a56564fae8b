//! Socket calls that the standard library lacks.

use std::io;
use std::mem::{size_of, zeroed};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4, SocketAddrV6, TcpListener, UdpSocket};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;

/// An address in the kernel's form.
pub struct RawAddr {
    storage: libc::sockaddr_storage,
    len: libc::socklen_t,
}

impl RawAddr {
    /// Empty, for the kernel to fill.
    // SAFETY: a sockaddr_storage is plain numbers, for which zero is valid.
    pub const EMPTY: RawAddr = RawAddr { storage: unsafe { zeroed() }, len: 0 };

    pub fn of(addr: SocketAddr) -> RawAddr {
        // SAFETY: a sockaddr_storage is plain numbers, for which zero is valid, large and aligned enough for
        // either family's form.
        unsafe {
            let mut storage: libc::sockaddr_storage = zeroed();
            let len = match addr {
                SocketAddr::V4(v4) => {
                    let raw = &mut *(&raw mut storage).cast::<libc::sockaddr_in>();
                    raw.sin_family = libc::AF_INET as libc::sa_family_t;
                    raw.sin_port = v4.port().to_be();
                    raw.sin_addr.s_addr = u32::from_ne_bytes(v4.ip().octets());
                    size_of::<libc::sockaddr_in>()
                }
                SocketAddr::V6(v6) => {
                    let raw = &mut *(&raw mut storage).cast::<libc::sockaddr_in6>();
                    raw.sin6_family = libc::AF_INET6 as libc::sa_family_t;
                    raw.sin6_port = v6.port().to_be();
                    raw.sin6_addr.s6_addr = v6.ip().octets();
                    raw.sin6_scope_id = v6.scope_id();
                    size_of::<libc::sockaddr_in6>()
                }
            };
            RawAddr { storage, len: len as libc::socklen_t }
        }
    }

    /// `None`: it is not an IP address.
    pub fn read(&self) -> Option<SocketAddr> {
        // SAFETY: the storage is large and aligned enough for either form, and its family says which one it has.
        unsafe {
            match i32::from(self.storage.ss_family) {
                libc::AF_INET => {
                    let raw = &*(&raw const self.storage).cast::<libc::sockaddr_in>();
                    let ip = Ipv4Addr::from(raw.sin_addr.s_addr.to_ne_bytes());
                    Some(SocketAddrV4::new(ip, u16::from_be(raw.sin_port)).into())
                }
                libc::AF_INET6 => {
                    let raw = &*(&raw const self.storage).cast::<libc::sockaddr_in6>();
                    let ip = Ipv6Addr::from(raw.sin6_addr.s6_addr);
                    Some(SocketAddrV6::new(ip, u16::from_be(raw.sin6_port), 0, raw.sin6_scope_id).into())
                }
                _ => None,
            }
        }
    }

    /// Sets the destination of a message, or the place for the address of its sender. The kernel uses it as long as it uses the
    /// head.
    pub fn put_into(&mut self, head: &mut libc::msghdr) {
        head.msg_name = (&raw mut self.storage).cast();
        head.msg_namelen = if self.len == 0 { size_of::<libc::sockaddr_storage>() as _ } else { self.len };
    }

    pub fn as_ptr(&self) -> *const libc::sockaddr {
        (&raw const self.storage).cast()
    }

    pub fn len(&self) -> libc::socklen_t {
        self.len
    }
}

/// The address of this host at which a datagram arrives, or from which it leaves, in the kernel's form.
#[derive(Clone, Copy)]
#[repr(C)]
pub struct LocalAddr {
    head: libc::cmsghdr,
    /// An `in_pktinfo`: interface, local address, destination address; or an `in6_pktinfo`: address, interface.
    info: [u8; 24],
}

impl LocalAddr {
    /// No particular address.
    // SAFETY: the head is plain numbers, for which zero is valid.
    pub const ANY: LocalAddr = LocalAddr { head: unsafe { zeroed() }, info: [0; 24] };

    /// For the kernel to fill.
    pub fn unknown() -> LocalAddr {
        let mut addr = LocalAddr::ANY;
        addr.head.cmsg_len = size_of::<LocalAddr>() as _;
        addr
    }

    /// If the socket is bound to all addresses, the kernel reports the one at which each datagram arrives: clients expect the
    /// answer from that address.
    pub fn ask_for(socket: &UdpSocket) {
        match socket.local_addr() {
            Ok(SocketAddr::V4(at)) if at.ip().is_unspecified() => {
                set(socket.as_fd(), libc::IPPROTO_IP, libc::IP_PKTINFO, 1);
            }
            Ok(SocketAddr::V6(at)) if at.ip().is_unspecified() => {
                set(socket.as_fd(), libc::IPPROTO_IPV6, libc::IPV6_RECVPKTINFO, 1);
            }
            _ => {}
        }
    }

    pub fn of(ip: IpAddr) -> LocalAddr {
        let mut addr = LocalAddr::ANY;
        let length = match ip {
            IpAddr::V4(ip) => {
                (addr.head.cmsg_level, addr.head.cmsg_type) = (libc::IPPROTO_IP, libc::IP_PKTINFO);
                addr.info[4..8].copy_from_slice(&ip.octets());
                12
            }
            IpAddr::V6(ip) => {
                (addr.head.cmsg_level, addr.head.cmsg_type) = (libc::IPPROTO_IPV6, libc::IPV6_PKTINFO);
                addr.info[..16].copy_from_slice(&ip.octets());
                20
            }
        };
        addr.head.cmsg_len = (size_of::<libc::cmsghdr>() + length) as _;
        addr
    }

    /// The address that the kernel has reported with a message.
    pub fn read(&self, head: &libc::msghdr) -> Option<IpAddr> {
        if head.msg_controllen == 0 {
            return None;
        }
        match (self.head.cmsg_level, self.head.cmsg_type) {
            (libc::IPPROTO_IP, libc::IP_PKTINFO) => {
                Some(IpAddr::from(*self.info[4..].first_chunk::<4>().expect("24 bytes")))
            }
            (libc::IPPROTO_IPV6, libc::IPV6_PKTINFO) => {
                Some(IpAddr::from(*self.info.first_chunk::<16>().expect("24 bytes")))
            }
            _ => None,
        }
    }

    /// Sets the local address of a message that is sent, or the place for that of one that is received. The kernel uses it as
    /// long as it uses the head.
    pub fn put_into(&mut self, head: &mut libc::msghdr) {
        head.msg_controllen = self.head.cmsg_len as _;
        head.msg_control = (&raw mut *self).cast();
    }
}

/// Returns an unconnected TCP socket of the address' family.
pub fn tcp(addr: SocketAddr) -> io::Result<OwnedFd> {
    let family = if addr.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
    // SAFETY: no pointers; a returned descriptor has no other owner.
    unsafe {
        let fd = libc::socket(family, libc::SOCK_STREAM | libc::SOCK_CLOEXEC, 0);
        if fd < 0 { Err(io::Error::last_os_error()) } else { Ok(OwnedFd::from_raw_fd(fd)) }
    }
}

/// Does not wait for the peer. Once it has answered, the socket is writable or has an error.
pub fn begin_to_connect(fd: BorrowedFd<'_>, to: &RawAddr) -> io::Result<()> {
    rustix::io::ioctl_fionbio(fd, true)?;
    // SAFETY: pointer and length describe the address.
    if unsafe { libc::connect(fd.as_raw_fd(), to.as_ptr(), to.len()) } == 0 {
        return Ok(());
    }
    let why = io::Error::last_os_error();
    if why.raw_os_error() == Some(libc::EINPROGRESS) { Ok(()) } else { Err(why) }
}

/// Sends small answers at once: this program forms batches itself, so the kernel need not wait for more bytes.
pub fn no_delay(fd: BorrowedFd<'_>) {
    set(fd, libc::IPPROTO_TCP, libc::TCP_NODELAY, 1);
}

/// Limits the unsent output in the kernel. Output that a client does not read then waits in this process, where it counts towards
/// limits. The kernel would take megabytes more of it, produced for a client that never reads.
pub fn hold_little(fd: BorrowedFd<'_>) {
    set(fd, libc::IPPROTO_TCP, libc::TCP_NOTSENT_LOWAT, HELD_MAX);
}

/// Enough to send until the loop's next round.
const HELD_MAX: libc::c_int = 128 << 10;

/// The kernel probes an idle peer every second, and ends the connection after five probes in a row without an answer.
pub fn keep_alive(fd: BorrowedFd<'_>) {
    set(fd, libc::IPPROTO_TCP, libc::TCP_KEEPIDLE, 1);
    set(fd, libc::IPPROTO_TCP, libc::TCP_KEEPINTVL, 1);
    set(fd, libc::IPPROTO_TCP, libc::TCP_KEEPCNT, 5);
    set(fd, libc::SOL_SOCKET, libc::SO_KEEPALIVE, 1);
}

fn set(fd: BorrowedFd<'_>, level: libc::c_int, name: libc::c_int, value: libc::c_int) {
    // SAFETY: pointer and length describe one int. A socket that refuses the option has ended already, which the next receive
    // reports.
    unsafe {
        let length = size_of::<libc::c_int>() as libc::socklen_t;
        libc::setsockopt(fd.as_raw_fd(), level, name, (&raw const value).cast(), length);
    }
}

/// Returns how long ago the peer's last acknowledgement came, if sent bytes or keep-alive probes are unacknowledged.
pub fn unanswered_ms(fd: BorrowedFd<'_>) -> Option<u32> {
    // SAFETY: the kernel writes at most `length` bytes into the struct. It consists of numbers, for which zero is valid.
    let info = unsafe {
        let mut info: libc::tcp_info = zeroed();
        let mut length = size_of::<libc::tcp_info>() as libc::socklen_t;
        let (at, name) = (&raw mut info, libc::TCP_INFO);
        if libc::getsockopt(fd.as_raw_fd(), libc::IPPROTO_TCP, name, at.cast(), &mut length) != 0 {
            return None;
        }
        info
    };
    (info.tcpi_unacked > 0 || info.tcpi_probes > 0).then_some(info.tcpi_last_ack_recv)
}

/// Ends both directions at once. Unsent output is dropped when the descriptor is closed.
pub fn cut(fd: BorrowedFd<'_>) {
    let now = libc::linger { l_onoff: 1, l_linger: 0 };
    // SAFETY: pointer and length describe one struct.
    unsafe {
        let length = size_of::<libc::linger>() as libc::socklen_t;
        libc::setsockopt(fd.as_raw_fd(), libc::SOL_SOCKET, libc::SO_LINGER, (&raw const now).cast(), length);
    }
    shutdown(fd, libc::SHUT_RDWR);
}

/// Ends one or both directions. Has no effect on a socket that has ended already.
pub fn shutdown(fd: BorrowedFd<'_>, how: libc::c_int) {
    // SAFETY: no pointers.
    unsafe { libc::shutdown(fd.as_raw_fd(), how) };
}

/// The address of the peer.
pub fn peer(fd: BorrowedFd<'_>) -> io::Result<SocketAddr> {
    let mut addr = RawAddr::EMPTY;
    let mut len = size_of::<libc::sockaddr_storage>() as libc::socklen_t;
    // SAFETY: the kernel writes at most `len` bytes into the storage.
    if unsafe { libc::getpeername(fd.as_raw_fd(), (&raw mut addr.storage).cast(), &mut len) } != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(addr.read().unwrap_or((Ipv4Addr::LOCALHOST, 0).into())) // The client of a Unix socket is on this host.
}

/// Listens at a Unix socket, and replaces one that a dead process has left. The loops use only the descriptor of a listener, so
/// the result has the type of the others.
pub fn listen_unix(path: &Path) -> io::Result<TcpListener> {
    let is_socket = path.symlink_metadata().is_ok_and(|found| found.file_type().is_socket());
    if is_socket && UnixStream::connect(path).is_err_and(|why| why.kind() == io::ErrorKind::ConnectionRefused)
    {
        std::fs::remove_file(path)?;
    }
    Ok(OwnedFd::from(UnixListener::bind(path)?).into())
}

#[cfg(test)]
mod tests {
    use std::io::{ErrorKind, Write};
    use std::net::TcpStream;

    use super::*;

    /// Regression: the server produced a gigabyte for 500 watchers that never read, and tripled other clients' p99 latency.
    #[test]
    fn the_kernel_buffers_little_for_a_client_that_does_not_read() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let _deaf = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (mut stream, _) = listener.accept().unwrap();
        stream.set_nonblocking(true).unwrap();
        hold_little(stream.as_fd());
        let mut taken = 0;
        loop {
            match stream.write(&[0; 16 << 10]) {
                Ok(bytes) => taken += bytes,
                Err(why) => break assert_eq!(why.kind(), ErrorKind::WouldBlock),
            }
        }
        assert!(taken < 1 << 20, "{taken} bytes");
    }
}
