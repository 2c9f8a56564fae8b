//! Connections that other nodes have dialled, and on which they send.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use quorate_base::ports::Net;
use quorate_base::{BootCount, ConnId, Fingerprint, Identity, MEMBERS_MAX, MemberId, Nanos, NodeId};
use quorate_replica::{FRAME_MAX, HELLO_MAX, Hello, Msg};

use super::link::{Link, LinkState};
use super::proof::Nonce;
use super::questions::{Asked, Asker};
use super::{GUESTS_MAX, INCARNATIONS_MAX, PeerOut, Peers, members};

/// A connection that a peer has dialled, and on which it sends.
#[derive(Debug, Default)]
pub struct Inlet {
    pub from: Option<MemberId>,
    /// The key that the caller has proved to have.
    pub key: Option<Fingerprint>,
    pub address: Option<IpAddr>,
    /// The identity in its certificate; `None`: the connection is not encrypted.
    pub by: Option<Arc<Identity>>,
    pub since: Nanos,
    pub partial: Vec<u8>,
    /// Its hello, and the nonce with which it must prove that it has the secret.
    pub asked: Option<(Hello, Nonce)>,
    /// The progress of a question that was sent before a hello.
    pub asker: Asker,
    /// Its question to the admin door.
    pub page: Option<Asked>,
    /// Output that is sent when the send in flight is done.
    pub reply: Vec<u8>,
    pub sending: bool,
}

impl Inlet {
    pub fn answer(&mut self, conn: ConnId, net: &mut impl Net) {
        if !self.sending && !self.reply.is_empty() {
            self.sending = true;
            net.send(conn, std::mem::take(&mut self.reply));
        }
    }
}

fn is_impostor(keys: &[(MemberId, Fingerprint)], from: MemberId, key: Option<Fingerprint>) -> bool {
    keys.iter().any(|(member, known)| *member == from && Some(*known) != key)
}

