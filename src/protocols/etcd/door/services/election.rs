//! `Leader`, `Observe`, `Proclaim` and `Resign`. A campaign works like a lock, so the module `lock`
//! has it.
//!
//! The candidate with the oldest key is the leader. `Leader` searches for that key. `Observe` then
//! watches that key, and sends each of its values. When the key is deleted, it searches again at
//! that revision. While an election has no candidate, `Observe` watches its prefix.

use quorate_api::Meter;
use quorate_api::door::Cx;
use quorate_codecs::etcd::{
    Event, EventType, KeyValue, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
};
use quorate_codecs::protobuf::{bytes_field, number_in, put_field};
use quorate_kv::ops::{Delete, Op, Put, RangeParams, Record, Step};

use crate::door::codec::grpc::{RpcResult, code, decode, rpc_error};
use crate::door::codec::methods::Method;
use crate::door::codec::range::check_key;
use crate::door::codec::records::{Header, put_record};
use crate::door::state::call::{Phase, Request};
use crate::door::state::edge::Etcd;
use crate::door::state::recipe::{
    LeaderSearch, Observer, PrefixScan, is_created_at, prefix_range, txn_if,
};
use crate::door::state::session::Session;

/// An observer that is more than this many revisions behind when a leader's key is deleted skips to
/// the current leader, as in etcd. Otherwise it could fall further and further behind.
const LAG_MAX: u64 = 100_000;

/// Returns the write of a `Proclaim` or `Resign` call.
pub(super) fn leader_write(method: Method, message: &[u8], meter: &Meter) -> RpcResult<Op> {
    let ProclaimRequest { leader, value } = decode(message, meter)?;
    let LeaderKey { key, rev, lease, .. } =
        leader.ok_or(rpc_error(code::UNKNOWN, "\"leader\" field must be provided"))?;
    check_key(&key)?;

    let compares = vec![is_created_at(&key, rev)];
    let step = match method {
        Method::Resign => Step::Delete(Delete { key, ..Delete::default() }),
        _ => Step::Put(Put { key, value, lease, flags: 0 }),
    };
    Ok(txn_if(compares, step))
}

/// Starts a call of `Leader` or `Observe`. Returns the call's next phase.
pub(super) fn start_observer(cx: &mut Cx<'_>, request: Request<'_>) -> RpcResult<Phase> {
    let LeaderRequest { name } = decode(request.message, cx.meter())?;
    let mut observer = Observer { name, ..Observer::default() };
    observer.start_search(cx, request.stream, 0);
    Ok(Phase::Observing(Box::new(observer)))
}

impl Observer {
    /// Starts to search for the leader at `revision`, or at the current revision if that is 0.
    fn start_search(&mut self, cx: &mut Cx<'_>, stream: u32, revision: u64) {
        let scan = PrefixScan::start(
            cx,
            stream,
            &self.name,
            RangeParams { revision, ..RangeParams::default() },
        );
        self.search = Some(LeaderSearch { scan, ..LeaderSearch::default() });
    }

    /// Handles one page of the search. Returns the search if it is complete.
    fn on_page(
        &mut self,
        cx: &mut Cx<'_>,
        stream: u32,
        bytes: &[u8],
    ) -> RpcResult<Option<LeaderSearch>> {
        let Some(search) = &mut self.search else { return Ok(None) };
        let is_first_page = !std::mem::replace(&mut search.has_page, true);
        let page = search.scan.accept(bytes, cx.meter())?;
        let page = page.filter(|page| !is_first_page || page.lag <= LAG_MAX);
        let Some(page) = page else {
            self.start_search(cx, stream, 0);
            return Ok(None);
        };

        let candidates = Record::decode_all(&search.oldest).chain(Record::decode_all(page.records));
        let mut oldest = Vec::new();
        if let Some(record) = candidates.min_by_key(|record| record.create_revision) {
            record.write(true, &mut oldest);
        }
        search.oldest = oldest;

        let Some(next_key) = page.next_key else { return Ok(self.search.take()) };
        search.scan.read_next(cx, stream, &self.name, next_key);
        Ok(None)
    }

