//! A bitmap of page ids, which tracks the visited pages of a file.

#[derive(Clone, Debug)]
pub struct PageSet {
    words: Vec<u64>,
}

impl PageSet {
    pub fn new(page_count: u64) -> PageSet {
        PageSet { words: vec![0; page_count.div_ceil(64) as usize] }
    }

    /// Adds a page. Returns false if the page is already in the set or is out of range.
    pub fn insert(&mut self, page: u64) -> bool {
        let Some(word) =
            usize::try_from(page / 64).ok().and_then(|index| self.words.get_mut(index))
        else {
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
    fn a_page_is_new_only_when_first_inserted() {
        let mut visited_pages = PageSet::new(130);
        for page in [0, 63, 64, 129] {
            assert!(visited_pages.insert(page));
            assert!(!visited_pages.insert(page));
        }
        assert!(visited_pages.insert(65));
        assert!(!visited_pages.insert(1 << 40));
    }
}
