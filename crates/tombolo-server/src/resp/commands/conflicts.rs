//! `TOMBOLO CONFLICTS`, `SIBLINGS`, `RESOLVE` and `UNDO`: list and resolve conflicts.
//!
//! Suppose that the two sides of a partition have set `color` to `red` and to `blue`, and that the
//! table's policy leaves the conflict unresolved. `CONFLICTS` lists the key, and `SIBLINGS color`
//! returns both values with their dots. `RESOLVE` then replaces the siblings by the client's
//! choice. With its option `IF`, it fails if the siblings have changed since the client read them.
//! `UNDO` reverts a resolution that is in the conflict log.
//!
//! These handlers parse arguments and encode replies. The operations are in [`crate::admin`], which
//! HTTP uses too.

use tombolo_node::Choice;
use tombolo_node::status::{Conflict, KeyVersion, Unresolved};
use tombolo_redis::protocol::{Args, Failure, ReplyBuffer, name_from_arg, parse_i64, quoted};
use tombolo_redis::spec::{Access, Category, CommandResult, Group, Keys, READ, Scope, Spec};

use super::entry::{CommandEntry, boxed, later, now};
use crate::admin::{self, AdminFailure, DEFAULT_LIST_LIMIT, MAX_LIST_LIMIT};
use crate::resp::failure;
use crate::resp::session::Session;
use crate::resp::settings::Settings;
use crate::time::millis;

#[rustfmt::skip]
pub(super) const CONFLICT_COMMANDS: &[CommandEntry] = &[
    later(boxed!(list_conflicts), Spec::server("tombolo|conflicts", -2, 0, Group::Server,
        "[TABLE table] [LIMIT count]",
        "Lists the conflict log, with the values that merges discarded, and the unresolved \
         conflicts.")
        .listed_in(&[Category::Read]).scope(listed_table)),
    now(siblings, Spec::server("tombolo|siblings", 3, READ, Group::Server, "key",
        "Returns all concurrently written values (siblings) of a \
         key.").keys(Keys(2, 2, 1))).takes_mib(1),
    later(boxed!(resolve), Spec::server("tombolo|resolve", -5, 0, Group::Server,
        "table key TAKE dot|VALUE value|DELETE [IF dot [dot ...]]",
        "Resolves a conflict by choosing the value of the key.").keys(Keys(3, 3, 1))
        .needs(Access::WRITE, Access::WRITE).listed_in(&[Category::Write])
        .scope(|_| Scope::Named(2))).takes_mib(128),
    later(boxed!(undo), Spec::server("tombolo|undo", 3, 0, Group::Server, "id",
        "Reverts the resolution of a conflict in the conflict \
         log.").listed_in(&[Category::Write]).scope(|_| Scope::All)
        .needs_on_all(|_| Some(Access::BOTH))),
];

/// Returns the tables that TOMBOLO CONFLICTS reads, for the ACL check. As in
/// [`ConflictListOptions::parse`], the last TABLE option counts.
fn listed_table(args: Args<'_>) -> Scope {
    // For an HTTP request, `RecordPermissions::permit` builds this command as
    // `TOMBOLO CONFLICTS table`, without the keyword `TABLE`.
    if args.len() == 3 {
        return Scope::Named(2);
    }
    let is_keyword = |at: &usize| args.at(*at).eq_ignore_ascii_case(b"table");
    let keyword = (2..args.len()).step_by(2).rfind(is_keyword);
    keyword.map_or(Scope::All, |at| Scope::Named(at + 1))
}

async fn list_conflicts(
    session: &mut Session,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    let options = ConflictListOptions::parse(args)?;
    // Only an unrestricted user sees the conflicts of Tombolo's internal tables.
    let is_unrestricted = session.login().is_unrestricted();
    let name = options.table.as_deref();
    let tables = admin::tables_in_conflict(session.server().node(), name, is_unrestricted)?;
    let listing = admin::conflicts(&tables, options.limit, session.record_permissions()).await;
    reply.map(4);
    reply.field("conflicts").each(&listing.conflicts, conflict);
    reply.field("unresolved").each(&listing.unresolved, unresolved);
    reply.field("conflicts_left_out").unsigned(listing.conflicts_left_out as u64);
    reply.field("unresolved_left_out").unsigned(listing.unresolved_left_out as u64);
    Ok(())
}

#[derive(Debug, PartialEq, Eq)]
struct ConflictListOptions {
    table: Option<String>,
    limit: usize,
}

impl ConflictListOptions {
    fn parse(args: Args<'_>) -> Result<ConflictListOptions, Failure> {
        let mut options = ConflictListOptions { table: None, limit: DEFAULT_LIST_LIMIT };
        let mut rest = args.from(2);
        while let Some(arg) = rest.next() {
            let wrong = || Failure::option(arg, "TABLE table or LIMIT count");
            let value = rest.next().ok_or_else(wrong)?;
            match arg.to_ascii_lowercase().as_slice() {
                b"table" => options.table = Some(name_from_arg(value)),
                b"limit" => {
                    let limit = parse_i64(value).and_then(|limit| usize::try_from(limit).ok());
                    let limit = limit.filter(|limit| (1..=MAX_LIST_LIMIT).contains(limit));
                    options.limit = limit.ok_or_else(|| {
                        Failure::Other(format!(
                            "ERR LIMIT must be a number from 1 to {MAX_LIST_LIMIT}"
                        ))
                    })?;
                }
                _ => return Err(wrong()),
            }
        }
        Ok(options)
    }
}

