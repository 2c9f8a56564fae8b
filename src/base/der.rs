//! DER, the encoding of certificates and keys: a sequence of elements.

/// Takes the first element off `input`, and returns its tag and content.
pub fn take_element<'a>(input: &mut &'a [u8]) -> Option<(u8, &'a [u8])> {
    let (&[tag, length_byte], mut tail) = input.split_first_chunk::<2>()?;
    let mut length = usize::from(length_byte);
    if length_byte >= 0x80 {
        let (digits, rest) = tail.split_at_checked(usize::from(length_byte & 0x7f)).filter(|(d, _)| d.len() <= 3)?;
        length = digits.iter().fold(0, |length, digit| length << 8 | usize::from(*digit));
        tail = rest;
    }
    let (content, rest) = tail.split_at_checked(length)?;
    *input = rest;
    Some((tag, content))
}
