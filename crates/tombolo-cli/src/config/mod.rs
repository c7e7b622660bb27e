//! The configuration of a node.
//!
//! A setting can come from a flag, an environment variable or a TOML file, in this order of
//! priority. For example, `--node-timeout 5s` overrides `TOMBOLO_NODE_TIMEOUT=4s`, which overrides
//! `node-timeout = "3s"`. The configuration is built in three steps:
//!
//! 1. [`Sources`] picks the winning text of each setting, and remembers where it came from.
//! 2. [`Config::new`] parses each text, as the setting's row in `settings.rs` says. An error names
//!    the flag, variable or file.
//! 3. This file checks combinations. For example, `--tls-cert` needs `--tls-key`.
//!
//! # The setting `tables`
//!
//! A table is written as `tombolo status` prints it, and semicolons separate tables:
//! `rooms kind=bag owner_down=hide index=4; codes ttl=5m`. The sections `[tables.NAME]` of a file
//! are converted to the same texts, so all sources share one parser.

mod settings;
mod value;

pub use settings::{Config, Flags, SETTINGS, Setting, Sources};
pub use value::{MaxMemory, byte_count as parse_size, check_directory};

use std::collections::BTreeSet;
use std::fmt::Display;
use std::net::SocketAddr;
use std::str::FromStr;
use std::time::Duration;

use tombolo_node::{Consistency, Evict, TableConfig};
use tombolo_server::TableSpec;

use crate::usage_error::UsageError;
use value::{DURATION, byte_count, duration};

const TABLE_OPTIONS: &str =
    "kind, policy, owner_down, merge, ttl, consistency, max_memory, evict, encoding and index";

const TABLE_SYNTAX: &str = "Write the table's name, and then its options as KEY=VALUE with spaces \
                      between them. Put a `;` between two tables, as in \
                      'codes ttl=5m index=1; rooms kind=bag'";

impl Config {
    /// Builds the configuration from values as they were given.
    ///
    /// # Errors
    ///
    /// Describes the first value or combination of values that is invalid.
    pub fn new(sources: &Sources) -> Result<Self, UsageError> {
        let config = Self::read_each(sources)?;
        config.check_combinations(sources)?;
        Ok(config)
    }

