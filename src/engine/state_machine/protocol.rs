//! Joins the realm and the door of a state machine to a protocol.

use std::net::SocketAddr;

use quorate_api::door::{AnyDoor, Host, ListenAddresses, NodeSettings};
use quorate_api::{Protocol, Protocols, RealmId, RealmSpec};
use quorate_base::keys::ConfigError;
use quorate_base::{Origin, keys};

use crate::door::{DEFAULT_ADDRESS, LISTENER, RequestDoor};
use crate::{StateMachine, realm};

/// The lowest id that quorate does not reserve for its own realms.
const FIRST_USER_REALM: RealmId = RealmId(16);

/// Adds a state machine and its door to a program's protocols.
///
/// # Panics
///
/// If `id` is below 16, or if the list already has a state machine.
#[must_use]
pub fn register<S: StateMachine>(protocols: Protocols, id: RealmId) -> Protocols {
    assert!(
        id >= FIRST_USER_REALM,
        "the realm id {id} is reserved; give the state machine an id from {FIRST_USER_REALM} to 255"
    );
    assert!(
        !protocols.names().contains(&Server::NAME),
        "a program can have only one state machine"
    );

    let machine = Registration { id, spec: realm::spec::<S> };
    protocols.with::<Server>().with_preset::<Server>(move |config| *config = Some(machine))
}

keys! {
    /// The flags and configuration keys of a state machine's door.
    pub struct Args {
        /// Address to listen on for commands and queries. Without TLS, every client that can reach
        /// it may read and change the state [default: 127.0.0.1:7430]
        pub listen: SocketAddr,
    }
}

/// The arguments of `register`. A function stands for the type of the state machine, so that only
/// the adapter is compiled in the user's crate.
#[derive(Clone, Copy, Debug)]
struct Registration {
    id: RealmId,
    spec: fn(RealmId) -> RealmSpec,
}

struct Server {
    realm: RealmId,
}

impl Protocol for Server {
    type Args = Args;
    /// No flag sets this value. The preset of `register` fills it in.
    type Config = Option<Registration>;
    type Door = RequestDoor;

    fn validate(
        args: &Args,
        _: &NodeSettings<'_>,
    ) -> Result<(ListenAddresses, Self::Config), ConfigError> {
        Ok((vec![(LISTENER, args.listen.unwrap_or(DEFAULT_ADDRESS))], None))
    }

    fn realms(config: &Self::Config) -> Vec<RealmSpec> {
        config.iter().map(|machine| (machine.spec)(machine.id)).collect()
    }

    fn open(config: &Self::Config, _: &Host) -> Result<Server, ConfigError> {
        Ok(Server { realm: config.expect("the preset has run").id })
    }

    fn new_door(&self, _: Origin) -> AnyDoor {
        AnyDoor::new(RequestDoor::new(self.realm))
    }
}
