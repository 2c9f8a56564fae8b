//! Copies a snapshot from a member to the archive, without a temporary file.

use std::io::Read;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use quorate_base::PAGE;
use quorate_base::checksum::{Hasher, hash128};
use quorate_wal::message::Base;
use quorate_wal::snapshot::{self, Trailer};

use super::Shared;
use crate::objects::{self, Manifest, Position};

const PART_BYTES: usize = 4 << 20;

/// The seal and the trailer, which follow the data of a snapshot.
const FOOTER_BYTES: usize = 2 * PAGE;

/// A member reads its whole state before it sends the first byte.
const READ_TIMEOUT: Duration = Duration::from_secs(120);

/// Stores the parts of a snapshot that is at least as new as `start`, the end of segment `segment`.
/// Returns the manifest, which lacks its time. `attempt` selects the member.
pub fn upload(shared: &Shared, segment: u64, start: Position, attempt: usize) -> Result<Manifest> {
    let id = format!("{}-{:016x}", objects::format_number(segment), quorate_runtime::random());
    let mut manifest = Manifest { id, segment, run: start.run, ..Manifest::default() };

    let addresses = shared.archiver.members.addresses();
    let address = &addresses[attempt % addresses.len()];
    let result = copy(shared, address, &mut manifest).and_then(|base| {
        ensure!(base.index.0 >= start.index, "{address} lags behind the archive");
        Ok(base)
    });

    manifest.set_base(result.inspect_err(|_| discard(shared, &manifest))?);
    Ok(manifest)
}

/// Removes the parts of a snapshot that will get no manifest. The retention removes what is left.
pub fn discard(shared: &Shared, manifest: &Manifest) {
    let mut names = (0..manifest.part_count).map(|part| objects::part_name(&manifest.id, part));
    let _ = names.try_for_each(|name| shared.archive.store.delete(&name));
}

fn copy(shared: &Shared, address: &str, manifest: &mut Manifest) -> Result<Base> {
    let body = shared.archiver.members.get(address, "/snapshot", READ_TIMEOUT)?;
    let mut body = body.with_context(|| format!("{address} has no snapshot"))?;

    let mut hasher = Hasher::default();
    let mut buffer = Vec::new();
    loop {
        // The last bytes stay in the buffer, because they may be the footer.
        let result = body.by_ref().take(PART_BYTES as u64).read_to_end(&mut buffer);
        if result.with_context(|| format!("{address} stopped sending"))? == 0 {
            break;
        }
        let part = &buffer[..buffer.len().saturating_sub(FOOTER_BYTES)];

        hasher.update(part);
        store_part(shared, manifest, part)?;
        buffer.drain(..part.len());
    }

    let (trailer, base) = decode_footer(&buffer)
        .filter(|(trailer, _)| trailer.data_hash == hasher.digest())
        .with_context(|| format!("the snapshot from {address} is incomplete or damaged"))?;
    if trailer.cluster != shared.archive.cluster() {
        bail!("{address} belongs to another cluster; check --admin");
    }
    Ok(base)
}

fn store_part(shared: &Shared, manifest: &mut Manifest, part: &[u8]) -> Result<()> {
    ensure!(!shared.should_stop(), "the archiver stops");

    let name = objects::part_name(&manifest.id, manifest.part_count);
    let object = shared.archive.envelope.seal(&name, part);
    manifest.part_count += 1;
    manifest.bytes += part.len() as u64;

    ensure!(shared.archive.create(&name, &object)?, "{name} exists already");
    shared.archiver.metrics.stored_bytes.add(object.len() as u64);
    Ok(())
}

fn decode_footer(footer: &[u8]) -> Option<(Trailer, Base)> {
    let (seal_page, trailer_page) = footer.split_last_chunk::<PAGE>()?;
    let trailer = Trailer::decode(trailer_page).ok()??;

    let seal = seal_page.get(..usize::try_from(trailer.seal_length).ok()?)?;
    let base = snapshot::decode_seal(seal).filter(|_| hash128(seal) == trailer.seal_hash)?;
    Some((trailer, base))
}
