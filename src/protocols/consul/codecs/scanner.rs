//! A cursor over a text, for the parsers of filters and HCL.

pub struct Scanner<'a> {
    pub text: &'a str,
    /// The byte offset in `text` of the next character to read.
    pub position: usize,
}

impl<'a> Scanner<'a> {
    pub fn rest(&self) -> &'a str {
        &self.text[self.position..]
    }

    /// Consumes `token` if the rest of the text starts with it.
    pub fn consume(&mut self, token: &str) -> bool {
        let is_match = self.rest().starts_with(token);
        self.position += if is_match { token.len() } else { 0 };
        is_match
    }

    /// Returns the line and the column of `position`. Both count from 1.
    pub fn line_and_column(&self) -> (usize, usize) {
        let prefix = &self.text[..self.position];
        (
            prefix.matches('\n').count() + 1,
            prefix.chars().rev().take_while(|c| *c != '\n').count() + 1,
        )
    }
}
