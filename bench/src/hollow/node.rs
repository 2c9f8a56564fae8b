//! A node of `bench hollow`. The node logs its clients' writes and responds once they are durable
//! on two nodes.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::path::PathBuf;

use quorate_base::ports::{DiskEvent, NetEvent, Turn};
use quorate_base::{ConnId, Index, Nanos};
use quorate_frames::reply::{self, Status};
use quorate_kv::ops::Record;
use quorate_native::door::wire;
use quorate_native::door::wire::{BODY_MAX, ParseResult, RequestKind, ResponseKind, Welcome};
use quorate_pipeline::stage_group::{Ports, StageGroup};

use super::LEADER;
use super::links::{self, Links, MessageKind};
use super::log::Log;

/// The maximum batch size, as in the server.
const BATCH_BYTES_MAX: usize = 512 << 10;
const BATCHES_IN_FLIGHT_MAX: u64 = 4;

/// The length of the prefix that precedes each client request in the log. The prefix identifies the
/// client's connection and gives the request's length: `slot u32 | generation u32 | node u32 |
/// length u32`.
const PREFIX_LEN: usize = 16;

pub struct Node {
    node_id: u8,
    leader: SocketAddr,
    has_dialled: bool,
    /// The file that the node creates once it can serve clients.
    ready_file: Option<PathBuf>,
    links: Links,
    /// The connected nodes: both followers if this node is the leader, and otherwise only the
    /// leader.
    peers: Vec<Peer>,
    log: Log,
    /// Commands that wait to be batched or forwarded to the leader.
    proposals: Vec<u8>,
    /// The length in bytes and the command count of each chunk, a group of consecutive commands in
    /// `proposals`. A batch consists of whole chunks.
    chunks: VecDeque<(usize, u32)>,
    /// The number of commands in `proposals` that are not in a chunk yet.
    unchunked_count: u32,
    commit_index: Index,
    reads: PendingReads,
    responses: CannedResponses,
}

struct Peer {
    conn: ConnId,
    durable_index: Index,
    sent_commit: Index,
}

/// Linearizable reads that wait for their read round to start or to end. A read round is an
/// exchange in which a quorum confirms the leader, on behalf of a group of reads.
#[derive(Default)]
struct PendingReads {
    unsent_reads: Vec<(ConnId, u64)>,
    in_flight: VecDeque<(u64, Vec<(ConnId, u64)>)>,
    round: u64,
}

/// The fixed response bodies for all writes and all reads.
struct CannedResponses {
    write: Vec<u8>,
    read: Vec<u8>,
}

impl Node {
    pub fn new(node_id: u8, leader: SocketAddr, ready_file: PathBuf) -> Node {
        let mut write = Vec::new();
        let mut read = Vec::new();
        reply::write_status(&mut write, Status::Ok, 1);
        let start = reply::begin(&mut read);
        read.extend_from_slice(&1u64.to_le_bytes());
        read.extend_from_slice(&1u64.to_le_bytes());
        let key = &[b'k'; 17];
        let value = &[b'v'; 100];
        Record { key, value, mod_revision: 1, create_revision: 1, version: 1, lease: 0, flags: 0 }
            .write(true, &mut read);
        reply::finish(&mut read, start, Status::Ok, 0, 1);
        Node {
            node_id,
            leader,
            has_dialled: false,
            ready_file: Some(ready_file),
            links: Links::default(),
            peers: Vec::new(),
            log: Log::default(),
            proposals: Vec::new(),
            chunks: VecDeque::new(),
            unchunked_count: 0,
            commit_index: Index(0),
            reads: PendingReads::default(),
            responses: CannedResponses { write, read },
        }
    }

    fn is_leader(&self) -> bool {
        self.node_id == LEADER
    }

    fn on_bytes(&mut self, conn: ConnId, bytes: &[u8], ports: &mut impl Ports) {
        let Some(partial_frame) = self.links.partial_frame(conn) else { return };
        let mut joined_bytes = std::mem::take(partial_frame);
        let mut rest = bytes;
        if !joined_bytes.is_empty() {
            joined_bytes.extend_from_slice(bytes);
            rest = &joined_bytes;
        }

        if self.peers.iter().any(|peer| peer.conn == conn) {
            while let Some((kind, number, payload)) = links::take_frame(&mut rest) {
                self.on_peer(conn, kind, number, payload, ports);
            }
        } else if self.is_leader()
            && rest.get(4..8).is_some_and(|kind| kind == (MessageKind::Hello as u32).to_le_bytes())
        {
            links::take_frame(&mut rest);
            self.peers.push(Peer { conn, durable_index: Index(0), sent_commit: Index(0) });
        } else {
            self.take_frames(conn, &mut rest);
        }

        let rest = rest.to_vec();
        if let Some(partial_frame) = self.links.partial_frame(conn) {
            *partial_frame = rest;
        }
    }