    /// Records the leader. Returns false if the client has received this version of the leader's
    /// key already.
    fn set_leader(&mut self, key: &[u8], mod_revision: u64) -> bool {
        let is_new =
            self.leader_key.as_deref() != Some(key) || self.leader_revision != mod_revision;
        self.leader_key = Some(key.to_vec());
        self.leader_revision = mod_revision;
        is_new
    }
}

impl Session {
    /// Handles the reply to an observer's search.
    pub(crate) fn on_candidates_page(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        mut observer: Box<Observer>,
        bytes: &[u8],
    ) -> RpcResult {
        let Some(search) = observer.on_page(cx, stream, bytes)? else {
            self.set_phase(stream, Phase::Observing(observer));
            return Ok(());
        };

        let revision = search.scan.revision();
        let leader = Record::decode_all(&search.oldest).next();
        let header = Header::new(cx.cluster_view());
        let put_leader = |out: &mut Vec<u8>, leader: &Record<'_>| {
            header.put(out, revision);
            put_record(out, LeaderResponse::KV, leader);
        };
        if self.method(stream) == Some(Method::Leader) {
            let leader = leader.ok_or(rpc_error(code::UNKNOWN, "election: no leader"))?;
            self.respond(cx, stream, |out| put_leader(out, &leader));
            return Ok(());
        }

        match leader {
            Some(leader) if observer.set_leader(leader.key, leader.mod_revision) => {
                self.send_message(cx, stream, |out| put_leader(out, &leader));
            }
            Some(_) => {}
            None => observer.leader_key = None,
        }

        let (key, end) = match &observer.leader_key {
            Some(key) => (key.clone(), Vec::new()),
            None => prefix_range(&observer.name),
        };
        self.set_phase(stream, Phase::Observing(observer));
        self.cancel_watches(door, cx, stream);
        self.open_internal_watch(door, cx, stream, (&key, &end), revision)
    }

    /// Handles an encoded `Event` of an observer's watch.
    pub(crate) fn on_candidate_event(&mut self, cx: &mut Cx<'_>, stream: u32, event: &[u8]) {
        let Some(call) = self.call(stream) else { return };
        let Phase::Observing(observer) = &mut call.phase else { return };
        let record = bytes_field(event, Event::KV);
        let key = bytes_field(record, KeyValue::KEY);
        let revision = number_in(record, KeyValue::MOD_REVISION);

        // In an election without candidates, the first new key is the leader's.
        let is_leader = observer.leader_key.as_deref().is_none_or(|leader_key| leader_key == key);
        if observer.search.is_some() || !is_leader {
            return;
        }
        if is_deletion(event) {
            cx.user = call.user;
            return observer.start_search(cx, stream, revision);
        }

        if observer.leader_key.is_none() {
            // The search ends by narrowing the watch to the leader's key.
            cx.user = call.user;
            observer.start_search(cx, stream, revision);
        }
        observer.set_leader(key, revision);
        let header = Header::new(cx.cluster_view());
        self.send_message(cx, stream, |out| {
            header.put(out, revision);
            put_field(out, LeaderResponse::KV, record);
        });
    }

    /// Makes an observer whose watch has ended search for the current leader.
    pub(crate) fn wake_observer(&mut self, cx: &mut Cx<'_>, stream: u32) {
        if let Some(call) = self.call(stream)
            && let Phase::Observing(observer) = &mut call.phase
            && observer.search.is_none()
        {
            cx.user = call.user;
            observer.start_search(cx, stream, 0);
        }
    }
}

/// Whether an encoded `Event` is a deletion.
pub(super) fn is_deletion(event: &[u8]) -> bool {
    number_in(event, Event::TYPE) == EventType::Delete as u64
}
