//! The addresses at which the nodes serve clients. The core realm stores them as opaque text.

use quorate_base::NodeId;

/// A longer text is cut short.
const TEXT_BYTES_MAX: usize = 4096;

/// A node's details for clients, encoded as `node u8 | length u16 | text`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Announcement<'a> {
    pub node: NodeId,
    /// The node's client URLs, separated by commas. An optional second line holds its name.
    pub text: &'a [u8],
}

impl<'a> Announcement<'a> {
    pub fn urls(&self) -> impl Iterator<Item = &'a [u8]> {
        let line = self.text.split(|byte| *byte == b'\n').next().unwrap_or_default();
        line.split(|byte| *byte == b',').filter(|url| !url.is_empty())
    }

    pub fn name(&self) -> Option<&'a [u8]> {
        self.text.split(|byte| *byte == b'\n').nth(1)
    }

    pub fn write(&self, out: &mut Vec<u8>) {
        let text = &self.text[..self.text.len().min(TEXT_BYTES_MAX)];
        out.push(self.node.0);
        out.extend_from_slice(&(text.len() as u16).to_le_bytes());
        out.extend_from_slice(text);
    }

    /// Decodes consecutive announcements.
    pub fn decode_all(mut bytes: &'a [u8]) -> impl Iterator<Item = Announcement<'a>> {
        std::iter::from_fn(move || {
            let (&[node, len_low, len_high], rest) = bytes.split_first_chunk::<3>()?;
            let len = u16::from_le_bytes([len_low, len_high]);
            let (text, rest) = rest.split_at_checked(len.into())?;
            bytes = rest;
            Some(Announcement { node: NodeId(node), text })
        })
    }
}
