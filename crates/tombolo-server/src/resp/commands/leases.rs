//! TOMBOLO LEASES and TOMBOLO REVOKE: an operator lists and ends the leases of all users.
//!
//! Unlike TOMBOLO LEASE, these commands name their table. So they also reach the typed tables of
//! Rust programs, in which Redis clients cannot run commands on data.

use tombolo_redis::protocol::{Args, Failure, Reply, parse_i64, whole_name};
use tombolo_redis::spec::{ADMIN, Done, Group, Scope, Spec};

use super::row::{CommandEntry, boxed, later};
use crate::leases::{self, LeaseView, ListOptions};
use crate::resp::session::Session;
use crate::resp::settings::Settings;

#[rustfmt::skip]
pub(super) const LEASE_COMMANDS: &[CommandEntry] = &[
    later(boxed!(list_leases), Spec::server("tombolo|leases", -3, ADMIN, Group::Server,
        "table [USER name] [AFTER id] [LIMIT count]", "Lists the leases of a table, in pages.")
        .scope(|_| Scope::Named(2))),
    later(boxed!(revoke_leases), Spec::server("tombolo|revoke", -4, ADMIN, Group::Server,
        "table id [id ...]",
        "Revokes leases of any user, and deletes the records that were written with them.")
        .scope(|_| Scope::Named(2))).takes_mib(2),
];

async fn list_leases(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> Done {
    let options = parse_options(args)?;
    let table = leases::table(&session.server.node, &whole_name(args.at(2)))?;
    let user_names = session.server.users.names_by_number();
    let page = leases::list(&table, options, &user_names).await?;
    reply.map(2);
    reply.field("leases").each(&page.leases, lease);
    reply.field("next").or_null(page.next.as_deref(), Reply::text);
    Ok(())
}

fn parse_options(args: Args<'_>) -> Result<ListOptions<'_>, Failure> {
    let mut options = ListOptions::default();
    let mut words = args.from(3);
    while let Some(word) = words.next() {
        let wrong = || Failure::option(word, "USER name, AFTER id or LIMIT count");
        let value = words.next().ok_or_else(wrong)?;
        match word.to_ascii_lowercase().as_slice() {
            b"user" => options.user = Some(value),
            b"after" => options.after = Some(value),
            b"limit" => {
                let limit = parse_i64(value).ok_or(Failure::NotInteger)?;
                // The listing refuses 0, and names the valid range.
                options.limit = Some(usize::try_from(limit).unwrap_or(0));
            }
            _ => return Err(wrong()),
        }
    }
    Ok(options)
}

fn lease(reply: &mut Reply, lease: &LeaseView) {
    reply.map(5);
    reply.field("id").text(&lease.id);
    reply.field("user").or_null(lease.user.as_deref(), Reply::text);
    reply.field("term_ms").unsigned(lease.term_ms);
    reply.field("ttl_ms").unsigned(lease.ttl_ms);
    reply.field("records").count(lease.records);
}

async fn revoke_leases(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> Done {
    let ids = args.from(3).map(leases::parse_id).collect::<Result<Vec<_>, _>>()?;
    let table = leases::table(&session.server.node, &whole_name(args.at(2)))?;
    let Settings { ack, ack_timeout, .. } = session.server.settings;
    let (revoked, receipt) = leases::revoke(&table, &ids, ack, ack_timeout).await?;
    session.writes.settled(&table, receipt);
    reply.count(revoked);
    Ok(())
}
