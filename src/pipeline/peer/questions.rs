//! Questions at the peer port. A node that joins asks for the members. The admin door of another node asks for a page, or
//! forwards an order.
//!
//! ```text
//! question                       ─────────────▶
//!                                ◀─────────────  doubt, with a nonce
//! proof over the nonce           ─────────────▶
//!                                ◀─────────────  answer: magic u64 | length u32 | body
//! ```
//!
//! If there is a secret, the proof shows that the asking node has it. That is enough to get the members. For a page, the node
//! also signs its question with the key of its data directory, and only members' keys are accepted: a removed member still has
//! the secret. Until the configuration records keys, the secret is enough for pages, too. If links use TLS, only nodes'
//! certificates are accepted.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use quorate_base::planted::{self, Bug};
use quorate_base::ports::Net;
use quorate_base::{ConnId, NodeId};
use quorate_observe::Act;
use quorate_replica::Signed;

use super::dir_key::{DirKey, signer};
use super::proof::{ANSWER_MAGIC, Nonce};
use super::secrets::Secrets;
use super::{Inlet, Peers};
use crate::lane::{Rx, Tx};

/// Sent instead of a hello: asks for the members.
pub const QUESTION: &[u8] = b"quorate:who";
/// Sent instead of a hello: asks for a page of the admin door. The page's name and a line feed follow.
const PAGE: &[u8] = b"quorate:say";
/// The longest name of a page: an order to the leader may contain a host name.
const NAME_MAX: usize = 512;
/// Comes before the nonce with which the asking node proves that it may be answered.
pub const DOUBT: &[u8] = b"quorate?";

const MAGIC: &[u8; 8] = b"quorate:";
/// In the format of the admin door.
const REFUSAL: &[u8] = br#"{"error":"it answers only members, and its configuration does not record the key of this node's data directory"}"#;
pub(super) const STRANGE: &str = "the server at that address is not a quorate node";

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Question {
    Members,
    Page(String),
}

/// A page that another node asks for, or an order that it forwards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Asked {
    /// The member that has signed it. `None`: no member's key is recorded yet.
    pub by: Option<NodeId>,
    pub from: Option<IpAddr>,
    pub page: String,
}

/// The progress of a question.
#[derive(Debug, Default, PartialEq, Eq)]
pub enum Asker {
    #[default]
    Nobody,
    /// The asking node has to send a proof for this nonce.
    Doubted(Nonce, Question),
    Told,
}

/// The lanes to and from the admin door, which answers for this node.
#[derive(Debug)]
pub struct Desk {
    pub asked: Tx<(ConnId, Asked)>,
    pub said: Rx<(ConnId, Vec<u8>)>,
}

impl Question {
    pub fn encode(&self) -> Vec<u8> {
        match self {
            Question::Members => QUESTION.to_vec(),
            Question::Page(name) => [PAGE, name.as_bytes(), b"\n"].concat(),
        }
    }

    /// Returns the proof for the nonce that `callee` has sent: `magic u64 | proof 32`, and for a page also `public key 32 |
    /// signature 64`. Parts that the asking node does not have are zeros.
    pub fn show(
        &self,
        callee: NodeId,
        doubt: &Nonce,
        secrets: Option<&Secrets>,
        key: Option<&DirKey>,
    ) -> Vec<u8> {
        let proof = secrets.map_or([0; 32], |secrets| secrets.prove(b"asker", &[doubt]));
        let mut shown = [ANSWER_MAGIC, &proof[..]].concat();
        if let Question::Page(_) = self {
            let signed = key.map(|key| key.sign("page", &[doubt, &[callee.0], &self.encode()]));
            shown.extend(signed.map_or([0; Signed::LENGTH], |signed| signed.bytes()));
        }
        shown
    }

    /// Takes a question from the input. `Ok(None)`: wait for more; `Err(None)`: it is no question; `Err(Some)`: it is not valid.
    fn take(input: &mut &[u8]) -> Result<Option<Question>, Option<&'static str>> {
        if let Some(rest) = input.strip_prefix(QUESTION) {
            *input = rest;
            return Ok(Some(Question::Members));
        }
        let rest = input.strip_prefix(PAGE).ok_or(None)?;
        match rest.iter().position(|byte| *byte == b'\n') {
            Some(end) if end <= NAME_MAX => {
                *input = &rest[end + 1..];
                Ok(Some(Question::Page(String::from_utf8_lossy(&rest[..end]).into_owned())))
            }
            None if rest.len() <= NAME_MAX => Ok(None),
            _ => Err(Some("the name of the requested page is too long")),
        }
    }
}

pub fn put_answer(body: &[u8], out: &mut Vec<u8>) {
    out.extend_from_slice(MAGIC);
    out.extend_from_slice(&(body.len() as u32).to_le_bytes());
    out.extend_from_slice(body);
}

/// `None`: the answer is not complete yet. `Err`: it does not come from a quorate node.
pub fn take_answer(input: &[u8]) -> Result<Option<&[u8]>, &'static str> {
    if !MAGIC.starts_with(&input[..input.len().min(MAGIC.len())]) {
        return Err(STRANGE);
    }
    let Some((head, rest)) = input.split_first_chunk::<12>() else { return Ok(None) };
    let length = u32::from_le_bytes([head[8], head[9], head[10], head[11]]) as usize;
    Ok(rest.get(..length))
}

