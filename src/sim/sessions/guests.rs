//! Guests: ZooKeeper clients that test sessions against a full cluster (`--sessions`). Each has its own machine on the virtual
//! network. They switch servers, go silent and return while the nodes suffer faults.
//!
//! After the storm they follow a script that random faults would rarely produce. Writes stop for a while. Then leadership moves,
//! possibly with a write in flight, and moves back. Finally some clients go silent.

use quorate_base::ports::Net;
use quorate_base::{ConnId, Nanos, NodeId, Rng};
use quorate_pipeline::parcel::Ask;

use super::Tally;
use super::client::{Client, Until};
use super::roll::Roll;
use crate::faults::{Fault, Swarm};
use crate::machine::Machine;
use crate::net::{NetNews, address, guest as machine};
use crate::phases::Phase;
use crate::world::{Event, World};

/// The timeout for connecting, longer than the network's own. It is needed because a server that dies while accepting never
/// responds.
const PATIENCE: Nanos = Nanos(5_000_000_000);

/// The state of a client's connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Whereabouts {
    Out,
    Dialling(u64),
    In(ConnId),
}

struct Guest {
    client: Client,
    place: Whereabouts,
    /// When the client sent its handshake.
    greeted: Nanos,
    outbox: Vec<u8>,
    sending: bool,
    dials: u64,
    dialled_at: Nanos,
    silent_until: Nanos,
}

/// The steps of the script that runs after the storm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Scene {
    NotYet,
    /// No client writes.
    Hush,
    /// Writes have resumed, and this leader crashes at this time.
    Doomed(NodeId, Nanos),
    /// Leadership is moving away from this node.
    Handed(NodeId),
    /// Leadership returns to the first leader, and some clients go silent for good.
    Back,
    Over,
}

pub struct Guests {
    list: Vec<Guest>,
    pub roll: Roll,
    timeout: Nanos,
    scene: Scene,
    since: Nanos,
    pub tally: Tally,
}

impl Guests {
    /// Draws a swarm with several voters, so that a node can be partitioned from a majority. It has no `Fault::Members` and no
    /// epilogue.
    pub fn swarm(rng: &mut Rng) -> Swarm {
        loop {
            let mut swarm = Swarm::draw(rng);
            if swarm.voters > 1 {
                swarm.kinds.retain(|kind| *kind != Fault::Members);
                (swarm.is_doomed, swarm.puts_back) = (false, false);
                return swarm;
            }
        }
    }

    pub fn new(rng: &mut Rng, swarm: &Swarm) -> Guests {
        let ms = rng.between(1_500, 3_000);
        let timeout = Nanos::from_millis(ms);
        let guest = |at| Guest {
            client: Client::new(at, ms as i32, rng.fork()),
            place: Whereabouts::Out,
            greeted: Nanos(0),
            outbox: Vec::new(),
            sending: false,
            dials: 0,
            dialled_at: Nanos(0),
            silent_until: Nanos(0),
        };
        let list = (0..6).map(guest).collect();
        let roll = Roll::new(timeout, swarm);
        Guests { list, roll, timeout, scene: Scene::NotYet, since: Nanos(0), tally: Tally::default() }
    }

    pub fn len(&self) -> usize {
        self.list.len()
    }

    /// Whether the script currently forbids writes.
    fn is_hushed(&self) -> bool {
        matches!(self.scene, Scene::Hush | Scene::Back | Scene::Over)
    }

    /// Describes why the run cannot end yet.
    fn unrest(&self) -> Option<String> {
        let busy = self.list.iter().find(|guest| guest.client.session.is_open && guest.client.waits());
        busy.map(|guest| format!("guest {} waits for an answer", guest.client.at))
    }

    /// Checks the clients' watches, ephemeral znodes and unanswered creates against a node's final state.
    fn judge(&self, machine: &Machine) -> Result<(), String> {
        let Some(process) = &machine.process else { return Ok(()) };
        let tree = process.core.apply.machine().tree();
        for Guest { client, .. } in &self.list {
            let at = client.at;
            for (path, seen) in client.watched() {
                let stands = tree.mzxid(path.as_bytes());
                if stands != Some(seen) {
                    return Err(format!(
                        "26: client {at}'s watch of {path} was set at zxid {seen}, it is at {stands:?}, and no event came"
                    ));
                }
            }
            if let Some(path) = client.owns().find(|path| tree.mzxid(path.as_bytes()).is_none()) {
                return Err(format!("23: client {at}'s session lives, and its {path} is gone"));
            }
            for doubt in &client.doubts {
                let until = match doubt.until {
                    Until::Answer => continue,
                    Until::Zxid(zxid) => zxid,
                    Until::End(session) => match self.roll.ends.get(&session) {
                        Some(&zxid) => zxid,
                        None => continue,
                    },
                };
                if let Some(zxid) = tree.mzxid(doubt.path.as_bytes()).filter(|&zxid| zxid > until) {
                    return Err(format!(
                        "22: client {at}'s {} was made at {zxid}; its session had left that server, or ended, by {until}",
                        doubt.path
                    ));
                }
            }
        }
        Ok(())
    }
}

