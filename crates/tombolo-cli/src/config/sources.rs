//! Collects the unparsed values of the settings from flags, environment variables and the file.
//!
//! All three sources are reduced to the same form, a list of texts for each setting. So one parser
//! serves them all. A source with a higher priority replaces the entire list: `--join a:1` does not
//! add to the `join` of the file.
//!
//! Some values are secrets. No type here prints a value in `Debug`, and error messages omit values
//! that may be secret.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::{env, fmt, process};

use clap::{ArgMatches, Args, Command, FromArgMatches};

use super::settings::{CONFIDENTIAL, alias, variable_of};
use super::value::{ValueParser, ValueType};
use super::{Config, SETTINGS, Setting};
use crate::text::suggestion;
use crate::usage_error::UsageError;

/// Settings that take further values from numbered variables, such as `TOMBOLO_SECRET_2`. Their
/// values may contain any character, so no separator would be safe.
const NUMBERED: [&str; 2] = ["secret", "discovery"];
const NUMBERS: RangeInclusive<usize> = 2..=8;

/// The unparsed values of each setting. There are several for a repeated flag or a list in the
/// file.
type RawValues = BTreeMap<&'static str, Vec<String>>;

/// The flags of all settings. `Debug` prints no values, because some are secret.
#[derive(Clone, Default)]
pub struct Flags(RawValues);

impl fmt::Debug for Flags {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

impl Flags {
    /// Returns the value of `--http`, if that is the only flag.
    pub fn http_alone(&self) -> Option<&str> {
        self.0.get("http").filter(|_| self.0.len() == 1)?.last().map(String::as_str)
    }

    /// Removes secrets from the command line, which every user of the machine can read with `ps`.
    ///
    /// The process replaces itself by `exec`, and passes the secret flags as environment variables
    /// instead. This function returns only if there is nothing to hide, or if `exec` fails.
    pub fn hide_secrets(&self) {
        // An invalid value stays on the command line, so that its error names the flag.
        let is_valid = |name: &str, value: &String| match name {
            "discovery" => tombolo_node::discovery::parse(value).is_ok(),
            _ => !value.is_empty(),
        };
        let secret = |name| {
            let (name, values) = self.0.get_key_value(name)?;
            let fits = values.len() <= *NUMBERS.end() && values.iter().all(|it| is_valid(name, it));
            fits.then_some((name, values))
        };
        let secrets: Vec<_> = CONFIDENTIAL.into_iter().filter_map(secret).collect();
        let Some(program) = env::current_exe().ok().filter(|_| !secrets.is_empty()) else { return };
        let mut command = process::Command::new(program);
        let mut arguments = env::args_os();
        command.arg0(arguments.next().unwrap_or_default());
        while let Some(argument) = arguments.next() {
            let text = argument.to_string_lossy();
            let flag = text.strip_prefix("--").and_then(|flag| flag.split('=').next());
            if !secrets.iter().any(|(name, _)| flag == Some(name)) {
                command.arg(&argument);
            } else if !text.contains('=') {
                // The value is the next word.
                arguments.next();
            }
        }
        for (name, values) in secrets {
            // A flag overrides all variables of its setting.
            variables_of(name).for_each(|variable| _ = command.env_remove(variable));
            command.envs(variables_of(name).zip(values));
        }
        // After a failure the secrets stay on the command line, and the log warns of that.
        let _ = command.exec();
    }
}

/// Returns the names of the environment variables of a setting, in the order of their values.
fn variables_of(setting: &'static str) -> impl Iterator<Item = String> {
    let first = variable_of(setting);
    let more = NUMBERS.filter(move |_| NUMBERED.contains(&setting));
    std::iter::once(first.clone()).chain(more.map(move |number| format!("{first}_{number}")))
}

impl FromArgMatches for Flags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let values = |name| matches.get_many(name).into_iter().flatten().cloned().collect();
        Ok(Self(raw_values(values)))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0.extend(Self::from_arg_matches(matches)?.0);
        Ok(())
    }
}

