//! Follows the bytes of one connection, and records its requests and responses.

use quorate_codecs::DecodeError;

use crate::client::{Received, Reply};
use crate::mask::Masker;
use crate::record::{Class, Event, Protocol, Request};
use crate::recording::Recording;
use crate::{consul, etcd, zk};

/// A tap gives up if it would have to keep more of an incomplete message.
pub(crate) const BUFFER_BYTES_MAX: usize = 16 << 20;
/// A tap gives up if more requests of its connection wait for responses.
const PENDING_MAX: usize = 1 << 17;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    ToServer,
    ToClient,
}

/// The parser of one protocol. Both methods take complete messages off the front of `input`.
pub(crate) trait Observer {
    fn on_requests(&mut self, input: &mut &[u8], log: &mut Log<'_>) -> Result<(), DecodeError>;
    fn on_replies(&mut self, input: &mut &[u8], log: &mut Log<'_>) -> Result<(), DecodeError>;
}

/// The requests that wait for responses, by their ids.
type PendingRequests = std::collections::BTreeMap<u64, Request>;

/// Where an observer reports what it has seen.
pub(crate) struct Log<'a> {
    conn: u32,
    recording: &'a mut Recording,
    pending: &'a mut PendingRequests,
}

impl Log<'_> {
    pub fn masker(&self) -> &Masker {
        &self.recording.masker
    }

    /// The id that the next request will get.
    pub fn next_id(&self) -> u64 {
        self.recording.request_count() + 1
    }

    /// Returns the id with which the observer must report the reply.
    pub fn request(&mut self, request: Request) -> u64 {
        let id = self.recording.add_request(self.conn, &request);
        if !matches!(request.class(), Class::OneWay | Class::Skipped) {
            self.pending.insert(id, request);
        }
        id
    }

    pub fn received(&mut self, received: Received) {
        match received {
            Received::Reply(id, reply) => self.reply(id, Some(&reply)),
            Received::Events(count) => self.recording.push(&Event::Notified { count }),
        }
    }

    /// `reply` is `None` if the client has cancelled the request.
    pub fn reply(&mut self, id: u64, reply: Option<&Reply>) {
        if let Some(request) = self.pending.remove(&id) {
            let response = reply.map(|reply| request.interpret(reply, self.masker()));
            self.recording.add_response(id, response);
        }
    }
}

/// No input makes a tap fail. It only stops recording its connection.
pub struct Tap {
    conn: u32,
    /// `None` once the connection could not be parsed.
    observer: Option<Box<dyn Observer>>,
    /// The incomplete message in each `Direction`.
    buffers: [Vec<u8>; 2],
    pending: PendingRequests,
}

impl Tap {
    pub fn open(protocol: Protocol, server: u16, recording: &mut Recording) -> Tap {
        let observer: Box<dyn Observer> = match protocol {
            Protocol::Zk => Box::<zk::ZkObserver>::default(),
            Protocol::Etcd => Box::<etcd::EtcdObserver>::default(),
            Protocol::Consul => Box::<consul::ConsulObserver>::default(),
        };
        Tap {
            conn: recording.open(server),
            observer: Some(observer),
            buffers: Default::default(),
            pending: PendingRequests::new(),
        }
    }

    pub fn feed(&mut self, direction: Direction, bytes: &[u8], recording: &mut Recording) {
        let Some(observer) = &mut self.observer else { return };
        let buffer = &mut self.buffers[direction as usize];
        buffer.extend_from_slice(bytes);

        let mut input = &buffer[..];
        let log = &mut Log { conn: self.conn, recording, pending: &mut self.pending };
        let result = match direction {
            Direction::ToServer => observer.on_requests(&mut input, log),
            Direction::ToClient => observer.on_replies(&mut input, log),
        };

        let rest_len = input.len();
        buffer.drain(..buffer.len() - rest_len);
        if rest_len == 0 {
            buffer.shrink_to(1 << 16);
        }
        if result.is_err() || rest_len > BUFFER_BYTES_MAX || self.pending.len() > PENDING_MAX {
            self.give_up(recording);
        }
    }

    fn give_up(&mut self, recording: &mut Recording) {
        self.observer = None;
        self.buffers = Default::default();
        self.abandon_requests(recording);
        recording.push(&Event::Unparsed { conn: self.conn });
    }

    fn abandon_requests(&mut self, recording: &mut Recording) {
        for id in std::mem::take(&mut self.pending).into_keys() {
            recording.add_response(id, None);
        }
    }

    pub fn close(mut self, recording: &mut Recording) {
        self.abandon_requests(recording);
        recording.push(&Event::Close { conn: self.conn });
    }
}
