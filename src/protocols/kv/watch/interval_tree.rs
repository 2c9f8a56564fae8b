//! An interval tree of watched key ranges. It finds all ranges that contain a key in O(log n +
//! matches).
//!
//! The structure is an AVL tree ordered by range start, so no choice of keys can make it deep. Each
//! node records the range with the greatest end in its subtree, so a search can skip subtrees that
//! end before the key. The nodes are stored in one vector, and the order of visits is
//! deterministic.
//!
//! Each range belongs to one *layer*. A layer has its own root, so a search visits no other layer.

use quorate_api::{Meter, Rate};

const LAYER_COUNT: usize = 4;

/// Identifies a range in an `IntervalTree`. The handle may be reused after the range is removed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Handle(u32);

/// A set of ranges, each with a value.
#[derive(Debug)]
pub struct IntervalTree<T> {
    nodes: Vec<Node<T>>,
    free_nodes: Vec<u32>,
    roots: [u32; LAYER_COUNT],
    len: usize,
}

#[derive(Debug)]
struct Node<T> {
    start: Box<[u8]>,
    /// The exclusive end, or `None` if unbounded.
    end: Option<Box<[u8]>>,
    /// The range's value, or `None` if the node is in `free_nodes`.
    value: Option<T>,
    layer: u8,
    height: u8,
    left: u32,
    right: u32,
    /// The index of the node whose range has the greatest end in this subtree.
    max_end_node: u32,
}

const NO_NODE: u32 = u32::MAX;

impl<T> Default for IntervalTree<T> {
    fn default() -> IntervalTree<T> {
        IntervalTree {
            nodes: Vec::new(),
            free_nodes: Vec::new(),
            roots: [NO_NODE; LAYER_COUNT],
            len: 0,
        }
    }
}

impl<T> IntervalTree<T> {
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Adds `start..end` to layer 0, or `start..` if `end` is `None`. Duplicate ranges are allowed.
    pub fn insert(&mut self, start: &[u8], end: Option<&[u8]>, value: T) -> Handle {
        self.insert_in(0, start, end, value)
    }

    /// Like `insert`, for a layer below `LAYER_COUNT`.
    pub(super) fn insert_in(
        &mut self,
        layer: u8,
        start: &[u8],
        end: Option<&[u8]>,
        value: T,
    ) -> Handle {
        let node = Node {
            start: start.into(),
            end: end.map(Into::into),
            value: Some(value),
            layer,
            height: 1,
            left: NO_NODE,
            right: NO_NODE,
            max_end_node: NO_NODE,
        };
        let index = match self.free_nodes.pop() {
            Some(index) => {
                self.nodes[index as usize] = node;
                index
            }
            None => {
                self.nodes.push(node);
                self.nodes.len() as u32 - 1
            }
        };
        self.update_node(index);

        let layer = usize::from(layer);
        self.roots[layer] = self.insert_node(self.roots[layer], index);
        self.len += 1;
        Handle(index)
    }

    /// Removes a range and returns its value, if it exists.
    pub fn remove(&mut self, handle: Handle) -> Option<T> {
        let value = self.nodes.get_mut(handle.0 as usize)?.value.take()?;
        let layer = usize::from(self.nodes[handle.0 as usize].layer);
        self.roots[layer] = self.remove_node(self.roots[layer], handle.0);

        let node = &mut self.nodes[handle.0 as usize];
        node.start = Box::default();
        node.end = None;
        self.free_nodes.push(handle.0);
        self.len -= 1;
        Some(value)
    }

    /// Moves a range to another layer. It keeps its handle.
    pub(super) fn move_to(&mut self, layer: u8, Handle(index): Handle, meter: &Meter) {
        let Some(node) = self.nodes.get(index as usize) else { return };
        if node.value.is_none() || node.layer == layer {
            return;
        }

        let old_layer = usize::from(node.layer);
        let new_layer = usize::from(layer);
        let depth = self.height(self.roots[old_layer]) + self.height(self.roots[new_layer]);
        meter.charge_each(Rate::ITEM, usize::from(depth));
        meter.charge_each(Rate::SCAN, usize::from(depth) * node.start.len());

        self.roots[old_layer] = self.remove_node(self.roots[old_layer], index);

        let node = &mut self.nodes[index as usize];
        node.layer = layer;
        node.left = NO_NODE;
        node.right = NO_NODE;
        self.update_node(index);
        self.roots[new_layer] = self.insert_node(self.roots[new_layer], index);
    }

    pub fn get(&self, handle: Handle) -> Option<&T> {
        self.nodes.get(handle.0 as usize)?.value.as_ref()
    }

