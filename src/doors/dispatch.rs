//! Generates the per-edge types from the list of doors: `Doors`, `AnySession`, and the dispatch
//! from the edge stage to a door.

macro_rules! dispatch {
    ($($name:ident $Door:ident;)*) => {
        /// The doors of one edge. If a field is `None`, the edge does not run that door.
        #[derive(Default)]
        pub struct Doors {
            $(pub $name: Option<super::$name::$Door>,)*
            /// The id of the door at which an interrupted `on_changes` resumes.
            pub resume_door: u32,
        }

        /// A session of any door.
        pub enum AnySession {
            $($Door(super::$name::Session),)*
        }

        $(impl DowncastSession for super::$name::Session {
            fn downcast(any: &mut AnySession) -> Option<&mut Self> {
                if let AnySession::$Door(session) = any { Some(session) } else { None }
            }
        })*

        /// Gives access to the sessions of all doors.
        pub trait AllSessions: $(SessionAccess<super::$name::Session> +)* {}

        impl<T: $(SessionAccess<super::$name::Session> +)*> AllSessions for T {}

        impl Doors {
            /// Opens a session. Returns `None` if this edge has no door for the listener.
            pub fn open(
                &mut self,
                cx: &mut Cx<'_>,
                listener: Listener,
                from: SocketAddr,
                identity: Option<&Identity>,
            ) -> Option<AnySession> {
                match listener.door {
                    $(super::$name::Session::DOOR_ID => self.$name.as_mut().map(|door| AnySession::$Door(door.open(cx, listener, from, identity))),)*
                    _ => None,
                }
            }

            pub fn on_datagrams(&mut self, listener: Listener, datagrams: &Datagrams, sessions: &mut impl AllSessions) {
                $(if listener.door == super::$name::Session::DOOR_ID && let Some(door) = &mut self.$name {
                    door.on_datagrams(listener, datagrams, sessions);
                })*
            }

            pub fn on_bytes(&mut self, session: &mut AnySession, cx: &mut Cx<'_>, bytes: &[u8]) -> Consumed {
                match session {
                    $(AnySession::$Door(session) => expect_door(&mut self.$name).on_bytes(session, cx, bytes),)*
                }
            }

            pub fn on_outcome(&mut self, session: &mut AnySession, cx: &mut Cx<'_>, token: u64, outcome: Outcome<'_>) {
                match session {
                    $(AnySession::$Door(session) => expect_door(&mut self.$name).on_outcome(session, cx, token, outcome),)*
                }
            }

            /// Delivers the outcome of a write that a door issued itself, outside any session.
            pub fn on_internal_outcome(&mut self, door: u32, token: u64, outcome: Outcome<'_>, sessions: &mut impl AllSessions) {
                $(if door == super::$name::Session::DOOR_ID && let Some(door) = &mut self.$name {
                    door.on_internal_outcome(token, outcome, sessions);
                })*
            }

            /// Delivers the result of a read that a door issued itself, outside any session.
            pub fn on_internal_read(&mut self, door: u32, token: u64, result: ReadResult<'_>, sessions: &mut impl AllSessions) {
                $(if door == super::$name::Session::DOOR_ID && let Some(door) = &mut self.$name {
                    door.on_internal_read(token, result, sessions);
                })*
            }

            pub fn on_read_result(&mut self, session: &mut AnySession, cx: &mut Cx<'_>, token: u64, result: ReadResult<'_>) {
                match session {
                    $(AnySession::$Door(session) => expect_door(&mut self.$name).on_read_result(session, cx, token, result),)*
                }
            }

            pub fn client_info(&self, session: &AnySession, conn: ConnId) -> ClientInfo {
                match session {
                    $(AnySession::$Door(session) => {
                        self.$name.as_ref().map_or_else(ClientInfo::default, |door| door.client_info(session, conn))
                    })*
                }
            }

            pub fn memory_usage(&mut self, session: &mut AnySession, conn: ConnId) -> Usage {
                match session {
                    $(AnySession::$Door(session) => expect_door(&mut self.$name).memory_usage(session, conn),)*
                }
            }

            pub fn holds_revoked_view(&mut self, session: &mut AnySession, views: &quorate_api::door::RevokedViews) -> bool {
                match session {
                    $(AnySession::$Door(session) => expect_door(&mut self.$name).holds_revoked_view(session, views),)*
                }
            }

            pub fn on_alarm(&mut self, session: &mut AnySession, cx: &mut Cx<'_>) {
                match session {
                    $(AnySession::$Door(session) => expect_door(&mut self.$name).on_alarm(session, cx),)*
                }
            }

            pub fn on_serving_changed(&mut self, session: &mut AnySession, cx: &mut Cx<'_>) {
                match session {
                    $(AnySession::$Door(session) => expect_door(&mut self.$name).on_serving_changed(session, cx),)*
                }
            }

            pub fn on_closed(&mut self, session: &mut AnySession, conn: ConnId) {
                match session {
                    $(AnySession::$Door(session) => expect_door(&mut self.$name).on_closed(session, conn),)*
                }
            }

            /// Delivers a realm's changes to each door that serves the realm. Returns false if the
            /// work budget of this turn ran out. The caller must then repeat the call with the same
            /// changes.
            pub fn on_changes(&mut self, index: Index, realm: RealmId, changes: &[u8], sessions: &mut impl AllSessions) -> bool {
                $(
                    if super::$name::Session::DOOR_ID >= self.resume_door
                        && let Some(door) = self.$name.as_mut().filter(|door| door.serves(realm))
                        && !door.on_changes(index, realm, changes, sessions)
                    {
                        self.resume_door = super::$name::Session::DOOR_ID;
                        return false;
                    }
                )*
                self.resume_door = 0;
                true
            }

            pub fn on_expired(&mut self, realm: RealmId, id: u64, sessions: &mut impl AllSessions) {
                $(if let Some(door) = self.$name.as_mut().filter(|door| door.serves(realm)) {
                    door.on_expired(realm, id, sessions);
                })*
            }

            pub fn on_snapshot_restored(&mut self, sessions: &mut impl AllSessions) {
                self.resume_door = 0;
                $(if let Some(door) = &mut self.$name {
                    door.on_snapshot_restored(sessions);
                })*
            }

            /// Calls `Door::announce` on every door. Only one edge per node calls this method.
            pub fn announce(&mut self, cx: &mut Cx<'_>) {
                $(if let Some(door) = &mut self.$name {
                    door.announce(cx);
                })*
            }

            pub fn deadline(&self) -> Nanos {
                Nanos::MAX $(.min(self.$name.as_ref().map_or(Nanos::MAX, Door::deadline)))*
            }

            pub fn on_turn(&mut self, now: Nanos, sessions: &mut impl AllSessions) {
                $(if let Some(door) = &mut self.$name {
                    door.on_turn(now);
                    if door.deadline() <= now {
                        door.on_deadline(now, sessions);
                    }
                })*
            }

            /// Returns the number of `kv` watches and the number of leases kept alive, each summed
            /// over all doors.
            pub fn gauges(&self) -> (usize, usize) {
                let per_door = [$(self.$name.as_ref().map_or((0, 0), Door::gauges)),*];
                per_door.into_iter().fold((0, 0), |sum, gauges| (sum.0 + gauges.0, sum.1 + gauges.1))
            }
        }
    };
}
