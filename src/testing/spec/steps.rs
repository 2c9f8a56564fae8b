//! The steps of a node: when each is allowed, and what it changes.

use crate::state::{
    ANY_INCARNATION, Broadcast, Cluster, Disk, Entry, Epoch, Log, Loss, Message, Node, Promise,
    Read, Role, Rule, Voters,
};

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

impl Cluster {
    /// Returns the rule that node `id` would break with this step.
    pub fn check(&self, id: usize, step: &Step) -> Result<(), Rule> {
        Checker::new(self, id).check(step)
    }
}

/// The conditions for the steps of one node.
struct Checker<'a> {
    cluster: &'a Cluster,
    id: usize,
    me: Disk,
    node: &'a Node,
    log: &'a Log,
    /// The epoch that the node has promised.
    epoch: Epoch,
}

impl<'a> Checker<'a> {
    fn new(cluster: &'a Cluster, id: usize) -> Checker<'a> {
        let node = &cluster.nodes[id];
        Checker {
            cluster,
            id,
            me: cluster.disk(id),
            node,
            log: &node.log,
            epoch: node.promise.epoch,
        }
    }

    fn check(&self, step: &Step) -> Result<(), Rule> {
        let node = self.node;
        match *step {
            Step::Save | Step::Follow | Step::Campaign | Step::Damage(..) | Step::ReplaceDisk => {
                Ok(())
            }
            Step::Promise(new) => self.require(Rule::OneVote, new.keeps(node.promise)),
            Step::Release => self.require(Rule::SaveFirst, node.saved == node.promise),

            // Elections.
            Step::Send(Message::VoteRequest(last)) => self.request_vote(last),
            Step::Send(Message::Vote(candidate)) => self.vote(candidate),
            Step::Lead => self.lead(),

            // Replication.
            Step::Propose(None) | Step::Heartbeat(_) => self.leader_as(Role::Leader).map(drop),
            Step::Propose(Some(voters)) => self.propose_config(voters),
            Step::Accept(index, entry) => self.accept(index, entry),
            Step::Truncate(index) => self.truncate(index),
            Step::Flush(index) => self.flush(index),
            Step::Send(Message::Ack(index)) => self.ack(index),
            Step::Commit(index) => self.commit(index),
            Step::Learn(index) => self.learn(index),
            Step::Checkpoint(index, keeps_suffix) => self.checkpoint(index, keeps_suffix),

            // Reads.
            Step::BeginRead(_) => self.leader_as(node.role).map(drop),
            Step::Send(Message::Echo(round)) => self.echo(round),
            Step::ConfirmRead((reader, read_id), index, has_lease) => {
                self.confirm_read(reader, read_id, index, has_lease)
            }
            Step::ServeRead(read_id, index) => self.serve_read(read_id, index),

            // Damage and crashes.
            Step::Send(Message::Report(ref log)) => self.require(Rule::TrueReport, log == self.log),
            Step::Repair(index, entry) => self.repair(index, entry),
            Step::Resolve(index, copy) => self.resolve(index, copy),
            Step::Restart(promise, ref log) => self.restart(promise, log),
        }
    }

    fn require(&self, rule: Rule, holds: bool) -> Result<(), Rule> {
        if holds || self.cluster.mistake == Some(rule) { Ok(()) } else { Err(rule) }
    }

    /// What the leader of the node's epoch has sent, provided that the node has this role.
    fn leader_as(&self, role: Role) -> Result<&'a Broadcast, Rule> {
        self.cluster.leaders.get(&self.epoch).filter(|_| self.node.role == role).ok_or(Rule::Role)
    }

    /// The nodes that have sent a message in the node's epoch that passes `test`.
    fn senders(&self, test: impl Fn(&Message) -> bool) -> impl Iterator<Item = Disk> {
        self.cluster.senders(self.epoch, test)
    }

    // Elections.

    fn is_intact_candidate(&self) -> bool {
        self.node.role == Role::Candidate && self.log.lost.is_empty()
    }

    fn request_vote(&self, last: (Epoch, usize)) -> Result<(), Rule> {
        let has_own_vote = self.node.promise.vote == Some(self.me);
        self.require(Rule::Role, self.is_intact_candidate() && has_own_vote)?;
        self.require(Rule::TrueReport, last == self.log.last(self.epoch))
    }

    fn vote(&self, candidate: Disk) -> Result<(), Rule> {
        self.require(Rule::OneVote, self.node.promise.vote == Some(candidate))?;

        let own_last = self.log.last(self.epoch);
        let is_up_to_date =
            |sent: &_| matches!(sent, Message::VoteRequest(last) if *last >= own_last);
        self.require(Rule::UpToDate, self.senders(is_up_to_date).any(|sender| sender == candidate))
    }

