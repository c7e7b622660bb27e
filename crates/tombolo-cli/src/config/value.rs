//! Kinds of values, each with its parser and the description of what it accepts.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use tombolo_node::{Ack, Consistency, Evict, FailoverScope};
use tracing_subscriber::filter::Targets;

use super::setting::{Parse, Value};

pub(super) const NAME: Value<String> = Value {
    placeholder: "NAME",
    accepted: "1 to 64 letters, digits, dots, dashes and underscores",
    parse: Parse::One(name),
};

fn name(text: &str) -> Option<String> {
    let fits = (1..=64).contains(&text.len());
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
    (fits && text.bytes().all(plain)).then(|| text.to_owned())
}

pub(super) const NAMES: Value<Vec<String>> = Value {
    placeholder: "NAME,...",
    accepted: "1 to 64 letters, digits, dots, dashes and underscores, or \
     several such names with commas between them",
    parse: Parse::Joined(|text| text.split(',').map(|part| name(part.trim())).collect()),
};

pub(super) const ZONE: Value<String> = Value {
    placeholder: "ZONE",
    accepted: "a name such as eu, or two with a slash between them such as eu/a",
    // A template may leave either part empty.
    parse: Parse::One(|text| {
        let mut parts = text.splitn(2, '/').filter(|part| !part.is_empty());
        parts.all(|part| name(part).is_some()).then(|| text.to_owned())
    }),
};

pub(super) const DATABASES: Value<Vec<u8>> = Value {
    placeholder: "N,...",
    accepted: "database numbers from 0 to 15, with commas between them",
    parse: Parse::Joined(|text| {
        text.split(',').map(|part| part.trim().parse().ok().filter(|number| *number < 16)).collect()
    }),
};

pub(super) const SOCKET: Value<SocketAddr> = Value {
    placeholder: "IP:PORT",
    accepted: "IP:PORT, such as 127.0.0.1:7381, [::1]:7381 or 0.0.0.0:7381",
    parse: Parse::One(socket),
};

pub(super) const RESP_SOCKET: Value<SocketAddr> =
    Value { accepted: "IP:PORT, such as 127.0.0.1:7379, [::1]:7379 or 0.0.0.0:7379", ..SOCKET };

pub(super) const HTTP_SOCKET: Value<SocketAddr> =
    Value { accepted: "IP:PORT, such as 127.0.0.1:7380, [::1]:7380 or 0.0.0.0:7380", ..SOCKET };

pub(super) const SENTINEL_SOCKET: Value<SocketAddr> =
    Value { accepted: "IP:PORT, such as 127.0.0.1:26379, [::1]:26379 or 0.0.0.0:26379", ..SOCKET };

fn socket(text: &str) -> Option<SocketAddr> {
    // `SocketAddr` does not parse host names, but `localhost` has a fixed meaning.
    if let Some(port) = text.strip_prefix("localhost:") {
        return format!("127.0.0.1:{port}").parse().ok();
    }
    text.parse().ok()
}

pub(super) const HOST_PORT: Value<String> = Value {
    placeholder: "HOST:PORT",
    accepted: "HOST:PORT, such as node-1.example:7381, 10.0.0.1:7381 or [fd00::1]:7381",
    parse: Parse::One(host_port),
};

fn host_port(text: &str) -> Option<String> {
    tombolo_node::discovery::check_address(text).ok().map(|()| text.to_owned())
}

pub(super) const SEEDS: Value<Vec<String>> = Value {
    placeholder: "HOST:PORT,...",
    accepted: "a list of HOST:PORT with commas between them, such as 10.0.0.1:7381,10.0.0.2:7381",
    parse: Parse::Joined(seeds),
};

/// Parses a list of addresses. Ignores extra commas, which scripts often leave in such lists.
fn seeds(text: &str) -> Option<Vec<String>> {
    let parts = text.split(',').map(str::trim).filter(|part| !part.is_empty());
    parts.map(host_port).collect()
}

pub(super) const DISCOVERY: Value<Vec<String>> = Value {
    placeholder: "SOURCE",
    // Accept any text here: `check_together` validates it with a more precise error.
    accepted: "the description of a source",
    parse: Parse::Each(|texts| Some(texts.to_vec())),
};

pub(super) const TABLES: Value<Vec<String>> = Value {
    placeholder: "TABLES",
    // Accept any text here: `check_together` validates it with a more precise error.
    accepted: "the name of a table with its settings",
    parse: Parse::Each(|texts| Some(texts.to_vec())),
};

pub(super) const PASSWORD: Value<String> = Value {
    placeholder: "PASSWORD",
    accepted: "a string that is not empty",
    parse: Parse::One(password),
};

