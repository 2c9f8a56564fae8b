//! Presents the specification to the model checker `stateright`: which steps to try, and how often.
//!
//! Two reductions keep the number of states small. Neither hides a violation:
//!
//! - A node sends each message as soon as it may, because a message never disables a step. For the
//!   same reason, a node saves its promise and flushes its log at once when no restart is left.
//! - A message is dropped once its addressee can no longer use it.

mod tests;

use stateright::{Model, Property};

use crate::{
    ANY_INCARNATION, Cluster, Entry, Log, Loss, Message, PROPERTIES, Promise, Role, Rule, Step,
};

/// How often each kind of step may occur in one run. The other steps have no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Budget {
    /// One character for each campaign: the id of the candidate, or `*` for any node.
    campaigns: &'static str,
    /// The entries with commands, in addition to the first entry of each epoch.
    writes: u8,
    reads: u8,
    restarts: u8,
    /// The writes that a restart finds torn.
    torn_writes: u8,
    damaged_entries: u8,
    lost_disks: u8,
    changes: u8,
    checkpoints: u8,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct State {
    cluster: Cluster,
    budget: Budget,
}

/// Steps that one node takes together, and the budget after them.
#[derive(Clone, Debug, PartialEq)]
struct Action(usize, Vec<Step>, Budget);

/// Collects the allowed actions of one node.
struct Choices<'a> {
    id: usize,
    cluster: &'a Cluster,
    budget: Budget,
    actions: &'a mut Vec<Action>,
}

