//! `PUT /v1/snapshot`: reads an archive as it arrives and stages its records through the log in slices. Once the archive is
//! verified, the staged records replace the catalog.

use quorate_door::{Cx, Outcome, Stop};
use quorate_realms::catalog::State;
use quorate_realms::catalog::fields::PutFields;
use quorate_realms::catalog::ops::{GIVEN_UP, NOT_DONE, RESTORE, STAGE};
use quorate_realms::catalog::records::Id;
use quorate_realms::catalog::restore::put_stage;
use quorate_realms::reply;
use quorate_wire::chunks::{Chunk, take_chunk};

use super::Reader;
use super::back::Back;
use crate::host::{id_of, usual_name};
use crate::reply::{Refused, Reply};
use crate::request::Asked;
use crate::session::{Coming, Doing, LOST, PATIENCE, Session};
use crate::{Consul, Scene, write};

/// The bytes of operations in one command.
const SLICE: usize = 128 << 10;
/// The bytes of input read before checking for a full slice.
const STEP: usize = 16 << 10;
const CHUNK_MAX: usize = 4 << 20;
/// An upload must deliver this many bytes in every `READ_TIMEOUT`.
const LEAST: usize = 64 << 10;

pub struct Restore {
    asked: Box<Asked>,
    reader: Reader,
    /// The remaining bytes of the body. `None` if it is chunked.
    left: Option<u64>,
    closes: bool,
    is_whole: bool,
    who: u64,
    nth: u64,
    is_last: bool,
    /// The bytes consumed so far.
    taken: usize,
    come: usize,
    looked: Option<usize>,
}

/// The next step of a restore.
enum Next {
    /// Wait for more input.
    Bytes,
    Stage(Vec<u8>),
    Replace,
}

impl Restore {
    pub fn new(asked: Box<Asked>, coming: Coming, scene: &Scene<'_>, state: &State, id: Id) -> Restore {
        let name = |node| {
            let known = state.node_by_id(&id_of(scene.standing.cluster, node));
            known.map_or(usual_name(node), |node| node.name.into())
        };
        let servers = scene.standing.members.iter().map(|member| name(member.node)).collect();
        let reader = Reader::new(Back::new(servers, true, true));
        let who = u64::from_be_bytes(*id.first_chunk().expect("an id has 16 bytes"));
        Restore {
            asked,
            reader,
            left: coming.length,
            closes: coming.closes,
            is_whole: false,
            who,
            nth: 0,
            is_last: false,
            taken: 0,
            come: 0,
            looked: None,
        }
    }

    /// The id under which the catalog holds the staged records. `None` before the first slice.
    pub fn staged(&self) -> Option<u64> {
        (self.nth > 0).then_some(self.who)
    }

    fn next(&mut self, rest: &mut &[u8]) -> Result<Next, String> {
        loop {
            if let Some(ops) = self.reader.back.chunk(if self.is_whole { 1 } else { SLICE }) {
                return Ok(Next::Stage(ops));
            }
            if self.is_whole {
                return Ok(Next::Replace);
            }
            match &mut self.left {
                Some(0) => self.end()?,
                Some(_) if rest.is_empty() => return Ok(Next::Bytes),
                Some(left) => {
                    let (part, tail) = rest.split_at(rest.len().min(STEP).min(*left as usize));
                    (*left, *rest) = (*left - part.len() as u64, tail);
                    self.reader.take(part)?;
                }
                None => match take_chunk(rest, CHUNK_MAX) {
                    Ok(Chunk::Need(_)) => return Ok(Next::Bytes),
                    Ok(Chunk::Bytes(part)) => self.reader.take(part)?,
                    Ok(Chunk::Last) => self.end()?,
                    Err(why) => return Err(why.to_string()),
                },
            }
        }
    }

    fn end(&mut self) -> Result<(), String> {
        self.is_whole = true;
        self.reader.check()
    }
}

impl Session {
    /// Goes on with what has come already. More is offered to `take_archive`.
    pub(crate) fn begin_archive(&mut self, cx: &mut Cx<'_>, restore: Box<Restore>) {
        self.doing = Doing::Restoring(restore);
        self.take_archive(cx, &mut &[][..]);
    }

