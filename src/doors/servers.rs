//! Generates the per-node types from the list of doors: listeners, configuration, metrics and admin
//! pages.

macro_rules! servers {
    ($($name:ident $Door:ident;)*) => {
        /// Returns every listener that a door can have, in the order of the doors in `all.rs`.
        pub fn listeners() -> impl Iterator<Item = (Listener, &'static ListenerSpec)> {
            let doors = [$((super::$name::Session::DOOR_ID, <super::$name::$Door as Door>::LISTENERS)),*];
            let listeners_of_door = |(door, specs): (u32, &'static [ListenerSpec])| {
                (0..).zip(specs).map(move |(index, spec)| (Listener { door, index }, spec))
            };
            doors.into_iter().flat_map(listeners_of_door)
        }

        /// The names of all doors, in the order of the list in `all.rs`.
        pub const NAMES: &[&str] = &[$(stringify!($name)),*];

        /// The position in `NAMES` of the door with this id, or `NAMES.len()` if there is no such
        /// door.
        pub fn door_index(door: u32) -> usize {
            [$(super::$name::Session::DOOR_ID),*].iter().position(|id| *id == door).unwrap_or(NAMES.len())
        }

        /// The flags and configuration keys of all doors.
        #[derive(Clone, Debug, Default, clap::Args)]
        #[group(skip)]
        pub struct Args {
            $(#[command(flatten)] pub $name: super::$name::Args,)*
        }

        impl Args {
            /// Parses a configuration file. Each door reads its own keys.
            pub fn from_toml(text: &str) -> Result<Args, ConfigError> {
                Ok(Args { $($name: toml::from_str(text).map_err(|error| config_error("file", error.to_string()))?,)* })
            }

            /// The arguments of each door, for `NodeSettings`.
            pub fn per_door(&self) -> Vec<&dyn std::any::Any> {
                vec![$(&self.$name),*]
            }

            pub fn or(self, file: Args) -> Args {
                Args { $($name: self.$name.or(file.$name),)* }
            }

            pub fn validate(&self, node: &NodeSettings<'_>) -> Result<(ListenAddresses, Configs), ConfigError> {
                let mut all_addresses = Vec::new();
                let configs = Configs {
                    $($name: {
                        let (addresses, config) = super::$name::Server::validate(&self.$name, node)?;
                        all_addresses.extend(addresses);
                        config
                    },)*
                };
                Ok((all_addresses, configs))
            }
        }

        /// The validated configuration of all doors.
        #[derive(Clone, Debug)]
        pub struct Configs {
            $(pub $name: <super::$name::Server as Server>::Config,)*
        }

        /// The node-wide parts of all doors. Only doors with an open listener provide admin pages
        /// and metrics.
        pub struct Servers {
            $($name: super::$name::Server,)*
            listening_doors: Vec<u32>,
            /// Lets operators browse the replicated state.
            pub browser: Browser,
        }

        impl Servers {
            pub fn open(configs: &Configs, addresses: &ListenAddresses, host: &Host) -> Result<Servers, ConfigError> {
                Ok(Servers {
                    $($name: super::$name::Server::open(&configs.$name, host)?,)*
                    listening_doors: addresses.iter().map(|(listener, _)| listener.door).collect(),
                    browser: Browser::default(),
                })
            }

            pub fn new_door(&self, origin: Origin) -> Doors {
                Doors { $($name: Some(self.$name.new_door(origin)),)* resume_door: 0 }
            }

            pub fn observe(&self, state: &NodeState<'_>) {
                $(self.$name.observe(state);)*
                self.browser.observe(state);
            }

            pub fn set_node_metrics(&self, metrics: &Arc<NodeMetrics>) {
                $(self.$name.set_node_metrics(metrics);)*
            }

            pub fn workers(&self) -> impl Iterator<Item = Worker> {
                [$(self.$name.workers()),*].into_iter().flatten()
            }

            pub fn write_metrics(&self, now: Nanos, writer: &mut MetricsWriter) {
                $(if self.listening_doors.contains(&super::$name::Session::DOOR_ID) {
                    self.$name.write_metrics(now, writer);
                })*
            }

            /// Returns the id and the path prefix of each door that has an open listener and
            /// provides admin pages.
            pub fn pages(&self) -> impl Iterator<Item = (u32, &'static str)> {
                let prefixes = [$((super::$name::Session::DOOR_ID, <super::$name::Server as Server>::PAGE_PREFIX)),*];
                let listening_doors = self.listening_doors.clone();
                let pages = prefixes.into_iter().filter_map(|(door, prefix)| Some((door, prefix?)));
                pages.filter(move |(door, _)| listening_doors.contains(door))
            }

            pub fn page_permission(&self, door: u32, name: &str) -> (&'static str, Permission) {
                match door {
                    $(super::$name::Session::DOOR_ID => self.$name.page_permission(name),)*
                    _ => ("", Permission::ReadAll),
                }
            }

            pub fn request_page_data(&self, door: u32, name: &str) -> Option<u64> {
                match door {
                    $(super::$name::Session::DOOR_ID => self.$name.request_page_data(name),)*
                    _ => None,
                }
            }

            pub fn is_page_ready(&self, door: u32, request_id: u64) -> bool {
                match door {
                    $(super::$name::Session::DOOR_ID => self.$name.is_page_ready(request_id),)*
                    _ => true,
                }
            }

            pub fn render_page(&self, door: u32, name: &str, now: Nanos) -> Page {
                match door {
                    $(super::$name::Session::DOOR_ID => self.$name.render_page(name, now),)*
                    _ => Page::default(),
                }
            }
        }
    };
}