impl World {
    pub(crate) fn is_hushed(&self) -> bool {
        self.guests.as_ref().is_some_and(|guests| guests.is_hushed())
    }

    pub(crate) fn guests_unrest(&self) -> Option<String> {
        self.guests.as_ref()?.unrest()
    }

    /// Runs one step of a client.
    pub(crate) fn step_guest(&mut self, at: usize) {
        let Some(mut guests) = self.guests.take() else { return };
        let doors = self.doors();
        let calm = self.phase != Phase::Storm && guests.scene != Scene::NotYet;
        let now = self.now;
        self.net.now = now;
        let timeout = guests.timeout;
        let known = guests.list.iter().map(|guest| guest.client.changed).max().unwrap_or(0);
        let guest = &mut guests.list[at];
        // Every third client only pings. A pending write would block all responses and so hide a partitioned server that answers
        // pings.
        let eager = if calm || at.is_multiple_of(3) { 0.0 } else { 0.4 };
        let idle = calm && guest.client.session.is_open && !guest.client.waits();
        let rng = &mut guest.client.rng;
        let pause = Nanos(rng.between(1_000_000, 20_000_000));
        match guest.place {
            _ if guest.silent_until > now => {}
            Whereabouts::Out if rng.chance(0.3) => {
                let to = *rng.pick(&doors);
                guest.dials += 1;
                guest.dialled_at = now;
                guest.place = Whereabouts::Dialling(guest.dials);
                self.say(|| format!("  guest {at} turns to node {to}"));
                self.net.of(machine(at)).dial(guest.dials, address(to));
                guests.tally.returns += u64::from(guest.client.session.id != 0);
            }
            Whereabouts::Dialling(_) if now.since(guest.dialled_at) > PATIENCE => {
                guest.place = Whereabouts::Out
            }
            Whereabouts::In(_) if now.since(guest.client.heard) > Nanos(timeout.0 / 3 * 2) && !idle => {
                self.leave(guest);
            }
            Whereabouts::In(_)
                if guest.client.session.is_open && self.phase == Phase::Storm && rng.chance(0.004) =>
            {
                // The client reconnects at once, reconnects late, or keeps its connection and goes silent.
                let ms = rng.below(timeout.as_millis() * 2);
                guest.silent_until = if rng.chance(0.3) { now.plus(Nanos::from_millis(ms)) } else { now };
                if rng.chance(0.8) {
                    self.leave(guest);
                }
            }
            Whereabouts::In(_) if guest.client.session.is_open => {
                let left = guest.client.leaves();
                let out = if left { Vec::new() } else { guest.client.talk(now, eager, known) };
                if guest.client.leaves() && !left {
                    self.say(|| format!("  guest {at} closes its session"));
                    guests.roll.leaves(guest.client.session.id);
                }
                if !out.is_empty() {
                    self.say(|| format!("  guest {at} waits for {:?}", guest.client.session.pending));
                    guest.outbox.extend_from_slice(&out);
                    self.push(guest);
                }
            }
            _ => {}
        }
        self.guests = Some(guests);
        self.schedule(pause, Event::Guest(at));
    }

    fn push(&mut self, guest: &mut Guest) {
        if let Whereabouts::In(conn) = guest.place
            && !guest.sending
            && !guest.outbox.is_empty()
        {
            guest.sending = true;
            self.net.of(machine(guest.client.at)).send(conn, std::mem::take(&mut guest.outbox));
        }
    }

    fn leave(&mut self, guest: &mut Guest) {
        if let Whereabouts::In(conn) = guest.place {
            self.net.of(machine(guest.client.at)).close(conn);
        }
        guest.place = Whereabouts::Out;
        (guest.sending, guest.outbox) = (false, Vec::new());
        guest.client.disconnected();
    }

    /// Delivers a network event to a client.
    pub(crate) fn tell_guest(&mut self, at: usize, news: NetNews) {
        let Some(mut guests) = self.guests.take() else { return };
        let now = self.now;
        self.net.now = now;
        let guest = &mut guests.list[at];
        match news {
            NetNews::Dialled { token, conn } if guest.place == Whereabouts::Dialling(token) => {
                guest.place = Whereabouts::In(conn);
                guest.greeted = now;
                guest.outbox = guest.client.connect(now);
                self.push(guest);
            }
            NetNews::Dialled { conn, .. } => self.net.of(machine(at)).close(conn),
            NetNews::DialFailed { token, .. } if guest.place == Whereabouts::Dialling(token) => {
                guest.place = Whereabouts::Out
            }
            NetNews::Sent { conn, .. } if guest.place == Whereabouts::In(conn) => {
                guest.sending = false;
                self.push(guest);
            }
            NetNews::Bytes { conn, bytes } if guest.place == Whereabouts::In(conn) => {
                let was_open = guest.client.session.is_open;
                let id = guest.client.session.id;
                let (roll, machines) = (&guests.roll, &self.machines);
                let lives = |session| roll.lives(session, machines);
                let heard = guest.client.hear(&bytes, false, now, lives, &mut guests.tally);
                if guest.client.session.is_open && !was_open {
                    guests.roll.opened(guest.client.session.id, guest.greeted);
                }
                if guest.client.session.id != id || guest.client.session.is_open != was_open {
                    let (open, now) = (guest.client.session.is_open, guest.client.session.id);
                    self.say(|| format!("  guest {at}: session {id:x}, now {now:x}, open {open}"));
                }
                if guest.client.is_off() {
                    self.leave(guest);
                }
                if let Err(why) = heard {
                    self.fail(why);
                }
            }
            NetNews::Ended { conn, .. } if guest.place == Whereabouts::In(conn) => {
                self.say(|| format!("  guest {at} is cut off"));
                guest.place = Whereabouts::Out;
                (guest.sending, guest.outbox) = (false, Vec::new());
                guest.client.disconnected();
            }
            _ => {}
        }
        self.guests = Some(guests);
    }

