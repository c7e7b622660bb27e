//! CONFIG: the settings that Redis clients and tools ask for. A few can be changed.

use std::{ops::RangeInclusive, sync::atomic::Ordering::Relaxed, time::Duration};

use tombolo::raw::glob;

use super::{
    super::{
        changes::{Classes, KEYS, NOTIFY},
        databases,
        failure::{Failure, quoted},
        number::parse_i64,
        parser::Args,
        reply::Reply,
        session::Session,
        tuning::Tuning,
    },
    CommandResult, Flow, Slow, acl,
};
use crate::{
    declare::{DeclarationChanges, Field},
    operate,
    resp::acl::DEFAULT_USER,
};

/// Placeholder for a command that only has subcommands. Never called, because the arity check
/// refuses the command without a subcommand first.
pub(crate) fn incomplete(_: &mut Session, _: Args<'_>, _: &mut Reply) -> CommandResult {
    Err(Failure::Syntax)
}

/// A setting under its name in Redis.
struct Setting {
    name: &'static str,
    get: fn(&Session) -> String,
    /// Parses a new value. `None` if the setting is fixed while the node runs.
    parse: Option<Parse>,
}

/// A validated change of a setting.
enum Change {
    Here(Box<dyn FnOnce(&Session)>),
    /// Alteration of the selected table on every node. The alteration can still fail.
    Table(DeclarationChanges),
    /// Change of the notifications on every node.
    Notices(Classes),
}
/// Parses a value. The error says why it is refused.
type Parse = fn(&[u8]) -> Result<Change, String>;

const fn fixed(name: &'static str, get: fn(&Session) -> String) -> Setting {
    Setting { name, get, parse: None }
}

/// Name of the only setting that belongs to the selected table, on every node.
pub(crate) const TABLE_SETTING: &str = "maxmemory-policy";

const SETTINGS: &[Setting] = &[
    fixed("maxclients", |session| session.shared.settings.max_connections.to_string()),
    fixed("proto-max-bulk-len", |session| session.shared.settings.max_bulk.to_string()),
    fixed("databases", |_| databases::DATABASES.to_string()),
    fixed("port", |session| session.shared.port.to_string()),
    Setting {
        name: "timeout",
        get: |session| session.shared.idle_timeout().unwrap_or_default().as_secs().to_string(),
        parse: Some(|value| {
            let limit = Duration::from_secs(between(value, 0..=i32::MAX as u64)?);
            here(move |session| session.shared.set_idle_timeout(limit))
        }),
    },
    fixed("save", |_| String::new()),
    fixed("appendonly", |_| "no".to_owned()),
    Setting {
        name: "maxmemory",
        get: |session| session.shared.node.memory().limit.unwrap_or(0).to_string(),
        parse: Some(|value| {
            let limit = parse_memory(value).ok_or("argument must be a memory value")?;
            here(move |session| {
                // As in Redis, 0 stands for no limit.
                session.shared.node.set_max_memory(Some(limit).filter(|limit| *limit > 0))
            })
        }),
    },
    Setting {
        name: TABLE_SETTING,
        get: |session| session.table.declaration().evict.to_string(),
        parse: Some(|value| {
            let mut changes = DeclarationChanges::default();
            let set = changes.set(Field::Evict, &String::from_utf8_lossy(value));
            set.map_err(|error| error.to_string())?;
            Ok(Change::Table(changes))
        }),
    },
    fixed("cluster-enabled", |_| "no".to_owned()),
    fixed("io-threads", |_| "1".to_owned()),
    fixed("latency-tracking", |_| "yes".to_owned()),
    fixed("latency-tracking-info-percentiles", |_| "50 99 99.9".to_owned()),
    Setting {
        name: "slowlog-log-slower-than",
        get: |session| session.shared.statistics.slow_log.threshold.load(Relaxed).to_string(),
        parse: Some(|value| {
            let micros = parse_i64(value).ok_or(NOT_A_NUMBER)?;
            here(move |session| session.shared.statistics.slow_log.threshold.store(micros, Relaxed))
        }),
    },
    Setting {
        name: "slowlog-max-len",
        get: |session| session.shared.statistics.slow_log.most.load(Relaxed).to_string(),
        parse: Some(|value| {
            let entries = between(value, 0..=MOST_ENTRIES)?;
            here(move |session| session.shared.statistics.slow_log.most.store(entries, Relaxed))
        }),
    },
    Setting {
        name: "acllog-max-len",
        get: |session| session.shared.settings.refusals.most.load(Relaxed).to_string(),
        parse: Some(|value| {
            let entries = between(value, 0..=MOST_ENTRIES)? as usize;
            here(move |session| session.shared.settings.refusals.most.store(entries, Relaxed))
        }),
    },
    Setting {
        name: "tracking-table-max-keys",
        get: |session| session.shared.changes.caches.most().to_string(),
        parse: Some(|value| {
            let most = between(value, 1..=KEYS as u64)?;
            here(move |session| session.shared.limit_caches(most as usize))
        }),
    },
    Setting {
        name: "latency-monitor-threshold",
        get: |session| session.shared.statistics.monitor.threshold.load(Relaxed).to_string(),
        parse: Some(|value| {
            let millis = between(value, 0..=i64::MAX as u64)?;
            here(move |session| session.shared.statistics.monitor.threshold.store(millis, Relaxed))
        }),
    },
    Setting {
        name: NOTIFY,
        get: |session| {
            session.shared.refresh_notices();
            session.shared.changes.notices.classes().letters()
        },
        parse: Some(|value| {
            let classes = Classes::parse(value)
                .ok_or("Invalid event class character. Use 'Ag$lshzxeKEtmdn'.")?;
            Ok(Change::Notices(classes))
        }),
    },
];

