//! Lookups of the host names that discovery gives.
//!
//! One name may resolve to every node of a cluster, and its addresses change as nodes come and go.
//! So each name is looked up repeatedly, and each of its addresses is dialled as if discovery had
//! given it.

use super::{EMPTY_ANSWERS, Search, tell};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// Pause before a name is looked up again. The first value applies until the name was found
/// [`EMPTY_ANSWERS`] times in a row, the second one afterwards.
const AGAIN: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(5));

/// The names that discovery currently gives, with their lookups.
#[derive(Default)]
pub(super) struct Names(Mutex<BTreeMap<String, Lookup>>);

/// State of the lookups of one name.
#[derive(Clone, Default)]
struct Lookup {
    /// Identity of the task that looks the name up.
    task: Arc<()>,
    /// True once a lookup has finished, with or without an address.
    ended: bool,
    /// Number of lookups in a row that found an address.
    answers: u32,
    /// The addresses that were found last.
    addresses: Vec<String>,
}

impl Names {
    pub(super) fn addresses(&self, name: &str) -> Vec<String> {
        self.0.lock().get(name).map(|lookup| lookup.addresses.clone()).unwrap_or_default()
    }

    /// Returns the addresses to dial for the given names, and true if every name was looked up
    /// often enough. A name that was not found is returned itself, so that dialling it reports the
    /// cause.
    pub(super) fn resolved(&self, given: &[String], own: &str) -> (Vec<String>, bool) {
        let names = self.0.lock();
        let mut addresses: Vec<String> = Vec::new();
        for address in given {
            let found = names.get(address).map_or(&[][..], |lookup| &lookup.addresses);
            let pending = names.get(address).is_some_and(|lookup| !lookup.ended);
            // Dial nothing while the first lookup is pending: its addresses follow in a moment.
            let itself = (found.is_empty() && !pending).then_some(address);
            for address in found.iter().chain(itself) {
                if !addresses.contains(address) {
                    addresses.push(address.clone());
                }
            }
        }
        // Wait for repeated answers if only this node was found: DNS may list it before the others.
        let is_alone = addresses.iter().all(|address| address == own);
        let is_enough = |it: &Lookup| it.ended && (!is_alone || it.answers >= EMPTY_ANSWERS);
        (addresses, names.values().all(is_enough))
    }
}

/// Looks up each name among `given` for as long as discovery gives it. The node's own address needs
/// no lookup.
pub(super) fn follow(search: &Arc<Search>, given: &[String]) {
    let is_name = |address: &&String| {
        **address != search.me.address && address.parse::<SocketAddr>().is_err()
    };
    let mut names = search.state.names.0.lock();
    // Removing a name also ends its `look_up` task.
    names.retain(|name, _| given.contains(name));
    for name in given.iter().filter(is_name) {
        if !names.contains_key(name) {
            let lookup = Lookup::default();
            let lookups = look_up(Arc::clone(search), name.clone(), Arc::clone(&lookup.task));
            names.insert(name.clone(), lookup);
            search.runtime.spawn(search.running.clone().run_until_cancelled_owned(lookups));
        }
    }
}

async fn look_up(search: Arc<Search>, name: String, task: Arc<()>) {
    loop {
        let found = addresses(&name).await;
        let pause = {
            let mut names = search.state.names.0.lock();
            // Stop if the name was removed, or was removed and added again with a new task.
            let lookup = names.get_mut(&name).filter(|lookup| Arc::ptr_eq(&lookup.task, &task));
            let Some(lookup) = lookup else { return };
            lookup.ended = true;
            lookup.answers = if found.is_ok() { lookup.answers.saturating_add(1) } else { 0 };
            // A failed lookup keeps the earlier addresses: the nodes are still there if only the
            // DNS server is down.
            if let Ok(found) = found {
                lookup.addresses = found.iter().map(ToString::to_string).collect();
            }
            if lookup.answers < EMPTY_ANSWERS { AGAIN.0 } else { AGAIN.1 }
        };
        tell(&search);
        tokio::time::sleep(pause).await;
    }
}

/// Returns every address of `HOST:PORT`, sorted.
pub(in crate::engine) async fn addresses(name: &str) -> io::Result<Vec<SocketAddr>> {
    let mut found = tombolo_platform::current().resolve(name).await?;
    // DNS servers change the order with every answer, which must not look like a change.
    found.sort_unstable();
    found.dedup();
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Instant;
    use tombolo_discovery::Registration;

    #[tokio::test]
    async fn a_name_that_comes_and_goes_is_looked_up_by_one_task() {
        let search = &Arc::new(Search {
            state: Arc::default(),
            me: Registration { name: "n".into(), address: "n:1".into(), clusters: Vec::new() },
            tasks: Arc::default(),
            runtime: tombolo_platform::task::Runtime::current(),
            running: Default::default(),
            report: Box::new(drop),
        });
        // Without a port a lookup fails at once, and is repeated after a second.
        let name = ["nowhere".to_owned()];
        for _ in 0..50 {
            follow(search, &name);
            while !search.state.names.resolved(&name, "").1 {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            follow(search, &[]);
        }
        follow(search, &name);
        let begun = Instant::now();
        while tokio::runtime::Handle::current().metrics().num_alive_tasks() > 1 {
            assert!(begun.elapsed() < Duration::from_secs(30), "all tasks go on");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    #[test]
    fn a_name_stands_for_each_of_its_addresses() {
        let names = Names::default();
        let given = ["service:1".to_owned(), "10.0.0.9:1".to_owned()];
        let resolved = || names.resolved(&given, "10.0.0.1:1");
        names.0.lock().insert(given[0].clone(), Lookup::default());
        assert_eq!(resolved(), (vec![given[1].clone()], false), "it is looked up");
        let addresses: Vec<String> = (1..4).map(|number| format!("10.0.0.{number}:1")).collect();
        let found = Lookup { ended: true, addresses: addresses.clone(), ..Lookup::default() };
        names.0.lock().insert(given[0].clone(), found);
        assert_eq!(resolved(), ([&addresses[..], &given[1..]].concat(), true));
        names.0.lock().insert(given[0].clone(), Lookup { ended: true, ..Lookup::default() });
        assert_eq!(resolved(), (given.to_vec(), true), "whoever dials it learns why");
    }

    #[test]
    fn a_name_that_leads_only_to_this_node_is_looked_up_again_before_that_is_believed() {
        let names = Names::default();
        let own = "10.0.0.1:1".to_owned();
        for answers in 0..=EMPTY_ANSWERS {
            let addresses = vec![own.clone()];
            let found = Lookup { ended: true, answers, addresses, ..Lookup::default() };
            names.0.lock().insert("service:1".to_owned(), found);
            let resolved = names.resolved(&["service:1".to_owned()], &own);
            assert_eq!(resolved, (vec![own.clone()], answers == EMPTY_ANSWERS));
        }
    }
}
