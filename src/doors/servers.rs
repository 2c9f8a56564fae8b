//! Generates the per-node types from the list of doors: listeners, configuration, metrics and admin pages.

macro_rules! servers {
    ($($name:ident $Door:ident;)*) => {
        /// Every listener that a door can have, in the order of the list.
        pub fn listeners() -> impl Iterator<Item = (Listener, &'static ListenerSpec)> {
            let doors = [$((super::$name::Session::DOOR, <super::$name::$Door as Door>::LISTENERS)),*];
            let each = |(door, all): (u32, &'static [ListenerSpec])| {
                (0..).zip(all).map(move |(nth, spec)| (Listener { door, nth }, spec))
            };
            doors.into_iter().flat_map(each)
        }

        /// The names of all doors, in the order of the list.
        pub const NAMES: &[&str] = &[$(stringify!($name)),*];

        /// The position in `NAMES` of the door with this number, or `NAMES.len()` if there is no such door.
        pub fn place(door: u32) -> usize {
            [$(super::$name::Session::DOOR),*].iter().position(|nth| *nth == door).unwrap_or(NAMES.len())
        }

        /// The flags and configuration keys of all doors.
        #[derive(Clone, Debug, Default, clap::Args)]
        #[group(skip)]
        pub struct Args {
            $(#[command(flatten)] pub $name: super::$name::Args,)*
        }

        impl Args {
            /// Each door takes its own keys from the file.
            pub fn from_toml(text: &str) -> Result<Args, BadConfig> {
                Ok(Args { $($name: toml::from_str(text).map_err(|why| bad("file", why.to_string()))?,)* })
            }

            /// The arguments of each door, for `NodeKeys`.
            pub fn each(&self) -> Vec<&dyn std::any::Any> {
                vec![$(&self.$name),*]
            }

            pub fn or(self, file: Args) -> Args {
                Args { $($name: self.$name.or(file.$name),)* }
            }

            pub fn check(&self, node: &NodeKeys<'_>) -> Result<(Places, Configs), BadConfig> {
                let mut listen = Vec::new();
                let configs = Configs {
                    $($name: {
                        let (places, config) = super::$name::Server::check(&self.$name, node)?;
                        listen.extend(places);
                        config
                    },)*
                };
                Ok((listen, configs))
            }
        }

        /// The validated configuration of all doors.
        #[derive(Clone, Debug)]
        pub struct Configs {
            $(pub $name: <super::$name::Server as Server>::Config,)*
        }

        /// The node-wide parts of all doors. Only doors that listen provide admin pages and metrics.
        pub struct Servers {
            $($name: super::$name::Server,)*
            listen: Vec<u32>,
            /// Lets operators browse the replicated state.
            pub browser: Browser,
        }

        impl Servers {
            pub fn open(configs: &Configs, places: &Places, host: &Host) -> Result<Servers, BadConfig> {
                Ok(Servers {
                    $($name: super::$name::Server::open(&configs.$name, host)?,)*
                    listen: places.iter().map(|(at, _)| at.door).collect(),
                    browser: Browser::default(),
                })
            }

            pub fn lane(&self, origin: Origin) -> Doors {
                Doors { $($name: Some(self.$name.lane(origin)),)* told: 0 }
            }

            pub fn see(&self, seen: &Seen<'_>) {
                $(self.$name.see(seen);)*
                self.browser.see(seen);
            }

            pub fn count(&self, house: &Arc<Counted>) {
                $(self.$name.count(house);)*
            }

            pub fn workers(&self) -> impl Iterator<Item = Worker> {
                [$(self.$name.worker()),*].into_iter().flatten()
            }

            pub fn numbers(&self, now: Nanos, text: &mut Text) {
                $(if self.listen.contains(&super::$name::Session::DOOR) {
                    self.$name.numbers(now, text);
                })*
            }

            /// The path prefix of each listening door's admin pages.
            pub fn pages(&self) -> impl Iterator<Item = (u32, &'static str)> {
                let all = [$((super::$name::Session::DOOR, <super::$name::Server as Server>::PAGES)),*];
                let listen = self.listen.clone();
                all.into_iter().filter_map(|(door, root)| Some((door, root?))).filter(move |(door, _)| listen.contains(door))
            }

            pub fn page(&self, door: u32, name: &str) -> (&'static str, Right) {
                match door {
                    $(super::$name::Session::DOOR => self.$name.page(name),)*
                    _ => ("", Right::ReadAll),
                }
            }

            pub fn ask(&self, door: u32, name: &str) -> Option<u64> {
                match door {
                    $(super::$name::Session::DOOR => self.$name.ask(name),)*
                    _ => None,
                }
            }

            pub fn has_answered(&self, door: u32, asked: u64) -> bool {
                match door {
                    $(super::$name::Session::DOOR => self.$name.has_answered(asked),)*
                    _ => true,
                }
            }

            pub fn show(&self, door: u32, name: &str, now: Nanos) -> Page {
                match door {
                    $(super::$name::Session::DOOR => self.$name.show(name, now),)*
                    _ => Page::default(),
                }
            }
        }
    };
}