    fn lead(&self) -> Result<(), Rule> {
        let voters = self.log.voters();
        self.require(Rule::Role, self.is_intact_candidate())?;

        let own_vote = Promise { epoch: self.epoch, vote: Some(self.me) };
        self.require(Rule::SaveFirst, self.node.saved == own_vote)?;

        let votes = self.senders(|sent| *sent == Message::Vote(self.me)).chain([self.me]);
        self.require(Rule::ElectionQuorum, self.cluster.is_quorum(voters, votes))
    }

    // Replication.

    fn propose_config(&self, voters: Voters) -> Result<(), Rule> {
        let commit = self.leader_as(Role::Leader)?.commit;
        let is_pending = self.log.entries[commit + 1..].iter().any(|entry| entry.is_config);
        let changes = self.log.voters().into_iter().zip(voters).map(|pair| match pair {
            (old, new) if old == new || old == ANY_INCARNATION && new != 0 => 0,
            (old, new) => usize::from(old != 0) + usize::from(new != 0),
        });

        self.require(Rule::OneChange, commit > 0 && !is_pending && changes.sum::<usize>() <= 1)
    }

    fn accept(&self, index: usize, entry: Entry) -> Result<(), Rule> {
        let log = self.log;
        let entries = &self.leader_as(Role::Follower)?.entries;
        let is_free =
            index > log.end() || log.lost.contains_key(&index) && !log.conflicts(index, entry);
        let is_from_leader = entries.get(index) == Some(&entry);

        self.require(Rule::LogMatch, is_free && is_from_leader && log.matches(entries, index - 1))
    }

    fn truncate(&self, index: usize) -> Result<(), Rule> {
        let log = self.log;
        let entries = &self.leader_as(Role::Follower)?.entries;
        self.require(Rule::LogMatch, index <= log.end() && log.matches(entries, index - 1))?;

        let conflicts = entries.get(index).is_some_and(|entry| log.conflicts(index, *entry));
        self.require(Rule::Conflict, conflicts)
    }

    fn flush(&self, index: usize) -> Result<(), Rule> {
        self.require(Rule::LogMatch, self.log.matches(&self.log.entries, index))
    }

    fn ack(&self, index: usize) -> Result<(), Rule> {
        let entries = &self.leader_as(Role::Follower)?.entries;
        self.require(Rule::LogMatch, self.log.matches(entries, index))?;
        self.require(Rule::DurableAck, index <= self.node.durable)
    }

    fn commit(&self, index: usize) -> Result<(), Rule> {
        let entries = &self.log.entries;
        self.leader_as(Role::Leader)?;
        self.require(Rule::OwnEpoch, entries[index].epoch == self.epoch)?;

        // A configuration also needs a quorum of the previous voters.
        let change = (self.cluster.committed().len()..=index).rfind(|at| entries[*at].is_config);
        let has_old_quorum = change.is_none_or(|at| self.is_stored(at, entries[at - 1].voters));
        self.require(Rule::CommitQuorum, has_old_quorum)?;
        self.require(Rule::CommitQuorum, self.is_stored(index, entries[index].voters))
    }

    /// Whether a quorum of `voters` has the leader's log on disk up to `index`.
    fn is_stored(&self, index: usize, voters: Voters) -> bool {
        let acks = self.senders(|sent| matches!(sent, Message::Ack(acked) if *acked >= index));
        let own_ack = (index <= self.node.durable).then_some(self.me);
        self.cluster.is_quorum(voters, acks.chain(own_ack))
    }

    fn learn(&self, index: usize) -> Result<(), Rule> {
        let committed_entry = self.cluster.committed().get(index);
        self.require(Rule::Committed, committed_entry == Some(&self.log.entries[index]))
    }

    fn checkpoint(&self, index: usize, keeps_suffix: bool) -> Result<(), Rule> {
        let committed_entry = self.cluster.committed().get(index);
        let entry =
            committed_entry.filter(|entry| entry.epoch <= self.epoch).ok_or(Rule::Committed)?;

        let continues = self.log.continues(index, *entry);
        if keeps_suffix {
            return self.require(Rule::LogMatch, continues);
        }
        self.require(Rule::LogMatch, self.node.role == Role::Follower)?;
        self.require(Rule::KeepSuffix, !continues)
    }

    // Reads.

    fn echo(&self, round: u64) -> Result<(), Rule> {
        self.require(Rule::TrueReport, round <= self.leader_as(Role::Follower)?.round)
    }

