//! The fuzz target for the peer port of a real cluster. The fuzzer plays either outsiders, which
//! are not members, or a faulty member.
//!
//! An outsider must neither receive nor change the log or the state. The outsiders on connections 0
//! and 1 know the peer secret, and sign with a key that belongs to no current member. The other
//! outsiders do not know the secret.
//!
//! A faulty member must not cause a panic. Consensus trusts a member's messages about its log and
//! its votes, so the target decodes such messages but does not deliver them. It delivers all other
//! messages.

use std::collections::BTreeMap;

use quorate_api::level::ADVERTISED_LEVEL;
use quorate_api::register::Registers;
use quorate_base::{Epoch, Index, Rng, Step};
use quorate_pipeline::message::AdminRequest;
use quorate_pipeline::peer::{Authenticator, CHALLENGE_PREFIX, PeerQuery};
use quorate_replica::{Hello, Msg};
use quorate_tables::Command;

use super::cluster::{CALLEE, CALLER, Cluster, KEYS, Process, SECRETS, member_id};
use super::messages::{self, encode, frame};
use super::{ACTIONS, CONNECTIONS, Options, Record, split_once};
use crate::fixture::CLUSTER;
use crate::heap;

// The bits of `Options`. With `AS_MEMBER`, the fuzzer plays a faulty member instead of outsiders.
const AS_MEMBER: u8 = 1;
/// The cluster has a third member. If the fuzzer plays outsiders, that member is removed and the
/// outsiders have its key.
const THREE_MEMBERS: u8 = 2;

// The following constants are the values of `Record::action`. Any value without a constant sends
// the record's body as a message.
/// As a member, the fuzzer submits the body as a command. As an outsider, it sends the command
/// inside a batch.
const COMMAND: usize = 1;
const RAW: usize = 2;
/// An outsider opens a new connection, and sends the record's body as its hello.
const HANDSHAKE: usize = 3;
const CLOSE: usize = 4;
const WAIT: usize = 5;
/// An outsider requests the list of members or an admin page.
const QUERY: usize = 6;
/// As an outsider, the fuzzer answers a member's next hello with the record's body. As a member, it
/// corrupts the next part of a state transfer.
const TAMPER: usize = 7;
const WRITE: usize = 8;
const SNAPSHOT: usize = 9;
const TRANSFER_LEADERSHIP: usize = 10;
const RESTART: usize = 11;
/// Isolates a member, or ends the isolation.
const ISOLATE: usize = 12;

/// In a record's body, this marker separates a message's fields from the batches that follow them.
const BATCHES_MARKER: &[u8] = b"$batches";
const WAIT_MS_MAX: u64 = 12_000;
const RESTARTS_MAX: usize = 3;
/// The limit on the heap growth of all members together, in bytes.
const HEAP_GROWTH_MAX: isize = 64 << 20;
/// The size of the challenge that the accepting side of a connection sends. `RESPONSE_BYTES` is the
/// size of the signed response.
const CHALLENGE_BYTES: usize = 72;
const RESPONSE_BYTES: usize = 104;

#[derive(Default)]
struct Execution {
    cluster: Cluster,
    slots: [Option<u32>; CONNECTIONS],
    /// The connections that members have opened to an outsider, by slot. The value is the offset of
    /// the first message in the received bytes that has not been checked yet.
    unchecked_offsets: BTreeMap<u32, usize>,
    /// The bytes that the next member to connect to an outsider receives instead of a valid
    /// challenge.
    challenge: Option<Vec<u8>>,
    /// Whether the faulty member has sent something that may legitimately stop the cluster, such as
    /// a command of a later release.
    is_faulty: bool,
    waited_ms: u64,
    restarts: usize,
}

pub fn run<'a>(options: Options, records: impl Iterator<Item = Record<'a>>, on_ready: fn()) {
    let ((), growth) = heap::measure(|| {
        let mut execution = Execution::new(options);
        on_ready();
        for record in records {
            if options.has(AS_MEMBER) {
                execution.act_as_member(record)
            } else {
                execution.act_as_outsider(record)
            }
        }
        if !execution.is_faulty {
            execution.check_agreement();
        }
    });
    assert!(
        growth.peak_bytes <= HEAP_GROWTH_MAX,
        "the members have allocated {} bytes",
        growth.peak_bytes
    );
}