impl Choices<'_> {
    fn offer<const N: usize>(&mut self, steps: [Step; N], budget: Budget) {
        if self.cluster.check(self.id, &steps[0]).is_ok() {
            self.actions.push(Action(self.id, steps.into(), budget));
        }
    }

    fn free(&mut self, step: Step) {
        self.offer([step], self.budget);
    }

    fn limited(&mut self, step: Step, counter: fn(&mut Budget) -> &mut u8) {
        let mut budget = self.budget;
        if let Some(rest) = counter(&mut budget).checked_sub(1) {
            *counter(&mut budget) = rest;
            self.offer([step], budget);
        }
    }

    fn elections(&mut self) {
        let cluster = self.cluster;
        let id = self.id;
        let node = &cluster.nodes[id];
        let epoch = node.promise.epoch;

        if let Some(campaigns) =
            self.budget.campaigns.strip_prefix(['*', char::from(b'0' + id as u8)])
        {
            let vote = node.log.lost.is_empty().then_some(cluster.disk(id));
            let promise = Step::Promise(Promise { epoch: epoch + 1, vote });
            self.offer([Step::Campaign, promise], Budget { campaigns, ..self.budget });
        }

        let epochs = cluster
            .nodes
            .iter()
            .map(|other| other.promise.epoch)
            .chain(cluster.leaders.keys().copied());
        (epoch + 1..=epochs.max().unwrap())
            .for_each(|epoch| self.free(Step::Promise(Promise { epoch, vote: None })));

        for candidate in
            cluster.senders(epoch, |message| matches!(message, Message::VoteRequest(_)))
        {
            if candidate.0 != id && !self.cluster.has_sent(id, &Message::Vote(candidate)) {
                let promise = Step::Promise(Promise { epoch, vote: Some(candidate) });
                self.offer([promise, Step::Send(Message::Vote(candidate))], self.budget);
            }
        }

        if node.saved != node.promise {
            self.free(Step::Save);
        }
        if node.role == Role::Candidate && cluster.leaders.contains_key(&epoch) {
            self.free(Step::Follow);
        }
        self.free(Step::Lead);
    }

    fn replication(&mut self) {
        let cluster = self.cluster;
        let node = &self.cluster.nodes[self.id];
        self.free(Step::Flush(node.durable + 1));
        for (index, keeps_suffix) in
            (1..cluster.committed().len()).flat_map(|index| [(index, true), (index, false)])
        {
            if !(keeps_suffix && node.log.matches(cluster.committed(), index)) {
                self.limited(Step::Checkpoint(index, keeps_suffix), |budget| {
                    &mut budget.checkpoints
                });
            }
        }

        let Some(leader) = cluster.leaders.get(&node.promise.epoch) else { return };
        for (index, entry) in leader.entries.iter().enumerate().skip(1) {
            self.free(Step::Accept(index, *entry));
            self.free(Step::Truncate(index));
        }
        self.limited(Step::BeginRead(self.budget.reads.into()), |budget| &mut budget.reads);
        if node.role == Role::Leader {
            self.leader_steps(leader.commit);
        }
    }

    fn leader_steps(&mut self, commit: usize) {
        let cluster = self.cluster;
        let log = &cluster.nodes[self.id].log;
        self.limited(Step::Propose(None), |budget| &mut budget.writes);
        (commit + 1..=log.end()).for_each(|index| self.free(Step::Commit(index)));

        for (other_id, other) in cluster.nodes.iter().enumerate() {
            for (read_id, read) in other.reads.iter().filter(|(_, read)| read.index.is_none()) {
                for index in read.commit..=commit {
                    self.free(Step::ConfirmRead((other_id, *read_id), index, false));
                }
            }

            let mut voters = log.voters();
            if voters.contains(&ANY_INCARNATION) {
                for (voter, founder) in voters.iter_mut().zip(&cluster.nodes) {
                    *voter = founder.incarnation;
                }
            } else {
                voters[other_id] = if voters[other_id] == 0 { other.incarnation } else { 0 };
            }
            self.limited(Step::Propose(Some(voters)), |budget| &mut budget.changes);
        }
    }

    fn damage_and_repair(&mut self) {
        let cluster = self.cluster;
        let log = &self.cluster.nodes[self.id].log;
        self.limited(Step::ReplaceDisk, |budget| &mut budget.lost_disks);

        for index in 1..=log.end() {
            if log.lost.contains_key(&index) {
                self.free(Step::Resolve(index, None));
                for entry in cluster.leaders.values().filter_map(|leader| leader.entries.get(index))
                {
                    self.free(Step::Repair(index, *entry));
                    self.free(Step::Resolve(index, Some(*entry)));
                }
                continue;
            }

            // The protocol assumes that damage does not make a whole quorum of complete copies look
            // torn.
            for is_torn in
                [false, true].into_iter().take(1 + usize::from(self.budget.damaged_entries == 1))
            {
                for has_header in [true, false] {
                    self.limited(Step::Damage(index, Loss { is_torn, has_header }), |budget| {
                        &mut budget.damaged_entries
                    });
                }
            }
        }
    }

    fn restarts(&mut self) {
        let cluster = self.cluster;
        let node = &self.cluster.nodes[self.id];
        let Some(restarts) = self.budget.restarts.checked_sub(1) else { return };
        let budget = Budget { restarts, ..self.budget };

        let older_logs =
            cluster.leaders.range(..=node.promise.epoch).map(|(_, leader)| &leader.entries);
        let logs = older_logs.chain([&node.log.entries]);
        let mut prefixes: Vec<&[Entry]> =
            logs.flat_map(|log| (node.durable..log.len()).map(|end| &log[..=end])).collect();
        prefixes.sort();
        prefixes.dedup();

        for entries in prefixes {
            self.restart(budget, entries, None);
            for index in node.durable + 1..entries.len() {
                for has_header in [true, false] {
                    let loss = Loss { is_torn: true, has_header };
                    self.restart(budget, entries, Some((index, loss)));
                }
            }
        }
    }

    /// Offers a restart that finds these entries, and perhaps a torn write among them.
    fn restart(&mut self, budget: Budget, entries: &[Entry], torn_write: Option<(usize, Loss)>) {
        let node = &self.cluster.nodes[self.id];
        let Some(torn_writes) = budget.torn_writes.checked_sub(torn_write.is_some().into()) else {
            return;
        };

        let lost = node.log.lost.range(..entries.len()).map(|(index, loss)| (*index, *loss));
        let log = Log { entries: entries.into(), lost: lost.chain(torn_write).collect() };
        let (epoch, _) = log.last(0);
        let promise =
            if epoch > node.saved.epoch { Promise { epoch, vote: None } } else { node.saved };

        self.offer([Step::Restart(promise, log)], Budget { torn_writes, ..budget });
    }
}

impl Cluster {
    fn take(&mut self, id: usize, step: Step) -> Result<(), Rule> {
        self.check(id, &step).map(|()| self.apply(id, step))
    }

