//! Conversations: bytes in, bytes out, with a tree behind the door and no log in between.

mod bad;
mod bench;
mod golden;
mod locals;
mod logins;
mod long;
mod members;
mod rights;
mod talks;
