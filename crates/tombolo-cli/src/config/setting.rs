//! Parts of a row of [`settings`](super::settings).

use clap::{Arg, ArgAction};

/// Settings whose values may contain a password, and must not appear in messages.
pub(super) const CONFIDENTIAL: [&str; 3] = ["password", "secret", "discovery"];

/// Returns the former name of a setting, which still works as a flag, a variable and a key.
pub(super) fn alias(name: &str) -> Option<&'static str> {
    match name {
        "data-dir" => Some("snapshot-dir"),
        "bootstrap" => Some("begin"),
        "bootstrap-timeout" => Some("begin-after"),
        "node-timeout" => Some("silence-timeout"),
        "conflict-log-bytes" => Some("ledger-bytes"),
        "fault-injection" => Some("drills"),
        _ => None,
    }
}

/// The headings of `tombolo serve --help`, each with the names of its settings.
pub(super) const HELP_GROUPS: [(&str, &str); 9] = [
    ("Addresses", "resp http listen advertise"),
    (
        "Forming a cluster",
        "name cluster-name zone join discovery expect bootstrap bootstrap-timeout",
    ),
    (
        "Tables and consistency",
        "tables consistency strict-databases ack ack-timeout conflict-log-bytes",
    ),
    ("Memory and disk", "max-memory maxmemory-policy data-dir snapshot-every"),
    ("Security for clients", "password acl-file tls-cert tls-key private-network insecure"),
    ("Security between nodes", "secret link-cert link-key link-ca plain-links accept-no-secret"),
    (
        "Failover and failure detection",
        "sentinel advertise-resp failover-scope require-majority ping-interval node-timeout \
         suspicion-timeout forget-after max-drift",
    ),
    ("Limits", "max-clients idle-timeout max-reply threads sync-rate"),
    ("Logging and testing", "log log-json fault-injection"),
];

/// Values that a setting accepts.
pub(super) struct ValueType<T> {
    /// Word for the value in `--help`.
    pub placeholder: &'static str,
    /// Description of the accepted values, for error messages.
    pub accepted: &'static str,
    /// Parser of the values as they were given.
    pub parse: ValueParser<T>,
}

/// Parser of a setting's values. `None` is an invalid value.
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

/// One setting of a node.
#[derive(Debug)]
pub struct Setting {
    /// Key in the configuration file. With two dashes in front, this is the flag.
    pub name: &'static str,
    /// Value that applies if none is given.
    pub default: Option<&'static str>,
    /// Description in Markdown. `--help` shows its first sentence, and `tombolo help` all of it.
    help: &'static str,
    placeholder: &'static str,
    is_list: bool,
    is_switch: bool,
}

impl Setting {
    pub(super) const fn new<T>(
        name: &'static str,
        help: &'static str,
        value: &ValueType<T>,
        default: Option<&'static str>,
    ) -> Self {
        Self {
            name,
            default,
            help,
            placeholder: value.placeholder,
            is_list: matches!(value.parse, ValueParser::Joined(_) | ValueParser::Each(_)),
            is_switch: matches!(value.parse, ValueParser::Switch(_)),
        }
    }

    /// Returns the position of the setting's heading in [`HELP_GROUPS`].
    pub(super) fn group(&self) -> Option<usize> {
        HELP_GROUPS.iter().position(|(_, names)| names.split(' ').any(|name| name == self.name))
    }

    /// Returns the first sentence of the description, followed by the default value.
    fn summary(&self) -> String {
        let first = self.help.split_once(". ").map_or(self.help, |(first, _)| first);
        let help = first.trim().trim_end_matches('.');
        match self.default {
            // A switch is off by default, which the help need not state.
            Some(default) if !self.is_switch => format!("{help} [default: {default}]"),
            _ => help.to_owned(),
        }
    }

    /// Definition of the flag.
    pub(super) fn flag(&self) -> Arg {
        // Repeating a flag is an error unless the setting is a list.
        let action = if self.is_list { ArgAction::Append } else { ArgAction::Set };
        let flag = Arg::new(self.name)
            .long(self.name)
            .aliases(alias(self.name))
            .value_name(self.placeholder)
            .help(self.summary())
            .long_help(self.help.split_once(". ").map_or_else(
                || self.summary(),
                |(_, details)| format!("{}\n\n{details}", self.summary()),
            ))
            .help_heading(self.group().map(|group| HELP_GROUPS[group].0))
            .action(action)
            // A generated password may begin with a dash.
            .allow_hyphen_values(CONFIDENTIAL.contains(&self.name));
        if self.is_switch {
            // The equals sign keeps a bare flag from taking the next argument as its value.
            return flag.num_args(0..=1).require_equals(true).default_missing_value("true");
        }
        flag
    }
}

/// Name of the environment variable of a setting.
pub(super) fn variable_of(name: &str) -> String {
    format!("TOMBOLO_{}", name.replace('-', "_").to_uppercase())
}
