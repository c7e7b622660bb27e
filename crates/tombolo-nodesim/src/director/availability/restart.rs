//! A site restarts while it is cut off from the other sites.
//!
//! All nodes have `--expect` with the size of the cluster, as `docs/how-to/cluster.md` prescribes.
//! If the nodes of the site still have their data directories, they must serve their zonal tables
//! after the bootstrap timeout. If they are empty, they must not start a second cluster.

use super::super::faults::{end, split};
use super::super::lifecycle::swap_disk;
use super::super::seconds;
use super::{ORDERED, STRICT, SceneRun, ZONAL, any_of, must_call, probe_writes, set_distance};
use crate::client::{self, MAX_WAIT, Outcome, RequestError, text};
use crate::cluster::Node;
use crate::report::{Action, Promise, Situation};
use crate::story::{cover, fail};
use crate::work::probes::Probes;
use std::time::Duration;
use tokio::time::sleep;
use tombolo_world::chance::{self, one_of, percent};
use tombolo_world::now;

/// The default time for which a node that finds no cluster waits.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(30);

const POLL_INTERVAL: Duration = Duration::from_millis(500);

impl SceneRun {
    pub(super) async fn site_restarts(&mut self) {
        let cluster = self.director.cluster;
        let (site, others) = self.pick_site();
        set_distance(&site, &others, chance::millis(20..100));
        let kinds = one_of([&[ZONAL][..], &[ZONAL, ORDERED], &[ZONAL, STRICT]]);
        let tables = self.create_tables(kinds).await;
        let zonal = &tables[..1];
        must_call(&mut self.client(any_of(&site), &zonal[0]).await, "SET saved yes").await;
        sleep(cluster.plan.snapshot_every + seconds(5)).await;
        let mut probes = Probes::new(cluster);
        probe_writes(&mut probes, &others, zonal);
        self.director.faults.extend(split(&site, &others));
        sleep(chance::millis(0..6_000)).await;
        // Without `--expect`, an empty node does start a cluster. A strict table does not survive
        // the loss of most of its voters.
        let has_most_voters = kinds.contains(&STRICT) && site.len() >= others.len();
        if percent(35) && cluster.plan.expects && !has_most_voters {
            self.restart_empty(&site).await;
        } else {
            self.restart_with_data(&site, &zonal[0]).await;
            probe_writes(&mut probes, &site, zonal);
            sleep(seconds(3)).await;
        }
        self.heal().await;
        probes.stop().await;
    }

    async fn restart_with_data(&mut self, site: &[&'static Node], table: &str) {
        let how = one_of([Action::Stop, Action::Kill, Action::PowerCut]);
        let down = end(how, site.to_vec()).await;
        sleep(chance::millis(100..3_000)).await;
        self.director.repair(down).await;
        let started = now();
        for node in site {
            while let Err(error) = self.read_saved(node, table).await {
                let waited = now() - started;
                if waited > BOOTSTRAP_TIMEOUT + MAX_WAIT + POLL_INTERVAL {
                    let what = format!("{} does not serve {table} from its disk", node.name());
                    let text = format!("{waited:.1?} after its start, {what}: {}", error.text());
                    fail(Promise::NoNeedlessWait, text);
                }
                sleep(POLL_INTERVAL).await;
            }
        }
        cover(Situation::SiteRestarted);
    }

    async fn read_saved(&self, node: &'static Node, table: &str) -> Outcome<()> {
        let mut client = client::Client::connect(self.director.cluster, node).await?;
        client.reply_timeout = MAX_WAIT;
        client.select(table).await?;
        let saved = client.call("GET saved").await?;
        if text(&saved) != "yes" {
            fail(Promise::NothingLost, format!("{} restarts with {saved:?}", node.name()));
        }
        let ready = client::http(self.director.cluster, node, "GET /ready", &[]).await;
        ready
            .map(drop)
            .map_err(|error| RequestError::Refused(format!("/ready: {:?}", error.text())))
    }

    async fn restart_empty(&mut self, site: &[&'static Node]) {
        let cluster = self.director.cluster;
        let mut stopped = Vec::new();
        for node in site {
            stopped.push(swap_disk(node, Action::Kill).await);
        }
        for down in stopped {
            self.director.repair(down).await;
        }
        let ends = now() + 2 * BOOTSTRAP_TIMEOUT;
        while now() < ends {
            let node = any_of(site);
            let is_ready = client::http(cluster, node, "GET /ready", &[]).await.is_ok();
            if is_ready || client::call(cluster, node, "GET saved").await.is_ok() {
                let text = format!("{} is empty and cut off, and serves clients", node.name());
                fail(Promise::NothingLost, text);
            }
            sleep(POLL_INTERVAL).await;
        }
        cover(Situation::EmptySiteWaited);
    }
}
