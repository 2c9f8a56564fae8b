//! The agent's DNS port. It passes queries to a server, and repeats the last answer if none responds.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, ToSocketAddrs, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use quorate_doors::consul::dns::answer::answer;
use quorate_doors::consul::dns::question::HEADER;
use quorate_doors::consul::dns::{Config, Found, Lookup, Question, Rejected};

use super::connections::Connection;
use super::{Agent, spawn_one_of};

/// How long one server may take. Resolvers usually wait five seconds in all.
const PATIENCE: Duration = Duration::from_millis(1500);
const IDLE: Duration = Duration::from_secs(10);
/// The response codes of answers.
const NO_ERROR: u8 = 0;
const NAME_ERROR: u8 = 3;

pub fn bind(at: SocketAddr) -> io::Result<(UdpSocket, TcpListener)> {
    Ok((UdpSocket::bind(at)?, TcpListener::bind(at)?))
}

pub fn serve_datagrams(agent: &Arc<Agent>, socket: UdpSocket) {
    let (socket, running, mut buffer) = (Arc::new(socket), Arc::default(), [0; 4096]);
    loop {
        let Ok((length, from)) = socket.recv_from(&mut buffer) else { continue };
        let (agent, socket, query) = (agent.clone(), socket.clone(), buffer[..length].to_vec());
        spawn_one_of(&running, move || {
            drop(resolve(&agent, &query, true).map(|response| socket.send_to(&response, from)))
        });
    }
}

pub fn serve_stream(agent: &Agent, connection: &Connection) -> io::Result<()> {
    let client = connection.stream();
    set_timeouts(client, IDLE)?;
    while let Some(response) = resolve(agent, &read_message(client)?, false) {
        connection.on_request();
        write_message(client, &response)?;
    }
    Ok(())
}

fn set_timeouts(stream: &TcpStream, span: Duration) -> io::Result<()> {
    stream.set_read_timeout(Some(span))?;
    stream.set_write_timeout(Some(span))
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

fn ask(at: SocketAddr, query: &[u8], is_datagram: bool) -> io::Result<Vec<u8>> {
    if !is_datagram {
        let stream = TcpStream::connect_timeout(&at, PATIENCE)?;
        set_timeouts(&stream, PATIENCE)?;
        return write_message(&stream, query).and_then(|()| read_message(&stream));
    }
    let socket = UdpSocket::bind(if at.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
    socket.connect(at)?;
    socket.set_read_timeout(Some(PATIENCE))?;
    socket.send(query)?;
    let mut response = vec![0; 4096];
    let length = socket.recv(&mut response)?;
    response.truncate(length);
    Ok(response)
}

/// Returns `None` if the message gets no response.
fn resolve(agent: &Agent, query: &[u8], is_datagram: bool) -> Option<Vec<u8>> {
    let config = Config::default();
    let mut question = match Question::read(query, is_datagram, &config) {
        Ok(question) => question,
        Err(Rejected::Respond(refusal)) => return Some(refusal.into()),
        Err(Rejected::Ignore) => return None,
    };
    // The id and the name's letter case differ from query to query.
    let end = HEADER + question.name.as_slice().len();
    let key = format!(
        "{:?}",
        (question.name.as_slice().to_ascii_lowercase(), question.rtype, question.class, question.datagram)
    );
    let servers = agent.servers.in_order().into_iter().filter(|_| !agent.servers.are_gone.load(Relaxed));
    let servers = servers.filter(|server| !server.is_foreign.load(Relaxed)).filter_map(|server| {
        let port = Some(server.dns.load(Relaxed)).filter(|port| *port > 0)?;
        (&*server.host, port).to_socket_addrs().ok()?.next()
    });
    let is_foreign = question.lookup == Lookup::Foreign;
    let recursors = agent.plan.recursors.iter().copied().filter(|_| is_foreign);
    let mut responses = recursors.chain(servers).filter_map(|at| ask(at, query, is_datagram).ok());
    if let Some(response) = responses.find(|response| response.len() >= end && response[..2] == query[..2]) {
        // An error must not replace the last answer, because any client can provoke one.
        if !is_foreign && matches!(response[3] & 0xf, NO_ERROR | NAME_ERROR) {
            agent.names.put(key, response.clone(), response.len());
        }
        return Some(response);
    }
    if let Some((mut response, _)) = agent.names.get(&key) {
        response[..2].copy_from_slice(&query[..2]);
        response[HEADER..end].copy_from_slice(question.name.as_slice());
        return Some(response);
    }
    question.fail();
    Some(answer(&question, &Found::Nothing, &config, 0))
}
