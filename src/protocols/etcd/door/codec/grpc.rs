//! gRPC message framing, status codes and etcd's error texts.

use std::borrow::Cow;

use quorate_api::{Exhausted, Meter};
use quorate_codecs::schema::{HasSchema, InvalidMessage, decode_untrusted};
use quorate_codecs::{gzip, hpack};
use quorate_frames::reply::Status;

/// The HPACK-encoded headers of a gRPC response: `:status 200` and
/// `content-type: application/grpc`.
pub const RESPONSE_HEADERS: &[u8] = b"\x88\x0f\x10\x10application/grpc";
/// The HPACK-encoded trailer `grpc-status: 0`.
pub const OK_TRAILERS: &[u8] = b"\x00\x0bgrpc-status\x010";

/// The size of a message prefix: a compression flag and a length.
pub const PREFIX_BYTES: usize = 5;

/// gRPC status codes.
pub mod code {
    pub const OK: u8 = 0;
    pub const CANCELED: u8 = 1;
    pub const UNKNOWN: u8 = 2;
    pub const INVALID_ARGUMENT: u8 = 3;
    pub const DEADLINE_EXCEEDED: u8 = 4;
    pub const NOT_FOUND: u8 = 5;
    pub const PERMISSION_DENIED: u8 = 7;
    pub const RESOURCE_EXHAUSTED: u8 = 8;
    pub const FAILED_PRECONDITION: u8 = 9;
    pub const OUT_OF_RANGE: u8 = 11;
    pub const UNIMPLEMENTED: u8 = 12;
    pub const INTERNAL: u8 = 13;
    pub const UNAVAILABLE: u8 = 14;
    pub const DATA_LOSS: u8 = 15;
    pub const UNAUTHENTICATED: u8 = 16;
}

/// The gRPC status of a failed call. The text must equal etcd's, because clients recognise an error
/// by its text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rejection {
    pub code: u8,
    pub text: Cow<'static, str>,
}

/// The result of a step that can fail the call.
pub type RpcResult<T = ()> = Result<T, Rejection>;

pub fn rpc_error(code: u8, text: impl Into<Cow<'static, str>>) -> Rejection {
    Rejection { code, text: text.into() }
}

macro_rules! rejections {
    ($($name:ident $code:ident $text:literal)*) => {
        $(pub const $name: Rejection =
            Rejection { code: code::$code, text: Cow::Borrowed(concat!("etcdserver: ", $text)) };)*
    };
}

