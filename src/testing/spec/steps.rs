//! The steps of a node: when each is allowed, and what it changes.

use crate::state::{Broadcast, Read};
use crate::{ANY_INCARNATION, Cluster, Entry, Log, Loss, Message, Node, Promise, Role, Voters};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Raises the epoch or casts a vote, in memory.
    Promise(Promise),
    Save,
    /// Puts a message into the outbox.
    Send(Message),
    /// Passes the outbox to the network.
    Release,
    Campaign,
    /// Wins the election, and appends the epoch's first entry.
    Lead,
    Follow,
    /// Appends commands, or a configuration.
    Propose(Option<Voters>),
    /// Appends the leader's entry, or writes it over a lost one.
    Accept(usize, Entry),
    /// Removes the entries from this index on, because they conflict with the leader's.
    Truncate(usize),
    Flush(usize),
    Commit(usize),
    /// Lets the state machine apply the log up to this index.
    Learn(usize),
    /// Replaces the log up to an index by a checkpoint, local or fetched. The flag says whether the
    /// later entries stay.
    Checkpoint(usize, bool),
    Heartbeat(u64),
    BeginRead(u64),
    /// The leader gives the read with this node and id its index. The flag says whether it relies
    /// on its lease.
    ConfirmRead((usize, u64), usize, bool),
    ServeRead(u64, usize),
    /// Replaces a lost entry by a copy that the headers identify.
    Repair(usize, Entry),
    /// Replaces a lost entry or truncates it, as the voters' reports decide.
    Resolve(usize, Option<Entry>),
    Damage(usize, Loss),
    /// Crashes, and recovers this promise and this log.
    Restart(Promise, Log),
    ReplaceDisk,
}

/// The name of a condition. `docs/protocol.md` explains each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[rustfmt::skip]
pub enum Rule {
    Role, OneVote, SaveFirst, TrueReport, UpToDate, Incarnation, ElectionQuorum, LogMatch, Conflict, DurableAck, OwnEpoch,
    CommitQuorum, OneChange, Committed, KeepSuffix, ReadIndex, ReadQuorum, SameEntry, ProvenLoss, Recovery,
}