/// Whether the outsider on this connection knows the peer secret.
fn has_secret(connection: usize) -> bool {
    connection < CONNECTIONS / 2
}

fn log_position(process: &Process) -> (Epoch, Index) {
    (process.replica().promised(), process.replica().last_index())
}

/// Whether the message makes claims about the sender's log, state or votes that the receiver has no
/// way to verify.
fn needs_trust(message: &Msg) -> bool {
    use Msg::*;
    let is_about_votes = matches!(message, Vote(_) | VoteResponse { .. });
    is_about_votes
        || matches!(
            message,
            Append(_) | AppendResponse { .. } | AppendRejected { .. } | SnapshotOffer { .. }
        )
}

impl Execution {
    fn new(options: Options) -> Execution {
        let mut cluster = Cluster::new(if options.has(THREE_MEMBERS) { 3 } else { 2 });
        cluster.run_until("reach the newest level", |process| {
            process.core.order.level() == ADVERTISED_LEVEL
        });
        if options.has(THREE_MEMBERS) && !options.has(AS_MEMBER) {
            cluster.stop(2);
            cluster.run_until("elect a leader", |process| {
                process.replica().leader().is_some_and(|id| id != member_id(2).id)
            });
            for process in &mut cluster.processes {
                process.send_admin_request(AdminRequest::ChangeMembers(vec![Step::Remove {
                    id: member_id(2).id,
                }]));
            }
            cluster.run_until("remove a member", |process| {
                process.replica().config().members().len() == 2
            });
        }
        let mut execution = Execution { cluster, ..Execution::default() };
        execution.check_agreement();
        execution
    }

    /// Checks that all members apply a new write and have the same state afterwards.
    fn check_agreement(&mut self) {
        let revision =
            |process: &Process| process.core.apply.machine().realm::<Registers>().revision();
        let revision_before = self.cluster.processes.iter().map(revision).max().unwrap_or(0);
        self.cluster.isolate(None);
        self.cluster.processes[0].write(0);
        self.cluster.run_until("apply a write", |process| revision(process) > revision_before);
        let apply_stages = self.cluster.processes.iter_mut().map(|process| &mut process.core.apply);
        let states = apply_stages.filter_map(|apply| Some((apply.applied(), apply.digest()?)));
        let mut digests = BTreeMap::new();
        for (index, digest) in states {
            assert_eq!(
                *digests.entry(index).or_insert(digest),
                digest,
                "the members differ at {index}"
            );
        }
    }

    fn wait(&mut self, argument: u8) {
        let millis = (u64::from(argument) * 20).min(WAIT_MS_MAX - self.waited_ms);
        self.waited_ms += millis;
        self.cluster.run(millis);
    }

    fn act_as_member(&mut self, record: Record<'_>) {
        let member_count = self.cluster.processes.len();
        let (argument, rest) = record.argument();
        let from = record.connection % member_count;
        let ends = [Some(from), Some((from + 1) % member_count)];
        let link_slot = self.cluster.open_slots(|other| other == ends).pop();
        let process = &mut self.cluster.processes[from];
        match record.action {
            WAIT => self.wait(argument),
            WRITE => process.write(argument.into()),
            SNAPSHOT => process.send_admin_request(AdminRequest::Snapshot),
            TRANSFER_LEADERSHIP => {
                process.send_admin_request(AdminRequest::TransferLeadership(None))
            }
            RESTART if self.restarts < RESTARTS_MAX => {
                self.restarts += 1;
                self.cluster.restart(from);
            }
            RESTART => {}
            ISOLATE => self.cluster.isolate((argument % 2 == 0).then_some(from)),
            CLOSE => link_slot.into_iter().for_each(|slot| self.cluster.close(slot)),
            COMMAND => {
                if let Some(command) = Command::decode(&mut &[rest, &[0; 16]].concat()[..]) {
                    process.submit(command.envelope, command.payload);
                    self.is_faulty = true;
                }
            }
            TAMPER => {
                let mask = rest.to_vec();
                self.cluster.tamper =
                    Some(Box::new(move |bytes| corrupt_part(bytes, argument.into(), &mask)));
                self.is_faulty = true;
            }
            _ => {
                let bytes = frame_record(record.body);
                if let Ok(Some(message)) = Msg::decode(&mut &bytes[..]) {
                    let encoded = encode(&message);
                    let decoded = Msg::decode(&mut &encoded[..]).ok().flatten();
                    assert_eq!(
                        decoded.as_ref().map(encode),
                        Some(encoded),
                        "encoding changes {message:?}"
                    );
                    if needs_trust(&message) {
                        return;
                    }
                    self.is_faulty = true;
                }
                link_slot.into_iter().for_each(|slot| self.cluster.deliver(slot, CALLEE, &bytes));
            }
        }
        self.cluster.run(0);
    }

