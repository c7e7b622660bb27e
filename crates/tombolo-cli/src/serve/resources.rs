//! Derives a node's limits on connections and memory from the limits of its process.
//!
//! Running out of file descriptors would break the links and the snapshots, so clients get only a
//! share of the descriptors. Running out of memory would get the process killed, so
//! `--max-memory 70%` refers to the smallest of the machine's memory, the cgroup limits and the
//! resource limits.

use std::fs;
use std::path::Path;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustix::system::sysinfo;
use tracing::{debug, info, warn};

use crate::config::MaxMemory;
use crate::text::bytes;

/// Maximum number of HTTP connections, if enough file descriptors are available.
const MAX_HTTP_CONNECTIONS: usize = 256;
/// File descriptors reserved for links to other nodes, snapshots and similar uses.
const RESERVED_FILES: usize = 512;

/// Memory below which a node can hardly start.
const MIN_MEMORY: u64 = 32 << 20;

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

/// Returns the node's memory limit in bytes, or `None` for no limit, and logs it.
pub(super) fn memory_limit(setting: MaxMemory) -> Option<u64> {
    let granted = granted_memory();
    let system = bytes(granted);
    let limit = match setting {
        MaxMemory::Unlimited => {
            warn!(
                "--max-memory is unlimited: the operating system kills this node if it uses \
                 {system}"
            );
            return None;
        }
        MaxMemory::Bytes(count) => count,
        MaxMemory::Percent(percent) => granted / 100 * u64::from(percent),
    };
    info!(
        "memory limit: {} of {system} available (--max-memory); at the limit, writes that need \
         more memory are refused",
        bytes(limit)
    );
    // Both cases are only warnings, because a container may be given more memory later.
    if limit > granted {
        warn!(
            "--max-memory is more than the {system} available to this process, so the operating \
             system may kill the node. Lower --max-memory"
        );
    } else if limit < MIN_MEMORY {
        warn!(
            "--max-memory leaves little memory for data: a node needs about {}. Raise \
             --max-memory",
            bytes(MIN_MEMORY)
        );
    }
    Some(limit)
}

/// Returns the memory that this process can use: that of the machine, or less by the limits of its
/// control groups and its resource limits.
pub(super) fn granted_memory() -> u64 {
    let system = sysinfo();
    let machine = system.totalram.saturating_mul(system.mem_unit.into());
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let groups = cgroup_limits(Path::new("/sys/fs/cgroup"), &groups);
    let resources = [Resource::As, Resource::Data].map(|kind| getrlimit(kind).current);
    let limits = groups.into_iter().chain(resources.into_iter().flatten());
    limits.fold(machine, u64::min)
}

/// Returns the memory limits of this process's control groups and their ancestors. `groups` is the
/// text of `/proc/self/cgroup`.
fn cgroup_limits(root: &Path, groups: &str) -> Vec<u64> {
    let mut limits = Vec::new();
    for line in groups.lines() {
        // A line has the number of the hierarchy, its controllers, and the path of the group.
        let mut parts = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(path)) = (parts.next(), parts.next()) else { continue };
        let (root, file) = match controllers {
            // Version 2 of control groups names no controllers.
            "" => (root.to_owned(), "memory.max"),
            "memory" => (root.join("memory"), "memory.limit_in_bytes"),
            _ => continue,
        };
        for group in Path::new(path.trim_start_matches('/')).ancestors() {
            // Without a limit, the file is missing or contains `max`.
            let limit = fs::read_to_string(root.join(group).join(file));
            limits.extend(limit.ok().and_then(|limit| limit.trim().parse::<u64>().ok()));
        }
    }
    limits
}

#[cfg(test)]
mod tests {
    use super::{Connections, *};

    #[test]
    fn file_descriptors_are_reserved_for_links_and_health_checks() {
        let of = |files, wanted| {
            let Connections { redis, http } = Connections::of(files, wanted);
            (redis, http)
        };
        assert_eq!(of(usize::MAX, 16_384), (16_384, 256));
        assert_eq!(of(1024, 16_384), (555, 128));
        assert_eq!(of(100, 16_384), (55, 12));
        assert_eq!(of(100, 10), (10, 12));
    }

    #[test]
    fn the_limits_of_all_control_groups_count() {
        let root = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        write("memory.max", "500\n");
        write("pod/memory.max", "max\n");
        write("pod/container/memory.max", "300\n");
        write("other/memory.max", "1\n");
        write("memory/docker/memory.limit_in_bytes", "200\n");
        let found = |groups| cgroup_limits(root.path(), groups);
        assert_eq!(found("0::/pod/container\n"), [300, 500]);
        assert_eq!(found("0::/\n"), [500]);
        assert_eq!(found("7:cpu,cpuacct:/docker\n5:memory:/docker\n"), [200]);
        assert_eq!(found("0::/not/visible/here\n"), [500]);
        assert!(found("nonsense").is_empty());
    }

    #[test]
    fn a_percentage_limit_is_a_share_of_the_available_memory() {
        let granted = granted_memory();
        assert!(granted > MIN_MEMORY);
        assert_eq!(memory_limit(MaxMemory::Percent(50)), Some(granted / 100 * 50));
        assert_eq!(memory_limit(MaxMemory::Bytes(7)), Some(7));
        assert_eq!(memory_limit(MaxMemory::Unlimited), None);
    }
}
