//! The messages between replicas, and their encoding.
//!
//! A frame on a peer link is `length u32 | crc of it u32 | crc u32 | length of the fixed part u32 | fixed part | batches`.
//! The second checksum covers the fixed part and its length; batches carry their own. Numbers are little-endian.
//!
//! Builds of two releases exchange messages while a cluster is upgraded. So fields are never changed or removed: later
//! releases add fields at the end, and new kinds of messages. Earlier releases skip what they do not know.

use std::sync::Arc;

use quorate_base::{Block, Chain, Epoch, Index, MemberChange, Membership, Nanos, Origin, Verdict, sum};
use quorate_journal::parcel::Base;
use quorate_journal::{BATCH_HEAD, Batch, BatchHead};

use crate::bytes::{Reader, Writer};
use crate::report::{LogReport, SlotReport};

/// The largest frame; a longer one does not come from a quorate peer.
pub const FRAME_MAX: usize = 8 << 20;
/// The most batches in a frame. Each takes at least a page in memory. A leader's window has 64.
const BATCHES_MAX: usize = 256;

/// The last entry of a node's log, as it claims it in elections, which compare `(history, last)`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LastEntry {
    pub history: Epoch,
    pub last: Index,
}

/// A point of the leader's log. If two logs have the same one, they are equal up to there.
#[derive(Clone, Copy, Debug, Default)]
pub struct LogPoint {
    pub index: Index,
    pub epoch: Epoch,
    pub chain: Chain,
}

/// From the leader: the batches after `prev` (none: a heartbeat), the commit point, and the index up to which a majority
/// has verified snapshots.
#[derive(Clone, Debug, Default)]
pub struct Append {
    pub epoch: Epoch,
    /// Returned in the answer.
    pub probe: u64,
    pub commit: Index,
    pub prev: LogPoint,
    pub recycle: Index,
    /// Some member lacks the log above this index.
    pub kept: Index,
    /// Answer at once, without waiting for the disk: for heartbeats, probes and reads. A message that only tells the
    /// commit point needs no answer.
    pub answer: bool,
    pub batches: Vec<Batch>,
}

#[derive(Clone, Copy, Debug)]
pub struct Vote {
    pub epoch: Epoch,
    pub last_entry: LastEntry,
    /// The sender wants no vote, only the promise and what the voter holds, because its log has an unknown slot.
    pub resolve: bool,
    /// The old leader asked the sender to take over.
    pub transfer: bool,
    /// The first unknown slot of the sender.
    pub lost: Option<Index>,
}

