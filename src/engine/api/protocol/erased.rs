//! Erases the types of a protocol's arguments, configuration and node-wide state. Each of these
//! creates the next.

use std::any::Any;
use std::fmt::{self, Debug};
use std::sync::Arc;

use clap::{ArgMatches, Args, Command, FromArgMatches};
use quorate_base::keys::{ConfigError, Keys, config_error};
use quorate_base::{Nanos, Origin, Permission};
use quorate_observe::MetricsWriter;

use super::interface::Protocol;
use crate::browse::RealmBrowser;
use crate::door::{
    AnyDoor, Door, Host, ListenAddresses, ListenerSpec, NodeMetrics, NodeSettings, NodeState, Page,
    Worker,
};
use crate::realms::RealmSpec;

pub const IS_LISTED: &str = "the protocol is in the list";

/// The constants and the associated functions of a protocol.
#[derive(Clone, Copy)]
pub struct Descriptor {
    pub name: &'static str,
    pub door_id: u32,
    pub listeners: &'static [ListenerSpec],
    pub page_prefix: Option<&'static str>,
    pub browser: fn() -> Option<Box<dyn RealmBrowser>>,
    pub augment_args: fn(Command) -> Command,
    pub args_from_matches: fn(&ArgMatches) -> Result<Box<dyn AnyArgs>, clap::Error>,
    pub args_from_toml: fn(&str) -> Result<Box<dyn AnyArgs>, ConfigError>,
    pub default_args: fn() -> Box<dyn AnyArgs>,
    pub default_config: fn() -> Box<dyn AnyConfig>,
}

impl Descriptor {
    pub fn of<P: Protocol>() -> Descriptor {
        Descriptor {
            name: P::NAME,
            door_id: P::Door::ID,
            listeners: P::Door::LISTENERS,
            page_prefix: P::PAGE_PREFIX,
            browser: P::browser,
            augment_args: P::Args::augment_args,
            args_from_matches: |matches| {
                Ok(Box::new(ArgsOf::<P>(P::Args::from_arg_matches(matches)?)))
            },
            args_from_toml: |text| match toml::from_str(text) {
                Ok(args) => Ok(Box::new(ArgsOf::<P>(args))),
                Err(error) => Err(config_error("file", error.to_string())),
            },
            default_args: || Box::new(ArgsOf::<P>(P::Args::default())),
            default_config: || Box::new(ConfigOf::<P>(P::Config::default())),
        }
    }
}

pub struct ArgsOf<P: Protocol>(pub P::Args);

pub trait AnyArgs: Any + Debug + Send + Sync {
    fn clone_box(&self) -> Box<dyn AnyArgs>;
    /// The protocol's own `Args`.
    fn inner(&self) -> &dyn Any;
    /// `file` must belong to the same protocol.
    fn or(self: Box<Self>, file: Box<dyn AnyArgs>) -> Box<dyn AnyArgs>;
    fn validate(
        &self,
        node: &NodeSettings<'_>,
    ) -> Result<(ListenAddresses, Box<dyn AnyConfig>), ConfigError>;
}

impl<P: Protocol> AnyArgs for ArgsOf<P> {
    fn clone_box(&self) -> Box<dyn AnyArgs> {
        Box::new(ArgsOf::<P>(self.0.clone()))
    }

    fn inner(&self) -> &dyn Any {
        &self.0
    }

    fn or(self: Box<Self>, file: Box<dyn AnyArgs>) -> Box<dyn AnyArgs> {
        let file = (file as Box<dyn Any>).downcast::<Self>().expect("both lists are equal");
        Box::new(ArgsOf::<P>(self.0.or(file.0)))
    }

    fn validate(
        &self,
        node: &NodeSettings<'_>,
    ) -> Result<(ListenAddresses, Box<dyn AnyConfig>), ConfigError> {
        let (addresses, config) = P::validate(&self.0, node)?;
        Ok((addresses, Box::new(ConfigOf::<P>(config))))
    }
}

impl<P: Protocol> Debug for ArgsOf<P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl Clone for Box<dyn AnyArgs> {
    fn clone(&self) -> Self {
        self.clone_box()
    }
}

pub struct ConfigOf<P: Protocol>(pub P::Config);

pub trait AnyConfig: Any + Debug + Send + Sync {
    fn clone_box(&self) -> Box<dyn AnyConfig>;
    fn descriptor(&self) -> Descriptor;
    fn realms(&self) -> Vec<RealmSpec>;
    fn accept_admin_token(&self, token: &str);
    fn open(&self, host: &Host) -> Result<Box<dyn AnyServer>, ConfigError>;
}

impl<P: Protocol> AnyConfig for ConfigOf<P> {
    fn clone_box(&self) -> Box<dyn AnyConfig> {
        Box::new(ConfigOf::<P>(self.0.clone()))
    }

    fn descriptor(&self) -> Descriptor {
        Descriptor::of::<P>()
    }

    fn realms(&self) -> Vec<RealmSpec> {
        P::realms(&self.0)
    }

    fn accept_admin_token(&self, token: &str) {
        P::accept_admin_token(&self.0, token);
    }

    fn open(&self, host: &Host) -> Result<Box<dyn AnyServer>, ConfigError> {
        Ok(Box::new(P::open(&self.0, host)?))
    }
}

impl<P: Protocol> Debug for ConfigOf<P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl Clone for Box<dyn AnyConfig> {
    fn clone(&self) -> Self {
        self.clone_box()
    }
}

/// The methods of [`Protocol`] that take `self`.
pub trait AnyServer: Any + Send + Sync {
    fn new_door(&self, origin: Origin) -> AnyDoor;
    fn observe(&self, state: &NodeState<'_>);
    fn set_node_metrics(&self, metrics: &Arc<NodeMetrics>);
    fn write_metrics(&self, now: Nanos, writer: &mut MetricsWriter);
    fn problems(&self) -> Vec<(String, String)>;
    fn page_permission(&self, name: &str) -> (&'static str, Permission);
    fn request_page_data(&self, name: &str) -> Option<u64>;
    fn is_page_ready(&self, request_id: u64) -> bool;
    fn render_page(&self, name: &str, now: Nanos) -> Page;
    fn workers(&self) -> Vec<Worker>;
}

impl<P: Protocol> AnyServer for P {
    fn new_door(&self, origin: Origin) -> AnyDoor {
        Protocol::new_door(self, origin)
    }

    fn observe(&self, state: &NodeState<'_>) {
        Protocol::observe(self, state);
    }

    fn set_node_metrics(&self, metrics: &Arc<NodeMetrics>) {
        Protocol::set_node_metrics(self, metrics);
    }

    fn write_metrics(&self, now: Nanos, writer: &mut MetricsWriter) {
        Protocol::write_metrics(self, now, writer);
    }

    fn problems(&self) -> Vec<(String, String)> {
        Protocol::problems(self)
    }

    fn page_permission(&self, name: &str) -> (&'static str, Permission) {
        Protocol::page_permission(self, name)
    }

    fn request_page_data(&self, name: &str) -> Option<u64> {
        Protocol::request_page_data(self, name)
    }

    fn is_page_ready(&self, request_id: u64) -> bool {
        Protocol::is_page_ready(self, request_id)
    }

    fn render_page(&self, name: &str, now: Nanos) -> Page {
        Protocol::render_page(self, name, now)
    }

    fn workers(&self) -> Vec<Worker> {
        Protocol::workers(self)
    }
}
