//! Marks the pages of a file that were seen: a bit for each.

#[derive(Clone, Debug)]
pub struct Marks {
    words: Vec<u64>,
}

impl Marks {
    pub fn new(pages: u64) -> Marks {
        Marks { words: vec![0; pages.div_ceil(64) as usize] }
    }

    /// Returns false if the page was marked before, or does not exist.
    pub fn mark(&mut self, page: u64) -> bool {
        let Some(word) = usize::try_from(page / 64).ok().and_then(|at| self.words.get_mut(at)) else {
            return false;
        };
        let bit = 1 << (page % 64);
        let is_new = *word & bit == 0;
        *word |= bit;
        is_new
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_counts_as_new_only_when_first_marked() {
        let mut marks = Marks::new(130);
        for page in [0, 63, 64, 129] {
            assert!(marks.mark(page));
            assert!(!marks.mark(page));
        }
        assert!(marks.mark(65));
        assert!(!marks.mark(1 << 40));
    }
}