    fn confirm_read(
        &self,
        reader: usize,
        read_id: u64,
        index: usize,
        has_lease: bool,
    ) -> Result<(), Rule> {
        let read = self.cluster.nodes[reader].reads.get(&read_id);
        let read = read.filter(|read| read.epoch == self.epoch).ok_or(Rule::Role)?;
        let is_current = (read.commit..=self.leader_as(Role::Leader)?.commit).contains(&index);
        self.require(Rule::ReadIndex, is_current && self.log.entries[index].epoch == self.epoch)?;

        let echoes =
            self.senders(|sent| matches!(sent, Message::Echo(round) if *round > read.round));
        let witnesses = echoes.chain([self.me, self.cluster.disk(reader)]);
        let has_quorum = self.cluster.is_quorum(self.log.voters(), witnesses);
        // There are no clocks here, so the safety of a lease is an assumption.
        self.require(Rule::ReadQuorum, has_quorum || has_lease && index >= read.must_see)
    }

    fn serve_read(&self, read_id: u64, index: usize) -> Result<(), Rule> {
        let confirmed_index = self.node.reads.get(&read_id).and_then(|read| read.index);
        self.require(Rule::ReadQuorum, confirmed_index == Some(index))
    }

    // Damage and crashes.

    fn repair(&self, index: usize, entry: Entry) -> Result<(), Rule> {
        let log = self.log;
        let has_neighbours = log.header(index - 1).and(log.header(index + 1)).is_some();
        let fits = has_neighbours && !log.conflicts(index, entry);
        let is_identified = log.header(index) == Some(entry) || fits;

        self.require(Rule::SameEntry, log.lost.contains_key(&index) && is_identified)
    }

    fn resolve(&self, index: usize, copy: Option<Entry>) -> Result<(), Rule> {
        let is_first_loss = self.log.lost.keys().next() == Some(&index);
        self.require(Rule::Role, self.node.role == Role::Candidate && is_first_loss)?;
        self.require(Rule::ProvenLoss, self.reports_decide(index, copy))
    }

    /// Above the durable index, recovery may find any entries that continue the log, such as
    /// truncated ones.
    fn restart(&self, promise: Promise, log: &Log) -> Result<(), Rule> {
        let (last_epoch, _) = log.last(0);
        self.require(
            Rule::Recovery,
            promise.keeps(self.node.saved) && last_epoch <= promise.epoch,
        )?;

        let durable_entries = &self.log.entries[..=self.node.durable];
        self.require(Rule::Recovery, log.entries.starts_with(durable_entries))?;

        let breaks_chain = |at| log.header(at).is_some_and(|entry| log.conflicts(at, entry));
        self.require(Rule::Recovery, !(1..=log.end()).any(breaks_chain))
    }

    /// The logs that other nodes have reported in the node's epoch, with their senders.
    fn reports(&self) -> impl Iterator<Item = (Disk, &Log)> {
        self.cluster.messages(self.epoch).filter_map(|(sender, message)| {
            let Message::Report(log) = message else { return None };
            let (sender_id, _) = *sender;
            (sender_id != self.id).then_some((*sender, log))
        })
    }

    fn reporters(&self, test: impl Fn(&Log) -> bool) -> impl Iterator<Item = Disk> {
        self.reports().filter(move |(_, log)| test(log)).map(|(sender, _)| sender)
    }

    /// Whether the reports show that no entry other than `copy` can have been committed in this
    /// lost slot.
    fn reports_decide(&self, index: usize, copy: Option<Entry>) -> bool {
        let Checker { cluster, log, epoch, .. } = *self;

        // The copy must come from the most up-to-date log.
        let has_copy =
            |other: &&Log| other.lost.is_empty() && copy.is_some() && other.header(index) == copy;
        let logs_with_copy = self.reports().map(|(_, other)| other).filter(has_copy);
        let best = logs_with_copy.map(|other| other.last(epoch)).max();
        let is_copy_valid = copy.is_none_or(|entry| {
            best.is_some() && entry.epoch < epoch && !log.conflicts(index, entry)
        });

        let agrees = |other: &Log| {
            let differs = (1..=index)
                .any(|at| other.header(at).is_some_and(|entry| log.conflicts(at, entry)));
            let is_not_newer = other.lost.is_empty() && Some(other.last(epoch)) <= best;
            other.end() < index || differs || is_not_newer
        };
        let is_torn = |other: &Log| other.lost.get(&index).is_some_and(|loss| loss.is_torn);

        // The node knows the readable configurations, and may remember the lost ones.
        let configs =
            || (index - 1..=log.end()).filter(|at| *at < index || log.entries[*at].is_config);
        let readable = || configs().filter(|at| !log.lost.contains_key(at));
        let mut newest = configs().filter(|at| Some(*at) >= readable().next_back());

        let has_majority = newest.any(|at| {
            let tally = cluster.tally(log.entries[at].voters, self.reporters(agrees));
            tally.present > tally.absent
        });
        let was_never_complete = readable().all(|at| {
            let disks = self.reporters(agrees).chain(self.reporters(is_torn)).chain([self.me]);
            cluster.tally(log.entries[at].voters, disks).absent == 0
        });

        is_copy_valid && (has_majority || is_torn(log) && was_never_complete)
    }
}