fn conflict(reply: &mut ReplyBuffer, conflict: &Conflict) {
    reply.map(10);
    reply.field("id").text(&conflict.id);
    reply.field("at").unsigned(millis(conflict.at));
    reply.field("table").text(&conflict.table);
    // RESOLVE needs the exact key, and `key_text` may have lost bytes that are not UTF-8.
    reply.field("key").bulk(&conflict.key);
    reply.field("key_text").text(&conflict.key_text);
    reply.field("policy").text(&conflict.policy);
    reply.field("outcome").text(&conflict.outcome.to_string());
    reply.field("kept").or_null(conflict.kept.as_ref(), version);
    reply.field("lost").each(&conflict.lost, version);
    reply.field("settled").or_null(conflict.settled.map(millis), ReplyBuffer::unsigned);
}

fn unresolved(reply: &mut ReplyBuffer, unresolved: &Unresolved) {
    reply.map(6);
    reply.field("table").text(&unresolved.table);
    reply.field("key").bulk(&unresolved.key);
    reply.field("key_text").text(&unresolved.key_text);
    reply.field("since").unsigned(millis(unresolved.since));
    reply.field("cause").text(&unresolved.cause);
    reply.field("siblings").each(&unresolved.siblings, version);
}

fn version(reply: &mut ReplyBuffer, version: &KeyVersion) {
    reply.map(5);
    reply.field("dot").text(&version.dot);
    reply.field("written").unsigned(millis(version.written));
    reply.field("value").bulk_or_null(version.value.as_deref());
    reply.field("expires").or_null(version.expires.map(millis), ReplyBuffer::unsigned);
    reply.field("outcome").boolean(version.outcome);
}

fn siblings(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    session.authorize_record(session.table(), args.at(2))?;
    reply.each(&session.table().siblings(args.at(2)), version);
    Ok(())
}

/// Parses the arguments of `RESOLVE`: the new content of the key, and the dots of the expected
/// siblings after `IF`.
fn parse_choice(args: Args<'_>) -> Result<(Choice<'_>, Option<Vec<&str>>), Failure> {
    let is = |name: &[u8]| args.at(4).eq_ignore_ascii_case(name);
    let dot = |at| str::from_utf8(args.get(at)?).ok().filter(|dot| dot.len() <= 512);
    let parse = || {
        let (choice, end) = match () {
            () if is(b"take") => (Choice::Take(dot(5)?), 6),
            () if is(b"value") => (Choice::Value(args.get(5)?), 6),
            () => (is(b"delete").then_some(Choice::Delete)?, 5),
        };
        let Some(arg) = args.get(end) else { return Some((choice, None)) };
        let expected = (end + 1..args.len()).map(dot).collect::<Option<Vec<_>>>()?;
        (arg.eq_ignore_ascii_case(b"if") && !expected.is_empty())
            .then_some((choice, Some(expected)))
    };
    let text = "ERR choose the new content of the key with TAKE dot, VALUE value or DELETE, \
                optionally followed by IF and the dots (write ids) of the siblings that you expect";
    parse().ok_or_else(|| Failure::other(text))
}

async fn resolve(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let (choice, expected) = parse_choice(args)?;
    let table = admin::table(session.server().node(), &name_from_arg(args.at(2)))?;
    session.authorize_record(&table, args.at(3))?;
    if table.is_typed() && matches!(choice, Choice::Value(_)) {
        return Err(failure::typed());
    }
    let Settings { ack, ack_timeout, .. } = *session.server().settings();
    match admin::resolve(&table, args.at(3), choice, expected.as_deref(), ack, ack_timeout).await {
        Err(AdminFailure::Outdated(_)) => reply.null(),
        resolved => {
            session.writes_mut().record_settled_write(&table, resolved?);
            reply.ok();
        }
    }
    Ok(())
}

async fn undo(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let is_unrestricted = session.login().is_unrestricted();
    let tables = admin::tables_in_conflict(session.server().node(), None, is_unrestricted)?;
    let Settings { ack, ack_timeout, .. } = *session.server().settings();
    let id = quoted(args.at(2), 64);
    let (table, receipt) = admin::undo(&tables, &id, ack, ack_timeout).await?;
    session.writes_mut().record_settled_write(&table, receipt);
    reply.ok();
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{ConflictListOptions, DEFAULT_LIST_LIMIT, parse_choice};
    use crate::resp::commands::entry::with_args;

    #[test]
    fn options_select_conflicts() {
        let parsed = |line| with_args(line, |args| ConflictListOptions::parse(args).unwrap());
        assert_eq!(
            parsed("tombolo conflicts"),
            ConflictListOptions { table: None, limit: DEFAULT_LIST_LIMIT }
        );
        let options = ConflictListOptions { table: Some("t".to_owned()), limit: 5 };
        assert_eq!(parsed("tombolo conflicts limit 5 TABLE t"), options);
    }

    #[test]
    fn wrong_options_are_refused() {
        let cases = [
            ("tombolo conflicts table", "syntax error"),
            ("tombolo conflicts t x", "TABLE table or LIMIT count"),
            ("tombolo conflicts limit 0", "LIMIT must be a number from 1"),
            ("tombolo conflicts limit 1000000", "LIMIT must be a number from 1"),
        ];
        for (line, part) in cases {
            let refusal =
                with_args(line, |args| ConflictListOptions::parse(args).unwrap_err().to_string());
            assert!(refusal.contains(part), "{line}: {refusal}");
        }
        for rest in ["take", "value", "delete now", "keep", "take a b", "delete if"] {
            let line = format!("tombolo resolve t k {rest}");
            let refusal = with_args(&line, |args| parse_choice(args).err().unwrap().to_string());
            assert!(refusal.contains("TAKE dot, VALUE value or DELETE"), "{rest}: {refusal}");
        }
    }
}
