//! The names that most handlers need: their arguments and results, errors, catalog operations,
//! permissions and JSON.

pub use quorate_realms::catalog::State;
pub use quorate_realms::catalog::ops::{Op, Verb};
pub use quorate_realms::catalog::rules::{Access, Resource};
pub use quorate_realms::catalog::topics::{Notification, Topic};

pub use crate::context::Context;
pub use crate::error::{ApiError, bad_request, decode_error, server_error};
pub use crate::json::{JsonObject, ObjectWriter, put_list, put_text, put_value, to_json_text};
pub use crate::lists::ListSource;
pub use crate::ops::{ApplyResult, Ops, WritePlan, WriteResult, respond_empty, respond_true};
pub(crate) use crate::progress::{Progress, ReadResult, ready};
pub use crate::reply::Reply;
pub use crate::request::Request;
pub(crate) use crate::schema::{self, decode, has_simple_chars};