rejections! {
    EMPTY_KEY INVALID_ARGUMENT "key is not provided"
    KEY_NOT_FOUND INVALID_ARGUMENT "key not found"
    VALUE_PROVIDED INVALID_ARGUMENT "value is provided"
    LEASE_PROVIDED INVALID_ARGUMENT "lease is provided"
    TOO_MANY_OPS INVALID_ARGUMENT "too many operations in txn request"
    DUPLICATE_KEY INVALID_ARGUMENT "duplicate key given in txn request"
    BAD_VERSION INVALID_ARGUMENT "invalid client api version"
    BAD_SORT INVALID_ARGUMENT "invalid sort option"
    TOO_LARGE INVALID_ARGUMENT "request is too large"
    COMPACTED OUT_OF_RANGE "mvcc: required revision has been compacted"
    FUTURE_REVISION OUT_OF_RANGE "mvcc: required revision is a future revision"
    LEASE_TOO_LONG OUT_OF_RANGE "too large lease TTL"
    TOO_MANY_REQUESTS RESOURCE_EXHAUSTED "too many requests"
    NO_SPACE RESOURCE_EXHAUSTED "mvcc: database space exceeded"
    LEASE_NOT_FOUND NOT_FOUND "requested lease not found"
    LEASE_EXISTS FAILED_PRECONDITION "lease already exists"
    AUTH_NOT_ENABLED FAILED_PRECONDITION "authentication is not enabled"
    AUTH_FAILED INVALID_ARGUMENT "authentication failed, invalid user ID or password"
    BAD_AUTH INVALID_ARGUMENT "invalid auth management"
    AUTH_OLD_REVISION INVALID_ARGUMENT "revision of auth store is old"
    BAD_TOKEN UNAUTHENTICATED "invalid auth token"
    DENIED PERMISSION_DENIED "permission denied"
    USER_EMPTY INVALID_ARGUMENT "user name is empty"
    USER_EXISTS FAILED_PRECONDITION "user name already exists"
    USER_NOT_FOUND FAILED_PRECONDITION "user name not found"
    ROLE_EMPTY INVALID_ARGUMENT "role name is empty"
    ROLE_EXISTS FAILED_PRECONDITION "role name already exists"
    ROLE_NOT_FOUND FAILED_PRECONDITION "role name not found"
    ROLE_NOT_GRANTED FAILED_PRECONDITION "role is not granted to the user"
    NO_PERMISSION INVALID_ARGUMENT "permission not given"
    PERMISSION_NOT_GRANTED FAILED_PRECONDITION "permission is not granted to the role"
    NO_ROOT_USER FAILED_PRECONDITION "root user does not exist"
    NO_ROOT_ROLE FAILED_PRECONDITION "root user does not have root role"
    BAD_URLS INVALID_ARGUMENT "given member URLs are invalid"
    MEMBER_NOT_FOUND NOT_FOUND "member not found"
    MEMBER_EXISTS FAILED_PRECONDITION "member ID already exist"
    URL_EXISTS FAILED_PRECONDITION "Peer URLs already exists"
    NOT_STARTED FAILED_PRECONDITION "re-configuration failed due to not enough started members"
    UNHEALTHY UNAVAILABLE "unhealthy cluster"
    NOT_A_LEARNER FAILED_PRECONDITION "can only promote a learner member"
    LEARNER_NOT_READY FAILED_PRECONDITION
        "can only promote a learner member which is in sync with leader"
    TOO_MANY_LEARNERS FAILED_PRECONDITION "too many learner members in cluster"
    NOT_LEADER FAILED_PRECONDITION "not leader"
    BAD_TRANSFEREE FAILED_PRECONDITION "bad leader transferee"
    LEADER_TRANSFER_TIMEOUT UNKNOWN "request timed out, leader transfer took too long"
    CORRUPT DATA_LOSS "corrupt cluster"
    BAD_TARGET INVALID_ARGUMENT "invalid downgrade target version"
    BAD_TARGET_FORMAT INVALID_ARGUMENT "wrong downgrade target version format"
    DOWNGRADING FAILED_PRECONDITION "cluster has a downgrade job in progress"
    NO_LEADER UNAVAILABLE "no leader"
    TIMED_OUT UNAVAILABLE "request timed out"
}

/// The error for a request to the JSON gateway that comes with a client certificate. A certificate
/// cannot authenticate a gateway request.
pub const COMMON_NAME_IGNORED: Rejection = Rejection {
    code: code::INVALID_ARGUMENT,
    text: Cow::Borrowed(
        "CommonName of client sending a request against gateway will be ignored and not used as \
         expected",
    ),
};

impl From<Exhausted> for Rejection {
    fn from(error: Exhausted) -> Rejection {
        rpc_error(code::RESOURCE_EXHAUSTED, format!("etcdserver: {error}"))
    }
}

