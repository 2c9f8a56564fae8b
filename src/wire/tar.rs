//! Headers of tar archives (POSIX ustar) that hold regular files.

use super::Malformed;

/// An archive consists of blocks of this size.
pub const BLOCK: usize = 512;

/// The end-of-archive marker.
pub const END: [u8; 2 * BLOCK] = [0; 2 * BLOCK];

/// The number of padding bytes after a file of this size.
pub fn padding(size: u64) -> usize {
    (BLOCK - size as usize % BLOCK) % BLOCK
}

/// Appends the header block of a file.
pub fn put_head(out: &mut Vec<u8>, name: &str, size: u64) {
    let mut head = [0; BLOCK];
    let mut put = |at: usize, text: &[u8]| head[at..at + text.len()].copy_from_slice(text);
    put(0, name.as_bytes());
    // Mode, owner and group.
    [(100, b"0000600\0"), (108, b"0000000\0"), (116, b"0000000\0")]
        .iter()
        .for_each(|(at, text)| put(*at, *text));
    match size < 1 << 33 {
        true => put(124, format!("{size:011o}\0").as_bytes()),
        false => {
            put(124, &[0x80]);
            put(128, &size.to_be_bytes());
        }
    }
    put(136, b"00000000000\0        0");
    put(257, b"ustar\x0000");
    let sum: u32 = head.iter().map(|byte| u32::from(*byte)).sum();
    head[148..156].copy_from_slice(format!("{sum:06o}\0 ").as_bytes());
    out.extend_from_slice(&head);
}

/// Reads a file's name and size from its header block. Returns `None` at the end of the archive.
pub fn read_head(head: &[u8; BLOCK]) -> Result<Option<(String, u64)>, Malformed> {
    if head.iter().all(|byte| *byte == 0) {
        return Ok(None);
    }
    let text = |field: &[u8]| {
        let end = field.iter().position(|byte| *byte == 0).unwrap_or(field.len());
        String::from_utf8_lossy(&field[..end]).trim().to_string()
    };
    let bad = || Malformed("invalid tar header".into());
    let size = match head[124] {
        0x80 => u64::from_be_bytes(head[128..136].try_into().expect("8 bytes")),
        _ => u64::from_str_radix(&text(&head[124..136]), 8).map_err(|_| bad())?,
    };
    let sum: u32 = head.iter().map(|byte| u32::from(*byte)).sum();
    let own: u32 = head[148..156].iter().map(|byte| u32::from(*byte)).sum();
    let is_it = u32::from_str_radix(&text(&head[148..156]), 8).is_ok_and(|said| said == sum - own + 8 * 32);
    if is_it { Ok(Some((text(&head[..100]), size))) } else { Err(bad()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_round_trip() {
        for size in [0, 511, 512, 1 << 40] {
            let mut out = Vec::new();
            put_head(&mut out, "state.bin", size);
            let mut head: [u8; BLOCK] = out.try_into().unwrap();
            assert_eq!(read_head(&head).unwrap(), Some(("state.bin".into(), size)));
            head[1] ^= 1;
            assert!(read_head(&head).is_err());
        }
        assert_eq!(read_head(&[0; BLOCK]).unwrap(), None);
        assert_eq!([0, 1, 512].map(padding), [0, 511, 0]);
    }
}
