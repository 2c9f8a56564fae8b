//! Counts the live bytes of each extent of a checkpoint.

use super::Location;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct UsedExtent {
    pub number: u64,
    pub live_bytes: u64,
}

/// The extents of a checkpoint, sorted by number. Each leaf, history block and index chunk of the
/// checkpoint counts once, in the extents that it overlaps.
#[derive(Default)]
pub(super) struct ExtentUsage {
    extent_bytes: u64,
    extents: Vec<UsedExtent>,
    /// A cache of positions in `extents`, indexed by the low bits of the extent number. It avoids a
    /// binary search when startup looks up the extent of every leaf.
    position_hints: Vec<u32>,
}

impl ExtentUsage {
    /// Lists the extents with these ascending `numbers`, without any live bytes.
    pub fn new(extent_bytes: u64, numbers: impl Iterator<Item = u64>) -> ExtentUsage {
        let extents = numbers.map(|number| UsedExtent { number, live_bytes: 0 });
        ExtentUsage::with_extents(extent_bytes, extents.collect())
    }

    /// Returns a copy for the next checkpoint, with a cache that suits the number of extents.
    pub fn fork(&self) -> ExtentUsage {
        ExtentUsage::with_extents(self.extent_bytes, self.extents.clone())
    }

    fn with_extents(extent_bytes: u64, extents: Vec<UsedExtent>) -> ExtentUsage {
        let position_hints = vec![0; (4 * extents.len()).next_power_of_two()];
        ExtentUsage { extent_bytes, extents, position_hints }
    }

    /// The size of one extent.
    #[inline]
    pub fn extent_bytes(&self) -> u64 {
        self.extent_bytes
    }

    pub fn extent_count(&self) -> usize {
        self.extents.len()
    }

    pub fn numbers(&self) -> impl Iterator<Item = u64> {
        self.extents.iter().map(|extent| extent.number)
    }

    pub fn contains(&self, number: u64) -> bool {
        self.extents.binary_search_by_key(&number, |extent| extent.number).is_ok()
    }

    pub fn live_bytes(&self) -> u64 {
        self.extents.iter().map(|extent| extent.live_bytes).sum()
    }

    pub fn has_unused_extent(&self) -> bool {
        self.extents.iter().any(|extent| extent.live_bytes == 0)
    }

    pub fn emptiest_first(&self) -> Vec<UsedExtent> {
        let mut extents = self.extents.clone();
        extents.sort_unstable_by_key(|extent| (extent.live_bytes, extent.number));
        extents
    }

    /// Lists a new extent, whose number must be greater than all others.
    pub fn push_extent(&mut self, number: u64) {
        self.extents.push(UsedExtent { number, live_bytes: 0 });
    }

    /// Counts bytes that were appended to the newest extent.
    #[inline]
    pub fn add_to_newest(&mut self, bytes: u64) {
        self.extents.last_mut().expect("an extent is being filled").live_bytes += bytes;
    }

    /// Drops the extents that have no live bytes.
    pub fn drop_unused(&mut self) {
        let overfull_extent =
            self.extents.iter().find(|extent| extent.live_bytes > self.extent_bytes);
        assert_eq!(overfull_extent, None, "an extent has more live bytes than it can hold");

        self.extents.retain(|extent| extent.live_bytes > 0);
    }

    /// Counts `location` as live. Returns the position of its first extent, or `None` if any of its
    /// extents is not listed.
    #[inline]
    pub fn add(&mut self, location: Location) -> Option<usize> {
        self.update(location, |live_bytes, bytes| *live_bytes += bytes)
    }

    pub fn remove(&mut self, location: Location) {
        let release = |live_bytes: &mut u64, bytes| {
            assert!(bytes <= *live_bytes, "a leaf is released twice: {location:?}");
            *live_bytes -= bytes;
        };
        self.update(location, release).expect("an extent is listed while it is in use");
    }

    /// Calls `update` for each extent of `location`, with its live bytes and the size of the
    /// overlap.
    #[inline]
    fn update(&mut self, location: Location, update: impl Fn(&mut u64, u64)) -> Option<usize> {
        let numbers = location.extents(self.extent_bytes);
        let first_position = self.position(numbers.start)?;

        for (position, number) in (first_position..).zip(numbers) {
            let extent = self.extents.get_mut(position).filter(|extent| extent.number == number)?;
            let start = location.offset.max(number * self.extent_bytes);
            let end = location.end().min((number + 1) * self.extent_bytes);
            update(&mut extent.live_bytes, end - start);
        }
        Some(first_position)
    }

    #[inline]
    fn position(&mut self, number: u64) -> Option<usize> {
        let slot = number as usize & (self.position_hints.len() - 1);
        let hint = &mut self.position_hints[slot];

        if self.extents.get(*hint as usize).is_none_or(|extent| extent.number != number) {
            let search = self.extents.binary_search_by_key(&number, |extent| extent.number);
            *hint = search.ok()? as u32;
        }
        Some(*hint as usize)
    }
}