impl Cluster {
    /// Returns the rule that node `id` would break with this step.
    pub fn check(&self, id: usize, step: &Step) -> Result<(), Rule> {
        let Node { role, promise, saved, log, durable, reads, .. } = &self.nodes[id];
        let me = self.disk(id);
        let epoch = promise.epoch;
        let require = |rule, holds: bool| {
            if holds || self.mistake == Some(rule) { Ok(()) } else { Err(rule) }
        };
        let leader_as =
            |own_role| self.leaders.get(&epoch).filter(|_| *role == own_role).ok_or(Rule::Role);
        match *step {
            Step::Save | Step::Follow | Step::Campaign | Step::Damage(..) | Step::ReplaceDisk => {
                Ok(())
            }
            Step::Promise(new) => require(Rule::OneVote, new.keeps(*promise)),
            Step::Release => require(Rule::SaveFirst, saved == promise),

            // Elections.
            Step::Send(Message::VoteRequest(last)) => {
                require(
                    Rule::Role,
                    *role == Role::Candidate && promise.vote == Some(me) && log.lost.is_empty(),
                )?;
                require(Rule::TrueReport, last == log.last(epoch))
            }
            Step::Send(Message::Vote(candidate)) => {
                require(Rule::OneVote, promise.vote == Some(candidate))?;
                let is_newer =
                    |m: &_| matches!(m, Message::VoteRequest(last) if *last >= log.last(epoch));
                require(
                    Rule::UpToDate,
                    self.senders(epoch, is_newer).any(|sender| sender == candidate),
                )
            }
            Step::Lead => {
                require(
                    Rule::Role,
                    *role == Role::Candidate && log.lost.is_empty() && log.voters()[id] != 0,
                )?;
                require(Rule::SaveFirst, *saved == Promise { epoch, vote: Some(me) })?;
                let votes = self.senders(epoch, |message| *message == Message::Vote(me));
                require(Rule::ElectionQuorum, self.is_quorum(log.voters(), votes.chain([me])))
            }

            // Replication.
            Step::Propose(None) | Step::Heartbeat(_) => leader_as(Role::Leader).map(drop),
            Step::Propose(Some(voters)) => {
                let commit = leader_as(Role::Leader)?.commit;
                let changes = log.voters().into_iter().zip(voters).map(|pair| match pair {
                    (old, new) if old == new || old == ANY_INCARNATION && new != 0 => 0,
                    (old, new) => usize::from(old != 0) + usize::from(new != 0),
                });
                let is_pending = log.entries[commit + 1..].iter().any(|entry| entry.is_config);
                require(Rule::OneChange, commit > 0 && !is_pending && changes.sum::<usize>() <= 1)
            }
            Step::Accept(index, entry) => {
                let entries = &leader_as(Role::Follower)?.entries;
                let is_free = index > log.end()
                    || log.lost.contains_key(&index) && !log.conflicts(index, entry);
                require(
                    Rule::LogMatch,
                    is_free
                        && entries.get(index) == Some(&entry)
                        && log.matches(entries, index - 1),
                )
            }
            Step::Truncate(index) => {
                let entries = &leader_as(Role::Follower)?.entries;
                require(Rule::LogMatch, index <= log.end() && log.matches(entries, index - 1))?;
                require(
                    Rule::Conflict,
                    entries.get(index).is_some_and(|entry| log.conflicts(index, *entry)),
                )
            }
            Step::Flush(index) => require(Rule::LogMatch, log.matches(&log.entries, index)),
            Step::Send(Message::Ack(index)) => {
                require(Rule::LogMatch, log.matches(&leader_as(Role::Follower)?.entries, index))?;
                require(Rule::DurableAck, index <= *durable)
            }
            Step::Commit(index) => {
                leader_as(Role::Leader)?;
                require(Rule::OwnEpoch, log.entries[index].epoch == epoch)?;
                let is_stored = |index, by: Entry| {
                    let acks = self
                        .senders(epoch, |m| matches!(m, Message::Ack(acked) if *acked >= index));
                    self.is_quorum(by.voters, acks.chain((index <= *durable).then_some(me)))
                };
                // A configuration also needs a quorum of the previous voters.
                let change =
                    (self.committed().len()..=index).rfind(|at| log.entries[*at].is_config);
                require(
                    Rule::CommitQuorum,
                    change.is_none_or(|at| is_stored(at, log.entries[at - 1])),
                )?;
                require(Rule::CommitQuorum, is_stored(index, log.entries[index]))
            }
            Step::Learn(index) => {
                require(Rule::Committed, self.committed().get(index) == Some(&log.entries[index]))
            }
            Step::Checkpoint(index, keeps_suffix) => {
                let entry = self
                    .committed()
                    .get(index)
                    .filter(|entry| entry.epoch <= epoch)
                    .ok_or(Rule::Committed)?;
                require(
                    Rule::LogMatch,
                    if keeps_suffix {
                        log.continues(index, *entry)
                    } else {
                        *role == Role::Follower
                    },
                )?;
                require(Rule::KeepSuffix, keeps_suffix || !log.continues(index, *entry))
            }

            // Reads.
            Step::BeginRead(_) => leader_as(*role).map(drop),
            Step::Send(Message::Echo(round)) => {
                require(Rule::TrueReport, round <= leader_as(Role::Follower)?.round)
            }
            Step::ConfirmRead((reader, read_id), index, has_lease) => {
                let read =
                    self.nodes[reader].reads.get(&read_id).filter(|read| read.began.0 == epoch);
                let Read { began: (_, round, commit), must_see, .. } = *read.ok_or(Rule::Role)?;
                let is_current = (commit..=leader_as(Role::Leader)?.commit).contains(&index);
                require(Rule::ReadIndex, is_current && log.entries[index].epoch == epoch)?;
                let echoes =
                    self.senders(epoch, |m| matches!(m, Message::Echo(echoed) if *echoed > round));
                let has_quorum =
                    self.is_quorum(log.voters(), echoes.chain([me, self.disk(reader)]));
                // There are no clocks here, so the safety of a lease is an assumption.
                require(Rule::ReadQuorum, has_quorum || has_lease && index >= must_see)
            }
            Step::ServeRead(read_id, index) => require(
                Rule::ReadQuorum,
                reads.get(&read_id).is_some_and(|read| read.index == Some(index)),
            ),

            // Damage and crashes.
            Step::Send(Message::Report(ref report)) => require(Rule::TrueReport, report == log),
            Step::Repair(index, entry) => {
                let fits = log.header(index - 1).and(log.header(index + 1)).is_some()
                    && !log.conflicts(index, entry);
                require(
                    Rule::SameEntry,
                    log.lost.contains_key(&index) && (log.header(index) == Some(entry) || fits),
                )
            }
            Step::Resolve(index, copy) => {
                require(
                    Rule::Role,
                    *role == Role::Candidate && log.lost.keys().next() == Some(&index),
                )?;
                require(Rule::ProvenLoss, self.reports_decide(id, index, copy))
            }
            // Above the durable index, recovery may find any entries that continue the log, such as
            // truncated ones.
            Step::Restart(found, ref new) => {
                require(Rule::Recovery, found.keeps(*saved) && new.last(0).0 <= found.epoch)?;
                require(Rule::Recovery, new.entries.starts_with(&log.entries[..=*durable]))?;
                require(
                    Rule::Recovery,
                    !(1..=new.end()).any(|at| new.header(at).is_some_and(|e| new.conflicts(at, e))),
                )
            }
        }
    }

