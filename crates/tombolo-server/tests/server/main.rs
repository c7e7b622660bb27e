//! Integration tests of the Redis server and of HTTP.
//!
//! Each test starts real nodes inside this process, and talks to their ports; `support` has the
//! helpers. A test with `#[apply(simulated)]` has simulated sockets, disks and clocks, so its waits
//! take no time. A test with `#[test]` uses the real ones.

mod acl;
mod acl_beside_redis;
mod acl_revocation;
mod backups;
mod beside_redis;
mod caching;
mod catching_up;
mod client_order;
mod conflict_functions;
mod conflicts;
mod dashboard_api;
mod data_types;
mod database_numbers;
mod declared_tables;
mod embedded_nodes;
mod eviction;
mod export;
mod failover;
mod forwarded_batches;
mod garbage;
mod generated;
mod http;
mod killed_clients;
mod lease_admin;
mod lease_freeing;
mod leases;
mod limits;
mod local_batches;
mod many_connections;
mod newer_commands;
mod operations;
mod pausing;
mod pubsub;
mod range_tombstones;
mod resp;
mod risks;
mod routes;
mod scanning;
mod scripting;
mod sentinel;
mod serial_order;
mod shared_tables;
mod site_restart;
mod sites;
mod spring;
mod statistics;
mod streams;
mod strict;
mod strict_numbers;
mod support;
mod table_kinds;
mod unresolved;
mod voters;
mod waiting;
mod watching;
