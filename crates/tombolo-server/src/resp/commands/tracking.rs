//! Commands for the caches of clients: CLIENT TRACKING, CACHING, GETREDIR and TRACKINGINFO.

use tombolo_redis::protocol::{Args, Failure, Reply};
use tombolo_redis::spec::Done;

use crate::resp::clients::registry::TrackingMode;
use crate::resp::session::Session;
use crate::resp::session::tracking::{Tracking, TrackingOptions};

pub(super) fn tracking(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> Done {
    if args.at(2).eq_ignore_ascii_case(b"off") {
        session.tracking = None;
        session.client.details().cache = None;
        reply.ok();
        return Ok(());
    }
    if !args.at(2).eq_ignore_ascii_case(b"on") {
        return Err(Failure::Syntax);
    }
    let mut options = TrackingOptions::parse(args)?;
    let asks_for_all = options.broadcast && options.prefixes.is_empty();
    if let Some(id) = options.redirect {
        let missing = || Failure::other("ERR The client ID you want redirect to does not exist");
        session.server.registry.find(id).ok_or_else(missing)?.invalidations.note_redirect();
    }
    if let Some(old) = &session.tracking {
        // A client may call this several times, each time for more prefixes.
        options.join(&old.options)?;
    }
    if asks_for_all && !options.prefixes.iter().any(Vec::is_empty) {
        // The empty prefix matches every key.
        options.prefixes.push(Vec::new());
    }
    session.client.details().cache =
        Some(TrackingMode { redirect: options.redirect, is_broadcast: options.broadcast });
    let Session { tracking, server, client, table, .. } = session;
    Tracking::replace(tracking, &server.notifier, client.id, table, options);
    reply.ok();
    Ok(())
}

pub(super) fn caching(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> Done {
    let tracking = session.tracking.as_mut();
    let Some(tracking) = tracking.filter(|it| it.options.opt_in || it.options.opt_out) else {
        return Err(Failure::other(
            "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN \
             or OPTOUT mode enabled",
        ));
    };
    let chosen = match args.at(2).to_ascii_lowercase().as_slice() {
        b"yes" => true,
        b"no" => false,
        _ => return Err(Failure::Syntax),
    };
    // CLIENT CACHING can only ask for the opposite of the mode's default.
    if chosen != tracking.options.opt_in {
        let (word, mode) = if chosen { ("YES", "OPTIN") } else { ("NO", "OPTOUT") };
        return Err(Failure::Other(format!(
            "ERR CLIENT CACHING {word} is only valid when tracking is enabled in {mode} mode."
        )));
    }
    tracking.caching = Some(chosen);
    reply.ok();
    Ok(())
}

/// Returns the redirect target for GETREDIR and TRACKINGINFO: a client id, 0 for none, or -1 if
/// tracking is off.
fn redirect(session: &Session) -> i64 {
    match &session.tracking {
        None => -1,
        Some(tracking) => tracking.options.redirect.map_or(0, |id| id as i64),
    }
}

pub(super) fn getredir(session: &mut Session, _: Args<'_>, reply: &mut Reply) -> Done {
    reply.integer(redirect(session));
    Ok(())
}

pub(super) fn tracking_info(session: &mut Session, _: Args<'_>, reply: &mut Reply) -> Done {
    let mut flags = Vec::new();
    let mut prefixes: &[Vec<u8>] = &[];
    match &session.tracking {
        None => flags.push("off"),
        Some(tracking) => {
            let Tracking { options, caching, .. } = &**tracking;
            let lost = |id| session.server.registry.find(id).is_none();
            // Clients may depend on the order of the flags, which is that of Redis.
            flags.push("on");
            let all = [
                (options.broadcast, "bcast"),
                (options.opt_in, "optin"),
                (*caching == Some(true), "caching-yes"),
                (options.opt_out, "optout"),
                (*caching == Some(false), "caching-no"),
                (options.no_loop, "noloop"),
                (options.redirect.is_some_and(lost), "broken_redirect"),
            ];
            flags.extend(all.iter().filter(|(is_set, _)| *is_set).map(|(_, name)| *name));
            prefixes = &options.prefixes;
        }
    }
    reply.map(3);
    reply.field("flags").set(flags.len());
    flags.iter().for_each(|flag| reply.text(flag));
    reply.field("redirect").integer(redirect(session));
    reply.field("prefixes").each(prefixes.iter(), |reply, prefix| reply.bulk(prefix));
    Ok(())
}