    fn has_sent(&self, id: usize, message: &Message) -> bool {
        let mut senders = self.senders(self.nodes[id].promise.epoch, |sent| sent.implies(message));
        self.nodes[id].outbox.contains(message) || senders.any(|sender| sender == self.disk(id))
    }

    fn is_useful(&self, epoch: u32, sender: usize, message: &Message) -> bool {
        let mut nodes =
            self.nodes.iter().enumerate().filter(|(_, node)| node.promise.epoch == epoch);
        nodes.any(|(id, node)| match message {
            Message::VoteRequest(_) => node.role == Role::Candidate && id == sender,
            Message::Vote(candidate) => node.role == Role::Candidate && id == candidate.0,
            Message::Report(_) => {
                node.role == Role::Candidate && id != sender && !node.log.lost.is_empty()
            }
            Message::Ack(index) => {
                node.role == Role::Leader && *index > self.leaders[&epoch].commit
            }
            Message::Echo(round) => node.role == Role::Leader && *round > 0,
        })
    }

    fn send_all(&mut self, id: usize) {
        let node = &self.nodes[id];
        let epoch = self.nodes[id].promise.epoch;
        let last = node.log.last(epoch);
        let round = self.leaders.get(&epoch).map_or(0, |leader| leader.round);

        let needs_report = self.is_useful(epoch, id, &Message::Report(Log::default()));
        let report = needs_report.then(|| Message::Report(node.log.clone()));
        let acks = (1..=last.1).map(Message::Ack);
        for message in acks.chain([Message::VoteRequest(last), Message::Echo(round)]).chain(report)
        {
            if self.is_useful(epoch, id, &message) && !self.has_sent(id, &message) {
                _ = self.take(id, Step::Send(message));
            }
        }

        if !self.nodes[id].outbox.is_empty() {
            self.apply(id, Step::Release);
        }
    }
}

impl State {
    /// Applies the two reductions.
    fn reduce(&mut self) {
        let cluster = &mut self.cluster;
        for id in 0..cluster.nodes.len() {
            if self.budget.restarts == 0 {
                cluster.apply(id, Step::Save);
                while cluster.take(id, Step::Flush(cluster.nodes[id].durable + 1)).is_ok() {}
            }

            let reads = cluster.nodes.iter().flat_map(|node| node.reads.values());
            let rounds = reads
                .filter(|read| read.epoch == cluster.nodes[id].promise.epoch)
                .map(|read| read.round);
            if let Some(round) = rounds.max() {
                _ = cluster.take(id, Step::Heartbeat(round + 1));
            }
        }

        for id in 0..cluster.nodes.len() {
            if cluster.check(id, &Step::Release).is_ok() {
                cluster.send_all(id);
            }
        }

        let mut network = std::mem::take(&mut cluster.network);
        network.retain(|epoch, messages| {
            messages.retain(|(sender, message)| cluster.is_useful(*epoch, sender.0, message));
            !messages.is_empty()
        });
        cluster.network = network;
    }

    fn holds<const PROPERTY: usize>(&self, state: &State) -> bool {
        PROPERTIES[PROPERTY].1(&state.cluster)
    }
}

/// A model is given by its initial state.
impl Model for State {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![self.clone()]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        // `leaders` can describe only one leader for each epoch.
        for id in (0..state.cluster.nodes.len()).filter(|_| !state.cluster.has_two_leaders) {
            let mut choices =
                Choices { id, cluster: &state.cluster, budget: state.budget, actions };
            choices.elections();
            choices.replication();
            choices.damage_and_repair();
            choices.restarts();
        }
    }

    fn next_state(&self, state: &State, Action(id, steps, budget): Action) -> Option<State> {
        let mut next = State { cluster: state.cluster.clone(), budget };
        steps.into_iter().try_for_each(|step| next.cluster.take(id, step)).ok()?;
        next.reduce();
        Some(next)
    }

    fn properties(&self) -> Vec<Property<State>> {
        let conditions: [_; PROPERTIES.len()] = [
            State::holds::<0>,
            State::holds::<1>,
            State::holds::<2>,
            State::holds::<3>,
            State::holds::<4>,
        ];
        PROPERTIES
            .iter()
            .zip(conditions)
            .map(|((name, _), holds)| Property::always(name, holds))
            .collect()
    }
}
