//! The backend in which nodes register themselves in a PostgreSQL table.
//!
//! Each lookup is also a heartbeat. For example, node `n1` upserts its own row in `tombolo_nodes`
//! with the current time, and then reads the addresses of the rows with a recent heartbeat. So the
//! address of a node that has stopped disappears without anybody removing it.

mod tls;

use std::error::Error;

use tokio::runtime::Handle;
use tokio::time::timeout;
use tokio_postgres::{Client, Config};

use self::tls::{CertificateCheck, TlsFactory};
use crate::discovery::{DiscoveredNodes, Discovery, DiscoveryError, Problem, Registration};
use crate::timeouts::LOOKUP_TIMEOUT;

/// Creates the table. The lock is needed because two nodes may do this at the same time, which
/// `IF NOT EXISTS` alone does not allow.
const CREATE_TABLE_SQL: &str = "BEGIN;
SELECT pg_advisory_xact_lock(7381);
CREATE TABLE IF NOT EXISTS tombolo_nodes (
    cluster text NOT NULL,
    name text NOT NULL,
    address text NOT NULL,
    heard timestamptz NOT NULL,
    PRIMARY KEY (cluster, name)
);
COMMIT;";

const REGISTER_SQL: &str = "INSERT INTO tombolo_nodes (cluster, name, address, heard)
VALUES ($1, $2, $3, now())
ON CONFLICT (cluster, name) DO UPDATE SET address = excluded.address, heard = excluded.heard";

/// Deletes rows that were not updated for a day. Their nodes are assumed to be gone.
const DELETE_STALE_SQL: &str = "DELETE FROM tombolo_nodes WHERE heard < now() - interval '1 day'";

/// Finds the nodes whose last heartbeat is at most 30 seconds older than the newest of any other
/// node. Comparing with the current time would briefly hide all nodes after a database outage. A
/// node that started then would bootstrap a cluster of its own.
const FIND_NODES_SQL: &str = "SELECT address FROM tombolo_nodes
WHERE cluster = ANY($1) AND heard > (
    SELECT max(heard) - interval '30 seconds' FROM tombolo_nodes
    WHERE cluster = ANY($1) AND name <> $2)
ORDER BY name, cluster";

/// A table in a PostgreSQL database where the nodes register themselves.
///
/// Each node updates its row in the table `tombolo_nodes` whenever it looks up the other nodes. The
/// table is created when it is missing. The database may be unavailable at any time: the nodes keep
/// the addresses that they have.
///
/// The connection is encrypted if the database offers it. `sslmode` in the URL can demand that.
///
/// [`Discovery::nodes`] must be called on a thread of a tokio runtime that may block, as a node
/// does.
pub struct Postgres {
    config: Config,
    check: CertificateCheck,
    node: Registration,
    client: Option<Client>,
}

impl Postgres {
    /// Creates a backend for a database, given as in PostgreSQL's own programs:
    /// `postgres://USER:PASSWORD@HOST:PORT/DATABASE?sslmode=verify-full&sslrootcert=FILE`.
    ///
    /// # Errors
    ///
    /// Returns the reason why `url` is not valid. The reason does not contain the password.
    pub fn new(url: &str) -> Result<Self, String> {
        let (url, check) = tls::split_url(url)?;
        let mut config: Config = url.parse().map_err(|error| describe(&error))?;
        config.connect_timeout(LOOKUP_TIMEOUT).application_name("tombolo");
        Ok(Self { config, check, node: Registration::default(), client: None })
    }

    async fn look_up(&mut self) -> Result<DiscoveredNodes, DiscoveryError> {
        // Take the client out, so that a connection that fails or hangs is not used again.
        let client = match self.client.take() {
            Some(client) => client,
            None => {
                let tls = TlsFactory(self.check.connector()?);
                self.connect(tls).await.map_err(|error| self.failure(&describe(&error)))?
            }
        };
        let found = self.exchange(&client).await;
        let found = found.map_err(|error| self.failure(&describe(&error)))?;
        self.client = Some(client);
        Ok(found)
    }

    async fn connect(&self, tls: TlsFactory) -> Result<Client, tokio_postgres::Error> {
        let (client, connection) = self.config.connect(tls).await?;
        // The task ends when the client is dropped. A connection error surfaces in the next query.
        tokio::spawn(async move { drop(connection.await) });
        // Create the table only if it is missing, so that a database user without the permission to
        // create tables can use an existing one.
        let known =
            client.query_one("SELECT to_regclass('tombolo_nodes') IS NOT NULL", &[]).await?;
        if !known.get::<_, bool>(0) {
            client.batch_execute(CREATE_TABLE_SQL).await?;
        }
        Ok(client)
    }

    /// Registers this node and finds the others.
    async fn exchange(&self, client: &Client) -> Result<DiscoveredNodes, tokio_postgres::Error> {
        let Registration { clusters, name, address } = &self.node;
        // A node registers only under its preferred cluster name, but finds the nodes of all names
        // that it accepts.
        if let Some(cluster) = clusters.first() {
            client.execute(REGISTER_SQL, &[cluster, name, address]).await?;
            client.execute(DELETE_STALE_SQL, &[]).await?;
        }
        let mut found = DiscoveredNodes::default();
        for row in client.query(FIND_NODES_SQL, &[clusters, name]).await? {
            // A row may have been written by hand. A wrong one must not hide the others.
            if let Err(error) = found.add(row.get(0)) {
                found.problems.push(Problem::Other(format!("the table tombolo_nodes: {error}")));
            }
        }
        Ok(found)
    }

    fn failure(&self, cause: &str) -> DiscoveryError {
        DiscoveryError::Other(format!("{}: {cause}", self.name()).into())
    }
}

/// Returns the text of an error with its cause. Without the cause the text is often just "db
/// error".
fn describe(error: &tokio_postgres::Error) -> String {
    let Some(cause) = error.source() else { return error.to_string() };
    let advice = tls::advice(cause).unwrap_or_default();
    format!("{error}: {cause}{advice}")
}

impl Discovery for Postgres {
    fn name(&self) -> String {
        let hosts = self.config.get_hosts().iter().map(|host| match host {
            tokio_postgres::config::Host::Tcp(name) => name.clone(),
            tokio_postgres::config::Host::Unix(path) => path.display().to_string(),
        });
        let hosts: Vec<String> = hosts.collect();
        format!("the database {} at {}", self.config.get_dbname().unwrap_or(""), hosts.join(", "))
    }

    fn register(&mut self, node: &Registration) {
        self.node = node.clone();
    }

    fn nodes(&mut self) -> Result<DiscoveredNodes, DiscoveryError> {
        let runtime = Handle::try_current().map_err(|error| self.failure(&error.to_string()))?;
        let result = runtime.block_on(async { timeout(LOOKUP_TIMEOUT, self.look_up()).await });
        result.unwrap_or_else(|_| {
            Err(self.failure(&format!("no reply within {} s", LOOKUP_TIMEOUT.as_secs())))
        })
    }
}
