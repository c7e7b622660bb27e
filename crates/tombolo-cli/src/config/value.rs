//! The types of values that settings have, such as a duration or a socket address.
//!
//! Each [`ValueType`] has a parser, and a description of what the parser accepts. The description
//! completes the error message: "`5` is not valid. Expected a positive integer with a unit".

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tombolo_node::{Ack, Consistency, Evict, FailoverScope};
use tracing_subscriber::filter::Targets;

/// The syntax of a setting's value.
pub(super) struct ValueType<T> {
    /// Placeholder for the value in `--help`, such as `IP:PORT`.
    pub placeholder: &'static str,
    /// Description of the accepted values, for error messages.
    pub accepted: &'static str,
    /// Parser of the values as they were given.
    pub parse: ValueParser<T>,
}

/// A parser for a setting. Each function returns `None` for an invalid value.
pub(super) enum ValueParser<T> {
    /// Parses a single value.
    One(fn(&str) -> Option<T>),
    /// Parses a switch, whose flag may be given without a value to mean `true`.
    Switch(fn(&str) -> Option<T>),
    /// Takes a list: a text with commas, a repeated flag, or a list in the file.
    Joined(fn(&str) -> Option<T>),
    /// Takes a list whose values may contain commas.
    Each(fn(&[String]) -> Option<T>),
}

pub(super) const NAME: ValueType<String> = ValueType {
    placeholder: "NAME",
    accepted: "1 to 64 letters, digits, dots, dashes and underscores",
    parse: ValueParser::One(name),
};

fn name(text: &str) -> Option<String> {
    let fits = (1..=64).contains(&text.len());
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
    (fits && text.bytes().all(plain)).then(|| text.to_owned())
}

pub(super) const NAMES: ValueType<Vec<String>> = ValueType {
    placeholder: "NAME,...",
    accepted: "1 to 64 letters, digits, dots, dashes and underscores, or \
     several such names with commas between them",
    parse: ValueParser::Joined(|text| text.split(',').map(|part| name(part.trim())).collect()),
};

pub(super) const ZONE: ValueType<String> = ValueType {
    placeholder: "ZONE",
    accepted: "a name such as eu, or two with a slash between them such as eu/a",
    // Either part may be empty, because a deployment template such as `$(REGION)/$(ZONE)` may have
    // no value for it.
    parse: ValueParser::One(|text| {
        let mut parts = text.splitn(2, '/').filter(|part| !part.is_empty());
        parts.all(|part| name(part).is_some()).then(|| text.to_owned())
    }),
};

pub(super) const DATABASES: ValueType<Vec<u8>> = ValueType {
    placeholder: "N,...",
    accepted: "database numbers from 0 to 15, with commas between them",
    parse: ValueParser::Joined(|text| {
        text.split(',').map(|part| part.trim().parse().ok().filter(|number| *number < 16)).collect()
    }),
};

pub(super) const SOCKET: ValueType<SocketAddr> = ValueType {
    placeholder: "IP:PORT",
    accepted: "IP:PORT, such as 127.0.0.1:7381, [::1]:7381 or 0.0.0.0:7381",
    parse: ValueParser::One(socket),
};

pub(super) const RESP_SOCKET: ValueType<SocketAddr> =
    ValueType { accepted: "IP:PORT, such as 127.0.0.1:7379, [::1]:7379 or 0.0.0.0:7379", ..SOCKET };

pub(super) const HTTP_SOCKET: ValueType<SocketAddr> =
    ValueType { accepted: "IP:PORT, such as 127.0.0.1:7380, [::1]:7380 or 0.0.0.0:7380", ..SOCKET };

pub(super) const SENTINEL_SOCKET: ValueType<SocketAddr> = ValueType {
    accepted: "IP:PORT, such as 127.0.0.1:26379, [::1]:26379 or 0.0.0.0:26379",
    ..SOCKET
};

fn socket(text: &str) -> Option<SocketAddr> {
    // `SocketAddr` does not parse host names, but `localhost` has a fixed meaning.
    if let Some(port) = text.strip_prefix("localhost:") {
        return format!("127.0.0.1:{port}").parse().ok();
    }
    text.parse().ok()
}

pub(super) const HOST_PORT: ValueType<String> = ValueType {
    placeholder: "HOST:PORT",
    accepted: "HOST:PORT, such as node-1.example:7381, 10.0.0.1:7381 or [fd00::1]:7381",
    parse: ValueParser::One(host_port),
};

fn host_port(text: &str) -> Option<String> {
    tombolo_node::discovery::check_address(text).ok().map(|()| text.to_owned())
}

pub(super) const SEEDS: ValueType<Vec<String>> = ValueType {
    placeholder: "HOST:PORT,...",
    accepted: "a list of HOST:PORT with commas between them, such as 10.0.0.1:7381,10.0.0.2:7381",
    parse: ValueParser::Joined(seeds),
};

