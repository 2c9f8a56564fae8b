//! The first message on a connection between nodes.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use quorate_base::{BootCount, ClusterId, Epoch, Incarnation, Index, MemberId, NodeId, sum};

use crate::Standing;

/// The first frame on a peer link: names the caller, and the node that it wants to reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hello {
    pub cluster: ClusterId,
    pub from: MemberId,
    pub to: NodeId,
    pub standing: Standing,
    /// Counts the caller's connections in this boot: a later connection replaces earlier ones.
    pub call: u64,
    /// The caller's address, for a node that joins and that no member knows yet.
    pub address: Option<SocketAddr>,
    /// Random bytes, if the caller has the cluster's secret: they are used in the proof of it.
    pub nonce: Option<[u8; 32]>,
    /// The signature of the caller's directory key over all of the above. Not verified yet.
    pub signed: Option<Signed>,
}

/// An Ed25519 signature, and the public key to verify it with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Signed {
    pub by: [u8; 32],
    pub signature: [u8; 64],
}

impl Signed {
    pub const LENGTH: usize = 96;

    pub fn bytes(&self) -> [u8; Signed::LENGTH] {
        let mut bytes = [0; Signed::LENGTH];
        bytes[..32].copy_from_slice(&self.by);
        bytes[32..].copy_from_slice(&self.signature);
        bytes
    }

    /// Decodes the first signature in `bytes`.
    pub fn at(bytes: &[u8]) -> Option<Signed> {
        let (by, rest) = bytes.split_first_chunk()?;
        Some(Signed { by: *by, signature: *rest.first_chunk()? })
    }
}

/// `magic u64 | length u16 of all | from u8 | to u8 | crc u32 over the rest | cluster u128 | incarnation u64 | ip 16 |
/// port u16 | newest u16 | zero u32 | boot u64 | promised u64 | last u64 | call u64`, then `nonce 32 | public key 32 |
/// signature 64`, of which the end may be missing. A nonce of zeros means none.
///
/// The ip is an IPv6 address, or an IPv4 address mapped into one; port 0 means no address. Later releases may add fields at
/// the end, and earlier ones skip them: builds of two releases must understand each other while a cluster is upgraded.
pub const HELLO: usize = 96;
const NONCE: usize = 32;
/// A limit that no release will exceed.
pub const HELLO_MAX: usize = 1024;
const HELLO_MAGIC: &[u8; 8] = b"quorate2";

impl Hello {
    pub fn encode(&self, out: &mut Vec<u8>) {
        let start = out.len();
        out.extend_from_slice(HELLO_MAGIC);
        let nonce = self.nonce.or(self.signed.map(|_| [0; NONCE]));
        let length = HELLO + nonce.map_or(0, |_| NONCE) + self.signed.map_or(0, |_| Signed::LENGTH);
        out.extend_from_slice(&(length as u16).to_le_bytes());
        out.extend_from_slice(&[self.from.id.0, self.to.0]);
        out.extend_from_slice(&[0; 4]);
        out.extend_from_slice(&self.cluster.0.to_le_bytes());
        out.extend_from_slice(&self.from.incarnation.0.to_le_bytes());
        let ip = match self.address.map(|address| address.ip()) {
            Some(IpAddr::V4(ip)) => ip.to_ipv6_mapped(),
            Some(IpAddr::V6(ip)) => ip,
            None => Ipv6Addr::UNSPECIFIED,
        };
        out.extend_from_slice(&ip.octets());
        out.extend_from_slice(&self.address.map_or(0, |address| address.port()).to_le_bytes());
        let Standing { boot, promised, last, newest } = self.standing;
        out.extend_from_slice(&newest.to_le_bytes());
        out.extend_from_slice(&[0; 4]);
        [boot.0, promised.0, last.0, self.call].iter().for_each(|n| out.extend_from_slice(&n.to_le_bytes()));
        out.extend(nonce.into_iter().flatten());
        out.extend(self.signed.into_iter().flat_map(|signed| signed.bytes()));
        let crc = sum::crc32c(&out[start + 16..]);
        out[start + 12..start + 16].copy_from_slice(&crc.to_le_bytes());
    }

