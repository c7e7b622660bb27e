//! Integration tests of the Redis server and of HTTP.
//!
//! Each test starts real nodes inside this process, and talks to their ports; `support` has the
//! helpers. A test with `#[apply(simulated)]` has simulated sockets, disks and clocks, so its waits
//! take no time. A test with `#[test]` uses the real ones.

mod acl;
mod acl_beside_redis;
mod backups;
mod batches;
mod beside_redis;
mod browse;
mod caching;
mod catalog;
mod catching_up;
mod clearing;
mod conflicts;
mod deciding;
mod declared_tables;
mod eviction;
mod export;
mod failover;
mod generated;
mod history;
mod http;
mod killing;
mod kinds;
mod lease_admin;
mod lease_freeing;
mod leases;
mod limits;
mod local_batches;
mod mixed;
mod numbers;
mod one_redis;
mod operations;
mod pausing;
mod pubsub;
mod resp;
mod resp_crowd;
mod revoking;
mod risks;
mod routes;
mod scanning;
mod scripting;
mod sentinel;
mod sharing;
mod site_restart;
mod sites;
mod spring;
mod statistics;
mod streams;
mod strict;
mod support;
mod turns;
mod types;
mod unresolved;
mod version;
mod voters;
mod waiting;
mod watching;
