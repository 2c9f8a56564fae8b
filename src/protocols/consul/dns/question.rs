//! Parses and validates a DNS query before any other work is done for it.

use domain::base::iana::{Class, Opcode, Rcode, Rtype};
use domain::base::rdata::UnknownRecordData;
use domain::base::{Message, Name, ToName};

use super::names;
use super::types::{Config, Lookup};

/// The maximum size in bytes of a UDP response, even if the client accepts more. The limit
/// restricts amplification attacks.
pub const DATAGRAM_MAX: u16 = 4096;

#[derive(Clone, Debug)]
pub struct Question {
    pub message: Message<Vec<u8>>,
    pub name: Name<Vec<u8>>,
    pub rtype: Rtype,
    pub class: Class,
    /// The maximum size in bytes of a UDP response, or `None` if the query came over TCP.
    pub udp_size_max: Option<u16>,
    /// The EDNS record to echo in the response.
    pub edns_record: Option<Vec<u8>>,
    pub lookup: Lookup,
}

/// How to treat a message that is not a valid query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InvalidQuery {
    /// Send nothing. The message either has no header or is a response. Answering a response could
    /// start a loop.
    Ignore,
    /// Send this error response, which consists only of a header.
    Respond([u8; HEADER_LEN]),
}

pub const HEADER_LEN: usize = 12;

impl Question {
    pub fn parse(
        bytes: &[u8],
        is_datagram: bool,
        config: &Config,
    ) -> Result<Question, InvalidQuery> {
        let head: &[u8; HEADER_LEN] = bytes.first_chunk().ok_or(InvalidQuery::Ignore)?;
        let message = Message::from_octets(bytes.to_vec()).map_err(|_| InvalidQuery::Ignore)?;
        let header = message.header();
        if header.qr() {
            return Err(InvalidQuery::Ignore);
        }

        let (Ok(question), Some((size, edns_record))) =
            (message.sole_question(), parse_edns(&message))
        else {
            return Err(InvalidQuery::Respond(error_header(head, Rcode::FORMERR)));
        };

        let rtype = question.qtype();
        let class = question.qclass();
        let name: Name<Vec<u8>> = question.qname().to_name();
        let lookup = match header.opcode() {
            Opcode::QUERY if class != Class::IN && class != Class::ANY => {
                Lookup::Rejected(Rcode::REFUSED)
            }
            Opcode::QUERY => names::parse(&name, rtype, config),
            _ => return Err(InvalidQuery::Respond(error_header(head, Rcode::NOTIMP))),
        };

        Ok(Question {
            message,
            name,
            rtype,
            class,
            udp_size_max: is_datagram.then_some(size),
            edns_record,
            lookup,
        })
    }

    pub fn bytes(&self) -> &[u8] {
        self.message.as_slice()
    }

    pub fn memory_bytes(&self) -> usize {
        // The name also occurs in `lookup`.
        size_of::<Question>() + self.bytes().len() + 2 * self.name.len()
    }

    pub fn needs_catalog(&self) -> bool {
        use Lookup::{Address, External, NonExistent, Rejected, Remote};
        !matches!(self.lookup, Remote(..) | Address(_) | NonExistent | External | Rejected(_))
    }

    /// Makes the query fail with SERVFAIL.
    pub fn fail(&mut self) {
        self.lookup = Lookup::Rejected(Rcode::SERVFAIL);
    }
}

/// Returns the client's UDP size limit and the EDNS record to echo. Returns `None` if the sections
/// after the question are malformed.
fn parse_edns(message: &Message<Vec<u8>>) -> Option<(u16, Option<Vec<u8>>)> {
    /// The code of the EDNS Client Subnet option.
    const CLIENT_SUBNET_OPTION: [u8; 2] = [0, 8];
    /// The offset of the options in an OPT record.
    const OPTIONS_OFFSET: usize = 11;

    let counts = message.header_counts();
    if counts.ancount() > 1 || counts.nscount() > 1 || counts.arcount() > 2 {
        return None;
    }

    let mut result = (512, None);
    for record in message.additional().ok()? {
        let record = record.ok()?.into_record::<UnknownRecordData<_>>().ok()??;
        if record.rtype() != Rtype::OPT {
            continue;
        }

        let size = record.class().to_int();
        // An empty OPT record (RFC 6891) consists of the root name, type 41, the UDP size, the
        // extended flags and the data length.
        let mut opt_record = vec![0, 0, 41, 0, 0, 0, 0, 0, 0, 0, 0];
        opt_record[3..5].copy_from_slice(&size.to_be_bytes());

        let mut rest: &[u8] = record.data().data();
        while !rest.is_empty() {
            let (head, tail) = rest.split_first_chunk::<4>()?;
            let (option, tail) =
                tail.split_at_checked(u16::from_be_bytes([head[2], head[3]]).into())?;
            rest = tail;
            if head.starts_with(&CLIENT_SUBNET_OPTION) && opt_record.len() == OPTIONS_OFFSET {
                // Echo the client subnet option (family, source prefix, scope prefix, address) with
                // a scope prefix of 0. That scope tells resolvers that the answer is valid for all
                // networks.
                let ([_, _, length, _], address) =
                    option.split_first_chunk().filter(|_| option.len() <= 20)?;
                opt_record.extend_from_slice(head);
                opt_record.extend_from_slice(&[option[0], option[1], *length, 0]);
                opt_record.extend_from_slice(address);
            }
        }

        let length = (opt_record.len() - OPTIONS_OFFSET) as u16;
        opt_record[9..11].copy_from_slice(&length.to_be_bytes());
        if std::mem::replace(&mut result, (size.clamp(512, DATAGRAM_MAX), Some(opt_record)))
            .1
            .is_some()
        {
            return None;
        }
    }
    Some(result)
}

/// An error response that is only a header, and thus never longer than the query.
fn error_header(head: &[u8; HEADER_LEN], code: Rcode) -> [u8; HEADER_LEN] {
    const RESPONSE: u8 = 0x80;
    const ECHO_MASK: u8 = 0x79; // The opcode and the RD flag.
    let mut header = [0; HEADER_LEN];
    header[..4].copy_from_slice(&[head[0], head[1], RESPONSE | head[2] & ECHO_MASK, code.to_int()]);
    header
}
