//! Socket calls that the standard library lacks, and the socket timeouts that all runtimes share.

use std::io;
use std::mem::{size_of, zeroed};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream, ToSocketAddrs, UdpSocket};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::time::Duration;

use quorate_base::Nanos;
use quorate_base::ports::CloseReason;
use rustix::net::addr::SocketAddrArg;
use rustix::net::{AddressFamily, SocketAddrAny, SocketFlags, SocketType, sockopt};

/// How long a connection that this node has closed may take to send its last bytes and to be closed
/// by the other side.
pub const LINGER: Nanos = Nanos(2_000_000_000);

/// The delay before accepting again after a persistent error, such as too many open files.
pub const ACCEPT_BACKOFF: Nanos = Nanos(100_000_000);

/// A socket address as a C `sockaddr_storage`.
pub struct RawAddr {
    storage: libc::sockaddr_storage,
    len: libc::socklen_t,
}

impl RawAddr {
    /// An empty address for the kernel to fill in.
    // SAFETY: all zeros are a valid `sockaddr_storage`.
    pub const EMPTY: RawAddr = RawAddr { storage: unsafe { zeroed() }, len: 0 };

    pub fn new(addr: SocketAddr) -> RawAddr {
        let mut raw = RawAddr::EMPTY;
        // SAFETY: a `sockaddr_storage` is large and aligned enough for every address.
        raw.len = unsafe { addr.write_sockaddr((&raw mut raw.storage).cast()) };
        raw
    }

    /// Converts the address. Returns `None` if it is neither an IPv4 nor an IPv6 address.
    pub fn to_socket_addr(&self) -> Option<SocketAddr> {
        // SAFETY: the whole storage is initialised, and `ss_family` indicates which kind of address
        // it holds.
        let addr = unsafe {
            SocketAddrAny::read((&raw const self.storage).cast(), size_of_val(&self.storage) as _)
        };
        addr.try_into().ok()
    }

    /// Points `header` at this address, as the destination of a send or as the buffer for the
    /// source of a receive. `self` must not move while the kernel uses `header`.
    pub fn attach_to(&mut self, header: &mut libc::msghdr) {
        header.msg_name = (&raw mut self.storage).cast();
        header.msg_namelen =
            if self.len == 0 { size_of::<libc::sockaddr_storage>() as _ } else { self.len };
    }

    pub fn as_ptr(&self) -> *const libc::sockaddr {
        (&raw const self.storage).cast()
    }

    pub fn len(&self) -> libc::socklen_t {
        self.len
    }
}

/// A control message that holds the local address on which a datagram was received or from which it
/// is sent.
#[derive(Clone, Copy)]
#[repr(C)]
pub struct LocalAddr {
    header: libc::cmsghdr,
    /// The message's data. For IPv4, this is an `in_pktinfo` (interface, local address, destination
    /// address). For IPv6, it is an `in6_pktinfo` (address, interface).
    info: [u8; 24],
}

impl LocalAddr {
    /// Lets the kernel choose the local address.
    // SAFETY: all zeros are a valid `cmsghdr`.
    pub const ANY: LocalAddr = LocalAddr { header: unsafe { zeroed() }, info: [0; 24] };

    /// Returns an empty control message for the kernel to fill in.
    pub fn for_receive() -> LocalAddr {
        let mut addr = LocalAddr::ANY;
        addr.header.cmsg_len = size_of::<LocalAddr>() as _;
        addr
    }

    /// Makes the kernel report each datagram's local address if the socket is bound to the wildcard
    /// address. Clients expect the response to come from the address that they sent to.
    pub fn enable_pktinfo(socket: &UdpSocket) {
        match socket.local_addr() {
            Ok(SocketAddr::V4(address)) if address.ip().is_unspecified() => {
                set_option(socket.as_fd(), libc::IPPROTO_IP, libc::IP_PKTINFO, 1);
            }
            Ok(SocketAddr::V6(address)) if address.ip().is_unspecified() => {
                set_option(socket.as_fd(), libc::IPPROTO_IPV6, libc::IPV6_RECVPKTINFO, 1);
            }
            _ => {}
        }
    }