impl Peers {
    pub(super) fn take_bytes(&mut self, inlet: &mut Inlet, bytes: &[u8]) -> Result<(), &'static str> {
        if inlet.partial.is_empty() {
            let mut input = bytes;
            self.take_frames(inlet, &mut input)?;
            inlet.partial.extend_from_slice(input);
        } else {
            inlet.partial.extend_from_slice(bytes);
            let partial = std::mem::take(&mut inlet.partial);
            let mut input = &partial[..];
            self.take_frames(inlet, &mut input)?;
            let rest = partial.len() - input.len();
            inlet.partial = partial;
            inlet.partial.drain(..rest);
        }
        if inlet.partial.len() > FRAME_MAX + HELLO_MAX {
            Err("a frame exceeds the size limit")
        } else {
            Ok(())
        }
    }

    fn take_frames(&mut self, inlet: &mut Inlet, input: &mut &[u8]) -> Result<(), &'static str> {
        let from = match inlet.from {
            Some(from) => from,
            None => {
                if self.answer_question(inlet, input)? {
                    return Ok(());
                }
                let Some((mut hello, key)) = self.take_hello(inlet, input)? else { return Ok(()) };
                hello.address = hello.address.map(|said| members::reached_at(said, inlet.address));
                self.admit(&hello, key)?;
                (inlet.from, inlet.key) = (Some(hello.from), key);
                hello.from
            }
        };
        let (is_guest, mut left) = (self.is_guest(from), input.len());
        while let Some(msg) = Msg::take(input)? {
            if is_guest {
                self.charge_guest(&msg, std::mem::replace(&mut left, input.len()) - input.len())?;
            }
            self.trips.hear(from.id, &msg);
            self.notify_order(PeerOut::Message { from, key: inlet.key, msg });
        }
        Ok(())
    }

    /// `key`: the key that the caller has proved to have.
    fn admit(&mut self, hello: &Hello, key: Option<Fingerprint>) -> Result<(), &'static str> {
        if is_impostor(&self.keys, hello.from, key) {
            return Err(
                "it claims to be a member, but does not have the key that the configuration records for that member: if \
                 the file `key` of that member's data directory was lost, format a new directory and replace the member",
            );
        }
        let call = (hello.standing.boot, hello.call);
        let known = self.latest_calls.iter().position(|(sender, ..)| *sender == hello.from);
        // The call of an impostor, which had another key, must not count against the member.
        if known.is_some_and(|at| call < self.latest_calls[at].1 && key == self.latest_calls[at].2) {
            return Err(
                "it has a newer connection, or its data directory was restored from an old copy: if it stays unreachable, \
                 format a new directory and replace the member",
            );
        }
        // Forgets the caller that called longest ago, but none that is still connected.
        let gone =
            |(sender, ..): &(MemberId, _, _)| !self.inlets.values().any(|inlet| inlet.from == Some(*sender));
        let full = self.latest_calls.len() >= INCARNATIONS_MAX;
        let forgotten = known.or_else(|| full.then(|| self.latest_calls.iter().position(gone).unwrap_or(0)));
        if let Some(at) = forgotten {
            self.latest_calls.remove(at);
        }
        self.latest_calls.push((hello.from, call, key));
        self.notify_order(PeerOut::Hello { from: hello.from, standing: hello.standing, key });
        // A node that connects can probably be reached, too: the network has recovered, or its process has started.
        if let Some(link) = self.links.get_mut(&hello.from.id)
            && let LinkState::Down { dial_at: next } | LinkState::Dialling { next, .. } = &mut link.state
        {
            *next = Nanos(0);
        }
        if let Some(address) = hello.address
            && self.links.len() < MEMBERS_MAX + GUESTS_MAX
        {
            let guest = || Link { guest: true, ..Link::new(address.to_string(), Nanos(0)) };
            self.links.entry(hello.from.id).or_insert_with(guest);
        }
        Ok(())
    }

    /// The boot count that this member had in its newest call. A call with a lower count is rejected.
    pub fn latest_boot(&self, member: MemberId) -> Option<BootCount> {
        self.latest_calls.iter().find(|(sender, ..)| *sender == member).map(|(_, (boot, _), _)| *boot)
    }

    /// Closes the earlier connections of a member that has connected again. Their remaining messages would arrive after newer
    /// ones, and promises are valid only if messages arrive in the order in which they were sent.
    pub(super) fn end_earlier_calls(&mut self, from: MemberId, net: &mut impl Net) {
        self.inlets.retain(|conn, inlet| {
            let earlier = inlet.from == Some(from);
            if earlier {
                net.close(*conn);
            }
            !earlier
        });
    }

    /// Closes the connections that were admitted before this node knew their members' keys, and that lack those keys.
    pub(super) fn end_impostors(&mut self, net: &mut impl Net) {
        self.inlets.retain(|conn, inlet| {
            let is_false = inlet.from.is_some_and(|from| is_impostor(&self.keys, from, inlet.key));
            if is_false {
                net.close(*conn);
            }
            !is_false
        });
    }

    pub(super) fn disconnect(&mut self, id: NodeId, net: &mut impl Net) {
        self.inlets.retain(|conn, inlet| {
            let is_meant = inlet.from.is_some_and(|from| from.id == id);
            if is_meant {
                net.close(*conn);
            }
            !is_meant
        });
    }

    pub(super) fn on_inlet_lost(&mut self, inlet: &Inlet, net: &mut impl Net) {
        let Some(id) = inlet.from.map(|from| from.id) else { return };
        if calls(&self.inlets, id) || !self.links.get(&id).is_some_and(|link| link.guest) {
            return;
        }
        let link = self.links.remove(&id).expect("checked above");
        if let Some(conn) = link.state.conn() {
            net.close(conn);
            self.notify_order(PeerOut::Down { id, refused: false });
        }
    }
}

/// Whether `id` is connected to this node.
pub fn calls(inlets: &BTreeMap<ConnId, Inlet>, id: NodeId) -> bool {
    inlets.values().any(|inlet| inlet.from.is_some_and(|from| from.id == id))
}
