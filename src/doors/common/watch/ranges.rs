//! An interval tree of watched key ranges. It finds all ranges that contain a key in O(log n + matches).
//!
//! It is an AVL tree ordered by range start, so no choice of keys can make it deep. Each node records the range with the greatest
//! end in its subtree, so a search can skip subtrees that end before the key. The nodes live in one vector and nothing is hashed,
//! so the order of visits is deterministic.

/// Identifies a range until it is removed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Handle(u32);

/// A set of ranges, each with a value.
#[derive(Debug)]
pub struct Ranges<T> {
    nodes: Vec<Node<T>>,
    free: Vec<u32>,
    root: u32,
    len: usize,
}

#[derive(Debug)]
struct Node<T> {
    start: Box<[u8]>,
    /// The exclusive end, or `None` if unbounded.
    end: Option<Box<[u8]>>,
    /// `None` if the node is free.
    value: Option<T>,
    height: u8,
    left: u32,
    right: u32,
    /// The node of this subtree that ends last.
    last: u32,
}

const NONE: u32 = u32::MAX;

impl<T> Default for Ranges<T> {
    fn default() -> Ranges<T> {
        Ranges { nodes: Vec::new(), free: Vec::new(), root: NONE, len: 0 }
    }
}

impl<T> Ranges<T> {
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Adds `start..end`, or `start..` if `end` is `None`. Duplicate ranges are allowed.
    pub fn insert(&mut self, start: &[u8], end: Option<&[u8]>, value: T) -> Handle {
        let node = Node {
            start: start.into(),
            end: end.map(Into::into),
            value: Some(value),
            height: 1,
            left: NONE,
            right: NONE,
            last: NONE,
        };
        let at = match self.free.pop() {
            Some(at) => {
                self.nodes[at as usize] = node;
                at
            }
            None => {
                self.nodes.push(node);
                self.nodes.len() as u32 - 1
            }
        };
        self.mend(at);
        self.root = self.with(self.root, at);
        self.len += 1;
        Handle(at)
    }

    /// Removes a range and returns its value, if it exists.
    pub fn remove(&mut self, handle: Handle) -> Option<T> {
        let value = self.nodes.get_mut(handle.0 as usize)?.value.take()?;
        self.root = self.without(self.root, handle.0);
        let node = &mut self.nodes[handle.0 as usize];
        (node.start, node.end) = (Box::default(), None);
        self.free.push(handle.0);
        self.len -= 1;
        Some(value)
    }

    pub fn at(&self, handle: Handle) -> Option<&T> {
        self.nodes.get(handle.0 as usize)?.value.as_ref()
    }

    pub fn at_mut(&mut self, handle: Handle) -> Option<&mut T> {
        self.nodes.get_mut(handle.0 as usize)?.value.as_mut()
    }

    /// The start and end of a range.
    pub fn range(&self, handle: Handle) -> Option<(&[u8], Option<&[u8]>)> {
        let node = self.nodes.get(handle.0 as usize).filter(|node| node.value.is_some())?;
        Some((&node.start, node.end.as_deref()))
    }

    /// Every range's value, in an order that is the same in every run.
    pub fn all(&self) -> impl Iterator<Item = (Handle, &T)> {
        let nodes = self.nodes.iter().enumerate();
        nodes.filter_map(|(at, node)| Some((Handle(at as u32), node.value.as_ref()?)))
    }

    /// Calls `found` for every range that holds `key`, in the order of their beginnings.
    pub fn find(&self, key: &[u8], mut found: impl FnMut(Handle, &T)) {
        self.find_under(self.root, key, &mut found);
    }

    fn find_under(&self, at: u32, key: &[u8], found: &mut impl FnMut(Handle, &T)) {
        if at == NONE {
            return;
        }
        let node = &self.nodes[at as usize];
        if !reaches(&self.nodes[node.last as usize].end, key) {
            return;
        }
        self.find_under(node.left, key, found);
        if *node.start <= *key {
            if reaches(&node.end, key) {
                found(Handle(at), node.value.as_ref().expect("a node of the tree has its value"));
            }
            self.find_under(node.right, key, found);
        }
    }

    /// Whether `a` sorts before `b`.
    fn before(&self, a: u32, b: u32) -> bool {
        (&self.nodes[a as usize].start, a) < (&self.nodes[b as usize].start, b)
    }

    /// Recomputes `last` and `height` for the node `at`.
    fn mend(&mut self, at: u32) {
        let node = &self.nodes[at as usize];
        let mut last = at;
        for child in [node.left, node.right] {
            if child != NONE {
                let candidate = self.nodes[child as usize].last;
                if ends_later(&self.nodes[candidate as usize].end, &self.nodes[last as usize].end) {
                    last = candidate;
                }
            }
        }
        self.nodes[at as usize].height = 1 + self.height(node.left).max(self.height(node.right));
        self.nodes[at as usize].last = last;
    }

    fn height(&self, at: u32) -> u8 {
        self.nodes.get(at as usize).map_or(0, |node| node.height)
    }

    /// The height of the left subtree minus that of the right one.
    fn skew(&self, at: u32) -> i16 {
        let node = &self.nodes[at as usize];
        i16::from(self.height(node.left)) - i16::from(self.height(node.right))
    }

