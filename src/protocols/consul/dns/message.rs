//! Encodes a response in one pass. Related records are added together or not at all, within the
//! client's size limit.

use std::net::IpAddr;

use domain::base::iana::{Rcode, Rtype};

use super::question::{HEADER_LEN, Question};
use super::types::Config;

/// The maximum number of answer records in a UDP response to a client that accepts only 512 bytes.
const NON_EDNS_ANSWERS_MAX: usize = 3;
/// The maximum length of a name in wire format.
const NAME_MAX: usize = 255;
/// The bits that mark a compression pointer.
const POINTER: u16 = 0xc000;

#[derive(Clone, Copy)]
pub enum Section {
    Answer,
    Authority,
    Additional,
}

/// The owner name of a record.
#[derive(Clone, Copy)]
pub enum Owner<'a> {
    /// The name in the question.
    Question,
    /// The name at this offset in the message.
    Offset(usize),
    Name(&'a str),
}

pub struct ResponseBuilder<'a> {
    question: &'a Question,
    /// The encoded header, question and answer section.
    out: Vec<u8>,
    /// The authority and additional sections.
    later_sections: [Vec<u8>; 2],
    /// The number of records in each `Section`.
    record_counts: [u16; 3],
    bytes_max: usize,
    answers_max: usize,
    is_truncated: bool,
    /// The size of the records that were encoded, but then left out.
    discarded_bytes: usize,
}

/// Appends a name in wire format. Returns `None` if the name is invalid.
pub fn put_name(out: &mut Vec<u8>, name: &str) -> Option<()> {
    if name.len() > NAME_MAX {
        return None;
    }

    let start = out.len();
    for label in name.strip_suffix('.').unwrap_or(name).split('.') {
        out.push(u8::try_from(label.len()).ok().filter(|length| (1..=63).contains(length))?);
        out.extend_from_slice(label.as_bytes());
    }
    out.push(0);
    (out.len() - start <= NAME_MAX).then_some(())
}

fn put_u16(out: &mut Vec<u8>, number: u16) {
    out.extend_from_slice(&number.to_be_bytes());
}

