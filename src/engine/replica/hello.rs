//! The first message on a connection between nodes.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use quorate_base::{BootCount, ClusterId, Epoch, Incarnation, Index, MemberId, NodeId, checksum};

/// The first frame on a peer link. It identifies the dialling node and the node that it wants to
/// reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hello {
    pub cluster: ClusterId,
    pub from: MemberId,
    pub to: NodeId,
    pub peer_state: PeerState,
    /// Numbers the sender's connections within one boot. A newer connection replaces older ones.
    pub connection_seq: u64,
    /// The sender's address. The members need it to reach a joining node.
    pub address: Option<SocketAddr>,
    /// Random bytes for authentication with the cluster's shared secret. `None` if the sender has
    /// no secret.
    pub nonce: Option<[u8; 32]>,
    /// The signature of `auth_input`, made with the key of the sender's data directory. `decode`
    /// does not verify it.
    pub signature: Option<KeySignature>,
}

/// The state that a node reports in its hello. Peers use it to detect a rolled-back disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerState {
    pub boot: BootCount,
    /// The durably promised epoch.
    pub promised: Epoch,
    pub last_index: Index,
    /// The highest feature level that the node's build supports.
    pub max_level: u16,
}

/// An Ed25519 signature, and the public key to verify it with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeySignature {
    pub public_key: [u8; 32],
    pub signature: [u8; 64],
}

impl KeySignature {
    pub const LENGTH: usize = 96;

    pub fn to_bytes(&self) -> [u8; KeySignature::LENGTH] {
        let mut bytes = [0; KeySignature::LENGTH];
        bytes[..32].copy_from_slice(&self.public_key);
        bytes[32..].copy_from_slice(&self.signature);
        bytes
    }

    /// Decodes a public key and its signature from the start of `bytes`.
    pub fn from_bytes(bytes: &[u8]) -> Option<KeySignature> {
        let (public_key, rest) = bytes.split_first_chunk()?;
        Some(KeySignature { public_key: *public_key, signature: *rest.first_chunk()? })
    }
}

/// The feature level that a peer must support. A node uses its features at every level of the
/// cluster.
const PEER_LEVEL_MIN: u16 = 5;

/// The size of a hello's fixed part.
///
/// ```text
///  0 magic u64 | 8 total length u16 | 10 from u8 | 11 to u8 | 12 crc u32 over the rest
/// 16 cluster u128 | 32 incarnation u64 | 40 ip 16 | 56 port u16 | 58 max_level u16 | 60 zero u32
/// 64 boot u64 | 72 promised u64 | 80 last_index u64 | 88 connection_seq u64
/// ```
///
/// The optional fields `nonce 32 | public key 32 | signature 64` follow. An all-zero nonce means
/// that the sender has no nonce.
///
/// The ip is an IPv6 or IPv4-mapped address, and port 0 means no address. To allow rolling
/// upgrades, later releases may only append fields, which earlier releases skip.
pub const HELLO_BYTES: usize = 96;
const NONCE_BYTES: usize = 32;
/// The maximum size of a hello in any release.
pub const HELLO_MAX: usize = 1024;
const HELLO_MAGIC: &[u8; 8] = b"quorate2";

impl Hello {
    pub fn encode(&self, out: &mut Vec<u8>) {
        let nonce = self.nonce.or(self.signature.map(|_| [0; NONCE_BYTES]));
        let length = HELLO_BYTES
            + nonce.map_or(0, |_| NONCE_BYTES)
            + self.signature.map_or(0, |_| KeySignature::LENGTH);
        let ip = match self.address.map(|address| address.ip()) {
            Some(IpAddr::V4(ip)) => ip.to_ipv6_mapped(),
            Some(IpAddr::V6(ip)) => ip,
            None => Ipv6Addr::UNSPECIFIED,
        };
        let port = self.address.map_or(0, |address| address.port());
        let PeerState { boot, promised, last_index, max_level } = self.peer_state;

        let start = out.len();
        out.extend_from_slice(HELLO_MAGIC);
        out.extend_from_slice(&(length as u16).to_le_bytes());
        out.extend_from_slice(&[self.from.id.0, self.to.0]);
        out.extend_from_slice(&[0; 4]);
        out.extend_from_slice(&self.cluster.0.to_le_bytes());
        out.extend_from_slice(&self.from.incarnation.0.to_le_bytes());
        out.extend_from_slice(&ip.octets());
        out.extend_from_slice(&port.to_le_bytes());
        out.extend_from_slice(&max_level.to_le_bytes());
        out.extend_from_slice(&[0; 4]);
        for number in [boot.0, promised.0, last_index.0, self.connection_seq] {
            out.extend_from_slice(&number.to_le_bytes());
        }

        out.extend(nonce.into_iter().flatten());
        out.extend(self.signature.into_iter().flat_map(|signature| signature.to_bytes()));

        let crc = checksum::crc32c(&out[start + 16..]);
        out[start + 12..start + 16].copy_from_slice(&crc.to_le_bytes());
    }