fn here(change: impl FnOnce(&Session) + 'static) -> Result<Change, String> {
    Ok(Change::Here(Box::new(change)))
}

/// Maximum number of bytes that are kept of a [`Tuning`] value.
const LONGEST_TUNING: usize = 64;

/// Maximum number of slow log entries, each of which may take several kilobytes.
const MOST_ENTRIES: u64 = 100_000;

const NOT_A_NUMBER: &str = "argument couldn't be parsed into an integer";

fn between(value: &[u8], range: RangeInclusive<u64>) -> Result<u64, String> {
    let number = parse_i64(value).ok_or(NOT_A_NUMBER)?;
    let number = u64::try_from(number).ok().filter(|number| range.contains(number));
    let [least, most] = [range.start(), range.end()];
    number.ok_or_else(|| format!("argument must be between {least} and {most} inclusive"))
}

pub(crate) fn get(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    let wanted = |setting: &&Setting| {
        let name = setting.name.as_bytes();
        args.from(2).any(|pattern| glob::matches(&pattern.to_ascii_lowercase(), name))
    };
    let found: Vec<_> = SETTINGS.iter().filter(wanted).collect();
    // These settings have no effect, but test suites read back what they have set.
    let tuning = session.shared.tuning.find(|name| {
        args.from(2).any(|pattern| glob::matches(&pattern.to_ascii_lowercase(), name.as_bytes()))
    });
    reply.map(found.len() + tuning.len());
    for setting in found {
        reply.text(setting.name);
        reply.text(&(setting.get)(session));
    }
    for (name, value) in tuning {
        reply.text(name);
        reply.text(&value);
    }
    Ok(Flow::Next)
}

/// Executes CONFIG SET. Changes all named settings, or none if one of them is refused.
pub(crate) fn set(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    if !args.len().is_multiple_of(2) {
        return Err(Failure::Arity("config|set"));
    }
    if (2..args.len()).step_by(2).any(|at| args.at(at).eq_ignore_ascii_case(PASSWORD.as_bytes())) {
        // The password is a change of the user `default`, which must reach all nodes.
        return set_password(session, args);
    }
    let mut changes: Vec<Change> = Vec::new();
    let mut names: Vec<&str> = Vec::new();
    for at in (2..args.len()).step_by(2) {
        if let Some(name) = Tuning::name(args.at(at)) {
            let value = quoted(args.at(at + 1), LONGEST_TUNING);
            changes.extend(here(move |session| session.shared.tuning.set(name, value)));
            continue;
        }
        let setting = find(args.at(at))?;
        if names.contains(&setting.name) {
            return Err(refusal(setting.name, "duplicate parameter"));
        }
        names.push(setting.name);
        let value = args.at(at + 1);
        match setting.parse {
            Some(parse) => {
                changes.push(parse(value).map_err(|why| refusal(setting.name, &why))?);
            }
            // Accept an immutable setting if the value is unchanged: tools often set what already
            // holds.
            None if (setting.get)(session).as_bytes() == value => {}
            None => {
                let why = "can't set immutable config: give it when the node starts, by a flag, an \
                           environment variable or the configuration file";
                return Err(refusal(setting.name, why));
            }
        }
    }
    let mut changes_here = Vec::new();
    let mut notices = None;
    for change in changes {
        match change {
            Change::Here(change) => changes_here.push(change),
            Change::Notices(classes) => notices = Some(classes),
            Change::Table(changes) => {
                operate::alter(&session.shared.node, session.table.name(), changes)?;
            }
        }
    }
    // Apply the local changes last, once no value can be refused any more.
    changes_here.into_iter().for_each(|change| change(session));
    if let Some(classes) = notices {
        return Ok(Flow::Slow(Slow::Notify(classes)));
    }
    reply.ok();
    Ok(Flow::Next)
}

