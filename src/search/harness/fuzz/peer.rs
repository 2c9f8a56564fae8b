//! The input of the peer port. The callers know the cluster's id, but are no members: consensus trusts its members.

use quorate_base::sum::crc32c;
use quorate_base::{BootCount, Epoch, Incarnation, Index, MemberId, Membership, NodeId, Rng};
use quorate_pipeline::peer::{Question, Secrets};
use quorate_realms::machine::NEWEST;
use quorate_replica::{Hello, Msg, Standing};

use crate::fixture::{CLUSTER, ME};

/// The bytes of a message or a hello that come before the checksummed content.
const HEADER: usize = 16;

pub fn secrets() -> Secrets {
    Secrets::new(b"the secret of this cluster", false).expect("it is long enough")
}

pub fn hello(connection: usize) -> Vec<u8> {
    let (id, mut out) = (2 + connection as u8, Vec::new());
    let hello = Hello {
        cluster: CLUSTER,
        from: MemberId { id: NodeId(id), incarnation: Incarnation(id.into()) },
        to: ME.id,
        standing: Standing { boot: BootCount(1), promised: Epoch(0), last: Index(0), newest: NEWEST },
        call: 1,
        address: Some(([192, 0, 2, id], 7400).into()),
        nonce: (id % 2 == 1).then_some([id; 32]),
        signed: None,
    };
    hello.encode(&mut out);
    out
}

/// Corrects the checksum if the bytes are a hello.
pub fn with_checksum(bytes: &[u8]) -> Vec<u8> {
    let mut out = bytes.to_vec();
    if bytes.len() > HEADER && bytes[..8] == hello(0)[..8] {
        out[HEADER - 4..HEADER].copy_from_slice(&crc32c(&bytes[HEADER..]).to_le_bytes());
    }
    out
}

/// Adds the header of a message.
pub fn frame(body: &[u8]) -> Vec<u8> {
    let content = [&(body.len() as u32).to_le_bytes(), body].concat();
    let length = (content.len() as u32 + 4).to_le_bytes();
    [&length[..], &crc32c(&length).to_le_bytes(), &crc32c(&content).to_le_bytes(), &content].concat()
}

pub fn random_question(rng: &mut Rng) -> Vec<u8> {
    let question = if rng.chance(0.5) { Question::Members } else { Question::Page("status".into()) };
    [question.encode(), question.show(ME.id, &[0; 32], None, None)].concat()
}

/// Most messages consist of a kind and some numbers.
pub fn random_body(rng: &mut Rng) -> Vec<u8> {
    let number = |rng: &mut Rng| *rng.pick(&[0, 0, 0, 1, 1, 2, 9, 1000, u64::MAX]);
    let mut out = Vec::new();
    if rng.chance(0.1) {
        let config = Membership::of_voters(rng.between(1, 5) as u8);
        Msg::Membership { epoch: Epoch(number(rng)), at: Index(number(rng)), config }.encode(&mut out);
        return out.split_off(HEADER);
    }
    out.push(rng.below(40) as u8);
    (0..rng.below(14)).for_each(|_| out.extend(number(rng).to_le_bytes()));
    out
}
