//! Configuration of a node, from flags, environment variables, a file and defaults.

mod setting;
mod settings;
mod sources;
#[cfg(test)]
mod tests;
mod value;

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use crate::text::print_error;

pub use setting::{Origin, Setting};
pub use settings::{Config, SETTINGS};
pub use sources::{Flags, Sources};
pub use value::{MaxMemory, byte_count as parse_size};

/// Exit status for a wrong flag, variable or file. clap uses the same for unknown flags.
pub const WRONG_CONFIGURATION: u8 = 2;

impl Config {
    /// Reads the configuration like [`Config::read`]. Prints an error, and returns the exit status
    /// for it.
    pub fn read_or_report(path: Option<&Path>, flags: &Flags) -> Result<Self, ExitCode> {
        Self::read(path, flags).map_err(|error| {
            print_error(error.to_string());
            ExitCode::from(WRONG_CONFIGURATION)
        })
    }

    /// Reads the configuration from `flags`, the environment, and the file `path`.
    ///
    /// # Errors
    ///
    /// The first value that is invalid.
    pub fn read(path: Option<&Path>, flags: &Flags) -> Result<Self, ConfigError> {
        Self::new(&Sources::collect(path, flags, |name| std::env::var(name).ok())?)
    }

    /// Builds the configuration from values as they were given.
    ///
    /// # Errors
    ///
    /// The first value that is invalid.
    pub fn new(sources: &Sources) -> Result<Self, ConfigError> {
        let config = Self::read_each(sources)?;
        config.check_together(sources)?;
        Ok(config)
    }

    /// Refuses to serve other machines without credentials, unless the operator asks for it.
    fn check_doors(&self) -> Result<(), ConfigError> {
        let is_open = |address: SocketAddr| !self.insecure && !address.ip().is_loopback();
        // An ACL file may protect the port too. That is checked later, when the file is read.
        if is_open(self.resp) && self.password.is_none() && self.acl_file.is_none() {
            return Err(ConfigError::Open {
                flag: "resp",
                address: self.resp,
                effect: "read and write",
                credential: "password",
            });
        }
        if is_open(self.listen) && self.secrets.is_empty() && self.link_cert.is_none() {
            return Err(ConfigError::Open {
                flag: "listen",
                address: self.listen,
                effect: "join as a node",
                credential: "secret",
            });
        }
        if is_open(self.listen) && self.accept_no_secret {
            return Err(ConfigError::AcceptsAnyone(self.listen));
        }
        Ok(())
    }

    /// Checks values that are valid alone, but may contradict each other.
    fn check_together(&self, sources: &Sources) -> Result<(), ConfigError> {
        self.check_doors()?;
        for description in &self.discovery {
            tombolo_discovery::parse(description).map_err(|reason| {
                let named = sources.find("discovery").map(|(_, origin)| origin.to_string());
                ConfigError::WrongDiscovery { origin: named.unwrap_or_default(), reason }
            })?;
        }
        if self.tls_cert.is_some() != self.tls_key.is_some() {
            return Err(ConfigError::HalfTls);
        }
        let files = [&self.link_cert, &self.link_key, &self.link_ca];
        if files.iter().any(|file| file.is_some()) && files.iter().any(|file| file.is_none()) {
            return Err(ConfigError::PartOfLinkTls);
        }
        if self.listen.ip().is_unspecified() && self.advertise.is_none() {
            let named = sources.find("listen").map(|(_, origin)| origin.to_string());
            return Err(ConfigError::NothingToAdvertise {
                origin: named.unwrap_or_default(),
                listen: self.listen,
            });
        }
        let sockets = [("resp", self.resp), ("http", self.http), ("listen", self.listen)];
        for (index, (first, one)) in sockets.iter().enumerate() {
            for (second, other) in &sockets[index + 1..] {
                // Port 0 means any free port, so two such addresses do not collide.
                if one == other && one.port() != 0 {
                    return Err(ConfigError::SameAddress { first, second, address: *one });
                }
            }
        }
        Ok(())
    }
}