/// Parses a list of addresses. Ignores extra commas, which scripts often leave in such lists.
fn seeds(text: &str) -> Option<Vec<String>> {
    let parts = text.split(',').map(str::trim).filter(|part| !part.is_empty());
    parts.map(host_port).collect()
}

pub(super) const DISCOVERY: ValueType<Vec<String>> = ValueType {
    placeholder: "SOURCE",
    // Accept any text here: `Config::check_combinations` validates the text, with a more precise
    // error.
    accepted: "the description of a source",
    parse: ValueParser::Each(|texts| Some(texts.to_vec())),
};

pub(super) const TABLES: ValueType<Vec<String>> = ValueType {
    placeholder: "TABLES",
    // Accept any text here: `Config::check_combinations` validates the text, with a more precise
    // error.
    accepted: "the name of a table with its settings",
    parse: ValueParser::Each(|texts| Some(texts.to_vec())),
};

pub(super) const PASSWORD: ValueType<String> = ValueType {
    placeholder: "PASSWORD",
    accepted: "a string that is not empty",
    parse: ValueParser::One(password),
};

fn password(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

pub(super) const SECRETS: ValueType<Vec<String>> = ValueType {
    placeholder: "SECRET",
    accepted: PASSWORD.accepted,
    parse: ValueParser::Each(|texts| texts.iter().map(|text| password(text)).collect()),
};

pub(super) const EVICTION: ValueType<Evict> = ValueType {
    placeholder: "POLICY",
    accepted: "noeviction, allkeys-lru, allkeys-lfu, allkeys-random, volatile-lru, volatile-lfu, \
               volatile-random or volatile-ttl",
    parse: ValueParser::One(|text| text.parse().ok()),
};

pub(super) const CONSISTENCY: ValueType<Consistency> = ValueType {
    placeholder: "MODE",
    accepted: "ordered, zonal, eventual or strict",
    parse: ValueParser::One(|text| text.parse().ok()),
};

pub(super) const FAILOVER_SCOPE: ValueType<FailoverScope> = ValueType {
    placeholder: "cluster|site",
    accepted: "cluster or site",
    parse: ValueParser::One(|text| text.parse().ok()),
};

pub(super) const ACK: ValueType<Ack> = ValueType {
    placeholder: "all|local|N",
    accepted: "all (linked nodes), local, or how many nodes must have a write, this one \
               included: 1, 2, ...",
    parse: ValueParser::One(ack),
};

fn ack(text: &str) -> Option<Ack> {
    match text {
        "all" => Some(Ack::All),
        "local" => Some(Ack::Local),
        _ => text.parse().ok().filter(|count| *count > 0).map(Ack::Count),
    }
}

pub(super) const NODES: ValueType<usize> = ValueType {
    placeholder: "NODES",
    accepted: "the number of nodes in the cluster, such as 3",
    parse: ValueParser::One(count),
};

pub(super) const COUNT: ValueType<usize> = ValueType {
    placeholder: "N",
    accepted: "a positive integer, such as 1000",
    parse: ValueParser::One(count),
};

pub(super) const THREADS: ValueType<usize> = ValueType {
    placeholder: "N",
    accepted: "a whole number from 1 to 256",
    parse: ValueParser::One(|text| count(text).filter(|threads| *threads <= 256)),
};

fn count(text: &str) -> Option<usize> {
    text.parse().ok().filter(|count| *count > 0)
}

pub(super) const DURATION_OR_NEVER: ValueType<Option<Duration>> = ValueType {
    placeholder: "DURATION|never",
    accepted: "never, or a positive integer with a unit, such as 500ms, 5s or 2m",
    parse: ValueParser::One(duration_or_never),
};

/// Parses a duration, or `never` as the inner `None`.
fn duration_or_never(text: &str) -> Option<Option<Duration>> {
    if text == "never" { Some(None) } else { duration(text).map(Some) }
}

pub(super) const DURATION: ValueType<Duration> = ValueType {
    placeholder: "DURATION",
    accepted: "a positive integer with a unit, such as 500ms, 5s or 2m",
    parse: ValueParser::One(duration),
};

/// Parses a duration.
pub(super) fn duration(text: &str) -> Option<Duration> {
    let digits = text.find(|letter: char| !letter.is_ascii_digit())?;
    let (count, unit) = text.split_at(digits);
    let millis: u64 = match unit {
        "ms" => 1,
        "s" => 1_000,
        "m" => 60_000,
        "h" => 3_600_000,
        _ => return None,
    };
    let total = count.parse::<u64>().ok()?.checked_mul(millis)?;
    (total > 0).then(|| Duration::from_millis(total))
}

pub(super) const DIRECTORY: ValueType<PathBuf> = ValueType {
    placeholder: "DIR",
    accepted: "the path of a directory. Tombolo does not expand `~`, so write the full path",
    parse: ValueParser::One(path),
};

pub(super) const FILE: ValueType<PathBuf> = ValueType {
    placeholder: "FILE.pem",
    accepted: "the path of a file, not its content. Tombolo does not expand `~`, so write the full \
               path",
    parse: ValueParser::One(|text| path(text).filter(|_| !text.contains("-----BEGIN"))),
};

pub(super) const ACL_FILE: ValueType<PathBuf> = ValueType { placeholder: "FILE", ..FILE };

fn path(text: &str) -> Option<PathBuf> {
    Some(PathBuf::from(text)).filter(|path| is_usable(path))
}

/// Returns false for an empty path, and for a path that starts with `~/`. Only a shell expands `~`,
/// and not in a file or in `--data-dir=~/x`. The node would create a directory named `~`.
fn is_usable(path: &Path) -> bool {
    !path.as_os_str().is_empty() && !path.starts_with("~")
}

/// Checks the path of a directory, for a flag that is not a setting.
///
/// # Errors
///
/// A description of the accepted values.
pub fn check_directory(path: PathBuf) -> Result<PathBuf, String> {
    if is_usable(&path) { Ok(path) } else { Err(format!("expected {}", DIRECTORY.accepted)) }
}

pub(super) const SIZE: ValueType<usize> = ValueType {
    placeholder: "SIZE",
    accepted: "a positive number of bytes with an optional unit, such as 65536, 64KiB, 4MiB, 1GB",
    parse: ValueParser::One(|text| usize::try_from(byte_count(text)?).ok()),
};

/// Limit of the memory of a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MaxMemory {
    /// Percentage of the memory that the machine or container allows this process to use.
    Percent(u8),
    /// Number of bytes.
    Bytes(u64),
    /// No limit.
    Unlimited,
}