    fn act_as_outsider(&mut self, record: Record<'_>) {
        let Record { connection, action, body } = record;
        let (argument, rest) = record.argument();
        if let WRITE | SNAPSHOT | TRANSFER_LEADERSHIP | RESTART = action {
            self.act_as_member(record);
            self.check_agreement();
            return self.check_disclosure();
        }
        let positions_before = Vec::from_iter(self.cluster.processes.iter().map(log_position));
        match action {
            WAIT => self.wait(argument),
            CLOSE => self.slots[connection].into_iter().for_each(|slot| self.cluster.close(slot)),
            TAMPER => self.challenge = Some(body.into()),
            QUERY => self.send_query(connection, body),
            HANDSHAKE => {
                let bytes = messages::with_checksum(rest);
                self.connect(connection);
                match Hello::decode(&mut &bytes[..]) {
                    Ok(Some(hello)) if has_secret(connection) => {
                        self.handshake(connection, hello, argument % 2 == 0)
                    }
                    _ => _ = self.send(connection, &bytes),
                }
            }
            _ => {
                if self.slots[connection]
                    .is_none_or(|slot| self.cluster.connections[&slot].is_closed)
                {
                    self.connect(connection);
                    if has_secret(connection) {
                        self.handshake(connection, messages::hello(2, connection), true);
                    }
                }
                let bytes = match action {
                    RAW => body.into(),
                    COMMAND => encode(&messages::next_batch(
                        self.cluster.processes[connection % 2].replica(),
                        argument,
                        rest,
                    )),
                    _ => frame_record(body),
                };
                self.send(connection, &bytes);
            }
        }
        self.check_disclosure();
        let positions_after = Vec::from_iter(self.cluster.processes.iter().map(log_position));
        assert_eq!(positions_before, positions_after, "an outsider has changed an epoch or a log");
    }

    fn connect(&mut self, connection: usize) {
        self.slots[connection] = Some(self.cluster.connect([None, Some(connection % 2)]));
    }

    /// Sends bytes from an outsider to a member. Returns everything that the member has sent on
    /// this connection.
    fn send(&mut self, connection: usize, bytes: &[u8]) -> &[u8] {
        let slot = self.slots[connection].expect("the outsider has connected");
        self.cluster.deliver(slot, CALLEE, bytes);
        self.cluster.run(0);
        let received_bytes = &self.cluster.connections[&slot].received_bytes;
        let may_receive = has_secret(connection) || received_bytes.len() <= CHALLENGE_BYTES;
        assert!(may_receive, "a caller without the secret has received a response");
        received_bytes
    }

    fn handshake(&mut self, connection: usize, hello: Hello, has_key: bool) {
        let mut authenticator = Authenticator::new(has_key.then(|| KEYS[2].clone()), [9; 32]);
        let mut bytes = Vec::new();
        authenticator.secrets = Some(SECRETS.clone());
        let hello = authenticator.sign_hello(hello);
        hello.encode(&mut bytes);
        if let Ok(Some((response, _))) =
            authenticator.respond(&hello, self.send(connection, &bytes))
        {
            self.send(connection, &response);
            self.check_disclosure();
        }
    }

    fn send_query(&mut self, connection: usize, page: &[u8]) {
        let query = if page.is_empty() {
            PeerQuery::Members
        } else {
            PeerQuery::Page(String::from_utf8_lossy(page).into())
        };
        self.connect(connection);
        if let Some(nonce) = self
            .send(connection, &query.encode())
            .strip_prefix(CHALLENGE_PREFIX)
            .and_then(<[u8]>::first_chunk)
        {
            let secrets = has_secret(connection).then_some(&*SECRETS);
            let proof = query.challenge_response(
                member_id(connection % 2).id,
                nonce,
                secrets,
                Some(&KEYS[2]),
            );
            self.send(connection, &proof);
        }
    }