    pub fn get_mut(&mut self, handle: Handle) -> Option<&mut T> {
        self.nodes.get_mut(handle.0 as usize)?.value.as_mut()
    }

    /// The start and end of a range.
    pub fn range(&self, handle: Handle) -> Option<(&[u8], Option<&[u8]>)> {
        let node = self.nodes.get(handle.0 as usize).filter(|node| node.value.is_some())?;
        Some((&node.start, node.end.as_deref()))
    }

    /// The handles from `first` on that are or have been in use.
    pub fn handles_from(&self, first: Handle) -> impl Iterator<Item = Handle> + use<T> {
        (first.0..self.nodes.len() as u32).map(Handle)
    }

    /// All ranges with their values, in no particular order.
    pub fn iter(&self) -> impl Iterator<Item = (Handle, &T)> {
        self.handles_from(Handle(0)).filter_map(|handle| Some((handle, self.get(handle)?)))
    }

    /// Calls `visitor` for every range of layer 0 that contains `key`, ordered by range start.
    pub fn find(&self, key: &[u8], meter: &Meter, visitor: impl FnMut(Handle, &T)) {
        self.find_in(0, key, meter, visitor);
    }

    /// Like `find`, for a layer below `LAYER_COUNT`.
    pub(super) fn find_in(
        &self,
        layer: u8,
        key: &[u8],
        meter: &Meter,
        mut visitor: impl FnMut(Handle, &T),
    ) {
        let node_count = self.find_in_subtree(self.roots[usize::from(layer)], key, &mut visitor);
        meter.charge_each(Rate::ITEM, node_count);
        meter.charge_each(Rate::SCAN, node_count * key.len());
    }

    /// Returns the number of nodes that it has visited.
    fn find_in_subtree(
        &self,
        index: u32,
        key: &[u8],
        visitor: &mut impl FnMut(Handle, &T),
    ) -> usize {
        if index == NO_NODE {
            return 0;
        }
        let node = &self.nodes[index as usize];
        if !ends_after(&self.nodes[node.max_end_node as usize].end, key) {
            return 1;
        }

        let node_count = 1 + self.find_in_subtree(node.left, key, visitor);
        if *node.start > *key {
            return node_count;
        }

        if ends_after(&node.end, key) {
            visitor(Handle(index), node.value.as_ref().expect("a node of the tree has its value"));
        }
        node_count + self.find_in_subtree(node.right, key, visitor)
    }

    /// Whether node `a` sorts before node `b`. Ranges with equal starts are ordered by node index.
    fn is_before(&self, a: u32, b: u32) -> bool {
        (&self.nodes[a as usize].start, a) < (&self.nodes[b as usize].start, b)
    }

    /// Recomputes a node's `max_end_node` and `height` from its children.
    fn update_node(&mut self, index: u32) {
        let node = &self.nodes[index as usize];
        let mut max_end_node = index;
        for child in [node.left, node.right] {
            if child != NO_NODE {
                let candidate = self.nodes[child as usize].max_end_node;
                if ends_later(
                    &self.nodes[candidate as usize].end,
                    &self.nodes[max_end_node as usize].end,
                ) {
                    max_end_node = candidate;
                }
            }
        }
        self.nodes[index as usize].height = 1 + self.height(node.left).max(self.height(node.right));
        self.nodes[index as usize].max_end_node = max_end_node;
    }

    fn height(&self, index: u32) -> u8 {
        self.nodes.get(index as usize).map_or(0, |node| node.height)
    }

    /// The height of the left subtree minus the height of the right subtree.
    fn balance_factor(&self, index: u32) -> i16 {
        let node = &self.nodes[index as usize];
        i16::from(self.height(node.left)) - i16::from(self.height(node.right))
    }

    fn child(&mut self, index: u32, is_left: bool) -> &mut u32 {
        let node = &mut self.nodes[index as usize];
        if is_left { &mut node.left } else { &mut node.right }
    }

    /// Rotates the left or right child of node `index` into that node's place, and returns the
    /// child's index.
    fn rotate(&mut self, index: u32, is_left: bool) -> u32 {
        let child = *self.child(index, is_left);
        *self.child(index, is_left) = std::mem::replace(self.child(child, !is_left), index);
        self.update_node(index);
        self.update_node(child);
        child
    }

    /// Rebalances a subtree after one of its sides has changed, and returns its new root.
    fn balance(&mut self, index: u32) -> u32 {
        let balance_factor = self.balance_factor(index);
        if balance_factor.abs() < 2 {
            self.update_node(index);
            return index;
        }
        let is_left = balance_factor > 0;
        let child = *self.child(index, is_left);
        if self.balance_factor(child) * balance_factor < 0 {
            *self.child(index, is_left) = self.rotate(child, !is_left);
        }
        self.rotate(index, is_left)
    }