    fn take_frames(&mut self, conn: ConnId, rest: &mut &[u8]) {
        loop {
            let frame_start = *rest;
            let Ok(ParseResult::Frame(header, body)) = wire::take_frame(rest, BODY_MAX) else {
                return;
            };

            match RequestKind::from_byte(header.kind) {
                Some(RequestKind::Write) => {
                    let frame = &frame_start[..wire::HEADER_BYTES + body.len()];
                    for word in
                        [conn.slot, conn.generation, u32::from(self.node_id), frame.len() as u32]
                    {
                        self.proposals.extend_from_slice(&word.to_le_bytes());
                    }
                    self.proposals.extend_from_slice(frame);
                    self.proposals.resize(self.proposals.len().next_multiple_of(16), 0);
                    self.unchunked_count += 1;
                }
                Some(RequestKind::Read) => self.reads.unsent_reads.push((conn, header.request_id)),
                Some(kind) => {
                    let Some(out) = self.links.out(conn) else { return };
                    let (kind, body) = match kind {
                        RequestKind::ReadLocal => (ResponseKind::Reply, &self.responses.read[..]),
                        RequestKind::Hello => {
                            (ResponseKind::Welcome, &Welcome { body_max: BODY_MAX }.encode()[..])
                        }
                        _ => (ResponseKind::Pong, &[][..]),
                    };
                    wire::put_frame(out, kind as u8, header.request_id, body);
                }
                None => {}
            }
        }
    }

    fn on_peer(
        &mut self,
        conn: ConnId,
        kind: MessageKind,
        number: u64,
        payload: &[u8],
        ports: &mut impl Ports,
    ) {
        match kind {
            MessageKind::Hello => {}
            MessageKind::Forward => {
                self.proposals.extend_from_slice(payload);
                self.unchunked_count += number as u32;
                self.close_chunk();
            }
            MessageKind::Durable => {
                let peer = self
                    .peers
                    .iter_mut()
                    .find(|peer| peer.conn == conn)
                    .expect("the connection belongs to a peer");
                peer.durable_index = Index(number);
            }
            MessageKind::ReadIndex => self.send(conn, MessageKind::ReadIndexResponse, number, &[]),
            MessageKind::ReadRound if self.is_leader() => self.confirm_reads(number),
            MessageKind::ReadRound => self.send(conn, MessageKind::ReadRound, number, &[]),
            MessageKind::ReadIndexResponse => self.confirm_reads(number),
            MessageKind::Append => {
                self.log.append_replicated(payload, ports);
                self.commit_index = Index(number);
            }
            MessageKind::Committed => self.commit_index = Index(number),
        }
    }

    fn send(&mut self, to: ConnId, kind: MessageKind, number: u64, payload: &[u8]) {
        if let Some(out) = self.links.out(to) {
            links::put_frame(out, kind, number, payload);
        }
    }

    /// Groups the proposals that were added since the previous call into one chunk.
    fn close_chunk(&mut self) {
        let chunked_len: usize = self.chunks.iter().map(|chunk| chunk.0).sum();
        if self.proposals.len() > chunked_len {
            self.chunks.push_back((
                self.proposals.len() - chunked_len,
                std::mem::take(&mut self.unchunked_count),
            ));
        }
    }

    /// Responds to the reads of all rounds up to `round`, after a quorum has confirmed the leader.
    fn confirm_reads(&mut self, round: u64) {
        while self.reads.in_flight.front().is_some_and(|entry| entry.0 <= round) {
            for (conn, request_id) in
                self.reads.in_flight.pop_front().expect("the queue is not empty").1
            {
                if let Some(out) = self.links.out(conn) {
                    wire::put_frame(
                        out,
                        ResponseKind::Reply as u8,
                        request_id,
                        &self.responses.read,
                    );
                }
            }
        }
    }

    fn start_read_round(&mut self) {
        if self.reads.unsent_reads.is_empty() || self.peers.is_empty() {
            return;
        }
        self.reads.round += 1;
        let unsent_reads = std::mem::take(&mut self.reads.unsent_reads);
        self.reads.in_flight.push_back((self.reads.round, unsent_reads));
        let kind = if self.is_leader() { MessageKind::ReadRound } else { MessageKind::ReadIndex };
        for index in 0..self.peers.len() {
            self.send(self.peers[index].conn, kind, self.reads.round, &[]);
        }
    }

    /// Packs the proposals into batches and replicates them, until `BATCHES_IN_FLIGHT_MAX` batches
    /// are uncommitted. Only the leader calls this method.
    fn propose(&mut self, now: Nanos, ports: &mut impl Ports) {
        self.close_chunk();
        let mut offset = 0;
        while !self.chunks.is_empty()
            && self.log.last_index.0 - self.commit_index.0 < BATCHES_IN_FLIGHT_MAX
            && self.peers.len() == 2
        {
            let mut batch_bytes = 0;
            let mut count = 0;
            while let Some((chunk_len, command_count)) = self.chunks.front()
                && (batch_bytes == 0 || batch_bytes + chunk_len <= BATCH_BYTES_MAX)
            {
                batch_bytes += chunk_len;
                count += command_count;
                self.chunks.pop_front();
            }

            let block =
                self.log.seal(&self.proposals[offset..offset + batch_bytes], count, now, ports);
            offset += batch_bytes;
            for index in 0..self.peers.len() {
                self.peers[index].sent_commit = self.commit_index;
                self.send(self.peers[index].conn, MessageKind::Append, self.commit_index.0, &block);
            }
        }
        self.proposals.drain(..offset);
    }

