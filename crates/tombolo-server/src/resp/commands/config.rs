//! `CONFIG`: the settings that Redis clients and tools read, under their Redis names.
//!
//! Most are fixed while the node runs. `CONFIG SET` changes `maxmemory-policy`,
//! `notify-keyspace-events` and `requirepass` on all nodes, and the other mutable settings only on
//! this node. The file also has the commands that exist only to be refused, such as `CLUSTER`.

use std::ops::RangeInclusive;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tombolo_node::{Evict, TableConfig};
use tombolo_redis::protocol::{Args, Failure, ReplyBuffer, parse_i64, quoted};
use tombolo_redis::spec::{ADMIN, CommandResult, FAST, Group, Scope, Spec, WHILE_JOINING};
use tombolo_redis::{DATABASES, glob};

use super::acl::apply_rules;
use super::entry::{CommandEntry, boxed, help, later, now};
use crate::admin::AdminFailure;
use crate::resp::acl::DEFAULT_USER;
use crate::resp::internal_tables;
use crate::resp::notify::{EventClasses, MAX_TRACKED_KEYS, NOTIFY};
use crate::resp::server::POLICY;
use crate::resp::session::Session;
use crate::resp::settings::IgnoredSettings;
use crate::table_spec::in_any_case;

#[rustfmt::skip]
pub(super) const COMMANDS: &[CommandEntry] = &[
    help(Spec::container("config", Group::Server,
        "Reads and changes settings, under their Redis names.")),
    now(get, Spec::server("config|get", -3, ADMIN | WHILE_JOINING, Group::Server,
        "pattern [pattern ...]", "Returns the settings that match a pattern.")),
    later(boxed!(set), Spec::server("config|set", -4, ADMIN, Group::Server,
        "parameter value [parameter value ...]",
        "Changes settings. Most settings can be set only when the node \
         starts.").scope(scope_of_set))
        .secret_from(password_in),
    now(reset_counters, Spec::server("config|resetstat", 2, ADMIN, Group::Server, "",
        "Resets the counters of INFO.")),
    help(Spec::help("config|help", Group::Server)),
    now(no_cluster, Spec::server("cluster", -2, 0, Group::Cluster, "subcommand",
        "Always fails, because Tombolo does not implement the Redis Cluster protocol.")),
    now(no_cluster, Spec::server("readonly", 1, FAST | WHILE_JOINING, Group::Connection, "",
        "Always fails, because Tombolo does not implement the Redis Cluster protocol.")),
    now(no_cluster, Spec::server("readwrite", 1, FAST | WHILE_JOINING, Group::Connection, "",
        "Always fails, because Tombolo does not implement the Redis Cluster protocol.")),
    now(no_cluster, Spec::server("asking", 1, FAST | WHILE_JOINING, Group::Connection, "",
        "Always fails, because Tombolo does not implement the Redis Cluster protocol.")),
    help(Spec::container("module", Group::Server,
        "Exists for compatibility. Tombolo does not support modules.")),
    now(no_modules, Spec::server("module|list", 2, ADMIN, Group::Server, "", "Always empty.")),
    help(Spec::help("module|help", Group::Server)),
];

/// A setting under its name in Redis.
struct Setting {
    name: &'static str,
    get: fn(&Session) -> String,
    /// Parses a new value. `None` if the setting is fixed while the node runs.
    parse: Option<SettingParser>,
}

/// A change of a setting whose value has been validated, but not applied yet.
enum SettingChange {
    Local(Box<dyn FnOnce(&Session) + Send>),
    /// A new eviction policy for the selected table and all numbered databases, on every node.
    /// Applying it can still fail.
    Policy(Evict),
    /// New classes of keyspace notifications, on every node.
    Notifications(EventClasses),
}
/// Parses a value. The error says why it is refused.
type SettingParser = fn(&[u8]) -> Result<SettingChange, String>;

const fn fixed(name: &'static str, get: fn(&Session) -> String) -> Setting {
    Setting { name, get, parse: None }
}

