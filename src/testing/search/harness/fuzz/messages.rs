//! Generates messages for the peer port, and adds their framing.

use std::sync::Arc;

use quorate_api::level::ADVERTISED_LEVEL;
use quorate_base::checksum::crc32c;
use quorate_base::{
    BootCount, Chain, Epoch, Index, MemberChange, Membership, Nanos, NodeId, Origin, Rng,
};
use quorate_replica::{Append, Hello, LogPosition, Msg, PeerState, Replica};
use quorate_tables::Command;
use quorate_wal::message::Base;
use quorate_wal::{Batch, BatchBuilder};

use super::cluster::{address, member, member_id};
use super::{Options, Record, Target, clients};
use crate::fixture::CLUSTER;

/// The size of the header of a message or a hello. The checksummed content follows it.
const HEADER_BYTES: usize = 16;

pub fn hello(from: usize, to: usize) -> Hello {
    let max_level = ADVERTISED_LEVEL;
    Hello {
        cluster: CLUSTER,
        from: member_id(from),
        to: member_id(to).id,
        peer_state: PeerState {
            boot: BootCount(9),
            promised: Epoch(9),
            last_index: Index(99),
            max_level,
        },
        connection_seq: 9,
        address: Some(address(from)),
        nonce: Some([1; 32]),
        signature: None,
    }
}

/// Returns a copy of an encoded hello whose checksum matches its content.
pub fn with_checksum(hello: &[u8]) -> Vec<u8> {
    let mut out = hello.to_vec();
    if hello.len() > HEADER_BYTES {
        out[HEADER_BYTES - 4..HEADER_BYTES]
            .copy_from_slice(&crc32c(&hello[HEADER_BYTES..]).to_le_bytes());
    }
    out
}

/// Builds a peer message with a valid header. `fixed_part` holds the message's encoded fields, and
/// `batches` the log batches that follow them.
pub fn frame(fixed_part: &[u8], batches: &[u8]) -> Vec<u8> {
    let content = [&(fixed_part.len() as u32).to_le_bytes(), fixed_part].concat();
    let length = ((4 + content.len() + batches.len()) as u32).to_le_bytes();
    [
        &length[..],
        &crc32c(&length).to_le_bytes(),
        &crc32c(&content).to_le_bytes(),
        &content,
        batches,
    ]
    .concat()
}

pub fn encode(message: &Msg) -> Vec<u8> {
    let mut out = Vec::new();
    message.encode(&mut out);
    out
}

/// Returns a message with a valid batch that continues the receiver's log. Bits 0 to 2 of `mode`
/// are the batch's flags, bit 3 raises the epoch, and bit 4 selects `BatchResponse` instead of
/// `Append`.
pub fn next_batch(receiver: &Replica, mode: u8, commands: &[u8]) -> Msg {
    let last_index = receiver.last_index();
    let mut builder = BatchBuilder::default();
    let epoch = Epoch(receiver.promised().0 + u64::from(mode >> 3 & 1));
    let index = Index(last_index.0 + 1);
    let position = |batch: &Batch| LogPosition {
        index: last_index,
        epoch: batch.epoch(),
        chain: batch.chain(),
    };
    let prev = receiver.batch(last_index).map(position).unwrap_or_default();
    builder
        .push(&commands[..commands.len() / 16 * 16], Command::decode_all(commands).count() as u32);
    let batch = builder.seal(
        CLUSTER,
        epoch,
        index,
        prev.chain,
        (mode & 7).into(),
        0,
        Nanos::from_millis(100_000),
    );
    if mode & 16 != 0 {
        return Msg::BatchResponse { batch };
    }
    Msg::Append(Append {
        epoch,
        commit: index,
        prev,
        needs_response: true,
        batches: vec![batch],
        ..Append::default()
    })
}

/// Runs a few random requests against a new node, and returns one of the last commands in its log.
/// The result can be empty.
pub fn random_command(rng: &mut Rng) -> Vec<u8> {
    let target = *rng.pick(&[Target::Native, Target::Zk, Target::Etcd, Target::Consul]);
    let records = [(); 4].map(|()| clients::random_record(target, rng));
    let node = clients::run(
        target,
        Options(0),
        records.iter().filter_map(|bytes| Record::decode(bytes)),
        || (),
    );
    let replica = node.core.order.replica();
    let mut out = Vec::new();
    let batch = replica.batch(Index(replica.last_index().0 - rng.between(1, 2)));
    if let Some(command) = batch.and_then(|batch| Command::decode_all(batch.body()).last()) {
        command.envelope.write(command.payload, &mut out);
    }
    out
}

/// Returns a message without its header.
pub fn random_body(rng: &mut Rng) -> Vec<u8> {
    let random_number =
        |rng: &mut Rng| *rng.pick(&[0, 0, 0, 1, 1, 1, 2, 3, 4, 5, 9, 1000, u64::MAX]);
    let epoch = Epoch(random_number(rng));
    let index = Index(random_number(rng));
    let node = NodeId(rng.below(5) as u8);
    let config = Membership::new(
        (0..4).filter(|member_index| *member_index == 2 || rng.chance(0.6)).map(member).collect(),
    );
    let message = match rng.below(16) {
        0 | 1 => Msg::Membership { epoch, index, config },
        2 => {
            let base = Base { index, epoch, chain: Chain(0), ticks: Nanos(0) };
            let is_leader = rng.chance(0.5);
            Msg::SnapshotOffer {
                epoch,
                is_leader,
                base,
                length: random_number(rng),
                config,
                config_index: index,
            }
        }
        3 => {
            let address = address(rng.below(5) as usize).to_string();
            let change = match rng.below(5) {
                0 => MemberChange::Add { node, address, is_voter: rng.chance(0.5) },
                1 => MemberChange::UpdateAddress { node, address },
                2 => MemberChange::Promote { node },
                3 => MemberChange::Remove { node },
                _ => MemberChange::TransferLeadership { node },
            };
            Msg::MemberChange { id: 1, change }
        }
        4 => {
            let origin = Origin::new(node, 1, BootCount(1));
            Msg::Forward {
                epoch,
                origin,
                first_sequence: 1,
                count: 1,
                commands: Arc::new(random_command(rng)),
            }
        }
        _ => {
            // The other messages consist of a kind and some numbers.
            let mut out = vec![rng.below(34) as u8];
            (0..rng.below(12)).for_each(|_| out.extend(random_number(rng).to_le_bytes()));
            return out;
        }
    };
    encode(&message).split_off(HEADER_BYTES)
}
