//! The state of a cluster.

use std::collections::{BTreeMap, BTreeSet};

pub type Epoch = u32;
/// A node and the incarnation of its disk, which counts from 1.
pub type Disk = (usize, u8);
/// For each node, the incarnation that is a voter, or 0.
pub type Voters = [u8; 8];
/// Marks a founding voter whose incarnation the log has not recorded yet.
pub const ANY_INCARNATION: u8 = u8::MAX;

/// A batch. Its index and its epoch identify it, as the chain hash does in the code.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Entry {
    pub epoch: Epoch,
    pub previous_epoch: Epoch,
    /// The voters from this entry on. Only an entry with `is_config` stores them on disk.
    pub voters: Voters,
    pub is_config: bool,
}

/// What a node knows about an entry that it cannot read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Loss {
    /// Whether the entry looks like a write that a power loss has interrupted.
    pub is_torn: bool,
    pub has_header: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Log {
    /// Entry 0 holds the founding voters. Lost entries stay in this list, and so do those that a
    /// checkpoint covers.
    pub entries: Vec<Entry>,
    pub lost: BTreeMap<usize, Loss>,
}

impl Log {
    pub fn end(&self) -> usize {
        self.entries.len() - 1
    }

    pub fn voters(&self) -> Voters {
        self.entries[self.end()].voters
    }

    pub fn header(&self, index: usize) -> Option<Entry> {
        self.entries
            .get(index)
            .copied()
            .filter(|_| self.lost.get(&index).is_none_or(|loss| loss.has_header))
    }

    /// The position that elections compare. A lost entry counts, with the highest epoch that it can
    /// have.
    pub fn last(&self, promised: Epoch) -> (Epoch, usize) {
        (self.header(self.end()).map_or(promised, |entry| entry.epoch), self.end())
    }

    /// Whether this log is intact up to `index`, and has the entry of `other` there.
    pub fn matches(&self, other: &[Entry], index: usize) -> bool {
        index <= self.end()
            && other.get(index) == Some(&self.entries[index])
            && self.lost.range(..=index).count() == 0
    }

    /// Whether the readable headers show that `entry` does not belong at `index`.
    pub fn conflicts(&self, index: usize, entry: Entry) -> bool {
        self.header(index).is_some_and(|own| own != entry)
            || self.header(index - 1).is_some_and(|previous| previous.epoch != entry.previous_epoch)
            || self.header(index + 1).is_some_and(|next| next.previous_epoch != entry.epoch)
    }

