//! Configuration keys, which are both command-line flags and keys of the configuration file, and
//! the errors in their values.

use std::net::SocketAddr;
use std::str::FromStr;

/// Declares a struct of configuration keys. Each field is both a command-line flag and a key of the
/// configuration file, and its doc comment is the help text, which should state the default. A
/// trailing `with field: Type` embeds another such struct, which the caller must read from the file
/// separately.
#[macro_export]
macro_rules! keys {
    (
        $(#[$struct_attr:meta])*
        pub struct $Args:ident { $($(#[$key_attr:meta])* pub $key:ident: $Type:ty,)* }
        $(with $group:ident: $Group:ty)?
    ) => {
        $(#[$struct_attr])*
        #[derive(Clone, Debug, Default, clap::Args, serde::Deserialize)]
        #[group(skip)] // No clap group: several commands flatten this struct into their own `Args`.
        #[serde(rename_all = "kebab-case")]
        pub struct $Args {
            $($(#[$key_attr])* #[arg(long)] pub $key: Option<$Type>,)*
            $(#[command(flatten)] #[serde(skip)] pub $group: $Group,)?
        }

        impl $Args {
            /// Fills each key that is not set in `self` with its value from the configuration
            /// `file`.
            pub fn or(self, file: $Args) -> $Args {
                $Args {
                    $($key: self.$key.or(file.$key),)*
                    $($group: self.$group.or(file.$group),)?
                }
            }
        }

        impl $crate::keys::Keys for $Args {
            fn or(self, file: $Args) -> $Args {
                $Args::or(self, file)
            }
        }
    };
}

/// A struct that `keys!` has declared.
pub trait Keys {
    /// Fills each key that is not set in `self` with its value from `file`.
    fn or(self, file: Self) -> Self;
}

/// An invalid configuration value. `reason` explains the error and how to correct it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{key}: {reason}")]
pub struct ConfigError {
    pub key: &'static str,
    pub reason: String,
}

pub fn config_error(key: &'static str, reason: impl Into<String>) -> ConfigError {
    ConfigError { key, reason: reason.into() }
}

/// A value that does not parse as its type.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseError {
    #[error("{0:?} is neither ADDRESS:PORT, such as 127.0.0.1:2181, nor off")]
    Listen(String),
    #[error("{0:?} is not a size such as 500M, 20G or a number of bytes")]
    Size(String),
}

/// The address at which a door listens: ADDRESS:PORT, or `off`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Deserialize)]
#[serde(try_from = "String")]
pub enum Listen {
    Off,
    At(SocketAddr),
}

impl Listen {
    pub fn address(self) -> Option<SocketAddr> {
        if let Listen::At(address) = self { Some(address) } else { None }
    }
}

impl FromStr for Listen {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Listen, ParseError> {
        match text {
            "off" => Ok(Listen::Off),
            address => {
                address.parse().map(Listen::At).map_err(|_| ParseError::Listen(address.into()))
            }
        }
    }
}

impl TryFrom<String> for Listen {
    type Error = ParseError;

    fn try_from(text: String) -> Result<Listen, ParseError> {
        text.parse()
    }
}

/// The default limit of connections per client address for a listener at `address`. Zero means
/// unlimited.
pub fn default_conns_per_address(address: SocketAddr) -> u32 {
    if address.ip().is_loopback() { 0 } else { 1000 }
}

/// A number of bytes, with an optional suffix K, M, G or T (powers of 1024).
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Deserialize)]
#[serde(try_from = "String")]
pub struct Size(pub u64);

impl FromStr for Size {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Size, ParseError> {
        let digits = text.trim_end_matches(|c: char| !c.is_ascii_digit());
        let shift = match text[digits.len()..].trim().to_ascii_uppercase().as_str() {
            "" => 0,
            "K" | "KIB" => 10,
            "M" | "MIB" => 20,
            "G" | "GIB" => 30,
            "T" | "TIB" => 40,
            _ => 64,
        };

        let bytes =
            digits.parse::<u64>().ok().and_then(|n| n.checked_mul(1u64.checked_shl(shift)?));
        bytes.map(Size).ok_or_else(|| ParseError::Size(text.into()))
    }
}

impl TryFrom<String> for Size {
    type Error = ParseError;

    fn try_from(text: String) -> Result<Size, ParseError> {
        text.parse()
    }
}