    /// Commits the batches that are durable on the leader and on at least one follower.
    fn advance_commit(&mut self) {
        let follower_durable_index =
            self.peers.iter().map(|peer| peer.durable_index).max().unwrap_or_default();
        self.commit_index =
            self.commit_index.max(follower_durable_index.min(self.log.durable_index));
        for index in 0..self.peers.len() {
            if self.peers[index].sent_commit < self.commit_index {
                self.peers[index].sent_commit = self.commit_index;
                self.send(self.peers[index].conn, MessageKind::Committed, self.commit_index.0, &[]);
            }
        }
    }

    fn respond_to_writes(&mut self) {
        while let Some(batch) = self.log.pop_committed(self.commit_index) {
            let mut rest = batch.body();
            while let Some((prefix, frame)) = rest.split_first_chunk::<PREFIX_LEN>() {
                let u32_at = |offset| links::u32_at(prefix, offset);
                let length = u32_at(12) as usize;
                if u32_at(8) == u32::from(self.node_id)
                    && let Some(out) =
                        self.links.out(ConnId { slot: u32_at(0), generation: u32_at(4) })
                {
                    let request_id = frame[8..16].try_into().map_or(0, u64::from_le_bytes);
                    wire::put_frame(
                        out,
                        ResponseKind::Reply as u8,
                        request_id,
                        &self.responses.write,
                    );
                }
                rest = &frame[length.next_multiple_of(16)..];
            }
        }
    }
}

impl StageGroup for Node {
    fn on_net<P: Ports>(&mut self, _: Nanos, event: NetEvent<'_>, ports: &mut P) {
        match event {
            NetEvent::Accepted { conn, .. } => self.links.open(conn),
            NetEvent::Bytes { conn, bytes } => self.on_bytes(conn, bytes, ports),
            NetEvent::Sent { conn, buffer } => self.links.on_sent(conn, buffer),
            NetEvent::Closed { conn, .. } => {
                self.links.close(conn);
                assert!(self.peers.iter().all(|peer| peer.conn != conn), "a peer has disconnected");
            }
            NetEvent::Dialled { conn, .. } => {
                self.links.open(conn);
                self.peers.push(Peer { conn, durable_index: Index(0), sent_commit: Index(0) });
                self.send(conn, MessageKind::Hello, u64::from(self.node_id), &[]);
            }
            NetEvent::DialFailed { token, .. } => ports.dial(token, self.leader),
            NetEvent::Datagrams { .. } => unreachable!("a node has no UDP socket"),
        }
    }

    fn on_disk<P: Ports>(&mut self, _: Nanos, event: DiskEvent, _: &mut P) {
        let DiskEvent::Written { token, result } = event else {
            unreachable!("a node submits only writes")
        };
        result.expect("the disk works");
        if self.log.on_written(token) && !self.is_leader() {
            let leader = self.peers[0].conn;
            let durable_index = self.log.durable_index.0;
            self.send(leader, MessageKind::Durable, durable_index, &[]);
        }
    }

    fn turn<P: Ports>(&mut self, now: Nanos, ports: &mut P) -> Turn {
        if self.ready_file.is_some() {
            if !self.is_leader() && !std::mem::replace(&mut self.has_dialled, true) {
                ports.dial(0, self.leader);
            }
            if self.peers.len() == if self.is_leader() { 2 } else { 1 }
                && let Some(path) = self.ready_file.take()
            {
                std::fs::write(path, "").expect("the data directory is there");
            }
        }

        if self.is_leader() {
            self.advance_commit();
            self.propose(now, ports);
        } else if !self.proposals.is_empty() && !self.peers.is_empty() {
            let proposals = std::mem::take(&mut self.proposals);
            let count = std::mem::take(&mut self.unchunked_count);
            self.send(self.peers[0].conn, MessageKind::Forward, u64::from(count), &proposals);
            self.proposals = proposals;
            self.proposals.clear();
        }

        self.respond_to_writes();
        self.start_read_round();
        self.links.flush(ports);
        Turn::IDLE
    }

    fn on_wake(&mut self) {}

    fn is_quiet(&mut self) -> bool {
        false
    }

    fn is_blocked_on_send(&self) -> bool {
        self.links.has_backlog()
    }

    fn on_stop(&mut self, _: Nanos) {}

    fn is_done(&self) -> bool {
        false
    }
}
