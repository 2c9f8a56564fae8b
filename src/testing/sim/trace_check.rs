//! Invariant 50: the specification allows each step of each replica, and both then have the same
//! state.
//!
//! This file only translates. All rules are in `quorate-spec`.

use std::collections::BTreeMap;

use anyhow::{Context, Result, anyhow, ensure};
use quorate_base::{Chain, Incarnation, Index, MemberId, Membership, NodeId};
use quorate_replica::{LastEntry, Msg, Replica, SlotReport, TraceEvent};
use quorate_spec::{
    ANY_INCARNATION, Cluster, Disk, Entry, Log, Loss, Message, PROPERTIES, Promise, Role, Step,
    Voters,
};
use quorate_wal::BatchHeader;

pub struct TraceCheck {
    cluster: Cluster,
    /// The incarnations of each node, oldest first.
    incarnations: BTreeMap<NodeId, Vec<Incarnation>>,
    /// All batches that leaders have created.
    entries: BTreeMap<Chain, Entry>,
    step_count: u64,
}

fn position(entry: LastEntry) -> (u32, usize) {
    (entry.epoch.0 as u32, entry.index.0 as usize)
}

impl TraceCheck {
    pub fn new(founders: &Membership) -> TraceCheck {
        let mut voters = Voters::default();
        for member in founders.voters() {
            voters[usize::from(member.id.0)] =
                if member.incarnation == Incarnation::UNKNOWN { ANY_INCARNATION } else { 1 };
        }

        TraceCheck {
            cluster: Cluster::new(voters.len(), voters),
            incarnations: BTreeMap::new(),
            entries: BTreeMap::new(),
            step_count: 0,
        }
    }

    pub fn on_format(&mut self, member: MemberId) {
        let incarnations = self.incarnations.entry(member.id).or_default();
        incarnations.push(member.incarnation);
        if incarnations.len() > 1 {
            self.cluster.apply(member.id.0.into(), Step::ReplaceDisk);
        }
    }

    /// Checks the steps that a replica has recorded. With `is_start`, first checks its recovery.
    pub fn check_steps(
        &mut self,
        replica: &Replica,
        events: Vec<TraceEvent>,
        is_start: bool,
    ) -> Result<()> {
        if is_start {
            self.on_start(replica)?;
        }
        self.on_events(replica.node_id().0.into(), events)?;
        self.compare(replica)
    }

    /// The number of steps that the specification has allowed.
    pub fn step_count(&self) -> u64 {
        self.step_count
    }

