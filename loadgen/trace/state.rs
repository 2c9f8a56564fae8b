//! The data around a trace: the state at the start of a recording, and the room of a replay.

use anyhow::{Result, bail};

use crate::client::Reply;
use crate::file::Block;
use crate::mask::Masker;
use crate::record::{Event, Protocol, Request, Response};
use crate::recording::Recording;
use crate::{consul, etcd, zk};

/// A scan keeps this many requests in flight.
pub(crate) const BATCH_LEN: usize = 256;
/// The starting state is spread over this many connections to each server.
const CONNS_PER_SERVER: usize = 4;

/// Blocking access to a cluster. Its requests have the servers' real names.
pub trait Caller {
    fn server_count(&self) -> usize;

    /// Sends the requests in order to one server, and returns their replies.
    fn call_all(&mut self, server: usize, requests: &[Request]) -> Result<Vec<Reply>>;

    fn call(&mut self, server: usize, request: Request) -> Result<Reply> {
        Ok(self.call_all(server, &[request])?.remove(0))
    }
}

/// Records the requests that would create a server's present data, as if clients had sent them.
pub struct StartingState<'a> {
    recording: &'a mut Recording,
    write_block: &'a mut dyn FnMut(Block) -> Result<()>,
    conns: Vec<[u32; CONNS_PER_SERVER]>,
    /// The number of keys that the scan was not allowed to read.
    pub(crate) denied_count: u64,
}

impl StartingState<'_> {
    /// Reads all data, and records it and then `Event::Start`. Returns the number of znodes whose
    /// children it was not allowed to list.
    pub fn record(
        protocol: Protocol,
        caller: &mut dyn Caller,
        recording: &mut Recording,
        write_block: &mut dyn FnMut(Block) -> Result<()>,
    ) -> Result<u64> {
        let open = |server| std::array::from_fn(|_| recording.open(server as u16));
        let conns = Vec::from_iter((0..caller.server_count()).map(open));
        let mut state = StartingState { recording, write_block, conns, denied_count: 0 };

        match protocol {
            Protocol::Zk => zk::state::scan(caller, &mut state)?,
            Protocol::Etcd => etcd::state::scan(caller, &mut state)?,
            Protocol::Consul => consul::state::scan(caller, &mut state)?,
        }

        for &conn in state.conns.as_flattened() {
            if protocol == Protocol::Zk {
                let id = state.recording.add_request(conn, &Request::Zk(zk::Request::Close));
                state.recording.add_response(id, None);
            }
            state.recording.push(&Event::Close { conn });
        }
        Ok(state.denied_count)
    }

    pub(crate) fn masker(&self) -> &Masker {
        &self.recording.masker
    }

    /// `response` tells the versions and ids that the recorded server has.
    pub(crate) fn add(
        &mut self,
        server: usize,
        request: Request,
        response: Response,
    ) -> Result<()> {
        let conn = self.conns[server][self.recording.request_count() as usize % CONNS_PER_SERVER];
        let id = self.recording.add_request(conn, &request);
        self.recording.add_response(id, Some(response));

        while let Some(block) = self.recording.take_block() {
            (self.write_block)(block)?;
        }
        Ok(())
    }
}

/// A root below which no data existed. A replay writes only there.
pub struct Claim {
    protocol: Protocol,
    root: String,
    /// Whether the server holds keys that loadgen has not written.
    pub has_foreign_keys: bool,
}

impl Claim {
    pub fn take(
        protocol: Protocol,
        caller: &mut dyn Caller,
        root: &str,
        copy_count: usize,
    ) -> Result<Claim> {
        let is_free = match protocol {
            Protocol::Zk => zk::state::claim(caller, root, copy_count)?,
            Protocol::Etcd => etcd::state::claim(caller, root)?,
            Protocol::Consul => consul::state::claim(caller, root)?,
        };
        if !is_free {
            bail!(
                "the server already has data under {root}, and a replay overwrites nothing; choose \
                 another --prefix, or leave it out"
            );
        }

        let has_foreign_keys = protocol == Protocol::Etcd && etcd::state::has_foreign_keys(caller);
        Ok(Claim { protocol, root: root.into(), has_foreign_keys })
    }

    /// Deletes what the replay has left.
    pub fn release(&self, caller: &mut dyn Caller) -> Result<()> {
        match self.protocol {
            Protocol::Zk => zk::state::remove(caller, &self.root),
            Protocol::Etcd => etcd::state::remove(caller, &self.root),
            Protocol::Consul => consul::state::remove(caller, &self.root),
        }
    }
}

/// Passes a reply on if its code is 0 or one of `allowed_codes`.
pub(crate) fn check(reply: Reply, allowed_codes: &[i32], action: &str) -> Result<Reply> {
    if reply.code != 0 && !allowed_codes.contains(&reply.code) {
        bail!(
            "cannot {action}: the server responded with code {}; if it needs a login, pass --user or \
             --token",
            reply.code
        );
    }
    Ok(reply)
}
