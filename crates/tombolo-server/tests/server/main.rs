//! The listeners of real nodes over real sockets, in one process.

mod acl;
mod acl_beside_redis;
mod batches;
mod beside_redis;
mod browse;
mod caching;
mod clearing;
mod conflicts;
mod http;
mod kinds;
mod limits;
mod mixed;
mod one_redis;
mod pausing;
mod pubsub;
mod resp;
mod resp_crowd;
mod revoking;
mod scanning;
mod scripting;
mod spring;
mod statistics;
mod support;
mod types;
mod waiting;
mod watching;
