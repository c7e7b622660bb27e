//! Configuration of a node, from flags, environment variables, a file and defaults.

mod setting;
mod settings;
mod sources;
mod tables;
#[cfg(test)]
mod tests;
mod value;

use std::net::SocketAddr;
use std::time::Duration;

use tombolo_node::{Consistency, Evict};

use crate::misuse::Misuse;

pub use setting::Setting;
pub use settings::{Config, SETTINGS};
pub use sources::{Flags, Sources};
pub use value::{MaxMemory, byte_count as parse_size};

impl Config {
    /// Builds the configuration from values as they were given.
    ///
    /// # Errors
    ///
    /// The first value that is invalid.
    pub fn new(sources: &Sources) -> Result<Self, Misuse> {
        let config = Self::read_each(sources)?;
        config.check_together(sources)?;
        Ok(config)
    }

    /// Refuses to serve other machines without credentials, unless the operator asks for it.
    fn check_doors(&self) -> Result<(), Misuse> {
        let is_open = |address: SocketAddr| !self.insecure && !address.ip().is_loopback();
        let open = |flag, address, effect, credential| {
            Err(Misuse(format!(
                "--{flag}: anyone who reaches {address} could {effect}. Set --{credential}, or add \
                 --insecure if only trusted machines can reach it"
            )))
        };
        // An ACL file may protect the port too. That is checked later, when the file is read.
        if is_open(self.resp) && self.password.is_none() && self.acl_file.is_none() {
            return open("resp", self.resp, "read and write", "password");
        }
        if is_open(self.listen) && self.secrets.is_empty() && self.link_cert.is_none() {
            return open("listen", self.listen, "join as a node", "secret");
        }
        if is_open(self.listen) && self.accept_no_secret {
            return Err(Misuse(format!(
                "--accept-no-secret: anyone who reaches {} could join as a node. Add --insecure \
                 until every node has a secret",
                self.listen
            )));
        }
        Ok(())
    }

    /// Returns false for a lone node without a data directory. Such a node can serve strict tables
    /// only as a learner of other nodes.
    fn may_serve_strict(&self) -> bool {
        self.data_dir.is_some() || !self.join.is_empty() || !self.discovery.is_empty()
    }

    /// Refuses declared tables that are invalid, or that this node could never serve.
    fn check_tables(&self, sources: &Sources) -> Result<(), Misuse> {
        let wrong = |reason| Misuse(format!("{}: {reason}", sources.origin("tables")));
        let specs = self.table_specs().map_err(wrong)?;
        match specs.iter().find(|spec| spec.declaration().is_strict()) {
            Some(spec) if !self.may_serve_strict() => Err(wrong(format!(
                "table {}: strict tables keep every write on disk. Add --data-dir DIR",
                spec.name()
            ))),
            _ => Ok(()),
        }
    }

    /// Refuses strict databases that this node could never serve.
    fn check_strict(&self, sources: &Sources) -> Result<(), Misuse> {
        let is_default = self.consistency == Consistency::Strict;
        if !is_default && self.strict_databases.is_empty() {
            return Ok(());
        }
        let origin = sources.origin(if is_default { "consistency" } else { "strict-databases" });
        if !self.may_serve_strict() {
            return Err(Misuse(format!(
                "{origin}: strict databases keep every write on disk. Add --data-dir DIR"
            )));
        }
        if is_default && self.maxmemory_policy.is_some_and(|evict| evict != Evict::default()) {
            return Err(Misuse(format!(
                "{origin}: strict databases do not evict. Leave out --maxmemory-policy, and give \
                 the cache a table of its own with `tombolo create TABLE --evict POLICY`"
            )));
        }
        Ok(())
    }

    /// Refuses a Sentinel that would send the clients of other machines to their own.
    fn check_sentinel(&self) -> Result<(), Misuse> {
        let Some(sentinel) = self.sentinel.filter(|address| !address.ip().is_loopback()) else {
            return Ok(());
        };
        let resp = self.resp.ip();
        let tells_loopback = resp.is_loopback()
            || resp.is_unspecified() && self.advertise.is_none() && self.listen.ip().is_loopback();
        if tells_loopback && self.advertise_resp.is_none() {
            return Err(Misuse(format!(
                "--sentinel: the clients of {sentinel} would be sent to a loopback address. Give \
                 --resp an address that they can reach, or add --advertise-resp HOST:PORT"
            )));
        }
        Ok(())
    }

    /// Checks values that are valid alone, but may contradict each other.
    fn check_together(&self, sources: &Sources) -> Result<(), Misuse> {
        self.check_doors()?;
        self.check_strict(sources)?;
        self.check_tables(sources)?;
        for description in &self.discovery {
            // The error omits the description, which may contain a password.
            let wrong = |reason| Misuse(format!("{}: {reason}", sources.origin("discovery")));
            tombolo_node::discovery::parse(description).map_err(wrong)?;
        }
        if self.tls_cert.is_some() != self.tls_key.is_some() {
            let half = "--tls-cert and --tls-key belong together: give both, or neither";
            return Err(Misuse(half.to_owned()));
        }
        let files = [&self.link_cert, &self.link_key, &self.link_ca];
        if files.iter().any(|file| file.is_some()) && files.iter().any(|file| file.is_none()) {
            let part =
                "--link-cert, --link-key and --link-ca belong together: give all three, or none";
            return Err(Misuse(part.to_owned()));
        }
        if self.listen.ip().is_unspecified() && self.advertise.is_none() {
            return Err(Misuse(format!(
                "{}: {} is every address of this machine, so other nodes need to know which \
                 address to connect to. Add --advertise HOST:PORT",
                sources.origin("listen"),
                self.listen
            )));
        }
        self.check_sentinel()?;
        let mut sockets = vec![("resp", self.resp), ("http", self.http), ("listen", self.listen)];
        sockets.extend(self.sentinel.map(|address| ("sentinel", address)));
        for (index, (first, one)) in sockets.iter().enumerate() {
            for (second, other) in &sockets[index + 1..] {
                // Port 0 means any free port, so two such addresses do not collide.
                if one == other && one.port() != 0 {
                    let same =
                        format!("--{first} and --{second} are both {one}. Give each its own port");
                    return Err(Misuse(same));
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
    value::duration(text).ok_or_else(|| format!("expected {}", value::DURATION.accepted))
}
