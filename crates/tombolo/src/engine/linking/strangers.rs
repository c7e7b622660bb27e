//! Limits on connections that have not proved yet that they belong to a node.
//!
//! No connection is refused. If there is no room, a new connection replaces the oldest, or the
//! oldest from its own address if that address has too many. A real node sends its hello as soon as
//! it is connected. So it finishes before it is replaced, however many connections stay silent.

use parking_lot::Mutex;
use std::collections::VecDeque;
use std::net::IpAddr;
use tokio::task::AbortHandle;

/// Tasks that each serve a connection that is not authenticated yet, the oldest first.
pub(super) struct Strangers {
    most: usize,
    most_of_one: usize,
    tasks: Mutex<VecDeque<(IpAddr, AbortHandle)>>,
}

impl Strangers {
    /// Creates room for `most` connections, of which `most_of_one` may come from one address.
    pub(super) fn new(most: usize, most_of_one: usize) -> Strangers {
        Strangers { most, most_of_one, tasks: Mutex::default() }
    }

    /// Admits a connection from `source`. If there is no room, the task of an older one is aborted.
    pub(super) fn admit(&self, source: IpAddr, task: AbortHandle) {
        let mut tasks = self.tasks.lock();
        // Finished tasks belong to connections that are authenticated or closed, and free their
        // slots.
        tasks.retain(|(_, task)| !task.is_finished());
        let of_source = tasks.iter().filter(|(from, _)| *from == source).count();
        // A flood from one address replaces only connections from that address.
        let oldest = if of_source >= self.most_of_one {
            tasks.iter().position(|(from, _)| *from == source)
        } else {
            (tasks.len() >= self.most).then_some(0)
        };
        if let Some((_, oldest)) = oldest.and_then(|oldest| tasks.remove(oldest)) {
            oldest.abort();
        }
        tasks.push_back((source, task));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Ipv4Addr;

    #[tokio::test]
    async fn a_new_connection_takes_the_place_of_the_oldest() {
        let strangers = Strangers::new(4, 2);
        let [one, other] = [1, 2].map(|last| IpAddr::from(Ipv4Addr::new(10, 0, 0, last)));
        let third = IpAddr::from(Ipv4Addr::new(10, 0, 0, 3));
        let mut tasks = Vec::new();
        for source in [one, one, other, one, other, third] {
            let task = tokio::spawn(std::future::pending::<()>());
            strangers.admit(source, task.abort_handle());
            tasks.push(task);
        }
        tokio::task::yield_now().await;
        let ended: Vec<bool> = tasks.iter().map(|task| task.is_finished()).collect();
        // The third connection of `one` replaced its first. That of `third` replaced the oldest of
        // all, because all places were taken.
        assert_eq!(ended, [true, true, false, false, false, false]);
    }
}