    /// Refuses to serve other machines without credentials, unless the operator asks for it.
    fn check_credentials(&self, sources: &Sources) -> Result<(), UsageError> {
        let is_open = |address: SocketAddr| !self.insecure && !address.ip().is_loopback();
        let open = |setting: &str, address, effect, credential| {
            let origin = sources.origin(setting);
            Err(UsageError(format!(
                "{origin}: anyone who reaches {address} could {effect}. Set --{credential}, or add \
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
            return Err(UsageError(format!(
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

    /// Refuses entries of the setting `tables` that are invalid, or that this node could never
    /// serve.
    fn check_tables(&self, sources: &Sources) -> Result<(), UsageError> {
        let wrong = |reason| UsageError(format!("{}: {reason}", sources.origin("tables")));
        let specs = self.table_specs().map_err(wrong)?;
        match specs.iter().find(|spec| spec.config().is_strict()) {
            Some(spec) if !self.may_serve_strict() => Err(wrong(format!(
                "table {}: strict tables keep every write on disk. Add --data-dir DIR",
                spec.name()
            ))),
            _ => Ok(()),
        }
    }

    /// Refuses strict databases that this node could never serve.
    fn check_strict(&self, sources: &Sources) -> Result<(), UsageError> {
        let is_default = self.consistency == Consistency::Strict;
        if !is_default && self.strict_databases.is_empty() {
            return Ok(());
        }
        let origin = sources.origin(if is_default { "consistency" } else { "strict-databases" });
        if !self.may_serve_strict() {
            return Err(UsageError(format!(
                "{origin}: strict databases keep every write on disk. Add --data-dir DIR"
            )));
        }
        if is_default && self.maxmemory_policy.is_some_and(|evict| evict != Evict::default()) {
            return Err(UsageError(format!(
                "{origin}: strict databases do not evict. Leave out --maxmemory-policy, and give \
                 the cache a table of its own with `tombolo create TABLE --evict POLICY`"
            )));
        }
        Ok(())
    }

    /// Refuses a Sentinel that other machines can reach, but that would give them a loopback
    /// address for this node.
    fn check_sentinel(&self) -> Result<(), UsageError> {
        let Some(sentinel) = self.sentinel.filter(|address| !address.ip().is_loopback()) else {
            return Ok(());
        };
        let resp = self.resp.ip();
        let announces_loopback = resp.is_loopback()
            || resp.is_unspecified() && self.advertise.is_none() && self.listen.ip().is_loopback();
        if announces_loopback && self.advertise_resp.is_none() {
            return Err(UsageError(format!(
                "--sentinel: the clients of {sentinel} would be sent to a loopback address. Give \
                 --resp an address that they can reach, or add --advertise-resp HOST:PORT"
            )));
        }
        Ok(())
    }

    /// Checks values that are valid alone, but may contradict each other.
    fn check_combinations(&self, sources: &Sources) -> Result<(), UsageError> {
        self.check_credentials(sources)?;
        self.check_strict(sources)?;
        self.check_tables(sources)?;
        for description in &self.discovery {
            // The error omits the description, which may contain a password.
            let wrong = |reason| UsageError(format!("{}: {reason}", sources.origin("discovery")));
            tombolo_node::discovery::parse(description).map_err(wrong)?;
        }
        if self.tls_cert.is_some() != self.tls_key.is_some() {
            let half = "--tls-cert and --tls-key belong together: give both, or neither";
            return Err(UsageError(half.to_owned()));
        }
        let files = [&self.link_cert, &self.link_key, &self.link_ca];
        if files.iter().any(|file| file.is_some()) && files.iter().any(|file| file.is_none()) {
            let part =
                "--link-cert, --link-key and --link-ca belong together: give all three, or none";
            return Err(UsageError(part.to_owned()));
        }
        if self.listen.ip().is_unspecified() && self.advertise.is_none() {
            return Err(UsageError(format!(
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
                    return Err(UsageError(same));
                }
            }
        }
        Ok(())
    }

    /// Parses the setting `tables`.
    ///
    /// # Errors
    ///
    /// Describes the first mistake, and names its table. A `Config` from [`Config::new`] has no
    /// such mistake.
    pub fn table_specs(&self) -> Result<Vec<TableSpec>, String> {
        let mut specs: Vec<TableSpec> = Vec::new();
        for text in self.tables.iter().flat_map(|texts| texts.split(';')) {
            let mut tokens = text.split_whitespace();
            let Some(name) = tokens.next() else { continue };
            if name.contains('=') {
                return Err(format!("`{name}` is not a table name. {TABLE_SYNTAX}"));
            }
            let spec = parse_table(name, tokens)
                .and_then(|it| self.check_against(&it, &specs).map(|()| it));
            specs.push(spec.map_err(|reason| format!("table {name}: {reason}"))?);
        }
        Ok(specs)
    }

    /// Refuses a table that contradicts an earlier table or another setting.
    fn check_against(&self, spec: &TableSpec, earlier: &[TableSpec]) -> Result<(), String> {
        if earlier.iter().any(|other| other.name() == spec.name()) {
            return Err("the table is configured twice. Keep one".to_owned());
        }
        let Some(number) = spec.number() else { return Ok(()) };
        if let Some(other) = earlier.iter().find(|other| other.number() == Some(number)) {
            return Err(format!("{} has the index {number} too. Choose another", other.name()));
        }
        if self.strict_databases.contains(&number) && !spec.config().is_strict() {
            return Err(format!(
                "its index {number} is listed in strict-databases. Add consistency=strict, or \
                 choose another index"
            ));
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

fn parse_table<'t>(
    name: &str,
    options: impl Iterator<Item = &'t str>,
) -> Result<TableSpec, String> {
    let is_numbered = (1..16).any(|number| name == format!("db{number}"));
    if is_numbered || name == "default" || name.starts_with("tombolo:") {
        return Err("this name is reserved for a built-in table. Choose another name".to_owned());
    }
    let mut config = TableConfig::default();
    let mut number = None;
    let mut given = BTreeSet::new();
    for option in options {
        let malformed = || format!("`{option}` is not an option. {TABLE_SYNTAX}");
        let (key, value) = option.split_once('=').ok_or_else(malformed)?;
        let key = key.replace('-', "_");
        let wrong = |accepted: &str| format!("`{option}` is not valid. Expected {accepted}");
        match key.as_str() {
            "kind" => config.kind = parse_option(value)?,
            "policy" => config.policy = parse_option(value)?,
            "owner_down" => config.owner_down = parse_option(value)?,
            "merge" => config.merge = parse_option(value)?,
            "consistency" => config.consistency = parse_option(value)?,
            "evict" => config.evict = parse_option(value)?,
            "encoding" => config.encoding = parse_option(value)?,
            "ttl" => config.ttl = Some(duration(value).ok_or_else(|| wrong(DURATION.accepted))?),
            "max_memory" => {
                let bytes = byte_count(value).ok_or_else(|| wrong("a size, such as 100MB"))?;
                config.max_memory = Some(bytes);
            }
            "index" => number = Some(value.parse().map_err(|_| wrong("a number from 1 to 15"))?),
            _ => {
                return Err(format!("there is no option `{key}`. The options are {TABLE_OPTIONS}"));
            }
        }
        if !given.insert(key.clone()) {
            return Err(format!("`{key}` is given twice. Keep one"));
        }
    }
    TableSpec::new(name, config, number)
}

fn parse_option<T: FromStr<Err: Display>>(text: &str) -> Result<T, String> {
    text.parse().map_err(|error: T::Err| error.to_string())
}

#[cfg(test)]
mod tests;
