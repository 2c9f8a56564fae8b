//! Snapshots in Consul's format, so that each system can restore the other's. A snapshot is a gzipped tar archive of `meta.json`,
//! `state.bin` and their checksums. `state.bin` holds a header and then records, each a type byte and a MessagePack map.
//!
//! | module | purpose |
//! |---|---|
//! | `format` | record types and field access |
//! | `save` | writes the catalog as an archive, one part in each turn |
//! | `read` | parses and verifies an archive as it arrives |
//! | `grants` | encodes and decodes policies, roles and tokens |
//! | `import` | converts records into catalog operations |
//! | `restore` | tracks an upload to `PUT /v1/snapshot` |

mod back;
mod grants;
mod read;
mod restore;
mod save;

pub use back::Back;
pub use read::Reader;
pub use restore::Restore;
pub use save::{Saving, save};

// Consul's record types.
const REGISTRATION: u8 = 0;
const KEY: u8 = 2;
const SESSION: u8 = 3;
const TOMBSTONE: u8 = 5;
const COORDINATES: u8 = 6;
const QUERY: u8 = 7;
const AUTOPILOT: u8 = 9;
const INDEX: u8 = 16;
