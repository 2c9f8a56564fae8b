//! Sends one HTTP request over a connected socket. The commands and the plug-ins use this module.
//!
//! The caller opens the connection, so only the caller decides which address a request reaches. The
//! crate `ureq` is used only for the HTTP protocol: it resolves no names, uses no proxy and follows
//! no redirects.

use std::io::{self, ErrorKind, Read, Write};
use std::sync::Mutex;
use std::time::Instant;

pub use quorate_api::door::HttpRequest;
use quorate_tls::Socket;
use ureq::config::Config;
use ureq::http::{Request, Uri};
use ureq::unversioned::resolver::{ResolvedSocketAddrs, Resolver};
use ureq::unversioned::transport::{
    Buffers, ConnectionDetails, Connector, LazyBuffers, NextTimeout, Transport,
};
use ureq::{Agent, Error};

/// The size of the input buffer, which is also the maximum size of a response's head.
const INPUT_BYTES: usize = 64 << 10;
const OUTPUT_BYTES_MIN: usize = 4 << 10;

pub type Response = ureq::http::Response<ureq::Body>;

/// Limits on a whole exchange, including the reading of the response's body.
#[derive(Clone, Copy, Debug, Default)]
pub struct Limits {
    /// The time at which the exchange fails. Without a deadline, the socket's own timeouts apply to
    /// each read and write.
    pub deadline: Option<Instant>,
    /// The maximum number of bytes to receive. After that, the connection behaves as if the server
    /// had closed it.
    pub received_bytes: Option<usize>,
}

/// Sends the request, and returns as soon as the head of the response has arrived. The connection
/// is not reused afterwards.
pub fn send(socket: Socket, request: &HttpRequest, limits: Limits) -> io::Result<Response> {
    let HttpRequest { method, host, target, headers, body } = request;
    // The host in the URI is only a placeholder. The server sees the `Host` header.
    let head = Request::builder().method(&**method).uri(format!("http://socket.invalid{target}"));
    let head = head.header("Host", host).header("Connection", "close");
    let head = headers.iter().fold(head, |head, (name, value)| head.header(name, value));
    let head = head.body(()).map_err(|error| io::Error::new(ErrorKind::InvalidInput, error))?;

    // Each line of the head must fit into the output buffer.
    let header_lines = headers.iter().map(|(name, value)| name.len() + value.len());
    let longest_line =
        header_lines.chain([method.len() + target.len(), host.len()]).max().unwrap_or(0);
    let buffers = LazyBuffers::new(INPUT_BYTES, OUTPUT_BYTES_MIN + longest_line);

    // This fails for a Unix socket, which does not need it.
    let _ = socket.stream().set_nodelay(true);
    let connector =
        SingleSocketConnector(Mutex::new(Some(SocketTransport { socket, buffers, limits })));

    let config = Agent::config_builder()
        .proxy(None)
        .max_redirects(0)
        .http_status_as_error(false)
        .allow_non_standard_methods(true)
        .user_agent("quorate")
        .build();
    let agent = Agent::with_parts(config, connector, NoResolver);

    // Without a body, ureq would use chunked encoding for these methods, instead of
    // `Content-Length: 0`.
    let has_body = !body.is_empty() || matches!(&**method, "POST" | "PUT" | "PATCH");
    let result = if has_body { agent.run(head.map(|()| body)) } else { agent.run(head) };
    result.map_err(|error| match error {
        Error::Protocol(_) | Error::LargeResponseHeader(..) => {
            io::Error::other(format!("the response is not HTTP: {error}"))
        }
        error => error.into_io(),
    })
}

#[derive(Debug)]
struct NoResolver;

impl Resolver for NoResolver {
    fn resolve(&self, _: &Uri, _: &Config, _: NextTimeout) -> Result<ResolvedSocketAddrs, Error> {
        Ok(self.empty())
    }
}

/// A connector that yields the caller's socket once, and never opens another socket.
#[derive(Debug)]
struct SingleSocketConnector(Mutex<Option<SocketTransport>>);

impl Connector for SingleSocketConnector {
    type Out = SocketTransport;

    fn connect(
        &self,
        _: &ConnectionDetails<'_>,
        _: Option<()>,
    ) -> Result<Option<SocketTransport>, Error> {
        Ok(self.0.lock().expect("the mutex is not poisoned").take())
    }
}

struct SocketTransport {
    socket: Socket,
    buffers: LazyBuffers,
    /// The remaining limits: `received_bytes` decreases with each read.
    limits: Limits,
}

impl std::fmt::Debug for SocketTransport {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.socket.stream().fmt(f)
    }
}

impl SocketTransport {
    /// Sets the socket's read and write timeouts to the time until the deadline. Both are needed,
    /// because a TLS read may also write.
    fn apply_deadline(&self) -> io::Result<()> {
        let Some(deadline) = self.limits.deadline else { return Ok(()) };
        let remaining = deadline.saturating_duration_since(Instant::now());
        if remaining.is_zero() {
            return Err(ErrorKind::TimedOut.into());
        }
        self.socket.stream().set_read_timeout(Some(remaining))?;
        self.socket.stream().set_write_timeout(Some(remaining))
    }
}

