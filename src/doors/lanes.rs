//! Generates the per-lane types from the list of doors: `Doors`, `AnySession`, and the dispatch from the edge stage to a door.

macro_rules! lanes {
    ($($name:ident $Door:ident;)*) => {
        /// The doors of one edge lane. A door that is `None` is skipped.
        #[derive(Default)]
        pub struct Doors {
            $(pub $name: Option<super::$name::$Door>,)*
            /// The number of the door at which an interrupted `on_changes` resumes.
            pub told: u32,
        }

        /// A session of any door.
        pub enum AnySession {
            $($Door(super::$name::Session),)*
        }

        $(impl OneOf for super::$name::Session {
            fn of(any: &mut AnySession) -> Option<&mut Self> {
                if let AnySession::$Door(session) = any { Some(session) } else { None }
            }
        })*

        /// The sessions of all doors.
        pub trait Crowds: $(Crowd<super::$name::Session> +)* {}

        impl<T: $(Crowd<super::$name::Session> +)*> Crowds for T {}

        impl Doors {
            /// Opens a session. Returns `None` if this lane has no door for the listener.
            pub fn open(
                &mut self,
                cx: &mut Cx<'_>,
                at: Listener,
                from: SocketAddr,
                by: Option<&Identity>,
            ) -> Option<AnySession> {
                match at.door {
                    $(super::$name::Session::DOOR => self.$name.as_mut().map(|door| AnySession::$Door(door.open(cx, at, from, by))),)*
                    _ => None,
                }
            }

            pub fn on_datagrams(&mut self, at: Listener, all: &Datagrams, crowd: &mut impl Crowds) {
                match at.door {
                    $(super::$name::Session::DOOR => self.$name.iter_mut().for_each(|door| door.on_datagrams(at, all, crowd)),)*
                    _ => {}
                }
            }

            pub fn on_bytes(&mut self, session: &mut AnySession, cx: &mut Cx<'_>, bytes: &[u8]) -> Taken {
                match session {
                    $(AnySession::$Door(session) => its(&mut self.$name).on_bytes(session, cx, bytes),)*
                }
            }

            pub fn on_outcome(&mut self, session: &mut AnySession, cx: &mut Cx<'_>, token: u64, outcome: Outcome<'_>) {
                match session {
                    $(AnySession::$Door(session) => {
                        its(&mut self.$name).on_outcome(session, cx, token, outcome)
                    })*
                }
            }

            /// The outcome of a door's own write.
            pub fn on_own_outcome(&mut self, door: u32, token: u64, outcome: Outcome<'_>, crowd: &mut impl Crowds) {
                $(if door == super::$name::Session::DOOR && let Some(door) = &mut self.$name {
                    door.on_own_outcome(token, outcome, crowd);
                })*
            }

            /// The answer to a door's own read.
            pub fn on_own_answer(&mut self, door: u32, token: u64, answer: Answer<'_>, crowd: &mut impl Crowds) {
                $(if door == super::$name::Session::DOOR && let Some(door) = &mut self.$name {
                    door.on_own_answer(token, answer, crowd);
                })*
            }

            pub fn on_answer(&mut self, session: &mut AnySession, cx: &mut Cx<'_>, token: u64, answer: Answer<'_>) {
                match session {
                    $(AnySession::$Door(session) => its(&mut self.$name).on_answer(session, cx, token, answer),)*
                }
            }

            pub fn client(&self, session: &AnySession, conn: ConnId) -> Client {
                match session {
                    $(AnySession::$Door(session) => {
                        self.$name.as_ref().map_or_else(Client::default, |door| door.client(session, conn))
                    })*
                }
            }

            pub fn usage(&mut self, session: &mut AnySession, conn: ConnId) -> Usage {
                match session {
                    $(AnySession::$Door(session) => its(&mut self.$name).usage(session, conn),)*
                }
            }

            pub fn holds(&mut self, session: &mut AnySession, pictures: &quorate_door::Revoked) -> bool {
                match session {
                    $(AnySession::$Door(session) => its(&mut self.$name).holds(session, pictures),)*
                }
            }

            pub fn on_alarm(&mut self, session: &mut AnySession, cx: &mut Cx<'_>) {
                match session {
                    $(AnySession::$Door(session) => its(&mut self.$name).on_alarm(session, cx),)*
                }
            }

            pub fn on_serving(&mut self, session: &mut AnySession, cx: &mut Cx<'_>) {
                match session {
                    $(AnySession::$Door(session) => its(&mut self.$name).on_serving(session, cx),)*
                }
            }

            pub fn on_ended(&mut self, session: &mut AnySession, conn: ConnId) {
                match session {
                    $(AnySession::$Door(session) => its(&mut self.$name).on_ended(session, conn),)*
                }
            }

            /// Returns false if the turn's budget ran out. The caller must then call again with the same changes.
            pub fn on_changes(&mut self, at: Index, realm: RealmId, changes: &[u8], crowd: &mut impl Crowds) -> bool {
                $(
                    if super::$name::Session::DOOR >= self.told
                        && let Some(door) = self.$name.as_mut().filter(|door| door.serves(realm))
                        && !door.on_changes(at, realm, changes, crowd)
                    {
                        self.told = super::$name::Session::DOOR;
                        return false;
                    }
                )*
                self.told = 0;
                true
            }

            pub fn on_gone(&mut self, realm: RealmId, id: u64, crowd: &mut impl Crowds) {
                $(if let Some(door) = self.$name.as_mut().filter(|door| door.serves(realm)) {
                    door.on_gone(realm, id, crowd);
                })*
            }

            pub fn on_jump(&mut self, crowd: &mut impl Crowds) {
                self.told = 0;
                $(if let Some(door) = &mut self.$name {
                    door.on_jump(crowd);
                })*
            }

            /// Calls `Door::announce` on every door. Only one lane of a node does this.
            pub fn announce(&mut self, cx: &mut Cx<'_>) {
                $(if let Some(door) = &mut self.$name {
                    door.announce(cx);
                })*
            }

            pub fn deadline(&self) -> Nanos {
                let all = [$(self.$name.as_ref().map_or(Nanos::MAX, Door::deadline)),*];
                all.into_iter().min().unwrap_or(Nanos::MAX)
            }

            pub fn on_turn(&mut self, now: Nanos, crowd: &mut impl Crowds) {
                $(if let Some(door) = &mut self.$name {
                    door.on_turn(now);
                    if door.deadline() <= now {
                        door.on_deadline(now, crowd);
                    }
                })*
            }

            /// The numbers of `kv` watches and of leases kept alive, summed over all doors.
            pub fn gauges(&self) -> (usize, usize) {
                let all = [$(self.$name.as_ref().map_or((0, 0), Door::gauges)),*];
                all.into_iter().fold((0, 0), |sum, one| (sum.0 + one.0, sum.1 + one.1))
            }
        }
    };
}