impl From<Status> for Rejection {
    fn from(status: Status) -> Rejection {
        match status {
            // The door has rejected overlong keys earlier, so this key is empty.
            Status::KeyLength => EMPTY_KEY,
            Status::KeyNotFound => KEY_NOT_FOUND,
            Status::ValueProvided => VALUE_PROVIDED,
            Status::LeaseProvided => LEASE_PROVIDED,
            Status::TooManyOps => TOO_MANY_OPS,
            Status::DuplicateKey => DUPLICATE_KEY,
            Status::Compacted => COMPACTED,
            Status::FutureRevision => FUTURE_REVISION,
            Status::NoSpace | Status::DiskFull => NO_SPACE,
            Status::LeaseNotFound => LEASE_NOT_FOUND,
            Status::LeaseExists => LEASE_EXISTS,
            Status::LeaseTtlTooLarge => LEASE_TOO_LONG,
            Status::RangeTooLarge | Status::TooLarge => TOO_LARGE,
            Status::AuthNotEnabled => AUTH_NOT_ENABLED,
            Status::AuthFailed => AUTH_FAILED,
            Status::BadAuth => BAD_AUTH,
            Status::BadToken => BAD_TOKEN,
            Status::Denied => DENIED,
            Status::UserEmpty => USER_EMPTY,
            Status::UserExists => USER_EXISTS,
            Status::UserNotFound => USER_NOT_FOUND,
            Status::RoleEmpty => ROLE_EMPTY,
            Status::RoleExists => ROLE_EXISTS,
            Status::RoleNotFound => ROLE_NOT_FOUND,
            Status::RoleNotGranted => ROLE_NOT_GRANTED,
            Status::NoPermission => NO_PERMISSION,
            Status::PermissionNotGranted => PERMISSION_NOT_GRANTED,
            Status::NoRootUser => NO_ROOT_USER,
            Status::NoRootRole => NO_ROOT_ROLE,
            Status::Corrupt => CORRUPT,
            Status::TooManyRecords => {
                rpc_error(code::FAILED_PRECONDITION, Status::TooManyRecords.to_string())
            }
            Status::TooManyCopies => TOO_MANY_REQUESTS,
            Status::Lost => rpc_error(code::DATA_LOSS, status.to_string()),
            Status::Downgrading => DOWNGRADING,
            Status::Moved => NO_LEADER,
            Status::Loading | Status::Diverged => rpc_error(code::UNAVAILABLE, status.to_string()),
            Status::UsersFrozen => rpc_error(code::FAILED_PRECONDITION, status.to_string()),
            other => rpc_error(code::INTERNAL, other.to_string()),
        }
    }
}

impl Rejection {
    /// Formats the error as the cancel reason of a watch. Clients look for the code in this text.
    pub fn to_rpc_error_string(&self) -> String {
        let code_name = match self.code {
            code::INVALID_ARGUMENT => "InvalidArgument",
            code::PERMISSION_DENIED => "PermissionDenied",
            code::UNAUTHENTICATED => "Unauthenticated",
            _ => "Unavailable",
        };
        format!("rpc error: code = {code_name} desc = {}", self.text)
    }

    /// The HTTP status that the gateway returns for this error.
    pub fn http_status(&self) -> u16 {
        match self.code {
            code::INVALID_ARGUMENT | code::FAILED_PRECONDITION | code::OUT_OF_RANGE => 400,
            code::UNAUTHENTICATED => 401,
            code::PERMISSION_DENIED => 403,
            code::NOT_FOUND => 404,
            code::RESOURCE_EXHAUSTED => 429,
            code::UNIMPLEMENTED => 501,
            code::UNAVAILABLE => 503,
            code::DEADLINE_EXCEEDED => 504,
            _ => 500,
        }
    }

    /// Encodes the trailers of a failed call. Unless `headers_sent` is true, the result begins with
    /// the response headers.
    pub fn trailers(&self, headers_sent: bool) -> Vec<u8> {
        self.append_status_to(if headers_sent { Vec::new() } else { RESPONSE_HEADERS.to_vec() })
    }

    /// Encodes the header block that rejects a request with invalid headers. `status` is the HTTP
    /// status.
    pub fn headers(&self, status: u16) -> Vec<u8> {
        let mut block = Vec::new();
        hpack::put_header(&mut block, (8, b":status"), status.to_string().as_bytes());
        hpack::put_header(&mut block, (31, b"content-type"), b"application/grpc");
        self.append_status_to(block)
    }

    fn append_status_to(&self, mut block: Vec<u8>) -> Vec<u8> {
        hpack::put_header(&mut block, (0, b"grpc-status"), self.code.to_string().as_bytes());
        let mut text = Vec::new();
        for byte in self.text.bytes() {
            match byte {
                b'%' | ..b' ' | b'~'.. => text.extend_from_slice(format!("%{byte:02X}").as_bytes()),
                _ => text.push(byte),
            }
        }
        hpack::put_header(&mut block, (0, b"grpc-message"), &text);
        block
    }
}