    /// The fields that both releases know, without nonce and signature: the input of a proof.
    pub fn named(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.encode(&mut bytes);
        [&bytes[10..12], &bytes[16..HELLO]].concat()
    }

    pub fn take(input: &mut &[u8]) -> Result<Option<Hello>, &'static str> {
        let Some(bytes) = input.first_chunk::<HELLO>() else { return Ok(None) };
        if &bytes[..8] != HELLO_MAGIC {
            return Err("not a quorate peer, or one of a release before 0.2");
        }
        let length = usize::from(u16::from_le_bytes([bytes[8], bytes[9]]));
        if !(HELLO..=HELLO_MAX).contains(&length) {
            return Err("a hello has an invalid length");
        }
        let Some((all, rest)) = input.split_at_checked(length) else { return Ok(None) };
        if sum::crc32c(&all[16..]) != u32::from_le_bytes(bytes[12..16].try_into().unwrap()) {
            return Err("a hello fails its checksum");
        }
        *input = rest;
        let u64_at = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().unwrap());
        let ip: [u8; 16] = bytes[40..56].try_into().unwrap();
        let port = u16::from_le_bytes([bytes[56], bytes[57]]);
        Ok(Some(Hello {
            address: (port != 0).then(|| SocketAddr::new(Ipv6Addr::from(ip).to_canonical(), port)),
            cluster: ClusterId(u128::from_le_bytes(bytes[16..32].try_into().unwrap())),
            from: MemberId { id: NodeId(bytes[10]), incarnation: Incarnation(u64_at(32)) },
            to: NodeId(bytes[11]),
            standing: Standing {
                boot: BootCount(u64_at(64)),
                promised: Epoch(u64_at(72)),
                last: Index(u64_at(80)),
                newest: u16::from_le_bytes([bytes[58], bytes[59]]),
            },
            call: u64_at(88),
            nonce: all[HELLO..].first_chunk::<NONCE>().copied().filter(|nonce| *nonce != [0; NONCE]),
            signed: all.get(HELLO + NONCE..).and_then(Signed::at),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hello_is_checked() {
        let hello = Hello {
            cluster: ClusterId(3),
            from: MemberId { id: NodeId(1), incarnation: Incarnation(3) },
            to: NodeId(2),
            standing: Standing { boot: BootCount(9), promised: Epoch(7), last: Index(5), newest: 3 },
            call: 3,
            address: "10.0.0.1:7400".parse().ok(),
            nonce: None,
            signed: None,
        };
        let mut bytes = Vec::new();
        hello.encode(&mut bytes);
        assert_eq!(bytes.len(), HELLO);
        assert_eq!(Hello::take(&mut &bytes[..]).unwrap(), Some(hello));
        // A later release sends more fields. They are skipped, and the bytes after them are not touched.
        bytes.extend_from_slice(b"more");
        bytes[8..10].copy_from_slice(&(HELLO as u16 + 4).to_le_bytes());
        let crc = sum::crc32c(&bytes[16..]);
        bytes[12..16].copy_from_slice(&crc.to_le_bytes());
        bytes.push(9);
        let mut input = &bytes[..];
        assert_eq!((Hello::take(&mut input).unwrap(), input), (Some(hello), &[9][..]));
        assert_eq!(Hello::take(&mut &bytes[..HELLO + 3]), Ok(None));
        bytes[33] ^= 7;
        assert!(Hello::take(&mut &bytes[..]).is_err());
        let proves = Hello { nonce: Some([7; NONCE]), ..hello };
        bytes.clear();
        proves.encode(&mut bytes);
        assert_eq!((Hello::take(&mut &bytes[..]), proves.named()), (Ok(Some(proves)), hello.named()));
        let signed = Some(Signed { by: [1; 32], signature: [2; 64] });
        for hello in [Hello { signed, ..hello }, Hello { signed, ..proves }] {
            bytes.clear();
            hello.encode(&mut bytes);
            assert_eq!(Hello::take(&mut &bytes[..]), Ok(Some(hello)));
        }
    }
}