impl Transport for SocketTransport {
    fn buffers(&mut self) -> &mut dyn Buffers {
        &mut self.buffers
    }

    fn transmit_output(&mut self, amount: usize, _: NextTimeout) -> Result<(), Error> {
        self.apply_deadline()?;
        self.socket.write_all(&self.buffers.output()[..amount])?;
        Ok(self.socket.flush()?)
    }

    fn await_input(&mut self, _: NextTimeout) -> Result<bool, Error> {
        if self.limits.received_bytes == Some(0) {
            return Ok(false);
        }

        let length = loop {
            self.apply_deadline()?;
            match self.socket.read(self.buffers.input_append_buf()) {
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                result => break result?,
            }
        };

        self.buffers.input_appended(length);
        self.limits.received_bytes =
            self.limits.received_bytes.map(|remaining| remaining.saturating_sub(length));
        Ok(length > 0)
    }

    /// Keeps the connection out of ureq's pool.
    fn is_open(&mut self) -> bool {
        false
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};
    use std::time::Duration;

    use super::*;

    /// Sends a request to a server that responds with `start`, and then repeats `filler` for as
    /// long as it can. Returns the status code and body of the response, and the request as the
    /// server has received it.
    fn exchange(
        request: &HttpRequest,
        limits: Limits,
        start: &'static str,
        filler: &'static str,
    ) -> (io::Result<(u16, Vec<u8>)>, String) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let socket = Socket::Plain(TcpStream::connect(listener.local_addr().unwrap()).unwrap());
        let server = std::thread::spawn(move || {
            let (mut client, _) = listener.accept().unwrap();
            client.write_all(start.as_bytes()).unwrap();
            while !filler.is_empty() && client.write_all(filler.as_bytes()).is_ok() {}
            let mut request_bytes = Vec::new();
            let _ = client.read_to_end(&mut request_bytes);
            String::from_utf8(request_bytes).unwrap()
        });
        let result = send(socket, request, limits).and_then(|mut response| {
            let mut body = Vec::new();
            response.body_mut().as_reader().read_to_end(&mut body)?;
            Ok((response.status().as_u16(), body))
        });
        (result, server.join().unwrap())
    }

    #[test]
    fn a_request_goes_to_the_socket_and_no_redirect_is_followed() {
        let redirect =
            "HTTP/1.1 302 Found\r\nLocation: http://127.0.0.1:1/\r\nContent-Length: 2\r\n\r\nhi";
        let long_header = vec![("X-Long".into(), "x".repeat(20_000))];
        for (method, body, length) in
            [("GET", "", None), ("POST", "", Some(0)), ("GET", "abc", Some(3))]
        {
            let headers = long_header.clone();
            let request = HttpRequest::new(method, "a:1", "/b?c");
            let request = HttpRequest { headers, body: body.into(), ..request };
            let (result, request_text) = exchange(&request, Limits::default(), redirect, "");
            assert_eq!(result.unwrap(), (302, b"hi".to_vec()));
            assert!(
                request_text.starts_with(&format!("{method} /b?c HTTP/1.1\r\n")),
                "{request_text}"
            );
            assert!(
                request_text.contains("\nhost: a:1\r")
                    && request_text.contains("\nconnection: close\r"),
                "{request_text}"
            );
            let sent_length = request_text
                .lines()
                .find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
            assert_eq!(
                (sent_length, request_text.split_once("\r\n\r\n").unwrap().1),
                (length, body)
            );
        }
    }

    #[test]
    fn an_endless_response_ends_at_a_limit() {
        let request = HttpRequest::new("GET", "a", "/");
        let size_limit = Limits { received_bytes: Some(100_000), deadline: None };
        let (status, body) =
            exchange(&request, size_limit, "HTTP/1.1 200 OK\r\n\r\n", "endless").0.unwrap();
        assert!(status == 200 && body.len() < 100_000 + INPUT_BYTES);
        for (start, filler) in [
            ("", "HTTP/1.1 100 Continue\r\n\r\n"),
            ("HTTP/1.1 200 OK\r\nX: ", "endless"),
            ("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n", "Trailer: endless\r\n"),
            ("HTTP/1.1 200 OK\r\nX: \x7f\r\n\r\n", ""),
        ] {
            let (result, _) = exchange(&request, size_limit, start, filler);
            assert!(!result.is_ok_and(|(_, body)| !body.is_empty()), "{start}{filler}");
        }
        for (start, filler) in
            [("", ""), ("", "HTTP/1.1 100 Continue\r\n\r\n"), ("HTTP/1.1 200 OK\r\n\r\n", "x")]
        {
            let time_limit = Limits {
                deadline: Some(Instant::now() + Duration::from_millis(50)),
                received_bytes: None,
            };
            let kind = exchange(&request, time_limit, start, filler).0.unwrap_err().kind();
            assert!(
                matches!(kind, ErrorKind::TimedOut | ErrorKind::WouldBlock),
                "{start}{filler}: {kind}"
            );
        }
    }
}