    pub fn new(ip: IpAddr) -> LocalAddr {
        let mut addr = LocalAddr::ANY;
        let length = match ip {
            IpAddr::V4(ip) => {
                addr.header.cmsg_level = libc::IPPROTO_IP;
                addr.header.cmsg_type = libc::IP_PKTINFO;
                addr.info[4..8].copy_from_slice(&ip.octets());
                12
            }
            IpAddr::V6(ip) => {
                addr.header.cmsg_level = libc::IPPROTO_IPV6;
                addr.header.cmsg_type = libc::IPV6_PKTINFO;
                addr.info[..16].copy_from_slice(&ip.octets());
                20
            }
        };

        addr.header.cmsg_len = (size_of::<libc::cmsghdr>() + length) as _;
        addr
    }

    /// Returns the local address that the kernel has reported for the received message `header`.
    pub fn ip(&self, header: &libc::msghdr) -> Option<IpAddr> {
        if header.msg_controllen == 0 {
            return None;
        }
        match (self.header.cmsg_level, self.header.cmsg_type) {
            (libc::IPPROTO_IP, libc::IP_PKTINFO) => {
                self.info[4..].first_chunk::<4>().copied().map(IpAddr::from)
            }
            (libc::IPPROTO_IPV6, libc::IPV6_PKTINFO) => {
                self.info.first_chunk::<16>().copied().map(IpAddr::from)
            }
            _ => None,
        }
    }

    /// Points `header` at this control message, for a send or a receive. `self` must not move while
    /// the kernel uses `header`.
    pub fn attach_to(&mut self, header: &mut libc::msghdr) {
        header.msg_controllen = self.header.cmsg_len as _;
        header.msg_control = (&raw mut *self).cast();
    }
}

/// Returns an unconnected TCP socket in the address family of `addr`.
pub fn new_tcp(addr: SocketAddr) -> io::Result<OwnedFd> {
    let family = if addr.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    Ok(rustix::net::socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC, None)?)
}

/// Binds a UDP socket to an ephemeral port, in the address family of `remote`.
pub fn bind_udp_for(remote: SocketAddr) -> io::Result<UdpSocket> {
    UdpSocket::bind(if remote.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })
}

/// Connects to the first address of `host` that accepts the connection within `timeout`, and
/// disables Nagle's algorithm.
pub fn connect_any(host: impl ToSocketAddrs, timeout: Duration) -> io::Result<TcpStream> {
    let mut result = Err(io::Error::other("its name has no address"));
    for address in host.to_socket_addrs()? {
        result = result.or_else(|_| TcpStream::connect_timeout(&address, timeout));
    }
    result.inspect(|stream| set_nodelay(stream.as_fd()))
}

/// Classifies a socket error. A reset or broken pipe counts as a close, because the remote kernel
/// reports that the socket is gone.
pub fn close_reason(error: &io::Error) -> CloseReason {
    match error.kind() {
        io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe => CloseReason::Closed,
        io::ErrorKind::ConnectionRefused => CloseReason::Refused,
        _ => CloseReason::Broken,
    }
}

/// Starts a non-blocking connect. When it finishes, the socket becomes writable or reports an
/// error.
pub fn start_connect(fd: BorrowedFd<'_>, address: &RawAddr) -> io::Result<()> {
    rustix::io::ioctl_fionbio(fd, true)?;
    // SAFETY: the pointer and the length both come from `address`, which outlives the call.
    if unsafe { libc::connect(fd.as_raw_fd(), address.as_ptr(), address.len()) } == 0 {
        return Ok(());
    }

    let error = io::Error::last_os_error();
    if error.raw_os_error() == Some(libc::EINPROGRESS) { Ok(()) } else { Err(error) }
}

/// Disables Nagle's algorithm. The server batches its own output, so the kernel need not wait for
/// more bytes.
pub fn set_nodelay(fd: BorrowedFd<'_>) {
    set_option(fd, libc::IPPROTO_TCP, libc::TCP_NODELAY, 1);
}

/// Limits the unsent output that the kernel buffers. Output for a slow reader then stays in this
/// process, where it counts towards the memory limits. Otherwise the server would produce megabytes
/// for a client that never reads.
pub fn limit_unsent(fd: BorrowedFd<'_>) {
    set_option(fd, libc::IPPROTO_TCP, libc::TCP_NOTSENT_LOWAT, UNSENT_BYTES_MAX);
}

/// The number of unsent bytes that the kernel may buffer for one socket. They keep the socket busy
/// until the loop's next iteration.
const UNSENT_BYTES_MAX: libc::c_int = 128 << 10;

