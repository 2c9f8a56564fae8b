//! The plain put: a single put without a lease or flags.
//!
//! The disk's bandwidth often limits writes. The doors therefore propose `ops::PUT`, which is 33
//! bytes shorter than the equivalent `ops::WRITE`, and has the same effects and reply.

use quorate_api::{Effects, Meter, Progress};
use quorate_frames::reply::Status;
use quorate_tables::Command;

use super::Kv;
use super::ops::{ArchivedOp, ArchivedWrite, Op, Put, PutRef};

/// The payload of a `PUT` command: `key length u16 | key | value`.
#[derive(Clone, Copy, Debug)]
pub struct PlainPut<'a>(PutRef<'a>);

impl<'a> PlainPut<'a> {
    /// Returns `None` if the put needs a `WRITE`.
    #[inline]
    pub fn new(put: PutRef<'a>) -> Option<PlainPut<'a>> {
        let is_plain = put.lease == 0 && put.flags == 0 && u16::try_from(put.key.len()).is_ok();
        is_plain.then_some(PlainPut(put))
    }

    #[inline]
    pub fn from_write(write: &'a ArchivedWrite) -> Option<PlainPut<'a>> {
        let [ArchivedOp::Put(put)] = &write.ops[..] else { return None };
        PlainPut::new(put.as_put_ref())
    }

    /// Returns `None` if the payload is malformed.
    #[inline]
    pub fn parse(payload: &'a [u8]) -> Option<PlainPut<'a>> {
        let (key_len, rest) = payload.split_first_chunk()?;
        let (key, value) = rest.split_at_checked(u16::from_le_bytes(*key_len).into())?;
        Some(PlainPut(PutRef { key, value, lease: 0, flags: 0 }))
    }

    pub(super) fn parse_key(payload: &[u8]) -> Option<&[u8]> {
        PlainPut::parse(payload).map(|put| put.0.key)
    }

    #[inline]
    pub fn write(self, out: &mut Vec<u8>) {
        out.extend_from_slice(&(self.0.key.len() as u16).to_le_bytes());
        out.extend_from_slice(self.0.key);
        out.extend_from_slice(self.0.value);
    }

    pub fn to_op(self) -> Op {
        Op::Put(Put { key: self.0.key.into(), value: self.0.value.into(), ..Put::default() })
    }
}

impl Kv {
    pub(super) fn apply_plain_put(
        &mut self,
        command: &Command<'_>,
        effects: &mut Effects,
        meter: &Meter,
    ) -> Progress {
        if let Err(status) = self.execute_plain_put(command, effects, meter) {
            self.reject_command(command, status, effects);
        }
        self.free_history(2, 1, meter);
        Progress::Done
    }

    fn execute_plain_put(
        &mut self,
        command: &Command<'_>,
        effects: &mut Effects,
        meter: &Meter,
    ) -> Result<(), Status> {
        let PlainPut(put) = PlainPut::parse(command.payload).ok_or(Status::Malformed)?;
        self.authorize_key_write(command.envelope.principal, put.key, meter)?;
        put.check()?;
        self.admit_put(&put, meter)?;
        let mut execution = self.begin_execution();
        self.put(&put, &mut execution, effects, meter);
        self.commit(&mut execution, effects);
        self.spare_execution = Some(execution);
        Ok(())
    }
}