/// The setting for the password of the user `default`.
const PASSWORD: &str = "requirepass";

/// Changes the password of the user `default` on every node. An empty password turns authentication
/// off.
fn set_password(session: &Session, args: Args<'_>) -> CommandResult {
    if args.len() > 4 {
        return Err(refusal(PASSWORD, "set it in a command of its own"));
    }
    if session.shared.settings.password.is_some() {
        let why = "this node was started with a password: change it there, or add another one with \
                   ACL SETUSER";
        return Err(refusal(PASSWORD, why));
    }
    let rule = match args.at(3) {
        b"" => b"nopass".to_vec(),
        password => [b">".as_slice(), password].concat(),
    };
    let words: [&[u8]; 5] =
        [b"acl", b"setuser", DEFAULT_USER.as_bytes(), b"resetpass", rule.as_slice()];
    Ok(Flow::Slow(Slow::Users(acl::Change::Set(words.into_iter().collect()))))
}

fn find(name: &[u8]) -> Result<&'static Setting, Failure> {
    let is_meant = |setting: &&Setting| setting.name.as_bytes().eq_ignore_ascii_case(name);
    SETTINGS.iter().find(is_meant).ok_or_else(|| {
        let name = quoted(name, 128);
        Failure::Other(format!(
            "ERR Unknown option or number of arguments for CONFIG SET - '{name}'"
        ))
    })
}

fn refusal(name: &str, why: &str) -> Failure {
    Failure::Other(format!("ERR CONFIG SET failed (possibly related to argument '{name}') - {why}"))
}

/// Executes CONFIG RESETSTAT.
pub(crate) fn reset_counters(
    session: &mut Session,
    _: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    session.shared.counters.reset();
    session.shared.statistics.reset();
    reply.ok();
    Ok(Flow::Next)
}

/// Refuses CLUSTER with the error that clients expect from a Redis without cluster mode.
pub(crate) fn no_cluster(_: &mut Session, _: Args<'_>, _: &mut Reply) -> CommandResult {
    Err(Failure::other("ERR This instance has cluster support disabled"))
}

/// Answers MODULE LIST with an empty list.
pub(crate) fn no_modules(_: &mut Session, _: Args<'_>, reply: &mut Reply) -> CommandResult {
    reply.array(0);
    Ok(Flow::Next)
}

/// Parses a number of bytes with Redis's units, where `k` is 1000 and `kb` 1024.
pub(crate) fn parse_memory(text: &[u8]) -> Option<u64> {
    let text = std::str::from_utf8(text).ok()?.to_ascii_lowercase();
    let digits = text.find(|letter: char| !letter.is_ascii_digit()).unwrap_or(text.len());
    let (count, unit) = text.split_at(digits);
    let scale: u64 = match unit {
        "" | "b" => 1,
        // As in Redis, `k` is 1,000 and `kb` is 1,024.
        "k" => 1_000,
        "kb" => 1 << 10,
        "m" => 1_000_000,
        "mb" => 1 << 20,
        "g" => 1_000_000_000,
        "gb" => 1 << 30,
        _ => return None,
    };
    count.parse::<u64>().ok()?.checked_mul(scale)
}

#[cfg(test)]
mod tests {
    use super::parse_memory;

    #[test]
    fn memory_has_the_units_of_redis() {
        let cases = [("0", 0), ("100", 100), ("2k", 2_000), ("2KB", 2_048), ("1gb", 1 << 30)];
        for (text, bytes) in cases {
            assert_eq!(parse_memory(text.as_bytes()), Some(bytes), "{text}");
        }
        for wrong in ["", "-1", "1 mb", "1.5gb", "all", "99999999999gb"] {
            assert_eq!(parse_memory(wrong.as_bytes()), None, "{wrong}");
        }
    }
}