    /// Records that a node has received bytes from a client. `current` is false if the client has already closed that connection.
    pub(crate) fn overhear(&mut self, node: NodeId, from: usize, current: bool) {
        let Some(guests) = &mut self.guests else { return };
        let client = &guests.list[from].client;
        let open = current && client.session.is_open && !client.leaves();
        guests.roll.heard(client.session.id, open, node, self.now, &self.machines, &self.net);
    }

    /// Checks the session invariants after a node's turn. `spoke` means that its edge sent bytes in that turn.
    pub(crate) fn judge_sessions(&mut self, node: NodeId, spoke: bool) {
        let Some(guests) = &mut self.guests else { return };
        let machine = &self.machines[usize::from(node.0) - 1];
        let calm = (self.phase != Phase::Storm).then(|| self.since_storm.max(self.net.shaken_at));
        let mut result = guests.roll.look(machine, self.now, calm, &self.oracles, &self.net);
        if spoke && result.is_ok() {
            result = guests.roll.judge_words(machine, self.now);
        }
        if let Err(why) = result {
            self.fail(why);
        }
    }

    pub(crate) fn watch_links(&mut self) {
        if let Some(guests) = &mut self.guests {
            guests.roll.watch_links(&self.net, self.swarm.voters, self.now);
        }
    }

    pub(crate) fn judge_guests(&self) -> Result<(), String> {
        let Some(guests) = &self.guests else { return Ok(()) };
        let found = self.machines.iter().filter(|machine| machine.wanted);
        found.map(|machine| guests.judge(machine)).find(Result::is_err).unwrap_or(Ok(()))
    }

    pub(crate) fn close_guests(&mut self) {
        let Some(guests) = &self.guests else { return };
        let Tally { replies, events, missed, returns, .. } = guests.tally;
        self.tally.session_replies = replies;
        self.tally.session_events = events;
        self.tally.session_missed = missed;
        self.tally.session_returns = returns;
        self.tally.sessions_expired = guests.roll.expired;
    }

    /// Advances the script and returns true when it has finished. `served` means that the cluster has recovered from the storm.
    pub(crate) fn play_scene(&mut self, served: bool) -> bool {
        let Some(guests) = &self.guests else { return served };
        let (now, timeout, scene) = (self.now, guests.timeout, guests.scene);
        let spent = now.since(guests.since);
        let next = match (scene, self.leader()) {
            (Scene::NotYet, Some(_)) if served => Scene::Hush,
            // Wait long enough that a new leader would expire the sessions if it counted from the last write.
            (Scene::Hush, Some(leader)) if spent > Nanos(timeout.0 * 2) => {
                if self.dice.chance(0.5) {
                    Scene::Doomed(leader, now.plus(Nanos(1_000 * self.dice.between(500, 60_000))))
                } else {
                    self.ask(leader, Ask::Transfer(None));
                    Scene::Handed(leader)
                }
            }
            (Scene::Doomed(leader, at), _) if now >= at => {
                self.crash(leader, false, false);
                Scene::Handed(leader)
            }
            (Scene::Handed(first), Some(leader)) if leader != first && spent > Nanos(timeout.0 / 2) => {
                self.ask(leader, Ask::Transfer(Some(first)));
                Scene::Back
            }
            // The first leader may have kept or regained the leadership.
            (Scene::Handed(_), Some(_)) if spent > timeout => Scene::Back,
            (Scene::Back, Some(_)) if spent > Nanos(timeout.0 * 2).plus(Nanos::from_millis(1_500)) => {
                Scene::Over
            }
            (scene, _) => scene,
        };
        if next == scene {
            return next == Scene::Over;
        }
        self.say(|| format!("guests: {next:?}"));
        let guests = self.guests.as_mut().expect("seen above");
        (guests.scene, guests.since) = (next, now);
        if next == Scene::Back {
            // Two clients keep their connections open but stop sending.
            guests.list.iter_mut().take(2).for_each(|guest| guest.silent_until = Nanos::MAX);
        }
        false
    }
}