const SETTINGS: &[Setting] = &[
    fixed("maxclients", |session| session.server().settings().max_connections.to_string()),
    fixed("proto-max-bulk-len", |session| session.server().settings().max_bulk.to_string()),
    fixed("databases", |_| DATABASES.to_string()),
    fixed("port", |session| session.server().run_info().port().to_string()),
    Setting {
        name: "timeout",
        get: |session| {
            session.server().clients().idle_timeout().unwrap_or_default().as_secs().to_string()
        },
        parse: Some(|value| {
            let limit = Duration::from_secs(between(value, 0..=i32::MAX as u64)?);
            local_change(move |session| session.server().clients().set_idle_timeout(limit))
        }),
    },
    fixed("save", |_| String::new()),
    fixed("appendonly", |_| "no".to_owned()),
    Setting {
        name: "maxmemory",
        get: |session| session.server().node().memory().limit.unwrap_or(0).to_string(),
        parse: Some(|value| {
            let limit = parse_memory(value).ok_or("argument must be a memory value")?;
            local_change(move |session| {
                // As in Redis, 0 stands for no limit.
                session.server().node().set_max_memory(Some(limit).filter(|limit| *limit > 0))
            })
        }),
    },
    Setting {
        name: POLICY,
        get: |session| session.table().config().evict.to_string(),
        parse: Some(|value| {
            let evict = in_any_case::<Evict>(&String::from_utf8_lossy(value));
            evict.map(SettingChange::Policy).map_err(|error| error.to_string())
        }),
    },
    fixed("locale-collate", |_| "C".to_owned()),
    fixed("min-replicas-to-write", |_| "0".to_owned()),
    fixed("cluster-enabled", |_| "no".to_owned()),
    fixed("io-threads", |_| tokio::runtime::Handle::current().metrics().num_workers().to_string()),
    fixed("latency-tracking", |_| "yes".to_owned()),
    fixed("latency-tracking-info-percentiles", |_| "50 99 99.9".to_owned()),
    Setting {
        name: "slowlog-log-slower-than",
        get: |session| session.server().statistics().slow_log.threshold.load(Relaxed).to_string(),
        parse: Some(|value| {
            let micros = parse_i64(value).ok_or(NOT_A_NUMBER)?;
            local_change(move |session| {
                session.server().statistics().slow_log.threshold.store(micros, Relaxed)
            })
        }),
    },
    Setting {
        name: "slowlog-max-len",
        get: |session| session.server().statistics().slow_log.max_entries.load(Relaxed).to_string(),
        parse: Some(|value| {
            let entries = between(value, 0..=MAX_LOG_ENTRIES)?;
            local_change(move |session| {
                session.server().statistics().slow_log.max_entries.store(entries, Relaxed)
            })
        }),
    },
    Setting {
        name: "acllog-max-len",
        get: |session| session.server().settings().refusals.max_entries.load(Relaxed).to_string(),
        parse: Some(|value| {
            let entries = between(value, 0..=MAX_LOG_ENTRIES)? as usize;
            local_change(move |session| {
                session.server().settings().refusals.max_entries.store(entries, Relaxed)
            })
        }),
    },
    Setting {
        name: "tracking-table-max-keys",
        get: |session| session.server().notifier().caches.max_keys().to_string(),
        parse: Some(|value| {
            let max = between(value, 1..=MAX_TRACKED_KEYS as u64)?;
            local_change(move |session| session.server().notifier().limit_caches(max as usize))
        }),
    },
    Setting {
        name: "latency-monitor-threshold",
        get: |session| session.server().statistics().monitor.threshold.load(Relaxed).to_string(),
        parse: Some(|value| {
            let millis = between(value, 0..=i64::MAX as u64)?;
            local_change(move |session| {
                session.server().statistics().monitor.threshold.store(millis, Relaxed)
            })
        }),
    },
    Setting {
        name: NOTIFY,
        get: |session| {
            session.server().notifier().refresh();
            session.server().notifier().publisher.classes().letters()
        },
        parse: Some(|value| {
            let classes = EventClasses::parse(value)
                .ok_or("Invalid event class character. Use 'Ag$lshzxeKEtmdn'.")?;
            Ok(SettingChange::Notifications(classes))
        }),
    },
];

fn local_change(change: impl FnOnce(&Session) + Send + 'static) -> Result<SettingChange, String> {
    Ok(SettingChange::Local(Box::new(change)))
}

/// Maximum number of bytes that are kept of the value of a Redis setting which has no effect here,
/// such as `hz`.
const MAX_IGNORED_VALUE_BYTES: usize = 64;

/// Maximum number of slow log entries, each of which may take several kilobytes.
const MAX_LOG_ENTRIES: u64 = 100_000;

const NOT_A_NUMBER: &str = "argument couldn't be parsed into an integer";

fn between(value: &[u8], range: RangeInclusive<u64>) -> Result<u64, String> {
    let number = parse_i64(value).ok_or(NOT_A_NUMBER)?;
    let number = u64::try_from(number).ok().filter(|number| range.contains(number));
    let [least, max] = [range.start(), range.end()];
    number.ok_or_else(|| format!("argument must be between {least} and {max} inclusive"))
}

fn get(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let is_wanted = |name: &str| {
        args.from(2).any(|pattern| glob::matches(&pattern.to_ascii_lowercase(), name.as_bytes()))
    };
    let settings = SETTINGS.iter().filter(|setting| is_wanted(setting.name));
    let mut found: Vec<_> =
        settings.map(|setting| (setting.name, (setting.get)(session))).collect();
    // These settings have no effect, but test suites read back what they have set.
    found.extend(session.server().ignored_settings().find(is_wanted));
    reply.map(found.len());
    found.iter().for_each(|(name, value)| reply.field(name).text(value));
    Ok(())
}

