//! The names that most handlers need: their arguments and results, errors, catalog operations,
//! permissions and JSON.

pub use quorate_base::meter::{Exhausted, Meter, Rate};
pub use quorate_tables::access::{Cursor, ReadError};

pub use crate::door::context::Context;
pub use crate::door::error::{ApiError, bad_request, decode_error, server_error};
pub use crate::door::json::{
    JsonObject, ObjectWriter, put_list, put_records, put_text, put_value, to_json_text,
};
pub use crate::door::lists::ListSource;
pub use crate::door::ops::{ApplyResult, Ops, WritePlan, WriteResult, respond_empty, respond_true};
pub(crate) use crate::door::progress::{Progress, ReadResult, ready};
pub use crate::door::reply::Reply;
pub use crate::door::request::Request;
pub(crate) use crate::door::schema::{self, decode, has_simple_chars};
pub use crate::realm::Reader;
pub use crate::realm::ops::{Op, Verb};
pub use crate::realm::rules::{Access, Resource};
pub use crate::realm::topics::{Notification, Topic};
