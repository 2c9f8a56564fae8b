//! Encodes a response in one pass. Related records are added together or not at all, within the client's size limit.

use domain::base::iana::{Rcode, Rtype};

use super::question::{HEADER, Question};
use super::types::Config;

/// The maximum number of answers over UDP to clients that accept only 512 bytes.
const BARE_ANSWERS_MAX: usize = 3;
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
    At(usize),
    Name(&'a str),
}

pub struct Response<'a> {
    question: &'a Question,
    /// Header, question and answers.
    out: Vec<u8>,
    /// The authority and additional sections.
    behind: [Vec<u8>; 2],
    counts: [u16; 3],
    bytes_max: usize,
    answers_max: usize,
    is_cut: bool,
}

/// Appends a name in wire format. Returns `None` if it is invalid.
pub fn put_name(out: &mut Vec<u8>, name: &str) -> Option<()> {
    let begin = out.len();
    for label in name.strip_suffix('.').unwrap_or(name).split('.') {
        out.push(u8::try_from(label.len()).ok().filter(|length| (1..=63).contains(length))?);
        out.extend_from_slice(label.as_bytes());
    }
    out.push(0);
    (out.len() - begin <= 255).then_some(())
}

fn put_number(out: &mut Vec<u8>, number: u16) {
    out.extend_from_slice(&number.to_be_bytes());
}

impl<'a> Response<'a> {
    pub fn begin(question: &'a Question) -> Response<'a> {
        let mut out = Vec::with_capacity(512);
        out.extend_from_slice(&[0; HEADER]);
        out.extend_from_slice(question.name.as_slice());
        put_number(&mut out, question.rtype.to_int());
        put_number(&mut out, question.class.to_int());
        let (bytes_max, answers_max) = match question.datagram {
            None => (usize::from(u16::MAX), usize::MAX),
            Some(512) => (512, BARE_ANSWERS_MAX),
            Some(bytes) => (bytes.into(), usize::MAX),
        };
        let bytes_max = bytes_max - question.options.as_ref().map_or(0, Vec::len);
        Response {
            question,
            out,
            behind: Default::default(),
            counts: [0; 3],
            bytes_max,
            answers_max,
            is_cut: false,
        }
    }

    /// Keeps the records from `write` only if all of them fit and have valid names. Returns false if they did not fit.
    pub fn add(&mut self, write: impl FnOnce(&mut Response<'a>) -> Option<()>) -> bool {
        let lengths = [self.out.len(), self.behind[0].len(), self.behind[1].len()];
        let counts = self.counts;
        let is_made = write(self).is_some();
        let length = self.out.len() + self.behind.iter().map(Vec::len).sum::<usize>();
        let fits = length <= self.bytes_max && usize::from(self.counts[0]) <= self.answers_max;
        if !fits || !is_made {
            self.out.truncate(lengths[0]);
            self.behind.iter_mut().zip(&lengths[1..]).for_each(|(rows, length)| rows.truncate(*length));
            self.counts = counts;
        }
        self.is_cut |= !fits;
        fits
    }

    /// Appends a record and returns the offset of its data. The offset is a valid pointer target only in the answer section.
    pub fn put(
        &mut self,
        section: Section,
        owner: Owner<'_>,
        rtype: Rtype,
        ttl: u32,
        data: impl FnOnce(&mut Vec<u8>) -> Option<()>,
    ) -> Option<usize> {
        let out = match section {
            Section::Answer => &mut self.out,
            Section::Authority => &mut self.behind[0],
            Section::Additional => &mut self.behind[1],
        };
        match owner {
            Owner::Question => put_number(out, POINTER | HEADER as u16),
            Owner::At(place) if place < usize::from(POINTER ^ u16::MAX) => {
                put_number(out, POINTER | place as u16)
            }
            Owner::At(_) => return None,
            Owner::Name(name) => put_name(out, name)?,
        }
        put_number(out, rtype.to_int());
        put_number(out, 1); // Class IN.
        out.extend_from_slice(&ttl.to_be_bytes());
        out.extend_from_slice(&[0; 2]);
        let begin = out.len();
        data(out)?;
        let length = u16::try_from(out.len() - begin).ok()?;
        out[begin - 2..begin].copy_from_slice(&length.to_be_bytes());
        self.counts[section as usize] += 1;
        Some(begin)
    }

    /// Marks the response as truncated.
    pub fn cut(&mut self) {
        self.is_cut = true;
    }

    pub fn has_answers(&self) -> bool {
        self.counts[0] > 0
    }

    pub fn finish(self, code: Rcode, is_ours: bool, config: &Config) -> Vec<u8> {
        const RESPONSE: u8 = 0x80;
        const OURS: u8 = 4;
        const CUT: u8 = 2;
        const RECURSES: u8 = 0x80;
        let Response { question, mut out, behind, mut counts, is_cut, .. } = self;
        behind.iter().for_each(|rows| out.extend_from_slice(rows));
        if let Some(options) = &question.options {
            out.extend_from_slice(options);
            counts[2] += 1;
        }
        let query = question.bytes();
        out[..2].copy_from_slice(&query[..2]);
        out[2] = RESPONSE | query[2] & 1; // Echo the RD (recursion desired) flag.
        out[2] |= if is_ours { OURS } else { 0 };
        out[2] |= if is_cut && config.sets_truncated { CUT } else { 0 };
        out[3] = query[3] & 0x10 | code.to_int(); // Echo the CD (checking disabled) flag.
        out[3] |= if config.recursors.is_empty() { 0 } else { RECURSES };
        out[5] = 1;
        for (at, count) in counts.iter().enumerate() {
            out[6 + 2 * at..8 + 2 * at].copy_from_slice(&count.to_be_bytes());
        }
        out
    }
}
