//! A burst into one zonal table fills the thin link between two sites.
//!
//! For example, a job in `eu` warms a cache with 5 MB, which need ten seconds to reach `us`. That
//! table may lag. But strict writes, renewals of leases and writes to other tables cross the same
//! link, and must get their share of it.

use super::super::seconds;
use super::{EVENTUAL, ORDERED, STRICT, SceneRun, ZONAL};
use super::{any_of, bulk_bytes, must_call, probe_writes, thin_link};
use crate::client::{number, text};
use crate::cluster::Node;
use crate::report::{Promise, Situation};
use crate::story::{cover, fail};
use crate::work::probes::Probes;
use std::time::Duration;
use tokio::time::sleep;
use tombolo_world::chance::{self, one_of, percent};

/// The term of the lease. It outlasts a renewal that takes as long as the oracle allows.
const LEASE_TERM: Duration = Duration::from_secs(4);

impl SceneRun {
    pub(super) async fn burst(&mut self) {
        let cluster = self.director.cluster;
        let (near, far) = self.pick_site();
        let link = thin_link(chance::millis(10..50));
        self.connect_by(&near, &far, link);
        let other = one_of([STRICT, STRICT, ORDERED, EVENTUAL]);
        let tables = self.create_tables(&[ZONAL, other]).await;
        let mut probes = Probes::new(cluster);
        if percent(50) {
            self.keep_lease(&mut probes, any_of(&near), any_of(&far)).await;
        }
        probe_writes(&mut probes, &cluster.nodes(), &tables);
        sleep(seconds(2)).await;
        let bytes = bulk_bytes(link);
        self.load(any_of(&near), &tables[0], bytes).await;
        sleep(seconds(bytes as u64 / link.bytes_per_second)).await;
        self.heal().await;
        probes.stop().await;
        cover(Situation::BurstCrossed);
    }

    /// Renews a lease through the node `owner`, and checks that `reader` keeps showing its record.
    async fn keep_lease(&self, probes: &mut Probes, owner: &'static Node, reader: &'static Node) {
        self.create_table("rooms", "KIND bag OWNER_DOWN hide").await;
        sleep(seconds(1)).await;
        let mut client = self.client(owner, "rooms").await;
        let grant = format!("TOMBOLO LEASE GRANT {}", LEASE_TERM.as_millis());
        let lease = text(&must_call(&mut client, &grant).await).to_owned();
        must_call(&mut client, &format!("TOMBOLO WITH {lease} SADD lobby ada")).await;
        probes.start(owner, "rooms", &[&format!("TOMBOLO LEASE RENEW {lease}")]);
        sleep(seconds(1)).await;
        let mut client = self.client(reader, "rooms").await;
        probes.repeat(async move || {
            if number(&must_call(&mut client, "SISMEMBER lobby ada").await) == 0 {
                let [owner, reader] = [owner.name(), reader.name()];
                fail(Promise::Leases, format!("{reader} hides a record that {owner} renews"));
            }
        });
    }
}