    fn insert_node(&mut self, index: u32, new_node: u32) -> u32 {
        if index == NO_NODE {
            return new_node;
        }
        let is_left = self.is_before(new_node, index);
        let child = *self.child(index, is_left);
        *self.child(index, is_left) = self.insert_node(child, new_node);
        self.balance(index)
    }

    fn remove_node(&mut self, index: u32, target: u32) -> u32 {
        assert_ne!(index, NO_NODE, "a range with a value is in the tree");
        let left = self.nodes[index as usize].left;
        let right = self.nodes[index as usize].right;
        if index == target {
            if right == NO_NODE {
                return left;
            }
            let mut successor = right;
            while self.nodes[successor as usize].left != NO_NODE {
                successor = self.nodes[successor as usize].left;
            }
            self.nodes[successor as usize].right = self.remove_node(right, successor);
            self.nodes[successor as usize].left = left;
            return self.balance(successor);
        }
        let is_left = self.is_before(target, index);
        *self.child(index, is_left) = self.remove_node(if is_left { left } else { right }, target);
        self.balance(index)
    }
}

/// Whether a range with this exclusive end extends beyond `key`.
fn ends_after(end: &Option<Box<[u8]>>, key: &[u8]) -> bool {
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
            let mut ranges = IntervalTree::default();
            let mut model = Vec::<(Handle, Vec<u8>, Option<Vec<u8>>, u64)>::new();
            for step in 0..300 {
                if model.is_empty() || rng.chance(0.6) {
                    let start = random_key(&mut rng);
                    // Some ranges are empty.
                    let end = rng.chance(0.8).then(|| random_key(&mut rng));
                    let handle = ranges.insert(&start, end.as_deref(), step);
                    model.push((handle, start, end, step));
                } else {
                    let (handle, _, _, value) =
                        model.swap_remove(rng.below(model.len() as u64) as usize);
                    assert_eq!(ranges.remove(handle), Some(value));
                    assert_eq!(ranges.remove(handle), None);
                }
                assert_eq!(ranges.len(), model.len());
                let search_key = random_key(&mut rng);
                let mut actual = Vec::new();
                ranges.find(&search_key, &Meter::unlimited(), |handle, value| {
                    actual.push((handle, *value))
                });
                actual.sort();
                let matches = model.iter().filter(|(_, start, end, _)| {
                    *start <= search_key && end.as_ref().is_none_or(|end| search_key < *end)
                });
                let mut expected: Vec<_> =
                    matches.map(|(handle, _, _, value)| (*handle, *value)).collect();
                expected.sort();
                assert_eq!(actual, expected, "seed {seed} step {step} key {search_key:?}");
            }
        }
    }

    #[test]
    fn a_moved_range_is_found_only_in_its_new_layer() {
        let meter = Meter::unlimited();
        let mut rng = Rng::new(1);
        let mut ranges = IntervalTree::default();
        let handles: Vec<Handle> =
            (0..100).map(|_| ranges.insert(&random_key(&mut rng), None, ())).collect();
        let mut layers = [0; 100];

        for _ in 0..1_000 {
            let index = rng.below(100) as usize;
            layers[index] = rng.below(2) as u8;
            ranges.move_to(layers[index], handles[index], &meter);

            let mut found = [0; 100];
            ranges.find_in(1, b"z", &meter, |handle, _| found[handle.0 as usize] += 1);
            assert_eq!(found, layers);
        }
    }

    fn random_key(rng: &mut Rng) -> Vec<u8> {
        (0..rng.below(4)).map(|_| rng.below(3) as u8).collect()
    }

    #[test]
    fn no_order_of_keys_makes_the_tree_deep() {
        fn depth(ranges: &IntervalTree<()>, index: u32) -> u32 {
            let node = ranges.nodes.get(index as usize);
            node.map_or(0, |node| 1 + depth(ranges, node.left).max(depth(ranges, node.right)))
        }
        // Regression test: an earlier implementation was a treap that drew its priorities from this
        // random generator, so these keys degraded it to a linked list.
        let mut rng = Rng::new(0);
        let mut ranges = IntervalTree::default();
        let keys = (0..1000).map(|_| rng.next_u64()).chain(0..1000);
        let handles: Vec<Handle> =
            keys.map(|key| ranges.insert(&key.to_be_bytes(), None, ())).collect();
        assert!(depth(&ranges, ranges.roots[0]) <= 15);
        handles
            .chunks(100)
            .flat_map(|chunk| &chunk[1..])
            .for_each(|handle| ranges.remove(*handle).unwrap());
        assert!(depth(&ranges, ranges.roots[0]) <= 6);
    }
}