impl Peers {
    /// From now on the admin door answers questions of other nodes.
    pub fn answer_by(&mut self, desk: Desk) {
        self.desk = Some(desk);
    }

    /// Answers a question that comes before a hello, once per connection. Returns true if more input is needed.
    pub(super) fn answer_question(
        &mut self,
        inlet: &mut Inlet,
        input: &mut &[u8],
    ) -> Result<bool, &'static str> {
        let (question, by) = if let Asker::Doubted(doubt, question) = &inlet.asker {
            let Some(by) = self.check_asker(doubt, question, input)? else { return Ok(true) };
            (question.clone(), by)
        } else {
            let question = match Question::take(input) {
                Ok(Some(question)) => question,
                Ok(None) => return Ok(true),
                Err(None) => return Ok(false),
                Err(Some(why)) => return Err(why),
            };
            if inlet.asker != Asker::Nobody {
                return Err("it sends repeated requests without identifying itself");
            }
            if !self.by_host && inlet.by.as_ref().is_some_and(|by| by.nodes.is_empty()) {
                return Err("its request is reserved for nodes, and its certificate names no node");
            }
            // While the secret is optional, nodes without it may ask for the members, but for nothing else.
            let may_join = question == Question::Members;
            let secrets = self.proofs.secrets.as_ref();
            if secrets.is_some_and(|secrets| !(secrets.is_optional && may_join))
                || !may_join && self.roll.0.has_keys()
            {
                let doubt = self.proofs.nonce();
                inlet.reply.extend([DOUBT, &doubt].concat());
                inlet.asker = Asker::Doubted(doubt, question);
                return Ok(true);
            }
            (question, None)
        };
        inlet.asker = Asker::Told;
        match question {
            Question::Members => {
                let key = self.proofs.key.as_deref().map(DirKey::fingerprint);
                self.roll.encode(self.cluster, key, &mut inlet.reply);
            }
            Question::Page(page)
                if by.is_none() && self.is_for_members(&page) && !planted::is(Bug::ObeyRemovedMember) =>
            {
                self.refuse_page(inlet.address, &page);
                put_answer(REFUSAL, &mut inlet.reply);
            }
            Question::Page(page) => inlet.page = Some(Asked { by, from: inlet.address, page }),
        }
        Ok(false)
    }

    /// Whether the page needs a member's key. A joining node knows none, so it shows only its status.
    fn is_for_members(&self, page: &str) -> bool {
        self.roll.0.has_keys() || self.roll.is_joining() && page != "node"
    }

    /// Takes the proof from the input, and returns the member that has signed the question. `Ok(None)`: wait for more.
    fn check_asker(
        &self,
        doubt: &Nonce,
        question: &Question,
        input: &mut &[u8],
    ) -> Result<Option<Option<NodeId>>, &'static str> {
        let length = 40 + if let Question::Page(_) = question { Signed::LENGTH } else { 0 };
        let Some((shown, rest)) = input.split_at_checked(length) else { return Ok(None) };
        let (proof, signed) = shown[8..].split_at(32);
        let secrets = self.proofs.secrets.as_ref();
        let has_secret = secrets.is_none_or(|secrets| secrets.by_which(b"asker", &[doubt], proof).is_some());
        if !shown.starts_with(ANSWER_MAGIC) || !has_secret {
            return Err("its request is reserved for members, and it does not have this cluster's secret");
        }
        *input = rest;
        let parts: [&[u8]; 3] = [doubt, &[self.me.id.0], &question.encode()];
        let key = Signed::at(signed).and_then(|signed| signer(&signed, "page", &parts));
        Ok(Some(key.and_then(|key| self.roll.0.of_key(key)).map(|member| member.id)))
    }

    fn refuse_page(&mut self, address: Option<IpAddr>, page: &str) {
        let from = SocketAddr::new(address.unwrap_or(Ipv4Addr::UNSPECIFIED.into()), 0);
        let act = Act { door: "peer", who: "no member", from, what: page };
        let line = || act.refused("the configuration does not record its key");
        self.audit.refuse(self.trips.now, ("page", b""), from, line);
    }

    /// Passes a question to the admin door. If its lane is full there is no answer, and the node asks again on another
    /// connection.
    pub(super) fn hand_on(&mut self, conn: ConnId, page: Asked) {
        if let Some(desk) = self.desk.as_mut().filter(|desk| desk.asked.room() > 0) {
            desk.asked.send((conn, page));
        }
    }

    /// Sends the admin door's answers to the nodes that still wait for them.
    pub(super) fn pass_on(&mut self, net: &mut impl Net) {
        let Some(desk) = &mut self.desk else { return };
        while let Some((conn, body)) = desk.said.take() {
            if let Some(inlet) = self.inlets.get_mut(&conn) {
                put_answer(&body, &mut inlet.reply);
                inlet.answer(conn, net);
            }
        }
    }
}
