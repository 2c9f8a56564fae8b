//! The encoding of membership changes. Each configuration is the only command of its batch.

use quorate_base::Membership;
use quorate_tables::{Command, Envelope, RealmId};
use quorate_wal::{Batch, BatchBuilder};

/// The kind of a configuration command, in the core realm.
pub const CONFIG_KIND: u8 = 1;

/// Encodes `config` as the body of a batch.
pub fn config_batch(config: &Membership) -> BatchBuilder {
    let mut payload = Vec::new();
    config.encode(&mut payload);
    let mut command = Vec::new();
    let envelope = Envelope { realm: RealmId::CORE, kind: CONFIG_KIND, ..Envelope::default() };
    envelope.write(&payload, &mut command);
    let mut builder = BatchBuilder::default();
    builder.push(&command, 1);
    builder
}

/// Decodes the configuration in a batch with the configuration flag. Panics if the configuration is
/// invalid, because only a leader writes such batches.
pub fn decode_config(batch: &Batch) -> Membership {
    let command =
        Command::decode_all(batch.body()).next().expect("a configuration batch holds a command");
    assert_eq!((command.envelope.realm, command.envelope.kind), (RealmId::CORE, CONFIG_KIND));
    Membership::decode(&mut &command.payload[..]).expect("the leader wrote a valid configuration")
}