/// Executes CONFIG SET. Changes all named settings, or none if one of them is refused.
async fn set(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    if !args.len().is_multiple_of(2) {
        return Err(Failure::Arity("config|set"));
    }
    if (2..args.len()).step_by(2).any(|at| args.at(at).eq_ignore_ascii_case(PASSWORD.as_bytes())) {
        // The password is a change of the user `default`, which must reach all nodes.
        set_password(session, args).await?;
        reply.ok();
        return Ok(());
    }
    let mut changes: Vec<SettingChange> = Vec::new();
    let mut names: Vec<&str> = Vec::new();
    for at in (2..args.len()).step_by(2) {
        if let Some(name) = IgnoredSettings::name(args.at(at)) {
            let value = quoted(args.at(at + 1), MAX_IGNORED_VALUE_BYTES);
            changes.extend(local_change(move |session| {
                session.server().ignored_settings().set(name, value)
            }));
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
            // Accept an immutable setting if the value is unchanged, because tools often set the
            // current value.
            None if (setting.get)(session).as_bytes() == value => {}
            None => {
                let why = "can't set immutable config: it cannot change while the node runs; \
                           `tombolo serve --help` lists the startup settings";
                return Err(refusal(setting.name, why));
            }
        }
    }
    let mut local_changes = Vec::new();
    let mut notifications = None;
    for change in changes {
        match change {
            SettingChange::Local(change) => local_changes.push(change),
            SettingChange::Notifications(classes) => notifications = Some(classes),
            SettingChange::Policy(evict) => set_policy(session, evict).await?,
        }
    }
    // Apply the local changes last, once no value can be refused any more.
    local_changes.into_iter().for_each(|change| change(session));
    if let Some(classes) = notifications {
        let (table, receipt) = session.server().notifier().set_classes(classes).await?;
        session.writes_mut().record_write(&table, receipt);
        internal_tables::save(session.server().node(), table.name()).await?;
    }
    reply.ok();
    Ok(())
}

/// Sets the eviction policy of the numbered databases, and of a table that was selected by name.
async fn set_policy(session: &mut Session, evict: Evict) -> CommandResult {
    if session.number().is_none() {
        let config = TableConfig { evict, ..session.table().config() };
        let altered = session.server().node().admin().alter(session.table().name(), config);
        altered.await.map_err(AdminFailure::from)?;
    }
    let (table, receipt) = session.server().set_eviction_policy(evict).await?;
    session.writes_mut().record_write(&table, receipt);
    Ok(())
}

/// The setting for the password of the user `default`.
const PASSWORD: &str = "requirepass";

/// Changes the password of the user `default` on every node. An empty password turns authentication
/// off.
async fn set_password(session: &mut Session, args: Args<'_>) -> CommandResult {
    if args.len() > 4 {
        return Err(refusal(PASSWORD, "set this parameter in a separate CONFIG SET command"));
    }
    if session.server().settings().password.is_some() {
        let why = "this node was started with --password: change that setting, or add another \
                   password with ACL SETUSER";
        return Err(refusal(PASSWORD, why));
    }
    let rule = match args.at(3) {
        b"" => b"nopass".to_vec(),
        password => [b">".as_slice(), password].concat(),
    };
    apply_rules(session, DEFAULT_USER, &[b"resetpass", &rule]).await
}

fn find(name: &[u8]) -> Result<&'static Setting, Failure> {
    let is_requested = |setting: &&Setting| setting.name.as_bytes().eq_ignore_ascii_case(name);
    SETTINGS.iter().find(is_requested).ok_or_else(|| {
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
fn reset_counters(session: &mut Session, _: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    session.server().counters().reset();
    session.server().statistics().reset();
    session.server().settings().refusals.reset_totals();
    reply.ok();
    Ok(())
}

/// Refuses CLUSTER with the error that clients expect from a Redis without cluster mode.
fn no_cluster(_: &mut Session, _: Args<'_>, _: &mut ReplyBuffer) -> CommandResult {
    Err(Failure::other("ERR This instance has cluster support disabled"))
}

/// Executes `MODULE LIST`.
fn no_modules(_: &mut Session, _: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    reply.array(0);
    Ok(())
}

/// Parses a number of bytes with Redis's units, where `k` is 1000 and `kb` 1024.
pub(crate) fn parse_memory(text: &[u8]) -> Option<u64> {
    let text = std::str::from_utf8(text).ok()?.to_ascii_lowercase();
    let digits = text.find(|letter: char| !letter.is_ascii_digit()).unwrap_or(text.len());
    let (count, unit) = text.split_at(digits);
    let scale: u64 = match unit {
        "" | "b" => 1,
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

/// Returns the tables on which a `CONFIG SET` needs permissions: all of them for the eviction
/// policy.
fn scope_of_set(args: Args<'_>) -> Scope {
    let mut names = args.from(2).step_by(2);
    let alters = names.any(|name| name.eq_ignore_ascii_case(POLICY.as_bytes()));
    if alters { Scope::All } else { Scope::None }
}

/// Returns the position of the first password in a `CONFIG SET`. `masterauth` is refused, but its
/// value must be redacted all the same.
fn password_in(args: Args<'_>) -> Option<usize> {
    let is_secret = |name: &[u8]| {
        [PASSWORD, "masterauth"].iter().any(|known| known.as_bytes().eq_ignore_ascii_case(name))
    };
    args.from(0).position(is_secret).map(|at| at + 1)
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
