//! The memory that this process may use.

use std::fs;
use std::path::Path;

/// The machine's memory in bytes, or less if a container or a systemd unit limits the process.
pub(super) fn limit() -> u64 {
    let system = rustix::system::sysinfo();
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let limit = cgroup_limit(Path::new("/sys/fs/cgroup"), &groups);
    (system.totalram * u64::from(system.mem_unit)).min(limit.unwrap_or(u64::MAX))
}

/// The lowest limit of the process's groups and their ancestors. `groups` has lines of `ID:CONTROLLERS:PATH`, without
/// controllers in version 2. A container may see its own group at the root, which is an ancestor too.
fn cgroup_limit(mount: &Path, groups: &str) -> Option<u64> {
    let mut limits = Vec::new();
    for line in groups.lines() {
        let Some((controllers, group)) = line.split_once(':').and_then(|(_, rest)| rest.split_once(":/")) else {
            continue;
        };
        let file = match controllers {
            "" => "memory.max",
            _ if controllers.split(',').any(|name| name == "memory") => "memory.limit_in_bytes",
            _ => continue,
        };
        for group in Path::new(group).ancestors() {
            let text = fs::read_to_string(mount.join(controllers).join(group).join(file)).unwrap_or_default();
            limits.extend(text.trim().parse::<u64>());
        }
    }
    limits.into_iter().min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_of_a_group_and_its_ancestors_applies() {
        let mount = tempfile::tempdir().unwrap();
        for (file, limit) in [
            ("slice/memory.max", "300"),
            ("slice/unlimited/memory.max", "max"),
            ("slice/limited/memory.max", "200"),
            ("memory/memory.limit_in_bytes", "100"),
        ] {
            let path = mount.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, format!("{limit}\n")).unwrap();
        }
        for (groups, limit) in [
            ("0::/slice/unlimited\n", Some(300)),
            ("0::/slice/limited\n", Some(200)),
            ("5:cpu:/slice\n4:memory:/docker/1\n0::/\n", Some(100)),
            ("0::/\n", None),
        ] {
            assert_eq!(cgroup_limit(mount.path(), groups), limit, "{groups}");
        }
    }
}
