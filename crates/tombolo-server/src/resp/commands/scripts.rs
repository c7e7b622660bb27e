//! SCRIPT: the scripts that EVALSHA can name.

use tombolo_redis::lua;
use tombolo_redis::protocol::{Args, Failure, Reply};
use tombolo_redis::spec::{Done, Group, Spec};

use super::flush::is_mode;
use super::row::{CommandEntry, boxed, help, later, now};
use crate::resp::kill::kill_scripts;
use crate::resp::session::Session;
use crate::resp::sources::{self, ScriptStore};

#[rustfmt::skip]
pub(super) const SCRIPT_COMMANDS: &[CommandEntry] = &[
    help(Spec::container("script", Group::Scripting, "Loaded scripts.")),
    later(boxed!(script_load), Spec::server("script|load", 3, 0, Group::Scripting, "script",
        "Loads a script on every node.")).script_at(2).takes_mib(32),
    now(script_exists, Spec::server("script|exists", -3, 0, Group::Scripting, "sha1 [sha1 ...]",
        "Tests for each script if it is loaded.")).takes_mib(1),
    now(script_show, Spec::server("script|show", 3, 0, Group::Scripting, "sha1",
        "Returns the text of a loaded script.")),
    now(kill, Spec::server("script|kill", 2, 0, Group::Scripting, "",
        "Kills the scripts that are running on any node.")),
    now(script_flush, Spec::server("script|flush", -2, 0, Group::Scripting, "[ASYNC|SYNC]",
        "Removes all loaded scripts.")),
    help(Spec::help("script|help", Group::Scripting)),
];

async fn script_load(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> Done {
    sources::load(session, args.at(2)).await?;
    reply.text(&lua::sha1_of(args.at(2)));
    Ok(())
}

fn script_exists(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> Done {
    reply.array(args.len() - 2);
    for sha1 in args.from(2) {
        reply.integer(ScriptStore(&session.server.node).find(sha1).is_some().into());
    }
    Ok(())
}

fn script_show(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> Done {
    reply.bulk(&ScriptStore(&session.server.node).find(args.at(2)).ok_or(Failure::NoScript)?);
    Ok(())
}

pub(super) fn kill(session: &mut Session, _: Args<'_>, reply: &mut Reply) -> Done {
    if !kill_scripts(&session.server.node) {
        return Err(Failure::other("NOTBUSY No scripts in execution right now."));
    }
    reply.ok();
    Ok(())
}

fn script_flush(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> Done {
    if args.len() > 3 || args.get(2).is_some_and(|word| !is_mode(word)) {
        return Err(Failure::other("ERR SCRIPT FLUSH only support SYNC|ASYNC option"));
    }
    if let Some((table, receipt)) = ScriptStore(&session.server.node).flush()? {
        session.writes.wrote(&table, receipt);
    }
    reply.ok();
    Ok(())
}
