//! The list of a program's protocols.

use std::fmt;
use std::sync::Arc;

use clap::builder::Resettable;
use clap::{ArgMatches, Command};
use quorate_base::keys::ConfigError;
use quorate_base::ports::Listener;

use super::erased::Descriptor;
use super::interface::Protocol;
use super::settings::{ProtocolArgs, ProtocolConfigs};
use crate::browse::Browser;
use crate::door::ListenerSpec;
use crate::realms::Realms;

/// The protocols of a program, in the order in which they were added. Their names and door ids are
/// unique. Clones share the list.
#[derive(Clone, Default)]
pub struct Protocols {
    descriptors: Arc<Vec<Descriptor>>,
}

impl Protocols {
    pub fn new() -> Protocols {
        Protocols::default()
    }

    /// Appends a protocol.
    ///
    /// # Panics
    ///
    /// If its name or the id of its door is taken.
    #[must_use]
    pub fn with<P: Protocol>(mut self) -> Protocols {
        let new = Descriptor::of::<P>();
        let collides = |old: &Descriptor| old.door_id == new.door_id || old.name == new.name;
        assert!(!self.descriptors.iter().any(collides), "`{}` has a taken name or id", new.name);

        Arc::make_mut(&mut self.descriptors).push(new);
        self
    }

    pub fn names(&self) -> Vec<&'static str> {
        self.descriptors.iter().map(|protocol| protocol.name).collect()
    }

    /// The position in `names` of the door with this id, or the number of protocols if there is no
    /// such door.
    pub fn door_index(&self, door_id: u32) -> usize {
        let position = self.descriptors.iter().position(|protocol| protocol.door_id == door_id);
        position.unwrap_or(self.descriptors.len())
    }

    /// Every listener that a door can have.
    pub fn listeners(&self) -> impl Iterator<Item = (Listener, &'static ListenerSpec)> + use<> {
        let mut listeners = Vec::new();
        for protocol in self.descriptors.iter() {
            for (index, spec) in (0..).zip(protocol.listeners) {
                listeners.push((Listener { door: protocol.door_id, index }, spec));
            }
        }
        listeners.into_iter()
    }

    /// The description of a door's listener. `None` for the peer listener.
    pub fn listener(&self, listener: Listener) -> Option<&'static ListenerSpec> {
        let protocol = self.descriptors.get(self.door_index(listener.door))?;
        protocol.listeners.get(listener.index as usize)
    }

    /// The realms with their default settings, for tools that work without a running node.
    pub fn realms(&self) -> Realms {
        self.default_configs().realms()
    }

    /// Creates a browser for the state of these protocols.
    pub fn browser(&self) -> Browser {
        Browser::new(self.descriptors.iter().filter_map(|protocol| (protocol.browser)()))
    }

    /// Adds the flags of all protocols to a command.
    pub fn augment_args(&self, mut command: Command) -> Command {
        // clap replaces the command's description with the comment of each struct of flags.
        let about = Resettable::from(command.get_about().cloned());
        let long_about = Resettable::from(command.get_long_about().cloned());

        for protocol in self.descriptors.iter() {
            command = (protocol.augment_args)(command);
        }
        command.about(about).long_about(long_about)
    }

    /// Reads the flags that `augment_args` has added.
    pub fn args_from_matches(&self, matches: &ArgMatches) -> Result<ProtocolArgs, clap::Error> {
        let args = self.descriptors.iter().map(|protocol| (protocol.args_from_matches)(matches));
        Ok(ProtocolArgs(args.collect::<Result<_, _>>()?))
    }

    /// Parses a configuration file. Each protocol reads its own keys.
    pub fn args_from_toml(&self, text: &str) -> Result<ProtocolArgs, ConfigError> {
        let args = self.descriptors.iter().map(|protocol| (protocol.args_from_toml)(text));
        Ok(ProtocolArgs(args.collect::<Result<_, _>>()?))
    }

    /// Arguments in which no key is set.
    pub fn default_args(&self) -> ProtocolArgs {
        ProtocolArgs(self.descriptors.iter().map(|protocol| (protocol.default_args)()).collect())
    }

    pub fn default_configs(&self) -> ProtocolConfigs {
        let configs = self.descriptors.iter().map(|protocol| (protocol.default_config)());
        ProtocolConfigs(configs.collect())
    }
}

impl fmt::Debug for Protocols {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.names().fmt(f)
    }
}
