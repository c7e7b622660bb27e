//! The setting `tables`: the tables that a node creates at its start.
//!
//! A table is written as `tombolo status` prints it, and semicolons separate tables:
//! `rooms kind=bag owner_down=hide index=4; codes ttl=5m`. The sections `[tables.NAME]` of a file
//! are converted to the same texts, so all sources share one parser.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::str::FromStr;

use tombolo_node::TableConfig;
use tombolo_server::TableSpec;

use super::settings::Config;
use super::value::{DURATION, byte_count, duration};

const OPTIONS: &str =
    "kind, policy, owner_down, merge, ttl, consistency, max_memory, evict, encoding and index";

const SYNTAX: &str = "Write the table's name, and then its options as KEY=VALUE with spaces \
                      between them. Put a `;` between two tables, as in \
                      'codes ttl=5m index=1; rooms kind=bag'";

impl Config {
    /// Parses the setting `tables`.
    ///
    /// # Errors
    ///
    /// The first mistake, with the name of its table. There is none after [`Config::new`].
    pub fn table_specs(&self) -> Result<Vec<TableSpec>, String> {
        let mut specs: Vec<TableSpec> = Vec::new();
        for text in self.tables.iter().flat_map(|texts| texts.split(';')) {
            let mut words = text.split_whitespace();
            let Some(name) = words.next() else { continue };
            if name.contains('=') {
                return Err(format!("`{name}` is not a table name. {SYNTAX}"));
            }
            let spec =
                parse(name, words).and_then(|it| self.check_beside(&it, &specs).map(|()| it));
            specs.push(spec.map_err(|reason| format!("table {name}: {reason}"))?);
        }
        Ok(specs)
    }

    /// Refuses a table that contradicts an earlier table or another setting.
    fn check_beside(&self, spec: &TableSpec, earlier: &[TableSpec]) -> Result<(), String> {
        if earlier.iter().any(|other| other.name() == spec.name()) {
            return Err("the table is configured twice. Keep one".to_owned());
        }
        let Some(number) = spec.number() else { return Ok(()) };
        if let Some(other) = earlier.iter().find(|other| other.number() == Some(number)) {
            return Err(format!("{} has the index {number} too. Choose another", other.name()));
        }
        if self.strict_databases.contains(&number) && !spec.declaration().is_strict() {
            return Err(format!(
                "its index {number} is listed in strict-databases. Add consistency=strict, or \
                 choose another index"
            ));
        }
        Ok(())
    }
}

fn parse<'t>(name: &str, options: impl Iterator<Item = &'t str>) -> Result<TableSpec, String> {
    let is_numbered = (1..16).any(|number| name == format!("db{number}"));
    if is_numbered || name == "default" || name.starts_with("tombolo:") {
        return Err("this name is reserved for a built-in table. Choose another name".to_owned());
    }
    let mut declaration = TableConfig::default();
    let mut number = None;
    let mut given = BTreeSet::new();
    for option in options {
        let malformed = || format!("`{option}` is not an option. {SYNTAX}");
        let (key, value) = option.split_once('=').ok_or_else(malformed)?;
        let key = key.replace('-', "_");
        let wrong = |accepted: &str| format!("`{option}` is not valid. Expected {accepted}");
        match key.as_str() {
            "kind" => declaration.kind = word(value)?,
            "policy" => declaration.policy = word(value)?,
            "owner_down" => declaration.owner_down = word(value)?,
            "merge" => declaration.merge = word(value)?,
            "consistency" => declaration.consistency = word(value)?,
            "evict" => declaration.evict = word(value)?,
            "encoding" => declaration.encoding = word(value)?,
            "ttl" => {
                declaration.ttl = Some(duration(value).ok_or_else(|| wrong(DURATION.accepted))?)
            }
            "max_memory" => {
                let bytes = byte_count(value).ok_or_else(|| wrong("a size, such as 100MB"))?;
                declaration.max_memory = Some(bytes);
            }
            "index" => number = Some(value.parse().map_err(|_| wrong("a number from 1 to 15"))?),
            _ => return Err(format!("there is no option `{key}`. The options are {OPTIONS}")),
        }
        if !given.insert(key.clone()) {
            return Err(format!("`{key}` is given twice. Keep one"));
        }
    }
    TableSpec::new(name, declaration, number)
}

fn word<T: FromStr<Err: Display>>(text: &str) -> Result<T, String> {
    text.parse().map_err(|error: T::Err| error.to_string())
}
