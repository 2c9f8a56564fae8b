//! Writes the superblock: one generation at a time, its copies one after the other. Changes that come in the meantime are merged;
//! the last value counts.

use quorate_base::ports::{Disk, File};
use quorate_base::{Epoch, Index, Membership};
use quorate_journal::parcel::{Base, Marks};
use quorate_journal::{Log, Super, Write};

use super::ops::{Op, Ops};

#[derive(Debug, Default)]
pub struct Supers {
    /// The changes for the next generation.
    next: Change,
    writing: Option<Writing>,
}

/// The log restarts after a snapshot.
#[derive(Debug)]
pub struct Restart {
    pub epoch: Epoch,
    pub base: Base,
    /// The configuration at the base, and the index of its batch.
    pub config: Membership,
    pub config_at: Index,
}

#[derive(Debug, Default)]
struct Change {
    marks: Option<Marks>,
    cut: Option<(Epoch, Index)>,
    restart: Option<Restart>,
    files: Option<u32>,
}

#[derive(Debug)]
struct Writing {
    sup: Super,
    change: Change,
    /// Copies that are on disk.
    copies: usize,
}

/// A durable generation, and the changes that it was written for.
pub struct Done {
    pub sup: Super,
    pub marks: Option<Marks>,
    pub cut: Option<(Epoch, Index)>,
    pub restart: Option<Restart>,
    /// A new segment file is counted, and may be used.
    pub files: Option<u32>,
}

impl Supers {
    pub fn is_idle(&self) -> bool {
        self.writing.is_none()
    }

    /// Whether a cut or restart is in progress.
    pub fn moves_end(&self) -> bool {
        let moves = |change: &Change| change.cut.is_some() || change.restart.is_some();
        moves(&self.next) || self.writing.as_ref().is_some_and(|writing| moves(&writing.change))
    }

    /// The base in marks that are not durable yet.
    pub fn coming_base(&self) -> Option<Index> {
        let writing = self.writing.as_ref().map(|writing| writing.sup.marks.base.index);
        self.next.marks.as_ref().map(|marks| marks.base.index).or(writing)
    }

    pub fn mark(&mut self, marks: Marks, log: &Log, ops: &mut Ops, disk: &mut impl Disk) {
        self.next.marks = Some(marks);
        self.start(log, ops, disk);
    }

    pub fn count_files(&mut self, files: u32, log: &Log, ops: &mut Ops, disk: &mut impl Disk) {
        self.next.files = Some(files);
        self.start(log, ops, disk);
    }

    pub fn cut(&mut self, epoch: Epoch, after: Index, log: &Log, ops: &mut Ops, disk: &mut impl Disk) {
        assert!(after >= log.sup().marks.commit, "cutting above {after} would cut committed batches");
        assert!(after <= log.last(), "cutting above {after}, the log ends at {}", log.last());
        self.next.cut = Some((epoch, after));
        self.start(log, ops, disk);
    }

    pub fn restart(&mut self, restart: Restart, log: &Log, ops: &mut Ops, disk: &mut impl Disk) {
        assert!(restart.base.index >= log.sup().marks.base.index, "a restart must not lower the base");
        self.next.restart = Some(restart);
        self.start(log, ops, disk);
    }

    /// Starts to write the next generation, if there are changes and none is being written.
    pub fn start(&mut self, log: &Log, ops: &mut Ops, disk: &mut impl Disk) {
        let Change { marks: None, cut: None, restart: None, files: None } = self.next else {
            if self.writing.is_none() {
                let change = std::mem::take(&mut self.next);
                let sup = successor(log, &change);
                write_copy(&sup, 0, ops, disk);
                self.writing = Some(Writing { sup, change, copies: 0 });
            }
            return;
        };
    }

    /// A copy is on the disk. The second one follows, and completes the generation.
    pub fn on_written(&mut self, ops: &mut Ops, disk: &mut impl Disk) -> Option<Done> {
        let writing = self.writing.as_mut().expect("a superblock write completed, but none was pending");
        writing.copies += 1;
        if writing.copies == 1 {
            write_copy(&writing.sup, 1, ops, disk);
            return None;
        }
        let Writing { sup, change, .. } = self.writing.take().expect("checked above");
        let Change { marks, cut, restart, files } = change;
        Some(Done { sup, marks, cut, restart, files })
    }
}

fn successor(log: &Log, change: &Change) -> Super {
    let mut sup = log.sup().successor();
    sup.recycled = log.start().index;
    sup.watermark = log.watermark();
    if let Some(marks) = &change.marks {
        let before = &log.sup().marks;
        assert!(marks.promised >= before.promised, "the promised epoch must not decrease");
        assert!(marks.base.index >= before.base.index, "the base must not decrease");
        assert_eq!(marks.boot, before.boot, "the boot count must not change while the store runs");
        assert_eq!(marks.incarnation, before.incarnation, "the incarnation must not change");
        let held = match marks.base.index > before.base.index {
            // Damage below the new base no longer counts, but this disk learns of the base only by these marks.
            true => log.last().max(marks.base.index),
            false => log.durable().max(marks.base.index).max(before.commit),
        };
        assert!(marks.commit <= held, "commit {} is above this disk's durable head {held}", marks.commit);
        sup.marks = marks.clone();
    }
    sup.files = change.files.unwrap_or(sup.files);
    if let Some((_, after)) = change.cut {
        sup.begin_era(after);
        sup.watermark = sup.watermark.min(after);
    }
    if let Some(Restart { base, config, config_at, .. }) = &change.restart {
        let base = *base;
        (sup.marks.config, sup.marks.config_at) = (config.clone(), *config_at);
        sup.begin_era(base.index);
        (sup.watermark, sup.recycled) = (base.index, base.index);
        sup.marks.base = base;
        sup.marks.history = base.epoch;
        sup.marks.commit = sup.marks.commit.max(base.index);
    }
    sup
}

fn write_copy(sup: &Super, nth: usize, ops: &mut Ops, disk: &mut impl Disk) {
    let copy = sup.copies()[nth];
    ops.write(
        Op::Super,
        Write { file: File::Super, offset: Super::offset(copy), block: sup.encode(copy) },
        disk,
    );
}