/// Appends a message prefix, followed by the bytes that `write` appends.
pub fn put_frame(out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    out.extend_from_slice(&[0; PREFIX_BYTES]);
    write(out);
    let length = (out.len() - start - PREFIX_BYTES) as u32;
    out[start + 1..start + PREFIX_BYTES].copy_from_slice(&length.to_be_bytes());
}

/// Appends the prefix of a message of `length` bytes, which the caller sends in parts.
pub fn put_prefix(out: &mut Vec<u8>, length: usize) {
    out.push(0);
    out.extend_from_slice(&(length as u32).to_be_bytes());
}

/// The result of reading one message from a stream.
pub enum ParseResult<'a> {
    /// The message is incomplete and needs at least this many bytes in total.
    Incomplete(usize),
    /// A complete message and its compression flag (0 if uncompressed).
    Complete(u8, &'a [u8]),
}

pub fn take_frame<'a>(input: &mut &'a [u8]) -> ParseResult<'a> {
    let Some((&[compression_flag, a, b, c, d], rest)) = input.split_first_chunk::<PREFIX_BYTES>()
    else {
        return ParseResult::Incomplete(PREFIX_BYTES);
    };
    let length = u32::from_be_bytes([a, b, c, d]) as usize;
    match rest.split_at_checked(length) {
        None => ParseResult::Incomplete(PREFIX_BYTES + length),
        Some((message, rest)) => {
            *input = rest;
            ParseResult::Complete(compression_flag, message)
        }
    }
}

/// Fails unless a message with this flag is compressed with gzip. `is_gzip` is true if the request
/// headers declared gzip.
pub fn check_compression(compression_flag: u8, is_gzip: bool) -> RpcResult {
    if compression_flag != 1 {
        return Err(rpc_error(
            code::INTERNAL,
            format!("grpc: received unexpected payload format {compression_flag}"),
        ));
    }
    if !is_gzip {
        let text = "grpc: compressed flag set with identity or empty encoding";
        return Err(rpc_error(code::INTERNAL, text));
    }
    Ok(())
}

/// The decompressed size that a gzip message declares in its last bytes.
pub fn declared_size(message: &[u8]) -> usize {
    message.last_chunk().map_or(0, |size| u32::from_le_bytes(*size) as usize)
}

/// Decompresses a message, and fails if the result exceeds `size_max` bytes.
pub fn decompress(message: &[u8], size_max: usize, meter: &Meter) -> RpcResult<Vec<u8>> {
    let too_large = || {
        let text = format!("grpc: received message after decompression larger than max {size_max}");
        rpc_error(code::RESOURCE_EXHAUSTED, text)
    };

    match gzip::decompress(message, size_max, meter)? {
        Some(out) if out.len() <= size_max => Ok(out),
        Some(_) => Err(too_large()),
        None => Err(rpc_error(
            code::INTERNAL,
            "grpc: failed to decompress the message: gzip: invalid data",
        )),
    }
}

/// Decodes the request of a unary call that is not on the hot path.
pub fn decode<M: HasSchema>(message: &[u8], meter: &Meter) -> RpcResult<M> {
    decode_untrusted(message, meter).map_err(|error| unmarshal_error(false, error))
}

/// The error for a message that does not parse.
pub fn unmarshal_error(is_stream: bool, error: InvalidMessage) -> Rejection {
    if let InvalidMessage::Exhausted(error) = error {
        return error.into();
    }
    let context = if is_stream {
        "failed to unmarshal the received message"
    } else {
        "error unmarshalling request"
    };
    rpc_error(code::INTERNAL, format!("grpc: {context}: {error}"))
}

/// The error for a stream that ends with a missing or truncated message. `received_bytes` is the
/// size of the part that has arrived, and `is_stream` is true for a streaming method.
pub fn eof_error(is_stream: bool, received_bytes: usize) -> Rejection {
    let text = if received_bytes < PREFIX_BYTES && !is_stream { "EOF" } else { "unexpected EOF" };
    rpc_error(if is_stream { code::INTERNAL } else { code::UNKNOWN }, text)
}
