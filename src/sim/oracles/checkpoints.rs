//! Invariants 39 to 43: checkpoints hold the state and stay intact while they count, commands find their leaves in memory,
//! differences fit, and pictures stay readable.

use std::ops::Bound;

use quorate_base::ports::{File, PageReader};
use quorate_base::sum::hash64;
use quorate_journal::pages::{Root, locate};
use quorate_pipeline::checkpoints;
use quorate_pipeline::node::Core;
use quorate_realms::machine::CHECKPOINT_LEVEL;
use quorate_state::Table;

use super::{Oracles, is_whole};
use crate::disk::VirtualDisk;

/// A picture is read after so many checkpoints. By then the places of its leaves would have been used again.
const PICTURE_AGE: u8 = 5;

/// The root that this file holds, unless the file is damaged or a snapshot.
pub fn root_in(image: &[u8]) -> Option<Root> {
    Root::decode(image).filter(|_| is_whole(image))
}

impl Oracles {
    pub fn look_at_checkpoints(&mut self, core: &Core, disk: &VirtualDisk) -> Result<(), String> {
        let (replica, volume) = (core.order.replica(), core.order.volume());
        let (me, counters) = (replica.me(), &volume.checkpoints);
        let level = core.apply.machine().core().level().max(core.order.level());
        if counters.written_bytes.read() > 0 && level < CHECKPOINT_LEVEL {
            return Err(format!("39: node {me} writes pages, which an older member could not read"));
        }
        if counters.unforeseen_commands.read() > 0 {
            return Err(format!("41: node {me} applies a command whose leaves it has not requested"));
        }
        if counters.unfit_differences.read() > 0 {
            return Err(format!(
                "42: node {me} has received a difference that does not yield the giver's state"
            ));
        }
        let (registers, picture) =
            (core.apply.machine().registers().table(), self.pictures.entry(me).or_default());
        if picture.is_none() && registers.away() > 0 {
            *picture = Some((registers.view(), 0));
        }
        let Some(&newest) = replica.snapshots().last() else { return Ok(()) };
        if std::mem::replace(&mut self.views.entry(me).or_default().checkpoint, newest.index) == newest.index
        {
            return Ok(());
        }
        let picture = self.pictures.entry(me).or_default();
        picture.iter_mut().for_each(|(_, age)| *age += 1);
        if let Some((picture, _)) = picture.take_if(|(_, age)| *age > PICTURE_AGE) {
            let mut read = Table::new();
            picture.ascend(Bound::Unbounded).for_each(|(key, value)| {
                _ = read.put(quorate_state::TableKey::new(&key.to_vec()).unwrap(), value)
            });
            if read.digest() != picture.digest() {
                return Err(format!("43: a picture of node {me} has changed since it was taken"));
            }
        }
        // With two files for an index, one may be a damaged root that the other replaces. Pages that return to their old bytes
        // can add up to an intact root that was removed long ago.
        let is_struck =
            |index| [File::Snapshot(index), File::Twin(index)].iter().any(|file| disk.struck.contains(file));
        let root_at =
            |index| match [File::Snapshot(index), File::Twin(index)].map(|file| disk.platter().get(&file)) {
                [Some(image), None] | [None, Some(image)] if !is_struck(index) => root_in(image),
                _ => None,
            };
        for root in replica.snapshots().iter().filter_map(|base| root_at(base.index)) {
            let strips = disk.written.strips();
            let is_lost = |place, check| {
                strips.get(&locate(place, root.strip_bytes)).is_none_or(|bytes| hash64(bytes) != check)
            };
            if let Some(strip) = root.strips.iter().find(|strip| is_lost(strip.place, strip.check)) {
                return Err(format!(
                    "40: node {me} counts its checkpoint at {}, and place {} lacks its strip",
                    root.index, strip.place
                ));
            }
        }
        let Some(root) = root_at(newest.index) else { return Ok(()) };
        let loaded =
            checkpoints::load(newest, &root, |file, offset, into| disk.written.read(file, offset, into));
        let mut machine = loaded.map_err(|why| format!("39: node {me}: {why}"))?;
        self.digest(me, newest.index, machine.digest())
    }
}
