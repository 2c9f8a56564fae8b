//! Admits each command of an edge once, and in order.

use quorate_base::meter::Meter;
use quorate_base::{BootCount, NodeId, Origin};
use quorate_tables::Table;

use super::records::{decode_u64, tag, tagged_key};

/// The number of boots remembered per node, so that commands from a node's earlier boots can be
/// rejected.
const BOOTS_MAX: usize = 64;

/// Whether a command may be applied, judged by its origin and sequence number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    Accepted,
    /// The command was already applied, and its outcome was delivered then.
    Duplicate,
    /// An earlier command of the same origin is missing.
    OutOfOrder,
    /// The command comes from an earlier boot of its node.
    Fenced,
}

/// The last applied sequence number of each edge. A node has counters only for its current boot.
#[derive(Default)]
pub struct Origins {
    counters: Vec<OriginCounter>,
    /// The position in `counters` of the last command's origin. The next command usually has the
    /// same origin.
    last_position: usize,
    /// Whether the table lags behind `counters`.
    is_dirty: bool,
}

struct OriginCounter {
    origin: Origin,
    sequence: u64,
}

/// The boot counts of a node, the current one last.
pub fn boots(table: &Table, node: NodeId, meter: &Meter) -> Vec<BootCount> {
    let record = table.get(&[tag::BOOTS, node.0], meter).unwrap_or_default();
    record.chunks(8).filter_map(decode_u64).map(BootCount).collect()
}

impl Origins {
    /// Admits a command if it has the next sequence number of its origin. The leader's own commands
    /// have no origin and are always admitted.
    #[inline]
    pub fn admit(
        &mut self,
        table: &mut Table,
        origin: Origin,
        sequence: u64,
        meter: &Meter,
    ) -> Admission {
        if origin == Origin::default() {
            return Admission::Accepted;
        }

        if self.counters.get(self.last_position).is_none_or(|last| last.origin != origin) {
            match self.position_of(origin) {
                Some(position) => self.last_position = position,
                None => return self.admit_first(table, origin, sequence, meter),
            }
        }

        let counter = &mut self.counters[self.last_position];
        if sequence <= counter.sequence {
            return Admission::Duplicate;
        }
        if sequence > counter.sequence + 1 {
            return Admission::OutOfOrder;
        }

        counter.sequence = sequence;
        self.is_dirty = true;
        Admission::Accepted
    }

    fn admit_first(
        &mut self,
        table: &mut Table,
        origin: Origin,
        sequence: u64,
        meter: &Meter,
    ) -> Admission {
        let boots = boots(table, origin.node(), meter);
        let is_fenced =
            boots.split_last().is_some_and(|(_, earlier)| earlier.contains(&origin.boot()));
        if is_fenced {
            return Admission::Fenced;
        }
        if sequence != 1 {
            return Admission::OutOfOrder;
        }

        // Otherwise the origin is another edge of the same boot.
        if boots.last() != Some(&origin.boot()) {
            self.record_boot(table, origin, boots, meter);
        }

        self.last_position = self.counters.len();
        self.counters.push(OriginCounter { origin, sequence });
        self.is_dirty = true;
        Admission::Accepted
    }

    /// Records a node's new boot. Drops the counters of its earlier boots, whose commands are now
    /// rejected.
    fn record_boot(
        &mut self,
        table: &mut Table,
        origin: Origin,
        mut boots: Vec<BootCount>,
        meter: &Meter,
    ) {
        let node = origin.node();
        boots.push(origin.boot());
        boots.drain(..boots.len().saturating_sub(BOOTS_MAX));
        let record: Vec<u8> = boots.iter().flat_map(|boot| boot.0.to_le_bytes()).collect();
        table.put(&[tag::BOOTS, node.0], &record, meter);

        for counter in self.counters.extract_if(.., |counter| counter.origin.node() == node) {
            table.remove(&tagged_key(tag::ORIGIN, counter.origin.0), meter);
        }
    }

    #[inline]
    fn position_of(&self, origin: Origin) -> Option<usize> {
        self.counters.iter().position(|counter| counter.origin == origin)
    }

    pub fn applied_sequence(&self, origin: Origin) -> u64 {
        self.position_of(origin).map_or(0, |position| self.counters[position].sequence)
    }

    /// Copies the counters into the table.
    pub fn flush(&mut self, table: &mut Table, meter: &Meter) {
        if std::mem::take(&mut self.is_dirty) {
            for OriginCounter { origin, sequence } in &self.counters {
                table.put(&tagged_key(tag::ORIGIN, origin.0), &sequence.to_le_bytes(), meter);
            }
        }
    }

    /// Adds a counter that the table already has.
    pub fn load(&mut self, origin: Origin, sequence: u64) {
        self.counters.push(OriginCounter { origin, sequence });
    }
}