#[derive(Clone, Debug)]
pub enum Msg {
    /// Asks whether the receiver would vote for the sender in `epoch`. The answer does not bind it.
    PreVote {
        epoch: Epoch,
        last_entry: LastEntry,
    },
    PreVoted {
        epoch: Epoch,
        granted: bool,
    },
    /// Asks for the promise of `epoch`, and for the receiver's vote.
    Vote(Vote),
    /// `epoch` is the one that the sender has durably promised.
    Voted {
        epoch: Epoch,
        granted: bool,
        report: LogReport,
    },
    Append(Append),
    /// Acknowledges an append. `received`: the sender's log equals the leader's up to here. `durable`: its disk has the
    /// log up to here. `binds`: for so many milliseconds after it received that probe, the sender helps no other node to
    /// become leader (see `lease`). `capacity`: how many bytes of state its disk has room for.
    Appended {
        epoch: Epoch,
        probe: u64,
        received: Index,
        durable: Index,
        snapshot: Index,
        binds: u32,
        capacity: u64,
    },
    /// The sender's log does not contain `prev`. The leader should try at or below `hint`, whose epoch in the sender's log
    /// is `hint_epoch`.
    Mismatch {
        epoch: Epoch,
        probe: u64,
        hint: Index,
        hint_epoch: Epoch,
    },
    /// Offers a snapshot, because the batches that the receiver lacks are no longer in the log.
    Offer {
        epoch: Epoch,
        /// Whether the sender leads. Without a leader, other nodes may offer missing data.
        leads: bool,
        base: Base,
        /// The length of the file; `DIFFERENCE` for a checkpoint.
        length: u64,
        config: Membership,
        config_at: Index,
    },
    /// Requests the snapshot's bytes from `offset` on.
    Want {
        epoch: Epoch,
        index: Index,
        offset: u64,
    },
    Part {
        epoch: Epoch,
        index: Index,
        offset: u64,
        bytes: Vec<u8>,
    },
    /// Requests a batch that is damaged on the sender's disk.
    Ask {
        index: Index,
    },
    Have {
        batch: Batch,
    },
    /// A follower asks up to which index it must have applied the log to answer its reads.
    ReadIndex {
        epoch: Epoch,
        id: u64,
    },
    ReadIndexed {
        epoch: Epoch,
        id: u64,
        index: Index,
    },
    /// Asks the receiver to become leader: its log is complete.
    TakeOver {
        epoch: Epoch,
    },
    /// Requests the newest snapshot, even if the receiver's log reaches further back: the sender's own snapshot is
    /// damaged, or its log is full, and only a snapshot `above` this index helps.
    Need {
        epoch: Epoch,
        above: Index,
    },
    /// The sender follows this leader, but cannot append at the moment.
    Alive {
        epoch: Epoch,
        probe: u64,
        binds: u32,
    },
    /// Commands from the sender's edge lanes, a whole intake parcel. Sent for one epoch only: within it, and over one
    /// link, parcels of an origin arrive without a gap.
    Forward {
        epoch: Epoch,
        origin: Origin,
        first: u64,
        count: u32,
        commands: Arc<Vec<u8>>,
    },
    /// Sessions and leases for which the sender's edge lanes have received keep-alives.
    Touches {
        ids: Vec<(u8, u64)>,
    },
    /// Those of them that have ended or are being expired.
    Gone {
        ids: Vec<(u8, u64)>,
    },
    /// Digest of the state after applying `index`, for comparison.
    Digest {
        index: Index,
        digest: u128,
    },
    /// The sender shuts down: the end of the link is no sign of a crash.
    Leaving,
    /// The newest configuration in the sender's log, and its place. A receiver that does not know the sender finds it
    /// there.
    Membership {
        epoch: Epoch,
        at: Index,
        config: Membership,
    },
    /// Requests a `Membership`. Releases before 0.3.1 ignore it.
    AskMembership,
    /// A client of the sender requests this change from the leader.
    Change {
        id: u64,
        change: MemberChange,
    },
    /// The result of the change.
    Changed {
        id: u64,
        verdict: Verdict,
    },
    /// Like `Want`, for the difference between the sender's checkpoint at `since` and the receiver's at `index`. Its parts have
    /// any length, but their offsets count each as `PART` bytes.
    Pull {
        epoch: Epoch,
        index: Index,
        since: Index,
        offset: u64,
    },
    /// Requests the records of a leaf that is damaged on the sender's disk. `at` is returned with the answer.
    AskLeaf {
        at: u64,
        request: Vec<u8>,
    },
    HaveLeaf {
        at: u64,
        bytes: Vec<u8>,
    },
}

/// Kinds are numbered from 1, in the order in which they were added.
const NEWEST_KIND: u8 = 29;

/// Length with its checksum, checksum of the fixed part, length of the fixed part.
const HEADER: usize = 16;

impl Msg {
    /// Whether it only tells the commit point, so that the receiver need not store or answer anything.
    pub fn is_commit_notice(&self) -> bool {
        matches!(self, Msg::Append(append) if !append.answer && append.batches.is_empty())
    }

    /// The epoch in the message, if it has one.
    pub fn epoch(&self) -> Option<Epoch> {
        match *self {
            Msg::PreVote { epoch, .. }
            | Msg::PreVoted { epoch, .. }
            | Msg::Vote(Vote { epoch, .. })
            | Msg::Voted { epoch, .. }
            | Msg::Append(Append { epoch, .. })
            | Msg::Appended { epoch, .. }
            | Msg::Mismatch { epoch, .. }
            | Msg::Offer { epoch, .. }
            | Msg::Want { epoch, .. }
            | Msg::Pull { epoch, .. }
            | Msg::Part { epoch, .. }
            | Msg::ReadIndex { epoch, .. }
            | Msg::ReadIndexed { epoch, .. }
            | Msg::TakeOver { epoch }
            | Msg::Need { epoch, .. }
            | Msg::Alive { epoch, .. }
            | Msg::Forward { epoch, .. }
            | Msg::Membership { epoch, .. } => Some(epoch),
            Msg::Ask { .. }
            | Msg::Have { .. }
            | Msg::AskLeaf { .. }
            | Msg::HaveLeaf { .. }
            | Msg::Touches { .. }
            | Msg::Gone { .. }
            | Msg::Digest { .. }
            | Msg::Change { .. }
            | Msg::Changed { .. }
            | Msg::AskMembership
            | Msg::Leaving => None,
        }
    }