pub(super) const MEMORY: ValueType<MaxMemory> = ValueType {
    placeholder: "LIMIT",
    accepted: "a percentage from 1% to 100%, a number of bytes with an optional unit such as \
               512MiB or 4GB, or unlimited",
    parse: ValueParser::One(memory),
};

fn memory(text: &str) -> Option<MaxMemory> {
    if text == "unlimited" {
        return Some(MaxMemory::Unlimited);
    }
    let Some(percent) = text.strip_suffix('%') else {
        return byte_count(text).map(MaxMemory::Bytes);
    };
    let percent = percent.parse().ok().filter(|percent| (1..=100).contains(percent));
    percent.map(MaxMemory::Percent)
}

pub(super) const RATE: ValueType<u64> = ValueType {
    placeholder: "RATE",
    accepted: "a positive number of bytes per second with an optional unit, such as 500000, 500KB, \
               50MB, 20MiB/s",
    parse: ValueParser::One(|text| byte_count(text.strip_suffix("/s").unwrap_or(text))),
};

/// Parses a number of bytes. Units distinguish 1000 (`kB`) from 1024 (`KiB`), but are
/// case-insensitive.
pub fn byte_count(text: &str) -> Option<u64> {
    let letters = text.find(|letter: char| !letter.is_ascii_digit()).unwrap_or(text.len());
    let (count, unit) = text.split_at(letters);
    // In `redis.conf` a `kb` is 1024 bytes. Here it is 1000, as the standards say.
    let scale: u64 = match unit.trim_start().to_ascii_lowercase().as_str() {
        "" | "b" => 1,
        "kb" => 1_000,
        "mb" => 1_000_000,
        "gb" => 1_000_000_000,
        "kib" => 1 << 10,
        "mib" => 1 << 20,
        "gib" => 1 << 30,
        _ => return None,
    };
    count.parse::<u64>().ok()?.checked_mul(scale).filter(|total| *total > 0)
}

pub(super) const BOOLEAN: ValueType<bool> = ValueType {
    placeholder: "true|false",
    accepted: "true or false",
    parse: ValueParser::Switch(|text| text.parse().ok()),
};

pub(super) const FILTER: ValueType<Targets> = ValueType {
    placeholder: "FILTER",
    accepted: "off, error, warn, info, debug or trace, or TARGET=LEVEL such as \
     tombolo=debug, or several of them with commas between",
    parse: ValueParser::One(filter),
};

/// Parses a log filter. A bare word must be a level: the library would treat a misspelt level as a
/// target, and silence the log.
fn filter(text: &str) -> Option<Targets> {
    const LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];
    let right = |directive: &str| {
        let (target, level) = directive.split_once('=').unwrap_or(("any", directive));
        !target.is_empty() && LEVELS.contains(&level.to_ascii_lowercase().as_str())
    };
    text.split(',').all(right).then(|| text.parse().ok()).flatten()
}