impl Cluster {
    /// Takes a step that `check` has allowed.
    pub fn apply(&mut self, id: usize, step: Step) {
        let node = &mut self.nodes[id];
        let epoch = node.promise.epoch;

        match step {
            Step::Promise(promise) if promise.epoch == epoch => node.promise = promise,
            Step::Promise(promise) => node.begin_epoch(promise, Role::Follower),
            Step::Campaign => {
                node.begin_epoch(Promise { epoch: epoch + 1, vote: None }, Role::Candidate)
            }
            Step::Save => node.saved = node.promise,
            Step::Send(message) => node.outbox.push(message),
            Step::Release => self.release(id),
            Step::Follow => node.role = Role::Follower,
            Step::Lead => self.lead(id),
            Step::Propose(config) => self.propose(id, config),
            Step::Accept(at, entry) | Step::Repair(at, entry) | Step::Resolve(at, Some(entry)) => {
                node.write(at, entry)
            }
            Step::Truncate(index) | Step::Resolve(index, None) => node.truncate(index),
            Step::Flush(index) => node.durable = node.durable.max(index),
            Step::Commit(index) => self.broadcast_mut(epoch).commit = index,
            Step::Learn(_) => {}
            Step::Checkpoint(index, keeps_suffix) => self.checkpoint(id, index, keeps_suffix),
            Step::Heartbeat(round) => self.broadcast_mut(epoch).round = round,
            Step::BeginRead(read_id) => self.begin_read(id, read_id),
            Step::ConfirmRead((reader, read_id), index, _) => {
                self.nodes[reader].reads.get_mut(&read_id).unwrap().index = Some(index)
            }
            Step::ServeRead(read_id, _) => _ = node.reads.remove(&read_id),
            Step::Damage(index, loss) => node.lose(index, loss),
            Step::Restart(promise, log) => node.restart(promise, log),
            Step::ReplaceDisk => node.replace_disk(),
        }
    }

    fn broadcast_mut(&mut self, epoch: Epoch) -> &mut Broadcast {
        self.leaders.get_mut(&epoch).expect("the epoch has a leader")
    }

    fn release(&mut self, id: usize) {
        let me = self.disk(id);
        let node = &mut self.nodes[id];
        let network = self.network.entry(node.promise.epoch).or_default();

        for message in node.outbox.drain(..) {
            network.retain(|(sender, old)| *sender != me || !message.implies(old));
            network.insert((me, message));
        }
    }

    fn lead(&mut self, id: usize) {
        let node = &mut self.nodes[id];
        node.role = Role::Leader;

        let broadcast = Broadcast { entries: node.log.entries.clone(), commit: 0, round: 0 };
        self.has_two_leaders |= self.leaders.insert(node.promise.epoch, broadcast).is_some();
        self.propose(id, None);
    }

    fn propose(&mut self, id: usize, config: Option<Voters>) {
        let node = &mut self.nodes[id];
        let epoch = node.promise.epoch;
        let (previous_epoch, _) = node.log.last(epoch);
        let voters = config.unwrap_or(node.log.voters());

        let entry = Entry { epoch, previous_epoch, voters, is_config: config.is_some() };
        node.log.entries.push(entry);
        self.broadcast_mut(epoch).entries.push(entry);
    }

    fn checkpoint(&mut self, id: usize, index: usize, keeps_suffix: bool) {
        let entries = self.committed()[..=index].to_vec();
        let node = &mut self.nodes[id];
        for (at, entry) in entries.into_iter().enumerate() {
            node.write(at, entry);
        }

        if !keeps_suffix {
            node.truncate(index + 1);
        }
    }

    fn begin_read(&mut self, id: usize, read_id: u64) {
        let epoch = self.nodes[id].promise.epoch;
        let Broadcast { round, commit, .. } = self.leaders[&epoch];
        let must_see = self.committed().len() - 1;
        self.nodes[id].reads.insert(read_id, Read { epoch, round, commit, must_see, index: None });
    }
}