    /// Appends the message as a frame.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let start = out.len();
        out.extend_from_slice(&[0; HEADER]);
        let mut batches: &[Batch] = &[];
        let w = &mut Writer(out);
        match self {
            Msg::PreVote { epoch, last_entry } => w.u8(1).u64(epoch.0).last_entry(*last_entry),
            Msg::PreVoted { epoch, granted } => w.u8(2).u64(epoch.0).u8(*granted as u8),
            Msg::Vote(Vote { epoch, last_entry, resolve, transfer, lost }) => {
                w.u8(3).u64(epoch.0).last_entry(*last_entry).u8(*resolve as u8).u8(*transfer as u8);
                w.u64(lost.map_or(0, |index| index.0))
            }
            Msg::Voted { epoch, granted, report } => {
                w.u8(4).u64(epoch.0).u8(*granted as u8).last_entry(report.last_entry);
                w.u64(report.first_unknown.map_or(0, |index| index.0))
                    .u8(report.torn as u8)
                    .u8(report.stateless as u8);
                report.slot.iter().for_each(|(index, copied)| {
                    w.u64(index.0).u8(*copied as u8);
                });
                w
            }
            Msg::Append(append) => {
                let Append { epoch, probe, commit, prev, recycle, kept, answer, .. } = append;
                batches = &append.batches;
                w.u8(5).u64(epoch.0).u64(*probe).u64(commit.0).u64(prev.index.0).u64(prev.epoch.0);
                w.u128(prev.chain.0).u64(recycle.0).u64(kept.0).u8(*answer as u8)
            }
            Msg::Appended { epoch, probe, received, durable, snapshot, binds, capacity } => {
                w.u8(6).u64(epoch.0).u64(*probe).u64(received.0).u64(durable.0).u64(snapshot.0);
                w.u32(*binds).u64(*capacity)
            }
            Msg::Mismatch { epoch, probe, hint, hint_epoch } => {
                w.u8(7).u64(epoch.0).u64(*probe).u64(hint.0).u64(hint_epoch.0)
            }
            Msg::Offer { epoch, leads, base, length, config, config_at } => {
                w.u8(8)
                    .u64(epoch.0)
                    .u8(*leads as u8)
                    .u64(base.index.0)
                    .u64(base.epoch.0)
                    .u128(base.chain.0)
                    .u64(base.ticks.0);
                w.u64(*length).u64(config_at.0);
                config.encode(w.0);
                w
            }
            Msg::Want { epoch, index, offset } => w.u8(9).u64(epoch.0).u64(index.0).u64(*offset),
            Msg::Part { epoch, index, offset, bytes } => {
                w.u8(10).u64(epoch.0).u64(index.0).u64(*offset).bytes(bytes)
            }
            Msg::Ask { index } => w.u8(11).u64(index.0),
            Msg::Have { batch } => {
                batches = std::slice::from_ref(batch);
                w.u8(12)
            }
            Msg::ReadIndex { epoch, id } => w.u8(13).u64(epoch.0).u64(*id),
            Msg::ReadIndexed { epoch, id, index } => w.u8(14).u64(epoch.0).u64(*id).u64(index.0),
            Msg::TakeOver { epoch } => w.u8(15).u64(epoch.0),
            Msg::Forward { epoch, origin, first, count, commands } => {
                w.u8(16).u64(epoch.0).u64(origin.0).u64(*first).u32(*count).bytes(commands)
            }
            Msg::Touches { ids } => w.u8(17).ids(ids),
            Msg::Gone { ids } => w.u8(18).ids(ids),
            Msg::Digest { index, digest } => w.u8(19).u64(index.0).u128(*digest),
            Msg::Leaving => w.u8(20),
            Msg::Need { epoch, above } => w.u8(22).u64(epoch.0).u64(above.0),
            Msg::Alive { epoch, probe, binds } => w.u8(21).u64(epoch.0).u64(*probe).u32(*binds),
            Msg::Membership { epoch, at, config } => {
                w.u8(23).u64(epoch.0).u64(at.0);
                config.encode(w.0);
                w
            }
            Msg::Change { id, change } => w.u8(24).u64(*id).bytes(&change.encode()),
            Msg::Changed { id, verdict } => w.u8(25).u64(*id).u8(*verdict as u8),
            Msg::Pull { epoch, index, since, offset } => {
                w.u8(26).u64(epoch.0).u64(index.0).u64(since.0).u64(*offset)
            }
            Msg::AskLeaf { at, request } => w.u8(27).u64(*at).bytes(request),
            Msg::HaveLeaf { at, bytes } => w.u8(28).u64(*at).bytes(bytes),
            Msg::AskMembership => w.u8(29),
        };
        let fixed = (out.len() - start - HEADER) as u32;
        for batch in batches {
            out.extend_from_slice(batch.block());
        }
        let length = ((out.len() - start - 8) as u32).to_le_bytes();
        out[start..start + 4].copy_from_slice(&length);
        out[start + 4..start + 8].copy_from_slice(&sum::crc32c(&length).to_le_bytes());
        out[start + 12..start + 16].copy_from_slice(&fixed.to_le_bytes());
        let crc = sum::crc32c(&out[start + 12..start + HEADER + fixed as usize]);
        out[start + 8..start + 12].copy_from_slice(&crc.to_le_bytes());
    }

    /// Takes the next message off the front, skipping kinds of later releases. `Ok(None)`: wait for more bytes. `Err`:
    /// close the connection, for the reason given.
    pub fn take(input: &mut &[u8]) -> Result<Option<Msg>, &'static str> {
        loop {
            match Msg::take_frame(input)? {
                Some((kind, None)) if kind > NEWEST_KIND => {}
                Some((_, None)) => return Err("a peer frame cannot be decoded"),
                Some((_, msg)) => return Ok(msg),
                None => return Ok(None),
            }
        }
    }

    /// Takes one frame: the kind of its message, and the message if this build can decode it.
    fn take_frame(input: &mut &[u8]) -> Result<Option<(u8, Option<Msg>)>, &'static str> {
        let Some((start, rest)) = input.split_first_chunk::<8>() else { return Ok(None) };
        let length = u32::from_le_bytes(start[..4].try_into().unwrap()) as usize;
        // The length has a checksum of its own: with a wrong length, the receiver would wait for megabytes that never
        // arrive, and ignore all messages meanwhile.
        let sound = sum::crc32c(&start[..4]) == u32::from_le_bytes(start[4..].try_into().unwrap());
        if !sound || !(9..=FRAME_MAX).contains(&length) {
            return Err("a peer frame has an invalid length");
        }
        let Some((frame, tail)) = rest.split_at_checked(length) else { return Ok(None) };
        let crc = u32::from_le_bytes(frame[..4].try_into().unwrap());
        let fixed = u32::from_le_bytes(frame[4..8].try_into().unwrap()) as usize;
        let Some((head, batches)) = frame[8..].split_at_checked(fixed) else {
            return Err("a peer frame is shorter than its header states");
        };
        if sum::crc32c(&frame[4..8 + fixed]) != crc {
            return Err("a peer frame fails its checksum");
        }
        *input = tail;
        let batches = read_batches(batches)?;
        let kind = head.first().copied().unwrap_or(0);
        Ok(Some((kind, Msg::decode(head, batches))))
    }

    fn decode(head: &[u8], mut batches: Vec<Batch>) -> Option<Msg> {
        let r = &mut Reader(head);
        let msg = match r.u8()? {
            1 => Msg::PreVote { epoch: r.epoch()?, last_entry: r.last_entry()? },
            2 => Msg::PreVoted { epoch: r.epoch()?, granted: r.bool()? },
            3 => Msg::Vote(Vote {
                epoch: r.epoch()?,
                last_entry: r.last_entry()?,
                resolve: r.bool()?,
                transfer: r.bool()?,
                lost: r.index().filter(|index| index.0 > 0),
            }),
            4 => Msg::Voted {
                epoch: r.epoch()?,
                granted: r.bool()?,
                report: LogReport {
                    last_entry: r.last_entry()?,
                    first_unknown: Some(r.index()?).filter(|index| index.0 > 0),
                    torn: r.bool()?,
                    stateless: r.bool()?,
                    slot: r.index().zip(r.u8().and_then(SlotReport::from_byte)),
                },
            },
            5 => Msg::Append(Append {
                epoch: r.epoch()?,
                probe: r.u64()?,
                commit: r.index()?,
                prev: LogPoint { index: r.index()?, epoch: r.epoch()?, chain: Chain(r.u128()?) },
                recycle: r.index()?,
                kept: r.index()?,
                answer: r.bool()?,
                batches: std::mem::take(&mut batches),
            }),
            6 => Msg::Appended {
                epoch: r.epoch()?,
                probe: r.u64()?,
                received: r.index()?,
                durable: r.index()?,
                snapshot: r.index()?,
                binds: r.u32()?,
                capacity: r.u64()?,
            },
            7 => {
                Msg::Mismatch { epoch: r.epoch()?, probe: r.u64()?, hint: r.index()?, hint_epoch: r.epoch()? }
            }
            8 => {
                let (epoch, leads) = (r.epoch()?, r.bool()?);
                let base = Base {
                    index: r.index()?,
                    epoch: r.epoch()?,
                    chain: Chain(r.u128()?),
                    ticks: Nanos(r.u64()?),
                };
                let (length, config_at) = (r.u64()?, r.index()?);
                Msg::Offer { epoch, leads, base, length, config: Membership::decode(&mut r.0)?, config_at }
            }
            9 => Msg::Want { epoch: r.epoch()?, index: r.index()?, offset: r.u64()? },
            10 => Msg::Part { epoch: r.epoch()?, index: r.index()?, offset: r.u64()?, bytes: r.bytes()? },
            11 => Msg::Ask { index: r.index()? },
            12 => Msg::Have { batch: batches.pop()? },
            13 => Msg::ReadIndex { epoch: r.epoch()?, id: r.u64()? },
            14 => Msg::ReadIndexed { epoch: r.epoch()?, id: r.u64()?, index: r.index()? },
            15 => Msg::TakeOver { epoch: r.epoch()? },
            16 => Msg::Forward {
                epoch: r.epoch()?,
                origin: Origin(r.u64()?),
                first: r.u64()?,
                count: r.u32()?,
                commands: Arc::new(r.bytes()?),
            },
            17 => Msg::Touches { ids: r.ids()? },
            18 => Msg::Gone { ids: r.ids()? },
            19 => Msg::Digest { index: r.index()?, digest: r.u128()? },
            20 => Msg::Leaving,
            22 => Msg::Need { epoch: r.epoch()?, above: r.index()? },
            21 => Msg::Alive { epoch: r.epoch()?, probe: r.u64()?, binds: r.u32()? },
            23 => {
                Msg::Membership { epoch: r.epoch()?, at: r.index()?, config: Membership::decode(&mut r.0)? }
            }
            24 => Msg::Change { id: r.u64()?, change: MemberChange::decode(&r.bytes()?)? },
            25 => Msg::Changed { id: r.u64()?, verdict: Verdict::from_byte(r.u8()?)? },
            26 => Msg::Pull { epoch: r.epoch()?, index: r.index()?, since: r.index()?, offset: r.u64()? },
            27 => Msg::AskLeaf { at: r.u64()?, request: r.bytes()? },
            28 => Msg::HaveLeaf { at: r.u64()?, bytes: r.bytes()? },
            29 => Msg::AskMembership,
            _ => return None,
        };
        batches.is_empty().then_some(msg)
    }
}

fn read_batches(mut bytes: &[u8]) -> Result<Vec<Batch>, &'static str> {
    let mut batches = Vec::new();
    while !bytes.is_empty() {
        if batches.len() == BATCHES_MAX {
            return Err("a peer frame has too many batches");
        }
        let head = BatchHead::decode(bytes).map_err(|_| "a batch from a peer has an invalid header")?;
        let Some((batch, rest)) = bytes.split_at_checked((head.length as usize).max(BATCH_HEAD)) else {
            return Err("a batch from a peer is truncated");
        };
        // The only copy on a follower: from the socket's buffer into aligned pages for the disk.
        let batch = Batch::open(Block::copy_of(batch)).map_err(|_| "a batch from a peer is damaged")?;
        batches.push(batch);
        bytes = rest;
    }
    Ok(batches)
}

#[cfg(test)]
mod tests;
