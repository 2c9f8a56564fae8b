//! Parses and validates a DNS query before any other work is done for it.

use domain::base::iana::{Class, Opcode, Rcode, Rtype};
use domain::base::rdata::UnknownRecordData;
use domain::base::{Message, Name, ToName};

use super::names;
use super::types::{Config, Lookup};

/// The largest UDP response, regardless of what the client accepts. This limits amplification with forged addresses.
pub const DATAGRAM_MAX: u16 = 4096;

#[derive(Clone, Debug)]
pub struct Question {
    pub message: Message<Vec<u8>>,
    pub name: Name<Vec<u8>>,
    pub rtype: Rtype,
    pub class: Class,
    /// The size limit of a UDP response. `None` over TCP.
    pub datagram: Option<u16>,
    /// The EDNS record to echo in the response.
    pub options: Option<Vec<u8>>,
    pub lookup: Lookup,
}

/// How to treat a message that is not a valid query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rejected {
    /// Send nothing. The message has no header, or it is a response, and answering could start a loop.
    Ignore,
    /// Send this error header.
    Respond([u8; HEADER]),
}

pub const HEADER: usize = 12;

impl Question {
    pub fn read(bytes: &[u8], is_datagram: bool, config: &Config) -> Result<Question, Rejected> {
        let head: &[u8; HEADER] = bytes.first_chunk().ok_or(Rejected::Ignore)?;
        let message = Message::from_octets(bytes.to_vec()).map_err(|_| Rejected::Ignore)?;
        let header = message.header();
        if header.qr() {
            return Err(Rejected::Ignore);
        }
        let (Ok(sole), Some((size, options))) = (message.sole_question(), options(&message)) else {
            return Err(Rejected::Respond(refusal(head, Rcode::FORMERR)));
        };
        let (rtype, class) = (sole.qtype(), sole.qclass());
        let name: Name<Vec<u8>> = sole.qname().to_name();
        let lookup = match header.opcode() {
            Opcode::QUERY if class != Class::IN && class != Class::ANY => Lookup::Refused(Rcode::REFUSED),
            Opcode::QUERY => names::parse(&name, rtype, config),
            _ => return Err(Rejected::Respond(refusal(head, Rcode::NOTIMP))),
        };
        Ok(Question { message, name, rtype, class, datagram: is_datagram.then_some(size), options, lookup })
    }

    pub fn bytes(&self) -> &[u8] {
        self.message.as_slice()
    }

    /// Makes the query fail with SERVFAIL.
    pub fn fail(&mut self) {
        self.lookup = Lookup::Refused(Rcode::SERVFAIL);
    }
}

/// Returns the client's UDP size limit and the EDNS record to echo. Returns `None` if the sections after the question are
/// malformed.
fn options(message: &Message<Vec<u8>>) -> Option<(u16, Option<Vec<u8>>)> {
    const SUBNET: [u8; 2] = [0, 8];
    /// The offset of the options in an OPT record.
    const OPTIONS: usize = 11;
    let counts = message.header_counts();
    if counts.ancount() > 1 || counts.nscount() > 1 || counts.arcount() > 2 {
        return None;
    }
    let mut found = (512, None);
    for record in message.additional().ok()? {
        let record = record.ok()?.into_record::<UnknownRecordData<_>>().ok()??;
        if record.rtype() != Rtype::OPT {
            continue;
        }
        let size = record.class().to_int();
        let mut own = vec![0, 0, 41, 0, 0, 0, 0, 0, 0, 0, 0];
        own[3..5].copy_from_slice(&size.to_be_bytes());
        let mut rest: &[u8] = record.data().data();
        while !rest.is_empty() {
            let (head, behind) = rest.split_first_chunk::<4>()?;
            let (option, behind) = behind.split_at_checked(u16::from_be_bytes([head[2], head[3]]).into())?;
            rest = behind;
            if head.starts_with(&SUBNET) && own.len() == OPTIONS {
                // Family, source prefix, scope prefix, address. Scope 0 means that the answer is valid for all networks.
                let ([_, _, length, _], address) =
                    option.split_first_chunk().filter(|_| option.len() <= 20)?;
                own.extend_from_slice(head);
                own.extend_from_slice(&[option[0], option[1], *length, 0]);
                own.extend_from_slice(address);
            }
        }
        let length = (own.len() - OPTIONS) as u16;
        own[9..11].copy_from_slice(&length.to_be_bytes());
        if std::mem::replace(&mut found, (size.clamp(512, DATAGRAM_MAX), Some(own))).1.is_some() {
            return None;
        }
    }
    Some(found)
}

/// An error response that is only a header, and thus never longer than the query.
fn refusal(head: &[u8; HEADER], code: Rcode) -> [u8; HEADER] {
    const ANSWER: u8 = 0x80;
    const KEPT: u8 = 0x79; // The opcode and the RD flag.
    let mut refusal = [0; HEADER];
    refusal[..4].copy_from_slice(&[head[0], head[1], ANSWER | head[2] & KEPT, code.to_int()]);
    refusal
}