    /// Whether the entries above `index` can follow `entry`, as far as they are readable.
    pub fn continues(&self, index: usize, entry: Entry) -> bool {
        let epoch = self
            .header(index)
            .map(|own| own.epoch)
            .or(self.header(index + 1).map(|next| next.previous_epoch));
        index <= self.end() && epoch.is_none_or(|epoch| epoch == entry.epoch)
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Promise {
    pub epoch: Epoch,
    pub vote: Option<Disk>,
}

impl Promise {
    pub fn keeps(self, old: Promise) -> bool {
        self.epoch > old.epoch
            || self.epoch == old.epoch && (old.vote.is_none() || self.vote == old.vote)
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Role {
    #[default]
    Follower,
    Candidate,
    Leader,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Message {
    VoteRequest((Epoch, usize)),
    Vote(Disk),
    /// The sender has the leader's log on its disk up to this index.
    Ack(usize),
    /// The sender has received the leader's heartbeat of this round.
    Echo(u64),
    /// Describes the sender's log to a candidate that has lost an entry.
    Report(Log),
}

impl Message {
    pub fn implies(&self, other: &Message) -> bool {
        let is_counter =
            matches!((self, other), (Self::Ack(_), Self::Ack(_)) | (Self::Echo(_), Self::Echo(_)));
        self == other || is_counter && self > other
    }
}

/// A linearizable read.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Read {
    /// The reader's epoch when the read began.
    pub epoch: Epoch,
    /// The heartbeat round and the commit index of that epoch's leader at that time.
    pub round: u64,
    pub commit: usize,
    /// The highest commit index of any leader at that time.
    pub must_see: usize,
    /// The read index, once the leader has confirmed it.
    pub index: Option<usize>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Node {
    pub incarnation: u8,
    pub role: Role,
    pub promise: Promise,
    pub saved: Promise,
    pub log: Log,
    /// The entries up to this index survive a crash, although they may become unreadable.
    pub durable: usize,
    /// The messages that wait for the promise to reach the disk.
    pub outbox: Vec<Message>,
    pub reads: BTreeMap<u64, Read>,
}

impl Node {
    pub fn write(&mut self, index: usize, entry: Entry) {
        self.log.lost.remove(&index);
        match self.log.entries.get_mut(index) {
            Some(old) if *old == entry => {}
            Some(old) => {
                *old = entry;
                self.durable = self.durable.min(index - 1);
            }
            None => self.log.entries.push(entry),
        }
    }

    pub fn truncate(&mut self, index: usize) {
        self.log.entries.truncate(index);
        self.log.lost.retain(|at, _| *at < index);
        self.durable = self.durable.min(index - 1);
    }

    /// Promises a higher epoch. The unsent messages of the previous epoch are dropped.
    pub(crate) fn begin_epoch(&mut self, promise: Promise, role: Role) {
        self.promise = promise;
        self.role = role;
        self.outbox.clear();
    }

    pub(crate) fn lose(&mut self, index: usize, loss: Loss) {
        self.log.lost.insert(index, loss);
        self.role = Role::Follower;
    }

    pub(crate) fn restart(&mut self, promise: Promise, log: Log) {
        self.promise = promise;
        self.log = log;
        self.role = Role::Follower;
        self.outbox.clear();
        self.reads.clear();
    }

    pub(crate) fn replace_disk(&mut self) {
        self.truncate(1);
        let incarnation = self.incarnation + 1;
        *self = Node { incarnation, log: self.log.clone(), ..Node::default() };
    }
}

/// All that the leader of an epoch has sent. Any part of it may arrive at any later time.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Broadcast {
    pub entries: Vec<Entry>,
    /// 0 until an entry of this epoch is committed.
    pub commit: usize,
    pub round: u64,
}

/// The name of a condition for a step. `docs/protocol.md` explains each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Rule {
    Role,
    OneVote,
    SaveFirst,
    TrueReport,
    UpToDate,
    Incarnation,
    ElectionQuorum,
    LogMatch,
    Conflict,
    DurableAck,
    OwnEpoch,
    CommitQuorum,
    OneChange,
    Committed,
    KeepSuffix,
    ReadIndex,
    ReadQuorum,
    SameEntry,
    ProvenLoss,
    Recovery,
}

/// How many voters are among some disks, and how many are not.
#[derive(Clone, Copy, Debug)]
pub struct Tally {
    pub present: usize,
    pub absent: usize,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Cluster {
    pub nodes: Vec<Node>,
    pub leaders: BTreeMap<Epoch, Broadcast>,
    /// The other messages of each epoch. Receiving does not remove them, so they can be lost,
    /// delayed, repeated and reordered.
    pub network: BTreeMap<Epoch, BTreeSet<(Disk, Message)>>,
    pub has_two_leaders: bool,
    /// Switches one rule off, to show that the protocol needs it.
    pub mistake: Option<Rule>,
}

impl Cluster {
    pub fn new(node_count: usize, voters: Voters) -> Cluster {
        let log = Log {
            entries: vec![Entry { voters, is_config: true, ..Entry::default() }],
            ..Log::default()
        };
        Cluster {
            nodes: vec![Node { incarnation: 1, log, ..Node::default() }; node_count],
            ..Cluster::default()
        }
    }

    /// The longest log that a leader has announced as committed.
    pub fn committed(&self) -> &[Entry] {
        let leader = self.leaders.values().max_by_key(|leader| leader.commit);
        leader.map_or(&self.nodes[0].log.entries[..1], |leader| &leader.entries[..=leader.commit])
    }

    pub fn disk(&self, id: usize) -> Disk {
        (id, self.nodes[id].incarnation)
    }

    pub fn messages(&self, epoch: Epoch) -> impl Iterator<Item = &(Disk, Message)> {
        self.network.get(&epoch).into_iter().flatten()
    }

    pub fn senders(
        &self,
        epoch: Epoch,
        test: impl Fn(&Message) -> bool,
    ) -> impl Iterator<Item = Disk> {
        self.messages(epoch).filter(move |(_, message)| test(message)).map(|(sender, _)| *sender)
    }

    pub fn tally(&self, voters: Voters, disks: impl IntoIterator<Item = Disk>) -> Tally {
        let mut absent = voters;
        for (id, incarnation) in disks {
            if [incarnation, ANY_INCARNATION].contains(&voters[id])
                || self.mistake == Some(Rule::Incarnation)
            {
                absent[id] = 0;
            }
        }

        let count = |set: Voters| set.iter().filter(|voter| **voter != 0).count();
        Tally { present: count(voters) - count(absent), absent: count(absent) }
    }

    /// A quorum is a majority. While the incarnation of a founder is unknown, it is all voters.
    pub fn is_quorum(&self, voters: Voters, disks: impl IntoIterator<Item = Disk>) -> bool {
        let Tally { present, absent } = self.tally(voters, disks);
        present > absent && (absent == 0 || !voters.contains(&ANY_INCARNATION))
    }
}