impl Args for Flags {
    fn augment_args(command: Command) -> Command {
        let mut settings = Vec::from_iter(SETTINGS);
        settings.sort_by_key(|setting| setting.group());
        command.args(settings.into_iter().map(Setting::flag))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

#[cfg(test)]
impl<const N: usize> From<[(&'static str, &str); N]> for Flags {
    fn from(flags: [(&'static str, &str); N]) -> Self {
        let values = |name| {
            let given = flags.iter().filter(|(flag, _)| *flag == name);
            given.map(|(_, value)| (*value).to_owned()).collect()
        };
        Self(raw_values(values))
    }
}

/// The unparsed values of each setting, from the source with the highest priority. Each comes with
/// the name of its source, such as `--resp`, for error messages.
pub struct Sources {
    given: BTreeMap<&'static str, (Vec<String>, String)>,
    /// A warning for each value that a source of higher priority has overridden.
    replaced: Vec<String>,
}

impl fmt::Debug for Sources {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sources").finish_non_exhaustive()
    }
}

impl Sources {
    /// Collects the values from `flags`, from the environment, and from the file `path` or that of
    /// the variable `TOMBOLO_CONFIG`. `variable` looks up an environment variable.
    ///
    /// Unknown variables that begin with `TOMBOLO_` are ignored: Kubernetes sets `TOMBOLO_PORT` and
    /// others for a service named `tombolo`.
    ///
    /// # Errors
    ///
    /// If the file cannot be read, is not TOML, or has an unknown key.
    pub fn collect(
        path: Option<&Path>,
        flags: &Flags,
        variable: impl Fn(&str) -> Option<String>,
    ) -> Result<Self, UsageError> {
        // Many tools can only set a variable to the empty string, not unset it.
        let variable = |name: &str| variable(name).filter(|value| !value.is_empty());
        let values = |setting| variables_of(setting).filter_map(|name| variable(&name)).collect();
        let named = || variable("TOMBOLO_CONFIG").map(PathBuf::from);
        let path = path.map(Path::to_owned).or_else(named);
        // The sources are added in ascending priority, and each replaces the values of the earlier
        // ones.
        let mut given = BTreeMap::new();
        let mut replaced = Vec::new();
        let mut add = |texts: RawValues, origin: &dyn Fn(&str) -> String| {
            for (name, texts) in texts {
                let earlier = given.insert(name, (texts.clone(), origin(name)));
                if let Some((_, loser)) =
                    earlier.filter(|(old, _)| old.join(",") != texts.join(","))
                {
                    replaced.push(format!("{loser} is ignored: {} overrides it", origin(name)));
                }
            }
        };
        if let Some(path) = path {
            add(read_file(&path)?, &|name| in_file(name, &path));
        }
        let of_alias = |name| alias(name).map(values).unwrap_or_default();
        add(raw_values(of_alias), &|name| variable_of(alias(name).unwrap_or(name)));
        add(raw_values(values), &variable_of);
        add(flags.0.clone(), &|name| format!("--{name}"));
        Ok(Self { given, replaced })
    }

    /// Collects the values as [`Sources::collect`] does, with the environment of this process.
    ///
    /// # Errors
    ///
    /// As [`Sources::collect`].
    pub fn of_process(path: Option<&Path>, flags: &Flags) -> Result<Self, UsageError> {
        Self::collect(path, flags, |name| env::var(name).ok())
    }

    /// Returns a warning for each value that was given but has no effect. `config` must have been
    /// built from these sources.
    pub fn ignored_values(&self, config: &Config) -> Vec<String> {
        // A site that restarts from its snapshots waits for `bootstrap-timeout`, also with
        // `expect`.
        let may_restart_site = config.zone.is_some() && config.data_dir.is_some();
        let reasons = [
            ("snapshot-every", config.data_dir.is_none(), "nothing is saved without --data-dir"),
            ("advertise-resp", config.sentinel.is_none(), "it is used only with --sentinel"),
            ("expect", config.bootstrap, "--bootstrap overrides it"),
            ("bootstrap-timeout", config.bootstrap, "--bootstrap overrides it"),
            (
                "bootstrap-timeout",
                config.expect.is_some() && !may_restart_site,
                "--expect overrides it",
            ),
        ];
        let ignored =
            reasons.iter().filter(|(name, applies, _)| *applies && self.given.contains_key(name));
        let lines =
            ignored.map(|(name, _, why)| format!("{} is ignored: {why}", self.origin(name)));
        self.replaced.iter().cloned().chain(lines).collect()
    }

    /// Returns true if no source gives any setting.
    pub fn is_empty(&self) -> bool {
        self.given.is_empty()
    }

    /// Returns the value of `TOMBOLO_HTTP` if the only settings are variables that clients use too.
    /// `tombolo check` then checks the running node, and no configuration.
    pub fn http_of_client(&self) -> Option<&str> {
        let of_client = ["TOMBOLO_HTTP", "TOMBOLO_RESP", "TOMBOLO_PASSWORD"];
        let is_client = self.given.values().all(|(_, origin)| of_client.contains(&origin.as_str()));
        self.given.get("http").filter(|_| is_client)?.0.last().map(String::as_str)
    }

    /// Returns the source of a setting, such as `--resp` or `TOMBOLO_RESP`. It is empty if the
    /// setting was not given.
    pub(super) fn origin(&self, name: &str) -> &str {
        self.given.get(name).map_or("", |(_, origin)| origin)
    }

    /// Parses the value of a setting, if one was given.
    pub(super) fn read<T>(
        &self,
        name: &str,
        value: &ValueType<T>,
    ) -> Result<Option<T>, UsageError> {
        self.given.get(name).map(|(texts, origin)| parse(name, texts, origin, value)).transpose()
    }

    /// Parses the value of a setting, or its default value.
    pub(super) fn read_or<T>(
        &self,
        name: &str,
        value: &ValueType<T>,
        default: &str,
    ) -> Result<T, UsageError> {
        match self.read(name, value)? {
            Some(given) => Ok(given),
            None => parse(name, &[default.to_owned()], &format!("default of `{name}`"), value),
        }
    }
}

/// Names a key of the file, for error messages.
fn in_file(name: &str, path: &Path) -> String {
    format!("`{name}` in {}", path.display())
}

fn parse<T>(
    name: &str,
    texts: &[String],
    origin: &str,
    value: &ValueType<T>,
) -> Result<T, UsageError> {
    // A list is equivalent to one comma-separated text.
    let joined = texts.join(",");
    let parsed = match value.parse {
        ValueParser::One(parse) | ValueParser::Switch(parse) | ValueParser::Joined(parse) => {
            parse(&joined)
        }
        ValueParser::Each(parse) => parse(texts),
    };
    parsed.ok_or_else(|| {
        // A URL with a password, or a private key, may have been given to the wrong setting.
        let may_be_secret =
            CONFIDENTIAL.contains(&name) || joined.contains('@') || joined.contains("-----BEGIN");
        let shown =
            if may_be_secret { "the given value".to_owned() } else { format!("`{joined}`") };
        UsageError(format!("{origin}: {shown} is not valid. Expected {}", value.accepted))
    })
}

/// Collects the settings for which `values` returns at least one text.
fn raw_values(values: impl Fn(&'static str) -> Vec<String>) -> RawValues {
    let all = SETTINGS.iter().map(|setting| (setting.name, values(setting.name)));
    all.filter(|(_, values)| !values.is_empty()).collect()
}

/// Finds a setting by its key in the file, where dashes and underscores are equivalent.
pub(super) fn named(key: &str) -> Option<&'static str> {
    let name = key.replace('_', "-");
    let mut names = SETTINGS.iter().map(|setting| setting.name);
    names.find(|known| *known == name || alias(known) == Some(name.as_str()))
}

fn read_file(path: &Path) -> Result<RawValues, UsageError> {
    let unreadable =
        |error| UsageError(format!("--config: cannot read {}: {error}", path.display()));
    read_text(&std::fs::read_to_string(path).map_err(unreadable)?, path)
}

/// Keys of `redis.conf`, each with the setting that replaces it.
const REDIS_KEYS: [(&str, &str); 6] = [
    ("maxmemory", "max-memory"),
    ("port", "resp"),
    ("bind", "resp"),
    ("requirepass", "password"),
    ("dir", "data-dir"),
    ("save", "snapshot-every"),
];

pub(super) fn read_text(text: &str, path: &Path) -> Result<RawValues, UsageError> {
    let table: toml::Table = text.parse().map_err(|source: toml::de::Error| {
        // The parser's full message quotes the file, which could reveal a secret.
        let start = source.span().map_or(0, |span| span.start);
        let line = text.bytes().take(start).filter(|byte| *byte == b'\n').count() + 1;
        let reason = source.message();
        UsageError(format!(
            "--config: {} is not TOML: line {line}: {reason}. Write each setting like \
             max-memory = \"4GiB\"; the syntax of redis.conf is not supported",
            path.display()
        ))
    })?;
    let mut values = BTreeMap::new();
    for (name, value) in &table {
        // A misspelt key is an error, because ignoring it would silently leave the default in
        // place.
        let key = named(name).ok_or_else(|| {
            let ours = REDIS_KEYS.iter().find(|(redis, _)| redis == name).map(|(_, ours)| ours);
            let advice = ours
                .map(|ours| format!("Did you mean {ours}?"))
                .or_else(|| suggestion(name, SETTINGS.iter().map(|setting| setting.name)))
                .unwrap_or_else(|| "`tombolo serve --help` lists the settings".to_owned());
            UsageError(format!("{}: there is no key `{name}`. {advice}", path.display()))
        })?;
        let origin = in_file(key, path);
        let shapes = "a string, a number, true, false, or a list of strings";
        let wrong = || UsageError(format!("{origin}: the value must be {shapes}"));
        let value = match value {
            toml::Value::Table(tables) if key == "tables" => tables_as_texts(tables)
                .map_err(|reason| UsageError(format!("{origin}: {reason}")))?,
            other => as_texts(other).ok_or_else(wrong)?,
        };
        // TOML treats `cluster-name` and `cluster_name` as different keys, but they are one
        // setting.
        if values.insert(key, value).is_some() {
            let twice = "is given twice, in two spellings. Keep one";
            return Err(UsageError(format!("{origin} {twice}")));
        }
    }
    Ok(values)
}

/// Converts a value of the file to the texts that the flag would have.
fn as_texts(value: &toml::Value) -> Option<Vec<String>> {
    match value {
        toml::Value::String(text) => Some(vec![text.clone()]),
        toml::Value::Integer(number) => Some(vec![number.to_string()]),
        toml::Value::Boolean(truth) => Some(vec![truth.to_string()]),
        // An empty list is treated as an empty text, which only some settings accept.
        toml::Value::Array(values) if values.is_empty() => Some(vec![String::new()]),
        toml::Value::Array(values) => {
            values.iter().map(|value| value.as_str().map(str::to_owned)).collect()
        }
        _ => None,
    }
}

/// Converts the sections `[tables.NAME]` of the file to the texts that `--tables` would have.
fn tables_as_texts(tables: &toml::Table) -> Result<Vec<String>, String> {
    let is_word =
        |text: &str| !text.is_empty() && !text.contains(|c: char| c.is_whitespace() || c == ';');
    let mut texts = Vec::new();
    for (name, options) in tables {
        let Some(options) = options.as_table().filter(|_| is_word(name)) else {
            return Err(format!(
                "`{name}` is not a table. Begin each table with a line [tables.NAME], and put all \
                 other settings above the first such line"
            ));
        };
        let mut text = name.clone();
        for (key, value) in options {
            if value.is_table() {
                return Err(format!("a name with a dot needs quotes: [tables.\"{name}.{key}\"]"));
            }
            match as_texts(value).as_deref() {
                Some([argument]) if is_word(key) && is_word(argument) => {
                    text += &format!(" {key}={argument}")
                }
                _ => {
                    return Err(format!(
                        "table {name}: `{key}` must be a number, or a string without spaces and \
                         semicolons"
                    ));
                }
            }
        }
        texts.push(text);
    }
    Ok(texts)
}
