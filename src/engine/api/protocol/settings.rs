//! The settings of all protocols, before and after their validation.

use std::any::Any;

use quorate_base::keys::ConfigError;

use super::erased::{AnyArgs, AnyConfig, ArgsOf, ConfigOf, IS_LISTED};
use super::interface::Protocol;
use crate::door::{ListenAddresses, NodeSettings};
use crate::realms::Realms;
use crate::register;

/// The flags and configuration keys of each protocol of a list. The default has no protocols.
#[derive(Clone, Debug, Default)]
pub struct ProtocolArgs(pub(super) Vec<Box<dyn AnyArgs>>);

impl ProtocolArgs {
    /// # Panics
    ///
    /// If the protocol is not in the list.
    pub fn get<P: Protocol>(&self) -> &P::Args {
        let mut all = self.0.iter().map(|args| &**args as &dyn Any);
        &all.find_map(|args| args.downcast_ref::<ArgsOf<P>>()).expect(IS_LISTED).0
    }

    /// Like `get`.
    pub fn get_mut<P: Protocol>(&mut self) -> &mut P::Args {
        let mut all = self.0.iter_mut().map(|args| &mut **args as &mut dyn Any);
        &mut all.find_map(|args| args.downcast_mut::<ArgsOf<P>>()).expect(IS_LISTED).0
    }

    /// The arguments of each door, for `NodeSettings`.
    pub fn per_door(&self) -> Vec<&dyn Any> {
        self.0.iter().map(|args| args.inner()).collect()
    }

    /// Fills each key that is not set in `self` with its value from `file`. Both must have the same
    /// protocols, unless one of them has none.
    #[must_use]
    pub fn or(self, file: ProtocolArgs) -> ProtocolArgs {
        if self.0.is_empty() {
            return file;
        }
        if file.0.is_empty() {
            return self;
        }

        assert_eq!(self.0.len(), file.0.len(), "the arguments have different protocols");
        ProtocolArgs(self.0.into_iter().zip(file.0).map(|(args, file)| args.or(file)).collect())
    }

    /// Returns the addresses of all listeners, and the configuration of each protocol.
    pub fn validate(
        &self,
        node: &NodeSettings<'_>,
    ) -> Result<(ListenAddresses, ProtocolConfigs), ConfigError> {
        let mut all_addresses = Vec::new();
        let mut configs = Vec::new();
        for args in &self.0 {
            let (addresses, config) = args.validate(node)?;
            all_addresses.extend(addresses);
            configs.push(config);
        }
        Ok((all_addresses, ProtocolConfigs(configs)))
    }
}

/// The validated configuration of each protocol of a list.
#[derive(Clone, Debug)]
pub struct ProtocolConfigs(pub(super) Vec<Box<dyn AnyConfig>>);

impl ProtocolConfigs {
    /// # Panics
    ///
    /// If the protocol is not in the list.
    pub fn get<P: Protocol>(&self) -> &P::Config {
        let mut all = self.0.iter().map(|config| &**config as &dyn Any);
        &all.find_map(|config| config.downcast_ref::<ConfigOf<P>>()).expect(IS_LISTED).0
    }

    /// Like `get`.
    pub fn get_mut<P: Protocol>(&mut self) -> &mut P::Config {
        let mut all = self.0.iter_mut().map(|config| &mut **config as &mut dyn Any);
        &mut all.find_map(|config| config.downcast_mut::<ConfigOf<P>>()).expect(IS_LISTED).0
    }

    /// The realms with this node's settings. The list includes the realms of protocols without an
    /// open listener, because a command of an unknown realm halts a node.
    pub fn realms(&self) -> Realms {
        let specs = self.0.iter().flat_map(|config| config.realms());
        Realms::new(specs.chain([register::spec()]))
    }

    /// Passes the node's admin token to the protocols that have operator-only endpoints.
    pub fn accept_admin_token(&self, token: &str) {
        for config in &self.0 {
            config.accept_admin_token(token);
        }
    }
}