    /// Takes what has come of an archive. `None`: it is through, and other requests may follow.
    pub(crate) fn take_archive(&mut self, cx: &mut Cx<'_>, rest: &mut &[u8]) -> Option<Stop> {
        let mut restore = match std::mem::take(&mut self.doing) {
            Doing::Restoring(restore) => restore,
            other => {
                self.doing = other;
                return None;
            }
        };
        let mut ask = |kind, put: &dyn Fn(&mut Vec<u8>)| {
            cx.write(&write(kind), 0, |out| put(out));
            Some(Stop::Session)
        };
        let (who, nth, there) = (restore.who, restore.nth, rest.len());
        let next = restore.next(rest);
        restore.taken += there - rest.len();
        let stop = match next {
            Ok(Next::Bytes) => {
                restore.come = restore.taken + rest.len();
                if restore.looked.is_none() {
                    restore.looked = Some(restore.come);
                    cx.alarm(cx.now.plus(PATIENCE));
                }
                self.doing = Doing::Restoring(restore);
                return Some(Stop::Frame(rest.len() + 1));
            }
            Ok(Next::Stage(ops)) => ask(STAGE, &|out| put_stage(out, who, nth, &ops)),
            // Do not replace the catalog with an empty archive.
            Ok(Next::Replace) if nth == 0 => {
                self.closes = restore.closes;
                self.refuse(cx, &Refused::new(500, "the snapshot has no records"));
                return None;
            }
            Ok(Next::Replace) => {
                restore.is_last = true;
                let last = restore.reader.back.last_index;
                ask(RESTORE, &|out| [who, last].iter().for_each(|number| out.put_number(*number)))
            }
            Err(why) => {
                self.closes = true; // The rest of the body will not be read.
                self.give_up(cx, &restore, Refused::new(500, why));
                return Some(Stop::Session);
            }
        };
        if restore.is_whole {
            self.closes = restore.closes;
        }
        restore.looked = None;
        restore.nth += 1;
        self.doing = Doing::Staged(restore);
        stop
    }

    /// Responds with an error and discards the staged records.
    fn give_up(&mut self, cx: &mut Cx<'_>, restore: &Restore, why: Refused) {
        if let Some(who) = restore.staged() {
            cx.write(&write(STAGE), 0, |out| put_stage(out, who, GIVEN_UP, &[]));
        }
        self.refuse(cx, &why);
    }

    /// Whoever sends next to nothing holds up others who have a snapshot to restore.
    pub(crate) fn look_at_archive(&mut self, cx: &mut Cx<'_>, mut restore: Box<Restore>) {
        if restore.looked.is_some_and(|looked| restore.come < looked + LEAST) {
            return self.give_up(cx, &restore, Refused::new(408, "the rest of the snapshot has not come"));
        }
        restore.looked = Some(restore.come);
        cx.alarm(cx.now.plus(PATIENCE));
        self.doing = Doing::Restoring(restore);
    }

    /// A slice is in the log, or all of it has taken its place.
    pub(crate) fn on_staged(
        &mut self,
        door: &mut Consul,
        cx: &mut Cx<'_>,
        restore: Box<Restore>,
        outcome: Outcome<'_>,
    ) {
        let found = match outcome {
            Outcome::Done { mut reply, .. } => {
                reply::Reply::take(&mut reply).map(|reply| (reply.status, reply.flags))
            }
            Outcome::Unknown => None,
        };
        let why: String = match found {
            Some((reply::Status::Ok, flags)) if flags & NOT_DONE == 0 => {
                if restore.is_last {
                    return self.finish(door, cx, restore.asked, Reply::default(), Ok(()));
                }
                return self.begin_archive(cx, restore);
            }
            Some((reply::Status::Ok | reply::Status::Malformed, _)) => {
                "somebody else has begun to restore a snapshot; ask them, then try again".into()
            }
            Some((status, _)) => status.to_string(),
            None => LOST.into(),
        };
        self.give_up(cx, &restore, Refused::new(500, why));
    }
}