    /// Answers the hellos of members that have connected to an outsider, and checks that these
    /// members send only the membership. Also checks that no outsider has reached the admin server.
    fn check_disclosure(&mut self) {
        for slot in self.cluster.open_slots(|ends| ends[CALLEE].is_none()) {
            let received_bytes = &self.cluster.connections[&slot].received_bytes;
            if !self.unchecked_offsets.contains_key(&slot)
                && let Ok(Some(Hello { nonce: Some(nonce), .. })) =
                    Hello::decode(&mut &received_bytes[..])
            {
                self.unchecked_offsets.insert(slot, received_bytes.len() + RESPONSE_BYTES);
                let proof = SECRETS.prove(b"called", &[&CLUSTER.0.to_le_bytes(), &nonce, &[0; 32]]);
                let challenge =
                    self.challenge.take().unwrap_or([CHALLENGE_PREFIX, &[0; 32], &proof].concat());
                self.cluster.deliver(slot, CALLER, &challenge);
            }
        }
        self.cluster.run(0);
        for (slot, offset) in &mut self.unchecked_offsets {
            let received_bytes = &self.cluster.connections[slot].received_bytes;
            let Some(mut rest) = received_bytes.get(*offset..) else { continue };
            while let Some(message) = Msg::decode(&mut rest).expect("members send valid messages") {
                assert!(
                    matches!(message, Msg::Membership { .. }),
                    "an outsider has received {message:?}"
                );
            }
            *offset = received_bytes.len() - rest.len();
        }
        let has_requests =
            self.cluster.processes.iter().any(|process| !process.page_requests.is_empty());
        assert!(!has_requests, "an outsider has reached the admin port");
    }
}

fn frame_record(body: &[u8]) -> Vec<u8> {
    let (fixed_part, batches) = split_once(body, BATCHES_MARKER).unwrap_or((body, b""));
    frame(fixed_part, batches)
}

/// If `frames` begins with a `SnapshotPart`, corrupts its data and returns true. `offset` says
/// where, in 256ths of the data's length. The bytes from there on are XORed with `mask`, or cut off
/// if `mask` is empty.
fn corrupt_part(frames: &mut Vec<u8>, offset: usize, mask: &[u8]) -> bool {
    let mut rest = &frames[..];
    let Ok(Some(mut message)) = Msg::decode(&mut rest) else { return false };
    let Msg::SnapshotPart { bytes, .. } = &mut message else { return false };
    let offset = bytes.len() * offset / 256;
    bytes[offset..].iter_mut().zip(mask).for_each(|(byte, mask)| *byte ^= mask);
    if mask.is_empty() {
        bytes.truncate(offset);
    }
    *frames = [&encode(&message), rest].concat();
    true
}

pub fn random_record(rng: &mut Rng) -> Vec<u8> {
    let connection = rng.below(CONNECTIONS as u64).min(rng.below(CONNECTIONS as u64)) as usize;
    let action = if rng.chance(0.3) { 0 } else { rng.below(ACTIONS as u64) as usize };
    let mut body = vec![rng.next_u64() as u8];
    match action {
        COMMAND => body.extend(messages::random_command(rng)),
        HANDSHAKE => messages::hello(rng.below(5) as usize, connection % 2).encode(&mut body),
        QUERY => body = rng.pick(&["", "status"]).as_bytes().into(),
        RAW => body = frame_record(&messages::random_body(rng)),
        CLOSE..=ISOLATE => {}
        _ => body = messages::random_body(rng),
    }
    Record { connection, action, body: &body }.encode()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks that the fuzz target detects a leaked log. The third member stops but is not removed,
    /// so the leader sends its log to the outsider that takes over the member's address.
    #[test]
    #[should_panic(expected = "an outsider has received Append")]
    fn the_target_notices_a_disclosed_log() {
        let mut execution = Execution::new(Options(THREE_MEMBERS | AS_MEMBER));
        execution.cluster.stop(2);
        execution.wait(250);
        for _ in 0..3 {
            execution.act_as_outsider(Record { connection: 0, action: WAIT, body: &[20] });
        }
    }
}