    /// The bytes that authentication covers. These are the fixed fields that all releases know,
    /// without nonce and signature.
    pub fn auth_input(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.encode(&mut bytes);
        [&bytes[10..12], &bytes[16..HELLO_BYTES]].concat()
    }

    pub fn decode(input: &mut &[u8]) -> Result<Option<Hello>, &'static str> {
        let Some(bytes) = input.first_chunk::<HELLO_BYTES>() else { return Ok(None) };
        if &bytes[..8] != HELLO_MAGIC {
            return Err("not a quorate peer, or one of a release before 0.2");
        }
        let length = usize::from(u16::from_le_bytes([bytes[8], bytes[9]]));
        if !(HELLO_BYTES..=HELLO_MAX).contains(&length) {
            return Err("a hello has an invalid length");
        }

        let Some((frame, rest)) = input.split_at_checked(length) else { return Ok(None) };
        if checksum::crc32c(&frame[16..]) != u32::from_le_bytes(bytes[12..16].try_into().unwrap()) {
            return Err("a hello fails its checksum");
        }

        let hello = Hello::decode_fields(bytes, &frame[HELLO_BYTES..]);
        if hello.peer_state.max_level < PEER_LEVEL_MIN {
            return Err(
                "the peer runs release 0.3, or holds the feature level below 5; run 0.4.1 on all \
                 members without `hold-feature-level` first",
            );
        }

        *input = rest;
        Ok(Some(hello))
    }

    fn decode_fields(fixed: &[u8; HELLO_BYTES], optional: &[u8]) -> Hello {
        let u64_at =
            |offset: usize| u64::from_le_bytes(fixed[offset..offset + 8].try_into().unwrap());
        let ip: [u8; 16] = fixed[40..56].try_into().unwrap();
        let port = u16::from_le_bytes([fixed[56], fixed[57]]);

        Hello {
            address: (port != 0).then(|| SocketAddr::new(Ipv6Addr::from(ip).to_canonical(), port)),
            cluster: ClusterId(u128::from_le_bytes(fixed[16..32].try_into().unwrap())),
            from: MemberId { id: NodeId(fixed[10]), incarnation: Incarnation(u64_at(32)) },
            to: NodeId(fixed[11]),
            peer_state: PeerState {
                boot: BootCount(u64_at(64)),
                promised: Epoch(u64_at(72)),
                last_index: Index(u64_at(80)),
                max_level: u16::from_le_bytes([fixed[58], fixed[59]]),
            },
            connection_seq: u64_at(88),
            nonce: optional.first_chunk().copied().filter(|nonce| *nonce != [0; NONCE_BYTES]),
            signature: optional.get(NONCE_BYTES..).and_then(KeySignature::from_bytes),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hello_round_trips_and_rejects_corruption() {
        let hello = Hello {
            cluster: ClusterId(3),
            from: MemberId { id: NodeId(1), incarnation: Incarnation(3) },
            to: NodeId(2),
            peer_state: PeerState {
                boot: BootCount(9),
                promised: Epoch(7),
                last_index: Index(5),
                max_level: PEER_LEVEL_MIN,
            },
            connection_seq: 3,
            address: "10.0.0.1:7400".parse().ok(),
            nonce: None,
            signature: None,
        };
        let mut bytes = Vec::new();
        hello.encode(&mut bytes);
        assert_eq!(bytes.len(), HELLO_BYTES);
        assert_eq!(Hello::decode(&mut &bytes[..]).unwrap(), Some(hello));
        // Imitate a later release that sends more fields. The decoder must skip them and leave the
        // following bytes in the input.
        bytes.extend_from_slice(b"more");
        bytes[8..10].copy_from_slice(&(HELLO_BYTES as u16 + 4).to_le_bytes());
        let crc = checksum::crc32c(&bytes[16..]);
        bytes[12..16].copy_from_slice(&crc.to_le_bytes());
        bytes.push(9);
        let mut input = &bytes[..];
        assert_eq!((Hello::decode(&mut input).unwrap(), input), (Some(hello), &[9][..]));
        assert_eq!(Hello::decode(&mut &bytes[..HELLO_BYTES + 3]), Ok(None));
        bytes[33] ^= 7;
        assert!(Hello::decode(&mut &bytes[..]).is_err());
        let hello_with_nonce = Hello { nonce: Some([7; NONCE_BYTES]), ..hello };
        bytes.clear();
        hello_with_nonce.encode(&mut bytes);
        assert_eq!(
            (Hello::decode(&mut &bytes[..]), hello_with_nonce.auth_input()),
            (Ok(Some(hello_with_nonce)), hello.auth_input())
        );
        let signature = Some(KeySignature { public_key: [1; 32], signature: [2; 64] });
        for hello in [Hello { signature, ..hello }, Hello { signature, ..hello_with_nonce }] {
            bytes.clear();
            hello.encode(&mut bytes);
            assert_eq!(Hello::decode(&mut &bytes[..]), Ok(Some(hello)));
        }
    }
}