    /// Whether the reports show that no entry other than `copy` can have been committed in this
    /// lost slot.
    fn reports_decide(&self, id: usize, index: usize, copy: Option<Entry>) -> bool {
        let log = &self.nodes[id].log;
        let epoch = self.nodes[id].promise.epoch;
        let reports = || {
            self.messages(epoch).filter_map(|(sender, message)| match message {
                Message::Report(report) if sender.0 != id => Some((*sender, report)),
                _ => None,
            })
        };
        // The copy must come from the most up-to-date log.
        let has_copy =
            |other: &&Log| other.lost.is_empty() && copy.is_some() && other.header(index) == copy;
        let best =
            reports().map(|(_, other)| other).filter(has_copy).map(|other| other.last(epoch)).max();
        let agrees = |other: &Log| {
            let differs = (1..=index)
                .any(|at| other.header(at).is_some_and(|entry| log.conflicts(at, entry)));
            other.end() < index
                || differs
                || other.lost.is_empty() && Some(other.last(epoch)) <= best
        };
        let is_torn = |other: &Log| other.lost.get(&index).is_some_and(|loss| loss.is_torn);
        let agreeing = || reports().filter(|(_, other)| agrees(other)).map(|(sender, _)| sender);
        let torn = || {
            reports()
                .filter(|(_, other)| is_torn(other))
                .map(|(sender, _)| sender)
                .chain([self.disk(id)])
        };

        // The node knows the readable configurations, and may remember the lost ones.
        let configs =
            || (index - 1..=log.end()).filter(|at| *at < index || log.entries[*at].is_config);
        let readable = || configs().filter(|at| !log.lost.contains_key(at));
        let newest = configs().filter(|at| Some(*at) >= readable().next_back());
        let has_majority = newest
            .map(|at| self.tally(log.entries[at].voters, agreeing()))
            .any(|(yes, no)| yes > no);
        let was_never_complete = readable()
            .all(|at| self.tally(log.entries[at].voters, agreeing().chain(torn())).1 == 0);
        copy.is_none_or(|entry| {
            best.is_some() && entry.epoch < epoch && !log.conflicts(index, entry)
        }) && (has_majority || is_torn(log) && was_never_complete)
    }