    fn child(&mut self, at: u32, is_left: bool) -> &mut u32 {
        let node = &mut self.nodes[at as usize];
        if is_left { &mut node.left } else { &mut node.right }
    }

    /// Moves a child into its parent's place, and returns it.
    fn rotate(&mut self, at: u32, is_left: bool) -> u32 {
        let child = *self.child(at, is_left);
        *self.child(at, is_left) = std::mem::replace(self.child(child, !is_left), at);
        self.mend(at);
        self.mend(child);
        child
    }

    /// Rebalances a subtree after one of its sides has changed, and returns its new root.
    fn balance(&mut self, at: u32) -> u32 {
        let skew = self.skew(at);
        if skew.abs() < 2 {
            self.mend(at);
            return at;
        }
        let is_left = skew > 0;
        let child = *self.child(at, is_left);
        if self.skew(child) * skew < 0 {
            *self.child(at, is_left) = self.rotate(child, !is_left);
        }
        self.rotate(at, is_left)
    }

    fn with(&mut self, at: u32, new: u32) -> u32 {
        if at == NONE {
            return new;
        }
        let is_left = self.before(new, at);
        let child = *self.child(at, is_left);
        *self.child(at, is_left) = self.with(child, new);
        self.balance(at)
    }

    fn without(&mut self, at: u32, gone: u32) -> u32 {
        assert_ne!(at, NONE, "a range with a value stands in the tree");
        let (left, right) = (self.nodes[at as usize].left, self.nodes[at as usize].right);
        if at == gone {
            if right == NONE {
                return left;
            }
            let mut successor = right;
            while self.nodes[successor as usize].left != NONE {
                successor = self.nodes[successor as usize].left;
            }
            self.nodes[successor as usize].right = self.without(right, successor);
            self.nodes[successor as usize].left = left;
            return self.balance(successor);
        }
        if self.before(gone, at) {
            self.nodes[at as usize].left = self.without(left, gone);
        } else {
            self.nodes[at as usize].right = self.without(right, gone);
        }
        self.balance(at)
    }
}

/// Whether a range with this end may hold `key`.
fn reaches(end: &Option<Box<[u8]>>, key: &[u8]) -> bool {
    end.as_ref().is_none_or(|end| **end > *key)
}

fn ends_later(a: &Option<Box<[u8]>>, b: &Option<Box<[u8]>>) -> bool {
    match (a, b) {
        (_, None) => false,
        (None, Some(_)) => true,
        (Some(a), Some(b)) => a > b,
    }
}

#[cfg(test)]
mod tests {
    use quorate_base::Rng;

    use super::*;

    #[test]
    fn lookups_agree_with_a_linear_search() {
        for seed in 0..40 {
            let mut rng = Rng::new(seed);
            let mut ranges = Ranges::default();
            let mut list = Vec::<(Handle, Vec<u8>, Option<Vec<u8>>, u64)>::new();
            for step in 0..300 {
                if list.is_empty() || rng.chance(0.6) {
                    let start = key(&mut rng);
                    let end = rng.chance(0.8).then(|| key(&mut rng)); // Some are empty.
                    let handle = ranges.insert(&start, end.as_deref(), step);
                    list.push((handle, start, end, step));
                } else {
                    let (handle, _, _, value) = list.swap_remove(rng.below(list.len() as u64) as usize);
                    assert_eq!(ranges.remove(handle), Some(value));
                    assert_eq!(ranges.remove(handle), None);
                }
                assert_eq!(ranges.len(), list.len());
                let probe = key(&mut rng);
                let mut found = Vec::new();
                ranges.find(&probe, |handle, value| found.push((handle, *value)));
                found.sort();
                let mut wanted: Vec<_> = list
                    .iter()
                    .filter(|(_, start, end, _)| {
                        *start <= probe && end.as_ref().is_none_or(|end| probe < *end)
                    })
                    .map(|(handle, _, _, value)| (*handle, *value))
                    .collect();
                wanted.sort();
                assert_eq!(found, wanted, "seed {seed} step {step} key {probe:?}");
            }
        }
    }

    fn key(rng: &mut Rng) -> Vec<u8> {
        (0..rng.below(4)).map(|_| rng.below(3) as u8).collect()
    }

    #[test]
    fn no_order_of_keys_makes_the_tree_deep() {
        fn depth(ranges: &Ranges<()>, at: u32) -> u32 {
            ranges
                .nodes
                .get(at as usize)
                .map_or(0, |node| 1 + depth(ranges, node.left).max(depth(ranges, node.right)))
        }
        // An earlier version drew priorities from this generator, so these keys formed a chain.
        let (mut rng, mut ranges) = (Rng::new(0), Ranges::default());
        let keys = (0..1000).map(|_| rng.next_u64()).chain(0..1000);
        let all: Vec<Handle> = keys.map(|key| ranges.insert(&key.to_be_bytes(), None, ())).collect();
        assert!(depth(&ranges, ranges.root) <= 15);
        all.chunks(100).flat_map(|some| &some[1..]).for_each(|handle| ranges.remove(*handle).unwrap());
        assert!(depth(&ranges, ranges.root) <= 6);
    }
}