impl<'a> ResponseBuilder<'a> {
    pub fn new(question: &'a Question) -> ResponseBuilder<'a> {
        let mut out = Vec::with_capacity(512);
        out.extend_from_slice(&[0; HEADER_LEN]);
        out.extend_from_slice(question.name.as_slice());
        put_u16(&mut out, question.rtype.to_int());
        put_u16(&mut out, question.class.to_int());
        let (bytes_max, answers_max) = match question.udp_size_max {
            None => (usize::from(u16::MAX), usize::MAX),
            Some(512) => (512, NON_EDNS_ANSWERS_MAX),
            Some(bytes) => (bytes.into(), usize::MAX),
        };
        let bytes_max = bytes_max - question.edns_record.as_ref().map_or(0, Vec::len);
        let later_sections = Default::default();
        ResponseBuilder {
            question,
            out,
            later_sections,
            record_counts: [0; 3],
            bytes_max,
            answers_max,
            is_truncated: false,
            discarded_bytes: 0,
        }
    }

    fn size_bytes(&self) -> usize {
        self.out.len() + self.later_sections.iter().map(Vec::len).sum::<usize>()
    }

    pub fn discarded_bytes(&self) -> usize {
        self.discarded_bytes
    }

    /// Runs `write`, and keeps the records that it adds only if all of them fit and have valid
    /// names. Returns false if they did not fit.
    pub fn add(&mut self, write: impl FnOnce(&mut ResponseBuilder<'a>) -> Option<()>) -> bool {
        let lengths = [self.out.len(), self.later_sections[0].len(), self.later_sections[1].len()];
        let record_counts = self.record_counts;
        let is_written = write(self).is_some();
        let length = self.size_bytes();
        let fits =
            length <= self.bytes_max && usize::from(self.record_counts[0]) <= self.answers_max;
        if !fits || !is_written {
            self.out.truncate(lengths[0]);
            self.later_sections
                .iter_mut()
                .zip(&lengths[1..])
                .for_each(|(records, length)| records.truncate(*length));
            self.record_counts = record_counts;
            self.discarded_bytes += length - self.size_bytes();
        }
        self.is_truncated |= !fits;
        fits
    }

    /// Appends a record and returns the offset of its data. A compression pointer may refer to that
    /// offset only if the record is in the answer section.
    pub fn put(
        &mut self,
        section: Section,
        owner: Owner<'_>,
        rtype: Rtype,
        ttl: u32,
        write_data: impl FnOnce(&mut Vec<u8>) -> Option<()>,
    ) -> Option<usize> {
        if self.size_bytes() > self.bytes_max {
            return None;
        }

        let out = match section {
            Section::Answer => &mut self.out,
            Section::Authority => &mut self.later_sections[0],
            Section::Additional => &mut self.later_sections[1],
        };
        match owner {
            Owner::Question => put_u16(out, POINTER | HEADER_LEN as u16),
            Owner::Offset(offset) if offset < usize::from(POINTER ^ u16::MAX) => {
                put_u16(out, POINTER | offset as u16)
            }
            Owner::Offset(_) => return None,
            Owner::Name(name) => put_name(out, name)?,
        }
        put_u16(out, rtype.to_int());
        put_u16(out, 1); // Class IN.
        out.extend_from_slice(&ttl.to_be_bytes());
        out.extend_from_slice(&[0; 2]);
        let start = out.len();
        write_data(out)?;
        let length = u16::try_from(out.len() - start).ok()?;
        out[start - 2..start].copy_from_slice(&length.to_be_bytes());
        self.record_counts[section as usize] += 1;
        Some(start)
    }

    /// Appends a record whose data is already encoded.
    pub fn put_raw(
        &mut self,
        section: Section,
        owner: Owner<'_>,
        rtype: Rtype,
        ttl: u32,
        data: &[u8],
    ) -> Option<()> {
        let write_data = |out: &mut Vec<u8>| {
            out.extend_from_slice(data);
            Some(())
        };
        self.put(section, owner, rtype, ttl, write_data).map(drop)
    }

    /// Appends an A or AAAA record.
    pub fn put_address(
        &mut self,
        section: Section,
        owner: Owner<'_>,
        ttl: u32,
        ip: IpAddr,
    ) -> Option<()> {
        match ip {
            IpAddr::V4(ip) => self.put_raw(section, owner, Rtype::A, ttl, &ip.octets()),
            IpAddr::V6(ip) => self.put_raw(section, owner, Rtype::AAAA, ttl, &ip.octets()),
        }
    }

    pub fn set_truncated(&mut self) {
        self.is_truncated = true;
    }

    pub fn has_answers(&self) -> bool {
        self.record_counts[0] > 0
    }

    pub fn finish(self, code: Rcode, is_authoritative: bool, config: &Config) -> Vec<u8> {
        const RESPONSE: u8 = 0x80;
        const AUTHORITATIVE: u8 = 4;
        const TRUNCATED: u8 = 2;
        const RECURSION_AVAILABLE: u8 = 0x80;
        let ResponseBuilder {
            question,
            mut out,
            later_sections,
            mut record_counts,
            is_truncated,
            ..
        } = self;

        later_sections.iter().for_each(|records| out.extend_from_slice(records));
        if let Some(options) = &question.edns_record {
            out.extend_from_slice(options);
            record_counts[2] += 1;
        }

        let query = question.bytes();
        out[..2].copy_from_slice(&query[..2]);
        out[2] = RESPONSE | query[2] & 1; // Echo the RD (recursion desired) flag.
        out[2] |= if is_authoritative { AUTHORITATIVE } else { 0 };
        out[2] |= if is_truncated && config.enable_truncate { TRUNCATED } else { 0 };
        out[3] = query[3] & 0x10 | code.to_int(); // Echo the CD (checking disabled) flag.
        out[3] |= if config.recursors.is_empty() { 0 } else { RECURSION_AVAILABLE };
        out[5] = 1;
        for (index, count) in record_counts.iter().enumerate() {
            out[6 + 2 * index..8 + 2 * index].copy_from_slice(&count.to_be_bytes());
        }
        out
    }
}