    /// Takes a step that `check` has allowed.
    pub fn apply(&mut self, id: usize, step: Step) {
        let me = self.disk(id);
        let epoch = self.nodes[id].promise.epoch;
        let node = &mut self.nodes[id];
        let leader = self.leaders.get_mut(&epoch);
        match step {
            Step::Promise(promise) if promise.epoch == epoch => node.promise = promise,
            Step::Promise(promise) => {
                (node.promise, node.role, node.outbox) = (promise, Role::Follower, vec![])
            }
            Step::Campaign => {
                node.promise = Promise { epoch: epoch + 1, vote: None };
                node.role = Role::Candidate;
                node.outbox = vec![];
            }
            Step::Save => node.saved = node.promise,
            Step::Send(message) => node.outbox.push(message),
            Step::Release => {
                let network = self.network.entry(epoch).or_default();
                for message in node.outbox.drain(..) {
                    network.retain(|(sender, old)| *sender != me || !message.implies(old));
                    network.insert((me, message));
                }
            }
            Step::Follow => node.role = Role::Follower,
            Step::Lead => {
                node.role = Role::Leader;
                let broadcast =
                    Broadcast { entries: node.log.entries.clone(), commit: 0, round: 0 };
                self.has_two_leaders |= self.leaders.insert(epoch, broadcast).is_some();
                self.apply(id, Step::Propose(None));
            }
            Step::Propose(config) => {
                let previous_epoch = node.log.last(epoch).0;
                let voters = config.unwrap_or(node.log.voters());
                let entry = Entry { epoch, previous_epoch, voters, is_config: config.is_some() };
                node.log.entries.push(entry);
                leader.unwrap().entries.push(entry);
            }
            Step::Accept(at, entry) | Step::Repair(at, entry) | Step::Resolve(at, Some(entry)) => {
                node.write(at, entry)
            }
            Step::Truncate(index) | Step::Resolve(index, None) => node.truncate(index),
            Step::Flush(index) => node.durable = node.durable.max(index),
            Step::Commit(index) => leader.unwrap().commit = index,
            Step::Learn(_) => {}
            Step::Checkpoint(index, keeps_suffix) => {
                let entries = self.committed()[..=index].to_vec();
                let node = &mut self.nodes[id];
                entries.into_iter().enumerate().for_each(|(at, entry)| node.write(at, entry));
                node.truncate(if keeps_suffix { usize::MAX } else { index + 1 });
            }
            Step::Heartbeat(round) => leader.unwrap().round = round,
            Step::BeginRead(read_id) => {
                let began = leader.map(|leader| (epoch, leader.round, leader.commit)).unwrap();
                let must_see = self.committed().len() - 1;
                self.nodes[id].reads.insert(read_id, Read { began, must_see, index: None });
            }
            Step::ConfirmRead((reader, id), index, _) => {
                self.nodes[reader].reads.get_mut(&id).unwrap().index = Some(index)
            }
            Step::ServeRead(read_id, _) => _ = node.reads.remove(&read_id),
            Step::Damage(index, loss) => {
                (_, node.role) = (node.log.lost.insert(index, loss), Role::Follower)
            }
            Step::Restart(promise, log) => {
                *node = Node {
                    promise,
                    log,
                    role: Role::Follower,
                    outbox: vec![],
                    reads: [].into(),
                    ..*node
                };
            }
            Step::ReplaceDisk => {
                node.truncate(1);
                *node = Node {
                    incarnation: node.incarnation + 1,
                    log: node.log.clone(),
                    ..Node::default()
                };
            }
        }
    }
}
