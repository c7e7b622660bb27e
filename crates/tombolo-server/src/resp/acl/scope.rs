//! Tables that a command concerns.

use crate::resp::{
    command::{READ, TABLE_SETTING, WRITE},
    number::parse_i64,
};

use super::Request;

/// The tables that a command accesses: none, one or all.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    None,
    Table(String),
    All,
}

impl Scope {
    pub(crate) fn of(request: &Request<'_>) -> Scope {
        let Request { spec, args, table, database } = *request;
        let text = |at: usize| args.get(at).map(|name| String::from_utf8_lossy(name).into_owned());
        let named = |at: usize| text(at).map_or(Scope::All, Scope::Table);
        match spec.name {
            "select" => {
                let number = args.get(1).and_then(parse_i64).and_then(|it| u8::try_from(it).ok());
                number.map_or_else(|| named(1), |number| Scope::Table(database(number)))
            }
            // MOVE and COPY … DB also write to another database.
            "move" => Scope::All,
            "copy" if args.from(3).any(|word| word.eq_ignore_ascii_case(b"db")) => Scope::All,
            // These commands access several tables.
            "flushall" | "monitor" | "tombolo|conflicts" | "tombolo|undo" => Scope::All,
            "tombolo|fingerprint" => text(2).map_or(Scope::Table(table.to_owned()), Scope::Table),
            "tombolo|alter" | "tombolo|approve" | "tombolo|choose" | "tombolo|converged"
            | "tombolo|create" | "tombolo|drop" | "tombolo|pause" | "tombolo|resolve"
            | "tombolo|unpause" => named(2),
            // `maxmemory-policy` alters the selected table. The other settings do not belong to a
            // table.
            "config|set"
                if args
                    .from(2)
                    .step_by(2)
                    .any(|it| it.eq_ignore_ascii_case(TABLE_SETTING.as_bytes())) =>
            {
                Scope::Table(table.to_owned())
            }
            _ if spec.has(READ | WRITE) => Scope::Table(table.to_owned()),
            _ => Scope::None,
        }
    }
}
