//! CLIENT PAUSE and UNPAUSE: the commands of all clients of this node wait.

use std::{
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::{
    sync::Notify,
    time::{Instant, timeout_at},
};

use super::{
    super::{failure::Failure, number::parse_i64, parser::Args, reply::Reply, session::Session},
    CommandResult, Flow,
    pause::LONGEST,
    spec::{ADMIN, Spec, WRITE},
};

/// True for a write, and for commands that Redis treats as writes, such as PFCOUNT.
pub(super) fn counts_as_write(spec: &Spec) -> bool {
    spec.has(WRITE) || ["pfcount", "publish", "spublish"].contains(&spec.name)
}

#[derive(Default)]
pub(crate) struct ClientPause {
    current: Mutex<Option<Pause>>,
    /// True if a pause may be active. While false, commands skip the lock.
    may_be: AtomicBool,
    ended: Notify,
}

#[derive(Clone, Copy)]
struct Pause {
    until: Instant,
    only_writes: bool,
}

impl ClientPause {
    /// True if a command has to wait. Admin commands never wait, so that operators can end the
    /// pause. QUIT never waits either.
    pub(super) fn holds(&self, session: &Session, spec: &Spec, args: Args<'_>) -> bool {
        if !self.may_be.load(Relaxed) || spec.has(ADMIN) || spec.name == "quit" {
            return false;
        }
        let writes = || {
            counts_as_write(spec) && !super::scripts::only_reads(session, spec, args)
                || spec.name == "exec" && session.queue.as_ref().is_some_and(|it| it.writes())
        };
        self.current().is_some_and(|pause| !pause.only_writes || writes())
    }

    /// Waits for the end of the pause.
    pub(super) async fn ended(&self) {
        loop {
            // Register before checking, so that a CLIENT UNPAUSE in between is not missed.
            let ended = self.ended.notified();
            let Some(pause) = self.current() else { return };
            let _ = timeout_at(pause.until, ended).await;
        }
    }

    fn current(&self) -> Option<Pause> {
        let mut current = self.lock();
        *current = current.filter(|pause| Instant::now() < pause.until);
        self.may_be.store(current.is_some(), Relaxed);
        *current
    }

    fn lock(&self) -> MutexGuard<'_, Option<Pause>> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(crate) fn pause(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    let text = "ERR timeout is not an integer or out of range";
    let time = parse_i64(args.at(2)).ok_or_else(|| Failure::other(text))?;
    let time = u64::try_from(time).map_err(|_| Failure::other("ERR timeout is negative"))?;
    let only_writes = match args.get(3).unwrap_or(b"all").to_ascii_lowercase().as_slice() {
        b"all" if args.len() < 5 => false,
        b"write" if args.len() < 5 => true,
        _ => return Err(Failure::other("ERR CLIENT PAUSE mode must be WRITE or ALL")),
    };
    let client_pause = &session.shared.client_pause;
    let until = Instant::now() + Duration::from_millis(time.min(LONGEST as u64));
    let before = client_pause.current();
    // If two pauses overlap, the later end and the stricter mode apply, as in Redis.
    let pause = before.map_or(Pause { until, only_writes }, |before| Pause {
        until: until.max(before.until),
        only_writes: only_writes && before.only_writes,
    });
    *client_pause.lock() = Some(pause);
    client_pause.may_be.store(true, Relaxed);
    reply.ok();
    Ok(Flow::Next)
}

pub(crate) fn unpause(session: &mut Session, _: Args<'_>, reply: &mut Reply) -> CommandResult {
    *session.shared.client_pause.lock() = None;
    session.shared.client_pause.ended.notify_waiters();
    reply.ok();
    Ok(Flow::Next)
}
