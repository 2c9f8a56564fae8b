//! The agent's DNS port. It forwards queries to a server, and serves the cached response if no
//! server responds.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, ToSocketAddrs, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use quorate_consul::dns::answer::build_response;
use quorate_consul::dns::question::HEADER_LEN;
use quorate_consul::dns::{Config, InvalidQuery, Lookup, LookupResult, Question};

use super::connections::Connection;
use super::{Agent, spawn_limited};

/// How long to wait for each server. The resolvers of clients usually wait five seconds in total.
const QUERY_TIMEOUT: Duration = Duration::from_millis(1500);
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The DNS response codes of the responses that may be cached.
const NO_ERROR: u8 = 0;
const NAME_ERROR: u8 = 3;

pub fn bind(address: SocketAddr) -> io::Result<(UdpSocket, TcpListener)> {
    Ok((UdpSocket::bind(address)?, TcpListener::bind(address)?))
}

pub fn serve_datagrams(agent: &Arc<Agent>, socket: UdpSocket) {
    let socket = Arc::new(socket);
    let thread_count = Arc::default();
    let mut buffer = [0; 4096];
    loop {
        let Ok((length, client)) = socket.recv_from(&mut buffer) else { continue };
        let agent = agent.clone();
        let socket = socket.clone();
        let query = buffer[..length].to_vec();
        spawn_limited(&thread_count, move || {
            drop(resolve(&agent, &query, true).map(|response| socket.send_to(&response, client)))
        });
    }
}

pub fn serve_stream(agent: &Agent, connection: &Connection) -> io::Result<()> {
    let client = connection.stream();
    set_timeouts(client, IDLE_TIMEOUT)?;
    while let Some(response) = resolve(agent, &read_message(client)?, false) {
        connection.on_request();
        write_message(client, &response)?;
    }
    Ok(())
}

fn set_timeouts(stream: &TcpStream, timeout: Duration) -> io::Result<()> {
    stream.set_read_timeout(Some(timeout))?;
    stream.set_write_timeout(Some(timeout))
}

fn read_message(mut stream: &TcpStream) -> io::Result<Vec<u8>> {
    let mut length = [0; 2];
    stream.read_exact(&mut length)?;
    let mut message = vec![0; u16::from_be_bytes(length).into()];
    stream.read_exact(&mut message).map(|()| message)
}

fn write_message(mut stream: &TcpStream, message: &[u8]) -> io::Result<()> {
    stream.write_all(&[&(message.len() as u16).to_be_bytes(), message].concat())
}

fn query_server(address: SocketAddr, query: &[u8], is_datagram: bool) -> io::Result<Vec<u8>> {
    if !is_datagram {
        let stream = TcpStream::connect_timeout(&address, QUERY_TIMEOUT)?;
        set_timeouts(&stream, QUERY_TIMEOUT)?;
        return write_message(&stream, query).and_then(|()| read_message(&stream));
    }
    let socket = UdpSocket::bind(if address.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
    socket.connect(address)?;
    socket.set_read_timeout(Some(QUERY_TIMEOUT))?;
    socket.send(query)?;
    let mut response = vec![0; 4096];
    let length = socket.recv(&mut response)?;
    response.truncate(length);
    Ok(response)
}

/// Returns the response to a DNS query, or `None` if the query must be ignored.
fn resolve(agent: &Agent, query: &[u8], is_datagram: bool) -> Option<Vec<u8>> {
    let config = Config::default();
    let mut question = match Question::parse(query, is_datagram, &config) {
        Ok(question) => question,
        Err(InvalidQuery::Respond(rejection)) => return Some(rejection.into()),
        Err(InvalidQuery::Ignore) => return None,
    };

    // The cache key omits the query id and the name's letter case, which vary between queries.
    let name_end = HEADER_LEN + question.name.as_slice().len();
    let key = format!(
        "{:?}",
        (
            question.name.as_slice().to_ascii_lowercase(),
            question.rtype,
            question.class,
            question.udp_size_max
        )
    );

    let servers = agent
        .servers
        .by_priority()
        .into_iter()
        .filter(|_| !agent.servers.all_unreachable.load(Relaxed));
    let servers =
        servers.filter(|server| !server.is_other_datacenter.load(Relaxed)).filter_map(|server| {
            let port = Some(server.dns_port.load(Relaxed)).filter(|port| *port > 0)?;
            (&*server.host, port).to_socket_addrs().ok()?.next()
        });
    let is_external = question.lookup == Lookup::External;
    let recursors = agent.config.recursors.iter().copied().filter(|_| is_external);

    let mut responses = recursors
        .chain(servers)
        .filter_map(|address| query_server(address, query, is_datagram).ok());
    if let Some(response) =
        responses.find(|response| response.len() >= name_end && response[..2] == query[..2])
    {
        // Cache only successes and "no such name" responses. Any client can provoke other errors,
        // and those must not replace the cached answer.
        if !is_external && matches!(response[3] & 0xf, NO_ERROR | NAME_ERROR) {
            agent.dns_cache.put(key, response.clone(), response.len());
        }
        return Some(response);
    }

    if let Some((mut response, _)) = agent.dns_cache.get(&key) {
        response[..2].copy_from_slice(&query[..2]);
        response[HEADER_LEN..name_end].copy_from_slice(question.name.as_slice());
        return Some(response);
    }

    question.fail();
    Some(build_response(&question, &LookupResult::NotFound, &config, 0))
}
