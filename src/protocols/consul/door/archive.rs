//! Snapshots in Consul's format, so that Consul and quorate can restore each other's backups. A
//! snapshot is a gzipped tar archive of `meta.json`, `state.bin` and their checksums. `state.bin`
//! holds a header followed by records. Each record is a type byte followed by a MessagePack value.
//!
//! | module | purpose |
//! |---|---|
//! | `format` | record types and field access |
//! | `save` | writes the catalog as an archive, one part in each turn |
//! | `read` | parses and verifies an archive as it arrives |
//! | `acl_records` | encodes and decodes policies, roles, tokens, auth methods and binding rules |
//! | `import` | converts records into catalog operations |
//! | `restore` | tracks an upload to `PUT /v1/snapshot` |

mod acl_records;
mod format;
mod import;
mod read;
pub(crate) mod restore;
mod save;

pub use import::Importer;
pub use read::{ArchiveError, ArchiveReader};
pub use save::save;