/// Enables TCP keep-alive. The kernel probes an idle peer every second, and closes the connection
/// after five consecutive unacknowledged probes.
pub fn set_keepalive(fd: BorrowedFd<'_>) {
    set_option(fd, libc::IPPROTO_TCP, libc::TCP_KEEPIDLE, 1);
    set_option(fd, libc::IPPROTO_TCP, libc::TCP_KEEPINTVL, 1);
    set_option(fd, libc::IPPROTO_TCP, libc::TCP_KEEPCNT, 5);
    set_option(fd, libc::SOL_SOCKET, libc::SO_KEEPALIVE, 1);
}

fn set_option(fd: BorrowedFd<'_>, level: libc::c_int, name: libc::c_int, value: libc::c_int) {
    // SAFETY: the pointer and the length describe `value`. Errors are ignored, because a socket
    // that rejects the option is already dead, and the next receive reports that.
    unsafe {
        let length = size_of::<libc::c_int>() as libc::socklen_t;
        libc::setsockopt(fd.as_raw_fd(), level, name, (&raw const value).cast(), length);
    }
}

/// Returns the milliseconds since the peer's last acknowledgement, or `None` if all data and
/// keep-alive probes are acknowledged.
pub fn unacked_ms(fd: BorrowedFd<'_>) -> Option<u32> {
    // SAFETY: all zeros are a valid `tcp_info`.
    let mut info: libc::tcp_info = unsafe { zeroed() };
    let mut length = size_of::<libc::tcp_info>() as libc::socklen_t;
    let info_ptr = (&raw mut info).cast();

    // SAFETY: the kernel writes at most `length` bytes into the struct.
    let result = unsafe {
        libc::getsockopt(fd.as_raw_fd(), libc::IPPROTO_TCP, libc::TCP_INFO, info_ptr, &mut length)
    };
    if result != 0 {
        return None;
    }

    (info.tcpi_unacked > 0 || info.tcpi_probes > 0).then_some(info.tcpi_last_ack_recv)
}

/// Shuts down both directions. Unsent output is discarded when the descriptor is closed.
pub fn abort(fd: BorrowedFd<'_>) {
    let _ = sockopt::set_socket_linger(fd, Some(Duration::ZERO));
    shutdown(fd, libc::SHUT_RDWR);
}

/// Shuts down one or both directions. Has no effect on a disconnected socket.
pub fn shutdown(fd: BorrowedFd<'_>, how: libc::c_int) {
    // SAFETY: the call takes no pointers.
    unsafe { libc::shutdown(fd.as_raw_fd(), how) };
}

pub fn peer_addr(fd: BorrowedFd<'_>) -> io::Result<SocketAddr> {
    // An address that is not an IP address belongs to a Unix socket, whose client is on this host.
    let addr = rustix::net::getpeername(fd)?.and_then(|addr| addr.try_into().ok());
    Ok(addr.unwrap_or((Ipv4Addr::LOCALHOST, 0).into()))
}

/// Listens on a Unix socket, replacing a stale socket file left by a dead process. The result is
/// typed as a `TcpListener` like the other listeners, because the event loops use only its
/// descriptor.
pub fn listen_unix(path: &Path) -> io::Result<TcpListener> {
    let is_socket = path.symlink_metadata().is_ok_and(|metadata| metadata.file_type().is_socket());
    let is_refused = |error: io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
    if is_socket && UnixStream::connect(path).is_err_and(is_refused) {
        std::fs::remove_file(path)?;
    }

    Ok(OwnedFd::from(UnixListener::bind(path)?).into())
}

#[cfg(test)]
mod tests {
    use std::io::{ErrorKind, Write};

    use super::*;

    /// Regression test: the server once produced a gigabyte of output for 500 watchers that never
    /// read it, which tripled the p99 latency of other clients.
    #[test]
    fn the_kernel_buffers_little_for_a_client_that_does_not_read() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let _stalled_client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (mut stream, _) = listener.accept().unwrap();
        stream.set_nonblocking(true).unwrap();
        limit_unsent(stream.as_fd());
        let mut written_bytes = 0;
        loop {
            match stream.write(&[0; 16 << 10]) {
                Ok(bytes) => written_bytes += bytes,
                Err(error) => break assert_eq!(error.kind(), ErrorKind::WouldBlock),
            }
        }
        assert!(written_bytes < 1 << 20, "{written_bytes} bytes");
    }
}