    /// The name of a safety property that does not hold, if there is one.
    pub fn violated_property(&self) -> Option<&'static str> {
        PROPERTIES.iter().find(|(_, holds)| !holds(&self.cluster)).map(|(name, _)| *name)
    }

    fn disk(&self, member: MemberId) -> Disk {
        let mut numbered = (1..).zip(self.incarnations.get(&member.id).into_iter().flatten());
        let number = numbered
            .find(|(_, incarnation)| **incarnation == member.incarnation)
            .map(|(number, _)| number);
        (member.id.0.into(), number.unwrap_or(ANY_INCARNATION))
    }

    fn voters(&self, config: &Membership) -> Voters {
        let mut voters = Voters::default();
        config
            .voters()
            .map(|member| self.disk(member.member_id()))
            .for_each(|(id, number)| voters[id] = number);
        voters
    }

    fn entry(&self, chain: Chain) -> Result<Entry> {
        self.entries.get(&chain).copied().context("has a batch that no leader has created")
    }

    fn promise(&self, replica: &Replica) -> Promise {
        Promise {
            epoch: replica.promised().0 as u32,
            vote: replica.vote().map(|vote| self.disk(vote)),
        }
    }

    fn take(&mut self, id: usize, step: Step) -> Result<()> {
        self.cluster.check(id, &step).map_err(|rule| {
            let node = &self.cluster.nodes[id];
            let step = format!("{step:?}");
            let state = (node.role, node.promise, node.durable, node.log.last(0), &node.log.lost);
            anyhow!(
                "breaks the rule {rule:?} with {step:.200}; its role, promise, durable index, \
                end and losses are {state:?}"
            )
        })?;

        self.step_count += 1;
        self.cluster.apply(id, step);
        Ok(())
    }

    fn on_start(&mut self, replica: &Replica) -> Result<()> {
        let id = usize::from(replica.node_id().0);
        let found = replica.log();
        let base = replica.log().base();
        let base_index = base.index.0 as usize;
        if base_index > 0 {
            // The previous process may have died before it learnt that its log was reset.
            let keeps_suffix =
                self.cluster.nodes[id].log.continues(base_index, self.entry(base.chain)?);
            self.on_event(id, TraceEvent::Rebased { base, keeps_suffix })?;
        }

        let old_entries = &self.cluster.nodes[id].log.entries;
        let mut log = Log { entries: old_entries[..=base_index].into(), ..Log::default() };
        for index in (base.index.0 + 1..=found.last_index().0).map(Index) {
            let entry = found.chain(index).map(|chain| self.entry(chain)).transpose()?;
            log.entries
                .push(entry.or(old_entries.get(index.0 as usize).copied()).unwrap_or_default());
            if found.is_unknown(index) {
                let loss = Loss {
                    is_torn: found.slot_report(index) == SlotReport::Torn,
                    has_header: entry.is_some(),
                };
                log.lost.insert(index.0 as usize, loss);
            }
        }

        self.take(id, Step::Restart(self.promise(replica), log))?;
        self.on_event(id, TraceEvent::Durable(replica.durable()))?;
        self.on_event(id, TraceEvent::Committed(replica.commit()))
    }

    fn on_events(&mut self, id: usize, events: Vec<TraceEvent>) -> Result<()> {
        let mut rest = &events[..];
        while let [event, later @ ..] = rest {
            let queued_count = self.cluster.nodes[id].outbox.len();
            // The specification raises the epoch as a part of the campaign.
            let is_campaign = matches!(
                later,
                [TraceEvent::Campaigned, ..] | [TraceEvent::Followed, TraceEvent::Campaigned, ..]
            );
            if !(is_campaign && matches!(event, TraceEvent::Promised(_))) {
                self.on_event(id, event.clone())?;
            }

            if matches!(later, [TraceEvent::Sent, ..])
                && self.cluster.nodes[id].outbox.len() > queued_count
            {
                self.take(id, Step::Release)?;
            }
            rest = later;
        }
        Ok(())
    }

    fn on_event(&mut self, id: usize, event: TraceEvent) -> Result<()> {
        let node = &self.cluster.nodes[id];
        let step = match event {
            TraceEvent::Promised(epoch) => {
                Step::Promise(Promise { epoch: epoch.0 as u32, vote: None })
            }
            TraceEvent::Voted(member) => {
                Step::Promise(Promise { vote: Some(self.disk(member)), ..node.promise })
            }
            TraceEvent::PromiseSaved => Step::Save,
            TraceEvent::Queued(to, msg) => return self.on_message(id, to, msg),
            TraceEvent::Sent => return Ok(()),
            TraceEvent::Released => Step::Release,
            TraceEvent::Campaigned => Step::Campaign,
            TraceEvent::Followed => Step::Follow,
            TraceEvent::Appended(header, config) => return self.on_append(id, header, config),
            TraceEvent::Truncated(end) if node.role == Role::Candidate => {
                Step::Resolve(end.0 as usize + 1, None)
            }
            TraceEvent::Truncated(end) => Step::Truncate(end.0 as usize + 1),
            TraceEvent::Damaged(index) => {
                Step::Damage(index.0 as usize, Loss { is_torn: false, has_header: true })
            }
            TraceEvent::Repaired(header) => self.repair_step(id, header)?,
            TraceEvent::Durable(index) => Step::Flush(index.0 as usize),
            TraceEvent::Committed(index) => self.commit_step(id, index.0 as usize),
            TraceEvent::Rebased { base, keeps_suffix } => {
                let index = base.index.0 as usize;
                let is_committed =
                    self.cluster.committed().get(index) == Some(&self.entry(base.chain)?);
                ensure!(is_committed, "has an uncommitted checkpoint at {index}");
                Step::Checkpoint(index, keeps_suffix)
            }
            TraceEvent::ReadBegan(read_id) => Step::BeginRead(read_id),
            TraceEvent::ReadConfirmed { reader, id: read_id, index, has_lease } => {
                let reader = usize::from(reader.id.0);
                let reader_node = self.cluster.nodes.get(reader);
                if !reader_node.is_some_and(|node| node.reads.contains_key(&read_id)) {
                    return Ok(()); // The reader has restarted, so it cannot serve this read.
                }
                Step::ConfirmRead((reader, read_id), index.0 as usize, has_lease)
            }
            TraceEvent::ReadServed { id: read_id, index } => {
                Step::ServeRead(read_id, index.0 as usize)
            }
        };
        self.take(id, step)
    }

    /// The step in which a node has replaced a lost batch.
    fn repair_step(&self, id: usize, header: BatchHeader) -> Result<Step> {
        let index = header.index.0 as usize;
        let entry = self.entry(header.chain)?;

        Ok(if self.cluster.check(id, &Step::Repair(index, entry)).is_ok() {
            Step::Repair(index, entry)
        } else if self.cluster.nodes[id].role == Role::Candidate {
            Step::Resolve(index, Some(entry))
        } else {
            Step::Accept(index, entry)
        })
    }

    /// The step in which a node has raised its commit index.
    fn commit_step(&self, id: usize, index: usize) -> Step {
        let node = &self.cluster.nodes[id];
        // A checkpoint can tell a leader what an earlier leader has committed.
        let is_earlier_commit = index < self.cluster.committed().len()
            && node.log.entries[index].epoch < node.promise.epoch;

        if node.role == Role::Leader && !is_earlier_commit {
            Step::Commit(index)
        } else {
            Step::Learn(index)
        }
    }

    fn on_append(
        &mut self,
        id: usize,
        header: BatchHeader,
        config: Option<Membership>,
    ) -> Result<()> {
        let step = match self.cluster.nodes[id].role {
            Role::Follower => {
                return self
                    .take(id, Step::Accept(header.index.0 as usize, self.entry(header.chain)?));
            }
            Role::Candidate => Step::Lead,
            Role::Leader => Step::Propose(config.map(|config| self.voters(&config))),
        };
        self.take(id, step)?;
        self.entries
            .insert(header.chain, self.cluster.nodes[id].log.entries[header.index.0 as usize]);
        Ok(())
    }

    fn on_message(&mut self, id: usize, to: NodeId, msg: Msg) -> Result<()> {
        let node = &self.cluster.nodes[id];
        let is_current = msg.epoch().is_some_and(|epoch| epoch.0 as u32 == node.promise.epoch);
        let messages = match msg {
            Msg::Append(append) => return self.take(id, Step::Heartbeat(append.read_round)),
            Msg::Vote(vote) if !vote.is_resolve_only => {
                vec![Message::VoteRequest(position(vote.last_entry))]
            }
            Msg::VoteResponse { granted, report, .. } => {
                let vote = node
                    .promise
                    .vote
                    .filter(|vote| vote.0 == usize::from(to.0))
                    .unwrap_or_default();
                ensure!(
                    position(report.last_entry) == node.log.last(node.promise.epoch),
                    "sends the false {report:?}"
                );
                vec![if granted { Message::Vote(vote) } else { Message::Report(node.log.clone()) }]
            }
            Msg::AppendResponse { durable, read_round, .. } => {
                vec![Message::Ack(durable.0 as usize), Message::Echo(read_round)]
            }
            Msg::AppendRejected { read_round, .. } | Msg::HeartbeatResponse { read_round, .. }
                if read_round > 0 =>
            {
                vec![Message::Echo(read_round)]
            }
            _ => return Ok(()),
        };

        ensure!(is_current, "sends {messages:?} with an epoch that it has not promised");
        messages.into_iter().try_for_each(|message| self.take(id, Step::Send(message)))
    }

    /// Finds changes that the replica has not recorded.
    fn compare(&self, replica: &Replica) -> Result<()> {
        let node = &self.cluster.nodes[usize::from(replica.node_id().0)];
        let log = replica.log();
        let first_lost = log.first_unknown().map(|index| index.0 as usize);
        let actual = (
            self.promise(replica),
            replica.is_leader(),
            position(replica.last_entry()),
            first_lost,
        );
        let expected = (
            node.promise,
            node.role == Role::Leader,
            node.log.last(node.promise.epoch),
            node.log.lost.keys().next().copied(),
        );
        ensure!(
            actual == expected,
            "has the promise, leadership, end and first loss {actual:?} instead of {expected:?}"
        );
        ensure!(
            (replica.commit().0 as usize) < self.cluster.committed().len(),
            "has a commit index that no leader had"
        );

        // A joining node does not know the founders.
        if first_lost.is_none() && !replica.config().members().is_empty() {
            // A snapshot offer can bring a committed configuration that the log has not reached.
            // Quorums never rely on it here.
            let committed = self.cluster.committed();
            let index = log.config_index().0 as usize;
            let offered = committed
                .get(index)
                .filter(|_| log.configs().len() == 1 && !node.log.matches(committed, index));
            let actual = self.voters(replica.config());
            let expected = offered.map_or(node.log.voters(), |entry| entry.voters);
            ensure!(actual == expected, "has the voters {actual:?} instead of {expected:?}");
        }
        Ok(())
    }
}