fn password(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

pub(super) const SECRETS: Value<Vec<String>> = Value {
    placeholder: "SECRET",
    accepted: PASSWORD.accepted,
    parse: Parse::Each(|texts| texts.iter().map(|text| password(text)).collect()),
};

pub(super) const EVICTION: Value<Evict> = Value {
    placeholder: "POLICY",
    accepted: "noeviction, allkeys-lru, allkeys-lfu, allkeys-random, volatile-lru, volatile-lfu, \
               volatile-random or volatile-ttl",
    parse: Parse::One(|text| text.parse().ok()),
};

pub(super) const CONSISTENCY: Value<Consistency> = Value {
    placeholder: "MODE",
    accepted: "ordered, zonal, eventual or strict",
    parse: Parse::One(|text| text.parse().ok()),
};

pub(super) const FAILOVER_SCOPE: Value<FailoverScope> = Value {
    placeholder: "cluster|site",
    accepted: "cluster or site",
    parse: Parse::One(|text| text.parse().ok()),
};

pub(super) const ACK: Value<Ack> = Value {
    placeholder: "all|local|N",
    accepted: "all (linked nodes), local, or how many nodes must have a write, this one \
               included: 1, 2, ...",
    parse: Parse::One(ack),
};

fn ack(text: &str) -> Option<Ack> {
    match text {
        "all" => Some(Ack::All),
        "local" => Some(Ack::Local),
        _ => text.parse().ok().filter(|count| *count > 0).map(Ack::Count),
    }
}

pub(super) const NODES: Value<usize> = Value {
    placeholder: "NODES",
    accepted: "the number of nodes in the cluster, such as 3",
    parse: Parse::One(count),
};

pub(super) const COUNT: Value<usize> = Value {
    placeholder: "N",
    accepted: "a positive integer, such as 1000",
    parse: Parse::One(count),
};

pub(super) const THREADS: Value<usize> = Value {
    placeholder: "N",
    accepted: "a whole number from 1 to 256",
    parse: Parse::One(|text| count(text).filter(|threads| *threads <= 256)),
};

fn count(text: &str) -> Option<usize> {
    text.parse().ok().filter(|count| *count > 0)
}

pub(super) const PATIENCE: Value<Option<Duration>> = Value {
    placeholder: "DURATION|never",
    accepted: "never, or a positive integer with a unit, such as 500ms, 5s or 2m",
    parse: Parse::One(patience),
};

/// Parses a duration, or `never` as the inner `None`.
fn patience(text: &str) -> Option<Option<Duration>> {
    if text == "never" { Some(None) } else { duration(text).map(Some) }
}

pub(super) const DURATION: Value<Duration> = Value {
    placeholder: "DURATION",
    accepted: "a positive integer with a unit, such as 500ms, 5s or 2m",
    parse: Parse::One(duration),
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

pub(super) const FOLDER: Value<PathBuf> = Value {
    placeholder: "DIR",
    accepted: "the path of a directory, which is created if it does not exist",
    parse: Parse::One(folder),
};

pub(super) const FILE: Value<PathBuf> = Value {
    placeholder: "FILE.pem",
    accepted: "the path of a file, not its content",
    parse: Parse::One(|text| folder(text).filter(|_| !text.contains("-----BEGIN"))),
};

pub(super) const ACL_FILE: Value<PathBuf> = Value { placeholder: "FILE", ..FILE };

fn folder(text: &str) -> Option<PathBuf> {
    (!text.is_empty()).then(|| PathBuf::from(text))
}

pub(super) const SIZE: Value<usize> = Value {
    placeholder: "SIZE",
    accepted: "a positive number of bytes with an optional unit, such as 65536, 64KiB, 4MiB, 1GB",
    parse: Parse::One(|text| usize::try_from(byte_count(text)?).ok()),
};

/// Limit of the memory of a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MaxMemory {
    /// Percentage of what the system grants to this process.
    Share(u8),
    /// Number of bytes.
    Bytes(u64),
    /// No limit.
    Unlimited,
}

pub(super) const MEMORY: Value<MaxMemory> = Value {
    placeholder: "LIMIT",
    accepted: "a percentage from 1% to 100%, a number of bytes with an optional unit such as \
               512MiB or 4GB, or unlimited",
    parse: Parse::One(memory),
};

fn memory(text: &str) -> Option<MaxMemory> {
    if text == "unlimited" {
        return Some(MaxMemory::Unlimited);
    }
    let Some(percent) = text.strip_suffix('%') else {
        return byte_count(text).map(MaxMemory::Bytes);
    };
    let percent = percent.parse().ok().filter(|percent| (1..=100).contains(percent));
    percent.map(MaxMemory::Share)
}

pub(super) const RATE: Value<u64> = Value {
    placeholder: "RATE",
    accepted: "a positive number of bytes per second with an optional unit, such as 500000, 500KB, \
               50MB, 20MiB/s",
    parse: Parse::One(|text| byte_count(text.strip_suffix("/s").unwrap_or(text))),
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

pub(super) const TRUTH: Value<bool> = Value {
    placeholder: "true|false",
    accepted: "true or false",
    parse: Parse::Switch(|text| text.parse().ok()),
};

pub(super) const FILTER: Value<Targets> = Value {
    placeholder: "FILTER",
    accepted: "off, error, warn, info, debug or trace, or TARGET=LEVEL such as \
     tombolo=debug, or several of them with commas between",
    parse: Parse::One(filter),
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