/// Parses a duration, as all options take it.
///
/// # Errors
///
/// A description of the accepted values.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    value::duration(text).ok_or_else(|| format!("accepted is {}", value::DURATION.accepted))
}

/// Error in the configuration. The node was not started.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// Nodes without a secret are accepted beyond the loopback interface.
    #[error(
        "--accept-no-secret: anyone who reaches {0} could join as a node. Add --insecure until \
         every node has a secret"
    )]
    AcceptsAnyone(SocketAddr),
    /// A value that its key does not accept.
    #[error("{origin}: {value} is not accepted. Accepted is {accepted}")]
    Wrong {
        /// Place where the value was given.
        origin: Origin,
        /// The value in quotes, or a placeholder if it may be secret.
        value: String,
        /// Description of the accepted values.
        accepted: &'static str,
    },
    /// A wrong description of a source of addresses.
    #[error("{origin}: {reason}")]
    WrongDiscovery {
        /// Place where the description was given.
        origin: String,
        /// The parse error. It omits the description, which may contain a password.
        reason: tombolo_discovery::SpecError,
    },
    /// A certificate without its key, or the reverse.
    #[error("--tls-cert and --tls-key belong together: give both, or neither")]
    HalfTls,
    /// Only some of the three files for certificate-based links were given.
    #[error("--link-cert, --link-key and --link-ca belong together: give all three, or none")]
    PartOfLinkTls,
    /// A value in the file that is a table, a date or the like.
    #[error("{origin}: the value must be a text, a number, true, false, or a list of texts")]
    WrongShape {
        /// Place of the value.
        origin: Origin,
    },
    /// A key that appears twice in the file, once with a dash and once with an underscore.
    #[error("{origin} is given twice, with a dash and with an underscore. Keep one")]
    Twice {
        /// Place of the key.
        origin: Origin,
    },
    /// An unknown key in the file.
    #[error("{}: there is no key `{key}`. The keys are {known}", path.display())]
    UnknownKey {
        /// Path of the file.
        path: PathBuf,
        /// The unknown key.
        key: String,
        /// List of the known keys.
        known: String,
    },
    /// A file that is not TOML.
    #[error("--config: {} is not TOML: {reason}", path.display())]
    NotToml {
        /// Path of the file.
        path: PathBuf,
        /// Message of the parser, with the position.
        reason: String,
    },
    /// A file that cannot be read.
    #[error("--config: cannot read {}: {source}", path.display())]
    Unreadable {
        /// Path of the file.
        path: PathBuf,
        /// Error of the operating system.
        source: io::Error,
    },
    /// A wildcard address for other nodes without an address that they can dial.
    #[error(
        "{origin}: {listen} is every address of this machine, so other nodes must be told one \
         that they can dial. Add --advertise HOST:PORT"
    )]
    NothingToAdvertise {
        /// Place where the address was given.
        origin: String,
        /// The wildcard address.
        listen: SocketAddr,
    },
    /// An address that other machines can reach, without the credential that should protect it.
    #[error(
        "--{flag}: anyone who reaches {address} could {effect}. Set --{credential}, or add \
         --insecure if the network is closed to everybody else"
    )]
    Open {
        /// Name of the setting with the address.
        flag: &'static str,
        /// The unprotected address.
        address: SocketAddr,
        /// Access that everybody would have.
        effect: &'static str,
        /// Name of the setting for the missing credential.
        credential: &'static str,
    },
    /// The same address for two of the three servers.
    #[error("--{first} and --{second} are both {address}. Give each its own port")]
    SameAddress {
        /// Name of the first setting with this address.
        first: &'static str,
        /// Name of the second setting with this address.
        second: &'static str,
        /// Address that both were given.
        address: SocketAddr,
    },
}
