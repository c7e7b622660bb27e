use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tracing::{debug, warn};

/// Maximum number of HTTP connections, if enough file descriptors are available.
const MAX_HTTP_CONNECTIONS: usize = 256;
/// File descriptors reserved for links to other nodes, snapshots and similar uses.
const RESERVED_FILES: usize = 512;

/// Connection limits, so that clients cannot use up the file descriptors that links and health
/// checks need.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Connections {
    /// Clients of the Redis port and the Sentinel.
    pub redis: usize,
    /// Clients of the HTTP port.
    pub http: usize,
}

impl Connections {
    /// Divides the available file descriptors between the servers. Redis clients get at most
    /// `wanted`.
    pub(super) fn allowed(wanted: usize) -> Connections {
        let files = raise_open_files();
        let allowed = Connections::of(files, wanted);
        if allowed.redis < wanted {
            let redis = allowed.redis;
            warn!(
                "at most {redis} Redis clients can connect, not {wanted}, because the limit of \
                 open files is {files}: raise it with `ulimit -Hn`, or lower --max-clients"
            );
        }
        allowed
    }

    fn of(files: usize, wanted: usize) -> Connections {
        // With few file descriptors these shares shrink, so that more than half remain for Redis
        // clients.
        let http = MAX_HTTP_CONNECTIONS.min(files / 8);
        let reserved = RESERVED_FILES.min(files / 3);
        // The two shares are less than half of all descriptors, so the subtraction cannot
        // underflow.
        Connections { redis: wanted.min(files - http - reserved), http }
    }
}

/// Raises the soft limit of open files to the hard limit, and returns it. The usual soft limit of
/// 1024 protects programs that use `select`; here it would only refuse the thousandth client.
fn raise_open_files() -> usize {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let mut limit = current;
    if current != maximum {
        let raised = Rlimit { current: maximum, maximum };
        match setrlimit(Resource::Nofile, raised) {
            Ok(()) => {
                debug!("raised the limit of open files from {current:?} to {maximum:?}");
                limit = maximum;
            }
            Err(error) => warn!("cannot raise the limit of open files ({current:?}): {error}"),
        }
    }
    // `None` means that the number of open files is unlimited.
    limit.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::Connections;

    #[test]
    fn files_are_kept_back_for_links_and_health() {
        let of = |files, wanted| {
            let Connections { redis, http } = Connections::of(files, wanted);
            (redis, http)
        };
        assert_eq!(of(usize::MAX, 16_384), (16_384, 256));
        assert_eq!(of(1024, 16_384), (555, 128));
        assert_eq!(of(100, 16_384), (55, 12));
        assert_eq!(of(100, 10), (10, 12));
    }
}
