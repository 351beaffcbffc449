//! The memory that this process can still use. The machine may have more than the process's control group allows:
//! containers and services usually have a limit, and the kernel kills a process that exceeds it.

use std::fs;
use std::path::Path;

/// The names of a control group's files, in one version of control groups.
struct Names {
    /// Files with a limit in bytes, or `max` for none.
    limits: &'static [&'static str],
    /// The file with the memory in use, in bytes.
    usage: &'static str,
    /// Names of the lines in `memory.stat` that count cached files. The kernel frees this memory when processes need
    /// it.
    cached: [&'static str; 2],
}

const VERSION_1: Names = Names {
    limits: &["memory.limit_in_bytes"],
    usage: "memory.usage_in_bytes",
    cached: ["total_inactive_file ", "total_active_file "],
};

const VERSION_2: Names = Names {
    // Beyond `high`, the kernel slows a process down until it hardly runs.
    limits: &["memory.max", "memory.high"],
    usage: "memory.current",
    cached: ["inactive_file ", "active_file "],
};

/// The memory that this process can still use, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Free {
    pub bytes: u64,
    /// Whether a control group's limit leaves less than the machine has.
    pub is_limited: bool,
}

/// Returns the free memory, or `None` if the system does not tell.
pub fn free() -> Option<Free> {
    let machine = super::available();
    let read = |path| fs::read_to_string(path).unwrap_or_default();
    let group = free_in_groups(&read("/proc/self/cgroup"), &read("/proc/self/mountinfo"));
    let bytes = machine.into_iter().chain(group).min()?;
    Some(Free {
        bytes,
        is_limited: machine != Some(bytes),
    })
}

/// Returns how many bytes the process can still use under the strictest control group: its own, or one that contains
/// it. `groups` and `mounts` are the contents of the process's files `cgroup` and `mountinfo`.
fn free_in_groups(groups: &str, mounts: &str) -> Option<u64> {
    let each = mounts.lines().filter_map(|mount| {
        // Format of a line: 31 24 0:27 ROOT MOUNT-POINT OPTIONS - TYPE SOURCE OPTIONS
        let (before, after) = mount.split_once(" - ")?;
        let mut before = before.split(' ').skip(3);
        let (root, point) = (before.next()?, Path::new(before.next()?));
        let (controller, names) = match after.split(' ').next()? {
            "cgroup2" => ("", VERSION_2),
            "cgroup" if after.rsplit(' ').next()?.split(',').any(|option| option == "memory") => ("memory", VERSION_1),
            _ => return None,
        };
        // Format of a line: NUMBER:CONTROLLERS:PATH
        let path = groups.lines().find_map(|group| {
            let (controllers, path) = group.split_once(':')?.1.split_once(':')?;
            controllers.split(',').any(|one| one == controller).then_some(path)
        })?;
        // In a container, the process's own group may be mounted as the root.
        let own = Path::new(path).strip_prefix(root).unwrap_or(Path::new(""));
        let folder = point.join(own);
        let outwards = folder.ancestors().take_while(|folder| folder.starts_with(point));
        outwards.filter_map(|folder| free_in(folder, &names)).min()
    });
    each.min()
}

/// Returns how many bytes the processes of one control group can still use, or `None` if the group has no limit.
fn free_in(group: &Path, names: &Names) -> Option<u64> {
    let read = |name: &str| fs::read_to_string(group.join(name)).ok();
    let number = |name: &&str| read(name)?.trim().parse::<u64>().ok();
    let limit = names.limits.iter().filter_map(number).min()?;
    let stat = read("memory.stat").unwrap_or_default();
    let cached = stat.lines().filter_map(|line| {
        let bytes = names.cached.iter().find_map(|name| line.strip_prefix(name))?;
        bytes.trim().parse::<u64>().ok()
    });
    let used = number(&names.usage)?.saturating_sub(cached.sum());
    Some(limit.saturating_sub(used))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group(folder: &Path, files: &[(&str, &str)]) {
        fs::create_dir_all(folder).unwrap();
        for (name, text) in files {
            fs::write(folder.join(name), text).unwrap();
        }
    }

    #[test]
    fn the_strictest_group_around_the_process_counts() {
        let temp = tempfile::tempdir().unwrap();
        let at = temp.path();
        let mounts = format!("31 24 0:27 / {} rw,nosuid shared:9 - cgroup2 cgroup2 rw", at.display());
        let stat = "anon 100\nfile 300\ninactive_file 200\nactive_file 50\n";
        group(
            &at.join("service"),
            &[
                ("memory.max", "1000\n"),
                ("memory.current", "400\n"),
                ("memory.stat", stat),
            ],
        );
        let inner = at.join("service/peer");
        group(&inner, &[("memory.max", "max\n"), ("memory.current", "300\n")]);
        let free = || free_in_groups("0::/service/peer\n", &mounts);
        assert_eq!(free(), Some(850), "cached files are no loss");
        group(&inner, &[("memory.high", "900\n")]);
        assert_eq!(free(), Some(600));
        assert_eq!(free_in_groups("0::/elsewhere\n", &mounts), None, "no limit");
    }

    #[test]
    fn the_first_version_and_containers_are_understood() {
        let temp = tempfile::tempdir().unwrap();
        let at = temp.path();
        let files = [("memory.limit_in_bytes", "1000"), ("memory.usage_in_bytes", "600")];
        let stat = (
            "memory.stat",
            "inactive_file 1\ntotal_inactive_file 100\ntotal_active_file 0\n",
        );
        group(at, &[files[0], files[1], stat]);
        let cpu = "30 24 0:26 / /sys/fs/cgroup/cpu rw - cgroup cgroup rw,cpu";
        let mounts = format!(
            "{cpu}\n31 24 0:27 /docker/1f {} ro - cgroup cgroup rw,memory",
            at.display()
        );
        let groups = "5:cpu,cpuacct:/docker/1f\n4:memory:/docker/1f\n0::/\n";
        assert_eq!(free_in_groups(groups, &mounts), Some(500));
        assert_eq!(free_in_groups("", &mounts), None);
        assert_eq!(free_in_groups(groups, ""), None);
    }

    #[test]
    fn this_machine_has_memory() {
        assert!(free().is_some_and(|free| free.bytes > 0));
    }
}
